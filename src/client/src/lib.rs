//! The Kubernetes client of all rk components: `kube::Client` over an in-process or HTTPS transport, shared informers
//! and an event recorder.
//!
//! Used by the controllers, scheduler, node, kubectl and the executable. Invariants:
//! - There is one watch and one store per kind, scope and process, started on first use.
//! - A subscriber never misses the latest state and never blocks the watch: changes to one key coalesce.
//! - Nothing wakes up while the cluster is idle, except to renew a watch that the server closed.
#![forbid(unsafe_code)]

pub mod api;
pub mod backoff;
#[doc(hidden)]
pub mod clock;
mod compat;
pub mod dial;
pub mod election;
pub mod error_chain;
pub mod events;
pub mod histogram;
pub mod https;
pub mod informer;
pub mod informers;
pub mod key;
pub mod kubeconfig;
#[doc(hidden)]
pub mod node_agent;
pub mod request_metrics;
pub mod resolve;
pub mod restart_on_panic;
pub mod retry;
pub mod servers;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
pub mod tls;
pub mod transport;

pub use api::{Api, Written};
pub use compat::*;
pub use dial::{DialError, Dialer};
pub use election::Election;
pub use error_chain::format_error;
pub use events::{EventRecorder, EventType};
pub use https::{Credentials, HttpsConfig, HttpsError, https};
pub use informer::{Change, Feed, Index, Informer, ObjectCacheBackend, Observed, OfflineCache, Subscription};
pub use informers::{Informers, Scope};
pub use key::ObjectKey;
pub use kubeconfig::{Kubeconfig, KubeconfigError};
pub use retry::retry_on_conflict;
pub use servers::{KnownServers, ServerList};
pub use transport::in_process;
