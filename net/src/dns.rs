//! The node's DNS server. It serves the cluster zone from memory and forwards other names to the host's resolvers.
//!
//! [`answer`], [`zone`] and [`custom`] do no I/O. [`server`] owns the listening sockets, [`upstream`] forwards queries,
//! and [`cache`] stores the responses. There are no timers or background refreshes.

pub(crate) mod fuzz;

mod answer;
mod cache;
mod client_limits;
mod custom;
mod health;
mod metrics;
mod resolv;
mod response;
mod server;
mod upstream;
mod zone;

pub use crate::compat::in_dns::*;
pub use custom::{Block, Custom, FixedRecord, FixedResponse, Forward, Rewrite, Servers, is_within};
pub use resolv::{HostResolvers, ResolverSource};
pub use zone::{Record, Zone, ZoneDelta};

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use tokio::net::{TcpListener, UdpSocket};
use tokio_util::sync::{CancellationToken, DropGuard};

use server::Shared;

/// The listen address and the source of upstream resolvers.
#[derive(Clone, Debug)]
pub struct DnsConfig {
    /// The UDP and TCP listen address. Port 0 picks a port that is free for both.
    pub listen: SocketAddr,
    /// The host's resolv.conf, reloaded when it changes. If it only lists a loopback stub,
    /// `/run/systemd/resolve/resolv.conf` is used instead.
    pub resolv_conf: PathBuf,
}

#[derive(Debug, thiserror::Error)]
pub enum DnsError {
    #[error("cannot listen on {addr}")]
    Listen { addr: SocketAddr, source: io::Error },
}

/// A running server; stops when the last clone is dropped or on [`Dns::stop`].
#[derive(Clone, Debug)]
pub struct Dns {
    addr: SocketAddr,
    shared: Arc<Shared>,
    stop: CancellationToken,
    _stop_on_drop: Arc<DropGuard>,
}

impl Dns {
    /// Binds both sockets and starts serving. All queries get SERVFAIL, which clients retry, until the first
    /// [`Dns::set_zone`].
    pub async fn start(config: DnsConfig) -> Result<Dns, DnsError> {
        let listen = |source| DnsError::Listen { addr: config.listen, source };
        let (udp, tcp) = server::bind(config.listen).await.map_err(listen)?;
        let addr = udp.local_addr().map_err(listen)?;
        let shared = Shared::new(HostResolvers::new(config.resolv_conf.clone(), addr).into_source());
        Ok(Self::spawn(udp, tcp, addr, shared))
    }

    /// Serves bound, non-blocking sockets, which other processes may serve at the same time. Must be called within a
    /// tokio runtime.
    pub fn serve(
        udp: std::net::UdpSocket,
        tcp: std::net::TcpListener,
        zone: Zone,
        custom: Custom,
        resolvers: ResolverSource,
    ) -> io::Result<Dns> {
        let (addr, shared) = (udp.local_addr()?, Shared::new(resolvers));
        shared.set_zone(zone);
        shared.set_custom(custom);
        Ok(Self::spawn(UdpSocket::from_std(udp)?, TcpListener::from_std(tcp)?, addr, shared))
    }

    /// Serves another pair of bound, non-blocking sockets, until the guard is dropped.
    #[doc(hidden)]
    pub fn also_serve(&self, udp: std::net::UdpSocket, tcp: std::net::TcpListener) -> io::Result<DropGuard> {
        let stop = self.stop.child_token();
        server::spawn(UdpSocket::from_std(udp)?, TcpListener::from_std(tcp)?, &self.shared, &stop);
        Ok(stop.drop_guard())
    }

    fn spawn(udp: UdpSocket, tcp: TcpListener, addr: SocketAddr, shared: Shared) -> Dns {
        let shared = Arc::new(shared);
        let stop = CancellationToken::new();
        server::spawn(udp, tcp, &shared, &stop);
        let guard = Arc::new(stop.clone().drop_guard());
        Dns { addr, shared, stop, _stop_on_drop: guard }
    }

    pub fn addr(&self) -> SocketAddr {
        self.addr
    }

    /// Replaces the zone.
    pub fn set_zone(&self, zone: Zone) {
        self.shared.set_zone(zone);
    }

    /// Changes the zone atomically. Does nothing before the first [`Dns::set_zone`].
    pub fn update_zone(&self, delta: ZoneDelta) {
        self.shared.update_zone(delta);
    }

    /// Replaces the custom configuration for names outside the cluster zone.
    pub fn set_custom(&self, custom: Custom) {
        self.shared.set_custom(custom);
    }

    /// Returns a handle to the server's metrics.
    pub fn metrics(&self) -> DnsMetrics {
        DnsMetrics(Arc::clone(&self.shared))
    }

    /// Stops receiving, and returns when the received queries are answered and the TCP connections have ended.
    pub async fn drain(&self) {
        self.shared.draining.cancel();
        self.shared.stopped().await;
    }

    /// Stops answering and closes the sockets.
    pub async fn stop(&self) {
        self.stop.cancel();
        self.shared.stopped().await;
    }
}

/// A handle to a DNS server's metrics. It does not keep the server running.
#[derive(Clone, Debug)]
pub struct DnsMetrics(Arc<Shared>);

impl DnsMetrics {
    /// Renders the metrics in the Prometheus text format, under CoreDNS's names. Empty if nothing was recorded.
    pub fn text(&self) -> String {
        self.0.metrics()
    }
}
