//! `rk volume unreplicate`: converts a replicated volume to a local one.
//!
//! The files of a current replica are copied into a new directory. One write then points the PersistentVolume to that
//! directory and retires the replicas. Until then the replicas have the data, so the command can be repeated or abandoned.

use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use host::terminal::format_size;
use k8s_openapi::api::core::v1::{Node, PersistentVolume};
use objects::local_volumes::{self, MAINTENANCE, NODE, PROVISIONED_BY, SIZE};
use objects::replicated_volumes::{self as shared, CONVERTED_FROM, DEGRADED, RETIRED, Replica, Replication};
use objects::volumes::annotation;
use serde_json::{Value, json};
use transfer::Operation;

use super::maintenance::{location_patch, node_of};
use super::relocation::{amount, check_no_ephemeral_user, copy_from};
use super::replicas::{decided_record, finalizers, find_ready, is_supported};
use super::{Cluster, Volume};
use crate::signals::until_signal;

const REASON: &str = "converting to a local volume; run `rk volume unreplicate` again if it was interrupted";
/// Leaves space for a suffix within the limit of a file name.
const MAX_NAME_CHARS: usize = 240;

/// The node that has written last, if its replica may have writes that the current one on `node` lacks after a power cut.
fn later_writer<'r>(record: &'r Replication, node: &str) -> Option<&'r str> {
    let writer = record.primary.as_deref().or(record.last_primary.as_deref())?;
    (writer != node && record.replica(writer)?.is_current()).then_some(writer)
}

/// The node whose replica is copied. `chosen` is the value of `--node`.
fn source_node<'r>(record: &'r Replication, nodes: &[Node], chosen: Option<&str>) -> anyhow::Result<&'r str> {
    let has_data = |replica: &&Replica| !record.formatted || (replica.is_current() && replica.bytes > 0);
    let candidates = record.replicas.iter().filter(has_data).map(|replica| replica.node.as_str());
    let ready = candidates.filter(|node| find_ready(nodes, node).is_some());
    let Some(source) = ready.min_by_key(|node| later_writer(record, node).is_some()) else {
        bail!("no Ready node has a current replica: `rk status` shows which node to start");
    };

    // A node with DRBD decides that itself, before it becomes the primary.
    if let Some(writer) = later_writer(record, source).filter(|_| !is_supported(nodes, source)) {
        ensure!(
            chosen == Some(source),
            "node {writer} has used the volume last, but its replica is unavailable. After a power cut, the replica on \
             node {source} may lack the last writes: start node {writer}, or accept that with --node {source}"
        );
    }
    Ok(source)
}

/// Fails unless a copy from `source`, which began with the record `old`, still has all writes.
fn check_copy(old: &Replication, new: &Replication, source: &str) -> anyhow::Result<()> {
    ensure!(new.name == old.name && new.formatted == old.formatted, "the volume has changed during the copy");

    let is_current = new.replica(source).is_some_and(Replica::is_current);
    let is_only_writer = new.epoch == old.epoch || later_writer(new, source).is_none();
    ensure!(!new.formatted || (is_current && is_only_writer), "the volume has failed over during the copy");
    Ok(())
}

/// The merge patch that makes pods use the directory, and lets the nodes delete the replicas.
fn switch_patch(object: &PersistentVolume, record: &Replication, node: &Node, path: &str) -> Value {
    let mut patch = location_patch(object, node, path);
    patch["spec"]["local"]["fsType"] = Value::Null;
    patch["metadata"]["finalizers"] = finalizers(object, local_volumes::FINALIZER);

    let annotations = &mut patch["metadata"]["annotations"];
    annotations[PROVISIONED_BY] = json!(local_volumes::PROVISIONER);
    annotations[SIZE] = json!(local_volumes::capacity(object).filter(|_| record.formatted));
    annotations[RETIRED] = json!(record.name);
    for name in [MAINTENANCE, DEGRADED, CONVERTED_FROM] {
        annotations[name] = Value::Null;
    }
    patch
}

/// A new name for each attempt, so that no existing directory is ever replaced.
fn new_directory(volume: &Volume, parent: &Path) -> String {
    let name = format!("{}_{volume}", volume.name).replace('/', "_");
    let suffix = rustic_core::Id::random().to_hex();
    parent.join(format!("{name:.MAX_NAME_CHARS$}_{}", &suffix[..8])).to_string_lossy().into_owned()
}

fn warning(volume: &Volume, record: &Replication, source: &str, target: &str, parent: &Path) -> String {
    let mut lines = vec![format!(
        "volume {volume} is copied from its replica on node {source} to {} on node {target}, and both replicas are then \
         deleted. Its pods are deleted, and cannot run until the copy is complete. A pod without a controller is not \
         recreated.",
        parent.display()
    )];

    if let Some(writer) = later_writer(record, source) {
        lines.push(format!("Node {writer} has used the volume last. Writes that reached only its disk are lost."));
    }
    if record.recovery.is_some() {
        lines.push("The other node has not reported since the restore. Any newer data on it is lost.".to_owned());
    }
    if record.comparison.is_some_and(|comparison| comparison.differing_bytes > 0) {
        lines.push("The replicas differ. To keep the other one, run `rk volume resolve` first.".to_owned());
    }
    lines.join("\n")
}

