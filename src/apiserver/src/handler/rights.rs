//! Whether a request may be: whom it may act as, and what that user may do. Called by the handler once for each request, with
//! what it has parsed.

use std::sync::Arc;

use http::{HeaderMap, header::UPGRADE};
use objects::{
    local_volumes,
    selector::{FieldSelector, Selector},
    status::{Qualified, Status},
};

use super::Origin;
use crate::{
    access::{
        authn::{User, impersonate},
        authz::{Attributes, Decision, node::volumes::are_kept, selectors::Selectors},
    },
    plain::{path::ResourcePath, query::Query},
    state::State,
    verbs::call::Call,
};

/// As upstream's default of --authorization-always-allow-paths.
const ALWAYS_ALLOWED: [&str; 3] = ["/healthz", "/livez", "/readyz"];
/// Parts of a pod by which somebody acts inside it.
const INSIDE_PODS: [&str; 3] = ["attach", "exec", "portforward"];

/// Whom a path beyond the API is asked by: the one whom the connection's certificate names. Such paths give out the cluster's
/// keys to its servers, so no token stands for a certificate there, and nobody acts as another.
pub(super) fn of_connection(origin: &Origin, headers: &HeaderMap) -> Result<Arc<User>, Status> {
    if impersonate::is_asked(headers) {
        let why = "nobody can be impersonated on this path: it goes by the certificate of the connection";
        return Err(Status::forbidden(Qualified::new("", ""), "", why));
    }
    let user = origin.fixed.as_ref().or(origin.certificate.as_ref());
    Ok(user.cloned().unwrap_or_else(|| Arc::new(User::anonymous())))
}

/// The user that a request is to run as: its own, or another one that it may act as.
pub(super) async fn impersonated(state: &State, user: Arc<User>, headers: &HeaderMap) -> Result<Arc<User>, Status> {
    let Some(wanted) = impersonate::requested(headers)? else { return Ok(user) };
    for check in &wanted.checks {
        let attributes = Attributes {
            user: &user,
            verb: "impersonate",
            group: check.group,
            resource: check.resource,
            subresource: &check.subresource,
            namespace: &check.namespace,
            name: &check.name,
            ..Attributes::of(&user)
        };
        state.authz.require(&attributes).await?;
    }
    Ok(Arc::new(wanted.user))
}

/// Why the user may ask for a path that is no resource.
pub(super) async fn authorize_path(call: &Call, verb: &str, path: &str) -> Result<String, Status> {
    // Asked before there are any rules, and never a secret.
    if ALWAYS_ALLOWED.contains(&path) {
        return Ok(String::new());
    }
    let attributes = Attributes { user: &call.user, verb, path, ..Attributes::of(&call.user) };
    match call.api.authz.authorize(&attributes).await {
        Decision::Allow(reason) => Ok(reason),
        Decision::Deny(_) | Decision::NoOpinion(_) => Err(Status::forbidden_path(&call.user.name, verb, path)),
    }
}

/// Why the user may do `verb` there.
pub(super) async fn authorize_resource(call: &Call, at: &ResourcePath<'_>, verb: &str) -> Result<String, Status> {
    let fields = if at.watch_prefix { FieldSelector::default() } else { selected_fields(&call.query, verb) };
    let selected = fields.exact("metadata.name").filter(|_| matches!(verb, "list" | "watch") && at.name.is_empty());
    let keeper = keeper_of(call, at, verb);
    let is_told = !at.watch_prefix && selects(verb) && call.api.authz.asks_others();
    let selectors = is_told.then(|| Selectors::of_query(&call.query));
    let attributes = Attributes {
        user: &call.user,
        verb,
        group: at.group(),
        version: at.version(),
        resource: at.resource,
        subresource: at.subresource,
        namespace: at.scope(),
        name: selected.unwrap_or(&at.name),
        selected_node: keeper.as_deref().or(fields.exact("spec.nodeName")).unwrap_or_default(),
        selectors: selectors.as_ref(),
        path: "",
    };
    let reason = call.api.authz.require(&attributes).await?;
    if verb != "create" && leads_inside(at, call.headers()) {
        let attributes = Attributes { verb: "create", ..attributes };
        call.api.authz.require(&attributes).await?;
    }
    Ok(reason)
}

