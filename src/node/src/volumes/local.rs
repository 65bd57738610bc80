//! The node side of the built-in local-path provisioner ([`objects::local_volumes`]). [`prepare`] creates a volume's
//! directory at its first mount. [`task`] copies a clone, resizes a volume, and removes it when it is deleted.
//!
//! Invariants: once the PersistentVolume records that its directory exists, the directory is never created again. Its
//! data must be elsewhere, and an empty directory would be worse than a pod that waits. Every step is safe against
//! power failure: a directory appears by a single rename, and half-finished work is repeated.

mod directory;
mod free_space;
pub(crate) mod inventory;
mod links;
pub(crate) mod maintenance;
mod nested;
mod quiesce;
pub(crate) mod snapshots;
mod static_paths;
mod transfer_slots;
pub(crate) mod transfers;
mod work_queue;

use std::collections::HashSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use client::{Api, EventType, Informer, Informers, Scope, format_error};
use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::PersistentVolume;
use kube::Resource;
use kube::api::{ListParams, Patch, PatchParams};
use objects::local_volumes::{
    DIRECTORY, NODE, RESTORED, SIZE, SOURCE, awaits_removal, capacity, is_local, is_shared, non_empty_value, path,
    without_ours,
};
use objects::shared_volumes::is_exported;
use objects::snapshots::VolumeSnapshotContent;
use parking_lot::{Mutex, MutexGuard};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::sync::{Notify, watch};

use self::work_queue::AttemptOutcome;
use crate::spec::quantities;
use crate::volumes::VolumeContext;

/// How long a pod waits for a locked directory before it reports that.
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, thiserror::Error)]
pub(crate) enum LocalVolumeError {
    #[error(
        "directory {} of volume {volume} is missing: check that its disk is mounted, and look for the data with \
         `rk volume ls`; then move the directory back, link to it, or restore it from a backup",
        path.display()
    )]
    Gone { path: PathBuf, volume: String },
    #[error(
        "the directory of volume {volume} is missing from {old}, but exists in {new}: keep the PVC, and if you \
         changed --data-dir, make {old} a symbolic link to {new}"
    )]
    Moved { volume: String, old: String, new: String },
    #[error("refusing to remove {}: it may be the only copy of {}, which is missing", path.display(), missing.display())]
    OnlyCopy { path: PathBuf, missing: PathBuf },
    #[error(
        "shared directory {}, which node {maker} creates, does not exist on this node: check that the share is \
         mounted on both nodes",
        path.display()
    )]
    NotShared { path: PathBuf, maker: String },
    #[error("{} is not a directory", .0.display())]
    NotADirectory(PathBuf),
    #[error("{} is a symbolic link in another volume, which rk does not follow: replace it with a directory", .0.display())]
    LinkInVolume(PathBuf),
    #[error(
        "{} is a symbolic link that a pod may have created, or that leads through a volume: use a directory or a \
         bind mount",
        .0.display()
    )]
    UntrustedLink(PathBuf),
    #[error("cannot copy the data source, because {} already exists: move it away, or rename the PVC", .0.display())]
    Occupied(PathBuf),
    #[error("the snapshot's directory {} is missing: mount its disk, or delete the VolumeSnapshot", .0.display())]
    SnapshotGone(PathBuf),
    #[error("the volume requests {wanted} bytes, but the disk of {} has a capacity of only {disk}", directory.display())]
    TooLarge { directory: PathBuf, wanted: u64, disk: u64 },
    #[error("the data source {} no longer exists", .0.display())]
    NoSource(PathBuf),
    #[error("not enough free disk space to copy {}", .0.display())]
    NoSpace(PathBuf),
    #[error("volume directory {} is being filled, copied or removed", .0.display())]
    Busy(PathBuf),
    #[error("{} contains the directories of other volumes, and will be removed after them", .0.display())]
    ContainsVolumes(PathBuf),
    #[error("cannot determine yet which volumes use {}; waiting for the API server", .0.display())]
    NotSynced(PathBuf),
    #[error("refusing to remove {}: it is still in use, or is not a volume directory", .0.display())]
    Refused(PathBuf),
    #[error("{} is in a system or home directory, where rk removes only directories that it named; remove it by hand", .0.display())]
    System(PathBuf),
    #[error("volume {volume} is under maintenance: {reason}")]
    Maintenance { volume: String, reason: String },
    #[error("{}", path.display())]
    Io { path: PathBuf, source: io::Error },
    #[error("internal error: the background task for volume directory {} panicked or was cancelled", .0.display())]
    Interrupted(PathBuf),
    #[error("cannot update the volume's API object")]
    Api(#[source] Box<kube::Error>),
}

