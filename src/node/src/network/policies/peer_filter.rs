//! Decides whether a pod can appear in this node's policy tables, so that changes to other pods cause no compilation.
//! Pure.

use std::collections::{BTreeMap, HashSet};

use objects::selector::Selector;

use super::admin_policies::Tier;
use super::model::{Direction, ParsedRule, PeerMatch, PolicyModel, PortMatch};
use super::peer_info::PodPeerInfo;

/// Every pod change is compared with the selectors, without throttling. With more selectors, there is no filter.
const MAX_SELECTORS: usize = 1024;

/// The peers of the rules that apply to this node's pods.
#[derive(Default)]
pub(super) struct PeerFilter {
    namespaces: BTreeMap<String, BTreeMap<String, String>>,
    selectors: Vec<PeerSelector>,
    /// Whether an egress rule has a named port, which is resolved in the peers.
    has_named_ports: bool,
}

struct PeerSelector {
    policy_namespace: String,
    /// `None` selects the policy's namespace.
    namespaces: Option<Selector>,
    pods: Selector,
}

impl PeerFilter {
    /// `None` if the rules have too many selectors.
    pub(super) fn new<'a>(model: PolicyModel, own: impl IntoIterator<Item = &'a PodPeerInfo>) -> Option<Self> {
        let (mut filter, mut seen) = (Self::default(), HashSet::new());
        for pod in own {
            for direction in [Direction::Ingress, Direction::Egress] {
                let policies = model.isolating_policies(pod, direction).into_iter().flat_map(|(_, rules)| rules);
                let admin = [Tier::Admin, Tier::Baseline].map(|tier| model.admin_rules(pod, direction, tier));
                let admin = admin.into_iter().flatten().map(|(_, clause)| ("", &clause.rule));
                for (namespace, rule) in policies.map(|rule| (pod.namespace.as_str(), rule)).chain(admin) {
                    if seen.insert(std::ptr::from_ref(rule)) {
                        filter.add(namespace, direction, rule)?;
                    }
                }
            }
        }
        Some(Self { namespaces: model.namespaces, ..filter })
    }

    fn add(&mut self, policy_namespace: &str, direction: Direction, rule: &ParsedRule) -> Option<()> {
        self.has_named_ports |=
            direction == Direction::Egress && rule.ports.iter().any(|port| matches!(port, PortMatch::Named { .. }));
        for peer in &rule.peers {
            if let PeerMatch::Pods { namespaces, pods, .. } = peer {
                let policy_namespace = policy_namespace.to_owned();
                self.selectors.push(PeerSelector {
                    policy_namespace,
                    namespaces: namespaces.clone(),
                    pods: pods.clone(),
                });
            }
        }
        (self.selectors.len() <= MAX_SELECTORS).then_some(())
    }

    pub(super) fn matches(&self, pod: &PodPeerInfo) -> bool {
        let selects = |selector: &PeerSelector| {
            let in_namespace = match &selector.namespaces {
                None => selector.policy_namespace == pod.namespace,
                Some(wanted) => self.namespaces.get(&pod.namespace).is_some_and(|labels| wanted.matches(labels)),
            };
            in_namespace && selector.pods.matches(&pod.labels)
        };
        (self.has_named_ports && !pod.ports.is_empty()) || self.selectors.iter().any(selects)
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;
    use std::sync::Arc;

    use k8s_openapi::api::networking::v1::NetworkPolicy;
    use net::{PolicyTable, Protocol};
    use serde_json::json;

    use super::*;
    use crate::network::policies::compile;
    use crate::network::policies::peer_info::NamedPort;

    fn pod(namespace: &str, app: &str, has_port: bool) -> PodPeerInfo {
        let port = has_port.then(|| NamedPort { name: "http".into(), protocol: Protocol::Tcp, number: 80 });
        PodPeerInfo {
            namespace: namespace.into(),
            labels: [("app".to_owned(), app.to_owned())].into(),
            ip: Some(Ipv4Addr::new(10, 42, 1, 2)),
            ports: port.into_iter().collect(),
            ..PodPeerInfo::default()
        }
    }

    #[test]
    fn matches_exactly_the_pods_that_change_the_table() {
        let app = |name: &str| json!({"matchLabels": {"app": name}});
        let own = pod("x", "web", false);
        let specs = [
            json!({"podSelector": {}, "ingress": [{"from": [{"podSelector": app("a")}]}]}),
            json!({"podSelector": app("db"), "ingress": [{"from": [{"podSelector": {}}]}]}),
            json!({"podSelector": {}, "egress": [{"to": [{"namespaceSelector": app("y"), "podSelector": app("b")}]}]}),
            json!({"podSelector": {}, "egress": [{"ports": [{"port": "http"}]}]}),
            json!({"podSelector": {}, "ingress": [{"from": [{"ipBlock": {"cidr": "10.42.0.0/16"}}]}]}),
        ];
        for spec in specs {
            let policy = json!({"metadata": {"namespace": "x", "name": "p"}, "spec": spec});
            let policies = [Arc::new(serde_json::from_value::<NetworkPolicy>(policy).unwrap())];
            let model = |peer: Option<PodPeerInfo>| {
                let namespaces = ["x", "y"].map(|name| (name.to_owned(), pod(name, name, false).labels));
                PolicyModel::new(namespaces, peer.map(Arc::new), &policies)
            };
            let table = |peer: Option<PodPeerInfo>| -> PolicyTable { compile::table(&model(peer), [("uid", &own)]) };
            let filter = PeerFilter::new(model(None), [&own]).unwrap();
            for peer in [pod("x", "a", false), pod("x", "b", true), pod("y", "a", true), pod("y", "b", false)] {
                assert_eq!(filter.matches(&peer), table(Some(peer.clone())) != table(None), "{spec} {peer:?}");
            }
        }
    }
}
