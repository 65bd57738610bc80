//! Watches: the hub that distributes applied changes, and the watchers that receive them.
//!
//! Invariants: the hub is fed under the state's write lock and a watcher registers under its read lock, so no change is
//! missed or repeated. A live watcher has a bounded buffer; on overflow it delivers the buffered events and then fails
//! as too slow. A watcher that starts in the past reads the history in steps and buffers nothing meanwhile.
//!
//! One task may read many watchers ([`Ready`]), and is woken once however many have events.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::error::WatchError;
use crate::mvcc::contains;
use crate::state::Shared;
use crate::types::{Event, KeyValue, Revision, WatchBatch, WatchRequest};

/// The number of changes that a watcher scans per step of history replay.
const REPLAY_STEP: usize = 512;

/// The maximum bytes buffered per watcher, whatever the number of events. The buffer may be the last reference to them.
const MAX_BUFFERED_BYTES: usize = 16 << 20;

#[derive(Debug, Default)]
struct Queue {
    batches: VecDeque<WatchBatch>,
    events: usize,
    bytes: usize,
    /// Set when the buffer overflowed: the first revision that was not kept.
    missed: Option<Revision>,
    /// Set after a snapshot was installed: the revision from which to replay the history.
    rewind: Option<Revision>,
    closed: bool,
    progress: bool,
}

/// Bytes of keys and values.
fn size(events: &[Event]) -> usize {
    let size = |kv: &KeyValue| kv.key.len() + kv.value.len();
    events.iter().map(|event| size(&event.kv) + event.prev.as_ref().map_or(0, size)).sum()
}

impl Queue {
    fn push(&mut self, batch: WatchBatch) {
        self.events += batch.events.len();
        self.bytes += size(&batch.events);
        self.batches.push_back(batch);
    }

    fn pop(&mut self) -> Option<WatchBatch> {
        let batch = self.batches.pop_front()?;
        self.events -= batch.events.len();
        self.bytes -= size(&batch.events);
        Some(batch)
    }
}

/// A FIFO queue of one reader's watchers that have events. Each appears at most once.
#[derive(Debug, Default)]
pub(crate) struct Ready {
    tokens: Mutex<VecDeque<u64>>,
    more: Notify,
}

impl Ready {
    fn push(&self, token: u64) {
        let first = {
            let mut tokens = self.tokens.lock();
            tokens.push_back(token);
            tokens.len() == 1
        };
        if first {
            self.more.notify_one();
        }
    }

    pub(crate) fn pop(&self) -> Option<u64> {
        self.tokens.lock().pop_front()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.tokens.lock().is_empty()
    }

    /// Waits until a watcher is ready. Supports one reader, and is cancel-safe.
    pub(crate) async fn wait(&self) {
        while self.is_empty() {
            self.more.notified().await;
        }
    }
}

/// How the reader is notified.
#[derive(Debug)]
enum Wake {
    Own(Notify),
    Shared {
        ready: Arc<Ready>,
        token: u64,
        /// Set while the token is in the ready queue.
        queued: AtomicBool,
    },
}

#[derive(Debug)]
struct Slot {
    /// The request, with `from` set to the first revision to deliver.
    request: WatchRequest,
    queue: Mutex<Queue>,
    wake: Wake,
    capacity: usize,
}

impl Slot {
    fn wake(&self) {
        match &self.wake {
            Wake::Own(waiting) => waiting.notify_one(),
            Wake::Shared { ready, token, queued } => {
                if !queued.swap(true, Ordering::AcqRel) {
                    ready.push(*token);
                }
            }
        }
    }

    /// Queues all changes of one revision. Returns false once the watcher accepts no more.
    fn offer(&self, revision: Revision, mut events: Vec<Event>) -> bool {
        if revision < self.request.from {
            return true;
        }
        let mut queue = self.queue.lock();
        if queue.missed.is_some() {
            return false;
        }
        if !self.request.prev_kv {
            events.iter_mut().for_each(|event| event.prev = None);
        }
        // An empty buffer takes any revision, however many changes it has.
        let full = queue.events + events.len() > self.capacity || queue.bytes + size(&events) > MAX_BUFFERED_BYTES;
        if queue.events > 0 && full {
            queue.missed = Some(revision);
            return false;
        }
        queue.push(WatchBatch { revision, events });
        true
    }
}

