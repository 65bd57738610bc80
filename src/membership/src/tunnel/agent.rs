//! The agent's end of a tunnel: accepts the streams that the server opens.

use super::frame_writer::FrameWriter;
use super::{deadlock_guard, keepalive, yamux_config};
use objects::nodes::uplink::Uplink;
use std::future::poll_fn;
use std::task::Poll;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::compat::{Compat, FuturesAsyncReadCompatExt, TokioAsyncReadCompatExt};

/// Passes each stream to `handle` until the connection closes or times out.
pub(crate) async fn accept(
    connection: impl AsyncRead + AsyncWrite + Unpin + Send,
    uplink: Uplink,
    mut handle: impl FnMut(Compat<yamux::Stream>) + Send,
) -> Result<(), yamux::ConnectionError> {
    let (connection, mut pulse) = keepalive::monitor(FrameWriter::new(connection).compat());
    let (connection, relief) = deadlock_guard::guard(connection);
    let mut connection = yamux::Connection::new(connection, yamux_config(), yamux::Mode::Server);
    pulse = pulse.over(uplink);
    loop {
        let next = poll_fn(|context| {
            loop {
                match connection.poll_next_inbound(context) {
                    Poll::Pending if relief.unblock_if_stalled() => {}
                    Poll::Pending => return pulse.poll_lost(context).map(|silent| Some(Err(silent.into()))),
                    ready => return ready,
                }
            }
        });
        match next.await {
            Some(stream) => handle(stream?.compat()),
            None => return Ok(()),
        }
    }
}
