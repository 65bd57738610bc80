//! Renders the chains that do not depend on Services: the netfilter hooks, the lookups of frontends, and masquerading.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::{IpNet, Ipv4Net, Ipv6Net};

use super::{DNS_PORT, Inputs, LINK_LOCAL6, effective_dns};
use crate::config::{Protocol, ReplicationPorts};
use crate::family::Address;
use crate::nft::model::{Action, Chain, ChainKind, Fields, Hook, Match, REJECT_PRIORITY, Rule, Ruleset, SetName};
use crate::{nfs_access, proxy_source};

const LOOPBACK: IpNet = IpNet::V4(Ipv4Net::new_assert(Ipv4Addr::new(127, 0, 0, 0), 8));
/// The only loopback address on which node ports and host ports are served.
const LOCALHOST: IpNet = IpNet::V4(Ipv4Net::new_assert(Ipv4Addr::LOCALHOST, 32));
/// IPv6 cannot route traffic for `::1` off the host, so only host processes serve it.
pub(super) const LOOPBACK6: IpNet = IpNet::V6(Ipv6Net::new_assert(Ipv6Addr::LOCALHOST, 128));

pub(super) fn add_base_chains<A: Address>(inputs: &Inputs<A>, out: &mut Ruleset) {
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
    let to_frontends = || Rule::new([], Jump("frontends".into()));
    let prerouting = dns_pod_rules(inputs).chain([to_frontends()]).collect();
    base("nat-prerouting", ChainKind::Nat(Hook::Prerouting, -100), prerouting);
    base("nat-output", ChainKind::Nat(Hook::Output, -100), vec![to_frontends()]);
    let from_outside = [Match::NotSource(cluster), Match::InSet(Fields::Destination, SetName::ClusterIps)];
    let frontends = [
        Rule::new(from_outside, Mark),
        Rule::new([], Dispatch(Fields::DestinationProtocolPort, SetName::Services)),
        Rule::new([local.clone()], Goto("node-frontends".into())),
    ];
    // No host port may take a replication port.
    let replication = inputs.replication.iter().map(|own| Rule::new(to_replication_ports(own), Action::Accept));
    let nfs = pods.map(|pods| nfs_access::frontend_rule(pods, inputs.nfs.as_ref()));
    base("frontends", ChainKind::Regular, dns_rules(inputs).chain(replication).chain(nfs).chain(frontends).collect());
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
    if A::IS_IPV6 {
        // A pod's link-local address would bypass NetworkPolicies. At this priority, no iptables rule can skip the chain.
        let unknown = [Match::InterfaceIn(inputs.bridge.clone()), Match::Source(LINK_LOCAL6), Match::NewConnection];
        base("link-local", ChainKind::Filter(Hook::Input, REJECT_PRIORITY - 1), vec![Rule::new(unknown, Action::Drop)]);
    }
    let established = Rule::new([Match::EstablishedConnection], Action::Accept);
    let to_node = [established.clone()].into_iter().chain(inputs.replication.iter().flat_map(replication_rules));
    let to_node = to_node.chain([unserved.clone(), unserved_node]).collect();
    base("filter-input", ChainKind::Filter(Hook::Input, REJECT_PRIORITY), to_node);
    // A reply in conntrack state INVALID is not un-NATed, and its receiver would reset the connection.
    let misplaced = pods.map(|pods| Rule::new([Match::Source(pods), Match::InvalidConnection], Action::Drop));
    // A CNI plugin may give a pod's packets the node's address, which the peer would accept.
    let to_peers = inputs.replication.iter().flat_map(|own| &own.peers).map(|(peer, port)| {
        Rule::new([Match::Destination((*peer).into()), Match::Ports(Protocol::Tcp, *port, *port)], Action::Drop)
    });
    let forward = [established.clone()]
        .into_iter()
        .chain(misplaced)
        .chain(to_peers)
        .chain(inputs.nfs.iter().flat_map(nfs_access::forward_rules))
        .chain([unserved.clone(), to_cluster_ip.clone()])
        .collect();
    base("filter-forward", ChainKind::Filter(Hook::Forward, REJECT_PRIORITY), forward);
    let output =
        [established, unserved, to_cluster_ip].into_iter().chain(pods.map(|_| nfs_access::output_rule(cluster)));
    base("filter-output", ChainKind::Filter(Hook::Output, REJECT_PRIORITY), output.collect());

    let hairpin = [Match::DestinationTranslated, Match::InSet(Fields::SourceDestination, SetName::Hairpin)];
    // Other programs' marks, such as wg-quick's, may have the same bit.
    let marked = [Match::Marked, Match::DestinationTranslated];
    let mut postrouting = vec![Rule::new([Match::InterfaceOut(lo())], Action::Accept), Rule::new(marked, Masquerade)];
    postrouting.extend((!A::IS_IPV6).then(|| Rule::new([Match::Source(LOOPBACK)], Masquerade)));
    postrouting.push(Rule::new(hairpin, Masquerade));
    if let Some(pods) = pods {
        postrouting.push(proxy_source::rule(cluster, pods));
        postrouting.push(nfs_access::source_rule(cluster, pods));
        let leaving =
            [Match::Source(pods), Match::NotDestination(cluster), Match::InterfaceOutNot(inputs.bridge.clone())];
        postrouting.push(Rule::new(leaving, Masquerade));
    }
    base("nat-postrouting", ChainKind::Nat(Hook::Postrouting, 100), postrouting);
}

fn to_replication_ports(own: &ReplicationPorts) -> [Match; 2] {
    [Match::Destination(own.address.into()), Match::Ports(Protocol::Tcp, *own.ports.start(), *own.ports.end())]
}

fn replication_rules(own: &ReplicationPorts) -> impl Iterator<Item = Rule> {
    let allowed = own.peers.iter().map(|(peer, port)| {
        let (from, to) = (Match::Source((*peer).into()), Match::Destination(own.address.into()));
        Rule::new([from, to, Match::Ports(Protocol::Tcp, *port, *port)], Action::Accept)
    });
    allowed.chain([Rule::new(to_replication_ports(own), Action::Drop)])
}

/// Other nodes send their DNS queries to port 53 of the server's address, whichever port it listens on.
fn dns_rules<A: Address>(inputs: &Inputs<A>) -> impl Iterator<Item = Rule> + use<A> {
    let server = inputs.dns.and_then(|dns| dns.server_endpoint()).filter(|(_, port)| *port != DNS_PORT);
    server.into_iter().flat_map(|(ip, port)| {
        let ip: IpAddr = ip.into();
        [Protocol::Udp, Protocol::Tcp].map(|protocol| {
            let queries = [Match::Destination(ip.into()), Match::Ports(protocol, DNS_PORT, DNS_PORT)];
            Rule::new(queries, Action::TranslateTo(ip, port))
        })
    })
}

/// Sends the queries of pods to the DNS pod. The host's own queries do not pass prerouting, so a CNI plugin's agent can
/// resolve names while its pod network is down.
fn dns_pod_rules<A: Address>(inputs: &Inputs<A>) -> impl Iterator<Item = Rule> + use<A> {
    let addresses = inputs.dns_pod.and_then(|pod| Some((effective_dns(inputs)?.vip, pod)));

    addresses.into_iter().flat_map(|(vip, pod)| {
        let vip: IpAddr = vip.into();
        [Protocol::Udp, Protocol::Tcp].map(|protocol| {
            let queries = [Match::Destination(vip.into()), Match::Ports(protocol, DNS_PORT, DNS_PORT)];
            Rule::new(queries, Action::TranslateTo(pod.into(), DNS_PORT))
        })
    })
}
