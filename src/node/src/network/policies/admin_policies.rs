//! The semantics of cluster-wide admin network policies (ClusterNetworkPolicy, AdminNetworkPolicy and
//! BaselineAdminNetworkPolicy). Pure.
//!
//! Their rules are ordered. The first rule that matches a connection decides, or passes it to the next tier. The
//! `Admin` tier comes first, then the pod's NetworkPolicies, and then the `Baseline` tier for pods that have none.

pub use crate::compat::in_network_policies_admin_policies::*;
use std::net::IpAddr;

use ipnet::IpNet;
use k8s_openapi::api::core::v1::ObjectReference;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use net::{AdminRuleAction, Protocol};
use objects::network_policies::{
    ClusterWide, DestinationPort, OlderPort, PolicyPeer, PolicyRule, PolicySpec, ProtocolMatch,
};
use objects::selector::Selector;
use serde::{Deserialize, Serialize};

use super::model::{Direction, ParsedRule, PeerMatch, PolicyModel, PortMatch};
use super::peer_info::{NodePeerInfo, PodPeerInfo};
use crate::network::services::endpoints::protocol;

/// Sorts after every valid priority.
const LOWEST_PRIORITY: i32 = i32::MAX;

/// An admin policy of any kind, as servers send it to nodes.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ClusterPolicy {
    pub api_version: String,
    pub kind: String,
    pub name: String,
    pub uid: String,
    pub spec: PolicySpec,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Tier {
    Admin,
    Baseline,
}

#[derive(Debug)]
pub struct AdminPolicy {
    /// Kind and name.
    pub title: String,
    name: String,
    tier: Tier,
    priority: i32,
    /// `None`: the subject is not supported, and the policy selects no pod.
    subject: Option<(Selector, Selector)>,
    ingress: Vec<AdminRule>,
    egress: Vec<AdminRule>,
}

#[derive(Debug)]
pub struct AdminRule {
    /// The rule's index, starting at 0.
    pub number: usize,
    pub name: String,
    pub verdict: AdminRuleAction,
    pub(super) rule: ParsedRule,
}

impl ClusterPolicy {
    pub fn from_object<K: kube::Resource<DynamicType = ()> + ClusterWide>(object: &K) -> Self {
        let meta = object.meta();
        Self {
            api_version: K::api_version(&()).into_owned(),
            kind: K::kind(&()).into_owned(),
            name: meta.name.clone().unwrap_or_default(),
            uid: meta.uid.clone().unwrap_or_default(),
            spec: object.spec().clone(),
        }
    }

    /// Kind and name.
    pub fn title(&self) -> String {
        format!("{} {}", self.kind, self.name)
    }

    /// The reference that events use.
    pub fn reference(&self) -> ObjectReference {
        ObjectReference {
            api_version: Some(self.api_version.clone()),
            kind: Some(self.kind.clone()),
            name: Some(self.name.clone()),
            uid: Some(self.uid.clone()),
            ..ObjectReference::default()
        }
    }

    pub fn tier(&self) -> Tier {
        let is_last = self.kind == "BaselineAdminNetworkPolicy" || self.spec.tier.as_deref() == Some("Baseline");
        if is_last { Tier::Baseline } else { Tier::Admin }
    }

    /// Whether any rule selects nodes.
    pub fn selects_nodes(&self) -> bool {
        self.spec.egress.iter().flat_map(|rule| &rule.to).any(|peer| peer.nodes.is_some())
    }

    /// The rules that use an unsupported feature, numbered from 1.
    fn unsupported_rules(&self) -> Vec<String> {
        let rules = [("ingress", &self.spec.ingress), ("egress", &self.spec.egress)];
        let rules = rules.into_iter().flat_map(|(word, rules)| (1..).zip(rules).map(move |rule| (word, rule)));
        let unknown = rules.filter(|(_, (_, rule))| parse_rule(rule, &[]).is_none());
        unknown.map(|(word, (number, _))| format!("{word} rule {number}")).collect()
    }
}

