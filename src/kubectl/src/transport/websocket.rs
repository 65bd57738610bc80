//! A WebSocket as a client sees it after the handshake (RFC 6455), with the channels of `channel.k8s.io`: the first byte of each
//! message is the number of its channel.

use std::io;

use bytes::Bytes;
use egress::websocket::{self, Message, Outgoing, Receiver, Role, close};
use http::{HeaderMap, HeaderValue, header};
use tokio::io::{AsyncRead, AsyncWrite};

use crate::error::{Result, told};

/// The longest message taken.
const LONGEST: usize = 16 << 20;

/// Version 5: the channel named by the next byte has ended.
const ENDED: u8 = 255;

/// What a request says that wants a WebSocket with one of these protocols.
pub(crate) fn ask(headers: &mut HeaderMap, protocols: &'static str) -> Result<()> {
    let key = HeaderValue::try_from(websocket::generate_key());
    headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(header::UPGRADE, HeaderValue::from_static("websocket"));
    headers.insert(header::SEC_WEBSOCKET_VERSION, HeaderValue::from_static("13"));
    headers.insert(header::SEC_WEBSOCKET_KEY, key.map_err(|error| told(error.to_string()))?);
    headers.insert(header::SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static(protocols));
    Ok(())
}

/// The writing end; any number of tasks may have it.
#[derive(Clone)]
pub(crate) struct Sender(websocket::Sender);

/// The reading end.
pub(crate) struct Messages<I>(Receiver<I>);

pub(crate) async fn open<I>(io: I) -> (Messages<I>, Sender)
where
    I: AsyncRead + AsyncWrite + Send + 'static,
{
    // The writer task runs detached: the receiver notices a lost connection too.
    let (receiver, sender, _writer) = websocket::open(io, Role::Client, LONGEST).await;
    (Messages(receiver), Sender(sender))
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
        self.0.send(Outgoing::Data(Message::Binary(payload.into()))).await.is_ok()
    }

    /// No more comes on a channel.
    pub(crate) async fn end(&self, channel: u8) -> bool {
        self.send(ENDED, &[channel]).await
    }

    pub(crate) async fn close(&self) -> bool {
        self.0.send(Outgoing::Close(close::NORMAL)).await.is_ok()
    }
}

impl<I: AsyncRead + AsyncWrite> Messages<I> {
    /// Channel and data; `None` at the end.
    pub(crate) async fn next(&mut self) -> io::Result<Option<(u8, Bytes)>> {
        Ok(self.whole().await?.map(|message| (message[0], message.slice(1..))))
    }

    /// The next message as it is, which is never empty; `None` at the end.
    pub(crate) async fn whole(&mut self) -> io::Result<Option<Bytes>> {
        while let Some(Message::Binary(data) | Message::Text(data)) = self.0.try_next().await? {
            if !data.is_empty() {
                return Ok(Some(data));
            }
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test]
    async fn parts_of_a_message_are_put_together_and_pings_answered() {
        let (client, mut server) = tokio::io::duplex(1 << 10);
        let (mut messages, sender) = open(client).await;
        server.write_all(&[0x02, 2, 1, b'a', 0x89, 0, 0x80, 1, b'b']).await.unwrap();
        assert_eq!(messages.next().await.unwrap(), Some((1, Bytes::from_static(b"ab"))));
        let mut pong = [0; 6];
        server.read_exact(&mut pong).await.unwrap();
        assert_eq!(pong[..2], [0x8a, 0x80]);
        assert!(sender.end(0).await);
        let mut end = [0; 8];
        server.read_exact(&mut end).await.unwrap();
        assert_eq!((end[0], end[1], end[6] ^ end[2], end[7] ^ end[3]), (0x82, 0x82, 255, 0));
        server.write_all(&[0x88, 0]).await.unwrap();
        assert_eq!(messages.next().await.unwrap(), None);
    }
}
