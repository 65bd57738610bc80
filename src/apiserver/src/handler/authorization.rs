//! The impersonation and authorization steps of the request pipeline. The handler calls them once per parsed request.

use std::sync::Arc;

use http::{HeaderMap, header::UPGRADE};
use objects::{
    selector::{FieldSelector, Selector},
    status::{Qualified, Status},
};

use super::Origin;
use crate::{
    access::{
        authn::{User, impersonate},
        authz::{Attributes, Decision, node::volumes, selectors::Selectors},
    },
    state::ServerState,
    support::{path::ResourcePath, query::Query},
    verbs::request_context::RequestContext,
};

/// Upstream's default for --authorization-always-allow-paths.
const ALWAYS_ALLOWED: [&str; 3] = ["/healthz", "/livez", "/readyz"];
/// Pod subresources that give access to the inside of a pod.
const POD_STREAM_SUBRESOURCES: [&str; 3] = ["attach", "exec", "portforward"];
/// The `Upgrade` header of all versions of the `transfer` crate's protocol starts with this.
const VOLUME_TRANSFER: &[u8] = b"rk-volume-transfer";

/// The user for an extra route: that of the client certificate. These routes hand cluster keys to servers, so they
/// accept neither tokens nor impersonation.
pub(super) fn connection_user(origin: &Origin, headers: &HeaderMap) -> Result<Arc<User>, Status> {
    if impersonate::is_requested(headers) {
        let why = "impersonation is not allowed on this path, which authenticates only by client certificate";
        return Err(Status::forbidden(Qualified::new("", ""), "", why));
    }
    let user = origin.in_process_user.as_ref().or(origin.certificate.as_ref());
    Ok(user.cloned().unwrap_or_else(|| Arc::new(User::anonymous())))
}

/// The effective user: the authenticated one, or one that it is allowed to impersonate.
pub(super) async fn impersonated(
    state: &ServerState,
    user: Arc<User>,
    headers: &HeaderMap,
) -> Result<Arc<User>, Status> {
    let Some(impersonation) = impersonate::requested(headers)? else { return Ok(user) };
    for check in &impersonation.checks {
        let attributes = Attributes {
            user: &user,
            verb: "impersonate",
            group: check.group,
            resource: check.resource,
            subresource: &check.subresource,
            namespace: &check.namespace,
            name: &check.name,
            ..Attributes::for_user(&user)
        };
        state.authz.require(&attributes).await?;
    }
    Ok(Arc::new(impersonation.user))
}

/// Authorizes a non-resource request and returns the reason.
pub(super) async fn authorize_path(call: &RequestContext, verb: &str, path: &str) -> Result<String, Status> {
    // These are requested before any RBAC rules exist, and reveal nothing secret.
    if ALWAYS_ALLOWED.contains(&path) {
        return Ok(String::new());
    }
    let attributes = Attributes { user: &call.user, verb, path: Some(path), ..Attributes::for_user(&call.user) };
    match call.api.authz.authorize(&attributes).await {
        Decision::Allow(reason) => Ok(reason),
        Decision::Deny(_) | Decision::NoOpinion(_) => Err(Status::forbidden_path(&call.user.name, verb, path)),
    }
}

/// Authorizes a resource request and returns the reason.
pub(super) async fn authorize_resource(
    call: &RequestContext,
    at: &ResourcePath<'_>,
    verb: &str,
) -> Result<String, Status> {
    let fields = if at.watch_prefix { FieldSelector::default() } else { selected_fields(&call.query, verb) };
    let selected = fields.exact("metadata.name").filter(|_| matches!(verb, "list" | "watch") && at.name.is_empty());
    let node = selected_volume_node(call, at, verb);
    let needs_selectors = !at.watch_prefix && selects(verb) && call.api.authz.has_webhooks();
    let selectors = needs_selectors.then(|| Selectors::from_query(&call.query));
    let attributes = Attributes {
        user: &call.user,
        verb,
        group: at.group(),
        version: at.version(),
        resource: at.resource,
        subresource: at.subresource,
        namespace: at.scope(),
        name: selected.unwrap_or(&at.name),
        selected_node: node.as_deref().or(fields.exact("spec.nodeName")).unwrap_or_default(),
        selectors: selectors.as_ref(),
        path: None,
    };
    let reason = call.api.authz.require(&attributes).await?;
    if verb != "create" && is_pod_stream(at, call.headers()) {
        let attributes = Attributes { verb: "create", ..attributes };
        call.api.authz.require(&attributes).await?;
    }
    if is_volume_transfer(at, call.headers()) {
        let everything = Attributes { verb: "*", group: "*", resource: "*", ..Attributes::for_user(&call.user) };
        call.api.authz.require(&everything).await?;
    }
    Ok(reason)
}

