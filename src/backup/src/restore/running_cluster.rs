//! Restores namespaces and volumes into a running cluster, through the API.
//!
//! Missing objects are created, and existing objects stay unchanged. A volume has the maintenance annotation from before
//! its PVC is created until all selected volumes of its namespace have their data, so no pod starts with a partial state.
//! Each step can be repeated, so running the command again completes an interrupted restore.

use super::selection::{self, SavedClaim, Selection};
use super::source::{Backups, Source};
use super::storage_dirs::StorageDirs;
use super::target_checks::{check_static_node, check_unused, objects_on, volumes_on};
use super::{Deadline, RestoreOptions, blocking, new_claim, report};
use crate::import::Importer;
use crate::repository::{self, RepositoryOptions};
use crate::signals::until_signal;
use crate::volumes::inventory::Support;
use crate::volumes::{Cluster, Volume};
use anyhow::{Context, bail, ensure};
use client::Api;
use k8s_openapi::api::core::v1::{Namespace, Node, PersistentVolume, PersistentVolumeClaim};
use kube::api::{ListParams, Patch, PatchParams, PostParams};
use objects::local_volumes::{MAINTENANCE, SIZE, is_local};
use objects::replicated_volumes::is_replicated;
use serde_json::json;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// How long the command waits for a deletion to finish, or for a PVC to be bound.
const TIMEOUT: Duration = Duration::from_secs(180);

struct Restore {
    cluster: Cluster,
    source: Arc<Source>,
    storage: StorageDirs,
    /// The node that receives the volumes.
    node: Option<String>,
}

/// `into` is the new PVC that receives the only selected volume.
pub(super) async fn restore(
    repository: RepositoryOptions,
    options: RestoreOptions,
    into: Option<String>,
) -> anyhow::Result<()> {
    let needs_cluster = "--namespace, --volume and --volumes-of need a running cluster";
    let cluster = Cluster::connect(&options.kubeconfig)?;
    let id = Box::pin(repository::cluster_id(cluster.client())).await.context(needs_cluster)?;
    let backups = Backups::open(repository, options.backup.clone(), Some(id)).await?;
    let wanted = options.clone();
    let nodes = Api::<Node>::all(cluster.client().clone()).list(&kube::api::ListParams::default()).await?;
    let (source, mut selections) = blocking(move || {
        let newest = backups.newest()?;
        let selections = selection::select(&backups, &newest, &wanted)?;
        super::replaced_disks::warn(&backups, &selections, &nodes);
        Ok((Arc::new(newest), selections))
    })
    .await?;
    let mut storage = StorageDirs::new(&options)?;
    let readable = cluster.inventory().await?.into_iter().filter(|listed| listed.support == Support::Readable);
    let volumes: Vec<Volume> = readable.map(|listed| listed.volume).collect();
    if let Some((name, selection)) = into.as_ref().zip(selections.first_mut()) {
        Box::pin(new_claim::redirect(selection, name, cluster.client(), &volumes, &mut storage)).await?;
    }
    let restore = Restore { cluster, source, storage, node: options.node.clone() };

    // A failure in one namespace must not keep the applications of the others down.
    let (mut losses, mut problems, mut checked) = (Vec::new(), Vec::new(), Vec::new());
    let mut occupied = volumes.clone();
    for mut selection in selections {
        skip_moved_volumes(&mut selection, &options, &volumes);
        set_aside_static_volumes(&mut selection, &options);
        match Box::pin(restore.check(&selection, &mut occupied)).await {
            Ok(found) => {
                losses.extend(found);
                checked.push(selection);
            }
            Err(error) => problems.push(format!("namespace {}: {error:#}", selection.namespace)),
        }
    }
    if !losses.is_empty() && into.is_none() {
        let warning = format!(
            "this data will be permanently replaced:\n  {}\n\
             Pods that use these volumes are deleted. Their controllers, if they have any, create new pods.",
            losses.join("\n  ")
        );
        host::terminal::confirm(&warning, options.yes)?;
    }
    let run = async {
        for selection in checked {
            let (namespace, command) = (selection.namespace.clone(), restore.command(&selection));
            match Box::pin(restore.run(selection)).await {
                Ok(found) => problems.extend(found),
                Err(error) => problems.push(format!(
                    "namespace {namespace}: {error:#}\n    Its pods may wait for their volumes: run `{command}`, or \
                     release a volume with `kubectl annotate pv NAME {MAINTENANCE}-`"
                )),
            }
        }
        ensure!(problems.is_empty(), "the restore is incomplete:\n  {}", problems.join("\n  "));
        Ok(())
    };
    until_signal(Box::pin(run), "pods may wait for their volumes: `rk status` shows how to finish the restore").await
}

