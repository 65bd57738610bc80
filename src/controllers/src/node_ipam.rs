//! The node IPAM controller: allocates a pod CIDR to every node. Allocations are read from the Nodes each time, so
//! there is no state to restore or release; only assignments that the informer has not seen yet are kept here. In a
//! dual-stack cluster each node gets one CIDR per family, including existing nodes.

mod cidr_set;

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use client::retry::is_not_found;
use client::{Change, EventRecorder, EventType, Informer, ObjectKey};
use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;
use kube::api::{Patch, PatchParams};
use serde_json::json;

use self::cidr_set::CidrSet;
use crate::context::{Context, synced};
use crate::error::ReconcileError;
use crate::queue::Queue;
use crate::runner::{Next, Reconcile};

/// The default prefix length of a node's pod CIDR.
pub(crate) fn default_mask(cluster: IpNet) -> u8 {
    if matches!(cluster, IpNet::V4(_)) { 24 } else { 64 }
}

struct Controller {
    context: Context,
    nodes: Informer<Node>,
    allocators: Allocators,
    events: EventRecorder,
}

/// One per IP family, primary first.
type Allocators = Arc<Mutex<Vec<CidrAllocator>>>;

/// One family's state that the Nodes do not show.
struct CidrAllocator {
    pool: CidrSet,
    /// Assignments that the informer does not show yet, by node name.
    pending: HashMap<String, PendingAssignment>,
    /// Nodes for which no CIDR was free. They are retried when a node is deleted.
    waiting: HashSet<ObjectKey>,
    /// Where the next search begins: ranges are reused as late as possible.
    cursor: u128,
}

struct PendingAssignment {
    uid: String,
    range: IpNet,
    /// The write succeeded, but the informer has not seen it yet.
    written: bool,
}

/// The result of allocating a CIDR of one family.
#[derive(Debug, PartialEq, Eq)]
enum Allocation {
    Write(IpNet),
    Written,
    Exhausted,
}

struct DesiredCidrs {
    /// In family order, including the node's existing CIDRs.
    ranges: Vec<String>,
    is_new: bool,
    exhausted: bool,
}

pub(crate) fn start(context: &Context) {
    let nodes = context.informers.of::<Node>();
    let queue = context.queue("node-ipam");
    let config = &context.config;
    let first = CidrSet::new(config.cluster_cidr, config.node_cidr_mask);
    let second = config.second_cidr.map(|range| CidrSet::new(range, default_mask(range)));
    let allocators: Allocators =
        Arc::new(Mutex::new([first].into_iter().chain(second).map(CidrAllocator::new).collect()));
    feed(context, &nodes, &queue, allocators.clone());
    let events = context.recorder("cidrAllocator");
    let controller = Controller { context: context.clone(), nodes: nodes.clone(), allocators, events };
    context.run(queue, controller, vec![synced(&nodes)]);
}

fn feed(context: &Context, nodes: &Informer<Node>, queue: &Queue, ledgers: Allocators) {
    context.feed(nodes, queue, move |change| match change {
        Change::Added(node) | Change::Modified { new: node, .. } => {
            let lacks_one = lock(&ledgers).iter().any(|allocator| !allocator.has_cidr(node));
            if lacks_one { vec![ObjectKey::of(&**node)] } else { Vec::new() }
        }
        Change::Deleted(_) => lock(&ledgers).iter_mut().flat_map(|allocator| allocator.waiting.drain()).collect(),
    });
}

fn lock(ledgers: &Mutex<Vec<CidrAllocator>>) -> MutexGuard<'_, Vec<CidrAllocator>> {
    ledgers.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A node's `podCIDRs`, or else its `podCIDR`.
fn ranges_of(node: &Node) -> Vec<&str> {
    let Some(spec) = &node.spec else { return Vec::new() };
    let listed: Vec<&str> = spec.pod_cidrs.iter().flatten().map(String::as_str).collect();
    let single = || spec.pod_cidr.as_deref().filter(|range| !range.is_empty()).into_iter().collect();
    if listed.is_empty() { single() } else { listed }
}

fn uid_of(node: &Node) -> &str {
    node.metadata.uid.as_deref().unwrap_or_default()
}

impl CidrAllocator {
    fn new(pool: CidrSet) -> Self {
        Self { pool, pending: HashMap::new(), waiting: HashSet::new(), cursor: 0 }
    }

    /// Whether the node has a pod CIDR of this IP family, regardless of what assigned it.
    fn has_cidr(&self, node: &Node) -> bool {
        ranges_of(node).into_iter().any(|range| range.parse().is_ok_and(|range: IpNet| self.pool.is_same_family(range)))
    }

