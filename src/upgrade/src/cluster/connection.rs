//! Requests under `/rk/v1/upgrade/`, and the bounded reading of their bodies.

use super::protocol::PREFIX;
use anyhow::{Context, anyhow, ensure};
use bytes::Bytes;
use egress::http1;
use futures::{FutureExt as _, Stream, StreamExt as _, TryStreamExt as _, stream};
use http::{Method, Request, Response, StatusCode, header};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, Full, StreamBody};
use hyper::body::{Body, Frame};
use membership::tunnel::connections::ClientFactory;
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncBufRead, AsyncBufReadExt as _, AsyncReadExt as _};
use tokio_util::io::{ReaderStream, StreamReader};

/// The timeout for a response, and for each further piece of its body.
pub(super) const TIMEOUT: Duration = Duration::from_secs(60);
/// The limit of a JSON message.
pub(super) const MAX_MESSAGE_BYTES: u64 = 64 << 10;
/// The limit of the facts of all machines.
pub(super) const MAX_SURVEY_BYTES: u64 = 16 << 20;
/// Executables are read and sent in pieces of this size. Other requests wait while a piece is encrypted.
pub(super) const CHUNK_BYTES: usize = 32 << 10;

pub(super) type Reader = Pin<Box<dyn AsyncBufRead + Send>>;
pub(super) type BoxError = Box<dyn std::error::Error + Send + Sync>;
pub(super) type Chunks = stream::BoxStream<'static, io::Result<Bytes>>;

/// An HTTP error response.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct Refusal {
    pub status: StatusCode,
    pub message: String,
}

impl Refusal {
    pub(super) fn new(status: StatusCode, message: impl Into<String>) -> Self {
        Self { status, message: message.into() }
    }
}

/// Marks a network failure, after which a retry may succeed.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct Unavailable(pub(super) String);

/// Whether the server responded with this status.
pub(super) fn has_status(error: &anyhow::Error, status: StatusCode) -> bool {
    error.downcast_ref::<Refusal>().is_some_and(|refusal| refusal.status == status)
}

/// The cluster's servers. Each request has its own connection, so a download does not delay a node's heartbeats.
#[derive(Clone)]
pub struct Servers {
    urls: Arc<dyn Fn() -> Vec<String> + Send + Sync>,
    client: ClientFactory,
    /// The server that accepted the last request.
    preferred: Arc<Mutex<Option<String>>>,
}

impl Servers {
    pub fn new(urls: impl Fn() -> Vec<String> + Send + Sync + 'static, client: ClientFactory) -> Self {
        Self { urls: Arc::new(urls), client, preferred: Arc::default() }
    }

    pub(super) fn urls(&self) -> Vec<String> {
        (self.urls)()
    }

    /// Tries one server after another. `stall` is the timeout for each piece of the response's body.
    pub(super) async fn send(
        &self,
        method: Method,
        path: &str,
        body: Bytes,
        stall: Duration,
    ) -> anyhow::Result<Reader> {
        let preferred = self.preferred.lock().clone();
        let mut urls = self.urls();
        urls.sort_by_key(|url| Some(url) != preferred.as_ref());
        let mut failure = anyhow!(Refusal::new(StatusCode::NOT_FOUND, "no other server is known"));
        for url in urls {
            let sending = self.send_to(&url, method.clone(), path, full(body.clone()), stall);
            match with_timeout(sending).await {
                Ok(reader) => {
                    *self.preferred.lock() = Some(url);
                    return Ok(reader);
                }
                // A server that is busy or unreachable may serve the request later, so its error matters most.
                Err(_) if has_status(&failure, StatusCode::TOO_MANY_REQUESTS) => {}
                Err(error)
                    if has_status(&error, StatusCode::NOT_FOUND) && !has_status(&failure, StatusCode::NOT_FOUND) => {}
                Err(error) => failure = error,
            }
        }
        Err(failure)
    }

    /// Sends a request to one server, without a timeout for the response.
    pub(super) async fn send_to(
        &self,
        url: &str,
        method: Method,
        path: &str,
        body: UnsyncBoxBody<Bytes, io::Error>,
        stall: Duration,
    ) -> anyhow::Result<Reader> {
        let https = (self.client)(url)?;
        let stream = Box::pin(https.connect()).await?;
        let request = Request::builder().method(method).uri(format!("{PREFIX}{path}"));
        let mut request = request.header(header::HOST, url.trim_start_matches("https://")).body(body)?;
        https.authorize(request.headers_mut());

        let response =
            Box::pin(http1::send(stream, request)).await.with_context(|| format!("cannot send a request to {url}"))?;
        check_status(response.map(|body| reader(body, stall))).await
    }
}

/// Sends a request over a Kubernetes client's connection.
pub(super) async fn send_with_client(
    client: &kube::Client,
    method: Method,
    path: &str,
    body: Bytes,
    stall: Duration,
) -> anyhow::Result<Reader> {
    let request = Request::builder().method(method).uri(format!("{PREFIX}{path}")).body(body.into())?;
    with_timeout(async { check_status(client.send(request).await?.map(|body| reader(body, stall))).await }).await
}

pub(super) async fn with_timeout<T>(request: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    tokio::time::timeout(TIMEOUT, request).await.context("the server did not respond in time")?
}

