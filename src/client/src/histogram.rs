//! Latency histograms, rendered in the Prometheus text format on demand.

pub use crate::compat::in_histogram::*;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use exposition::Exposition;
use parking_lot::Mutex;

/// Upper bucket bounds in milliseconds, without `+Inf`.
const BUCKET_BOUNDS_MS: [u64; 12] = [1, 5, 10, 25, 50, 100, 500, 1000, 5000, 10_000, 60_000, 300_000];

#[derive(Debug, Default)]
pub struct LatencyHistogram {
    counts: [AtomicU64; BUCKET_BOUNDS_MS.len() + 1],
    micros: AtomicU64,
}

impl LatencyHistogram {
    pub fn observe(&self, took: Duration) {
        let at = BUCKET_BOUNDS_MS.partition_point(|border| Duration::from_millis(*border) < took);
        if let Some(count) = self.counts.get(at) {
            count.fetch_add(1, Relaxed);
        }
        self.micros.fetch_add(u64::try_from(took.as_micros()).unwrap_or(u64::MAX), Relaxed);
    }

    fn add(&self, other: &LatencyHistogram) {
        for (own, more) in self.counts.iter().zip(&other.counts) {
            own.fetch_add(more.load(Relaxed), Relaxed);
        }
        self.micros.fetch_add(other.micros.load(Relaxed), Relaxed);
    }

    fn count(&self) -> u64 {
        self.counts.iter().map(|count| count.load(Relaxed)).sum()
    }

    /// Writes the histogram's samples. `label` is empty or ends with a comma.
    pub fn write(&self, text: &mut String, name: &str, label: &str) {
        let counts = self.counts.each_ref().map(|count| count.load(Relaxed));
        let buckets = BUCKET_BOUNDS_MS.map(Duration::from_millis).into_iter().zip(counts);
        text.histogram(name, label, buckets, counts.iter().sum(), Duration::from_micros(self.micros.load(Relaxed)));
    }
}

/// Histograms keyed by `K`, which must have bounded cardinality because entries are never removed. One family can be
/// rendered as several metrics with different labels. Entries with equal labels are summed.
#[derive(Debug)]
pub struct HistogramFamily<K>(Mutex<BTreeMap<K, LatencyHistogram>>);

impl<K> Default for HistogramFamily<K> {
    fn default() -> Self {
        Self::new()
    }
}

impl<K> HistogramFamily<K> {
    pub const fn new() -> Self {
        Self(Mutex::new(BTreeMap::new()))
    }
}

impl<K: Ord> HistogramFamily<K> {
    pub fn observe(&self, what: K, took: Duration) {
        self.0.lock().entry(what).or_default().observe(took);
    }

    /// Renders a histogram. Each label ends with a comma.
    pub fn histogram(&self, text: &mut String, name: &str, labels: impl Fn(&K) -> String) {
        let mut all: BTreeMap<String, LatencyHistogram> = BTreeMap::new();
        for (what, times) in self.0.lock().iter() {
            all.entry(labels(what)).or_default().add(times);
        }
        text.family(name, "histogram", "");
        for (labels, times) in all {
            times.write(text, name, &labels);
        }
    }

    /// Renders a counter of the entries that match `counts`. Other entries are written as zero, so that their first
    /// increment shows as a change.
    pub fn counter(&self, text: &mut String, name: &str, labels: impl Fn(&K) -> String, counts: impl Fn(&K) -> bool) {
        let mut all: BTreeMap<String, u64> = BTreeMap::new();
        for (what, times) in self.0.lock().iter() {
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
    fn sums_entries_with_equal_labels() {
        let tally = HistogramFamily::new();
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
