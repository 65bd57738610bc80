//! A proxy for HTTP in front of the cluster: it ends TLS, finds the route of each request and passes it on to an endpoint. It knows
//! nothing of where routes come from: [`Table`] has them as plain data, and is exchanged as a whole.
//!
//! ```text
//! serve (connections) ─► exchange (one request) ─► router, gate, clients ─► pool, trust (connections to backends)
//!       └─► hello (which host) ─► tunnels (TLS that others end, or what is in it; who has to show a certificate)
//! ```
//!
//! Invariants: bodies are never held, in either direction; what one connection says of itself does not reach the next; nothing
//! that a stranger sends makes more than a bounded amount of memory. Called by `node`.
#![forbid(unsafe_code)]

mod announce;
mod authorities;
mod backlog;
mod basic;
mod body;
mod certificates;
mod claims;
mod clients;
mod conditions;
mod datagrams;
mod doors;
mod exchange;
mod gate;
mod headers;
mod hello;
mod limits;
mod live;
mod metrics;
mod mirror;
mod path;
mod patterns;
mod pool;
mod proofs;
mod queues;
mod router;
mod serve;
mod sign_ins;
mod steps;
mod table;
mod trust;
mod tunnels;
mod variables;
mod wire;
mod work;

use std::collections::HashSet;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use arc_swap::ArcSwap;
use rustls::server::WebPkiClientVerifier;
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use tokio::net::{TcpListener, UdpSocket};
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::{CancellationToken, DropGuard};

pub use authorities::has_authority;
pub use basic::is_known_password;
pub use certificates::CertificateError;
pub use conditions::{CLIENT, HOST};
pub use patterns::{check_pattern, literal, patterns_of, size_of_pattern, weigh_pattern};
pub use proofs::is_for_proofs;
pub use router::{ELEMENT_END, WITHIN_ELEMENT};
pub use steps::Step;
pub use table::{
    Affinity, AltName, Bare, Canary, Certificate, Clients, Conditions, Cors, Demand, Edits, Elsewhere, Gate, Inquiry,
    Limit, Mirror, Move, NOBODY, Named, Options, Pages, PathRule, Protocol, Proxies, Redirect, Retry, Route, Secured,
    Security, SignIn, Table, Tunnel, Value,
};
pub use variables::has_known_variables;

use self::certificates::Resolver;
use self::conditions::Spot;
use self::limits::Limits;
use self::live::{Live, Tools};
use self::metrics::Metrics;
use self::mirror::Mirrors;
use self::pool::Pool;
use self::serve::{ROOM, Shared, Tls};
use self::sign_ins::SignIns;

/// The proxy. It listens nowhere until it is told to.
pub struct Proxy {
    shared: Arc<Shared>,
    tls: Tls,
    tools: Tools,
}

#[derive(Debug, thiserror::Error)]
#[error("the proxy has no TLS")]
pub struct ProxyError(#[source] Box<dyn std::error::Error + Send + Sync>);

/// A port that is open until this is dropped; requests under way are answered.
pub struct Door {
    address: SocketAddr,
    open: DropGuard,
    accepting: JoinHandle<()>,
}

impl Door {
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Closes it, and waits until others can have the port.
    pub async fn close(self) {
        drop(self.open);
        self.accepting.await.ok();
    }
}

impl Proxy {
    /// `backends` says whom to believe where backends have TLS.
    pub fn new(backends: &ClientConfig) -> Result<Self, ProxyError> {
        let live: Arc<ArcSwap<Live>> = Arc::new(ArcSwap::from_pointee(Live::default()));
        let resolver = Arc::new(Resolver::new(&live).map_err(ProxyError)?);
        let http = resolver.serving(WebPkiClientVerifier::no_client_auth(), &Security::default());
        let http = http.map_err(|error| ProxyError(error.into()))?;
        let mut any = http.clone();
        any.alpn_protocols.clear();
        let acceptor = |config: ServerConfig| TlsAcceptor::from(Arc::new(config));
        let pool = Arc::new(Pool::new(backends));
        let shared = Shared {
            live,
            mirrors: Mirrors::new(Arc::clone(&pool)),
            pool,
            metrics: Metrics::default(),
            limits: Limits::default(),
            backlog: Arc::default(),
            queues: Arc::default(),
            sign_ins: SignIns::default(),
            room: Arc::new(Semaphore::new(ROOM)),
            began: Instant::now(),
        };
        let (tls, tools) =
            (Tls { http: acceptor(http), any: acceptor(any) }, Tools { resolver, system: RootCertStore::empty });
        Ok(Self { shared: Arc::new(shared), tls, tools })
    }

    /// Believes those backends that are to be vouched for by whom this machine trusts: `system` says who that is.
    pub fn believing(mut self, system: fn() -> RootCertStore) -> Self {
        self.tools.system = system;
        self
    }

    /// From now on requests go by this table; those under way by what they began with.
    pub fn set(&self, table: Table) {
        let addresses: HashSet<SocketAddr> = table.backends.values().flatten().copied().collect();
        let owners: HashSet<String> = table.routes.iter().map(|route| route.owner.clone()).collect();
        let live = Arc::new(Live::new(table, &self.shared.live.load(), &self.tools));
        let trusts = live.trusts();
        self.shared.live.store(live);
        self.shared.pool.retain(&addresses, &trusts);
        self.shared.metrics.retain(|owner| owners.contains(owner));
    }

    /// Listens, with TLS or without, for all routes that name no port.
    pub async fn open(&self, address: SocketAddr, secure: bool) -> io::Result<Door> {
        self.listen(address, secure, |_| None).await
    }

    /// The same, for the routes that name this port.
    pub async fn open_apart(&self, address: SocketAddr, secure: bool) -> io::Result<Door> {
        self.listen(address, secure, Some).await
    }

    async fn listen(&self, address: SocketAddr, secure: bool, named: fn(u16) -> Option<u16>) -> io::Result<Door> {
        let listener = TcpListener::bind(address).await?;
        let door = CancellationToken::new();
        let address = listener.local_addr()?;
        let tls = secure.then(|| self.tls.clone());
        let accepting = serve::accept(listener, named(address.port()), Arc::clone(&self.shared), tls, door.clone());
        Ok(Door { address, open: door.drop_guard(), accepting: tokio::spawn(accepting) })
    }

    /// Leads datagrams to the backends of tunnels for this port; or for the port and address `led`, from where they come here.
    pub async fn open_datagrams(&self, address: SocketAddr, led: Option<SocketAddr>) -> io::Result<Door> {
        let socket = UdpSocket::bind(address).await?;
        let (address, door) = (socket.local_addr()?, CancellationToken::new());
        let place = led.unwrap_or(address);
        let spot = Spot { ip: place.ip().to_canonical(), apart: led.is_some() };
        let serving = datagrams::serve(socket, (place.port(), spot), Arc::clone(&self.shared), door.clone());
        Ok(Door { address, open: door.drop_guard(), accepting: tokio::spawn(serving) })
    }

    /// In the Prometheus text format; empty where there was nothing.
    pub fn metrics(&self) -> String {
        self.shared.metrics.text()
    }
}

#[cfg(test)]
mod tests;
