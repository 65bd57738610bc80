//! Taint-based eviction: deletes pods that do not, or no longer, tolerate their node's `NoExecute` taints.

use std::collections::HashMap;
use std::sync::Arc;

use client::{Change, EventRecorder, EventType, Informer, ObjectKey};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, Taint};
use objects::pods::CachedPod;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::fast_failover::DefaultTolerations;
use super::plan::{EvictionDecision, PendingEviction, decide};
use super::taints::{NO_EXECUTE, taints_of};
use crate::context::{Context, synced};
use crate::disruption_target::{self, Disruption};
use crate::error::ReconcileError;
use crate::runner::{Next, Reconcile};
use crate::{pod_control, pods};

const BY_TAINT: Disruption =
    Disruption { reason: "DeletionByTaintManager", message: "Taint manager: deleting due to NoExecute taint" };

struct Controller {
    context: Context,
    nodes: Informer<Node>,
    pods: Informer<CachedPod>,
    defaults: Option<DefaultTolerations>,
    pending_evictions: Arc<Mutex<HashMap<ObjectKey, PendingEviction>>>,
    events: EventRecorder,
}

pub(super) fn start(context: &Context) {
    let (nodes, pods) = (context.informers.of::<Node>(), context.informers.of::<CachedPod>());
    let queue = context.queue("taint-eviction");
    let pending_evictions: Arc<Mutex<HashMap<ObjectKey, PendingEviction>>> = Arc::default();
    let (at, pending) = (nodes.clone(), pending_evictions.clone());
    context.feed_pods(&queue, move |change| {
        let pod = change.object();
        if matches!(change, Change::Deleted(_)) {
            let key = ObjectKey::of(&**pod);
            return if pending.lock().contains_key(&key) { vec![key] } else { Vec::new() };
        }
        let node = pods::node_name(pod).and_then(|node| at.get("", node));
        let concerned = node.is_some_and(|node| !evicting(&node).is_empty());
        if concerned { vec![ObjectKey::of(&**pod)] } else { Vec::new() }
    });
    let on = pods.clone();
    context.feed(&nodes, &queue, move |change| {
        let node = change.object();
        let before = change.old().map(|old| evicting(old)).unwrap_or_default();
        if evicting(node) == before {
            return Vec::new();
        }
        on.bound_to(node.metadata.name.as_deref().unwrap_or_default()).iter().map(|pod| ObjectKey::of(&**pod)).collect()
    });
    let defaults = DefaultTolerations::new(context);
    let mut ready = vec![synced(&nodes), synced(&pods)];
    ready.extend(defaults.iter().flat_map(|defaults| [synced(&defaults.replica_sets), synced(&defaults.jobs)]));
    let events = context.recorder("taint-eviction-controller");
    let controller = Controller { context: context.clone(), nodes, pods, defaults, pending_evictions, events };
    context.run(queue, controller, ready);
}

fn evicting(node: &Node) -> Vec<&Taint> {
    taints_of(node).iter().filter(|taint| taint.effect == NO_EXECUTE).collect()
}

impl Controller {
    fn decide(&self, key: &ObjectKey, pod: &CachedPod) -> EvictionDecision {
        let node = pods::node_name(pod).and_then(|node| self.nodes.get("", node));
        let taints = node.as_deref().map(evicting).unwrap_or_default();
        let updated = self.defaults.as_ref().and_then(|defaults| defaults.apply(pod));
        let mut evictions = self.pending_evictions.lock();
        let mut pending = evictions.remove(key);
        let pending_uid = pending.as_ref().map(|s| s.uid.clone());
        let fate = decide(updated.as_ref().unwrap_or(pod), &taints, &mut pending, Instant::now());
        if let Some(pending) = pending {
            evictions.insert(key.clone(), pending);
        }
        drop(evictions);
        if fate == EvictionDecision::Keep && pending_uid == pod.metadata.uid {
            let message = format!("Cancelling deletion of Pod {key}");
            self.events.event(pod, EventType::Normal, "TaintManagerEviction", message);
        }
        fate
    }

    async fn evict(&self, key: &ObjectKey, pod: &CachedPod) -> Result<(), ReconcileError> {
        tracing::info!(pod = %key, "deleting pod from tainted node");
        self.events.event(pod, EventType::Normal, "TaintManagerEviction", format!("Marking for deletion Pod {key}"));
        let api = self.context.api::<CachedPod>(&key.namespace);
        if disruption_target::mark(&api, pod, Some(BY_TAINT), false, Timestamp::now()).await? {
            pod_control::delete_pod(&api, pod).await?;
        }
        Ok(())
    }
}

impl Reconcile for Controller {
    async fn reconcile(&self, key: ObjectKey) -> Result<Next, ReconcileError> {
        let Some(pod) = self.pods.get_key(&key).filter(|pod| !pods::is_terminating(pod)) else {
            self.pending_evictions.lock().remove(&key);
            return Ok(Next::Done);
        };
        match self.decide(&key, &pod) {
            EvictionDecision::Keep => Ok(Next::Done),
            EvictionDecision::EvictIn(left) => Ok(Next::After(left)),
            EvictionDecision::Evict => self.evict(&key, &pod).await.map(|()| Next::Done),
        }
    }
}
