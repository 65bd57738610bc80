//! `kubectl auth can-i` and `whoami`.

use serde::Deserialize;
use serde_json::{Value, json};

use crate::commands::create::rbac::URL_VERBS;
use crate::error::{Error, Result, local_error};
use crate::printers::output::{OutputFormat, print_line, print_text};
use crate::printers::table::aligned;
use crate::resource::rbac_rules::{Rule, rows};
use crate::resource::session::Session;
use crate::transport::api::ApiRequest;

/// The resource verbs that upstream recognizes.
const VERBS: [&str; 16] = [
    "get",
    "list",
    "watch",
    "create",
    "update",
    "patch",
    "delete",
    "deletecollection",
    "use",
    "bind",
    "impersonate",
    "*",
    "approve",
    "sign",
    "escalate",
    "attest",
];

pub(crate) async fn can_i(session: &Session) -> Result<()> {
    let args = &session.args;
    if args.on("list") {
        return list(session).await;
    }
    if args.on("no-headers") {
        return Err(local_error("--no-headers cannot be set without --list specified"));
    }
    let [verb, rest @ ..] = args.words.as_slice() else {
        return Err(local_error("you must specify two arguments: verb resource or verb resource/resourceName."));
    };
    let spec = match rest {
        [url] if url.starts_with('/') && args.non_empty("subresource").is_some() => {
            return Err(local_error("--subresource can not be used with NonResourceURL"));
        }
        [url] if url.starts_with('/') => json!({"nonResourceAttributes": {"verb": verb, "path": url}}),
        [word, names @ ..] => {
            let (kind, name) = word.split_once('/').unwrap_or((word, names.first().map_or("", String::as_str)));
            let (group, version, plural, namespaced) = match session.resource(kind).await {
                Ok(found) => (found.group, found.version, found.plural, found.namespaced),
                // An RBAC rule may name a resource that does not exist.
                Err(_) if kind == "*" => ("*".into(), "*".into(), "*".into(), true),
                Err(_) => {
                    eprintln!("Warning: the server doesn't have a resource type '{kind}'\n");
                    (String::new(), String::new(), kind.to_owned(), true)
                }
            };
            if !namespaced && !args.on("all-namespaces") {
                let group = if group.is_empty() { String::new() } else { format!(" in group '{group}'") };
                eprintln!("Warning: resource '{plural}' is not namespace scoped{group}\n");
            }
            let namespace = session.scope().filter(|_| namespaced).unwrap_or_default();
            json!({"resourceAttributes": {
                "verb": verb, "group": group, "version": version, "resource": plural, "name": name, "namespace": namespace,
                "subresource": args.text("subresource").unwrap_or_default(),
            }})
        }
        [] => return Err(local_error("you must specify two arguments: verb resource or verb resource/resourceName.")),
    };
    let known: &[&str] = if spec["nonResourceAttributes"].is_null() { &VERBS } else { &URL_VERBS };
    if !known.contains(&verb.as_str()) {
        eprintln!("Warning: verb '{verb}' is not a known verb\n");
    }
    let review = json!({"apiVersion": "authorization.k8s.io/v1", "kind": "SelfSubjectAccessReview", "spec": spec});
    let response =
        session.api.json(ApiRequest::post("/apis/authorization.k8s.io/v1/selfsubjectaccessreviews", &review)).await?;
    let allowed = response["status"]["allowed"] == true;
    if !args.on("quiet") {
        let why = ["reason", "evaluationError"].map(|field| response["status"][field].as_str().unwrap_or_default());
        let why: String = why.iter().filter(|why| !why.is_empty()).map(|why| format!(" - {why}")).collect();
        print_line(if allowed { "yes".to_owned() } else { format!("no{why}") })?;
    }
    if allowed { Ok(()) } else { Err(Error::Exit(1)) }
}

async fn list(session: &Session) -> Result<()> {
    let args = &session.args;
    if !args.words.is_empty() {
        return Err(local_error("list option must be specified with no arguments"));
    }
    if args.on("quiet") || args.on("all-namespaces") || args.has("subresource") {
        return Err(local_error(
            "list option can't be specified with neither quiet, all-namespaces nor subresource options",
        ));
    }
    let spec = json!({"namespace": session.api.namespace});
    let review = json!({"apiVersion": "authorization.k8s.io/v1", "kind": "SelfSubjectRulesReview", "spec": spec});
    let response =
        session.api.json(ApiRequest::post("/apis/authorization.k8s.io/v1/selfsubjectrulesreviews", &review)).await?;
    let status = &response["status"];
    if status["incomplete"] == true {
        let why = status["evaluationError"].as_str().unwrap_or_default();
        eprintln!("Warning: the list may be incomplete: {why}");
    }
    print_text(&aligned(&table(status)?[usize::from(args.on("no-headers"))..]))
}

fn table(status: &Value) -> Result<Vec<Vec<String>>> {
    let mut rules = Vec::new();
    for list in ["resourceRules", "nonResourceRules"] {
        for rule in status[list].as_array().into_iter().flatten() {
            rules.push(Rule::deserialize(rule)?);
        }
    }
    let titles = ["Resources", "Non-Resource URLs", "Resource Names", "Verbs"].map(str::to_owned);
    Ok(std::iter::once(titles).chain(rows(&rules)).map(Vec::from).collect())
}

pub(crate) async fn whoami(session: &Session) -> Result<()> {
    let review = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "SelfSubjectReview"});
    let response =
        session.api.json(ApiRequest::post("/apis/authentication.k8s.io/v1/selfsubjectreviews", &review)).await?;
    let form = OutputFormat::from_args(&session.args)?;
    if !form.is_table() {
        return print_text(&form.write(&response)?);
    }
    print_text(&aligned(&attributes(&response["status"]["userInfo"])))
}

fn attributes(user: &Value) -> Vec<Vec<String>> {
    let listed = |list: &Value| {
        let texts: Vec<_> = list.as_array().into_iter().flatten().filter_map(Value::as_str).collect();
        format!("[{}]", texts.join(" "))
    };
    let mut rows = vec![vec!["ATTRIBUTE".to_owned(), "VALUE".to_owned()]];
    for (title, field) in [("Username", "username"), ("UID", "uid")] {
        rows.extend(
            user[field]
                .as_str()
                .filter(|value| !value.is_empty())
                .map(|value| vec![title.to_owned(), value.to_owned()]),
        );
    }
    if user["groups"].is_array() {
        rows.push(vec!["Groups".to_owned(), listed(&user["groups"])]);
    }
    let extra = user["extra"].as_object().into_iter().flatten();
    rows.extend(extra.map(|(name, values)| vec![format!("Extra: {name}"), listed(values)]));
    rows
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_rules_and_user_attributes() {
        let status = json!({"resourceRules": [{"apiGroups": ["", "apps"], "resources": ["x"], "verbs": ["get", "list"]}], "nonResourceRules": [{"nonResourceURLs": ["/api"], "verbs": ["get"]}]});
        let rows = table(&status).unwrap();
        assert_eq!(rows[1], ["x", "[]", "[]", "[get list]"]);
        assert_eq!((rows[2][0].as_str(), rows[3][1].as_str()), ("x.apps", "[/api]"));
        let rows = attributes(&json!({"username": "me", "groups": ["a", "b"], "extra": {"k": ["v"]}}));
        assert_eq!(
            rows[1..],
            [["Username", "me"], ["Groups", "[a b]"], ["Extra: k", "[v]"]].map(|row| row.map(str::to_owned).to_vec())
        );
    }
}
