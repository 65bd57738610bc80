//! Compiles the tiers of admin network policies. They have their own budget, several times that of a namespace, so
//! namespace users cannot exhaust it.
//!
//! Like an unsupported rule, a rule that exceeds the budget accepts nothing or denies everything. The rules can use half
//! of the node's capacity. Above that, they deny everything for the pods of the namespaces that need the most.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use net::{AdminRuleAction, AdminRuleGroup, AdminRuleList, Peers, PodAdminTiers, PolicySize, Ports, Tiers};

use super::{CompileState, NAMESPACE_BUDGET, NamespaceRules, PolicyName, add_rule};
use crate::network::ip_family::Family;
use crate::network::policies::admin_policies::{AdminPolicy, AdminRule, Tier};
use crate::network::policies::model::{Direction, PolicyModel, PortMatch};
use crate::network::policies::peer_info::PodPeerInfo;

/// The counterpart of [`NAMESPACE_BUDGET`] for all admin policies together.
pub(super) const ADMIN_BUDGET: usize = 4 * NAMESPACE_BUDGET;

/// The admin rules for the pod. `own` says whether NetworkPolicies isolate it for ingress and for egress.
pub(super) fn admin_rules_for_pod<A: Family>(
    model: &PolicyModel,
    pod: &PodPeerInfo,
    own: (bool, bool),
    state: &mut CompileState<A>,
) -> PodAdminTiers<A> {
    if model.admin_policies.is_empty() {
        return PodAdminTiers::default();
    }
    let mut tiers = |direction, has_own| {
        let first = tier_rules(model, pod, direction, Tier::Admin, state);
        let last = if has_own { None } else { tier_rules(model, pod, direction, Tier::Baseline, state) };
        Tiers { first, last }
    };
    PodAdminTiers { ingress: tiers(Direction::Ingress, own.0), egress: tiers(Direction::Egress, own.1) }
}

fn tier_rules<A: Family>(
    model: &PolicyModel,
    pod: &PodPeerInfo,
    direction: Direction,
    tier: Tier,
    state: &mut CompileState<A>,
) -> Option<Arc<AdminRuleList<A>>> {
    let clauses = model.admin_rules(pod, direction, tier);
    if clauses.is_empty() {
        return None;
    }
    let name = rule_set_name(pod, direction, tier, &clauses);
    if let Some(admin_rules) = state.admin_rules.get(&name) {
        return Some(admin_rules.clone());
    }
    let budget = &mut state.admin_budget;
    let mut steps: Vec<AdminRuleGroup<A>> = Vec::new();
    for (policy, clause) in clauses {
        let mut connections = BTreeMap::new();
        if add_rule(model, pod, direction, "", &clause.rule, budget, &mut connections).is_some() {
            push(&mut steps, clause.verdict, connections);
            continue;
        }
        state.too_large.insert(policy_name(policy));
        if clause.verdict != AdminRuleAction::Accept {
            steps.push(deny_all_step());
            break;
        }
    }
    let admin_rules = Arc::new(AdminRuleList { name: name.clone(), steps });
    state.admin_rules.insert(name, admin_rules.clone());
    Some(admin_rules)
}

/// Merges consecutive rules with the same action, because their order does not matter.
fn push<A: Family>(
    steps: &mut Vec<AdminRuleGroup<A>>,
    verdict: AdminRuleAction,
    connections: BTreeMap<Ports, Peers<A>>,
) {
    match steps.last_mut().filter(|step| step.verdict == verdict) {
        Some(step) => connections.iter().for_each(|(ports, peers)| super::merge(&mut step.connections, *ports, peers)),
        None => steps.push(AdminRuleGroup { verdict, connections }),
    }
}

/// A step that denies all traffic.
fn deny_all_step<A: Family>() -> AdminRuleGroup<A> {
    let everybody = Peers { everybody: true, ..Peers::default() };
    AdminRuleGroup { verdict: AdminRuleAction::Refuse, connections: BTreeMap::from([(Ports::All, everybody)]) }
}

fn policy_name(policy: &AdminPolicy) -> PolicyName {
    (String::new(), policy.title.clone())
}

/// The rule set's name, which encodes everything that it depends on apart from the cluster state.
fn rule_set_name(
    pod: &PodPeerInfo,
    direction: Direction,
    tier: Tier,
    clauses: &[(&AdminPolicy, &AdminRule)],
) -> String {
    let word = if direction == Direction::Ingress { "to" } else { "from" };
    let mut policies: Vec<&str> = clauses.iter().map(|(policy, _)| policy.title.as_str()).collect();
    policies.dedup();
    let mut name = format!("{tier:?} {word}: {}", policies.join(", "));
    if direction == Direction::Ingress {
        let used_names = clauses.iter().flat_map(|(_, clause)| &clause.rule.ports).filter_map(|port| match port {
            PortMatch::Named { name, .. } => Some(name.as_str()),
            PortMatch::Numbers { .. } => None,
        });
        let used_names: BTreeSet<&str> = used_names.collect();
        // Include only the port names that rules use. Otherwise every application would get its own rule set, all from
        // the one budget.
        for port in pod.ports.iter().filter(|port| used_names.contains(port.name.as_str())) {
            name.push_str(&format!(" {}={:?}/{}", port.name, port.protocol, port.number));
        }
    }
    name
}

/// Adds the rule sets of a namespace's pods.
pub(super) fn add_to<'a, A: Family>(size: &mut PolicySize<'a, A>, namespace: &'a NamespaceRules<'_, A>) {
    for PodAdminTiers { ingress, egress } in namespace.admin_tiers.values() {
        ingress.first.iter().chain(&ingress.last).for_each(|rules| size.add_admin_rules(rules, false));
        egress.first.iter().chain(&egress.last).for_each(|rules| size.add_admin_rules(rules, true));
    }
}

/// Makes the rule sets of a namespace's pods deny everything, and reports the policies.
pub(super) fn close<A: Family>(
    model: &PolicyModel,
    namespace: &mut NamespaceRules<'_, A>,
    too_large: &mut BTreeSet<PolicyName>,
) {
    too_large.extend(model.admin_policies.iter().map(policy_name));
    for PodAdminTiers { ingress, egress } in namespace.admin_tiers.values_mut() {
        let tiers = [&mut ingress.first, &mut ingress.last, &mut egress.first, &mut egress.last];
        for rules in tiers.into_iter().flatten() {
            // Other namespaces may still use the rule set with the original name.
            *rules =
                Arc::new(AdminRuleList { name: format!("too large: {}", rules.name), steps: vec![deny_all_step()] });
        }
    }
}
