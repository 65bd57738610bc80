//! A WebSocket as a client sees it after the handshake (RFC 6455), with the channels of `channel.k8s.io`: the first byte of each
//! message is the number of its channel.

use std::io;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::{HeaderMap, HeaderValue, header};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader, ReadHalf, split};
use tokio::sync::mpsc;

use crate::error::{Result, told};

/// Messages that wait for a slow server.
const AHEAD: usize = 16;
/// The longest message taken.
const LONGEST: u64 = 16 << 20;

const CONTINUATION: u8 = 0;
const BINARY: u8 = 2;
const CLOSE: u8 = 8;
const PING: u8 = 9;
const PONG: u8 = 10;

/// Version 5: the channel named by the next byte has ended.
const ENDED: u8 = 255;

/// What a request says that wants a WebSocket with one of these protocols.
pub(crate) fn ask(headers: &mut HeaderMap, protocols: &'static str) -> Result<()> {
    let key = HeaderValue::try_from(STANDARD.encode(rand::random::<[u8; 16]>()));
    headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(header::UPGRADE, HeaderValue::from_static("websocket"));
    headers.insert(header::SEC_WEBSOCKET_VERSION, HeaderValue::from_static("13"));
    headers.insert(header::SEC_WEBSOCKET_KEY, key.map_err(|error| told(error.to_string()))?);
    headers.insert(header::SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static(protocols));
    Ok(())
}

#[derive(Debug)]
struct Frame {
    opcode: u8,
    payload: Vec<u8>,
}

/// The writing end; any number of tasks may have it.
#[derive(Clone)]
pub(crate) struct Sender(mpsc::Sender<Frame>);

/// The reading end.
pub(crate) struct Messages<I> {
    input: BufReader<ReadHalf<I>>,
    sender: Sender,
}

pub(crate) fn open<I>(io: I) -> (Messages<I>, Sender)
where
    I: AsyncRead + AsyncWrite + Send + 'static,
{
    let (input, output) = split(io);
    let (sender, queue) = mpsc::channel(AHEAD);
    let sender = Sender(sender);
    tokio::spawn(async move {
        // The reading end hears of a lost connection.
        write(output, queue).await.unwrap_or_default();
    });
    (Messages { input: BufReader::new(input), sender: sender.clone() }, sender)
}

async fn write(mut output: impl AsyncWrite + Unpin, mut queue: mpsc::Receiver<Frame>) -> io::Result<()> {
    while let Some(frame) = queue.recv().await {
        output.write_all(&encoded(&frame, rand::random())).await?;
        output.flush().await?;
    }
    Ok(())
}

fn encoded(frame: &Frame, mask: [u8; 4]) -> Vec<u8> {
    let length = frame.payload.len();
    let mut out = Vec::with_capacity(length + 14);
    out.push(0x80 | frame.opcode);
    match (u8::try_from(length), u16::try_from(length)) {
        (Ok(short @ 0..=125), _) => out.push(0x80 | short),
        (_, Ok(medium)) => {
            out.push(0x80 | 126);
            out.extend(medium.to_be_bytes());
        }
        _ => {
            out.push(0x80 | 127);
            out.extend((length as u64).to_be_bytes());
        }
    }
    out.extend(mask);
    out.extend(frame.payload.iter().zip(mask.iter().cycle()).map(|(byte, mask)| byte ^ mask));
    out
}

impl Sender {
    /// False when the connection has ended.
    pub(crate) async fn send(&self, channel: u8, data: &[u8]) -> bool {
        let mut payload = Vec::with_capacity(data.len() + 1);
        payload.push(channel);
        payload.extend_from_slice(data);
        self.whole(payload).await
    }

    /// A message without a channel.
    pub(crate) async fn whole(&self, payload: Vec<u8>) -> bool {
        self.0.send(Frame { opcode: BINARY, payload }).await.is_ok()
    }

    /// No more comes on a channel.
    pub(crate) async fn end(&self, channel: u8) -> bool {
        self.send(ENDED, &[channel]).await
    }

    pub(crate) async fn close(&self) -> bool {
        self.0.send(Frame { opcode: CLOSE, payload: 1000_u16.to_be_bytes().to_vec() }).await.is_ok()
    }
}

impl<I: AsyncRead + AsyncWrite> Messages<I> {
    /// Channel and data; `None` at the end.
    pub(crate) async fn next(&mut self) -> io::Result<Option<(u8, Bytes)>> {
        Ok(self.whole().await?.map(|message| (message[0], message.slice(1..))))
    }

    /// The next message as it is, which is never empty; `None` at the end.
    pub(crate) async fn whole(&mut self) -> io::Result<Option<Bytes>> {
        let mut message = Vec::new();
        loop {
            let Some((last, Frame { opcode, payload })) = read(&mut self.input).await? else { return Ok(None) };
            match opcode {
                CLOSE => return Ok(None),
                PING => {
                    if self.sender.0.send(Frame { opcode: PONG, payload }).await.is_err() {
                        return Ok(None);
                    }
                }
                PONG => {}
                CONTINUATION => message.extend(payload),
                _ => message = payload,
            }
            if last && opcode < CLOSE && !message.is_empty() {
                return Ok(Some(message.into()));
            }
        }
    }
}

/// A frame, and whether its message ends with it.
async fn read(input: &mut (impl AsyncRead + Unpin)) -> io::Result<Option<(bool, Frame)>> {
    let mut head = [0; 2];
    if input.read(&mut head[..1]).await? == 0 {
        return Ok(None);
    }
    input.read_exact(&mut head[1..]).await?;
    let length = match head[1] & 0x7f {
        126 => u64::from(input.read_u16().await?),
        127 => input.read_u64().await?,
        short => u64::from(short),
    };
    if length > LONGEST || head[1] & 0x80 != 0 {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "the server sent what no server may send"));
    }
    let mut payload = Vec::new();
    if input.take(length).read_to_end(&mut payload).await? as u64 != length {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(Some((head[0] & 0x80 != 0, Frame { opcode: head[0] & 0x0f, payload })))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_masked_hello_of_the_rfc_is_written() {
        let frame = Frame { opcode: 1, payload: b"Hello".to_vec() };
        let wire = [0x81, 0x85, 0x37, 0xfa, 0x21, 0x3d, 0x7f, 0x9f, 0x4d, 0x51, 0x58];
        assert_eq!(encoded(&frame, [0x37, 0xfa, 0x21, 0x3d]), wire);
        let long = encoded(&Frame { opcode: BINARY, payload: vec![7; 70_000] }, [0; 4]);
        assert_eq!((long[1], long.len()), (0x80 | 127, 70_014));
    }

    #[tokio::test]
    async fn parts_of_a_message_are_put_together_and_pings_answered() {
        let (client, mut server) = tokio::io::duplex(1 << 10);
        let (mut messages, sender) = open(client);
        server.write_all(&[0x02, 2, 1, b'a', 0x89, 0, 0x80, 1, b'b', 0x88, 0]).await.unwrap();
        assert_eq!(messages.next().await.unwrap(), Some((1, Bytes::from_static(b"ab"))));
        assert_eq!(messages.next().await.unwrap(), None);
        let mut pong = [0; 6];
        server.read_exact(&mut pong).await.unwrap();
        assert_eq!(pong[..2], [0x8a, 0x80]);
        assert!(sender.end(0).await);
        let mut end = [0; 8];
        server.read_exact(&mut end).await.unwrap();
        assert_eq!((end[0], end[1], end[6] ^ end[2], end[7] ^ end[3]), (0x82, 0x82, 255, 0));
    }
}