async fn check_status(response: Response<Reader>) -> anyhow::Result<Reader> {
    let (status, mut body) = (response.status(), response.into_body());
    if status.is_success() {
        return Ok(body);
    }
    let explanation = read_json::<serde_json::Value>(&mut body, MAX_MESSAGE_BYTES).await.unwrap_or_default();
    let fallback = || format!("the server responded with {status}");
    Err(Refusal::new(status, explanation["message"].as_str().map_or_else(fallback, str::to_owned)).into())
}

pub(super) fn full(bytes: Bytes) -> UnsyncBoxBody<Bytes, io::Error> {
    Full::new(bytes).map_err(|never| match never {}).boxed_unsync()
}

pub(super) fn streamed(chunks: Chunks) -> UnsyncBoxBody<Bytes, io::Error> {
    StreamBody::new(chunks.map_ok(Frame::data)).boxed_unsync()
}

/// Reads an HTTP body. A read fails if no data arrives within `stall`.
pub(super) fn reader<B>(body: B, stall: Duration) -> Reader
where
    B: Body<Data = Bytes> + Send + 'static,
    B::Error: Into<BoxError>,
{
    read_with_timeout(yielding(body.into_data_stream().map_err(to_io_error)), stall)
}

/// Lets other tasks run between chunks. By default, Tokio interrupts a task only after 128 operations. On a slow CPU,
/// a few transfers would then delay each step of a node's heartbeat by seconds.
fn yielding(chunks: impl Stream<Item = io::Result<Bytes>> + Send + 'static) -> Chunks {
    chunks.then(|chunk| tokio::task::yield_now().map(|()| chunk)).boxed()
}

fn to_io_error(error: impl Into<BoxError>) -> io::Error {
    io::Error::other(error)
}

fn read_with_timeout(chunks: Chunks, stall: Duration) -> Reader {
    let timed = stream::unfold(chunks, move |mut chunks| async move {
        let stalled = || Some(Err(io::Error::new(io::ErrorKind::TimedOut, "the transfer has stalled")));
        let chunk = tokio::time::timeout(stall, chunks.next()).await.unwrap_or_else(|_| stalled())?;
        Some((chunk, chunks))
    });
    Box::pin(StreamReader::new(timed.fuse()))
}

/// Encodes a value as one line of JSON.
pub(super) fn json_line(value: &impl Serialize) -> Bytes {
    // Serialization cannot fail for the types of the protocol.
    let mut line = serde_json::to_vec(value).unwrap_or_default();
    line.push(b'\n');
    line.into()
}

/// A line of JSON, followed by the content.
pub(super) fn with_header(header: &impl Serialize, content: Reader) -> Chunks {
    yielding(stream::iter([Ok(json_line(header))]).chain(ReaderStream::with_capacity(content, CHUNK_BYTES)))
}

/// Reads one line of at most `limit` bytes.
pub(super) async fn read_line(reader: &mut Reader, limit: u64) -> anyhow::Result<Vec<u8>> {
    let mut line = Vec::new();
    let length = reader.take(limit + 1).read_until(b'\n', &mut line).await?;
    ensure!(length > 0, "the connection was closed");
    ensure!(length as u64 <= limit, "the message is larger than {limit} bytes");
    Ok(line)
}

pub(super) async fn read_json<T: DeserializeOwned>(reader: &mut Reader, limit: u64) -> anyhow::Result<T> {
    serde_json::from_slice(&read_line(reader, limit).await?).context("the message is malformed")
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::task::Poll;

    #[tokio::test]
    async fn rejects_an_oversized_message() {
        let mut body = reader(full(Bytes::from_static(b"1234\n123456\n")), TIMEOUT);
        assert_eq!(read_json::<u32>(&mut body, 5).await.unwrap(), 1234);
        assert_eq!(read_json::<u32>(&mut body, 5).await.unwrap_err().to_string(), "the message is larger than 5 bytes");
    }

    /// The most bytes that `chunks` returns in one poll of its task.
    async fn largest_burst(mut chunks: Chunks) -> usize {
        let (mut burst, mut largest) = (0, 0);
        loop {
            match futures::poll!(chunks.next()) {
                Poll::Ready(Some(chunk)) => burst += chunk.unwrap().len(),
                Poll::Ready(None) => return largest,
                Poll::Pending => burst = 0,
            }
            largest = largest.max(burst);
        }
    }

    #[tokio::test]
    async fn a_transfer_yields_after_each_chunk() {
        let executable = || -> Reader { Box::pin(io::Cursor::new(vec![0; 10 * CHUNK_BYTES])) };
        assert_eq!(largest_burst(with_header(&"header", executable())).await, CHUNK_BYTES);
        let received = reader(streamed(ReaderStream::with_capacity(executable(), CHUNK_BYTES).boxed()), TIMEOUT);
        assert_eq!(largest_burst(ReaderStream::with_capacity(received, CHUNK_BYTES).boxed()).await, CHUNK_BYTES);
    }

    #[tokio::test(start_paused = true)]
    async fn a_stalled_body_times_out() {
        let mut body = reader(streamed(stream::pending().boxed()), TIMEOUT);
        assert_eq!(read_line(&mut body, 5).await.unwrap_err().to_string(), "the transfer has stalled");
    }
}
