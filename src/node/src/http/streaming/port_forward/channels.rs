//! Port-forward over the channels of a WebSocket: for the n-th port of the query, channel 2n carries data and 2n+1
//! errors. The server's first message on each is the port's number, little-endian.

use bytes::Bytes;
use egress::pipe::{self, PipeEnd};
use egress::relay;
use egress::websocket::{self, Outgoing, Receiver, Role, close};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::task::JoinSet;
use tokio_util::task::AbortOnDropHandle;

use super::ForwardTarget;
use crate::http::streaming::MAX_WEBSOCKET_MESSAGE;
use crate::http::streaming::channels::{ChannelEncoding, ChannelWriter};

/// The buffer per port for a slow pod.
const INPUT_BUFFER_BYTES: usize = 64 << 10;
/// Channel numbers are one byte.
pub(crate) const MAX_PORTS: usize = 127;

/// Serves the ports until the client closes. There is one connection for each port.
pub(crate) async fn serve<I>(io: I, protocol: &'static str, ports: Vec<u16>, destination: ForwardTarget)
where
    I: AsyncRead + AsyncWrite + Send + 'static,
{
    let encoding = ChannelEncoding::for_protocol(protocol);
    let (messages, sender, writer) = websocket::open(io, Role::Server, MAX_WEBSOCKET_MESSAGE).await;
    let _writer = AbortOnDropHandle::new(writer);
    let mut connections = JoinSet::new();
    let mut inputs = Vec::new();
    for (port, data) in ports.into_iter().take(MAX_PORTS).zip((0u8..).step_by(2)) {
        for channel in [data, data + 1] {
            let greeting = encoding.encode(channel, &port.to_le_bytes());
            if sender.send(Outgoing::Data(greeting)).await.is_err() {
                return;
            }
        }
        let (input, from_client) = pipe::duplex(INPUT_BUFFER_BYTES);
        inputs.push(Some(input));
        let to_client = ChannelWriter::new(&sender, encoding, data);
        let errors = ChannelWriter::new(&sender, encoding, data + 1);
        connections.spawn(connection(destination.clone(), port, from_client, to_client, errors));
    }
    read(messages, encoding, inputs).await;
    drop(connections);
    if sender.send(Outgoing::Close(close::NORMAL)).await.is_err() {
        tracing::trace!("port-forward client disconnected");
    }
}

async fn connection(
    destination: ForwardTarget,
    port: u16,
    mut from_client: impl AsyncRead + Unpin,
    mut to_client: ChannelWriter,
    mut errors: ChannelWriter,
) {
    let problem = match destination.dial(port).await {
        Ok(stream) => {
            let (mut from_pod, mut to_pod) = stream.into_split();
            let outward = relay::copy(&mut from_client, &mut to_pod);
            let inward = relay::copy_payload(&mut from_pod, &mut to_client);
            tokio::try_join!(outward, inward).err().map(|e| e.to_string())
        }
        Err(text) => Some(text),
    };
    if let Some(text) = problem
        && errors.write_all(text.as_bytes()).await.is_err()
    {
        tracing::trace!("port-forward client disconnected");
    }
}

async fn read<I: AsyncRead + AsyncWrite>(
    mut messages: Receiver<I>,
    encoding: ChannelEncoding,
    mut inputs: Vec<Option<PipeEnd>>,
) {
    while let Some(message) = messages.next().await {
        let Some((channel, data)): Option<(u8, Bytes)> = encoding.decode(&message) else { continue };
        // Clients send nothing on error channels.
        let slot = if channel % 2 == 0 { inputs.get_mut(usize::from(channel) / 2) } else { None };
        if let Some(slot @ Some(_)) = slot
            && let Some(pipe) = slot
            && pipe.write_all(&data).await.is_err()
        {
            *slot = None;
        }
    }
}