impl LocalVolumeError {
    /// Whether the operation is only waiting for another one.
    fn is_waiting(&self) -> bool {
        matches!(
            self,
            LocalVolumeError::Busy(_) | LocalVolumeError::ContainsVolumes(_) | LocalVolumeError::NotSynced(_)
        )
    }
}

fn outcome(done: &Result<(), LocalVolumeError>) -> AttemptOutcome {
    match done {
        Ok(()) => AttemptOutcome::Done,
        Err(error) if error.is_waiting() => AttemptOutcome::Waiting,
        Err(_) => AttemptOutcome::Failed,
    }
}

fn io_error(path: &Path) -> impl FnOnce(io::Error) -> LocalVolumeError + '_ {
    move |source| LocalVolumeError::Io { path: path.to_owned(), source }
}

/// The node's state of its local volumes.
pub(crate) struct LocalVolumes {
    volumes: Informer<PersistentVolume>,
    /// Set once the snapshots are known.
    snapshots: OnceLock<Informer<VolumeSnapshotContent>>,
    locks: Arc<DirLocks>,
    /// Signals changes to volumes and snapshots, for operations that are waiting.
    changes: watch::Sender<()>,
}

/// The directories that are locked.
#[derive(Default)]
struct DirLocks {
    busy: Mutex<HashSet<PathBuf>>,
    freed: Notify,
}

/// An exclusive lock on a directory. It moves with the operation, which runs to completion even if its caller has gone.
struct DirLock {
    locks: Arc<DirLocks>,
    path: PathBuf,
}

impl Drop for DirLock {
    fn drop(&mut self) {
        self.locks.busy().remove(&self.path);
        self.locks.freed.notify_waiters();
    }
}

impl DirLocks {
    fn busy(&self) -> MutexGuard<'_, HashSet<PathBuf>> {
        self.busy.lock()
    }
}

impl LocalVolumes {
    pub(crate) fn new(informers: &Informers, node: &str) -> LocalVolumes {
        LocalVolumes {
            volumes: informers.scoped(node_scope(node)),
            snapshots: OnceLock::new(),
            locks: Arc::default(),
            changes: watch::Sender::new(()),
        }
    }

    /// Waits until the volumes are known, and returns a signal for their changes.
    pub(super) async fn subscribe(&self) -> watch::Receiver<()> {
        self.volumes.synced().await;
        self.changes.subscribe()
    }

    /// The shared volumes whose directory has been created.
    pub(super) fn exported(&self) -> Vec<Arc<PersistentVolume>> {
        let mut volumes = self.volumes.list();
        volumes.retain(|volume| is_exported(volume) && was_created(volume));
        volumes
    }

    fn try_lock(&self, path: &Path) -> Result<DirLock, LocalVolumeError> {
        if self.locks.busy().insert(path.to_owned()) {
            Ok(DirLock { locks: self.locks.clone(), path: path.to_owned() })
        } else {
            Err(LocalVolumeError::Busy(path.to_owned()))
        }
    }

    /// Waits for the lock.
    async fn lock(&self, path: &Path) -> Result<DirLock, LocalVolumeError> {
        let waiting = async {
            loop {
                let freed = self.locks.freed.notified();
                if let Ok(dir_lock) = self.try_lock(path) {
                    return dir_lock;
                }
                freed.await;
            }
        };
        tokio::time::timeout(LOCK_TIMEOUT, waiting).await.map_err(|_| LocalVolumeError::Busy(path.to_owned()))
    }

