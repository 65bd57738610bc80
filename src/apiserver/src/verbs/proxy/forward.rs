//! One HTTP/1.1 exchange with a node or proxy target, including protocol upgrades and link rewriting.

use std::{io, sync::Arc, time::Duration};

use bytes::Bytes;
use egress::relay;
use futures::{Stream, StreamExt, stream};
use http::{
    HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode, Uri,
    header::{
        ACCEPT_ENCODING, AUTHORIZATION, CONNECTION, CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE, HOST, LOCATION,
        UPGRADE,
    },
};
use http_body_util::{BodyExt, BodyStream};
use hyper::{body::Incoming, upgrade::OnUpgrade};
use hyper_util::rt::TokioIo;
use objects::status::Status;
use tokio::io::{AsyncRead, AsyncWrite};

use super::html::{LinkPrefix, Rewriter};
use crate::{
    support::{
        body::{Body, BoxError, RequestBody},
        dial::NodeStream,
        memory_budget::MemoryReservation,
    },
    verbs::request_context::RequestContext,
};

/// The hop-by-hop headers.
const HOP_BY_HOP_HEADERS: [&str; 7] =
    ["connection", "keep-alive", "proxy-connection", "te", "trailer", "transfer-encoding", "http2-settings"];

/// The read buffer for the backend, and so the limit for its response headers.
const READ_BUFFER_BYTES: usize = 64 << 10;
/// The memory of an unread stream: this buffer plus the tunnel's window of 256 KiB.
const STREAM_MEMORY_BYTES: usize = READ_BUFFER_BYTES + (256 << 10);
/// An upgraded connection also holds up to one write for each direction.
const UPGRADE_MEMORY_BYTES: usize = 2 * relay::WRITE_BYTES;
/// How long the backend may take to read the remaining input after a write to the client has failed.
const INPUT_DRAIN_TIMEOUT: Duration = Duration::from_secs(30);

/// The request to send to the backend.
pub(crate) struct ProxyRequest {
    pub(crate) method: Method,
    pub(crate) uri: Uri,
    pub(crate) host: String,
    /// The prefix for rewriting `Location` and HTML links in the response.
    pub(crate) rewrite: Option<LinkPrefix>,
}

impl ProxyRequest {
    /// Sends the request on `stream` and returns the backend's response.
    pub(crate) async fn run(
        self,
        call: &mut RequestContext,
        stream: Box<dyn NodeStream>,
    ) -> Result<Response<Body>, Status> {
        let unreachable = |error: hyper::Error| {
            let why: &dyn std::fmt::Display = match error.is_incomplete_message() || error.is_canceled() {
                true => &"the connection was lost before a response was received",
                false => &error,
            };
            Status::unavailable(format!("error trying to reach {}: {why}", self.host))
        };
        // Charge the stream to the user, so that one user's streams cannot crowd out others.
        let reservation = call.api.memory.reserve(&call.user.name)?;
        let wants_upgrade = call.headers().contains_key(UPGRADE);
        reservation.grow(STREAM_MEMORY_BYTES + if wants_upgrade { UPGRADE_MEMORY_BYTES } else { 0 })?;
        let shaken = egress::http1::handshake(stream, Some(READ_BUFFER_BYTES)).await;
        let (mut sender, connection) = shaken.map_err(unreachable)?;
        let held = reservation.clone();
        call.api.tasks.spawn(async move {
            let _until_the_end = held;
            connection.await;
        });
        let upgrade = call.head.extensions.remove::<OnUpgrade>();
        let mut request: Request<RequestBody> = Request::new(call.take_body().unwrap_or_else(empty));
        *request.method_mut() = self.method.clone();
        *request.uri_mut() = self.uri.clone();
        *request.headers_mut() = forwarded(call.headers(), &self.host, wants_upgrade);
        if let Some(prefix) = &self.rewrite {
            // HTML must be uncompressed to be rewritten.
            request.headers_mut().remove(ACCEPT_ENCODING);
            if let Ok(uri) = HeaderValue::from_str(&format!("{}{}", prefix.path, self.uri.path())) {
                request.headers_mut().insert(HeaderName::from_static("x-forwarded-uri"), uri);
            }
        }
        let response = sender.send_request(request).await.map_err(unreachable)?;
        if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            return join(call, response, upgrade, reservation);
        }
        Ok(self.to_client_response(response))
    }

    fn to_client_response(&self, response: Response<Incoming>) -> Response<Body> {
        let (mut head, body) = response.into_parts();
        for name in HOP_BY_HOP_HEADERS {
            head.headers.remove(name);
        }
        let Some(prefix) = &self.rewrite else { return Response::from_parts(head, Body::stream(data(body))) };
        let location = head.headers.get(LOCATION).and_then(|value| value.to_str().ok());
        if let Some(location) = location.and_then(|location| prefix.rewrite(location))
            && let Ok(value) = HeaderValue::from_str(&location)
        {
            head.headers.insert(LOCATION, value);
        }
        if self.method == Method::HEAD || !is_plain_html(&head.headers) {
            return Response::from_parts(head, Body::stream(data(body)));
        }
        head.headers.remove(CONTENT_LENGTH);
        Response::from_parts(head, Body::stream(rewritten(data(body), prefix.clone())))
    }
}

