//! Renders Services, host ports and addresses into an nftables ruleset. The IDs assigned to Services are kept in
//! [`StableIds`], so that successive rulesets differ only where the inputs do.
//!
//! One verdict map lookup finds a Service's chain, regardless of the number of Services. The chain has one rule, which
//! draws a random number and looks up the endpoint in a map that it shares with other Services.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::hash::Hash;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use ipnet::{IpNet, Ipv4Net, Ipv6Net};

use super::model::{Action, Chain, ChainKind, Data, Elements, Fields, Hook, Match, Rule, Ruleset, SetName, key};
use super::port_conflicts::{self, PortArbiter};
use crate::config::{DnsRedirect, HostPort, Protocol};
use crate::family::Address;
use crate::listening_ports::Listeners;
use crate::proxy_source;
use crate::service::{DNS_REPLACEMENT_PREFIX, Endpoint, ServiceIndex, ServicePort, TrafficPolicy};

const LOOPBACK: IpNet = IpNet::V4(Ipv4Net::new_assert(Ipv4Addr::new(127, 0, 0, 0), 8));
/// The only loopback address on which node ports and host ports are served.
const LOCALHOST: IpNet = IpNet::V4(Ipv4Net::new_assert(Ipv4Addr::LOCALHOST, 32));
/// IPv6 cannot route traffic for `::1` off the host, so only host processes serve it.
const LOOPBACK6: IpNet = IpNet::V6(Ipv6Net::new_assert(Ipv6Addr::LOCALHOST, 128));
pub(crate) const LINK_LOCAL6: IpNet = IpNet::V6(Ipv6Net::new_assert(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0), 10));
const DNS_PORT: u16 = 53;
/// How many source ranges one chain checks in sequence.
const MAX_RANGES_PER_CHAIN: usize = 16;

/// All inputs of one IP family's table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Inputs<A: Address = Ipv4Addr> {
    pub(crate) bridge: String,
    pub(crate) cluster_cidr: A::Net,
    pub(crate) service_cidr: A::Net,
    pub(crate) pod_cidr: Option<A::Net>,
    pub(crate) node_ip: A,
    /// The other nodes' addresses.
    pub(crate) nodes: Vec<A>,
    /// The host's listening sockets.
    pub(crate) listeners: Listeners<A>,
    pub(crate) services: ServiceIndex<A>,
    pub(crate) dns: Option<DnsRedirect<A>>,
    /// The other nodes' pod gateway addresses.
    pub(crate) neighbours: Vec<A>,
    /// Pod IPs and their host ports in this family.
    pub(crate) host_ports: Vec<(A, HostPort)>,
}

impl<A: Address> Inputs<A> {
    /// The inputs at startup.
    pub(crate) fn new(bridge: &str, cluster_cidr: A::Net, service_cidr: A::Net, node_ip: A) -> Self {
        Self {
            bridge: bridge.to_owned(),
            cluster_cidr,
            service_cidr,
            pod_cidr: None,
            node_ip,
            nodes: Vec::new(),
            listeners: Listeners::default(),
            services: ServiceIndex::default(),
            dns: None,
            neighbours: Vec::new(),
            host_ports: Vec::new(),
        }
    }
}

/// IDs of endpoint groups and of endpoints with session affinity. They are stable and never reused. A group's even ID
/// covers all endpoints of a Service port, and the next odd ID the local ones.
#[derive(Debug)]
pub(crate) struct StableIds<A: Address = Ipv4Addr> {
    groups: IdAllocator<String>,
    endpoints: IdAllocator<(u32, Endpoint<A>)>,
}

impl<A: Address> Default for StableIds<A> {
    fn default() -> Self {
        Self { groups: IdAllocator::default(), endpoints: IdAllocator::default() }
    }
}

#[derive(Debug)]
struct IdAllocator<K> {
    assigned: HashMap<K, u32>,
    next: u32,
}

impl<K> Default for IdAllocator<K> {
    fn default() -> Self {
        Self { assigned: HashMap::new(), next: 0 }
    }
}

impl<K: Hash + Eq> IdAllocator<K> {
    fn id_for(&mut self, name: K) -> u32 {
        let next = self.next;
        let number = *self.assigned.entry(name).or_insert(next);
        if number == next {
            self.next = next.wrapping_add(2);
        }
        number
    }
}

