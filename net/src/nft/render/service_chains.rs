//! Renders the chains and map elements of Service ports.
//!
//! One verdict map lookup finds a Service's chain, regardless of the number of Services. The chain has one rule, which
//! draws a random number and looks up the endpoint in a map that it shares with other Services.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use ipnet::IpNet;

use super::ids::{IdAllocator, StableIds};
use super::{Inputs, endpoint_chain, insert};
use crate::family::Address;
use crate::nft::model::{Action, Chain, ChainKind, Data, Match, Rule, Ruleset, SetName, key};
use crate::service::{Endpoint, ServicePort, TrafficPolicy};

/// How many source ranges one chain checks in sequence.
const MAX_RANGES_PER_CHAIN: usize = 16;

pub(super) fn add_ports<A: Address>(
    inputs: &Inputs<A>,
    ports: &[ServicePort<A>],
    numbers: &mut StableIds<A>,
    out: &mut Ruleset,
) {
    let ranges = PodCidrs { cluster: inputs.cluster_cidr.into(), pods: inputs.pod_cidr.map(Into::into) };
    for port in ports {
        let group = numbers.groups.id_for(port.name.clone());
        service_port(port, ranges, group, &mut numbers.endpoints, out);
    }
}

/// The cluster CIDR and this node's pod CIDR.
#[derive(Clone, Copy)]
struct PodCidrs {
    cluster: IpNet,
    pods: Option<IpNet>,
}

fn service_port<A: Address>(
    port: &ServicePort<A>,
    ranges: PodCidrs,
    group: u32,
    endpoints: &mut IdAllocator<(u32, Endpoint<A>)>,
    out: &mut Ruleset,
) {
    let local: Vec<Endpoint<A>> = port.endpoints.iter().filter(|endpoint| endpoint.local).copied().collect();
    let external = external_addresses(port);
    if let Some(vip) = port.cluster_ip {
        insert(out, SetName::ClusterIps, key::address(vip), Data::None);
    }
    for endpoint in &local {
        insert(out, SetName::Hairpin, key::pair(endpoint.ip, endpoint.ip), Data::None);
    }
    if port.endpoints.is_empty() {
        for ip in &external {
            let key = key::address_port(*ip, port.protocol, port.port);
            insert(out, SetName::Unserved, key, Data::Goto("refuse".into()));
        }
        if let Some(node_port) = port.node_port {
            let key = key::port(port.protocol, node_port);
            insert(out, SetName::UnservedNodePorts, key, Data::Goto("refuse".into()));
        }
        return;
    }
    let mut balanced = BalancingChains { port, group, local: &local, endpoints, out };
    if let Some(vip) = port.cluster_ip {
        let target = match port.internal_policy {
            TrafficPolicy::Cluster => balanced.across_all_endpoints(),
            TrafficPolicy::Local => balanced.across_local_endpoints(),
        };
        insert(balanced.out, SetName::Services, key::address_port(vip, port.protocol, port.port), target);
    }
    if external.is_empty() && port.node_port.is_none() {
        return;
    }
    let entry = external_chain(&mut balanced, ranges);
    let guarded = source_ranges_chain(port, group, &entry, out);
    for ip in &port.external_ips {
        let key = key::address_port(*ip, port.protocol, port.port);
        insert(out, SetName::Services, key, Data::Goto(entry.clone()));
    }
    for ip in &port.load_balancer_ips {
        let key = key::address_port(*ip, port.protocol, port.port);
        insert(out, SetName::Services, key, Data::Goto(guarded.clone()));
    }
    if let Some(node_port) = port.node_port {
        insert(out, SetName::NodePorts, key::port(port.protocol, node_port), Data::Goto(entry));
    }
}

fn external_addresses<A: Address>(port: &ServicePort<A>) -> BTreeSet<A> {
    port.external_ips.iter().chain(&port.load_balancer_ips).copied().collect()
}

/// Creates a Service port's load-balancing chains on demand.
struct BalancingChains<'a, A: Address> {
    port: &'a ServicePort<A>,
    group: u32,
    local: &'a [Endpoint<A>],
    endpoints: &'a mut IdAllocator<(u32, Endpoint<A>)>,
    out: &'a mut Ruleset,
}

