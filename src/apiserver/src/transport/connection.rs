//! What a connection holds while it lives: its place among the open ones and its client's ([`Guest`]), and the count of its
//! requests by which `serve` knows that it does nothing.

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
    handler::guests::Guest,
    plain::{
        body::{Body, BoxError},
        limits::Permit,
    },
};

/// A stream that keeps its place until it is closed: also behind an upgrade, when HTTP has long ended.
pub(crate) struct Admitted {
    stream: TcpStream,
    _permit: Option<Permit>,
    _guest: Arc<Guest>,
}

impl Admitted {
    pub(crate) fn new(stream: TcpStream, permit: Option<Permit>, guest: Arc<Guest>) -> Admitted {
        Admitted { stream, _permit: permit, _guest: guest }
    }

    /// Has the caller's runtime wait for the socket from now on. The one that accepted it would be woken by each request, only to
    /// wake the other.
    pub(crate) fn move_here(&mut self) -> io::Result<()> {
        let socket = self.stream.as_fd().try_clone_to_owned()?;
        self.stream = TcpStream::from_std(socket.into())?;
        Ok(())
    }
}

impl AsyncRead for Admitted {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, into)
    }
}

impl AsyncWrite for Admitted {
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

/// Requests of one connection.
#[derive(Default)]
pub(crate) struct Activity {
    begun: AtomicU64,
    running: AtomicUsize,
}

impl Activity {
    /// How many requests there were so far.
    pub(crate) fn requests(&self) -> u64 {
        self.begun.load(Ordering::Relaxed)
    }

    /// Whether nothing runs, and nothing has begun since there were so many requests.
    pub(crate) fn idle_since(&self, requests: u64) -> bool {
        self.running.load(Ordering::Relaxed) == 0 && self.requests() == requests
    }
}

/// A request that runs until this is dropped.
pub(crate) struct Running(Arc<Activity>);

impl Running {
    pub(crate) fn new(activity: Arc<Activity>) -> Running {
        activity.begun.fetch_add(1, Ordering::Relaxed);
        activity.running.fetch_add(1, Ordering::Relaxed);
        Running(activity)
    }

    /// The request's answer: it runs until that is sent.
    pub(crate) fn of(self, body: Body) -> RunningBody {
        RunningBody { body, _running: self }
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        // A request that took long ends a connection's idleness by its end as well.
        self.0.begun.fetch_add(1, Ordering::Relaxed);
        self.0.running.fetch_sub(1, Ordering::Relaxed);
    }
}

/// A body whose request runs until it is sent or given up.
pub(crate) struct RunningBody {
    body: Body,
    _running: Running,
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
    use crate::handler::guests::Guests;

    #[test]
    fn a_connection_that_has_moved_needs_no_more_of_the_threads_that_accepted_it() {
        let runtime = || runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let (first, second) = (runtime(), runtime());
        let (mut admitted, mut client) = first.block_on(async {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let client = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
            let (stream, peer) = listener.accept().await.unwrap();
            (Admitted::new(stream, None, Guests::new(1).come(peer.ip())), client)
        });
        second.block_on(async { admitted.move_here() }).unwrap();
        drop(first);
        client.write_all(b"x").unwrap();
        let mut read = [0];
        second.block_on(admitted.read_exact(&mut read)).unwrap();
        assert_eq!(read, *b"x");
    }
}
