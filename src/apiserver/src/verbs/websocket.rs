//! Streams logs and watches over a WebSocket (RFC 6455), for browsers and Java clients. Each log chunk is one binary
//! message, or a text message with `base64.binary.k8s.io`. Each watch event is one message. Client messages are
//! ignored, except that pings are answered and a close ends the stream.

use base64::{Engine, engine::general_purpose::STANDARD};
use bytes::Bytes;
use egress::websocket::{Incoming, Message, Outgoing, ReadError, Reader, Role, close, derive_accept_key};
use futures::StreamExt;
use http::{
    HeaderMap, HeaderValue, Response, StatusCode,
    header::{
        CONNECTION, CONTENT_TYPE, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_PROTOCOL,
        SEC_WEBSOCKET_VERSION, UPGRADE,
    },
};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use objects::status::Status;
use tokio::{
    io::{self, AsyncRead, AsyncWrite, AsyncWriteExt},
    sync::mpsc,
};

use crate::{
    support::{body::Body, negotiate::words},
    verbs::request_context::RequestContext,
};

const BASE64: &str = "base64.binary.k8s.io";
/// The size limit for a client's message, in bytes. Such messages are discarded.
const MAX_MESSAGE_BYTES: usize = 4 << 10;
/// The number of pings that can await a pong. Further ones are dropped.
const MAX_PENDING_PINGS: usize = 4;

/// How the response body is split into messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Framing {
    Chunks,
    /// Base64-encoded chunks.
    Base64,
    /// One message per line.
    Lines,
    /// One message per record with a four-byte length prefix.
    LengthPrefixed,
}

/// A client's WebSocket upgrade request.
pub(crate) struct WebSocketUpgrade {
    accept: HeaderValue,
    protocol: Option<HeaderValue>,
    form: Framing,
    upgrade: OnUpgrade,
}

/// Removes the WebSocket upgrade from a log request, which then proceeds as a plain request.
pub(crate) fn take(call: &mut RequestContext) -> Result<Option<WebSocketUpgrade>, Status> {
    if !is_requested(call.headers()) {
        return Ok(None);
    }
    let protocol = protocol(call.headers())?;
    let framing = if protocol == Some(BASE64) { Framing::Base64 } else { Framing::Chunks };
    take_upgrade(call, protocol.map(HeaderValue::from_static), framing).map(Some)
}

/// The same for a watch. The subprotocol does not affect the events.
pub(crate) fn take_for_events(call: &mut RequestContext) -> Result<Option<WebSocketUpgrade>, Status> {
    if !is_requested(call.headers()) {
        return Ok(None);
    }
    let protocol = words(call.headers(), SEC_WEBSOCKET_PROTOCOL).next();
    let protocol = protocol.and_then(|word| HeaderValue::from_str(word).ok());
    take_upgrade(call, protocol, Framing::Lines).map(Some)
}

fn is_requested(headers: &HeaderMap) -> bool {
    words(headers, CONNECTION).any(|word| word.eq_ignore_ascii_case("upgrade"))
        && words(headers, UPGRADE).any(|word| word.eq_ignore_ascii_case("websocket"))
}

fn take_upgrade(
    call: &mut RequestContext,
    protocol: Option<HeaderValue>,
    framing: Framing,
) -> Result<WebSocketUpgrade, Status> {
    let headers = &call.head.headers;
    let key = headers.get(SEC_WEBSOCKET_KEY).filter(|_| words(headers, SEC_WEBSOCKET_VERSION).any(|v| v == "13"));
    let key =
        key.ok_or_else(|| Status::bad_request("invalid WebSocket handshake: version 13 and a key are required"))?;
    let accept = accept(key.as_bytes()).ok_or_else(|| Status::bad_request("invalid WebSocket key"))?;
    let upgrade = call.head.extensions.remove::<OnUpgrade>();
    let upgrade = upgrade.ok_or_else(|| Status::bad_request("this connection cannot be upgraded"))?;
    for name in [CONNECTION, UPGRADE, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_VERSION, SEC_WEBSOCKET_PROTOCOL] {
        call.head.headers.remove(name);
    }
    Ok(WebSocketUpgrade { accept, protocol, form: framing, upgrade })
}

