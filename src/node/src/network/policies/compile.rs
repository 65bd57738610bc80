//! Compiles policies into the table that the node's network enforces: the allowed ports and peer addresses of each
//! isolated pod on this node. Pure. Pods that the same policies select share one list.
//!
//! A rule costs its ports times its peers, and the policy's author controls both. Each namespace therefore has a
//! budget. A rule that exceeds it allows no traffic, while the other rules still apply. If a namespace has too many
//! policies to evaluate, none of them allows traffic. The kernel loads the rules of all namespaces in one transaction;
//! if that would be too large, the largest namespaces lose their allow rules.

mod tiers;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use net::{AdminRuleList, Allowed, Peers, PodAdminTiers, PodRules, PolicyTable, Ports};
use sha2::{Digest as _, Sha256};

use super::model::{Direction, ParsedRule, PeerMatch, Policy, PolicyModel, PortMatch};
use super::peer_info::PodPeerInfo;
use crate::network::ip_family::Family;

/// The cost that one namespace's policies may cause on a node, in pods examined: a few tenths of a second.
const NAMESPACE_BUDGET: usize = 1 << 25;
/// The cost of one address in the table, per port range. A namespace can have two million at most.
const ENTRY_COST: usize = 16;

/// The maximum number of pod-to-policy matches per namespace and direction.
const MAX_POLICY_MATCHES: usize = 1 << 22;
/// The maximum length of a list's name, which is repeated many times.
const MAX_NAME_BYTES: usize = 512;

/// The number of addresses that the kernel accepts in one transaction: about 50 MB.
const MAX_KERNEL_ENTRIES: usize = 1 << 20;
/// With legacy iptables, each entry is a rule, and each change rewrites all of them.
const MAX_IPTABLES_ENTRIES: usize = 1 << 15;
/// The cost of a port range, not counting its peers.
const PORT_RANGE_COST: usize = 8;
/// The maximum number of port ranges in one list. The kernel compares each new connection with them in sequence, and
/// that time is charged to no pod.
const MAX_PORT_RANGES: usize = 4096;

/// The namespace and name. Admin policies have no namespace, and their name is prefixed with their kind.
pub type PolicyName = (String, String);

/// The state of a compilation.
struct CompileState<A: Family> {
    /// The allow lists, by name.
    lists: BTreeMap<String, AllowList<A>>,
    /// The admin rule sets, by name.
    admin_rules: BTreeMap<String, Arc<AdminRuleList<A>>>,
    /// The remaining budget, by namespace.
    budgets: HashMap<String, usize>,
    remaining_matches: HashMap<String, usize>,
    too_large: BTreeSet<PolicyName>,
}

/// The traffic that some pods of a namespace may have, and the policies that allow it.
struct AllowList<A: Family> {
    namespace: String,
    policies: Vec<PolicyName>,
    allowed: Arc<Allowed<A>>,
}

/// Compiles the table of one IP family for this node's pods, which are given by UID.
pub fn table<'a, A: Family>(
    model: &PolicyModel,
    own: impl IntoIterator<Item = (&'a str, &'a PodPeerInfo)>,
) -> PolicyTable<A> {
    table_within_budgets(model, own).0
}

/// Like [`table`], and also returns the policies that have oversized rules.
pub fn table_within_budgets<'a, A: Family>(
    model: &PolicyModel,
    own: impl IntoIterator<Item = (&'a str, &'a PodPeerInfo)>,
) -> (PolicyTable<A>, BTreeSet<PolicyName>) {
    let mut state: CompileState<A> = CompileState {
        lists: BTreeMap::new(),
        admin_rules: BTreeMap::new(),
        budgets: HashMap::new(),
        remaining_matches: HashMap::new(),
        too_large: BTreeSet::new(),
    };
    let (mut restricted, mut rulings) = (Vec::new(), BTreeMap::new());
    for (uid, pod) in own {
        let ingress = allowed(model, pod, Direction::Ingress, &mut state);
        let egress = allowed(model, pod, Direction::Egress, &mut state);
        let of_pod = tiers::admin_rules_for_pod(model, pod, (ingress.is_some(), egress.is_some()), &mut state);
        if ingress.is_some() || egress.is_some() {
            restricted.push((uid, pod, PodRules { ingress, egress }));
        }
        if of_pod != PodAdminTiers::default() {
            rulings.insert(uid.to_owned(), of_pod);
        }
    }
    let left = MAX_KERNEL_ENTRIES - tiers::fit(model, &mut state, &mut rulings);
    let closed = namespaces_to_drop(&state.lists, left, model.uses_iptables);
    let of_closed = state.lists.into_values().filter(|list| closed.contains(&list.namespace));
    state.too_large.extend(of_closed.flat_map(|list| list.policies));
    let pods = restricted.into_iter().map(|(uid, pod, rules)| {
        let rules = if closed.contains(&pod.namespace) { deny_all(rules) } else { rules };
        (uid.to_owned(), rules)
    });
    (PolicyTable { pods: pods.collect(), rulings }, state.too_large)
}

