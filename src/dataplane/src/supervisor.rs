//! Keeps one worker of a kind running with the desired configuration: adopts it, restarts it, and replaces other
//! versions.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::path::Path;
use std::time::Duration;

use egress::backoff::Backoff;
use net::dns::{HostResolvers, ZoneDelta};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use crate::connection::{Connection, within};
use crate::protocol::{ROLE_RENEWAL_INTERVAL, Report, Request};
use crate::{Config, Kind, Launcher, Socket, SocketId};

/// A worker that takes longer for a request is killed.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// A scrape continues without a worker's metrics after this time.
const METRICS_TIMEOUT: Duration = Duration::from_secs(2);
/// The minimum time between two starts of a worker that keeps crashing.
const RESTART_INTERVAL: Duration = Duration::from_millis(250);
/// The longest back-off for a worker that does not start at all.
const MAX_START_BACKOFF: Duration = Duration::from_secs(8);
/// Bounds the number of queued commands.
const QUEUE_LENGTH: usize = 8;

/// The handle to a kind's worker. Dropping it leaves a sandboxed worker running.
pub struct Supervisor {
    kind: Kind,
    commands: mpsc::Sender<Command>,
    /// The sockets of the workers that were running at startup, until the first configuration.
    adopted: Mutex<BTreeMap<SocketId, Socket>>,
    failures: watch::Receiver<String>,
    _task: AbortOnDropHandle<Option<()>>,
}

enum Command {
    Apply(Desired, oneshot::Sender<bool>),
    UpdateZone(ZoneDelta, oneshot::Sender<bool>),
    SetResolvers(HostResolvers),
    Metrics(oneshot::Sender<String>),
}

struct Desired {
    sockets: Vec<Socket>,
    /// A serialized [`Request::Configure`].
    request: Vec<u8>,
    /// For the DNS server: the same request, with all zone deltas applied.
    updated: Option<Box<Request>>,
    /// The size of the zone deltas that `request` does not contain.
    delta_bytes: usize,
}

impl Supervisor {
    pub(crate) async fn adopt(launcher: Launcher, kind: Kind, stop: CancellationToken) -> Self {
        let mut task = Task::new(launcher, kind);
        task.connect_to_running_workers().await;
        // Packet sockets are not shared between versions, because each announcer must see every frame.
        let outdated = task.outdated.iter().flat_map(|worker| worker.sockets.clone());
        let outdated = outdated.filter(|(id, _)| !matches!(id, SocketId::Arp | SocketId::Ndp));
        // The current worker's copy of a socket wins, so that it is not sent to that worker again.
        let adopted = outdated.chain(task.current.iter().flat_map(|worker| worker.sockets.clone())).collect();
        let ((commands, queue), failures) = (mpsc::channel(QUEUE_LENGTH), task.failures.subscribe());
        let _task = AbortOnDropHandle::new(tokio::spawn(stop.run_until_cancelled_owned(task.run(queue))));
        Self { kind, commands, adopted: Mutex::new(adopted), failures, _task }
    }

    pub fn kind(&self) -> Kind {
        self.kind
    }

    /// The sockets that workers served when rk started. Empty after the first [`Supervisor::apply`].
    pub fn adopted_sockets(&self) -> Vec<Socket> {
        self.adopted.lock().values().cloned().collect()
    }

    /// Returns an adopted socket, or opens a new one in the calling thread's network namespace.
    pub fn open(&self, id: SocketId) -> io::Result<Socket> {
        let adopted = self.adopted.lock().get(&id).cloned();
        adopted.map_or_else(|| Socket::open(id), Ok)
    }

    /// Like [`Supervisor::open`], in another network namespace.
    #[doc(hidden)]
    pub fn open_in(&self, netns: &Path, id: SocketId) -> io::Result<Socket> {
        let adopted = self.adopted.lock().get(&id).cloned();
        Socket::open_in(File::open(netns)?, id, adopted)
    }

    /// Replaces the worker's configuration and sockets. No worker is started without sockets. Returns whether the
    /// configuration is in effect; if not, the supervisor keeps trying.
    pub async fn apply(&self, config: Config, sockets: Vec<Socket>) -> bool {
        self.adopted.lock().clear();
        let request = Request::Configure { config, sockets: sockets.iter().map(Socket::id).collect() };
        let (request, updated) = (serde_json::to_vec(&request), (self.kind == Kind::Dns).then(|| Box::new(request)));
        let (done, applied) = oneshot::channel();
        match request {
            Ok(request) => {
                let desired = Desired { sockets, request, updated, delta_bytes: 0 };
                self.commands.send(Command::Apply(desired, done)).await.ok();
            }
            Err(error) => {
                tracing::error!(process = self.kind.name(), %error, "cannot encode the data plane's configuration");
                return false;
            }
        }
        applied.await.unwrap_or(false)
    }

