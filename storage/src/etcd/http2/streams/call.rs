//! The request body and the response handle of one stream, used by its handler task.

use std::task::{Context, Poll, Waker};

use bytes::{Bytes, BytesMut};
use prost::Message;

use super::super::super::grpc::Disconnected;
use super::super::super::limits::STREAM_WINDOW;
use super::super::super::status::Status;
use super::super::frame::{self, Reason};
use super::{Shared, Streams};

/// The request body of one stream.
pub(in crate::etcd) struct Body {
    streams: Shared,
    id: u32,
}

impl Body {
    /// Returns the buffered data, or `None` at the end of the stream.
    pub(in crate::etcd) fn poll(&mut self, cx: &Context<'_>) -> Poll<Option<Result<BytesMut, Disconnected>>> {
        let id = self.id;
        self.streams.with_streams(|streams| {
            let Some(stream) = streams.open.get_mut(&id).filter(|stream| !stream.reset) else {
                return Poll::Ready(Some(Err(Disconnected)));
            };
            if stream.body.is_empty() {
                if stream.ended {
                    return Poll::Ready(None);
                }
                stream.reader = Some(cx.waker().clone());
                return Poll::Pending;
            }
            let piece = std::mem::take(&mut stream.body);
            stream.taken += u32::try_from(piece.len()).unwrap_or(u32::MAX);
            if !stream.ended && stream.taken >= STREAM_WINDOW / 2 {
                let taken = std::mem::take(&mut stream.taken);
                stream.credit += taken;
                frame::number(&mut streams.out, frame::WINDOW_UPDATE, id, taken);
            }
            Poll::Ready(Some(Ok(piece)))
        })
    }
}

/// The response handle. Dropping it before the response ends resets the stream.
pub(in crate::etcd) struct Respond {
    streams: Shared,
    id: u32,
}

impl Shared {
    /// Changes the streams from a handler task, and wakes the connection task if there is new output.
    pub(super) fn with_streams<R>(&self, what: impl FnOnce(&mut Streams) -> R) -> R {
        let (done, connection) = {
            let mut streams = self.lock();
            let before = streams.out.len();
            let done = what(&mut streams);
            let has_output = streams.out.len() != before;
            streams.has_new_output |= has_output;
            (done, if has_output { streams.connection.take() } else { None })
        };
        connection.into_iter().for_each(Waker::wake);
        done
    }

    /// Creates the handles for a handler task.
    pub(in crate::etcd) fn call(&self, id: u32) -> (Body, Respond) {
        (Body { streams: self.clone(), id }, Respond { streams: self.clone(), id })
    }
}

impl Respond {
    pub(in crate::etcd) fn answer(self, message: &impl Message) {
        self.streams.with_streams(|streams| streams.answer(self.id, message));
    }

    pub(in crate::etcd) fn refuse(self, status: &Status) {
        self.streams.with_streams(|streams| streams.refuse(self.id, status));
    }

    /// Sends the headers of a streamed response.
    pub(in crate::etcd) fn begin(&self) -> Result<(), Disconnected> {
        self.streams.with_streams(|streams| {
            streams.answerable(self.id).ok_or(Disconnected)?;
            streams.head(self.id);
            Ok(())
        })
    }

    /// Sends as much of `piece` as flow control allows.
    pub(in crate::etcd) fn poll_send(&self, cx: &Context<'_>, piece: &mut Bytes) -> Poll<Result<(), Disconnected>> {
        self.streams.with_streams(|streams| {
            let crowded = streams.is_full();
            if !crowded {
                streams.answerable(self.id).ok_or(Disconnected)?;
                streams.put(self.id, piece);
                if piece.is_empty() {
                    return Poll::Ready(Ok(()));
                }
            }
            streams.backpressured |= crowded;
            streams.wait(self.id, cx).map(Err)
        })
    }

    /// Waits until the client resets the stream.
    pub(in crate::etcd) fn poll_gone(&self, cx: &Context<'_>) -> Poll<Disconnected> {
        self.streams.lock().wait(self.id, cx)
    }

    pub(in crate::etcd) fn finish(self, status: &Status) {
        self.streams.with_streams(|streams| {
            if streams.answerable(self.id).is_some() {
                streams.end(self.id, status);
            }
        });
    }
}

impl Drop for Respond {
    fn drop(&mut self) {
        self.streams.with_streams(|streams| {
            // A response that only waits for window space is already complete.
            if streams.open.get(&self.id).is_some_and(|stream| stream.left.is_none())
                && streams.open.remove(&self.id).is_some_and(|stream| !stream.reset)
            {
                streams.reset(self.id, Reason::Internal);
            }
        });
    }
}

impl Streams {
    /// Wakes the handler when it can send more or the stream is reset.
    fn wait(&mut self, id: u32, cx: &Context<'_>) -> Poll<Disconnected> {
        let Some(stream) = self.open.get_mut(&id).filter(|stream| !stream.reset) else {
            return Poll::Ready(Disconnected);
        };
        stream.writer = Some(cx.waker().clone());
        Poll::Pending
    }
}
