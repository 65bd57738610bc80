//! An index of all pods in the cluster, reduced to what network policies need. A node may not read other nodes' pods,
//! so a server streams only their names, labels and addresses.
//!
//! The stream has one JSON [`PodIndexEvent`] per pod, then [`PodIndexEvent::Complete`], then one per change. A broken
//! stream starts again, and the previous pods remain valid until it is complete. After a start without a server, they
//! come from the offline cache ([`PodIndexCache`]).

mod offline_cache;

pub use crate::compat::in_network_policies_pod_index::*;
use std::collections::BTreeMap;
use std::sync::Arc;

use client::{Change, format_error};
use futures::StreamExt as _;
use k8s_openapi::api::core::v1::Pod;
use objects::pods::AnyPod;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio_util::sync::{CancellationToken, DropGuard};

pub(super) use self::offline_cache::PodIndexCache;
use super::peer_info::PodPeerInfo;
use crate::network::server_stream::{self, ServerStreamError};

/// The stream's path on the API port.
pub const PATH: &str = "/rk/v1/pods";
/// After more unread changes, all pods count as changed.
const MAX_CHANGED_PODS: usize = 4096;

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum PodIndexEvent {
    /// A pod was added or changed.
    Pod(PodPeerInfo),
    /// The namespace and name of a pod that no longer has an address.
    Gone(String, String),
    /// The initial list is complete.
    Complete,
    /// Another component enforces the cluster's network policies.
    Off,
}

impl PodIndexEvent {
    /// The event for a pod change. Most changes produce none.
    pub fn from_change(change: &Change<Pod>) -> Option<Self> {
        Self::from_any_change(change)
    }

    /// [`Self::from_change`], also for cached pods.
    #[doc(hidden)]
    pub fn from_any_change<P: AnyPod>(change: &Change<P>) -> Option<Self> {
        let seen = |pod: &P| PodPeerInfo::from_any_pod(pod).filter(|facts| facts.has_address());
        let before = change.old().and_then(|pod| seen(pod));
        let now = match change {
            Change::Deleted(_) => None,
            Change::Added(pod) | Change::Modified { new: pod, .. } => seen(pod),
        };
        match now {
            Some(now) => (before.as_ref() != Some(&now)).then_some(Self::Pod(now)),
            None if before.is_none() && matches!(change, Change::Added(_) | Change::Modified { .. }) => None,
            None => {
                let meta = change.object().pod_metadata();
                Some(Self::Gone(meta.namespace.clone().unwrap_or_default(), meta.name.clone().unwrap_or_default()))
            }
        }
    }
}

type PodsByName = BTreeMap<(String, String), Arc<PodPeerInfo>>;

/// One step of a change. An update removes the old version of a pod and adds the new one.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum PodChange {
    Added(Arc<PodPeerInfo>),
    Removed(Arc<PodPeerInfo>),
}

#[derive(Default)]
struct IndexState {
    pods: PodsByName,
    /// Set if rk does not enforce network policies.
    disabled: bool,
    /// The changes to `pods` since they were last read. `None`: any pod may have changed.
    changed: Option<Vec<PodChange>>,
}

impl IndexState {
    fn note_changed(&mut self, pods: impl IntoIterator<Item = PodChange>) {
        if let Some(changed) = &mut self.changed {
            changed.extend(pods);
        }
        self.changed.take_if(|changed| changed.len() > MAX_CHANGED_PODS);
    }
}

/// Follows the stream until it is dropped.
pub(super) struct PodIndex {
    state: Arc<Mutex<IndexState>>,
    /// A change counter. It is 0 until the index has synced.
    changes: watch::Receiver<u64>,
    _reader: DropGuard,
}

struct StreamReader {
    client: kube::Client,
    state: Arc<Mutex<IndexState>>,
    changes: watch::Sender<u64>,
    cache: PodIndexCache,
    /// Whether the node has started without a server.
    is_offline: bool,
}

