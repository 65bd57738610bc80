//! A WebSocket client (RFC 6455) for upgraded connections, with `channel.k8s.io` channels: the first byte of each
//! message is its channel number.

use std::io;

use bytes::Bytes;
use egress::websocket::{self, Message, Outgoing, Receiver, Role, close};
use http::{HeaderMap, HeaderValue, header};
use tokio::io::{AsyncRead, AsyncWrite};

use crate::error::{Result, local_error};

const MAX_MESSAGE_BYTES: usize = 16 << 20;

/// In version 5, closes the channel named by the next byte.
const CLOSE_CHANNEL: u8 = 255;

/// Adds the headers that request a WebSocket with one of these subprotocols.
pub(crate) fn add_upgrade_headers(headers: &mut HeaderMap, protocols: &'static str) -> Result<()> {
    let key = HeaderValue::try_from(websocket::generate_key());
    headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(header::UPGRADE, HeaderValue::from_static("websocket"));
    headers.insert(header::SEC_WEBSOCKET_VERSION, HeaderValue::from_static("13"));
    headers.insert(header::SEC_WEBSOCKET_KEY, key.map_err(|error| local_error(error.to_string()))?);
    headers.insert(header::SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static(protocols));
    Ok(())
}

/// The sending half, which tasks may share.
#[derive(Clone)]
pub(crate) struct Sender(websocket::Sender);

/// The receiving half.
pub(crate) struct Messages<I>(Receiver<I>);

pub(crate) async fn open<I>(io: I) -> (Messages<I>, Sender)
where
    I: AsyncRead + AsyncWrite + Send + 'static,
{
    // The writer task runs detached: the receiver notices a lost connection too.
    let (receiver, sender, _writer) = websocket::open(io, Role::Client, MAX_MESSAGE_BYTES).await;
    (Messages(receiver), Sender(sender))
}

impl Sender {
    /// Returns false if the connection is closed.
    pub(crate) async fn send(&self, channel: u8, data: &[u8]) -> bool {
        let mut payload = Vec::with_capacity(data.len() + 1);
        payload.push(channel);
        payload.extend_from_slice(data);
        self.send_raw(payload).await
    }

    /// Sends a message without a channel number.
    pub(crate) async fn send_raw(&self, payload: Vec<u8>) -> bool {
        self.0.send(Outgoing::Data(Message::Binary(payload.into()))).await.is_ok()
    }

    /// Closes a channel.
    pub(crate) async fn end(&self, channel: u8) -> bool {
        self.send(CLOSE_CHANNEL, &[channel]).await
    }

    pub(crate) async fn close(&self) -> bool {
        self.0.send(Outgoing::Close(close::NORMAL)).await.is_ok()
    }
}

impl<I: AsyncRead + AsyncWrite> Messages<I> {
    /// Returns the next channel number and data, or `None` when the connection closes.
    pub(crate) async fn next(&mut self) -> io::Result<Option<(u8, Bytes)>> {
        Ok(self.next_raw().await?.map(|message| (message[0], message.slice(1..))))
    }

    /// Returns the next non-empty message unchanged, or `None` when the connection closes.
    pub(crate) async fn next_raw(&mut self) -> io::Result<Option<Bytes>> {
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
    async fn reassembles_fragments_and_answers_pings() {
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
