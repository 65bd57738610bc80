//! Deletes conntrack entries that point to removed endpoints.
//!
//! A flow keeps the NAT mapping of its first packet. UDP has no reset, so a flow lasts as long as the client keeps
//! sending. An unreplied TCP entry lasts two minutes and sends all retransmissions to the same endpoint; once it is
//! deleted, the next attempt reaches a live endpoint. Established connections are left alone and end with their
//! endpoint. Flows to a terminating endpoint that still serves UDP are also kept.
//!
//! [`stale`] computes the stale flows from the old and new state, and [`delete_stale`] deletes them by tuple.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io::ErrorKind;
use std::net::Ipv4Addr;
use std::sync::Arc;

use tracing::debug;

use crate::config::Protocol;
use crate::error::NetError;
use crate::family::Address;
use crate::netlink::conntrack::{Flow, FlowFilter};
use crate::netlink::{self, Conntrack};
use crate::netns::Netns;
use crate::nft::port_conflicts::PortArbiter;
use crate::nft::render::{Inputs, effective_ports};
use crate::service::ServicePort;

/// Timeout of half-closed connections in seconds. Applications may be slow to close their side; the kernel's default is
/// one minute.
const CLOSE_WAIT: u64 = 3_600;
/// Size of the conntrack table per CPU, and its minimum. Same as kube-proxy.
const MAX_ENTRIES_PER_CPU: u64 = 32_768;
const MIN_TABLE_SIZE: u64 = 131_072;

/// The destination that clients use: an address and a port. `None` means any address of the node.
type Frontend<A = Ipv4Addr> = (Protocol, Option<A>, u16);
type Backends<A = Ipv4Addr> = BTreeSet<(A, u16)>;

/// All frontends and their endpoints. A LoadBalancer Service may have every node's IP and thousands of endpoints, so
/// its frontends share one endpoint set.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Flows<A: Address = Ipv4Addr>(BTreeMap<Frontend<A>, Arc<Backends<A>>>);

impl<A: Address> Default for Flows<A> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<A: Address> Flows<A> {
    pub(crate) fn from_inputs(inputs: &Inputs<A>) -> Self {
        let guard = PortArbiter::new(inputs);
        let mut flows = Self::from_ports(&effective_ports(inputs, &guard));
        for (pod, port) in guard.host_ports() {
            let front = (port.protocol, A::host_ip(port), port.host_port);
            flows.add(front, &Arc::new(Backends::from([(*pod, port.pod_port)])));
        }
        flows
    }

    pub(crate) fn from_ports(ports: &[ServicePort<A>]) -> Self {
        let mut flows = Self::default();
        for port in ports {
            let alive = port.endpoints.iter().chain(&port.lasting);
            let backends: Backends<A> = alive.map(|endpoint| (endpoint.ip, endpoint.port)).collect();
            let backends = Arc::new(backends);
            port.frontends().for_each(|(ip, number)| flows.add((port.protocol, ip, number), &backends));
        }
        flows
    }

    /// Replaces the frontends of `old` with those of `new`.
    pub(crate) fn replace_part(&mut self, old: &Self, new: Self) {
        for front in old.0.keys() {
            self.0.remove(front);
        }
        self.0.extend(new.0);
    }

    fn add(&mut self, front: Frontend<A>, backends: &Arc<Backends<A>>) {
        match self.0.entry(front) {
            Entry::Vacant(free) => {
                free.insert(Arc::clone(backends));
            }
            Entry::Occupied(mut known) => Arc::make_mut(known.get_mut()).extend(backends.iter()),
        }
    }
}

/// The flows to delete: those to these frontends, unless their backend is one of the listed endpoints.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Stale<A: Address = Ipv4Addr>(BTreeMap<Frontend<A>, Arc<Backends<A>>>);

/// Returns the frontends that lost an endpoint or gained their first one (their flows have had no NAT so far).
pub(crate) fn stale<A: Address>(before: &Flows<A>, after: &Flows<A>) -> Stale<A> {
    let empty = Arc::new(Backends::new());
    let mut stale = BTreeMap::new();
    // Compare each shared endpoint set only once.
    let mut compared = HashMap::new();
    for front in before.0.keys().chain(after.0.keys()) {
        let old = before.0.get(front).unwrap_or(&empty);
        let new = after.0.get(front).unwrap_or(&empty);
        let is_stale = || !old.is_subset(new) || (old.is_empty() && !new.is_empty());
        if *compared.entry((Arc::as_ptr(old), Arc::as_ptr(new))).or_insert_with(is_stale) {
            stale.insert(*front, Arc::clone(new));
        }
    }
    Stale(stale)
}

impl<A: Address> Stale<A> {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The flows to list. Established TCP connections, which are most flows, are never copied from the kernel.
    fn queries(&self) -> Vec<(Protocol, FlowFilter)> {
        let all =
            [(Protocol::Udp, FlowFilter::Protocol(Protocol::Udp.number())), (Protocol::Tcp, FlowFilter::Unanswered)];
        all.into_iter().filter(|(protocol, _)| self.0.keys().any(|(of, ..)| of == protocol)).collect()
    }

