//! A rate-limited work queue, like client-go's. A key is queued at most once, is processed by one worker at a time, is
//! requeued if it was added during processing, and backs off exponentially after failures.
//!
//! A busy queue batches changes that are not urgent: their key waits for at most [`MAX_BATCH_DELAY`], so that one sync
//! and one write cover many changes. A leaky bucket measures the load, so a quiet queue delays nothing. Each
//! namespace has a bucket too, so that a busy namespace does not delay a quiet one.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use client::ObjectKey;
use parking_lot::{Mutex, MutexGuard};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::fair_queue::FairQueue;
use crate::metrics::{Metrics, QueueLabel};
use crate::urgency::Urgency;

const INITIAL_BACKOFF: Duration = Duration::from_millis(5);
const MAX_BACKOFF: Duration = Duration::from_secs(120);
/// Caps requeue delays at one day, so that the keys of deleted objects are eventually dropped.
const MAX_REQUEUE_DELAY: Duration = Duration::from_secs(24 * 3600);
/// The load that one batched change adds. Up to 20 changes per second are not delayed.
const CHANGE_COST: Duration = Duration::from_millis(50);
/// The load that one batched change adds to its namespace. A namespace is not delayed within a burst of 8 changes, or
/// at up to 4 changes per second.
const NAMESPACE_CHANGE_COST: Duration = Duration::from_millis(250);
/// The load that causes no delay: a burst of 40 changes.
const BURST_ALLOWANCE: Duration = Duration::from_secs(2);
const MAX_BATCH_DELAY: Duration = Duration::from_secs(1);
/// The longest interval between checks of a stale cache.
const MAX_STALE_DELAY: Duration = Duration::from_secs(5);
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
    /// When each delayed key is due. `delayed` has the same entries, ordered by time.
    due: HashMap<ObjectKey, Instant>,
    delayed: BTreeSet<(Instant, ObjectKey)>,
    failures: HashMap<ObjectKey, u32>,
    /// Keys that wait for a cache, with the time of their first skipped sync.
    stale_since: HashMap<ObjectKey, Instant>,
    /// When the load of the batched changes so far will have drained.
    busy_until: Option<Instant>,
    /// Like `busy_until`, by namespace.
    namespaces_busy_until: HashMap<String, Instant>,
    /// The number of clock jumps that have been handled.
    clock_jumps: u64,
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

    /// A key has one due time: the earliest that was requested. Returns whether the due time changed.
    fn add_at(&mut self, key: ObjectKey, at: Instant) -> bool {
        if self.due.get(&key).is_some_and(|due| *due <= at) {
            return false;
        }
        if let Some(later) = self.due.insert(key.clone(), at) {
            self.delayed.remove(&(later, key.clone()));
        }
        self.delayed.insert((at, key));
        true
    }

    /// Adds the key after the delay that the load requires. Returns false if a sync already covers the change.
    fn add_batched(&mut self, key: ObjectKey, now: Instant) -> bool {
        let load = self.busy_until.map_or(Duration::ZERO, |until| until.saturating_duration_since(now));
        if load.is_zero() {
            self.namespaces_busy_until.clear();
        }
        let namespace_load = self.add_namespace_load(&key.namespace, now);
        let load = (load + CHANGE_COST).min(BURST_ALLOWANCE + MAX_BATCH_DELAY);
        self.busy_until = Some(now + load);
        if self.dirty.contains_key(&key) {
            return false;
        }
        let delay = load.min(namespace_load).saturating_sub(BURST_ALLOWANCE);
        if delay.is_zero() {
            self.add(key, now);
            return true;
        }
        self.add_at(key, now + delay)
    }

    /// Records one change in the namespace and returns the namespace's load.
    fn add_namespace_load(&mut self, namespace: &str, now: Instant) -> Duration {
        let all = &mut self.namespaces_busy_until;
        if let Some(until) = all.get_mut(namespace) {
            let load = until.saturating_duration_since(now) + NAMESPACE_CHANGE_COST;
            *until = now + load.min(BURST_ALLOWANCE + MAX_BATCH_DELAY);
            return *until - now;
        }
        // Drop the namespaces without load before the map grows.
        if all.len() == all.capacity() {
            all.retain(|_, until| *until > now);
        }
        all.insert(namespace.to_owned(), now + NAMESPACE_CHANGE_COST);
        NAMESPACE_CHANGE_COST
    }

    /// Requeues the key after half of the time that it has waited so far. Unlike the back-off of failures, the delay
    /// does not grow with the number of changes that arrive meanwhile.
    fn wait_for_cache(&mut self, key: ObjectKey, now: Instant) {
        let waited = now.saturating_duration_since(*self.stale_since.entry(key.clone()).or_insert(now));
        self.add_at(key, now + (waited / 2).clamp(INITIAL_BACKOFF, MAX_STALE_DELAY));
    }

    fn fail(&mut self, key: ObjectKey, now: Instant) {
        self.stale_since.remove(&key);
        let failures = self.failures.entry(key.clone()).or_default();
        let delay = INITIAL_BACKOFF.saturating_mul(1 << (*failures).min(20)).min(MAX_BACKOFF);
        *failures += 1;
        self.add_at(key, now + delay);
    }

    /// After a jump of the wall clock, makes all delayed keys due, because many delays were computed from it.
    fn handle_clock_jumps(&mut self, count: u64, now: Instant) {
        if std::mem::replace(&mut self.clock_jumps, count) != count {
            self.due.clear();
            std::mem::take(&mut self.delayed).into_iter().for_each(|(_, key)| self.add(key, now));
        }
    }

    /// A key, and how long it has waited.
    fn take(&mut self, now: Instant) -> Option<(ObjectKey, Duration)> {
        while self.next_due().is_some_and(|at| at <= now)
            && let Some((_, key)) = self.delayed.pop_first()
        {
            self.due.remove(&key);
            self.add(key, now);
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
        let is_wasted = |remaining: usize, used: usize| remaining > MIN_CAPACITY && used < remaining / 8;
        if is_wasted(self.dirty.capacity(), self.dirty.len()) {
            self.dirty.shrink_to(MIN_CAPACITY);
        }
        if is_wasted(self.due.capacity(), self.due.len()) {
            self.due.shrink_to(MIN_CAPACITY);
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
        self.delayed.first().map(|(at, _)| *at)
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
        let mut state: MutexGuard<'_, QueueState> = self.shared.state.lock();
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

    pub(crate) fn add_with(&self, urgency: Urgency, key: ObjectKey) {
        match urgency {
            Urgency::Ignored => {}
            Urgency::Immediate => self.add(key),
            Urgency::Batched => {
                self.shared.adds.inc();
                let mut state = self.shared.state.lock();
                let is_new = state.add_batched(key, Instant::now());
                self.shared.depth.set(i64::try_from(state.ready.len()).unwrap_or(i64::MAX));
                drop(state);
                // Under load, most changes join a waiting key and need not wake the runner.
                if is_new {
                    self.shared.changed.notify_one();
                }
            }
        }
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

    /// Marks the key as skipped because of a stale cache, and requeues it.
    pub(crate) fn skipped(&self, key: &ObjectKey) {
        let now = Instant::now();
        self.edit(|state| {
            state.done(key, now);
            state.wait_for_cache(key.clone(), now);
        });
    }

    pub(crate) fn panicked(&self, key: &ObjectKey) {
        self.shared.panics.inc();
        self.failed(key);
    }

    /// Marks the key as processed and resets its back-off.
    pub(crate) fn succeeded(&self, key: &ObjectKey) {
        let worked = self.edit(|state| {
            state.failures.remove(key);
            state.stale_since.remove(key);
            state.done(key, Instant::now())
        });
        self.shared.work_duration.observe(worked.as_secs_f64());
    }

    /// The next key to work on. Cancel-safe: a key is taken only by the call that returns it.
    pub(crate) async fn next(&self) -> ObjectKey {
        let mut clock_jumps = client::clock::jumps();
        loop {
            let changed = self.shared.changed.notified();
            let (key, due) = {
                let mut state = self.shared.state.lock();
                state.handle_clock_jumps(*clock_jumps.borrow_and_update(), Instant::now());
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
                        Ok(()) = clock_jumps.changed() => {}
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
    fn a_clock_jump_ends_all_delays() {
        let (mut state, now, key) = (QueueState::default(), Instant::now(), ObjectKey::new("ns", "a"));
        state.add_at(key.clone(), now + Duration::from_secs(600));
        state.handle_clock_jumps(0, now);
        assert!(state.take(now).is_none());
        state.handle_clock_jumps(1, now);
        assert_eq!((state.take(now).map(|(key, _)| key), state.next_due()), (Some(key), None));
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
        assert!((0..5000).all(|number| state.add_at(key(&number.to_string()), now)));
        while let Some(key) = taken(&mut state, now) {
            state.done(&key, now);
        }
        let room = [state.dirty.capacity(), state.due.capacity()];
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

    /// The number of syncs for `changes` batched changes of one key at regular intervals.
    fn syncs(state: &mut QueueState, start: Instant, changes: u32, interval: Duration) -> usize {
        let mut count = 0;
        for now in (0..changes).map(|number| start + interval * number) {
            state.add_batched(key("a"), now);
            if let Some(key) = taken(state, now) {
                state.done(&key, now);
                count += 1;
            }
        }
        count
    }

    #[test]
    fn quiet_queue_delays_nothing() {
        assert_eq!(syncs(&mut QueueState::default(), Instant::now(), 40, Duration::ZERO), 40);
        assert_eq!(syncs(&mut QueueState::default(), Instant::now(), 500, CHANGE_COST), 500);
    }

    #[test]
    fn syncs_of_a_busy_key_do_not_grow_with_its_changes() {
        for changes in [2_000, 20_000] {
            let count = syncs(&mut QueueState::default(), Instant::now(), changes, Duration::from_secs(10) / changes);
            assert!((49..60).contains(&count), "{count} syncs for {changes} changes");
        }
    }

    #[test]
    fn busy_queue_bounds_the_delay_and_does_not_delay_urgent_keys() {
        let (mut state, now) = (QueueState::default(), Instant::now());
        syncs(&mut state, now, 1_000, Duration::ZERO);
        assert!(state.add_batched(key("b"), now));
        assert!(!state.add_batched(key("b"), now));
        assert_eq!(state.due[&key("b")], now + MAX_BATCH_DELAY);
        assert_eq!(taken(&mut state, now), None);
        state.add(key("b"), now);
        assert_eq!(taken(&mut state, now), Some(key("b")));
        state.add_batched(key("c"), now + 2 * MAX_BATCH_DELAY);
        assert!(state.dirty.contains_key(&key("c")));
    }

    #[test]
    fn stale_cache_is_checked_again_after_half_the_waiting_time() {
        let (mut state, now) = (QueueState::default(), Instant::now());
        (0..20).for_each(|_| state.wait_for_cache(key("a"), now));
        assert_eq!(state.next_due(), Some(now + INITIAL_BACKOFF));
        let later = now + Duration::from_secs(2);
        assert_eq!(taken(&mut state, later), Some(key("a")));
        state.wait_for_cache(key("a"), later);
        assert_eq!(state.next_due(), Some(later + Duration::from_secs(1)));
    }

    #[test]
    fn busy_namespace_does_not_delay_a_quiet_one() {
        let (mut state, now) = (QueueState::default(), Instant::now());
        syncs(&mut state, now, 1_000, Duration::ZERO);
        state.add_batched(ObjectKey::new("quiet", "web"), now);
        assert_eq!(taken(&mut state, now), Some(ObjectKey::new("quiet", "web")));
    }

    #[test]
    fn forgets_namespaces_without_load() {
        let (mut state, start) = (QueueState::default(), Instant::now());
        for number in 0..5_000_u32 {
            state.add_batched(ObjectKey::new(number.to_string(), "web"), start + Duration::from_millis(25) * number);
        }
        assert!(state.namespaces_busy_until.len() < 100);
    }
}