/// A volume that has left the node of `--volumes-of`, by a move or an earlier restore, has newer data than the backup.
fn skip_moved_volumes(selection: &mut Selection, options: &RestoreOptions, volumes: &[Volume]) {
    let Some(node) = options.volumes_of.as_ref().filter(|_| !selection.is_whole) else { return };
    selection.claims.retain(|saved| {
        let current = volumes.iter().find(|volume| volume.name == saved.volume_name());
        // A replicated volume has survived on its other node.
        let has_left = |volume: &Volume| volume.node != *node || is_replicated(&saved.volume);
        let moved = current.filter(|volume| has_left(volume) && volume.maintenance.is_none());
        let Some(moved) = moved.filter(|_| !options.volumes.contains(&saved.to_string())) else { return true };
        report(&format!(
            "skipping volume {saved}: it is now on node {}; to replace its data, use --volume",
            moved.node
        ));
        false
    });
}

/// A static volume cannot follow `--volumes-of` to another node. That must not keep the other volumes from moving.
fn set_aside_static_volumes(selection: &mut Selection, options: &RestoreOptions) {
    let Some(node) = options.node.as_ref().filter(|_| options.volumes_of.is_some() && !selection.is_whole) else {
        return;
    };
    let is_stuck = |saved: &mut SavedClaim| {
        let is_elsewhere = saved.data.as_ref().is_some_and(|copy| copy.record.node != *node);
        is_elsewhere
            && !is_local(&saved.volume)
            && !is_replicated(&saved.volume)
            && !options.volumes.contains(&saved.to_string())
    };
    selection.problems.extend(selection.claims.extract_if(.., is_stuck).map(|saved| {
        format!(
            "volume {saved} is static and cannot move: bind its PVC to a PersistentVolume on node {node}, and then use \
             --volume {saved} --node {node}"
        )
    }));
}

impl Restore {
    /// The command that restores only `selection`. Repeating the whole command would replace the data of finished
    /// namespaces again.
    fn command(&self, selection: &Selection) -> String {
        let node = self.node.as_ref().map(|node| format!(" --node {node}")).unwrap_or_default();
        format!("rk backup restore {} {}{node}", selection.backup, selection.flags())
    }

    fn volumes(&self) -> Api<PersistentVolume> {
        Api::all(self.cluster.client().clone())
    }

    async fn volume(&self, name: &str) -> anyhow::Result<Volume> {
        self.cluster.writable(&self.volumes().get(name).await?).await
    }

    /// The PVC that has the saved name now. If it is being deleted, waits for that.
    async fn current_claim(&self, saved: &SavedClaim) -> anyhow::Result<Option<PersistentVolumeClaim>> {
        let claims: Api<PersistentVolumeClaim> = Api::namespaced(self.cluster.client().clone(), &saved.namespace);
        let deadline = Deadline::after(TIMEOUT);
        loop {
            let claim = claims.get_opt(&saved.name).await?;
            if claim.as_ref().is_none_or(|claim| claim.metadata.deletion_timestamp.is_none()) {
                return Ok(claim);
            }
            deadline.wait(&format!("PVC {saved} is still being deleted: delete the pods that use it")).await?;
        }
    }

    /// The PersistentVolume that has the saved name now. If it is being deleted, waits for that.
    async fn current_volume(&self, saved: &SavedClaim, uid: Option<&str>) -> anyhow::Result<Option<PersistentVolume>> {
        let (deadline, name) = (Deadline::after(TIMEOUT), saved.volume_name());
        loop {
            let Some(volume) = self.volumes().get_opt(name).await? else { return Ok(None) };
            match availability(&volume, saved, uid) {
                Availability::Free => return Ok(Some(volume)),
                Availability::Taken(other) => bail!("PersistentVolume {name} of {saved} now belongs to PVC {other}"),
                Availability::Deleting => {
                    let advice = "if its node is lost, delete the Node first";
                    deadline.wait(&format!("PersistentVolume {name} is still being deleted: {advice}")).await?;
                }
            }
        }
    }

