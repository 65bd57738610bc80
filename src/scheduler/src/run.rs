//! The scheduler's main loop. One task owns the cluster state and the queue, applies informer events, runs scheduling
//! cycles and spawns the API writes. A pod is assumed on its node as soon as the node is selected; a failed binding
//! reverts that.

mod claim_prebind;
mod devices;
mod gangs;
mod requeue;
mod volumes;
mod writes;

use crate::Config;
use crate::cycle::{FitError, schedule};
use crate::plugins::required_bindings;
use crate::pod_shape::shape_without_capacity;
use crate::preempt::{self, Budgets, SearchLimits};
use crate::queue::{SchedulingQueue, Trigger};
use crate::state::{Cluster, PodInfo};
use crate::volume_binding::{PendingBindings, VolumeBinding};
use client::{Change, EventRecorder, Informer, Informers, ObjectKey, Subscription};
use devices::DeviceChanges;
use gangs::DomainSearches;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{Namespace, Node, Service};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::api::resource::v1::ResourceClaim;
use k8s_openapi::api::scheduling::v1beta1::PodGroup;
use kube::{Client, ResourceExt};
use objects::devices::pod_claims::awaits_claims;
use objects::pods::AnyPod;
use objects::pods::CachedPod;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use volumes::StorageChanges;
use writes::{ApiWriter, WriteOutcome};

/// Time limit of the search for preemption victims.
const PREEMPTION_TIMEOUT: Duration = Duration::from_secs(1);
/// Only nodes younger than this skip pods' back-off when they become ready. Otherwise a flapping node would cause
/// constant retries.
const NEW_NODE_AGE: SignedDuration = SignedDuration::from_secs(600);

/// Runs until `stop`. Waits for the informers first, so that existing pods are accounted for.
pub async fn run(client: Client, informers: Informers, config: Config, stop: CancellationToken) {
    run_with_strategy(client, informers, config, None, stop).await;
}

/// Like [`run`]. A strategy replaces the default scores for resources.
#[doc(hidden)]
pub async fn run_with_strategy(
    client: Client,
    informers: Informers,
    config: Config,
    strategy: Option<crate::ScoringStrategy>,
    stop: CancellationToken,
) {
    let (mut scheduler, outcomes) = Scheduler::new(client, &informers, config);
    scheduler.cluster.scoring_strategy = strategy;

    stop.run_until_cancelled(Box::pin(scheduler.run(informers, outcomes))).await;
}

struct Scheduler {
    config: Config,
    cluster: Cluster,
    queue: SchedulingQueue,
    /// Pods that have a node and wait for their volumes.
    bindings: PendingBindings,
    pods: Informer<CachedPod>,
    budgets: Informer<PodDisruptionBudget>,
    device_claims: Informer<ResourceClaim>,
    writer: ApiWriter,
    searches: DomainSearches,
    /// Incremented for each pod, to rotate the node sample and to break ties between nodes.
    round: usize,
}

/// A pod that is assumed on a node but not bound yet.
struct AssumedPod {
    pod: Arc<PodInfo>,
    node: String,
    volume_bindings: Vec<VolumeBinding>,
}

/// The informer subscriptions and the results of API writes.
struct EventSources {
    pods: Subscription<CachedPod>,
    nodes: Subscription<Node>,
    namespaces: Subscription<Namespace>,
    services: Subscription<Service>,
    groups: Subscription<PodGroup>,
    storage: StorageChanges,
    devices: DeviceChanges,
    outcomes: mpsc::UnboundedReceiver<WriteOutcome>,
}

impl EventSources {
    async fn synced(informers: &Informers, outcomes: mpsc::UnboundedReceiver<WriteOutcome>) -> Self {
        let (pods, nodes, namespaces) = (informers.of(), informers.of(), informers.of());
        let (groups, services) = (informers.of(), informers.of());
        tokio::join!(pods.synced(), nodes.synced(), namespaces.synced(), groups.synced(), services.synced());
        let (storage, devices) = tokio::join!(StorageChanges::synced(informers), DeviceChanges::synced(informers));
        let (pods, nodes, namespaces) = (pods.subscribe(), nodes.subscribe(), namespaces.subscribe());
        let (groups, services) = (groups.subscribe(), services.subscribe());
        Self { pods, nodes, namespaces, services, groups, storage, devices, outcomes }
    }
}