impl<A: Address> StableIds<A> {
    /// Drops the IDs of deleted Services and endpoints.
    fn retain(&mut self, ports: &[ServicePort<A>]) {
        let alive: HashSet<&str> = ports.iter().map(|port| port.name.as_str()).collect();
        self.groups.assigned.retain(|name, _| alive.contains(name.as_str()));
        let groups = &self.groups.assigned;
        let sticky: HashSet<(u32, Endpoint<A>)> = ports
            .iter()
            .filter(|port| port.affinity.is_some())
            .filter_map(|port| groups.get(&port.name).map(|group| (*group, port)))
            .flat_map(|(group, port)| port.endpoints.iter().map(move |endpoint| (group, *endpoint)))
            .collect();
        self.endpoints.assigned.retain(|key, _| sticky.contains(key));
    }

    /// Drops the IDs that `old` uses and `new` does not.
    pub(super) fn release(&mut self, old: &[ServicePort<A>], new: &[ServicePort<A>]) {
        let new: HashMap<&str, &ServicePort<A>> = new.iter().map(|port| (port.name.as_str(), port)).collect();
        for port in old {
            let Some(group) = self.groups.assigned.get(&port.name).copied() else { continue };
            let successor = new.get(port.name.as_str());
            if successor.is_none() {
                self.groups.assigned.remove(&port.name);
            }
            if port.affinity.is_some() {
                let sticky = successor.filter(|port| port.affinity.is_some());
                let sticky: HashSet<&Endpoint<A>> = sticky.into_iter().flat_map(|port| &port.endpoints).collect();
                for endpoint in port.endpoints.iter().filter(|endpoint| !sticky.contains(endpoint)) {
                    self.endpoints.assigned.remove(&(group, *endpoint));
                }
            }
        }
    }

    #[cfg(test)]
    pub(super) fn count(&self) -> usize {
        self.groups.assigned.len() + self.endpoints.assigned.len()
    }
}

/// Renders the ruleset for these inputs.
pub(crate) fn render<A: Address>(inputs: &Inputs<A>, numbers: &mut StableIds<A>) -> Ruleset {
    let mut out = empty_ruleset();
    base_chains(inputs, &mut out);
    let guard = PortArbiter::new(inputs);
    for (protocol, ip, port) in guard.host_exceptions() {
        let key = key::address_port(ip, protocol, port);
        insert(&mut out, SetName::Services, key.clone(), Data::Goto("own".into()));
        insert(&mut out, SetName::Unserved, key, Data::Goto("own".into()));
    }
    let ports = effective_ports(inputs, &guard);
    numbers.retain(&ports);
    add_ports(inputs, &ports, numbers, &mut out);
    for (pod, port) in guard.host_ports() {
        let (set, key) = match port_conflicts::address::<A>(port) {
            Some(ip) => (SetName::HostAddressPorts, key::address_port(ip, port.protocol, port.host_port)),
            None => (SetName::HostPorts, key::port(port.protocol, port.host_port)),
        };
        insert(&mut out, set, key, Data::Endpoint((*pod).into(), port.pod_port));
        insert(&mut out, SetName::Hairpin, key::pair(*pod, *pod), Data::None);
    }
    out
}

/// Renders only these effective ports.
pub(super) fn render_ports<A: Address>(
    inputs: &Inputs<A>,
    ports: &[ServicePort<A>],
    numbers: &mut StableIds<A>,
) -> Ruleset {
    let mut out = empty_ruleset();
    add_ports(inputs, ports, numbers, &mut out);
    out
}

fn empty_ruleset() -> Ruleset {
    Ruleset { chains: BTreeMap::new(), sets: SetName::of_services().map(|name| (name, Elements::new())).collect() }
}

fn add_ports<A: Address>(inputs: &Inputs<A>, ports: &[ServicePort<A>], numbers: &mut StableIds<A>, out: &mut Ruleset) {
    let ranges = PodCidrs { cluster: inputs.cluster_cidr.into(), pods: inputs.pod_cidr.map(Into::into) };
    for port in ports {
        let group = numbers.groups.id_for(port.name.clone());
        service_port(port, ranges, group, &mut numbers.endpoints, out);
    }
}

