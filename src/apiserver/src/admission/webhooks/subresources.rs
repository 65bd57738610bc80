//! Admission for requests that store no object: bodies posted to a subresource (Binding, Eviction, TokenRequest) and
//! connections (`exec`, `attach`, `portforward`, `proxy`).

use objects::status::Status;
use percent_encoding::percent_decode_str;
use serde_json::{Value, json};

use crate::{
    access::{audit::request_context::AuditTrail, authn::User},
    admission::{
        Api, namespace_lifecycle, policies,
        request::{AdmissionRequest, CONNECT, CREATE, ObjectForm},
    },
    state::request_scope::RequestScope,
    support::{path::proxy_path, query::Query},
};

/// The requesting user, with the request's audit trail and warnings.
pub(crate) struct Requester<'c> {
    pub(crate) api: &'c Api,
    pub(crate) user: &'c User,
    pub(crate) trail: &'c AuditTrail,
    pub(crate) warnings: &'c mut Vec<String>,
}

/// Runs policies and webhooks on a posted body.
pub(crate) async fn admit_body(
    requester: Requester<'_>,
    scope: &RequestScope<'_>,
    dry_run: bool,
    body: &mut Value,
) -> Result<(), Status> {
    check_kind(scope, body)?;
    scope.set_namespace(crate::support::encoded::metadata_mut(body));
    let mut options = json!({"kind": "CreateOptions", "apiVersion": "meta.k8s.io/v1"});
    if dry_run {
        options["dryRun"] = json!(["All"]);
    }
    admit(requester, scope, (CREATE, dry_run, options), body).await
}

/// Rejects a body whose kind or version does not match the subresource. Both may be omitted.
fn check_kind(scope: &RequestScope<'_>, body: &Value) -> Result<(), Status> {
    let kind = &scope.resource.kind;
    let own = (&*kind.group, &*kind.version, &*kind.kind);
    let part = kind.subresource(scope.subresource);
    let (group, version, expected) = part.map_or(own, |part| (&*part.group, &*part.version, &*part.kind));
    let version = if group.is_empty() { version.to_owned() } else { format!("{group}/{version}") };
    let declared = |name: &str, own| body[name].as_str().filter(|declared| !declared.is_empty()).unwrap_or(own);
    let (declared_version, declared_kind) = (declared("apiVersion", &version), declared("kind", expected));
    // The v1beta1 Eviction has the same fields, and clients still send it.
    let is_older = expected == "Eviction" && declared_version == "policy/v1beta1";
    if declared_kind == expected && (declared_version == version || is_older) {
        return Ok(());
    }
    let why = format!("no kind {declared_kind:?} is registered for version {declared_version:?} here");
    Err(Status::bad_request(format!("{expected} in version {version:?} cannot be handled as a {expected}: {why}")))
}

/// Admits a CONNECT request with the options from [`connect_options`]. Nothing can be mutated.
pub(crate) async fn admit_connect(
    requester: Requester<'_>,
    scope: &RequestScope<'_>,
    mut connection: Value,
) -> Result<(), Status> {
    admit(requester, scope, (CONNECT, false, Value::Null), &mut connection).await
}

async fn admit(
    Requester { api, user, trail, warnings }: Requester<'_>,
    scope: &RequestScope<'_>,
    (operation, dry_run, options): (&'static str, bool, Value),
    body: &mut Value,
) -> Result<(), Status> {
    let request = AdmissionRequest {
        api,
        user,
        scope,
        operation,
        form: ObjectForm::Own,
        dry_run,
        options,
        old: None,
        trail: Some(trail),
    };
    if request.is_loopback() {
        return Ok(());
    }
    // As for creates, a policy that was just created, possibly through another server, must apply.
    api.watch_cache.barrier().await?;
    api.watch_cache.sync_with_store().await;
    // An eviction creates nothing. Upstream rejects it in a terminating namespace anyway, which makes nodes hard to
    // drain.
    if operation == CREATE && scope.subresource != "eviction" {
        namespace_lifecycle::check_accepts_new_content(api, scope, scope.name).await?;
    }
    if api.webhooks.are_none(api)? && policies::are_none(api)? {
        return Ok(());
    }
    let kind = request.kind_of(&scope.resource);
    let version = if kind.group.is_empty() { kind.version } else { format!("{}/{}", kind.group, kind.version) };
    body["apiVersion"] = version.into();
    body["kind"] = kind.kind.into();
    let mut object = std::borrow::Cow::Borrowed(&*body);
    Box::pin(request.admit(Some(&mut object), warnings)).await?;
    if let std::borrow::Cow::Owned(changed) = object {
        *body = changed;
    }
    Ok(())
}

/// The connect options as an object, such as `PodExecOptions`. The subresource determines the kind.
pub(crate) fn connect_options(query: &Query, subresource: &str, path: &str) -> Value {
    let mut options = json!({});
    match subresource {
        "exec" | "attach" => {
            for name in ["stdin", "stdout", "stderr", "tty"] {
                if query.flag(name) {
                    options[name] = true.into();
                }
            }
            if let Some(container) = query.text("container") {
                options["container"] = container.into();
            }
            let command: Vec<&str> = query.all("command").collect();
            if !command.is_empty() {
                options["command"] = json!(command);
            }
        }
        "portforward" => {
            let ports: Vec<i64> = query.all("ports").filter_map(|port| port.parse().ok()).collect();
            options["ports"] = json!(ports);
        }
        _ => {
            let (_, rest) = proxy_path(path);
            options["path"] = percent_decode_str(rest).decode_utf8_lossy().into();
        }
    }
    options
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connect_options_match_upstream() {
        let query = Query::parse(Some("stdin=true&stdout=false&container=c&command=ls&command=-l"));
        let expected = json!({"stdin": true, "container": "c", "command": ["ls", "-l"]});
        assert_eq!(connect_options(&query, "exec", ""), expected);
        assert_eq!(connect_options(&Query::parse(Some("ports=80")), "portforward", ""), json!({"ports": [80]}));
    }

    #[test]
    fn posted_body_must_match_the_subresource_kind() {
        let resource = crate::persistence::registry::Registry::built_in().load().find("v1", "pods").cloned().unwrap();
        let scope = RequestScope { resource, namespace: "d", name: "p", subresource: "eviction" };
        let check = |version: &str, kind: &str| check_kind(&scope, &json!({"apiVersion": version, "kind": kind}));
        assert!(check_kind(&scope, &json!({})).is_ok() && check("", "").is_ok());
        assert!(check("policy/v1", "Eviction").is_ok() && check("policy/v1beta1", "Eviction").is_ok());
        assert!(check("policy/v2", "Eviction").unwrap_err().message().contains("policy/v2"));
        assert_eq!(check("v1", "Binding").unwrap_err().code(), 400);
    }

    #[test]
    fn proxy_options_hold_the_path_that_the_target_sees() {
        let path = |path| connect_options(&Query::parse(None), "proxy", path)["path"].clone();
        assert_eq!(path("/api/v1/namespaces/d/pods/p/proxy"), "");
        assert_eq!(path("/api/v1/namespaces/proxy/pods/proxy-1/proxy/%61dmin/x"), "/admin/x");
        assert_eq!(path("/api/v1/nodes/n/proxy/run/a"), "/run/a");
    }
}
