//! Resolves resource names in all their forms: `pods`, `po`, `Pod`, `deployments.apps`, `deploy.v1.apps`.

use std::collections::BTreeSet;

use objects::kinds::{Catalog, Kind};
use serde_json::Value;

use crate::transport::api::segment;

/// A resource type, as discovery describes it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Resource {
    pub(crate) group: String,
    pub(crate) version: String,
    pub(crate) kind: String,
    pub(crate) plural: String,
    pub(crate) singular: String,
    pub(crate) short: Vec<String>,
    pub(crate) categories: Vec<String>,
    pub(crate) verbs: Vec<String>,
    pub(crate) namespaced: bool,
}

impl From<&Kind> for Resource {
    fn from(kind: &Kind) -> Self {
        let texts = |texts: &[objects::kinds::Text]| texts.iter().map(ToString::to_string).collect();
        Self {
            group: kind.group.to_string(),
            version: kind.version.to_string(),
            kind: kind.kind.to_string(),
            plural: kind.plural.to_string(),
            singular: kind.singular.to_string(),
            short: texts(&kind.short_names),
            categories: texts(&kind.categories),
            verbs: kind.verbs.iter().map(|verb| verb.as_str().to_owned()).collect(),
            namespaced: kind.is_namespaced(),
        }
    }
}

impl Resource {
    pub(crate) fn api_version(&self) -> String {
        objects::kinds::api_version(&self.group, &self.version)
    }

    /// `pods`, `deployments.apps`.
    pub(crate) fn full_name(&self) -> String {
        if self.group.is_empty() { self.plural.clone() } else { format!("{}.{}", self.plural, self.group) }
    }

    /// The lower-case kind and group that prefix object names in output: `pod`, `deployment.apps`.
    pub(crate) fn qualified_kind(&self) -> String {
        let kind = self.kind.to_lowercase();
        if self.group.is_empty() { kind } else { format!("{kind}.{}", self.group) }
    }

    /// The collection path. `None` means all namespaces.
    pub(crate) fn path(&self, namespace: Option<&str>) -> String {
        let root = if self.group.is_empty() { "/api" } else { "/apis" };
        match namespace.filter(|_| self.namespaced) {
            Some(namespace) => {
                format!("{root}/{}/namespaces/{}/{}", self.api_version(), segment(namespace), self.plural)
            }
            None => format!("{root}/{}/{}", self.api_version(), self.plural),
        }
    }

    /// With `loosely`, a prefix of the group name is enough.
    fn matches_name(&self, name: &str, loosely: bool) -> bool {
        let (base, group) = name.split_once('.').unwrap_or((name, ""));
        let named = base == self.plural
            || base == self.singular
            || base == self.kind.to_lowercase()
            || self.short.iter().any(|short| short == base);
        let of_group = || match group.split_once('.') {
            _ if group == self.group || group == self.version => true,
            Some((version, rest)) if version == self.version => rest.is_empty() || rest == self.group,
            _ if loosely => self.group.starts_with(group),
            _ => self.group.starts_with(&format!("{group}.")),
        };
        named && (group.is_empty() || of_group())
    }
}

/// The built-in resources, with the preferred group and version of each first.
pub(crate) fn built_in() -> Vec<Resource> {
    Catalog::new(std::iter::empty::<&Kind>()).rows().iter().map(|kind| Resource::from(*kind)).collect()
}

/// The first resource that matches a name.
pub(crate) fn find<'r>(resources: &'r [Resource], name: &str) -> Option<&'r Resource> {
    let name = name.to_lowercase();
    let called = |loosely: bool| resources.iter().find(|resource| resource.matches_name(&name, loosely));
    called(false).or_else(|| called(true))
}

/// Other resources with the same short name, such as `examples.test.com`.
pub(crate) fn short_name_conflicts(resources: &[Resource], chosen: &Resource, name: &str) -> BTreeSet<String> {
    let name = name.to_lowercase();
    if !chosen.short.contains(&name) {
        return BTreeSet::new();
    }
    let others = resources.iter().filter(|resource| resource.short.contains(&name)).map(Resource::full_name);
    others.filter(|other| *other != chosen.full_name()).collect()
}

