//! Renders only the Services that have changed. Pure.
//!
//! A Service's chains and endpoints are its own. Its addresses and ports may also be used by other parts of the table,
//! and [`SharedKeys`] counts these uses. A change that can affect another part of the table needs the whole ruleset.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, HashSet};

use super::model::{Ruleset, SetName, key};
use super::port_conflicts::PortArbiter;
use super::render::{Inputs, StableIds, effective_ports, fallback_dns_ports, render_ports};
use crate::config::Protocol;
use crate::conntrack::Flows;
use crate::family::Address;
use crate::listening_ports::Listeners;
use crate::service::{DNS_REPLACEMENT_PREFIX, ServiceChange, ServicePort};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum SharedKey<A> {
    /// A destination that clients use. `None` means any address of the node.
    Frontend(Protocol, Option<A>, u16),
    ClusterIp(A),
    Hairpin(A),
    /// An external IP or load balancer IP that a Service has requested, whether or not it may use it.
    Requested(A),
    /// The port on such an address. On the node IP, a node port takes precedence over it.
    RequestedPort(Protocol, u16),
    /// A Service replaces the node's DNS server.
    DnsReplacement,
}

/// How often the table uses each key that is not private to one Service.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct SharedKeys<A: Address>(HashMap<SharedKey<A>, usize>);

/// A part of the table before and after a change.
pub(crate) struct PartialUpdate<A: Address> {
    pub(crate) rules: [Ruleset; 2],
    pub(crate) flows: [Flows<A>; 2],
}

impl<A: Address> SharedKeys<A> {
    pub(crate) fn new(inputs: &Inputs<A>) -> Self {
        let (guard, mut all) = (PortArbiter::new(inputs), Self(HashMap::new()));
        effective_ports(inputs, &guard).iter().flat_map(keys).for_each(|key| all.add(key));
        inputs.services.ports().flat_map(requests).for_each(|key| all.add(key));
        for (protocol, ip, port) in guard.host_exceptions() {
            all.add(SharedKey::Frontend(protocol, Some(ip), port));
        }
        for (pod, port) in guard.host_ports() {
            all.add(SharedKey::Frontend(port.protocol, A::host_ip(port), port.host_port));
            all.add(SharedKey::Hairpin(*pod));
        }
        all
    }

    fn add(&mut self, key: SharedKey<A>) {
        *self.0.entry(key).or_default() += 1;
    }

    fn remove(&mut self, key: SharedKey<A>) {
        if let Entry::Occupied(mut count) = self.0.entry(key) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
    }

    /// Whether the rules can differ because the host's listeners have changed from `old` to those of `inputs`.
    pub(crate) fn is_affected_by_listeners(&self, inputs: &Inputs<A>, old: &Listeners<A>) -> bool {
        inputs.listeners.changed_ports(old).any(|(protocol, number)| {
            self.0.contains_key(&SharedKey::RequestedPort(protocol, number))
                || inputs.services.node_ports().contains_key(&(protocol, number))
                || inputs.host_ports.iter().any(|(_, port)| (port.protocol, port.host_port) == (protocol, number))
        })
    }

    /// Renders a change that `inputs` already contains. `None` if the whole ruleset must be rendered.
    pub(crate) fn update(
        mut self,
        inputs: &Inputs<A>,
        ids: &mut StableIds<A>,
        change: &ServiceChange<A>,
    ) -> Option<(Self, PartialUpdate<A>)> {
        let is_dns = |port: &ServicePort<A>| {
            port.name.starts_with(DNS_REPLACEMENT_PREFIX)
                || inputs.dns.is_some_and(|dns| port.cluster_ip == Some(dns.vip))
        };
        let guard = PortArbiter::new(inputs);
        // A node port changes the rules of everything else that has its number, before or after the change.
        let is_contested = |shared: &Self| {
            change.node_ports.iter().any(|&(protocol, number)| {
                shared.0.contains_key(&SharedKey::RequestedPort(protocol, number))
                    || guard.is_used_on_host(protocol, number)
            })
        };
        if is_contested(&self) || change.old.iter().chain(&change.new).any(is_dns) {
            return None;
        }
        let [old, new] =
            [&change.old, &change.new].map(|ports| ports.iter().map(|port| guard.service(port)).collect::<Vec<_>>());
        change.old.iter().flat_map(requests).for_each(|key| self.remove(key));
        change.new.iter().flat_map(requests).for_each(|key| self.add(key));
        if is_contested(&self) {
            return None;
        }
        self.replace(inputs, ids, &old, &new)
    }

