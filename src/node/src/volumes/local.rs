//! Volumes of the built-in provisioner whose data this node has: [`prepare`] makes a volume's folder when it is first mounted,
//! [`task`] gives it a new size, and removes it when the volume goes ([`objects::local_volumes`]).
//!
//! Invariants: a folder that was there once, which the volume's object says, is never made anew: the data is somewhere else,
//! and an empty folder in its place would be worse than a pod that waits. Each step may be the last before a power cut: a folder
//! appears by one rename, and what is half done is done again.

mod folder;
pub(crate) mod leftovers;
mod room;
pub(crate) mod snapshots;
mod work;

use std::collections::HashSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use client::{Api, EventType, Informer, Informers, Scope, chain};
use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::PersistentVolume;
use kube::Resource;
use kube::api::{ListParams, Patch, PatchParams};
use objects::local_volumes::{
    FOLDER, NODE, SIZE, SOURCE, awaits_removal, capacity, is_local, is_shared, note, path, without_ours,
};
use objects::snapshots::VolumeSnapshotContent;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::sync::{Notify, watch};

use self::work::Outcome;
use crate::spec::amounts;
use crate::volumes::VolumeContext;

/// So long a pod waits for a folder before it says so.
const PATIENCE: Duration = Duration::from_secs(10);

#[derive(Debug, thiserror::Error)]
pub(crate) enum LocalError {
    #[error(
        "{}, which held the data of volume {volume}, is gone: is its disk mounted? Bring the folder back, or delete the claim",
        path.display()
    )]
    Gone { path: PathBuf, volume: String },
    #[error(
        "{}, which all nodes share and node {maker} makes, is not on this node: is the share mounted here, and there?",
        path.display()
    )]
    NotShared { path: PathBuf, maker: String },
    #[error("{} is no folder", .0.display())]
    NoFolder(PathBuf),
    #[error("the volume is to have {wanted} bytes, and the disk of {} has {disk} in all", folder.display())]
    TooLarge { folder: PathBuf, wanted: u64, disk: u64 },
    #[error("{}, whose data the volume is to begin with, is gone", .0.display())]
    NoSource(PathBuf),
    #[error("there is too little room on the disk for a copy of {}", .0.display())]
    NoRoom(PathBuf),
    #[error("{} is being filled, copied or removed", .0.display())]
    Busy(PathBuf),
    #[error("{} has folders of other volumes in it, and is removed after them", .0.display())]
    Above(PathBuf),
    #[error("nobody knows yet who needs {}", .0.display())]
    Early(PathBuf),
    #[error("{} is not a folder that rk removes", .0.display())]
    Refused(PathBuf),
    #[error("{} is the system's or a user's, where rk removes only what it named: see to it yourself", .0.display())]
    System(PathBuf),
    #[error("{}", path.display())]
    Io { path: PathBuf, source: io::Error },
    #[error("the work on {} broke off", .0.display())]
    Broken(PathBuf),
    #[error("cannot write the volume's object")]
    Api(#[source] Box<kube::Error>),
}

impl LocalError {
    /// Whether others come first.
    fn waits(&self) -> bool {
        matches!(self, LocalError::Busy(_) | LocalError::Above(_) | LocalError::Early(_))
    }
}

fn outcome(done: &Result<(), LocalError>) -> Outcome {
    match done {
        Ok(()) => Outcome::Done,
        Err(error) if error.waits() => Outcome::Waits,
        Err(_) => Outcome::Failed,
    }
}

fn at(path: &Path) -> impl FnOnce(io::Error) -> LocalError + '_ {
    move |source| LocalError::Io { path: path.to_owned(), source }
}

/// What the node knows of its local volumes.
pub(crate) struct Local {
    volumes: Informer<PersistentVolume>,
    /// From when on there may be any.
    snapshots: OnceLock<Informer<VolumeSnapshotContent>>,
    turns: Arc<Turns>,
    /// Changes of volumes and snapshots, for those that wait for others.
    stirs: watch::Sender<()>,
}