    fn contents(&self) -> Vec<Arc<VolumeSnapshotContent>> {
        self.snapshots.get().map(Informer::list).unwrap_or_default()
    }

    /// Whether a volume or snapshot that is still to be created uses this directory as its source.
    fn is_data_source(&self, dir: &str) -> bool {
        let by_volume = |volume: &Arc<PersistentVolume>| {
            let meta = &volume.metadata;
            meta.deletion_timestamp.is_none()
                && non_empty_value(meta, SOURCE) == Some(dir)
                && non_empty_value(meta, SIZE).is_none()
        };
        let by_snapshot = |content: &Arc<VolumeSnapshotContent>| {
            let meta = &content.metadata;
            !snapshots::was_taken(content)
                && meta.deletion_timestamp.is_none()
                && non_empty_value(meta, SOURCE) == Some(dir)
        };
        self.volumes.list().iter().any(by_volume) || self.contents().iter().any(by_snapshot)
    }

    /// The other volumes with the same directory, which `pathPattern` can produce.
    fn volumes_sharing_dir(&self, volume: &PersistentVolume) -> Vec<Arc<PersistentVolume>> {
        let mut others = self.volumes.list();
        others.retain(|other| other.metadata.name != volume.metadata.name && path(other) == path(volume));
        others
    }
}

/// Selects the objects whose data is on this node.
fn node_scope(node: &str) -> Scope {
    Scope { labels: Some(format!("{NODE}={node}")), ..Scope::all() }
}

fn was_created(volume: &PersistentVolume) -> bool {
    non_empty_value(&volume.metadata, SIZE).is_some()
}

fn deletes(volume: &PersistentVolume) -> bool {
    volume.spec.as_ref().and_then(|spec| spec.persistent_volume_reclaim_policy.as_deref()) == Some("Delete")
}

/// Whether their shared directory must stay for `twin` when `volume` is deleted. Of several volumes that are being
/// deleted, the last by name removes it. In a directory shared by all nodes, other nodes' pods may write before this
/// node has recorded its creation.
fn is_kept_for(twin: &PersistentVolume, volume: &PersistentVolume) -> bool {
    let goes_first = awaits_removal(&twin.metadata) && deletes(twin) && twin.metadata.name < volume.metadata.name;
    (non_empty_value(&twin.metadata, SIZE).is_some() || is_shared(twin)) && !goes_first
}

