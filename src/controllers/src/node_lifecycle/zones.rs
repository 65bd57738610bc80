//! Rate-limits `NoExecute` taints per zone. A few failed nodes are drained one by one. A zone-wide failure suggests a
//! network partition, and a cluster-wide failure a control plane problem, in which case nothing is evicted. No I/O: the
//! time is a parameter.

use std::collections::HashMap;
#[cfg(test)]
use std::sync::Arc;
use std::time::Duration;

use client::{Index, Informer};
use k8s_openapi::api::core::v1::Node;
use objects::nodes::is_ready;
use tokio::time::Instant;

const INTERVAL: Duration = Duration::from_secs(10);
/// The interval between evictions in a large zone where most nodes are unhealthy.
const SLOW_INTERVAL: Duration = Duration::from_secs(100);
const LARGE_ZONE_NODES: usize = 50;

/// Region and zone.
type Zone = (String, String);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct ZoneCounts {
    ready: usize,
    not_ready: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ZoneState {
    Normal,
    Partial,
    Full,
}

impl ZoneCounts {
    fn state(self) -> ZoneState {
        if self.ready == 0 && self.not_ready > 0 {
            ZoneState::Full
        } else if self.not_ready > 2 && self.not_ready * 100 >= (self.ready + self.not_ready) * 55 {
            ZoneState::Partial
        } else {
            ZoneState::Normal
        }
    }

    fn interval(self) -> Option<Duration> {
        match self.state() {
            ZoneState::Normal | ZoneState::Full => Some(INTERVAL),
            ZoneState::Partial => (self.ready + self.not_ready > LARGE_ZONE_NODES).then_some(SLOW_INTERVAL),
        }
    }
}

fn label(node: &Node, name: &str) -> String {
    node.metadata.labels.as_ref().and_then(|labels| labels.get(name)).cloned().unwrap_or_default()
}

fn zone_of(node: &Node) -> Zone {
    (label(node, "topology.kubernetes.io/region"), label(node, "topology.kubernetes.io/zone"))
}

fn is_excluded(node: &Node) -> bool {
    node.metadata.labels.as_ref().is_some_and(|labels| labels.contains_key("node.kubernetes.io/exclude-disruption"))
}

/// The index value of all ready nodes.
const ANY_READY: &str = "ready";
/// The index value of all other nodes.
const ANY_NOT_READY: &str = "not ready";

fn index_value((region, zone): &Zone, is_ready: bool) -> String {
    format!("{region}/{zone}/{is_ready}")
}

/// The nodes that are not excluded, by zone and readiness.
const BY_HEALTH: Index<Node> = Index {
    name: "zone health",
    values: |node| match (is_excluded(node), is_ready(node)) {
        (true, _) => Vec::new(),
        (false, true) => vec![index_value(&zone_of(node), true), ANY_READY.to_owned()],
        (false, false) => vec![index_value(&zone_of(node), false), ANY_NOT_READY.to_owned()],
    },
};

/// The counts that decide about `node`. The other zones matter only because they show whether the cluster is down, so
/// they are counted as one.
pub(super) fn count_for(nodes: &Informer<Node>, node: &Node) -> HashMap<Zone, ZoneCounts> {
    let all_ready = nodes.count_by_index(&BY_HEALTH, ANY_READY);
    if all_ready == 0 {
        let not_ready = nodes.count_by_index(&BY_HEALTH, ANY_NOT_READY);
        return HashMap::from([(zone_of(node), ZoneCounts { ready: 0, not_ready })]);
    }
    let zone = zone_of(node);
    let [ready, not_ready] = [true, false].map(|ready| nodes.count_by_index(&BY_HEALTH, &index_value(&zone, ready)));
    let others = ZoneCounts { ready: all_ready.saturating_sub(ready), not_ready: 0 };
    // `*` is not a valid label value.
    HashMap::from([(zone, ZoneCounts { ready, not_ready }), (("*".to_owned(), "*".to_owned()), others)])
}

/// The scan that [`count_for`] replaces.
#[cfg(test)]
fn count(nodes: &[Arc<Node>]) -> HashMap<Zone, ZoneCounts> {
    let mut counts: HashMap<Zone, ZoneCounts> = HashMap::new();
    for node in nodes {
        let count = counts.entry(zone_of(node)).or_default();
        match (is_excluded(node), is_ready(node)) {
            (true, _) => {}
            (false, true) => count.ready += 1,
            (false, false) => count.not_ready += 1,
        }
    }
    counts
}

/// Whether a node may be tainted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Admission {
    Now,
    In(Duration),
    /// The node may not be tainted until the state of other nodes changes.
    Held,
}

#[derive(Debug, Default)]
pub(super) struct ZoneRateLimiter {
    last: HashMap<Zone, Instant>,
    /// How long no node is tainted after a cluster-wide outage, so that the remaining nodes can reconnect.
    recovery_period: Duration,
    is_in_outage: bool,
    outage_ended: Option<Instant>,
}

impl ZoneRateLimiter {
    pub(super) fn new(recovery_period: Duration) -> Self {
        Self { recovery_period, ..Self::default() }
    }

