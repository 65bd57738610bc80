//! The lowest layer: request parsing and encoding, limits, metrics and outbound calls. Nothing here depends on cluster
//! state.

pub(crate) mod body;
pub(crate) mod browser;
pub(crate) mod chunks;
pub(crate) mod dial;
pub(crate) mod encoded;
pub(crate) mod keys;
pub(crate) mod limits;
pub(crate) mod long_errors;
pub(crate) mod memory_budget;
pub(crate) mod metrics;
pub(crate) mod negotiate;
pub(crate) mod node_stats;
pub(crate) mod outbound;
pub(crate) mod path;
pub(crate) mod protobuf_envelope;
pub(crate) mod query;
pub(crate) mod user;
pub(crate) mod validation;
pub(crate) mod webhook_client;
