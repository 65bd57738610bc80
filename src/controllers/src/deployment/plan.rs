//! Computes one sync of a Deployment: ReplicaSet sizes, annotations, creations, deletions and the status. No I/O.

use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{Deployment, DeploymentStatus, ReplicaSet};

use super::rollout::{self, ReplicaSets};
use super::{accessors, revision, status};

pub(super) struct DeploymentState<'a> {
    pub(super) deployment: &'a Deployment,
    /// The replica sets it owns.
    pub(super) sets: Vec<ReplicaSet>,
    /// Whether pods of an old template still run.
    pub(super) old_pods_running: bool,
    pub(super) now: Timestamp,
}

#[derive(Debug)]
pub(super) struct Plan {
    /// A replica set to be created. It is not among `sets`.
    pub(super) create: Option<ReplicaSet>,
    /// The desired state of the existing ReplicaSets; most are unchanged.
    pub(super) sets: Vec<ReplicaSet>,
    /// Names of replica sets beyond the history limit.
    pub(super) delete: Vec<String>,
    /// The revision annotation of the deployment itself.
    pub(super) revision: Option<String>,
    pub(super) status: DeploymentStatus,
    pub(super) requeue_after: Option<Duration>,
}

/// How this sync treats the rollout.
enum SyncMode {
    StatusOnly,
    /// Scale without advancing the rollout.
    Scale,
    Recreate,
    Roll,
}

fn mode(deployment: &Deployment, sets: &ReplicaSets) -> SyncMode {
    if deployment.metadata.deletion_timestamp.is_some() {
        SyncMode::StatusOnly
    } else if accessors::is_paused(deployment) || rollout::is_scaling(deployment, sets) {
        SyncMode::Scale
    } else if accessors::is_recreate(deployment) {
        SyncMode::Recreate
    } else {
        SyncMode::Roll
    }
}

pub(super) fn plan(state: DeploymentState<'_>) -> Result<Plan, serde_json::Error> {
    let DeploymentState { deployment, sets, old_pods_running, now } = state;
    let mut sets = split(deployment, sets);
    let highest_old = sets.old.iter().map(accessors::revision).max().unwrap_or(0);
    let mut conditions = deployment.status.as_ref().and_then(|s| s.conditions.clone()).unwrap_or_default();
    let mode = mode(deployment, &sets);
    if !matches!(mode, SyncMode::StatusOnly) {
        status::set_paused_condition(deployment, &mut conditions, now);
        if let Some(new) = &mut sets.new {
            revision::annotate(deployment, new, highest_old, true);
            new.spec.min_ready_seconds = deployment.spec.min_ready_seconds;
        }
    }
    let mut create = false;
    let moved = match mode {
        SyncMode::StatusOnly => false,
        SyncMode::Scale => {
            rollout::scale(deployment, &mut sets);
            true
        }
        SyncMode::Recreate => {
            // A ReplicaSet's status may still count a deleted pod. Clients must never see old and new pods at the same
            // time.
            let reports_pods = |set: &ReplicaSet| set.status.as_ref().is_some_and(|status| status.replicas > 0);
            let stopping =
                rollout::stop_old(deployment, &mut sets) || old_pods_running || sets.old.iter().any(reports_pods);
            if !stopping {
                create = ensure_new(deployment, &mut sets, highest_old)?;
            }
            stopping || rollout::grow(deployment, &mut sets)
        }
        SyncMode::Roll => {
            create = ensure_new(deployment, &mut sets, highest_old)?;
            if create {
                let size = rollout::new_size(deployment, &sets);
                if let Some(new) = &mut sets.new {
                    new.spec.replicas = Some(size);
                }
            }
            create || rollout::roll(deployment, &mut sets)
        }
    };
    if let Some(new) = &sets.new
        && accessors::deadline(deployment).is_some()
        && matches!(mode, SyncMode::Roll | SyncMode::Recreate)
    {
        status::set_new_set_condition(&mut conditions, accessors::name(new), create, now);
    }
    let mut status = status::calculate(deployment, &conditions, &sets, now);
    let requeue_after = match mode {
        SyncMode::Roll | SyncMode::Recreate => status::progress(deployment, &mut status, &sets, now),
        SyncMode::StatusOnly | SyncMode::Scale => None,
    };
    let tidy = match mode {
        SyncMode::StatusOnly => false,
        SyncMode::Scale => accessors::is_paused(deployment),
        SyncMode::Roll | SyncMode::Recreate => !moved && status::is_complete(deployment, &status),
    };
    let delete = if tidy { surplus(deployment, &sets) } else { Vec::new() };
    let revision = sets.new.as_ref().and_then(|set| accessors::annotation(set, accessors::REVISION)).map(str::to_owned);
    let (created, existing) = if create { (sets.new.take(), None) } else { (None, sets.new.take()) };
    let sets = existing.into_iter().chain(sets.old).collect();
    Ok(Plan { create: created, sets, delete, revision, status, requeue_after })
}

