//! The node lifecycle controller. It sets conditions to Unknown when a node stops updating its Lease and status
//! (`health`), turns conditions into taints (`taints`), rate-limits `NoExecute` taints and withholds them in a full
//! outage (`zones`), and evicts pods that do not tolerate them (`eviction`).
//!
//! Invariant: a node's clock is never compared with the server's. Only the local time at which a Lease change was
//! observed counts.

mod eviction;
mod fast_failover;
mod health;
mod plan;
mod taints;
mod zones;

use std::sync::Arc;
use std::time::Duration;

use client::retry::optional;
use client::{Change, EventRecorder, EventType, Index, Informer, ObjectKey, Scope};
use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{Node, NodeCondition, ObjectReference};
use kube::api::{Patch, PatchParams, PostParams};
use objects::nodes::is_ready;
use objects::pods::CachedPod;
use parking_lot::Mutex;
use serde_json::json;
use tokio::time::Instant;

pub use self::fast_failover::FastFailover;
use self::health::{Liveness, NodeHealthMap, Transition};
use self::zones::{Admission, ZoneRateLimiter};
use crate::context::{Context, synced};
use crate::error::ReconcileError;
use crate::pods;
use crate::queue::Queue;
use crate::runner::{Next, Reconcile};
use crate::urgency::Urgency;

const LEASE_NAMESPACE: &str = "kube-node-lease";

/// Nodes that are not ready, under the empty name.
const NOT_READY: Index<Node> =
    Index { name: "not ready", values: |node| if is_ready(node) { Vec::new() } else { vec![String::new()] } };

struct Controller {
    context: Context,
    nodes: Informer<Node>,
    leases: Informer<Lease>,
    pods: Informer<CachedPod>,
    health: Arc<Mutex<NodeHealthMap>>,
    zones: Mutex<ZoneRateLimiter>,
    queue: Queue,
    events: EventRecorder,
}

pub(crate) fn start(context: &Context) {
    eviction::start(context);
    let (nodes, pods) = (context.informers.of::<Node>(), context.informers.of::<CachedPod>());
    let leases = context.informers.scoped::<Lease>(Scope::namespace(LEASE_NAMESPACE));
    let queue = context.queue("node-lifecycle");
    let health = Arc::new(Mutex::new(NodeHealthMap::new(context.config.node_grace)));
    feed_nodes(context, &nodes, &queue);
    let seen = health.clone();
    context.feed(&leases, &queue, move |change| {
        let lease = change.object();
        if !matches!(change, Change::Deleted(_)) {
            seen.lock().renewed(
                lease.metadata.name.as_deref().unwrap_or_default(),
                health::renewal(lease),
                Instant::now(),
            );
        }
        Vec::new()
    });
    let ready = vec![synced(&nodes), synced(&leases), synced(&pods)];
    let events = context.recorder("node-controller");
    // Upstream's default tolerations leave enough time to reconnect after an outage. Short ones do not.
    let recovery_period = context.config.fast_failover.map_or(Duration::ZERO, |_| context.config.node_grace);
    let zones = Mutex::new(ZoneRateLimiter::new(recovery_period));
    context.run(
        queue.clone(),
        Controller { context: context.clone(), nodes, leases, pods, health, zones, queue, events },
        ready,
    );
}

/// The queue key that enqueues all NotReady nodes. It cannot collide, because it is not a valid node name.
fn not_ready_key() -> ObjectKey {
    ObjectKey::cluster("not ready nodes")
}

/// Enqueues a changed node. A readiness change also concerns all NotReady nodes, because their handling depends on how
/// many there are. That is batched, so that many nodes that fail or join together do not cause quadratic work.
fn feed_nodes(context: &Context, nodes: &Informer<Node>, queue: &Queue) {
    let queue = queue.clone();
    context.on_change(nodes, move |change| {
        let node = change.object();
        queue.add(ObjectKey::of(&**node));
        if change.old().is_none_or(|old| is_ready(old) != is_ready(node)) {
            queue.add_with(Urgency::Batched, not_ready_key());
        }
    });
}

fn name_of(node: &Node) -> &str {
    node.metadata.name.as_deref().unwrap_or_default()
}

impl Controller {
    fn observe(&self, node: &Node, now: Instant) -> (Liveness, Transition) {
        let lease = self.leases.get(LEASE_NAMESPACE, name_of(node));
        self.health.lock().observe(node, lease.as_deref(), now)
    }

