//! The context of one authenticated request, as the verbs receive it.

use std::sync::Arc;

use http::{HeaderMap, Method, Uri, request::Parts};
use objects::protobuf::JsonShape;
use parking_lot::Mutex;

use crate::{
    access::{audit::request_context::AuditTrail, authn::User},
    admission::{Api, webhooks::Requester},
    persistence::registry::Resource,
    support::{body::RequestBody, memory_budget::MemoryReservation, path::ResourcePath, query::Query},
};

/// One authenticated request.
pub(crate) struct RequestContext {
    pub(crate) api: Arc<Api>,
    pub(crate) user: Arc<User>,
    pub(crate) method: Method,
    pub(crate) uri: Uri,
    pub(crate) query: Query,
    pub(crate) head: Parts,
    /// Taken by the first reader. The lock is never contended; it only makes the body shareable.
    pub(crate) body: Mutex<Option<RequestBody>>,
    /// The request's memory reservation; `None` for in-process components.
    pub(crate) reservation: Option<Arc<MemoryReservation>>,
    /// Whether the client is part of this process.
    pub(crate) in_process: bool,
    /// Whether the client is on this host, where compression costs more than it saves.
    pub(crate) local: bool,
    /// Messages for `Warning` headers.
    pub(crate) warnings: Vec<String>,
    /// Code that outlives this context keeps a clone, and the request counts as running until that is dropped.
    pub(crate) trail: AuditTrail,
}

impl RequestContext {
    /// Takes the body; `None` if it was already taken.
    pub(crate) fn take_body(&self) -> Option<RequestBody> {
        self.body.lock().take()
    }

    /// Puts a body back for the next reader.
    pub(crate) fn put_body(&self, body: RequestBody) {
        *self.body.lock() = Some(body);
    }

    /// The requester, for admission.
    pub(crate) fn requester(&mut self) -> Requester<'_> {
        Requester { api: &self.api, user: &self.user, trail: &self.trail, warnings: &mut self.warnings }
    }

    pub(crate) fn headers(&self) -> &HeaderMap {
        &self.head.headers
    }

    /// The User-Agent, which provides the default field manager.
    pub(crate) fn user_agent(&self) -> &str {
        self.headers().get(http::header::USER_AGENT).and_then(|v| v.to_str().ok()).unwrap_or_default()
    }

    /// Whether the client is one of rk's controllers, its scheduler or a node agent, of any release. They read objects
    /// as stored instead of in upstream's JSON shape. They hash and compare Rust types, in which an empty field differs
    /// from an absent one, so another shape would roll out every workload.
    pub(crate) fn is_component(&self) -> bool {
        self.user_agent().is_empty() && (self.in_process || self.user.node_name().is_some())
    }

    /// The JSON shape in which the client reads a resource; `None` for objects as they are stored.
    pub(crate) fn json_shape(&self, resource: &Resource) -> Option<JsonShape> {
        resource.json_shape.filter(|_| !self.is_component())
    }

    /// Whether list items must have `apiVersion` and `kind`, which upstream omits. `rk kubectl` depends on them.
    pub(crate) fn needs_item_types(&self) -> bool {
        self.is_component() || self.user_agent().starts_with("kubectl/rk-")
    }
}

/// The API verb of a request on a resource.
pub(crate) fn verb_of(method: &Method, at: &ResourcePath<'_>, query: Option<&str>) -> &'static str {
    match *method {
        Method::POST => "create",
        Method::PUT => "update",
        Method::PATCH => "patch",
        Method::DELETE if at.name.is_empty() => "deletecollection",
        Method::DELETE => "delete",
        Method::GET | Method::HEAD if at.watch_prefix => "watch",
        Method::GET | Method::HEAD if !at.name.is_empty() => "get",
        Method::GET | Method::HEAD if Query::parse(query).flag("watch") => "watch",
        Method::GET | Method::HEAD => "list",
        _ => "",
    }
}
