//! Generators for roles, role bindings and service account tokens.

use serde_json::{Value, json};

use super::pairs;
use crate::cli::flags::Args;
use crate::error::{Result, local_error};
use crate::resource::session::Session;
use crate::transport::api::ApiRequest;

const GROUP: &str = "rbac.authorization.k8s.io";
/// The resource verbs that upstream recognizes.
const VERBS: [&str; 14] = [
    "*",
    "get",
    "delete",
    "list",
    "create",
    "update",
    "patch",
    "watch",
    "proxy",
    "deletecollection",
    "use",
    "bind",
    "escalate",
    "impersonate",
];
/// The verbs for non-resource URLs.
pub(crate) const URL_VERBS: [&str; 8] = ["*", "get", "post", "put", "delete", "patch", "head", "options"];

/// Generates a role with one rule per API group.
pub(super) async fn role(session: &Session, kind: &str, name: &str) -> Result<Value> {
    let args = &session.args;
    if args.has("aggregation-rule") {
        return aggregated(name, args);
    }
    let verbs = args.listed("verb");
    if verbs.is_empty() {
        return Err(local_error("at least one verb must be specified"));
    }
    let urls = args.listed("non-resource-url");
    if urls.is_empty() || args.has("resource") {
        for verb in verbs.iter().filter(|verb| !VERBS.contains(verb)) {
            eprintln!("Warning: '{verb}' is not a standard resource verb");
        }
    }
    check_urls(&urls, &verbs)?;
    let mut groups: Vec<(String, Vec<String>)> = Vec::new();
    for word in args.listed("resource") {
        let (word, part) =
            word.split_once('/').map_or((word, String::new()), |(word, part)| (word, format!("/{part}")));
        let (group, plural) = if word == "*" {
            ("*".to_owned(), word.to_owned())
        } else {
            let found = session.resource(word).await.map_err(|error| match word.split_once('.') {
                Some((name, group)) => {
                    local_error(format!("the server doesn't have a resource type \"{name}\" in group \"{group}\""))
                }
                None => error,
            })?;
            (found.group, found.plural)
        };
        let resource = format!("{plural}{part}");
        match groups.iter_mut().find(|(known, _)| *known == group) {
            Some((_, resources)) => resources.push(resource),
            None => groups.push((group, vec![resource])),
        }
    }
    let names = args.listed("resource-name");
    let rule = |(group, resources): (String, Vec<String>)| {
        let mut rule = json!({"apiGroups": [group], "resources": resources, "verbs": verbs});
        if !names.is_empty() {
            rule["resourceNames"] = json!(names);
        }
        rule
    };
    let mut rules: Vec<Value> = groups.into_iter().map(rule).collect();
    if !urls.is_empty() {
        rules.push(json!({"nonResourceURLs": urls, "verbs": verbs}));
    }
    if rules.is_empty() {
        return Err(local_error("at least one resource must be specified"));
    }
    let kind = if kind == "role" { "Role" } else { "ClusterRole" };
    Ok(json!({"apiVersion": format!("{GROUP}/v1"), "kind": kind, "metadata": {"name": name}, "rules": rules}))
}

/// Rejects non-resource rules that could never match.
fn check_urls(urls: &[&str], verbs: &[&str]) -> Result<()> {
    if let Some(verb) = verbs.iter().find(|verb| !urls.is_empty() && !URL_VERBS.contains(verb)) {
        return Err(local_error(format!("invalid verb: '{verb}' for nonResourceURL")));
    }
    for url in urls.iter().filter(|url| **url != "*") {
        if !url.starts_with('/') {
            return Err(local_error("nonResourceURL should start with /"));
        }
        if url.trim_end_matches('*').contains('*') || url.ends_with("**") {
            return Err(local_error("nonResourceURL only supports wildcard matches when '*' is at the end"));
        }
    }
    Ok(())
}

/// Generates a ClusterRole that aggregates the roles with these labels.
fn aggregated(name: &str, args: &Args) -> Result<Value> {
    if ["verb", "resource", "resource-name", "non-resource-url"].iter().any(|flag| args.has(flag)) {
        return Err(local_error(
            "--aggregation-rule cannot be used with --verb, --resource, --resource-name or --non-resource-url",
        ));
    }
    let selector = json!({"matchLabels": pairs(&args.listed("aggregation-rule"))?});
    Ok(json!({
        "apiVersion": format!("{GROUP}/v1"), "kind": "ClusterRole", "metadata": {"name": name}, "rules": [],
        "aggregationRule": {"clusterRoleSelectors": [selector]},
    }))
}

pub(super) fn binding(kind: &str, name: &str, args: &Args) -> Result<Value> {
    let (role_kind, role) = match (args.text("clusterrole"), args.text("role")) {
        (Some(role), None) => ("ClusterRole", role),
        (None, Some(role)) => ("Role", role),
        _ => return Err(local_error("exactly one of clusterrole or role must be specified")),
    };
    let subjects = subjects(args)?;
    let kind = if kind == "rolebinding" { "RoleBinding" } else { "ClusterRoleBinding" };
    let role = json!({"apiGroup": GROUP, "kind": role_kind, "name": role});
    Ok(
        json!({"apiVersion": format!("{GROUP}/v1"), "kind": kind, "metadata": {"name": name}, "roleRef": role, "subjects": subjects}),
    )
}