/// The client's first supported subprotocol; `None` if it offers none.
fn protocol(headers: &HeaderMap) -> Result<Option<&'static str>, Status> {
    let mut named = false;
    for word in words(headers, SEC_WEBSOCKET_PROTOCOL) {
        named = true;
        if let Some(known) = ["binary.k8s.io", BASE64].into_iter().find(|known| *known == word) {
            return Ok(Some(known));
        }
    }
    match named {
        true => Err(Status::bad_request("none of the requested WebSocket protocols is supported")),
        false => Ok(None),
    }
}

fn accept(key: &[u8]) -> Option<HeaderValue> {
    HeaderValue::try_from(derive_accept_key(key)).ok()
}

impl WebSocketUpgrade {
    /// Accepts the upgrade and sends the response body as messages. An error response is returned unchanged.
    pub(crate) fn respond(self, call: &RequestContext, response: Response<Body>) -> Response<Body> {
        if response.status() != StatusCode::OK {
            return response;
        }
        let WebSocketUpgrade { accept, protocol, form: mut framing, upgrade } = self;
        if framing == Framing::Lines
            && response.headers().get(CONTENT_TYPE).is_none_or(|kind| kind != "application/json")
        {
            framing = Framing::LengthPrefixed;
        }
        let mut agreed = Response::new(Body::Empty);
        *agreed.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
        let headers = agreed.headers_mut();
        headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
        headers.insert(UPGRADE, HeaderValue::from_static("websocket"));
        headers.insert(SEC_WEBSOCKET_ACCEPT, accept);
        if let Some(protocol) = protocol {
            headers.insert(SEC_WEBSOCKET_PROTOCOL, protocol);
        }
        let (stop, trail) = (call.api.stop.clone(), call.trail.clone());
        call.api.tasks.spawn(async move {
            let _until_the_end = trail;
            let socket = match upgrade.await {
                Ok(socket) => TokioIo::new(socket),
                Err(error) => return tracing::debug!(%error, "upgrade failed"),
            };
            let (mut input, mut output) = io::split(socket);
            let (ping_sender, pings) = mpsc::channel(MAX_PENDING_PINGS);
            tokio::select! {
                sent = send(response.into_body(), &mut output, framing, pings) => if let Err(error) = sent {
                    tracing::debug!(%error, "WebSocket stream ended");
                },
                ended = until_close(&mut input, &ping_sender) => if let Err(error) = ended {
                    tracing::trace!(%error, "WebSocket client disconnected");
                },
                () = stop.cancelled() => {}
            }
            if let Err(error) = output.shutdown().await {
                tracing::trace!(%error, "WebSocket is already closed");
            }
        });
        agreed
    }
}

async fn send(
    response: Body,
    output: &mut (impl AsyncWrite + Unpin),
    framing: Framing,
    mut pings: mpsc::Receiver<Bytes>,
) -> io::Result<()> {
    let mut pieces = http_body_util::BodyDataStream::new(response);
    loop {
        let messages = tokio::select! {
            Some(ping) = pings.recv() => encode([Outgoing::Pong(ping)]),
            piece = pieces.next() => match piece {
                Some(piece) => framing.messages(&piece.map_err(io::Error::other)?),
                None => break,
            },
        };
        output.write_all(&messages).await?;
        output.flush().await?;
    }
    output.write_all(&encode([Outgoing::Close(close::NORMAL)])).await?;
    output.flush().await
}

impl Framing {
    /// The frames for one chunk of the body.
    fn messages(self, piece: &Bytes) -> Vec<u8> {
        let text = |text: Bytes| Outgoing::Data(Message::Text(text));
        let binary = |data: &[u8]| Outgoing::Data(Message::Binary(piece.slice_ref(data)));
        match self {
            Framing::Chunks => encode([binary(piece)]),
            Framing::Base64 => encode([text(STANDARD.encode(piece).into())]),
            Framing::Lines => {
                let lines = piece.split_inclusive(|byte| *byte == b'\n');
                encode(lines.map(|line| text(piece.slice_ref(line))))
            }
            Framing::LengthPrefixed => {
                let (mut rest, mut out) = (&piece[..], Vec::with_capacity(piece.len()));
                while let Some((length, behind)) = rest.split_first_chunk::<4>() {
                    let length = usize::try_from(u32::from_be_bytes(*length)).unwrap_or(usize::MAX);
                    let (event, others) = behind.split_at(length.min(behind.len()));
                    binary(event).encode(&mut out, None);
                    rest = others;
                }
                out
            }
        }
    }
}

