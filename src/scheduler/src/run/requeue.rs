//! Requeues unschedulable pods when other pods change. There is no periodic retry, so every change that can make a pod
//! fit must requeue it, including the changes that cause no informer event.

use super::Scheduler;
use crate::node_table::NodeId;
use crate::pod_shape::may_fit;
use crate::queue::Trigger;
use crate::state::{Cluster, PodInfo};
use jiff::Timestamp;

/// The triggers for a new version of a bound pod. It is compared with the cached pod, which may be an assumed one.
pub(super) fn bound_pod_triggers(
    cluster: &Cluster,
    pod: &PodInfo,
    node: &str,
    was_bound: bool,
) -> [Option<Trigger>; 3] {
    let known = cluster.placed_pod(pod.uid());
    let has_moved = reserved_node(cluster, pod).is_some_and(|reserved| reserved != node);
    let has_shrunk = known.is_some_and(|known| pod.requests.has_shrunk_from(&known.requests));
    // Topology spread does not count terminating pods.
    let matches_differently =
        known.is_some_and(|known| known.labels() != pod.labels() || known.is_terminating() != pod.is_terminating());
    [
        (has_moved || has_shrunk).then_some(Trigger::PodRemoved),
        matches_differently.then_some(Trigger::Labels),
        (!was_bound).then_some(Trigger::PodBound),
    ]
}

/// The node on which the pod is bound, assumed or nominated.
fn reserved_node<'a>(cluster: &'a Cluster, pod: &PodInfo) -> Option<&'a str> {
    cluster.node_name_of(pod).or_else(|| cluster.nomination(pod.uid()))
}

impl Scheduler {
    /// Requeues the pods that may fit after a pod left its node or lost its nomination. `node` is the node that the pod
    /// was counted on. The cluster state must show the change already.
    pub(super) fn capacity_freed(&mut self, node: Option<NodeId>) {
        self.queue.requeue_for(&Trigger::PodRemoved, Timestamp::now(), |_| true);
        self.requeue_shapes_that_fit(node);
    }

    /// Requeues the first pod of each shape that may fit on the node.
    pub(super) fn requeue_shapes_that_fit(&mut self, node: Option<NodeId>) {
        let cluster = &self.cluster;
        if let Some(node) = node.and_then(|id| cluster.node_at(id)) {
            self.queue.requeue_shapes(Timestamp::now(), |pod| may_fit(pod, node, cluster));
        }
    }

    /// Requeues other pods if this pod no longer reserves the node that it was nominated to.
    pub(super) fn requeue_if_nomination_moved(&mut self, pod: &PodInfo, nominated: Option<&str>) {
        if nominated.is_some() && nominated != reserved_node(&self.cluster, pod) {
            self.queue.requeue_for(&Trigger::PodRemoved, Timestamp::now(), |other| other.uid() != pod.uid());
        }
    }
}

/// These tests pass events to the scheduler directly, so the fake API server has no objects.
#[cfg(test)]
mod tests {
    use super::*;
    use crate::Config;
    use crate::cycle::tests::{node, pod};
    use crate::run::EventSources;
    use crate::work_count;
    use client::testing::FakeApi;
    use client::{Change, Informers, ObjectKey};
    use k8s_openapi::api::core::v1::Namespace;
    use objects::pods::CachedPod;
    use serde_json::{Value, json};
    use std::sync::Arc;

    const HOST: &str = "kubernetes.io/hostname";

    struct Fixture {
        scheduler: Scheduler,
        sources: EventSources,
        _informers: Informers,
        _fake: FakeApi,
    }

    impl Fixture {
        /// Each node has 2 CPUs.
        async fn new(nodes: &[&str]) -> Box<Self> {
            let fake = FakeApi::new();
            let informers = Informers::new(fake.client());
            let (mut scheduler, outcomes) = Scheduler::new(fake.client(), &informers, Config::default());
            let sources = EventSources::synced(&informers, outcomes).await;
            for name in nodes {
                scheduler.node_changed(Change::Added(node(name, &json!({}))));
            }
            Box::new(Self { scheduler, sources, _informers: informers, _fake: fake })
        }

        /// Adds a pod and, if it is pending, runs its scheduling cycle.
        async fn add(&mut self, name: &str, more: &Value) -> Arc<CachedPod> {
            let added = pod(name, more).pod;
            self.scheduler.pod_changed(&Change::Added(added.clone()));
            if let Some(next) = self.scheduler.queue.pop() {
                self.scheduler.schedule_one(&next, &mut self.sources).await;
            }
            added
        }

