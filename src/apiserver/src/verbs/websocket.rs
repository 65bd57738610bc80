//! Lasting answers over a WebSocket (RFC 6455), for browsers and for clients in Java. Of a log each piece is a message, binary or, where
//! the client asks for `base64.binary.k8s.io`, text; of a watch each event. What the client sends is not wanted, but for its pings;
//! its close ends the answer.

use base64::{Engine, engine::general_purpose::STANDARD};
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
    io::{self, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    sync::mpsc,
};

use crate::{
    plain::{body::Body, negotiate::words},
    verbs::call::Call,
};

/// What RFC 6455, section 4.2.2 appends to the key.
const MAGIC: &[u8] = b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11";
const BASE64: &str = "base64.binary.k8s.io";
const TEXT: u8 = 1;
const BINARY: u8 = 2;
const CLOSE: u8 = 8;
const PING: u8 = 9;
const PONG: u8 = 10;
const NORMAL: u16 = 1000;
/// Most bytes of a ping.
const CONTROL: u64 = 125;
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
    let mut hash = ring::digest::Context::new(&ring::digest::SHA1_FOR_LEGACY_USE_ONLY);
    hash.update(key);
    hash.update(MAGIC);
    HeaderValue::from_str(&STANDARD.encode(hash.finish())).ok()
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
    mut pings: mpsc::Receiver<Vec<u8>>,
) -> io::Result<()> {
    let mut pieces = http_body_util::BodyDataStream::new(answer);
    loop {
        let messages = tokio::select! {
            Some(ping) = pings.recv() => frame(PONG, &ping),
            piece = pieces.next() => match piece {
                Some(piece) => form.messages(&piece.map_err(io::Error::other)?),
                None => break,
            },
        };
        output.write_all(&messages).await?;
        output.flush().await?;
    }
    output.write_all(&frame(CLOSE, &NORMAL.to_be_bytes())).await?;
    output.flush().await
}

impl Form {
    /// What a piece of the answer becomes.
    fn messages(self, piece: &[u8]) -> Vec<u8> {
        match self {
            Form::Pieces => frame(BINARY, piece),
            Form::Base64 => frame(TEXT, STANDARD.encode(piece).as_bytes()),
            Form::Lines => {
                let lines = piece.split_inclusive(|byte| *byte == b'\n');
                lines.map(|line| frame(TEXT, line)).collect::<Vec<_>>().concat()
            }
            Form::Measured => {
                let (mut rest, mut out) = (piece, Vec::with_capacity(piece.len()));
                while let Some((length, behind)) = rest.split_first_chunk::<4>() {
                    let length = usize::try_from(u32::from_be_bytes(*length)).unwrap_or(usize::MAX);
                    let (event, others) = behind.split_at(length.min(behind.len()));
                    out.extend(frame(BINARY, event));
                    rest = others;
                }
                out
            }
        }
    }
}

/// One whole message of a server.
fn frame(opcode: u8, payload: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(payload.len() + 10);
    out.push(0x80 | opcode);
    match (u8::try_from(payload.len()), u16::try_from(payload.len())) {
        (Ok(short @ ..126), _) => out.push(short),
        (_, Ok(middle)) => {
            out.push(126);
            out.extend_from_slice(&middle.to_be_bytes());
        }
        _ => {
            out.push(127);
            out.extend_from_slice(&(payload.len() as u64).to_be_bytes());
        }
    }
    out.extend_from_slice(payload);
    out
}

/// Passes over what the client sends until it closes. Its pings are passed on: who gets no answer takes the line for dead.
async fn until_close(input: &mut (impl AsyncRead + Unpin), pings: &mpsc::Sender<Vec<u8>>) -> io::Result<()> {
    loop {
        let mut head = [0; 2];
        input.read_exact(&mut head).await?;
        let length = match head[1] & 0x7f {
            126 => u64::from(input.read_u16().await?),
            127 => input.read_u64().await?,
            short => u64::from(short),
        };
        let kind = head[0] & 0x0f;
        if kind == CLOSE {
            return Ok(());
        }
        let mut mask = [0; 4];
        if head[1] & 0x80 != 0 {
            input.read_exact(&mut mask).await?;
        }
        let (mut content, is_ping) = (Vec::new(), kind == PING && length <= CONTROL);
        let mut sent = (&mut *input).take(length);
        let read = match is_ping {
            true => sent.read_to_end(&mut content).await? as u64,
            false => io::copy(&mut sent, &mut io::sink()).await?,
        };
        if read < length {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        if is_ping {
            content.iter_mut().zip(mask.iter().cycle()).for_each(|(byte, mask)| *byte ^= mask);
            // Where there is no room, others are about to be answered.
            drop(pings.try_send(content));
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
        let pieces = [&b"one"[..], &[7; 300]].map(|piece| Ok(bytes::Bytes::copy_from_slice(piece)));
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
    fn silence() -> mpsc::Receiver<Vec<u8>> {
        mpsc::channel(1).1
    }

    #[test]
    fn each_event_of_a_watch_is_a_message() {
        assert_eq!(Form::Lines.messages(b"{}\n{1}\n"), b"\x81\x03{}\n\x81\x04{1}\n");
        assert_eq!(Form::Measured.messages(b"\0\0\0\x02ab\0\0\0\x01c"), b"\x82\x02ab\x82\x01c");
    }

    #[tokio::test(start_paused = true)]
    async fn a_clients_messages_are_passed_over_until_its_close_and_its_pings_answered() {
        let (asks, mut pings) = mpsc::channel(1);
        let mut input: &[u8] = b"\x82\x83\0\0\0\0abc\x89\x82\x01\0\0\0ab\x88\x80\0\0\0\0rest";
        until_close(&mut input, &asks).await.unwrap();
        assert!(input.ends_with(b"rest"));
        assert_eq!(pings.try_recv().unwrap(), b"`b");
        assert!(until_close(&mut &b"\x82\x85\0\0\0\0ab"[..], &asks).await.is_err());
        let (mut out, lasting) = (Vec::new(), Body::stream(futures::stream::pending()));
        asks.try_send(b"hi".to_vec()).unwrap();
        let sending = send(lasting, &mut out, Form::Lines, pings);
        assert!(tokio::time::timeout(std::time::Duration::from_millis(50), sending).await.is_err());
        assert_eq!(out, b"\x8a\x02hi");
    }
}