/// The warnings about the policies, each with the reason and message of an event.
pub fn policy_warnings(policies: &[ClusterPolicy]) -> Vec<(&ClusterPolicy, &'static str, String)> {
    let mut warnings = Vec::new();
    for policy in policies {
        let unknown = policy.unsupported_rules();
        if !unknown.is_empty() {
            let message = format!(
                "{}: unsupported peers, ports or selectors. Such a rule accepts nothing if its action is to \
                 accept, and otherwise denies all traffic",
                unknown.join(", ")
            );
            warnings.push((policy, "RuleNotKnown", message));
        }
        if pods(&policy.spec.subject).is_none() {
            warnings.push((
                policy,
                "SubjectNotKnown",
                "the policy applies to no pod: its subject is not supported".to_owned(),
            ));
        }
        let is_rival = |other: &&ClusterPolicy| {
            other.tier() == policy.tier()
                && other.spec.priority.is_some()
                && other.spec.priority == policy.spec.priority
                && (&other.name, &other.kind) < (&policy.name, &policy.kind)
        };
        if let Some(other) = policies.iter().find(is_rival) {
            let message = format!(
                "{} has the same priority and is evaluated first because of its name: set different priorities \
                 if the order matters",
                other.title()
            );
            warnings.push((policy, "PriorityShared", message));
        }
    }
    warnings
}

impl AdminPolicy {
    fn parse(policy: &ClusterPolicy, nodes: &[NodePeerInfo]) -> Self {
        let clauses = |rules: &[PolicyRule]| -> Vec<AdminRule> {
            rules.iter().enumerate().filter_map(|(number, rule)| AdminRule::parse(number, rule, nodes)).collect()
        };
        Self {
            title: policy.title(),
            name: policy.name.clone(),
            tier: policy.tier(),
            priority: policy.spec.priority.unwrap_or(LOWEST_PRIORITY),
            subject: pods(&policy.spec.subject),
            ingress: clauses(&policy.spec.ingress),
            egress: clauses(&policy.spec.egress),
        }
    }
}

impl AdminRule {
    /// Returns `None` for an unsupported Accept rule. An unsupported Deny or Pass rule denies all traffic, as the API
    /// specifies.
    fn parse(number: usize, rule: &PolicyRule, nodes: &[NodePeerInfo]) -> Option<Self> {
        let verdict = verdict(rule);
        let (verdict, known) = match parse_rule(rule, nodes) {
            Some(known) => (verdict, known),
            None if verdict == AdminRuleAction::Accept => return None,
            None => (AdminRuleAction::Refuse, ParsedRule { ports: Vec::new(), peers: Vec::new() }),
        };
        Some(Self { number, name: rule.name.clone(), verdict, rule: known })
    }
}

impl PolicyModel {
    /// Adds the admin policies. `nodes` is needed if a policy [selects nodes](ClusterPolicy::selects_nodes).
    #[must_use]
    pub fn with_admin_policies(mut self, policies: &[ClusterPolicy], nodes: &[NodePeerInfo]) -> Self {
        self.admin_policies = policies.iter().map(|policy| AdminPolicy::parse(policy, nodes)).collect();
        self.admin_policies
            .sort_by(|a, b| (a.tier, a.priority, &a.name, &a.title).cmp(&(b.tier, b.priority, &b.name, &b.title)));
        self
    }

    /// The tier's rules that apply to the pod, in order.
    pub(super) fn admin_rules(
        &self,
        pod: &PodPeerInfo,
        direction: Direction,
        tier: Tier,
    ) -> Vec<(&AdminPolicy, &AdminRule)> {
        let admin_policies = self
            .admin_policies
            .iter()
            .filter(|admin_policy| admin_policy.tier == tier && self.is_subject(pod, admin_policy));
        let clauses = admin_policies.flat_map(|admin_policy| {
            let clauses = if direction == Direction::Ingress { &admin_policy.ingress } else { &admin_policy.egress };
            clauses.iter().map(move |admin_rule| (admin_policy, admin_rule))
        });
        clauses.collect()
    }

    fn is_subject(&self, pod: &PodPeerInfo, admin_policy: &AdminPolicy) -> bool {
        let Some((namespaces, pods)) = &admin_policy.subject else { return false };
        pods.matches(&pod.labels)
            && self.namespaces.get(&pod.namespace).is_some_and(|labels| namespaces.matches(labels))
    }
}

fn verdict(rule: &PolicyRule) -> AdminRuleAction {
    match rule.action.as_str() {
        "Accept" | "Allow" => AdminRuleAction::Accept,
        "Pass" => AdminRuleAction::Pass,
        _ => AdminRuleAction::Refuse,
    }
}

