//! Policies of administrators, for the pods of all namespaces, as they are meant. Pure.
//!
//! Their rules have an order, and the first that fits a connection decides, or leaves it to what comes after its tier: first
//! the tier `Admin`, then the pod's own network policies, and the tier `Baseline` for pods that have none.

use std::net::IpAddr;

use ipnet::IpNet;
use k8s_openapi::api::core::v1::ObjectReference;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use net::{Protocol, Verdict};
use objects::network_policies::{
    ClusterWide, DestinationPort, OlderPort, PolicyPeer, PolicyRule, PolicySpec, ProtocolMatch,
};
use objects::selector::Selector;
use serde::{Deserialize, Serialize};

use super::facts::{NodeFacts, PodFacts};
use super::model::{Direction, Peer, Port, Rule, World};
use crate::network::services::endpoints::protocol;

/// Behind all priorities that can be written.
const LAST: i32 = i32::MAX;

/// A policy of whichever kind, as servers tell nodes of it.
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
pub struct Decree {
    /// Kind and name.
    pub title: String,
    name: String,
    tier: Tier,
    priority: i32,
    /// `None`: it cannot be read, and no pod is meant.
    subject: Option<(Selector, Selector)>,
    ingress: Vec<Clause>,
    egress: Vec<Clause>,
}

#[derive(Debug)]
pub struct Clause {
    /// From 0.
    pub number: usize,
    pub name: String,
    pub verdict: Verdict,
    pub(super) rule: Rule,
}

impl ClusterPolicy {
    pub fn of<K: kube::Resource<DynamicType = ()> + ClusterWide>(object: &K) -> Self {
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

    /// For events.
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

    /// Whether a rule of it goes by nodes.
    pub fn names_nodes(&self) -> bool {
        self.spec.egress.iter().flat_map(|rule| &rule.to).any(|peer| peer.nodes.is_some())
    }

    /// The numbers of its rules that have something rk does not know, from 1.
    fn unknown(&self) -> Vec<String> {
        let rules = [("ingress", &self.spec.ingress), ("egress", &self.spec.egress)];
        let rules = rules.into_iter().flat_map(|(word, rules)| (1..).zip(rules).map(move |rule| (word, rule)));
        let unknown = rules.filter(|(_, (_, rule))| read(rule, &[]).is_none());
        unknown.map(|(word, (number, _))| format!("{word} rule {number}")).collect()
    }
}

/// What administrators should know of their policies: each with the reason and the message of an event.
pub fn findings(policies: &[ClusterPolicy]) -> Vec<(&ClusterPolicy, &'static str, String)> {
    let mut findings = Vec::new();
    for policy in policies {
        let unknown = policy.unknown();
        if !unknown.is_empty() {
            let message = format!(
                "{}: peers, ports or selectors that rk does not know. What is to be accepted is not, and otherwise everything is refused",
                unknown.join(", ")
            );
            findings.push((policy, "RuleNotKnown", message));
        }
        if pods(&policy.spec.subject).is_none() {
            findings.push((policy, "SubjectNotKnown", "no pod is ruled: rk cannot read which are meant".to_owned()));
        }
        let is_rival = |other: &&ClusterPolicy| {
            other.tier() == policy.tier()
                && other.spec.priority.is_some()
                && other.spec.priority == policy.spec.priority
                && (&other.name, &other.kind) < (&policy.name, &policy.kind)
        };
        if let Some(other) = policies.iter().find(is_rival) {
            let message = format!(
                "{} has the same priority, and counts first for its name: give them different ones if that matters",
                other.title()
            );
            findings.push((policy, "PriorityShared", message));
        }
    }
    findings
}

impl Decree {
    fn of(policy: &ClusterPolicy, nodes: &[NodeFacts]) -> Self {
        let clauses = |rules: &[PolicyRule]| -> Vec<Clause> {
            rules.iter().enumerate().filter_map(|(number, rule)| Clause::of(number, rule, nodes)).collect()
        };
        Self {
            title: policy.title(),
            name: policy.name.clone(),
            tier: policy.tier(),
            priority: policy.spec.priority.unwrap_or(LAST),
            subject: pods(&policy.spec.subject),
            ingress: clauses(&policy.spec.ingress),
            egress: clauses(&policy.spec.egress),
        }
    }
}

impl Clause {
    /// `None`: it would accept something that cannot be read. Where it would refuse that, or leave it to others, it refuses
    /// everything, as the API has it.
    fn of(number: usize, rule: &PolicyRule, nodes: &[NodeFacts]) -> Option<Self> {
        let verdict = verdict(rule);
        let (verdict, known) = match read(rule, nodes) {
            Some(known) => (verdict, known),
            None if verdict == Verdict::Accept => return None,
            None => (Verdict::Refuse, Rule { ports: Vec::new(), peers: Vec::new() }),
        };
        Some(Self { number, name: rule.name.clone(), verdict, rule: known })
    }
}

impl World {
    /// The same with the policies of administrators. Nodes are needed where one of them [names some](ClusterPolicy::names_nodes).
    #[must_use]
    pub fn ruled_by(mut self, policies: &[ClusterPolicy], nodes: &[NodeFacts]) -> Self {
        self.decrees = policies.iter().map(|policy| Decree::of(policy, nodes)).collect();
        self.decrees
            .sort_by(|a, b| (a.tier, a.priority, &a.name, &a.title).cmp(&(b.tier, b.priority, &b.name, &b.title)));
        self
    }

