//! Compiles policies into the table that the node's network enforces: the allowed ports and peer addresses of each
//! isolated pod on this node. Pure. Pods that the same policies select share one list.
//!
//! A rule costs its ports times its peers, and the policy's author controls both. Each namespace therefore has a
//! budget. A rule that exceeds it allows no traffic, while the other rules still apply. If a namespace has too many
//! policies to evaluate, none of them allows traffic. If the rules of all namespaces exceed the node's [`capacity`], the
//! largest namespaces lose their allow rules.

pub(super) mod capacity;
mod tiers;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use net::{AdminRuleList, Allowed, Peers, PodAdminTiers, PodRules, PolicySize, PolicyTable, Ports};
use objects::selector::Selector;
use sha2::{Digest as _, Sha256};

use super::model::{Direction, ParsedRule, PeerMatch, Policy, PolicyModel, PortMatch};
use super::peer_info::PodPeerInfo;
use crate::network::ip_family::Family;

/// The cost that one namespace's policies may cause on a node, in labels examined: a few tenths of a second.
const NAMESPACE_BUDGET: usize = 1 << 25;
/// The cost of one address in the table, per port range. A namespace can have two million at most.
const ENTRY_COST: usize = 16;

/// The maximum cost of finding the policies of a namespace's pods, in labels examined.
const MAX_POLICY_MATCHES: usize = 1 << 22;
/// The maximum length of a list's name, which is repeated many times.
const MAX_NAME_BYTES: usize = 512;

/// The most policies of one namespace that get an event when it loses its rules.
const MAX_REPORTED_POLICIES: usize = 20;
/// The cost of a port range, not counting its peers.
const PORT_RANGE_COST: usize = 8;
/// The maximum number of port ranges in one list. The kernel compares each new connection with them in sequence, and
/// that time is charged to no pod.
const MAX_PORT_RANGES: usize = 4096;
/// The numbers that one port name of a pod has in an admin rule. Each container can give the name another number, and all
/// namespaces share the budget of admin rules. The pod's owner can already avoid such a rule by renaming the port.
const MAX_ADMIN_PORT_NUMBERS: usize = 8;

/// The namespace and name. Admin policies have no namespace, and their name is prefixed with their kind.
pub type PolicyName = (String, String);

/// The state of a compilation.
struct CompileState<A: Family> {
    /// The admin rule sets, by name.
    admin_rules: BTreeMap<String, Arc<AdminRuleList<A>>>,
    admin_budget: usize,
    too_large: BTreeSet<PolicyName>,
}

/// The rules of one namespace's pods on this node.
struct NamespaceRules<'a, A: Family> {
    /// The allow lists, by name.
    lists: BTreeMap<String, Arc<Allowed<A>>>,
    /// The isolated pods, by UID.
    pods: BTreeMap<&'a str, PodRules<A>>,
    admin_tiers: BTreeMap<&'a str, PodAdminTiers<A>>,
    /// The policies that have allow rules for these pods.
    policies: BTreeSet<&'a str>,
    /// The memory of `lists`.
    bytes: usize,
    budget: usize,
    remaining_matches: usize,
}

