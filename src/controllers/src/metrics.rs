//! Work queue metrics, with the names that Kubernetes dashboards expect, and the size of the informers.

use client::Informers;
use client::informer::ObjectCounter;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeLabelSet, EncodeMetric};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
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

    /// Adds the gauge of the objects that the informers hold.
    #[doc(hidden)]
    pub fn register_informers(registry: &mut Registry, informers: &Informers) {
        registry.register_collector(Box::new(InformerObjects(informers.object_counter())));
    }
}

/// Counts on each scrape.
#[derive(Debug)]
struct InformerObjects(ObjectCounter);

impl Collector for InformerObjects {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> std::fmt::Result {
        let gauge = ConstGauge::new(i64::try_from(self.0.count()).unwrap_or(i64::MAX));
        let help = "Number of objects in the informers of the controllers, the scheduler and the node";
        gauge.encode(encoder.encode_descriptor("rk_informer_objects", help, None, gauge.metric_type())?)
    }
}

#[cfg(test)]
mod tests {
    use client::testing::FakeApi;
    use k8s_openapi::api::core::v1::ConfigMap;
    use kube::api::{Api, ObjectMeta, PostParams};

    use super::*;

    #[tokio::test]
    async fn counts_the_objects_of_sibling_informers() {
        let fake = FakeApi::new();
        let metadata = ObjectMeta { name: Some("settings".to_owned()), ..ObjectMeta::default() };
        let config_map = ConfigMap { metadata, ..ConfigMap::default() };
        Api::namespaced(fake.client(), "default").create(&PostParams::default(), &config_map).await.unwrap();
        let informers = Informers::new(fake.client());
        let sibling = informers.sibling(fake.client(), None);
        let mut registry = Registry::default();
        Metrics::register_informers(&mut registry, &informers);

        informers.of::<ConfigMap>().synced().await;
        sibling.of::<ConfigMap>().synced().await;

        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
        assert!(text.contains("\nrk_informer_objects 2\n"), "{text}");
    }
}
