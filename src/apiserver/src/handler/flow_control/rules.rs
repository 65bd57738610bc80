//! Matches a request against a flow schema's rules. No I/O; `plan` calls it for each request and schema.

use k8s_openapi::api::flowcontrol::v1::{
    NonResourcePolicyRule, PolicyRulesWithSubjects, ResourcePolicyRule, ServiceAccountSubject, Subject,
};

use crate::{
    access::authn::User,
    support::path::{ResourcePath, Target},
};

/// The request attributes that flow schemas match on.
#[derive(Clone, Copy)]
pub(crate) struct RequestDigest<'a> {
    pub(crate) user: &'a User,
    pub(crate) verb: &'a str,
    pub(crate) target: &'a Target<'a>,
    pub(crate) path: &'a str,
}

/// Whether any rule matches both the user and the request.
pub(super) fn any_matches(rules: &[PolicyRulesWithSubjects], request: &RequestDigest<'_>) -> bool {
    rules.iter().any(|rule| {
        rule.subjects.iter().any(|subject| is_subject(subject, request.user))
            && match request.target {
                Target::Resource(at) => {
                    rule.resource_rules.iter().flatten().any(|rule| on_resource(rule, request.verb, at))
                }
                Target::NonResource => {
                    rule.non_resource_rules.iter().flatten().any(|rule| on_path(rule, request.verb, request.path))
                }
            }
    })
}

fn is_subject(subject: &Subject, user: &User) -> bool {
    match subject.kind.as_str() {
        "User" => subject.user.as_ref().is_some_and(|one| one.name == "*" || one.name == user.name),
        "Group" => subject.group.as_ref().is_some_and(|one| one.name == "*" || user.in_group(&one.name)),
        "ServiceAccount" => subject.service_account.as_ref().is_some_and(|one| is_account(one, &user.name)),
        _ => false,
    }
}

fn is_account(account: &ServiceAccountSubject, user: &str) -> bool {
    let rest = user.strip_prefix("system:serviceaccount:").and_then(|rest| rest.strip_prefix(&account.namespace));
    rest.and_then(|rest| rest.strip_prefix(':')).is_some_and(|name| account.name == "*" || account.name == name)
}

/// Whether the list contains the value or `*`.
fn has(list: &[String], text: &str) -> bool {
    list.iter().any(|item| item == "*" || item == text)
}

fn on_resource(rule: &ResourcePolicyRule, verb: &str, at: &ResourcePath<'_>) -> bool {
    let in_scope = || match &*at.namespace {
        "" => rule.cluster_scope == Some(true),
        namespace => has(rule.namespaces.as_deref().unwrap_or_default(), namespace),
    };
    has(&rule.verbs, verb)
        && has(&rule.api_groups, at.group())
        && rule.resources.iter().any(|resource| resource == "*" || names(resource, at))
        && in_scope()
}

/// `pods` matches only the resource, and `pods/status` only that subresource.
fn names(resource: &str, at: &ResourcePath<'_>) -> bool {
    let (resource, subresource) = resource.split_once('/').unwrap_or((resource, ""));
    resource == at.resource && subresource == at.subresource
}

fn on_path(rule: &NonResourcePolicyRule, verb: &str, path: &str) -> bool {
    has(&rule.verbs, verb) && rule.non_resource_urls.iter().any(|url| url == "*" || url == path || is_below(url, path))
}

/// `/healthz` and `/healthz/*` match all paths below `/healthz/`.
fn is_below(url: &str, path: &str) -> bool {
    let prefix = url.trim_end_matches('*').trim_end_matches('/');
    path.strip_prefix(prefix).is_some_and(|rest| rest.starts_with('/'))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::support::path;

    fn matches(rule: Value, user: &User, verb: &str, path: &str) -> bool {
        let rule: PolicyRulesWithSubjects = serde_json::from_value(rule).unwrap();
        any_matches(&[rule], &RequestDigest { user, verb, target: &path::parse(path), path })
    }

    fn everything(subject: Value) -> Value {
        json!({"subjects": [subject], "nonResourceRules": [{"verbs": ["*"], "nonResourceURLs": ["*"]}]})
    }

    #[test]
    fn matches_user_group_and_service_account_subjects() {
        let user = User::new("system:serviceaccount:shop:web", ["crew"]);
        let is = |subject| matches(everything(subject), &user, "get", "/version");
        assert!(is(json!({"kind": "User", "user": {"name": "system:serviceaccount:shop:web"}})));
        assert!(is(json!({"kind": "Group", "group": {"name": "crew"}})));
        assert!(is(json!({"kind": "ServiceAccount", "serviceAccount": {"namespace": "shop", "name": "web"}})));
        assert!(is(json!({"kind": "ServiceAccount", "serviceAccount": {"namespace": "shop", "name": "*"}})));
        assert!(!is(json!({"kind": "User", "user": {"name": "web"}})));
        assert!(!is(json!({"kind": "Group", "group": {"name": "shop"}})));
        // The namespace must match exactly, not as a prefix and not together with the name.
        assert!(!is(json!({"kind": "ServiceAccount", "serviceAccount": {"namespace": "sho", "name": "*"}})));
        assert!(!is(json!({"kind": "ServiceAccount", "serviceAccount": {"namespace": "shop", "name": "we"}})));
    }

    #[test]
    fn matches_verbs_groups_resources_and_scope() {
        let user = User::new("u", ["g"]);
        let rule = |scope: Value| {
            let mut resource =
                json!({"verbs": ["list"], "apiGroups": [""], "resources": ["pods", "nodes", "pods/log"]});
            resource.as_object_mut().unwrap().extend(scope.as_object().unwrap().clone());
            json!({"subjects": [{"kind": "Group", "group": {"name": "g"}}], "resourceRules": [resource]})
        };
        let in_shop = |verb, path| matches(rule(json!({"namespaces": ["shop"]})), &user, verb, path);
        assert!(in_shop("list", "/api/v1/namespaces/shop/pods"));
        assert!(in_shop("list", "/api/v1/namespaces/shop/pods/p/log"));
        assert!(!in_shop("list", "/api/v1/namespaces/shop/pods/p/status"));
        assert!(!in_shop("list", "/api/v1/namespaces/other/pods"));
        assert!(!in_shop("list", "/api/v1/pods"));
        assert!(!in_shop("watch", "/api/v1/namespaces/shop/pods"));
        assert!(!in_shop("list", "/apis/metrics.k8s.io/v1/namespaces/shop/pods"));
        assert!(!in_shop("list", "/version"));
        let of_cluster = |path| matches(rule(json!({"clusterScope": true})), &user, "list", path);
        assert!(of_cluster("/api/v1/pods") && of_cluster("/api/v1/nodes"));
        assert!(!of_cluster("/api/v1/namespaces/shop/pods"));
    }

    #[test]
    fn path_matches_its_subpaths() {
        let user = User::anonymous();
        let on = |url: &str, path| {
            let rule = json!({"subjects": [{"kind": "Group", "group": {"name": "*"}}],
                "nonResourceRules": [{"verbs": ["get"], "nonResourceURLs": [url]}]});
            matches(rule, &user, "get", path)
        };
        assert!(on("/healthz", "/healthz") && on("/healthz", "/healthz/etcd") && on("/openapi/*", "/openapi/v3"));
        assert!(!on("/healthz", "/healthzz") && !on("/openapi/*", "/openapi") && !on("/healthz/", "/healthz"));
    }
}