impl Scheduler {
    fn new(client: Client, informers: &Informers, config: Config) -> (Self, mpsc::UnboundedReceiver<WriteOutcome>) {
        let (outcomes, results) = mpsc::unbounded_channel();
        let recorder = EventRecorder::new(client.clone(), &config.name, "");
        let scheduler = Self {
            pods: informers.of(),
            budgets: informers.of(),
            device_claims: informers.of(),
            writer: ApiWriter::new(client, recorder, outcomes, &config.name),
            config,
            cluster: Cluster::default(),
            queue: SchedulingQueue::default(),
            bindings: PendingBindings::default(),
            searches: DomainSearches::default(),
            round: 0,
        };
        (scheduler, results)
    }

    async fn run(mut self, informers: Informers, outcomes: mpsc::UnboundedReceiver<WriteOutcome>) {
        let mut sources = EventSources::synced(&informers, outcomes).await;
        loop {
            self.catch_up(&mut sources);
            if let Some(pod) = self.queue.pop() {
                let begun = Instant::now();
                self.schedule_one(&pod, &mut sources).await;
                self.queue.charge(pod.namespace(), begun.elapsed());
                // Yield, because the API server may share this process.
                tokio::task::yield_now().await;
                continue;
            }
            self.config.metrics.pending(self.queue.pending());
            let wake = [self.queue.next_wake(), self.bindings.next_deadline()];
            let wake = wake
                .into_iter()
                .flatten()
                .min()
                .map(|at| Duration::try_from(at.duration_since(Timestamp::now())).unwrap_or(Duration::ZERO));
            let timer = async {
                match wake {
                    Some(wait) => tokio::time::sleep(wait).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                Some(change) = sources.pods.next() => self.pod_changed(&change),
                Some(change) = sources.nodes.next() => self.node_changed(change),
                Some(change) = sources.namespaces.next() => self.namespace_changed(change),
                Some(change) = sources.services.next() => self.service_changed(change),
                Some(change) = sources.groups.next() => self.group_changed(change),
                Some(change) = sources.storage.next() => self.storage_changed(change),
                Some(change) = sources.devices.next() => self.device_changed(change),
                Some(outcome) = sources.outcomes.recv() => self.finished(outcome),
                () = timer => {}
                // Every informer was shut down.
                else => return,
            }
        }
    }

    /// Applies all pending events before the next scheduling decision.
    fn catch_up(&mut self, sources: &mut EventSources) {
        self.drain(sources);
        while let Ok(outcome) = sources.outcomes.try_recv() {
            self.finished(outcome);
        }
        self.queue.wake(Timestamp::now());
        self.fail_overdue_bindings(Timestamp::now());
    }

    fn drain(&mut self, sources: &mut EventSources) {
        while let Some(change) = sources.nodes.try_next() {
            self.node_changed(change);
        }
        while let Some(change) = sources.namespaces.try_next() {
            self.namespace_changed(change);
        }
        while let Some(change) = sources.services.try_next() {
            self.service_changed(change);
        }
        while let Some(change) = sources.groups.try_next() {
            self.group_changed(change);
        }
        while let Some(change) = sources.storage.try_next() {
            self.storage_changed(change);
        }
        while let Some(change) = sources.devices.try_next() {
            self.device_changed(change);
        }
        while let Some(change) = sources.pods.try_next() {
            self.pod_changed(&change);
        }
    }

    fn pod_changed(&mut self, change: &Change<CachedPod>) {
        let pod = change.object();
        let uid = pod.metadata.uid.as_deref().unwrap_or_default();
        let ended = pod.is_terminal() || matches!(change, Change::Deleted(_));
        let spec = pod.spec.as_ref();
        let node = spec.and_then(|spec| spec.node_name.as_deref()).filter(|node| !node.is_empty());
        if ended {
            let counted_on = self.cluster.placed_node(uid);
            let freed = self.abandon(uid) || self.cluster.is_placed(uid);
            self.cluster.forget(uid);
            self.queue.remove(uid);
            self.cluster.devices.finish_pod(uid);
            // Its nominated capacity is freed too.
            if self.cluster.clear_nomination(uid) || freed {
                self.capacity_freed(counted_on);
            }
            return;
        }
        if let Some(node) = node {
            return self.bound_pod_changed(change, node);
        }
        let ours =
            spec.and_then(|spec| spec.scheduler_name.as_deref()).unwrap_or("default-scheduler") == self.config.name;
        let gated = spec.and_then(|spec| spec.scheduling_gates.as_ref()).is_some_and(|gates| !gates.is_empty());
        let terminating = pod.metadata.deletion_timestamp.is_some();
        if !ours || gated || terminating {
            self.queue.remove(uid);
            let counted_on = self.cluster.placed_node(uid);
            let freed = self.abandon(uid);
            if self.cluster.clear_nomination(uid) || freed {
                self.capacity_freed(counted_on);
            }
        } else if !self.cluster.is_placed(uid) {
            let info = Arc::new(PodInfo::new(pod.clone()));
            self.take_nomination(change, &info);
            self.queue.put(info);
            self.claims_named(change, uid);
        }
    }

    fn bound_pod_changed(&mut self, change: &Change<CachedPod>, node: &str) {
        let pod = Arc::new(self.cluster.index().share_terms(PodInfo::new(change.object().clone())));
        let uid = pod.uid();
        let was_bound = change.old().and_then(|old| old.spec.as_ref()?.node_name.as_deref()) == Some(node);
        let triggers = requeue::bound_pod_triggers(&self.cluster, &pod, node, was_bound);
        let counted_on = self.cluster.placed_node(uid);
        self.abandon(uid);
        self.member_placed(&pod);
        self.cluster.place(pod.clone(), node);
        self.queue.remove(uid);
        self.cluster.devices.finish_pod(uid);
        for trigger in triggers.into_iter().flatten() {
            match trigger {
                Trigger::PodRemoved => self.capacity_freed(counted_on),
                other => self.queue.requeue_for(&other, Timestamp::now(), |_| true),
            }
        }
    }

    /// Syncs the pod's `nominatedNodeName`. A nomination that is not written yet is kept.
    fn take_nomination(&mut self, change: &Change<CachedPod>, pod: &Arc<PodInfo>) {
        let before = change.old().and_then(|old| old.status.as_ref()?.nominated_node_name.as_deref());
        let reserved = self.cluster.nomination(pod.uid()).map(str::to_owned);
        match pod.nominated_node() {
            Some(node) => self.cluster.nominate(pod.clone(), node),
            None if before.is_some_and(|node| !node.is_empty()) => drop(self.cluster.clear_nomination(pod.uid())),
            None => {}
        }
        self.requeue_if_nomination_moved(pod, reserved.as_deref());
    }

    fn node_changed(&mut self, change: Change<Node>) {
        let worth_a_try = match (&change, change.old()) {
            // The node's pods and topology domain no longer count for affinity and topology spread.
            (Change::Deleted(_), _) => true,
            (_, Some(old)) => differs(old, change.object()),
            (_, None) => true,
        };
        let node = change.object();
        let has_opened =
            change.old().is_some_and(|old| is_not_ready(old) && !is_not_ready(node)) && is_new(node, Timestamp::now());
        match change {
            Change::Deleted(node) => self.cluster.remove_node(&node.name_any()),
            Change::Added(node) | Change::Modified { new: node, .. } => self.cluster.set_node(node),
        }
        if has_opened {
            self.queue.activate_all();
        } else if worth_a_try {
            self.queue.requeue_unschedulable(Timestamp::now(), |_| true);
        }
    }

    fn namespace_changed(&mut self, change: Change<Namespace>) {
        let (name, is_update) = (change.object().name_any(), change.old().is_some());
        let namespace = match change {
            Change::Deleted(_) => None,
            Change::Added(new) | Change::Modified { new, .. } => Some(new),
        };
        if self.cluster.set_namespace(&name, namespace) {
            self.queue.requeue_for(&Trigger::Labels, Timestamp::now(), |_| true);
            if is_update {
                // The anti-affinity of a bound pod may no longer select this namespace.
                self.queue.requeue_for(&Trigger::PodRemoved, Timestamp::now(), |pod| pod.namespace() == name);
            }
        }
    }

    /// Services affect only scoring, so no pod is requeued.
    fn service_changed(&mut self, change: Change<Service>) {
        match change {
            Change::Deleted(service) => self.cluster.remove_service(&service),
            Change::Added(service) | Change::Modified { new: service, .. } => self.cluster.set_service(service),
        }
    }

    async fn schedule_one(&mut self, pod: &Arc<PodInfo>, sources: &mut EventSources) {
        let reserved = self.cluster.nomination(pod.uid()).map(str::to_owned);
        if !self.schedule_gang(pod, sources).await {
            match self.select_and_assume(pod) {
                Ok(placed) => self.start_binding(placed),
                Err(fit_error) => self.handle_unschedulable(pod, &fit_error),
            }
        }
        self.requeue_if_nomination_moved(pod, reserved.as_deref());
    }

    /// Selects a node and assumes the pod on it.
    fn select_and_assume(&mut self, pod: &Arc<PodInfo>) -> Result<AssumedPod, FitError> {
        self.round = self.round.wrapping_add(1);
        let begun = Instant::now();
        let found = schedule(pod, &self.cluster, self.round);
        self.config.metrics.attempted(found.is_ok(), begun.elapsed());
        Ok(self.assume(pod, found?))
    }

    /// Assumes the pod on the node, with its volumes and devices.
    fn assume(&mut self, pod: &Arc<PodInfo>, node: String) -> AssumedPod {
        let volume_bindings = required_bindings(pod, &self.cluster, &node);
        self.assume_devices(pod, &node);
        // The pod stays in the queue until it is observed as bound, so that a failed binding keeps its back-off.
        self.cluster.place(pod.clone(), &node);
        AssumedPod { pod: pod.clone(), node, volume_bindings }
    }

    /// Starts binding an assumed pod.
    fn start_binding(&mut self, AssumedPod { pod, node, volume_bindings }: AssumedPod) {
        self.queue.activate_next_of_shape(pod.uid());
        let since = pod.pod.metadata.creation_timestamp.as_ref().map(|time| Timestamp::now().duration_since(time.0));
        self.config.metrics.placed(since.and_then(|since| since.try_into().ok()).unwrap_or_default());
        match volume_bindings.is_empty() {
            true => self.bind(pod, node),
            false => self.bind_volumes(pod, node, volume_bindings),
        }
    }

    fn handle_unschedulable(&mut self, pod: &Arc<PodInfo>, fit_error: &FitError) {
        // The claim controller reports why the claims are missing. Do not write to the pod until they exist.
        if awaits_claims(&pod.pod) {
            return self.queue.hold(pod.uid());
        }
        match fit_error.for_all {
            Some(_) => self.queue.hold(pod.uid()),
            None => match shape_without_capacity(pod, &self.cluster, fit_error) {
                Some(shape) => self.queue.mark_no_capacity(pod.uid(), shape, Timestamp::now()),
                None => self.queue.mark_unschedulable(pod.uid(), Timestamp::now()),
            },
        }
        self.deallocate_pinning_claim(pod, fit_error);
        if self.awaits_victims(pod) {
            return;
        }
        let begun = Instant::now();
        let extent = SearchLimits { from: self.round, timed_out: &|| begun.elapsed() > PREEMPTION_TIMEOUT };
        let has_victims = self.cluster.has_pod_below(pod.priority());
        let budgets = if has_victims { Budgets::new(self.budgets.list()) } else { Budgets::default() };
        let plan = preempt::plan(pod, &self.cluster, fit_error, &budgets, &extent);
        // Preemption cannot fix a reason that applies to all nodes.
        let looked_at_nodes = fit_error.for_all.is_none();
        let (message, plan) = match plan {
            Ok(plan) => (fit_error.message(None), Some(plan)),
            Err(why) => (fit_error.message(Some(&why).filter(|_| looked_at_nodes).map(String::as_str)), None),
        };
        match &plan {
            Some(plan) => self.nominate(pod, &plan.node),
            None => drop(self.cluster.clear_nomination(pod.uid())),
        }
        self.writer.report_unschedulable(pod.clone(), message, plan);
    }

    /// Nominates the pod for the node and clears lower-priority nominations there.
    fn nominate(&mut self, pod: &Arc<PodInfo>, node: &str) {
        let others = self.cluster.nominated_on(node, pod.uid());
        let lesser: Vec<_> = others.filter(|other| other.priority() < pod.priority()).cloned().collect();
        if !lesser.is_empty() {
            // The displaced pods must find other nodes, and they may have reserved more than this pod needs.
            self.queue.requeue_for(&Trigger::PodRemoved, Timestamp::now(), |other| other.uid() != pod.uid());
        }
        for other in lesser {
            self.cluster.clear_nomination(other.uid());
            self.writer.clear_nomination(other);
        }
        self.cluster.nominate(pod.clone(), node);
    }

    /// Whether victims are still terminating on the pod's nominated node.
    fn awaits_victims(&self, pod: &PodInfo) -> bool {
        let nominated = self.cluster.nomination(pod.uid());
        let node = nominated.and_then(|name| self.cluster.node(name));
        node.is_some_and(|node| {
            node.pods.iter().any(|other| other.is_terminating() && other.priority() < pod.priority())
        })
    }

    fn finished(&mut self, outcome: WriteOutcome) {
        match outcome {
            WriteOutcome::NotBound { uid, key } => self.not_bound(&uid, &key),
            // No deletion will requeue the preemptor.
            WriteOutcome::EvictionFailed => self.capacity_freed(None),
            WriteOutcome::VolumesWritten { uid, written } => self.volumes_written(&uid, written),
        }
    }

    fn not_bound(&mut self, uid: &str, key: &ObjectKey) {
        let current = self.pods.get_key(key).filter(|pod| pod.uid().as_deref() == Some(uid));
        let bound = current.as_ref().is_some_and(|pod| pod.spec.as_ref().is_some_and(|spec| spec.node_name.is_some()));
        if bound {
            return;
        }
        if self.cluster.is_placed(uid) {
            let counted_on = self.cluster.placed_node(uid);
            self.cluster.forget(uid);
            self.capacity_freed(counted_on);
        }
        self.revert_devices(uid);
        match current.filter(|pod| pod.metadata.deletion_timestamp.is_none()) {
            Some(pod) => {
                self.queue.put(Arc::new(PodInfo::new(pod)));
                self.queue.retry(uid, Timestamp::now());
            }
            None => self.queue.remove(uid),
        }
    }
}

/// Whether a node changed in what filters look at; heartbeats do not count.
fn differs(old: &Node, new: &Node) -> bool {
    let [before, after] = [old, new].map(|node| node.status.as_ref().and_then(|status| status.allocatable.as_ref()));
    old.spec != new.spec || old.metadata.labels != new.metadata.labels || before != after
}

/// Whether the node has the not-ready taint, as every new node does.
fn is_not_ready(node: &Node) -> bool {
    let mut taints = node.spec.iter().flat_map(|spec| spec.taints.iter().flatten());
    taints.any(|taint| taint.key == "node.kubernetes.io/not-ready")
}

fn is_new(node: &Node, now: Timestamp) -> bool {
    node.metadata.creation_timestamp.as_ref().is_none_or(|made| now.duration_since(made.0) < NEW_NODE_AGE)
}

/// The scheduler against the fake API server, with the test acting as binder and provisioner.
#[cfg(test)]
mod tests {
    use super::*;
    use client::testing::FakeApi;
    use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
    use k8s_openapi::api::storage::v1::StorageClass;
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
    use k8s_openapi::serde::{Serialize, de::DeserializeOwned};
    use objects::volumes::{SELECTED_NODE, annotation};
    use serde_json::{Value, json};

