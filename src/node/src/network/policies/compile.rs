//! From policies to what the node's network enforces: for each restricted pod of this node the ports and addresses that it may
//! have to do with. Pure. Pods that the same policies select share one list.
//!
//! A rule costs as much as its ports times its peers, and whoever may write policies chooses both. So the policies of a namespace
//! have a budget; a rule that is too large for it lets nobody through, and others count as before. Where there are too many policies
//! to look at, none lets anybody through. The kernel takes the rules of all namespaces in one piece: where that would be too large,
//! the largest namespaces are left without what they allow.

mod tiers;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use net::{Allowed, Peers, PodRules, PolicyTable, Ports, Ruling, Rulings};
use sha2::{Digest as _, Sha256};

use super::facts::PodFacts;
use super::model::{Direction, Peer, Policy, Port, Rule, World};
use crate::network::family::Family;

/// What a namespace's policies may cost a node, in pods that are looked at: some tenths of a second.
const BUDGET: usize = 1 << 25;
/// What an address in the table costs, for each range of ports. A namespace has two million of them at most.
const ENTRY: usize = 16;

/// How often pods are held against policies of a namespace, in each direction.
const LOOKS: usize = 1 << 22;
/// Bytes of a list's name, which is written many times over.
const LONGEST_NAME: usize = 512;

/// What the kernel takes in one piece, in addresses: some 50 MB.
const KERNEL: usize = 1 << 20;
/// What a range of ports costs beside its peers.
const LINE: usize = 8;
/// Ranges of ports in one list. Each new connection of a pod is compared with one after the other, in the kernel, where no limit of any
/// pod counts the time.
const MOST_RANGES: usize = 4096;

/// Namespace and name. Those of administrators have no namespace, and their kind before the name.
pub type PolicyName = (String, String);

/// What is made so far.
struct Made<A: Family> {
    /// By their names.
    lists: BTreeMap<String, List<A>>,
    /// Of administrators, by their names.
    rulings: BTreeMap<String, Arc<Ruling<A>>>,
    /// What is left, by namespace.
    budgets: HashMap<String, usize>,
    looks: HashMap<String, usize>,
    too_large: BTreeSet<PolicyName>,
}

/// What pods of a namespace may do, and by which policies.
struct List<A: Family> {
    namespace: String,
    policies: Vec<PolicyName>,
    allowed: Arc<Allowed<A>>,
}

/// The table of one address family for this node's pods, by their UIDs.
pub fn table<'a, A: Family>(world: &World, own: impl IntoIterator<Item = (&'a str, &'a PodFacts)>) -> PolicyTable<A> {
    table_within_budgets(world, own).0
}

/// The same, with the policies that have rules which are too large.
pub fn table_within_budgets<'a, A: Family>(
    world: &World,
    own: impl IntoIterator<Item = (&'a str, &'a PodFacts)>,
) -> (PolicyTable<A>, BTreeSet<PolicyName>) {
    let mut made: Made<A> = Made {
        lists: BTreeMap::new(),
        rulings: BTreeMap::new(),
        budgets: HashMap::new(),
        looks: HashMap::new(),
        too_large: BTreeSet::new(),
    };
    let (mut restricted, mut rulings) = (Vec::new(), BTreeMap::new());
    for (uid, pod) in own {
        let ingress = allowed(world, pod, Direction::Ingress, &mut made);
        let egress = allowed(world, pod, Direction::Egress, &mut made);
        let of_pod = tiers::rulings(world, pod, (ingress.is_some(), egress.is_some()), &mut made);
        if ingress.is_some() || egress.is_some() {
            restricted.push((uid, pod, PodRules { ingress, egress }));
        }
        if of_pod != Rulings::default() {
            rulings.insert(uid.to_owned(), of_pod);
        }
    }
    let left = KERNEL - tiers::fit(world, &mut made, &mut rulings);
    let closed = largest(&made.lists, left);
    let of_closed = made.lists.into_values().filter(|list| closed.contains(&list.namespace));
    made.too_large.extend(of_closed.flat_map(|list| list.policies));
    let pods = restricted.into_iter().map(|(uid, pod, rules)| {
        let rules = if closed.contains(&pod.namespace) { shut(rules) } else { rules };
        (uid.to_owned(), rules)
    });
    (PolicyTable { pods: pods.collect(), rulings }, made.too_large)
}

