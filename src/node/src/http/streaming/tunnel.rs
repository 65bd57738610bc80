//! A byte stream carried in the binary messages of a WebSocket. `kubectl port-forward` sends SPDY through it.

use std::io;

use bytes::{Bytes, BytesMut};
use egress::websocket::{self, Message, Outgoing, Receiver, Role, Sender, close};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream};
use tokio_util::task::AbortOnDropHandle;

use super::MAX_WEBSOCKET_MESSAGE;

const BUFFER_BYTES: usize = 64 << 10;

/// The tunnelled byte stream and the task that carries it. Dropping the task closes the tunnel.
pub(crate) struct WebSocketTunnel {
    pub(crate) inner: DuplexStream,
    pub(crate) carrier: AbortOnDropHandle<()>,
}

pub(crate) fn open<I>(io: I) -> WebSocketTunnel
where
    I: AsyncRead + AsyncWrite + Send + 'static,
{
    let (inner, outer) = tokio::io::duplex(BUFFER_BYTES);
    let (from_inner, to_inner) = tokio::io::split(outer);
    let carrier = tokio::spawn(async move {
        let (messages, sender, writer) = websocket::open(io, Role::Server, MAX_WEBSOCKET_MESSAGE).await;
        let writer = AbortOnDropHandle::new(writer);
        let outward = async {
            if let Err(error) = pack(from_inner, &sender).await {
                tracing::debug!(%error, "websocket tunnel failed");
            }
        };
        // Keep sending after the client has finished sending.
        tokio::join!(unpack(messages, to_inner), outward);
        drop(writer);
    });
    WebSocketTunnel { inner, carrier: AbortOnDropHandle::new(carrier) }
}

async fn unpack<I: AsyncRead + AsyncWrite>(mut messages: Receiver<I>, mut inner: impl AsyncWrite + Unpin) {
    while let Some(message) = messages.next().await {
        let (Message::Binary(data) | Message::Text(data)) = message;
        if inner.write_all(&data).await.is_err() {
            break;
        }
    }
    if inner.shutdown().await.is_err() {
        tracing::trace!("inner end of a websocket tunnel is closed already");
    }
}

async fn pack(mut inner: impl AsyncRead + Unpin, sender: &Sender) -> io::Result<()> {
    let gone = |_| io::Error::from(io::ErrorKind::BrokenPipe);
    let mut buffer = BytesMut::with_capacity(BUFFER_BYTES);
    while inner.read_buf(&mut buffer).await? > 0 {
        let data: Bytes = buffer.split().freeze();
        sender.send(Outgoing::Data(Message::Binary(data))).await.map_err(gone)?;
        buffer.reserve(BUFFER_BYTES / 2);
    }
    sender.send(Outgoing::Close(close::NORMAL)).await.map_err(gone)
}