    /// Changes the zone of the last DNS configuration. Returns whether the change is in effect; if not, the next worker
    /// gets it with the whole zone.
    pub async fn update_zone(&self, delta: ZoneDelta) -> bool {
        let (done, applied) = oneshot::channel();
        self.commands.send(Command::UpdateZone(delta, done)).await.ok();
        applied.await.unwrap_or(false)
    }

    /// Sets the source of the host's DNS servers, which a worker cannot read itself.
    pub async fn set_resolvers(&self, resolvers: HostResolvers) {
        self.commands.send(Command::SetResolvers(resolvers)).await.ok();
    }

    /// The worker's metrics in the Prometheus text format. Empty if no worker responds with valid metrics.
    pub async fn metrics(&self) -> String {
        let (done, metrics) = oneshot::channel();
        self.commands.try_send(Command::Metrics(done)).ok();
        let text = tokio::time::timeout(METRICS_TIMEOUT, metrics).await.ok().and_then(Result::ok).unwrap_or_default();
        if crate::metrics::are_valid(self.kind, &text) {
            return text;
        }
        tracing::warn!(process = self.kind.name(), "ignoring invalid metrics of a data plane process");
        String::new()
    }

    /// Changes to the reason each time that a worker fails.
    pub fn failures(&self) -> watch::Receiver<String> {
        self.failures.clone()
    }
}

struct Task {
    launcher: Launcher,
    kind: Kind,
    /// `None` until the first configuration.
    desired: Option<Desired>,
    current: Option<Connection>,
    /// The memory limit of the current worker, or 0.
    memory_limit: usize,
    /// Workers of other versions. They serve until the current worker does.
    outdated: Vec<Connection>,
    resolvers: Option<HostResolvers>,
    /// When to start a worker after a failure.
    retry: Option<Instant>,
    /// When to repeat the announcer's configuration.
    renewal: Option<Instant>,
    /// The earliest time for the next start, and the interval that led to it.
    next_start: Instant,
    backoff: Backoff,
    failures: watch::Sender<String>,
}

impl Task {
    fn new(launcher: Launcher, kind: Kind) -> Self {
        Self {
            launcher,
            kind,
            desired: None,
            current: None,
            memory_limit: 0,
            outdated: Vec::new(),
            resolvers: None,
            retry: None,
            renewal: None,
            next_start: Instant::now(),
            backoff: Backoff::without_jitter(RESTART_INTERVAL, MAX_START_BACKOFF),
            failures: watch::Sender::default(),
        }
    }

    async fn connect_to_running_workers(&mut self) {
        for name in self.launcher.list(self.kind) {
            let connect =
                async { Connection::open(self.kind, name.clone(), self.launcher.connect(&name).await?).await };
            match connect.await {
                Ok(worker) if worker.is_draining => self.drain(worker),
                Ok(worker) if self.current.is_none() && self.launcher.is_current(self.kind, &name) => {
                    self.current = Some(worker);
                }
                Ok(worker) => self.outdated.push(worker),
                Err(error) => {
                    tracing::debug!(sandbox = name, %error, "removing the sandbox of a dead data plane process");
                    self.launcher.remove(&name).await;
                }
            }
        }
    }

    async fn run(mut self, mut commands: mpsc::Receiver<Command>) {
        loop {
            let (retry, current) = (self.retry.or(self.renewal), self.current.as_mut());
            let result = tokio::select! {
                command = commands.recv() => match command {
                    Some(command) => self.execute(command).await,
                    None => return,
                },
                Some(report) = async { Some(current?.receive().await) } => match report {
                    Ok(Report::NeedResolvers) => within(RESPONSE_TIMEOUT, self.send_resolvers()).await,
                    other => other.map(drop),
                },
                () = tokio::time::sleep_until(retry.unwrap_or_else(Instant::now)), if retry.is_some() => {
                    self.retry = None;
                    self.configure().await
                }
            };
            if let Err(error) = result {
                self.fail(&error).await;
            }
        }
    }

    async fn execute(&mut self, command: Command) -> io::Result<()> {
        match command {
            Command::Apply(desired, done) => {
                self.desired = Some(desired);
                if let Some(retry) = self.retry.take() {
                    tokio::time::sleep_until(retry).await;
                }
                self.configure().await?;
                done.send(true).ok();
            }
            Command::UpdateZone(delta, done) => {
                done.send(self.update_zone(delta).await?).ok();
            }
            Command::SetResolvers(resolvers) => self.resolvers = Some(resolvers),
            Command::Metrics(done) if self.current.is_some() && !done.is_closed() => {
                let request = async {
                    self.worker()?.send(&Request::Metrics).await?;
                    self.response().await
                };
                if let Report::Metrics(text) = within(RESPONSE_TIMEOUT, request).await? {
                    done.send(text).ok();
                }
            }
            Command::Metrics(_) => {}
        }
        Ok(())
    }

