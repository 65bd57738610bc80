//! CPU usage rates of the node, its pods and their containers. The kernel reports cumulative CPU time, so a rate needs
//! two samples. The earlier sample comes from a previous request or, if that was too long ago, is taken a second
//! before. Nothing is sampled without a request.
//!
//! Called by [`super::stats`]. All connections share one [`CpuMeter`].

pub use crate::compat::in_http_cpu_rates::*;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::backend::Host;

/// The preferred minimum window for a rate.
const PREFERRED_WINDOW: Duration = Duration::from_secs(10);
/// A rate over a shorter window is too noisy.
const MIN_WINDOW: Duration = Duration::from_secs(1);
/// A rate over a longer window is out of date.
const MAX_WINDOW: Duration = Duration::from_secs(60);

/// The key for the whole node, next to the IDs of pods and containers.
pub(super) const NODE_KEY: &str = "";

/// The cumulative CPU time of the node, its pods and their containers at one instant.
#[derive(Debug)]
struct CpuSample {
    at: Instant,
    nanoseconds: HashMap<String, u64>,
}

impl CpuSample {
    fn take(host: &dyn Host) -> Arc<CpuSample> {
        let mut nanoseconds = HashMap::from([(NODE_KEY.to_owned(), host.machine().cpu_ns)]);
        let at = Instant::now();
        for pod in host.running() {
            let id = pod.spec.id.as_str();
            let Some(stats) = host.pod_usage(id) else { continue };
            nanoseconds.insert(id.to_owned(), stats.cpu.usage_ns);
            nanoseconds.extend(stats.containers.iter().map(|(id, stats)| (id.as_str().to_owned(), stats.cpu.usage_ns)));
        }
        Arc::new(CpuSample { at, nanoseconds })
    }
}

/// The baselines for future rates: the two most recently retained samples.
#[derive(Debug, Default)]
pub struct CpuMeter {
    samples: Mutex<Vec<Arc<CpuSample>>>,
}

impl CpuMeter {
    /// The rates up to now. Without a baseline, it waits a second if `wait_for_baseline` is set, and otherwise returns
    /// no rates.
    pub(super) async fn rates(&self, host: &dyn Host, wait_for_baseline: bool) -> CpuRates {
        let now = CpuSample::take(host);
        if let Some(before) = self.baseline_for(&now) {
            return CpuRates { before: Some(before), now };
        }
        if !wait_for_baseline {
            return CpuRates { before: None, now };
        }
        tokio::time::sleep(MIN_WINDOW).await;
        CpuRates { before: Some(now), now: CpuSample::take(host) }
    }

    /// Returns the baseline for `now`, and retains `now` for later requests.
    fn baseline_for(&self, now: &Arc<CpuSample>) -> Option<Arc<CpuSample>> {
        let mut samples = self.samples.lock();
        let age = |snapshot: &CpuSample| now.at.saturating_duration_since(snapshot.at);
        samples.retain(|snapshot| age(snapshot) <= MAX_WINDOW);
        let good = samples.iter().rev().find(|snapshot| age(snapshot) >= PREFERRED_WINDOW);
        let best = good.or(samples.first()).filter(|snapshot| age(snapshot) >= MIN_WINDOW).cloned();
        if samples.last().is_none_or(|last| age(last) >= PREFERRED_WINDOW) {
            samples.push(now.clone());
            if samples.len() > 2 {
                samples.remove(0);
            }
        }
        best
    }
}

/// A CPU usage rate and its averaging window.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct CpuRate {
    /// Billionths of a CPU core.
    pub(super) nano_cores: u64,
    pub(super) window: Duration,
}

/// Two samples to compute rates from.
#[derive(Debug)]
pub(super) struct CpuRates {
    before: Option<Arc<CpuSample>>,
    now: Arc<CpuSample>,
}

impl CpuRates {
    /// The rate of the node, a pod or a container. If it is missing in the first sample, its usage counts from zero at
    /// `started`.
    pub(super) fn rate_for(&self, id: &str, started: Option<Timestamp>) -> Option<CpuRate> {
        let used = *self.now.nanoseconds.get(id)?;
        let between = self.before.as_ref().map(|before| self.now.at.saturating_duration_since(before.at));
        if let Some((before, window)) = self.before.as_ref().zip(between)
            && let Some(known) = before.nanoseconds.get(id)
        {
            return rate(used.checked_sub(*known)?, window);
        }
        let runs = Duration::try_from(Timestamp::now().duration_since(started?)).ok()?;
        rate(used, runs).filter(|_| runs <= between.unwrap_or(MAX_WINDOW) + MIN_WINDOW)
    }
}

fn rate(nanoseconds: u64, window: Duration) -> Option<CpuRate> {
    let milliseconds = u64::try_from(window.as_millis()).ok()?;
    let nano_cores = nanoseconds.saturating_mul(1000).checked_div(milliseconds)?;
    (window >= MIN_WINDOW).then_some(CpuRate { nano_cores, window })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(at: Instant, nanoseconds: u64) -> Arc<CpuSample> {
        Arc::new(CpuSample { at, nanoseconds: HashMap::from([("c".to_owned(), nanoseconds)]) })
    }

    /// For samples at these offsets from the first, the window to each one's baseline, in seconds.
    fn windows(times: &[u64]) -> Vec<Option<u64>> {
        let (meter, start) = (CpuMeter::default(), Instant::now());
        let ask = |seconds: &u64| {
            let now = sample(start + Duration::from_secs(*seconds), 0);
            meter.baseline_for(&now).map(|before| (now.at - before.at).as_secs())
        };
        times.iter().map(ask).collect()
    }

    #[test]
    fn frequent_requests_use_a_window_of_at_least_ten_seconds() {
        assert_eq!(windows(&[0, 15, 30, 31, 45]), [None, Some(15), Some(15), Some(16), Some(15)]);
        assert_eq!(windows(&[0, 1, 2, 10, 12]), [None, Some(1), Some(2), Some(10), Some(12)]);
    }

    #[test]
    fn old_sample_is_not_used_as_baseline() {
        assert_eq!(windows(&[0, 61, 62, 200]), [None, None, Some(1), None]);
    }

    #[test]
    fn rate_is_cpu_time_divided_by_elapsed_time() {
        let start = Instant::now();
        let rates =
            |used| CpuRates { before: Some(sample(start, 1_000)), now: sample(start + Duration::from_secs(10), used) };
        let half = CpuRate { nano_cores: 500_000_000, window: Duration::from_secs(10) };
        assert_eq!(rates(5_000_001_000).rate_for("c", None), Some(half));
        assert_eq!(rates(0).rate_for("c", None), None, "a counter that went back");
        assert_eq!(rates(0).rate_for("other", None), None);
    }

    #[test]
    fn new_container_is_measured_from_its_start() {
        let start = Instant::now();
        let before = Arc::new(CpuSample { at: start, nanoseconds: HashMap::new() });
        let rates = CpuRates { before: Some(before), now: sample(start + Duration::from_secs(20), 4_000_000_000) };
        let ago = |seconds| Timestamp::now().checked_sub(jiff::SignedDuration::from_secs(seconds)).ok();
        let found = rates.rate_for("c", ago(8)).unwrap();
        assert!((450_000_000..=500_000_000).contains(&found.nano_cores), "{found:?}");
        assert_eq!(rates.rate_for("c", ago(3600)), None, "nobody knows what it used since");
    }
}
