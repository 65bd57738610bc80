//! Matches requests against the rules and selectors of admission policies and webhooks. No I/O.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use objects::selector::Selector;
use serde::Deserialize;

/// The requests that a policy, binding or webhook applies to.
#[derive(Debug)]
pub(super) struct MatchCriteria {
    pub(super) rules: Vec<Rule>,
    /// Exceptions from `rules`.
    pub(super) excluded: Vec<Rule>,
    /// Whether other API versions of the same resource match too.
    pub(super) equivalent: bool,
    pub(super) namespaces: Selector,
    pub(super) objects: Selector,
}

/// A policy's `matchConstraints` or a binding's `matchResources`.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct MatchResourcesSpec {
    resource_rules: Vec<Rule>,
    exclude_resource_rules: Vec<Rule>,
    match_policy: Option<String>,
    namespace_selector: Option<LabelSelector>,
    object_selector: Option<LabelSelector>,
}

impl From<MatchResourcesSpec> for MatchCriteria {
    fn from(matching: MatchResourcesSpec) -> MatchCriteria {
        let mut rules = matching.resource_rules;
        if rules.is_empty() {
            rules.push(Rule::everything());
        }
        MatchCriteria {
            rules,
            excluded: matching.exclude_resource_rules,
            equivalent: matching.match_policy.as_deref() != Some("Exact"),
            namespaces: selector(matching.namespace_selector.as_ref()),
            objects: selector(matching.object_selector.as_ref()),
        }
    }
}

/// Converts a stored selector. `None` selects everything.
pub(super) fn selector(selector: Option<&LabelSelector>) -> Selector {
    match selector {
        // Validated on write. If it cannot be parsed now, match everything to be safe.
        Some(_) => Selector::from_label_selector(selector).unwrap_or_else(|_| Selector::everything()),
        None => Selector::everything(),
    }
}

/// An entry of `rules`.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct Rule {
    operations: Vec<String>,
    api_groups: Vec<String>,
    api_versions: Vec<String>,
    resources: Vec<String>,
    /// Only policies have this. Empty matches all names.
    resource_names: Vec<String>,
    scope: Option<String>,
}

/// The request attributes that rules match on.
#[derive(Debug, Clone, Copy)]
pub(super) struct RuleAttributes<'a> {
    pub(super) operation: &'a str,
    pub(super) group: &'a str,
    pub(super) version: &'a str,
    pub(super) resource: &'a str,
    pub(super) subresource: &'a str,
    /// For a Namespace, its own name.
    pub(super) namespace: &'a str,
    pub(super) name: &'a str,
}

impl Rule {
    fn everything() -> Rule {
        let all = || vec!["*".to_owned()];
        Rule {
            operations: all(),
            api_groups: all(),
            api_versions: all(),
            resources: vec!["*/*".to_owned()],
            ..Rule::default()
        }
    }

    pub(super) fn matches(&self, attributes: &RuleAttributes<'_>) -> bool {
        let among = |list: &[String], value: &str| list.iter().any(|one| one == "*" || one == value);
        among(&self.operations, attributes.operation)
            && among(&self.api_groups, attributes.group)
            && among(&self.api_versions, attributes.version)
            && self.covers(attributes)
            && self.is_in_scope(attributes)
            && (self.resource_names.is_empty() || self.resource_names.iter().any(|name| name == attributes.name))
    }

    /// `pods` matches only the resource, `pods/status` that subresource, `pods/*` the resource and its subresources,
    /// `*` all resources, and `*/*` everything.
    fn covers(&self, attributes: &RuleAttributes<'_>) -> bool {
        self.resources.iter().any(|one| {
            let (resource, part) = one.split_once('/').unwrap_or((one, ""));
            (resource == "*" || resource == attributes.resource) && (part == "*" || part == attributes.subresource)
        })
    }

    fn is_in_scope(&self, attributes: &RuleAttributes<'_>) -> bool {
        let namespaced = attributes.resource != "namespaces" && !attributes.namespace.is_empty();
        match self.scope.as_deref() {
            Some("Namespaced") => namespaced,
            Some("Cluster") => !namespaced,
            _ => true,
        }
    }
}

const GROUP: &str = "admissionregistration.k8s.io";

