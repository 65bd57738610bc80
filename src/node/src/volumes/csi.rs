//! Volumes of storage drivers (CSI), on this node.
//!
//! A driver is a program, mostly a pod, that registers by a socket ([`crate::plugins`]) and is called over another one. What it mounts
//! below the kubelet's folder comes to the host by mount propagation, and from there into containers.
//!
//! ```text
//! set_up:    driver registered? ─► attached? ─► record ─► NodeStage ─► NodePublish ─► fsGroup ─► done
//! tear_down: NodeUnpublish ─► NodeUnstage, after the last pod ─► record removed
//! grow:      the claim says that the volume is larger ─► NodeExpand ─► the claim says that it is done
//! ```
//!
//! Invariants: a record is on disk before a driver is asked for anything, and goes after it has undone it, so that whatever ended
//! rk in between, the next start goes on from there. What a driver was told to make is seen through even when nobody waits any
//! more. One volume has one call at a time; a driver that hangs holds up its own pods alone.
//!
//! Called by a pod's worker ([`Csi::set_up`], [`Csi::tear_down`]), by the registry of plugins, and by the node's status.

mod driver;
pub(super) mod grow;
mod limits;
mod mount;
mod node_info;
mod pass;
mod place;
mod record;
mod request;
#[cfg(test)]
mod tests;
mod unmount;
pub(crate) mod upkeep;
mod usage;
mod wanted;
mod wire;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError, Weak};

use client::{Api, EventRecorder, EventType, Informer, Informers, chain};
use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::api::storage::v1::{CSIDriver, CSIDriverSpec};
use objects::volumes::unique_name;
use tokio::sync::{OwnedMutexGuard, watch};

use self::driver::Driver;
use self::mount::Mount;
use self::place::Places;
pub(crate) use self::wanted::Wanted;
use crate::metrics::deeds::Deeds;
use crate::plan::Verdict;
use crate::plugins::grpc::client::CallError;

#[derive(Debug, thiserror::Error)]
pub(crate) enum CsiError {
    #[error("cannot ask the API server for {what}")]
    Api { what: String, source: Box<kube::Error> },
    #[error("driver name {0} not found in the list of registered CSI drivers")]
    NoDriver(String),
    #[error("volume mode {mode:?} not supported by driver {driver}")]
    Lifecycle { driver: String, mode: &'static str },
    #[error(
        "Unable to attach or mount volumes: unmounted volumes=[{0}], unattached volumes=[{0}], failed to process \
         volumes=[]: timed out waiting for the condition"
    )]
    Late(String),
    #[error(
        "Node has reached its volume attachment limit, rejecting pod. unmounted volumes=[{0}], unattached volumes=[{0}], \
         failed to process volumes=[]: timed out waiting for the condition"
    )]
    Full(String),
    #[error("volume attachment {0} is not attached")]
    NotAttached(String),
    #[error("volume {0} was detached while another pod of this node had it, which must end first")]
    Detached(String),
    #[error("secret \"{0}\" not found")]
    NoSecret(String),
    #[error("secret \"{0}\" has a value that is no text")]
    Binary(String),
    #[error(transparent)]
    Call(#[from] CallError),
    #[error("{}", path.display())]
    Io { path: PathBuf, source: std::io::Error },
    #[error("the work on the volume broke off")]
    BrokeOff,
}

impl CsiError {
    fn api(what: impl Into<String>) -> impl FnOnce(kube::Error) -> CsiError {
        let what = what.into();
        move |error| CsiError::Api { what, source: Box::new(error) }
    }

    fn at(path: &Path) -> impl FnOnce(std::io::Error) -> CsiError + '_ {
        move |source| CsiError::Io { path: path.to_owned(), source }
    }
}

/// A volume that is not to be had, and the step that failed, as the kubelet's events call it.
#[derive(Debug, thiserror::Error)]
#[error("{step} failed for volume \"{volume}\"")]
pub(crate) struct Failure {
    step: &'static str,
    volume: String,
    source: CsiError,
}

impl Failure {
    /// The message of the event `FailedMount`.
    pub(crate) fn told(&self) -> String {
        match &self.source {
            late @ (CsiError::Late(_) | CsiError::Full(_)) => late.to_string(),
            source => format!("{self} : {}", chain(source)),
        }
    }

    /// Why the pod cannot run on this node, if trying again will not help.
    pub(super) fn verdict(&self) -> Option<Verdict> {
        let reason = "VolumeAttachmentLimitExceeded".to_owned();
        matches!(self.source, CsiError::Full(_)).then(|| Verdict { reason, message: self.told() })
    }
}

/// Folders in which storage drivers have mounted volumes for rk, for whoever takes all away at once. When rk starts again, the
/// drivers are asked to undo their part.
pub fn storage_folders(kubelet: &Path) -> Vec<PathBuf> {
    let places = Places::new(kubelet.to_owned());
    let mut folders = BTreeSet::new();
    for (place, record) in places.ours().iter().flat_map(|uid| places.of_pod(uid)) {
        let stage = record.map(|record| places.stage(&record, place.block).target);
        folders
            .extend([Some(place.target), stage].into_iter().flatten().filter_map(|at| Some(at.parent()?.to_owned())));
    }
    folders.into_iter().collect()
}

