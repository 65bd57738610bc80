//! The target of a request and its write options.

use std::sync::Arc;

use objects::status::Status;
use serde_json::{Map, Value};

use crate::{access::audit::request_context::AuditTrail, persistence::registry::Resource, support::keys};

/// The resource, namespace, name and subresource that a request addresses.
pub(crate) struct RequestScope<'p> {
    pub(crate) resource: Arc<Resource>,
    /// Empty for cluster-scoped resources and for all namespaces.
    pub(crate) namespace: &'p str,
    /// Empty for a collection.
    pub(crate) name: &'p str,
    pub(crate) subresource: &'p str,
}

impl RequestScope<'_> {
    pub(crate) fn not_found(&self) -> Status {
        Status::not_found(self.resource.qualified(), self.name)
    }

    /// The object's key in the store.
    pub(crate) fn store_key(&self) -> bytes::Bytes {
        keys::object(self.resource.prefix(), self.namespace, self.name)
    }

    /// Sets the object's namespace, or removes it for a cluster-scoped kind. Clients may omit it, but admission reads
    /// it from the object.
    pub(crate) fn set_namespace(&self, metadata: &mut Map<String, Value>) {
        if !self.resource.kind.is_namespaced() {
            metadata.remove("namespace");
        } else if metadata.get("namespace").and_then(Value::as_str).is_none_or(str::is_empty) {
            metadata.insert("namespace".to_owned(), self.namespace.into());
        }
    }
}

/// Options of create, update and patch.
#[derive(Clone, Default)]
pub(crate) struct WriteOptions {
    pub(crate) dry_run: bool,
    pub(crate) field_manager: String,
    pub(crate) force: bool,
    /// Whether the request is a PATCH, which is a separate authorization verb.
    pub(crate) is_patch: bool,
    /// Whether the client reads objects in upstream's JSON shape, and so may send them back in it.
    pub(crate) is_shaped: bool,
    /// The options that the client set, for AdmissionReviews.
    pub(crate) given: Vec<(&'static str, String)>,
    /// The audit trail of the request.
    pub(crate) trail: Option<AuditTrail>,
}
