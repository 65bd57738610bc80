//! The semantics of NetworkPolicies: which policies select a pod, and whether they allow a connection. Pure.
//!
//! [`PolicyModel::evaluate`] decides one connection and explains the decision, which `rk net why` shows.
//! [`super::compile`] turns the same rules into addresses and ports for the kernel.

pub use crate::compat::in_network_policies_model::*;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use ipnet::IpNet;
use k8s_openapi::api::networking::v1::{IPBlock, NetworkPolicy, NetworkPolicyPeer, NetworkPolicyPort};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use net::{AdminRuleAction, PolicyBackend, Protocol};
use objects::selector::Selector;

use super::admin_policies::{AdminPolicy, AdminRule, Tier};
use super::compile::capacity::Capacity;
use super::peer_info::PodPeerInfo;
use crate::network::services::endpoints::protocol;

type Labels = BTreeMap<String, String>;

/// Everything that a policy decision depends on.
#[derive(Debug, Default)]
pub struct PolicyModel {
    pub(super) namespaces: BTreeMap<String, Labels>,
    /// The pods that have an address, by namespace.
    pub(super) pods: BTreeMap<String, Vec<Arc<PodPeerInfo>>>,
    policies: BTreeMap<String, Vec<Policy>>,
    /// The admin policies, in evaluation order.
    pub(super) admin_policies: Vec<AdminPolicy>,
    pub(super) backend: PolicyBackend,
    pub(super) capacity: Capacity,
}

#[derive(Debug)]
pub struct Policy {
    pub namespace: String,
    pub name: String,
    pub(super) pods: Selector,
    ingress: Option<Vec<ParsedRule>>,
    egress: Option<Vec<ParsedRule>>,
}

/// A rule without ports matches all ports, and one without peers matches all peers.
#[derive(Debug)]
pub(super) struct ParsedRule {
    pub(super) ports: Vec<PortMatch>,
    pub(super) peers: Vec<PeerMatch>,
}

#[derive(Debug)]
pub(super) enum PortMatch {
    Numbers { protocol: Protocol, first: u16, last: u16 },
    Named { protocol: Protocol, name: String },
}

#[derive(Debug)]
pub(super) enum PeerMatch {
    /// Without a namespace selector, the policy's own namespace is used. `include_unselectable` also matches pods that
    /// no allow rule may select.
    Pods { namespaces: Option<Selector>, pods: Selector, include_unselectable: bool },
    /// Inclusive address ranges, sorted and disjoint.
    Block(Vec<(IpAddr, IpAddr)>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    Ingress,
    Egress,
}

/// The other end of a connection.
#[derive(Clone, Copy, Debug)]
pub struct ConnectionPeer<'a, A = Ipv4Addr> {
    pub ip: A,
    /// `None` if the address is not a pod's, or the pod uses the host network.
    pub pod: Option<&'a PodPeerInfo>,
}

#[derive(Debug)]
pub enum PolicyDecision<'a> {
    /// No policy isolates the pod in this direction.
    Open,
    /// The policy that allows the connection, and the index of its rule.
    Allowed(&'a Policy, usize),
    /// These policies isolate the pod, and none allows the connection.
    Refused(Vec<&'a Policy>),
    /// An admin rule accepts or denies the connection.
    Decreed(&'a AdminPolicy, &'a AdminRule),
}

impl PolicyDecision<'_> {
    pub fn is_allowed(&self) -> bool {
        match self {
            Self::Open | Self::Allowed(..) => true,
            Self::Refused(_) => false,
            Self::Decreed(_, clause) => clause.verdict == AdminRuleAction::Accept,
        }
    }
}

impl PolicyModel {
    pub fn new(
        namespaces: impl IntoIterator<Item = (String, Labels)>,
        pods: impl IntoIterator<Item = Arc<PodPeerInfo>>,
        policies: &[Arc<NetworkPolicy>],
    ) -> Self {
        let mut model = Self { namespaces: namespaces.into_iter().collect(), ..Self::default() };
        pods.into_iter().for_each(|pod| model.add_pod(pod));
        for policy in policies.iter().map(|policy| Policy::parse(policy)) {
            model.policies.entry(policy.namespace.clone()).or_default().push(policy);
        }
        model
    }

    /// Ignores a pod without an address.
    pub(super) fn add_pod(&mut self, pod: Arc<PodPeerInfo>) {
        if pod.has_address() {
            self.pods.entry(pod.namespace.clone()).or_default().push(pod);
        }
    }

