//! Keeps only the pods that can appear in this node's policy tables in the model. Changes to other pods cause no
//! compilation, and a compilation does not examine them. Pure.

use std::collections::HashSet;

use objects::selector::Selector;

use super::admin_policies::Tier;
use super::model::{Direction, ParsedRule, PeerMatch, PolicyModel, PortMatch};
use super::peer_info::PodPeerInfo;
use super::pod_index::PodChange;

/// Every pod change is compared with the selectors, without throttling. With more selectors, there is no filter.
const MAX_SELECTORS: usize = 1024;
/// Likewise for the keys and values in these selectors, because one selector can have tens of thousands.
const MAX_SELECTOR_TERMS: usize = 8192;

/// The peers of the rules that apply to this node's pods.
#[derive(Default)]
pub(super) struct PeerFilter {
    selectors: Vec<PeerSelector>,
    /// The number of keys and values in `selectors`.
    terms: usize,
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
    /// `None` if the rules have too many or too large selectors.
    pub(super) fn new<'a>(model: &PolicyModel, own: impl IntoIterator<Item = &'a PodPeerInfo>) -> Option<Self> {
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
        Some(filter)
    }

    fn add(&mut self, policy_namespace: &str, direction: Direction, rule: &ParsedRule) -> Option<()> {
        self.has_named_ports |=
            direction == Direction::Egress && rule.ports.iter().any(|port| matches!(port, PortMatch::Named { .. }));
        for peer in &rule.peers {
            if let PeerMatch::Pods { namespaces, pods, .. } = peer {
                let requirements = namespaces.iter().chain([pods]).flat_map(Selector::requirements);
                self.terms += requirements.map(|one| 1 + one.values().len()).sum::<usize>();
                let policy_namespace = policy_namespace.to_owned();
                self.selectors.push(PeerSelector {
                    policy_namespace,
                    namespaces: namespaces.clone(),
                    pods: pods.clone(),
                });
            }
        }
        (self.selectors.len() <= MAX_SELECTORS && self.terms <= MAX_SELECTOR_TERMS).then_some(())
    }

    /// Applies the changes of matching pods to the model. Returns whether there were any.
    pub(super) fn apply(&self, model: &mut PolicyModel, changes: impl IntoIterator<Item = PodChange>) -> bool {
        let mut is_changed = false;
        for change in changes {
            let (PodChange::Added(pod) | PodChange::Removed(pod)) = &change;
            if !self.matches(model, pod) {
                continue;
            }
            is_changed = true;
            match change {
                PodChange::Added(pod) => model.add_pod(pod),
                PodChange::Removed(pod) => {
                    if let Some(pods) = model.pods.get_mut(&pod.namespace)
                        && let Some(index) = pods.iter().position(|known| *known == pod)
                    {
                        pods.swap_remove(index);
                    }
                }
            }
        }
        is_changed
    }

    fn matches(&self, model: &PolicyModel, pod: &PodPeerInfo) -> bool {
        let selects = |selector: &PeerSelector| {
            let in_namespace = match &selector.namespaces {
                None => selector.policy_namespace == pod.namespace,
                Some(wanted) => model.namespaces.get(&pod.namespace).is_some_and(|labels| wanted.matches(labels)),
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
    use rand::rngs::StdRng;
    use rand::{Rng as _, SeedableRng as _};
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
            let filter = PeerFilter::new(&model(None), [&own]).unwrap();
            for peer in [pod("x", "a", false), pod("x", "b", true), pod("y", "a", true), pod("y", "b", false)] {
                assert_eq!(
                    filter.matches(&model(None), &peer),
                    table(Some(peer.clone())) != table(None),
                    "{spec} {peer:?}"
                );
            }
        }
    }

    /// A model whose policy allows traffic from the app `a` in its own namespace, and to the app `b` in the namespace `y`.
    fn model_with(pods: Vec<Arc<PodPeerInfo>>) -> PolicyModel {
        let app = |name: &str| json!({"matchLabels": {"app": name}});
        let spec = json!({"podSelector": {}, "ingress": [{"from": [{"podSelector": app("a")}]}],
            "egress": [{"to": [{"namespaceSelector": app("y"), "podSelector": app("b")}], "ports": [{"port": "http"}]}]});
        let policy = json!({"metadata": {"namespace": "x", "name": "p"}, "spec": spec});
        let policies = [Arc::new(serde_json::from_value::<NetworkPolicy>(policy).unwrap())];
        PolicyModel::new(["x", "y"].map(|name| (name.to_owned(), pod(name, name, false).labels)), pods, &policies)
    }

    #[test]
    fn changes_add_up_to_the_table_of_all_pods() {
        let (mut rng, own, mut model) = (StdRng::seed_from_u64(1), pod("x", "web", false), model_with(Vec::new()));
        let filter = PeerFilter::new(&model, [&own]).unwrap();
        let table = |model: &PolicyModel| -> PolicyTable { compile::table(model, [("uid", &own)]) };
        let (mut all, mut applied) = (Vec::<Arc<PodPeerInfo>>::new(), table(&model));
        for _ in 0..500 {
            let change = if rng.random_range(0..20_usize) < all.len() {
                PodChange::Removed(all.swap_remove(rng.random_range(0..all.len())))
            } else {
                let (namespace, app) =
                    (["x", "y"][rng.random_range(0..2_usize)], ["a", "b"][rng.random_range(0..2_usize)]);
                // Two pods can briefly have the same address.
                let ip = Some(Ipv4Addr::new(10, 42, 1, rng.random_range(2..12)));
                let new = Arc::new(PodPeerInfo { ip, ..pod(namespace, app, rng.random_bool(0.5)) });
                all.push(Arc::clone(&new));
                PodChange::Added(new)
            };
            if filter.apply(&mut model, [change]) {
                applied = table(&model);
            }
            assert_eq!(applied, table(&model_with(all.clone())));
        }
    }

    #[test]
    fn a_compilation_examines_only_selected_pods_in_any_cluster() {
        let examined = |others: usize| {
            let mut model = model_with(Vec::new());
            let filter = PeerFilter::new(&model, [&pod("x", "web", false)]).unwrap();
            let added = |app: &str| PodChange::Added(Arc::new(pod("x", app, false)));
            assert!(!filter.apply(&mut model, (0..others).map(|_| added("other"))));
            assert!(filter.apply(&mut model, [added("a")]));
            model.pods.values().flatten().count()
        };
        assert_eq!([examined(10), examined(5_000)], [1, 1]);
    }

    #[test]
    fn there_is_no_filter_for_a_large_selector() {
        let has_filter = |values: usize| {
            let values: Vec<String> = (0..values).map(|number| number.to_string()).collect();
            let selector = json!({"matchExpressions": [{"key": "app", "operator": "NotIn", "values": values}]});
            let spec = json!({"podSelector": {}, "ingress": [{"from": [{"podSelector": selector}]}]});
            let policy = json!({"metadata": {"namespace": "x", "name": "p"}, "spec": spec});
            let policies = [Arc::new(serde_json::from_value::<NetworkPolicy>(policy).unwrap())];
            PeerFilter::new(&PolicyModel::new([], [], &policies), [&pod("x", "web", false)]).is_some()
        };
        assert_eq!([has_filter(10), has_filter(MAX_SELECTOR_TERMS)], [true, false]);
    }
}
