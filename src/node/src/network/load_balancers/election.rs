//! Derives this node's role for each pool address from the order of its candidates and from the dead peers. Pure.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node as NodeObject, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use net::AnnouncerRole;
use objects::load_balancers::{AnnouncerCandidates, EndpointNodes, ranked};

use crate::network::peer_liveness::{DeadPeers, is_metered};

/// The local inputs of the election.
pub(super) struct Election<'a> {
    pub(super) own: &'a str,
    /// Whether this node may take an address from a node that announces it.
    pub(super) may_preempt: bool,
    pub(super) dead: &'a DeadPeers,
    pub(super) previous: Option<&'a BTreeMap<IpAddr, AnnouncerRole>>,
}

impl Election<'_> {
    pub(super) fn roles(
        &self,
        services: &[Arc<Service>],
        slices: &[Arc<EndpointSlice>],
        nodes: &[Arc<NodeObject>],
    ) -> BTreeMap<IpAddr, AnnouncerRole> {
        let candidates = AnnouncerCandidates::new(services, nodes, &EndpointNodes::new(services, slices));
        let is_isolated = self.is_isolated(nodes);
        let roles = candidates.nodes.iter();
        roles.filter_map(|(ip, nodes)| Some((*ip, self.role(*ip, &ranked(nodes, *ip), is_isolated)?))).collect()
    }

    /// Whether all peers are dead. Nodes on metered links do not count, because they are not probed.
    fn is_isolated(&self, nodes: &[Arc<NodeObject>]) -> bool {
        let names = nodes.iter().filter(|node| !is_metered(node)).filter_map(|node| node.metadata.name.as_deref());
        let mut peers = names.filter(|name| *name != self.own).peekable();

        peers.peek().is_some() && peers.all(|name| self.dead.contains_node(name))
    }

    fn role(&self, ip: IpAddr, order: &[&str], is_isolated: bool) -> Option<AnnouncerRole> {
        let live_rank =
            order.iter().filter(|name| !self.dead.contains_node(name)).position(|name| *name == self.own)?;
        let first = *order.first()?;
        // This node may announce the address, and must continue until the first candidate can take it back.
        let must_stay = self.previous.is_some_and(|roles| roles.contains_key(&ip))
            && (!self.may_preempt || self.dead.contains_node(first));
        match live_rank {
            0 if first == self.own && self.may_preempt => Some(AnnouncerRole::Primary),
            0 if is_isolated => Some(AnnouncerRole::Isolated),
            0 if first != self.own => Some(AnnouncerRole::Successor),
            0 | 1 => Some(AnnouncerRole::Standby),
            _ => must_stay.then_some(AnnouncerRole::Standby),
        }
    }
}

#[cfg(test)]
mod tests {
    use net::AnnouncerRole::{Isolated, Primary, Standby, Successor};
    use objects::load_balancers::{CONDITION, REASON_POOL_ADDRESS};
    use serde_json::{Value, json};

    use super::*;

    fn node(name: &str) -> Arc<NodeObject> {
        let status = json!({"conditions": [{"type": "Ready", "status": "True"}]});
        Arc::new(serde_json::from_value(json!({"metadata": {"name": name}, "status": status})).unwrap())
    }

    fn service(name: &str, ip: &str, reason: &str, policy: &str) -> Arc<Service> {
        let condition = json!({"type": CONDITION, "status": "True", "reason": reason, "message": "",
            "lastTransitionTime": "2026-01-01T00:00:00Z"});
        let object = json!({"metadata": {"namespace": "n", "name": name},
            "spec": {"type": "LoadBalancer", "externalTrafficPolicy": policy, "ports": [{"port": 80}]},
            "status": {"loadBalancer": {"ingress": [{"ip": ip, "ipMode": "VIP"}]}, "conditions": [condition]}});
        Arc::new(serde_json::from_value(object).unwrap())
    }

    fn slice(service: &str, node: &str) -> Arc<EndpointSlice> {
        let endpoints: Value = json!([{"addresses": ["10.42.0.2"], "nodeName": node, "conditions": {"ready": true}}]);
        let meta = json!({"namespace": "n", "name": service, "labels": {"kubernetes.io/service-name": service}});
        let object = json!({"metadata": meta, "addressType": "IPv4", "endpoints": endpoints});
        Arc::new(serde_json::from_value(object).unwrap())
    }

