//! The node IPAM controller: allocates a pod CIDR to every node. Allocations are read from the Nodes each time, so
//! there is no state to restore or release; only assignments that the informer has not seen yet are kept here. In a
//! dual-stack cluster each node gets one CIDR per family, including existing nodes.

mod cidr_set;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use client::retry::is_not_found;
use client::{Change, EventRecorder, EventType, Index, Informer, ObjectKey};
use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;
use kube::api::{Patch, PatchParams};
use parking_lot::Mutex;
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
            let lacks_one = ledgers.lock().iter().any(|allocator| !allocator.has_cidr(node));
            if lacks_one { vec![ObjectKey::of(&**node)] } else { Vec::new() }
        }
        Change::Deleted(_) => ledgers.lock().iter_mut().flat_map(|allocator| allocator.waiting.drain()).collect(),
    });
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

fn size_value(max_prefix_len: u8, prefix_len: u8) -> String {
    format!("{prefix_len} of {max_prefix_len} bits")
}

/// Nodes by each of their pod CIDRs, and by the size of each.
const BY_CIDR: Index<Node> = Index {
    name: "pod CIDRs",
    values: |node| {
        let ranges = ranges_of(node).into_iter().filter_map(|range| range.parse::<IpNet>().ok());
        ranges.flat_map(|net| [net.trunc().to_string(), size_value(net.max_prefix_len(), net.prefix_len())]).collect()
    },
};

/// Whether no node has a CIDR that contains `range`, or a smaller CIDR, which might lie within it.
fn is_certainly_free(range: IpNet, nodes: &Informer<Node>) -> bool {
    let supernets = std::iter::successors(Some(range), IpNet::supernet).map(|net| net.to_string());
    let smaller = (range.prefix_len() + 1..=range.max_prefix_len()).map(|len| size_value(range.max_prefix_len(), len));
    supernets.chain(smaller).all(|value| nodes.count_by_index(&BY_CIDR, &value) == 0)
}

impl CidrAllocator {
    /// The range at the cursor, if the index shows that it is free. It usually is.
    fn next_if_free(&self, nodes: &Informer<Node>) -> Option<(u128, IpNet)> {
        let range = self.pool.nth(self.cursor)?;
        let is_free = self.pending.values().all(|given| given.range != range) && is_certainly_free(range, nodes);
        is_free.then_some((self.cursor, range))
    }

    /// Reads all nodes to find a free range.
    fn search(&self, nodes: &Informer<Node>) -> Option<(u128, IpNet)> {
        let nodes = nodes.list();
        let listed = nodes.iter().flat_map(|node| ranges_of(node));
        let taken = listed.filter_map(|range| range.parse().ok()).chain(self.pending.values().map(|given| given.range));
        self.pool.first_free(taken, self.cursor)
    }

    fn new(pool: CidrSet) -> Self {
        Self { pool, pending: HashMap::new(), waiting: HashSet::new(), cursor: 0 }
    }

    /// Whether the node has a pod CIDR of this IP family, regardless of what assigned it.
    fn has_cidr(&self, node: &Node) -> bool {
        ranges_of(node).into_iter().any(|range| range.parse().is_ok_and(|range: IpNet| self.pool.is_same_family(range)))
    }

    /// The pod CIDR for `node`. Repeated calls return the same CIDR until it is written.
    fn assign(&mut self, node: &Node, nodes: &Informer<Node>) -> Allocation {
        let key = ObjectKey::of(node);
        let mut pending = std::mem::take(&mut self.pending);
        pending
            .retain(|name, given| nodes.get("", name).is_some_and(|n| uid_of(&n) == given.uid && !self.has_cidr(&n)));
        self.pending = pending;
        match self.pending.get(&key.name) {
            Some(PendingAssignment { written: true, .. }) => return Allocation::Written,
            Some(given) => return Allocation::Write(given.range),
            None => {}
        }
        let Some((index, range)) = self.next_if_free(nodes).or_else(|| self.search(nodes)) else {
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
        for allocator in self.allocators.lock().iter_mut().filter(|allocator| !allocator.has_cidr(node)) {
            match allocator.assign(node, &self.nodes) {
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
                self.allocators.lock().iter_mut().for_each(|allocator| allocator.wrote(&node));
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

    async fn synced_nodes(nodes: &[Node]) -> (Informers, Informer<Node>) {
        let fake = FakeApi::new();
        nodes.iter().for_each(|node| fake.put(node).unwrap());
        let informers = Informers::new(fake.client());
        let informer = informers.of::<Node>();
        informer.synced().await;
        (informers, informer)
    }

    fn allocator() -> CidrAllocator {
        CidrAllocator::new(CidrSet::new("10.0.0.0/16".parse().unwrap(), 24))
    }

    #[tokio::test]
    async fn does_not_reassign_while_informer_lags() {
        let mut ledger = allocator();
        let with_uid = |uid: &str| {
            let mut node = node("a", None);
            node.metadata.uid = Some(uid.into());
            node
        };
        let (first, second) = (with_uid("1"), with_uid("2"));
        let (_informers, nodes) = synced_nodes(std::slice::from_ref(&first)).await;
        let share = ledger.assign(&first, &nodes);
        assert_eq!(share, Allocation::Write("10.0.0.0/24".parse().unwrap()));
        assert_eq!(ledger.assign(&first, &nodes), share, "the write has failed: the same again");
        ledger.wrote(&first);
        assert_eq!(ledger.assign(&first, &nodes), Allocation::Written);
        let (_informers, nodes) = synced_nodes(std::slice::from_ref(&second)).await;
        assert_eq!(
            ledger.assign(&second, &nodes),
            Allocation::Write("10.0.1.0/24".parse().unwrap()),
            "another node of the name has a share of its own"
        );
    }

    #[tokio::test]
    async fn only_the_first_allocation_reads_all_nodes() {
        for size in [2, 100] {
            let old: Vec<_> = (0..size).map(|n| node(&format!("n{n}"), Some(&format!("10.0.{n}.0/24")))).collect();
            let (_informers, nodes) = synced_nodes(&old).await;
            let mut ledger = allocator();
            assert_eq!(ledger.next_if_free(&nodes), None);
            ledger.assign(&node("new", None), &nodes);
            assert_eq!(ledger.next_if_free(&nodes).map(|(index, _)| index), Some(size + 1));
        }
    }

    #[tokio::test]
    async fn index_agrees_with_the_search() {
        for (taken, free) in [("10.0.1.0/24", 7), ("10.0.5.9/22", 4), ("10.0.2.128/26", 0), ("fd00::/64", 8)] {
            let (_informers, nodes) = synced_nodes(&[node("old", Some(taken))]).await;
            let all = (0..8).map(|cursor| CidrAllocator { cursor, ..allocator() });
            let found: Vec<_> = all.filter_map(|one| Some((one.next_if_free(&nodes)?, one.search(&nodes)?))).collect();
            assert!(found.len() == free && found.iter().all(|(fast, slow)| fast == slow), "{taken}: {found:?}");
        }
    }
}