/// Whether a request lets somebody act inside a pod. A WebSocket begins with a GET, and `get` is what readers have: these take
/// `create` too, as upstream's AuthorizePodWebsocketUpgradeCreatePermission has it. So does the way by a node's own API, where
/// nothing but streams into pods is an upgrade.
fn leads_inside(at: &ResourcePath<'_>, headers: &HeaderMap) -> bool {
    at.group().is_empty()
        && match at.resource {
            "pods" => INSIDE_PODS.contains(&at.subresource),
            "nodes" => at.subresource == "proxy" && headers.contains_key(UPGRADE),
            _ => false,
        }
}

/// The node whose local volumes or snapshots a list or watch is narrowed to, which takes a label there.
fn keeper_of(call: &Call, at: &ResourcePath<'_>, verb: &str) -> Option<String> {
    let is_narrowed = !at.watch_prefix && matches!(verb, "list" | "watch") && are_kept(at.group(), at.resource);
    let labels = call.query.get("labelSelector").filter(|_| is_narrowed)?;
    Selector::parse(labels).ok()?.exact(local_volumes::NODE).map(str::to_owned)
}

/// `fieldSelector=metadata.name=x` narrows a list or watch to one object, for authorization as well; no other request looks
/// at it. Read by the parser that the list itself uses, so that both mean the same; what does not parse narrows nothing, and is
/// refused later.
pub(super) fn selected_fields(query: &Query, verb: &str) -> FieldSelector {
    let text = query.get("fieldSelector").filter(|_| selects(verb));
    text.and_then(|text| FieldSelector::parse(text).ok()).unwrap_or_default()
}

/// Whether a request may be narrowed by selectors.
fn selects(verb: &str) -> bool {
    matches!(verb, "list" | "watch" | "deletecollection")
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;

    use super::*;
    use crate::plain::path::{self, Target};

    #[test]
    fn streams_into_pods_are_no_reading() {
        let leads = |path: &str, headers: &HeaderMap| match path::parse(path) {
            Target::Resource(at) => leads_inside(&at, headers),
            Target::NonResource => panic!("{path} is not a resource path"),
        };
        let socket = HeaderMap::from_iter([(UPGRADE, HeaderValue::from_static("websocket"))]);
        assert!(leads("/api/v1/namespaces/a/pods/p/exec", &socket));
        assert!(leads("/api/v1/nodes/n/proxy/exec/a/p/c", &socket));
        assert!(leads("/api/v1/nodes/n/proxy//%65xec/a/p/c", &socket));
        assert!(!leads("/api/v1/nodes/n/proxy/metrics", &HeaderMap::new()));
        assert!(!leads("/api/v1/namespaces/a/pods/p/log", &socket));
        assert!(!leads("/api/v1/namespaces/a/pods/p/proxy/socket", &socket), "what is there is the pod's own");
    }

    #[test]
    fn only_a_condition_on_the_name_itself_narrows_what_is_authorized() {
        let name = |selector: &str| {
            let query = Query::parse(Some(&format!("fieldSelector={selector}")));
            selected_fields(&query, "list").exact("metadata.name").map(str::to_owned)
        };
        assert_eq!(name("metadata.name=mine").as_deref(), Some("mine"));
        assert_eq!(name("type=x,metadata.name==mine").as_deref(), Some("mine"));
        // These select other objects than `mine`.
        for selector in ["metadata.name!=mine", "type!=x\\,metadata.name=mine", "metadata.name=mine=", ""] {
            assert_eq!(name(selector), None, "{selector}");
        }
        let query = Query::parse(Some("fieldSelector=metadata.name=mine"));
        assert_eq!(selected_fields(&query, "create").exact("metadata.name"), None, "a create makes what its body says");
    }
}