impl<A: Address> BalancingChains<'_, A> {
    fn across_all_endpoints(&mut self) -> Data {
        self.chain(format!("all-{}", self.group), self.group, &self.port.endpoints)
    }

    fn across_local_endpoints(&mut self) -> Data {
        if self.local.is_empty() {
            return Data::Drop;
        }
        self.chain(format!("local-{}", self.group), self.group + 1, self.local)
    }

    fn chain(&mut self, name: String, group: u32, endpoints: &[Endpoint<A>]) -> Data {
        if self.out.chains.contains_key(&name) {
            return Data::Goto(name);
        }
        let endpoints: BTreeSet<Endpoint<A>> = endpoints.iter().copied().collect();
        let rules = match self.port.affinity {
            None => vec![self.balanced(group, &endpoints)],
            Some(keep) => self.affinity_rules(group, &endpoints, keep),
        };
        self.out.chains.insert(name.clone(), Chain { kind: ChainKind::Regular, rules });
        Data::Goto(name)
    }

    fn balanced(&mut self, group: u32, endpoints: &BTreeSet<Endpoint<A>>) -> Rule {
        let mut size = 0;
        for endpoint in endpoints {
            let value = Data::Endpoint(endpoint.ip.into(), endpoint.port);
            insert(self.out, SetName::endpoints_of(group), key::member(group, size), value);
            size += 1;
        }
        Rule::new([], Action::Balance { group, size }).comment(&self.port.name)
    }

    /// Session affinity: one chain per endpoint, and rules that first try the client's recorded endpoint. Entries of a
    /// removed endpoint time out unused, because its ID is not reused.
    fn affinity_rules(&mut self, group: u32, endpoints: &BTreeSet<Endpoint<A>>, keep: Duration) -> Vec<Rule> {
        let mut rules = Vec::new();
        let mut size = 0;
        for endpoint in endpoints {
            let number = self.endpoints.id_for((self.group, *endpoint));
            let name = endpoint_chain(number);
            let translate = Action::TranslateTo(endpoint.ip.into(), endpoint.port);
            // The comment identifies the endpoint after a restart.
            let record = Rule::new([], Action::UpdateAffinity { endpoint: number, keep });
            let address = SocketAddr::new(endpoint.ip.into(), endpoint.port);
            let chosen = vec![record.comment(&format!("{address} {}", self.port.name)), Rule::new([], translate)];
            self.out.chains.insert(name.clone(), Chain { kind: ChainKind::Regular, rules: chosen });
            insert(self.out, SetName::EndpointChains, key::member(group, size), Data::Goto(name.clone()));
            rules.push(Rule::new([Match::HasAffinity(number)], Action::Goto(name)));
            size += 1;
        }
        rules.push(Rule::new([], Action::Choose { group, size }).comment(&self.port.name));
        rules
    }
}

/// Creates the chain for traffic to a node port or external IP, and returns its name.
fn external_chain<A: Address>(balanced: &mut BalancingChains<'_, A>, ranges: PodCidrs) -> String {
    let all = verdict(balanced.across_all_endpoints());
    let rules = match balanced.port.external_policy {
        // Replies to local pods pass through this node anyway, so do not masquerade them: policies match on their
        // source IP.
        TrafficPolicy::Cluster => {
            let others: Vec<Match> = ranges.pods.map(Match::NotSource).into_iter().collect();
            vec![Rule::new(others, Action::Mark), Rule::new([], all)]
        }
        // Traffic from pods and from the node itself may use every endpoint.
        TrafficPolicy::Local => vec![
            Rule::new([Match::Source(ranges.cluster)], all.clone()),
            Rule::new([Match::SourceIsLocal], Action::Mark),
            Rule::new([Match::SourceIsLocal], all),
            Rule::new([], verdict(balanced.across_local_endpoints())),
        ],
    };
    let name = format!("external-{}", balanced.group);
    balanced.out.chains.insert(name.clone(), Chain { kind: ChainKind::Regular, rules });
    name
}

