//! Proposals: the batch of one log entry, and the callers that wait for its results.
//!
//! A batch from the [`RequestQueue`] stays open until its entry is written, and then takes all waiting requests.
//! Requests that arrive during the previous flush therefore share the next one. Results go directly to the waiting
//! callers. Used by the writer, the Raft log storage and the state machine.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::Poll;

use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::time::Instant;

use crate::command::{Batch, Command, Reply};
use crate::error::StoreError;

/// The maximum number of requests per entry, which keeps the state's write lock short.
pub(crate) const MAX_BATCH: usize = 1024;
pub(crate) const MAX_BATCH_BYTES: usize = 1 << 20;

type ReplySender = oneshot::Sender<Result<Reply, StoreError>>;
/// Receives the result of a request.
pub(crate) type ReplyReceiver = oneshot::Receiver<Result<Reply, StoreError>>;

/// A queued request.
#[derive(Debug)]
pub(crate) struct Pending {
    pub(crate) command: Command,
    pub(crate) size: usize,
    /// The request must not be forwarded to another leader.
    pub(crate) local_only: bool,
    pub(crate) arrived: Instant,
    pub(crate) reply: ReplySender,
}

/// Sends a result. The request takes effect even if the caller is gone.
pub(crate) fn answer(reply: ReplySender, outcome: Result<Reply, StoreError>) {
    drop(reply.send(outcome));
}

/// A FIFO queue of requests.
#[derive(Debug)]
pub(crate) struct RequestQueue {
    queue: Mutex<Queue>,
    /// Notified when an open batch is sealed.
    pub(crate) sealed: Notify,
}

#[derive(Debug)]
struct Queue {
    /// Requests that were already received from the channel. They come first.
    next: VecDeque<Pending>,
    arriving: mpsc::Receiver<Pending>,
}

impl RequestQueue {
    pub(crate) fn new(arriving: mpsc::Receiver<Pending>) -> Self {
        Self { queue: Mutex::new(Queue { next: VecDeque::new(), arriving }), sealed: Notify::new() }
    }

    /// The next request, or `None` once the queue is closed and empty.
    pub(crate) async fn next(&self) -> Option<Pending> {
        poll_fn(|cx| {
            let mut queue = self.queue.lock();
            match queue.next.pop_front() {
                Some(pending) => Poll::Ready(Some(pending)),
                None => queue.arriving.poll_recv(cx),
            }
        })
        .await
    }

    pub(crate) fn waiting(&self) -> usize {
        let queue = self.queue.lock();
        queue.next.len() + queue.arriving.len()
    }

    /// Waits until `wanted` requests are queued or the queue is closed.
    pub(crate) async fn gathered(&self, wanted: usize) {
        poll_fn(|cx| {
            let mut queue = self.queue.lock();
            while queue.next.len() < wanted {
                match queue.arriving.poll_recv(cx) {
                    Poll::Ready(Some(pending)) => queue.next.push_back(pending),
                    Poll::Ready(None) => break,
                    Poll::Pending => return Poll::Pending,
                }
            }
            Poll::Ready(())
        })
        .await;
    }

    pub(crate) fn put_back(&self, pending: Pending) {
        self.queue.lock().next.push_front(pending);
    }

    /// Rejects new requests. Queued requests still get replies.
    pub(crate) fn close(&self) {
        self.queue.lock().arriving.close();
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.queue.lock().arriving.is_closed()
    }

    /// Fails the requests that arrived at or before `since`.
    pub(crate) fn expire(&self, since: Instant) {
        let mut queue = self.queue.lock();
        while let Some(next) = queue.next.pop_front().or_else(|| queue.arriving.try_recv().ok()) {
            if next.arrived > since {
                queue.next.push_front(next);
                return;
            }
            answer(next.reply, Err(StoreError::Unknown));
        }
    }

    /// Takes requests for one entry while `fits` accepts their total size.
    pub(crate) fn gather(&self, mut fits: impl FnMut(usize) -> bool) -> Vec<Pending> {
        let mut queue = self.queue.lock();
        let mut batch: Vec<Pending> = Vec::with_capacity((queue.next.len() + queue.arriving.len()).min(MAX_BATCH));
        let mut size = 0;
        while batch.len() < MAX_BATCH && size < MAX_BATCH_BYTES {
            let next = queue.next.pop_front().or_else(|| queue.arriving.try_recv().ok());
            let Some(next) = next else { break };
            if !fits(size + next.size) {
                queue.next.push_front(next);
                break;
            }
            size += next.size;
            batch.push(next);
        }
        batch
    }
}

