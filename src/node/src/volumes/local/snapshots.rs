//! Snapshots of this node's local volumes: copies the files for a new VolumeSnapshotContent, and removes them when it
//! is deleted. A snapshot whose files are missing, as after a restore of the datastore, is not ready, and is never
//! taken again.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use client::{Api, EventType, Informer, format_error};
use futures::future::BoxFuture;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::PersistentVolume;
use kube::api::{ListParams, Patch, PatchParams};
use objects::local_volumes::{DIRECTORY, NODE, SOURCE, awaits_removal, capacity, non_empty_value, path, without_ours};
use objects::quantity::Quantity;
use objects::snapshots::VolumeSnapshotContent;
use serde_json::{Value, json};

use super::work_queue::{self, AttemptOutcome};
use super::{LocalVolumeError, check_write, directory, in_background, is_confirmed, node_scope, outcome, remove};
use crate::volumes::VolumeContext;

/// A server that has the CRD, or installs it at its first start, has usually listed all objects within this time.
const SYNC_TIMEOUT: Duration = Duration::from_secs(60);

/// Reconciles the snapshots. Never returns.
pub(crate) fn task(context: &Arc<VolumeContext>) -> BoxFuture<'static, ()> {
    Box::pin(run(context.clone()))
}

async fn run(context: Arc<VolumeContext>) {
    tokio::join!(context.pods.synced_from_server(), context.local.volumes.synced_from_server());
    let contents: Informer<VolumeSnapshotContent> = context.informers.scoped(node_scope(&context.config.name));
    // Until then, no data is deleted, because a pending snapshot may need it.
    wait_for_sync(&context.config.name, &Api::all(context.client.clone()), &contents).await;
    let contents = context.local.snapshots.get_or_init(|| contents);
    let changes = &context.local.changes;
    changes.send_replace(());
    work_queue::run(contents, changes, has_work, |name| attempt(&context, contents, name)).await;
}

/// Waits until the node's snapshots are known, or a server reports that the kind does not exist. A server that is
/// unreachable or denies the request may have some.
async fn wait_for_sync(node: &str, api: &Api<VolumeSnapshotContent>, contents: &Informer<VolumeSnapshotContent>) {
    let one = ListParams::default().labels(&format!("{NODE}={node}")).limit(1);
    while tokio::time::timeout(SYNC_TIMEOUT, contents.synced_from_server()).await.is_err() {
        if api.list(&one).await.is_err_and(|error| client::retry::is_not_found(&error)) {
            return;
        }
    }
}

async fn attempt(context: &VolumeContext, contents: &Informer<VolumeSnapshotContent>, name: String) -> AttemptOutcome {
    let Some(content) = contents.get("", &name) else { return AttemptOutcome::Done };
    let done = reconcile(context, &content).await;
    if let Err(error) = &done {
        report_error(context, &content, error).await;
    }
    outcome(&done)
}

/// Whether the snapshot's files must be copied, checked or removed.
fn has_work(content: &VolumeSnapshotContent) -> bool {
    let meta = &content.metadata;
    non_empty_value(meta, DIRECTORY).is_some() && (is_due_for_removal(content) || meta.deletion_timestamp.is_none())
}

fn is_due_for_removal(content: &VolumeSnapshotContent) -> bool {
    awaits_removal(&content.metadata) && content.spec.deletion_policy == "Delete"
}

pub(super) fn was_taken(content: &VolumeSnapshotContent) -> bool {
    content.status.as_ref().is_some_and(|status| status.snapshot_handle.is_some() || status.ready_to_use == Some(true))
}

/// Whether the directory also belongs to a volume or another snapshot. Hand-written handles can name a volume, or the
/// same snapshot twice.
fn is_shared_with_other_object(
    content: &VolumeSnapshotContent,
    dir: &str,
    volumes: &[Arc<PersistentVolume>],
    contents: &[Arc<VolumeSnapshotContent>],
) -> bool {
    let is_same = |other: &Arc<VolumeSnapshotContent>| {
        let meta = &other.metadata;
        meta.name != content.metadata.name && !awaits_removal(meta) && non_empty_value(meta, DIRECTORY) == Some(dir)
    };
    let is_within = |volume: &Arc<PersistentVolume>| path(volume).is_some_and(|path| Path::new(dir).starts_with(path));
    volumes.iter().any(is_within) || contents.iter().any(is_same)
}