    pub(super) fn put<K>(fake: &FakeApi, object: Value)
    where
        K: kube::Resource<DynamicType = ()> + Serialize + DeserializeOwned,
    {
        fake.put(&serde_json::from_value::<K>(object).unwrap()).unwrap();
    }

    pub(super) fn pod(name: &str, volumes: Value) -> Value {
        json!({"metadata": {"name": name, "namespace": "ns", "uid": name},
           "spec": {"containers": [{"name": "c"}], "volumes": volumes}})
    }

    pub(super) fn node_of(fake: &FakeApi, pod: &str) -> Option<String> {
        fake.get::<CachedPod>("ns", pod)?.spec?.node_name
    }

    #[tokio::test]
    async fn pod_waiting_for_volume_does_not_block_others() {
        let (fake, stop) = (FakeApi::new(), CancellationToken::new());
        let running = run(fake.client(), Informers::new(fake.client()), Config::default(), stop.clone());
        let running = tokio::spawn(running);
        put::<Node>(
            &fake,
            json!({"metadata": {"name": "n1"}, "status": {"allocatable": {"cpu": "2", "memory": "4Gi", "pods": "9"}}}),
        );
        let class =
            json!({"metadata": {"name": "local"}, "provisioner": "p", "volumeBindingMode": "WaitForFirstConsumer"});
        put::<StorageClass>(&fake, class);
        let mut claim = json!({"metadata": {"name": "data", "namespace": "ns", "uid": "c1"},
                           "spec": {"storageClassName": "local", "accessModes": ["ReadWriteOnce"],
                                    "resources": {"requests": {"storage": "1Gi"}}}});
        put::<PersistentVolumeClaim>(&fake, claim.clone());
        put::<CachedPod>(&fake, pod("web", json!([{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}])));
        let selected = |f: &FakeApi| {
            let claim = f.get::<PersistentVolumeClaim>("ns", "data")?;
            annotation(&claim.metadata, SELECTED_NODE).map(str::to_owned)
        };
        assert_eq!(fake.wait_for(selected).await.expect("a node for the claim"), "n1");

        put::<CachedPod>(&fake, pod("other", json!([])));
        assert_eq!(fake.wait_for(|f| node_of(f, "other")).await.expect("a node for the other pod"), "n1");
        assert_eq!(node_of(&fake, "web"), None, "its volume is not there yet");

        // A provisioner removes the selected node if it cannot provision there.
        put::<PersistentVolumeClaim>(&fake, claim.clone());
        let broken = |f: &FakeApi| {
            let conditions = f.get::<CachedPod>("ns", "web")?.status?.conditions?;
            conditions.into_iter().find(|condition| condition.reason.as_deref() == Some("SchedulerError"))
        };
        let told = fake.wait_for(broken).await.expect("the pod says why it has no node").message.unwrap();
        assert!(told.ends_with("provisioning failed for PVC \"data\""), "{told}");

        let owner = json!({"namespace": "ns", "name": "data", "uid": "c1"});
        put::<PersistentVolume>(&fake, json!({"metadata": {"name": "v"}, "spec": {"claimRef": owner}}));
        claim["metadata"]["annotations"] = json!({SELECTED_NODE: "n1", "pv.kubernetes.io/bind-completed": "yes"});
        claim["spec"]["volumeName"] = "v".into();
        claim["status"] = json!({"phase": "Bound"});
        put::<PersistentVolumeClaim>(&fake, claim);
        assert_eq!(fake.wait_for(|f| node_of(f, "web")).await.expect("a node for the pod"), "n1");
        stop.cancel();
        running.await.unwrap();
    }