/// The largest namespaces, which must be dropped for the rest to fit into `limit`.
fn namespaces_to_drop<A: Family>(
    lists: &BTreeMap<String, AllowList<A>>,
    limit: usize,
    uses_iptables: bool,
) -> BTreeSet<String> {
    let limit = if uses_iptables { limit.min(MAX_IPTABLES_ENTRIES) } else { limit };
    let all = || lists.values().flat_map(|list| list.allowed.connections.values().map(move |peers| (list, peers)));
    let upper_bound: usize = all().map(|(_, peers)| PORT_RANGE_COST + peers.ranges.len() + peers.addresses.len()).sum();
    if upper_bound <= limit {
        return BTreeSet::new();
    }
    // nftables stores identical address sets once, whichever list uses them.
    let (mut seen, mut sizes) = (HashSet::new(), BTreeMap::<&String, usize>::new());
    for (list, peers) in all() {
        let addresses = if uses_iptables || seen.insert(&peers.addresses) { peers.addresses.len() } else { 0 };
        *sizes.entry(&list.namespace).or_default() += PORT_RANGE_COST + peers.ranges.len() + addresses;
    }
    let mut total: usize = sizes.values().sum();
    let mut by_size: Vec<(usize, &String)> = sizes.into_iter().map(|(namespace, size)| (size, namespace)).collect();
    by_size.sort_unstable();
    let mut closed = BTreeSet::new();
    while total > limit
        && let Some((size, namespace)) = by_size.pop()
    {
        total -= size;
        closed.insert(namespace.clone());
    }
    closed
}

/// The same isolation, with nothing allowed.
fn deny_all<A: Family>(rules: PodRules<A>) -> PodRules<A> {
    let empty = |list: Arc<Allowed<A>>| Arc::new(Allowed { name: list.name.clone(), connections: BTreeMap::new() });
    PodRules { ingress: rules.ingress.map(empty), egress: rules.egress.map(empty) }
}

/// Returns `None` if the budget is insufficient.
fn spend(budget: &mut usize, cost: usize) -> Option<()> {
    *budget = budget.checked_sub(cost)?;
    Some(())
}

fn allowed<A: Family>(
    model: &PolicyModel,
    pod: &PodPeerInfo,
    direction: Direction,
    state: &mut CompileState<A>,
) -> Option<Arc<Allowed<A>>> {
    let all = model.policies_in(&pod.namespace);
    if spend(state.remaining_matches.entry(pod.namespace.clone()).or_insert(MAX_POLICY_MATCHES), all.len()).is_none() {
        state.too_large.extend(all.first().map(|policy| (policy.namespace.clone(), policy.name.clone())));
        let name = format!("{direction:?} {}: too many policies", pod.namespace);
        return Some(Arc::new(Allowed { name, connections: BTreeMap::new() }));
    }
    let restricting = model.isolating_policies(pod, direction);
    if restricting.is_empty() {
        return None;
    }
    let name = list_name(pod, direction, &restricting);
    if let Some(list) = state.lists.get(&name) {
        return Some(list.allowed.clone());
    }
    let mut connections = BTreeMap::new();
    let budget = state.budgets.entry(pod.namespace.clone()).or_insert(NAMESPACE_BUDGET);
    let mut policies = Vec::new();
    for (policy, rules) in restricting {
        policies.push((policy.namespace.clone(), policy.name.clone()));
        for rule in rules {
            if add_rule(model, pod, direction, &policy.namespace, rule, budget, &mut connections).is_none() {
                state.too_large.insert((policy.namespace.clone(), policy.name.clone()));
            }
        }
    }
    let mut connections = merge_adjacent_ports(connections);
    if connections.len() > MAX_PORT_RANGES {
        state.too_large.extend(policies.iter().cloned());
        connections.clear();
    }
    let allowed = Arc::new(Allowed { name: name.clone(), connections });
    state.lists.insert(name, AllowList { namespace: pod.namespace.clone(), policies, allowed: allowed.clone() });
    Some(allowed)
}

/// Merges adjacent port ranges that have the same peers.
fn merge_adjacent_ports<A: Family>(connections: BTreeMap<Ports, Peers<A>>) -> BTreeMap<Ports, Peers<A>> {
    let mut all: Vec<(Ports, Peers<A>)> = Vec::new();
    for (ports, peers) in connections {
        if let Some((Ports::Range { protocol, last, .. }, same)) = all.last_mut()
            && let Ports::Range { protocol: other, first, last: end } = ports
            && (*protocol, last.checked_add(1)) == (other, Some(first))
            && *same == peers
        {
            *last = end;
        } else {
            all.push((ports, peers));
        }
    }
    all.into_iter().collect()
}

