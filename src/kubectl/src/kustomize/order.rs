//! The output order: dependencies first and webhook configurations last.

use super::kustomization::{LegacySortOptions, SortOptions};
use super::resource::{Resource, ResourceId};
use crate::error::{Result, local_error};

const FIRST: &[&str] = &[
    "Namespace",
    "ResourceQuota",
    "StorageClass",
    "CustomResourceDefinition",
    "ServiceAccount",
    "PodSecurityPolicy",
    "Role",
    "ClusterRole",
    "RoleBinding",
    "ClusterRoleBinding",
    "ConfigMap",
    "Secret",
    "Endpoints",
    "Service",
    "LimitRange",
    "PriorityClass",
    "PersistentVolume",
    "PersistentVolumeClaim",
    "Deployment",
    "StatefulSet",
    "CronJob",
    "PodDisruptionBudget",
];
const LAST: &[&str] = &["MutatingWebhookConfiguration", "ValidatingWebhookConfiguration"];

/// Sorts by `sortOptions`. Without them, uses the legacy order unless `keep_order` is set.
pub(super) fn sort(resources: &mut [Resource], options: Option<&SortOptions>, keep_order: bool) -> Result<()> {
    let own = match options {
        None if keep_order => return Ok(()),
        None => None,
        Some(SortOptions { order, legacy_sort_options }) => match (order.as_str(), legacy_sort_options) {
            ("fifo", None) => return Ok(()),
            ("fifo", Some(_)) => {
                return Err(local_error(
                    "the field 'sortOptions.legacySortOptions' is set but the selected sort order is 'fifo', not 'legacy'",
                ));
            }
            ("legacy", ranks) => ranks.as_ref(),
            _ => return Err(local_error("the field 'sortOptions.order' must be one of [fifo, legacy]")),
        },
    };
    resources.sort_by_cached_key(|resource| {
        let id = resource.id();
        (rank(&id.kind, own), key(&id, resource.namespace()))
    });
    Ok(())
}

fn rank(kind: &str, own: Option<&LegacySortOptions>) -> isize {
    let place = |place: Option<usize>| place.and_then(|place| isize::try_from(place).ok());
    let (first, last, length) = match own {
        Some(LegacySortOptions { order_first, order_last }) => (
            order_first.iter().rposition(|known| known == kind),
            order_last.iter().rposition(|known| known == kind),
            order_first.len(),
        ),
        None => {
            (FIRST.iter().position(|known| *known == kind), LAST.iter().position(|known| *known == kind), FIRST.len())
        }
    };
    match (place(last), place(first)) {
        (Some(last), _) => last + 1,
        (None, Some(first)) => first - isize::try_from(length).unwrap_or(isize::MAX),
        (None, None) => 0,
    }
}

/// The sort key: group, version and kind, then namespace and name. Empty values sort last.
fn key(id: &ResourceId, namespace: &str) -> (String, String) {
    let or = |text: &str, otherwise: &str| if text.is_empty() { otherwise.to_owned() } else { text.to_owned() };
    let group = if id.kind == "Namespace" { id.group.clone() } else { or(&id.group, "~G") };
    (format!("{group}_{}_{}", or(&id.version, "~V"), id.kind), format!("{}|{}", or(namespace, "~X"), id.name))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn sorted(options: Option<&SortOptions>) -> String {
        let object = |api_version: &str, kind: &str, name: &str| {
            Resource::new(json!({"apiVersion": api_version, "kind": kind, "metadata": {"name": name}}))
        };
        let mut resources = [
            object("admissionregistration.k8s.io/v1", "ValidatingWebhookConfiguration", "w"),
            object("v1", "Pod", "p"),
            object("x.io/v1", "Foo", "f"),
            object("apps/v1", "Deployment", "b"),
            object("apps/v1", "Deployment", "a"),
            object("v1", "Namespace", "n"),
        ];
        sort(&mut resources, options, false).unwrap();
        resources.iter().map(Resource::name).collect()
    }

    #[test]
    fn sorts_dependencies_first() {
        assert_eq!(sorted(None), "nabfpw");
        let fifo = SortOptions { order: "fifo".into(), legacy_sort_options: None };
        assert_eq!(sorted(Some(&fifo)), "wpfban");
        let ranks = LegacySortOptions { order_first: vec!["Pod".into()], order_last: vec!["Namespace".into()] };
        let own = SortOptions { order: "legacy".into(), legacy_sort_options: Some(ranks) };
        assert_eq!(sorted(Some(&own)), "pwabfn");
    }
}
