//! Snapshots of this node's local volumes: copies the files when a content object asks for it, and removes them with it.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use client::{Api, EventType, Informer, chain};
use futures::future::BoxFuture;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::PersistentVolume;
use kube::api::{ListParams, Patch, PatchParams};
use objects::local_volumes::{FOLDER, NODE, SOURCE, awaits_removal, capacity, note, path, without_ours};
use objects::quantity::Quantity;
use objects::snapshots::VolumeSnapshotContent;
use serde_json::{Value, json};

use super::work::{self, Outcome};
use super::{LocalError, folder, in_background, is_confirmed, outcome, own, remove, written};
use crate::volumes::VolumeContext;

/// A server that has the kind, or defines it at its first start, has usually told of all by then.
const KNOWN: Duration = Duration::from_secs(60);

/// Sees to the snapshots for ever.
pub(crate) fn task(context: &Arc<VolumeContext>) -> BoxFuture<'static, ()> {
    Box::pin(run(context.clone()))
}

async fn run(context: Arc<VolumeContext>) {
    tokio::join!(context.pods.told(), context.local.volumes.told());
    let contents: Informer<VolumeSnapshotContent> = context.informers.scoped(own(&context.config.name));
    // Data that a snapshot is still to have stays until then.
    all_known(&context.config.name, &Api::all(context.client.clone()), &contents).await;
    let contents = context.local.snapshots.get_or_init(|| contents);
    let stirs = &context.local.stirs;
    stirs.send_replace(());
    work::look_after(contents, stirs, has_work, |name| attempt(&context, contents, name)).await;
}

/// Waits until all of the node's snapshots are known, or a server says that it has no such kind. One that does not answer, or refuses
/// to, may have some.
async fn all_known(node: &str, api: &Api<VolumeSnapshotContent>, contents: &Informer<VolumeSnapshotContent>) {
    let one = ListParams::default().labels(&format!("{NODE}={node}")).limit(1);
    while tokio::time::timeout(KNOWN, contents.told()).await.is_err() {
        if api.list(&one).await.is_err_and(|error| client::retry::is_not_found(&error)) {
            return;
        }
    }
}

async fn attempt(context: &VolumeContext, contents: &Informer<VolumeSnapshotContent>, name: String) -> Outcome {
    let Some(content) = contents.get("", &name) else { return Outcome::Done };
    let done = tend(context, &content).await;
    if let Err(error) = &done {
        complain(context, &content, error).await;
    }
    outcome(&done)
}

/// Whether files are to be copied, or to be removed with the object.
fn has_work(content: &VolumeSnapshotContent) -> bool {
    let meta = &content.metadata;
    let is_ready = content.status.as_ref().and_then(|status| status.ready_to_use) == Some(true);
    let is_going = awaits_removal(meta) && content.spec.deletion_policy == "Delete";
    note(meta, FOLDER).is_some() && (is_going || (meta.deletion_timestamp.is_none() && !is_ready))
}

/// Whether the files are not this content's alone. People write handles by hand, and may name a volume, or a snapshot twice.
fn is_anothers(
    content: &VolumeSnapshotContent,
    folder: &str,
    volumes: &[Arc<PersistentVolume>],
    contents: &[Arc<VolumeSnapshotContent>],
) -> bool {
    let is_same = |other: &Arc<VolumeSnapshotContent>| {
        let meta = &other.metadata;
        meta.name != content.metadata.name && !awaits_removal(meta) && note(meta, FOLDER) == Some(folder)
    };
    let is_within =
        |volume: &Arc<PersistentVolume>| path(volume).is_some_and(|path| Path::new(folder).starts_with(path));
    volumes.iter().any(is_within) || contents.iter().any(is_same)
}

async fn tend(context: &VolumeContext, content: &VolumeSnapshotContent) -> Result<(), LocalError> {
    let meta = &content.metadata;
    let Some(folder) = note(meta, FOLDER).filter(|_| has_work(content)) else { return Ok(()) };
    if awaits_removal(meta) {
        if !is_confirmed(&context.config.name, &Api::all(context.client.clone()), content, has_work).await? {
            return Ok(());
        }
        let is_kept = || is_anothers(content, folder, &context.local.volumes.list(), &context.local.contents());
        remove(context, folder, is_kept).await?;
        return write(context, content, "", json!({"metadata": {"finalizers": without_ours(meta)}})).await;
    }
    copy(context, PathBuf::from(folder), note(meta, SOURCE).map(PathBuf::from)).await?;
    let status = json!({
        "snapshotHandle": format!("{}:{folder}", context.config.name),
        "creationTime": i64::try_from(Timestamp::now().as_nanosecond()).unwrap_or_default(),
        "readyToUse": true,
        "restoreSize": restore_size(context, content).await,
        "error": null,
    });
    write(context, content, "status", json!({"status": status})).await
}

/// The size of the volume, or what the files take where that is gone.
async fn restore_size(context: &VolumeContext, content: &VolumeSnapshotContent) -> i64 {
    let volume = content.spec.source.volume_handle.as_deref().and_then(|name| context.local.volumes.get("", name));
    let size = volume.and_then(|volume| capacity(&volume)?.parse::<Quantity>().ok());
    if let Some(size) = size {
        return size.value();
    }
    let folder = PathBuf::from(note(&content.metadata, FOLDER).unwrap_or_default());
    let taken = in_background(&folder.clone(), move || Ok(runtime::disk_usage(&folder).used_bytes)).await;
    taken.ok().and_then(|bytes| i64::try_from(bytes).ok()).unwrap_or_default()
}

