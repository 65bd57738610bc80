//! Decides whether a node may get a serving certificate for an address. No I/O.
//!
//! Nodes report their own addresses, so a match is not enough: a node must never get a trusted certificate for an API
//! server's address. An address that several nodes report belongs to the one that reported it first.

use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Node;
use objects::nodes::claims;
use pki::request::Request;

use super::not_kubelet_serving;

/// A node cannot set this label on itself.
const CONTROL_PLANE_LABEL: &str = "node-role.kubernetes.io/control-plane";

/// `servers` are the addresses of the API servers.
pub(super) fn is_own(
    request: &Request,
    requester: Option<&str>,
    usages: &[&str],
    nodes: &[Arc<Node>],
    servers: &[IpAddr],
) -> bool {
    let proper = not_kubelet_serving(request, usages).is_none() && request.dns_names.is_empty();
    let own = request.subject.node_name().filter(|_| proper && requester == Some(request.subject.user.as_str()));
    let Some(own) = own else { return false };
    request.addresses.iter().all(|ip| {
        let reporters = nodes.iter().filter(|node| has(node, *ip));
        // Clients reach a server behind NAT at its Node's external IP. So a server wins even if it reported the IP later.
        let owner = reporters.min_by_key(|node| (!is_server(node), claims::address_rank(node, *ip)));
        owner.is_some_and(|owner| owner.metadata.name.as_deref() == Some(own)) && !servers.contains(&ip.to_canonical())
    })
}

fn is_server(node: &Node) -> bool {
    node.metadata.labels.as_ref().is_some_and(|labels| labels.contains_key(CONTROL_PLANE_LABEL))
}

fn has(node: &Node, ip: IpAddr) -> bool {
    let addresses = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
    let mut ips = addresses.filter_map(|address| address.address.parse::<IpAddr>().ok());
    ips.any(|reported| reported.to_canonical() == ip.to_canonical())
}

#[cfg(test)]
mod tests {
    use super::*;
    use pki::Identity;

    fn node(name: &str, ip: &str) -> Arc<Node> {
        let node = serde_json::json!({"metadata": {"name": name},
            "status": {"addresses": [{"type": "InternalIP", "address": ip}, {"type": "Hostname", "address": name}]}});
        Arc::new(serde_json::from_value(node).unwrap())
    }

    fn request(ip: [u8; 4], names: &[&str]) -> Request {
        let dns_names = names.iter().map(|name| (*name).to_owned()).collect();
        Request { subject: Identity::node("a"), dns_names, addresses: vec![ip.into()], other_names: 0 }
    }

    #[test]
    fn approves_only_addresses_that_the_node_owns() {
        let nodes = [node("a", "192.0.2.1"), node("b", "192.0.2.2"), node("c", "192.0.2.1")];
        let servers = [IpAddr::from([192, 0, 2, 9])];
        let may = |request: &Request, who, nodes: &[Arc<Node>]| {
            is_own(request, Some(who), &["digital signature", "server auth"], nodes, &servers)
        };
        let own = request([192, 0, 2, 1], &[]);
        assert!(may(&own, "system:node:a", &nodes[..2]));
        assert!(!may(&own, "system:node:b", &nodes[..2]), "asked by another");
        let since = |node: &Arc<Node>, revision: u64| {
            let mut node = Node::clone(node);
            let record = serde_json::json!({"192.0.2.1": revision}).to_string();
            node.metadata.annotations = Some([(claims::ANNOTATION.to_owned(), record)].into());
            Arc::new(node)
        };
        assert!(may(&own, "system:node:a", &[since(&nodes[0], 5), since(&nodes[2], 6)]), "another has copied it");
        assert!(!may(&own, "system:node:a", &[since(&nodes[0], 6), since(&nodes[2], 5)]), "another had it first");
        let mut server = since(&nodes[2], 6);
        Arc::make_mut(&mut server).metadata.labels = Some([(CONTROL_PLANE_LABEL.to_owned(), "true".to_owned())].into());
        assert!(!may(&own, "system:node:a", &[since(&nodes[0], 5), server]), "a server has it too");
        assert!(!may(&request([192, 0, 2, 2], &[]), "system:node:a", &nodes[..2]), "another's");
        assert!(!may(&request([192, 0, 2, 1], &["api.lab"]), "system:node:a", &nodes[..2]), "a name");
        let claimed = [node("a", "192.0.2.9")];
        assert!(!may(&request([192, 0, 2, 9], &[]), "system:node:a", &claimed), "an API server's");
    }
}