/// The subjects that the flags name.
pub(crate) fn subjects(args: &Args) -> Result<Vec<Value>> {
    let mut subjects = Vec::new();
    for (kind, flag) in [("User", "subject"), ("Group", "group")] {
        subjects
            .extend(args.listed(flag).into_iter().map(|name| json!({"kind": kind, "apiGroup": GROUP, "name": name})));
    }
    for account in args.listed("serviceaccount") {
        let (namespace, name) =
            account.split_once(':').ok_or_else(|| local_error("serviceaccount must be <namespace>:<name>"))?;
        subjects.push(json!({"kind": "ServiceAccount", "namespace": namespace, "name": name}));
    }
    Ok(subjects)
}

/// Sends a TokenRequest and returns the response.
pub(super) async fn token(session: &Session, account: &str) -> Result<Value> {
    let mut spec = json!({"audiences": session.args.listed("audience")});
    if let Some(span) = session.args.duration("duration")? {
        spec["expirationSeconds"] = span.as_secs().into();
    }
    if let Some(bound) = bound(&session.args)? {
        spec["boundObjectRef"] = bound;
    }
    let request = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest", "spec": spec});
    let target = session.target(session.built_in_resource("serviceaccounts")?, account);
    session.api.json(ApiRequest::post(format!("{}/token", target.path()), &request)).await
}

/// The object that the token is bound to.
fn bound(args: &Args) -> Result<Option<Value>> {
    let [kind, name, uid] = ["kind", "name", "uid"].map(|part| args.text(&format!("bound-object-{part}")));
    let Some(kind) = kind else {
        return match name.or(uid) {
            None => Ok(None),
            Some(_) => {
                Err(local_error("--bound-object-kind is required if --bound-object-name or --bound-object-uid is set"))
            }
        };
    };
    if !["Pod", "Secret", "Node"].contains(&kind) {
        return Err(local_error(format!("supported --bound-object-kind values are Node, Pod, Secret, not {kind}")));
    }
    let name = name.ok_or_else(|| local_error("--bound-object-name is required if --bound-object-kind is provided"))?;
    let mut bound = json!({"apiVersion": "v1", "kind": kind, "name": name});
    if let Some(uid) = uid {
        bound["uid"] = uid.into();
    }
    Ok(Some(bound))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::{flags, verbs};

    #[test]
    fn binds_token_to_an_object() {
        let bound = |words: &[&str]| {
            let words: Vec<_> = words.iter().map(|word| (*word).to_owned()).collect();
            bound(&flags::parse(&verbs::flags_of("create token"), &words).unwrap())
        };
        assert_eq!(bound(&["a"]).unwrap(), None);
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "name": "p"});
        assert_eq!(bound(&["a", "--bound-object-kind=Pod", "--bound-object-name=p"]).unwrap(), Some(pod));
        assert!(bound(&["a", "--bound-object-kind=Pod"]).is_err() && bound(&["a", "--bound-object-uid=u"]).is_err());
    }

    #[test]
    fn validates_non_resource_rules() {
        assert!(check_urls(&[], &["watch"]).is_ok() && check_urls(&["*", "/a/*"], &["get"]).is_ok());
        for (url, verb) in [("/a", "watch"), ("a", "get"), ("/a/*/b", "get"), ("/a**", "get")] {
            assert!(check_urls(&[url], &[verb]).is_err(), "{url} {verb}");
        }
    }

    #[test]
    fn creates_aggregated_cluster_role() {
        let made = |words: &[&str]| {
            let words: Vec<_> = words.iter().map(|word| (*word).to_owned()).collect();
            aggregated("r", &flags::parse(&verbs::flags_of("create clusterrole"), &words).unwrap())
        };
        let role = made(&["r", "--aggregation-rule=x.io/to-r=true"]).unwrap();
        assert_eq!(role["aggregationRule"]["clusterRoleSelectors"][0]["matchLabels"], json!({"x.io/to-r": "true"}));
        assert!(made(&["r", "--aggregation-rule=a=b", "--verb=get"]).is_err());
    }

    #[test]
    fn bindings_list_users_and_service_accounts() {
        let words = ["r", "--clusterrole=admin", "--serviceaccount=a:b", "--user=x"].map(str::to_owned);
        let args = flags::parse(&verbs::flags_of("create rolebinding"), &words).unwrap();
        let made = binding("rolebinding", "r", &args).unwrap();
        assert_eq!(made["subjects"][0], json!({"kind": "User", "apiGroup": GROUP, "name": "x"}));
        assert_eq!(made["subjects"][1], json!({"kind": "ServiceAccount", "namespace": "a", "name": "b"}));
        assert!(args.text("user").is_none(), "nobody of the kubeconfig is meant");
    }
}
