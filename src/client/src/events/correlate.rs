//! The event correlator: decides whether to create an Event, increment an existing one, or drop it.
//!
//! The limits are client-go's: a burst of 25 per object and event type, then one every five minutes. From the tenth
//! distinct message for one reason within ten minutes, all new messages update one "combined" Event. The module does no
//! I/O and takes the time from the occurrence.

use std::collections::{HashMap, VecDeque};
use std::hash::{BuildHasher, Hash, RandomState};

use jiff::{SignedDuration, Timestamp};

use super::Occurrence;

const BURST: f64 = 25.0;
const REFILL_SECONDS: f64 = 300.0;
/// The number of distinct messages that get their own Event.
const SIMILAR_LIMIT: usize = 9;
const SIMILAR_WINDOW: SignedDuration = SignedDuration::from_mins(10);
/// Capacity of each cache. The oldest keys are evicted first.
const CACHE_CAPACITY: usize = 2_048;
/// An object without events for this long is evicted. All retry loops repeat more often than this.
const IDLE_EXPIRY: SignedDuration = SignedDuration::from_mins(15);

/// The hash of one or more strings.
type TextHash = u64;

/// The write that the correlator requests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Correlation {
    Drop,
    Write {
        message: String,
        key: SeriesKey,
        /// The existing series with the same key, if any.
        repeat: Option<Series>,
    },
}

/// An Event that was already written. Its name derives from the involved object and `first`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Series {
    pub(super) count: i32,
    pub(super) first: Timestamp,
}

/// The key that identifies repeats of the same event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct SeriesKey {
    about: TextHash,
    event: TextHash,
}

#[derive(Clone, Copy)]
struct Bucket {
    tokens: f64,
    at: Timestamp,
}

#[derive(Clone, Copy)]
struct Similar {
    messages: [TextHash; SIMILAR_LIMIT],
    count: usize,
    at: Timestamp,
}

#[derive(Default)]
pub(super) struct Correlator {
    separates_messages: bool,
    sums: RandomState,
    series: FifoCache<SeriesKey, Series>,
    buckets: FifoCache<TextHash, Bucket>,
    similar: FifoCache<(TextHash, TextHash), Similar>,
}

impl Correlator {
    pub(super) fn without_aggregation() -> Self {
        Self { separates_messages: true, ..Self::default() }
    }

    pub(super) fn correlate(&mut self, event: &Occurrence) -> Correlation {
        let object = &event.object;
        let about = [&object.kind, &object.namespace, &object.name, &object.uid];
        let about = self.sums.hash_one((about.map(|text| text.as_deref().unwrap_or_default()), event.kind));
        let group = self.sums.hash_one(&event.reason);
        let (message, series) = if !self.separates_messages && self.is_combined((about, group), event) {
            (format!("(combined from similar events): {}", event.message), group)
        } else {
            (event.message.clone(), self.sums.hash_one((group, &object.field_path, &event.message)))
        };
        let key = SeriesKey { about, event: series };
        if !self.take_token(about, event.at) {
            // The next write of the series includes this occurrence in its count.
            if let Some(series) = self.series.map.get_mut(&key) {
                series.count = series.count.saturating_add(1).min(i32::MAX - 1);
            }
            return Correlation::Drop;
        }
        Correlation::Write { message, key, repeat: self.series.get(&key) }
    }

    /// Remembers what was written for `key`.
    pub(super) fn written(&mut self, key: SeriesKey, series: Series) {
        self.series.insert(key, series);
    }

    /// Evicts objects without recent events. Most of them have been deleted.
    pub(super) fn evict_idle(&mut self, now: Timestamp) {
        self.buckets.retain(|_, bucket| now.duration_since(bucket.at) < IDLE_EXPIRY);
        let buckets = &self.buckets;
        self.series.retain(|key, _| buckets.contains_key(&key.about));
        self.similar.retain(|(about, _), _| buckets.contains_key(about));
    }

    pub(super) fn is_empty(&self) -> bool {
        self.buckets.map.is_empty()
    }

    fn take_token(&mut self, about: TextHash, now: Timestamp) -> bool {
        let bucket = self.buckets.entry(about, || Bucket { tokens: BURST, at: now });
        let passed = now.duration_since(bucket.at).as_secs_f64().max(0.0);
        bucket.tokens = (bucket.tokens + passed / REFILL_SECONDS).min(BURST);
        bucket.at = now;
        let allowed = bucket.tokens >= 1.0;
        if allowed {
            bucket.tokens -= 1.0;
        }
        allowed
    }

    fn is_combined(&mut self, group: (TextHash, TextHash), event: &Occurrence) -> bool {
        let message = self.sums.hash_one(&event.message);
        let similar = self.similar.entry(group, || Similar { messages: [0; SIMILAR_LIMIT], count: 0, at: event.at });
        if event.at.duration_since(similar.at) > SIMILAR_WINDOW {
            similar.count = 0;
        }
        similar.at = event.at;
        if similar.messages[..similar.count].contains(&message) {
            return false;
        }
        let Some(free) = similar.messages.get_mut(similar.count) else { return true };
        *free = message;
        similar.count += 1;
        false
    }
}

/// A map that evicts its oldest keys. It stores only hashes and numbers: strings for thousands of objects would
/// fragment the heap and pin pages for 15 minutes.
struct FifoCache<Key, Value> {
    map: HashMap<Key, Value>,
    order: VecDeque<Key>,
}