    #[tokio::test]
    async fn gang_is_scheduled_all_or_nothing() {
        const MEMBERS: [&str; 3] = ["a", "b", "c"];
        let (fake, stop) = (FakeApi::new(), CancellationToken::new());
        let running = run(fake.client(), Informers::new(fake.client()), Config::default(), stop.clone());
        let running = tokio::spawn(running);
        let node = |name: &str| {
            let room = json!({"cpu": "2", "memory": "4Gi", "pods": "2"});
            json!({"metadata": {"name": name}, "status": {"allocatable": room}})
        };
        put::<Node>(&fake, node("n1"));
        let spec = json!({"schedulingPolicy": {"gang": {"minCount": 3}}});
        put::<PodGroup>(&fake, json!({"metadata": {"name": "train", "namespace": "ns"}, "spec": spec}));
        for name in MEMBERS {
            let mut member = pod(name, json!([]));
            member["spec"]["schedulingGroup"] = json!({"podGroupName": "train"});
            put::<CachedPod>(&fake, member);
        }
        let said = |fake: &FakeApi, status: &str| -> Option<Condition> {
            let conditions = fake.get::<PodGroup>("ns", "train")?.status?.conditions?;
            conditions.into_iter().find(|condition| condition.status == status)
        };
        let lacks = "only 2 of the 3 pods that PodGroup \"train\" needs fit";
        let told = |f: &FakeApi| said(f, "False").filter(|condition| condition.message.starts_with(lacks));
        fake.wait_for(told).await.expect("the group is told that it does not fit");
        assert!(MEMBERS.iter().all(|name| node_of(&fake, name).is_none()));

        put::<Node>(&fake, node("n2"));
        let all = |f: &FakeApi| MEMBERS.iter().map(|name| node_of(f, name)).collect::<Option<Vec<_>>>();
        fake.wait_for(all).await.expect("nodes for all");
        fake.wait_for(|f| said(f, "True")).await.expect("the group is told so");
        stop.cancel();
        running.await.unwrap();
    }

