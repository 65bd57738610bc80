//! Requests that write no stored object and are subject to policies and webhooks all the same: bodies that are posted to a part of an object
//! (a Binding, an Eviction, a TokenRequest), and connections (`exec`, `attach`, `portforward`, `proxy`).

use objects::status::Status;
use percent_encoding::percent_decode_str;
use serde_json::{Value, json};

use crate::{
    access::{audit::trail::Trail, authn::User},
    admission::{
        Api, namespace, policies,
        request::{CONNECT, CREATE, Form, Request},
    },
    plain::{path::proxy_path, query::Query},
    state::place::Place,
};

/// Who asks, and what he is told.
pub(crate) struct Asker<'c> {
    pub(crate) api: &'c Api,
    pub(crate) user: &'c User,
    pub(crate) trail: &'c Trail,
    pub(crate) warnings: &'c mut Vec<String>,
}

/// Lets policies and webhooks change and judge a body.
pub(crate) async fn posted(asker: Asker<'_>, place: &Place<'_>, dry_run: bool, body: &mut Value) -> Result<(), Status> {
    check_kind(place, body)?;
    place.settle(body);
    let mut options = json!({"kind": "CreateOptions", "apiVersion": "meta.k8s.io/v1"});
    if dry_run {
        options["dryRun"] = json!(["All"]);
    }
    ask(asker, place, (CREATE, dry_run, options), body).await
}

/// Refuses a body that says it is something else than what is posted there. It need not say anything.
fn check_kind(place: &Place<'_>, body: &Value) -> Result<(), Status> {
    let kind = &place.resource.kind;
    let own = (&*kind.group, &*kind.version, &*kind.kind);
    let part = kind.subresource(place.subresource);
    let (group, version, expected) = part.map_or(own, |part| (&*part.group, &*part.version, &*part.kind));
    let version = if group.is_empty() { version.to_owned() } else { format!("{group}/{version}") };
    let said = |name: &str, own| body[name].as_str().filter(|said| !said.is_empty()).unwrap_or(own);
    let (said_version, said_kind) = (said("apiVersion", &version), said("kind", expected));
    // Evictions of the older version are no others, and clients go on sending them.
    let is_older = expected == "Eviction" && said_version == "policy/v1beta1";
    if said_kind == expected && (said_version == version || is_older) {
        return Ok(());
    }
    let why = format!("no kind {said_kind:?} is registered for version {said_version:?} here");
    Err(Status::bad_request(format!("{expected} in version {version:?} cannot be handled as a {expected}: {why}")))
}

/// Asks whether somebody may make a [`connection`]. There is nothing to change.
pub(crate) async fn connect(asker: Asker<'_>, place: &Place<'_>, mut connection: Value) -> Result<(), Status> {
    ask(asker, place, (CONNECT, false, Value::Null), &mut connection).await
}

async fn ask(
    Asker { api, user, trail, warnings }: Asker<'_>,
    place: &Place<'_>,
    (operation, dry_run, options): (&'static str, bool, Value),
    body: &mut Value,
) -> Result<(), Status> {
    let request =
        Request { api, user, place, operation, form: Form::Own, dry_run, options, old: None, trail: Some(trail) };
    if request.is_own() {
        return Ok(());
    }
    // As for what is created: a policy that was made a moment ago counts, perhaps through another server.
    api.hub.barrier().await?;
    api.hub.keep_up().await;
    // An eviction brings nothing new. Upstream refuses it all the same, and a node whose pods are in such a namespace is hard to drain.
    if operation == CREATE && place.subresource != "eviction" {
        namespace::takes_more(api, place, place.name).await?;
    }
    if api.webhooks.are_none(api)? && policies::are_none(api)? {
        return Ok(());
    }
    let kind = request.kind_of(&place.resource);
    let version = if kind.group.is_empty() { kind.version } else { format!("{}/{}", kind.group, kind.version) };
    body["apiVersion"] = version.into();
    body["kind"] = kind.kind.into();
    Box::pin(request.settle(Some(body), warnings)).await
}

/// What a connection is to be, as an object: `PodExecOptions` and its like. Their kind is the part's.
pub(crate) fn connection(query: &Query, subresource: &str, path: &str) -> Value {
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
    fn a_connection_is_described_as_upstream_describes_it() {
        let query = Query::parse(Some("stdin=true&stdout=false&container=c&command=ls&command=-l"));
        let expected = json!({"stdin": true, "container": "c", "command": ["ls", "-l"]});
        assert_eq!(connection(&query, "exec", ""), expected);
        assert_eq!(connection(&Query::parse(Some("ports=80")), "portforward", ""), json!({"ports": [80]}));
    }

    #[test]
    fn what_is_posted_to_a_pod_is_what_it_says() {
        let resource = crate::stored::registry::Registry::built_in().load().find("v1", "pods").cloned().unwrap();
        let place = Place { resource, namespace: "d", name: "p", subresource: "eviction" };
        let check = |version: &str, kind: &str| check_kind(&place, &json!({"apiVersion": version, "kind": kind}));
        assert!(check_kind(&place, &json!({})).is_ok() && check("", "").is_ok());
        assert!(check("policy/v1", "Eviction").is_ok() && check("policy/v1beta1", "Eviction").is_ok());
        assert!(check("policy/v2", "Eviction").unwrap_err().message().contains("policy/v2"));
        assert_eq!(check("v1", "Binding").unwrap_err().code(), 400);
    }

    #[test]
    fn the_path_of_a_proxied_request_is_what_its_target_reads() {
        let path = |path| connection(&Query::parse(None), "proxy", path)["path"].clone();
        assert_eq!(path("/api/v1/namespaces/d/pods/p/proxy"), "");
        assert_eq!(path("/api/v1/namespaces/proxy/pods/proxy-1/proxy/%61dmin/x"), "/admin/x");
        assert_eq!(path("/api/v1/nodes/n/proxy/run/a"), "/run/a");
    }
}