    /// The pod with this address.
    pub fn pod_at(&self, ip: impl Into<IpAddr>) -> Option<&PodPeerInfo> {
        let ip = ip.into();
        self.pods.values().flatten().find(|pod| pod.has_ip(ip)).map(AsRef::as_ref)
    }

    pub(super) fn policies_in(&self, namespace: &str) -> &[Policy] {
        self.policies.get(namespace).map(Vec::as_slice).unwrap_or_default()
    }

    /// The policies that isolate the pod, each with its allow rules.
    pub(super) fn isolating_policies(&self, pod: &PodPeerInfo, direction: Direction) -> Vec<(&Policy, &[ParsedRule])> {
        let policies = self.policies.get(&pod.namespace).into_iter().flatten();
        let chosen = policies.filter(|policy| policy.pods.matches(&pod.labels));
        chosen.filter_map(|policy| Some((policy, policy.rules(direction)?))).collect()
    }

    /// Evaluates a connection between the pod and `peer`. `port` is the destination port.
    pub fn evaluate<A: Into<IpAddr>>(
        &self,
        pod: &PodPeerInfo,
        direction: Direction,
        peer: ConnectionPeer<'_, A>,
        protocol: Protocol,
        port: u16,
    ) -> PolicyDecision<'_> {
        let peer = ConnectionPeer { ip: peer.ip.into(), pod: peer.pod.filter(|pod| pod.is_peer_for(direction)) };
        let server = if direction == Direction::Ingress { Some(pod) } else { peer.pod };
        let fits = |rule: &ParsedRule, policy_namespace: &str| {
            (rule.ports.is_empty() || rule.ports.iter().any(|one| one.matches(protocol, port, server)))
                && (rule.peers.is_empty()
                    || rule.peers.iter().any(|one| self.peer_matches(one, policy_namespace, peer)))
        };
        let admin_decision = |tier| {
            let clauses = self.admin_rules(pod, direction, tier);
            let first = clauses.into_iter().find(|(_, clause)| fits(&clause.rule, ""));
            first.filter(|(_, clause)| clause.verdict != AdminRuleAction::Pass)
        };
        if let Some((admin_policy, clause)) = admin_decision(Tier::Admin) {
            return PolicyDecision::Decreed(admin_policy, clause);
        }
        let restricting = self.isolating_policies(pod, direction);
        if restricting.is_empty() {
            let last = admin_decision(Tier::Baseline);
            return last
                .map_or(PolicyDecision::Open, |(admin_policy, clause)| PolicyDecision::Decreed(admin_policy, clause));
        }
        for &(policy, rules) in &restricting {
            if let Some(number) = rules.iter().position(|rule| fits(rule, &policy.namespace)) {
                return PolicyDecision::Allowed(policy, number);
            }
        }
        PolicyDecision::Refused(restricting.into_iter().map(|(policy, _)| policy).collect())
    }

    fn peer_matches(&self, wanted: &PeerMatch, policy_namespace: &str, peer: ConnectionPeer<'_, IpAddr>) -> bool {
        match wanted {
            PeerMatch::Block(ranges) => ranges.iter().any(|(first, last)| (*first..=*last).contains(&peer.ip)),
            PeerMatch::Pods { namespaces, pods, include_unselectable } => peer.pod.is_some_and(|pod| {
                let namespace_matches = match namespaces {
                    None => pod.namespace == policy_namespace,
                    Some(selector) => {
                        self.namespaces.get(&pod.namespace).is_some_and(|labels| selector.matches(labels))
                    }
                };
                (*include_unselectable || !pod.stranger) && namespace_matches && pods.matches(&pod.labels)
            }),
        }
    }
}

impl PortMatch {
    fn matches(&self, of: Protocol, port: u16, server: Option<&PodPeerInfo>) -> bool {
        match self {
            Self::Numbers { protocol, first, last } => *protocol == of && (*first..=*last).contains(&port),
            Self::Named { protocol, name } => {
                *protocol == of && server.is_some_and(|pod| pod.port_numbers(name, of).any(|number| number == port))
            }
        }
    }

    /// Returns `None` for values that the API does not accept.
    fn parse(port: &NetworkPolicyPort) -> Option<Self> {
        let protocol = protocol(port.protocol.as_deref())?;
        Some(match &port.port {
            None => Self::Numbers { protocol, first: 0, last: u16::MAX },
            Some(IntOrString::String(name)) => Self::Named { protocol, name: name.clone() },
            Some(IntOrString::Int(number)) => {
                let first = u16::try_from(*number).ok()?;
                let last = port.end_port.map_or(Some(first), |end| u16::try_from(end).ok())?;
                Self::Numbers { protocol, first, last }
            }
        })
    }
}