    #[tokio::test]
    async fn higher_priority_pods_do_not_wait_for_gang() {
        let fake = FakeApi::new();
        let room = json!({"cpu": "2", "memory": "4Gi", "pods": "3"});
        put::<Node>(&fake, json!({"metadata": {"name": "n1"}, "status": {"allocatable": room}}));
        let spec = json!({"schedulingPolicy": {"gang": {"minCount": 3}}});
        put::<PodGroup>(&fake, json!({"metadata": {"name": "train", "namespace": "ns"}, "spec": spec}));
        for name in ["a", "b", "c"] {
            let mut member = pod(name, json!([]));
            member["spec"]["schedulingGroup"] = json!({"podGroupName": "train"});
            put::<CachedPod>(&fake, member);
        }
        let informers = Informers::new(fake.client());
        let (mut scheduler, outcomes) = Scheduler::new(fake.client(), &informers, Config::default());
        let mut sources = EventSources::synced(&informers, outcomes).await;
        scheduler.catch_up(&mut sources);
        let member = scheduler.queue.pop().expect("the first of the group");
        let mut urgent = pod("urgent", json!([]));
        urgent["spec"]["priority"] = 9.into();
        put::<CachedPod>(&fake, urgent);
        assert!(scheduler.pods.until("ns", "urgent", |_| true).await);
        scheduler.schedule_one(&member, &mut sources).await;
        assert!(scheduler.cluster.is_placed("urgent"));
        assert!(["a", "b", "c"].iter().all(|name| !scheduler.cluster.is_placed(name)), "there is room for two of them");
    }

