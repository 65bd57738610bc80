//! Renders the AdminNetworkPolicy tiers around the pods' own NetworkPolicies.
//!
//! They need no additional lookup: a pod's IP maps to the admin tier's chain, which continues to the pod's
//! NetworkPolicy chain or, without one, to the baseline tier. A chain has one rule per port range for each run of rules
//! with the same action. It is shared by all pods with the same next chain, and its peer sets by all pods.

use super::Rendering;
use crate::family::Address;
use crate::nft::model::{Action, Chain, ChainKind, Data, End, Rule, SetName, key};
use crate::policies::{AdminRuleAction, AdminRuleList, PolicyTable};

/// Adds the tiers for these pods, whose NetworkPolicy chains already exist.
pub(super) fn add<'a, A: Address>(
    rendering: &mut Rendering<'a, A>,
    table: &'a PolicyTable<A>,
    attached: &[(String, A)],
) {
    for (pod_id, ip) in attached {
        let Some(rulings) = table.rulings.get(pod_id) else { continue };
        let sides = [
            (&rulings.ingress, SetName::IngressPods, End::Source),
            (&rulings.egress, SetName::EgressPods, End::Destination),
        ];
        let address = key::address(*ip);
        for (tiers, pods, peer) in sides {
            let own = match rendering.out.sets.get(&pods).and_then(|pods| pods.get(&address)) {
                Some(Data::Goto(chain)) => Some(chain.clone()),
                _ => None,
            };
            let next = own.or_else(|| tiers.last.as_ref().map(|tier| rendering.tier_chain(tier, peer, None)));
            let chain = match &tiers.first {
                Some(tier) => Some(rendering.tier_chain(tier, peer, next.as_deref())),
                None => next,
            };
            if let Some(chain) = chain {
                rendering.insert(pods, address.clone(), Data::Goto(chain));
            }
        }
        rendering.insert(SetName::Themselves, key::pair(*ip, *ip), Data::None);
    }
}

impl<'a, A: Address> Rendering<'a, A> {
    /// Creates a tier's chain, which passes undecided connections to `next`, and returns its name.
    fn tier_chain(&mut self, tier: &'a AdminRuleList<A>, peer: End, next: Option<&str>) -> String {
        let whole = format!("{}, {}", tier.name, next.unwrap_or("open"));
        let name = format!("ruled-{}", self.number(&whole, None));
        if self.out.chains.contains_key(&name) {
            return name;
        }
        let pass = next.map_or(Action::Return, |next| Action::Goto(next.to_owned()));
        let mut rules = Vec::new();
        for (at, step) in tier.steps.iter().enumerate() {
            let action = match step.verdict {
                AdminRuleAction::Accept => Action::Return,
                AdminRuleAction::Refuse => Action::Reject,
                AdminRuleAction::Pass => pass.clone(),
            };
            // Different steps may have the same ports with different peers.
            rules.extend(self.connection_rules(&format!("{} {at}", tier.name), &step.connections, peer, &action));
        }
        rules.push(Rule::new([], pass).comment(&tier.name));
        self.out.chains.insert(name.clone(), Chain { kind: ChainKind::Regular, rules });
        name
    }
}
