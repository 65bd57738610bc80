//! Where in the API a request acts, and what it says beside its object.

use std::sync::Arc;

use objects::status::Status;
use serde_json::Value;

use crate::{
    access::audit::trail::Trail,
    plain::{encoded::metadata_mut, keys},
    stored::registry::Resource,
};

/// The object or collection that a request is about.
pub(crate) struct Place<'p> {
    pub(crate) resource: Arc<Resource>,
    /// Empty for cluster-scoped resources and for all namespaces.
    pub(crate) namespace: &'p str,
    /// Empty for a collection.
    pub(crate) name: &'p str,
    pub(crate) subresource: &'p str,
}

impl Place<'_> {
    pub(crate) fn not_found(&self) -> Status {
        Status::not_found(self.resource.qualified(), self.name)
    }

    /// Key within the kind: `namespace/name` or `name`.
    pub(crate) fn store_key(&self) -> bytes::Bytes {
        keys::object(self.resource.prefix(), self.namespace, self.name)
    }

    /// Has an object say in which namespace it is, if in any: clients may leave that out, and whoever judges the write reads it
    /// there.
    pub(crate) fn settle(&self, object: &mut Value) {
        let metadata = metadata_mut(object);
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
    /// Whether the request is a PATCH, which is a right of its own.
    pub(crate) patches: bool,
    /// Options that the client gave, as admission shows them.
    pub(crate) given: Vec<(&'static str, String)>,
    /// Of the request that writes.
    pub(crate) trail: Option<Trail>,
}
