//! What all that serves a cluster's API goes by: its stored objects and kinds, who may do what, and this server's own figures and
//! threads. Made once at the start.

pub(crate) mod alloc;
pub(crate) mod conversion;
pub(crate) mod place;
pub(crate) mod store;
pub(crate) mod way;

use std::{net::SocketAddr, sync::Arc};

use tokio::{runtime::Handle, sync::watch};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use crate::{
    access::{
        authn::{Authenticator, jwt::SigningKey},
        authz::Authorizer,
        config::Config,
    },
    plain::{dial::SharedDialer, limits::Room, memory::Memory, metrics::Metrics, summaries::Gatherer},
    stored::{cache::Hub, events::TtlLeases, registry::Registry},
};

/// See the module.
pub(crate) struct State {
    pub(crate) config: Config,
    /// Where this server is reached now; the configuration has what it was at the start.
    pub(crate) advertise: watch::Sender<SocketAddr>,
    pub(crate) hub: Arc<Hub>,
    pub(crate) registry: Registry,
    pub(crate) authn: Authenticator,
    pub(crate) authz: Authorizer,
    pub(crate) signing_key: Arc<SigningKey>,
    pub(crate) event_leases: TtlLeases,
    pub(crate) metrics: Metrics,
    pub(crate) memory: Arc<Memory>,
    pub(crate) room: Room,
    pub(crate) dialer: SharedDialer,
    /// The server's own threads. Requests come on others, too: of users, and of a node that may end before the server.
    pub(crate) home: Handle,
    pub(crate) usage: Gatherer,
    /// The authorities that it believes, PEM, as clients are told of them.
    pub(crate) trusted: watch::Sender<String>,
    pub(crate) stop: CancellationToken,
    pub(crate) tasks: TaskTracker,
}
