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

/// The name, namespace and resourceVersion of an object.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Header {
    name: String,
    #[serde(default)]
    namespace: Option<String>,
    #[serde(default)]
    pub(crate) resource_version: Option<String>,
}

#[derive(Deserialize)]
struct ObjectWithHeader {
    #[serde(default)]
    kind: String,
    metadata: Header,
}

impl ObjectWithHeader {
    fn parse(object: &[u8]) -> Result<Self> {
        serde_json::from_slice(object).map_err(Error::SerdeError)
    }
}

impl Header {
    /// Decodes only the header of an object.
    pub(crate) fn parse(object: &[u8]) -> Result<Self> {
        ObjectWithHeader::parse(object).map(|headed| headed.metadata)
    }

    /// Logs that an object is skipped because of `error`, and returns its header.
    pub(crate) fn from_undecodable(object: &[u8], error: &Error) -> Result<Self> {
        let ObjectWithHeader { kind, metadata } = ObjectWithHeader::parse(object)?;
        tracing::warn!(kind, object = %metadata.key(), %error, "cannot decode object; skipping it");
        Ok(metadata)
    }

    pub(crate) fn key(&self) -> ObjectKey {
        ObjectKey::new(self.namespace.clone().unwrap_or_default(), self.name.clone())
    }

    pub(crate) fn revision(&self) -> u64 {
        self.resource_version.as_deref().and_then(|version| version.parse().ok()).unwrap_or(0)
    }
}
