//! The state that all request handling shares: the store and its caches, the resource registry, authentication and
//! authorization, metrics and runtime handles. Created once at startup.

pub(crate) mod alloc;
pub(crate) mod conversion;
pub(crate) mod request_scope;
pub(crate) mod service_resolver;
pub(crate) mod store;

use std::{net::SocketAddr, sync::Arc};

use tokio::{runtime::Handle, sync::watch};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use crate::{
    access::{
        authn::{Authenticator, jwt::SigningKey},
        authz::Authorizer,
        config::Config,
    },
    persistence::{cache::WatchCache, event_ttl::TtlLeases, registry::Registry},
    support::{
        dial::SharedDialer, limits::ResourceLimiter, memory_budget::MemoryBudget, metrics::Metrics,
        node_stats::NodeStatsClient,
    },
};

/// The shared state of an API server.
pub(crate) struct ServerState {
    pub(crate) config: Config,
    /// The current advertised address. `config` has the one from startup.
    pub(crate) advertise: watch::Sender<SocketAddr>,
    pub(crate) watch_cache: Arc<WatchCache>,
    pub(crate) registry: Registry,
    pub(crate) authn: Authenticator,
    pub(crate) authz: Authorizer,
    pub(crate) signing_key: Arc<SigningKey>,
    pub(crate) event_leases: TtlLeases,
    pub(crate) metrics: Metrics,
    pub(crate) memory: Arc<MemoryBudget>,
    pub(crate) limiter: ResourceLimiter,
    pub(crate) dialer: SharedDialer,
    /// The server's own runtime. Requests also arrive on the user runtime, and on that of a node, which may stop before
    /// the server.
    pub(crate) runtime: Handle,
    pub(crate) node_stats: NodeStatsClient,
    /// The trusted client CAs (PEM), as published to clients.
    pub(crate) client_ca_bundle: watch::Sender<String>,
    pub(crate) stop: CancellationToken,
    pub(crate) tasks: TaskTracker,
}
