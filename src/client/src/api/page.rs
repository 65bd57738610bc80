//! A list response whose items are split but not yet decoded.
//!
//! Each item is decoded separately, so an invalid item does not affect the others and the enclosing list does not count
//! towards an item's nesting limit.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ListMeta;
use kube::{Error, Result};
use serde::Deserialize;
use serde_json::value::RawValue;

use crate::key::ObjectKey;

/// A list response.
#[derive(Deserialize)]
pub(crate) struct Page<'a> {
    #[serde(default)]
    pub(crate) metadata: ListMeta,
    #[serde(borrow, default)]
    items: Option<Vec<&'a RawValue>>,
}

impl<'a> Page<'a> {
    pub(crate) fn parse(json: &'a (impl AsRef<[u8]> + ?Sized)) -> Result<Self> {
        serde_json::from_slice(json.as_ref()).map_err(Error::SerdeError)
    }

    /// The encoded objects.
    pub(crate) fn items(&self) -> impl Iterator<Item = &'a [u8]> {
        self.items.iter().flatten().map(|item| item.get().as_bytes())
    }
}

/// The kind, name and namespace of an object.
#[derive(Deserialize)]
pub(crate) struct Header {
    #[serde(default)]
    pub(crate) kind: String,
    metadata: Name,
}

#[derive(Deserialize)]
struct Name {
    name: String,
    namespace: Option<String>,
}

impl Header {
    /// Decodes only the header of an object.
    pub(crate) fn parse(object: &[u8]) -> Result<Self> {
        serde_json::from_slice(object).map_err(Error::SerdeError)
    }

    pub(crate) fn key(&self) -> ObjectKey {
        ObjectKey::new(self.metadata.namespace.clone().unwrap_or_default(), self.metadata.name.clone())
    }
}

/// Logs that an object is skipped because of `error`.
pub(crate) fn log_undecodable(kind: &str, object: &ObjectKey, error: &Error) {
    tracing::warn!(kind, %object, %error, "cannot decode object; skipping it");
}