/// Copies a volume's files, unless they are there already.
async fn copy(context: &VolumeContext, folder: PathBuf, source: Option<PathBuf>) -> Result<(), LocalError> {
    let turn = context.local.turn(&folder)?;
    let (place, spare) = (folder.clone(), context.config.eviction.nodefs_available_percent);
    in_background(&folder, move || {
        let _alone = turn;
        if place.is_dir() {
            return Ok(());
        }
        let source = source.ok_or_else(|| LocalError::NoSource(place.clone()))?;
        let parent = place.parent().unwrap_or(&place);
        folder::make_private(parent)?;
        folder::fill(&place, Some(&source), spare, |_| {})
    })
    .await
}

async fn write(
    context: &VolumeContext,
    content: &VolumeSnapshotContent,
    part: &str,
    mut patch: Value,
) -> Result<(), LocalError> {
    patch["metadata"]["uid"] = json!(content.metadata.uid);
    let api: Api<VolumeSnapshotContent> = Api::all(context.client.clone());
    let (name, parameters) = (content.metadata.name.as_deref().unwrap_or_default(), PatchParams::default());
    let result = match part {
        "status" => api.patch_status(name, &parameters, &Patch::Merge(&patch)).await,
        _ => api.patch(name, &parameters, &Patch::Merge(&patch)).await,
    };
    written(&context.config.name, &api, name, result.map(drop)).await
}

/// Tells whoever waits for the snapshot.
async fn complain(context: &VolumeContext, content: &VolumeSnapshotContent, error: &LocalError) {
    let (name, text) = (content.metadata.name.as_deref().unwrap_or_default(), chain(error));
    if matches!(error, LocalError::Busy(_)) {
        return tracing::debug!(content = name, error = text, "a snapshot waits");
    }
    let reason = if awaits_removal(&content.metadata) { "SnapshotDeleteError" } else { "SnapshotCreationFailed" };
    context.events.event(content, EventType::Warning, reason, text.clone());
    if !matches!(error, LocalError::Api(_))
        && let Err(error) = write_error(context, content, &text).await
    {
        tracing::warn!(content = name, error = chain(&error), "a snapshot's error is not told");
    }
}

/// Writes the error into the snapshot's status, unless it stands there.
async fn write_error(context: &VolumeContext, content: &VolumeSnapshotContent, text: &str) -> Result<(), LocalError> {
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
    async fn data_stays_until_a_server_has_told_of_snapshots_or_has_no_such_kind() {
        let fake = FakeApi::new();
        fake.silence(true);
        let informers = Informers::new(fake.client());
        let contents: Informer<VolumeSnapshotContent> = informers.of();
        let api = Api::all(fake.client());
        let known = all_known("edge", &api, &contents);
        tokio::pin!(known);
        assert!(tokio::time::timeout(KNOWN * 5, &mut known).await.is_err(), "there may be some");
        for _ in 0..1000 {
            fake.fail_once("GET", "volumesnapshotcontents", Failure::new(404, "NotFound", "there is no such kind"));
        }
        fake.silence(false);
        known.await;
        assert!(!contents.is_told());
    }

    #[test]
    fn a_snapshot_is_work_until_it_is_ready_and_when_its_files_go() {
        let content = |deleted: Option<&str>, policy: &str, ready: bool| -> VolumeSnapshotContent {
            let meta = json!({"annotations": {FOLDER: "/v/.snapshots/s"}, "deletionTimestamp": deleted,
                              "finalizers": [FINALIZER]});
            let (spec, status) = (json!({"deletionPolicy": policy}), json!({"readyToUse": ready}));
            serde_json::from_value(json!({"metadata": meta, "spec": spec, "status": status})).unwrap()
        };
        let gone = Some("2026-01-01T00:00:00Z");
        assert!(has_work(&content(None, "Delete", false)) && !has_work(&content(None, "Delete", true)));
        assert!(has_work(&content(gone, "Delete", true)) && !has_work(&content(gone, "Retain", false)));
    }

    #[test]
    fn files_that_a_volume_or_another_snapshot_has_stay() {
        let content = |name: &str| -> VolumeSnapshotContent {
            let meta = json!({"name": name, "annotations": {FOLDER: "/v/.snapshots/s"}});
            serde_json::from_value(json!({"metadata": meta})).unwrap()
        };
        let volume = |path: &str| -> Arc<PersistentVolume> {
            let spec = json!({"local": {"path": path}});
            Arc::new(serde_json::from_value(json!({"metadata": {"name": "v"}, "spec": spec})).unwrap())
        };
        let (own, other) = (Arc::new(content("own")), Arc::new(content("other")));
        let ask = |folder: &str, contents: &[Arc<VolumeSnapshotContent>]| {
            is_anothers(&own, folder, &[volume("/v/pvc-1")], contents)
        };
        assert!(!ask("/v/.snapshots/s", std::slice::from_ref(&own)) && ask("/v/.snapshots/s", &[own.clone(), other]));
        assert!(ask("/v/pvc-1", &[]) && ask("/v/pvc-1/old", &[]) && !ask("/v/pvc-10", &[]));
    }
}
