//! What administrators' policies make of the table. They have a budget of their own, several times that of a namespace: nobody
//! who writes in namespaces can use it up.
//!
//! A rule that is too large for it accepts nothing, or refuses everything, as one that is not known; rules that are too large
//! for the kernel all refuse everything.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;

use net::{Peers, Ports, Ruling, Rulings, Step, Tiers, Verdict};

use super::{BUDGET, KERNEL, LINE, Made, PolicyName, add};
use crate::network::family::Family;
use crate::network::policies::decrees::{Clause, Decree, Tier};
use crate::network::policies::facts::PodFacts;
use crate::network::policies::model::{Direction, Port, World};

/// As [`BUDGET`], for all of them.
const LARGE_BUDGET: usize = 4 * BUDGET;
/// Namespaces share the rest of what the kernel takes.
const SHARE: usize = KERNEL / 2;

/// What is said of the pod. `own`: whether policies of its namespace restrict what reaches it, and what it sends.
pub(super) fn rulings<A: Family>(world: &World, pod: &PodFacts, own: (bool, bool), made: &mut Made<A>) -> Rulings<A> {
    if world.decrees.is_empty() {
        return Rulings::default();
    }
    let mut tiers = |direction, has_own| {
        let first = ruling(world, pod, direction, Tier::Admin, made);
        let last = if has_own { None } else { ruling(world, pod, direction, Tier::Baseline, made) };
        Tiers { first, last }
    };
    Rulings { ingress: tiers(Direction::Ingress, own.0), egress: tiers(Direction::Egress, own.1) }
}

fn ruling<A: Family>(
    world: &World,
    pod: &PodFacts,
    direction: Direction,
    tier: Tier,
    made: &mut Made<A>,
) -> Option<Arc<Ruling<A>>> {
    let clauses = world.clauses(pod, direction, tier);
    if clauses.is_empty() {
        return None;
    }
    let name = name(pod, direction, tier, &clauses);
    if let Some(ruling) = made.rulings.get(&name) {
        return Some(ruling.clone());
    }
    let budget = made.budgets.entry(String::new()).or_insert(LARGE_BUDGET);
    let mut steps: Vec<Step<A>> = Vec::new();
    for (decree, clause) in clauses {
        let mut connections = BTreeMap::new();
        if add(world, pod, direction, "", &clause.rule, budget, &mut connections).is_some() {
            push(&mut steps, clause.verdict, connections);
            continue;
        }
        made.too_large.insert(policy_name(decree));
        if clause.verdict != Verdict::Accept {
            steps.push(nothing());
            break;
        }
    }
    let ruling = Arc::new(Ruling { name: name.clone(), steps });
    made.rulings.insert(name, ruling.clone());
    Some(ruling)
}

/// Rules that follow each other and say the same have no order between them.
fn push<A: Family>(steps: &mut Vec<Step<A>>, verdict: Verdict, connections: BTreeMap<Ports, Peers<A>>) {
    match steps.last_mut().filter(|step| step.verdict == verdict) {
        Some(step) => connections.iter().for_each(|(ports, peers)| super::merge(&mut step.connections, *ports, peers)),
        None => steps.push(Step { verdict, connections }),
    }
}

/// Refuses everything.
fn nothing<A: Family>() -> Step<A> {
    let everybody = Peers { everybody: true, ..Peers::default() };
    Step { verdict: Verdict::Refuse, connections: BTreeMap::from([(Ports::All, everybody)]) }
}

fn policy_name(decree: &Decree) -> PolicyName {
    (String::new(), decree.title.clone())
}

/// Says what the ruling depends on beside the state of the cluster.
fn name(pod: &PodFacts, direction: Direction, tier: Tier, clauses: &[(&Decree, &Clause)]) -> String {
    let word = if direction == Direction::Ingress { "to" } else { "from" };
    let mut policies: Vec<&str> = clauses.iter().map(|(decree, _)| decree.title.as_str()).collect();
    policies.dedup();
    let mut name = format!("{tier:?} {word}: {}", policies.join(", "));
    if direction == Direction::Ingress {
        let asked = clauses.iter().flat_map(|(_, clause)| &clause.rule.ports).filter_map(|port| match port {
            Port::Named { name, .. } => Some(name.as_str()),
            Port::Numbers { .. } => None,
        });
        let asked: BTreeSet<&str> = asked.collect();
        // Others would make a ruling for each program there is, all at the cost of the one budget.
        for port in pod.ports.iter().filter(|port| asked.contains(port.name.as_str())) {
            name.push_str(&format!(" {}={:?}/{}", port.name, port.protocol, port.number));
        }
    }
    name
}

/// Sees to it that the kernel takes them: what they have of it then.
pub(super) fn fit<A: Family>(world: &World, made: &mut Made<A>, rulings: &mut BTreeMap<String, Rulings<A>>) -> usize {
    let size = size(made.rulings.values().map(AsRef::as_ref));
    if size <= SHARE {
        return size;
    }
    made.too_large.extend(world.decrees.iter().map(policy_name));
    let shut = |ruling: &mut Option<Arc<Ruling<A>>>| {
        if let Some(ruling) = ruling {
            *ruling = Arc::new(Ruling { name: ruling.name.clone(), steps: vec![nothing()] });
        }
    };
    for Rulings { ingress, egress } in rulings.values_mut() {
        [&mut ingress.first, &mut ingress.last, &mut egress.first, &mut egress.last].into_iter().for_each(shut);
    }
    0
}

/// In addresses. The same ones are there once, whoever names them.
fn size<'a, A: Family>(rulings: impl Iterator<Item = &'a Ruling<A>>) -> usize {
    let mut seen = HashSet::new();
    let peers = rulings.flat_map(|ruling| &ruling.steps).flat_map(|step| step.connections.values());
    let sizes = peers.map(|peers| {
        let addresses = if seen.insert(&peers.addresses) { peers.addresses.len() } else { 0 };
        LINE + peers.ranges.len() + addresses
    });
    sizes.sum()
}
