//! The part of a worker that differs between kinds.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;

use net::dns::ZoneDelta;
use tokio::sync::mpsc;

use super::announcer::AnnouncerService;
use super::dns::DnsService;
use super::proxy::ProxyService;
use crate::protocol::Report;
use crate::{Config, Kind, Socket, SocketId};

pub(super) type Sockets = BTreeMap<SocketId, Socket>;

pub(super) enum Service {
    Proxy(ProxyService),
    Dns(Box<DnsService>),
    Announcer(AnnouncerService),
}

impl Service {
    pub(super) fn new(kind: Kind, reports: mpsc::Sender<Report>) -> Self {
        match kind {
            Kind::Proxy => Self::Proxy(ProxyService::default()),
            Kind::Dns => Self::Dns(Box::new(DnsService::new(reports))),
            Kind::Announcer => Self::Announcer(AnnouncerService::default()),
        }
    }

    pub(super) async fn configure(&mut self, config: Config, sockets: &Sockets) -> io::Result<()> {
        match (self, config) {
            (Self::Proxy(proxy), Config::Proxy { table, ports, system_roots }) => {
                proxy.configure(*table, &ports, system_roots, sockets).await
            }
            (Self::Dns(dns), Config::Dns { zone, custom }) => dns.configure(zone, custom, sockets),
            (Self::Announcer(announcer), Config::Announcer(roles)) => announcer.configure(roles, sockets),
            _ => Err(io::Error::other("the configuration is for another kind of process")),
        }
    }

    pub(super) fn update_zone(&self, delta: ZoneDelta) -> io::Result<()> {
        match self {
            Self::Dns(dns) => dns.update_zone(delta),
            _ => Err(io::Error::other("the zone is for another kind of process")),
        }
    }

    pub(super) fn set_resolvers(&self, servers: Vec<SocketAddr>) {
        if let Self::Dns(dns) = self {
            dns.set_resolvers(servers);
        }
    }

    pub(super) fn metrics(&self) -> String {
        match self {
            Self::Proxy(proxy) => proxy.metrics(),
            Self::Dns(dns) => dns.metrics(),
            Self::Announcer(_) => String::new(),
        }
    }

    /// rk has exited, so the configuration may become stale.
    pub(super) fn disconnected(&self) {
        if let Self::Announcer(announcer) = self {
            announcer.step_down();
        }
    }

    pub(super) async fn drain(self) {
        match self {
            Self::Proxy(proxy) => proxy.drain().await,
            Self::Dns(dns) => dns.drain().await,
            Self::Announcer(announcer) => announcer.drain().await,
        }
    }
}

/// The first socket whose ID matches.
pub(super) fn required(sockets: &Sockets, matches: impl Fn(SocketId) -> bool) -> io::Result<&Socket> {
    sockets.values().find(|socket| matches(socket.id)).ok_or_else(|| io::Error::other("a socket is missing"))
}