/// Whether the request can read or replace any local volume of a node. That is reserved for cluster administrators,
/// because monitoring tools often have `nodes/proxy`.
fn is_volume_transfer(at: &ResourcePath<'_>, headers: &HeaderMap) -> bool {
    at.group().is_empty()
        && at.resource == "nodes"
        && headers.get_all(UPGRADE).iter().any(|protocol| protocol.as_bytes().starts_with(VOLUME_TRANSFER))
}

/// Whether the request opens a stream into a pod. A WebSocket starts with a GET, and read-only users have `get`, so
/// these requests also need `create`, as with upstream's AuthorizePodWebsocketUpgradeCreatePermission. The same applies
/// to upgrades through `nodes/proxy`, which are always streams into pods.
fn is_pod_stream(at: &ResourcePath<'_>, headers: &HeaderMap) -> bool {
    at.group().is_empty()
        && match at.resource {
            "pods" => POD_STREAM_SUBRESOURCES.contains(&at.subresource),
            "nodes" => at.subresource == "proxy" && headers.contains_key(UPGRADE),
            _ => false,
        }
}

/// The node that a label selector restricts a list or watch of local volumes or snapshots to.
fn selected_volume_node(call: &RequestContext, at: &ResourcePath<'_>, verb: &str) -> Option<String> {
    let is_narrowed = !at.watch_prefix
        && matches!(verb, "list" | "watch")
        && volumes::is_selected_by_node_label(at.group(), at.resource);
    let labels = call.query.get("labelSelector").filter(|_| is_narrowed)?;
    let selector = Selector::parse(labels).ok()?;
    volumes::NODE_LABELS.iter().find_map(|label| selector.exact(label)).map(str::to_owned)
}

/// `fieldSelector=metadata.name=x` restricts a list or watch to one object, also for authorization; other verbs ignore
/// it. This uses the same parser as the list itself, so both agree. An invalid selector restricts nothing and is
/// rejected later.
pub(super) fn selected_fields(query: &Query, verb: &str) -> FieldSelector {
    let text = query.get("fieldSelector").filter(|_| selects(verb));
    text.and_then(|text| FieldSelector::parse(text).ok()).unwrap_or_default()
}

/// Whether the verb accepts selectors.
fn selects(verb: &str) -> bool {
    matches!(verb, "list" | "watch" | "deletecollection")
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;

    use super::*;
    use crate::support::path::{self, Target};

    #[test]
    fn pod_streams_need_more_than_get() {
        let leads = |path: &str, headers: &HeaderMap| match path::parse(path) {
            Target::Resource(at) => is_pod_stream(&at, headers),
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
    fn only_exact_name_selector_narrows_authorization() {
        let name = |selector: &str| {
            let query = Query::parse(Some(&format!("fieldSelector={selector}")));
            selected_fields(&query, "list").exact("metadata.name").map(str::to_owned)
        };
        assert_eq!(name("metadata.name=mine").as_deref(), Some("mine"));
        assert_eq!(name("type=x,metadata.name==mine").as_deref(), Some("mine"));
        // These selectors also match objects other than `mine`.
        for selector in ["metadata.name!=mine", "type!=x\\,metadata.name=mine", "metadata.name=mine=", ""] {
            assert_eq!(name(selector), None, "{selector}");
        }
        let query = Query::parse(Some("fieldSelector=metadata.name=mine"));
        assert_eq!(selected_fields(&query, "create").exact("metadata.name"), None, "a create makes what its body says");
    }
}