    fn worker(&mut self) -> io::Result<&mut Connection> {
        self.current.as_mut().ok_or_else(|| io::ErrorKind::NotConnected.into())
    }

    /// Returns whether a worker has the change.
    async fn update_zone(&mut self, delta: ZoneDelta) -> io::Result<bool> {
        let Some(desired) = &mut self.desired else { return Ok(false) };
        let Some(Request::Configure { config: Config::Dns { zone, .. }, .. }) = desired.updated.as_deref_mut() else {
            return Ok(false);
        };
        let request = serde_json::to_vec(&Request::UpdateZone(delta.clone()))?;
        zone.apply(delta);
        desired.delta_bytes = desired.delta_bytes.saturating_add(request.len());
        let Some(worker) = &mut self.current else { return Ok(false) };
        // The memory limit follows the size of the whole configuration, so send that before the zone can have doubled.
        if desired.delta_bytes > desired.request.len() {
            self.configure().await?;
        } else {
            within(RESPONSE_TIMEOUT, worker.send_serialized(&request)).await?;
            self.configured().await?;
        }
        Ok(true)
    }

    /// Waits until the worker has accepted a configuration or a zone delta.
    async fn configured(&mut self) -> io::Result<()> {
        match within(RESPONSE_TIMEOUT, self.response()).await? {
            Report::Configured(result) => result.map_err(|error| io::Error::other(format!("{error:.200?}"))),
            _ => Err(io::Error::other("the process sent an unexpected response")),
        }
    }

    /// Brings the desired configuration into effect, and then drains the workers of other versions.
    async fn configure(&mut self) -> io::Result<()> {
        if let Some(Desired { request, updated: Some(updated), delta_bytes, .. }) = &mut self.desired
            && *delta_bytes > 0
        {
            (*request, *delta_bytes) = (serde_json::to_vec(&*updated)?, 0);
        }
        let Some(desired) = &self.desired else { return Ok(()) };
        let must_renew = self.kind == Kind::Announcer && !desired.sockets.is_empty();
        self.renewal = must_renew.then(|| Instant::now() + ROLE_RENEWAL_INTERVAL);
        if self.current.is_none() && !desired.sockets.is_empty() {
            // A socket that an outdated worker still serves cannot be replaced.
            if self.outdated.is_empty() {
                desired.sockets.iter().for_each(repair);
            }
            self.start().await?;
        }
        if let (Some(worker), Some(desired)) = (&mut self.current, &self.desired) {
            let limit = self.kind.memory_limit(desired.request.len().next_power_of_two());
            if limit > self.memory_limit {
                self.launcher.limit_memory(&worker.name, limit).await;
                self.memory_limit = limit;
            }
            within(RESPONSE_TIMEOUT, worker.send_config(&desired.sockets, &desired.request)).await?;
            self.configured().await?;
            self.next_start = self.next_start.min(Instant::now() + RESTART_INTERVAL);
            self.backoff.reset();
        }
        for worker in std::mem::take(&mut self.outdated) {
            tracing::info!(process = self.kind.name(), "draining the data plane process of the previous version");
            self.drain(worker);
        }
        Ok(())
    }

    async fn start(&mut self) -> io::Result<()> {
        self.next_start = Instant::now() + self.backoff.next_delay();
        let name = self.launcher.new_name(self.kind);
        let start =
            async { Connection::open(self.kind, name.clone(), self.launcher.spawn(self.kind, &name).await?).await };
        match within(RESPONSE_TIMEOUT, start).await {
            Ok(worker) => (self.current, self.memory_limit) = (Some(worker), 0),
            Err(error) => {
                self.launcher.remove(&name).await;
                return Err(error);
            }
        }
        Ok(())
    }

    /// Waits for the response to a request.
    async fn response(&mut self) -> io::Result<Report> {
        loop {
            match self.worker()?.receive().await? {
                Report::NeedResolvers => self.send_resolvers().await?,
                response => return Ok(response),
            }
        }
    }

    async fn send_resolvers(&mut self) -> io::Result<()> {
        let Some(resolvers) = &mut self.resolvers else { return Ok(()) };
        let (servers, _) = resolvers.current(std::time::Instant::now());
        self.worker()?.send(&Request::Resolvers(servers)).await
    }

    /// Kills the current worker and schedules its replacement.
    async fn fail(&mut self, error: &io::Error) {
        tracing::error!(process = self.kind.name(), %error, "data plane process failed; restarting it");
        self.failures.send_replace(error.to_string());
        self.retry = Some(self.next_start);
        if let Some(worker) = self.current.take() {
            self.launcher.remove(&worker.name).await;
        }
    }