    fn record(&self, node: &Node, reason: &str, message: String) {
        self.events.event(node, EventType::Normal, reason, message);
    }

    fn forget(&self, name: &str) {
        let Some(uid) = self.health.lock().forget(name) else { return };
        let node = ObjectReference {
            api_version: Some("v1".into()),
            kind: Some("Node".into()),
            name: Some(name.into()),
            uid: Some(uid),
            ..ObjectReference::default()
        };
        let message = format!("Node {name} event: Removing Node {name} from Controller");
        self.events.event_for(node, EventType::Normal, "RemovingNode", message);
    }

    async fn write_conditions(&self, node: &Node, conditions: Vec<NodeCondition>) -> Result<(), ReconcileError> {
        let mut node = node.clone();
        node.status.get_or_insert_default().conditions = Some(conditions);
        let api = self.context.cluster_api::<Node>();
        tracing::warn!(node = name_of(&node), "node stopped posting its status");
        optional(api.replace_status(name_of(&node), &PostParams::default(), &node).await)?;
        Ok(())
    }

    /// Brings the node's taints in line with its conditions. Returns how long an eviction has to wait.
    async fn write_taints(
        &self,
        node: &Node,
        now: Instant,
        wall: Timestamp,
    ) -> Result<Option<Duration>, ReconcileError> {
        let (evict, wait) = self.may_evict(node, now);
        let Some(wanted) = taints::reconciled(node, evict, wall) else { return Ok(wait) };
        let patch = json!({
            "metadata": {"uid": node.metadata.uid, "resourceVersion": node.metadata.resource_version},
            "spec": {"taints": wanted},
        });
        let api = self.context.cluster_api::<Node>();
        optional(api.patch(name_of(node), &PatchParams::default(), &Patch::Merge(&patch)).await)?;
        Ok(wait)
    }

    fn may_evict(&self, node: &Node, now: Instant) -> (bool, Option<Duration>) {
        if taints::eviction_key(node).is_none() {
            let mut zones = self.zones.lock();
            if zones.is_in_outage() {
                zones.observe(&zones::count_for(&self.nodes, node), now);
            }
            return (false, None);
        }
        let counts = zones::count_for(&self.nodes, node);
        match self.zones.lock().admit(&counts, node, taints::evicts(node), now) {
            Admission::Now => (true, None),
            Admission::In(wait) => (false, Some(wait)),
            Admission::Held => (false, None),
        }
    }

    async fn mark_pods_not_ready(&self, node: &str, now: Timestamp) -> Result<(), ReconcileError> {
        let mut refused = None;
        for pod in self.pods.bound_to(node) {
            let Some(marked) = health::not_ready(&pod, now) else { continue };
            let api = self.context.api::<CachedPod>(pod.metadata.namespace.as_deref().unwrap_or_default());
            match optional(api.replace_status(pods::name(&pod), &PostParams::default(), &marked).await) {
                Ok(Some(_)) => self.events.event(&*pod, EventType::Warning, "NodeNotReady", "Node is not ready"),
                Ok(None) => {}
                // The node may have updated the pod. Still mark the others, so that Services drop them.
                Err(error) => refused = Some(error),
            }
        }
        if let Some(error) = refused {
            return Err(error.into());
        }
        self.health.lock().marked(node);
        Ok(())
    }
}

impl Reconcile for Controller {
    async fn reconcile(&self, key: ObjectKey) -> Result<Next, ReconcileError> {
        if key == not_ready_key() {
            self.nodes.by_index(&NOT_READY, "").iter().for_each(|node| self.queue.add(ObjectKey::of(&**node)));
            return Ok(Next::Done);
        }
        let Some(node) = self.nodes.get_key(&key) else {
            self.forget(&key.name);
            return Ok(Next::Done);
        };
        let (now, wall) = (Instant::now(), Timestamp::now());
        let (liveness, transition) = self.observe(&node, now);
        if transition == Transition::Registered {
            let message = format!("Node {0} event: Registered Node {0} in Controller", key.name);
            self.record(&node, "RegisteredNode", message);
        }
        if liveness == Liveness::Unresponsive
            && let Some(conditions) = health::unknown(&node, wall)
        {
            self.write_conditions(&node, conditions).await?;
            return Ok(Next::Done);
        }
        if transition == Transition::NotReady {
            self.record(&node, "NodeNotReady", format!("Node {} status is now: NodeNotReady", key.name));
        }
        let tainted = self.write_taints(&node, now, wall).await;
        let owes_marks = self.health.lock().has_unmarked_pods(&key.name);
        if owes_marks || health::is_unknown(&node) {
            self.mark_pods_not_ready(&key.name, wall).await?;
        }
        let check = match liveness {
            Liveness::Alive { check_in } => Some(check_in),
            Liveness::Unresponsive => None,
        };
        Ok(Next::soonest([tainted?, check]))
    }
}

