//! Runs the DNS server on the sockets that rk passes, and gets the host's DNS servers from rk.

use std::io;
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use net::dns::{Custom, Dns, Zone, ZoneDelta};
use tokio::sync::{Mutex, mpsc, watch};
use tokio::time::Instant;
use tokio_util::sync::DropGuard;

use super::service::{Sockets, required};
use crate::protocol::Report;
use crate::{Socket, SocketId};

/// The minimum time between two requests for the host's DNS servers.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// How long a query waits for rk's response before it uses the previous servers.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(100);

pub(super) struct DnsService {
    /// The server, with its sockets on the host.
    running: Option<(Dns, SocketPair)>,
    /// The sockets in the DNS pod. They change without a restart of the server.
    pod: Option<(DropGuard, SocketPair)>,
    resolvers: Arc<Resolvers>,
}

/// The UDP and the TCP socket of one address.
struct SocketPair {
    udp: Socket,
    tcp: Socket,
}

impl SocketPair {
    fn find(sockets: &Sockets, in_pod: bool) -> io::Result<Self> {
        let udp =
            required(sockets, |id| matches!(id, SocketId::Udp { destination, .. } if destination.is_some() == in_pod))?;
        let ip = udp.local_address().map(|address| address.ip());
        let tcp = required(sockets, |id| matches!(id, SocketId::Tcp(address) if Some(address.ip()) == ip))?;

        Ok(Self { udp: udp.clone(), tcp: tcp.clone() })
    }

    fn is_same(&self, other: &Self) -> bool {
        self.udp.is_same(&other.udp) && self.tcp.is_same(&other.tcp)
    }

    fn duplicate(&self) -> io::Result<(UdpSocket, TcpListener)> {
        Ok((self.udp.fd.try_clone()?.into(), self.tcp.fd.try_clone()?.into()))
    }
}

/// The host's DNS servers. They are refreshed on demand, so that an idle server does no work.
struct Resolvers {
    servers: watch::Sender<Vec<SocketAddr>>,
    reports: mpsc::Sender<Report>,
    refresh: Mutex<Refresh>,
}

#[derive(Default)]
struct Refresh {
    last: Option<Instant>,
    /// The request that rk has not responded to yet. Queries do not wait again until it has.
    pending: Option<watch::Receiver<Vec<SocketAddr>>>,
}

impl Resolvers {
    async fn current(self: Arc<Self>) -> Vec<SocketAddr> {
        let mut refresh = self.refresh.lock().await;
        if refresh.last.is_none_or(|last| last.elapsed() >= REFRESH_INTERVAL) {
            let is_rk_away = refresh.pending.take().is_some_and(|pending| !pending.has_changed().unwrap_or(true));
            let mut response = self.servers.subscribe();
            // Leave room in the queue for log lines.
            let is_sent = self.reports.capacity() == self.reports.max_capacity() || !is_rk_away;
            let is_sent = is_sent && self.reports.try_send(Report::NeedResolvers).is_ok();
            if is_rk_away || !is_sent || tokio::time::timeout(REFRESH_TIMEOUT, response.changed()).await.is_err() {
                refresh.pending = Some(response);
            }
            refresh.last = Some(Instant::now());
        }
        self.servers.borrow().clone()
    }
}

impl DnsService {
    pub(super) fn new(reports: mpsc::Sender<Report>) -> Self {
        let resolvers = Resolvers { servers: watch::Sender::default(), reports, refresh: Mutex::default() };
        Self { running: None, pod: None, resolvers: Arc::new(resolvers) }
    }

    pub(super) fn configure(&mut self, zone: Zone, custom: Custom, sockets: &Sockets) -> io::Result<()> {
        let host = SocketPair::find(sockets, false)?;
        match &self.running {
            Some((dns, old)) if old.is_same(&host) => {
                dns.set_custom(custom);
                dns.set_zone(zone);
            }
            _ => self.start(zone, custom, host)?,
        }

        self.serve_pod(SocketPair::find(sockets, true).ok())
    }

    fn start(&mut self, zone: Zone, custom: Custom, host: SocketPair) -> io::Result<()> {
        // rk may exit before the first query is forwarded.
        self.resolvers.reports.try_send(Report::NeedResolvers).ok();
        let resolvers = Arc::clone(&self.resolvers);

        let (udp, tcp) = host.duplicate()?;
        let dns = Dns::serve(udp, tcp, zone, custom, Box::new(move || Box::pin(resolvers.clone().current())))?;
        self.running = Some((dns, host));
        self.pod = None;
        Ok(())
    }

    fn serve_pod(&mut self, wanted: Option<SocketPair>) -> io::Result<()> {
        self.pod.take_if(|(_, old)| !wanted.as_ref().is_some_and(|wanted| wanted.is_same(old)));

        if let (None, Some(wanted), Some((dns, _))) = (&self.pod, wanted, &self.running) {
            let (udp, tcp) = wanted.duplicate()?;
            self.pod = Some((dns.also_serve(udp, tcp)?, wanted));
        }
        Ok(())
    }

    pub(super) fn update_zone(&self, delta: ZoneDelta) -> io::Result<()> {
        let (dns, ..) = self.running.as_ref().ok_or_else(|| io::Error::other("there is no zone to update"))?;
        dns.update_zone(delta);
        Ok(())
    }

    pub(super) fn set_resolvers(&self, servers: Vec<SocketAddr>) {
        self.resolvers.servers.send_replace(servers);
    }

    pub(super) fn metrics(&self) -> String {
        self.running.as_ref().map(|(dns, ..)| dns.metrics().text()).unwrap_or_default()
    }

    pub(super) async fn drain(self) {
        let _pod = self.pod.map(|(serving, _)| serving);
        if let Some(dns) = self.running.map(|(dns, ..)| dns) {
            dns.drain().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn queries_use_fresh_servers_and_wait_only_once_while_rk_is_away() {
        let (reports, mut queue) = mpsc::channel(8);
        let service = DnsService::new(reports);
        let servers: Vec<SocketAddr> = vec!["192.0.2.1:53".parse().unwrap()];
        let respond = async {
            assert!(matches!(queue.recv().await, Some(Report::NeedResolvers)));
            service.set_resolvers(servers.clone());
        };
        assert_eq!(tokio::join!(service.resolvers.clone().current(), respond).0, servers);
        assert_eq!(service.resolvers.clone().current().await, servers);
        assert!(queue.is_empty(), "the list is still fresh");
        for expected in [REFRESH_TIMEOUT, Duration::ZERO, Duration::ZERO] {
            tokio::time::advance(REFRESH_INTERVAL).await;
            let start = Instant::now();
            assert_eq!(service.resolvers.clone().current().await, servers);
            assert_eq!((start.elapsed(), queue.len()), (expected, 1));
        }
    }
}