fn is_plain_html(headers: &HeaderMap) -> bool {
    let kind = headers.get(CONTENT_TYPE).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let kind = kind.split(';').next().unwrap_or_default().trim();
    kind.eq_ignore_ascii_case("text/html") && headers.get(CONTENT_ENCODING).is_none_or(|coding| coding == "identity")
}

type Piece = Result<Bytes, BoxError>;

fn data(body: Incoming) -> impl Stream<Item = Piece> + Send + 'static {
    BodyStream::new(body).filter_map(|frame| async move {
        match frame {
            Ok(frame) => frame.into_data().ok().map(Ok),
            Err(error) => Some(Err(Box::new(error) as BoxError)),
        }
    })
}

fn rewritten(
    pieces: impl Stream<Item = Piece> + Send + 'static,
    prefix: LinkPrefix,
) -> impl Stream<Item = Piece> + Send {
    stream::unfold((pieces.boxed(), Some(Rewriter::new(prefix))), async |(mut pieces, rewriter)| {
        let mut rewriter = rewriter?;
        let (piece, rewriter) = match pieces.next().await {
            Some(Ok(piece)) => (Ok(rewriter.feed(&piece).into()), Some(rewriter)),
            Some(Err(error)) => (Err(error), None),
            None => (Ok(rewriter.finish().into()), None),
        };
        Some((piece, (pieces, rewriter)))
    })
}

fn empty() -> RequestBody {
    http_body_util::Empty::new().map_err(|never: std::convert::Infallible| match never {}).boxed_unsync()
}

/// The request's headers without credentials and hop-by-hop headers.
fn forwarded(headers: &HeaderMap, host: &str, upgrade: bool) -> HeaderMap {
    let mut out = HeaderMap::with_capacity(headers.len());
    for (name, value) in headers {
        let text = name.as_str();
        let dropped = HOP_BY_HOP_HEADERS.contains(&text)
            || name == AUTHORIZATION
            || name == HOST
            || text.starts_with("impersonate-");
        if !dropped && (upgrade || name != UPGRADE) {
            out.append(HeaderName::clone(name), value.clone());
        }
    }
    if upgrade {
        out.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    }
    if let Ok(host) = HeaderValue::from_str(host) {
        out.insert(HOST, host);
    }
    out
}

/// Forwards the protocol switch to the client and splices the two streams.
fn join(
    call: &RequestContext,
    response: Response<Incoming>,
    client: Option<OnUpgrade>,
    reservation: Arc<MemoryReservation>,
) -> Result<Response<Body>, Status> {
    let Some(client) = client else {
        return Err(Status::bad_request("this connection cannot be upgraded"));
    };
    let mut reply = Response::new(Body::Empty);
    *reply.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    *reply.headers_mut() = response.headers().clone();
    let node = hyper::upgrade::on(response);
    let (stop, trail) = (call.api.stop.clone(), call.trail.clone());
    call.api.tasks.spawn(async move {
        let _until_the_end = (trail, reservation);
        let (client, node) = match tokio::try_join!(client, node) {
            Ok(both) => both,
            Err(error) => return tracing::debug!(%error, "upgrade failed"),
        };
        tokio::select! {
            joined = splice(TokioIo::new(client), TokioIo::new(node)) => if let Err(error) = joined {
                tracing::debug!(%error, "upgraded stream ended");
            },
            () = stop.cancelled() => {}
        }
    });
    Ok(reply)
}

/// Copies in both directions. Input from a client that has disconnected still reaches the backend, because exec clients
/// close the connection directly after they write stdin.
async fn splice(client: impl AsyncRead + AsyncWrite, backend: impl AsyncRead + AsyncWrite) -> io::Result<()> {
    let (mut from_client, mut to_client) = tokio::io::split(client);
    let (mut from_backend, mut to_backend) = tokio::io::split(backend);
    let output = async {
        let result = relay::copy(&mut from_backend, &mut to_client).await;
        if result.is_err() {
            // Discard the output, so that the backend keeps reading. This ends at once if the backend has failed.
            let mut sink = tokio::io::sink();
            drop(tokio::time::timeout(INPUT_DRAIN_TIMEOUT, tokio::io::copy(&mut from_backend, &mut sink)).await);
        }
        result
    };
    tokio::try_join!(relay::copy(&mut from_client, &mut to_backend), output).map(drop)
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test]
    async fn input_of_a_disconnected_client_reaches_a_backend_that_writes_output() {
        const SIZE: usize = 100_000;
        let (mut client, client_end) = tokio::io::duplex(SIZE);
        let (mut backend, backend_end) = tokio::io::duplex(1 << 10);
        client.write_all(&vec![b'x'; SIZE]).await.unwrap();
        drop(client);
        let spliced = tokio::spawn(splice(client_end, backend_end));
        backend.write_all(&vec![b'y'; SIZE]).await.unwrap();
        assert_eq!(backend.read_to_end(&mut Vec::new()).await.unwrap(), SIZE);
        drop(backend);
        assert_eq!(spliced.await.unwrap().unwrap_err().kind(), io::ErrorKind::BrokenPipe);
    }
}