    /// The role of the candidate with the rank `own` out of four, if the candidates with the ranks `dead` are dead.
    fn role(own: usize, dead: &[usize], may_preempt: bool, previous: Option<AnnouncerRole>) -> Option<AnnouncerRole> {
        let (nodes, ip) = (["a", "b", "c", "d"].map(node), IpAddr::from([192, 0, 2, 10]));
        let services = [
            service("web", "192.0.2.10", REASON_POOL_ADDRESS, "Cluster"),
            service("own", "192.0.2.1", "NodeAddresses", "Cluster"),
        ];
        let candidates: Vec<&NodeObject> = nodes.iter().map(|node| &**node).collect();
        let order = ranked(&candidates, ip);
        let dead = DeadPeers::new(dead.iter().map(|rank| (order[*rank].to_owned(), Vec::new())));
        let previous = previous.map(|role| BTreeMap::from([(ip, role)]));
        let election = Election { own: order[own], may_preempt, dead: &dead, previous: previous.as_ref() };
        let mut roles = election.roles(&services, &[], &nodes);
        let role = roles.remove(&ip);
        assert!(roles.is_empty(), "node addresses are not announced");
        role
    }

    #[test]
    fn one_node_announces_an_address_and_one_stands_by() {
        let all = |may_preempt| [0, 1, 2, 3].map(|own| role(own, &[], may_preempt, None));
        assert_eq!(all(true), [Some(Primary), Some(Standby), None, None]);
        assert_eq!(all(false), [Some(Standby), Some(Standby), None, None]);
        assert_eq!([2, 3].map(|own| role(own, &[1], true, None)), [Some(Standby), None]);
    }

    #[test]
    fn first_live_node_is_the_successor_and_has_a_standby() {
        for may_preempt in [true, false] {
            assert_eq!([1, 2, 3].map(|own| role(own, &[0], may_preempt, None)), [Some(Successor), Some(Standby), None]);
            assert_eq!([2, 3].map(|own| role(own, &[0, 1], may_preempt, None)), [Some(Successor), Some(Standby)]);
        }
    }

    #[test]
    fn node_without_live_peers_is_isolated() {
        assert_eq!(role(3, &[0, 1, 2], true, None), Some(Isolated));
        assert_eq!(role(0, &[1, 2, 3], false, None), Some(Isolated));
        assert_eq!(role(0, &[1, 2, 3], true, None), Some(Primary));
    }

    #[test]
    fn metered_peer_does_not_affect_isolation() {
        let metered = json!({"metadata": {"name": "far", "annotations": {"rk.io/metered-link-key": "key"}}});
        let metered: Arc<NodeObject> = Arc::new(serde_json::from_value(metered).unwrap());
        let dead = DeadPeers::new([("b".to_owned(), Vec::new())]);
        let election = Election { own: "a", may_preempt: false, dead: &dead, previous: None };

        assert!(election.is_isolated(&[node("a"), node("b"), metered.clone()]));
        assert!(!election.is_isolated(&[node("a"), metered]));
    }

    #[test]
    fn successor_keeps_an_address_until_the_first_candidate_can_take_it() {
        assert_eq!(role(3, &[0], true, Some(Successor)), Some(Standby));
        assert_eq!(role(3, &[], false, Some(Successor)), Some(Standby));
        assert_eq!(role(3, &[], true, Some(Successor)), None);
    }

    #[test]
    fn local_traffic_policy_is_announced_by_a_node_with_endpoints() {
        let nodes = [node("a"), node("b"), node("c")];
        let ip = "192.0.2.10";
        let mut services = vec![service("web", ip, REASON_POOL_ADDRESS, "Local")];
        let slices = [slice("web", "b"), slice("tls", "b"), slice("tls", "c")];
        let first = |services: &[Arc<Service>], slices: &[Arc<EndpointSlice>]| {
            let is_first = |own: &&str| {
                Election { own, may_preempt: true, dead: &DeadPeers::default(), previous: None }
                    .roles(services, slices, &nodes)
                    .values()
                    .any(|role| *role == AnnouncerRole::Primary)
            };
            ["a", "b", "c"].into_iter().filter(is_first).collect::<Vec<_>>()
        };
        assert_eq!(first(&services, &slices), ["b"]);
        assert_eq!(first(&services, &[]), [""; 0]);
        services.push(service("tls", ip, REASON_POOL_ADDRESS, "Local"));
        assert_eq!(first(&services, &slices), ["b"], "the one that has both");
        assert_eq!(first(&services, &slices[2..]), ["c"], "a Service without pods does not block the address");
    }
}