        fn update(&mut self, old: Arc<CachedPod>, change: impl FnOnce(&mut CachedPod)) {
            let mut new = CachedPod::clone(&old);
            change(&mut new);
            self.scheduler.pod_changed(&Change::Modified { old, new: Arc::new(new) });
        }

        /// Ends all back-offs and runs scheduling cycles until no pod is active. Returns the number of cycles.
        async fn settle(&mut self) -> usize {
            self.scheduler.queue.wake(Timestamp::now() + jiff::SignedDuration::from_secs(3600));
            let mut cycles = 0;
            while let Some(next) = self.scheduler.queue.pop() {
                self.scheduler.schedule_one(&next, &mut self.sources).await;
                cycles += 1;
            }
            cycles
        }

        fn is_placed(&self, name: &str) -> bool {
            self.scheduler.cluster.is_placed(name)
        }

        fn unschedulable(&self) -> usize {
            self.scheduler.queue.pending().unschedulable
        }
    }

    fn requesting(cpu: &str, priority: i32, node: Option<&str>) -> Value {
        let containers = json!([{"name": "c", "resources": {"requests": {"cpu": cpu}}}]);
        json!({"spec": {"containers": containers, "priority": priority, "nodeName": node}})
    }

    fn anti_affinity(term: Value) -> Value {
        json!({"spec": {"affinity": {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}}}})
    }

    #[tokio::test]
    async fn work_for_freed_capacity_does_not_grow_with_pending_pods() {
        for pending in [6, 60] {
            let mut fixture = Fixture::new(&["a1"]).await;
            let bound = fixture.add("bound", &requesting("2", 0, Some("a1"))).await;
            for number in 0..pending {
                fixture.add(&format!("large-{number}"), &requesting("3", 0, None)).await;
                let mut small = requesting("1", 0, None);
                small["metadata"] = json!({"labels": {"index": number.to_string()}});
                fixture.add(&format!("small-{number}"), &small).await;
            }
            let work = work_count::measure(|| fixture.scheduler.pod_changed(&Change::Deleted(bound)));
            assert_eq!(work, 4, "one pod and one node for each shape");
            assert_eq!(fixture.settle().await, 3, "two small pods fit, and the third does not");
            fixture.scheduler.node_changed(Change::Added(node("a2", &json!({}))));
            assert_eq!(fixture.settle().await, 4, "a changed node also retries one large pod");
            assert!((0..4).all(|number| fixture.is_placed(&format!("small-{number}"))));
            assert_eq!(fixture.unschedulable(), 2 * pending - 4);
        }
    }

    #[tokio::test]
    async fn pod_that_fails_another_filter_does_not_block_its_shape() {
        let mut fixture = Fixture::new(&["a1"]).await;
        let bound = fixture.add("bound", &requesting("2", 0, Some("a1"))).await;
        let mut first = requesting("1", 0, None);
        let terms = json!([{"topologyKey": HOST, "labelSelector": {"matchLabels": {"app": "absent"}}}]);
        first["spec"]["affinity"] = json!({"podAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": terms}});
        fixture.add("first", &first).await;
        fixture.add("second", &requesting("1", 0, None)).await;
        fixture.scheduler.pod_changed(&Change::Deleted(bound));
        assert_eq!(fixture.unschedulable(), 1);
        fixture.settle().await;
        assert!(!fixture.is_placed("first") && fixture.is_placed("second"));
    }

    #[tokio::test]
    async fn freed_capacity_requeues_a_pod_that_must_also_preempt() {
        let mut fixture = Fixture::new(&["a1"]).await;
        fixture.add("low", &requesting("1", 0, Some("a1"))).await;
        let high = fixture.add("high", &requesting("1", 9, Some("a1"))).await;
        fixture.add("waiting", &requesting("2", 5, None)).await;
        assert_eq!(fixture.scheduler.cluster.nomination("waiting"), None);
        fixture.scheduler.pod_changed(&Change::Deleted(high));
        fixture.settle().await;
        assert_eq!(fixture.scheduler.cluster.nomination("waiting"), Some("a1"));
    }

    #[tokio::test]
    async fn reverted_gang_member_requeues() {
        let mut fixture = Fixture::new(&["a1"]).await;
        let bound = fixture.add("bound", &requesting("2", 0, Some("a1"))).await;
        fixture.add("waiting", &requesting("2", 0, None)).await;
        let member = fixture.scheduler.assume(&Arc::new(pod("member", &requesting("1", 0, None))), "a1".to_owned());
        fixture.scheduler.pod_changed(&Change::Deleted(bound));
        assert_eq!(fixture.unschedulable(), 1);
        fixture.scheduler.revert_assumed(&[member]);
        assert_eq!(fixture.unschedulable(), 0);
    }

    #[tokio::test]
    async fn late_nomination_of_a_pod_without_capacity_is_cleared() {
        let mut fixture = Fixture::new(&["a1"]).await;
        let large = fixture.add("large", &requesting("3", 0, None)).await;
        fixture.update(large, |pod| pod.status.get_or_insert_default().nominated_node_name = Some("a1".to_owned()));
        assert_eq!(fixture.settle().await, 1);
        assert_eq!(fixture.scheduler.cluster.nomination("large"), None);
    }

    #[tokio::test]
    async fn new_device_class_requeues_a_pod_without_capacity() {
        let mut fixture = Fixture::new(&["a1"]).await;
        let containers = json!([{"name": "c", "resources": {"requests": {"v.com/gpu": "1"}}}]);
        fixture.add("waiting", &json!({"spec": {"containers": containers}})).await;
        assert_eq!(fixture.unschedulable(), 1);
        let class = json!({"metadata": {"name": "gpu"}, "spec": {"extendedResourceName": "v.com/gpu"}});
        let added = Change::Added(Arc::new(serde_json::from_value(class).unwrap()));
        fixture.scheduler.device_changed(crate::run::devices::DeviceChange::Class(added));
        assert_eq!(fixture.unschedulable(), 0);
    }

    #[tokio::test]
    async fn bound_pods_share_terms_and_keep_no_old_version() {
        let mut fixture = Fixture::new(&["a1"]).await;
        let mut replica = anti_affinity(json!({"topologyKey": HOST, "labelSelector": {}}));
        replica["spec"]["nodeName"] = "a1".into();
        let first = fixture.add("first", &replica).await;
        fixture.add("second", &replica).await;
        let old = Arc::downgrade(&first);
        fixture.update(first, |pod| pod.status.get_or_insert_default().phase = Some("Running".to_owned()));
        assert!(old.upgrade().is_none());
        let terms = |uid: &str| fixture.scheduler.cluster.placed_pod(uid).unwrap().terms.clone();
        assert!(Arc::ptr_eq(&terms("first"), &terms("second")));
    }

    #[tokio::test]
    async fn failed_binding_requeues() {
        let mut fixture = Fixture::new(&["a1"]).await;
        let assumed = fixture.add("assumed", &requesting("2", 0, None)).await;
        fixture.add("waiting", &requesting("1", 0, None)).await;
        assert_eq!(fixture.unschedulable(), 1);
        fixture.scheduler.not_bound("assumed", &ObjectKey::of(&*assumed));
        assert_eq!(fixture.unschedulable(), 0);
    }

    #[tokio::test]
    async fn binding_to_another_node_requeues() {
        let mut fixture = Fixture::new(&["a1"]).await;
        let assumed = fixture.add("assumed", &requesting("2", 0, None)).await;
        fixture.add("waiting", &requesting("1", 0, None)).await;
        assert_eq!(fixture.unschedulable(), 1);
        fixture.update(assumed, |pod| pod.spec.as_mut().unwrap().node_name = Some("b1".to_owned()));
        assert_eq!(fixture.unschedulable(), 0);
    }

    #[tokio::test]
    async fn failed_eviction_requeues_the_preemptor() {
        let mut fixture = Fixture::new(&["a1"]).await;
        fixture.add("victim", &requesting("2", 0, Some("a1"))).await;
        fixture.add("urgent", &requesting("1", 9, None)).await;
        assert_eq!(fixture.unschedulable(), 1);
        // The API server does not have the victim, so the eviction fails.
        let outcome = fixture.sources.outcomes.recv().await.unwrap();
        fixture.scheduler.finished(outcome);
        assert_eq!(fixture.unschedulable(), 0);
    }

    #[tokio::test]
    async fn displaced_nominee_is_requeued() {
        let mut fixture = Fixture::new(&["a1"]).await;
        fixture.add("victim", &requesting("2", 0, Some("a1"))).await;
        fixture.add("urgent", &requesting("2", 5, None)).await;
        fixture.add("critical", &requesting("2", 9, None)).await;
        assert_eq!(fixture.scheduler.cluster.nomination("critical"), Some("a1"));
        assert_eq!(fixture.unschedulable(), 1);
    }

    #[tokio::test]
    async fn nominee_that_fits_elsewhere_requeues() {
        let mut fixture = Fixture::new(&["a1"]).await;
        fixture.add("victim", &requesting("1", 0, Some("a1"))).await;
        fixture.add("urgent", &requesting("2", 9, None)).await;
        fixture.add("waiting", &requesting("1", 0, None)).await;
        assert_eq!(fixture.unschedulable(), 2);
        fixture.scheduler.cluster.set_node(node("a2", &json!({})));
        fixture.scheduler.queue.put_back("urgent");
        let urgent = fixture.scheduler.queue.pop().unwrap();
        fixture.scheduler.schedule_one(&urgent, &mut fixture.sources).await;
        assert_eq!((fixture.scheduler.cluster.node_name_of(&urgent), fixture.unschedulable()), (Some("a2"), 0));
    }

    #[tokio::test]
    async fn deleted_node_and_terminating_pod_requeue_for_topology_spread() {
        for deletes_node in [true, false] {
            let mut fixture = Fixture::new(&["a1", "b1"]).await;
            let cordoned = node("b1", &json!({"spec": {"unschedulable": true}}));
            fixture.scheduler.node_changed(Change::Added(cordoned.clone()));
            let bound = fixture.add("bound", &requesting("1", 0, Some("a1"))).await;
            let spread = json!({"maxSkew": 1, "topologyKey": HOST, "whenUnsatisfiable": "DoNotSchedule",
                "labelSelector": {"matchLabels": {"app": "web"}}});
            fixture.add("waiting", &json!({"spec": {"topologySpreadConstraints": [spread]}})).await;
            assert_eq!(fixture.unschedulable(), 1);
            if deletes_node {
                fixture.scheduler.node_changed(Change::Deleted(cordoned));
            } else {
                let time = serde_json::from_value(json!("2020-01-01T00:00:00Z")).unwrap();
                fixture.update(bound, |pod| pod.metadata.deletion_timestamp = Some(time));
            }
            assert_eq!(fixture.unschedulable(), 0);
        }
    }

    #[tokio::test]
    async fn namespace_label_requeues_pods_that_anti_affinity_rejected() {
        let namespace = |team: &str| -> Arc<Namespace> {
            Arc::new(
                serde_json::from_value(json!({"metadata": {"name": "default", "labels": {"team": team}}})).unwrap(),
            )
        };
        let mut fixture = Fixture::new(&["a1"]).await;
        fixture.scheduler.namespace_changed(Change::Added(namespace("x")));
        let term =
            json!({"topologyKey": HOST, "labelSelector": {}, "namespaceSelector": {"matchLabels": {"team": "x"}}});
        fixture.add("repelling", &anti_affinity(term)).await;
        fixture.add("waiting", &json!({})).await;
        assert_eq!(fixture.unschedulable(), 1);
        fixture.scheduler.namespace_changed(Change::Modified { old: namespace("x"), new: namespace("y") });
        assert_eq!(fixture.unschedulable(), 0);
    }

    #[tokio::test]
    async fn label_change_of_an_assumed_pod_requeues() {
        let mut fixture = Fixture::new(&["a1"]).await;
        fixture.add("assumed", &json!({})).await;
        let term = json!({"topologyKey": HOST, "labelSelector": {"matchLabels": {"app": "web"}}});
        fixture.add("waiting", &anti_affinity(term)).await;
        let relabelled = fixture.add("assumed", &json!({"metadata": {"labels": {"app": "db"}}})).await;
        assert_eq!(fixture.unschedulable(), 1);
        fixture.update(relabelled, |pod| pod.spec.as_mut().unwrap().node_name = Some("a1".to_owned()));
        assert_eq!(fixture.unschedulable(), 0);
    }

    #[tokio::test]
    async fn member_bound_by_another_scheduler_requeues_its_gang() {
        let mut fixture = Fixture::new(&["a1"]).await;
        let mut member = json!({"spec": {"schedulingGroup": {"podGroupName": "train"}}});
        fixture.add("waiting", &member).await;
        fixture.scheduler.queue.mark_unschedulable("waiting", Timestamp::now());
        member["spec"]["nodeName"] = "a1".into();
        fixture.scheduler.pod_changed(&Change::Added(pod("bound", &member).pod));
        assert_eq!(fixture.unschedulable(), 0);
    }
}