/// The Service ports after conflict resolution, with the cluster DNS IP pointing to the node's own DNS server, plus the
/// fallback IP for other nodes' DNS servers. A table with a replacement for that server keeps both IPs.
pub(crate) fn effective_ports<A: Address>(inputs: &Inputs<A>, guard: &PortArbiter<'_, A>) -> Vec<ServicePort<A>> {
    let services = inputs.services.ports();
    let is_replaced = services.clone().any(|port| port.name.starts_with(DNS_REPLACEMENT_PREFIX));
    let dns = inputs.dns.filter(|_| !is_replaced).and_then(|dns| Some((dns, dns.server_endpoint()?)));
    let Some((dns, (ip, port))) = dns else { return services.map(|port| guard.service(port)).collect() };
    let taken = |port: &&ServicePort<A>| port.cluster_ip == Some(dns.vip) && port.port == DNS_PORT;
    let mut ports: Vec<_> = services.filter(|port| !taken(port)).map(|port| guard.service(port)).collect();
    let own = Endpoint { ip, port, local: true };
    ports.extend(dns_ports("dns", dns.vip, &[own]));
    ports.extend(fallback_dns_ports(dns, &inputs.neighbours));
    ports
}

/// The ports of the fallback IP, which lead to the DNS servers of other nodes.
pub(super) fn fallback_dns_ports<A: Address>(dns: DnsRedirect<A>, neighbours: &[A]) -> Vec<ServicePort<A>> {
    let others: Vec<_> = neighbours.iter().map(|ip| Endpoint { ip: *ip, port: DNS_PORT, local: false }).collect();
    dns.elsewhere.into_iter().flat_map(|vip| dns_ports("dns-elsewhere", vip, &others)).collect()
}

fn dns_ports<A: Address>(name: &str, vip: A, servers: &[Endpoint<A>]) -> [ServicePort<A>; 2] {
    [("udp", Protocol::Udp), ("tcp", Protocol::Tcp)].map(|(suffix, protocol)| ServicePort {
        name: format!("{name}:{suffix}"),
        protocol,
        port: DNS_PORT,
        cluster_ip: Some(vip),
        external_ips: Vec::new(),
        load_balancer_ips: Vec::new(),
        source_ranges: Vec::new(),
        node_port: None,
        endpoints: servers.to_vec(),
        lasting: Vec::new(),
        affinity: None,
        internal_policy: TrafficPolicy::Cluster,
        external_policy: TrafficPolicy::Cluster,
    })
}