    /// Like [`Self::update`], for a change of the other nodes.
    pub(crate) fn update_peers(
        self,
        inputs: &Inputs<A>,
        ids: &mut StableIds<A>,
        old_neighbours: &[A],
        old_nodes: &[A],
    ) -> Option<(Self, PartialUpdate<A>)> {
        // No Service may use the address of another node.
        let before: HashSet<&A> = old_nodes.iter().collect();
        let after: HashSet<&A> = inputs.nodes.iter().collect();
        if before.symmetric_difference(&after).any(|ip| self.0.contains_key(&SharedKey::Requested(**ip))) {
            return None;
        }
        let is_replaced = self.0.contains_key(&SharedKey::DnsReplacement);
        let dns = inputs.dns.filter(|dns| !is_replaced && dns.server_endpoint().is_some());
        let [old, new] = [old_neighbours, inputs.neighbours.as_slice()]
            .map(|neighbours| dns.map(|dns| fallback_dns_ports(dns, neighbours)).unwrap_or_default());
        self.replace(inputs, ids, &old, &new)
    }

    /// Renders the replacement of some effective ports.
    fn replace(
        mut self,
        inputs: &Inputs<A>,
        ids: &mut StableIds<A>,
        old: &[ServicePort<A>],
        new: &[ServicePort<A>],
    ) -> Option<(Self, PartialUpdate<A>)> {
        old.iter().flat_map(keys).for_each(|key| self.remove(key));
        let shared: Vec<_> = old.iter().chain(new).flat_map(keys).filter(|key| self.0.contains_key(key)).collect();
        let before = render_ports(inputs, old, ids);
        ids.release(old, new);
        let mut rules = [before, render_ports(inputs, new, ids)];
        for used in shared {
            let (set, element) = match used {
                SharedKey::Frontend(..)
                | SharedKey::Requested(_)
                | SharedKey::RequestedPort(..)
                | SharedKey::DnsReplacement => return None,
                SharedKey::ClusterIp(ip) => (SetName::ClusterIps, key::address(ip)),
                SharedKey::Hairpin(ip) => (SetName::Hairpin, key::pair(ip, ip)),
            };
            // The element stays in the table for its other users.
            for elements in rules.iter_mut().filter_map(|ruleset| ruleset.sets.get_mut(&set)) {
                elements.remove(&element);
            }
        }
        new.iter().flat_map(keys).for_each(|key| self.add(key));
        Some((self, PartialUpdate { rules, flows: [Flows::from_ports(old), Flows::from_ports(new)] }))
    }
}

fn keys<A: Address>(port: &ServicePort<A>) -> Vec<SharedKey<A>> {
    let frontends = port.frontends().map(|(ip, number)| SharedKey::Frontend(port.protocol, ip, number));
    let local = port.endpoints.iter().filter(|endpoint| endpoint.local).map(|endpoint| SharedKey::Hairpin(endpoint.ip));
    frontends.chain(port.cluster_ip.map(SharedKey::ClusterIp)).chain(local).collect()
}