/// The list's name, which encodes everything that it depends on apart from the cluster state.
fn list_name(pod: &PodPeerInfo, direction: Direction, restricting: &[(&Policy, &[ParsedRule])]) -> String {
    let word = if direction == Direction::Ingress { "to" } else { "from" };
    let policies: Vec<&str> = restricting.iter().map(|(policy, _)| policy.name.as_str()).collect();
    let mut name = format!("{word} {}: {}", pod.namespace, policies.join(" "));
    let by_name = |rule: &ParsedRule| rule.ports.iter().any(|port| matches!(port, PortMatch::Named { .. }));
    if direction == Direction::Ingress && restricting.iter().any(|(_, rules)| rules.iter().any(by_name)) {
        for port in &pod.ports {
            name.push_str(&format!(" {}={:?}/{}", port.name, port.protocol, port.number));
        }
    }
    if name.len() > MAX_NAME_BYTES {
        name = format!("{word} {}: {} policies, {:x}", pod.namespace, policies.len(), Sha256::digest(&name));
    }
    name
}

/// Adds a rule's connections. Returns `None`, adding nothing, if the rule is too large. `policy_namespace` is the
/// namespace of its policy.
fn add_rule<A: Family>(
    model: &PolicyModel,
    pod: &PodPeerInfo,
    direction: Direction,
    policy_namespace: &str,
    rule: &ParsedRule,
    budget: &mut usize,
    connections: &mut BTreeMap<Ports, Peers<A>>,
) -> Option<()> {
    let peers = peers::<A>(model, direction, policy_namespace, rule, budget)?;
    let entries =
        (PORT_RANGE_COST + peers.addresses.len() + peers.ranges.len()).saturating_mul(rule.ports.len().max(1));
    spend(budget, entries.saturating_mul(ENTRY_COST))?;
    if direction == Direction::Egress {
        let named = rule.ports.iter().filter(|port| matches!(port, PortMatch::Named { .. })).count();
        spend(budget, named.saturating_mul(model.pods.values().map(Vec::len).sum()))?;
    }
    if rule.ports.is_empty() {
        merge(connections, Ports::All, &peers);
    }
    for port in &rule.ports {
        match port {
            PortMatch::Numbers { protocol, first, last } => {
                merge(connections, Ports::Range { protocol: *protocol, first: *first, last: *last }, &peers);
            }
            PortMatch::Named { protocol, name } if direction == Direction::Ingress => {
                for number in pod.port_numbers(name, *protocol) {
                    merge(connections, Ports::Range { protocol: *protocol, first: number, last: number }, &peers);
                }
            }
            // A named port is resolved separately for each peer.
            PortMatch::Named { protocol, name } => {
                for server in model.pods.values().flatten() {
                    let Some(ip) = server.ip_in_family::<A>().filter(|ip| peers.contain(*ip)) else { continue };
                    for number in server.port_numbers(name, *protocol) {
                        let ports = Ports::Range { protocol: *protocol, first: number, last: number };
                        connections.entry(ports).or_default().addresses.insert(ip);
                    }
                }
            }
        }
    }
    Some(())
}

fn merge<A: Family>(connections: &mut BTreeMap<Ports, Peers<A>>, ports: Ports, peers: &Peers<A>) {
    let all = connections.entry(ports).or_default();
    all.everybody |= peers.everybody;
    all.addresses.extend(&peers.addresses);
    all.ranges.extend(&peers.ranges);
}

/// Returns `None` if resolving the peers exceeds the budget.
fn peers<A: Family>(
    model: &PolicyModel,
    direction: Direction,
    policy_namespace: &str,
    rule: &ParsedRule,
    budget: &mut usize,
) -> Option<Peers<A>> {
    let mut all = Peers { everybody: rule.peers.is_empty(), ..Peers::default() };
    for peer in &rule.peers {
        match peer {
            PeerMatch::Block(ranges) => {
                all.ranges.extend(ranges.iter().filter_map(|(first, last)| A::from_ip(*first).zip(A::from_ip(*last))));
            }
            PeerMatch::Pods { namespaces, pods, include_unselectable } => {
                let selected_namespaces: Vec<&Vec<Arc<PodPeerInfo>>> = match namespaces {
                    None => model.pods.get(policy_namespace).into_iter().collect(),
                    Some(selector) => {
                        spend(budget, model.namespaces.len())?;
                        let selected_namespaces =
                            model.namespaces.iter().filter(|(_, labels)| selector.matches(labels));
                        selected_namespaces.filter_map(|(name, _)| model.pods.get(name)).collect()
                    }
                };
                spend(
                    budget,
                    1 + selected_namespaces.iter().map(|policy_namespace| policy_namespace.len()).sum::<usize>(),
                )?;
                let there =
                    selected_namespaces.into_iter().flatten().filter(|pod| *include_unselectable || !pod.stranger);
                let there = there.filter(|pod| pod.is_peer_for(direction));
                all.addresses
                    .extend(there.filter(|pod| pods.matches(&pod.labels)).filter_map(|pod| pod.ip_in_family::<A>()));
            }
        }
    }
    Some(all)
}
