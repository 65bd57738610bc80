//! A byte stream carried in the binary messages of a WebSocket. `kubectl port-forward` sends SPDY through it.

use std::io;

use egress::pipe::{self, PipeEnd};
use egress::relay;
use egress::websocket::{self, Message, Outgoing, Receiver, Role, Sender, close};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio_util::task::AbortOnDropHandle;

use super::MAX_WEBSOCKET_MESSAGE;

/// The limit on unread bytes in each direction. It exceeds a batch of SPDY frames, so that a batch is one write.
const BUFFER_BYTES: usize = 128 << 10;

/// The tunnelled byte stream and the task that carries it. Dropping the task closes the tunnel.
pub(crate) struct WebSocketTunnel {
    pub(crate) inner: PipeEnd,
    pub(crate) carrier: AbortOnDropHandle<()>,
}

pub(crate) fn open<I>(io: I) -> WebSocketTunnel
where
    I: AsyncRead + AsyncWrite + Send + 'static,
{
    let (inner, outer) = pipe::duplex(BUFFER_BYTES);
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

    loop {
        let chunk = relay::read_chunk(&mut inner).await?;
        if chunk.is_empty() {
            break;
        }

        sender.send(Outgoing::Data(Message::Binary(chunk.into()))).await.map_err(gone)?;
    }

    sender.send(Outgoing::Close(close::NORMAL)).await.map_err(gone)
}
