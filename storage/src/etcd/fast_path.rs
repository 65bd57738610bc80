//! The fast path for writes whose message arrives together with their headers, as most do. The connection task submits
//! them to the store and sends the responses.
//!
//! Such a write needs no task of its own, and the responses of a batch wake one task per connection. A call that must
//! wait for more data, for queue space or for a permit gets its own task like any other call.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use prost::Message;
use tokio::time::{Instant, Sleep, sleep_until};

use crate::command::{Command, Reply};
use crate::error::StoreError;
use crate::proposal::ReplyReceiver;
use crate::types::{Op, Txn};

use super::grpc::{self, whole};
use super::http2::streams::{Shared, Streams};
use super::limits::{Limits, SMALL};
use super::serve::deadline_exceeded;
use super::status::Status;
use super::txn::TxnFormat;
use super::{Endpoint, kv, txn, wire};

/// The methods that can take the fast path.
const WRITES: [&str; 3] = ["Put", "DeleteRange", "Txn"];

/// Which response message to build.
enum ResponseKind {
    Put,
    Delete,
    Txn(TxnFormat),
}

/// A write that was submitted to the store.
pub(super) struct Write {
    id: u32,
    form: ResponseKind,
    outcome: ReplyReceiver,
    deadline: Option<Instant>,
}

/// The result of trying the fast path.
pub(super) enum FastPathResult {
    Write(Write),
    Refused(Status),
    /// The call needs its own task.
    NotEligible,
}

/// Decodes the transaction, if the message is complete and the response will be small.
fn read(method: &str, framed: &[u8]) -> Option<Result<(Txn, ResponseKind), Status>> {
    let one = |op: Op| Txn { success: vec![op], ..Txn::default() };
    Some(match method {
        "Put" => {
            let request = whole::<wire::PutRequest>(framed, |_| true)?;
            request.and_then(txn::put).map(|put| (one(put), ResponseKind::Put))
        }
        "DeleteRange" => {
            let request = whole(framed, |request| !kv::may_be_large(request))?;
            request.and_then(txn::delete).map(|delete| (one(delete), ResponseKind::Delete))
        }
        "Txn" => {
            let request = whole(framed, |request| txn::writes(request) && !txn::may_be_large(request))?;
            request.and_then(txn::split).map(|(txn, forms)| (txn, ResponseKind::Txn(forms)))
        }
        _ => return None,
    })
}

impl Endpoint {
    /// Submits a write to the store if it is eligible. `framed` is the complete request body.
    pub(super) fn try_fast_path(
        &self,
        id: u32,
        path: &str,
        deadline: Option<Instant>,
        framed: &[u8],
    ) -> FastPathResult {
        let method = path.strip_prefix("/etcdserverpb.KV/").filter(|method| WRITES.contains(method));
        let Some(method) = method else { return FastPathResult::NotEligible };
        // If the queue is full, wait in a separate task.
        let Some(slot) = self.store().slot() else { return FastPathResult::NotEligible };
        let Some(request) = read(method, framed) else { return FastPathResult::NotEligible };
        let submitted = request.and_then(|(txn, form)| {
            let outcome = self.record_write_result(slot.submit(Command::Txn(txn)))?;
            Ok(Write { id, form, outcome, deadline })
        });
        submitted.map_or_else(FastPathResult::Refused, FastPathResult::Write)
    }
}

/// A connection's pending fast-path writes.
#[derive(Default)]
pub(super) struct Writes {
    all: Vec<Write>,
    /// Wakes the connection task at the earliest deadline.
    alarm: Option<Pin<Box<Sleep>>>,
}

impl Writes {
    pub(super) fn push(&mut self, write: Write) {
        self.all.push(write);
    }

    /// Responds to the writes that have completed or timed out. Returns whether there were any.
    pub(super) fn answer(
        &mut self,
        endpoint: &Endpoint,
        limits: &Arc<Limits>,
        to: &Shared,
        cx: &mut Context<'_>,
    ) -> bool {
        if self.all.is_empty() {
            self.alarm = None;
            return false;
        }
        let before = self.all.len();
        let mut streams = to.lock();
        let mut earliest: Option<Instant> = None;
        self.all.retain_mut(|write| {
            let Poll::Ready(outcome) = Pin::new(&mut write.outcome).poll(cx) else {
                earliest = earliest.into_iter().chain(write.deadline).min();
                return true;
            };
            let outcome =
                endpoint.record_write_result(outcome.map_err(|_| StoreError::Closed).flatten().and_then(Reply::txn));
            let mut reply = Responder { streams: &mut streams, to, limits, id: write.id };
            match &write.form {
                ResponseKind::Put => reply.send_response(outcome.and_then(|done| kv::put_response(done, endpoint))),
                ResponseKind::Delete => {
                    reply.send_response(outcome.and_then(|done| kv::delete_response(done, endpoint)))
                }
                ResponseKind::Txn(forms) => {
                    reply.send_response(outcome.map(|done| kv::txn_response(done, forms, endpoint)))
                }
            }
            false
        });
        if earliest.is_some_and(|earliest| self.is_over(earliest, cx)) {
            let now = Instant::now();
            self.all.retain(|write| {
                let over = write.deadline.is_some_and(|deadline| deadline <= now);
                if over {
                    streams.refuse(write.id, &deadline_exceeded());
                }
                !over
            });
        }
        self.all.len() != before
    }

    /// Whether `deadline` has passed. If not, the task is woken when it does.
    fn is_over(&mut self, deadline: Instant, cx: &mut Context<'_>) -> bool {
        let alarm = self.alarm.get_or_insert_with(|| Box::pin(sleep_until(deadline)));
        // A timer that fires early is cheaper than resetting it for each write.
        if alarm.deadline() > deadline {
            alarm.as_mut().reset(deadline);
        }
        while alarm.as_mut().poll(cx).is_ready() {
            if deadline <= Instant::now() {
                self.alarm = None;
                return true;
            }
            alarm.as_mut().reset(deadline);
        }
        false
    }
}

/// The destination of a write's response.
struct Responder<'a> {
    streams: &'a mut Streams,
    to: &'a Shared,
    limits: &'a Arc<Limits>,
    id: u32,
}

impl Responder<'_> {
    /// Sends a small response directly, and a large one from a separate task.
    fn send_response<A: Message + 'static>(&mut self, outcome: Result<A, Status>) {
        match outcome {
            Ok(answer) if answer.encoded_len() > SMALL => {
                let ((_, respond), limits) = (self.to.call(self.id), self.limits.clone());
                tokio::spawn(async move { grpc::answer(respond, Ok(answer), &limits).await });
            }
            Ok(answer) => self.streams.answer(self.id, &answer),
            Err(status) => self.streams.refuse(self.id, &status),
        }
    }
}
