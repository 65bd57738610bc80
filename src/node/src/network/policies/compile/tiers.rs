//! Compiles the tiers of admin network policies. They have their own budget, several times that of a namespace, so
//! namespace users cannot exhaust it.
//!
//! Like an unsupported rule, a rule that exceeds the budget accepts nothing or denies everything. If the rules are too
//! large for the kernel, they all deny everything.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;

use net::{AdminRuleAction, AdminRuleGroup, AdminRuleList, Peers, PodAdminTiers, Ports, Tiers};

use super::{CompileState, MAX_KERNEL_ENTRIES, NAMESPACE_BUDGET, PORT_RANGE_COST, PolicyName, add_rule};
use crate::network::ip_family::Family;
use crate::network::policies::admin_policies::{AdminPolicy, AdminRule, Tier};
use crate::network::policies::model::{Direction, PolicyModel, PortMatch};
use crate::network::policies::peer_info::PodPeerInfo;

/// The counterpart of [`NAMESPACE_BUDGET`] for all admin policies together.
const ADMIN_BUDGET: usize = 4 * NAMESPACE_BUDGET;
/// The admin policies' share of the kernel's capacity. The namespaces share the rest.
const ADMIN_KERNEL_SHARE: usize = MAX_KERNEL_ENTRIES / 2;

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
    let budget = state.budgets.entry(String::new()).or_insert(ADMIN_BUDGET);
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

/// Makes the rule sets fit into their share of the kernel's capacity, and returns their size.
pub(super) fn fit<A: Family>(
    model: &PolicyModel,
    state: &mut CompileState<A>,
    rulings: &mut BTreeMap<String, PodAdminTiers<A>>,
) -> usize {
    let size = size(state.admin_rules.values().map(AsRef::as_ref));
    if size <= ADMIN_KERNEL_SHARE {
        return size;
    }
    state.too_large.extend(model.admin_policies.iter().map(policy_name));
    let deny_all = |admin_rules: &mut Option<Arc<AdminRuleList<A>>>| {
        if let Some(admin_rules) = admin_rules {
            *admin_rules = Arc::new(AdminRuleList { name: admin_rules.name.clone(), steps: vec![deny_all_step()] });
        }
    };
    for PodAdminTiers { ingress, egress } in rulings.values_mut() {
        [&mut ingress.first, &mut ingress.last, &mut egress.first, &mut egress.last].into_iter().for_each(deny_all);
    }
    0
}

/// The size in addresses. Identical address sets are counted once.
fn size<'a, A: Family>(rulings: impl Iterator<Item = &'a AdminRuleList<A>>) -> usize {
    let mut seen = HashSet::new();
    let peers = rulings.flat_map(|admin_rules| &admin_rules.steps).flat_map(|step| step.connections.values());
    let sizes = peers.map(|peers| {
        let addresses = if seen.insert(&peers.addresses) { peers.addresses.len() } else { 0 };
        PORT_RANGE_COST + peers.ranges.len() + addresses
    });
    sizes.sum()
}