    fn covers_flow(&self, protocol: Protocol, flow: &Flow) -> bool {
        let Some((to, served_by)) = ends::<A>(flow) else { return false };
        // A flow with replies may be routed through this node to the same port on another machine.
        let in_vain = !flow.has_seen_reply || flow.original.from.0 == flow.original.to.0;
        self.covers(protocol, to, served_by) || to == served_by && in_vain && self.covers_node_port(protocol, to.1)
    }

    /// Whether a client may have connected to a node port before it had endpoints. Such a flow has no NAT, and retries
    /// from the same source port would keep matching it.
    fn covers_node_port(&self, protocol: Protocol, port: u16) -> bool {
        self.0.contains_key(&(protocol, None, port))
    }

    /// `translated` distinguishes a NodePort flow from a flow to the same port on another host.
    fn covers(&self, protocol: Protocol, to: (A, u16), served_by: (A, u16)) -> bool {
        let translated = to != served_by;
        let by_address = self.0.get(&(protocol, Some(to.0), to.1));
        let by_port = self.0.get(&(protocol, None, to.1)).filter(|_| translated);
        by_address.or(by_port).is_some_and(|alive| !alive.contains(&served_by))
    }
}

/// Deletes the stale flows; returns how many.
pub(crate) async fn delete_stale<A: Address>(connection: &Conntrack, stale: &Stale<A>) -> netlink::Result<usize> {
    let mut deleted = 0;
    for (wanted, filter) in stale.queries() {
        let is_wanted =
            move |flow: &Flow| protocol(flow) == Some(wanted) && (wanted == Protocol::Udp || !flow.has_seen_reply);
        for flow in connection.flows(A::IS_IPV6, filter, is_wanted).await? {
            if !stale.covers_flow(wanted, &flow) {
                continue;
            }
            match connection.delete(&flow).await {
                Ok(()) => deleted += 1,
                Err(error) if error.is_not_found() => {}
                Err(error) => return Err(error),
            }
        }
    }
    Ok(deleted)
}

/// Raises the conntrack limits for pods and Services, unless they are already higher. Fails if conntrack is not loaded
/// yet; the kernel loads it with the first rule that needs it.
pub(crate) async fn raise_limits(host: &Netns) -> Result<(), NetError> {
    let processors = std::thread::available_parallelism().ok().and_then(|number| u64::try_from(number.get()).ok());
    let most = (processors.unwrap_or(1) * MAX_ENTRIES_PER_CPU).max(MIN_TABLE_SIZE);
    let lasting = host.raise_sysctl("net/netfilter/nf_conntrack_tcp_timeout_close_wait", CLOSE_WAIT).await;
    if let Err(NetError::File { source, .. }) = &lasting
        && source.kind() == ErrorKind::NotFound
    {
        return lasting;
    }
    for outcome in [lasting, host.raise_sysctl("net/netfilter/nf_conntrack_max", most).await] {
        if let Err(error) = outcome {
            // In a container, only the host's administrator can set the table size.
            debug!(%error, "cannot raise conntrack limits; keeping the current values");
        }
    }
    Ok(())
}

fn protocol(flow: &Flow) -> Option<Protocol> {
    [Protocol::Udp, Protocol::Tcp].into_iter().find(|protocol| protocol.number() == flow.protocol)
}

