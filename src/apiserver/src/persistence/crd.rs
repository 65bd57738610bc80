//! CustomResourceDefinitions. Their registry rows, schemas and strategies are built at runtime, so that custom
//! resources use the same generic verbs as built-in ones.

mod columns;
pub(crate) mod converter;
pub(crate) mod registrar;
mod rows;
pub(crate) mod schema;
pub(crate) mod strategy;

use std::sync::Arc;

use bytes::Bytes;
use objects::schema::Schema;

use self::{converter::Converter, schema::CustomSchema};

/// The additional data of a registry row that comes from a CRD.
pub(crate) struct CustomResource {
    /// The CRD's name, `plural.group`.
    pub(crate) definition: String,
    /// The UID and generation of the CRD that the row was built from.
    pub(crate) crd_revision: String,
    /// The version's raw `openAPIV3Schema`, for OpenAPI documents; empty if there is none. It is a slice of the stored
    /// CRD, because a tree would be several times larger.
    pub(crate) open_api: Bytes,
    /// The warning for every response, if the version is deprecated.
    pub(crate) deprecation: Option<String>,
    /// The conversion webhook, if the CRD has one.
    pub(crate) converter: Option<Arc<Converter>>,
    /// The schemas of all versions, served or not, by `apiVersion`.
    pub(crate) schemas: Arc<[(String, Arc<CustomSchema>)]>,
    /// Whether the CRD is in its first generation, so that all objects conform to these schemas.
    pub(crate) is_first_generation: bool,
    /// A unique ID under which cached objects record their schema check; 0 if nothing is stored.
    pub(crate) schema_id: u64,
}

impl CustomResource {
    /// The schema of one of the CRD's versions.
    pub(crate) fn schema(&self, api_version: &str) -> Option<&Schema> {
        self.schemas.iter().find(|(version, _)| version == api_version).map(|(_, schema)| schema.get())
    }
}
