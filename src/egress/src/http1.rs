//! The HTTP/1.1 client, on a stream that the caller has connected. Callers set their own timeouts and body size limits.

use http::{HeaderName, HeaderValue, Request, Response};
use hyper::body::{Body, Incoming};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};

pub use hyper::client::conn::http1::{Builder, SendRequest};

/// A connected stream, with or without TLS.
pub trait Stream: AsyncRead + AsyncWrite + Unpin + Send + 'static {}
impl<S: AsyncRead + AsyncWrite + Unpin + Send + 'static> Stream for S {}

pub trait RequestBody:
    Body<Data: Send, Error: Into<Box<dyn std::error::Error + Send + Sync>>> + Send + 'static
{
}
impl<B: Body<Data: Send, Error: Into<Box<dyn std::error::Error + Send + Sync>>> + Send + 'static> RequestBody for B {}

/// Sends one request. The connection closes at the end of the response body, unless the response upgrades it.
pub fn send<B: RequestBody>(
    stream: impl Stream,
    request: Request<B>,
) -> impl Future<Output = hyper::Result<Response<Incoming>>> {
    let opening = open(stream);
    async move { opening.await?.send_request(request).await }
}

/// Opens a connection for several requests. A background task drives it until the sender and all responses are dropped.
pub fn open<B: RequestBody>(stream: impl Stream) -> impl Future<Output = hyper::Result<SendRequest<B>>> {
    // A TLS stream is large. Boxing the handshake keeps it out of the callers' futures.
    let handshake = Box::pin(handshake(stream, None));
    async move {
        let (sender, connection) = handshake.await?;
        tokio::spawn(connection);
        Ok(sender)
    }
}

/// Like [`open`], but the caller runs the returned future, for example to track or abort it. `max_buffer` limits the
/// connection's buffers, in bytes.
pub async fn handshake<S: Stream, B: RequestBody>(
    stream: S,
    max_buffer: Option<usize>,
) -> hyper::Result<(SendRequest<B>, impl Future<Output = ()> + Send + 'static)> {
    let mut builder = Builder::new();
    if let Some(size) = max_buffer {
        builder.max_buf_size(size);
    }
    handshake_with(builder, stream).await
}

/// Like [`handshake`], with the caller's parser settings and limits.
pub async fn handshake_with<S: Stream, B: RequestBody>(
    builder: Builder,
    stream: S,
) -> hyper::Result<(SendRequest<B>, impl Future<Output = ()> + Send + 'static)> {
    let (sender, connection) = builder.handshake(TokioIo::new(stream)).await?;
    // A request in progress gets the error too, so a debug message is enough.
    let logged = |result: hyper::Result<()>| {
        result.unwrap_or_else(|error| tracing::debug!(%error, "outbound HTTP connection failed"));
    };
    Ok((sender, futures::FutureExt::map(connection.with_upgrades(), logged)))
}

/// Appends a header line, with the name capitalized as by Go and Traefik. Many embedded servers compare names exactly.
#[doc(hidden)]
pub fn write_header(output: &mut Vec<u8>, name: &HeaderName, value: &HeaderValue) {
    let mut name = name.as_str();
    if let Some(rest) = name.strip_prefix("sec-websocket-") {
        output.extend_from_slice(b"Sec-WebSocket-");
        name = rest;
    }

    let mut starts_word = true;
    output.extend(name.bytes().map(|byte| {
        let written = if starts_word { byte.to_ascii_uppercase() } else { byte };
        starts_word = byte == b'-';
        written
    }));

    output.extend_from_slice(b": ");
    output.extend_from_slice(value.as_bytes());
    output.extend_from_slice(b"\r\n");
}