impl PeerMatch {
    fn parse(peer: &NetworkPolicyPeer) -> Self {
        match &peer.ip_block {
            Some(block) => Self::Block(ranges(block)),
            None => Self::Pods {
                namespaces: peer.namespace_selector.as_ref().map(selector),
                pods: peer.pod_selector.as_ref().map_or_else(Selector::everything, selector),
                include_unselectable: false,
            },
        }
    }
}

impl Policy {
    fn parse(policy: &NetworkPolicy) -> Self {
        let spec = policy.spec.clone().unwrap_or_default();
        let types = spec.policy_types.unwrap_or_default();
        // Apply the API's defaults.
        let is = |kind: &str, otherwise: bool| {
            if types.is_empty() { otherwise } else { types.iter().any(|one| one == kind) }
        };
        let (ingress, egress) = (spec.ingress.unwrap_or_default(), spec.egress.unwrap_or_default());
        let (restricts_ingress, restricts_egress) = (is("Ingress", true), is("Egress", !egress.is_empty()));
        let ingress = ingress.iter().filter_map(|one| rule(one.ports.as_deref(), one.from.as_deref()));
        let egress = egress.iter().filter_map(|one| rule(one.ports.as_deref(), one.to.as_deref()));
        Self {
            namespace: policy.metadata.namespace.clone().unwrap_or_default(),
            name: policy.metadata.name.clone().unwrap_or_default(),
            pods: spec.pod_selector.as_ref().map_or_else(Selector::everything, selector),
            ingress: restricts_ingress.then(|| ingress.collect()),
            egress: restricts_egress.then(|| egress.collect()),
        }
    }

    fn rules(&self, direction: Direction) -> Option<&[ParsedRule]> {
        match direction {
            Direction::Ingress => self.ingress.as_deref(),
            Direction::Egress => self.egress.as_deref(),
        }
    }
}

/// Returns `None` if none of the rule's ports is supported, because a rule without ports would allow all.
fn rule(ports: Option<&[NetworkPolicyPort]>, peers: Option<&[NetworkPolicyPeer]>) -> Option<ParsedRule> {
    let (ports, peers) = (ports.unwrap_or_default(), peers.unwrap_or_default());
    let known: Vec<PortMatch> = ports.iter().filter_map(PortMatch::parse).collect();
    let is_void = known.is_empty() && !ports.is_empty();
    (!is_void).then(|| ParsedRule { ports: known, peers: peers.iter().map(PeerMatch::parse).collect() })
}

/// An invalid selector selects nothing. The API does not accept such selectors.
fn selector(selector: &LabelSelector) -> Selector {
    Selector::from_label_selector(Some(selector)).unwrap_or_else(|_| Selector::nothing())
}

/// The ranges of the IP block minus its exceptions.
fn ranges(block: &IPBlock) -> Vec<(IpAddr, IpAddr)> {
    let Ok(all) = block.cidr.parse::<IpNet>() else { return Vec::new() };
    let except = block.except.iter().flatten().filter_map(|text| text.parse::<IpNet>().ok());
    let except = except.filter(|hole| all.contains(hole) || hole.contains(&all));
    let mut except: Vec<(u128, u128)> = except.map(|hole| bounds(&hole)).collect();
    except.sort_unstable();
    let address = |bits: u128| match all {
        // The value is inside the block, so it fits into 32 bits.
        IpNet::V4(_) => u32::try_from(bits).ok().map(|bits| IpAddr::V4(Ipv4Addr::from_bits(bits))),
        IpNet::V6(_) => Some(IpAddr::V6(Ipv6Addr::from_bits(bits))),
    };
    let (first, last) = bounds(&all);
    let mut ranges = Vec::new();
    // `None` means past the highest address.
    let mut next = Some(first);
    for (hole, end) in except {
        if let Some(next) = next.filter(|next| hole > *next) {
            ranges.extend(address(next).zip(address(hole - 1)));
        }
        next = next.and_then(|next| Some(next.max(end.checked_add(1)?)));
    }
    if let Some(next) = next.filter(|next| *next <= last) {
        ranges.extend(address(next).zip(address(last)));
    }
    ranges
}

