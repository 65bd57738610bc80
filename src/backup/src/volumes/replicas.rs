//! Replicated volumes: `rk volume replicate`, `rk volume move`, and the PersistentVolume that a restore creates.
//!
//! A conversion adds empty replicas to the local volume, copies its files into them, and then switches the
//! PersistentVolume with one write. Until then the directory has the data, so the command can be repeated or abandoned.

use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use client::Api;
use http_body_util::{BodyExt, Limited};
use k8s_openapi::api::core::v1::{Node, PersistentVolume, Pod};
use k8s_openapi::api::storage::v1::StorageClass;
use kube::api::ListParams;
use objects::local_volumes::{self, MAINTENANCE, NODE, SIZE, non_empty_value};
use objects::replicated_volumes::{self as shared, CONVERTED_FROM, FINALIZER, NODE_LABELS, Replication};
use serde_json::{Value, json};
use transfer::Operation;

use super::relocation::{MOVE, amount, check_no_ephemeral_user};
use super::{Cluster, UPGRADE_TIMEOUT, Volume};
use crate::signals::until_signal;

const REASON: &str = "converting to a replicated volume; run `rk volume replicate` again if it was interrupted";
pub(crate) const UNDECIDED: &str =
    "it is not known which replica is current since the datastore was restored: `rk status` shows the next step";
const MAX_RESPONSE_BYTES: usize = 1 << 20;
const CONTROL_PLANE: &str = "node-role.kubernetes.io/control-plane";
/// In a storage directory: the parent of the replicas.
const REPLICAS_DIR: &str = "replicated";

/// The flags of `rk volume move`.
#[derive(Clone, Copy, Debug)]
pub struct ReplicaMove<'a> {
    pub from: Option<&'a str>,
    /// `None` with `--cancel`.
    pub to: Option<&'a str>,
    pub has_path: bool,
}

/// The record of a volume, provided that its states can be relied on.
pub(crate) fn decided_record(object: &PersistentVolume, volume: &Volume) -> anyhow::Result<Replication> {
    let record = shared::record(object).with_context(|| format!("volume {volume} has no valid replication record"))?;
    ensure!(!record.is_undecided(), "volume {volume}: {UNDECIDED}");
    Ok(record)
}

pub(super) fn find_ready<'n>(nodes: &'n [Node], name: &str) -> Option<&'n Node> {
    nodes.iter().find(|node| node.metadata.name.as_deref() == Some(name) && objects::nodes::is_ready(node))
}

/// Whether a node is Ready and can run replicas.
pub(super) fn is_supported(nodes: &[Node], name: &str) -> bool {
    let support =
        find_ready(nodes, name).and_then(|node| objects::volumes::annotation(&node.metadata, shared::SUPPORT));
    support == Some(shared::SUPPORTED)
}

/// The node that reads or writes the volume for a transfer.
pub(super) fn serving_node<'r>(record: &'r Replication, nodes: &[Node]) -> &'r str {
    let is_ready = |name: &str| find_ready(nodes, name).is_some();
    let best = record.nodes().into_iter().min_by_key(|node| (!record.is_usable_on(node), !is_ready(node)));
    best.unwrap_or_default()
}

/// The index of the replica that `rk volume move` replaces.
fn replica_to_move(
    record: &Replication,
    from: Option<&str>,
    is_cordoned: impl Fn(&str) -> bool,
) -> anyhow::Result<usize> {
    let [first, second] = record.nodes();
    let rank = |index: usize| {
        let replica = &record.replicas[index];
        (record.is_primary(&replica.node), replica.is_current(), !is_cordoned(&replica.node))
    };
    let index = match from {
        Some(from) => record.nodes().iter().position(|node| *node == from),
        None => (rank(0) != rank(1)).then(|| usize::from(rank(1) < rank(0))),
    };
    let index = index.with_context(|| format!("choose the replica to move: pass --from {first} or --from {second}"))?;
    let (node, other) = (&record.replicas[index].node, &record.replicas[1 - index]);
    ensure!(!record.is_primary(node), "pods use the volume on node {node}: drain that node first");
    ensure!(
        other.is_current(),
        "node {node} has the only current replica: wait until node {} has resynchronized",
        other.node
    );
    Ok(index)
}

impl Cluster {
    pub(super) async fn all_nodes(&self) -> anyhow::Result<Vec<Node>> {
        Api::<Node>::all(self.client.clone()).list(&ListParams::default()).await.context("cannot list the nodes")
    }