/// Routes changes to live watchers.
#[derive(Debug, Default)]
pub(crate) struct Hub {
    next_id: u64,
    closed: bool,
    keys: HashMap<Bytes, Vec<(u64, Arc<Slot>)>>,
    ranges: Vec<(u64, Arc<Slot>)>,
}

impl Hub {
    /// Delivers the changes of one revision to the matching watchers.
    pub(crate) fn publish(&mut self, revision: Revision, events: &[Event]) {
        if let [event] = events {
            return self.publish_one(revision, event);
        }
        let mut matched: BTreeMap<u64, (Arc<Slot>, Vec<Event>)> = BTreeMap::new();
        for event in events {
            let exact = self.keys.get(&event.kv.key).into_iter().flatten();
            let matching = |slot: &WatchRequest| contains(&slot.key, slot.end.as_deref(), &event.kv.key);
            for (id, slot) in exact.chain(self.ranges.iter().filter(|(_, slot)| matching(&slot.request))) {
                matched.entry(*id).or_insert_with(|| (slot.clone(), Vec::new())).1.push(event.clone());
            }
        }
        for (id, (slot, events)) in matched {
            let keeps_up = slot.offer(revision, events);
            slot.wake();
            if !keeps_up {
                self.remove(id, &slot.request);
            }
        }
    }

    /// The fast path for a revision with a single change, which is the common case.
    fn publish_one(&mut self, revision: Revision, event: &Event) {
        let key = &event.kv.key;
        let hand_over = |(_, slot): &(u64, Arc<Slot>)| {
            let keeps_up = slot.offer(revision, vec![event.clone()]);
            slot.wake();
            keeps_up
        };
        if let Some(slots) = self.keys.get_mut(key) {
            slots.retain(hand_over);
            if slots.is_empty() {
                self.keys.remove(key);
            }
        }
        let matching = |slot: &WatchRequest| contains(&slot.key, slot.end.as_deref(), key);
        self.ranges.retain(|entry| !matching(&entry.1.request) || hand_over(entry));
    }

    /// Ends all current and future watches.
    pub(crate) fn close(&mut self) {
        self.closed = true;
        let slots = self.keys.drain().flat_map(|(_, slots)| slots).chain(self.ranges.drain(..));
        for (_, slot) in slots {
            slot.queue.lock().closed = true;
            slot.wake();
        }
    }

    /// Makes every live watch replay the history, after a snapshot has replaced the state.
    pub(crate) fn reset(&mut self, revision: Revision) {
        let slots = self.keys.drain().flat_map(|(_, slots)| slots).chain(self.ranges.drain(..));
        for (_, slot) in slots {
            slot.queue.lock().rewind.get_or_insert(revision);
            slot.wake();
        }
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.closed
    }

    pub(crate) fn watchers(&self) -> u64 {
        (self.ranges.len() + self.keys.values().map(Vec::len).sum::<usize>()) as u64
    }

    fn add(&mut self, slot: &Arc<Slot>) -> u64 {
        self.next_id += 1;
        let entry = (self.next_id, slot.clone());
        match slot.request.end {
            None => self.keys.entry(slot.request.key.clone()).or_default().push(entry),
            Some(_) => self.ranges.push(entry),
        }
        self.next_id
    }

    fn remove(&mut self, id: u64, request: &WatchRequest) {
        if request.end.is_some() {
            self.ranges.retain(|(other, _)| *other != id);
        } else if let Some(slots) = self.keys.get_mut(&request.key) {
            slots.retain(|(other, _)| *other != id);
            if slots.is_empty() {
                self.keys.remove(&request.key);
            }
        }
    }
}