    /// Checks what can be checked without a change. Returns the volumes whose current data will be lost. Adds the
    /// selected volumes to `occupied`, so that they cannot overlap each other.
    async fn check(&self, selection: &Selection, occupied: &mut Vec<Volume>) -> anyhow::Result<Vec<String>> {
        let namespaces: Api<Namespace> = Api::all(self.cluster.client().clone());
        let (name, deadline) = (&selection.namespace, Deadline::after(TIMEOUT));
        while namespaces.get_opt(name).await?.is_some_and(|found| found.metadata.deletion_timestamp.is_some()) {
            deadline.wait(&format!("namespace {name} is still being deleted: try again when it is gone")).await?;
        }
        let mut losses = Vec::new();
        for saved in &selection.claims {
            let Some(copy) = &saved.data else { continue };
            let with = format!("with the backup from {:.0}", copy.time);
            let claim = self.current_claim(saved).await?;
            let current = match claim.as_ref().and_then(bound_volume) {
                Some(name) => Some(self.volumes().get(name).await?),
                None => self.current_volume(saved, uid(claim.as_ref())).await?,
            };
            let object = current.as_ref().unwrap_or(&saved.volume);
            let volume = self.cluster.writable(object).await.with_context(|| {
                if object.spec.as_ref().is_some_and(|spec| spec.local.is_some()) {
                    format!("PVC {saved} has data in backup {}", copy.backup)
                } else {
                    format!("PVC {saved} is not bound to a local volume: delete it first")
                }
            })?;
            if is_replicated(object) {
                let record = objects::replicated_volumes::record(object).context("the volume's record is invalid")?;
                if current.is_some() {
                    crate::volumes::decided_record(object, &volume)
                        .context("cannot restore in place; --into restores into a new PVC")?;
                }
                if current.is_none() && !record.directory.is_empty() {
                    self.storage.containing(&volume.name, &Path::new(&record.directory).join(&record.name))?;
                }
                let users = self.cluster.pods_using(&volume).await?.join(", ");
                let users = if users.is_empty() { users } else { format!(", used by {users}") };
                losses.extend(current.is_some().then(|| format!("both replicas of {saved}{users}, {with}")));
                continue;
            }
            if !is_local(object) {
                check_static_node(&volume, &copy.record.node, self.node.as_deref())?;
            }
            let node = self.target_node(&volume).unwrap_or(&volume.node);
            let node_object = self.ready_node(node, saved).await?;
            if current.is_none() {
                self.storage.containing(&volume.name, Path::new(&volume.path))?;
            }
            let is_new_here = current.is_none() || node != volume.node;
            if is_new_here || !is_local(object) {
                check_unused(&volume, volumes_on(occupied, node))?;
                occupied.push(Volume { node: node.to_owned(), ..volume.clone() });
            }
            if !is_local(object) {
                Box::pin(self.check_static(&volume, &node_object, current.is_some())).await?;
            }
            if is_new_here {
                losses.push(format!("{saved}: the directory {} on node {node}, if it exists, {with}", volume.path));
            }
            if current.is_some() && volume.created {
                let pods = self.cluster.pods_using(&volume).await?.join(", ");
                let users = if pods.is_empty() { pods } else { format!(", used by {pods}") };
                losses.push(format!("{saved} on node {}{users}, {with}", volume.node));
            }
        }
        Ok(losses)
    }

    /// Checks that no PersistentVolume overlaps a static volume, and that its node accepts it.
    async fn check_static(&self, volume: &Volume, node: &Node, exists: bool) -> anyhow::Result<()> {
        let objects = self.volumes().list(&ListParams::default()).await.context("cannot list the PersistentVolumes")?;
        check_unused(volume, objects_on(&objects, node))?;
        // Without a PVC, the session involves no pods. It ends before it reads a file.
        let opened = Box::pin(self.cluster.reader(&Volume { claim: None, ..volume.clone() })).await;
        check_probe(volume, opened.map(drop), exists)
    }

    /// The node to which a volume must move, if any.
    fn target_node(&self, volume: &Volume) -> Option<&str> {
        self.node.as_deref().filter(|node| !volume.shared && *node != volume.node)
    }