/// A request without its command.
#[derive(Debug)]
struct Waiter {
    local_only: bool,
    arrived: Instant,
    reply: ReplySender,
}

/// A shared batch: openraft clones entries on their way to disk and to the state machine.
#[derive(Clone, Debug)]
pub(crate) struct Proposal(Arc<Inner>);

#[derive(Debug, Default)]
struct Inner {
    batch: OnceLock<Batch>,
    waiting: Mutex<Vec<Waiter>>,
    /// The source of an open batch's requests.
    lane: Option<Arc<RequestQueue>>,
    applied_directly: AtomicBool,
}

static OPEN: Batch = Batch { synced: false, commands: Vec::new() };

impl Proposal {
    /// A closed batch whose results go to the proposer.
    pub(crate) fn from_batch(batch: Batch) -> Self {
        Self(Arc::new(Inner { batch: batch.into(), ..Inner::default() }))
    }

    /// An open batch, which takes the waiting requests when it is written.
    pub(crate) fn open(lane: Arc<RequestQueue>) -> Self {
        Self(Arc::new(Inner { lane: Some(lane), ..Inner::default() }))
    }

    /// The queue of an open batch.
    pub(crate) fn lane(&self) -> Option<&Arc<RequestQueue>> {
        self.0.lane.as_ref()
    }

    /// Empty as long as the batch is open.
    pub(crate) fn batch(&self) -> &Batch {
        self.0.batch.get().unwrap_or(&OPEN)
    }

    /// Marks the proposal as applied by the log storage instead of the Raft core.
    pub(crate) fn mark_applied_directly(&self) {
        self.0.applied_directly.store(true, Ordering::Release);
    }

    pub(crate) fn is_applied_directly(&self) -> bool {
        self.0.applied_directly.load(Ordering::Acquire)
    }

    fn waiting(&self) -> MutexGuard<'_, Vec<Waiter>> {
        self.0.waiting.lock()
    }

    /// Closes an open batch with the waiting requests that fit.
    pub(crate) fn seal(&self, fits: impl FnMut(usize) -> bool) {
        let Some(lane) = self.0.lane.as_ref().filter(|_| self.0.batch.get().is_none()) else { return };
        let part =
            |Pending { command, local_only, arrived, reply, .. }| (command, Waiter { local_only, arrived, reply });
        let (commands, waiting): (Vec<_>, Vec<_>) = lane.gather(fits).into_iter().map(part).unzip();
        let synced = commands.iter().any(Command::synced);
        *self.waiting() = waiting;
        self.0.batch.get_or_init(|| Batch { synced, commands });
        lane.sealed.notify_one();
    }

    /// Sends the results to the waiting callers, or returns them if there are none.
    pub(crate) fn answer(&self, outcomes: Vec<Result<Reply, StoreError>>) -> Vec<Result<Reply, StoreError>> {
        let waiting = std::mem::take(&mut *self.waiting());
        if waiting.is_empty() {
            return outcomes;
        }
        waiting.into_iter().zip(outcomes).for_each(|(waiter, outcome)| answer(waiter.reply, outcome));
        Vec::new()
    }

    /// Whether all callers have their replies.
    pub(crate) fn has_responded(&self) -> bool {
        self.waiting().is_empty()
    }

    /// Fails all callers that are still waiting.
    pub(crate) fn fail(&self, error: &StoreError) {
        let waiting = std::mem::take(&mut *self.waiting());
        waiting.into_iter().for_each(|waiter| answer(waiter.reply, Err(error.clone())));
    }

    /// Takes back the requests of a batch that had no effect, for a retry.
    pub(crate) fn take_back(&self) -> Vec<Pending> {
        let waiting = std::mem::take(&mut *self.waiting());
        let again = |(command, waiter): (&Command, Waiter)| {
            let Waiter { local_only, arrived, reply } = waiter;
            Pending { command: command.clone(), size: command.size(), local_only, arrived, reply }
        };
        self.batch().commands.iter().zip(waiting).map(again).collect()
    }
}

impl Serialize for Proposal {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut out = Vec::new();
        self.batch().encode(&mut out);
        serializer.serialize_bytes(&out)
    }
}

impl<'de> Deserialize<'de> for Proposal {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let bytes = bytes::Bytes::deserialize(deserializer)?;
        Batch::decode(&bytes).map(Self::from_batch).map_err(de::Error::custom)
    }
}