/// Ensures that the volume's directory exists with its size, and returns it, or its target if it is a link. `None` for
/// volumes of other provisioners.
pub(crate) async fn prepare(
    context: &VolumeContext,
    volume: &PersistentVolume,
) -> Result<Option<PathBuf>, LocalVolumeError> {
    let Some(dir) = path(volume).filter(|_| is_local(volume)).map(PathBuf::from) else { return Ok(None) };

    // The other volumes decide whether this one is nested.
    if !context.is_offline() && tokio::time::timeout(LOCK_TIMEOUT, context.local.volumes.synced()).await.is_err() {
        return Err(LocalVolumeError::NotSynced(dir));
    }
    let real_dir = context.local.resolve(&dir, Some(volume)).await?;
    let was_created = was_created(volume);
    let source = match non_empty_value(&volume.metadata, SOURCE).map(Path::new) {
        Some(source) if !was_created => {
            // Wait for a restore or removal of the source. A later one sees this volume, and does not start.
            drop(context.local.lock(source).await?);
            Some(context.local.resolve(source, None).await?)
        }
        _ => None,
    };

    let twins = context.local.volumes_sharing_dir(volume);
    if twins.iter().any(|twin| awaits_removal(&twin.metadata) && deletes(twin)) {
        return Err(LocalVolumeError::Busy(dir));
    }
    let dir_lock = context.local.lock(&dir).await?;
    let size = capacity(volume).unwrap_or_default().to_owned();
    let maker =
        non_empty_value(&volume.metadata, NODE).filter(|maker| is_shared(volume) && *maker != context.config.name);
    let bytes = quantities::whole(&k8s_openapi::apimachinery::pkg::api::resource::Quantity(size.clone()));
    let order = directory::DirectorySpec {
        path: real_dir.clone(),
        volume: volume.metadata.name.clone().unwrap_or_default(),
        bytes: bytes.and_then(|bytes| u64::try_from(bytes).ok()).unwrap_or_default(),
        // The offline cache may date from before the directory was created.
        was_created: was_created || context.is_offline(),
        is_restored: non_empty_value(&volume.metadata, RESTORED).is_some(),
        delete_with_volume: deletes(volume),
        is_shared: is_shared(volume),
        creator_node: maker.map(str::to_owned),
        source,
        min_free_percent: context.config.eviction.nodefs_available_percent,
    };
    let storage_dir = context.config.root.with_file_name("storage");
    let (dir_lock, notes) = in_background(&dir, move || {
        directory::check_not_moved(&order, &storage_dir)?;
        Ok((dir_lock, directory::ensure(&order)?))
    })
    .await?;
    // The offline cache may date from before the size was recorded, and no server is reachable to record it now.
    if !context.is_offline()
        && non_empty_value(&volume.metadata, NODE) == Some(context.config.name.as_str())
        && non_empty_value(&volume.metadata, SIZE) != Some(size.as_str())
    {
        let recorded = patch(context, volume, json!({"annotations": {SIZE: size}})).await;
        // A starting pod does not wait for an unreachable server. The background task records the size later.
        recorded
            .or_else(|error| if non_empty_value(&volume.metadata, SIZE).is_some() { Ok(()) } else { Err(error) })?;
        let claim = volume.spec.as_ref().and_then(|spec| spec.claim_ref.clone());
        // Only once, when the volume is created.
        if let Some(claim) = claim.filter(|_| non_empty_value(&volume.metadata, SIZE).is_none()) {
            for (reason, text) in notes {
                context.events.event_for(claim.clone(), EventType::Warning, reason, text);
            }
        }
        if !twins.is_empty() {
            // Wait for the informer, because the next lock holder relies on it, for example to remove the directory for
            // a twin.
            let name = volume.metadata.name.as_deref().unwrap_or_default();
            let known = context.local.volumes.until("", name, |known| non_empty_value(&known.metadata, SIZE).is_some());
            drop(tokio::time::timeout(LOCK_TIMEOUT, known).await);
        }
    }
    drop(dir_lock);
    Ok(Some(real_dir))
}

/// Runs file operations on a blocking thread.
async fn in_background<T: Send + 'static>(
    dir: &Path,
    work: impl FnOnce() -> Result<T, LocalVolumeError> + Send + 'static,
) -> Result<T, LocalVolumeError> {
    tokio::task::spawn_blocking(work).await.unwrap_or_else(|_| Err(LocalVolumeError::Interrupted(dir.to_owned())))
}

async fn patch(
    context: &VolumeContext,
    volume: &PersistentVolume,
    mut metadata: Value,
) -> Result<(), LocalVolumeError> {
    metadata["uid"] = json!(volume.metadata.uid);
    let api: Api<PersistentVolume> = Api::all(context.client.clone());
    let name = volume.metadata.name.as_deref().unwrap_or_default();
    let result = api.patch(name, &PatchParams::default(), &Patch::Merge(&json!({"metadata": metadata}))).await;
    check_write(&context.config.name, &api, name, result.map(drop)).await
}

/// Treats a deleted object as success, and a conflict too, because the change triggers another attempt.
async fn check_write<K: DeserializeOwned>(
    node: &str,
    api: &Api<K>,
    name: &str,
    result: kube::Result<()>,
) -> Result<(), LocalVolumeError> {
    let Err(error) = result else { return Ok(()) };
    let is_settled = client::retry::is_not_found(&error)
        || client::retry::is_conflict(&error)
        || (client::retry::is_forbidden(&error) && is_gone(node, api, name).await);
    if is_settled { Ok(()) } else { Err(LocalVolumeError::Api(Box::new(error))) }
}

