//! The Kubernetes API server over the rk store.
//!
//! The modules below are layers: each knows those under it, and none above. A request comes in by `transport`
//! ([`ApiServer::serve`] or [`ApiServer::service_for`]) → `handler` (authentication, authorization, its turn) → `verbs` (the
//! generic ones, in `verbs::rest`) with `admission` and the kind's strategy → `state`, which reads and writes the store; and back as the
//! store's own bytes. Watches and lists read `stored::cache`, which follows the store's committed log. Nothing outside this crate and the
//! executable knows the store.
#![forbid(unsafe_code)]

mod access;
mod admission;
mod handler;
mod plain;
mod server;
mod state;
mod stored;
mod tasks;
mod transport;
mod verbs;

pub use access::audit::{
    AuditLog, AuditSettings,
    file::AuditFile,
    policy::{Policy as AuditPolicy, PolicyError as AuditPolicyError},
    webhook::AuditWebhook,
};
pub use access::authn::{
    User,
    certificate::EXPIRED_NODE,
    jwt::JwtError,
    user::{ETCD_CLIENTS, SERVERS},
};
pub use access::config::{Config, ServiceAccountConfig, StaticToken, TolerationSeconds};
pub use access::sign_in;
pub use handler::aggregation::FRONT_PROXY;
pub use handler::gate::ExtraRoute;
pub use plain::body::{Body, BoxError, RequestBody, request_body};
pub use plain::dial::{NoNodes, NodeDialer, NodeStream};
pub use plain::limits::Limits;
pub use server::{ApiServer, StartError};
pub use stored::encryption::{
    ConfigurationError, ConfiguredKey, DataKey, Encryption, EncryptionConfiguration, KEYS_RECORD, KeyKeeper, KeyRing,
};
pub use stored::exclusions::{Exclusion, Exclusions};
pub use transport::in_process::InProcess;
pub use verbs::respond::accepts_gzip;