/// A conversion that the administrator has confirmed.
struct Conversion<'a> {
    cluster: &'a Cluster,
    volume: &'a Volume,
    /// The value of `--node`.
    chosen: Option<&'a str>,
    target: String,
    parent: PathBuf,
}

impl Cluster {
    /// Converts the replicated volume of a PVC to a local volume in the directory `storage` on `node`.
    #[doc(hidden)]
    pub async fn unreplicate(
        &self,
        (namespace, claim): (&str, &str),
        node: Option<&str>,
        storage: Option<&Path>,
        yes: bool,
    ) -> anyhow::Result<()> {
        let (object, volume) = self.bound_object(namespace, claim).await?;
        let was_replicated = shared::is_replicated(&object);
        if was_replicated {
            let conversion = Box::pin(self.confirm_conversion(&object, &volume, node, storage, yes)).await?;
            let hint = format!(
                "the conversion is not complete: run this command again, or keep the replicated volume with \
                 `rk kubectl annotate pv {} {MAINTENANCE}-`",
                volume.name
            );
            until_signal(Box::pin(conversion.run()), "the volume's pods cannot start").await.context(hint)?;
        }

        let (object, volume) = self.object(&volume.name).await?;
        self.delete_stranded_pods(&volume).await?;
        let verb = if was_replicated { "is now" } else { "was already" };
        println!("volume {volume} {verb} a local volume in {} on node {}", volume.path, volume.node);

        let nodes = self.all_nodes().await?;
        let retired = shared::record(&object).filter(|record| shared::is_retired(&object, record));
        for name in retired.iter().flat_map(Replication::nodes) {
            match find_ready(&nodes, name).map(|node| annotation(&node.metadata, shared::SUPPORT)) {
                None => println!("node {name} deletes its replica when it returns; if it is lost, delete its Node"),
                Some(None) => println!("node {name} deletes its replica after you install drbd-utils and restart rk"),
                Some(Some(_)) => {}
            }
        }
        Ok(())
    }

    async fn confirm_conversion<'a>(
        &'a self,
        object: &PersistentVolume,
        volume: &'a Volume,
        chosen: Option<&'a str>,
        storage: Option<&Path>,
        yes: bool,
    ) -> anyhow::Result<Conversion<'a>> {
        let record = decided_record(object, volume)?;
        check_free(object, volume)?;
        check_no_ephemeral_user(volume, &self.pods(volume).await?)?;

        let nodes = self.all_nodes().await?;
        let source = source_node(&record, &nodes, chosen)?;
        let target = chosen.unwrap_or(source);
        ensure!(record.replica(target).is_some(), "--node must be {}", record.nodes().join(" or "));
        self.ready_node(target).await?;
        self.check_upgraded(&record, &nodes).await?;

        let parent = match storage {
            Some(storage) => storage.to_owned(),
            None if record.directory.is_empty() => self.storage_dir(target).await?,
            None => self.storage_of(object, &record).await?.unwrap_or(Path::new(&record.directory)).to_owned(),
        };
        ensure!(parent.is_absolute(), "--storage-path must be an absolute path");

        let warning = warning(volume, &record, source, target, &parent);
        tokio::task::spawn_blocking(move || host::terminal::confirm(&warning, yes)).await??;

        // Find what the target node refuses before any pod is stopped. This also deletes an earlier attempt's copy.
        let conversion = Conversion { cluster: self, volume, chosen, target: target.to_owned(), parent };
        drop(self.session(&conversion.new_local(), Operation::Import, transfer::Writer::new).await?);
        Ok(conversion)
    }
}

fn check_free(object: &PersistentVolume, volume: &Volume) -> anyhow::Result<()> {
    ensure!(shared::is_replicated(object), "another command has converted volume {volume}");
    ensure!(object.metadata.deletion_timestamp.is_none(), "PersistentVolume {} is being deleted", volume.name);

    match volume.maintenance.as_deref() {
        None | Some(REASON) => Ok(()),
        Some(reason) => bail!("volume {volume} is under maintenance: {reason}"),
    }
}

