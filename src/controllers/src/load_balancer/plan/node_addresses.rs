//! Assigns the nodes' own addresses, if no pool is configured.

use std::collections::BTreeSet;
use std::net::IpAddr;

use client::ObjectKey;
use ipnet::IpNet;
use k8s_openapi::api::core::v1::{Node, Service};
use objects::load_balancers::{self as shared, REASON_NODE_ADDRESSES};

use super::{AddressAllocator, Assignment, FAMILIES, Holders, Port, conflict, name, ports, reported};
use crate::load_balancer::problem::{AssignmentProblem, PortOwner};
use crate::load_balancer::requested_ips::{AddressOwner, address_owners};
use crate::load_balancer::reserved_ports::refused_ports;

/// A node that may serve a Service.
struct Candidate<'a> {
    name: &'a str,
    /// Why the node cannot serve it.
    conflict: Option<AssignmentProblem>,
    addresses: Vec<IpAddr>,
}

impl AddressAllocator<'_, '_> {
    /// The Service's ports that are node ports of another Service or in use on some node.
    fn contested(&self, service: &Service) -> Vec<Port> {
        let own = ObjectKey::of(service);
        let is_anothers = |port: &Port| self.node_ports.get(port).is_some_and(|other| *other != own);
        ports(service).filter(|port| is_anothers(port) || self.taken_somewhere.contains(port)).collect()
    }

    /// The conflict for one of the [`contested`](Self::contested) ports on a node.
    fn conflict_on(&self, own: &ObjectKey, contested: &[Port], node: &Node) -> Option<AssignmentProblem> {
        contested.iter().find_map(|port| {
            let is_taken = self.taken.get(name(node)).is_some_and(|taken| taken.contains(port));
            let owner = match self.node_ports.get(port).filter(|other| *other != own) {
                Some(other) => PortOwner::NodePort(other.clone()),
                None if is_taken => PortOwner::Host,
                None => return None,
            };
            Some(AssignmentProblem::PortConflict(format!("node {}", name(node)), port.1, port.0.clone(), owner))
        })
    }

    pub(super) fn assign_node_addresses(&mut self, service: &Service) -> Assignment {
        if let Some(ports) = refused_ports(service) {
            return Assignment::Unassigned(AssignmentProblem::PortNotAllowed(ObjectKey::of(service), ports));
        }
        let nodes = shared::nodes_of(service, self.view.nodes, &self.homes);
        let (own, contested, holders) = (ObjectKey::of(service), self.contested(service), self.port_holders(service));
        let nodes: Vec<Candidate<'_>> = nodes
            .into_iter()
            .map(|node| Candidate {
                name: name(node),
                conflict: self.conflict_on(&own, &contested, node),
                addresses: addresses_to_publish(node, self.view.pod_cidrs),
            })
            .collect();
        // Like other implementations, ignore a requested address that its node does not serve.
        let owners = address_owners(service, &self.node_addresses);
        let is_served = |owner: &&AddressOwner| {
            let node = nodes.iter().find(|node| owner.node.as_deref() == Some(node.name));
            node.is_some_and(|node| node.conflict.is_none() && node.addresses.contains(&owner.address))
        };
        let requested: Vec<IpAddr> = owners.iter().filter(is_served).map(|owner| owner.address).collect();
        let (mut chosen, mut why) = (BTreeSet::new(), None);
        for is_ipv4 in FAMILIES {
            let mut free = free_on(&nodes, service, &holders, is_ipv4, &mut why);
            if requested.iter().any(|ip| free.contains(ip)) {
                free.retain(|ip| requested.contains(ip));
            }
            chosen.append(&mut free);
        }
        if chosen.is_empty() {
            return Assignment::Unassigned(why.unwrap_or(AssignmentProblem::NoNode));
        }
        let chosen: Vec<IpAddr> = chosen.into_iter().collect();
        self.record(service, &chosen);
        Assignment::Addresses(chosen, REASON_NODE_ADDRESSES, owners)
    }
}

