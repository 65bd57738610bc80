//! The storage layer: the resource registry, the watch cache, encryption at rest, and conversion between stored and
//! served formats.

pub(crate) mod cache;
pub(crate) mod convert;
pub(crate) mod crd;
pub(crate) mod encryption;
pub(crate) mod event_ttl;
pub(crate) mod excluded_nodes;
pub(crate) mod json_objects;
pub(crate) mod protobuf_objects;
pub(crate) mod registry;
pub(crate) mod selection;
pub(crate) mod strategies;
pub(crate) mod system_namespaces;
pub(crate) mod table_and_metadata;
