//! Prevents a yamux deadlock when both ends of a tunnel have a lot to write.
//!
//! yamux stops reading until it has written the reply to a ping. If the connection is full in both directions and both
//! ends were just pinged, each waits forever for the other to read. When a poll of yamux could not write and did not
//! read, this wrapper buffers a little of its output, so that it resumes reading. Both ends use it.

use futures::{AsyncRead, AsyncWrite};
use std::collections::VecDeque;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};

/// The extra buffer for each stall: more than a frame, a ping and its reply.
const OVERFLOW_BYTES: usize = super::MAX_BODY_BYTES + (1 << 10);

#[derive(Default)]
struct Shared {
    /// Whether yamux tried to read, and whether a write blocked, since the last check.
    read: AtomicBool,
    blocked: AtomicBool,
    allowance: AtomicUsize,
}

/// A connection with an overflow write buffer.
pub(super) struct GuardedStream<T> {
    inner: T,
    overflow: VecDeque<u8>,
    shared: Arc<Shared>,
}

/// The handle for the task that drives the yamux connection.
pub(super) struct DeadlockGuard(Arc<Shared>);

pub(super) fn guard<T>(inner: T) -> (GuardedStream<T>, DeadlockGuard) {
    let shared = Arc::<Shared>::default();
    (GuardedStream { inner, overflow: VecDeque::new(), shared: shared.clone() }, DeadlockGuard(shared))
}

impl DeadlockGuard {
    /// Call after each pending poll of yamux. If it returns true, poll yamux again immediately.
    pub(super) fn unblock_if_stalled(&self) -> bool {
        let read = self.0.read.swap(false, Ordering::Relaxed);
        let blocked = self.0.blocked.swap(false, Ordering::Relaxed);
        let given = blocked && !read;
        if given {
            self.0.allowance.store(OVERFLOW_BYTES, Ordering::Relaxed);
        }
        given
    }
}

impl<T: AsyncWrite + Unpin> GuardedStream<T> {
    fn poll_drain(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.overflow.is_empty() {
            let written = ready!(Pin::new(&mut self.inner).poll_write(context, self.overflow.as_slices().0))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.overflow.drain(..written);
        }
        self.overflow.shrink_to(0);
        Poll::Ready(Ok(()))
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for GuardedStream<T> {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut [u8]) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        this.shared.read.store(true, Ordering::Relaxed);
        Pin::new(&mut this.inner).poll_read(context, buffer)
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for GuardedStream<T> {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let written = match this.poll_drain(context)? {
            Poll::Ready(()) => Pin::new(&mut this.inner).poll_write(context, data)?,
            Poll::Pending => Poll::Pending,
        };
        if written.is_ready() {
            return written.map(Ok);
        }
        this.shared.blocked.store(true, Ordering::Relaxed);
        let remaining = this.shared.allowance.load(Ordering::Relaxed);
        let taken = remaining.min(data.len());
        if taken == 0 {
            return Poll::Pending;
        }
        this.shared.allowance.store(remaining - taken, Ordering::Relaxed);
        this.overflow.extend(&data[..taken]);
        Poll::Ready(Ok(taken))
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        ready!(this.poll_drain(context))?;
        Pin::new(&mut this.inner).poll_flush(context)
    }

    fn poll_close(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        ready!(this.poll_drain(context))?;
        Pin::new(&mut this.inner).poll_close(context)
    }
}
