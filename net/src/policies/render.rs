//! Renders pods' policy rules into an nftables ruleset. IDs are kept in [`ChainIds`], so that successive rulesets
//! differ only where policies or addresses do.
//!
//! The first packet of a connection costs two address lookups, regardless of the number of pods and policies. A
//! restricted pod's chain has one or two rules per port range, each with a lookup in a set shared by all chains. Pods
//! with the same rules share a chain. An allowed packet returns, so that the other direction is checked next.
//!
//! Peers for which the [`PolicyBackend`] has no set need a rule for each CIDR. They get a chain that port ranges share,
//! so that the number of rules is the sum of ports and CIDRs, and not their product.

mod tiers;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;

use ipnet::{IpNet, IpSubnets, Ipv4Subnets, Ipv6Subnets};

use super::size::PolicyBackend;
use super::{Allowed, Peers, PolicyTable, Ports};
use crate::config::{DNS_LISTEN_PORT, Protocol};
use crate::family::Address;
use crate::nft::model::{
    Action, Chain, ChainKind, Data, Elements, End, Fields, Hook, Match, Rule, Ruleset, SetName, key,
};
use crate::nft::render::DNS_PORT;

/// After the Service chains, which reject traffic without endpoints.
const PRIORITY: i32 = -5;

/// A rule set's name identifies its chain; with ports, it identifies a peer group.
type IdKey = (String, Option<Ports>);

/// Stable IDs of chains and peer groups.
#[derive(Debug, Default)]
pub(super) struct ChainIds {
    known: HashMap<IdKey, u32>,
    next: u32,
}

struct Rendering<'a, A: Address> {
    previous: HashMap<IdKey, u32>,
    numbers: &'a mut ChainIds,
    /// Peer groups by their members, so that a group used by many policies is stored once.
    groups: HashMap<&'a BTreeSet<A>, u32>,
    range_groups: HashMap<&'a [(A, A)], u32>,
    /// The names of the chains that compare one end of a packet with CIDRs.
    cidr_chains: HashMap<(CidrPeers<'a, A>, End), String>,
    backend: PolicyBackend,
    out: Ruleset,
}

/// Renders the table for the attached pods.
pub(super) fn render<'a, A: Address>(
    table: &'a PolicyTable<A>,
    attached: &[(String, A)],
    backend: PolicyBackend,
    numbers: &'a mut ChainIds,
) -> Ruleset {
    let previous = std::mem::take(&mut numbers.known);
    let has_set = |name: &SetName| *name != SetName::PeerRanges || backend == PolicyBackend::Nftables;
    let sets = SetName::OF_POLICIES.into_iter().filter(has_set).map(|name| (name, Elements::new())).collect();
    let out = Ruleset { chains: base_chains::<A>(), sets };
    let mut rendering = Rendering {
        previous,
        numbers,
        groups: HashMap::new(),
        range_groups: HashMap::new(),
        cidr_chains: HashMap::new(),
        backend,
        out,
    };
    for (pod_id, ip) in attached {
        let Some(rules) = table.pods.get(pod_id) else { continue };
        let sides = [
            (&rules.ingress, SetName::IngressPods, End::Source),
            (&rules.egress, SetName::EgressPods, End::Destination),
        ];
        for (allowed, pods, peer) in sides {
            let Some(allowed) = allowed else { continue };
            let chain = rendering.chain(allowed, peer);
            rendering.insert(pods, key::address(*ip), Data::Goto(chain));
            rendering.insert(SetName::Themselves, key::pair(*ip, *ip), Data::None);
        }
    }
    tiers::add(&mut rendering, table, attached);
    rendering.out
}

/// One port range of a list.
pub(super) struct PortRules<'a, A: Address> {
    ports: Ports,
    pub(super) peers: &'a Peers<A>,
    /// The alternative conditions for a packet to these ports.
    pub(super) conditions: Vec<Vec<Match>>,
    /// Whether a packet to these ports is rejected if it matches none of the peers, so that it need not return.
    pub(super) is_decisive: bool,
}

