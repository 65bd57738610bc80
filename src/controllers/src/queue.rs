//! A rate-limited work queue, like client-go's. A key is queued at most once, is processed by one worker at a time, is
//! requeued if it was added during processing, and backs off exponentially after failures.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashMap};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use client::ObjectKey;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::fair_queue::FairQueue;
use crate::metrics::{Metrics, QueueLabel};

const INITIAL_BACKOFF: Duration = Duration::from_millis(5);
const MAX_BACKOFF: Duration = Duration::from_secs(120);
/// Caps requeue delays at one day, so that the keys of deleted objects are eventually dropped.
const MAX_REQUEUE_DELAY: Duration = Duration::from_secs(24 * 3600);
/// The capacity that is never released.
const MIN_CAPACITY: usize = 256;

/// The queue's state. The time is a parameter.
#[derive(Default)]
struct QueueState {
    ready: FairQueue,
    /// Keys that need processing, with the time when they were added. They are in `ready`, or go there when their
    /// worker finishes.
    dirty: HashMap<ObjectKey, Instant>,
    /// Keys being processed, with the start time.
    in_flight: HashMap<ObjectKey, Instant>,
    /// When each delayed key is due; entries of the heap that say otherwise are out of date.
    due: HashMap<ObjectKey, Instant>,
    delayed: BinaryHeap<Reverse<(Instant, ObjectKey)>>,
    failures: HashMap<ObjectKey, u32>,
}

impl QueueState {
    fn add(&mut self, key: ObjectKey, now: Instant) {
        if self.dirty.contains_key(&key) {
            return;
        }
        self.dirty.insert(key.clone(), now);
        if !self.in_flight.contains_key(&key) {
            self.ready.push(key);
        }
    }

    /// A key has one due time: the earliest that was requested.
    fn add_at(&mut self, key: ObjectKey, at: Instant) {
        if self.due.get(&key).is_none_or(|due| at < *due) {
            self.due.insert(key.clone(), at);
            self.delayed.push(Reverse((at, key)));
        }
    }

    fn fail(&mut self, key: ObjectKey, now: Instant) {
        let failures = self.failures.entry(key.clone()).or_default();
        let delay = INITIAL_BACKOFF.saturating_mul(1 << (*failures).min(20)).min(MAX_BACKOFF);
        *failures += 1;
        self.add_at(key, now + delay);
    }

    /// A key, and how long it has waited.
    fn take(&mut self, now: Instant) -> Option<(ObjectKey, Duration)> {
        while let Some(Reverse((at, _))) = self.delayed.peek()
            && *at <= now
            && let Some(Reverse((at, key))) = self.delayed.pop()
        {
            if self.due.get(&key) == Some(&at) {
                self.due.remove(&key);
                self.add(key, now);
            }
        }
        let Some(key) = self.ready.take() else {
            self.shrink();
            return None;
        };
        let since = self.dirty.remove(&key).unwrap_or(now);
        self.in_flight.insert(key.clone(), now);
        Some((key, now.saturating_duration_since(since)))
    }

    /// Releases memory after a burst, which may have needed far more capacity than usual.
    fn shrink(&mut self) {
        let is_wasted = |room: usize, used: usize| room > MIN_CAPACITY && used < room / 8;
        if is_wasted(self.dirty.capacity(), self.dirty.len()) {
            self.dirty.shrink_to(MIN_CAPACITY);
        }
        if is_wasted(self.due.capacity(), self.due.len()) {
            self.due.shrink_to(MIN_CAPACITY);
        }
        if is_wasted(self.delayed.capacity(), self.delayed.len()) {
            self.delayed.shrink_to(MIN_CAPACITY);
        }
    }

    /// Marks the key as processed and returns the processing time.
    fn done(&mut self, key: &ObjectKey, now: Instant) -> Duration {
        let since = self.in_flight.remove(key);
        if since.is_some() {
            self.ready.done(key);
        }
        if self.dirty.contains_key(key) {
            self.ready.push(key.clone());
        }
        now.saturating_duration_since(since.unwrap_or(now))
    }

    fn next_due(&self) -> Option<Instant> {
        self.delayed.peek().map(|Reverse((at, _))| *at)
    }
}

/// Cheap to clone; all clones are one queue.
#[derive(Clone)]
pub(crate) struct Queue {
    shared: Arc<Shared>,
}

struct Shared {
    state: Mutex<QueueState>,
    changed: Notify,
    name: &'static str,
    depth: Gauge,
    adds: Counter,
    retries: Counter,
    panics: Counter,
    queue_duration: Histogram,
    work_duration: Histogram,
}

impl Queue {
    pub(crate) fn new(name: &'static str, metrics: &Metrics) -> Self {
        let label = QueueLabel { name };
        let shared = Shared {
            state: Mutex::default(),
            changed: Notify::new(),
            name,
            depth: metrics.depth.get_or_create_owned(&label),
            adds: metrics.adds.get_or_create_owned(&label),
            retries: metrics.retries.get_or_create_owned(&label),
            panics: metrics.panics.get_or_create_owned(&label),
            queue_duration: metrics.queue_duration.get_or_create_owned(&label),
            work_duration: metrics.work_duration.get_or_create_owned(&label),
        };
        Self { shared: Arc::new(shared) }
    }