    async fn ready_node(&self, name: &str, saved: &SavedClaim) -> anyhow::Result<Node> {
        let node = Api::<Node>::all(self.cluster.client().clone()).get_opt(name).await?;
        node.filter(objects::nodes::is_ready).with_context(|| {
            format!(
                "cannot restore volume {saved}, because node {name} is missing or not Ready: start that node, or \
                 choose another with --node"
            )
        })
    }

    /// Returns what could not be restored.
    async fn run(&self, selection: Selection) -> anyhow::Result<Vec<String>> {
        let reason = format!("`{}` has not finished", self.command(&selection));
        let Selection { namespace, objects, claims, mut problems, .. } = selection;
        let mut in_use = Vec::new();
        for saved in &claims {
            let claim = self.current_claim(saved).await?;
            match claim.as_ref().and_then(bound_volume) {
                Some(name) if saved.data.is_some() => in_use.push(self.volume(name).await?),
                None if saved.data.is_some() || claim.is_none() => {
                    problems.extend(Box::pin(self.provide_volume(saved, uid(claim.as_ref()), &reason)).await?);
                }
                _ => {}
            }
        }
        // Before the objects are created, so that a pod without a controller comes back from the backup.
        Box::pin(self.take_offline(&in_use, &reason)).await?;

        let created = Box::pin(Importer::for_namespaces(self.cluster.client().clone()).send(objects)).await;
        let (new, existing) = (created.created, created.existing);
        report(&format!(
            "namespace {namespace}: {new} objects created, {existing} already existed and were not changed"
        ));
        for (service, why) in &created.reallocated {
            report(&format!("{service} got another address or port: {why}"));
        }
        problems.extend(created.refused.iter().map(|(object, why)| format!("{object} was rejected: {why}")));

        let with_data: Vec<&SavedClaim> = claims.iter().filter(|saved| saved.data.is_some()).collect();
        let mut volumes = Vec::new();
        for saved in &with_data {
            volumes.push(Box::pin(self.wait_until_bound(saved, &problems)).await?);
        }
        Box::pin(self.take_offline(&volumes, &reason)).await?;
        for (saved, volume) in with_data.iter().zip(&mut volumes) {
            Box::pin(self.write(saved, volume)).await.with_context(|| format!("cannot restore volume {saved}"))?;
            report(&format!("restored volume {saved} on node {}", volume.node));
        }
        for volume in &volumes {
            self.cluster.end_maintenance(volume).await?;
        }
        Ok(problems)
    }

