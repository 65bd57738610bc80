//! The registry of pod workers, with the channels that reach each of them.

use std::collections::HashMap;
use std::sync::Arc;

use client::ObjectKey;
use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use crate::plan::PodFailure;

/// The desired state that a worker reconciles.
#[derive(Clone)]
pub(crate) struct DesiredPodState {
    pub(crate) pod: Arc<Pod>,
    /// The pod no longer exists in the API.
    pub(crate) gone: bool,
    /// Set when the node fails the pod.
    pub(crate) failure: Option<PodFailure>,
    /// The host is shutting down: the containers must stop by then, and the pod starts again after the reboot.
    pub(crate) shutdown_deadline: Option<Instant>,
}

impl DesiredPodState {
    /// Whether the pod's containers must stop, for any reason.
    pub(crate) fn should_stop(&self) -> bool {
        let deleted = self.gone || self.pod.metadata.deletion_timestamp.is_some();
        deleted || self.failure.is_some() || self.shutdown_deadline.is_some()
    }
}

#[derive(Clone)]
struct WorkerHandle {
    desired: watch::Sender<DesiredPodState>,
    wake: Arc<Notify>,
    /// While the pod waits for its volumes: the last error, or an empty text.
    volume_wait: Option<String>,
}

/// By pod UID.
#[derive(Default)]
pub(crate) struct PodWorkers {
    handles: Mutex<HashMap<String, WorkerHandle>>,
    /// Notifies waiters that a pod has been cleaned up.
    removals: watch::Sender<()>,
}

impl PodWorkers {
    /// Sends the pod's latest state to its worker. If the pod has no worker, returns the channels for a new one.
    pub(crate) fn update(
        &self,
        uid: &str,
        pod: &Arc<Pod>,
        gone: bool,
    ) -> Option<(watch::Receiver<DesiredPodState>, Arc<Notify>)> {
        let mut handles = self.handles.lock();
        if let Some(handle) = handles.get(uid) {
            handle.desired.send_modify(|desired| {
                desired.gone |= gone;
                desired.pod = pod.clone();
            });
            return None;
        }
        let (sender, receiver) =
            watch::channel(DesiredPodState { pod: pod.clone(), gone, failure: None, shutdown_deadline: None });
        let wake = Arc::new(Notify::new());
        handles.insert(uid.to_owned(), WorkerHandle { desired: sender, wake: wake.clone(), volume_wait: None });
        Some((receiver, wake))
    }

    /// Records that the pod waits for its volumes. Without `error`, the previous error stays.
    pub(crate) fn begin_volume_wait(&self, uid: &str, error: Option<String>) {
        if let Some(handle) = self.handles.lock().get_mut(uid) {
            handle.volume_wait = Some(error.or(handle.volume_wait.take()).unwrap_or_default());
        }
    }

    pub(crate) fn end_volume_wait(&self, uid: &str) {
        if let Some(handle) = self.handles.lock().get_mut(uid) {
            handle.volume_wait = None;
        }
    }

    /// The pods that wait for their volumes, by UID, each with its last error or an empty text.
    pub(crate) fn volume_waits(&self) -> std::collections::BTreeMap<String, String> {
        self.handles
            .lock()
            .iter()
            .filter_map(|(uid, handle)| Some((uid.clone(), handle.volume_wait.clone()?)))
            .collect()
    }

    pub(crate) fn has(&self, uid: &str) -> bool {
        self.handles.lock().contains_key(uid)
    }

    /// The pod as its worker knows it.
    pub(crate) fn pod(&self, uid: &str) -> Option<Arc<Pod>> {
        self.handles.lock().get(uid).map(|handle| handle.desired.borrow().pod.clone())
    }

    /// Terminates the pod with a failure, as for an eviction.
    pub(crate) fn fail_pod(&self, uid: &str, failure: PodFailure) {
        if let Some(handle) = self.handles.lock().get(uid) {
            handle.desired.send_modify(|desired| {
                desired.failure.get_or_insert(failure);
            });
        }
    }

    /// Makes the pod's containers stop before the host shuts down.
    pub(crate) fn stop_for_shutdown(&self, uid: &str, by: Instant) {
        if let Some(handle) = self.handles.lock().get(uid) {
            handle.desired.send_modify(|desired| desired.shutdown_deadline = Some(by));
        }
    }

    pub(crate) fn wake(&self, uid: &str) {
        if let Some(handle) = self.handles.lock().get(uid) {
            handle.wake.notify_one();
        }
    }

    pub(crate) fn wake_all(&self) {
        self.handles.lock().values().for_each(|handle| handle.wake.notify_one());
    }

    pub(crate) fn remove(&self, uid: &str) {
        self.handles.lock().remove(uid);
        self.removals.send_replace(());
    }

    /// Notifies the receiver whenever a pod has been removed from this node.
    pub(crate) fn removals(&self) -> watch::Receiver<()> {
        self.removals.subscribe()
    }

    /// Whether a worker exists for a pod of this name, which may be terminating.
    pub(crate) fn has_named(&self, key: &ObjectKey) -> bool {
        self.handles.lock().values().any(|handle| ObjectKey::of(&*handle.desired.borrow().pod) == *key)
    }
}