/// The keys of a port before conflict resolution.
fn requests<A: Address>(port: &ServicePort<A>) -> Vec<SharedKey<A>> {
    let addresses = port.external_ips.iter().chain(&port.load_balancer_ips);
    let mut all: Vec<SharedKey<A>> = addresses.map(|ip| SharedKey::Requested(*ip)).collect();
    if !all.is_empty() {
        all.push(SharedKey::RequestedPort(port.protocol, port.port));
    }
    all.extend(port.name.starts_with(DNS_REPLACEMENT_PREFIX).then_some(SharedKey::DnsReplacement));
    all
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, SocketAddrV4};
    use std::time::Duration;

    use rand::rngs::StdRng;
    use rand::{Rng as _, SeedableRng as _};

    use super::*;
    use crate::config::{DnsRedirect, HostPort};
    use crate::conntrack::stale;
    use crate::nft::diff;
    use crate::nft::render::render;
    use crate::service::{Endpoint, ServiceIndex, ServiceKey, ServiceTable, ServiceUpdates, TrafficPolicy};

    const NODE: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);

    fn empty_inputs() -> Inputs {
        Inputs::new("rk0", "10.42.0.0/16".parse().unwrap(), "10.43.0.0/16".parse().unwrap(), NODE)
    }

    fn inputs_with_dns() -> Inputs {
        let (server, elsewhere) =
            (SocketAddrV4::new(Ipv4Addr::new(10, 42, 0, 1), 53), Some(Ipv4Addr::new(169, 254, 20, 11)));
        Inputs { dns: Some(DnsRedirect { vip: Ipv4Addr::new(10, 43, 0, 10), server, elsewhere }), ..empty_inputs() }
    }

    /// Replaces the other nodes, and renders the change.
    fn set_peers(
        inputs: &mut Inputs,
        ids: &mut StableIds,
        peers: &[u8],
    ) -> Option<(SharedKeys<Ipv4Addr>, PartialUpdate<Ipv4Addr>)> {
        let (shared, neighbours, nodes) = (SharedKeys::new(inputs), inputs.neighbours.clone(), inputs.nodes.clone());
        inputs.neighbours = peers.iter().map(|peer| Ipv4Addr::new(10, 42, *peer, 1)).collect();
        inputs.nodes = peers.iter().map(|peer| Ipv4Addr::new(192, 0, 2, *peer)).collect();
        shared.update_peers(inputs, ids, &neighbours, &nodes)
    }

    fn endpoint(number: u8) -> Endpoint {
        Endpoint { ip: Ipv4Addr::new(10, 42, 0, number), port: 8080, local: number < 5 }
    }

    fn service(number: u16, endpoints: Vec<Endpoint>) -> (ServiceKey, ServicePort) {
        let ([high, low], name) = (number.to_be_bytes(), format!("default/web-{number}"));
        let port = ServicePort {
            name: name.clone(),
            protocol: Protocol::Udp,
            port: 53,
            cluster_ip: Some(Ipv4Addr::new(10, 43, high, low)),
            external_ips: Vec::new(),
            load_balancer_ips: Vec::new(),
            source_ranges: Vec::new(),
            node_port: None,
            endpoints,
            lasting: Vec::new(),
            affinity: None,
            internal_policy: TrafficPolicy::Cluster,
            external_policy: TrafficPolicy::Cluster,
        };
        (ServiceKey { priority: 0, name }, port)
    }

    fn random_service(rng: &mut StdRng) -> (ServiceKey, Vec<ServicePort>) {
        let number = rng.random_range(0..12);
        let (key, mut port) = service(number, (2..9).filter(|_| rng.random_bool(0.3)).map(endpoint).collect());
        port.affinity = rng.random_bool(0.3).then_some(Duration::from_secs(60));
        port.node_port = (number < 3).then_some(30_000 + number / 2);
        if rng.random_bool(0.3) {
            port.load_balancer_ips = vec![Ipv4Addr::new(192, 0, 2, rng.random_range(1..6))];
            port.source_ranges
                .extend(rng.random_bool(0.5).then(|| "198.51.100.0/24".parse::<ipnet::Ipv4Net>().unwrap()));
        }
        if rng.random_bool(0.3) {
            (port.internal_policy, port.external_policy) = (TrafficPolicy::Local, TrafficPolicy::Local);
        }
        let second = ServicePort { name: format!("{}:b", port.name), port: 30_000, node_port: None, ..port.clone() };
        (key, [port, second].into_iter().take(rng.random_range(0..3)).collect())
    }

    #[test]
    fn partial_updates_equal_the_whole_ruleset() {
        let (mut rng, mut inputs, mut ids) = (StdRng::seed_from_u64(1), inputs_with_dns(), StableIds::default());
        let (mut applied, mut flows, mut partial) = (render(&inputs, &mut ids), Flows::from_inputs(&inputs), 0);
        for round in 0..500 {
            let update = if round % 5 == 4 {
                let peers: Vec<u8> = (4..9).filter(|_| rng.random_bool(0.5)).collect();
                set_peers(&mut inputs, &mut ids, &peers)
            } else {
                let shared = SharedKeys::new(&inputs);
                let updates: ServiceUpdates = (0..rng.random_range(1..3)).map(|_| random_service(&mut rng)).collect();
                let change = inputs.services.update(updates);
                let rebuilt: ServiceIndex = ServiceTable { ports: inputs.services.ports().cloned().collect() }.into();
                assert_eq!(inputs.services.node_ports(), rebuilt.node_ports());
                shared.update(&inputs, &mut ids, &change)
            };
            let known_ids = ids.count();
            let (whole, all_flows) = (render(&inputs, &mut ids), Flows::from_inputs(&inputs));
            if let Some((shared, PartialUpdate { rules: [old, new], flows: [old_flows, new_flows] })) = update {
                partial += 1;
                assert_eq!(diff::delta(&old, &new), diff::delta(&applied, &whole));
                assert_eq!(stale(&old_flows, &new_flows), stale(&flows, &all_flows));
                applied.replace_part(&old, new);
                flows.replace_part(&old_flows, new_flows);
                assert_eq!((&applied, &flows), (&whole, &all_flows));
                assert_eq!((shared, known_ids), (SharedKeys::new(&inputs), ids.count()));
            }
            (applied, flows) = (whole, all_flows);
        }
        assert!((100..500).contains(&partial), "{partial} partial updates");
    }

    #[test]
    fn an_endpoint_change_renders_one_service_in_any_cluster() {
        let rendered_objects = |services: u16| {
            let (mut inputs, mut ids) = (empty_inputs(), StableIds::default());
            let update = |number, at| {
                let (key, port) = service(number, vec![endpoint(at)]);
                (key, vec![port])
            };
            inputs.services.update((0..services).map(|number| update(number, 7)).collect());
            render(&inputs, &mut ids);
            let shared = SharedKeys::new(&inputs);
            let change = inputs.services.update([update(3, 8)].into());
            let (_, PartialUpdate { rules, .. }) = shared.update(&inputs, &mut ids, &change).unwrap();
            rules.map(|rules| rules.chains.len() + rules.sets.values().flatten().count())
        };
        assert_eq!([rendered_objects(10), rendered_objects(1_000)], [[4, 4]; 2]);
    }

    /// The inputs and the ruleset of a node with this many Services.
    fn cluster(services: u16, ids: &mut StableIds) -> (Inputs, Ruleset) {
        let mut inputs = inputs_with_dns();
        let all = (100..100 + services).map(|number| service(number, vec![endpoint(7)]));
        inputs.services.update(all.map(|(key, port)| (key, vec![port])).collect());
        let rules = render(&inputs, ids);
        (inputs, rules)
    }

    /// Changes the node port of one Service, and returns the number of rendered chains and elements.
    fn set_node_port(inputs: &mut Inputs, node_port: Option<u16>) -> Option<usize> {
        let mut ids = StableIds::default();
        let (shared, mut applied) = (SharedKeys::new(inputs), render(inputs, &mut ids));
        let (key, port) = service(100, vec![endpoint(7)]);
        let change = inputs.services.update([(key, vec![ServicePort { node_port, ..port }])].into());
        let (_, PartialUpdate { rules: [old, new], .. }) = shared.update(inputs, &mut ids, &change)?;
        let count = new.chains.len() + new.sets.values().flatten().count();
        applied.replace_part(&old, new);
        assert_eq!(applied, render(inputs, &mut ids));
        Some(count)
    }

    #[test]
    fn a_node_port_change_renders_one_service_in_any_cluster() {
        for services in [10, 1_000] {
            let (mut inputs, _) = cluster(services, &mut StableIds::default());
            let counts = [Some(30_000), Some(30_001), None].map(|node_port| set_node_port(&mut inputs, node_port));
            assert_eq!(counts, [Some(6), Some(6), Some(4)]);
        }
    }

    #[test]
    fn a_contested_node_port_needs_the_whole_ruleset() {
        let (mut inputs, _) = cluster(1, &mut StableIds::default());
        let (any, loopback) = (Ipv4Addr::UNSPECIFIED, Ipv4Addr::LOCALHOST);
        inputs.listeners = Listeners::from([(Protocol::Udp, any, 30_000), (Protocol::Udp, loopback, 30_001)]);
        let host_port =
            HostPort { host_ip: Some(NODE), host_ip6: None, host_port: 30_002, pod_port: 53, protocol: Protocol::Udp };
        inputs.host_ports = vec![(endpoint(2).ip, host_port)];
        let (key, port) = service(200, vec![endpoint(8)]);
        let other = ServicePort { port: 30_003, external_ips: vec![NODE], node_port: Some(30_004), ..port };
        inputs.services.update([(key, vec![other])].into());
        for number in 30_000..=30_004 {
            assert_eq!(
                [Some(number), None].map(|node_port| set_node_port(&mut inputs, node_port)),
                [None; 2],
                "{number}"
            );
        }
        assert!(set_node_port(&mut inputs, Some(30_005)).is_some());
    }

    #[test]
    fn only_a_listener_on_a_port_of_the_rules_affects_them() {
        let mut ids = StableIds::default();
        let (mut inputs, _) = cluster(1, &mut ids);
        let host_port =
            HostPort { host_ip: None, host_ip6: None, host_port: 30_000, pod_port: 53, protocol: Protocol::Udp };
        inputs.host_ports = vec![(endpoint(2).ip, host_port)];
        let (key, port) = service(200, vec![endpoint(8)]);
        let cluster_port = port.port;
        let exposed = ServicePort { port: 30_001, external_ips: vec![NODE], node_port: Some(30_002), ..port };
        inputs.services.update([(key, vec![exposed])].into());
        let (shared, rules) = (SharedKeys::new(&inputs), render(&inputs, &mut ids));
        for address in [Ipv4Addr::UNSPECIFIED, NODE] {
            for number in [cluster_port, 30_000, 30_001, 30_002, 30_003] {
                inputs.listeners = Listeners::from([(Protocol::Udp, address, number)]);
                let is_affected = shared.is_affected_by_listeners(&inputs, &Listeners::default());
                assert_eq!(is_affected, (30_000..=30_002).contains(&number), "{address}:{number}");
                assert_eq!(is_affected, render(&inputs, &mut ids) != rules, "{address}:{number}");
            }
        }
    }

    #[test]
    fn a_new_node_renders_only_the_dns_fallback_in_any_cluster() {
        let rendered_chains = |services| {
            let mut ids = StableIds::default();
            let (mut inputs, _) = cluster(services, &mut ids);
            let (_, PartialUpdate { rules, .. }) = set_peers(&mut inputs, &mut ids, &[2]).unwrap();
            rules.map(|rules| rules.chains.len())
        };
        assert_eq!([rendered_chains(10), rendered_chains(1_000)], [[0, 2]; 2]);
    }

    #[test]
    fn endpoints_are_spread_over_maps() {
        let largest_map = |services| {
            let (_, rules) = cluster(services, &mut StableIds::default());
            let is_endpoint_map = |name: &SetName| matches!(name, SetName::Endpoints | SetName::MoreEndpoints(_));
            rules.sets.iter().filter(|(name, _)| is_endpoint_map(name)).map(|(_, elements)| elements.len()).max()
        };
        assert_eq!([largest_map(100), largest_map(1_000)], [Some(64); 2]);
    }
}
