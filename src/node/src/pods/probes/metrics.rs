//! The probe metrics for `/metrics/probes`. A pod's series are dropped with its probes.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use client::histogram::LatencyHistogram;
use exposition::Exposition;
use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;

/// The metrics of all pods, the newest last.
#[derive(Debug, Default)]
pub(crate) struct ProbeMetrics(Mutex<Vec<Weak<PodProbeMetrics>>>);

/// The metrics of one pod.
#[derive(Debug)]
pub(crate) struct PodProbeMetrics {
    namespace: String,
    name: String,
    uid: String,
    /// By kind and container.
    probes: Mutex<BTreeMap<(&'static str, String), ProbeStats>>,
}

#[derive(Debug, Default)]
struct ProbeStats {
    succeeded: u64,
    failed: u64,
    /// The durations of successful probes.
    durations: LatencyHistogram,
}

impl ProbeMetrics {
    /// Starts recording for a pod, for as long as the returned value is held.
    pub(super) fn register_pod(&self, pod: &Pod) -> Arc<PodProbeMetrics> {
        let text = |field: &Option<String>| field.clone().unwrap_or_default();
        let meta = &pod.metadata;
        let (namespace, name, uid) = (text(&meta.namespace), text(&meta.name), text(&meta.uid));
        let own = Arc::new(PodProbeMetrics { namespace, name, uid, probes: Mutex::default() });
        let mut all = self.0.lock();
        all.retain(|known| known.strong_count() > 0);
        all.push(Arc::downgrade(&own));
        own
    }

    /// Returns the metrics in the Prometheus text format.
    pub(crate) fn render(&self) -> String {
        let pods: Vec<_> = self.0.lock().iter().filter_map(Weak::upgrade).collect();
        let mut text = String::new();
        text.family("prober_probe_total", "counter", "");
        pods.iter().for_each(|pod| pod.write_results(&mut text));
        text.family("prober_probe_duration_seconds", "histogram", "");
        // These series have no UID label, so of two pods with the same name only the newer is reported.
        let newest: BTreeMap<_, _> = pods.iter().map(|pod| ((&pod.namespace, &pod.name), pod)).collect();
        newest.values().for_each(|pod| pod.write_times(&mut text));
        text
    }
}

impl PodProbeMetrics {
    pub(super) fn record(&self, kind: &'static str, container: &str, success: bool, took: Duration) {
        let mut probes = self.probes.lock();
        let record = probes.entry((kind, container.to_owned())).or_default();
        if success {
            record.succeeded += 1;
            record.durations.observe(took);
        } else {
            record.failed += 1;
        }
    }

    /// The labels that all samples of a probe share, with a trailing comma.
    fn labels(&self, kind: &str, container: &str) -> String {
        let PodProbeMetrics { namespace, name, .. } = self;
        exposition::labels(&[("probe_type", kind), ("container", container), ("pod", name), ("namespace", namespace)])
    }

    fn write_results(&self, text: &mut String) {
        for ((kind, container), record) in self.probes.lock().iter() {
            let labels = self.labels(kind, container);
            for (result, count) in [("successful", record.succeeded), ("failed", record.failed)] {
                let outcome = exposition::labels(&[("pod_uid", &self.uid), ("result", result)]);
                text.encoded_sample("prober_probe_total", &format!("{labels}{outcome}"), count);
            }
        }
    }

    fn write_times(&self, text: &mut String) {
        for ((kind, container), record) in self.probes.lock().iter() {
            record.durations.write(text, "prober_probe_duration_seconds", &self.labels(kind, container));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn probes_are_counted_until_their_pod_is_gone() {
        let pod = |uid: &str| {
            let meta = json!({"namespace": "n", "name": "web", "uid": uid});
            serde_json::from_value::<Pod>(json!({"metadata": meta})).unwrap()
        };
        let counts = ProbeMetrics::default();
        let (former, own) = (counts.register_pod(&pod("1")), counts.register_pod(&pod("2")));
        former.record("Liveness", "c", true, Duration::from_millis(3));
        for success in [true, false, true] {
            own.record("Readiness", "c", success, Duration::from_millis(3));
        }
        let text = counts.render();
        let labels = "probe_type=\"Readiness\",container=\"c\",pod=\"web\",namespace=\"n\"";
        for line in [
            format!("prober_probe_total{{{labels},pod_uid=\"2\",result=\"successful\"}} 2"),
            format!("prober_probe_total{{{labels},pod_uid=\"2\",result=\"failed\"}} 1"),
            format!("prober_probe_duration_seconds_count{{{labels}}} 2"),
        ] {
            assert!(text.lines().any(|there| there == line), "{line} is missing in {text}");
        }
        assert!(text.contains("pod_uid=\"1\"") && !text.contains("duration_seconds_count{probe_type=\"Liveness\""));
        drop(former);
        assert!(!counts.render().contains("pod_uid=\"1\""));
    }
}
