//! Port-forward: connects a client to ports in a pod's network namespace.
//!
//! Over SPDY (bare or tunnelled) each connection is a pair of streams, data and error, with the same `requestid`
//! header. Over WebSocket, each port in the query has two channels.

mod channels;

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use client::backoff::until;
use client::format_error;
use egress::relay;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

pub(crate) use self::channels::serve as serve_channels;
use super::spdy::{self, SpdySession, Stream, StreamReader, StreamWriter};
use super::{netns, tunnel};

/// How long one stream of a pair waits for the other. This is the kubelet's timeout.
const PAIRING_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_UNPAIRED_STREAMS: usize = 256;

/// The pod to connect to, with its name and UID for error messages.
#[derive(Clone, Debug)]
pub(crate) struct ForwardTarget {
    pub(crate) pod: String,
    pub(crate) uid: String,
    pub(crate) netns: PathBuf,
}

impl ForwardTarget {
    async fn dial(&self, port: u16) -> Result<TcpStream, String> {
        let failed = |why| format!("error forwarding port {port} to pod {}, uid {}: {why}", self.pod, self.uid);
        netns::dial_localhost(&self.netns, port).await.map_err(|error| failed(format_error(&error)))
    }
}

/// Serves a connection upgraded to SPDY/3.1.
pub(crate) async fn serve<I>(io: I, destination: ForwardTarget)
where
    I: AsyncRead + AsyncWrite + Send + 'static,
{
    match spdy::open(io) {
        Ok(session) => run(session, destination).await,
        Err(error) => tracing::warn!(%error, "cannot set up the SPDY connection for port-forward"),
    }
}

/// Serves SPDY/3.1 tunnelled in a WebSocket.
pub(crate) async fn serve_tunnel<I>(io: I, destination: ForwardTarget)
where
    I: AsyncRead + AsyncWrite + Send + 'static,
{
    let tunnel::WebSocketTunnel { inner, carrier } = tunnel::open(io);
    serve(inner, destination).await;
    if tokio::time::timeout(Duration::from_secs(5), finished(carrier)).await.is_err() {
        tracing::debug!("port-forward client did not close its websocket");
    }
}

async fn finished(carrier: AbortOnDropHandle<()>) {
    if carrier.await.is_err() {
        tracing::debug!("websocket tunnel ended early");
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum StreamType {
    Data,
    Error,
}

/// The role of a stream, from its headers.
struct StreamRole {
    request: String,
    half: StreamType,
    port: u16,
}

impl StreamRole {
    fn from_stream(stream: &Stream) -> Option<StreamRole> {
        let port = stream.headers.get("port")?.parse().ok().filter(|p| *p != 0)?;
        let half = match stream.headers.get("streamtype")? {
            "data" => StreamType::Data,
            "error" => StreamType::Error,
            _ => return None,
        };
        // Old clients open one pair at a time and give no id.
        let request = stream.headers.get("requestid").unwrap_or_default().to_owned();
        Some(StreamRole { request, half, port })
    }
}

struct UnpairedStream {
    half: StreamType,
    stream: Stream,
    since: Instant,
}

async fn run(mut session: SpdySession, destination: ForwardTarget) {
    let destination = Arc::new(destination);
    let mut pairs = PendingPairs::default();
    let mut connections = JoinSet::new();
    loop {
        let stream = tokio::select! {
            stream = session.incoming.recv() => stream,
            () = until(pairs.deadline()) => {
                pairs.expire();
                continue;
            }
            Some(_) = connections.join_next() => continue,
            () = session.closed.cancelled() => None,
        };
        let Some(stream) = stream else { break };
        match pairs.accept(stream) {
            PairingResult::Paired(pair) => {
                connections.spawn(forward(destination.clone(), pair));
            }
            PairingResult::Pending => {}
            PairingResult::Refused(stream) => stream.writer.reset().await,
        }
    }
    // The client has disconnected, so close its connections.
    drop(connections);
    session.close().await;
}

/// The two streams of one connection.
struct StreamPair {
    port: u16,
    data: Stream,
    error: Stream,
}

enum PairingResult {
    Paired(StreamPair),
    Pending,
    Refused(Stream),
}

/// The streams whose counterpart has not arrived yet, by request ID.
#[derive(Default)]
struct PendingPairs(HashMap<String, UnpairedStream>);

impl PendingPairs {
    fn deadline(&self) -> Option<Instant> {
        self.0.values().map(|w| w.since + PAIRING_TIMEOUT).min()
    }

    /// Dropping a stream closes it, which tells the client that the request failed.
    fn expire(&mut self) {
        self.0.retain(|_, w| w.since.elapsed() < PAIRING_TIMEOUT);
    }

    fn accept(&mut self, stream: Stream) -> PairingResult {
        let Some(StreamRole { request, half, port }) = StreamRole::from_stream(&stream) else {
            return PairingResult::Refused(stream);
        };
        match self.0.remove(&request) {
            Some(first) if first.half != half => PairingResult::Paired(match half {
                StreamType::Data => StreamPair { port, data: stream, error: first.stream },
                StreamType::Error => StreamPair { port, data: first.stream, error: stream },
            }),
            // The same stream type was sent twice.
            Some(first) => {
                self.0.insert(request, first);
                PairingResult::Refused(stream)
            }
            None if self.0.len() >= MAX_UNPAIRED_STREAMS => PairingResult::Refused(stream),
            None => {
                self.0.insert(request, UnpairedStream { half, stream, since: Instant::now() });
                PairingResult::Pending
            }
        }
    }
}

async fn forward(destination: Arc<ForwardTarget>, pair: StreamPair) {
    let StreamPair { port, data, error } = pair;
    let mut error = error.writer;
    let reported = match destination.dial(port).await {
        Ok(stream) => {
            copy(stream, data.reader, data.writer).await;
            Ok(())
        }
        Err(text) => error.write_all(text.as_bytes()).await,
    };
    if reported.and(error.shutdown().await).is_err() {
        tracing::trace!("port-forward client disconnected");
    }
}

/// Copies until the pod closes its side. Any further data from the client would be discarded.
async fn copy(stream: TcpStream, mut reader: StreamReader, mut writer: StreamWriter) {
    let (mut from_pod, mut to_pod) = stream.into_split();
    let outward = relay::copy(&mut reader, &mut to_pod);
    let inward = relay::copy_payload(&mut from_pod, &mut writer);
    tokio::pin!(outward, inward);
    let copied = tokio::select! {
        result = &mut inward => result,
        result = &mut outward => match result {
            Ok(()) => inward.await,
            // The client reset the stream, so the rest is not needed.
            Err(error) => Err(error),
        },
    };
    if let Err(error) = copied {
        tracing::debug!(%error, "forwarded connection failed");
    }
}
