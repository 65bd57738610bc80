//! Decides whether a node may get a serving certificate for an address. No I/O.
//!
//! Nodes report their own addresses, so a match is not enough: a node must never get a trusted certificate for an API
//! server's address.

use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Node;
use pki::request::Request;

use super::not_kubelet_serving;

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
        let mut owners = nodes.iter().filter(|node| has(node, *ip)).map(|node| node.metadata.name.as_deref());
        owners.next() == Some(Some(own)) && owners.next().is_none() && !servers.contains(ip)
    })
}

fn has(node: &Node, ip: IpAddr) -> bool {
    let addresses = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
    addresses.into_iter().any(|address| address.address.parse() == Ok(ip))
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
    fn approves_only_address_unique_to_node() {
        let nodes = [node("a", "192.0.2.1"), node("b", "192.0.2.2"), node("c", "192.0.2.1")];
        let servers = [IpAddr::from([192, 0, 2, 9])];
        let may = |request: &Request, who, nodes: &[Arc<Node>]| {
            is_own(request, Some(who), &["digital signature", "server auth"], nodes, &servers)
        };
        let own = request([192, 0, 2, 1], &[]);
        assert!(may(&own, "system:node:a", &nodes[..2]));
        assert!(!may(&own, "system:node:b", &nodes[..2]), "asked by another");
        assert!(!may(&own, "system:node:a", &nodes), "another has it too");
        assert!(!may(&request([192, 0, 2, 2], &[]), "system:node:a", &nodes[..2]), "another's");
        assert!(!may(&request([192, 0, 2, 1], &["api.lab"]), "system:node:a", &nodes[..2]), "a name");
        let claimed = [node("a", "192.0.2.9")];
        assert!(!may(&request([192, 0, 2, 9], &[]), "system:node:a", &claimed), "an API server's");
    }
}