impl PodIndex {
    pub(super) fn open(client: kube::Client, cache: PodIndexCache, is_offline: bool) -> Self {
        let (changes, state) = (watch::Sender::new(0), Arc::default());
        let (stop, receiver) = (CancellationToken::new(), changes.subscribe());
        let reader = StreamReader { client, state: Arc::clone(&state), changes, cache, is_offline };
        let stopped = stop.clone();
        tokio::spawn(async move { stopped.run_until_cancelled(reader.run()).await });
        Self { state, changes: receiver, _reader: stop.drop_guard() }
    }

    /// Waits until the index has synced.
    pub(super) async fn synced(&mut self) {
        // The reader task does not end before this.
        self.changes.wait_for(|count| *count > 0).await.ok();
    }

    pub(super) fn is_synced(&self) -> bool {
        *self.changes.borrow() > 0
    }

    /// Waits for the changes since the last call or snapshot. After `None`, take a snapshot. Cancel safe.
    pub(super) async fn changed(&mut self) -> Option<Vec<PodChange>> {
        if self.changes.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
        self.state.lock().changed.replace(Vec::new())
    }

    /// All pods, or `None` if rk does not enforce network policies.
    pub(super) fn snapshot(&mut self) -> Option<Vec<Arc<PodPeerInfo>>> {
        self.changes.mark_unchanged();
        let mut state = self.state.lock();
        state.changed = Some(Vec::new());
        (!state.disabled).then(|| state.pods.values().cloned().collect())
    }
}

