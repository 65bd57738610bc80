//! ControllerRevision history for DaemonSets and StatefulSets. No I/O, except for [`store`].

mod stored;

use std::sync::Arc;

use k8s_openapi::api::apps::v1::ControllerRevision;
use k8s_openapi::api::core::v1::PodTemplateSpec;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::apimachinery::pkg::runtime::RawExtension;
use kube::Resource;
use serde_json::{Value, json};

pub(crate) use self::stored::store;
use crate::controller_ref::{controller_of, controller_reference};
use crate::template_hash::{are_equivalent, template_hash};

/// The label that identifies the template of a pod or ControllerRevision.
pub(crate) const HASH: &str = "controller-revision-hash";

/// The current revision and the write that it needs.
#[derive(Debug)]
pub(crate) struct History {
    /// The current template's revision: an existing one (renumbered after a rollback) or a new one.
    pub(crate) current: ControllerRevision,
    pub(crate) change: Change,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Change {
    None,
    Create,
    /// The revision exists under a lower number.
    Renumber,
}

pub(crate) fn name(revision: &ControllerRevision) -> &str {
    revision.metadata.name.as_deref().unwrap_or_default()
}

pub(crate) fn hash(revision: &ControllerRevision) -> &str {
    let label = revision.metadata.labels.as_ref().and_then(|labels| labels.get(HASH));
    label.map_or_else(|| name(revision), String::as_str)
}

/// Whether the stored revision has the same template and is an orphan or controlled by `owner`. An orphan is about to
/// be adopted; a new name would replace all its pods.
fn is_same(stored: &ControllerRevision, wanted: &ControllerRevision, owner: &str) -> bool {
    let controller = controller_of(&stored.metadata);
    stored.data.0 == wanted.data.0 && controller.is_none_or(|controller| controller.uid == owner)
}

/// The revision number.
fn number(revision: &ControllerRevision) -> i64 {
    revision.revision.unwrap_or(0)
}

/// The patch that brings an object back to this template, as upstream stores it.
fn data(template: &PodTemplateSpec) -> Result<Value, serde_json::Error> {
    let mut template = serde_json::to_value(template)?;
    template["$patch"] = "replace".into();
    Ok(json!({"spec": {"template": template}}))
}

/// Finds or makes the revision of `template` among `existing`, all of them owned by `owner`.
pub(crate) fn current<O: Resource<DynamicType = ()>>(
    owner: &O,
    template: &PodTemplateSpec,
    collision: Option<i32>,
    existing: &[Arc<ControllerRevision>],
) -> Result<History, serde_json::Error> {
    let data = data(template)?;
    let highest = existing.iter().map(|r| number(r)).max().unwrap_or(0);
    let same = existing.iter().filter(|r| r.data.0 == data).max_by_key(|r| number(r));
    let is_equivalent =
        |r: &&Arc<ControllerRevision>| are_equivalent(&r.data.0["spec"]["template"], &data["spec"]["template"]);
    if let Some(same) = same.or_else(|| existing.iter().filter(is_equivalent).max_by_key(|r| number(r))) {
        let mut current = (**same).clone();
        let change = if number(&current) < highest { Change::Renumber } else { Change::None };
        if change == Change::Renumber {
            current.revision = Some(highest.saturating_add(1));
        }
        return Ok(History { current, change });
    }
    let hash = template_hash(template, collision)?;
    let mut labels = template.metadata.as_ref().and_then(|m| m.labels.clone()).unwrap_or_default();
    labels.insert(HASH.to_owned(), hash.clone());
    let meta = owner.meta();
    let current = ControllerRevision {
        metadata: ObjectMeta {
            name: Some(format!("{}-{hash}", meta.name.as_deref().unwrap_or_default())),
            namespace: meta.namespace.clone(),
            labels: Some(labels),
            annotations: meta.annotations.clone(),
            owner_references: Some(vec![controller_reference(owner)]),
            ..ObjectMeta::default()
        },
        data: RawExtension(data),
        revision: Some(highest.saturating_add(1)),
    };
    Ok(History { current, change: Change::Create })
}

/// The oldest unused revisions beyond `limit`.
pub(crate) fn surplus(
    existing: &[Arc<ControllerRevision>],
    used: impl Fn(&ControllerRevision) -> bool,
    limit: Option<i32>,
) -> Vec<Arc<ControllerRevision>> {
    // Below zero, all are kept.
    let limit = usize::try_from(limit.unwrap_or(10)).unwrap_or(usize::MAX);
    let mut idle: Vec<_> = existing.iter().filter(|revision| !used(revision)).cloned().collect();
    idle.sort_by_key(|revision| number(revision));
    idle.truncate(idle.len().saturating_sub(limit));
    idle
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::apps::v1::DaemonSet;

    use super::*;

    fn template(label: &str) -> PodTemplateSpec {
        let labels = Some([("v".to_owned(), label.to_owned())].into());
        PodTemplateSpec { metadata: Some(ObjectMeta { labels, ..ObjectMeta::default() }), spec: None }
    }

    #[test]
    fn an_empty_field_makes_no_new_revision() {
        let owner = DaemonSet::default();
        let stored = [Arc::new(current(&owner, &template("1"), None, &[]).unwrap().current)];
        let mut shaped = template("1");
        shaped.metadata.as_mut().unwrap().annotations = Some([].into());
        assert_eq!(current(&owner, &shaped, None, &stored).unwrap().change, Change::None);
    }

    #[test]
    fn rollback_renumbers_existing_revision() {
        let owner = DaemonSet::default();
        let first = current(&owner, &template("1"), None, &[]).unwrap();
        assert_eq!((first.current.revision, first.change), (Some(1), Change::Create));
        let mut stored = vec![Arc::new(first.current)];
        let second = current(&owner, &template("2"), None, &stored).unwrap();
        assert_eq!((second.current.revision, second.change), (Some(2), Change::Create));
        stored.push(Arc::new(second.current));
        let back = current(&owner, &template("1"), None, &stored).unwrap();
        assert_eq!((back.current.revision, back.change), (Some(3), Change::Renumber));
        assert_eq!(name(&back.current), name(&stored[0]));
        assert_eq!(surplus(&stored, |_| false, Some(1)), [stored[0].clone()]);
        assert!(surplus(&stored, |_| true, Some(0)).is_empty());
        assert!(is_same(&stored[0], &stored[0], "") && !is_same(&stored[0], &stored[1], ""));
        assert!(!is_same(&stored[0], &stored[0], "another"));
        let mut left = (*stored[0]).clone();
        left.metadata.owner_references = None;
        assert!(is_same(&left, &stored[0], "another") && !is_same(&left, &stored[1], "another"));
    }
}