/// Returns the first and last address of a CIDR.
fn bounds(range: &IpNet) -> (u128, u128) {
    match range {
        IpNet::V4(range) => (range.network().to_bits().into(), range.broadcast().to_bits().into()),
        IpNet::V6(range) => (range.network().to_bits(), range.broadcast().to_bits()),
    }
}

/// Tests of NetworkPolicy semantics. As in upstream's tests, there are three namespaces x, y and z, each with the pods
/// a, b and c. Each case is checked against [`PolicyModel::evaluate`] and against the compiled table.
#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use net::{PolicyTable, Ports};
    use serde_json::{Value, json};

    use super::super::compile;
    use super::*;

    const NAMES: [&str; 3] = ["a", "b", "c"];
    const NAMESPACES: [&str; 3] = ["x", "y", "z"];
    const OUTSIDE: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 9);

    fn pod(namespace: usize, name: usize) -> Arc<PodPeerInfo> {
        let port =
            |name: &str, protocol, number| super::super::peer_info::NamedPort { name: name.into(), protocol, number };
        // The named port has a different number in some pods.
        let ports = vec![
            port("serve-80", Protocol::Tcp, if namespace == 2 { 8080 } else { 80 }),
            port("dns", Protocol::Udp, 53),
        ];
        let last = u8::try_from(10 * namespace + name + 1).unwrap();
        Arc::new(PodPeerInfo {
            namespace: NAMESPACES[namespace].into(),
            name: NAMES[name].into(),
            labels: BTreeMap::from([("pod".into(), NAMES[name].into())]),
            ip: Some(Ipv4Addr::new(10, 42, 0, last)),
            ip6: Some(Ipv6Addr::new(0xfd42, 0, 0, 0, 0, 0, 0, last.into())),
            ports,
            stranger: false,
        })
    }

    fn pods() -> Vec<Arc<PodPeerInfo>> {
        (0..3).flat_map(|namespace| (0..3).map(move |name| pod(namespace, name))).collect()
    }

    fn policy(namespace: &str, name: &str, spec: Value) -> Arc<NetworkPolicy> {
        let metadata = json!({"name": name, "namespace": namespace});
        Arc::new(serde_json::from_value(json!({"metadata": metadata, "spec": spec})).unwrap())
    }

    fn model_with(policies: &[Arc<NetworkPolicy>]) -> PolicyModel {
        let labels = |name: &str| BTreeMap::from([("ns".to_owned(), name.to_owned())]);
        PolicyModel::new(NAMESPACES.map(|name| (name.to_owned(), labels(name))), pods(), policies)
    }

    /// The sources that can reach `to`, written as `x/a`, with `out` for an address outside the cluster.
    fn reaching(world: &PolicyModel, to: &str, protocol: Protocol, port: u16) -> BTreeSet<String> {
        let all = pods();
        let id = |pod: &PodPeerInfo| format!("{}/{}", pod.namespace, pod.name);
        let uids: Vec<String> = all.iter().map(|pod| id(pod)).collect();
        let table: PolicyTable =
            compile::table(world, uids.iter().map(String::as_str).zip(all.iter().map(AsRef::as_ref)));
        let server = all.iter().find(|pod| id(pod) == to).unwrap();
        let clients =
            all.iter().map(|pod| (id(pod), pod.ip.unwrap(), Some(&**pod))).chain([("out".into(), OUTSIDE, None)]);
        let mut reaching = BTreeSet::new();
        for (name, ip, client) in clients {
            let server_ip = server.ip.unwrap();
            let received = world
                .evaluate(server, Direction::Ingress, ConnectionPeer { ip, pod: client }, protocol, port)
                .is_allowed();
            let to_server = ConnectionPeer { ip: server_ip, pod: Some(server) };
            let sent =
                client.is_none_or(|pod| world.evaluate(pod, Direction::Egress, to_server, protocol, port).is_allowed());
            let in_table = |id: &str, direction: Direction, peer: Ipv4Addr| {
                let rules = table.pods.get(id);
                let list = rules.and_then(|rules| {
                    if direction == Direction::Ingress { rules.ingress.as_ref() } else { rules.egress.as_ref() }
                });
                list.is_none_or(|allowed| allowed.permits(peer, protocol, port))
            };
            assert_eq!(in_table(to, Direction::Ingress, ip), received, "{name} to {to} {port}");
            assert_eq!(in_table(&name, Direction::Egress, server_ip), sent, "{name} to {to} {port}");
            if received && sent {
                reaching.insert(name);
            }
        }
        reaching
    }

    fn set(names: &str) -> BTreeSet<String> {
        let all = "x/a x/b x/c y/a y/b y/c z/a z/b z/c out";
        let names = names.replace("everybody", all);
        names.split_whitespace().map(str::to_owned).collect()
    }

    const TCP: Protocol = Protocol::Tcp;

    #[test]
    fn peers_with_only_an_ipv6_address_are_selected() {
        let [proxy, dns] = [0, 1].map(|last| Ipv6Addr::new(0xfd42, 0, 0, 7, 0, 0, 0, last));
        let anywhere = json!([{"namespaceSelector": {}}]);
        let spec = json!({"podSelector": {}, "ingress": [{"from": anywhere}], "egress": [{"to": anywhere}]});
        let namespaces = [("kube-system".to_owned(), Labels::new())];
        let peers = [PodPeerInfo::ingress_proxy(proxy.into()), PodPeerInfo::dns(dns)].map(Arc::new);
        let model = PolicyModel::new(namespaces, peers, &[policy("x", "p", spec)]);
        let own = pod(0, 0);
        let table: PolicyTable<Ipv6Addr> = compile::table(&model, [("uid", &*own)]);
        let rules = &table.pods["uid"];
        for (direction, list, ip, is_allowed) in [
            (Direction::Ingress, &rules.ingress, proxy, true),
            // The clients of node ports have this source address.
            (Direction::Ingress, &rules.ingress, dns, false),
            (Direction::Egress, &rules.egress, dns, true),
        ] {
            let peer = ConnectionPeer { ip, pod: model.pod_at(ip) };
            assert_eq!(model.evaluate(&own, direction, peer, TCP, 53).is_allowed(), is_allowed, "{ip}");
            assert_eq!(list.as_ref().unwrap().permits(ip, TCP, 53), is_allowed, "{ip}");
        }
    }

    #[test]
    fn ingress_rules_match_upstream() {
        let from = |peers: Value| json!({"podSelector": {"matchLabels": {"pod": "a"}}, "ingress": [{"from": peers}]});
        let ns = |name: &str| json!({"matchLabels": {"ns": name}});
        let labelled = |name: &str| json!({"matchLabels": {"pod": name}});
        let on = |ports: Value| json!({"podSelector": {}, "ingress": [{"ports": ports}]});
        let cases = [
            ("deny all", json!({"podSelector": {}, "policyTypes": ["Ingress"]}), ""),
            ("no rule", json!({"podSelector": {}, "ingress": []}), ""),
            ("an empty rule", json!({"podSelector": {}, "ingress": [{}]}), "everybody"),
            ("no peers", json!({"podSelector": {}, "ingress": [{"from": []}]}), "everybody"),
            ("another pod's", json!({"podSelector": labelled("b"), "policyTypes": ["Ingress"]}), "everybody"),
            ("egress alone", json!({"podSelector": {}, "policyTypes": ["Egress"], "egress": [{}]}), "everybody"),
            ("own namespace", from(json!([{"podSelector": {}}])), "x/a x/b x/c"),
            ("all namespaces", from(json!([{"namespaceSelector": {}}])), "x/a x/b x/c y/a y/b y/c z/a z/b z/c"),
            ("a namespace", from(json!([{"namespaceSelector": ns("y")}])), "y/a y/b y/c"),
            (
                "namespaces by expression",
                from(
                    json!([{"namespaceSelector": {"matchExpressions": [{"key": "ns", "operator": "NotIn", "values": ["x"]}]}}]),
                ),
                "y/a y/b y/c z/a z/b z/c",
            ),
            ("a pod here", from(json!([{"podSelector": labelled("b")}])), "x/b"),
            ("a pod there", from(json!([{"namespaceSelector": ns("y"), "podSelector": labelled("b")}])), "y/b"),
            (
                "a pod here or a namespace",
                from(json!([{"namespaceSelector": ns("y")}, {"podSelector": labelled("b")}])),
                "x/b y/a y/b y/c",
            ),
            ("a pod anywhere", from(json!([{"namespaceSelector": {}, "podSelector": labelled("b")}])), "x/b y/b z/b"),
            ("a block", from(json!([{"ipBlock": {"cidr": "192.0.2.0/24"}}])), "out"),
            (
                "a block with exceptions",
                from(json!([{"ipBlock": {"cidr": "0.0.0.0/0", "except": ["192.0.2.8/31", "10.42.0.0/28"]}}])),
                "z/a z/b z/c",
            ),
            ("an IPv6 block", from(json!([{"ipBlock": {"cidr": "::/0"}}])), ""),
            ("its port", on(json!([{"port": 80}])), "everybody"),
            ("another port", on(json!([{"port": 81}])), ""),
            ("another protocol", on(json!([{"port": 80, "protocol": "UDP"}])), ""),
            ("a protocol", on(json!([{"protocol": "TCP"}])), "everybody"),
            ("a range", on(json!([{"port": 79, "endPort": 90}])), "everybody"),
            ("a range beside it", on(json!([{"port": 81, "endPort": 90}])), ""),
            ("a named port", on(json!([{"port": "serve-80"}])), "everybody"),
            ("the name of another protocol", on(json!([{"port": "serve-80", "protocol": "UDP"}])), ""),
            ("an unknown name", on(json!([{"port": "serve-81"}])), ""),
        ];
        for (what, spec, wanted) in cases {
            let world = model_with(&[policy("x", "p", spec)]);
            assert_eq!(reaching(&world, "x/a", TCP, 80), set(wanted), "{what}");
            assert_eq!(
                reaching(&world, "y/a", TCP, 80),
                set("everybody"),
                "{what}: policies are for their own namespace"
            );
        }
    }

    #[test]
    fn egress_rules_match_upstream() {
        let to = |rule: Value| json!({"podSelector": {"matchLabels": {"pod": "a"}}, "policyTypes": ["Egress"], "egress": [rule]});
        let others = "x/b x/c y/a y/b y/c z/a z/b z/c out";
        let cases = [
            ("everything", to(json!({})), "y/b", 80, true),
            ("a namespace", to(json!({"to": [{"namespaceSelector": {"matchLabels": {"ns": "y"}}}]})), "y/b", 80, true),
            (
                "another namespace",
                to(json!({"to": [{"namespaceSelector": {"matchLabels": {"ns": "z"}}}]})),
                "y/b",
                80,
                false,
            ),
            ("a port of everybody", to(json!({"ports": [{"port": 80}]})), "y/b", 80, true),
            ("a name of everybody", to(json!({"ports": [{"port": "serve-80"}]})), "z/b", 8080, true),
            ("a name that means another number", to(json!({"ports": [{"port": "serve-80"}]})), "z/b", 80, false),
            ("a block", to(json!({"to": [{"ipBlock": {"cidr": "10.42.0.12/32"}}]})), "y/b", 80, true),
            (
                "a block without it",
                to(json!({"to": [{"ipBlock": {"cidr": "10.42.0.0/24", "except": ["10.42.0.12/32"]}}]})),
                "y/b",
                80,
                false,
            ),
        ];
        for (what, spec, server, port, passes) in cases {
            let world = model_with(&[policy("x", "p", spec)]);
            let wanted = if passes { format!("x/a {others}") } else { others.to_owned() };
            assert_eq!(reaching(&world, server, TCP, port), set(&wanted), "{what}");
        }
    }

    #[test]
    fn policies_are_additive_and_both_ends_must_allow() {
        let deny = policy("x", "deny", json!({"podSelector": {}, "policyTypes": ["Ingress", "Egress"]}));
        let peer = |name: &str| json!([{"namespaceSelector": {"matchLabels": {"ns": name}}}]);
        let from_y = policy(
            "x",
            "from-y",
            json!({"podSelector": {}, "ingress": [{"from": peer("y"), "ports": [{"port": 80}]}]}),
        );
        let from_z = policy(
            "x",
            "from-z",
            json!({"podSelector": {}, "ingress": [{"from": peer("z"), "ports": [{"port": 81}]}]}),
        );
        let all = model_with(&[deny.clone(), from_y, from_z]);
        assert_eq!(reaching(&all, "x/a", TCP, 80), set("y/a y/b y/c"));
        assert_eq!(reaching(&all, "x/a", TCP, 81), set("z/a z/b z/c"));
        assert_eq!(reaching(&all, "y/a", TCP, 80), set("y/a y/b y/c z/a z/b z/c out"));
        let quiet =
            policy("y", "quiet", json!({"podSelector": {"matchLabels": {"pod": "b"}}, "policyTypes": ["Egress"]}));
        let open = policy("x", "open", json!({"podSelector": {}, "ingress": [{}]}));
        assert_eq!(reaching(&model_with(&[deny, quiet, open]), "x/a", TCP, 80), set("y/a y/c z/a z/b z/c out"));
    }

    #[test]
    fn decision_names_the_policy_and_rule() {
        let spec = json!({"podSelector": {}, "ingress": [{"ports": [{"port": 81}]}, {"from": [{"podSelector": {}}]}]});
        let world = model_with(&[policy("x", "two", spec)]);
        let (server, friend, stranger) = (pod(0, 0), pod(0, 1), pod(1, 0));
        let ask = |client: &PodPeerInfo| {
            let party = ConnectionPeer { ip: client.ip.unwrap(), pod: Some(client) };
            match world.evaluate(&server, Direction::Ingress, party, TCP, 80) {
                PolicyDecision::Open => "open".to_owned(),
                PolicyDecision::Allowed(policy, rule) => format!("{} {rule}", policy.name),
                PolicyDecision::Refused(policies) => format!("refused by {}", policies.len()),
                PolicyDecision::Decreed(admin_policy, _) => admin_policy.title.clone(),
            }
        };
        assert_eq!((ask(&friend).as_str(), ask(&stranger).as_str()), ("two 1", "refused by 1"));
    }

    #[test]
    fn dns_is_allowed_by_rules_that_select_kube_dns() {
        let dns = Arc::new(PodPeerInfo::dns(Ipv4Addr::new(10, 42, 0, 1)));
        let to = json!([{"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "kube-system"}}, "podSelector": {"matchLabels": {"k8s-app": "kube-dns"}}}]);
        let spec = json!({"podSelector": {}, "policyTypes": ["Egress"], "egress": [{"to": to, "ports": [{"port": 53, "protocol": "UDP"}]}]});
        let labels = BTreeMap::from([("kubernetes.io/metadata.name".to_owned(), "kube-system".to_owned())]);
        let world =
            PolicyModel::new([("kube-system".to_owned(), labels)], [dns.clone()], &[policy("x", "names", spec)]);
        let client = pod(0, 0);
        let table: PolicyTable = compile::table(&world, [("uid", &*client)]);
        let egress = table.pods["uid"].egress.clone().unwrap();
        assert!(egress.permits(dns.ip.unwrap(), Protocol::Udp, 53) && !egress.permits(OUTSIDE, Protocol::Udp, 53));
    }

    #[test]
    fn adjacent_ports_are_merged_and_ranges_per_pod_are_limited() {
        let server = pod(0, 0);
        let made = |gap: u32| {
            let ports: Vec<Value> = (1..=5_000).map(|port| json!({"protocol": "TCP", "port": gap * port})).collect();
            let world = model_with(&[policy("x", "p", json!({"podSelector": {}, "ingress": [{"ports": ports}]}))]);
            let (table, too_large): (PolicyTable, _) = compile::table_within_budgets(&world, [("uid", &*server)]);
            let ingress = table.pods["uid"].ingress.clone().unwrap();
            (ingress.connections.keys().copied().collect::<Vec<_>>(), too_large.len())
        };
        assert_eq!(made(1), (vec![Ports::Range { protocol: TCP, first: 1, last: 5_000 }], 0));
        assert_eq!(made(2), (Vec::new(), 1), "nobody is let in, and the owner is told");
    }

    /// A rule with this many non-adjacent ports and this many IP blocks.
    fn large(ports: u32, blocks: u32) -> Value {
        let ports: Vec<Value> = (1..=ports).map(|port| json!({"protocol": "TCP", "port": 2 * port})).collect();
        let block = |at: u32| json!({"ipBlock": {"cidr": format!("{}/32", Ipv4Addr::from(0xC600_0000 + 2 * at))}});
        json!({"ports": ports, "from": (0..blocks).map(block).collect::<Vec<_>>()})
    }

    #[test]
    fn oversized_policy_denies_and_other_policies_still_apply() {
        let near = json!({"from": [{"podSelector": {}}]});
        // The first case exceeds the namespace budget by itself. The second would keep the kernel from loading other
        // namespaces' rules.
        for (ports, blocks, others_count) in [(2000, 2000, true), (1, 40_000, false)] {
            let rules = json!([large(ports, blocks), near]);
            let world = model_with(&[
                policy("x", "large", json!({"podSelector": {}, "ingress": rules})),
                policy("y", "small", json!({"podSelector": {}, "ingress": [near]})),
            ]);
            let all = pods();
            let uids: Vec<String> = all.iter().map(|pod| format!("{}/{}", pod.namespace, pod.name)).collect();
            let own = uids.iter().map(String::as_str).zip(all.iter().map(AsRef::as_ref));
            let (table, too_large): (PolicyTable, _) = compile::table_within_budgets(&world, own);
            assert_eq!(too_large, BTreeSet::from([("x".to_owned(), "large".to_owned())]));
            let allows = |uid: &str| !table.pods[uid].ingress.as_ref().unwrap().connections.is_empty();
            assert_eq!((allows("x/a"), allows("y/a")), (others_count, true), "{ports} ports, {blocks} blocks");
        }
    }

    #[test]
    fn list_name_stays_short_with_many_policies() {
        let names: Vec<String> = (0..100).map(|number| format!("policy-{number}")).collect();
        let all: Vec<_> = names
            .iter()
            .map(|name| policy("x", name, json!({"podSelector": {}, "policyTypes": ["Ingress"]})))
            .collect();
        let server = pod(0, 0);
        let name = |policies: &[Arc<NetworkPolicy>]| {
            let table: PolicyTable = compile::table(&model_with(policies), [("uid", &*server)]);
            table.pods["uid"].ingress.as_ref().unwrap().name.clone()
        };
        assert_eq!(name(&all[..2]), "to x: policy-0 policy-1");
        let (most, fewer) = (name(&all), name(&all[1..]));
        assert!(most.len() < 120 && most != fewer && most.starts_with("to x: 100 policies"), "{most}");
    }

    #[test]
    fn ipv6_is_treated_like_ipv4() {
        let ip = |text: &str| -> Ipv6Addr { text.parse().unwrap() };
        let block = |cidr: &str, except: Value| json!([{"ipBlock": {"cidr": cidr, "except": except}}]);
        let labelled = json!([{"podSelector": {"matchLabels": {"pod": "b"}}}]);
        let (friend, stranger, outside) = ("fd42::2", "fd42::3", "2001:db8::9");
        let cases = [
            (labelled, vec![friend]),
            (json!([]), vec![friend, stranger, outside]),
            (block("0.0.0.0/0", json!([])), vec![]),
            (block("::/0", json!([])), vec![friend, stranger, outside]),
            (block("::/0", json!(["fd42::2/127", "ffff::/16", "::/16"])), vec![outside]),
            (block("2001:db8::/32", json!(["2001:db8::/125"])), vec![outside]),
            (block("2001:db8::/32", json!(["2001:db8::8/125"])), vec![]),
        ];
        let server = pod(0, 0);
        for (from, wanted) in cases {
            let world = model_with(&[policy("x", "p", json!({"podSelector": {}, "ingress": [{"from": from}]}))]);
            let table: PolicyTable<Ipv6Addr> = compile::table(&world, [("uid", &*server)]);
            let ingress = table.pods["uid"].ingress.clone().unwrap();
            for client in [friend, stranger, outside] {
                let party = ConnectionPeer { ip: ip(client), pod: world.pod_at(ip(client)) };
                let judged = world.evaluate(&server, Direction::Ingress, party, TCP, 80).is_allowed();
                assert_eq!(judged, wanted.contains(&client), "{client} {from}");
                assert_eq!(ingress.permits(ip(client), TCP, 80), judged, "{client} {from}");
            }
        }
    }

    #[test]
    fn unselectable_pod_matches_no_allow_rule() {
        let (server, friend) = (pod(0, 0), pod(0, 1));
        let shown = Arc::new(PodPeerInfo { stranger: true, ..PodPeerInfo::clone(&pod(0, 2)) });
        let spec = json!({"podSelector": {}, "ingress": [{"from": [{"podSelector": {}}]}]});
        let pods = [server.clone(), friend.clone(), shown.clone()];
        let world = PolicyModel::new([("x".to_owned(), BTreeMap::new())], pods, &[policy("x", "own", spec)]);
        let table: PolicyTable = compile::table(&world, [("uid", &*server)]);
        let ingress = table.pods["uid"].ingress.clone().unwrap();
        for (client, passes) in [(friend, true), (shown, false)] {
            let ip = client.ip.unwrap();
            let judgement =
                world.evaluate(&server, Direction::Ingress, ConnectionPeer { ip, pod: Some(&*client) }, TCP, 80);
            assert_eq!((judgement.is_allowed(), ingress.permits(ip, TCP, 80)), (passes, passes), "{}", client.name);
        }
    }
}