impl StreamReader {
    async fn run(self) {
        if self.is_offline {
            let cached = self.cache.load().await;
            *self.state.lock() = cached;
            self.changes.send_modify(|count| *count += 1);
        }
        let mut backoff = server_stream::backoff();
        loop {
            let before = *self.changes.borrow();
            let Err(error) = self.read().await;
            if *self.changes.borrow() != before {
                backoff.reset();
                tracing::debug!(error = %format_error(&error), "restarting the pod stream for network policies");
            } else {
                tracing::warn!(error = %format_error(&error), "cannot get the list of pods for network policies from any server; retrying");
            }
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }

    async fn read(&self) -> Result<std::convert::Infallible, ServerStreamError> {
        let mut lines = server_stream::lines(&self.client, PATH, self.cache.backend()).await?;
        // The pods from this connection, until the list is complete.
        let mut fresh = Some(PodsByName::new());
        while let Some(line) = lines.next().await {
            self.apply(serde_json::from_str(&line?)?, &mut fresh);
        }
        Err(ServerStreamError::Ended)
    }

    fn apply(&self, line: PodIndexEvent, fresh: &mut Option<PodsByName>) {
        let mut state = self.state.lock();
        match line {
            PodIndexEvent::Complete => {
                *state = IndexState { pods: fresh.take().unwrap_or_default(), disabled: false, changed: None };
                self.cache.replace_all(&state);
            }
            PodIndexEvent::Off => {
                *state = IndexState { pods: PodsByName::new(), disabled: true, changed: None };
                self.cache.replace_all(&state);
            }
            PodIndexEvent::Pod(pod) => {
                if fresh.is_none() {
                    self.cache.store(&pod);
                }
                let key = (pod.namespace.clone(), pod.name.clone());
                let new = Arc::new(pod);
                let old = fresh.as_mut().unwrap_or(&mut state.pods).insert(key, Arc::clone(&new));
                if fresh.is_none() {
                    state.note_changed(old.map(PodChange::Removed).into_iter().chain([PodChange::Added(new)]));
                }
            }
            PodIndexEvent::Gone(namespace, name) => {
                if fresh.is_none() {
                    self.cache.forget(&namespace, &name);
                }
                let old = fresh.as_mut().unwrap_or(&mut state.pods).remove(&(namespace, name));
                if fresh.is_none() {
                    state.note_changed(old.map(PodChange::Removed));
                }
            }
        }
        let is_visible = fresh.is_none() || state.disabled;
        drop(state);
        if is_visible {
            self.changes.send_modify(|count| *count += 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::offline::Store;
    use client::testing::FakeApi;
    use serde_json::json;

    fn pod(ip: Option<&str>, note: &str) -> Arc<Pod> {
        let metadata = json!({"namespace": "n", "name": "p", "annotations": {"note": note}});
        let spec = json!({"containers": [{"name": "c", "env": [{"name": "PASSWORD", "value": "secret"}]}]});
        Arc::new(serde_json::from_value(json!({"metadata": metadata, "spec": spec, "status": {"podIP": ip}})).unwrap())
    }

    #[test]
    fn events_are_sent_only_for_policy_relevant_changes() {
        let (bare, there) = (pod(None, ""), pod(Some("10.42.0.7"), ""));
        assert_eq!(PodIndexEvent::from_change(&Change::Added(bare.clone())), None);
        let told = PodIndexEvent::from_change(&Change::Modified { old: bare, new: there.clone() });
        let text = serde_json::to_string(&told).unwrap();
        assert!(text.contains("10.42.0.7") && !text.contains("secret"), "{text}");
        assert_eq!(serde_json::from_str::<Option<PodIndexEvent>>(&text).unwrap(), told);
        let noted = Change::Modified { old: there.clone(), new: pod(Some("10.42.0.7"), "another") };
        assert_eq!(PodIndexEvent::from_change(&noted), None);
        assert_eq!(
            PodIndexEvent::from_change(&Change::Deleted(there)),
            Some(PodIndexEvent::Gone("n".into(), "p".into()))
        );
    }

    #[test]
    fn a_pod_with_only_an_ipv6_address_is_listed() {
        let event = PodIndexEvent::from_change(&Change::Added(pod(Some("fd42::7"), "")));
        assert!(matches!(event, Some(PodIndexEvent::Pod(_))), "{event:?}");
    }

    #[tokio::test]
    async fn cached_pods_are_used_while_no_server_responds() {
        let folder = tempfile::tempdir().unwrap();
        let store = Store::open(folder.path().join("kept"), b"secret").unwrap();
        let cache = PodIndexCache::new(Some(Arc::new(store.clone())));
        let facts = PodPeerInfo::from_pod(&pod(Some("10.42.0.7"), "")).unwrap();
        cache.replace_all(&IndexState::default());
        cache.store(&facts);
        store.flush();
        let fake = FakeApi::new();
        fake.silence(true);
        let mut directory = PodIndex::open(fake.client(), cache, true);
        directory.synced().await;
        assert_eq!(directory.snapshot().unwrap(), [Arc::new(facts)]);
    }

    #[tokio::test]
    async fn an_incomplete_list_is_not_a_change_and_a_complete_list_needs_a_snapshot() {
        let (changes, state) = (watch::Sender::new(0), Arc::<Mutex<IndexState>>::default());
        let stop = CancellationToken::new().drop_guard();
        let mut index = PodIndex { state: Arc::clone(&state), changes: changes.subscribe(), _reader: stop };
        let (client, cache) = (FakeApi::new().client(), PodIndexCache::default());
        let reader = StreamReader { client, state, changes, cache, is_offline: false };
        let peer = |ip| PodPeerInfo::from_pod(&pod(Some(ip), "")).unwrap();
        index.snapshot();
        reader.apply(PodIndexEvent::Pod(peer("10.42.0.7")), &mut None);
        let mut fresh = Some(PodsByName::new());
        reader.apply(PodIndexEvent::Pod(peer("10.42.0.8")), &mut fresh);
        assert_eq!(index.changed().await, Some(vec![PodChange::Added(Arc::new(peer("10.42.0.7")))]));
        reader.apply(PodIndexEvent::Complete, &mut fresh);
        assert_eq!(index.changed().await, None);
    }
}