/// The chain that enforces `loadBalancerSourceRanges`, or `entry` if there are none.
fn source_ranges_chain<A: Address>(port: &ServicePort<A>, group: u32, entry: &str, out: &mut Ruleset) -> String {
    if port.source_ranges.is_empty() || port.load_balancer_ips.is_empty() {
        return entry.to_owned();
    }
    let mut ranges: Vec<IpNet> = port.source_ranges.iter().map(|range| (*range).into()).collect();
    if ranges.len() > MAX_RANGES_PER_CHAIN {
        // Sort and merge the ranges.
        ranges = IpNet::aggregate(&ranges);
    }
    let name = format!("guard-{group}");
    add_range_chain(name.clone(), &ranges, entry, out);
    name
}

/// Creates the chain `name`, which sends clients in these ranges to `entry` and drops others. The number of ranges is
/// unbounded, so large lists become a tree of chains: with thousands of ranges, a packet is compared with a few dozen.
fn add_range_chain(name: String, ranges: &[IpNet], entry: &str, out: &mut Ruleset) {
    let mut rules = Vec::new();
    if ranges.len() <= MAX_RANGES_PER_CHAIN {
        let lets_in = |range: &IpNet| Rule::new([Match::Source(*range)], Action::Goto(entry.to_owned()));
        rules.extend(ranges.iter().map(lets_in));
    } else {
        for (number, part) in ranges.chunks(ranges.len().div_ceil(MAX_RANGES_PER_CHAIN)).enumerate() {
            let below = format!("{name}-{number}");
            add_range_chain(below.clone(), part, entry, out);
            let last = part.last().map(|range| Match::SourceUpTo(range.broadcast()));
            rules.push(Rule::new(Vec::from_iter(last), Action::Goto(below)));
        }
    }
    rules.push(Rule::new([], Action::Drop));
    out.chains.insert(name, Chain { kind: ChainKind::Regular, rules });
}

fn verdict(target: Data) -> Action {
    match target {
        Data::Goto(chain) => Action::Goto(chain),
        Data::None | Data::Drop | Data::Endpoint(..) | Data::Through(_) => Action::Drop,
    }
}

#[cfg(test)]
mod tests {
    use std::net::{IpAddr, Ipv4Addr};

    use ipnet::Ipv4Net;

    use super::*;
    use crate::config::Protocol;
    use crate::nft::render::render;
    use crate::nft::render::tests::{A, B, EXTERNAL, VIP, inputs, rendered, vip_key, web};

    fn actions(ruleset: &Ruleset, chain: &str) -> Vec<Action> {
        ruleset.chains[chain].rules.iter().map(|rule| rule.action.clone()).collect()
    }

    #[test]
    fn cluster_ip_balances_over_all_endpoints() {
        let out = rendered(web(&[A, B]));
        assert_eq!(out.sets[&SetName::Services][&vip_key()], Data::Goto("all-0".into()));
        assert_eq!(actions(&out, "all-0"), [Action::Balance { group: 0, size: 2 }]);
        let endpoints: Vec<&Data> = out.sets[&SetName::Endpoints].values().collect();
        assert_eq!(endpoints, [&Data::Endpoint(A.ip.into(), 8080), &Data::Endpoint(B.ip.into(), 8080)]);
        assert_eq!(out.sets[&SetName::Hairpin].len(), 1, "only local endpoints can be their own clients");
    }

    #[test]
    fn external_traffic_is_masqueraded_with_cluster_policy() {
        let out = rendered(web(&[A, B]));
        let node_port = key::port(Protocol::Tcp, 30080);
        assert_eq!(out.sets[&SetName::NodePorts][&node_port], Data::Goto("external-0".into()));
        assert_eq!(actions(&out, "external-0"), [Action::Mark, Action::Goto("all-0".into())]);
    }

    #[test]
    fn local_policy_preserves_source_ip_and_uses_local_endpoints() {
        let mut port = web(&[A, B]);
        port.external_policy = TrafficPolicy::Local;
        let out = rendered(port);
        assert_eq!(actions(&out, "external-0").last(), Some(&Action::Goto("local-0".into())));
        assert_eq!(actions(&out, "local-0"), [Action::Balance { group: 1, size: 1 }]);
        let mut port = web(&[B]);
        port.external_policy = TrafficPolicy::Local;
        port.internal_policy = TrafficPolicy::Local;
        let out = rendered(port);
        assert_eq!(actions(&out, "external-0").last(), Some(&Action::Drop));
        assert_eq!(out.sets[&SetName::Services][&vip_key()], Data::Drop);
    }