impl<'a, A: Family> NamespaceRules<'a, A> {
    fn compile(model: &'a PolicyModel, pods: &[(&'a str, &PodPeerInfo)], state: &mut CompileState<A>) -> Self {
        let mut rules = Self {
            lists: BTreeMap::new(),
            pods: BTreeMap::new(),
            admin_tiers: BTreeMap::new(),
            policies: BTreeSet::new(),
            bytes: 0,
            budget: NAMESPACE_BUDGET,
            remaining_matches: MAX_POLICY_MATCHES,
        };
        for (uid, pod) in pods {
            let ingress = allowed(model, pod, Direction::Ingress, &mut rules, &mut state.too_large);
            let egress = allowed(model, pod, Direction::Egress, &mut rules, &mut state.too_large);
            let tiers = tiers::admin_rules_for_pod(model, pod, (ingress.is_some(), egress.is_some()), state);
            if ingress.is_some() || egress.is_some() {
                rules.pods.insert(uid, PodRules { ingress, egress });
            }
            if tiers != PodAdminTiers::default() {
                rules.admin_tiers.insert(uid, tiers);
            }
        }
        rules
    }

    fn add_to<'s>(&'s self, size: &mut PolicySize<'s, A>) {
        for PodRules { ingress, egress } in self.pods.values() {
            ingress.iter().for_each(|list| size.add_allowed(list, false));
            egress.iter().for_each(|list| size.add_allowed(list, true));
        }
    }

    /// Keeps the pods isolated, allows them nothing, and reports the policies.
    fn close(&mut self, namespace: &str, too_large: &mut BTreeSet<PolicyName>) {
        for PodRules { ingress, egress } in self.pods.values_mut() {
            for list in ingress.iter_mut().chain(egress) {
                *list = Arc::new(Allowed { name: list.name.clone(), connections: BTreeMap::new() });
            }
        }
        self.lists.clear();
        self.bytes = 0;

        let policies = self.policies.iter().take(MAX_REPORTED_POLICIES);
        too_large.extend(policies.map(|name| (namespace.to_owned(), (*name).to_owned())));
    }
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
    let mut pods_by_namespace: BTreeMap<&str, Vec<(&str, &PodPeerInfo)>> = BTreeMap::new();
    for (uid, pod) in own {
        pods_by_namespace.entry(&pod.namespace).or_default().push((uid, pod));
    }

    let mut state =
        CompileState { admin_rules: BTreeMap::new(), admin_budget: tiers::ADMIN_BUDGET, too_large: BTreeSet::new() };
    let mut namespaces: BTreeMap<&str, NamespaceRules<'_, A>> = BTreeMap::new();
    for (namespace, pods) in pods_by_namespace {
        namespaces.insert(namespace, NamespaceRules::compile(model, &pods, &mut state));
        // The memory is freed before the next namespace is compiled.
        while namespaces.values().map(|rules| rules.bytes).sum::<usize>() > model.capacity.list_bytes()
            && let Some((largest, rules)) = namespaces.iter_mut().max_by_key(|(_, rules)| rules.bytes)
        {
            rules.close(largest, &mut state.too_large);
        }
    }

    let mut size = PolicySize::new(model.backend, model.capacity.elements());
    let limit = size.capacity();
    let without_admin_rules = capacity::admit(&mut size, limit / 2, &namespaces, tiers::add_to);
    let closed = capacity::admit(&mut size, limit, &namespaces, |size, rules| rules.add_to(size));

    let mut table = PolicyTable::default();
    for (namespace, mut rules) in namespaces {
        if without_admin_rules.contains(namespace) {
            tiers::close(model, &mut rules, &mut state.too_large);
        }
        if closed.contains(namespace) {
            rules.close(namespace, &mut state.too_large);
        }
        table.pods.extend(rules.pods.into_iter().map(|(uid, rules)| (uid.to_owned(), rules)));
        table.rulings.extend(rules.admin_tiers.into_iter().map(|(uid, tiers)| (uid.to_owned(), tiers)));
    }
    (table, state.too_large)
}

/// The cost of matching one object.
fn match_cost(selector: &Selector) -> usize {
    selector.requirements().len().max(1)
}

/// Returns `None` if the budget is insufficient.
fn spend(budget: &mut usize, cost: usize) -> Option<()> {
    *budget = budget.checked_sub(cost)?;
    Some(())
}

