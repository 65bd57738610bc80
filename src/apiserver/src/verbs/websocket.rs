//! Lasting answers over a WebSocket (RFC 6455), for browsers and for clients in Java. Of a log each piece is a message, binary or, where
//! the client asks for `base64.binary.k8s.io`, text; of a watch each event. What the client sends is not wanted, but for its pings;
//! its close ends the answer.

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
    plain::{body::Body, negotiate::words},
    verbs::call::Call,
};

const BASE64: &str = "base64.binary.k8s.io";
/// The size limit for a client's message, in bytes. Such messages are discarded.
const MAX_MESSAGE: usize = 4 << 10;
/// So many pings wait for their answers; one who sends more has some of them answered.
const PINGS: usize = 4;

/// How an answer becomes messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Form {
    Pieces,
    /// Pieces in base64.
    Base64,
    /// Each line for itself.
    Lines,
    /// Each for itself of what has its length before it, in four bytes.
    Measured,
}

/// A client's wish for a WebSocket.
pub(crate) struct Wish {
    accept: HeaderValue,
    protocol: Option<HeaderValue>,
    form: Form,
    upgrade: OnUpgrade,
}

/// Takes the wish for a log off the request, which is a plain one then.
pub(crate) fn take(call: &mut Call) -> Result<Option<Wish>, Status> {
    if !is_asked(call.headers()) {
        return Ok(None);
    }
    let protocol = protocol(call.headers())?;
    let form = if protocol == Some(BASE64) { Form::Base64 } else { Form::Pieces };
    wish(call, protocol.map(HeaderValue::from_static), form).map(Some)
}

/// The same for a watch. Events are what they are, whatever the client calls the protocol.
pub(crate) fn take_for_events(call: &mut Call) -> Result<Option<Wish>, Status> {
    if !is_asked(call.headers()) {
        return Ok(None);
    }
    let protocol = words(call.headers(), SEC_WEBSOCKET_PROTOCOL).next();
    let protocol = protocol.and_then(|word| HeaderValue::from_str(word).ok());
    wish(call, protocol, Form::Lines).map(Some)
}

fn is_asked(headers: &HeaderMap) -> bool {
    words(headers, CONNECTION).any(|word| word.eq_ignore_ascii_case("upgrade"))
        && words(headers, UPGRADE).any(|word| word.eq_ignore_ascii_case("websocket"))
}

fn wish(call: &mut Call, protocol: Option<HeaderValue>, form: Form) -> Result<Wish, Status> {
    let headers = &call.head.headers;
    let key = headers.get(SEC_WEBSOCKET_KEY).filter(|_| words(headers, SEC_WEBSOCKET_VERSION).any(|v| v == "13"));
    let key = key.ok_or_else(|| Status::bad_request("not a WebSocket handshake of version 13"))?;
    let accept = accept(key.as_bytes()).ok_or_else(|| Status::bad_request("invalid WebSocket key"))?;
    let upgrade = call.head.extensions.remove::<OnUpgrade>();
    let upgrade = upgrade.ok_or_else(|| Status::bad_request("this connection cannot be upgraded"))?;
    for name in [CONNECTION, UPGRADE, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_VERSION, SEC_WEBSOCKET_PROTOCOL] {
        call.head.headers.remove(name);
    }
    Ok(Wish { accept, protocol, form, upgrade })
}

/// The client's first choice that is known; none when it names none.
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

impl Wish {
    /// Agrees, and sends the body of an answer as messages. A refusal is answered as it is.
    pub(crate) fn answer(self, call: &Call, answer: Response<Body>) -> Response<Body> {
        if answer.status() != StatusCode::OK {
            return answer;
        }
        let Wish { accept, protocol, mut form, upgrade } = self;
        if form == Form::Lines && answer.headers().get(CONTENT_TYPE).is_none_or(|kind| kind != "application/json") {
            form = Form::Measured;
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
            let (asks, pings) = mpsc::channel(PINGS);
            tokio::select! {
                sent = send(answer.into_body(), &mut output, form, pings) => if let Err(error) = sent {
                    tracing::debug!(%error, "an answer over a websocket ended");
                },
                ended = until_close(&mut input, &asks) => if let Err(error) = ended {
                    tracing::trace!(%error, "client of a websocket is gone");
                },
                () = stop.cancelled() => {}
            }
            if let Err(error) = output.shutdown().await {
                tracing::trace!(%error, "websocket is closed already");
            }
        });
        agreed
    }
}