async fn reconcile(context: &VolumeContext, content: &VolumeSnapshotContent) -> Result<(), LocalVolumeError> {
    let meta = &content.metadata;
    let Some(dir) = non_empty_value(meta, DIRECTORY).filter(|_| has_work(content)) else { return Ok(()) };
    if awaits_removal(meta) {
        if !is_confirmed(&context.config.name, &Api::all(context.client.clone()), content, is_due_for_removal).await? {
            return Ok(());
        }
        let is_kept =
            || is_shared_with_other_object(content, dir, &context.local.volumes.list(), &context.local.contents());
        remove(context, dir, is_kept).await?;
        return write(context, content, "", json!({"metadata": {"finalizers": without_ours(meta)}})).await;
    }
    if was_taken(content) {
        return check_files(context, content, Path::new(dir)).await;
    }

    let created = copy(context, PathBuf::from(dir), non_empty_value(meta, SOURCE).map(PathBuf::from)).await?;
    let status = json!({
        "snapshotHandle": format!("{}:{dir}", context.config.name),
        "creationTime": i64::try_from(created.as_nanosecond()).unwrap_or_default(),
        "readyToUse": true,
        "restoreSize": restore_size(context, content).await,
        "error": null,
    });
    write(context, content, "status", json!({"status": status})).await
}

/// Fails if the directory is missing, and makes the snapshot ready again once the directory is back.
async fn check_files(
    context: &VolumeContext,
    content: &VolumeSnapshotContent,
    dir: &Path,
) -> Result<(), LocalVolumeError> {
    let path = dir.to_owned();
    in_background(dir, move || if path.is_dir() { Ok(()) } else { Err(LocalVolumeError::SnapshotGone(path)) }).await?;

    if content.status.as_ref().and_then(|status| status.ready_to_use) == Some(true) {
        return Ok(());
    }
    write(context, content, "status", json!({"status": {"readyToUse": true, "error": null}})).await
}

/// The source volume's size, or the size of the files if that volume no longer exists.
async fn restore_size(context: &VolumeContext, content: &VolumeSnapshotContent) -> i64 {
    let volume = content.spec.source.volume_handle.as_deref().and_then(|name| context.local.volumes.get("", name));
    let size = volume.and_then(|volume| capacity(&volume)?.parse::<Quantity>().ok());
    if let Some(size) = size {
        return size.value();
    }
    let dir = PathBuf::from(non_empty_value(&content.metadata, DIRECTORY).unwrap_or_default());
    let taken = in_background(&dir.clone(), move || Ok(runtime::disk_usage(&dir).used_bytes)).await;
    taken.ok().and_then(|bytes| i64::try_from(bytes).ok()).unwrap_or_default()
}

/// Copies a volume's files, unless they are there already. Returns the time of the copy.
async fn copy(context: &VolumeContext, dir: PathBuf, source: Option<PathBuf>) -> Result<Timestamp, LocalVolumeError> {
    let dir_lock = context.local.try_lock(&dir)?;
    context.local.resolve(&dir, None).await?;
    let source = match source {
        Some(source) => Some(context.local.resolve(&source, None).await?),
        None => None,
    };

    let (destination, min_free_percent) = (dir.clone(), context.config.eviction.nodefs_available_percent);
    in_background(&dir, move || {
        let _guard = dir_lock;
        if destination.is_dir() {
            let created = destination.metadata().and_then(|found| found.created()).ok();
            return Ok(created.and_then(|time| Timestamp::try_from(time).ok()).unwrap_or_else(Timestamp::now));
        }
        let source = source.ok_or_else(|| LocalVolumeError::NoSource(destination.clone()))?;
        let parent = destination.parent().unwrap_or(&destination);
        directory::create_private_dir(parent)?;
        directory::populate(&destination, Some(&source), min_free_percent, |_| {})?;
        Ok(Timestamp::now())
    })
    .await
}

async fn write(
    context: &VolumeContext,
    content: &VolumeSnapshotContent,
    part: &str,
    mut patch: Value,
) -> Result<(), LocalVolumeError> {
    patch["metadata"]["uid"] = json!(content.metadata.uid);
    let api: Api<VolumeSnapshotContent> = Api::all(context.client.clone());
    let (name, parameters) = (content.metadata.name.as_deref().unwrap_or_default(), PatchParams::default());
    let result = match part {
        "status" => api.patch_status(name, &parameters, &Patch::Merge(&patch)).await,
        _ => api.patch(name, &parameters, &Patch::Merge(&patch)).await,
    };
    check_write(&context.config.name, &api, name, result.map(drop)).await
}