    #[test]
    fn flapping_node_does_not_skip_backoff() {
        let now = Timestamp::now();
        let made = |seconds: i64| -> Node {
            let time = (now - SignedDuration::from_secs(seconds)).to_string();
            serde_json::from_value(json!({"metadata": {"creationTimestamp": time}})).unwrap()
        };
        assert!(is_new(&made(60), now) && !is_new(&made(3600), now));
    }

    #[tokio::test]
    async fn schedules_as_soon_as_new_node_is_ready() {
        let fake = FakeApi::new();
        let mut node = json!({"metadata": {"name": "n1"}, "spec": {},
        "status": {"allocatable": {"cpu": "2", "memory": "4Gi", "pods": "3"}}});
        node["spec"]["taints"] = json!([{"key": "node.kubernetes.io/not-ready", "effect": "NoSchedule"}]);
        put::<Node>(&fake, node.clone());
        put::<CachedPod>(&fake, pod("web", json!([])));
        let informers = Informers::new(fake.client());
        let (mut scheduler, outcomes) = Scheduler::new(fake.client(), &informers, Config::default());
        let mut sources = EventSources::synced(&informers, outcomes).await;
        scheduler.catch_up(&mut sources);
        let early = scheduler.queue.pop().expect("its turn");
        scheduler.schedule_one(&early, &mut sources).await;
        assert!(!scheduler.cluster.is_placed("web"));
        node["spec"] = json!({});
        put::<Node>(&fake, node);
        assert!(informers.of::<Node>().until("", "n1", |node| !is_not_ready(node)).await);
        scheduler.catch_up(&mut sources);
        assert!(scheduler.queue.pop().is_some(), "it does not back off");
    }

