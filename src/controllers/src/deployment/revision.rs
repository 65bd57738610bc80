//! Finds a Deployment's new ReplicaSet and maintains the revision annotations. No I/O.

use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet, ReplicaSetSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use super::accessors::{self, DESIRED, HASH, MAX, REVISION, REVISION_HISTORY};
use crate::controller_ref::controller_reference;
use crate::template_hash::template_hash;

/// Maximum length of the revision history annotation.
const HISTORY_LENGTH: usize = 2_000;

const MAX_NAME_LENGTH: usize = 253;

/// Deployment annotations that are not copied to the ReplicaSet.
const NOT_COPIED: &[&str] = &[
    "kubectl.kubernetes.io/last-applied-configuration",
    REVISION,
    REVISION_HISTORY,
    DESIRED,
    MAX,
    "deprecated.deployment.rollback.to",
];

/// The position in `sets` of the oldest one whose template is the deployment's. An exact match comes first, so that a
/// Deployment never moves between two ReplicaSets that differ only in empty fields.
pub(super) fn find_new<S: std::borrow::Borrow<ReplicaSet>>(deployment: &Deployment, sets: &[S]) -> Option<usize> {
    let template = &deployment.spec.template;
    let oldest = |is_exact: bool| {
        let same = |set: &ReplicaSet| {
            set.spec.template.as_ref().is_some_and(|t| accessors::same_template(t, template, is_exact))
        };
        let candidates =
            sets.iter().map(<S as std::borrow::Borrow<ReplicaSet>>::borrow).enumerate().filter(|(_, set)| same(set));
        candidates.min_by_key(|(_, set)| age_key(set)).map(|(position, _)| position)
    };
    oldest(true).or_else(|| oldest(false))
}

/// Orders by creation, then name.
pub(super) fn age_key(set: &ReplicaSet) -> (Option<jiff::Timestamp>, String) {
    (set.metadata.creation_timestamp.as_ref().map(|t| t.0), accessors::name(set).to_owned())
}

/// Updates the new ReplicaSet's annotations. `highest_old` is the highest revision of the others.
pub(super) fn annotate(deployment: &Deployment, set: &mut ReplicaSet, highest_old: i64, exists: bool) {
    let annotations = set.metadata.annotations.get_or_insert_default();
    for (name, value) in deployment.metadata.annotations.iter().flatten() {
        if !NOT_COPIED.contains(&name.as_str()) {
            annotations.insert(name.clone(), value.clone());
        }
    }
    let wanted = highest_old.saturating_add(1);
    let had = annotations.get(REVISION).cloned();
    if had.as_deref().and_then(|r| r.parse::<i64>().ok()).unwrap_or(0) < wanted {
        annotations.insert(REVISION.to_owned(), wanted.to_string());
        if let Some(had) = had {
            let history = annotations.get(REVISION_HISTORY).filter(|h| !h.is_empty());
            let history = history.map_or_else(|| had.clone(), |history| format!("{history},{had}"));
            annotations.insert(REVISION_HISTORY.to_owned(), truncate_history(history));
        }
    }
    if !exists {
        set_sizes(deployment, set);
    }
}

/// Keeps the latest revisions that fit in the history annotation.
fn truncate_history(mut history: String) -> String {
    if history.len() <= HISTORY_LENGTH {
        return history;
    }
    let mut starts = history.match_indices(',').map(|(comma, _)| comma + 1);
    let fitting = starts.find(|start| history.len() - start <= HISTORY_LENGTH);
    let start = fitting.or_else(|| history.rfind(',').map(|comma| comma + 1)).unwrap_or(0);
    history.split_off(start)
}

/// Sets the desired-replicas and max-replicas annotations, which proportional scaling uses.
pub(super) fn set_sizes(deployment: &Deployment, set: &mut ReplicaSet) {
    let replicas = accessors::replicas(deployment);
    let most = replicas.saturating_add(accessors::max_surge(deployment));
    let annotations = set.metadata.annotations.get_or_insert_default();
    annotations.insert(DESIRED.to_owned(), replicas.to_string());
    annotations.insert(MAX.to_owned(), most.to_string());
}

/// Truncates a long Deployment name, never the hash.
fn set_name(deployment: &str, hash: &str) -> String {
    let remaining = MAX_NAME_LENGTH.saturating_sub(hash.len() + 1);
    format!("{}-{hash}", deployment.get(..remaining).unwrap_or(deployment))
}

/// A replica set for the deployment's present template, still without replicas.
pub(super) fn new_set(deployment: &Deployment, highest_old: i64) -> Result<ReplicaSet, serde_json::Error> {
    let spec = deployment.spec.clone();
    let collision = deployment.status.as_ref().and_then(|s| s.collision_count);
    let hash = template_hash(&spec.template, collision)?;
    let mut template = spec.template;
    let meta = template.metadata.get_or_insert_default();
    meta.labels.get_or_insert_default().insert(HASH.to_owned(), hash.clone());
    let labels = meta.labels.clone();
    let mut selector = spec.selector;
    selector.match_labels.get_or_insert_default().insert(HASH.to_owned(), hash.clone());
    let mut set = ReplicaSet {
        metadata: ObjectMeta {
            name: Some(set_name(deployment.metadata.name.as_deref().unwrap_or_default(), &hash)),
            namespace: deployment.metadata.namespace.clone(),
            labels,
            owner_references: Some(vec![controller_reference(deployment)]),
            ..ObjectMeta::default()
        },
        spec: ReplicaSetSpec {
            replicas: Some(0),
            min_ready_seconds: spec.min_ready_seconds,
            selector,
            template: Some(template),
        },
        status: None,
    };
    annotate(deployment, &mut set, highest_old, false);
    Ok(set)
}