impl Conversion<'_> {
    fn new_local(&self) -> Volume {
        Volume { node: self.target.clone(), path: new_directory(self.volume, &self.parent), ..self.volume.clone() }
    }

    async fn record(&self) -> anyhow::Result<Replication> {
        decided_record(&self.cluster.volumes().get(&self.volume.name).await?, self.volume)
    }

    /// Chooses the replica to copy, and keeps new pods away from the volume.
    async fn begin(&self) -> anyhow::Result<Volume> {
        let record = self.record().await?;
        let source = source_node(&record, &self.cluster.all_nodes().await?, self.chosen)?;

        let change = |object: &PersistentVolume, now: &Volume| {
            check_free(object, now)?;
            Ok(json!({"metadata": {"annotations": {MAINTENANCE: REASON}, "labels": {NODE: source}}}))
        };
        let volume = self.cluster.update(&self.volume.name, &change).await?;
        Ok(Volume { node: source.to_owned(), ..volume })
    }

    async fn run(&self) -> anyhow::Result<()> {
        self.begin().await?;
        self.stop_pods().await?;

        let first = self.begin().await?;
        let Err(error) = Box::pin(self.copy_and_switch(&first)).await else { return Ok(()) };

        // A replacement pod that waits on the other node makes that node the primary.
        let has_moved = |record: Replication| record.primary.is_some_and(|primary| primary != first.node);
        if !self.record().await.is_ok_and(has_moved) {
            return Err(error);
        }
        println!("the volume has moved to its other node; copying it again");
        Box::pin(self.copy_and_switch(&self.begin().await?)).await
    }

    async fn stop_pods(&self) -> anyhow::Result<()> {
        let Self { cluster, volume, .. } = *self;
        println!("stopping the pods that use {volume}");

        // A pod that still waits for the device would mount it as soon as the copy begins.
        let scheduled = cluster.pods(volume).await?.into_iter().filter(|pod| node_of(pod).is_some());
        cluster.delete_pods(volume, &scheduled.filter_map(|pod| pod.metadata.uid).collect()).await?;

        for node in self.record().await?.nodes() {
            cluster.stop_pods(&Volume { node: node.to_owned(), ..volume.clone() }).await?;
        }
        Ok(())
    }

    async fn copy_and_switch(&self, source: &Volume) -> anyhow::Result<()> {
        let old = self.record().await?;
        let local = self.new_local();
        let target = self.cluster.ready_node(&self.target).await?;
        let switch = |object: &PersistentVolume, now: &Volume| {
            ensure!(now.maintenance.as_deref() == Some(REASON), "a pod may have used the volume meanwhile");
            let record = decided_record(object, now)?;
            check_copy(&old, &record, &source.node)?;
            Ok(switch_patch(object, &record, &target, &local.path))
        };

        if old.formatted {
            self.copy(source, &local).await?;
            // The next attempt deletes a useless copy only while that has its temporary name.
            check_copy(&old, &self.record().await?, &source.node)?;
            self.cluster.call::<()>(&local, Operation::ActivateImport).await?;
        }
        self.cluster.update(&source.name, &switch).await.map(drop)
    }

    async fn copy(&self, source: &Volume, local: &Volume) -> anyhow::Result<()> {
        // The node responds with its progress until it has mounted the replica.
        let mounting = self.cluster.session(source, Operation::Export, |connection, request| {
            while let Some(bytes) = transfer::call::<Option<u64>>(&connection, request)? {
                println!("copying the replica to replay its journal: {}", format_size(bytes));
            }
            Ok(connection)
        });
        let connection = mounting.await?;

        let writer = self.cluster.session(local, Operation::Import, transfer::Writer::new).await?;
        println!("copied {}", amount(copy_from(connection, source, writer).await?));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use objects::replicated_volumes::ReplicaState::Outdated;

    use super::*;
    use crate::volumes::replicas::tests::{healthy, nodes};

    #[test]
    fn copies_only_a_replica_that_has_all_writes() {
        let mut record = Replication { last_primary: Some("b".into()), ..healthy() };
        let only_a = nodes(&["a"], "no module");
        assert_eq!(source_node(&record, &nodes(&["a", "b"], "no module"), Some("a")).unwrap(), "b");
        assert_eq!(source_node(&record, &nodes(&["a"], shared::SUPPORTED), None).unwrap(), "a");
        assert!(source_node(&record, &only_a, None).unwrap_err().to_string().ends_with("--node a"));
        assert_eq!(source_node(&record, &only_a, Some("a")).unwrap(), "a");

        record.replicas[0].state = Outdated;
        assert!(source_node(&record, &only_a, Some("a")).is_err());
    }

    #[test]
    fn a_copy_is_void_if_the_other_node_may_have_written() {
        let old = healthy();
        let used_on = |node: &str| Replication { epoch: old.epoch + 1, last_primary: Some(node.into()), ..healthy() };
        let mut outdated = healthy();
        outdated.replicas[0].state = Outdated;

        assert!(check_copy(&old, &used_on("a"), "a").is_ok());
        assert!(check_copy(&old, &used_on("b"), "a").is_err());
        assert!(check_copy(&old, &outdated, "a").is_err());
        assert!(check_copy(&Replication { formatted: false, ..healthy() }, &old, "a").is_err());
    }
}