async fn send(
    answer: Body,
    output: &mut (impl AsyncWrite + Unpin),
    form: Form,
    mut pings: mpsc::Receiver<Bytes>,
) -> io::Result<()> {
    let mut pieces = http_body_util::BodyDataStream::new(answer);
    loop {
        let messages = tokio::select! {
            Some(ping) = pings.recv() => encode([Outgoing::Pong(ping)]),
            piece = pieces.next() => match piece {
                Some(piece) => form.messages(&piece.map_err(io::Error::other)?),
                None => break,
            },
        };
        output.write_all(&messages).await?;
        output.flush().await?;
    }
    output.write_all(&encode([Outgoing::Close(close::NORMAL)])).await?;
    output.flush().await
}

impl Form {
    /// What a piece of the answer becomes.
    fn messages(self, piece: &Bytes) -> Vec<u8> {
        let text = |text: Bytes| Outgoing::Data(Message::Text(text));
        let binary = |data: &[u8]| Outgoing::Data(Message::Binary(piece.slice_ref(data)));
        match self {
            Form::Pieces => encode([binary(piece)]),
            Form::Base64 => encode([text(STANDARD.encode(piece).into())]),
            Form::Lines => {
                let lines = piece.split_inclusive(|byte| *byte == b'\n');
                encode(lines.map(|line| text(piece.slice_ref(line))))
            }
            Form::Measured => {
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

/// Passes over what the client sends until it closes. Its pings are passed on: who gets no answer takes the line for dead.
async fn until_close(input: &mut (impl AsyncRead + Unpin), pings: &mpsc::Sender<Bytes>) -> Result<(), ReadError> {
    let mut reader = Reader::new(input, Role::Server, MAX_MESSAGE).await;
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
    fn the_key_of_the_rfc_has_its_answer() {
        assert_eq!(accept(b"dGhlIHNhbXBsZSBub25jZQ==").unwrap(), "s3pPLMBiTxaQ9kYGzzhZRbK+xOo=");
    }

    #[test]
    fn a_protocol_that_nobody_speaks_is_refused() {
        let headers =
            |text: &str| HeaderMap::from_iter([(SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_str(text).unwrap())]);
        assert_eq!(protocol(&HeaderMap::new()).unwrap(), None);
        assert_eq!(protocol(&headers("chat, base64.binary.k8s.io")).unwrap(), Some(BASE64));
        assert!(protocol(&headers("chat")).is_err());
    }

    #[tokio::test]
    async fn pieces_are_messages_and_the_end_is_a_close() {
        let pieces = [&b"one"[..], &[7; 300]].map(|piece| Ok(Bytes::copy_from_slice(piece)));
        let mut out = Vec::new();
        send(Body::stream(futures::stream::iter(pieces)), &mut out, Form::Pieces, silence()).await.unwrap();
        assert_eq!(out[..5], [0x82, 3, b'o', b'n', b'e']);
        assert_eq!(out[5..9], [0x82, 126, 1, 44]);
        assert_eq!(out[309..], [0x88, 2, 0x03, 0xe8]);
        let mut out = Vec::new();
        send(Body::from("hi"), &mut out, Form::Base64, silence()).await.unwrap();
        assert_eq!(out[..6], *b"\x81\x04aGk=");
    }

    /// No pings.
    fn silence() -> mpsc::Receiver<Bytes> {
        mpsc::channel(1).1
    }

    #[test]
    fn each_event_of_a_watch_is_a_message() {
        assert_eq!(Form::Lines.messages(&Bytes::from_static(b"{}\n{1}\n")), b"\x81\x03{}\n\x81\x04{1}\n");
        assert_eq!(Form::Measured.messages(&Bytes::from_static(b"\0\0\0\x02ab\0\0\0\x01c")), b"\x82\x02ab\x82\x01c");
    }

    #[tokio::test(start_paused = true)]
    async fn a_clients_messages_are_passed_over_until_its_close_and_its_pings_answered() {
        let (asks, mut pings) = mpsc::channel(1);
        let frames: &[u8] = b"\x82\x83\0\0\0\0abc\x89\x82\x01\0\0\0ab\x88\x80\0\0\0\0";
        let mut input = io::AsyncReadExt::chain(frames, &b"rest"[..]);
        until_close(&mut input, &asks).await.unwrap();
        assert!(input.get_ref().1.ends_with(b"rest"));
        assert_eq!(pings.try_recv().unwrap(), "`b");
        assert!(until_close(&mut &b"\x82\x85\0\0\0\0ab"[..], &asks).await.is_err());
        let (mut out, lasting) = (Vec::new(), Body::stream(futures::stream::pending()));
        asks.try_send("hi".into()).unwrap();
        let sending = send(lasting, &mut out, Form::Lines, pings);
        assert!(tokio::time::timeout(std::time::Duration::from_millis(50), sending).await.is_err());
        assert_eq!(out, b"\x8a\x02hi");
    }
}