/// `rejects_rest` says whether the list rejects the connections that it does not contain.
pub(super) fn port_rules<A: Address>(
    connections: &BTreeMap<Ports, Peers<A>>,
    peer: End,
    rejects_rest: bool,
) -> impl Iterator<Item = PortRules<'_, A>> {
    let following = connections.keys().skip(1).map(Some).chain([None]);
    connections.iter().zip(following).map(move |((ports, peers), next)| {
        // The ranges are sorted, so if any later one overlaps, the next one does.
        let is_overlapped = match next {
            Some(Ports::Range { protocol, first, .. }) => ports.contain(*protocol, *first),
            Some(Ports::All) | None => false,
        };
        let conditions = port_conditions(*ports, peer);
        PortRules { ports: *ports, peers, conditions, is_decisive: rejects_rest && !is_overlapped }
    })
}

/// The peers for which the backend has no set.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct CidrPeers<'a, A: Address> {
    addresses: Option<&'a BTreeSet<A>>,
    ranges: &'a [(A, A)],
}

impl<'a, A: Address> CidrPeers<'a, A> {
    /// `None` if there are none.
    pub(super) fn of(peers: &'a Peers<A>, backend: PolicyBackend) -> Option<Self> {
        let has_addresses = backend == PolicyBackend::Iptables && !peers.addresses.is_empty();
        let has_ranges = backend != PolicyBackend::Nftables && !peers.ranges.is_empty();
        (has_addresses || has_ranges)
            .then(|| Self { addresses: has_addresses.then_some(&peers.addresses), ranges: &peers.ranges })
    }

    pub(super) fn cidrs(self) -> impl Iterator<Item = IpNet> {
        let addresses = self.addresses.into_iter().flatten().map(|ip| (*ip, *ip));
        let ranges: Vec<(A, A)> = addresses.chain(self.ranges.iter().copied()).collect();
        disjoint(&ranges).into_iter().flat_map(range_cidrs)
    }

    /// A rule for each CIDR.
    fn rules(self, conditions: &[Match], peer: End, action: &Action) -> Vec<Rule> {
        let rule = |cidr: IpNet| {
            let mut matches = conditions.to_vec();
            // A /0 needs no match.
            if cidr.prefix_len() > 0 {
                matches.push(if peer == End::Source { Match::Source(cidr) } else { Match::Destination(cidr) });
            }
            Rule::new(matches, action.clone())
        };
        self.cidrs().map(rule).collect()
    }
}

/// The conditions for packets to these ports. A query to port 53 of the node's DNS server arrives at another port.
fn port_conditions(ports: Ports, peer: End) -> Vec<Vec<Match>> {
    let Ports::Range { protocol, first, last } = ports else { return vec![Vec::new()] };
    let between = |first, last| Match::Ports(protocol, first, last);
    let dns = |place| vec![between(DNS_LISTEN_PORT, DNS_LISTEN_PORT), place];
    let has = |port| peer == End::Destination && protocol != Protocol::Sctp && ports.contain(protocol, port);
    match (has(DNS_PORT), has(DNS_LISTEN_PORT)) {
        (true, false) => vec![vec![between(first, last)], dns(Match::DestinationIsLocal)],
        (false, true) => {
            let rest = [(first, DNS_LISTEN_PORT - 1), (DNS_LISTEN_PORT + 1, last)];
            let rest = rest.into_iter().filter(|(first, last)| first <= last);
            rest.map(|(first, last)| vec![between(first, last)]).chain([dns(Match::DestinationIsNotLocal)]).collect()
        }
        _ => vec![vec![between(first, last)]],
    }
}