/// Folders that are worked on.
#[derive(Default)]
struct Turns {
    busy: Mutex<HashSet<PathBuf>>,
    freed: Notify,
}

/// A folder that nobody else works on meanwhile. It goes with the work: that is seen through, whether or not anybody waits for it.
struct Turn {
    turns: Arc<Turns>,
    path: PathBuf,
}

impl Drop for Turn {
    fn drop(&mut self) {
        self.turns.busy().remove(&self.path);
        self.turns.freed.notify_waiters();
    }
}

impl Turns {
    fn busy(&self) -> MutexGuard<'_, HashSet<PathBuf>> {
        self.busy.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Local {
    pub(crate) fn new(informers: &Informers, node: &str) -> Local {
        Local {
            volumes: informers.scoped(own(node)),
            snapshots: OnceLock::new(),
            turns: Arc::default(),
            stirs: watch::Sender::new(()),
        }
    }

    fn turn(&self, path: &Path) -> Result<Turn, LocalError> {
        if self.turns.busy().insert(path.to_owned()) {
            Ok(Turn { turns: self.turns.clone(), path: path.to_owned() })
        } else {
            Err(LocalError::Busy(path.to_owned()))
        }
    }

    /// The same, after whoever has it now.
    async fn next_turn(&self, path: &Path) -> Result<Turn, LocalError> {
        let waiting = async {
            loop {
                let freed = self.turns.freed.notified();
                if let Ok(turn) = self.turn(path) {
                    return turn;
                }
                freed.await;
            }
        };
        tokio::time::timeout(PATIENCE, waiting).await.map_err(|_| LocalError::Busy(path.to_owned()))
    }

    fn contents(&self) -> Vec<Arc<VolumeSnapshotContent>> {
        self.snapshots.get().map(Informer::list).unwrap_or_default()
    }

    /// Whether something that is still to be made begins with the data there.
    fn is_wanted(&self, folder: &str) -> bool {
        let by_volume = |volume: &Arc<PersistentVolume>| {
            let meta = &volume.metadata;
            meta.deletion_timestamp.is_none() && note(meta, SOURCE) == Some(folder) && note(meta, SIZE).is_none()
        };
        let by_snapshot = |content: &Arc<VolumeSnapshotContent>| {
            let is_ready = content.status.as_ref().and_then(|status| status.ready_to_use) == Some(true);
            let meta = &content.metadata;
            !is_ready && meta.deletion_timestamp.is_none() && note(meta, SOURCE) == Some(folder)
        };
        self.volumes.list().iter().any(by_volume) || self.contents().iter().any(by_snapshot)
    }

    /// Other volumes with the same folder, as `pathPattern` makes them.
    fn twins(&self, volume: &PersistentVolume) -> Vec<Arc<PersistentVolume>> {
        let mut others = self.volumes.list();
        others.retain(|other| other.metadata.name != volume.metadata.name && path(other) == path(volume));
        others
    }
}

/// Objects whose data a node has.
fn own(node: &str) -> Scope {
    Scope { labels: Some(format!("{NODE}={node}")), ..Scope::all() }
}

fn deletes(volume: &PersistentVolume) -> bool {
    volume.spec.as_ref().and_then(|spec| spec.persistent_volume_reclaim_policy.as_deref()) == Some("Delete")
}

/// Whether the folder that both have stays for the sake of `twin` when `volume` goes. Of several that go, the last by name takes it
/// along. In one that all nodes see, pods of others may write before this node says that it is there.
fn keeps(twin: &PersistentVolume, volume: &PersistentVolume) -> bool {
    let goes_first = awaits_removal(&twin.metadata) && deletes(twin) && twin.metadata.name < volume.metadata.name;
    (note(&twin.metadata, SIZE).is_some() || is_shared(twin)) && !goes_first
}

/// Sees to it that a volume's folder is there with its size, and returns it; nothing for volumes that others provisioned.
pub(crate) async fn prepare(context: &VolumeContext, volume: &PersistentVolume) -> Result<Option<PathBuf>, LocalError> {
    let Some(folder) = path(volume).filter(|_| is_local(volume)).map(PathBuf::from) else { return Ok(None) };
    let twins = context.local.twins(volume);
    if twins.iter().any(|twin| awaits_removal(&twin.metadata) && deletes(twin)) {
        return Err(LocalError::Busy(folder));
    }
    let turn = context.local.next_turn(&folder).await?;
    let size = capacity(volume).unwrap_or_default().to_owned();
    let maker = note(&volume.metadata, NODE).filter(|maker| is_shared(volume) && *maker != context.config.name);
    let bytes = amounts::whole(&k8s_openapi::apimachinery::pkg::api::resource::Quantity(size.clone()));
    let order = folder::Order {
        path: folder.clone(),
        volume: volume.metadata.name.clone().unwrap_or_default(),
        bytes: bytes.and_then(|bytes| u64::try_from(bytes).ok()).unwrap_or_default(),
        // What was kept for a start without a server may be from before the folder was there.
        is_made: note(&volume.metadata, SIZE).is_some() || context.is_offline(),
        is_to_go: deletes(volume),
        is_shared: is_shared(volume),
        maker: maker.map(str::to_owned),
        source: note(&volume.metadata, SOURCE).map(PathBuf::from),
        spare: context.config.eviction.nodefs_available_percent,
    };
    let (turn, notes) = in_background(&folder, move || Ok((turn, folder::make(&order)?))).await?;
    // What was kept for a start without a server is from before the size was told, and now nobody can be.
    if !context.is_offline()
        && note(&volume.metadata, NODE) == Some(context.config.name.as_str())
        && note(&volume.metadata, SIZE) != Some(size.as_str())
    {
        let told = patch(context, volume, json!({"annotations": {SIZE: size}})).await;
        // A pod that starts while no server is in reach is not to wait for one: the task tells it later.
        told.or_else(|error| if note(&volume.metadata, SIZE).is_some() { Ok(()) } else { Err(error) })?;
        let claim = volume.spec.as_ref().and_then(|spec| spec.claim_ref.clone());
        // Once, when the volume is made.
        if let Some(claim) = claim.filter(|_| note(&volume.metadata, SIZE).is_none()) {
            for (reason, text) in notes {
                context.events.event_for(claim.clone(), EventType::Warning, reason, text);
            }
        }
        if !twins.is_empty() {
            // Whoever has the next turn, maybe to remove the folder for a twin, goes by what is known here.
            let name = volume.metadata.name.as_deref().unwrap_or_default();
            let known = context.local.volumes.until("", name, |known| note(&known.metadata, SIZE).is_some());
            drop(tokio::time::timeout(PATIENCE, known).await);
        }
    }
    drop(turn);
    Ok(Some(folder))
}

/// Files take their time.
async fn in_background<T: Send + 'static>(
    folder: &Path,
    work: impl FnOnce() -> Result<T, LocalError> + Send + 'static,
) -> Result<T, LocalError> {
    tokio::task::spawn_blocking(work).await.unwrap_or_else(|_| Err(LocalError::Broken(folder.to_owned())))
}