    /// The rules of a tier that count for the pod, in order.
    pub(super) fn clauses(&self, pod: &PodFacts, direction: Direction, tier: Tier) -> Vec<(&Decree, &Clause)> {
        let decrees = self.decrees.iter().filter(|decree| decree.tier == tier && self.is_subject(pod, decree));
        let clauses = decrees.flat_map(|decree| {
            let clauses = if direction == Direction::Ingress { &decree.ingress } else { &decree.egress };
            clauses.iter().map(move |clause| (decree, clause))
        });
        clauses.collect()
    }

    fn is_subject(&self, pod: &PodFacts, decree: &Decree) -> bool {
        let Some((namespaces, pods)) = &decree.subject else { return false };
        pods.matches(&pod.labels)
            && self.namespaces.get(&pod.namespace).is_some_and(|labels| namespaces.matches(labels))
    }
}

fn verdict(rule: &PolicyRule) -> Verdict {
    match rule.action.as_str() {
        "Accept" | "Allow" => Verdict::Accept,
        "Pass" => Verdict::Pass,
        _ => Verdict::Refuse,
    }
}

/// `None`: something of it is unknown.
fn read(rule: &PolicyRule, nodes: &[NodeFacts]) -> Option<Rule> {
    let strangers = verdict(rule) == Verdict::Refuse;
    let peers = rule.from.iter().chain(&rule.to).map(|one| peer(one, nodes, strangers));
    let peers: Vec<Peer> = peers.collect::<Option<_>>()?;
    let ports = rule.protocols.iter().map(of_protocol).chain(rule.ports.iter().map(older));
    let ports: Vec<Vec<Port>> = ports.collect::<Option<_>>()?;
    // Without peers it would be for everybody, which the API does not have.
    (!peers.is_empty()).then(|| Rule { ports: ports.into_iter().flatten().collect(), peers })
}

fn selector(selector: &LabelSelector) -> Option<Selector> {
    Selector::from_label_selector(Some(selector)).ok()
}

/// Selectors of namespaces, and of pods in them.
fn pods(peer: &PolicyPeer) -> Option<(Selector, Selector)> {
    match (&peer.namespaces, &peer.pods) {
        (Some(namespaces), _) => Some((selector(namespaces)?, Selector::everything())),
        (None, Some(pods)) => Some((selector(&pods.namespace_selector)?, selector(&pods.pod_selector)?)),
        (None, None) => None,
    }
}

fn peer(peer: &PolicyPeer, nodes: &[NodeFacts], strangers: bool) -> Option<Peer> {
    if let Some(wanted) = &peer.nodes {
        let wanted = selector(wanted)?;
        let chosen = nodes.iter().filter(|node| wanted.matches(&node.labels));
        let ips = chosen.flat_map(|node| node.ips.iter().map(|ip: &IpAddr| (*ip, *ip)));
        return Some(Peer::Block(ips.collect()));
    }
    if !peer.networks.is_empty() {
        let block = |cidr: &String| cidr.parse::<IpNet>().ok().map(|block| (block.network(), block.broadcast()));
        return peer.networks.iter().map(block).collect::<Option<_>>().map(Peer::Block);
    }
    let (namespaces, pods) = pods(peer)?;
    Some(Peer::Pods { namespaces: Some(namespaces), pods, strangers })
}

/// Whatever the protocol is that a port of this name has.
fn named(name: &str) -> Vec<Port> {
    let protocols = [Protocol::Tcp, Protocol::Udp, Protocol::Sctp];
    protocols.map(|protocol| Port::Named { protocol, name: name.to_owned() }).into()
}

fn of_protocol(one: &ProtocolMatch) -> Option<Vec<Port>> {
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
    Some(vec![Port::Numbers { protocol, first, last }])
}

fn older(port: &OlderPort) -> Option<Vec<Port>> {
    if let Some(name) = &port.named_port {
        return Some(named(name));
    }
    let (wanted, first, last) = match (&port.port_number, &port.port_range) {
        (Some(one), _) => (&one.protocol, one.port, one.port),
        (None, Some(range)) => (&range.protocol, range.start, range.end),
        (None, None) => return None,
    };
    Some(vec![Port::Numbers { protocol: protocol(wanted.as_deref())?, first, last }])
}

#[cfg(test)]
#[path = "decrees_tests.rs"]
mod tests;