fn allowed<'a, A: Family>(
    model: &'a PolicyModel,
    pod: &PodPeerInfo,
    direction: Direction,
    namespace: &mut NamespaceRules<'a, A>,
    too_large: &mut BTreeSet<PolicyName>,
) -> Option<Arc<Allowed<A>>> {
    let name_of = |policy: &Policy| (policy.namespace.clone(), policy.name.clone());
    let all = model.policies_in(&pod.namespace);
    if spend(&mut namespace.remaining_matches, all.iter().map(|policy| match_cost(&policy.pods)).sum()).is_none() {
        too_large.extend(all.first().map(name_of));
        let name = format!("{direction:?} {}: too many policies", pod.namespace);
        return Some(Arc::new(Allowed { name, connections: BTreeMap::new() }));
    }
    let restricting = model.isolating_policies(pod, direction);
    if restricting.is_empty() {
        return None;
    }
    let name = list_name(pod, direction, &restricting);
    if let Some(list) = namespace.lists.get(&name) {
        return Some(list.clone());
    }

    let mut connections = BTreeMap::new();
    for (policy, rules) in &restricting {
        if !rules.is_empty() {
            namespace.policies.insert(&policy.name);
        }
        let mut is_complete = true;
        for rule in *rules {
            let budget = &mut namespace.budget;
            is_complete &= add_rule(model, pod, direction, &policy.namespace, rule, budget, &mut connections).is_some();
        }
        if !is_complete {
            too_large.insert(name_of(policy));
        }
    }
    let mut connections = merge_adjacent_ports(connections);
    if connections.len() > MAX_PORT_RANGES {
        too_large.extend(restricting.iter().take(MAX_REPORTED_POLICIES).map(|(policy, _)| name_of(policy)));
        connections.clear();
    }

    let list = Arc::new(Allowed { name: name.clone(), connections });
    namespace.bytes += capacity::list_bytes(&list);
    namespace.lists.insert(name, list.clone());
    Some(list)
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
    let range_cost = (PORT_RANGE_COST + peers.addresses.len() + peers.ranges.len()) * ENTRY_COST;

    // A name can stand for many ports, so all are resolved and paid for before any is added.
    let mut ranges = Vec::from_iter(rule.ports.is_empty().then_some(Ports::All));
    let mut servers = Vec::new();
    let single = |protocol, number| Ports::Range { protocol, first: number, last: number };
    for port in &rule.ports {
        match port {
            PortMatch::Numbers { protocol, first, last } => {
                ranges.push(Ports::Range { protocol: *protocol, first: *first, last: *last });
            }
            PortMatch::Named { protocol, name } if direction == Direction::Ingress => {
                spend(budget, pod.ports.len())?;
                let limit = if policy_namespace.is_empty() { MAX_ADMIN_PORT_NUMBERS } else { usize::MAX };
                for number in pod.port_numbers(name, *protocol).take(limit) {
                    spend(budget, ENTRY_COST)?;
                    ranges.push(single(*protocol, number));
                }
            }
            // A named port is resolved separately for each peer.
            PortMatch::Named { protocol, name } => {
                for server in model.pods.values().flatten() {
                    spend(budget, 1 + peers.ranges.len())?;
                    let Some(ip) = server.ip_in_family::<A>().filter(|ip| peers.contain(*ip)) else { continue };
                    spend(budget, server.ports.len())?;
                    for number in server.port_numbers(name, *protocol) {
                        spend(budget, ENTRY_COST)?;
                        servers.push((single(*protocol, number), ip));
                    }
                }
            }
        }
    }
    spend(budget, range_cost.saturating_mul(ranges.len()))?;

    for ports in ranges {
        merge(connections, ports, &peers);
    }
    for (ports, ip) in servers {
        connections.entry(ports).or_default().addresses.insert(ip);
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
                spend(budget, ranges.len())?;
                all.ranges.extend(ranges.iter().filter_map(|(first, last)| A::from_ip(*first).zip(A::from_ip(*last))));
            }
            PeerMatch::Pods { namespaces, pods, include_unselectable } => {
                let selected_namespaces: Vec<&Vec<Arc<PodPeerInfo>>> = match namespaces {
                    None => model.pods.get(policy_namespace).into_iter().collect(),
                    Some(selector) => {
                        spend(budget, model.namespaces.len() * match_cost(selector))?;
                        let selected_namespaces =
                            model.namespaces.iter().filter(|(_, labels)| selector.matches(labels));
                        selected_namespaces.filter_map(|(name, _)| model.pods.get(name)).collect()
                    }
                };
                let candidates: usize = selected_namespaces.iter().map(|pods| pods.len()).sum();
                spend(budget, 1 + candidates * match_cost(pods))?;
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

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use k8s_openapi::api::networking::v1::NetworkPolicy;
    use net::{PolicyBackend, Protocol};
    use serde_json::{Value, json};

    use super::super::peer_info::NamedPort;
    use super::capacity::Capacity;
    use super::*;

    fn pod(namespace: &str) -> PodPeerInfo {
        PodPeerInfo { namespace: namespace.into(), ..PodPeerInfo::dns(Ipv4Addr::new(10, 42, 0, 2)) }
    }

    fn policy(namespace: &str, rule: &Value) -> Arc<NetworkPolicy> {
        let spec = json!({"podSelector": {}, "ingress": [rule]});
        Arc::new(
            serde_json::from_value(json!({"metadata": {"name": "p", "namespace": namespace}, "spec": spec})).unwrap(),
        )
    }

    /// A rule with these ports and this many IP blocks of 46 CIDRs.
    fn wide(ports: impl Iterator<Item = Value>, blocks: u32) -> Value {
        let block = |net| {
            let except = [format!("{net}.0.0.0/32"), format!("{net}.255.255.255/32")];
            json!({"ipBlock": {"cidr": format!("{net}.0.0.0/8"), "except": except}})
        };
        json!({"ports": Vec::from_iter(ports), "from": Vec::from_iter((11..11 + blocks).map(block))})
    }

    fn separate_ports(count: u32) -> impl Iterator<Item = Value> {
        (0..count).map(|at| json!({"port": 100 + 2 * at}))
    }

    /// The namespaces that allow nothing, if each has one pod and one rule. They must be the reported ones.
    fn closed(rules: &[(&str, Value)], backend: PolicyBackend, memory: u64) -> Vec<String> {
        let policies: Vec<_> = rules.iter().map(|(namespace, rule)| policy(namespace, rule)).collect();
        let pods: Vec<_> = rules.iter().map(|(namespace, _)| pod(namespace)).collect();
        let mut model = PolicyModel::new([], [], &policies);
        model.backend = backend;
        model.capacity = Capacity::for_memory(memory);

        let own = pods.iter().map(|pod| (pod.namespace.as_str(), pod));
        let (table, too_large): (PolicyTable, _) = table_within_budgets(&model, own);
        let closed = table.pods.into_iter().filter(|(_, rules)| rules.ingress.as_ref().unwrap().connections.is_empty());
        let closed: Vec<String> = closed.map(|(namespace, _)| namespace).collect();
        assert_eq!(closed, Vec::from_iter(too_large.into_iter().map(|(namespace, _)| namespace)));
        closed
    }

    #[test]
    fn iptables_limit_counts_cidrs() {
        let overlapping = (0..250).map(|at| json!({"port": 100 + at, "endPort": 1000}));
        let rules = [("overlapping", wide(overlapping, 100)), ("separate", wide(separate_ports(250), 100))];
        assert_eq!(closed(&rules, PolicyBackend::Iptables, 1 << 30), ["overlapping"]);
        assert_eq!(closed(&rules, PolicyBackend::NftablesWithoutIntervals, 1 << 30), ["overlapping"]);
        assert!(closed(&rules, PolicyBackend::Nftables, 1 << 30).is_empty());
    }

    #[test]
    fn largest_namespaces_lose_their_rules_if_the_sum_is_too_large() {
        let rules = [("a", 240), ("b", 1), ("c", 243), ("d", 241)];
        let rules = rules.map(|(namespace, blocks)| (namespace, wide(separate_ports(1), blocks)));
        assert_eq!(closed(&rules, PolicyBackend::Iptables, 1 << 30), ["c"]);
    }

    #[test]
    fn memory_of_the_lists_is_limited_although_the_kernel_shares_their_peers() {
        let rules = [("a", 4000), ("b", 1), ("c", 4002), ("d", 4001)];
        let rules = rules.map(|(namespace, ports)| (namespace, wide(separate_ports(ports), 200)));
        assert_eq!(closed(&rules, PolicyBackend::Nftables, 1 << 30), ["c"]);
        assert!(closed(&rules, PolicyBackend::Nftables, 4 << 30).is_empty());
    }

    #[test]
    fn named_port_costs_each_of_its_numbers() {
        let port = |number| NamedPort { name: "web".into(), protocol: Protocol::Tcp, number };
        let pod = PodPeerInfo { ports: (1..=2000).map(port).collect(), ..pod("a") };
        let rule = wide(std::iter::repeat_n(json!({"port": "web"}), 10), 200);
        let model = PolicyModel::new([], [], &[policy("a", &rule)]);
        let (_, too_large) = table_within_budgets::<Ipv4Addr>(&model, [("uid", &pod)]);
        assert_eq!(too_large.len(), 1);
    }

    #[test]
    fn selector_costs_each_of_its_requirements() {
        let absent = (0..4000).map(|key| json!({"key": format!("k{key}"), "operator": "DoesNotExist"}));
        let rule = json!({"from": [{"podSelector": {"matchExpressions": Vec::from_iter(absent)}}]});
        let model = PolicyModel::new([], std::iter::repeat_n(Arc::new(pod("a")), 10_000), &[policy("a", &rule)]);
        let (_, too_large) = table_within_budgets::<Ipv4Addr>(&model, [("uid", &pod("a"))]);
        assert_eq!(too_large.len(), 1);
    }
}