/// The node lifecycle controllers against the fake API server, with a paused clock.
#[cfg(test)]
mod tests {
    use client::Informers;
    use client::testing::{Failure, FakeApi};
    use k8s_openapi::api::apps::v1::ReplicaSet;
    use k8s_openapi::api::coordination::v1::LeaseSpec;
    use k8s_openapi::api::core::v1::{Event, NodeStatus, Toleration};
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, ObjectMeta};
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::controller_ref::controller_reference;
    use crate::pods::fixture;
    use crate::{Config, conditions};

    fn node(name: &str, status: &str) -> Node {
        let condition = NodeCondition { type_: "Ready".into(), status: status.into(), ..NodeCondition::default() };
        Node {
            metadata: ObjectMeta { name: Some(name.into()), ..ObjectMeta::default() },
            spec: None,
            status: Some(NodeStatus { conditions: Some(vec![condition]), ..NodeStatus::default() }),
        }
    }

    fn lease(node: &str, second: i64) -> Lease {
        let metadata =
            ObjectMeta { name: Some(node.into()), namespace: Some(LEASE_NAMESPACE.into()), ..ObjectMeta::default() };
        let renew_time = Some(MicroTime(fixture::at(second)));
        Lease { metadata, spec: Some(LeaseSpec { renew_time, ..LeaseSpec::default() }) }
    }

    fn started(fake: &FakeApi) -> CancellationToken {
        started_with(fake, Config::new(String::new(), "10.42.0.0/16".parse().unwrap()))
    }

    fn started_with(fake: &FakeApi, config: Config) -> CancellationToken {
        let stop = CancellationToken::new();
        start(&Context::new(fake.client(), Informers::new(fake.client()), config, stop.clone()));
        stop
    }

    fn taints(fake: &FakeApi, node: &str) -> Vec<String> {
        let taints = fake.get::<Node>("", node).and_then(|n| n.spec?.taints).unwrap_or_default();
        taints
            .into_iter()
            .map(|t| format!("{}:{}", t.key.trim_start_matches("node.kubernetes.io/"), t.effect))
            .collect()
    }

    #[tokio::test(start_paused = true)]
    async fn evicts_pods_only_from_unreachable_node() {
        let fake = FakeApi::new();
        for name in ["dead", "alive"] {
            fake.put(&node(name, "True")).unwrap();
            fake.put(&lease(name, 100)).unwrap();
        }
        fake.put(&fixture::ready("victim", "dead", 0)).unwrap();
        let mut patient = fixture::ready("patient", "dead", 0);
        let toleration = Toleration { operator: Some("Exists".into()), ..Toleration::default() };
        patient.spec.as_mut().unwrap().tolerations = Some(vec![toleration]);
        fake.put(&patient).unwrap();
        let stop = started(&fake);
        let beating = fake.clone();
        let beat = stop.clone();
        tokio::spawn(beat.run_until_cancelled_owned(async move {
            for second in 101.. {
                tokio::time::sleep(Duration::from_secs(10)).await;
                beating.put(&lease("alive", second)).unwrap();
            }
        }));
        let deadline = Duration::from_secs(120);
        let gone = async {
            while !fake.get::<CachedPod>("ns", "victim").is_some_and(|pod| pods::is_terminating(&pod)) {
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        };
        tokio::time::timeout(deadline, gone).await.expect("the victim is deleted");
        let dead = fake.get::<Node>("", "dead").unwrap();
        assert!(health::is_unknown(&dead));
        assert_eq!(taints(&fake, "dead"), ["unreachable:NoSchedule", "unreachable:NoExecute"]);
        assert!(taints(&fake, "alive").is_empty());
        let victim = fake.get::<CachedPod>("ns", "victim").unwrap();
        let told = conditions::find(pods::conditions(&victim), "DisruptionTarget").unwrap();
        assert_eq!(told.reason.as_deref(), Some("DeletionByTaintManager"));
        let patient = fake.get::<CachedPod>("ns", "patient").unwrap();
        assert!(!pods::is_terminating(&patient) && !pods::is_ready(&patient));
        let reasons = |f: &FakeApi| f.list::<Event>().into_iter().filter_map(|e| e.reason).collect::<Vec<_>>();
        for reason in ["RegisteredNode", "NodeNotReady", "TaintManagerEviction"] {
            fake.wait_for(|f| reasons(f).iter().any(|r| r == reason).then_some(())).await.expect(reason);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn marks_all_pods_not_ready_despite_one_failure() {
        let fake = FakeApi::new();
        fake.put(&node("n", "True")).unwrap();
        for name in ["a", "b", "c"] {
            fake.put(&fixture::ready(name, "n", 0)).unwrap();
        }
        let _stop = started(&fake);
        let known = |f: &FakeApi| f.list::<Event>().into_iter().find(|e| e.reason.as_deref() == Some("RegisteredNode"));
        fake.wait_for(known).await.expect("the node is known");
        fake.fail_once("PUT", "/pods/", Failure::new(409, "Conflict", "the node has written it"));
        fake.put(&node("n", "False")).unwrap();
        let marked = |f: &FakeApi| f.list::<CachedPod>().iter().all(|pod| !pods::is_ready(pod)).then_some(());
        fake.wait_for(marked).await.expect("all of them");
    }

    #[tokio::test(start_paused = true)]
    async fn does_not_evict_from_only_node() {
        let fake = FakeApi::new();
        fake.put(&node("lone", "True")).unwrap();
        fake.put(&fixture::ready("pod", "lone", 0)).unwrap();
        let _stop = started(&fake);
        tokio::time::sleep(Duration::from_secs(90)).await;
        assert_eq!(taints(&fake, "lone"), ["unreachable:NoSchedule"]);
        let pod = fake.get::<CachedPod>("ns", "pod").unwrap();
        assert!(!pods::is_terminating(&pod) && !pods::is_ready(&pod));
    }

    fn started_with_fast_failover(fake: &FakeApi) -> CancellationToken {
        let config = Config::new(String::new(), "10.42.0.0/16".parse().unwrap());
        let fast_failover = Some(FastFailover::DEFAULT);
        started_with(fake, Config { node_grace: FastFailover::NODE_GRACE, fast_failover, ..config })
    }

    /// Reports the node as ready, and renews its Lease every 10 s from now on.
    fn connect(fake: &FakeApi, name: &'static str) {
        let fake = fake.clone();
        let mut ready = fake.get::<Node>("", name).unwrap_or_else(|| node(name, "True"));
        ready.status = node(name, "True").status;
        fake.put(&ready).unwrap();
        tokio::spawn(async move {
            for second in 101.. {
                fake.put(&lease(name, second)).unwrap();
                tokio::time::sleep(Duration::from_secs(10)).await;
            }
        });
    }

    /// Creates a pod that tolerates an unreachable node, and its ReplicaSet, whose template may have the toleration.
    fn replica(fake: &FakeApi, name: &str, node: &str, seconds: i64, is_in_template: bool) {
        let toleration = json!({"key": taints::UNREACHABLE, "operator": "Exists", "effect": "NoExecute",
            "tolerationSeconds": seconds});
        let tolerations: Vec<Toleration> = vec![serde_json::from_value(toleration).unwrap()];
        let template = json!({"spec": {"containers": [], "tolerations": is_in_template.then_some(&tolerations)}});
        let set =
            json!({"metadata": {"name": name, "namespace": "ns"}, "spec": {"selector": {}, "template": template}});
        fake.put(&serde_json::from_value::<ReplicaSet>(set).unwrap()).unwrap();
        let mut pod = fixture::ready(name, node, 0);
        pod.metadata.owner_references = Some(vec![controller_reference(&fake.get::<ReplicaSet>("ns", name).unwrap())]);
        pod.spec.as_mut().unwrap().tolerations = Some(tolerations);
        fake.put(&pod).unwrap();
    }

    fn evicted(fake: &FakeApi) -> Vec<String> {
        fake.list::<CachedPod>().into_iter().filter(pods::is_terminating).filter_map(|pod| pod.metadata.name).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn fast_failover_shortens_only_default_tolerations() {
        for is_fast in [true, false] {
            let fake = FakeApi::new();
            connect(&fake, "alive");
            fake.put(&node("dead", "True")).unwrap();
            replica(&fake, "new", "dead", FastFailover::DEFAULT.unreachable_toleration_seconds, false);
            replica(&fake, "old", "dead", 300, false);
            replica(&fake, "written", "dead", 300, true);
            replica(&fake, "patched", "dead", 600, false);
            let _stop = if is_fast { started_with_fast_failover(&fake) } else { started(&fake) };
            // The rest of the 30 s is for a leader election and for starting the replacements.
            tokio::time::sleep(Duration::from_secs(29) - FastFailover::ELECTION.lease).await;
            assert_eq!(evicted(&fake), if is_fast { vec!["new", "old"] } else { Vec::new() });
            tokio::time::sleep(Duration::from_secs(200)).await;
            assert_eq!(evicted(&fake), if is_fast { vec!["new", "old"] } else { vec!["new"] });
        }
    }

    #[tokio::test(start_paused = true)]
    async fn fast_failover_gives_nodes_a_grace_period_under_a_new_leader() {
        let fake = FakeApi::new();
        connect(&fake, "server");
        fake.put(&node("agent", "True")).unwrap();
        fake.put(&lease("agent", 0)).unwrap();
        replica(&fake, "web", "agent", 300, false);
        let almost = FastFailover::NODE_GRACE - Duration::from_secs(1);
        let first = started_with_fast_failover(&fake);
        tokio::time::sleep(almost).await;
        first.cancel();
        let _second = started_with_fast_failover(&fake);
        tokio::time::sleep(almost).await;
        connect(&fake, "agent");
        tokio::time::sleep(Duration::from_secs(60)).await;
        assert!(evicted(&fake).is_empty() && pods::is_ready(&fake.get::<CachedPod>("ns", "web").unwrap()));
    }

    #[tokio::test(start_paused = true)]
    async fn fast_failover_waits_during_and_after_a_cluster_wide_outage() {
        let fake = FakeApi::new();
        for name in ["first", "late", "dead"] {
            fake.put(&node(name, "True")).unwrap();
            replica(&fake, name, name, 300, false);
        }
        let _stop = started_with_fast_failover(&fake);
        tokio::time::sleep(Duration::from_secs(100)).await;
        connect(&fake, "first");
        tokio::time::sleep(Duration::from_secs(15)).await;
        connect(&fake, "late");
        assert!(evicted(&fake).is_empty());
        tokio::time::sleep(Duration::from_secs(10)).await;
        assert_eq!(evicted(&fake), ["dead"]);
    }

    #[tokio::test(start_paused = true)]
    async fn honors_configured_grace_period() {
        let fake = FakeApi::new();
        fake.put(&node("lone", "True")).unwrap();
        let config = Config::new(String::new(), "10.42.0.0/16".parse().unwrap());
        let _stop = started_with(&fake, Config { node_grace: Duration::from_secs(20), ..config });
        tokio::time::sleep(Duration::from_secs(30)).await;
        assert!(health::is_unknown(&fake.get::<Node>("", "lone").unwrap()));
    }

    #[tokio::test(start_paused = true)]
    async fn queue_operations_per_node_do_not_grow_with_not_ready_nodes() {
        for size in [10, 150] {
            let fake = FakeApi::new();
            (0..size).for_each(|number| fake.put(&node(&format!("n{number}"), "False")).unwrap());
            let config = Config::new(String::new(), "10.42.0.0/16".parse().unwrap());
            let context = Context::new(fake.client(), Informers::new(fake.client()), config, CancellationToken::new());
            let (nodes, queue) = (context.informers.of::<Node>(), context.queue("test"));
            nodes.synced().await;
            feed_nodes(&context, &nodes, &queue);
            for _ in 0..=size {
                let key = queue.next().await;
                queue.succeeded(&key);
            }
            let label = crate::metrics::QueueLabel { name: "test" };
            assert!(context.config.metrics.adds.get_or_create(&label).get() <= 2 * size);
        }
    }
}