    /// Makes the saved PersistentVolume available to its PVC, and only to it. Returns a problem for the final report.
    async fn provide_volume(
        &self,
        saved: &SavedClaim,
        uid: Option<&str>,
        reason: &str,
    ) -> anyhow::Result<Option<String>> {
        let (name, context) = (saved.volume_name(), || format!("restore the PersistentVolume of {saved}"));
        let annotations = if saved.data.is_some() { json!({MAINTENANCE: reason}) } else { json!({}) };
        let claim = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "namespace": saved.namespace,
            "name": saved.name, "uid": uid, "resourceVersion": null});
        if let Some(current) = self.current_volume(saved, uid).await? {
            let metadata = json!({"uid": current.metadata.uid, "annotations": annotations});
            let patch = Patch::Merge(json!({"metadata": metadata, "spec": {"claimRef": claim}}));
            self.volumes().patch(name, &PatchParams::default(), &patch).await.with_context(context)?;
            return Ok(None);
        }
        if saved.data.is_none() && !is_local(&saved.volume) && is_deleted_with_claim(&saved.volume) {
            return Ok(Some(format!(
                "PVC {saved} stays Pending: its volume was deleted, and only local volumes are backed up"
            )));
        }
        let mut volume = Box::pin(self.cluster.renew_replicas(saved.volume.clone())).await?;
        volume.spec.get_or_insert_default().claim_ref = Some(serde_json::from_value(claim)?);
        if saved.data.is_some() {
            volume.metadata.annotations.get_or_insert_default().insert(MAINTENANCE.to_owned(), reason.to_owned());
        }
        self.volumes().create(&PostParams::default(), &volume).await.with_context(context)?;
        Ok(None)
    }

    async fn take_offline(&self, volumes: &[Volume], reason: &str) -> anyhow::Result<()> {
        for volume in volumes {
            self.cluster.begin_maintenance(volume, reason).await?;
        }
        for volume in volumes {
            self.cluster.stop_pods(volume).await?;
        }
        Ok(())
    }

    async fn wait_until_bound(&self, saved: &SavedClaim, problems: &[String]) -> anyhow::Result<Volume> {
        let deadline = Deadline::after(TIMEOUT);
        loop {
            let claim = self.current_claim(saved).await?;
            let claim = claim.with_context(|| format!("PVC {saved} was not created:\n  {}", problems.join("\n  ")))?;
            if let Some(name) = bound_volume(&claim) {
                return self.volume(name).await;
            }
            deadline.wait(&format!("PVC {saved} does not bind to PersistentVolume {}", saved.volume_name())).await?;
        }
    }

    async fn write(&self, saved: &SavedClaim, volume: &mut Volume) -> anyhow::Result<()> {
        let (source, copy) = (self.source.clone(), saved.data.clone().context("the backup has no such volume")?);
        let object = self.volumes().get(&volume.name).await?;
        if is_replicated(&object) {
            let writer = Box::pin(self.cluster.foreign_writer(volume)).await?;
            return blocking(move || source.write_volume(&copy, writer)).await.map(drop);
        }
        // The labels of the nodes may have changed since the first check.
        if !is_local(&object) {
            check_static_node(volume, &copy.record.node, self.node.as_deref())?;
        }
        if let Some(node) = self.target_node(volume) {
            *volume = Box::pin(self.cluster.reassign(volume, node)).await?;
        }
        let writer = if volume.node == copy.record.node {
            Box::pin(self.cluster.writer(volume)).await?
        } else {
            Box::pin(self.cluster.foreign_writer(volume)).await?
        };
        blocking(move || source.write_volume(&copy, writer)).await?;
        if !volume.created {
            // Without this annotation, the volume counts as empty until its first pod starts.
            let object = self.volumes().get(&volume.name).await?;
            let patch = json!({"metadata": {"annotations": {SIZE: objects::local_volumes::capacity(&object)}}});
            self.volumes().patch(&volume.name, &PatchParams::default(), &Patch::Merge(patch)).await?;
        }
        Ok(())
    }
}

fn uid(claim: Option<&PersistentVolumeClaim>) -> Option<&str> {
    claim?.metadata.uid.as_deref()
}

fn bound_volume(claim: &PersistentVolumeClaim) -> Option<&str> {
    let is_bound = claim.status.as_ref()?.phase.as_deref() == Some("Bound");
    claim.spec.as_ref()?.volume_name.as_deref().filter(|_| is_bound)
}

fn is_deleted_with_claim(volume: &PersistentVolume) -> bool {
    volume.spec.as_ref().and_then(|spec| spec.persistent_volume_reclaim_policy.as_deref()) == Some("Delete")
}

/// Judges a node's response to a request to read a static volume. `exists` is whether the PersistentVolume exists yet.
fn check_probe(volume: &Volume, response: anyhow::Result<()>, exists: bool) -> anyhow::Result<()> {
    match response {
        // Only a node that knows no static volumes looks for this one among its provisioned volumes.
        Err(error) if error.root_cause().to_string().contains("the node has no local volume") => {
            bail!(
                "the version of rk on node {} cannot restore the static volume {volume}: upgrade the node",
                volume.node
            )
        }
        Err(error) if exists => Err(error.context(format!("cannot restore volume {volume}"))),
        _ => Ok(()),
    }
}

/// Whether an existing PersistentVolume can be bound to a restored PVC.
#[derive(Debug, PartialEq, Eq)]
enum Availability {
    Free,
    /// It is being deleted, or will be because its PVC was deleted.
    Deleting,
    /// It belongs to the PVC with this namespace and name.
    Taken(String),
}

