//! Scheduler metrics, with the names that Kubernetes dashboards expect.

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;
use std::time::Duration;

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ResultLabel {
    result: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct QueueLabel {
    queue: &'static str,
}

/// The number of pending pods in each queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Pending {
    pub(crate) active: usize,
    pub(crate) backoff: usize,
    pub(crate) unschedulable: usize,
}

/// Histogram buckets in seconds: for one attempt, and end to end, which may include waiting for a new node.
const ATTEMPT_BUCKETS: [f64; 9] = [0.0001, 0.0005, 0.001, 0.005, 0.01, 0.05, 0.1, 0.5, 1.0];
const END_TO_END_BUCKETS: [f64; 9] = [0.01, 0.05, 0.1, 0.5, 1.0, 5.0, 20.0, 100.0, 1000.0];

/// Cheap to clone; all clones count together.
#[derive(Clone, Debug)]
pub struct Metrics {
    attempts: Family<ResultLabel, Counter>,
    durations: Family<ResultLabel, Histogram>,
    /// Not labelled by result.
    algorithm_duration: Histogram,
    end_to_end_duration: Histogram,
    pending: Family<QueueLabel, Gauge>,
}

impl Default for Metrics {
    fn default() -> Self {
        let durations = Family::new_with_constructor((|| Histogram::new(ATTEMPT_BUCKETS)) as fn() -> Histogram);
        let (algorithm_duration, end_to_end_duration) =
            (Histogram::new(ATTEMPT_BUCKETS), Histogram::new(END_TO_END_BUCKETS));
        Self {
            attempts: Family::default(),
            durations,
            algorithm_duration,
            end_to_end_duration,
            pending: Family::default(),
        }
    }
}

impl Metrics {
    pub fn register(&self, registry: &mut Registry) {
        let (durations, ways) = (self.durations.clone(), self.end_to_end_duration.clone());
        registry.register("scheduler_schedule_attempts", "Number of scheduling attempts", self.attempts.clone());
        registry.register("scheduler_scheduling_attempt_duration_seconds", "Scheduling attempt latency", durations);
        let choices = self.algorithm_duration.clone();
        registry.register("scheduler_scheduling_algorithm_duration_seconds", "Scheduling algorithm latency", choices);
        registry.register(
            "scheduler_pod_scheduling_sli_duration_seconds",
            "Time from a pod's creation until it is scheduled",
            ways,
        );
        registry.register("scheduler_pending_pods", "Number of pods waiting to be scheduled", self.pending.clone());
    }

    pub(crate) fn attempted(&self, fits: bool, took: Duration) {
        let attempt = ResultLabel { result: if fits { "scheduled" } else { "unschedulable" } };
        self.durations.get_or_create(&attempt).observe(took.as_secs_f64());
        self.algorithm_duration.observe(took.as_secs_f64());
        self.attempts.get_or_create(&attempt).inc();
    }

    pub(crate) fn placed(&self, since_creation: Duration) {
        self.end_to_end_duration.observe(since_creation.as_secs_f64());
    }

    pub(crate) fn pending(&self, pending: Pending) {
        let queues =
            [("active", pending.active), ("backoff", pending.backoff), ("unschedulable", pending.unschedulable)];
        for (queue, count) in queues {
            self.pending.get_or_create(&QueueLabel { queue }).set(i64::try_from(count).unwrap_or(i64::MAX));
        }
    }
}