fn base_chains<A: Address>() -> BTreeMap<String, Chain> {
    let established = || Rule::new([Match::EstablishedConnection], Action::Accept);
    let itself = Match::InSet(Fields::SourceDestination, SetName::Themselves);
    let sent = || Rule::new([], Action::Dispatch(Fields::Source, SetName::EgressPods));
    let received = Rule::new([], Action::Dispatch(Fields::Destination, SetName::IngressPods));
    let through =
        vec![established(), Rule::new([itself], Action::Accept), Rule::new([], Action::Jump("sent".into())), received];
    let chain = |name: &str, kind, rules| (name.to_owned(), Chain { kind, rules });
    // Pods need neighbor discovery to find their gateway.
    let discovery = A::IS_IPV6.then(|| Rule::new([Match::NeighbourDiscovery], Action::Accept));
    let to_node = [established()].into_iter().chain(discovery).chain([sent()]).collect();
    // There is no output chain: the node may always reach its pods.
    [
        chain("forward", ChainKind::Filter(Hook::Forward, PRIORITY), through),
        chain("input", ChainKind::Filter(Hook::Input, PRIORITY), to_node),
        chain("sent", ChainKind::Regular, vec![sent()]),
    ]
    .into()
}

impl<'a, A: Address> Rendering<'a, A> {
    fn insert(&mut self, set: SetName, key: Vec<u8>, data: Data) {
        self.out.sets.entry(set).or_default().insert(key, data);
    }

    fn number(&mut self, name: &str, ports: Option<Ports>) -> u32 {
        let key = (name.to_owned(), ports);
        let former = self.previous.get(&key).copied();
        let ChainIds { known, next } = &mut *self.numbers;
        *known.entry(key).or_insert_with(|| {
            former.unwrap_or_else(|| {
                *next = next.wrapping_add(1);
                *next
            })
        })
    }

    /// Creates the chain for a rule set and returns its name. `peer` says which end of the packet is the peer.
    fn chain(&mut self, allowed: &'a Allowed<A>, peer: End) -> String {
        let name = format!("allowed-{}", self.number(&allowed.name, None));
        if self.out.chains.contains_key(&name) {
            return name;
        }
        let mut rules = self.connection_rules(&allowed.name, &allowed.connections, peer, &Action::Return, true);
        rules.push(Rule::new([], Action::Reject).comment(&allowed.name));
        self.out.chains.insert(name.clone(), Chain { kind: ChainKind::Regular, rules });
        name
    }

    /// The rules that apply `action` to these connections.
    fn connection_rules(
        &mut self,
        name: &str,
        connections: &'a BTreeMap<Ports, Peers<A>>,
        peer: End,
        action: &Action,
        rejects_rest: bool,
    ) -> Vec<Rule> {
        let mut rules = Vec::new();
        for PortRules { ports, peers, conditions, is_decisive } in port_rules(connections, peer, rejects_rest) {
            if peers.everybody {
                rules.extend(conditions.into_iter().map(|to_ports| Rule::new(to_ports, action.clone())));
                continue;
            }

            let groups = self.groups(name, ports, peers);
            for to_ports in conditions {
                for (set, group) in &groups {
                    let matches = [&to_ports[..], &[Match::Peer(peer, *group, *set)]].concat();
                    rules.push(Rule::new(matches, action.clone()));
                }
                match CidrPeers::of(peers, self.backend) {
                    Some(cidrs) if is_decisive => {
                        rules.push(Rule::new(to_ports, Action::Goto(self.cidr_chain(name, ports, cidrs, peer))));
                    }
                    Some(cidrs) => rules.extend(cidrs.rules(&to_ports, peer, action)),
                    None => {}
                }
            }
        }
        rules
    }

    /// Creates the chain that allows these peers and rejects all others, and returns its name.
    fn cidr_chain(&mut self, list: &str, ports: Ports, cidrs: CidrPeers<'a, A>, peer: End) -> String {
        if let Some(name) = self.cidr_chains.get(&(cidrs, peer)) {
            return name.clone();
        }
        let name = format!("peers-{}", self.number(list, Some(ports)));
        let mut rules = cidrs.rules(&[], peer, &Action::Return);
        rules.push(Rule::new([], Action::Reject));
        self.out.chains.insert(name.clone(), Chain { kind: ChainKind::Regular, rules });
        self.cidr_chains.insert((cidrs, peer), name.clone());
        name
    }