    /// Lets a worker finish its connections, and kills it if it takes too long.
    fn drain(&self, mut worker: Connection) {
        let (launcher, kind) = (self.launcher.clone(), self.kind);
        worker.sockets.clear();
        tokio::spawn(async move {
            let drained = async {
                worker.send(&Request::Drain).await.ok();
                while worker.receive().await.is_ok() {}
            };
            tokio::time::timeout(kind.drain_timeout(), drained).await.ok();
            launcher.remove(&worker.name).await;
        });
    }
}

fn repair(socket: &Socket) {
    if let Err(error) = socket.repair() {
        tracing::warn!(socket = ?socket.id(), %error, "cannot repair a socket of a failed data plane process");
    }
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, SocketAddr};

    use net::dns::{Custom, Record, Zone};
    use tokio::net::{TcpListener, UdpSocket};

    use super::*;

    const ANY_PORT: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

    fn zone_with(ip: [u8; 4]) -> Config {
        let mut zone = Zone::new("test");
        zone.add("a.test", Record::A(ip.into()));
        Config::Dns { zone, custom: Custom::default() }
    }

    async fn look_up(server: &Socket) -> Vec<u8> {
        let (client, mut response) = (UdpSocket::bind(ANY_PORT).await.unwrap(), [0; 512]);
        let query = b"\0\x01\x01\0\0\x01\0\0\0\0\0\0\x01a\x04test\0\0\x01\0\x01";
        client.send_to(query, server.local_address().unwrap()).await.unwrap();
        let length = client.recv(&mut response).await.unwrap();
        response[length - 4..length].to_vec()
    }

    #[tokio::test]
    async fn applies_each_configuration_and_recovers_from_a_rejected_one() {
        let dns = Supervisor::adopt(Launcher::in_process(), Kind::Dns, CancellationToken::new()).await;
        assert_eq!(dns.metrics().await, "");
        let ids = [SocketId::Udp { address: ANY_PORT, destination: None }, SocketId::Tcp(ANY_PORT)];
        let sockets = ids.map(|id| dns.open(id).unwrap());
        assert!(!dns.apply(zone_with([10, 0, 0, 1]), sockets[..1].to_vec()).await, "the TCP socket is missing");
        dns.failures().changed().await.unwrap();
        for ip in [[10, 0, 0, 1], [10, 0, 0, 2]] {
            assert!(dns.apply(zone_with(ip), sockets.to_vec()).await);
            assert_eq!(look_up(&sockets[0]).await, ip);
        }
        assert!(dns.metrics().await.contains("coredns_dns_requests_total"));
    }

    #[tokio::test]
    async fn a_restarted_dns_process_gets_the_zone_with_all_deltas() {
        let mut task = Task::new(Launcher::in_process(), Kind::Dns);
        let ids = [SocketId::Udp { address: ANY_PORT, destination: None }, SocketId::Tcp(ANY_PORT)];
        let sockets = ids.map(|id| Socket::open(id).unwrap()).to_vec();
        let config = zone_with([10, 0, 0, 0]);
        let request = Request::Configure { config, sockets: sockets.iter().map(Socket::id).collect() };
        let (request, updated) = (serde_json::to_vec(&request).unwrap(), Some(Box::new(request)));
        task.desired = Some(Desired { sockets: sockets.clone(), request, updated, delta_bytes: 0 });
        let move_to = |last: u8| {
            let mut delta = ZoneDelta::default();
            delta.change("a.test", Record::A([10, 0, 0, last - 1].into()), -1);
            delta.change("a.test", Record::A([10, 0, 0, last].into()), 1);
            delta
        };
        assert!(!task.update_zone(move_to(1)).await.unwrap(), "no worker is running");
        task.configure().await.unwrap();
        assert_eq!(look_up(&sockets[0]).await, [10, 0, 0, 1]);
        let mut deltas = 0;
        for last in 2..22 {
            assert!(task.update_zone(move_to(last)).await.unwrap());
            assert_eq!(look_up(&sockets[0]).await, [10, 0, 0, last]);
            deltas += task.desired.iter().filter(|desired| desired.delta_bytes > 0).count();
        }
        assert!((10..20).contains(&deltas), "{deltas} changes were sent as deltas");
    }

    #[tokio::test]
    async fn a_port_is_free_once_a_configuration_without_it_is_applied() {
        let proxy = Supervisor::adopt(Launcher::in_process(), Kind::Proxy, CancellationToken::new()).await;
        let config = || Config::proxy(proxy::Table::default(), BTreeMap::new());
        let socket = proxy.open(SocketId::Tcp(ANY_PORT)).unwrap();
        let address = socket.local_address().unwrap();
        assert!(proxy.apply(config(), vec![socket]).await);
        assert!(TcpListener::bind(address).await.is_err());
        assert!(proxy.apply(config(), Vec::new()).await);
        TcpListener::bind(address).await.unwrap();
    }
}