/// `uid` is that of the PVC, if it exists.
fn availability(volume: &PersistentVolume, saved: &SavedClaim, uid: Option<&str>) -> Availability {
    if volume.metadata.deletion_timestamp.is_some() {
        return Availability::Deleting;
    }
    let Some(owner) = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref()) else { return Availability::Free };
    let name =
        format!("{}/{}", owner.namespace.as_deref().unwrap_or_default(), owner.name.as_deref().unwrap_or_default());
    let is_released = owner.uid.as_deref().is_some_and(|owner| !owner.is_empty() && Some(owner) != uid);
    if name != saved.to_string() {
        Availability::Taken(name)
    } else if is_released && is_deleted_with_claim(volume) {
        Availability::Deleting
    } else {
        Availability::Free
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::repository::manifest::VolumeRecord;
    use crate::restore::source::VolumeCopy;
    use crate::volumes::inventory::Listed;
    use objects::local_volumes::{PROVISIONED_BY, PROVISIONER};

    #[test]
    fn a_volume_is_reused_only_if_it_stays_and_has_no_other_owner() {
        let (namespace, name) = ("shop".to_owned(), "data".to_owned());
        let saved = SavedClaim { namespace, name, volume: PersistentVolume::default(), data: None };
        let check = |policy: &str, name: &str, owner: Option<&str>, uid| {
            let claim = json!({"namespace": "shop", "name": name, "uid": owner});
            let volume = json!({"spec": {"persistentVolumeReclaimPolicy": policy, "claimRef": claim}});
            availability(&serde_json::from_value(volume).unwrap(), &saved, uid)
        };
        assert_eq!(check("Retain", "data", Some("old"), None), Availability::Free);
        assert_eq!(check("Delete", "data", Some("old"), None), Availability::Deleting);
        assert_eq!(check("Delete", "data", Some("old"), Some("new")), Availability::Deleting);
        assert_eq!(check("Delete", "data", Some("new"), Some("new")), Availability::Free);
        assert_eq!(check("Delete", "data", None, None), Availability::Free, "an interrupted restore created it");
        assert_eq!(check("Retain", "logs", Some("other"), None), Availability::Taken("shop/logs".to_owned()));
    }

    #[test]
    fn a_node_that_knows_no_static_volumes_must_be_upgraded() {
        let volume = Listed::new(&PersistentVolume::default(), &[]).volume;
        let check = |message: &'static str, exists| {
            let response = Err(anyhow::anyhow!(message).context("node edge"));
            check_probe(&volume, response, exists).map_err(|error| format!("{error:#}"))
        };
        for exists in [true, false] {
            assert!(check("the node has no local volume a in /mnt", exists).unwrap_err().ends_with("upgrade the node"));
        }
        assert!(check("cannot open /mnt", true).unwrap_err().ends_with("cannot open /mnt"));
        check("cannot get PersistentVolume a", false).unwrap();
    }

    #[test]
    fn only_static_volumes_that_would_have_to_move_are_set_aside() {
        let claim = |name: &str, provisioner: &str, node: &str| {
            let volume = json!({"metadata": {"annotations": {PROVISIONED_BY: provisioner}}});
            let record = VolumeRecord { node: node.to_owned(), ..VolumeRecord::default() };
            SavedClaim {
                namespace: "shop".to_owned(),
                name: name.to_owned(),
                volume: serde_json::from_value(volume).unwrap(),
                data: Some(VolumeCopy { record, backup: String::new(), time: jiff::Timestamp::UNIX_EPOCH }),
            }
        };
        let run = |is_whole, volumes_of: Option<&str>, node: Option<&str>| {
            let claims = vec![
                claim("provisioned", PROVISIONER, "old"),
                claim("stuck", "", "old"),
                claim("named", "", "old"),
                claim("there", "", "new"),
            ];
            let (namespace, backup, objects, problems) = Default::default();
            let mut selection = Selection { namespace, is_whole, original: None, backup, objects, claims, problems };
            let (volumes_of, node) = (volumes_of.map(str::to_owned), node.map(str::to_owned));
            let volumes = vec!["shop/named".to_owned()];
            let options = RestoreOptions { volumes_of, node, volumes, ..RestoreOptions::default() };
            set_aside_static_volumes(&mut selection, &options);
            (selection.claims.into_iter().map(|claim| claim.name).collect::<Vec<_>>(), selection.problems)
        };
        let (kept, problems) = run(false, Some("old"), Some("new"));
        assert_eq!(kept, ["provisioned", "named", "there"]);
        assert!(
            matches!(&problems[..], [problem] if problem.contains("--volume shop/stuck --node new")),
            "{problems:?}"
        );
        for (kept, problems) in
            [run(true, Some("old"), Some("new")), run(false, None, Some("new")), run(false, Some("old"), None)]
        {
            assert_eq!((kept.len(), problems.len()), (4, 0));
        }
    }
}
