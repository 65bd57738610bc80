//! rk's connection to one worker. The worker may be compromised, so the size and rate of its reports are limited.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::OwnedFd;
use std::time::Duration;

use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;
use tracing::Level;

use crate::protocol::{self, Report, Request};
use crate::{Kind, Socket, SocketId};

/// The largest report is the proxy's metrics.
const MAX_REPORT_BYTES: usize = 32 << 20;
/// Each report counts as at least this size, which limits their number.
const MIN_REPORT_COST: usize = 16 << 10;
const MAX_REPORT_BYTES_PER_SECOND: usize = 32 << 20;
const MAX_LOG_CHARACTERS: usize = 2048;
const MAX_SOCKETS: usize = 4096;
const HELLO_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) struct Connection {
    /// The name of the worker's sandbox.
    pub(crate) name: String,
    /// The sockets that the worker has.
    pub(crate) sockets: BTreeMap<SocketId, Socket>,
    pub(crate) is_draining: bool,
    writer: OwnedWriteHalf,
    reports: mpsc::Receiver<(Report, Option<OwnedFd>)>,
    _reader: AbortOnDropHandle<()>,
}

impl Connection {
    /// Receives the worker's sockets and state.
    pub(crate) async fn open(kind: Kind, name: String, stream: UnixStream) -> io::Result<Self> {
        let ((reader, writer), (sender, reports)) = (stream.into_split(), mpsc::channel(1));
        let _reader = AbortOnDropHandle::new(tokio::spawn(read_reports(kind, reader, sender)));
        let mut connection = Self { name, sockets: BTreeMap::new(), is_draining: false, writer, reports, _reader };
        within(HELLO_TIMEOUT, connection.receive_hello()).await?;
        Ok(connection)
    }

    async fn receive_hello(&mut self) -> io::Result<()> {
        loop {
            match self.reports.recv().await.ok_or_else(exited)? {
                (Report::Socket(id), Some(fd)) if self.sockets.len() < MAX_SOCKETS => {
                    self.sockets.extend(Socket::verified(id, fd).map(|socket| (id, socket)));
                }
                (Report::Hello { draining }, _) => {
                    self.is_draining = draining;
                    return Ok(());
                }
                _ => {}
            }
        }
    }

    /// The next report other than a log line. Fails when the worker has exited. Cancel safe.
    pub(crate) async fn receive(&mut self) -> io::Result<Report> {
        self.reports.recv().await.map(|(report, _)| report).ok_or_else(exited)
    }

    pub(crate) async fn send(&mut self, request: &Request) -> io::Result<()> {
        protocol::send(&mut self.writer, request, None).await
    }

    /// Sends a serialized [`Request`].
    pub(crate) async fn send_serialized(&mut self, request: &[u8]) -> io::Result<()> {
        protocol::send_frame(&mut self.writer, request, None).await
    }

    /// Sends the sockets that the worker does not have, and then a serialized [`Request::Configure`].
    pub(crate) async fn send_config(&mut self, sockets: &[Socket], request: &[u8]) -> io::Result<()> {
        let previous = std::mem::take(&mut self.sockets);
        for socket in sockets {
            if !previous.get(&socket.id).is_some_and(|held| held.is_same(socket)) {
                protocol::send(&mut self.writer, &Request::Socket(socket.id), Some(&socket.fd)).await?;
            }
            self.sockets.insert(socket.id, socket.clone());
        }
        self.send_serialized(request).await
    }
}

fn exited() -> io::Error {
    io::Error::other("the process has exited")
}

pub(crate) async fn within<T>(limit: Duration, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let timed_out = |_| io::Error::other(format!("the process did not respond within {} s", limit.as_secs()));
    tokio::time::timeout(limit, work).await.map_err(timed_out)?
}

async fn read_reports(kind: Kind, mut reader: OwnedReadHalf, reports: mpsc::Sender<(Report, Option<OwnedFd>)>) {
    let (mut period, mut cost) = (Instant::now(), 0);
    while let Ok((json, fd)) = protocol::receive_frame(&mut reader, MAX_REPORT_BYTES).await {
        cost += json.len().max(MIN_REPORT_COST);
        match serde_json::from_slice(&json) {
            Ok(Report::Log { level, target, message }) => log(kind, &level, &target, &message),
            Ok(report) => {
                if reports.send((report, fd)).await.is_err() {
                    return;
                }
            }
            Err(_) => tracing::debug!(process = kind.name(), "ignoring an unknown report of a data plane process"),
        }
        if cost >= MAX_REPORT_BYTES_PER_SECOND {
            tokio::time::sleep_until(period + Duration::from_secs(1)).await;
            (period, cost) = (Instant::now(), 0);
        }
    }
}

/// Logs a worker's event under the target of the crate that serves its traffic, so that log filters apply as usual.
#[expect(clippy::cognitive_complexity, reason = "an event's target and level must be constants")]
fn log(kind: Kind, level: &str, module: &str, message: &str) {
    let (process, module, message) = (kind.name(), truncated(module), truncated(message));
    macro_rules! log_as {
        ($target:literal) => {
            match level.parse() {
                Ok(Level::ERROR) => tracing::error!(target: $target, process, "{message}"),
                Ok(Level::WARN) => tracing::warn!(target: $target, process, "{message}"),
                Ok(Level::INFO) => tracing::info!(target: $target, process, "{message}"),
                Ok(Level::DEBUG) => tracing::debug!(target: $target, process, module, "{message}"),
                _ => tracing::trace!(target: $target, process, module, "{message}"),
            }
        };
    }
    match kind {
        Kind::Proxy => log_as!("proxy"),
        Kind::Dns => log_as!("net::dns"),
        Kind::Announcer => log_as!("net::l2_announcer"),
    }
}

/// The log formatter escapes control characters, but does not limit the length.
fn truncated(text: &str) -> String {
    text.trim().chars().take(MAX_LOG_CHARACTERS).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_log_message_is_bounded() {
        assert_eq!(truncated("a\n"), "a");
        assert_eq!(truncated(&"é".repeat(5000)).chars().count(), MAX_LOG_CHARACTERS);
    }

    #[tokio::test]
    async fn skips_unknown_reports_and_false_sockets_of_another_version() {
        let (ours, theirs) = UnixStream::pair().unwrap();
        let (_reader, mut writer) = theirs.into_split();
        let socket = Socket::open(SocketId::Tcp("127.0.0.1:0".parse().unwrap())).unwrap();
        protocol::send_frame(&mut writer, br#"{"Socket":{"Quic":1}}"#, Some(&socket.fd)).await.unwrap();
        for id in [SocketId::Arp, socket.id] {
            protocol::send(&mut writer, &Report::Socket(id), Some(&socket.fd)).await.unwrap();
        }
        protocol::send(&mut writer, &Report::Hello { draining: true }, None).await.unwrap();
        let mut connection = Connection::open(Kind::Proxy, String::new(), ours).await.unwrap();
        assert!(connection.is_draining);
        assert_eq!(connection.sockets.keys().collect::<Vec<_>>(), [&socket.id]);
        drop(writer);
        assert!(connection.receive().await.is_err());
    }
}
