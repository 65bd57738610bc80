//! A worker: it serves traffic, and takes requests from the rk process that connected last.

mod announcer;
mod dns;
mod heap_trim;
mod logging;
mod proxy;
mod service;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io;
use std::num::NonZero;
use std::os::fd::OwnedFd;
use std::process::ExitCode;
use std::time::Duration;

use runtime::sandbox::Sandbox;
use tokio::net::unix::OwnedWriteHalf;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tracing::level_filters::LevelFilter;

use self::heap_trim::HeapTrimmer;
use self::service::{Service, Sockets};
use crate::kind::proxy_budget;
use crate::protocol::{self, Report, Request};
use crate::{Kind, Socket, SocketId};

/// The hidden subcommand that runs a worker.
pub const SUBCOMMAND: &str = "data-plane";
const MAX_PROXY_THREADS: usize = 8;
/// For password hashes.
const MAX_BLOCKING_THREADS: usize = 16;
/// Further log lines are dropped while rk is not running.
const REPORT_QUEUE_LENGTH: usize = 256;
/// Delay after `accept` fails.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// Runs a worker in a new sandbox. Call it before any thread exists, with the arguments after [`SUBCOMMAND`].
pub fn main(arguments: impl IntoIterator<Item = OsString>) -> ExitCode {
    let mut arguments = arguments.into_iter().filter_map(|argument| argument.into_string().ok());
    let kind = arguments.next().and_then(|name| Kind::parse(&name));
    let result = match kind.zip(arguments.next().and_then(|level| level.parse().ok())) {
        Some((kind, level)) => run_in_sandbox(kind, level),
        None => Err(io::Error::other("this is an internal rk command")),
    };
    result.inspect_err(|error| eprintln!("{error}")).map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS)
}

fn run_in_sandbox(kind: Kind, level: LevelFilter) -> io::Result<()> {
    runtime::bound_heap();
    runtime::heap::limit_free_space();
    proxy_budget();
    let Sandbox { control: listener, seccomp } = runtime::sandbox::enter(kind.confinement())?;
    listener.set_nonblocking(true)?;
    let cpus = std::thread::available_parallelism().map_or(1, NonZero::get);
    let (reports, queue) = mpsc::channel(REPORT_QUEUE_LENGTH);
    logging::start(kind, level, reports.clone());
    if let Err(error) = seccomp {
        tracing::warn!(%error, "cannot install a seccomp filter; this process runs without one");
    }
    let trimmer = HeapTrimmer::start()?;
    // This thread applies the configuration, so that a large one does not delay traffic.
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(if kind == Kind::Proxy { cpus.min(MAX_PROXY_THREADS) } else { 1 })
        .max_blocking_threads(MAX_BLOCKING_THREADS)
        .on_thread_park(move || trimmer.note_activity())
        .enable_all()
        .build()?;
    let result = runtime.block_on(async {
        Worker::new(kind, reports, queue).serve_connections(&UnixListener::from_std(listener)?).await;
        Ok(())
    });
    runtime.shutdown_background();
    result
}

/// Serves until the connection ends.
pub(crate) async fn run_in_process(kind: Kind, connection: UnixStream) {
    let (reports, queue) = mpsc::channel(REPORT_QUEUE_LENGTH);
    Worker::new(kind, reports, queue).serve_connection(connection).await.ok();
}

struct Worker {
    kind: Kind,
    /// `None` while draining.
    service: Option<Service>,
    /// The sockets of the current configuration.
    sockets: Sockets,
    /// Reports other than responses.
    queue: mpsc::Receiver<Report>,
    drained: CancellationToken,
}

impl Worker {
    fn new(kind: Kind, reports: mpsc::Sender<Report>, queue: mpsc::Receiver<Report>) -> Self {
        let service = Some(Service::new(kind, reports));
        Self { kind, service, sockets: Sockets::new(), queue, drained: CancellationToken::new() }
    }

    /// Returns when the worker has drained. Only one rk runs at a time, so connections are served in turn.
    async fn serve_connections(mut self, listener: &UnixListener) {
        let drained = self.drained.clone();
        let serve = async {
            loop {
                let Ok((connection, _)) = listener.accept().await else {
                    tokio::time::sleep(ACCEPT_BACKOFF).await;
                    continue;
                };
                if let Err(error) = self.serve_connection(connection).await {
                    tracing::debug!(%error, "the connection to rk has ended");
                }
                if let Some(service) = &self.service {
                    service.disconnected();
                }
            }
        };
        drained.run_until_cancelled(serve).await;
    }

    async fn serve_connection(&mut self, connection: UnixStream) -> io::Result<()> {
        let ((mut reader, mut writer), (sender, mut frames)) = (connection.into_split(), mpsc::channel(1));
        let _reader = AbortOnDropHandle::new(tokio::spawn(async move {
            while let Ok(frame) = protocol::receive_frame(&mut reader, usize::MAX).await
                && sender.send(frame).await.is_ok()
            {}
        }));
        for socket in self.sockets.values() {
            protocol::send(&mut writer, &Report::Socket(socket.id), Some(&socket.fd)).await?;
        }
        protocol::send(&mut writer, &Report::Hello { draining: self.service.is_none() }, None).await?;
        let mut new_sockets = BTreeMap::new();
        loop {
            tokio::select! {
                frame = frames.recv() => {
                    let Some((json, fd)) = frame else { return Ok(()) };
                    // The error could quote a private key.
                    let request = serde_json::from_slice(&json).map_err(|_| io::Error::other("invalid request"))?;
                    drop(json);
                    self.handle(request, fd, &mut new_sockets, &mut writer).await?;
                }
                Some(report) = self.queue.recv() => protocol::send(&mut writer, &report, None).await?,
            }
        }
    }

    async fn handle(
        &mut self,
        request: Request,
        fd: Option<OwnedFd>,
        new_sockets: &mut Sockets,
        writer: &mut OwnedWriteHalf,
    ) -> io::Result<()> {
        let Some(service) = &mut self.service else { return Ok(()) };
        match request {
            Request::Socket(id) => new_sockets.extend(fd.map(|fd| (id, Socket::new(id, fd)))),
            Request::Configure { config, sockets } => {
                self.sockets.append(new_sockets);
                self.sockets.retain(|id: &SocketId, _| sockets.contains(id));
                let result = service.configure(config, &self.sockets).await;
                protocol::send(writer, &Report::Configured(result.map_err(|error| error.to_string())), None).await?;
            }
            Request::UpdateZone(delta) => {
                let result = service.update_zone(delta).map_err(|error| error.to_string());
                protocol::send(writer, &Report::Configured(result), None).await?;
            }
            Request::Resolvers(servers) => service.set_resolvers(servers),
            Request::Metrics => protocol::send(writer, &Report::Metrics(service.metrics()), None).await?,
            Request::Drain => self.drain(),
        }
        Ok(())
    }

    fn drain(&mut self) {
        let Some(service) = self.service.take() else { return };
        self.sockets.clear();
        let (limit, done) = (self.kind.drain_timeout(), self.drained.clone().drop_guard());
        tokio::spawn(async move {
            tokio::time::timeout(limit, service.drain()).await.ok();
            drop(done);
        });
    }
}