    /// The pod CIDR for `node`. Repeated calls return the same CIDR until it is written.
    fn assign(&mut self, node: &Node, nodes: &[Arc<Node>]) -> Allocation {
        let key = ObjectKey::of(node);
        let unwritten: HashMap<&str, &str> = nodes
            .iter()
            .filter(|n| !self.has_cidr(n))
            .map(|n| (n.metadata.name.as_deref().unwrap_or_default(), uid_of(n)))
            .collect();
        self.pending.retain(|name, given| unwritten.get(name.as_str()) == Some(&given.uid.as_str()));
        match self.pending.get(&key.name) {
            Some(PendingAssignment { written: true, .. }) => return Allocation::Written,
            Some(given) => return Allocation::Write(given.range),
            None => {}
        }
        let listed = nodes.iter().flat_map(|node| ranges_of(node));
        let taken = listed.filter_map(|range| range.parse().ok()).chain(self.pending.values().map(|given| given.range));
        let Some((index, range)) = self.pool.first_free(taken, self.cursor) else {
            self.waiting.insert(key);
            return Allocation::Exhausted;
        };
        self.cursor = index + 1;
        self.pending.insert(key.name, PendingAssignment { uid: uid_of(node).to_owned(), range, written: false });
        Allocation::Write(range)
    }

    fn wrote(&mut self, node: &Node) {
        let name = node.metadata.name.as_deref().unwrap_or_default();
        if let Some(given) = self.pending.get_mut(name).filter(|given| given.uid == uid_of(node)) {
            given.written = true;
        }
    }
}

impl Controller {
    /// `None` if there is nothing to do or the informer is behind.
    fn desired_cidrs(&self, node: &Node) -> Option<DesiredCidrs> {
        let mut ranges: Vec<String> = ranges_of(node).into_iter().map(str::to_owned).collect();
        let (known, mut exhausted) = (ranges.len(), false);
        let nodes = self.nodes.list();
        for allocator in lock(&self.allocators).iter_mut().filter(|allocator| !allocator.has_cidr(node)) {
            match allocator.assign(node, &nodes) {
                Allocation::Write(range) => ranges.push(range.to_string()),
                Allocation::Written => return None,
                Allocation::Exhausted => {
                    exhausted = true;
                    // Without a primary CIDR, the secondary one would become the primary.
                    break;
                }
            }
        }
        let is_new = ranges.len() > known;
        (is_new || exhausted).then_some(DesiredCidrs { ranges, is_new, exhausted })
    }
}

impl Reconcile for Controller {
    async fn reconcile(&self, key: ObjectKey) -> Result<Next, ReconcileError> {
        let Some(node) = self.nodes.get_key(&key) else { return Ok(Next::Done) };
        let Some(DesiredCidrs { ranges, is_new, exhausted }) = self.desired_cidrs(&node) else { return Ok(Next::Done) };
        if exhausted {
            tracing::warn!(node = %key, "cannot allocate a pod CIDR to the node: the cluster CIDR is exhausted");
            let message = format!("Node {} status is now: CIDRNotAvailable", key.name);
            self.events.event(&*node, EventType::Normal, "CIDRNotAvailable", message);
        }
        if !is_new {
            return Ok(Next::Done);
        }
        let spec = json!({"podCIDR": ranges.first(), "podCIDRs": ranges});
        let patch = json!({"metadata": {"uid": node.metadata.uid}, "spec": spec});
        let api = self.context.cluster_api::<Node>();
        match api.patch(&key.name, &PatchParams::default(), &Patch::Merge(&patch)).await {
            Ok(_) => {
                lock(&self.allocators).iter_mut().for_each(|allocator| allocator.wrote(&node));
                tracing::info!(node = %key, ranges = ranges.join(","), "assigned pod CIDR to node");
            }
            Err(error) if is_not_found(&error) => {}
            Err(error) => {
                let message = format!("Node {} status is now: CIDRAssignmentFailed", key.name);
                self.events.event(&*node, EventType::Normal, "CIDRAssignmentFailed", message);
                return Err(error.into());
            }
        }
        Ok(Next::Done)
    }
}

