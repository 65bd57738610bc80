//! Renders the AdminNetworkPolicy tiers around the pods' own NetworkPolicies.
//!
//! A pod's IP maps to the admin tier's chain. A second lookup leads undecided connections to the pod's NetworkPolicy
//! chain or, without one, to the baseline tier. So pods share a tier's chain whatever their own policies are. A chain
//! has one rule per port range for each run of rules with the same action.

use super::Rendering;
use crate::family::Address;
use crate::nft::model::{Action, Chain, ChainKind, Data, End, Fields, Rule, SetName, key};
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
            (&rulings.ingress, SetName::IngressPods, SetName::IngressPassed, End::Source),
            (&rulings.egress, SetName::EgressPods, SetName::EgressPassed, End::Destination),
        ];
        let address = key::address(*ip);
        for (tiers, pods, passed, peer) in sides {
            let own = match rendering.out.sets.get(&pods).and_then(|pods| pods.get(&address)) {
                Some(Data::Goto(chain)) => Some(chain.clone()),
                _ => None,
            };
            let mut chain = own;
            if let (None, Some(tier)) = (&chain, &tiers.last) {
                chain = Some(rendering.tier_chain(tier, peer, Action::Return));
            }
            if let Some(tier) = &tiers.first {
                if let Some(next) = chain {
                    rendering.insert(passed, address.clone(), Data::Goto(next));
                }
                let pass = Action::Goto(rendering.passing_chain(passed, peer));
                chain = Some(rendering.tier_chain(tier, peer, pass));
            }
            if let Some(chain) = chain {
                rendering.insert(pods, address.clone(), Data::Goto(chain));
            }
        }
        rendering.insert(SetName::Themselves, key::pair(*ip, *ip), Data::None);
    }
}

impl<'a, A: Address> Rendering<'a, A> {
    /// Creates the chain that looks up the pod in the map `passed`, and returns its name.
    fn passing_chain(&mut self, passed: SetName, peer: End) -> String {
        let pod = if peer == End::Source { Fields::Destination } else { Fields::Source };
        let rules = vec![Rule::new([], Action::Dispatch(pod, passed))];
        self.out.chains.insert(passed.as_str().to_owned(), Chain { kind: ChainKind::Regular, rules });
        passed.as_str().to_owned()
    }

    /// Creates a tier's chain, which applies `pass` to undecided connections, and returns its name.
    fn tier_chain(&mut self, tier: &'a AdminRuleList<A>, peer: End, pass: Action) -> String {
        let name = format!("ruled-{}", self.number(&format!("{}, {peer:?}", tier.name), None));
        if self.out.chains.contains_key(&name) {
            return name;
        }
        let mut rules = Vec::new();
        for (at, step) in tier.steps.iter().enumerate() {
            let action = match step.verdict {
                AdminRuleAction::Accept => Action::Return,
                AdminRuleAction::Refuse => Action::Reject,
                AdminRuleAction::Pass => pass.clone(),
            };
            // Different steps may have the same ports with different peers.
            rules.extend(self.connection_rules(
                &format!("{} {at}", tier.name),
                &step.connections,
                peer,
                &action,
                false,
            ));
        }
        rules.push(Rule::new([], pass).comment(&tier.name));
        self.out.chains.insert(name.clone(), Chain { kind: ChainKind::Regular, rules });
        name
    }
}
