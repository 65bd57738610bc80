//! Derives the peers to probe from Node objects. Pure.
//!
//! A node reports its own addresses, so it could report another node's address and then stop responding. An address
//! therefore counts as a peer's only if no other node reports it, and if it is outside the cluster CIDR.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ipnet::IpNet;
use k8s_openapi::api::core::v1::{Node, NodeAddress};
use net::{PROBE_PORT, ProbeTarget};
use objects::nodes::uplink::Uplink;
use serde_json::{Value, json};

use crate::network::pod_cidrs::ValidatedCidrs;

/// The Node annotation with the node's public key for probes, in base64.
const KEY_ANNOTATION: &str = "rk.io/probe-key";
/// A node on a metered link publishes its key here instead, because replicated volumes still need it. Earlier releases
/// then find no key, so they do not probe the node either.
const METERED_KEY_ANNOTATION: &str = "rk.io/metered-link-key";

/// A peer, and the networks that are unreachable if it is dead.
#[derive(Debug)]
pub(super) struct MonitoredPeer {
    pub(super) target: ProbeTarget,
    pub(super) networks: Vec<IpNet>,
    /// A peer on a metered link is not probed.
    pub(super) uplink: Uplink,
}

/// The network over which peers are probed.
pub(super) enum ProbePath<'a> {
    /// To each peer's gateway address, which tests the path of pod traffic.
    PodNetwork(&'a ValidatedCidrs),
    /// To each peer's node address in the family of this address. A third-party CNI may not use the pod CIDRs.
    NodeAddresses(IpAddr),
}

/// The node's key and link. The usual annotation wins, because an earlier release does not remove the other one.
pub(super) fn published_key(node: &Node) -> Option<(&str, Uplink)> {
    let annotations = node.metadata.annotations.as_ref()?;
    let read = |name: &str, uplink: Uplink| Some((annotations.get(name)?.as_str(), uplink));

    read(KEY_ANNOTATION, Uplink::Unmetered).or_else(|| read(METERED_KEY_ANNOTATION, Uplink::Metered))
}

/// The merge patch for a Node's annotations that publishes the key.
pub(super) fn key_annotations(key: &str, uplink: Uplink) -> Value {
    match uplink {
        Uplink::Unmetered => json!({KEY_ANNOTATION: key, METERED_KEY_ANNOTATION: null}),
        Uplink::Metered => json!({KEY_ANNOTATION: null, METERED_KEY_ANNOTATION: key}),
    }
}

pub(crate) fn is_metered(node: &Node) -> bool {
    matches!(published_key(node), Some((_, Uplink::Metered)))
}

/// Whether an update of a Node can change the result of [`monitored_peers`].
pub(super) fn differs(old: &Node, new: &Node) -> bool {
    let cidrs = |node: &Node| node.spec.as_ref().map(|spec| (spec.pod_cidr.clone(), spec.pod_cidrs.clone()));
    published_key(old) != published_key(new) || addresses(old) != addresses(new) || cidrs(old) != cidrs(new)
}

/// The peers by name. Nodes without a key, such as those of older versions, are omitted and so never count as dead.
pub(super) fn monitored_peers(
    nodes: &[Arc<Node>],
    own: &str,
    cluster_cidrs: &[IpNet],
    path: &ProbePath<'_>,
) -> BTreeMap<String, MonitoredPeer> {
    let mut reporters: HashMap<IpAddr, usize> = HashMap::new();
    for node in nodes {
        let ips: BTreeSet<IpAddr> = addresses(node).iter().filter_map(|one| one.address.parse().ok()).collect();
        ips.into_iter().for_each(|ip| *reporters.entry(ip).or_default() += 1);
    }
    let is_exclusive = |ip: &IpAddr| reporters.get(ip) == Some(&1) && !cluster_cidrs.iter().any(|all| all.contains(ip));
    let routed: HashMap<&str, &net::Peer> = match path {
        ProbePath::PodNetwork(cidrs) => {
            cidrs.peers.iter().filter_map(|peer| Some((cidrs.owners.get(&peer.pod_cidr)?.as_str(), peer))).collect()
        }
        ProbePath::NodeAddresses(_) => HashMap::new(),
    };
    let monitored = |node: &Arc<Node>| {
        let name = node.metadata.name.clone().filter(|name| name != own)?;
        let (key, uplink) = published_key(node)?;
        let public_key = STANDARD.decode(key).ok()?.try_into().ok()?;
        let ips = [true, false].into_iter().filter_map(|is_ipv4| internal_ip(node, is_ipv4));
        let mut networks: Vec<IpNet> = ips.filter(is_exclusive).map(IpNet::from).collect();
        let ip = match path {
            ProbePath::PodNetwork(_) => {
                let peer = routed.get(name.as_str())?;
                networks.extend([peer.pod_cidr].into_iter().chain(peer.pod_cidr6.map(IpNet::V6)));
                peer.gateways().next()?
            }
            ProbePath::NodeAddresses(own) => internal_ip(node, own.is_ipv4()).filter(|ip| !egress::is_special(*ip))?,
        };
        let target = ProbeTarget { name: name.clone(), address: SocketAddr::new(ip, PROBE_PORT), public_key };
        Some((name, MonitoredPeer { target, networks, uplink }))
    };
    nodes.iter().filter_map(monitored).collect()
}