/// Whether the object no longer exists. The server answers Forbidden both for deleted objects and for other nodes'
/// objects, but allows listing the node's own.
async fn is_gone<K: DeserializeOwned>(node: &str, api: &Api<K>, name: &str) -> bool {
    let own = ListParams::default().labels(&format!("{NODE}={node}")).fields(&format!("metadata.name={name}"));
    api.list(&own).await.is_ok_and(|found| found.is_empty())
}

/// Confirms with a server that the object's data is due for deletion. The cached object may be stale, and the data may
/// be needed again.
async fn is_confirmed<K: Resource + DeserializeOwned>(
    node: &str,
    api: &Api<K>,
    known: &K,
    is_due: impl Fn(&K) -> bool,
) -> Result<bool, LocalVolumeError> {
    let name = known.meta().name.as_deref().unwrap_or_default();
    match api.get(name).await {
        Ok(found) => Ok(found.meta().uid == known.meta().uid && is_due(&found)),
        Err(error) => check_write(node, api, name, Err(error)).await.map(|()| false),
    }
}

/// Reconciles the node's local volumes. Never returns.
pub(crate) fn task(context: &Arc<VolumeContext>) -> BoxFuture<'static, ()> {
    Box::pin(run(context.clone()))
}

async fn run(context: Arc<VolumeContext>) {
    let LocalVolumes { volumes, changes, .. } = &context.local;
    work_queue::run(volumes, changes, has_work, |name| attempt(&context, name)).await;
}

async fn attempt(context: &VolumeContext, name: String) -> AttemptOutcome {
    let Some(volume) = context.local.volumes.get("", &name) else { return AttemptOutcome::Done };
    let done = reconcile(context, &volume).await;
    if let Err(error) = &done {
        report_error(context, &volume, error);
    }
    outcome(&done)
}

fn report_error(context: &VolumeContext, volume: &PersistentVolume, error: &LocalVolumeError) {
    let (name, text) = (volume.metadata.name.as_deref().unwrap_or_default(), format_error(error));
    if matches!(error, LocalVolumeError::Busy(_) | LocalVolumeError::NotSynced(_)) {
        tracing::debug!(volume = name, error = text, "local volume is waiting for another operation");
        return;
    }
    tracing::warn!(volume = name, error = text, "cannot reconcile local volume");
    let reason = match non_empty_value(&volume.metadata, SIZE) {
        _ if awaits_removal(&volume.metadata) => "VolumeFailedDelete",
        Some(_) => "VolumeResizeFailed",
        None => "ProvisioningFailed",
    };

    // The owner of a Pending clone may not be able to read the events of its PersistentVolume.
    let claim = volume.spec.as_ref().and_then(|spec| spec.claim_ref.clone());
    if let Some(claim) = claim.filter(|_| reason == "ProvisioningFailed") {
        context.events.event_for(claim, EventType::Warning, reason, text.clone());
    }
    context.events.event(volume, EventType::Warning, reason, text);
}

/// Whether a volume that is not being deleted needs work: it was expanded, its PVC waits for a copy, or other nodes
/// wait for its shared directory. Any other directory is created with its first pod.
fn is_due(volume: &PersistentVolume) -> bool {
    match non_empty_value(&volume.metadata, SIZE) {
        Some(size) => capacity(volume) != Some(size),
        None if non_empty_value(&volume.metadata, SOURCE).is_some() => maintenance::reason(volume).is_none(),
        None => is_shared(volume) || (is_exported(volume) && maintenance::reason(volume).is_none()),
    }
}

/// Whether the node has work for a volume. The control plane alone releases a deleted volume whose data is retained.
fn has_work(volume: &PersistentVolume) -> bool {
    let meta = &volume.metadata;
    is_due_for_removal(volume) || (is_local(volume) && meta.deletion_timestamp.is_none() && is_due(volume))
}