/// The node IPAM controller against the fake API server.
#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use client::Informers;
    use client::testing::FakeApi;
    use k8s_openapi::api::core::v1::{Event, NodeSpec};
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::Config;

    fn node(name: &str, range: Option<&str>) -> Node {
        Node {
            metadata: ObjectMeta { name: Some(name.into()), ..ObjectMeta::default() },
            spec: range.map(|range| NodeSpec { pod_cidr: Some(range.into()), ..NodeSpec::default() }),
            status: None,
        }
    }

    fn start_with(fake: &FakeApi, cluster: &str, mask: u8) -> CancellationToken {
        let stop = CancellationToken::new();
        let mut config = Config::new(String::new(), cluster.parse().unwrap());
        config.node_cidr_mask = mask;
        start(&Context::new(fake.client(), Informers::new(fake.client()), config, stop.clone()));
        stop
    }

    fn ranges(fake: &FakeApi) -> Vec<String> {
        fake.list::<Node>().iter().flat_map(|node| ranges_of(node).into_iter().map(str::to_owned)).collect()
    }

    #[tokio::test]
    async fn assigns_unique_cidrs_and_keeps_existing() {
        let fake = FakeApi::new();
        fake.put(&node("old", Some("10.42.0.0/24"))).unwrap();
        let _stop = start_with(&fake, "10.42.0.0/16", 24);
        for name in ["a", "b", "c", "d"] {
            fake.put(&node(name, None)).unwrap();
        }
        let all = fake.wait_for(|f| Some(ranges(f)).filter(|r| r.len() == 5)).await.expect("five ranges");
        assert_eq!(all.iter().collect::<BTreeSet<_>>().len(), 5);
        assert_eq!(fake.get::<Node>("", "old").and_then(|n| n.spec?.pod_cidr).as_deref(), Some("10.42.0.0/24"));
        let lists = fake.get::<Node>("", "a").and_then(|n| n.spec).unwrap();
        assert_eq!(lists.pod_cidrs, lists.pod_cidr.map(|range| vec![range]));
    }

    #[tokio::test]
    async fn waiting_node_gets_cidr_of_deleted_node() {
        let fake = FakeApi::new();
        fake.put(&node("a", Some("10.0.0.0/25"))).unwrap();
        fake.put(&node("b", Some("10.0.0.128/25"))).unwrap();
        let _stop = start_with(&fake, "10.0.0.0/24", 25);
        fake.put(&node("late", None)).unwrap();
        let reason = |f: &FakeApi| f.list::<Event>().into_iter().find_map(|event| event.reason);
        assert_eq!(fake.wait_for(reason).await.as_deref(), Some("CIDRNotAvailable"));
        fake.delete::<Node>("", "b").unwrap();
        let late = |f: &FakeApi| f.get::<Node>("", "late")?.spec?.pod_cidr;
        assert_eq!(fake.wait_for(late).await.as_deref(), Some("10.0.0.128/25"));
    }

    #[tokio::test]
    async fn existing_nodes_get_secondary_cidr() {
        let fake = FakeApi::new();
        fake.put(&node("old", Some("10.42.0.0/24"))).unwrap();
        let mut config = Config::new(String::new(), "10.42.0.0/16".parse().unwrap());
        config.second_cidr = Some("fd42::/48".parse().unwrap());
        start(&Context::new(fake.client(), Informers::new(fake.client()), config, CancellationToken::new()));
        fake.put(&node("new", None)).unwrap();
        let of = |fake: &FakeApi, name: &str| fake.get::<Node>("", name)?.spec?.pod_cidrs.filter(|all| all.len() == 2);
        let old = fake.wait_for(|fake| of(fake, "old")).await.expect("a second range");
        assert!(old[0] == "10.42.0.0/24" && old[1].ends_with("/64") && old[1].starts_with("fd42:"), "{old:?}");
        let new = fake.wait_for(|fake| of(fake, "new")).await.expect("two ranges");
        assert!(new[0].starts_with("10.42.") && new[0] != old[0] && new[1] != old[1], "{new:?}");
        assert_eq!(fake.get::<Node>("", "new").unwrap().spec.unwrap().pod_cidr.as_ref(), new.first());
    }

    #[tokio::test]
    async fn ranges_are_in_the_order_of_the_clusters_families() {
        let fake = FakeApi::new();
        let mut config = Config::new(String::new(), "fd42::/48".parse().unwrap());
        config.second_cidr = Some("10.42.0.0/16".parse().unwrap());
        start(&Context::new(fake.client(), Informers::new(fake.client()), config, CancellationToken::new()));
        fake.put(&node("new", None)).unwrap();
        let ranges = |fake: &FakeApi| fake.get::<Node>("", "new")?.spec?.pod_cidrs;
        assert_eq!(fake.wait_for(ranges).await.expect("ranges"), ["fd42::/64", "10.42.0.0/24"]);
    }

    #[test]
    fn does_not_reassign_while_informer_lags() {
        let pool = CidrSet::new("10.0.0.0/16".parse().unwrap(), 24);
        let mut ledger = CidrAllocator::new(pool);
        let with_uid = |uid: &str| {
            let mut node = node("a", None);
            node.metadata.uid = Some(uid.into());
            Arc::new(node)
        };
        let first = with_uid("1");
        let share = ledger.assign(&first, std::slice::from_ref(&first));
        assert_eq!(share, Allocation::Write("10.0.0.0/24".parse().unwrap()));
        assert_eq!(ledger.assign(&first, std::slice::from_ref(&first)), share, "the write has failed: the same again");
        ledger.wrote(&first);
        assert_eq!(ledger.assign(&first, std::slice::from_ref(&first)), Allocation::Written);
        let second = with_uid("2");
        assert_eq!(
            ledger.assign(&second, std::slice::from_ref(&second)),
            Allocation::Write("10.0.1.0/24".parse().unwrap()),
            "another node of the name has a share of its own"
        );
    }
}
