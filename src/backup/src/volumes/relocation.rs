//! `rk volume move`. The [`MOVE`] annotation records the plan, so that the command can be repeated after a kill.
//!
//! 1. The volume is put under maintenance, and its pods are stopped.
//! 2. The target node stores a copy under a temporary name.
//! 3. One write points the PersistentVolume to the target node, which then renames the copy.
//! 4. The maintenance ends. Until then the move can be cancelled, because no pod has written to the copy.
//! 5. The source node deletes its directory, and the annotation is removed.

use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use host::terminal::format_size;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, Pod};
pub(crate) use objects::local_volumes::MOVE;
use objects::local_volumes::{MAINTENANCE, SOURCE, non_empty_value};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use transfer::{Operation, Totals};

use super::maintenance::{is_ready, location_patch, node_of};
use super::{Cluster, Volume};
use crate::signals::until_signal;

const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Location {
    node: String,
    path: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct MovePlan {
    from: Location,
    to: Location,
    /// Identifies the run, so that an earlier run that is still going stops.
    started: jiff::Timestamp,
}

impl Location {
    fn of(&self, volume: &Volume) -> Volume {
        Volume { node: self.node.clone(), path: self.path.clone(), ..volume.clone() }
    }
}

impl MovePlan {
    fn read(object: &PersistentVolume) -> anyhow::Result<Option<MovePlan>> {
        let plan = non_empty_value(&object.metadata, MOVE).map(serde_json::from_str).transpose();
        plan.with_context(|| format!("the PersistentVolume's annotation {MOVE} is invalid"))
    }

    /// Fails if someone else has changed the plan.
    fn check_current(&self, object: &PersistentVolume) -> anyhow::Result<()> {
        ensure!(
            MovePlan::read(object)?.as_ref() == Some(self),
            "the move was cancelled, or another command continues it"
        );
        Ok(())
    }
}

fn annotations(values: Value) -> Value {
    json!({"metadata": {"annotations": values}})
}

/// The plan for a volume that is still on its old node. `earlier` is the plan of an interrupted run.
fn plan(volume: &Volume, earlier: Option<&MovePlan>, node: &str, storage: Option<&Path>) -> anyhow::Result<MovePlan> {
    ensure!(!volume.shared, "volume {volume} is on a shared file system, so pods on every node can already use it");
    let path = match (storage, earlier) {
        (Some(storage), _) => {
            ensure!(storage.is_absolute(), "--storage-path must be an absolute path");
            storage.join(Path::new(&volume.path).file_name().unwrap_or_default()).to_string_lossy().into_owned()
        }
        (None, Some(earlier)) => earlier.to.path.clone(),
        (None, None) => volume.path.clone(),
    };
    let to = Location { node: node.to_owned(), path };
    match (earlier, &volume.maintenance) {
        (Some(earlier), _) if earlier.to != to => bail!(
            "volume {volume} is being moved to {} on node {}: finish that move, or cancel it with --cancel",
            earlier.to.path,
            earlier.to.node
        ),
        (None, Some(reason)) => bail!("volume {volume} is under maintenance: {reason}"),
        _ => {}
    }
    let from = Location { node: volume.node.clone(), path: volume.path.clone() };
    Ok(MovePlan { from, to, started: jiff::Timestamp::now() })
}

/// Fails if deleting a pod would delete the volume.
pub(super) fn check_no_ephemeral_user(volume: &Volume, pods: &[Pod]) -> anyhow::Result<()> {
    for pod in pods.iter().filter(|pod| node_of(pod).is_some()) {
        let name = pod.metadata.name.as_deref().unwrap_or_default();
        let mut volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
        let claim = volume.claim.as_ref().map(|(_, claim)| claim);
        ensure!(
            !volumes.any(|one| one.ephemeral.is_some() && Some(&format!("{name}-{}", one.name)) == claim),
            "volume {volume} is an ephemeral volume, which is deleted with pod {name}: it cannot be moved"
        );
    }
    Ok(())
}

/// What the user agrees to. Fails if deleting a pod would delete the volume.
fn warning(volume: &Volume, plan: &MovePlan, target: &Node, pods: &[Pod]) -> anyhow::Result<String> {
    check_no_ephemeral_user(volume, pods)?;
    let MovePlan { from, to, .. } = plan;
    let mut lines = vec![format!(
        "volume {volume} moves from node {} to {} on node {}. Its pods cannot run until the copy is complete.",
        from.node, to.path, to.node
    )];
    for pod in pods.iter().filter(|pod| node_of(pod).is_some()) {
        let name = pod.metadata.name.as_deref().unwrap_or_default();
        let has_controller = pod.metadata.owner_references.iter().flatten().any(|owner| owner.controller == Some(true));
        let fate = if has_controller { "its controller replaces it" } else { "it has no controller to replace it" };
        let own_namespace = volume.claim.as_ref().map(|(namespace, _)| namespace);
        let other_namespace = pod.metadata.namespace.as_ref().filter(|namespace| Some(*namespace) != own_namespace);
        let prefix = other_namespace.map(|namespace| format!("{namespace}/")).unwrap_or_default();
        lines.push(format!("Pod {prefix}{name} is deleted; {fate}."));
    }
    if target.spec.as_ref().is_some_and(|spec| spec.unschedulable == Some(true)) {
        lines.push(format!("Node {} is cordoned, so the pods stay Pending until you uncordon it.", to.node));
    }
    Ok(lines.join("\n"))
}

pub(super) fn amount(totals: Totals) -> String {
    format!("{} files and directories, {}", totals.entries, format_size(totals.bytes))
}

/// Copies a volume over a connection to its node, and prints the progress.
pub(super) async fn copy_from(source: UnixStream, volume: &Volume, writer: transfer::Writer) -> anyhow::Result<Totals> {
    let request = volume.request(Operation::Export);
    let mut printed = Instant::now();
    let mut progress = move |totals: Totals| {
        if printed.elapsed() >= PROGRESS_INTERVAL {
            println!("copying: {}", amount(totals));
            printed = Instant::now();
        }
    };
    Ok(tokio::task::spawn_blocking(move || transfer::copy(source, &request, writer, &mut progress)).await??)
}

impl Cluster {
    /// Moves a volume to `node`, or continues an interrupted move. `storage` is the new parent directory.
    pub async fn move_volume(
        &self,
        volume: &Volume,
        node: &str,
        storage: Option<&Path>,
        yes: bool,
    ) -> anyhow::Result<()> {
        let (object, volume) = self.object(&volume.name).await?;
        let earlier = MovePlan::read(&object)?;
        let hint =
            || format!("the move of {volume} is not complete (run this command again, or cancel it with --cancel)");
        if let Some(plan) = earlier.as_ref().filter(|plan| plan.to.node == volume.node) {
            ensure!(
                node == volume.node,
                "the move of {volume} is not complete: first run it with --to {}",
                volume.node
            );
            return self.finish_move(&volume, plan).await.with_context(hint);
        }
        if volume.node == node && earlier.is_none() {
            println!("volume {volume} is already on node {node}");
            return Ok(());
        }
        let plan = plan(&volume, earlier.as_ref(), node, storage)?;
        ensure!(
            volume.created || non_empty_value(&object.metadata, SOURCE).is_none(),
            "volume {volume} is a clone that has not been filled yet: start a pod with it first"
        );
        let target = self.ready_node(node).await?;
        self.ready_node(&volume.node).await.context("cannot read the volume; restore it from a backup instead")?;
        // Find what the target node refuses before any pod is stopped.
        drop(self.session(&plan.to.of(&volume), Operation::Import, transfer::Writer::new).await?);
        let warning = warning(&volume, &plan, &target, &self.pods_and_readers(&volume).await?)?;
        tokio::task::spawn_blocking(move || host::terminal::confirm(&warning, yes)).await??;
        let begin = |object: &PersistentVolume, now: &Volume| -> anyhow::Result<Value> {
            let is_same = MovePlan::read(object)? == earlier && now.maintenance == volume.maintenance;
            ensure!(is_same && now.node == volume.node, "another command has changed volume {volume}: try again");
            let reason =
                format!("moving to node {node}; run `rk volume move {volume}` with `--to {node}` or `--cancel`");
            Ok(annotations(json!({MAINTENANCE: reason, MOVE: serde_json::to_string(&plan)?})))
        };
        self.update(&volume.name, &begin).await?;
        let moving = Box::pin(self.copy_and_switch(&volume, &plan, &target));
        until_signal(moving, "the volume's pods may not be able to start").await.with_context(hint)
    }

    async fn copy_and_switch(&self, volume: &Volume, plan: &MovePlan, target: &Node) -> anyhow::Result<()> {
        println!("stopping the pods that use {volume}");
        self.stop_pods(volume).await?;
        let has_data = self.get(&volume.name).await?.created;
        if has_data {
            let totals = self.copy(volume, plan).await?;
            println!("copied {}", amount(totals));
            if totals.bytes > volume.capacity {
                let size = format_size(volume.capacity);
                eprintln!("Warning: that exceeds the volume's size of {size}, so its quota may not be enforced");
            }
        }
        let switch = |object: &PersistentVolume, now: &Volume| -> anyhow::Result<Value> {
            plan.check_current(object)?;
            ensure!(now.maintenance.is_some() && now.created == has_data, "a pod may have used the volume meanwhile");
            let mut patch = location_patch(object, target, &plan.to.path);
            if !has_data {
                patch["metadata"]["annotations"][MAINTENANCE] = Value::Null;
                patch["metadata"]["annotations"][MOVE] = Value::Null;
            }
            Ok(patch)
        };
        let moved = self.update(&volume.name, &switch).await?;
        if has_data {
            return self.finish_move(&moved, plan).await;
        }
        self.delete_stranded_pods(&moved).await?;
        println!("volume {volume} is on node {}; it has no data yet", moved.node);
        Ok(())
    }

    async fn copy(&self, volume: &Volume, plan: &MovePlan) -> anyhow::Result<Totals> {
        let writer = self.session(&plan.to.of(volume), Operation::Import, transfer::Writer::new).await?;
        self.export(volume, writer).await
    }

    /// Copies a volume under maintenance, and prints the progress.
    pub(super) async fn export(&self, volume: &Volume, writer: transfer::Writer) -> anyhow::Result<Totals> {
        copy_from(self.dial(&volume.node).await?, volume, writer).await
    }

    /// Completes a move after the volume points to the target node.
    async fn finish_move(&self, volume: &Volume, plan: &MovePlan) -> anyhow::Result<()> {
        self.call::<()>(volume, Operation::ActivateImport).await?;
        self.remove_annotations(volume, plan, json!({MAINTENANCE: null})).await?;
        self.delete_stranded_pods(volume).await?;
        let Location { node, path } = &plan.from;
        if self.node(node).await?.is_some() {
            let removed = self.call::<()>(&plan.from.of(volume), Operation::RemoveSource).await;
            removed.context("the volume is usable on its new node, but its old directory is not deleted yet")?;
        } else {
            println!("node {node} is no longer in the cluster; the old data stays on its disk, in {path}");
        }
        // The scheduler may have bound another pod before it saw the new node affinity.
        self.delete_stranded_pods(volume).await?;
        self.remove_annotations(volume, plan, json!({MOVE: null})).await?;
        println!("volume {volume} is on node {}", volume.node);
        Ok(())
    }

    async fn remove_annotations(&self, volume: &Volume, plan: &MovePlan, names: Value) -> anyhow::Result<()> {
        let change =
            |object: &PersistentVolume, _: &Volume| plan.check_current(object).map(|()| annotations(names.clone()));
        self.update(&volume.name, &change).await.map(drop)
    }

    /// Cancels an interrupted move, unless pods may have used the copy.
    pub async fn cancel_move(&self, volume: &Volume) -> anyhow::Result<()> {
        let (object, volume) = self.object(&volume.name).await?;
        let plan = MovePlan::read(&object)?.with_context(|| format!("volume {volume} is not being moved"))?;
        let source = self.node(&plan.from.node).await?;
        let was_switched = volume.node != plan.from.node;
        let cancel = |object: &PersistentVolume, now: &Volume| -> anyhow::Result<Value> {
            plan.check_current(object)?;
            ensure!(now.node == volume.node, "another command has changed volume {volume}: try again");
            let mut patch = json!({});
            if now.node != plan.from.node {
                let Some(source) = source.as_ref().filter(|_| now.maintenance.is_some()) else {
                    bail!("volume {now} is already on node {0}: finish the move with --to {0}", now.node);
                };
                ensure!(
                    is_ready(source),
                    "node {} is not Ready, and node {1} has a complete copy: finish the move with --to {1}",
                    plan.from.node,
                    now.node
                );
                patch = location_patch(object, source, &plan.from.path);
            }
            patch["metadata"]["annotations"][MAINTENANCE] = Value::Null;
            patch["metadata"]["annotations"][MOVE] = Value::Null;
            Ok(patch)
        };
        let volume = self.update(&volume.name, &cancel).await?;
        self.delete_stranded_pods(&volume).await?;
        println!("the move is cancelled; volume {volume} is on node {}", volume.node);
        if was_switched {
            // The old directory was listed as a Leftover meanwhile, so someone may have deleted it.
            println!("the copy stays on node {}; check the data, then look for it with `rk volume ls`", plan.to.node);
        } else if let Err(error) = self.call::<()>(&plan.to.of(&volume), Operation::DiscardImport).await {
            eprintln!("rk: cannot delete the copy ({error:#}); look for a Leftover with `rk volume ls` later");
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn volume() -> Volume {
        Volume {
            name: "pvc-1".to_owned(),
            claim: Some(("shop".to_owned(), "db-data".to_owned())),
            node: "a".to_owned(),
            path: "/storage/pvc-1_shop_db-data".to_owned(),
            capacity: 1,
            created: true,
            shared: false,
            maintenance: None,
        }
    }

    #[test]
    fn interrupted_move_continues_only_to_the_same_location() {
        let first = plan(&volume(), None, "b", Some(Path::new("/disk"))).unwrap();
        assert_eq!(first.to.path, "/disk/pvc-1_shop_db-data");
        let moving = Volume { maintenance: Some("moving".to_owned()), ..volume() };
        assert_eq!(plan(&moving, Some(&first), "b", None).unwrap().to, first.to);
        let error = |earlier, node, storage| plan(&moving, earlier, node, storage).unwrap_err().to_string();
        assert!(error(Some(&first), "c", None).contains("--cancel"));
        assert!(error(Some(&first), "b", Some(Path::new("/other"))).contains("--cancel"));
        assert!(error(None, "b", None).contains("under maintenance"));
        assert!(plan(&Volume { shared: true, ..volume() }, None, "b", None).is_err());
    }

    #[test]
    fn warns_about_pods_without_a_controller_and_refuses_ephemeral_volumes() {
        let warn = |source: Value| {
            let spec = json!({"nodeName": "a", "containers": [], "volumes": [source]});
            let pod = serde_json::from_value(json!({"metadata": {"name": "db"}, "spec": spec})).unwrap();
            warning(&volume(), &plan(&volume(), None, "b", None).unwrap(), &Node::default(), &[pod])
        };
        let text = warn(json!({"name": "data", "persistentVolumeClaim": {"claimName": "db-data"}})).unwrap();
        assert!(text.ends_with("Pod db is deleted; it has no controller to replace it."), "{text}");
        assert!(warn(json!({"name": "data", "ephemeral": {}})).unwrap_err().to_string().contains("ephemeral"));
    }
}