fn is_due_for_removal(volume: &PersistentVolume) -> bool {
    is_local(volume) && awaits_removal(&volume.metadata) && deletes(volume)
}

/// Removes a deleted volume's data, applies an expanded volume's size, or creates a clone or a shared directory.
async fn reconcile(context: &VolumeContext, volume: &PersistentVolume) -> Result<(), LocalVolumeError> {
    let meta = &volume.metadata;
    if !has_work(volume) {
        return Ok(());
    }
    // Without a server the result cannot be recorded, and until the snapshots are known the data may still be needed.
    let is_known = !awaits_removal(meta) || context.local.snapshots.get().is_some();
    if context.is_offline() || !context.local.volumes.is_synced_from_server() || !is_known {
        return Err(LocalVolumeError::NotSynced(path(volume).unwrap_or_default().into()));
    }
    if awaits_removal(meta) {
        if !is_confirmed(&context.config.name, &Api::all(context.client.clone()), volume, is_due_for_removal).await? {
            return Ok(());
        }
        if let Some(dir) = path(volume) {
            let is_kept = || context.local.volumes_sharing_dir(volume).iter().any(|twin| is_kept_for(twin, volume));
            if let Some(target) = remove(context, dir, is_kept).await? {
                let text = format!("{dir} was a symbolic link; the data stays in {}", target.display());
                context.events.event(volume, EventType::Warning, "VolumeRetained", text);
            }
        }
        return patch(
            context,
            volume,
            json!({"finalizers": without_ours(meta), "resourceVersion": meta.resource_version}),
        )
        .await;
    }

    // The source of a clone has no directory if no pod has started with it.
    let source_dir = non_empty_value(meta, SOURCE).filter(|_| !was_created(volume));
    let is_unused = |source: &PersistentVolume| !was_created(source) && maintenance::reason(source).is_none();
    let source = context.local.volumes.list().into_iter().find(|other| path(other) == source_dir && is_unused(other));
    if let Some(source) = source {
        prepare(context, &source).await?;
    }
    prepare(context, volume).await.map(drop)
}

/// Removes a directory tree unless it is still needed. If `is_kept` is true, the directory stays and that counts as
/// success. If it was a link, returns its target, which stays.
async fn remove(
    context: &VolumeContext,
    dir: &str,
    is_kept: impl Fn() -> bool,
) -> Result<Option<PathBuf>, LocalVolumeError> {
    let path = PathBuf::from(dir);
    let dir_lock = context.local.try_lock(&path)?;
    // Check only after locking, because the previous lock holder may have started to use the directory.
    if is_kept() {
        return Ok(None);
    }
    if context.local.is_data_source(dir) {
        return Err(LocalVolumeError::Busy(path));
    }
    if contains_other_volumes(&path, &known_dirs(&context.local)) {
        return Err(LocalVolumeError::ContainsVolumes(path));
    }
    match context.local.resolve(&path, None).await {
        // A pod of the outer volume has replaced the directory. What the link leads to is not the volume's data.
        Err(LocalVolumeError::LinkInVolume(_)) => return Ok(None),
        // The removal does not follow a final link.
        Ok(_) | Err(LocalVolumeError::UntrustedLink(_) | LocalVolumeError::Gone { .. }) => {}
        Err(error) => return Err(error),
    }
    let gone = path.clone();
    in_background(&path, move || {
        let _alone = dir_lock;
        let target = gone.read_link().ok();
        directory::remove(&gone).map(|()| target)
    })
    .await
}

/// The directories that API objects refer to.
fn known_dirs(local: &LocalVolumes) -> HashSet<PathBuf> {
    let volumes = local.volumes.list();
    let contents = local.contents();
    let snapshots = contents.iter().filter_map(|content| non_empty_value(&content.metadata, DIRECTORY));
    volumes.iter().filter_map(|volume| path(volume)).chain(snapshots).map(PathBuf::from).collect()
}