/// Parses an aggregated discovery document. The preferred version of each group comes first.
pub(crate) fn discovered(list: &Value) -> Vec<Resource> {
    let mut found = Vec::new();
    for group in list["items"].as_array().into_iter().flatten() {
        for version in group["versions"].as_array().into_iter().flatten() {
            let of_version = version["resources"].as_array().into_iter().flatten();
            found.extend(of_version.map(|row| resource(&group["metadata"]["name"], &version["version"], row)));
        }
    }

    // An entry without a kind only holds subresources, such as the `pods/NAME` metrics of a custom metrics adapter.
    found.retain(|resource| !resource.kind.is_empty());
    found
}

fn resource(group: &Value, version: &Value, row: &Value) -> Resource {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let texts = |list: &Value| list.as_array().into_iter().flatten().map(text).collect();
    Resource {
        group: text(group),
        version: text(version),
        kind: text(&row["responseKind"]["kind"]),
        plural: text(&row["resource"]),
        singular: text(&row["singularResource"]),
        short: texts(&row["shortNames"]),
        categories: texts(&row["categories"]),
        verbs: texts(&row["verbs"]),
        namespaced: row["scope"] == "Namespaced",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_kind_is_found_by_each_of_its_names() {
        let all = built_in();
        for name in ["pod", "pods", "po", "Pod", "PODS", "pods.v1"] {
            assert_eq!(find(&all, name).map(Resource::qualified_kind).as_deref(), Some("pod"), "{name}");
        }
        for name in ["deploy", "deployment", "Deployments", "deploy.apps", "deployments.v1.apps"] {
            assert_eq!(find(&all, name).map(Resource::full_name).as_deref(), Some("deployments.apps"), "{name}");
        }
        assert_eq!(
            find(&all, "ing.networking").map(Resource::qualified_kind).as_deref(),
            Some("ingress.networking.k8s.io")
        );
        assert_eq!(find(&all, "events").map(Resource::api_version).as_deref(), Some("v1"));
        assert_eq!(find(&all, "hpa").map(Resource::api_version).as_deref(), Some("autoscaling/v2"));
        assert_eq!(find(&all, "hpa.autoscal").map(Resource::api_version).as_deref(), Some("autoscaling/v2"));
        assert!(find(&all, "nope").is_none() && find(&all, "pods.apps").is_none());
    }

    #[test]
    fn paths_include_the_namespace_if_namespaced() {
        let all = built_in();
        let path = |name: &str, namespace| find(&all, name).unwrap().path(namespace);
        assert_eq!(path("pods", Some("a")), "/api/v1/namespaces/a/pods");
        assert_eq!(path("deploy", None), "/apis/apps/v1/deployments");
        assert_eq!(path("nodes", Some("a")), "/api/v1/nodes");
    }

    #[test]
    fn detects_ambiguous_short_names() {
        let of = |group: &str, version: &str| {
            let short = vec!["ex".to_owned()];
            Resource { group: group.into(), version: version.into(), plural: "xs".into(), short, ..Resource::default() }
        };
        let all = [of("a.io", "v1"), of("a.io", "v2"), of("b.io", "v1")];
        assert_eq!(short_name_conflicts(&all, &all[0], "EX"), BTreeSet::from(["xs.b.io".to_owned()]));
        assert!(short_name_conflicts(&all, &all[0], "xs").is_empty());
    }

    #[test]
    fn custom_kinds_come_from_discovery() {
        let row = json!({"resource": "crontabs", "responseKind": {"kind": "CronTab"}, "scope": "Namespaced",
            "singularResource": "crontab", "shortNames": ["ct"], "verbs": ["get"]});
        let list =
            json!({"items": [{"metadata": {"name": "x.io"}, "versions": [{"version": "v1", "resources": [row]}]}]});
        let found = discovered(&list);
        assert_eq!(
            find(&found, "ct").map(|found| found.path(Some("a"))).as_deref(),
            Some("/apis/x.io/v1/namespaces/a/crontabs")
        );
    }

    #[test]
    fn an_entry_that_only_holds_subresources_is_not_a_resource() {
        let row = json!({"resource": "pods", "responseKind": {"group": "", "version": "", "kind": ""},
            "subresources": [{"subresource": "requests", "responseKind": {"kind": "MetricValueList"}}]});
        let versions = json!([{"version": "v1beta1", "resources": [row]}]);
        let list = json!({"items": [{"metadata": {"name": "custom.metrics.k8s.io"}, "versions": versions}]});

        assert!(discovered(&list).is_empty());
    }
}
