//! The Kubernetes API server over the rk store.
//!
//! The top-level modules are layers: each depends only on those below it. A request passes through `transport`
//! ([`ApiServer::serve`] or [`ApiServer::service_for`]) → `handler` (authentication, authorization, flow control) →
//! `verbs` (the generic ones are in `rest`), with `admission` and the kind's strategy → `state`, which reads and writes
//! the store. The response is built from the stored bytes. Watches and lists read `persistence::cache`, which follows
//! the store's committed log. Only this crate and the executable access the store.
#![forbid(unsafe_code)]

#[doc(hidden)]
pub mod fuzz;

mod access;
mod admission;
mod compat;
mod handler;
mod persistence;
mod server;
mod state;
mod support;
mod tasks;
mod transport;
mod verbs;

pub use access::audit::{
    AuditLog, AuditSettings,
    file::AuditFile,
    policy::{Policy as AuditPolicy, PolicyError as AuditPolicyError},
    webhook::AuditWebhook,
};
#[doc(hidden)]
pub use access::authn::certificate::EXPIRED_WITNESS;
pub use access::authn::{
    User,
    certificate::EXPIRED_NODE,
    jwt::JwtError,
    user::{ETCD_CLIENTS, SERVERS},
};
pub use access::config::{Config, ServiceAccountConfig, StaticToken, TolerationSeconds};
pub use access::external_auth;
pub use admission::external_addresses::API_VIP_RECORD;
#[doc(hidden)]
pub use admission::pod_security::configuration::PodSecurityConfiguration;
pub use admission::unsupported_warnings::AnnotationWarnings;
pub use compat::*;
pub use handler::aggregation::FRONT_PROXY;
pub use handler::filter_chain::ExtraRoute;
pub use persistence::encryption::{
    ConfigurationError, ConfiguredKey, DataKey, Encryption, EncryptionConfiguration, KEYS_RECORD, KeyKeeper, KeyRing,
};
pub use persistence::excluded_nodes::{Exclusion, Exclusions};
pub use server::{ApiServer, StartError};
pub use support::body::{Body, BoxError, RequestBody, request_body};
pub use support::dial::{NoNodes, NodeDialer, NodeStream};
pub use support::limits::Limits;
pub use transport::in_process::InProcess;
pub use verbs::respond::accepts_gzip;