async fn patch(context: &VolumeContext, volume: &PersistentVolume, mut metadata: Value) -> Result<(), LocalError> {
    metadata["uid"] = json!(volume.metadata.uid);
    let api: Api<PersistentVolume> = Api::all(context.client.clone());
    let name = volume.metadata.name.as_deref().unwrap_or_default();
    let result = api.patch(name, &PatchParams::default(), &Patch::Merge(&json!({"metadata": metadata}))).await;
    written(&context.config.name, &api, name, result.map(drop)).await
}

/// An object that is gone needs nothing, and one that has changed comes up again by that.
async fn written<K: DeserializeOwned>(
    node: &str,
    api: &Api<K>,
    name: &str,
    result: kube::Result<()>,
) -> Result<(), LocalError> {
    let Err(error) = result else { return Ok(()) };
    let is_settled = client::retry::is_not_found(&error)
        || client::retry::is_conflict(&error)
        || (client::retry::is_forbidden(&error) && is_gone(node, api, name).await);
    if is_settled { Ok(()) } else { Err(LocalError::Api(Box::new(error))) }
}

/// Whether the node has no such object any more. The server refuses it those that are gone as it does those of others, but not
/// the list of its own.
async fn is_gone<K: DeserializeOwned>(node: &str, api: &Api<K>, name: &str) -> bool {
    let own = ListParams::default().labels(&format!("{NODE}={node}")).fields(&format!("metadata.name={name}"));
    api.list(&own).await.is_ok_and(|found| found.is_empty())
}