/// The namespaces without which the kernel takes the others, where it takes so much.
fn largest<A: Family>(lists: &BTreeMap<String, List<A>>, limit: usize) -> BTreeSet<String> {
    let all = || lists.values().flat_map(|list| list.allowed.connections.values().map(move |peers| (list, peers)));
    let most: usize = all().map(|(_, peers)| LINE + peers.ranges.len() + peers.addresses.len()).sum();
    if most <= limit {
        return BTreeSet::new();
    }
    // The same addresses are there once, whoever allows them.
    let (mut seen, mut sizes) = (HashSet::new(), BTreeMap::<&String, usize>::new());
    for (list, peers) in all() {
        let addresses = if seen.insert(&peers.addresses) { peers.addresses.len() } else { 0 };
        *sizes.entry(&list.namespace).or_default() += LINE + peers.ranges.len() + addresses;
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

/// The same restrictions, with nothing that is allowed.
fn shut<A: Family>(rules: PodRules<A>) -> PodRules<A> {
    let empty = |list: Arc<Allowed<A>>| Arc::new(Allowed { name: list.name.clone(), connections: BTreeMap::new() });
    PodRules { ingress: rules.ingress.map(empty), egress: rules.egress.map(empty) }
}

/// `None`: there is not as much left.
fn spend(budget: &mut usize, cost: usize) -> Option<()> {
    *budget = budget.checked_sub(cost)?;
    Some(())
}

fn allowed<A: Family>(
    world: &World,
    pod: &PodFacts,
    direction: Direction,
    made: &mut Made<A>,
) -> Option<Arc<Allowed<A>>> {
    let all = world.of_namespace(&pod.namespace);
    if spend(made.looks.entry(pod.namespace.clone()).or_insert(LOOKS), all.len()).is_none() {
        made.too_large.extend(all.first().map(|policy| (policy.namespace.clone(), policy.name.clone())));
        let name = format!("{direction:?} {}: too many policies", pod.namespace);
        return Some(Arc::new(Allowed { name, connections: BTreeMap::new() }));
    }
    let restricting = world.restricting(pod, direction);
    if restricting.is_empty() {
        return None;
    }
    let name = name(pod, direction, &restricting);
    if let Some(list) = made.lists.get(&name) {
        return Some(list.allowed.clone());
    }
    let mut connections = BTreeMap::new();
    let budget = made.budgets.entry(pod.namespace.clone()).or_insert(BUDGET);
    let mut policies = Vec::new();
    for (policy, rules) in restricting {
        policies.push((policy.namespace.clone(), policy.name.clone()));
        for rule in rules {
            if add(world, pod, direction, &policy.namespace, rule, budget, &mut connections).is_none() {
                made.too_large.insert((policy.namespace.clone(), policy.name.clone()));
            }
        }
    }
    let mut connections = joined(connections);
    if connections.len() > MOST_RANGES {
        made.too_large.extend(policies.iter().cloned());
        connections.clear();
    }
    let allowed = Arc::new(Allowed { name: name.clone(), connections });
    made.lists.insert(name, List { namespace: pod.namespace.clone(), policies, allowed: allowed.clone() });
    Some(allowed)
}

/// The same, with ports that follow each other in one range where they are for the same peers.
fn joined<A: Family>(connections: BTreeMap<Ports, Peers<A>>) -> BTreeMap<Ports, Peers<A>> {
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

/// Says what the list depends on beside the state of the cluster.
fn name(pod: &PodFacts, direction: Direction, restricting: &[(&Policy, &[Rule])]) -> String {
    let word = if direction == Direction::Ingress { "to" } else { "from" };
    let policies: Vec<&str> = restricting.iter().map(|(policy, _)| policy.name.as_str()).collect();
    let mut name = format!("{word} {}: {}", pod.namespace, policies.join(" "));
    let by_name = |rule: &Rule| rule.ports.iter().any(|port| matches!(port, Port::Named { .. }));
    if direction == Direction::Ingress && restricting.iter().any(|(_, rules)| rules.iter().any(by_name)) {
        for port in &pod.ports {
            name.push_str(&format!(" {}={:?}/{}", port.name, port.protocol, port.number));
        }
    }
    if name.len() > LONGEST_NAME {
        name = format!("{word} {}: {} policies, {:x}", pod.namespace, policies.len(), Sha256::digest(&name));
    }
    name
}

/// `None`: the rule is too large, and nothing of it was added. `home` is the namespace of its policy.
fn add<A: Family>(
    world: &World,
    pod: &PodFacts,
    direction: Direction,
    home: &str,
    rule: &Rule,
    budget: &mut usize,
    connections: &mut BTreeMap<Ports, Peers<A>>,
) -> Option<()> {
    let peers = peers::<A>(world, home, rule, budget)?;
    let entries = (LINE + peers.addresses.len() + peers.ranges.len()).saturating_mul(rule.ports.len().max(1));
    spend(budget, entries.saturating_mul(ENTRY))?;
    if direction == Direction::Egress {
        let named = rule.ports.iter().filter(|port| matches!(port, Port::Named { .. })).count();
        spend(budget, named.saturating_mul(world.pods.values().map(Vec::len).sum()))?;
    }
    if rule.ports.is_empty() {
        merge(connections, Ports::All, &peers);
    }
    for port in &rule.ports {
        match port {
            Port::Numbers { protocol, first, last } => {
                merge(connections, Ports::Range { protocol: *protocol, first: *first, last: *last }, &peers);
            }
            Port::Named { protocol, name } if direction == Direction::Ingress => {
                for number in pod.numbers(name, *protocol) {
                    merge(connections, Ports::Range { protocol: *protocol, first: number, last: number }, &peers);
                }
            }
            // The name means what it means to each peer.
            Port::Named { protocol, name } => {
                for server in world.pods.values().flatten() {
                    let Some(ip) = server.at::<A>().filter(|ip| peers.contain(*ip)) else { continue };
                    for number in server.numbers(name, *protocol) {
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

/// `None`: it takes too long to find them.
fn peers<A: Family>(world: &World, home: &str, rule: &Rule, budget: &mut usize) -> Option<Peers<A>> {
    let mut all = Peers { everybody: rule.peers.is_empty(), ..Peers::default() };
    for peer in &rule.peers {
        match peer {
            Peer::Block(ranges) => {
                all.ranges.extend(ranges.iter().filter_map(|(first, last)| A::from_ip(*first).zip(A::from_ip(*last))));
            }
            Peer::Pods { namespaces, pods, strangers } => {
                let homes: Vec<&Vec<Arc<PodFacts>>> = match namespaces {
                    None => world.pods.get(home).into_iter().collect(),
                    Some(selector) => {
                        spend(budget, world.namespaces.len())?;
                        let homes = world.namespaces.iter().filter(|(_, labels)| selector.matches(labels));
                        homes.filter_map(|(name, _)| world.pods.get(name)).collect()
                    }
                };
                spend(budget, 1 + homes.iter().map(|home| home.len()).sum::<usize>())?;
                let there = homes.into_iter().flatten().filter(|pod| *strangers || !pod.stranger);
                all.addresses.extend(there.filter(|pod| pods.matches(&pod.labels)).filter_map(|pod| pod.at::<A>()));
            }
        }
    }
    Some(all)
}
