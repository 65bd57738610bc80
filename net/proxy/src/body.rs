//! Bodies on their way through: never held, counted where there is a limit, and given up when the other side is silent.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http_body::{Body as _, Frame, SizeHint};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, Empty, Full};
use hyper::body::Incoming;
use tokio::time::Sleep;

use super::mirror::Copies;
use super::pool::{Link, Pool};
use super::serve::Held;

pub(crate) type BoxError = Box<dyn std::error::Error + Send + Sync>;
pub(crate) type Body = UnsyncBoxBody<Bytes, BoxError>;

pub(crate) fn empty() -> Body {
    Empty::<Bytes>::new().map_err(BoxError::from).boxed_unsync()
}

pub(crate) fn text(text: impl Into<Bytes>) -> Body {
    Full::new(text.into()).map_err(BoxError::from).boxed_unsync()
}

/// How a request's body fares.
#[derive(Default)]
pub(crate) struct Sent {
    pieces: AtomicU64,
    too_large: AtomicBool,
}

impl Sent {
    pub(crate) fn pieces(&self) -> u64 {
        self.pieces.load(Ordering::Relaxed)
    }

    pub(crate) fn was_too_large(&self) -> bool {
        self.too_large.load(Ordering::Relaxed)
    }
}

/// A client's body on its way to the backend.
pub(crate) struct Upload {
    body: Incoming,
    /// Bytes that may still come.
    left: u64,
    sent: Arc<Sent>,
    copies: Copies,
}

impl Upload {
    pub(crate) fn new(body: Incoming, most: Option<u64>, sent: Arc<Sent>, copies: Copies) -> Self {
        Self { body, left: most.unwrap_or(u64::MAX), sent, copies }
    }
}

impl http_body::Body for Upload {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let frame = std::task::ready!(Pin::new(&mut self.body).poll_frame(cx));
        self.sent.pieces.fetch_add(1, Ordering::Relaxed);
        let size = frame.as_ref().and_then(|frame| frame.as_ref().ok()?.data_ref()).map_or(0, Bytes::len);
        match self.left.checked_sub(size as u64) {
            Some(left) => self.left = left,
            None => {
                self.sent.too_large.store(true, Ordering::Relaxed);
                return Poll::Ready(Some(Err("the body is larger than allowed".into())));
            }
        }
        if let Some(Ok(frame)) = &frame {
            self.copies.send(frame);
        }
        if frame.is_none() || self.body.is_end_stream() {
            self.copies.end();
        }
        Poll::Ready(frame.map(|frame| frame.map_err(Into::into)))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// A backend's body on its way to the client. Its connection is free for others afterwards.
pub(crate) struct Download {
    body: Incoming,
    ended: bool,
    patience: Duration,
    silence: Option<Pin<Box<Sleep>>>,
    pool: Arc<Pool>,
    link: Option<Link>,
    /// The client's connection is at work.
    _held: Held,
}

impl Download {
    pub(crate) fn new(body: Incoming, patience: Duration, pool: Arc<Pool>, link: Link, held: Held) -> Self {
        Self { body, ended: false, patience, silence: None, pool, link: Some(link), _held: held }
    }
}

impl http_body::Body for Download {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let this = &mut *self;
        if let Poll::Ready(frame) = Pin::new(&mut this.body).poll_frame(cx) {
            this.silence = None;
            this.ended = frame.is_none();
            return Poll::Ready(frame.map(|frame| frame.map_err(Into::into)));
        }
        let patience = this.patience;
        let silence = this.silence.get_or_insert_with(|| Box::pin(tokio::time::sleep(patience)));
        std::task::ready!(silence.as_mut().poll(cx));
        Poll::Ready(Some(Err("the backend is silent".into())))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Drop for Download {
    fn drop(&mut self) {
        let ended = self.ended || self.body.is_end_stream();
        if let Some(link) = self.link.take().filter(|_| ended) {
            self.pool.give(link);
        }
    }
}
