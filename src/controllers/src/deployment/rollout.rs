//! Computes ReplicaSet sizes for rolling updates, Recreate and proportional scaling. No I/O: it edits copies, and the
//! caller applies the differences.

use std::cmp::Reverse;

use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet};

use super::accessors::{self, DESIRED, MAX, annotation, available, count, set_replicas, total_replicas};
use super::revision::{age_key, set_sizes};

/// The new ReplicaSet, if any, and the old ones.
#[derive(Debug, Default)]
pub(super) struct ReplicaSets {
    pub(super) new: Option<ReplicaSet>,
    pub(super) old: Vec<ReplicaSet>,
}

impl ReplicaSets {
    pub(super) fn all(&self) -> impl Iterator<Item = &ReplicaSet> + Clone {
        self.new.iter().chain(&self.old)
    }

    fn all_mut(&mut self) -> impl Iterator<Item = &mut ReplicaSet> {
        self.new.iter_mut().chain(&mut self.old)
    }
}

/// Sets a replica set's size. Whether the size changed.
fn resize(deployment: &Deployment, set: &mut ReplicaSet, size: i32) -> bool {
    let changed = set_replicas(set) != size;
    set.spec.replicas = Some(size);
    set_sizes(deployment, set);
    changed
}

/// Whether the deployment's own size was changed since its replica sets were last sized.
pub(super) fn is_scaling(deployment: &Deployment, sets: &ReplicaSets) -> bool {
    let wanted = accessors::replicas(deployment);
    sets.all().filter(|set| set_replicas(set) > 0).any(|set| {
        annotation(set, DESIRED).and_then(|d| d.parse::<i32>().ok()).is_some_and(|desired| desired != wanted)
    })
}

/// The size that the new ReplicaSet may have now.
pub(super) fn new_size(deployment: &Deployment, sets: &ReplicaSets) -> i32 {
    let wanted = accessors::replicas(deployment);
    let current = sets.new.as_ref().map_or(0, set_replicas);
    if accessors::is_recreate(deployment) {
        return wanted;
    }
    let remaining = i64::from(wanted) + i64::from(accessors::max_surge(deployment)) - total_replicas(sets.all());
    if remaining <= 0 { current } else { count((i64::from(current) + remaining).min(i64::from(wanted))) }
}

/// Moves a rolling update one step: up if it can, else down. Whether any size changed.
pub(super) fn roll(deployment: &Deployment, sets: &mut ReplicaSets) -> bool {
    grow(deployment, sets) || shrink(deployment, sets)
}

pub(super) fn grow(deployment: &Deployment, sets: &mut ReplicaSets) -> bool {
    let wanted = accessors::replicas(deployment);
    let size = new_size(deployment, sets);
    let Some(new) = &mut sets.new else { return false };
    let current = set_replicas(new);
    if current == wanted {
        return false;
    }
    resize(deployment, new, if current > wanted { wanted } else { size })
}

fn shrink(deployment: &Deployment, sets: &mut ReplicaSets) -> bool {
    if total_replicas(&sets.old) == 0 || sets.new.as_ref().is_some_and(accessors::may_overcount) {
        return false;
    }
    let least = i64::from(accessors::replicas(deployment)) - i64::from(accessors::max_unavailable(deployment));
    let unavailable = |set: &ReplicaSet| i64::from(set_replicas(set)) - i64::from(available(set));
    let new_unavailable = sets.new.as_ref().map_or(0, unavailable);
    let mut budget = total_replicas(sets.all()) - least - new_unavailable;
    if budget <= 0 {
        return false;
    }
    sets.old.sort_by_key(age_key);
    let mut changed = false;
    // Pods that are not available cost nothing to remove.
    for set in &mut sets.old {
        let unhealthy = unavailable(set).clamp(0, budget.max(0));
        if unhealthy > 0 {
            budget -= unhealthy;
            changed |= resize(deployment, set, count(i64::from(set_replicas(set)) - unhealthy));
        }
    }
    // The status of a ReplicaSet that was just scaled down may still count the pods that it is deleting.
    let staying: i64 = sets.all().map(|set| i64::from(available(set).min(set_replicas(set)))).sum();
    let mut spare = staying - least;
    for set in &mut sets.old {
        let size = i64::from(set_replicas(set));
        let down = spare.min(size);
        if down > 0 {
            spare -= down;
            changed |= resize(deployment, set, count(size - down));
        }
    }
    changed
}