/// Reports an error in an event and in the snapshot's status.
async fn report_error(context: &VolumeContext, content: &VolumeSnapshotContent, error: &LocalVolumeError) {
    let (name, text) = (content.metadata.name.as_deref().unwrap_or_default(), format_error(error));
    if matches!(error, LocalVolumeError::Busy(_)) {
        return tracing::debug!(content = name, error = text, "snapshot is waiting for another operation");
    }
    let reason = if awaits_removal(&content.metadata) { "SnapshotDeleteError" } else { "SnapshotCreationFailed" };
    context.events.event(content, EventType::Warning, reason, text.clone());
    if !matches!(error, LocalVolumeError::Api(_))
        && let Err(error) = write_error(context, content, &text).await
    {
        tracing::warn!(
            content = name,
            error = format_error(&error),
            "cannot write the error to the \
            VolumeSnapshotContent's status"
        );
    }
}

/// Writes the error to the snapshot's status, unless it is already there.
async fn write_error(
    context: &VolumeContext,
    content: &VolumeSnapshotContent,
    text: &str,
) -> Result<(), LocalVolumeError> {
    let known = content.status.as_ref().and_then(|status| status.error.as_ref()?.message.as_deref());
    if known == Some(text) {
        return Ok(());
    }
    let now = Timestamp::now().strftime("%Y-%m-%dT%H:%M:%SZ").to_string();
    let status = json!({"readyToUse": false, "error": {"message": text, "time": now}});
    write(context, content, "status", json!({"status": status})).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use client::Informers;
    use client::testing::{Failure, FakeApi};
    use objects::local_volumes::FINALIZER;

    #[tokio::test(start_paused = true)]
    async fn data_is_kept_until_snapshots_are_synced_or_unsupported() {
        let fake = FakeApi::new();
        fake.silence(true);
        let informers = Informers::new(fake.client());
        let contents: Informer<VolumeSnapshotContent> = informers.of();
        let api = Api::all(fake.client());
        let known = wait_for_sync("edge", &api, &contents);
        tokio::pin!(known);
        assert!(tokio::time::timeout(SYNC_TIMEOUT * 5, &mut known).await.is_err(), "there may be some");
        for _ in 0..1000 {
            fake.fail_once("GET", "volumesnapshotcontents", Failure::new(404, "NotFound", "there is no such kind"));
        }
        fake.silence(false);
        known.await;
        assert!(!contents.is_synced_from_server());
    }

    #[test]
    fn snapshot_needs_work_unless_it_is_deleted_and_retained() {
        let content = |deleted: Option<&str>, policy: &str, ready: bool| -> VolumeSnapshotContent {
            let meta = json!({"annotations": {DIRECTORY: "/v/.snapshots/s"}, "deletionTimestamp": deleted,
                              "finalizers": [FINALIZER]});
            let (spec, status) = (json!({"deletionPolicy": policy}), json!({"readyToUse": ready}));
            serde_json::from_value(json!({"metadata": meta, "spec": spec, "status": status})).unwrap()
        };
        let gone = Some("2026-01-01T00:00:00Z");
        assert!(has_work(&content(None, "Delete", false)) && has_work(&content(None, "Delete", true)));
        assert!(has_work(&content(gone, "Delete", true)) && !has_work(&content(gone, "Retain", false)));
    }

    #[test]
    fn files_of_a_volume_or_another_snapshot_are_kept() {
        let content = |name: &str| -> VolumeSnapshotContent {
            let meta = json!({"name": name, "annotations": {DIRECTORY: "/v/.snapshots/s"}});
            serde_json::from_value(json!({"metadata": meta})).unwrap()
        };
        let volume = |path: &str| -> Arc<PersistentVolume> {
            let spec = json!({"local": {"path": path}});
            Arc::new(serde_json::from_value(json!({"metadata": {"name": "v"}, "spec": spec})).unwrap())
        };
        let (own, other) = (Arc::new(content("own")), Arc::new(content("other")));
        let ask = |dir: &str, contents: &[Arc<VolumeSnapshotContent>]| {
            is_shared_with_other_object(&own, dir, &[volume("/v/pvc-1")], contents)
        };
        assert!(!ask("/v/.snapshots/s", std::slice::from_ref(&own)) && ask("/v/.snapshots/s", &[own.clone(), other]));
        assert!(ask("/v/pvc-1", &[]) && ask("/v/pvc-1/old", &[]) && !ask("/v/pvc-10", &[]));
    }
}