/// Whether the resource configures admission. Webhooks never apply to these, or a failing webhook could not be removed.
pub(super) fn is_exempt(group: &str, resource: &str) -> bool {
    const WEBHOOKS: [&str; 2] = ["mutatingwebhookconfigurations", "validatingwebhookconfigurations"];
    is_policy(group, resource) || (group == GROUP && WEBHOOKS.contains(&resource))
}

/// Whether the resource is a policy or binding. Policies never apply to these.
pub(super) fn is_policy(group: &str, resource: &str) -> bool {
    const KINDS: [&str; 4] = [
        "mutatingadmissionpolicies",
        "mutatingadmissionpolicybindings",
        "validatingadmissionpolicies",
        "validatingadmissionpolicybindings",
    ];
    group == GROUP && KINDS.contains(&resource)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn matches(resources: &str, scope: &str, resource: &str, subresource: &str, namespace: &str) -> bool {
        let rule = json!({"operations": ["CREATE"], "apiGroups": [""], "apiVersions": ["v1"], "resources": [resources],
            "scope": scope});
        let rule: Rule = serde_json::from_value(rule).unwrap();
        rule.matches(&RuleAttributes {
            operation: "CREATE",
            group: "",
            version: "v1",
            resource,
            subresource,
            namespace,
            name: "",
        })
    }

    #[test]
    fn matches_resources_and_subresources() {
        for (rule, resource, part, expected) in [
            ("pods", "pods", "", true),
            ("pods", "pods", "status", false),
            ("pods", "nodes", "", false),
            ("pods/status", "pods", "status", true),
            ("pods/status", "pods", "", false),
            ("pods/*", "pods", "", true),
            ("pods/*", "pods", "exec", true),
            ("*", "pods", "", true),
            ("*", "pods", "status", false),
            ("*/scale", "deployments", "scale", true),
            ("*/*", "pods", "log", true),
        ] {
            assert_eq!(matches(rule, "*", resource, part, "d"), expected, "{rule}: {resource}/{part}");
        }
    }

    #[test]
    fn namespaces_are_cluster_scoped() {
        for (scope, resource, namespace, expected) in [
            ("Namespaced", "pods", "d", true),
            ("Cluster", "pods", "d", false),
            ("Namespaced", "nodes", "", false),
            ("Cluster", "nodes", "", true),
            ("Namespaced", "namespaces", "d", false),
            ("Cluster", "namespaces", "d", true),
            ("*", "namespaces", "d", true),
        ] {
            assert_eq!(matches("*", scope, resource, "", namespace), expected, "{scope}: {resource} in {namespace:?}");
        }
    }

    #[test]
    fn matches_operation_group_and_version() {
        let rule = json!({"operations": ["UPDATE", "DELETE"], "apiGroups": ["apps"], "apiVersions": ["*"], "resources": ["*"]});
        let rule: Rule = serde_json::from_value(rule).unwrap();
        let attributes = RuleAttributes {
            operation: "DELETE",
            group: "apps",
            version: "v1",
            resource: "x",
            subresource: "",
            namespace: "",
            name: "a",
        };
        assert!(rule.matches(&attributes));
        assert!(!rule.matches(&RuleAttributes { operation: "CREATE", ..attributes }));
        assert!(!rule.matches(&RuleAttributes { group: "", ..attributes }));
        let named = Rule { resource_names: vec!["b".into()], ..rule };
        assert!(!named.matches(&attributes) && named.matches(&RuleAttributes { name: "b", ..attributes }));
    }

    #[test]
    fn binding_without_rules_matches_everything() {
        let matching: MatchResourcesSpec = serde_json::from_value(json!({"matchPolicy": "Exact"})).unwrap();
        let interest = MatchCriteria::from(matching);
        let attributes = RuleAttributes {
            operation: "CONNECT",
            group: "",
            version: "v1",
            resource: "pods",
            subresource: "exec",
            namespace: "d",
            name: "a",
        };
        assert!(interest.rules[0].matches(&attributes) && !interest.equivalent && interest.objects.is_everything());
    }

    #[test]
    fn admission_configuration_is_exempt() {
        assert!(is_exempt("admissionregistration.k8s.io", "validatingwebhookconfigurations"));
        assert!(!is_exempt("example.com", "validatingwebhookconfigurations"));
        assert!(is_exempt(GROUP, "validatingadmissionpolicies") && is_policy(GROUP, "validatingadmissionpolicies"));
        assert!(!is_policy(GROUP, "validatingwebhookconfigurations"));
    }
}