    /// Fills the peers' groups and returns them.
    fn groups(&mut self, name: &str, ports: Ports, peers: &'a Peers<A>) -> Vec<(SetName, u32)> {
        let mut groups = Vec::new();
        if self.backend != PolicyBackend::Iptables && !peers.addresses.is_empty() {
            let known = self.groups.get(&peers.addresses).copied();
            let group = match known {
                Some(group) => group,
                None => self.fill(name, ports, &peers.addresses),
            };
            groups.push((SetName::PeerAddresses, group));
        }
        if self.backend == PolicyBackend::Nftables && !peers.ranges.is_empty() {
            let known = self.range_groups.get(&peers.ranges[..]).copied();
            let group = known.unwrap_or_else(|| self.fill_ranges(name, ports, &peers.ranges));
            groups.push((SetName::PeerRanges, group));
        }
        groups
    }

    fn fill_ranges(&mut self, name: &str, ports: Ports, ranges: &'a [(A, A)]) -> u32 {
        let group = self.number(name, Some(ports));
        for (first, last) in disjoint(ranges) {
            self.insert(SetName::PeerRanges, key::peer(group, first), Data::Through(last.into()));
        }
        self.range_groups.insert(ranges, group);
        group
    }

    fn fill(&mut self, name: &str, ports: Ports, addresses: &'a BTreeSet<A>) -> u32 {
        let group = self.number(name, Some(ports));
        for ip in addresses {
            self.insert(SetName::PeerAddresses, key::peer(group, *ip), Data::None);
        }
        self.groups.insert(addresses, group);
        group
    }
}

/// The smallest list of CIDRs that covers the range.
pub(super) fn range_cidrs<A: Address>((first, last): (A, A)) -> impl Iterator<Item = IpNet> {
    let cidrs: Option<IpSubnets> = match (first.into(), last.into()) {
        (IpAddr::V4(first), IpAddr::V4(last)) => Some(Ipv4Subnets::new(first, last, 0).into()),
        (IpAddr::V6(first), IpAddr::V6(last)) => Some(Ipv6Subnets::new(first, last, 0).into()),
        _ => None,
    };
    cidrs.into_iter().flatten()
}

/// Merges overlapping and adjacent ranges, which the kernel rejects.
pub(super) fn disjoint<A: Address>(ranges: &[(A, A)]) -> Vec<(A, A)> {
    let mut sorted = ranges.to_vec();
    sorted.sort_unstable();
    let mut merged: Vec<(A, A)> = Vec::with_capacity(sorted.len());
    for (first, last) in sorted {
        match merged.last_mut() {
            Some((_, end)) if as_number(first) <= as_number(*end).saturating_add(1) => *end = last.max(*end),
            _ => merged.push((first, last)),
        }
    }
    merged
}

fn as_number<A: Address>(ip: A) -> u128 {
    let ip: IpAddr = ip.into();
    match ip {
        IpAddr::V4(ip) => ip.to_bits().into(),
        IpAddr::V6(ip) => ip.to_bits(),
    }
}