impl<Key, Value> Default for FifoCache<Key, Value> {
    fn default() -> Self {
        Self { map: HashMap::new(), order: VecDeque::new() }
    }
}

impl<Key: Hash + Eq + Copy, Value: Copy> FifoCache<Key, Value> {
    fn get(&self, key: &Key) -> Option<Value> {
        self.map.get(key).copied()
    }

    fn insert(&mut self, key: Key, value: Value) {
        if self.map.insert(key, value).is_none() {
            self.remember(key);
        }
    }

    fn entry(&mut self, key: Key, make: impl FnOnce() -> Value) -> &mut Value {
        if !self.map.contains_key(&key) {
            self.remember(key);
        }
        self.map.entry(key).or_insert_with(make)
    }

    fn contains_key(&self, key: &Key) -> bool {
        self.map.contains_key(key)
    }

    /// Keeps only the matching entries and frees spare capacity.
    fn retain(&mut self, wanted: impl Fn(&Key, &Value) -> bool) {
        self.map.retain(|key, value| wanted(key, value));
        self.order.retain(|key| self.map.contains_key(key));
        self.map.shrink_to_fit();
        self.order.shrink_to_fit();
    }

    fn remember(&mut self, key: Key) {
        self.order.push_back(key);
        if self.order.len() > CACHE_CAPACITY
            && let Some(oldest) = self.order.pop_front()
        {
            self.map.remove(&oldest);
        }
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::ObjectReference;

    use super::super::EventType;
    use super::*;

    fn event(message: &str, second: i64) -> Occurrence {
        Occurrence {
            object: ObjectReference { name: Some("pod".into()), ..Default::default() },
            kind: EventType::Normal,
            reason: "Pulled".into(),
            message: message.into(),
            at: Timestamp::from_second(second).unwrap(),
        }
    }

    fn series(count: i32) -> Series {
        Series { count, first: Timestamp::from_second(0).unwrap() }
    }

    #[test]
    fn repeated_event_increments_its_series() {
        let mut correlator = Correlator::default();
        let Correlation::Write { key, repeat: None, .. } = correlator.correlate(&event("a", 0)) else {
            panic!("first")
        };
        correlator.written(key, series(1));
        let Correlation::Write { repeat, .. } = correlator.correlate(&event("a", 1)) else { panic!("second") };
        assert_eq!(repeat, Some(series(1)));
        assert!(matches!(correlator.correlate(&event("b", 1)), Correlation::Write { repeat: None, .. }));
    }

    #[test]
    fn evicts_only_idle_objects() {
        let mut correlator = Correlator::default();
        let mut other = event("a", 800);
        other.object.name = Some("other".into());
        for event in [event("a", 0), other.clone()] {
            let Correlation::Write { key, .. } = correlator.correlate(&event) else { panic!("first") };
            correlator.written(key, series(1));
        }
        correlator.evict_idle(Timestamp::from_second(900).unwrap());
        assert!(matches!(correlator.correlate(&event("a", 900)), Correlation::Write { repeat: None, .. }));
        assert!(matches!(correlator.correlate(&other), Correlation::Write { repeat: Some(_), .. }));
        correlator.evict_idle(Timestamp::from_second(9_000).unwrap());
        assert!(correlator.is_empty() && correlator.series.order.is_empty() && correlator.similar.map.is_empty());
    }

    #[test]
    fn many_messages_for_one_reason_are_combined() {
        let mut correlator = Correlator::default();
        for i in 0..9 {
            let written = correlator.correlate(&event(&format!("m{i}"), 0));
            assert!(matches!(written, Correlation::Write { message, .. } if message == format!("m{i}")));
        }
        let Correlation::Write { message, key, .. } = correlator.correlate(&event("m9", 0)) else { panic!("dropped") };
        assert_eq!(message, "(combined from similar events): m9");
        correlator.written(key, series(1));
        let message = "(combined from similar events): m10".to_owned();
        assert_eq!(
            correlator.correlate(&event("m10", 0)),
            Correlation::Write { message, key, repeat: Some(series(1)) }
        );
    }

    #[test]
    fn aggregation_can_be_disabled() {
        let mut correlator = Correlator::without_aggregation();
        for text in (0..20).map(|i| format!("m{i}")) {
            let written = correlator.correlate(&event(&text, 0));
            assert!(matches!(written, Correlation::Write { message, repeat: None, .. } if message == text));
        }
    }

    #[test]
    fn dropped_repeats_are_counted() {
        let mut correlator = Correlator::default();
        for count in 1..=30 {
            if let Correlation::Write { key, .. } = correlator.correlate(&event("a", 0)) {
                correlator.written(key, series(count));
            }
        }
        let Correlation::Write { repeat, .. } = correlator.correlate(&event("a", 301)) else { panic!("dropped") };
        assert_eq!(repeat, Some(series(30)));
    }

    #[test]
    fn rate_limits_events_per_object_and_refills() {
        let mut correlator = Correlator::default();
        for _ in 0..25 {
            assert_ne!(correlator.correlate(&event("a", 0)), Correlation::Drop);
        }
        assert_eq!(correlator.correlate(&event("a", 0)), Correlation::Drop);
        let warning = Occurrence { kind: EventType::Warning, ..event("a", 0) };
        assert_ne!(correlator.correlate(&warning), Correlation::Drop);
        assert_ne!(correlator.correlate(&event("a", 301)), Correlation::Drop);
    }
}
