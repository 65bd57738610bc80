//! Renders pods' policy rules into an nftables ruleset. IDs are kept in [`ChainIds`], so that successive rulesets
//! differ only where policies or addresses do.
//!
//! The first packet of a connection costs two address lookups, regardless of the number of pods and policies. A
//! restricted pod's chain has one or two rules per port range, each with a lookup in a set shared by all chains. Pods
//! with the same rules share a chain. An allowed packet returns, so that the other direction is checked next.

mod tiers;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::{IpSubnets, Ipv4Subnets, Ipv6Subnets};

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
    out: Ruleset,
}

/// Renders the table for the attached pods.
pub(super) fn render<'a, A: Address>(
    table: &'a PolicyTable<A>,
    attached: &[(String, A)],
    numbers: &'a mut ChainIds,
) -> Ruleset {
    let previous = std::mem::take(&mut numbers.known);
    let sets = SetName::OF_POLICIES.map(|name| (name, Elements::new())).into();
    let out = Ruleset { chains: base_chains::<A>(), sets };
    let mut rendering = Rendering { previous, numbers, groups: HashMap::new(), out };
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
        let mut rules = self.connection_rules(&allowed.name, &allowed.connections, peer, &Action::Return);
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
    ) -> Vec<Rule> {
        let mut rules = Vec::new();
        for (ports, peers) in connections {
            let groups = if peers.everybody { Vec::new() } else { self.groups(name, *ports, peers) };
            for to_ports in port_conditions(*ports, peer) {
                rules.extend(peers.everybody.then(|| Rule::new(to_ports.clone(), action.clone())));
                let to_peers =
                    groups.iter().map(|(set, group)| [&to_ports[..], &[Match::Peer(peer, *group, *set)]].concat());
                rules.extend(to_peers.map(|matches| Rule::new(matches, action.clone())));
            }
        }
        rules
    }

    /// Fills the peers' groups and returns them.
    fn groups(&mut self, name: &str, ports: Ports, peers: &'a Peers<A>) -> Vec<(SetName, u32)> {
        let mut groups = Vec::new();
        if !peers.addresses.is_empty() {
            let known = self.groups.get(&peers.addresses).copied();
            let group = match known {
                Some(group) => group,
                None => self.fill(name, ports, &peers.addresses),
            };
            groups.push((SetName::PeerAddresses, group));
        }
        if !peers.ranges.is_empty() {
            let group = self.number(name, Some(ports));
            for (first, last) in disjoint(&peers.ranges) {
                self.insert(SetName::PeerRanges, key::peer(group, first), Data::Through(last.into()));
            }
            groups.push((SetName::PeerRanges, group));
        }
        groups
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

/// Rewrites the ruleset without the interval set, for kernels before 5.6, using one rule per CIDR.
pub(super) fn without_ranges(mut out: Ruleset) -> Ruleset {
    let ranges = out.sets.remove(&SetName::PeerRanges).unwrap_or_default();
    for chain in out.chains.values_mut() {
        chain.rules = std::mem::take(&mut chain.rules).into_iter().flat_map(|rule| by_blocks(rule, &ranges)).collect();
    }
    out
}

fn by_blocks(rule: Rule, ranges: &Elements) -> Vec<Rule> {
    let peer = rule.matches.iter().find_map(|one| match one {
        Match::Peer(end, group, SetName::PeerRanges) => Some((*end, *group)),
        _ => None,
    });
    let Some((end, group)) = peer else { return vec![rule] };
    let others: Vec<Match> = rule.matches.iter().filter(|one| !matches!(one, Match::Peer(..))).cloned().collect();
    let of_group = ranges.iter().filter_map(|(key, data)| match (key.strip_prefix(&group.to_be_bytes()), data) {
        (Some(first), Data::Through(last)) => blocks(first, *last),
        _ => None,
    });
    let by_block = of_group.flatten().map(|block| {
        // A /0 needs no match.
        let condition = match end {
            End::Source => Match::Source(block),
            End::Destination => Match::Destination(block),
        };
        let condition = Some(condition).filter(|_| block.prefix_len() > 0);
        Rule { matches: others.iter().cloned().chain(condition).collect(), ..rule.clone() }
    });
    by_block.collect()
}

/// The smallest list of CIDRs that covers the range from `first` to `last`.
fn blocks(first: &[u8], last: IpAddr) -> Option<IpSubnets> {
    Some(match last {
        IpAddr::V4(last) => Ipv4Subnets::new(Ipv4Addr::from(*first.first_chunk::<4>()?), last, 0).into(),
        IpAddr::V6(last) => Ipv6Subnets::new(Ipv6Addr::from(*first.first_chunk::<16>()?), last, 0).into(),
    })
}

/// Merges overlapping and adjacent ranges, which the kernel rejects.
fn disjoint<A: Address>(ranges: &[(A, A)]) -> Vec<(A, A)> {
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
            PodRules { ingress: None, egress: allowed("out blocks", &[(WEB, blocks), (HIGH, some(&[B]))]) },
        ];
        let all = [A, B, REMOTE, OUTSIDE, Ipv4Addr::new(192, 0, 2, 8)];
        for (of_a, of_b) in rules.iter().flat_map(|a| rules.iter().map(move |b| (a, b))) {
            let out =
                render(&table(&[("a", of_a.clone()), ("b", of_b.clone())]), &attached(), &mut ChainIds::default());
            let on_old_kernels = without_ranges(out.clone());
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
                    let verdicts = [&out, &on_old_kernels].map(|out| passes(out, packet));
                    assert_eq!(verdicts, [from == to || (sent && received); 2], "{packet:?} {of_a:?} {of_b:?}");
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
        let old = without_ranges(out.clone());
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
                let out = render(&table, &attached(), &mut ChainIds::default());
                let on_old_kernels = without_ranges(out.clone());
                for (from, protocol, port) in [REMOTE, B, OUTSIDE].into_iter().flat_map(|from| {
                    [(Protocol::Tcp, 80), (Protocol::Tcp, 81), (Protocol::Udp, 4500)]
                        .map(|(kind, port)| (from, kind, port))
                }) {
                    let packet = Packet { from, to: A, protocol, port };
                    let wanted = tiers.permit(own.as_deref(), from, protocol, port);
                    let verdicts = [&out, &on_old_kernels].map(|out| passes(out, packet));
                    assert_eq!(verdicts, [wanted; 2], "{packet:?} {own:?} {tiers:?}");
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
