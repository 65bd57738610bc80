//! Work queue metrics, with the names that Kubernetes dashboards expect.

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct QueueLabel {
    pub(crate) name: &'static str,
}

/// Histogram buckets in seconds.
const BUCKETS: [f64; 8] = [0.0001, 0.001, 0.01, 0.1, 1.0, 10.0, 100.0, 1000.0];

/// Cheap to clone; all clones count together.
#[derive(Clone, Debug)]
pub struct Metrics {
    pub(crate) depth: Family<QueueLabel, Gauge>,
    pub(crate) adds: Family<QueueLabel, Counter>,
    pub(crate) retries: Family<QueueLabel, Counter>,
    pub(crate) panics: Family<QueueLabel, Counter>,
    pub(crate) queue_duration: Family<QueueLabel, Histogram>,
    pub(crate) work_duration: Family<QueueLabel, Histogram>,
}

impl Default for Metrics {
    fn default() -> Self {
        let times = || Family::new_with_constructor((|| Histogram::new(BUCKETS)) as fn() -> Histogram);
        Self {
            depth: Family::default(),
            adds: Family::default(),
            retries: Family::default(),
            panics: Family::default(),
            queue_duration: times(),
            work_duration: times(),
        }
    }
}

impl Metrics {
    pub fn register(&self, registry: &mut Registry) {
        registry.register("workqueue_depth", "Keys waiting to be reconciled", self.depth.clone());
        registry.register("workqueue_adds", "Keys added to the queue", self.adds.clone());
        registry.register("workqueue_retries", "Reconciliations retried after a failure", self.retries.clone());
        registry.register("workqueue_panics", "Reconciliations that panicked", self.panics.clone());
        let (waited, worked) = (self.queue_duration.clone(), self.work_duration.clone());
        registry.register("workqueue_queue_duration_seconds", "How long keys wait to be reconciled", waited);
        registry.register("workqueue_work_duration_seconds", "How long reconciliations take", worked);
    }
}