/// Evaluates the rendered rules as the kernel would, and compares the result with the policy table.
#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, Ipv6Addr};
    use std::sync::Arc;

    use super::super::{AdminRuleAction as Said, AdminRuleGroup, AdminRuleList, PodAdminTiers, PodRules, Tiers};
    use super::*;
    use crate::config::Protocol;
    use crate::nft::diff::{Change, delta};

    const A: Ipv4Addr = Ipv4Addr::new(10, 42, 0, 2);
    const B: Ipv4Addr = Ipv4Addr::new(10, 42, 0, 3);
    const REMOTE: Ipv4Addr = Ipv4Addr::new(10, 42, 1, 2);
    const OUTSIDE: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 9);

    const WEB: Ports = Ports::Range { protocol: Protocol::Tcp, first: 80, last: 80 };
    const LOW: Ports = Ports::Range { protocol: Protocol::Tcp, first: 1, last: 1000 };
    const HIGH: Ports = Ports::Range { protocol: Protocol::Udp, first: 4000, last: 5000 };

    fn allowed(name: &str, connections: &[(Ports, Peers)]) -> Option<Arc<Allowed>> {
        Some(Arc::new(Allowed { name: name.into(), connections: connections.iter().cloned().collect() }))
    }

    fn some(addresses: &[Ipv4Addr]) -> Peers {
        Peers { addresses: addresses.iter().copied().collect(), ..Peers::default() }
    }

    fn everybody() -> Peers {
        Peers { everybody: true, ..Peers::default() }
    }

    #[test]
    fn a_range_matches_the_local_dns_server_only_if_it_contains_port_53() {
        let matches = |first, last, port, is_local| {
            let holds = |condition: &Match| match condition {
                Match::Ports(_, first, last) => (*first..=*last).contains(&port),
                other => is_local == (*other == Match::DestinationIsLocal),
            };
            let conditions = port_conditions(Ports::Range { protocol: Protocol::Udp, first, last }, End::Destination);
            conditions.iter().any(|all| all.iter().all(holds))
        };
        for (first, last) in [(53, 53), (1, 65535), (54, 65535), (253, 253), (80, 80)] {
            assert_eq!(matches(first, last, DNS_LISTEN_PORT, true), (first..=last).contains(&DNS_PORT));
            for port in [53, 80, 252, 253, 254] {
                assert_eq!(matches(first, last, port, false), (first..=last).contains(&port));
            }
        }
    }

    fn render<A: Address>(table: &PolicyTable<A>, attached: &[(String, A)], numbers: &mut ChainIds) -> Ruleset {
        super::render(table, attached, PolicyBackend::Nftables, numbers)
    }

    fn for_each_backend(table: &PolicyTable) -> [Ruleset; 3] {
        [PolicyBackend::Nftables, PolicyBackend::NftablesWithoutIntervals, PolicyBackend::Iptables]
            .map(|backend| super::render(table, &attached(), backend, &mut ChainIds::default()))
    }

    fn attached() -> Vec<(String, Ipv4Addr)> {
        vec![("a".into(), A), ("b".into(), B)]
    }

    fn table(rules: &[(&str, PodRules)]) -> PolicyTable {
        let pods = rules.iter().map(|(id, rules)| ((*id).to_owned(), rules.clone())).collect();
        PolicyTable { pods, ..PolicyTable::default() }
    }

    /// The first packet of a connection.
    #[derive(Clone, Copy, Debug)]
    struct Packet {
        from: Ipv4Addr,
        to: Ipv4Addr,
        protocol: Protocol,
        port: u16,
    }

    #[derive(Debug, PartialEq, Eq)]
    enum Verdict {
        Accepted,
        Refused,
        /// The chain ended or returned without a verdict.
        Over,
    }

    fn holds(out: &Ruleset, condition: &Match, packet: Packet) -> bool {
        match condition {
            Match::EstablishedConnection => false,
            Match::InSet(Fields::SourceDestination, set) => {
                out.sets[set].contains_key(&key::pair(packet.from, packet.to))
            }
            Match::Ports(protocol, first, last) => {
                *protocol == packet.protocol && (*first..=*last).contains(&packet.port)
            }
            Match::Source(block) => block.contains(&IpAddr::from(packet.from)),
            Match::Destination(block) => block.contains(&IpAddr::from(packet.to)),
            Match::Peer(end, group, set) => {
                let ip = if *end == End::Source { packet.from } else { packet.to };
                let wanted = key::peer(*group, ip);
                out.sets[set].iter().any(|(first, data)| match data {
                    Data::Through(last) => {
                        first[..4] == wanted[..4] && first[4..] <= wanted[4..] && wanted[4..] <= key::address(*last)[..]
                    }
                    _ => *first == wanted,
                })
            }
            other => panic!("no policy asks for {other:?}"),
        }
    }

    fn follow(out: &Ruleset, chain: &str, packet: Packet) -> Verdict {
        for rule in &out.chains[chain].rules {
            if !rule.matches.iter().all(|condition| holds(out, condition, packet)) {
                continue;
            }
            let ended = match &rule.action {
                Action::Accept => Verdict::Accepted,
                Action::Reject => Verdict::Refused,
                Action::Return => return Verdict::Over,
                Action::Goto(to) => return follow(out, to, packet),
                Action::Jump(to) => follow(out, to, packet),
                Action::Dispatch(fields, map) => {
                    let ip = if *fields == Fields::Source { packet.from } else { packet.to };
                    let Some(Data::Goto(to)) = out.sets[map].get(&key::address(ip)) else { continue };
                    return follow(out, to, packet);
                }
                other => panic!("no policy does {other:?}"),
            };
            if ended != Verdict::Over {
                return ended;
            }
        }
        Verdict::Over
    }

    fn passes(out: &Ruleset, packet: Packet) -> bool {
        follow(out, "forward", packet) != Verdict::Refused
    }

    #[test]
    fn rules_allow_exactly_what_the_table_allows() {
        let ranges = vec![(Ipv4Addr::new(192, 0, 2, 0), Ipv4Addr::new(192, 0, 2, 7)), (OUTSIDE, OUTSIDE)];
        let blocks = Peers { ranges, ..Peers::default() };
        let rules = [
            PodRules::default(),
            PodRules { ingress: allowed("in none", &[]), egress: None },
            PodRules { ingress: allowed("in web", &[(WEB, some(&[B, REMOTE])), (HIGH, everybody())]), egress: None },
            PodRules {
                ingress: allowed("in blocks", &[(WEB, blocks.clone())]),
                egress: allowed("out b", &[(Ports::All, some(&[B]))]),
            },
            PodRules {
                ingress: allowed("overlap", &[(Ports::All, some(&[REMOTE])), (LOW, some(&[B])), (WEB, blocks.clone())]),
                egress: None,
            },
            PodRules { ingress: None, egress: allowed("out blocks", &[(WEB, blocks), (HIGH, some(&[B]))]) },
        ];
        let all = [A, B, REMOTE, OUTSIDE, Ipv4Addr::new(192, 0, 2, 8)];
        for (of_a, of_b) in rules.iter().flat_map(|a| rules.iter().map(move |b| (a, b))) {
            let rulesets = for_each_backend(&table(&[("a", of_a.clone()), ("b", of_b.clone())]));
            let rules_of = |ip| if ip == A { of_a } else { of_b };
            let is_here = |ip| ip == A || ip == B;
            for (from, to) in all.iter().flat_map(|from| all.iter().map(move |to| (*from, *to))) {
                for (protocol, port) in
                    [(Protocol::Tcp, 80), (Protocol::Tcp, 81), (Protocol::Udp, 4500), (Protocol::Sctp, 80)]
                {
                    let may = |rules: &Option<Arc<Allowed>>, peer| {
                        rules.as_ref().is_none_or(|allowed| allowed.permits(peer, protocol, port))
                    };
                    let sent = !is_here(from) || may(&rules_of(from).egress, to);
                    let received = !is_here(to) || may(&rules_of(to).ingress, from);
                    let packet = Packet { from, to, protocol, port };
                    let verdicts = rulesets.each_ref().map(|out| passes(out, packet));
                    assert_eq!(verdicts, [from == to || (sent && received); 3], "{packet:?} {of_a:?} {of_b:?}");
                }
            }
        }
    }

    #[test]
    fn egress_rules_apply_to_node_traffic() {
        let rules = PodRules { ingress: None, egress: allowed("out", &[(WEB, some(&[OUTSIDE]))]) };
        let out = render(&table(&[("a", rules)]), &attached(), &mut ChainIds::default());
        let packet = |from, port| Packet { from, to: OUTSIDE, protocol: Protocol::Tcp, port };
        let ends = [packet(A, 80), packet(A, 81), packet(B, 81)].map(|packet| follow(&out, "input", packet));
        assert_eq!(ends, [Verdict::Over, Verdict::Refused, Verdict::Over]);
    }

    #[test]
    fn adding_a_peer_adds_one_element() {
        let with = |peers: &[Ipv4Addr]| {
            table(&[("a", PodRules { ingress: allowed("in", &[(WEB, some(peers))]), egress: None })])
        };
        let mut numbers = ChainIds::default();
        let before = render(&with(&[REMOTE]), &attached(), &mut numbers);
        let after = render(&with(&[REMOTE, B]), &attached(), &mut numbers);
        let changes = delta(&before, &after).unwrap();
        assert!(
            matches!(&changes[..], [Change::AddElements(SetName::PeerAddresses, added)] if added.len() == 1),
            "{changes:?}"
        );
    }

    #[test]
    fn identical_rules_share_a_chain_and_unattached_pods_have_none() {
        let rules = PodRules { ingress: allowed("in", &[]), egress: None };
        let table = table(&[("a", rules.clone()), ("b", rules.clone()), ("later", rules)]);
        let out = render(&table, &attached(), &mut ChainIds::default());
        assert_eq!(out.chains.keys().filter(|name| name.starts_with("allowed-")).count(), 1);
        assert_eq!(out.sets[&SetName::IngressPods].len(), 2);
    }

    #[test]
    fn shared_peer_groups_are_stored_once() {
        let rules = |name, ports| PodRules { ingress: allowed(name, &[(ports, some(&[B, REMOTE]))]), egress: None };
        let table = table(&[("a", rules("in a", WEB)), ("b", rules("in b", HIGH))]);
        let out = render(&table, &attached(), &mut ChainIds::default());
        assert_eq!(out.sets[&SetName::PeerAddresses].len(), 2);
    }

    #[test]
    fn ports_share_their_ranges_and_pods_share_their_admin_tier() {
        let outside = Peers { ranges: vec![(OUTSIDE, OUTSIDE)], ..Peers::default() };
        let connections = [(WEB, outside.clone()), (HIGH, outside)];
        let rules = |name| PodRules { ingress: allowed(name, &connections), egress: None };
        let mut table = table(&[("a", rules("in a")), ("b", rules("in b"))]);
        let first = Some(Arc::new(AdminRuleList { name: "first".into(), steps: Vec::new() }));
        let tiers = PodAdminTiers { ingress: Tiers { first, last: None }, egress: Tiers::default() };
        table.rulings = [("a".to_owned(), tiers.clone()), ("b".to_owned(), tiers)].into();

        let out = render(&table, &attached(), &mut ChainIds::default());
        assert_eq!(out.sets[&SetName::PeerRanges].len(), 1);
        assert_eq!(out.chains.keys().filter(|name| name.starts_with("ruled-")).count(), 1);
    }

    #[test]
    fn merges_overlapping_and_adjacent_ranges() {
        let ip = |last| Ipv4Addr::new(10, 0, 0, last);
        let ranges = [(ip(20), ip(29)), (ip(0), ip(9)), (ip(5), ip(6)), (ip(10), ip(12)), (ip(14), ip(14))];
        assert_eq!(disjoint(&ranges), [(ip(0), ip(12)), (ip(14), ip(14)), (ip(20), ip(29))]);
        let all = (Ipv4Addr::UNSPECIFIED, Ipv4Addr::BROADCAST);
        assert_eq!(disjoint(&[all, (ip(1), ip(2))]), [all]);
    }

    #[test]
    fn isolated_ipv6_pod_can_do_neighbor_discovery() {
        let ip = |text: &str| text.parse::<Ipv6Addr>().unwrap();
        let ranges = vec![(ip("2001:db8::"), ip("2001:db8::ffff:ffff:ffff:ffff"))];
        let connections = BTreeMap::from([(WEB, Peers { ranges, ..Peers::default() })]);
        let rules = PodRules { ingress: None, egress: Some(Arc::new(Allowed { name: "out".into(), connections })) };
        let table = PolicyTable { pods: BTreeMap::from([("a".to_owned(), rules)]), ..PolicyTable::default() };
        let pod = ip("fd42:0:0:1::2");
        let out = render(&table, &[("a".to_owned(), pod)], &mut ChainIds::default());
        let to_node: Vec<&Action> = out.chains["input"].rules.iter().map(|rule| &rule.action).collect();
        assert_eq!(out.chains["input"].rules[1].matches, [Match::NeighbourDiscovery]);
        assert_eq!(to_node[1], &Action::Accept);
        let Data::Goto(chain) = &out.sets[&SetName::EgressPods][&key::address(pod)] else { panic!("{out:?}") };
        // Old kernels get CIDR matches instead.
        let backend = PolicyBackend::NftablesWithoutIntervals;
        let old = super::render(&table, &[("a".to_owned(), pod)], backend, &mut ChainIds::default());
        let Action::Goto(chain) = &old.chains[chain].rules[0].action else { panic!("{old:?}") };
        let block = Match::Destination("2001:db8::/64".parse().unwrap());
        assert_eq!(old.chains[chain].rules[0].matches.last(), Some(&block));
    }

    #[test]
    fn admin_tier_precedes_and_baseline_tier_replaces_pod_rules() {
        let ruling = |name: &str, steps: &[(Said, Ports, Peers)]| {
            let step = |(verdict, ports, peers): &(Said, Ports, Peers)| AdminRuleGroup {
                verdict: *verdict,
                connections: BTreeMap::from([(*ports, peers.clone())]),
            };
            Some(Arc::new(AdminRuleList { name: name.into(), steps: steps.iter().map(step).collect() }))
        };
        let outside = Peers { ranges: vec![(OUTSIDE, OUTSIDE)], ..Peers::default() };
        // The first and the last step have the same ports.
        let first = [
            (Said::Accept, WEB, some(&[REMOTE])),
            (Said::Refuse, HIGH, everybody()),
            (Said::Pass, Ports::All, some(&[B])),
            (Said::Refuse, WEB, some(&[B, OUTSIDE])),
        ];
        let first = ruling("first", &first);
        let last = ruling("last", &[(Said::Accept, WEB, outside), (Said::Refuse, Ports::All, everybody())]);
        let tiers = [
            Tiers::default(),
            Tiers { first: first.clone(), last: None },
            Tiers { first: None, last: last.clone() },
            Tiers { first, last },
        ];
        for own in [None, allowed("none", &[]), allowed("b", &[(Ports::All, some(&[B]))])] {
            for tiers in &tiers {
                let pods =
                    own.iter().map(|own| ("a".to_owned(), PodRules { ingress: Some(own.clone()), egress: None }));
                let rulings = PodAdminTiers { ingress: tiers.clone(), egress: Tiers::default() };
                let table = PolicyTable { pods: pods.collect(), rulings: [("a".to_owned(), rulings)].into() };
                let rulesets = for_each_backend(&table);
                for (from, protocol, port) in [REMOTE, B, OUTSIDE].into_iter().flat_map(|from| {
                    [(Protocol::Tcp, 80), (Protocol::Tcp, 81), (Protocol::Udp, 4500)]
                        .map(|(kind, port)| (from, kind, port))
                }) {
                    let packet = Packet { from, to: A, protocol, port };
                    let wanted = tiers.permit(own.as_deref(), from, protocol, port);
                    let verdicts = rulesets.each_ref().map(|out| passes(out, packet));
                    assert_eq!(verdicts, [wanted; 3], "{packet:?} {own:?} {tiers:?}");
                }
            }
        }
    }

    #[test]
    fn first_matching_admin_rule_wins() {
        let step = |verdict, peers| AdminRuleGroup { verdict, connections: BTreeMap::from([(WEB, peers)]) };
        let steps = vec![step(Said::Accept, some(&[B])), step(Said::Refuse, everybody())];
        let first = Some(Arc::new(AdminRuleList { name: "first".into(), steps }));
        let tiers = Tiers { first, last: None };
        let closed = Allowed::default();
        let permits = |peer, port| tiers.permit(Some(&closed), peer, Protocol::Tcp, port);
        assert!(permits(B, 80) && !permits(REMOTE, 80) && !permits(B, 81));
        assert!(tiers.permit(None, REMOTE, Protocol::Tcp, 81));
    }
}
