//! How often something took how long, in the Prometheus text format. Counted where it happens, written when somebody asks.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use exposition::Exposition;

/// In milliseconds. What takes longer than the last has a bucket of its own.
const BORDERS: [u64; 12] = [1, 5, 10, 25, 50, 100, 500, 1000, 5000, 10_000, 60_000, 300_000];

#[derive(Debug, Default)]
pub struct Times {
    counts: [AtomicU64; BORDERS.len() + 1],
    micros: AtomicU64,
}

impl Times {
    pub fn observe(&self, took: Duration) {
        let at = BORDERS.partition_point(|border| Duration::from_millis(*border) < took);
        if let Some(count) = self.counts.get(at) {
            count.fetch_add(1, Relaxed);
        }
        self.micros.fetch_add(u64::try_from(took.as_micros()).unwrap_or(u64::MAX), Relaxed);
    }

    fn add(&self, other: &Times) {
        for (own, more) in self.counts.iter().zip(&other.counts) {
            own.fetch_add(more.load(Relaxed), Relaxed);
        }
        self.micros.fetch_add(other.micros.load(Relaxed), Relaxed);
    }

    fn count(&self) -> u64 {
        self.counts.iter().map(|count| count.load(Relaxed)).sum()
    }

    /// The samples of a histogram. `label` ends with a comma, if there is one.
    pub fn write(&self, text: &mut String, name: &str, label: &str) {
        let counts = self.counts.each_ref().map(|count| count.load(Relaxed));
        let buckets = BORDERS.map(Duration::from_millis).into_iter().zip(counts);
        text.histogram(name, label, buckets, counts.iter().sum(), Duration::from_micros(self.micros.load(Relaxed)));
    }
}

/// The same, told apart by `K`: a closed set, for all of it is kept. One may be written as several metrics, each with labels of its
/// own; what has the same labels is added up.
#[derive(Debug)]
pub struct Tally<K>(Mutex<BTreeMap<K, Times>>);

impl<K> Default for Tally<K> {
    fn default() -> Self {
        Self::new()
    }
}

impl<K> Tally<K> {
    pub const fn new() -> Self {
        Self(Mutex::new(BTreeMap::new()))
    }

    fn known(&self) -> MutexGuard<'_, BTreeMap<K, Times>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<K: Ord> Tally<K> {
    pub fn observe(&self, what: K, took: Duration) {
        self.known().entry(what).or_default().observe(took);
    }

    /// As a histogram. Labels end with a comma each.
    pub fn histogram(&self, text: &mut String, name: &str, labels: impl Fn(&K) -> String) {
        let mut all: BTreeMap<String, Times> = BTreeMap::new();
        for (what, times) in self.known().iter() {
            all.entry(labels(what)).or_default().add(times);
        }
        text.family(name, "histogram", "");
        for (labels, times) in all {
            times.write(text, name, &labels);
        }
    }

    /// As a counter of those that count; of the others it has the labels, so that a first one is seen as a change.
    pub fn counter(&self, text: &mut String, name: &str, labels: impl Fn(&K) -> String, counts: impl Fn(&K) -> bool) {
        let mut all: BTreeMap<String, u64> = BTreeMap::new();
        for (what, times) in self.known().iter() {
            *all.entry(labels(what)).or_default() += if counts(what) { times.count() } else { 0 };
        }
        text.family(name, "counter", "");
        for (labels, count) in all {
            text.encoded_sample(name, &labels, count);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_has_the_same_labels_is_added_up() {
        let tally = Tally::new();
        tally.observe(("pull", true), Duration::from_millis(5));
        tally.observe(("pull", false), Duration::from_secs(2));
        tally.observe(("start", true), Duration::from_millis(20));
        let (mut text, label) = (String::new(), |(what, _): &(&str, bool)| format!("what=\"{what}\","));
        tally.histogram(&mut text, "x", label);
        tally.counter(&mut text, "x_errors_total", label, |(_, fine)| !fine);
        for line in [
            "# TYPE x histogram",
            "x_bucket{what=\"pull\",le=\"0.005\"} 1",
            "x_bucket{what=\"pull\",le=\"+Inf\"} 2",
            "x_sum{what=\"pull\"} 2.005",
            "x_count{what=\"start\"} 1",
            "x_errors_total{what=\"pull\"} 1",
            "x_errors_total{what=\"start\"} 0",
        ] {
            assert!(text.lines().any(|there| there == line), "{line} is missing in {text}");
        }
    }
}