fn split(deployment: &Deployment, mut sets: Vec<ReplicaSet>) -> ReplicaSets {
    let new = revision::find_new(deployment, &sets).map(|position| sets.remove(position));
    ReplicaSets { new, old: sets }
}

/// Creates the new ReplicaSet if it does not exist. Returns whether it did.
fn ensure_new(deployment: &Deployment, sets: &mut ReplicaSets, highest_old: i64) -> Result<bool, serde_json::Error> {
    if sets.new.is_some() {
        return Ok(false);
    }
    sets.new = Some(revision::new_set(deployment, highest_old)?);
    Ok(true)
}

/// The oldest idle replica sets beyond the history limit.
fn surplus(deployment: &Deployment, sets: &ReplicaSets) -> Vec<String> {
    let limit = deployment.spec.revision_history_limit.unwrap_or(10);
    let limit = usize::try_from(limit).unwrap_or(0);
    let mut old: Vec<&ReplicaSet> = sets.old.iter().filter(|set| set.metadata.deletion_timestamp.is_none()).collect();
    old.sort_by_key(|set| accessors::revision(set));
    let beyond = old.len().saturating_sub(limit);
    old.truncate(beyond);
    old.retain(|set| is_idle(set));
    old.into_iter().map(|set| accessors::name(set).to_owned()).collect()
}

fn is_idle(set: &ReplicaSet) -> bool {
    let status = set.status.as_ref();
    accessors::set_replicas(set) == 0
        && status.is_none_or(|s| s.replicas == 0)
        && set.metadata.generation.unwrap_or(0) <= status.and_then(|s| s.observed_generation).unwrap_or(0)
}