/// Whether the directory contains other volumes' directories, which `pathPattern` can cause.
fn contains_other_volumes(dir: &Path, known: &HashSet<PathBuf>) -> bool {
    known.iter().any(|other| other != dir && other.starts_with(dir))
}

#[cfg(test)]
mod tests {
    use super::*;
    use client::testing::{Failure, FakeApi};
    use k8s_openapi::api::core::v1::VolumeNodeAffinity;
    use objects::local_volumes::FINALIZER;

    fn volume(name: &str, deleted: bool) -> PersistentVolume {
        let mut metadata = json!({"name": name, "annotations": {SIZE: "1Gi"}, "finalizers": [FINALIZER]});
        if deleted {
            metadata["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
        }
        serde_json::from_value(json!({"metadata": metadata, "spec": {"persistentVolumeReclaimPolicy": "Delete"}}))
            .unwrap()
    }

    #[test]
    fn shared_directory_is_removed_with_its_last_volume() {
        let (a, b) = (volume("a", true), volume("b", true));
        assert!(is_kept_for(&b, &a) && !is_kept_for(&a, &b), "one of two that go together takes it along");
        assert!(is_kept_for(&volume("a", false), &b), "the other goes on");
        let mut new = volume("a", false);
        new.metadata.annotations = None;
        assert!(is_kept_for(&new, &b), "pods of other nodes may write there");
        new.spec.as_mut().unwrap().node_affinity = Some(VolumeNodeAffinity::default());
        assert!(!is_kept_for(&new, &b), "it begins with a directory of its own");
    }

    #[test]
    fn shared_directory_is_created_without_a_pod() {
        let mut new = volume("a", false);
        new.metadata.annotations = None;
        assert!(is_due(&new));
        new.spec.as_mut().unwrap().node_affinity = Some(VolumeNodeAffinity::default());
        assert!(!is_due(&new), "it is made with its first pod");
    }

    #[tokio::test]
    async fn forbidden_response_is_checked_for_deletion() {
        let fake = FakeApi::new();
        let mut kept = volume("kept", false);
        kept.metadata.labels = Some([(NODE.to_owned(), "edge".to_owned())].into());
        fake.put(&kept).unwrap();
        let api: Api<PersistentVolume> = Api::all(fake.client());
        for (name, is_done) in [("gone", true), ("kept", false)] {
            fake.fail_once("PATCH", name, Failure::new(403, "Forbidden", "can only get individual resources"));
            let patch = Patch::Merge(json!({"metadata": {"finalizers": null}}));
            let result = api.patch(name, &PatchParams::default(), &patch).await;
            assert!(result.as_ref().is_err_and(client::retry::is_forbidden));
            assert_eq!(check_write("edge", &api, name, result.map(drop)).await.is_ok(), is_done, "{name}");
        }
    }

    #[tokio::test]
    async fn stale_cache_does_not_delete_retained_data() {
        let fake = FakeApi::new();
        let api: Api<PersistentVolume> = Api::all(fake.client());
        fake.put(&volume("a", true)).unwrap();
        let known: PersistentVolume = fake.get("", "a").unwrap();
        assert!(is_confirmed("edge", &api, &known, deletes).await.unwrap());
        fake.fail_once("GET", "persistentvolumes", Failure::new(401, "Unauthorized", "the certificate has expired"));
        assert!(is_confirmed("edge", &api, &known, deletes).await.is_err());
        let mut kept = known.clone();
        kept.spec.as_mut().unwrap().persistent_volume_reclaim_policy = Some("Retain".to_owned());
        fake.put(&kept).unwrap();
        assert!(!is_confirmed("edge", &api, &known, deletes).await.unwrap());
    }

    #[test]
    fn directory_is_removed_after_the_volumes_inside_it() {
        let known = ["/v/data", "/v/data/inner", "/v/database"].map(PathBuf::from).into();
        assert!(contains_other_volumes(Path::new("/v/data"), &known));
        assert!(
            !contains_other_volumes(Path::new("/v/data/inner"), &known)
                && !contains_other_volumes(Path::new("/v/database"), &known)
        );
    }
}