/// Whether a server says of an object, too, that its data `is_due` to go. What is known here may be old, and somebody may have come to
/// want the data meanwhile.
async fn is_confirmed<K: Resource + DeserializeOwned>(
    node: &str,
    api: &Api<K>,
    known: &K,
    is_due: impl Fn(&K) -> bool,
) -> Result<bool, LocalError> {
    let name = known.meta().name.as_deref().unwrap_or_default();
    match api.get(name).await {
        Ok(found) => Ok(found.meta().uid == known.meta().uid && is_due(&found)),
        Err(error) => written(node, api, name, Err(error)).await.map(|()| false),
    }
}

/// Sees to the node's volumes for ever.
pub(crate) fn task(context: &Arc<VolumeContext>) -> BoxFuture<'static, ()> {
    Box::pin(run(context.clone()))
}

async fn run(context: Arc<VolumeContext>) {
    let Local { volumes, stirs, .. } = &context.local;
    work::look_after(volumes, stirs, has_work, |name| attempt(&context, name)).await;
}

async fn attempt(context: &VolumeContext, name: String) -> Outcome {
    let Some(volume) = context.local.volumes.get("", &name) else { return Outcome::Done };
    let done = tend(context, &volume).await;
    if let Err(error) = &done {
        complain(context, &volume, error);
    }
    outcome(&done)
}

fn complain(context: &VolumeContext, volume: &PersistentVolume, error: &LocalError) {
    let (name, text) = (volume.metadata.name.as_deref().unwrap_or_default(), chain(error));
    if matches!(error, LocalError::Busy(_) | LocalError::Early(_)) {
        tracing::debug!(volume = name, error = text, "a local volume waits");
        return;
    }
    tracing::warn!(volume = name, error = text, "cannot see to a local volume");
    let reason = match note(&volume.metadata, SIZE) {
        _ if awaits_removal(&volume.metadata) => "VolumeFailedDelete",
        Some(_) => "VolumeResizeFailed",
        None => "ProvisioningFailed",
    };
    context.events.event(volume, EventType::Warning, reason, text);
}

/// Whether the node has something to do for a volume that stays: it has grown, or other nodes wait for its folder. Any other folder
/// is made with the first pod.
fn is_due(volume: &PersistentVolume) -> bool {
    match note(&volume.metadata, SIZE) {
        Some(size) => capacity(volume) != Some(size),
        None => is_shared(volume),
    }
}

/// Whether the node has something to do for a volume. One that goes and leaves its data, the control plane lets go.
fn has_work(volume: &PersistentVolume) -> bool {
    let meta = &volume.metadata;
    let is_going = awaits_removal(meta) && deletes(volume);
    is_local(volume) && (is_going || (meta.deletion_timestamp.is_none() && is_due(volume)))
}