    pub(crate) fn name(&self) -> &'static str {
        self.shared.name
    }

    fn edit<T>(&self, change: impl FnOnce(&mut QueueState) -> T) -> T {
        let mut state: MutexGuard<'_, QueueState> = self.shared.state.lock().unwrap_or_else(PoisonError::into_inner);
        let result = change(&mut state);
        self.shared.depth.set(i64::try_from(state.ready.len()).unwrap_or(i64::MAX));
        drop(state);
        self.shared.changed.notify_one();
        result
    }

    pub(crate) fn add(&self, key: ObjectKey) {
        self.shared.adds.inc();
        self.edit(|state| state.add(key, Instant::now()));
    }

    pub(crate) fn add_after(&self, key: ObjectKey, delay: Duration) {
        let delay = delay.min(MAX_REQUEUE_DELAY);
        self.edit(|state| state.add_at(key, Instant::now() + delay));
    }

    /// Marks the key as failed and requeues it with back-off.
    pub(crate) fn failed(&self, key: &ObjectKey) {
        self.shared.retries.inc();
        let now = Instant::now();
        let worked = self.edit(|state| {
            let worked = state.done(key, now);
            state.fail(key.clone(), now);
            worked
        });
        self.shared.work_duration.observe(worked.as_secs_f64());
    }

    pub(crate) fn panicked(&self, key: &ObjectKey) {
        self.shared.panics.inc();
        self.failed(key);
    }

    /// Marks the key as processed and resets its back-off.
    pub(crate) fn succeeded(&self, key: &ObjectKey) {
        let worked = self.edit(|state| {
            state.failures.remove(key);
            state.done(key, Instant::now())
        });
        self.shared.work_duration.observe(worked.as_secs_f64());
    }

    /// The next key to work on. Cancel-safe: a key is taken only by the call that returns it.
    pub(crate) async fn next(&self) -> ObjectKey {
        loop {
            let changed = self.shared.changed.notified();
            let (key, due) = {
                let mut state = self.shared.state.lock().unwrap_or_else(PoisonError::into_inner);
                let key = state.take(Instant::now());
                self.shared.depth.set(i64::try_from(state.ready.len()).unwrap_or(i64::MAX));
                (key, state.next_due())
            };
            match (key, due) {
                (Some((key, waited)), _) => {
                    self.shared.queue_duration.observe(waited.as_secs_f64());
                    return key;
                }
                (None, None) => changed.await,
                (None, Some(due)) => {
                    tokio::select! {
                        () = changed => {}
                        () = tokio::time::sleep_until(due) => {}
                    }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(name: &str) -> ObjectKey {
        ObjectKey::cluster(name)
    }

    fn taken(state: &mut QueueState, now: Instant) -> Option<ObjectKey> {
        state.take(now).map(|(key, _)| key)
    }

    #[test]
    fn deduplicates_keys() {
        let (mut state, now) = (QueueState::default(), Instant::now());
        state.add(key("a"), now);
        state.add(key("a"), now);
        assert_eq!(taken(&mut state, now), Some(key("a")));
        assert_eq!(taken(&mut state, now), None);
    }

    #[test]
    fn key_added_in_flight_is_requeued_after_done() {
        let (mut state, now) = (QueueState::default(), Instant::now());
        state.add(key("a"), now);
        state.take(now);
        state.add(key("a"), now);
        assert_eq!(taken(&mut state, now), None);
        state.done(&key("a"), now);
        assert_eq!(taken(&mut state, now), Some(key("a")));
    }

    #[test]
    fn releases_capacity_after_burst() {
        let (mut state, now) = (QueueState::default(), Instant::now());
        (0..5000).for_each(|number| state.add_at(key(&number.to_string()), now));
        while let Some(key) = taken(&mut state, now) {
            state.done(&key, now);
        }
        let room = [state.dirty.capacity(), state.due.capacity(), state.delayed.capacity()];
        assert!(room.iter().all(|room| *room <= 2 * MIN_CAPACITY), "{room:?}");
    }

    #[test]
    fn backoff_grows_with_consecutive_failures() {
        let (mut state, now) = (QueueState::default(), Instant::now());
        state.fail(key("a"), now);
        assert_eq!(taken(&mut state, now), None);
        assert_eq!(taken(&mut state, now + INITIAL_BACKOFF), Some(key("a")));
        state.done(&key("a"), now);
        state.fail(key("a"), now);
        assert_eq!(taken(&mut state, now + INITIAL_BACKOFF), None);
        assert_eq!(taken(&mut state, now + INITIAL_BACKOFF * 2), Some(key("a")));
    }

    #[test]
    fn queue_duration_counts_from_first_add() {
        let (mut state, now) = (QueueState::default(), Instant::now());
        let later = |seconds| now + Duration::from_secs(seconds);
        state.add(key("a"), now);
        state.add(key("a"), later(1));
        assert_eq!(state.take(later(3)), Some((key("a"), Duration::from_secs(3))));
        assert_eq!(state.done(&key("a"), later(5)), Duration::from_secs(2));
    }

    #[tokio::test(start_paused = true)]
    async fn caps_requeue_delay() {
        let queue = Queue::new("test", &Metrics::default());
        queue.add_after(key("a"), Duration::MAX);
        let started = Instant::now();
        assert_eq!(queue.next().await, key("a"));
        assert_eq!(started.elapsed().as_secs(), MAX_REQUEUE_DELAY.as_secs());
    }

    #[tokio::test(start_paused = true)]
    async fn a_delayed_key_comes_when_due_though_others_were_added_first() {
        let queue = Queue::new("test", &Metrics::default());
        queue.add_after(key("late"), Duration::from_secs(60));
        queue.add(key("now"));
        assert_eq!(queue.next().await, key("now"));
        let started = Instant::now();
        assert_eq!(queue.next().await, key("late"));
        assert_eq!(started.elapsed().as_secs(), 60);
    }
}
