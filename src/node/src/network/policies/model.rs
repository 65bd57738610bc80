//! Network policies as they are meant: which of them count for a pod, and whether they let a connection through. Pure.
//!
//! [`World::judge`] answers for one connection, and says why; `rk net why` shows it. [`super::compile`] makes the same rules
//! into addresses and ports for the kernel.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use ipnet::IpNet;
use k8s_openapi::api::networking::v1::{IPBlock, NetworkPolicy, NetworkPolicyPeer, NetworkPolicyPort};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use net::{Protocol, Verdict};
use objects::selector::Selector;

use super::decrees::{Clause, Decree, Tier};
use super::facts::PodFacts;
use crate::network::services::endpoints::protocol;

type Labels = BTreeMap<String, String>;

/// All that a judgement depends on.
#[derive(Debug, Default)]
pub struct World {
    pub(super) namespaces: BTreeMap<String, Labels>,
    /// Those that have an address, by namespace.
    pub(super) pods: BTreeMap<String, Vec<Arc<PodFacts>>>,
    policies: BTreeMap<String, Vec<Policy>>,
    /// Of administrators, in the order in which they count.
    pub(super) decrees: Vec<Decree>,
}

#[derive(Debug)]
pub struct Policy {
    pub namespace: String,
    pub name: String,
    pods: Selector,
    ingress: Option<Vec<Rule>>,
    egress: Option<Vec<Rule>>,
}

/// Without ports: all; without peers: everybody.
#[derive(Debug)]
pub(super) struct Rule {
    pub(super) ports: Vec<Port>,
    pub(super) peers: Vec<Peer>,
}

#[derive(Debug)]
pub(super) enum Port {
    Numbers { protocol: Protocol, first: u16, last: u16 },
    Named { protocol: Protocol, name: String },
}

#[derive(Debug)]
pub(super) enum Peer {
    /// Without a selector for namespaces: of the policy's own. `strangers`: those too that nothing is allowed to.
    Pods { namespaces: Option<Selector>, pods: Selector, strangers: bool },
    /// First and last addresses, in order and apart.
    Block(Vec<(IpAddr, IpAddr)>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    Ingress,
    Egress,
}

/// Who is at the other end.
#[derive(Clone, Copy, Debug)]
pub struct Party<'a, A = Ipv4Addr> {
    pub ip: A,
    /// `None`: no pod, or one on a host's network.
    pub pod: Option<&'a PodFacts>,
}

#[derive(Debug)]
pub enum Judgement<'a> {
    /// No policy restricts the pod in this direction.
    Open,
    /// The policy that allows it, and the number of its rule, from 0.
    Allowed(&'a Policy, usize),
    /// These restrict the pod, and none allows it.
    Refused(Vec<&'a Policy>),
    /// An administrator's rule accepts or refuses it.
    Decreed(&'a Decree, &'a Clause),
}

impl Judgement<'_> {
    pub fn passes(&self) -> bool {
        match self {
            Self::Open | Self::Allowed(..) => true,
            Self::Refused(_) => false,
            Self::Decreed(_, clause) => clause.verdict == Verdict::Accept,
        }
    }
}

impl World {
    pub fn new(
        namespaces: impl IntoIterator<Item = (String, Labels)>,
        pods: impl IntoIterator<Item = Arc<PodFacts>>,
        policies: &[Arc<NetworkPolicy>],
    ) -> Self {
        let mut world = Self { namespaces: namespaces.into_iter().collect(), ..Self::default() };
        for pod in pods.into_iter().filter(|pod| pod.ip.is_some()) {
            world.pods.entry(pod.namespace.clone()).or_default().push(pod);
        }
        for policy in policies.iter().map(|policy| Policy::of(policy)) {
            world.policies.entry(policy.namespace.clone()).or_default().push(policy);
        }
        world
    }

    /// The pod that has the address.
    pub fn pod_at(&self, ip: impl Into<IpAddr>) -> Option<&PodFacts> {
        let ip = ip.into();
        self.pods.values().flatten().find(|pod| pod.has(ip)).map(AsRef::as_ref)
    }

    pub(super) fn of_namespace(&self, namespace: &str) -> &[Policy] {
        self.policies.get(namespace).map(Vec::as_slice).unwrap_or_default()
    }

    /// The policies that restrict the pod, with what each allows.
    pub(super) fn restricting(&self, pod: &PodFacts, direction: Direction) -> Vec<(&Policy, &[Rule])> {
        let policies = self.policies.get(&pod.namespace).into_iter().flatten();
        let chosen = policies.filter(|policy| policy.pods.matches(&pod.labels));
        chosen.filter_map(|policy| Some((policy, policy.rules(direction)?))).collect()
    }