    async fn records(&self) -> anyhow::Result<Vec<Replication>> {
        let volumes = self.volumes().list(&ListParams::default().labels(NODE_LABELS[0])).await;
        Ok(volumes.context("cannot list the replicated volumes")?.iter().filter_map(shared::record).collect())
    }

    async fn class_of(&self, volume: &PersistentVolume) -> anyhow::Result<Option<StorageClass>> {
        let name = objects::volumes::class_of_volume(volume);
        if name.is_empty() {
            return Ok(None);
        }
        Api::all(self.client.clone()).get_opt(name).await.with_context(|| format!("cannot get StorageClass {name}"))
    }

    /// The storage directory in a node's data directory.
    pub(super) async fn storage_dir(&self, node: &str) -> anyhow::Result<PathBuf> {
        let request = http::Request::get(format!("/api/v1/nodes/{node}/proxy/volumes/replicas"));
        let exchange = async {
            let response = self.client.send(request.body(Vec::<u8>::new().into())?).await?;
            let status = response.status();
            ensure!(status != http::StatusCode::NOT_FOUND, "its version of rk is too old: upgrade it");
            ensure!(status.is_success(), "the response is {status}");

            let body = Limited::new(response.into_body(), MAX_RESPONSE_BYTES).collect().await;
            let body: Value = serde_json::from_slice(&body.map_err(anyhow::Error::msg)?.to_bytes())?;
            let dir = body["storageDir"].as_str().filter(|dir| is_storage_dir(dir));
            dir.map(PathBuf::from).context("it reports an invalid storage directory")
        };

        let result = tokio::time::timeout(UPGRADE_TIMEOUT, Box::pin(exchange)).await;
        result.unwrap_or_else(|late| Err(late.into())).with_context(|| format!("cannot query node {node}"))
    }

    /// Fails if a Ready node of the volume has a release that neither compares nor retires replicas.
    pub(super) async fn check_upgraded(&self, record: &Replication, nodes: &[Node]) -> anyhow::Result<()> {
        for node in record.nodes().into_iter().filter(|node| find_ready(nodes, node).is_some()) {
            self.storage_dir(node).await?;
        }
        Ok(())
    }

