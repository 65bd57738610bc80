//! Renders Services, host ports and addresses into an nftables ruleset. The IDs assigned to Services are kept in
//! [`StableIds`], so that successive rulesets differ only where the inputs do.

mod base_chains;
mod ids;
mod service_chains;

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, Ipv6Addr};

use ipnet::{IpNet, Ipv6Net};

use self::base_chains::add_base_chains;
pub(crate) use self::ids::StableIds;
use self::service_chains::add_ports;
use super::model::{Data, Elements, Ruleset, SetName, key};
use super::port_conflicts::{self, PortArbiter};
use crate::config::{DnsRedirect, HostPort, Protocol, ReplicationPorts};
use crate::family::Address;
use crate::listening_ports::Listeners;
use crate::nfs_access::NfsAccess;
use crate::service::{DNS_REPLACEMENT_PREFIX, Endpoint, ServiceIndex, ServicePort, TrafficPolicy};

pub(crate) const LINK_LOCAL6: IpNet = IpNet::V6(Ipv6Net::new_assert(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0), 10));
pub(crate) const DNS_PORT: u16 = 53;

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
    /// The pod on whose address the node's DNS server also listens.
    pub(crate) dns_pod: Option<A>,
    /// The other nodes' pod gateway addresses.
    pub(crate) neighbours: Vec<A>,
    /// Pod IPs and their host ports in this family.
    pub(crate) host_ports: Vec<(A, HostPort)>,
    pub(crate) replication: Option<ReplicationPorts>,
    pub(crate) nfs: Option<NfsAccess>,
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
            dns_pod: None,
            neighbours: Vec::new(),
            replication: None,
            nfs: None,
            host_ports: Vec::new(),
        }
    }
}

/// Renders the ruleset for these inputs.
pub(crate) fn render<A: Address>(inputs: &Inputs<A>, numbers: &mut StableIds<A>) -> Ruleset {
    let mut out = empty_ruleset();
    add_base_chains(inputs, &mut out);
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

/// The name of the chain of an endpoint with session affinity.
pub(crate) fn endpoint_chain(id: u32) -> String {
    format!("endpoint-{id}")
}

fn empty_ruleset() -> Ruleset {
    Ruleset { chains: BTreeMap::new(), sets: SetName::of_services().map(|name| (name, Elements::new())).collect() }
}

/// The Service ports after conflict resolution, with the cluster DNS IP pointing to the node's own DNS server, plus the
/// fallback IP for other nodes' DNS servers. A table with a replacement for that server keeps both IPs.
pub(crate) fn effective_ports<A: Address>(inputs: &Inputs<A>, guard: &PortArbiter<'_, A>) -> Vec<ServicePort<A>> {
    let services = inputs.services.ports();
    let dns = effective_dns(inputs).and_then(|dns| Some((dns, dns.server_endpoint()?)));
    let Some((dns, (ip, port))) = dns else { return services.map(|port| guard.service(port)).collect() };
    let taken = |port: &&ServicePort<A>| port.cluster_ip == Some(dns.vip) && port.port == DNS_PORT;
    let mut ports: Vec<_> = services.filter(|port| !taken(port)).map(|port| guard.service(port)).collect();
    let own = Endpoint { ip, port, local: true };
    // The DNS pod has its own rules. It is listed here so that its flows are deleted with it.
    let pod = Vec::from_iter(inputs.dns_pod.map(|ip| Endpoint { ip, port: DNS_PORT, local: true }));
    ports.extend(dns_ports("dns", dns.vip, &[own]).map(|port| ServicePort { lasting: pod.clone(), ..port }));
    ports.extend(fallback_dns_ports(dns, &inputs.neighbours));
    ports
}

/// The redirect to the node's own DNS server, unless a Service replaces that server.
fn effective_dns<A: Address>(inputs: &Inputs<A>) -> Option<DnsRedirect<A>> {
    inputs.dns.filter(|_| !inputs.services.ports().any(|port| port.name.starts_with(DNS_REPLACEMENT_PREFIX)))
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

/// If two Services have the same address and port, the first wins.
fn insert(out: &mut Ruleset, set: SetName, key: Vec<u8>, data: Data) {
    out.sets.entry(set).or_default().entry(key).or_insert(data);
}

/// Tests of the rules rendered for small Service tables.
#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::base_chains::LOOPBACK6;
    use super::*;
    use crate::config::PortConflict;
    use crate::nft::model::{Action, Match, Rule};
    use crate::service::ServiceTable;

    pub(super) const VIP: Ipv4Addr = Ipv4Addr::new(10, 43, 0, 7);
    const NODE: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);
    pub(super) const EXTERNAL: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 5);
    pub(super) const A: Endpoint = Endpoint { ip: Ipv4Addr::new(10, 42, 0, 2), port: 8080, local: true };
    pub(super) const B: Endpoint = Endpoint { ip: Ipv4Addr::new(10, 42, 1, 2), port: 8080, local: false };

    pub(super) fn inputs(ports: Vec<ServicePort>) -> Inputs {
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
            dns_pod: None,
            neighbours: Vec::new(),
            replication: None,
            nfs: None,
            host_ports: Vec::new(),
        }
    }

    pub(super) fn web(endpoints: &[Endpoint]) -> ServicePort {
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

    pub(super) fn rendered(port: ServicePort) -> Ruleset {
        render(&inputs(vec![port]), &mut StableIds::default())
    }

    pub(super) fn vip_key() -> Vec<u8> {
        key::address_port(VIP, Protocol::Tcp, 80)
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
        inputs.dns_pod = Some(A.ip);
        let out = render(&inputs, &mut StableIds::default());
        let servers: Vec<&Data> = out.sets[&SetName::Endpoints].values().collect();
        assert_eq!(servers, [&Data::Endpoint(B.ip.into(), B.port)]);
        assert_eq!(out.chains["nat-prerouting"].rules, out.chains["nat-output"].rules, "no rule leads to the DNS pod");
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
            dns_pod: None,
            neighbours: Vec::new(),
            replication: None,
            nfs: None,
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