fn encode(frames: impl IntoIterator<Item = Outgoing>) -> Vec<u8> {
    let mut out = Vec::new();
    frames.into_iter().for_each(|frame| frame.encode(&mut out, None));
    out
}

/// Discards client messages until the close. Forwards pings, because a client that gets no pong assumes that the
/// connection is dead.
async fn until_close(input: &mut (impl AsyncRead + Unpin), pings: &mpsc::Sender<Bytes>) -> Result<(), ReadError> {
    let mut reader = Reader::new(input, Role::Server, MAX_MESSAGE_BYTES).await;
    loop {
        match reader.read().await? {
            Incoming::Close => return Ok(()),
            // If the queue is full, replies to earlier pings are already pending.
            Incoming::Ping(content) => drop(pings.try_send(content)),
            Incoming::Data(_) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn computes_the_accept_key_from_the_rfc() {
        assert_eq!(accept(b"dGhlIHNhbXBsZSBub25jZQ==").unwrap(), "s3pPLMBiTxaQ9kYGzzhZRbK+xOo=");
    }

    #[test]
    fn rejects_unsupported_subprotocols() {
        let headers =
            |text: &str| HeaderMap::from_iter([(SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_str(text).unwrap())]);
        assert_eq!(protocol(&HeaderMap::new()).unwrap(), None);
        assert_eq!(protocol(&headers("chat, base64.binary.k8s.io")).unwrap(), Some(BASE64));
        assert!(protocol(&headers("chat")).is_err());
    }

    #[tokio::test]
    async fn sends_chunks_as_messages_and_closes_at_the_end() {
        let pieces = [&b"one"[..], &[7; 300]].map(|piece| Ok(Bytes::copy_from_slice(piece)));
        let mut out = Vec::new();
        send(Body::stream(futures::stream::iter(pieces)), &mut out, Framing::Chunks, no_pings()).await.unwrap();
        assert_eq!(out[..5], [0x82, 3, b'o', b'n', b'e']);
        assert_eq!(out[5..9], [0x82, 126, 1, 44]);
        assert_eq!(out[309..], [0x88, 2, 0x03, 0xe8]);
        let mut out = Vec::new();
        send(Body::from("hi"), &mut out, Framing::Base64, no_pings()).await.unwrap();
        assert_eq!(out[..6], *b"\x81\x04aGk=");
    }

    /// Returns a ping channel that delivers nothing.
    fn no_pings() -> mpsc::Receiver<Bytes> {
        mpsc::channel(1).1
    }

    #[test]
    fn sends_one_message_per_watch_event() {
        assert_eq!(Framing::Lines.messages(&Bytes::from_static(b"{}\n{1}\n")), b"\x81\x03{}\n\x81\x04{1}\n");
        assert_eq!(
            Framing::LengthPrefixed.messages(&Bytes::from_static(b"\0\0\0\x02ab\0\0\0\x01c")),
            b"\x82\x02ab\x82\x01c"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn ignores_client_messages_and_answers_pings_until_close() {
        let (ping_sender, mut pings) = mpsc::channel(1);
        let frames: &[u8] = b"\x82\x83\0\0\0\0abc\x89\x82\x01\0\0\0ab\x88\x80\0\0\0\0";
        let mut input = io::AsyncReadExt::chain(frames, &b"rest"[..]);
        until_close(&mut input, &ping_sender).await.unwrap();
        assert!(input.get_ref().1.ends_with(b"rest"));
        assert_eq!(pings.try_recv().unwrap(), "`b");
        assert!(until_close(&mut &b"\x82\x85\0\0\0\0ab"[..], &ping_sender).await.is_err());
        let (mut out, lasting) = (Vec::new(), Body::stream(futures::stream::pending()));
        ping_sender.try_send("hi".into()).unwrap();
        let sending = send(lasting, &mut out, Framing::Lines, pings);
        assert!(tokio::time::timeout(std::time::Duration::from_millis(50), sending).await.is_err());
        assert_eq!(out, b"\x8a\x02hi");
    }
}