    /// The storage directory that a record names. `None` if it names none, or the directory of its StorageClass.
    pub(super) async fn storage_of<'r>(
        &self,
        object: &PersistentVolume,
        record: &'r Replication,
    ) -> anyhow::Result<Option<&'r Path>> {
        let parameters = self.class_of(object).await?.and_then(|class| class.parameters).unwrap_or_default();
        let directory = Path::new(&record.directory);
        Ok(directory.parent().filter(|_| directory.ends_with(REPLICAS_DIR) && !parameters.contains_key("directory")))
    }

    /// The `directory` of a new record for data in `storage`. If that is only the default of a server or of `owner`,
    /// each node uses its own default instead.
    async fn replica_directory(&self, storage: &Path, owner: &str) -> anyhow::Result<String> {
        for node in self.all_nodes().await?.iter().filter(|node| objects::nodes::is_ready(node)) {
            let name = node.metadata.name.as_deref().unwrap_or_default();
            let is_server = node.metadata.labels.as_ref().is_some_and(|labels| labels.contains_key(CONTROL_PLANE));
            if (is_server || name == owner) && self.storage_dir(name).await.is_ok_and(|own| own == storage) {
                return Ok(String::new());
            }
        }
        Ok(storage.join(REPLICAS_DIR).to_string_lossy().into_owned())
    }

    /// The PersistentVolume of a PVC.
    pub(super) async fn bound_object(&self, namespace: &str, name: &str) -> anyhow::Result<(PersistentVolume, Volume)> {
        let object = self.volumes().get(&self.bound_name(namespace, name).await?).await;
        let object = object.with_context(|| format!("cannot get the PersistentVolume of PVC {namespace}/{name}"))?;
        let is_ours = local_volumes::is_local(&object) || shared::is_replicated(&object);
        ensure!(is_ours, "PVC {namespace}/{name} has neither a local-path volume nor a replicated volume");
        let volume = self.writable(&object).await?;
        volume.check_claim(namespace, name)?;
        Ok((object, volume))
    }

    /// Starts to move a replica. Returns false if the volume has none.
    #[doc(hidden)]
    pub async fn move_replica(
        &self,
        (namespace, claim): (&str, &str),
        ReplicaMove { from, to, has_path }: ReplicaMove<'_>,
        yes: bool,
    ) -> anyhow::Result<bool> {
        let object = self.volumes().get_opt(&self.bound_name(namespace, claim).await?).await?;
        let in_use = |object| shared::record(object).filter(|record| !shared::is_retired(object, record));
        if object.as_ref().and_then(in_use).is_none() {
            ensure!(from.is_none(), "--from is only for replicated volumes");
            return Ok(false);
        }
        ensure!(!has_path, "--storage-path is only for local volumes");
        let (object, volume) = self.bound_object(namespace, claim).await?;
        let record = decided_record(&object, &volume)?;
        ensure!(shared::is_replicated(&object), "volume {volume} is being converted: run `rk volume replicate` again");
        let Some(to) = to else { bail!("the move of a replica cannot be cancelled; move the replica back instead") };
        if record.replica(to).is_some() {
            println!("volume {volume} already has a replica on node {to}; drain its other node to run its pods there");
            return Ok(true);
        }
        let (nodes, pods) = (self.all_nodes().await?, self.pods(&volume).await?);
        let node = |name: &str| nodes.iter().find(|node| node.metadata.name.as_deref() == Some(name));
        check_target(node(to), to, &pods, self.class_of(&object).await?.as_ref())?;
        let is_cordoned = |name: &str| node(name).and_then(|node| node.spec.as_ref()?.unschedulable) == Some(true);
        let index = replica_to_move(&record, from, is_cordoned)?;
        let old = record.replicas[index].node.clone();
        self.ready_node(&old).await.context("delete the Node instead, and rk rebuilds its replicas")?;
        self.ready_node(&record.replicas[1 - index].node).await.context("the other replica must be available")?;
        let warning = format!(
            "the replica of volume {volume} on node {old} is deleted, and rebuilt on node {to}. Pods keep running, but \
             the volume has only one replica until the copy is complete."
        );
        tokio::task::spawn_blocking(move || host::terminal::confirm(&warning, yes)).await??;
        let change = |object: &PersistentVolume, _: &Volume| {
            let mut record = decided_record(object, &volume)?;
            record.replicas[replica_to_move(&record, Some(&old), |_| false)?].move_to = Some(to.to_owned());
            Ok(shared::record_patch(object, &record))
        };
        self.update(&volume.name, &change).await?;
        println!("the replica is moving from node {old} to node {to}; `rk volume ls` shows when both are Current");
        Ok(true)
    }

    /// Converts the local volume of a PVC, or continues an interrupted conversion. `to` is the node of the second replica.
    #[doc(hidden)]
    pub async fn replicate(&self, (namespace, claim): (&str, &str), to: Option<&str>, yes: bool) -> anyhow::Result<()> {
        let (object, volume) = self.bound_object(namespace, claim).await?;
        if shared::record(&object).is_some() {
            let record = decided_record(&object, &volume)?;
            ensure!(
                !shared::is_retired(&object, &record),
                "the former replicas of volume {volume} are not deleted yet: start nodes {}, or delete a lost Node",
                record.nodes().join(" and ")
            );
        }

        if !shared::is_replicated(&object) {
            let record = Box::pin(self.begin_conversion(&object, &volume, to, yes)).await?;
            let hint = format!(
                "the conversion is not complete: run this command again, or let the pods start with the local volume: \
                 rk kubectl annotate pv {} {MAINTENANCE}-",
                volume.name
            );
            until_signal(Box::pin(self.copy_and_convert(&volume, &record)), "the volume's pods cannot start")
                .await
                .context(hint)?;
        }
        let object = self.volumes().get(&volume.name).await?;
        if let Some(source) = non_empty_value(&object.metadata, CONVERTED_FROM) {
            let (node, path) = serde_json::from_str(source).with_context(|| format!("{CONVERTED_FROM} is invalid"))?;
            let removed =
                self.call::<()>(&Volume { node, path, claim: None, ..volume.clone() }, Operation::RemoveSource).await;
            removed.context(
                "the volume is replicated, but its old directory is not deleted yet: run this command again",
            )?;
            self.update(&volume.name, &|_, _| Ok(json!({"metadata": {"annotations": {CONVERTED_FROM: null}}}))).await?;
        }
        let record = shared::record(&object).context("the volume's record is invalid")?;
        println!("volume {volume} is replicated on nodes {}", record.nodes().join(" and "));
        Ok(())
    }

    async fn begin_conversion(
        &self,
        object: &PersistentVolume,
        volume: &Volume,
        to: Option<&str>,
        yes: bool,
    ) -> anyhow::Result<Replication> {
        ensure!(!volume.shared, "volume {volume} is on a shared file system, so it does not depend on one node");
        ensure!(
            !objects::shared_volumes::is_exported(object),
            "volume {volume} is a shared volume, which cannot be replicated"
        );
        ensure!(volume.created, "volume {volume} has no data yet: recreate its PVC with storageClassName: replicated");
        let pods = self.pods(volume).await?;
        check_no_ephemeral_user(volume, &pods)?;
        let mut record = match shared::record(object) {
            Some(record) => {
                Replication { bytes: record.bytes.max(shared::device_size(i64::try_from(volume.capacity)?)), ..record }
            }
            None => self.new_record(object, volume, to, &pods).await?,
        };
        ensure!(record.replica(&volume.node).is_some(), "volume {volume} has moved since its conversion began");
        let warning = format!(
            "volume {volume} gets replicas on nodes {}, with a fixed size of {}. Its pods are deleted, and cannot run \
             until the copy is complete. A pod without a controller is not recreated.",
            record.nodes().join(" and "),
            host::terminal::format_size(record.bytes)
        );
        tokio::task::spawn_blocking(move || host::terminal::confirm(&warning, yes)).await??;
        // The question may have taken long.
        if shared::record(object).is_none() {
            record.port = port(&self.records().await?)?;
        }
        let begin = |object: &PersistentVolume, now: &Volume| {
            let is_free = now.maintenance.as_deref().is_none_or(|reason| reason == REASON);
            ensure!(
                is_free && non_empty_value(&object.metadata, MOVE).is_none(),
                "volume {now} is being moved or restored"
            );
            ensure!(
                local_volumes::is_local(object) && now.node == volume.node,
                "another command has changed volume {now}"
            );
            let stored = shared::record(object).map(|stored| Replication { bytes: record.bytes, ..stored });
            let mut patch = shared::placement_patch(stored.as_ref().unwrap_or(&record));
            patch["metadata"]["annotations"][MAINTENANCE] = json!(REASON);
            patch["metadata"]["finalizers"] = finalizers(object, FINALIZER);
            Ok(patch)
        };
        self.update(&volume.name, &begin).await?;
        Ok(record)
    }

    async fn new_record(
        &self,
        object: &PersistentVolume,
        volume: &Volume,
        to: Option<&str>,
        pods: &[Pod],
    ) -> anyhow::Result<Replication> {
        let (nodes, records) = (self.all_nodes().await?, self.records().await?);
        let node = |name: &str| nodes.iter().find(|node| node.metadata.name.as_deref() == Some(name));
        let class = self.class_of(object).await?;
        check_target(node(&volume.node), &volume.node, pods, None)?;
        let others = nodes.iter().filter_map(|node| node.metadata.name.as_deref()).filter(|name| *name != volume.node);
        let best = others.min_by_key(|name| {
            (check_target(node(name), name, pods, class.as_ref()).is_err(), shared::allocated_bytes(name, &records))
        });
        let second = to.or(best).context("a replicated volume needs two nodes: add a node")?;
        ensure!(second != volume.node, "--to must name another node than {second}, which gets the first replica");
        check_target(node(second), second, pods, class.as_ref())?;
        let storage = Path::new(&volume.path).parent().context("the volume's path is invalid")?;
        let directory = self.replica_directory(storage, &volume.node).await?;
        let bytes = shared::device_size(i64::try_from(volume.capacity)?);
        Ok(Replication::new(random_name(), directory, port(&records)?, bytes, [&volume.node, second]))
    }

    async fn copy_and_convert(&self, volume: &Volume, record: &Replication) -> anyhow::Result<()> {
        println!("stopping the pods that use {volume}");
        self.stop_pods(volume).await?;
        let writer = self.writer(&Volume { path: record.device(), ..volume.clone() }).await?;
        println!("copied {}", amount(self.export(volume, writer).await?));
        let switch = |object: &PersistentVolume, now: &Volume| {
            ensure!(now.maintenance.as_deref() == Some(REASON), "a pod may have used the volume meanwhile");
            let mut patch = shared::source_patch(&decided_record(object, now)?);
            let source = json!([volume.node, volume.path]).to_string();
            let mut names = finalizers(object, FINALIZER);
            names.as_array_mut().into_iter().for_each(|all| all.retain(|name| name != local_volumes::FINALIZER));
            let metadata = json!({"finalizers": names, "annotations": {CONVERTED_FROM: source}});
            objects::patch::merge_patch(&mut patch, json!({"metadata": metadata}));
            patch["metadata"]["labels"][NODE] = Value::Null;
            patch["metadata"]["annotations"][MAINTENANCE] = Value::Null;
            patch["metadata"]["annotations"][SIZE] = Value::Null;
            patch["spec"]["hostPath"] = Value::Null;
            Ok(patch)
        };
        self.update(&volume.name, &switch).await.map(drop)
    }

    /// Gives a saved PersistentVolume new, empty replicas. The controller replaces those whose node is gone.
    pub(crate) async fn renew_replicas(&self, saved: PersistentVolume) -> anyhow::Result<PersistentVolume> {
        let Some(old) = shared::record(&saved).filter(|_| shared::is_replicated(&saved)) else { return Ok(saved) };
        let directory = match self.storage_of(&saved, &old).await? {
            Some(storage) => self.replica_directory(storage, &old.replicas[0].node).await?,
            None => old.directory.clone(),
        };

        let port = port(&self.records().await?)?;
        let record = Replication::new(random_name(), directory, port, old.bytes, old.nodes());
        let mut volume = serde_json::to_value(&saved)?;
        objects::patch::merge_patch(&mut volume, shared::source_patch(&record));
        volume["metadata"]["finalizers"] = finalizers(&saved, FINALIZER);
        Ok(serde_json::from_value(volume)?)
    }
}

