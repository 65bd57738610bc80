//! Per-connection state: its slot under the connection limits ([`TrackedConnection`]), and the request counters that
//! `serve` uses to detect idleness.

use std::{
    io::{self, IoSlice},
    os::fd::AsFd,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
    task::{Context, Poll},
};

use bytes::Bytes;
use http_body::{Frame, SizeHint};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpStream,
};

use crate::{
    handler::connection_limits::TrackedConnection,
    support::{
        body::{Body, BoxError},
        limits::Permit,
    },
};

/// A stream that holds its connection slot until it is closed, even after an upgrade has ended HTTP.
pub(crate) struct AdmittedStream {
    stream: TcpStream,
    _permit: Option<Permit>,
    _tracked: Arc<TrackedConnection>,
}

impl AdmittedStream {
    pub(crate) fn new(stream: TcpStream, permit: Option<Permit>, tracked: Arc<TrackedConnection>) -> AdmittedStream {
        AdmittedStream { stream, _permit: permit, _tracked: tracked }
    }

    /// Re-registers the socket with the caller's runtime. Otherwise each request would wake the accepting runtime, only
    /// to wake the other one.
    pub(crate) fn move_to_current_runtime(&mut self) -> io::Result<()> {
        let socket = self.stream.as_fd().try_clone_to_owned()?;
        self.stream = TcpStream::from_std(socket.into())?;
        Ok(())
    }
}

impl AsyncRead for AdmittedStream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, into)
    }
}

impl AsyncWrite for AdmittedStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

/// The request counters of one connection.
#[derive(Default)]
pub(crate) struct Activity {
    begun: AtomicU64,
    running: AtomicUsize,
}

impl Activity {
    /// The number of request starts and ends so far.
    pub(crate) fn requests(&self) -> u64 {
        self.begun.load(Ordering::Relaxed)
    }

    /// Whether no request is running and the counter is still at `requests`.
    pub(crate) fn idle_since(&self, requests: u64) -> bool {
        self.running.load(Ordering::Relaxed) == 0 && self.requests() == requests
    }
}

/// Counts a request as running until it is dropped.
pub(crate) struct RunningRequest(Arc<Activity>);

impl RunningRequest {
    pub(crate) fn new(activity: Arc<Activity>) -> RunningRequest {
        activity.begun.fetch_add(1, Ordering::Relaxed);
        activity.running.fetch_add(1, Ordering::Relaxed);
        RunningRequest(activity)
    }

    /// Keeps the request running until this response body is sent.
    pub(crate) fn attach_to(self, body: Body) -> RunningBody {
        RunningBody { body, _running: self }
    }
}

impl Drop for RunningRequest {
    fn drop(&mut self) {
        // Count the end too, so that the idle time starts after a long request.
        self.0.begun.fetch_add(1, Ordering::Relaxed);
        self.0.running.fetch_sub(1, Ordering::Relaxed);
    }
}

/// A body whose request counts as running until the body is sent or dropped.
pub(crate) struct RunningBody {
    body: Body,
    _running: RunningRequest,
}

impl http_body::Body for RunningBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        Pin::new(&mut self.body).poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use tokio::{io::AsyncReadExt, net::TcpListener, runtime};

    use super::*;
    use crate::handler::connection_limits::ConnectionLimiter;

    #[test]
    fn moved_connection_does_not_need_the_accepting_runtime() {
        let runtime = || runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let (first, second) = (runtime(), runtime());
        let (mut admitted, mut client) = first.block_on(async {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let client = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
            let (stream, peer) = listener.accept().await.unwrap();
            (AdmittedStream::new(stream, None, ConnectionLimiter::new(1).register(peer.ip())), client)
        });
        second.block_on(async { admitted.move_to_current_runtime() }).unwrap();
        drop(first);
        client.write_all(b"x").unwrap();
        let mut read = [0];
        second.block_on(admitted.read_exact(&mut read)).unwrap();
        assert_eq!(read, *b"x");
    }
}
