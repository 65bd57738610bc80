//! The pod garbage collector. It deletes pods bound to a deleted node, unscheduled terminating pods, terminating pods
//! on out-of-service nodes, and the oldest terminated pods above the threshold.
//!
//! Invariant: the cache alone never makes a pod an orphan. Its node must be missing for the quarantine period, and is
//! looked up in the API server before deletion.

mod plan;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use client::informer::Observed;
use client::retry::{is_conflict, optional};
use client::{Change, Informer, ObjectKey};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Node;
use kube::api::{DeleteParams, Preconditions};
use objects::pods::CachedPod;
use parking_lot::Mutex;
use tokio::time::Instant;

pub(crate) use self::plan::is_out_of_service;
use self::plan::{GcAction, TerminatedPods};
use crate::context::{Context, synced};
use crate::disruption_target::{self, Disruption};
use crate::error::ReconcileError;
use crate::pods;
use crate::queue::Queue;
use crate::runner::{Next, Reconcile};

/// How long a node has to be missing before its pods are orphans.
const QUARANTINE: Duration = Duration::from_secs(40);

const NODE_GONE: Disruption = Disruption { reason: "DeletionByPodGC", message: "PodGC: node no longer exists" };

struct Controller {
    context: Context,
    nodes: Informer<Node>,
    pods: Informer<CachedPod>,
    missing: Missing,
    terminated: Arc<Mutex<TerminatedPods>>,
}

/// When each pod's node was first found missing, by pod.
type Missing = Arc<Mutex<HashMap<ObjectKey, Instant>>>;

/// The queue key for limiting terminated pods. It cannot collide, because pods always have a namespace.
fn count_key() -> ObjectKey {
    ObjectKey::cluster("ended pods")
}

pub(crate) fn start(context: &Context) {
    let (nodes, pods) = (context.informers.of::<Node>(), context.informers.of::<CachedPod>());
    let queue = context.queue("pod-garbage-collector");
    let missing = Missing::default();
    let terminated = track_terminated(context, &queue);
    feed_pods(context, &nodes, &queue, missing.clone());
    let (on, returned) = (pods.clone(), missing.clone());
    context.feed(&nodes, &queue, move |change| {
        let node = change.object();
        if matches!(change, Change::Added(_)) {
            let pods = on.bound_to(node.metadata.name.as_deref().unwrap_or_default());
            let mut missing = returned.lock();
            for key in keys(&pods) {
                missing.remove(&key);
            }
        }
        let concerned = matches!(change, Change::Deleted(_)) || plan::is_out_of_service(node);
        let name = node.metadata.name.as_deref().filter(|_| concerned);
        name.map(|name| keys(&on.bound_to(name))).unwrap_or_default()
    });
    let ready = vec![synced(&nodes), synced(&pods)];
    context.run(queue, Controller { context: context.clone(), nodes, pods, missing, terminated }, ready);
}

fn keys<K: Observed>(objects: &[Arc<K>]) -> Vec<ObjectKey> {
    objects.iter().map(|object| ObjectKey::of(&**object)).collect()
}

/// Keeps the terminated pods in order, and enqueues their count when a pod terminates.
fn track_terminated(context: &Context, queue: &Queue) -> Arc<Mutex<TerminatedPods>> {
    let terminated: Arc<Mutex<TerminatedPods>> = Arc::default();
    let tracked = Arc::clone(&terminated);
    if context.config.terminated_pod_threshold > 0 {
        context.feed_pods(queue, move |change| {
            let pod: &CachedPod = change.object();
            if matches!(change, Change::Deleted(_)) || !pods::is_terminal(pod) {
                tracked.lock().remove(&ObjectKey::of(pod));
                return Vec::new();
            }
            tracked.lock().insert(pod);
            if change.old().is_some_and(|old| pods::is_terminal(old)) { Vec::new() } else { vec![count_key()] }
        });
    }
    terminated
}

fn feed_pods(context: &Context, nodes: &Informer<Node>, queue: &Queue, missing: Missing) {
    let nodes = nodes.clone();
    context.feed_pods(queue, move |change| {
        let pod = change.object();
        if matches!(change, Change::Deleted(_)) {
            missing.lock().remove(&ObjectKey::of(&**pod));
            return Vec::new();
        }
        let mut keys = Vec::new();
        let node = pods::node_name(pod).map(|name| nodes.get("", name));
        let suspicious = match node {
            // Before the first list of nodes every node is missing: the reconciliation waits for it.
            Some(None) => true,
            Some(Some(node)) => pods::is_terminating(pod) && plan::is_out_of_service(&node),
            None => pods::is_terminating(pod),
        };
        if suspicious {
            keys.push(ObjectKey::of(&**pod));
        }
        keys
    });
}

impl Controller {
    /// How long the pod's node has been missing; `None` if it is there.
    fn missing_for(&self, pod: &ObjectKey, node: &str, now: Instant) -> Option<Duration> {
        let mut missing = self.missing.lock();
        if self.nodes.get("", node).is_some() {
            missing.remove(pod);
            return None;
        }
        Some(now.duration_since(*missing.entry(pod.clone()).or_insert(now)))
    }

