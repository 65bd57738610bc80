//! A list response whose items are split but not yet decoded.
//!
//! Each item is decoded separately, so an invalid item does not affect the others and the enclosing list does not count
//! towards an item's nesting limit.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ListMeta;
use kube::{Error, Result};
use objects::json_text::Members;
use serde::Deserialize;

use crate::key::ObjectKey;

/// A list response.
pub(crate) struct Page<'a> {
    pub(crate) metadata: ListMeta,
    items: Vec<&'a [u8]>,
}

impl<'a> Page<'a> {
    pub(crate) fn parse(json: &'a (impl AsRef<[u8]> + ?Sized)) -> Result<Self> {
        let page = |list: Members<'a>| Ok(Self { metadata: list.decode("metadata")?, items: list.array("items")? });
        Members::parse(json.as_ref()).and_then(page).map_err(Error::SerdeError)
    }

    /// The encoded objects.
    pub(crate) fn items(&self) -> impl Iterator<Item = &'a [u8]> {
        self.items.iter().copied()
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
