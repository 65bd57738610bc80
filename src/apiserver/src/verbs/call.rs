//! One authenticated request, as the verbs get it.

use std::sync::{Arc, Mutex, PoisonError};

use http::{HeaderMap, Method, Uri, request::Parts};

use crate::{
    access::{audit::trail::Trail, authn::User},
    admission::{Api, webhooks::Asker},
    plain::{body::RequestBody, memory::Hold, path::ResourcePath, query::Query},
};

/// One authenticated request.
pub(crate) struct Call {
    pub(crate) api: Arc<Api>,
    pub(crate) user: Arc<User>,
    pub(crate) method: Method,
    pub(crate) uri: Uri,
    pub(crate) query: Query,
    pub(crate) head: Parts,
    /// Taken by whoever reads it. The lock is never contended: it only makes the body shareable.
    pub(crate) body: Mutex<Option<RequestBody>>,
    /// What the request holds of the memory for all; nothing for a component of this process.
    pub(crate) hold: Option<Arc<Hold>>,
    /// Whether the client is on this machine: then compressing the answer costs more than it saves.
    pub(crate) local: bool,
    /// Texts for `Warning` headers.
    pub(crate) warnings: Vec<String>,
    /// Whoever works on the answer when this is gone keeps a clone: the request lasts as long.
    pub(crate) trail: Trail,
}

impl Call {
    /// The body; `None` when it was taken before.
    pub(crate) fn take_body(&self) -> Option<RequestBody> {
        self.body.lock().unwrap_or_else(PoisonError::into_inner).take()
    }

    /// Leaves a body where it is looked for.
    pub(crate) fn put_body(&self, body: RequestBody) {
        *self.body.lock().unwrap_or_else(PoisonError::into_inner) = Some(body);
    }

    /// For whoever judges more than the right to ask.
    pub(crate) fn asker(&mut self) -> Asker<'_> {
        Asker { api: &self.api, user: &self.user, trail: &self.trail, warnings: &mut self.warnings }
    }

    pub(crate) fn headers(&self) -> &HeaderMap {
        &self.head.headers
    }

    /// Name of the client program, as managed fields default to.
    pub(crate) fn user_agent(&self) -> &str {
        self.headers().get(http::header::USER_AGENT).and_then(|v| v.to_str().ok()).unwrap_or_default()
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