/// Whether a node's response is plausible. It becomes the path of a volume, which a move reuses on another node.
fn is_storage_dir(dir: &str) -> bool {
    dir.starts_with('/') && dir.ends_with("/storage") && !dir.contains("/../") && !dir.contains(char::is_control)
}

fn check_target(node: Option<&Node>, name: &str, pods: &[Pod], class: Option<&StorageClass>) -> anyhow::Result<()> {
    let node = node.with_context(|| format!("node {name} does not exist"))?;
    match shared::obstacle(node, &pods.iter().filter_map(|pod| pod.spec.as_ref()).collect::<Vec<_>>(), class) {
        Some(reason) => bail!("node {name} cannot hold a replica: {reason}"),
        None => Ok(()),
    }
}

fn port(records: &[Replication]) -> anyhow::Result<u16> {
    shared::free_port(records)
        .with_context(|| format!("the cluster has reached its limit of {} replicated volumes", shared::PORTS.len()))
}

fn random_name() -> String {
    format!("volume-{}", &rustic_core::Id::random().to_hex()[..32])
}

/// The volume's finalizers, including `added`.
pub(super) fn finalizers(volume: &PersistentVolume, added: &str) -> Value {
    let others = volume.metadata.finalizers.iter().flatten().map(String::as_str).filter(|name| *name != added);
    others.chain([added]).collect()
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use objects::replicated_volumes::ReplicaState::{Current, Outdated};

    /// An unused volume with current replicas on the nodes `a` and `b`.
    pub(in crate::volumes) fn healthy() -> Replication {
        let mut record = Replication::new("v".into(), String::new(), 17000, 1 << 30, ["a", "b"]);
        for replica in &mut record.replicas {
            replica.state = Current;
            replica.bytes = record.bytes;
        }
        Replication { epoch: 3, formatted: true, ..record }
    }

    /// Ready nodes.
    pub(in crate::volumes) fn nodes(names: &[&str], support: &str) -> Vec<Node> {
        let node = |name| {
            json!({"metadata": {"name": name, "annotations": {shared::SUPPORT: support}},
                "status": {"conditions": [{"type": "Ready", "status": "True"}]}})
        };
        names.iter().map(|name| serde_json::from_value(node(name)).unwrap()).collect()
    }

    #[test]
    fn a_move_takes_neither_the_primary_nor_the_last_current_replica() {
        let choose = |primary: Option<&str>, second, from, cordoned: &str| {
            let mut record = Replication::new("v".into(), String::new(), 17000, 1 << 30, ["a", "b"]);
            (record.primary, record.replicas[0].state, record.replicas[1].state) =
                (primary.map(Into::into), Current, second);
            replica_to_move(&record, from, |node| node == cordoned).map_err(|error| error.to_string())
        };
        assert_eq!(choose(Some("a"), Current, None, "a"), Ok(1));
        assert_eq!(choose(None, Outdated, None, "a"), Ok(1));
        assert_eq!(choose(None, Current, None, "a"), Ok(0));
        assert!(choose(None, Current, None, "").unwrap_err().contains("--from a or --from b"));
        assert!(choose(Some("a"), Current, Some("a"), "").unwrap_err().contains("drain"));
        assert!(choose(None, Outdated, Some("a"), "").unwrap_err().contains("only current"));
    }

    #[test]
    fn a_node_cannot_report_an_arbitrary_storage_directory() {
        assert!(is_storage_dir("/var/lib/rk/storage"));
        assert_eq!(["rk/storage", "/etc/cron.d", "/a/../storage", "/a\n/storage"].map(is_storage_dir), [false; 4]);
    }
}