    async fn node_exists(&self, name: &str) -> Result<bool, ReconcileError> {
        Ok(self.context.cluster_api::<Node>().get_opt(name).await?.is_some())
    }

    /// Fails the pod, if it has not ended, and removes it at once.
    async fn remove(&self, pod: &CachedPod, why: Option<Disruption>) -> Result<(), ReconcileError> {
        let key = ObjectKey::of(pod);
        let api = self.context.api::<CachedPod>(&key.namespace);
        if !disruption_target::mark(&api, pod, why, true, Timestamp::now()).await? {
            return Ok(());
        }
        let preconditions = Preconditions { uid: pod.metadata.uid.clone(), resource_version: None };
        let params = DeleteParams { preconditions: Some(preconditions), ..DeleteParams::default() }.grace_period(0);
        match optional(api.delete(&key.name, &params).await) {
            Err(error) if is_conflict(&error) => return Ok(()),
            other => drop(other?),
        }
        tracing::info!(pod = %key, reason = why.map_or("", |why| why.reason), "garbage-collected pod");
        Ok(())
    }

    async fn limit_ended(&self) -> Result<(), ReconcileError> {
        let surplus = self.terminated.lock().surplus(self.context.config.terminated_pod_threshold);
        let mut failure = Ok(());
        for key in surplus {
            let Some(pod) = self.pods.get_key(&key).filter(|pod| pods::is_terminal(pod)) else { continue };
            if let Err(error) = self.remove(&pod, None).await {
                failure = Err(error);
            }
        }
        failure
    }
}

impl Reconcile for Controller {
    async fn reconcile(&self, key: ObjectKey) -> Result<Next, ReconcileError> {
        if key == count_key() {
            return self.limit_ended().await.map(|()| Next::Done);
        }
        let Some(pod) = self.pods.get_key(&key) else { return Ok(Next::Done) };
        let name = pods::node_name(&pod);
        let node = name.and_then(|name| self.nodes.get("", name));
        let missing = name.and_then(|name| self.missing_for(&key, name, Instant::now()));
        match plan::decide(&pod, node.as_deref(), missing, QUARANTINE) {
            GcAction::Keep => {}
            GcAction::Wait(left) => return Ok(Next::After(left)),
            GcAction::Remove => self.remove(&pod, None).await?,
            GcAction::Orphan(node) => {
                if self.node_exists(node).await? {
                    return Err(ReconcileError::Blocked(format!("node {node} is not in the informer yet")));
                }
                self.remove(&pod, Some(NODE_GONE)).await?;
            }
        }
        Ok(Next::Done)
    }
}

/// The pod garbage collector against the fake API server, with a paused clock.
#[cfg(test)]
mod tests {
    use client::Informers;
    use client::testing::FakeApi;
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::Config;
    use crate::pods::fixture;

    fn started(fake: &FakeApi, threshold: usize) -> CancellationToken {
        let stop = CancellationToken::new();
        let mut config = Config::new(String::new(), "10.42.0.0/16".parse().unwrap());
        config.terminated_pod_threshold = threshold;
        start(&Context::new(fake.client(), Informers::new(fake.client()), config, stop.clone()));
        stop
    }

    fn node(name: &str) -> Node {
        Node { metadata: ObjectMeta { name: Some(name.into()), ..ObjectMeta::default() }, ..Node::default() }
    }

    #[tokio::test(start_paused = true)]
    async fn pods_outlive_their_node_by_the_quarantine_only() {
        let fake = FakeApi::new();
        fake.put(&node("kept")).unwrap();
        fake.put(&node("removed")).unwrap();
        fake.put(&fixture::ready("stays", "kept", 0)).unwrap();
        fake.put(&fixture::ready("goes", "removed", 0)).unwrap();
        let _stop = started(&fake, 100);
        tokio::time::sleep(Duration::from_secs(100)).await;
        assert_eq!(fake.list::<CachedPod>().len(), 2);
        fake.delete::<Node>("", "removed").unwrap();
        tokio::time::sleep(QUARANTINE - Duration::from_secs(1)).await;
        assert_eq!(fake.list::<CachedPod>().len(), 2);
        tokio::time::sleep(Duration::from_secs(5)).await;
        let left: Vec<String> = fake.list::<CachedPod>().iter().map(|pod| pods::name(pod).to_owned()).collect();
        assert_eq!(left, ["stays"]);
        let status = "PUT /api/v1/namespaces/ns/pods/goes/status";
        assert!(fake.writes().iter().any(|write| write == status), "{:?}", fake.writes());
    }

    #[tokio::test]
    async fn ended_pods_are_limited() {
        let fake = FakeApi::new();
        let _stop = started(&fake, 2);
        for second in 0..4 {
            let mut pod = fixture::pod(&format!("p{second}"), "Succeeded");
            pod.metadata.creation_timestamp = Some(Time(fixture::at(second)));
            fake.put(&pod).unwrap();
        }
        let names =
            |f: &FakeApi| f.list::<CachedPod>().iter().map(|pod| pods::name(pod).to_owned()).collect::<Vec<_>>();
        let left = fake.wait_for(|f| Some(names(f)).filter(|names| names.len() == 2)).await;
        assert_eq!(left, Some(vec!["p2".to_owned(), "p3".to_owned()]));
    }
}