/// The nodes' addresses of one IP family on which the Service's ports are free.
fn free_on(
    nodes: &[Candidate<'_>],
    service: &Service,
    holders: &[(Port, Holders)],
    is_ipv4: bool,
    why: &mut Option<AssignmentProblem>,
) -> BTreeSet<IpAddr> {
    let is_wanted = |ip: &IpAddr| ip.is_ipv4() == is_ipv4 && shared::has_family_of(service, *ip);
    let (own, mut free) = (ObjectKey::of(service), BTreeSet::new());
    for node in nodes {
        for ip in node.addresses.iter().copied().filter(is_wanted) {
            match node.conflict.clone().or_else(|| conflict(holders, ip, &own)) {
                None => {
                    free.insert(ip);
                }
                Some(conflict) => *why = why.take().or(Some(conflict)),
            }
        }
    }
    free
}

/// For each IP family, the node's external addresses, or else its internal ones. Addresses that a load balancer cannot
/// have are omitted, because the API server would reject the addresses of all other nodes with them.
fn addresses_to_publish(node: &Node, pod_cidrs: &[IpNet]) -> Vec<IpAddr> {
    let is_usable = |ip: &IpAddr| !egress::is_special(*ip) && !pod_cidrs.iter().any(|cidr| cidr.contains(ip));
    let usable = |kind: &str| reported(node, kind).into_iter().filter(is_usable).collect::<Vec<_>>();
    let (external, mut internal) = (usable("ExternalIP"), usable("InternalIP"));
    internal.retain(|ip| external.iter().all(|other| other.is_ipv4() != ip.is_ipv4()));
    [external, internal].concat()
}

#[cfg(test)]
mod tests {
    use crate::load_balancer::plan::tests::*;

    #[test]
    fn services_have_the_nodes_addresses_and_share_them_by_port() {
        let other_class = json!({"spec": {"loadBalancerClass": "metallb.io/metallb"}});
        let services = [
            service("web", 80, json!({})),
            service("tls", 443, json!({})),
            service("zweb", 80, json!({})),
            service("foreign", 81, other_class),
        ];
        let shares = assignments(&services, &two_nodes(), "");
        assert_eq!((shares["web"].as_str(), shares["tls"].as_str()), ("192.0.2.1 192.0.2.2", "192.0.2.1 192.0.2.2"));
        assert_eq!(shares["zweb"], "port 80/TCP of 192.0.2.1 is already used by Service n/web");
        assert_eq!(shares.len(), 3, "classes of others are not rk's");
    }

    #[test]
    fn served_service_keeps_port_against_older_service() {
        let older = json!({"metadata": {"creationTimestamp": "2026-01-01T00:00:00Z"}});
        let mut newer = json!({"metadata": {"creationTimestamp": "2026-01-02T00:00:00Z"}});
        let fresh = [service("a", 80, newer.clone()), service("b", 80, older.clone())];
        assert!(assignments(&fresh, &two_nodes(), "")["a"].ends_with("already used by Service n/b"));
        merge(&mut newer, served("192.0.2.1", REASON_NODE_ADDRESSES));
        let known = [service("a", 80, newer), service("b", 80, older)];
        assert!(assignments(&known, &two_nodes(), "")["b"].ends_with("already used by Service n/a"));
    }

    #[test]
    fn external_addresses_come_before_internal_ones() {
        let outside = json!({"status": {"addresses": [
        {"type": "InternalIP", "address": "192.0.2.3"}, {"type": "ExternalIP", "address": "198.51.100.3"}]}});
        let mut nodes = two_nodes();
        nodes.push(node("c", "", outside));
        assert_eq!(
            assignments(&[service("web", 80, json!({}))], &nodes, "")["web"],
            "192.0.2.1 192.0.2.2 198.51.100.3"
        );
    }

    #[test]
    fn unusable_address_of_one_node_is_not_published() {
        for ip in ["127.0.0.1", "169.254.0.9", "224.0.0.1", "10.42.9.9"] {
            let nodes = [node("a", "192.0.2.1", json!({})), node("b", ip, json!({}))];
            assert_eq!(assignments(&[service("web", 80, json!({}))], &nodes, "")["web"], "192.0.2.1", "{ip}");
        }
    }

    #[test]
    fn reserved_ports_on_node_addresses_must_be_allowed() {
        let given = |port: u16, allowed: Option<&str>, more: Value, pool: &str| {
            let mut extra =
                json!({"metadata": {"annotations": allowed.map(|list| json!({ALLOWED_PORTS_ANNOTATION: list}))}});
            merge(&mut extra, more);
            assignments(&[service("web", port, extra)], &two_nodes()[..1], pool)["web"].clone()
        };
        let published = || served("192.0.2.1", REASON_NODE_ADDRESSES);
        for port in [22, 80, 443, 6443] {
            let advice = format!("annotate --overwrite -n n service web rk.io/allowed-ports={port}`");
            assert!(given(port, None, json!({}), "").ends_with(&advice));
            assert!(given(port, Some("8"), published(), "").ends_with(&advice), "revoked");
            assert!(given(port, None, served("192.0.2.9", REASON_POOL_ADDRESS), "").ends_with(&advice));
            assert_eq!(given(port, Some("22, 80,443,6443"), json!({}), ""), "192.0.2.1");
            assert_eq!(given(port, None, published(), ""), "192.0.2.1", "an earlier release published it");
            assert_eq!(given(port, None, json!({"metadata": {"namespace": "kube-system"}}), ""), "192.0.2.1");
            assert_eq!(given(port, None, json!({}), "192.0.2.9"), "192.0.2.9");
        }
        assert_eq!(given(8080, None, json!({}), ""), "192.0.2.1");
    }

    #[test]
    fn skips_nodes_where_port_is_in_use() {
        let busy = json!({"metadata": {"annotations": {(shared::TAKEN_PORTS_ANNOTATION): "22/TCP 80/TCP"}}});
        let mut nodes = two_nodes();
        nodes[0] = node("a", "192.0.2.1", busy.clone());
        let services = [
            service("web", 80, json!({})),
            service("dns", 22, json!({"spec": {"ports": [{"port": 22, "protocol": "UDP"}]}})),
        ];
        let some = assignments(&services, &nodes, "");
        assert_eq!((some["web"].as_str(), some["dns"].as_str()), ("192.0.2.2", "192.0.2.1 192.0.2.2"));
        let none = assignments(&services, &[node("a", "192.0.2.1", busy)], "");
        assert!(none["web"].starts_with("port 80/TCP of node a is in use by the Ingress proxy, a process"), "{none:?}");
        let taking =
            json!({"spec": {"type": "NodePort", "ports": [{"port": 1, "nodePort": 30080, "protocol": "TCP"}]}});
        let services = [service("web", 30080, json!({})), service("old", 1, taking)];
        assert_eq!(
            assignments(&services, &two_nodes(), "")["web"],
            "port 30080/TCP of node a is the node port of Service n/old"
        );
        assert_eq!(assignments(&services, &[], "")["web"], "There are no available nodes for LoadBalancer");
    }

    #[test]
    fn ports_and_nodes_are_not_multiplied() {
        let ports: Vec<Value> = (1..=5_000).map(|port| json!({"port": port, "protocol": "TCP"})).collect();
        let wide = service("wide", 80, json!({"spec": {"ports": ports}}));
        let nodes: Vec<_> =
            (1..=200).map(|last| node(&format!("n{last}"), &format!("192.0.2.{last}"), json!({}))).collect();
        let (services, pool) = ([wide, service("web", 80, json!({}))], AddressPool::default());
        let view = ClusterSnapshot { services: &services, slices: &[], nodes: &nodes, pool: &pool, pod_cidrs: &[] };
        let mut book = AddressAllocator::new(&view, &services.iter().collect::<Vec<_>>());
        assert!(matches!(book.assign_node_addresses(&services[0]), Assignment::Addresses(ips, ..) if ips.len() == 200));
        let holders: HashSet<_> = book.holders.values().map(Rc::as_ptr).collect();
        assert_eq!((book.holders.len(), holders.len()), (5_000, 1));
        let refused = book.assign_node_addresses(&services[1]);
        assert!(
            matches!(refused, Assignment::Unassigned(AssignmentProblem::PortConflict(_, 80, _, PortOwner::Service(_)))),
            "{refused:?}"
        );
    }

    #[test]
    fn grants_requested_node_address_and_ignores_others() {
        for (requested_ip, given) in [("192.0.2.2", "192.0.2.2"), ("203.0.113.1", "192.0.2.1 192.0.2.2")] {
            let web = service("web", 80, json!({"spec": {"loadBalancerIP": requested_ip}}));
            assert_eq!(assignments(&[web], &two_nodes(), "")["web"], given);
        }
    }
}