fn base_chains<A: Address>(inputs: &Inputs<A>, out: &mut Ruleset) {
    use Action::{Dispatch, Goto, Jump, Mark, Masquerade, Reject, Translate};
    let lo = || "lo".to_owned();
    let local = Match::DestinationIsLocal;
    let cluster: IpNet = inputs.cluster_cidr.into();
    let pods: Option<IpNet> = inputs.pod_cidr.map(Into::into);
    let mut base = |name: &str, kind: ChainKind, rules: Vec<Rule>| {
        out.chains.insert(name.to_owned(), Chain { kind, rules });
    };
    // `route_localnet` is enabled so that node ports work on 127.0.0.1. Keep remote hosts from exploiting it.
    if !A::IS_IPV6 {
        let from_outside = Rule::new([Match::InterfaceInNot(lo()), Match::Destination(LOOPBACK)], Action::Drop);
        base("raw-prerouting", ChainKind::Filter(Hook::Prerouting, -300), vec![from_outside]);
    }
    for (name, hook) in [("nat-prerouting", Hook::Prerouting), ("nat-output", Hook::Output)] {
        base(name, ChainKind::Nat(hook, -100), vec![Rule::new([], Jump("frontends".into()))]);
    }
    let from_outside = [Match::NotSource(cluster), Match::InSet(Fields::Destination, SetName::ClusterIps)];
    base(
        "frontends",
        ChainKind::Regular,
        vec![
            Rule::new(from_outside, Mark),
            Rule::new([], Dispatch(Fields::DestinationProtocolPort, SetName::Services)),
            Rule::new([local.clone()], Goto("node-frontends".into())),
        ],
    );
    let hosts_own = if A::IS_IPV6 {
        vec![Match::Destination(LOOPBACK6)]
    } else {
        vec![Match::Destination(LOOPBACK), Match::NotDestination(LOCALHOST)]
    };
    base(
        "node-frontends",
        ChainKind::Regular,
        vec![
            Rule::new([], Translate(Fields::DestinationProtocolPort, SetName::HostAddressPorts)),
            // Local resolvers and similar services use other loopback addresses, and must keep them while they restart.
            Rule::new(hosts_own, Action::Accept),
            Rule::new([], Translate(Fields::ProtocolPort, SetName::HostPorts)),
            Rule::new([], Dispatch(Fields::ProtocolPort, SetName::NodePorts)),
        ],
    );
    // A packet that still has a cluster IP after DNAT has no endpoint.
    let unserved = Rule::new([Match::NewConnection], Dispatch(Fields::DestinationProtocolPort, SetName::Unserved));
    let to_cluster_ip = Rule::new([Match::InSet(Fields::Destination, SetName::ClusterIps)], Reject);
    let unserved_node =
        Rule::new([Match::NewConnection, local], Dispatch(Fields::ProtocolPort, SetName::UnservedNodePorts));
    base("refuse", ChainKind::Regular, vec![Rule::new([], Reject)]);
    // Traffic for host processes is neither forwarded nor rejected.
    base("own", ChainKind::Regular, vec![Rule::new([], Action::Accept)]);
    // A pod's link-local address would bypass NetworkPolicies.
    let unknown = [Match::InterfaceIn(inputs.bridge.clone()), Match::Source(LINK_LOCAL6), Match::NewConnection];
    let unknown = A::IS_IPV6.then(|| Rule::new(unknown, Action::Drop));
    let to_node = unknown.into_iter().chain([unserved.clone(), unserved_node]).collect();
    base("filter-input", ChainKind::Filter(Hook::Input, -10), to_node);
    // A reply in conntrack state INVALID is not un-NATed, and its receiver would reset the connection.
    let misplaced = pods.map(|pods| Rule::new([Match::Source(pods), Match::InvalidConnection], Action::Drop));
    let forward = misplaced.into_iter().chain([unserved.clone(), to_cluster_ip.clone()]).collect();
    base("filter-forward", ChainKind::Filter(Hook::Forward, -10), forward);
    base("filter-output", ChainKind::Filter(Hook::Output, -10), vec![unserved, to_cluster_ip]);

    let hairpin = [Match::DestinationTranslated, Match::InSet(Fields::SourceDestination, SetName::Hairpin)];
    let mut postrouting =
        vec![Rule::new([Match::InterfaceOut(lo())], Action::Accept), Rule::new([Match::Marked], Masquerade)];
    postrouting.extend((!A::IS_IPV6).then(|| Rule::new([Match::Source(LOOPBACK)], Masquerade)));
    postrouting.push(Rule::new(hairpin, Masquerade));
    if let Some(pods) = pods {
        postrouting.push(proxy_source::rule(cluster, pods));
        let leaving =
            [Match::Source(pods), Match::NotDestination(cluster), Match::InterfaceOutNot(inputs.bridge.clone())];
        postrouting.push(Rule::new(leaving, Masquerade));
    }
    base("nat-postrouting", ChainKind::Nat(Hook::Postrouting, 100), postrouting);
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
            let name = format!("endpoint-{number}");
            let translate = Action::TranslateTo(endpoint.ip.into(), endpoint.port);
            let chosen =
                vec![Rule::new([], Action::UpdateAffinity { endpoint: number, keep }), Rule::new([], translate)];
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

/// If two Services have the same address and port, the first wins.
fn insert(out: &mut Ruleset, set: SetName, key: Vec<u8>, data: Data) {
    out.sets.entry(set).or_default().entry(key).or_insert(data);
}

/// Tests of the rules rendered for small Service tables.
#[cfg(test)]
mod tests {
    use std::net::IpAddr;
    use std::time::Duration;

    use super::*;
    use crate::config::PortConflict;
    use crate::service::ServiceTable;

    const VIP: Ipv4Addr = Ipv4Addr::new(10, 43, 0, 7);
    const NODE: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);
    const EXTERNAL: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 5);
    const A: Endpoint = Endpoint { ip: Ipv4Addr::new(10, 42, 0, 2), port: 8080, local: true };
    const B: Endpoint = Endpoint { ip: Ipv4Addr::new(10, 42, 1, 2), port: 8080, local: false };

    fn inputs(ports: Vec<ServicePort>) -> Inputs {
        Inputs {
            bridge: "rk0".into(),
            cluster_cidr: "10.42.0.0/16".parse().unwrap(),
            service_cidr: "10.43.0.0/16".parse().unwrap(),
            node_ip: NODE,
            nodes: Vec::new(),
            listeners: Listeners::default(),
            pod_cidr: Some("10.42.0.0/24".parse().unwrap()),
            services: ServiceTable { ports }.into(),
            dns: None,
            neighbours: Vec::new(),
            host_ports: Vec::new(),
        }
    }

    fn web(endpoints: &[Endpoint]) -> ServicePort {
        ServicePort {
            name: "default/web:http".into(),
            protocol: Protocol::Tcp,
            port: 80,
            cluster_ip: Some(VIP),
            external_ips: vec![EXTERNAL],
            load_balancer_ips: Vec::new(),
            source_ranges: Vec::new(),
            node_port: Some(30080),
            endpoints: endpoints.to_vec(),
            lasting: Vec::new(),
            affinity: None,
            internal_policy: TrafficPolicy::Cluster,
            external_policy: TrafficPolicy::Cluster,
        }
    }

    fn rendered(port: ServicePort) -> Ruleset {
        render(&inputs(vec![port]), &mut StableIds::default())
    }

    fn vip_key() -> Vec<u8> {
        key::address_port(VIP, Protocol::Tcp, 80)
    }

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

    #[test]
    fn ids_are_stable_when_other_services_change() {
        let mut numbers = StableIds::default();
        let mut other = web(&[A]);
        other.name = "default/api:http".into();
        other.cluster_ip = Some(Ipv4Addr::new(10, 43, 0, 8));
        (other.external_ips, other.node_port) = (Vec::new(), None);
        render(&inputs(vec![other.clone(), web(&[A])]), &mut numbers);
        let alone = render(&inputs(vec![web(&[A])]), &mut numbers);
        assert_eq!(alone.sets[&SetName::Services][&vip_key()], Data::Goto("all-2".into()));
        let again = render(&inputs(vec![other, web(&[A])]), &mut numbers);
        assert!(again.chains.contains_key("all-4"), "a number is not given twice");
    }

    #[test]
    fn node_dns_server_replaces_dns_service() {
        let mut dns = web(&[B]);
        (dns.port, dns.protocol) = (53, Protocol::Udp);
        let mut inputs = inputs(vec![dns]);
        inputs.dns = Some(DnsRedirect { vip: VIP, server: "10.42.0.1:1053".parse().unwrap(), elsewhere: None });
        let out = render(&inputs, &mut StableIds::default());
        let values: BTreeSet<String> = out.sets[&SetName::Endpoints].values().map(|data| format!("{data:?}")).collect();
        assert_eq!(values, BTreeSet::from(["Endpoint(10.42.0.1, 1053)".to_owned()]));
        assert_eq!(out.sets[&SetName::Services].len(), 2, "udp and tcp");
    }

    #[test]
    fn dns_replacement_takes_precedence_over_node_dns_server() {
        let mut dns = web(&[B]);
        (dns.name, dns.port) = (format!("{DNS_REPLACEMENT_PREFIX}dns"), 53);
        let mut inputs = inputs(vec![dns]);
        inputs.dns = Some(DnsRedirect { vip: VIP, server: "10.42.0.1:53".parse().unwrap(), elsewhere: None });
        let out = render(&inputs, &mut StableIds::default());
        let servers: Vec<&Data> = out.sets[&SetName::Endpoints].values().collect();
        assert_eq!(servers, [&Data::Endpoint(B.ip.into(), B.port)]);
    }

    #[test]
    fn fallback_dns_ip_reaches_other_nodes() {
        let mut inputs = inputs(Vec::new());
        let elsewhere = Some(Ipv4Addr::new(169, 254, 20, 11));
        inputs.dns = Some(DnsRedirect { vip: VIP, server: "10.42.0.1:53".parse().unwrap(), elsewhere });
        let alone = render(&inputs, &mut StableIds::default());
        inputs.neighbours = vec![Ipv4Addr::new(10, 42, 1, 1), Ipv4Addr::new(10, 42, 2, 1)];
        let out = render(&inputs, &mut StableIds::default());
        let servers = |out: &Ruleset| -> BTreeSet<String> {
            out.sets[&SetName::Endpoints].values().map(|data| format!("{data:?}")).collect()
        };
        assert_eq!(servers(&alone), BTreeSet::from(["Endpoint(10.42.0.1, 53)".to_owned()]));
        assert_eq!(servers(&out).len(), 3);
        assert_eq!(out.sets[&SetName::Services].len(), 4, "udp and tcp, here and elsewhere");
        assert_eq!(alone.sets[&SetName::Services].len(), 2);
        // Cluster IPs without a Service are rejected, so resolvers do not wait for a timeout.
        assert_eq!(alone.sets[&SetName::ClusterIps], out.sets[&SetName::ClusterIps]);
    }

    #[test]
    fn forwards_host_ports_to_pod() {
        let mut inputs = inputs(Vec::new());
        let port =
            |host_ip| HostPort { host_ip, host_ip6: None, host_port: 80, pod_port: 8080, protocol: Protocol::Tcp };
        inputs.host_ports = vec![(A.ip, port(None)), (A.ip, port(Some(EXTERNAL)))];
        let out = render(&inputs, &mut StableIds::default());
        let everywhere = key::port(Protocol::Tcp, 80);
        assert_eq!(out.sets[&SetName::HostPorts][&everywhere], Data::Endpoint(A.ip.into(), 8080));
        let one = key::address_port(EXTERNAL, Protocol::Tcp, 80);
        assert_eq!(out.sets[&SetName::HostAddressPorts][&one], Data::Endpoint(A.ip.into(), 8080));
    }

    #[test]
    fn services_cannot_take_host_ports_or_reserved_addresses() {
        let api = 6443;
        let other = Ipv4Addr::new(192, 0, 2, 2);
        let outside = |ip| {
            let mut port = web(&[A]);
            (port.port, port.external_ips, port.load_balancer_ips) = (api, vec![ip], vec![ip]);
            port
        };
        let fronts = |port: ServicePort, listeners: Listeners| {
            let mut inputs = inputs(vec![port]);
            // Another node that reports this node's IP changes nothing.
            (inputs.listeners, inputs.nodes) = (listeners, vec![other, NODE]);
            let out = render(&inputs, &mut StableIds::default());
            let all = [SetName::Services, SetName::Unserved, SetName::NodePorts, SetName::UnservedNodePorts];
            all.iter().flat_map(|set| out.sets[set].keys().cloned()).collect::<BTreeSet<Vec<u8>>>()
        };
        let listening = || Listeners::from([(Protocol::Tcp, Ipv4Addr::UNSPECIFIED, api)]);
        let node = key::address_port(NODE, Protocol::Tcp, api);
        assert!(fronts(outside(NODE), Listeners::default()).contains(&node), "nobody else answers there");
        assert!(!fronts(outside(NODE), listening()).contains(&node));
        let mut unserved = outside(NODE);
        unserved.endpoints = Vec::new();
        assert!(!fronts(unserved, listening()).contains(&node), "nor are clients refused");
        let external = key::address_port(EXTERNAL, Protocol::Tcp, api);
        assert!(fronts(outside(EXTERNAL), listening()).contains(&external), "another address, the same port");
        for ip in
            [other, VIP, A.ip, Ipv4Addr::LOCALHOST, Ipv4Addr::new(169, 254, 169, 254), Ipv4Addr::new(224, 0, 0, 251)]
        {
            let key = key::address_port(ip, Protocol::Tcp, api);
            assert_eq!(
                fronts(outside(ip), Listeners::default()).contains(&key),
                ip == VIP,
                "{ip}: only its own cluster IP"
            );
        }
        let node_port = key::port(Protocol::Tcp, 30080);
        assert!(fronts(web(&[A]), listening()).contains(&node_port));
        let on_node_port = Listeners::from([(Protocol::Tcp, NODE, 30080)]);
        assert!(!fronts(web(&[A]), on_node_port).contains(&node_port));
    }

    #[test]
    fn drops_endpoints_with_node_local_addresses() {
        let inner = |ip| Endpoint { ip, port: 2379, local: false };
        let out = rendered(web(&[inner(Ipv4Addr::LOCALHOST), inner(Ipv4Addr::new(169, 254, 169, 254)), B]));
        let endpoints: Vec<&Data> = out.sets[&SetName::Endpoints].values().collect();
        assert_eq!(endpoints, [&Data::Endpoint(B.ip.into(), 8080)]);
    }

    #[test]
    fn host_process_wins_over_host_port() {
        let mut inputs = inputs(Vec::new());
        let port =
            |host_ip| HostPort { host_ip, host_ip6: None, host_port: 22, pod_port: 8080, protocol: Protocol::Tcp };
        inputs.host_ports = vec![(A.ip, port(None)), (A.ip, port(Some(EXTERNAL)))];
        inputs.listeners = Listeners::from([(Protocol::Tcp, Ipv4Addr::UNSPECIFIED, 22)]);
        let out = render(&inputs, &mut StableIds::default());
        assert!(out.sets[&SetName::HostPorts].is_empty() && out.sets[&SetName::HostAddressPorts].is_empty());
        // A process that listens only on another address keeps that address.
        inputs.listeners = Listeners::from([(Protocol::Tcp, EXTERNAL, 22)]);
        let out = render(&inputs, &mut StableIds::default());
        assert!(!out.sets[&SetName::HostPorts].is_empty() && out.sets[&SetName::HostAddressPorts].is_empty());
    }

    #[test]
    fn host_port_excludes_addresses_of_host_processes_and_dns() {
        let mut inputs = inputs(Vec::new());
        let port = HostPort { host_ip: None, host_ip6: None, host_port: 53, pod_port: 5353, protocol: Protocol::Udp };
        let resolver = Ipv4Addr::new(127, 0, 0, 53);
        inputs.host_ports = vec![(A.ip, port.clone())];
        inputs.listeners = Listeners::from([(Protocol::Udp, resolver, 53), (Protocol::Udp, resolver, 5355)]);
        let gateway = Ipv4Addr::new(10, 42, 0, 1);
        inputs.dns = Some(DnsRedirect { vip: VIP, server: std::net::SocketAddrV4::new(gateway, 53), elsewhere: None });
        let out = render(&inputs, &mut StableIds::default());
        let own = |ip, port| out.sets[&SetName::Services].get(&key::address_port(ip, Protocol::Udp, port)).cloned();
        let kept = Some(Data::Goto("own".into()));
        assert_eq!((own(resolver, 53), own(gateway, 53)), (kept.clone(), kept));
        assert_eq!(own(resolver, 5355), None, "nobody else wants it");
        assert!(out.sets[&SetName::HostPorts].contains_key(&key::port(Protocol::Udp, 53)), "all other addresses");
        let told = PortArbiter::new(&inputs).conflicts(&port);
        assert_eq!(told, [PortConflict::Program { ip: resolver.into(), port: 53, protocol: Protocol::Udp }]);
        inputs.host_ports = vec![(A.ip, HostPort { host_port: crate::PROBE_PORT, protocol: Protocol::Tcp, ..port })];
        assert_eq!(PortArbiter::new(&inputs).host_exceptions(), [(Protocol::Tcp, gateway, crate::PROBE_PORT)].into());
    }

    #[test]
    fn node_port_belongs_only_to_its_service() {
        let mut taking = web(&[A]);
        (taking.name, taking.cluster_ip, taking.node_port) = ("tenant/taking".into(), None, None);
        (taking.port, taking.load_balancer_ips) = (30080, vec![NODE, EXTERNAL]);
        let mut inputs = inputs(vec![taking, web(&[])]);
        let port =
            HostPort { host_ip: None, host_ip6: None, host_port: 30080, pod_port: 8080, protocol: Protocol::Tcp };
        inputs.host_ports = vec![(A.ip, port.clone()), (A.ip, HostPort { host_ip: Some(NODE), ..port.clone() })];
        let out = render(&inputs, &mut StableIds::default());
        let fronts = |ip| out.sets[&SetName::Services].contains_key(&key::address_port(ip, Protocol::Tcp, 30080));
        assert!(!fronts(NODE) && fronts(EXTERNAL), "an address of a balancer's own may have any port");
        assert!(out.sets[&SetName::HostPorts].is_empty() && out.sets[&SetName::HostAddressPorts].is_empty());
        let told = PortArbiter::new(&inputs).conflicts(&port);
        assert_eq!(told, [PortConflict::NodePort { port: 30080, protocol: Protocol::Tcp }]);
        inputs.listeners = Listeners::from([(Protocol::Tcp, NODE, 30080)]);
        assert_eq!(PortArbiter::new(&inputs).unreachable(), BTreeSet::from([("default/web:http".to_owned(), 30080)]));
    }

    #[test]
    fn load_balancer_on_node_ip_cannot_take_host_port() {
        let mut taking = web(&[A]);
        (taking.port, taking.load_balancer_ips) = (8443, vec![NODE, EXTERNAL]);
        let mut inputs = inputs(vec![taking]);
        let fronts = |inputs: &Inputs| {
            let out = render(inputs, &mut StableIds::default());
            [NODE, EXTERNAL]
                .map(|ip| out.sets[&SetName::Services].contains_key(&key::address_port(ip, Protocol::Tcp, 8443)))
        };
        assert_eq!(fronts(&inputs), [true, true]);
        let port = HostPort { host_ip: None, host_ip6: None, host_port: 8443, pod_port: 443, protocol: Protocol::Tcp };
        inputs.host_ports = vec![(B.ip, port)];
        assert_eq!(fronts(&inputs), [false, true]);
    }

    #[test]
    fn rules_refer_only_to_existing_sets_and_chains() {
        let mut port = web(&[A, B]);
        port.external_policy = TrafficPolicy::Local;
        let out = rendered(port);
        let named = out.chains.values().flat_map(|chain| &chain.rules).filter_map(|rule| match &rule.action {
            Action::Jump(chain) | Action::Goto(chain) => Some(chain.clone()),
            _ => None,
        });
        let mapped = out.sets.values().flat_map(|elements| elements.values()).filter_map(|data| match data {
            Data::Goto(chain) => Some(chain.clone()),
            _ => None,
        });
        for chain in named.chain(mapped) {
            assert!(out.chains.contains_key(&chain), "{chain}");
        }
    }

    #[test]
    fn ipv6_table_has_same_services_but_skips_loopback() {
        let ip = |text: &str| text.parse::<Ipv6Addr>().unwrap();
        let (vip, pod) = (ip("fd43::7"), ip("fd42:0:0:1::2"));
        let port: ServicePort<Ipv6Addr> = ServicePort {
            name: "default/web:http".into(),
            protocol: Protocol::Tcp,
            port: 80,
            cluster_ip: Some(vip),
            external_ips: Vec::new(),
            load_balancer_ips: vec![ip("2001:db8::50"), ip("fe80::1")],
            source_ranges: vec!["2001:db8:1::/48".parse().unwrap()],
            node_port: Some(30080),
            endpoints: vec![Endpoint { ip: pod, port: 8080, local: true }],
            lasting: Vec::new(),
            affinity: None,
            internal_policy: TrafficPolicy::Cluster,
            external_policy: TrafficPolicy::Local,
        };
        let (pods, cluster): (Ipv6Net, Ipv6Net) = ("fd42:0:0:1::/64".parse().unwrap(), "fd42::/48".parse().unwrap());
        let host_port =
            HostPort { host_ip: None, host_ip6: None, host_port: 443, pod_port: 8443, protocol: Protocol::Tcp };
        let inputs: Inputs<Ipv6Addr> = Inputs {
            bridge: "rk0".into(),
            cluster_cidr: cluster,
            service_cidr: "fd43::/112".parse().unwrap(),
            node_ip: ip("2001:db8::1"),
            nodes: Vec::new(),
            listeners: Listeners::default(),
            pod_cidr: Some(pods),
            services: ServiceTable { ports: vec![port] }.into(),
            dns: None,
            neighbours: Vec::new(),
            host_ports: vec![(pod, host_port)],
        };
        let out = render(&inputs, &mut StableIds::default());
        let services = &out.sets[&SetName::Services];
        assert_eq!(services[&key::address_port(vip, Protocol::Tcp, 80)], Data::Goto("all-0".into()));
        assert_eq!(services[&key::address_port(ip("2001:db8::50"), Protocol::Tcp, 80)], Data::Goto("guard-0".into()));
        assert_eq!(services.len(), 2, "a link-local address is nobody's to take, and there is no DNS server");
        assert_eq!(out.sets[&SetName::Endpoints].values().next(), Some(&Data::Endpoint(pod.into(), 8080)));
        assert_eq!(out.sets[&SetName::HostPorts].values().next(), Some(&Data::Endpoint(pod.into(), 8443)));
        assert!(!out.chains.contains_key("raw-prerouting"));
        let own = Rule::new([Match::Destination(LOOPBACK6)], Action::Accept);
        assert!(out.chains["node-frontends"].rules.contains(&own));
        let leaving =
            [Match::Source(pods.into()), Match::NotDestination(cluster.into()), Match::InterfaceOutNot("rk0".into())];
        assert_eq!(out.chains["nat-postrouting"].rules.last(), Some(&Rule::new(leaving, Action::Masquerade)));
        let own = ip("2001:db8::2");
        let listeners = Listeners::from([(Protocol::Tcp, own, 443), (Protocol::Tcp, Ipv6Addr::LOCALHOST, 443)]);
        let inputs = Inputs { listeners, ..inputs };
        let told = PortArbiter::new(&inputs).conflicts(&inputs.host_ports[0].1);
        assert_eq!(told, [PortConflict::Program { ip: own.into(), port: 443, protocol: Protocol::Tcp }]);
    }
}