    #[tokio::test]
    async fn a_gang_counts_pods_that_others_have_placed() {
        let fake = FakeApi::new();
        let room = json!({"cpu": "2", "memory": "4Gi", "pods": "3"});
        put::<Node>(&fake, json!({"metadata": {"name": "n1"}, "status": {"allocatable": room}}));
        let spec = json!({"schedulingPolicy": {"gang": {"minCount": 2}}});
        put::<PodGroup>(&fake, json!({"metadata": {"name": "train", "namespace": "ns"}, "spec": spec}));
        let member = |name: &str| {
            let mut member = pod(name, json!([]));
            member["spec"]["schedulingGroup"] = json!({"podGroupName": "train"});
            member
        };
        put::<CachedPod>(&fake, member("a"));
        let informers = Informers::new(fake.client());
        let (mut scheduler, outcomes) = Scheduler::new(fake.client(), &informers, Config::default());
        let mut sources = EventSources::synced(&informers, outcomes).await;
        scheduler.catch_up(&mut sources);
        let first = scheduler.queue.pop().expect("the first of the group");
        scheduler.schedule_one(&first, &mut sources).await;
        assert!(scheduler.queue.pop().is_none(), "it waits for another");
        let mut placed = member("b");
        placed["spec"]["nodeName"] = "n1".into();
        put::<CachedPod>(&fake, placed);
        assert!(scheduler.pods.until("ns", "b", |_| true).await);
        scheduler.catch_up(&mut sources);
        let again = scheduler.queue.pop().expect("its turn has come");
        scheduler.schedule_one(&again, &mut sources).await;
        assert!(scheduler.cluster.is_placed("a"));
    }