/// Volumes by their unique names, with the pods on whose behalf they must stay attached.
type InUse = BTreeMap<String, BTreeSet<String>>;
/// By the pod's UID and the volume's name.
type Mounts = BTreeMap<(String, String), Arc<Mount>>;

/// The node's part of the Container Storage Interface. One for each node.
pub(crate) struct Csi {
    client: kube::Client,
    events: EventRecorder,
    informers: Informers,
    node: Informer<Node>,
    node_name: String,
    places: Places,
    drivers: watch::Sender<BTreeMap<String, Driver>>,
    in_use: watch::Sender<InUse>,
    mounts: watch::Sender<Mounts>,
    turns: Mutex<HashMap<String, Weak<tokio::sync::Mutex<()>>>>,
    /// Held while what the API says of this node's drivers is changed.
    node_info: tokio::sync::Mutex<()>,
    deeds: Arc<Deeds>,
}

impl Csi {
    /// Knows at once what former processes left attached, for the control plane believes the node's word.
    pub(crate) fn open(
        client: kube::Client,
        events: EventRecorder,
        informers: &Informers,
        node_name: &str,
        kubelet: &Path,
        deeds: Arc<Deeds>,
    ) -> Arc<Csi> {
        let places = Places::new(kubelet.to_owned());
        let mut in_use = InUse::new();
        for uid in places.ours() {
            for record in places.of_pod(&uid).into_iter().filter_map(|(_, record)| record) {
                if !record.attachment.is_empty() {
                    in_use.entry(unique_name(&record.driver, &record.handle)).or_default().insert(uid.clone());
                }
            }
        }
        for (record, _) in places.staged().into_iter().filter(|(record, _)| !record.attachment.is_empty()) {
            let unique = unique_name(&record.driver, &record.handle);
            // What no pod has any more is in use until it is put away.
            in_use.entry(unique.clone()).or_insert_with(|| BTreeSet::from([unique]));
        }
        Arc::new(Csi {
            client,
            events,
            informers: informers.clone(),
            node: informers.of(),
            node_name: node_name.to_owned(),
            places,
            drivers: watch::Sender::default(),
            in_use: watch::Sender::new(in_use),
            mounts: watch::Sender::default(),
            turns: Mutex::default(),
            node_info: tokio::sync::Mutex::default(),
            deeds,
        })
    }

    /// What the node's status says in `volumesInUse`.
    pub(crate) fn in_use(&self) -> Vec<String> {
        self.in_use.borrow().keys().cloned().collect()
    }

    /// Tells when [`Self::in_use`] changes.
    pub(crate) fn in_use_changes(&self) -> watch::Receiver<InUse> {
        self.in_use.subscribe()
    }

    fn use_for(&self, uid: &str, unique: &str) {
        self.in_use.send_if_modified(|all| {
            let pods = all.entry(unique.to_owned()).or_default();
            pods.insert(uid.to_owned());
            pods.len() == 1
        });
    }

    /// The pod has the volume without an attachment, whatever was said before.
    fn spare(&self, uid: &str, unique: &str) {
        self.in_use.send_if_modified(|all| {
            let Some(pods) = all.get_mut(unique) else { return false };
            pods.remove(uid);
            let unused = pods.is_empty();
            if unused {
                all.remove(unique);
            }
            unused
        });
    }

    /// The pod uses nothing any more.
    fn forget(&self, uid: &str) {
        self.in_use.send_if_modified(|all| {
            let before = all.len();
            all.retain(|_, pods| !(pods.remove(uid) && pods.is_empty()));
            all.len() != before
        });
        self.mounts.send_if_modified(|all| {
            let before = all.len();
            all.retain(|(of, _), _| of != uid);
            all.len() != before
        });
    }

    fn known(&self, driver: &str) -> Option<Driver> {
        self.drivers.borrow().get(driver).cloned()
    }

    /// Waits for the driver.
    async fn registered(&self, name: &str) -> Driver {
        let mut drivers = self.drivers.subscribe();
        loop {
            let known = drivers.borrow_and_update().get(name).cloned();
            if let Some(driver) = known {
                return driver;
            }
            if drivers.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }

    /// What the cluster's administrator says of the driver; a driver without such an object has the defaults.
    async fn rules(&self, driver: &str) -> Result<CSIDriverSpec, CsiError> {
        let api: Api<CSIDriver> = Api::all(self.client.clone());
        let found = api.get_opt(driver).await.map_err(CsiError::api(format!("CSIDriver {driver}")))?;
        Ok(found.map(|object| object.spec).unwrap_or_default())
    }

    fn turn_of(&self, unique: &str) -> Arc<tokio::sync::Mutex<()>> {
        let mut turns = self.turns.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(turn) = turns.get(unique).and_then(Weak::upgrade) {
            return turn;
        }
        turns.retain(|_, turn| turn.strong_count() > 0);
        let turn = Arc::default();
        turns.insert(unique.to_owned(), Arc::downgrade(&turn));
        turn
    }

    /// Waits until nobody else works on the volume.
    async fn turn(&self, unique: &str) -> OwnedMutexGuard<()> {
        self.turn_of(unique).lock_owned().await
    }

    fn warn(&self, pod: &Pod, reason: &str, message: String) {
        self.events.event(pod, EventType::Warning, reason, message);
    }
}