/// Scales all old ReplicaSets to zero. Returns whether any size changed.
pub(super) fn stop_old(deployment: &Deployment, sets: &mut ReplicaSets) -> bool {
    let mut changed = false;
    for set in sets.old.iter_mut().filter(|set| set_replicas(set) > 0) {
        changed |= resize(deployment, set, 0);
    }
    changed
}

/// Applies a change of the Deployment's replicas without advancing the rollout: active ReplicaSets scale
/// proportionally.
pub(super) fn scale(deployment: &Deployment, sets: &mut ReplicaSets) {
    // Always update the desired-replicas annotation of active sets, or every sync would be treated as a scaling event.
    if let Some(set) = sole(sets) {
        resize(deployment, set, accessors::replicas(deployment));
    } else if is_saturated(deployment, sets.new.as_ref()) {
        stop_old(deployment, sets);
    } else if accessors::is_recreate(deployment) {
        for set in sets.all_mut().filter(|set| set_replicas(set) > 0) {
            set_sizes(deployment, set);
        }
    } else {
        scale_in_proportion(deployment, sets);
    }
}

/// The only active ReplicaSet or, if none is active, the new or latest one.
fn sole(sets: &mut ReplicaSets) -> Option<&mut ReplicaSet> {
    let active = sets.all().filter(|set| set_replicas(set) > 0).count();
    match active {
        0 if sets.new.is_some() => sets.new.as_mut(),
        0 => sets.old.iter_mut().max_by_key(|set| age_key(set)),
        1 => sets.all_mut().find(|set| set_replicas(set) > 0),
        _ => None,
    }
}

fn is_saturated(deployment: &Deployment, new: Option<&ReplicaSet>) -> bool {
    let wanted = accessors::replicas(deployment);
    new.is_some_and(|set| {
        set_replicas(set) == wanted
            && annotation(set, DESIRED).and_then(|d| d.parse().ok()) == Some(wanted)
            && available(set) == wanted
    })
}

fn scale_in_proportion(deployment: &Deployment, sets: &mut ReplicaSets) {
    let wanted = i64::from(accessors::replicas(deployment));
    let allowed = if wanted > 0 { wanted + i64::from(accessors::max_surge(deployment)) } else { 0 };
    let mut active: Vec<&mut ReplicaSet> = sets.all_mut().filter(|set| set_replicas(set) > 0).collect();
    let to_add = allowed - total_replicas(active.iter().map(|set| &**set));
    // Largest first. On a tie, the newest comes first when scaling up, and the oldest when scaling down.
    active.sort_by_key(|set| age_key(set));
    if to_add > 0 {
        active.reverse();
    }
    active.sort_by_key(|set| Reverse(set_replicas(set)));
    let mut added = 0;
    let mut sizes = Vec::with_capacity(active.len());
    for set in &active {
        let part = proportion(deployment, set, to_add, added);
        added += part;
        sizes.push(i64::from(set_replicas(set)) + part);
    }
    if let Some(first) = sizes.first_mut() {
        *first += to_add - added;
    }
    for (set, size) in active.into_iter().zip(sizes) {
        resize(deployment, set, count(size));
    }
}

fn proportion(deployment: &Deployment, set: &ReplicaSet, to_add: i64, added: i64) -> i64 {
    if to_add == 0 || to_add == added {
        return 0;
    }
    let (part, left) = (fraction(deployment, set), to_add - added);
    if to_add > 0 { part.min(left) } else { part.max(left) }
}

/// How many replicas the ReplicaSet must gain to keep its proportion of the Deployment's maximum size.
fn fraction(deployment: &Deployment, set: &ReplicaSet) -> i64 {
    let (wanted, size) = (i64::from(accessors::replicas(deployment)), i64::from(set_replicas(set)));
    if wanted == 0 {
        return -size;
    }
    let noted = annotation(set, MAX).and_then(|m| m.parse::<i32>().ok());
    let before = i128::from(noted.or_else(|| deployment.status.as_ref()?.replicas).unwrap_or(0));
    if before <= 0 {
        return 0;
    }
    let most = wanted + i64::from(accessors::max_surge(deployment));
    let rounded = (2 * i128::from(size) * i128::from(most) + before) / (2 * before);
    i64::from(i32::try_from(rounded).unwrap_or(i32::MAX)) - size
}
