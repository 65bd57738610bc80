//! AdminNetworkPolicy rules. They are ordered, and the first match decides.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;

use super::{Allowed, Peers, Ports};
use crate::config::Protocol;
use crate::family::Address;

/// The admin rules that apply to one pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PodAdminTiers<A: Address = Ipv4Addr> {
    pub ingress: Tiers<A>,
    pub egress: Tiers<A>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tiers<A: Address = Ipv4Addr> {
    /// The admin tier, evaluated before the pod's NetworkPolicies.
    pub first: Option<Arc<AdminRuleList<A>>>,
    /// The baseline tier, evaluated if the pod has no NetworkPolicy in this direction.
    pub last: Option<Arc<AdminRuleList<A>>>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AdminRuleList<A: Address = Ipv4Addr> {
    /// Identifies this list: shared by all pods that have it, unique among lists, and stable across updates.
    pub name: String,
    pub steps: Vec<AdminRuleGroup<A>>,
}

/// Consecutive rules with the same action.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AdminRuleGroup<A: Address = Ipv4Addr> {
    pub verdict: AdminRuleAction,
    pub connections: BTreeMap<Ports, Peers<A>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AdminRuleAction {
    Accept,
    Refuse,
    /// Leave the decision to the next tier.
    Pass,
}

impl<A: Address> Default for PodAdminTiers<A> {
    fn default() -> Self {
        Self { ingress: Tiers::default(), egress: Tiers::default() }
    }
}

impl<A: Address> Default for Tiers<A> {
    fn default() -> Self {
        Self { first: None, last: None }
    }
}

impl<A: Address> AdminRuleList<A> {
    /// The action for a connection with `peer` to `port`.
    pub fn verdict(&self, peer: A, protocol: Protocol, port: u16) -> AdminRuleAction {
        let fits = |step: &&AdminRuleGroup<A>| {
            step.connections.iter().any(|(ports, peers)| ports.contain(protocol, port) && peers.contain(peer))
        };
        self.steps.iter().find(fits).map_or(AdminRuleAction::Pass, |step| step.verdict)
    }
}

impl<A: Address> Tiers<A> {
    /// Whether a connection is allowed, given the pod's NetworkPolicy rules `own`, if any.
    pub fn permit(&self, own: Option<&Allowed<A>>, peer: A, protocol: Protocol, port: u16) -> bool {
        let of = |rule_list: &Option<Arc<AdminRuleList<A>>>| {
            rule_list.as_ref().map_or(AdminRuleAction::Pass, |rule_list| rule_list.verdict(peer, protocol, port))
        };
        match (of(&self.first), own) {
            (AdminRuleAction::Accept, _) => true,
            (AdminRuleAction::Refuse, _) => false,
            (AdminRuleAction::Pass, Some(allowed)) => allowed.permits(peer, protocol, port),
            (AdminRuleAction::Pass, None) => of(&self.last) != AdminRuleAction::Refuse,
        }
    }
}