/// Tests of the Deployment plan.
#[cfg(test)]
mod tests {
    use k8s_openapi::api::apps::v1::{DeploymentSpec, DeploymentStrategy, ReplicaSetStatus, RollingUpdateDeployment};
    use k8s_openapi::api::core::v1::{Container, PodSpec, PodTemplateSpec};
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta, Time};
    use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

    use super::*;
    use crate::pods::fixture::at;

    fn deployment(replicas: i32, image: &str) -> Deployment {
        let labels = Some([("app".to_owned(), "a".to_owned())].into());
        let container = Container { name: "c".into(), image: Some(image.into()), ..Container::default() };
        Deployment {
            metadata: ObjectMeta { name: Some("web".into()), namespace: Some("ns".into()), ..Default::default() },
            spec: DeploymentSpec {
                replicas: Some(replicas),
                selector: LabelSelector { match_labels: labels.clone(), ..Default::default() },
                template: PodTemplateSpec {
                    metadata: Some(ObjectMeta { labels, ..Default::default() }),
                    spec: Some(PodSpec { containers: vec![container], ..Default::default() }),
                },
                strategy: Some(DeploymentStrategy {
                    type_: Some("RollingUpdate".into()),
                    rolling_update: Some(RollingUpdateDeployment {
                        max_surge: Some(IntOrString::Int(1)),
                        max_unavailable: Some(IntOrString::Int(1)),
                    }),
                }),
                ..Default::default()
            },
            status: None,
        }
    }

    fn step(deployment: &Deployment, sets: Vec<ReplicaSet>) -> Plan {
        plan(DeploymentState { deployment, sets, old_pods_running: false, now: at(100) }).unwrap()
    }

    /// The replica set of an image, with all its pods available.
    fn set(image: &str, replicas: i32, created: i64) -> ReplicaSet {
        let mut set = step(&deployment(replicas, image), vec![]).create.unwrap();
        set.metadata.creation_timestamp = Some(Time(at(created)));
        mark_available(&mut set);
        set
    }

    fn mark_available(set: &mut ReplicaSet) {
        let replicas = accessors::set_replicas(set);
        set.status = Some(ReplicaSetStatus {
            replicas,
            ready_replicas: Some(replicas),
            available_replicas: Some(replicas),
            ..Default::default()
        });
    }

    fn sizes(plan: &Plan) -> Vec<i32> {
        plan.create.iter().chain(&plan.sets).map(accessors::set_replicas).collect()
    }

    #[test]
    fn a_new_deployment_gets_a_full_replica_set_named_by_its_template() {
        let plan = step(&deployment(3, "v1"), vec![]);
        let set = plan.create.unwrap();
        assert_eq!(accessors::set_replicas(&set), 3);
        assert_eq!(accessors::revision(&set), 1);
        assert_eq!(plan.revision.as_deref(), Some("1"));
        let hash = &set.metadata.labels.as_ref().unwrap()[accessors::HASH];
        assert_eq!(set.metadata.name.as_deref(), Some(format!("web-{hash}").as_str()));
        assert_eq!(set.spec.selector.match_labels.unwrap()[accessors::HASH], *hash);
    }

    #[test]
    fn rolling_update_completes_within_bounds() {
        let deployment = deployment(4, "v2");
        let mut sets = vec![set("v1", 4, 1)];
        for _ in 0..20 {
            let plan = step(&deployment, sets.clone());
            let total: i32 = sizes(&plan).iter().sum();
            assert!(total <= 5, "surge: {:?}", sizes(&plan));
            sets = plan.create.into_iter().chain(plan.sets).collect();
            let available: i32 = sets.iter().map(|s| accessors::available(s).min(accessors::set_replicas(s))).sum();
            assert!(available >= 3, "too few available");
            sets.iter_mut().for_each(mark_available);
        }
        let plan = step(&deployment, sets);
        assert_eq!(plan.status.updated_replicas, Some(4));
        assert_eq!(sizes(&plan).iter().sum::<i32>(), 4);
        assert_eq!(plan.revision.as_deref(), Some("2"));
        let progressing =
            plan.status.conditions.unwrap().into_iter().find(|c| c.type_.as_deref() == Some("Progressing")).unwrap();
        assert_eq!(progressing.reason.as_deref(), Some("NewReplicaSetAvailable"));
    }

    #[test]
    fn an_update_whose_pods_never_come_up_keeps_the_old_ones() {
        let deployment = deployment(4, "v2");
        let mut sets = vec![set("v1", 4, 1)];
        for _ in 0..5 {
            let plan = step(&deployment, sets);
            sets = plan.create.into_iter().chain(plan.sets).collect();
        }
        let old = sets.iter().find(|s| accessors::revision(s) == 1).unwrap();
        assert_eq!(accessors::set_replicas(old), 3);
    }

    #[test]
    fn rolling_back_gives_the_old_replica_set_a_new_revision() {
        let mut first = set("v1", 0, 1);
        let mut second = set("v2", 2, 2);
        second.metadata.annotations.get_or_insert_default().insert(accessors::REVISION.into(), "2".into());
        first.metadata.annotations.get_or_insert_default().insert(accessors::REVISION.into(), "1".into());
        let plan = step(&deployment(2, "v1"), vec![first, second]);
        assert!(plan.create.is_none());
        assert_eq!(plan.revision.as_deref(), Some("3"));
        assert_eq!(accessors::annotation(&plan.sets[0], accessors::REVISION_HISTORY), Some("1"));
    }

    #[test]
    fn recreate_waits_for_the_old_pods_to_end() {
        let mut deployment = deployment(2, "v2");
        deployment.spec.strategy.as_mut().unwrap().type_ = Some("Recreate".into());
        let plan = step(&deployment, vec![set("v1", 2, 1)]);
        assert_eq!((plan.create.is_some(), sizes(&plan)), (false, vec![0]));
        let mut stopped = plan.sets;
        let running =
            DeploymentState { deployment: &deployment, sets: stopped.clone(), old_pods_running: true, now: at(0) };
        assert!(super::plan(running).unwrap().create.is_none());
        assert!(step(&deployment, stopped.clone()).create.is_none(), "the old set still tells of pods");
        stopped.iter_mut().for_each(mark_available);
        let plan = step(&deployment, stopped);
        assert_eq!(accessors::set_replicas(plan.create.as_ref().unwrap()), 2);
    }

    #[test]
    fn scaling_in_mid_rollout_keeps_proportions() {
        let deployment = deployment(20, "v2");
        let mut old = set("v1", 8, 1);
        let mut new = set("v2", 3, 2);
        for set in [&mut old, &mut new] {
            let annotations = set.metadata.annotations.get_or_insert_default();
            annotations.insert(accessors::DESIRED.into(), "10".into());
            annotations.insert(accessors::MAX.into(), "11".into());
        }
        let plan = step(&deployment, vec![old, new]);
        assert_eq!(sizes(&plan), [6, 15]);
    }

    #[test]
    fn a_paused_deployment_scales_but_does_not_roll() {
        let mut deployment = deployment(5, "v2");
        deployment.spec.paused = Some(true);
        let plan = step(&deployment, vec![set("v1", 3, 1)]);
        assert_eq!((plan.create.is_some(), sizes(&plan)), (false, vec![5]));
    }

    #[test]
    fn history_beyond_the_limit_is_deleted_when_the_rollout_is_over() {
        let mut deployment = deployment(1, "v9");
        deployment.spec.revision_history_limit = Some(1);
        let mut sets: Vec<_> = (1..4).map(|i| set(&format!("v{i}"), 0, i)).collect();
        for (i, set) in sets.iter_mut().enumerate() {
            set.metadata.annotations.get_or_insert_default().insert(accessors::REVISION.into(), (i + 1).to_string());
        }
        let (first, second) = (accessors::name(&sets[0]).to_owned(), accessors::name(&sets[1]).to_owned());
        let mut current = set("v9", 1, 9);
        current.metadata.annotations.get_or_insert_default().insert(accessors::REVISION.into(), "4".into());
        sets.push(current);
        assert_eq!(step(&deployment, sets).delete, [first, second]);
    }

    #[test]
    fn stalled_rollout_exceeds_progress_deadline() {
        let deployment = deployment(1, "v1");
        let plan1 = step(&deployment, vec![]);
        assert!(plan1.requeue_after.is_some());
        let mut later = deployment.clone();
        later.status = Some(plan1.status);
        let sets = plan1.create.into_iter().collect();
        let state = DeploymentState { deployment: &later, sets, old_pods_running: false, now: at(100 + 601) };
        let conditions = plan(state).unwrap().status.conditions.unwrap();
        let progressing = conditions.iter().find(|c| c.type_.as_deref() == Some("Progressing")).unwrap();
        assert_eq!(progressing.reason.as_deref(), Some("ProgressDeadlineExceeded"));
    }

    /// A user scaled the ReplicaSets by hand, then scaled the Deployment to the same number.
    #[test]
    fn matching_size_does_not_stall_rollout() {
        let noted = |mut set: ReplicaSet, size: &str| {
            set.metadata.annotations.get_or_insert_default().insert(accessors::DESIRED.into(), size.into());
            set
        };
        let mut deployment = deployment(1, "v2");
        let first = step(&deployment, vec![noted(set("v1", 1, 1), "2")]);
        assert_eq!((first.create.is_some(), sizes(&first)), (false, vec![1]));
        assert_eq!(accessors::annotation(&first.sets[0], accessors::DESIRED), Some("1"));
        assert!(step(&deployment, first.sets).create.is_some());
        deployment.spec.strategy.as_mut().unwrap().type_ = Some("Recreate".into());
        let first = step(&deployment, vec![noted(set("v0", 1, 0), "2"), noted(set("v1", 1, 1), "2")]);
        assert_eq!(sizes(&first), [1, 1]);
        assert_eq!(sizes(&step(&deployment, first.sets)), [0, 0]);
    }

    #[test]
    fn replica_sums_do_not_overflow() {
        let deployment = deployment(i32::MAX, "v2");
        let plan = step(&deployment, vec![set("v1", i32::MAX, 1), set("v2", i32::MAX, 2)]);
        assert_eq!(plan.status.available_replicas, Some(i32::MAX));
        let mut scaled = [set("v1", i32::MAX, 1), set("v2", i32::MAX - 1, 2)];
        for (set, most) in scaled.iter_mut().zip(["1", "-7"]) {
            let annotations = set.metadata.annotations.get_or_insert_default();
            annotations.insert(accessors::DESIRED.into(), "1".into());
            annotations.insert(accessors::MAX.into(), most.into());
            annotations.insert(accessors::REVISION.into(), i64::MAX.to_string());
        }
        let total: i64 = sizes(&step(&deployment, scaled.into())).into_iter().map(i64::from).sum();
        assert_eq!(total, i64::from(i32::MAX) + 1);
    }

    #[test]
    fn a_long_history_keeps_its_latest_revisions() {
        let mut old = set("v1", 1, 1);
        let annotations = old.metadata.annotations.get_or_insert_default();
        annotations.insert(
            accessors::REVISION_HISTORY.into(),
            (1..50_000).map(|n| n.to_string()).collect::<Vec<_>>().join(","),
        );
        annotations.insert(accessors::REVISION.into(), "50000".into());
        let mut newer = set("v2", 1, 2);
        newer.metadata.annotations.get_or_insert_default().insert(accessors::REVISION.into(), "50001".into());
        let plan = step(&deployment(1, "v1"), vec![old, newer]);
        let history = accessors::annotation(&plan.sets[0], accessors::REVISION_HISTORY).unwrap();
        assert!(history.len() <= 2_000 && history.starts_with("49668,") && history.ends_with(",50000"), "{history}");
    }

    #[test]
    fn truncates_long_name_but_keeps_hash() {
        let mut deployment = deployment(1, "v1");
        deployment.metadata.name = Some("a".repeat(253));
        let set = step(&deployment, vec![]).create.unwrap();
        let hash = set.metadata.labels.as_ref().unwrap()[accessors::HASH].clone();
        assert_eq!((accessors::name(&set).len(), accessors::name(&set).ends_with(&format!("a-{hash}"))), (253, true));
    }

    #[test]
    fn outdated_status_of_a_scaled_down_set_does_not_count_as_available() {
        let (mut old, mut new) = (set("v1", 4, 1), set("v2", 2, 2));
        // One pod of the old ReplicaSet is being deleted, and one pod of the new one is not available yet.
        old.spec.replicas = Some(3);
        new.status.as_mut().unwrap().available_replicas = Some(1);
        let deployment = deployment(4, "v2");
        revision::set_sizes(&deployment, &mut new);
        assert_eq!(sizes(&step(&deployment, vec![old, new])), [2, 2]);
    }

    #[test]
    fn rollback_waits_for_the_status_of_a_set_that_was_scaled_down_and_up() {
        let (deployment, old, mut new) = (deployment(4, "v1"), set("v2", 1, 2), set("v1", 4, 1));
        new.status.as_mut().unwrap().observed_generation = Some(1);
        new.metadata.generation = Some(3);
        let mut old = accessors::working_copy(&old, false);
        revision::set_sizes(&deployment, &mut old);
        assert_eq!(sizes(&step(&deployment, vec![old.clone(), new.clone()])), [4, 1]);
        new.status.as_mut().unwrap().observed_generation = Some(3);
        assert_eq!(sizes(&step(&deployment, vec![old, accessors::working_copy(&new, true)])), [4, 0]);
    }
}