    /// Whether no node was ready at the last call of [`Self::observe`].
    pub(super) fn is_in_outage(&self) -> bool {
        self.is_in_outage
    }

    /// Records the start or the end of a cluster-wide outage.
    pub(super) fn observe(&mut self, counts: &HashMap<Zone, ZoneCounts>, now: Instant) {
        let is_in_outage = counts.values().all(|count| count.state() == ZoneState::Full);
        if std::mem::replace(&mut self.is_in_outage, is_in_outage) && !is_in_outage {
            self.outage_ended = Some(now);
        }
    }

    /// Nodes that are already `tainted` stay tainted, unless the whole cluster is down.
    pub(super) fn admit(
        &mut self,
        counts: &HashMap<Zone, ZoneCounts>,
        node: &Node,
        tainted: bool,
        now: Instant,
    ) -> Admission {
        self.observe(counts, now);
        if self.is_in_outage {
            return Admission::Held;
        }
        if tainted {
            return Admission::Now;
        }
        let zone = zone_of(node);
        let Some(interval) = counts.get(&zone).copied().unwrap_or_default().interval() else { return Admission::Held };
        let after_last = self.last.get(&zone).map(|last| *last + interval);
        let after_outage = self.outage_ended.map(|ended| ended + self.recovery_period);
        let wait = after_last.max(after_outage).map_or(Duration::ZERO, |at| at.saturating_duration_since(now));
        if wait.is_zero() {
            self.last.insert(zone, now);
            return Admission::Now;
        }
        Admission::In(wait)
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::{NodeCondition, NodeStatus};

    use super::*;

    fn nodes(zone: &str, ready: usize, not_ready: usize) -> Vec<Arc<Node>> {
        let node = |ready: bool| {
            let mut node = Node::default();
            node.metadata.labels = Some([("topology.kubernetes.io/zone".to_owned(), zone.to_owned())].into());
            let status = if ready { "True" } else { "Unknown" };
            let condition = NodeCondition { type_: "Ready".into(), status: status.into(), ..NodeCondition::default() };
            node.status = Some(NodeStatus { conditions: Some(vec![condition]), ..NodeStatus::default() });
            Arc::new(node)
        };
        (0..ready).map(|_| node(true)).chain((0..not_ready).map(|_| node(false))).collect()
    }

    #[test]
    fn evictions_come_one_at_a_time() {
        let (mut zones, all, now) = (ZoneRateLimiter::default(), nodes("a", 5, 2), Instant::now());
        let (counts, down) = (count(&all), &all[6]);
        assert_eq!(zones.admit(&counts, down, false, now), Admission::Now);
        assert_eq!(
            zones.admit(&counts, down, false, now + Duration::from_secs(4)),
            Admission::In(Duration::from_secs(6))
        );
        assert_eq!(zones.admit(&counts, down, true, now), Admission::Now);
        assert_eq!(zones.admit(&counts, down, false, now + INTERVAL), Admission::Now);
    }

    #[test]
    fn a_cluster_that_is_down_as_a_whole_evicts_nothing() {
        let (mut zones, now) = (ZoneRateLimiter::default(), Instant::now());
        let lone = nodes("a", 0, 1);
        assert_eq!(zones.admit(&count(&lone), &lone[0], true, now), Admission::Held);
        let mut two = nodes("a", 0, 3);
        two.extend(nodes("b", 1, 0));
        assert_eq!(zones.admit(&count(&two), &two[0], false, now), Admission::Now);
    }

    #[test]
    fn a_zone_that_is_mostly_down_evicts_slowly_if_large_and_else_not_at_all() {
        let (mut zones, now) = (ZoneRateLimiter::default(), Instant::now());
        let small = nodes("a", 2, 3);
        assert_eq!(zones.admit(&count(&small), &small[4], false, now), Admission::Held);
        let large = nodes("a", 20, 40);
        assert_eq!(zones.admit(&count(&large), &large[50], false, now), Admission::Now);
        assert_eq!(zones.admit(&count(&large), &large[51], false, now), Admission::In(SLOW_INTERVAL));
    }

    #[tokio::test]
    async fn indexed_counts_decide_like_a_scan() {
        for (ready, not_ready, elsewhere) in [(0, 3, 0), (0, 3, 1), (1, 3, 0), (5, 2, 2), (20, 40, 0)] {
            let fake = client::testing::FakeApi::new();
            for (number, node) in nodes("a", ready, not_ready).iter().chain(&nodes("b", elsewhere, 1)).enumerate() {
                let mut node = Node::clone(node);
                node.metadata.name = Some(format!("n{number}"));
                fake.put(&node).unwrap();
            }
            let informers = client::Informers::new(fake.client());
            let informer = informers.of::<Node>();
            informer.synced().await;
            let (all, now) = (informer.list(), Instant::now());
            for node in &all {
                let decide = |counts: HashMap<Zone, ZoneCounts>| {
                    let mut zones = ZoneRateLimiter::default();
                    [false, false, true].map(|tainted| zones.admit(&counts, node, tainted, now))
                };
                assert_eq!(decide(count_for(&informer, node)), decide(count(&all)));
            }
        }
    }
}