/// Returns `None` if any part of the rule is unsupported.
fn parse_rule(rule: &PolicyRule, nodes: &[NodePeerInfo]) -> Option<ParsedRule> {
    let strangers = verdict(rule) == AdminRuleAction::Refuse;
    let peers = rule.from.iter().chain(&rule.to).map(|one| peer(one, nodes, strangers));
    let peers: Vec<PeerMatch> = peers.collect::<Option<_>>()?;
    let ports = rule.protocols.iter().map(protocol_ports).chain(rule.ports.iter().map(v1alpha1_ports));
    let ports: Vec<Vec<PortMatch>> = ports.collect::<Option<_>>()?;
    // A rule without peers would match everything, which the API does not allow.
    (!peers.is_empty()).then(|| ParsedRule { ports: ports.into_iter().flatten().collect(), peers })
}

fn selector(selector: &LabelSelector) -> Option<Selector> {
    Selector::from_label_selector(Some(selector)).ok()
}

/// The namespace selector and the pod selector.
fn pods(peer: &PolicyPeer) -> Option<(Selector, Selector)> {
    match (&peer.namespaces, &peer.pods) {
        (Some(namespaces), _) => Some((selector(namespaces)?, Selector::everything())),
        (None, Some(pods)) => Some((selector(&pods.namespace_selector)?, selector(&pods.pod_selector)?)),
        (None, None) => None,
    }
}

fn peer(peer: &PolicyPeer, nodes: &[NodePeerInfo], include_unselectable: bool) -> Option<PeerMatch> {
    if let Some(wanted) = &peer.nodes {
        let wanted = selector(wanted)?;
        let chosen = nodes.iter().filter(|node| wanted.matches(&node.labels));
        let ips = chosen.flat_map(|node| node.ips.iter().map(|ip: &IpAddr| (*ip, *ip)));
        return Some(PeerMatch::Block(ips.collect()));
    }
    if !peer.networks.is_empty() {
        let block = |cidr: &String| cidr.parse::<IpNet>().ok().map(|block| (block.network(), block.broadcast()));
        return peer.networks.iter().map(block).collect::<Option<_>>().map(PeerMatch::Block);
    }
    let (namespaces, pods) = pods(peer)?;
    Some(PeerMatch::Pods { namespaces: Some(namespaces), pods, include_unselectable })
}

/// A named port matches every protocol.
fn named(name: &str) -> Vec<PortMatch> {
    let protocols = [Protocol::Tcp, Protocol::Udp, Protocol::Sctp];
    protocols.map(|protocol| PortMatch::Named { protocol, name: name.to_owned() }).into()
}

fn protocol_ports(one: &ProtocolMatch) -> Option<Vec<PortMatch>> {
    if let Some(name) = &one.destination_named_port {
        return Some(named(name));
    }
    let known = [(Protocol::Tcp, &one.tcp), (Protocol::Udp, &one.udp), (Protocol::Sctp, &one.sctp)];
    let (protocol, ports) = known.into_iter().find_map(|(protocol, ports)| Some((protocol, ports.as_ref()?)))?;
    let (first, last) = match ports.destination_port.as_ref()? {
        DestinationPort { number: Some(number), .. } => (*number, *number),
        DestinationPort { range: Some(range), .. } => (range.start, range.end),
        DestinationPort { number: None, range: None } => return None,
    };
    Some(vec![PortMatch::Numbers { protocol, first, last }])
}

fn v1alpha1_ports(port: &OlderPort) -> Option<Vec<PortMatch>> {
    if let Some(name) = &port.named_port {
        return Some(named(name));
    }
    let (wanted, first, last) = match (&port.port_number, &port.port_range) {
        (Some(one), _) => (&one.protocol, one.port, one.port),
        (None, Some(range)) => (&range.protocol, range.start, range.end),
        (None, None) => return None,
    };
    Some(vec![PortMatch::Numbers { protocol: protocol(wanted.as_deref())?, first, last }])
}

