//! The stream of a backend connection, which its request, its upload and its watcher share.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};

use bytes::BufMut;
use egress::http1::Stream;
use parking_lot::Mutex;
use tokio::io::{AsyncRead as _, AsyncWrite as _, ReadBuf};
use tokio_util::io::poll_read_buf;
use tokio_util::sync::CancellationToken;

pub(super) struct Socket {
    /// `None` after it was closed.
    stream: Option<Box<dyn Stream>>,
    close: CancellationToken,
    watcher: Waker,
    is_idle: bool,
    has_write_error: bool,
}

impl Socket {
    /// Spawns the watcher, which closes the stream when `close` is cancelled or when input arrives while it is idle.
    pub(super) fn watched(stream: Box<dyn Stream>, close: CancellationToken) -> Arc<Mutex<Self>> {
        let (stream, watcher) = (Some(stream), Waker::noop().clone());
        let this = Self { stream, close: close.clone(), watcher, is_idle: false, has_write_error: false };
        let this = Arc::new(Mutex::new(this));
        let shared = Arc::clone(&this);
        tokio::spawn(async move {
            let watch = poll_fn(|cx| {
                let mut socket = shared.lock();
                socket.watcher.clone_from(cx.waker());
                if socket.is_idle {
                    socket.check_idle(None);
                }
                Poll::<()>::Pending
            });
            close.run_until_cancelled(watch).await;
            shared.lock().stream = None;
        });
        this
    }

    /// Returns whether the stream can carry a request, and closes it otherwise. Later input wakes `task` or the watcher.
    fn check_idle(&mut self, task: Option<&Waker>) -> bool {
        let mut cx = Context::from_waker(task.unwrap_or(&self.watcher));
        let is_silent = |stream: &mut Box<dyn Stream>| {
            Pin::new(stream).poll_read(&mut cx, &mut ReadBuf::new(&mut [0])).is_pending()
        };
        let is_usable = !self.has_write_error && self.stream.as_mut().is_some_and(is_silent);
        if !is_usable {
            self.stream = None;
            self.close.cancel();
        }
        is_usable
    }

    /// Returns whether the stream is still usable.
    pub(super) fn enter_idle(&mut self) -> bool {
        self.is_idle = true;
        self.check_idle(None)
    }

    /// Returns whether the stream is still usable.
    pub(super) fn leave_idle(&mut self, cx: &Context<'_>) -> bool {
        self.is_idle = false;
        self.check_idle(Some(cx.waker()))
    }

    pub(super) fn take_stream(&mut self) -> Option<Box<dyn Stream>> {
        self.stream.take()
    }

    pub(super) fn poll_read(&mut self, cx: &mut Context<'_>, input: &mut impl BufMut) -> Poll<io::Result<usize>> {
        let stream = self.stream.as_mut().ok_or(io::ErrorKind::NotConnected)?;
        match ready!(poll_read_buf(Pin::new(stream), cx, input))? {
            // The kernel reports a reset only once. It must not look like the end of a response.
            0 if self.has_write_error => Poll::Ready(Err(io::ErrorKind::ConnectionReset.into())),
            count => Poll::Ready(Ok(count)),
        }
    }

    /// Writes and flushes `output[*written..]`. After an error, the stream can still be read.
    pub(super) fn poll_write(
        &mut self,
        cx: &mut Context<'_>,
        output: &[u8],
        written: &mut usize,
    ) -> Poll<io::Result<()>> {
        let stream = self.stream.as_mut().ok_or(io::ErrorKind::NotConnected)?;
        let result = ready!(poll_write_all(stream, cx, output, written));
        self.has_write_error |= result.is_err();
        Poll::Ready(result)
    }
}

fn poll_write_all(
    stream: &mut Box<dyn Stream>,
    cx: &mut Context<'_>,
    output: &[u8],
    written: &mut usize,
) -> Poll<io::Result<()>> {
    while *written < output.len() {
        match ready!(Pin::new(&mut *stream).poll_write(cx, &output[*written..]))? {
            0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
            count => *written += count,
        }
    }
    Pin::new(stream).poll_flush(cx)
}