/// The result of polling a watcher.
#[derive(Debug)]
pub(crate) enum WatchPoll {
    /// Changes, progress, or the end.
    Item(Result<WatchBatch, WatchError>),
    /// No match in this part of the history; poll again.
    Further,
    /// Nothing is available until the watcher is woken.
    Nothing,
}

#[derive(Debug, Clone, Copy)]
enum Phase {
    /// Reading the history; the next revision to look at.
    Past(Revision),
    /// Fed by the hub.
    Live(u64),
}

/// A running watch; dropping it ends it.
#[derive(Debug)]
pub struct Watcher {
    shared: Arc<Shared>,
    slot: Arc<Slot>,
    phase: Phase,
    /// Everything up to here has been delivered, or had no match.
    delivered: Arc<AtomicU64>,
}

impl Watcher {
    pub(crate) fn open(shared: Arc<Shared>, request: WatchRequest, capacity: usize) -> Result<Self, WatchError> {
        Self::begin(shared, request, capacity, Wake::Own(Notify::new()))
    }

    /// Opens a watcher that shares a reader, which calls [`Watcher::take`] when the token is ready. The token starts
    /// out ready.
    pub(crate) fn open_shared(
        shared: Arc<Shared>,
        request: WatchRequest,
        capacity: usize,
        ready: &Arc<Ready>,
        token: u64,
    ) -> Result<Self, WatchError> {
        let wake = Wake::Shared { ready: ready.clone(), token, queued: AtomicBool::new(false) };
        let watcher = Self::begin(shared, request, capacity, wake)?;
        watcher.slot.wake();
        Ok(watcher)
    }

    fn begin(shared: Arc<Shared>, request: WatchRequest, capacity: usize, wake: Wake) -> Result<Self, WatchError> {
        let from = request.from;
        let slot = Arc::new(Slot { request, queue: Mutex::default(), wake, capacity });
        let state = shared.read();
        let mut hub = shared.hub();
        if hub.is_closed() {
            return Err(WatchError::Closed);
        }
        let current = state.mvcc.revision();
        let (phase, delivered) = if from == 0 || from > current {
            (Phase::Live(hub.add(&slot)), current)
        } else if from <= state.mvcc.compacted() {
            return Err(WatchError::Compacted { revision: from, oldest: state.mvcc.compacted() + 1 });
        } else {
            (Phase::Past(from), from - 1)
        };
        drop(hub);
        drop(state);
        Ok(Self { shared, slot, phase, delivered: Arc::new(AtomicU64::new(delivered)) })
    }

    /// Waits for the next revision with matching changes, or for requested progress. Cancel-safe. An error ends the
    /// watch.
    pub async fn next(&mut self) -> Result<WatchBatch, WatchError> {
        loop {
            match self.take() {
                WatchPoll::Item(outcome) => return outcome,
                WatchPoll::Further => {}
                WatchPoll::Nothing => match &self.slot.wake {
                    Wake::Own(woken) => woken.notified().await,
                    // Only the shared reader polls this watcher.
                    Wake::Shared { .. } => std::future::pending().await,
                },
            }
        }
    }

    /// Returns the next batch if one is available, without waiting.
    pub fn try_next(&mut self) -> Option<Result<WatchBatch, WatchError>> {
        loop {
            match self.take() {
                WatchPoll::Item(outcome) => return Some(outcome),
                WatchPoll::Further => {}
                WatchPoll::Nothing => return None,
            }
        }
    }

    /// Polls without waiting, and reads at most one step of history.
    pub(crate) fn take(&mut self) -> WatchPoll {
        loop {
            if let Some(batch) = self.buffered() {
                return WatchPoll::Item(Ok(batch));
            }
            match self.phase {
                Phase::Past(next) => match self.step(next) {
                    Err(error) => return WatchPoll::Item(Err(error)),
                    Ok(()) => {
                        return self.buffered().map_or(WatchPoll::Further, |batch| WatchPoll::Item(Ok(batch)));
                    }
                },
                Phase::Live(_) => {
                    if let Some(next) = self.rewound() {
                        self.phase = Phase::Past(next.max(self.slot.request.from));
                    } else if let Some(outcome) = self.idle() {
                        return WatchPoll::Item(outcome);
                    } else if self.slot.queue.lock().batches.is_empty() {
                        return WatchPoll::Nothing;
                    }
                }
            }
        }
    }