    #[test]
    fn rejects_all_frontends_without_endpoints() {
        let out = rendered(web(&[]));
        assert!(out.sets[&SetName::Services].is_empty() && out.sets[&SetName::NodePorts].is_empty());
        assert!(out.sets[&SetName::ClusterIps].contains_key(&key::address(VIP)));
        let external = key::address_port(EXTERNAL, Protocol::Tcp, 80);
        assert_eq!(out.sets[&SetName::Unserved][&external], Data::Goto("refuse".into()));
        assert_eq!(out.sets[&SetName::UnservedNodePorts].len(), 1);
    }

    #[test]
    fn affinity_is_checked_before_balancing() {
        let mut port = web(&[A, B]);
        port.affinity = Some(Duration::from_secs(10800));
        let mut numbers = StableIds::default();
        let out = render(&inputs(vec![port.clone()]), &mut numbers);
        let chain = &out.chains["all-0"].rules;
        assert_eq!(chain[0], Rule::new([Match::HasAffinity(0)], Action::Goto("endpoint-0".into())));
        assert_eq!(chain[2].action, Action::Choose { group: 0, size: 2 });
        let keep = Duration::from_secs(10800);
        let first = [Action::UpdateAffinity { endpoint: 0, keep }, Action::TranslateTo(A.ip.into(), 8080)];
        assert_eq!(actions(&out, "endpoint-0"), first);
        // An endpoint that is removed and added again gets a new ID, and so has no affinity entries.
        port.endpoints = vec![B];
        render(&inputs(vec![port.clone()]), &mut numbers);
        port.endpoints = vec![A, B];
        let again = render(&inputs(vec![port]), &mut numbers);
        let chains: Vec<&str> =
            again.chains.keys().map(String::as_str).filter(|name| name.starts_with("endpoint")).collect();
        assert_eq!(chains, ["endpoint-2", "endpoint-4"]);
    }

    #[test]
    fn source_ranges_apply_to_load_balancer_ips_only() {
        let mut port = web(&[A]);
        port.load_balancer_ips = vec![Ipv4Addr::new(203, 0, 113, 9)];
        port.source_ranges = vec!["198.51.100.0/24".parse().unwrap()];
        let out = rendered(port);
        let balancer = key::address_port(Ipv4Addr::new(203, 0, 113, 9), Protocol::Tcp, 80);
        assert_eq!(out.sets[&SetName::Services][&balancer], Data::Goto("guard-0".into()));
        assert_eq!(actions(&out, "guard-0"), [Action::Goto("external-0".into()), Action::Drop]);
    }

    #[test]
    fn many_source_ranges_need_few_comparisons() {
        let first = Ipv4Addr::new(198, 51, 100, 0).to_bits();
        let mut port = web(&[A]);
        port.load_balancer_ips = vec![Ipv4Addr::new(203, 0, 113, 9)];
        port.source_ranges = (0..5_000).map(|n| Ipv4Net::from(Ipv4Addr::from_bits(first + 2 * n))).collect();
        let out = rendered(port);
        let holds = |one: &Match, client: IpAddr| match one {
            Match::Source(range) => range.contains(&client),
            Match::SourceUpTo(last) => client <= *last,
            other => panic!("{other:?}"),
        };
        let comes_in = |client: Ipv4Addr| {
            let (mut chain, mut compared) = ("guard-0", 0);
            loop {
                let rules = &out.chains[chain].rules;
                let place =
                    rules.iter().position(|rule| rule.matches.iter().all(|one| holds(one, client.into()))).unwrap();
                compared += place;
                match &rules[place].action {
                    Action::Drop => return (false, compared),
                    Action::Goto(next) if next == "external-0" => return (true, compared),
                    Action::Goto(next) => chain = next,
                    other => panic!("{other:?}"),
                }
            }
        };
        for client in first - 1..first + 10_000 {
            let (is_in, compared) = comes_in(Ipv4Addr::from_bits(client));
            assert_eq!(is_in, client >= first && client % 2 == 0, "{}", Ipv4Addr::from_bits(client));
            assert!(compared <= 4 * MAX_RANGES_PER_CHAIN, "{compared}");
        }
    }
}