/// The flow's original destination and its reply source.
fn ends<A: Address>(flow: &Flow) -> Option<((A, u16), (A, u16))> {
    let of = |(ip, port)| Some((A::of(ip)?, port));
    Some((of(flow.original.to)?, of(flow.reply.from)?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::netlink::conntrack::FlowTuple;
    use crate::service::{Endpoint, ServiceTable, TrafficPolicy};

    const VIP: Ipv4Addr = Ipv4Addr::new(10, 43, 0, 7);
    const A: (Ipv4Addr, u16) = (Ipv4Addr::new(10, 42, 0, 2), 53);
    const B: (Ipv4Addr, u16) = (Ipv4Addr::new(10, 42, 0, 3), 53);

    const UDP: Protocol = Protocol::Udp;

    fn flows(front: Frontend, backends: &[(Ipv4Addr, u16)]) -> Flows {
        Flows([(front, Arc::new(backends.iter().copied().collect()))].into())
    }

    #[test]
    fn flows_to_a_removed_endpoint_are_stale_and_others_stay() {
        let front = (UDP, Some(VIP), 53);
        let stale = stale(&flows(front, &[A, B]), &flows(front, &[B]));
        assert!(stale.covers(UDP, (VIP, 53), A));
        assert!(!stale.covers(UDP, (VIP, 53), B));
        assert!(!stale.covers(UDP, (VIP, 54), A));
        assert!(!stale.covers(Protocol::Tcp, (VIP, 53), A));
    }

    #[test]
    fn keeps_flows_to_serving_terminating_endpoint() {
        let table = |endpoints: &[(Ipv4Addr, u16)], lasting: &[(Ipv4Addr, u16)]| {
            let of = |all: &[(Ipv4Addr, u16)]| -> Vec<Endpoint> {
                all.iter().map(|(ip, port)| Endpoint { ip: *ip, port: *port, local: true }).collect()
            };
            let ranges = ["10.42.0.0/16", "10.43.0.0/16"].map(|range| range.parse().unwrap());
            let mut inputs = Inputs::<Ipv4Addr>::new("rk0", ranges[0], ranges[1], Ipv4Addr::new(192, 0, 2, 2));
            let port = ServicePort {
                name: "default/game".to_owned(),
                protocol: UDP,
                port: 53,
                cluster_ip: Some(VIP),
                external_ips: Vec::new(),
                load_balancer_ips: Vec::new(),
                source_ranges: Vec::new(),
                node_port: None,
                endpoints: of(endpoints),
                lasting: of(lasting),
                affinity: None,
                internal_policy: TrafficPolicy::Cluster,
                external_policy: TrafficPolicy::Cluster,
            };
            inputs.services = ServiceTable { ports: vec![port] }.into();
            Flows::from_inputs(&inputs)
        };
        let ending = table(&[B], &[A]);
        assert!(stale(&table(&[A, B], &[]), &ending).is_empty());
        assert!(stale(&ending, &table(&[B], &[])).covers(UDP, (VIP, 53), A));
    }

    #[test]
    fn untranslated_flows_are_stale_after_first_endpoint() {
        let front = (UDP, Some(VIP), 53);
        let stale = stale(&flows(front, &[]), &flows(front, &[A]));
        assert!(stale.covers(UDP, (VIP, 53), (VIP, 53)));
        assert!(!stale.covers(UDP, (VIP, 53), A));
    }

    #[test]
    fn adding_an_endpoint_keeps_existing_flows() {
        let front = (UDP, Some(VIP), 53);
        assert!(stale(&flows(front, &[A]), &flows(front, &[A, B])).is_empty());
    }

    #[test]
    fn frontends_share_endpoint_sets_until_they_differ() {
        let (vip, node_port) = ((UDP, Some(VIP), 53), (UDP, None, 30053));
        let (mut flows, endpoints) = (Flows::default(), Arc::new(Backends::from([A])));
        flows.add(vip, &endpoints);
        flows.add(node_port, &endpoints);
        assert!(Arc::ptr_eq(&flows.0[&vip], &flows.0[&node_port]));
        flows.add(node_port, &Arc::new(Backends::from([B])));
        assert_eq!((flows.0[&vip].len(), flows.0[&node_port].len()), (1, 2));
        assert!(stale(&flows, &Flows::default()).covers(UDP, (VIP, 53), A));
    }

    #[test]
    fn local_flow_to_unserved_node_port_becomes_stale() {
        let served = stale(&flows((UDP, None, 30053), &[]), &flows((UDP, None, 30053), &[A]));
        assert!(served.covers_node_port(UDP, 30053) && !served.covers_node_port(UDP, 30054));
        let more = stale(&flows((UDP, None, 30053), &[A]), &flows((UDP, None, 30053), &[A, B]));
        assert!(!more.covers_node_port(UDP, 30053));
    }

    #[test]
    fn unreplied_node_port_flow_is_stale_but_routed_flow_is_not() {
        let served = stale(&Flows::default(), &flows((UDP, None, 30053), &[A]));
        let flow = |port: u16, has_seen_reply| {
            let (client, node) = (Ipv4Addr::new(192, 0, 2, 9).into(), Ipv4Addr::new(192, 0, 2, 2).into());
            let original = FlowTuple { from: (client, 40000), to: (node, port) };
            let reply = FlowTuple { from: original.to, to: original.from };
            Flow { protocol: UDP.number(), original, reply, has_seen_reply, name: Default::default() }
        };
        assert!(served.covers_flow(UDP, &flow(30053, false)));
        assert!(!served.covers_flow(UDP, &flow(30053, true)));
        assert!(!served.covers_flow(UDP, &flow(30054, false)));
    }

    #[test]
    fn node_port_matches_only_dnat_flows() {
        let stale = stale(&flows((UDP, None, 30053), &[A]), &Flows::default());
        let node = Ipv4Addr::new(192, 0, 2, 2);
        assert!(stale.covers(UDP, (node, 30053), A));
        assert!(!stale.covers(UDP, (node, 30053), (node, 30053)));
    }

    #[test]
    fn one_filtered_query_covers_any_number_of_services() {
        let queries = |protocol, services: u16| {
            let before = (0..services).map(|port| ((protocol, Some(VIP), port), Arc::new(Backends::from([A]))));
            stale(&Flows(before.collect()), &Flows::default()).queries()
        };
        for services in [1, 1_000] {
            assert_eq!(queries(Protocol::Tcp, services), [(Protocol::Tcp, FlowFilter::Unanswered)]);
            assert_eq!(queries(UDP, services), [(UDP, FlowFilter::Protocol(17))]);
        }
    }
}