    /// Records that the token left the ready queue, so that the next event queues it again.
    pub(crate) fn mark_dequeued(&self) {
        if let Wake::Shared { queued, .. } = &self.slot.wake {
            queued.swap(false, Ordering::AcqRel);
        }
    }

    /// Adds this watcher's token to the back of the ready queue.
    pub(crate) fn wake(&self) {
        self.slot.wake();
    }

    /// Takes the next buffered batch.
    fn buffered(&mut self) -> Option<WatchBatch> {
        let mut queue = self.slot.queue.lock();
        let batch = queue.pop()?;
        drop(queue);
        self.delivered.fetch_max(batch.revision, Ordering::Relaxed);
        Some(batch)
    }

    /// If the buffer is empty, the revision from which to replay the history.
    fn rewound(&self) -> Option<Revision> {
        let mut queue = self.slot.queue.lock();
        if queue.batches.is_empty() && queue.missed.is_none() { queue.rewind.take() } else { None }
    }

    /// With an empty buffer, returns the watch's final error or a requested progress notification.
    fn idle(&self) -> Option<Result<WatchBatch, WatchError>> {
        {
            // In the common case there is neither, so avoid the state's lock, which would block writers.
            let queue = self.slot.queue.lock();
            if queue.missed.is_none() && !queue.closed && !queue.progress {
                return None;
            }
        }
        // Hold the state lock, so that no change is applied between checking the buffer and reading the revision.
        let state = self.shared.read();
        let mut queue = self.slot.queue.lock();
        if !queue.batches.is_empty() {
            return None;
        }
        if let Some(resume_from) = queue.missed {
            return Some(Err(WatchError::TooSlow { resume_from }));
        }
        if queue.closed {
            return Some(Err(WatchError::Closed));
        }
        if std::mem::take(&mut queue.progress) {
            let revision = state.mvcc.revision().max(self.delivered.load(Ordering::Relaxed));
            self.delivered.fetch_max(revision, Ordering::Relaxed);
            return Some(Ok(WatchBatch { revision, events: Vec::new() }));
        }
        None
    }

    /// Reads one batch of history, and switches to live events when the history is exhausted.
    fn step(&mut self, next: Revision) -> Result<(), WatchError> {
        let state = self.shared.read();
        let request = &self.slot.request;
        let replay = state.mvcc.replay(&request.key, request.end.as_deref(), next, REPLAY_STEP)?;
        let mut hub = self.shared.hub();
        if hub.is_closed() {
            return Err(WatchError::Closed);
        }
        {
            let mut queue = self.slot.queue.lock();
            for mut batch in replay.batches {
                if !request.prev_kv {
                    batch.events.iter_mut().for_each(|event| event.prev = None);
                }
                queue.push(batch);
            }
        }
        self.phase = if replay.next > state.mvcc.revision() {
            Phase::Live(hub.add(&self.slot))
        } else {
            Phase::Past(replay.next)
        };
        Ok(())
    }

    /// A handle that requests progress from another task while [`Watcher::next`] waits.
    pub fn progress_handle(&self) -> ProgressHandle {
        ProgressHandle { slot: self.slot.clone() }
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        if let Phase::Live(id) = self.phase {
            self.shared.hub().remove(id, &self.slot.request);
        }
    }
}

/// Makes a watcher yield an empty batch once it has delivered everything up to the store's present revision.
#[derive(Clone, Debug)]
pub struct ProgressHandle {
    slot: Arc<Slot>,
}

impl ProgressHandle {
    /// The empty batch comes after all changes up to now.
    pub fn request(&self) {
        self.slot.queue.lock().progress = true;
        self.slot.wake();
    }
}