/// Tests of the semantics of admin policies. Each case is checked against [`PolicyModel::evaluate`] and against the
/// compiled tables.
#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::net::{Ipv4Addr, Ipv6Addr};
    use std::sync::Arc;

    use k8s_openapi::api::networking::v1::NetworkPolicy;
    use net::PolicyTable;
    use objects::network_policies::{AdminNetworkPolicy, BaselineAdminNetworkPolicy, ClusterNetworkPolicy};
    use serde_json::{Value, json};

    use super::super::compile;
    use super::super::model::{ConnectionPeer, PolicyDecision};
    use super::super::peer_info::NamedPort;
    use super::*;
    use crate::network::ip_family::Family;

    const SERVER: u8 = 2;
    /// A pod in the server's namespace `shop`, a pod in another namespace, and the cluster's only node.
    const CLIENTS: [(&str, u8); 3] = [("friend", 3), ("guest", 4), ("node", 9)];

    fn ip<A: Family>(last: u8) -> A {
        let both: [IpAddr; 2] =
            [Ipv4Addr::new(10, 42, 0, last).into(), Ipv6Addr::new(0xfd42, 0, 0, 0, 0, 0, 0, last.into()).into()];
        both.into_iter().find_map(A::from_ip).unwrap()
    }

    fn pods() -> Vec<Arc<PodPeerInfo>> {
        let pod = |namespace: &str, name: &str, last| PodPeerInfo {
            namespace: namespace.into(),
            name: name.into(),
            labels: [("app".to_owned(), name.to_owned())].into(),
            ip: Some(ip(last)),
            ip6: Some(ip(last)),
            ports: vec![NamedPort { name: "web".into(), protocol: Protocol::Tcp, number: 80 }],
            stranger: false,
        };
        [pod("shop", "server", SERVER), pod("shop", "friend", 3), pod("bar", "guest", 4)].map(Arc::new).into()
    }

    fn cluster(name: &str, spec: Value) -> ClusterPolicy {
        let object = json!({"metadata": {"name": name}, "spec": spec});
        ClusterPolicy::from_object(&serde_json::from_value::<ClusterNetworkPolicy>(object).unwrap())
    }

    fn admin(name: &str, spec: Value) -> ClusterPolicy {
        let object = json!({"metadata": {"name": name}, "spec": spec});
        ClusterPolicy::from_object(&serde_json::from_value::<AdminNetworkPolicy>(object).unwrap())
    }

    fn baseline(spec: Value) -> ClusterPolicy {
        let object = json!({"metadata": {"name": "default"}, "spec": spec});
        ClusterPolicy::from_object(&serde_json::from_value::<BaselineAdminNetworkPolicy>(object).unwrap())
    }

    fn world(policies: &[ClusterPolicy], own: Option<Value>) -> PolicyModel {
        let own = own.map(|spec| json!({"metadata": {"name": "own", "namespace": "shop"}, "spec": spec}));
        let own: Vec<Arc<NetworkPolicy>> =
            own.map(|own| Arc::new(serde_json::from_value(own).unwrap())).into_iter().collect();
        let namespaces =
            ["shop", "bar"].map(|name| (name.to_owned(), BTreeMap::from([("ns".to_owned(), name.to_owned())])));
        let node = NodePeerInfo {
            labels: [("zone".to_owned(), "a".to_owned())].into(),
            ips: vec![ip::<Ipv4Addr>(9).into(), ip::<Ipv6Addr>(9).into()],
        };
        PolicyModel::new(namespaces, pods(), &own).with_admin_policies(policies, &[node])
    }

    /// Whether traffic between the server and the other address is allowed, in one IP family.
    fn is_allowed<A: Family>(world: &PolicyModel, direction: Direction, other: u8, port: u16) -> bool {
        let pods = pods();
        let table: PolicyTable<A> = compile::table(world, [("uid", &*pods[0])]);
        let rulings = table.rulings.get("uid").cloned().unwrap_or_default();
        let own = table.pods.get("uid").cloned().unwrap_or_default();
        let (tiers, own) = match direction {
            Direction::Ingress => (rulings.ingress, own.ingress),
            Direction::Egress => (rulings.egress, own.egress),
        };
        let in_table = tiers.permit(own.as_deref(), ip::<A>(other), Protocol::Tcp, port);
        let party = ConnectionPeer { ip: ip::<A>(other), pod: world.pod_at(ip::<A>(other)) };
        assert_eq!(
            world.evaluate(&pods[0], direction, party, Protocol::Tcp, port).is_allowed(),
            in_table,
            "{other} {port}"
        );
        in_table
    }

    /// The clients whose traffic with the server is allowed on port 80.
    fn allowed_peers(world: &PolicyModel, direction: Direction) -> String {
        let may = |(_, last): &&(&str, u8)| {
            let both =
                [is_allowed::<Ipv4Addr>, is_allowed::<Ipv6Addr>].map(|passes| passes(world, direction, *last, 80));
            assert_eq!(both[0], both[1]);
            both[0]
        };
        CLIENTS.iter().filter(may).map(|(name, _)| *name).collect::<Vec<_>>().join(" ")
    }

    fn everybody() -> Value {
        json!({"namespaces": {}})
    }

    fn ns(name: &str) -> Value {
        json!({"namespaces": {"matchLabels": {"ns": name}}})
    }

    /// A policy with one ingress rule.
    fn from(tier: &str, priority: i32, action: &str, peers: &Value) -> Value {
        let rule = json!({"action": action, "from": [peers]});
        json!({"tier": tier, "priority": priority, "subject": everybody(), "ingress": [rule]})
    }

    #[test]
    fn tiers_apply_in_order_and_policies_by_priority() {
        let deny = |tier, priority| cluster("deny", from(tier, priority, "Deny", &everybody()));
        let (closed, open) = (json!({"podSelector": {}, "ingress": []}), json!({"podSelector": {}, "ingress": [{}]}));
        let cases = [
            ("refused before its own policies", vec![deny("Admin", 5)], Some(&open), "node"),
            (
                "accepted before them",
                vec![cluster("a", from("Admin", 5, "Accept", &ns("bar")))],
                Some(&closed),
                "guest",
            ),
            (
                "the lower priority first",
                vec![deny("Admin", 5), cluster("z", from("Admin", 4, "Accept", &ns("bar")))],
                None,
                "guest node",
            ),
            (
                "the first name among equals",
                vec![deny("Admin", 5), cluster("z", from("Admin", 5, "Accept", &ns("bar")))],
                None,
                "node",
            ),
            (
                "passed on to its own policies",
                vec![deny("Admin", 5), cluster("z", from("Admin", 4, "Pass", &ns("bar")))],
                Some(&open),
                "guest node",
            ),
            ("last, where it has none", vec![deny("Baseline", 5)], None, "node"),
            ("not where it has some", vec![deny("Baseline", 5)], Some(&open), "friend guest node"),
            (
                "the older kind after others of its tier",
                vec![
                    baseline(json!({"subject": everybody(), "ingress": [{"action": "Deny", "from": [everybody()]}]})),
                    cluster("z", from("Baseline", 1000, "Accept", &ns("shop"))),
                ],
                None,
                "friend node",
            ),
        ];
        for (what, policies, own, wanted) in cases {
            let world = world(&policies, own.cloned());
            assert_eq!(allowed_peers(&world, Direction::Ingress), wanted, "{what}");
            assert_eq!(
                allowed_peers(&world, Direction::Egress),
                "friend guest node",
                "{what}: nothing is said of egress"
            );
        }
    }

    #[test]
    fn rules_match_ports_pods_nodes_and_networks_in_both_api_versions() {
        let deny = |to: Value, ports: Value| {
            let rule = json!({"action": "Deny", "to": [to], "protocols": ports});
            cluster("p", json!({"tier": "Admin", "priority": 1, "subject": ns("shop"), "egress": [rule]}))
        };
        let older = |to: Value, ports: Value| {
            let rule = json!({"action": "Deny", "to": [to], "ports": ports});
            admin("p", json!({"priority": 1, "subject": ns("shop"), "egress": [rule]}))
        };
        let pods = json!({"pods": {"namespaceSelector": {}, "podSelector": {"matchLabels": {"app": "guest"}}}});
        let all = json!({"networks": ["0.0.0.0/0", "::/0"]});
        let cases = [
            (deny(pods, json!([])), "friend node"),
            (deny(json!({"nodes": {"matchLabels": {"zone": "a"}}}), json!([])), "friend guest"),
            (deny(json!({"nodes": {"matchLabels": {"zone": "b"}}}), json!([])), "friend guest node"),
            (deny(json!({"networks": ["10.42.0.8/29", "fd42::8/125"]}), json!([])), "friend guest"),
            (deny(all.clone(), json!([{"tcp": {"destinationPort": {"number": 80}}}])), ""),
            (deny(all.clone(), json!([{"udp": {"destinationPort": {"number": 80}}}])), "friend guest node"),
            (
                deny(all.clone(), json!([{"tcp": {"destinationPort": {"range": {"start": 81, "end": 90}}}}])),
                "friend guest node",
            ),
            (deny(everybody(), json!([{"destinationNamedPort": "web"}])), "node"),
            (older(all.clone(), json!([{"portNumber": {"port": 80, "protocol": "TCP"}}])), ""),
            (older(all.clone(), json!([{"portRange": {"start": 70, "end": 80}}])), ""),
            (older(all, json!([{"portNumber": {"port": 80, "protocol": "UDP"}}])), "friend guest node"),
            (older(everybody(), json!([{"namedPort": "web"}])), "node"),
        ];
        for (policy, wanted) in cases {
            let world = world(std::slice::from_ref(&policy), None);
            assert_eq!(allowed_peers(&world, Direction::Egress), wanted, "{policy:?}");
        }
    }

    #[test]
    fn unsupported_rule_accepts_nothing_and_denies_everything() {
        let unknown = json!({"domainNames": ["example.com"]});
        for (action, wanted) in [("Accept", "friend guest node"), ("Deny", ""), ("Pass", "")] {
            let rules = json!([{"action": action, "to": [unknown]}]);
            let policy = cluster("p", json!({"tier": "Admin", "priority": 1, "subject": everybody(), "egress": rules}));
            let policies = [policy];
            assert_eq!(allowed_peers(&world(&policies, None), Direction::Egress), wanted, "{action}");
            let found = policy_warnings(&policies);
            assert!(found.len() == 1 && found[0].2.starts_with("egress rule 1:"), "{found:?}");
        }
    }

    #[test]
    fn duplicate_priority_is_reported_once() {
        let policy = |name, tier, priority| cluster(name, from(tier, priority, "Deny", &everybody()));
        let policies =
            [policy("a", "Admin", 1), policy("b", "Admin", 1), policy("c", "Admin", 2), policy("d", "Baseline", 1)];
        let found = policy_warnings(&policies);
        let found: Vec<_> = found.iter().map(|(policy, reason, _)| (policy.name.as_str(), *reason)).collect();
        assert_eq!(found, [("b", "PriorityShared")]);
    }

    #[test]
    fn result_names_the_deciding_rule() {
        let rules = json!([{"action": "Accept", "from": [ns("shop")]}, {"name": "guests", "action": "Deny", "from": [everybody()]}]);
        let spec = json!({"tier": "Admin", "priority": 1, "subject": everybody(), "ingress": rules});
        let (world, pods) = (world(&[cluster("walls", spec)], None), pods());
        let party = ConnectionPeer { ip: ip::<Ipv4Addr>(4), pod: Some(&*pods[2]) };
        let judgement = world.evaluate(&pods[0], Direction::Ingress, party, Protocol::Tcp, 80);
        let PolicyDecision::Decreed(decree, clause) = judgement else { panic!("{judgement:?}") };
        let named = (decree.title.as_str(), clause.number, clause.name.as_str());
        assert_eq!(named, ("ClusterNetworkPolicy walls", 1, "guests"));
    }

    #[test]
    fn pods_share_a_rule_set_regardless_of_unused_ports() {
        let rule = json!({"action": "Deny", "from": [everybody()], "protocols": [{"destinationNamedPort": "web"}]});
        let spec = json!({"tier": "Admin", "priority": 1, "subject": everybody(), "ingress": [rule]});
        let (world, one) = (world(&[cluster("p", spec)], None), PodPeerInfo::clone(&pods()[0]));
        let mut other = one.clone();
        other.ports.push(NamedPort { name: "debug".into(), protocol: Protocol::Tcp, number: 9 });
        let table: PolicyTable = compile::table(&world, [("one", &one), ("other", &other)]);
        let ruling = |uid: &str| table.rulings[uid].ingress.first.clone().unwrap();
        assert!(Arc::ptr_eq(&ruling("one"), &ruling("other")));
    }

    #[test]
    fn unselectable_pod_matches_deny_rules_but_not_accept_rules() {
        let mut pods = pods();
        pods[1] = Arc::new(PodPeerInfo { stranger: true, ..PodPeerInfo::clone(&pods[1]) });
        let party = ConnectionPeer { ip: pods[1].ip.unwrap(), pod: Some(&*pods[1]) };
        let is_decreed = |action| {
            let policy = cluster("p", from("Admin", 5, action, &everybody()));
            let world = PolicyModel::new([("shop".to_owned(), BTreeMap::new())], pods.clone(), &[])
                .with_admin_policies(&[policy], &[]);
            matches!(
                world.evaluate(&pods[0], Direction::Ingress, party, Protocol::Tcp, 80),
                PolicyDecision::Decreed(..)
            )
        };
        assert_eq!(["Accept", "Deny"].map(is_decreed), [false, true]);
    }
}
