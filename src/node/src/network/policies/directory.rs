//! All pods of the cluster, as far as policies look at them: a node may not read other nodes' pods, so a server tells it their
//! names, labels and addresses, and nothing else.
//!
//! One answer that does not end: a [`Line`] of JSON for each pod, [`Line::Complete`], then a line for each change. A connection
//! that broke begins anew, and until it is complete the pods known before count; after a start without a server, those of an
//! earlier life ([`Memory`]).

mod memory;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use client::{Change, chain};
use futures::StreamExt as _;
use k8s_openapi::api::core::v1::Pod;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio_util::sync::{CancellationToken, DropGuard};

pub(super) use self::memory::Memory;
use super::facts::PodFacts;
use crate::network::endless::{self, BrokenOff};

/// Where servers tell it, on the API port.
pub const PATH: &str = "/rk/v1/pods";

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Line {
    /// It is there, or is another than before.
    Pod(PodFacts),
    /// Namespace and name of one that has no address any more.
    Gone(String, String),
    /// All pods have been told.
    Complete,
    /// The cluster's policies are for somebody else to enforce.
    Off,
}

impl Line {
    /// What a change means here; most mean nothing.
    pub fn of(change: &Change<Pod>) -> Option<Self> {
        let seen = |pod: &Pod| PodFacts::of(pod).filter(|facts| facts.ip.is_some());
        let before = change.old().and_then(|pod| seen(pod));
        let now = match change {
            Change::Deleted(_) => None,
            Change::Added(pod) | Change::Modified { new: pod, .. } => seen(pod),
        };
        match now {
            Some(now) => (before.as_ref() != Some(&now)).then_some(Self::Pod(now)),
            None if before.is_none() && matches!(change, Change::Added(_) | Change::Modified { .. }) => None,
            None => {
                let meta = &change.object().metadata;
                Some(Self::Gone(meta.namespace.clone().unwrap_or_default(), meta.name.clone().unwrap_or_default()))
            }
        }
    }
}

type Pods = BTreeMap<(String, String), Arc<PodFacts>>;

#[derive(Default)]
struct Known {
    pods: Pods,
    /// Whether policies are rk's to enforce.
    off: bool,
}

/// Follows the pods until it is dropped.
pub(super) struct Directory {
    known: Arc<Mutex<Known>>,
    /// Counts the changes; 0 until all pods are known.
    changes: watch::Receiver<u64>,
    _following: DropGuard,
}

struct Follower {
    client: kube::Client,
    known: Arc<Mutex<Known>>,
    changes: watch::Sender<u64>,
    memory: Memory,
    /// Whether the node has started without a server.
    is_offline: bool,
}

fn lock(known: &Mutex<Known>) -> MutexGuard<'_, Known> {
    known.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Directory {
    pub(super) fn open(client: kube::Client, memory: Memory, is_offline: bool) -> Self {
        let (changes, known) = (watch::Sender::new(0), Arc::default());
        let (stop, receiver) = (CancellationToken::new(), changes.subscribe());
        let follower = Follower { client, known: Arc::clone(&known), changes, memory, is_offline };
        let stopped = stop.clone();
        tokio::spawn(async move { stopped.run_until_cancelled(follower.run()).await });
        Self { known, changes: receiver, _following: stop.drop_guard() }
    }

    /// Waits until all pods are known.
    pub(super) async fn complete(&mut self) {
        // The follower ends after this only.
        self.changes.wait_for(|count| *count > 0).await.ok();
    }

    pub(super) fn is_complete(&self) -> bool {
        *self.changes.borrow() > 0
    }

    /// Waits for a change since the last look.
    pub(super) async fn changed(&mut self) {
        if self.changes.changed().await.is_err() {
            std::future::pending().await
        }
    }

    /// All pods; `None` where policies are not rk's to enforce.
    pub(super) fn look(&mut self) -> Option<Vec<Arc<PodFacts>>> {
        self.changes.mark_unchanged();
        let known = lock(&self.known);
        (!known.off).then(|| known.pods.values().cloned().collect())
    }
}

impl Follower {
    async fn run(self) {
        if self.is_offline {
            let recalled = self.memory.recall().await;
            *lock(&self.known) = recalled;
            self.changes.send_modify(|count| *count += 1);
        }
        let mut backoff = endless::backoff();
        loop {
            let before = *self.changes.borrow();
            let Err(error) = self.read().await;
            if *self.changes.borrow() != before {
                backoff.reset();
                tracing::debug!(error = %chain(&error), "the list of pods for network policies begins anew");
            } else {
                tracing::warn!(error = %chain(&error), "no server tells of the pods that network policies are about");
            }
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }

    async fn read(&self) -> Result<std::convert::Infallible, BrokenOff> {
        let mut lines = endless::lines(&self.client, PATH).await?;
        // Those of this connection, until they are all.
        let mut fresh = Some(Pods::new());
        while let Some(line) = lines.next().await {
            self.take(serde_json::from_str(&line?)?, &mut fresh);
        }
        Err(BrokenOff::Ended)
    }

    fn take(&self, line: Line, fresh: &mut Option<Pods>) {
        let mut known = lock(&self.known);
        match line {
            Line::Complete => {
                *known = Known { pods: fresh.take().unwrap_or_default(), off: false };
                self.memory.keep_all(&known);
            }
            Line::Off => {
                *known = Known { pods: Pods::new(), off: true };
                self.memory.keep_all(&known);
            }
            Line::Pod(pod) => {
                if fresh.is_none() {
                    self.memory.keep(&pod);
                }
                let key = (pod.namespace.clone(), pod.name.clone());
                fresh.as_mut().unwrap_or(&mut known.pods).insert(key, Arc::new(pod));
            }
            Line::Gone(namespace, name) => {
                if fresh.is_none() {
                    self.memory.forget(&namespace, &name);
                }
                fresh.as_mut().unwrap_or(&mut known.pods).remove(&(namespace, name));
            }
        }
        let tells = fresh.is_none() || known.off;
        drop(known);
        if tells {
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
    fn a_server_tells_what_policies_look_at_and_only_when_it_changes() {
        let (bare, there) = (pod(None, ""), pod(Some("10.42.0.7"), ""));
        assert_eq!(Line::of(&Change::Added(bare.clone())), None);
        let told = Line::of(&Change::Modified { old: bare, new: there.clone() });
        let text = serde_json::to_string(&told).unwrap();
        assert!(text.contains("10.42.0.7") && !text.contains("secret"), "{text}");
        assert_eq!(serde_json::from_str::<Option<Line>>(&text).unwrap(), told);
        let noted = Change::Modified { old: there.clone(), new: pod(Some("10.42.0.7"), "another") };
        assert_eq!(Line::of(&noted), None);
        assert_eq!(Line::of(&Change::Deleted(there)), Some(Line::Gone("n".into(), "p".into())));
    }

    #[tokio::test]
    async fn while_no_server_answers_the_pods_of_before_count() {
        let folder = tempfile::tempdir().unwrap();
        let store = Store::open(folder.path().join("kept"), b"secret").unwrap();
        let memory = Memory::new(Some(Arc::new(store.clone())));
        let facts = PodFacts::of(&pod(Some("10.42.0.7"), "")).unwrap();
        memory.keep(&facts);
        store.flush();
        let fake = FakeApi::new();
        fake.silence(true);
        let mut directory = Directory::open(fake.client(), memory, true);
        directory.complete().await;
        assert_eq!(directory.look().unwrap(), [Arc::new(facts)]);
    }
}