    #[tokio::test]
    async fn pod_with_affinity_is_retried_when_its_peer_is_bound() {
        let fake = FakeApi::new();
        let metadata = json!({"name": "n1", "labels": {"zone": "a"}});
        put::<Node>(&fake, json!({"metadata": metadata, "status": {"allocatable": {"pods": "9"}}}));
        let mut follower = pod("follower", json!([]));
        let term = json!({"topologyKey": "zone", "labelSelector": {"matchLabels": {"app": "db"}}});
        follower["spec"]["affinity"] =
            json!({"podAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}});
        put::<CachedPod>(&fake, follower);
        let mut peer = pod("peer", json!([]));
        peer["metadata"]["labels"] = json!({"app": "db"});
        peer["spec"]["schedulerName"] = "other".into();
        put::<CachedPod>(&fake, peer.clone());
        let informers = Informers::new(fake.client());
        let (mut scheduler, outcomes) = Scheduler::new(fake.client(), &informers, Config::default());
        let mut sources = EventSources::synced(&informers, outcomes).await;
        scheduler.catch_up(&mut sources);
        let follower = scheduler.queue.pop().expect("its turn");
        scheduler.schedule_one(&follower, &mut sources).await;
        assert_eq!(scheduler.queue.pending().unschedulable, 1);
        peer["spec"]["nodeName"] = "n1".into();
        put::<CachedPod>(&fake, peer);
        let is_bound = |pod: &CachedPod| pod.spec.as_ref().is_some_and(|spec| spec.node_name.is_some());
        assert!(scheduler.pods.until("ns", "peer", is_bound).await);
        scheduler.catch_up(&mut sources);
        assert_eq!(scheduler.queue.pending().unschedulable, 0);
    }

    #[tokio::test]
    async fn resized_pod_frees_capacity() {
        let (fake, stop) = (FakeApi::new(), CancellationToken::new());
        let running = tokio::spawn(run(fake.client(), Informers::new(fake.client()), Config::default(), stop.clone()));
        let room = json!({"cpu": "2", "memory": "4Gi", "pods": "9"});
        put::<Node>(&fake, json!({"metadata": {"name": "n1"}, "status": {"allocatable": room}}));
        let asking = |name: &str, cpu: &str| {
            let mut pod = pod(name, json!([]));
            pod["spec"]["containers"][0]["resources"] = json!({"requests": {"cpu": cpu}});
            pod
        };
        let mut large = asking("large", "2");
        large["spec"]["nodeName"] = "n1".into();
        put::<CachedPod>(&fake, large.clone());
        put::<CachedPod>(&fake, asking("small", "1"));
        fake.wait_for(|f| f.get::<CachedPod>("ns", "small")?.status?.conditions)
            .await
            .expect("it is told that it does not fit");
        large["spec"]["containers"][0]["resources"] = json!({"requests": {"cpu": "1"}});
        put::<CachedPod>(&fake, large);
        assert_eq!(fake.wait_for(|f| node_of(f, "small")).await.expect("a node"), "n1");
        stop.cancel();
        running.await.unwrap();
    }
}