fn addresses(node: &Node) -> &[NodeAddress] {
    node.status.as_ref().and_then(|status| status.addresses.as_deref()).unwrap_or_default()
}

fn internal_ip(node: &Node, is_ipv4: bool) -> Option<IpAddr> {
    let internal = addresses(node).iter().filter(|address| address.type_ == "InternalIP");
    internal.filter_map(|address| address.address.parse().ok()).find(|ip: &IpAddr| ip.is_ipv4() == is_ipv4)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::network::pod_cidrs;

    fn node(number: u8, address: &str) -> Node {
        let annotations = json!({KEY_ANNOTATION: STANDARD.encode([number; 32])});
        let node = json!({"metadata": {"name": format!("n{number}"), "annotations": annotations},
            "spec": {"podCIDR": format!("10.42.{number}.0/24")},
            "status": {"addresses": [{"type": "InternalIP", "address": address}]}});
        serde_json::from_value(node).unwrap()
    }

    /// The name, probe address and networks of each peer of n0.
    fn peers(others: Vec<Node>, has_cni: bool) -> Vec<String> {
        let nodes: Vec<_> = others.into_iter().chain([node(0, "192.0.2.10")]).map(Arc::new).collect();
        let cluster = ["10.42.0.0/16".parse().unwrap()];
        let cidrs = pod_cidrs::validate(&nodes, "n0", &cluster, &[]);
        let path =
            if has_cni { ProbePath::NodeAddresses([192, 0, 2, 10].into()) } else { ProbePath::PodNetwork(&cidrs) };
        let peers = monitored_peers(&nodes, "n0", &cluster, &path);
        peers.iter().map(|(name, peer)| format!("{name} {} {:?}", peer.target.address, peer.networks)).collect()
    }

    #[test]
    fn probes_the_gateway_or_with_a_cni_the_node_address() {
        let others = || vec![node(1, "192.0.2.11")];
        assert_eq!(peers(others(), false), ["n1 10.42.1.1:8473 [192.0.2.11/32, 10.42.1.0/24]"]);
        assert_eq!(peers(others(), true), ["n1 192.0.2.11:8473 [192.0.2.11/32]"]);
    }

    #[test]
    fn node_without_a_valid_key_is_not_probed() {
        let (mut old, mut damaged) = (node(1, "192.0.2.11"), node(2, "192.0.2.12"));
        old.metadata.annotations = None;
        damaged.metadata.annotations = Some([(KEY_ANNOTATION.to_owned(), "AAAA".to_owned())].into());
        assert!(differs(&old, &node(1, "192.0.2.11")) && !differs(&old, &old));
        assert_eq!(peers(vec![old, damaged], false), [""; 0]);
    }

    #[test]
    fn metered_node_is_a_peer_until_an_earlier_release_publishes_the_usual_key() {
        let unmetered = node(1, "192.0.2.11");
        let key = STANDARD.encode([1; 32]);
        let mut metered = unmetered.clone();
        metered.metadata.annotations = Some([(METERED_KEY_ANNOTATION.to_owned(), key.clone())].into());

        assert!(is_metered(&metered) && differs(&unmetered, &metered));
        assert_eq!(peers(vec![metered.clone()], false), peers(vec![unmetered], false));

        let mut rolled_back = metered;
        rolled_back.metadata.annotations.get_or_insert_default().insert(KEY_ANNOTATION.to_owned(), key);

        assert!(!is_metered(&rolled_back));
    }

    #[test]
    fn node_cannot_take_other_addresses_down_with_it() {
        let copied = peers(vec![node(1, "192.0.2.11"), node(2, "192.0.2.11")], false);
        assert_eq!(copied, ["n1 10.42.1.1:8473 [10.42.1.0/24]", "n2 10.42.2.1:8473 [10.42.2.0/24]"]);
        assert_eq!(peers(vec![node(1, "10.42.0.5"), node(2, "127.0.0.1")], true), ["n1 10.42.0.5:8473 []"]);
    }
}