    /// Whether the pod's policies allow a connection with `peer`, to `port` of whoever is connected to.
    pub fn judge<A: Into<IpAddr>>(
        &self,
        pod: &PodFacts,
        direction: Direction,
        peer: Party<'_, A>,
        protocol: Protocol,
        port: u16,
    ) -> Judgement<'_> {
        let peer = Party { ip: peer.ip.into(), pod: peer.pod };
        let server = if direction == Direction::Ingress { Some(pod) } else { peer.pod };
        let fits = |rule: &Rule, home: &str| {
            (rule.ports.is_empty() || rule.ports.iter().any(|one| one.is(protocol, port, server)))
                && (rule.peers.is_empty() || rule.peers.iter().any(|one| self.is(one, home, peer)))
        };
        let decreed = |tier| {
            let clauses = self.clauses(pod, direction, tier);
            let first = clauses.into_iter().find(|(_, clause)| fits(&clause.rule, ""));
            first.filter(|(_, clause)| clause.verdict != Verdict::Pass)
        };
        if let Some((decree, clause)) = decreed(Tier::Admin) {
            return Judgement::Decreed(decree, clause);
        }
        let restricting = self.restricting(pod, direction);
        if restricting.is_empty() {
            let last = decreed(Tier::Baseline);
            return last.map_or(Judgement::Open, |(decree, clause)| Judgement::Decreed(decree, clause));
        }
        for &(policy, rules) in &restricting {
            if let Some(number) = rules.iter().position(|rule| fits(rule, &policy.namespace)) {
                return Judgement::Allowed(policy, number);
            }
        }
        Judgement::Refused(restricting.into_iter().map(|(policy, _)| policy).collect())
    }

    fn is(&self, wanted: &Peer, home: &str, peer: Party<'_, IpAddr>) -> bool {
        match wanted {
            Peer::Block(ranges) => ranges.iter().any(|(first, last)| (*first..=*last).contains(&peer.ip)),
            Peer::Pods { namespaces, pods, strangers } => peer.pod.is_some_and(|pod| {
                let at_home = match namespaces {
                    None => pod.namespace == home,
                    Some(selector) => {
                        self.namespaces.get(&pod.namespace).is_some_and(|labels| selector.matches(labels))
                    }
                };
                (*strangers || !pod.stranger) && at_home && pods.matches(&pod.labels)
            }),
        }
    }
}

impl Port {
    fn is(&self, of: Protocol, port: u16, server: Option<&PodFacts>) -> bool {
        match self {
            Self::Numbers { protocol, first, last } => *protocol == of && (*first..=*last).contains(&port),
            Self::Named { protocol, name } => {
                *protocol == of && server.is_some_and(|pod| pod.numbers(name, of).any(|number| number == port))
            }
        }
    }

    /// `None` for what the API takes no more, or not yet.
    fn of(port: &NetworkPolicyPort) -> Option<Self> {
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

impl Peer {
    fn of(peer: &NetworkPolicyPeer) -> Self {
        match &peer.ip_block {
            Some(block) => Self::Block(ranges(block)),
            None => Self::Pods {
                namespaces: peer.namespace_selector.as_ref().map(selector),
                pods: peer.pod_selector.as_ref().map_or_else(Selector::everything, selector),
                strangers: false,
            },
        }
    }
}

impl Policy {
    fn of(policy: &NetworkPolicy) -> Self {
        let spec = policy.spec.clone().unwrap_or_default();
        let types = spec.policy_types.unwrap_or_default();
        // As the API fills them in.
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

    fn rules(&self, direction: Direction) -> Option<&[Rule]> {
        match direction {
            Direction::Ingress => self.ingress.as_deref(),
            Direction::Egress => self.egress.as_deref(),
        }
    }
}

/// `None` where none of its ports can be read: without any it would allow all.
fn rule(ports: Option<&[NetworkPolicyPort]>, peers: Option<&[NetworkPolicyPeer]>) -> Option<Rule> {
    let (ports, peers) = (ports.unwrap_or_default(), peers.unwrap_or_default());
    let known: Vec<Port> = ports.iter().filter_map(Port::of).collect();
    let is_void = known.is_empty() && !ports.is_empty();
    (!is_void).then(|| Rule { ports: known, peers: peers.iter().map(Peer::of).collect() })
}

/// One that cannot be read selects nothing; the API takes none such.
fn selector(selector: &LabelSelector) -> Selector {
    Selector::from_label_selector(Some(selector)).unwrap_or_else(|_| Selector::nothing())
}

/// The block without its exceptions.
fn ranges(block: &IPBlock) -> Vec<(IpAddr, IpAddr)> {
    let Ok(all) = block.cidr.parse::<IpNet>() else { return Vec::new() };
    let except = block.except.iter().flatten().filter_map(|text| text.parse::<IpNet>().ok());
    let except = except.filter(|hole| all.contains(hole) || hole.contains(&all));
    let mut except: Vec<(u128, u128)> = except.map(|hole| ends(&hole)).collect();
    except.sort_unstable();
    let address = |bits: u128| match all {
        // Within the block, so it is no more than 32 bits.
        IpNet::V4(_) => u32::try_from(bits).ok().map(|bits| IpAddr::V4(Ipv4Addr::from_bits(bits))),
        IpNet::V6(_) => Some(IpAddr::V6(Ipv6Addr::from_bits(bits))),
    };
    let (first, last) = ends(&all);
    let mut ranges = Vec::new();
    // `None`: behind the last address that there is.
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

/// The first and the last address of a range.
fn ends(range: &IpNet) -> (u128, u128) {
    match range {
        IpNet::V4(range) => (range.network().to_bits().into(), range.broadcast().to_bits().into()),
        IpNet::V6(range) => (range.network().to_bits(), range.broadcast().to_bits()),
    }
}

#[cfg(test)]
#[path = "model_tests.rs"]
mod tests;