/// Removes the data of a volume that goes, gives one that has grown its size, and makes what other nodes wait for.
async fn tend(context: &VolumeContext, volume: &PersistentVolume) -> Result<(), LocalError> {
    let meta = &volume.metadata;
    if !has_work(volume) {
        return Ok(());
    }
    // Without a server nobody can be told, and before snapshots are followed, nobody knows who needs the data.
    let is_known = !awaits_removal(meta) || context.local.snapshots.get().is_some();
    if context.is_offline() || !context.local.volumes.is_told() || !is_known {
        return Err(LocalError::Early(path(volume).unwrap_or_default().into()));
    }
    if awaits_removal(meta) {
        if !is_confirmed(&context.config.name, &Api::all(context.client.clone()), volume, has_work).await? {
            return Ok(());
        }
        if let Some(folder) = path(volume) {
            let is_kept = || context.local.twins(volume).iter().any(|twin| keeps(twin, volume));
            remove(context, folder, is_kept).await?;
        }
        return patch(
            context,
            volume,
            json!({"finalizers": without_ours(meta), "resourceVersion": meta.resource_version}),
        )
        .await;
    }
    prepare(context, volume).await.map(drop)
}

/// Removes a folder with all that is in it, unless somebody still needs that. One that `is_kept` stays, and that is fine.
async fn remove(context: &VolumeContext, folder: &str, is_kept: impl Fn() -> bool) -> Result<(), LocalError> {
    let path = PathBuf::from(folder);
    let turn = context.local.turn(&path)?;
    // Not before: who had the turn until now may have come to need it.
    if is_kept() {
        return Ok(());
    }
    if context.local.is_wanted(folder) {
        return Err(LocalError::Busy(path));
    }
    if is_above(&path, &known(&context.local)) {
        return Err(LocalError::Above(path));
    }
    let gone = path.clone();
    in_background(&path, move || {
        let _alone = turn;
        folder::remove(&gone)
    })
    .await
}

/// Folders that objects of the API know.
fn known(local: &Local) -> HashSet<PathBuf> {
    let volumes = local.volumes.list();
    let contents = local.contents();
    let snapshots = contents.iter().filter_map(|content| note(&content.metadata, FOLDER));
    volumes.iter().filter_map(|volume| path(volume)).chain(snapshots).map(PathBuf::from).collect()
}

/// Whether others are in the folder, as `pathPattern` can have it.
fn is_above(folder: &Path, known: &HashSet<PathBuf>) -> bool {
    known.iter().any(|other| other != folder && other.starts_with(folder))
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
    fn a_shared_folder_goes_with_its_last_volume() {
        let (a, b) = (volume("a", true), volume("b", true));
        assert!(keeps(&b, &a) && !keeps(&a, &b), "one of two that go together takes it along");
        assert!(keeps(&volume("a", false), &b), "the other goes on");
        let mut new = volume("a", false);
        new.metadata.annotations = None;
        assert!(keeps(&new, &b), "pods of other nodes may write there");
        new.spec.as_mut().unwrap().node_affinity = Some(VolumeNodeAffinity::default());
        assert!(!keeps(&new, &b), "it begins with a folder of its own");
    }

    #[test]
    fn a_folder_that_others_wait_for_is_made_without_a_pod() {
        let mut new = volume("a", false);
        new.metadata.annotations = None;
        assert!(is_due(&new));
        new.spec.as_mut().unwrap().node_affinity = Some(VolumeNodeAffinity::default());
        assert!(!is_due(&new), "it is made with its first pod");
    }

    #[tokio::test]
    async fn a_node_that_is_refused_an_object_looks_whether_it_is_gone() {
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
            assert_eq!(written("edge", &api, name, result.map(drop)).await.is_ok(), is_done, "{name}");
        }
    }

    #[tokio::test]
    async fn data_that_is_to_stay_after_all_stays_though_its_node_has_not_heard_of_it() {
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
    fn a_folder_waits_for_the_volumes_in_it() {
        let known = ["/v/data", "/v/data/inner", "/v/database"].map(PathBuf::from).into();
        assert!(is_above(Path::new("/v/data"), &known));
        assert!(!is_above(Path::new("/v/data/inner"), &known) && !is_above(Path::new("/v/database"), &known));
    }
}
