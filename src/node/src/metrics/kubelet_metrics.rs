//! The kubelet's operation metrics in the Prometheus text format, under upstream's names so that standard Kubernetes
//! alerts work. They are recorded where the operation happens and rendered on each scrape.

use std::sync::atomic::{AtomicI64, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use client::histogram::{HistogramFamily, LatencyHistogram};
use exposition::{Exposition, labels};
use jiff::Timestamp;

use crate::config::eviction_thresholds::PressureSignal;
use crate::pods::probes::metrics::ProbeMetrics;

/// Why a pod is evicted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EvictionSignal {
    Pressure(PressureSignal),
    /// The pod exceeds its ephemeral storage limit.
    Limit,
}

/// The kubelet's names for the eviction signals.
const SIGNALS: [(EvictionSignal, &str); 6] = [
    (EvictionSignal::Pressure(PressureSignal::Memory), PressureSignal::Memory.name()),
    (EvictionSignal::Pressure(PressureSignal::NodeFs), PressureSignal::NodeFs.name()),
    (EvictionSignal::Pressure(PressureSignal::ImageFs), PressureSignal::ImageFs.name()),
    (EvictionSignal::Pressure(PressureSignal::NodeFsInodes), PressureSignal::NodeFsInodes.name()),
    (EvictionSignal::Pressure(PressureSignal::ImageFsInodes), PressureSignal::ImageFsInodes.name()),
    (EvictionSignal::Limit, "ephemeralpodfs.limit"),
];

/// The operation, and whether it succeeded.
type RuntimeOperation = (&'static str, bool);
/// The operation, the volume plugin, and whether the operation succeeded.
type VolumeOperation = (&'static str, &'static str, bool);
/// The kind of object that was started, whether it has a user namespace, and whether the start succeeded.
type StartAttempt = (&'static str, bool, bool);
/// Selects the starts that a counter includes.
type StartFilter = fn(&StartAttempt) -> bool;

#[derive(Debug, Default)]
pub(crate) struct KubeletMetrics {
    /// Container runtime operations, under upstream's names.
    pub(crate) runtime: HistogramFamily<RuntimeOperation>,
    volumes: HistogramFamily<VolumeOperation>,
    start_attempts: HistogramFamily<StartAttempt>,
    /// The time from first seeing a pod until it runs.
    pub(crate) pod_start_duration: LatencyHistogram,
    /// The duration of listing all pods in the runtime.
    pub(crate) relist_duration: LatencyHistogram,
    /// The duration of pod syncs.
    pub(crate) pod_sync_duration: LatencyHistogram,
    evictions: [AtomicU64; SIGNALS.len()],
    pub(crate) probes: ProbeMetrics,
    /// Pods preempted for a critical pod, by the resource that was insufficient.
    pub(crate) preemptions: HistogramFamily<String>,
    /// Failed renewals of the client certificate and of the serving certificate.
    pub(crate) client_renew_errors: AtomicU64,
    pub(crate) serving_renew_errors: AtomicU64,
    /// The serving certificate's expiry as a Unix time, or 0 if there is no certificate yet.
    serving_cert_expiry: AtomicI64,
}

impl KubeletMetrics {
    pub(crate) fn record_eviction(&self, signal: EvictionSignal) {
        let mut counts = SIGNALS.iter().zip(&self.evictions);
        if let Some((_, count)) = counts.find(|((known, _), _)| *known == signal) {
            count.fetch_add(1, Relaxed);
        }
    }

    /// Counts a pod start or a failed container start.
    pub(crate) fn record_start(&self, what: &'static str, has_user_namespace: bool, succeeded: bool) {
        self.start_attempts.observe((what, has_user_namespace, succeeded), Duration::ZERO);
    }

    /// Runs a container runtime operation and records it.
    pub(crate) fn runtime_operation<T, E>(
        &self,
        operation: &'static str,
        work: impl Future<Output = Result<T, E>>,
    ) -> impl Future<Output = Result<T, E>> {
        instrument(&self.runtime, move |succeeded| (operation, succeeded), work)
    }

    /// Runs a volume mount and records it.
    pub(crate) fn volume_mount<T, E>(
        &self,
        kind: &'static str,
        work: impl Future<Output = Result<T, E>>,
    ) -> impl Future<Output = Result<T, E>> {
        instrument(&self.volumes, move |succeeded| ("volume_mount", kind, succeeded), work)
    }

    /// Runs a volume unmount and records it.
    pub(crate) fn volume_unmount<T, E>(
        &self,
        kind: &'static str,
        work: impl Future<Output = Result<T, E>>,
    ) -> impl Future<Output = Result<T, E>> {
        instrument(&self.volumes, move |succeeded| ("volume_unmount", kind, succeeded), work)
    }

    /// Records the expiry of a new serving certificate.
    pub(crate) fn set_serving_certificate(&self, cert_pem: &str) {
        let end = pki::leaf::validity(cert_pem).map_or(0, |(_, end)| end.as_second());
        self.serving_cert_expiry.store(end, Relaxed);
    }

    /// Renders the metrics. `client` is the expiry of the node's client certificate, if it has one.
    pub(crate) fn render(&self, version: &str, client: Option<Timestamp>, now: Timestamp) -> String {
        let mut text = String::new();
        text.family("kubernetes_build_info", "gauge", "");
        text.sample("kubernetes_build_info", &[("git_version", version)], 1);
        for (name, label, times) in [
            ("kubelet_pleg_relist_duration_seconds", "", &self.relist_duration),
            ("kubelet_pod_worker_duration_seconds", "operation_type=\"sync\",", &self.pod_sync_duration),
            ("kubelet_pod_start_duration_seconds", "", &self.pod_start_duration),
        ] {
            text.family(name, "histogram", "");
            times.write(&mut text, name, label);
        }
        self.write_operations(&mut text);
        self.write_start_counters(&mut text);
        text.family("kubelet_evictions", "counter", "");
        for ((_, signal), count) in SIGNALS.iter().zip(&self.evictions) {
            text.sample("kubelet_evictions", &[("eviction_signal", signal)], count.load(Relaxed));
        }
        let signal = |resource: &String| labels(&[("preemption_signal", resource)]);
        self.preemptions.counter(&mut text, "kubelet_preemptions", signal, |_| true);
        // A missing certificate never expires.
        let left = |end: Option<i64>| end.map_or_else(|| "+Inf".to_owned(), |end| (end - now.as_second()).to_string());
        let port = Some(self.serving_cert_expiry.load(Relaxed)).filter(|end| *end > 0);
        for (name, kind, value) in [
            ("kubelet_certificate_manager_client_ttl_seconds", "gauge", left(client.map(Timestamp::as_second))),
            ("kubelet_certificate_manager_server_ttl_seconds", "gauge", left(port)),
            (
                "kubelet_certificate_manager_client_expiration_renew_errors",
                "counter",
                self.client_renew_errors.load(Relaxed).to_string(),
            ),
            ("kubelet_server_expiration_renew_errors", "counter", self.serving_renew_errors.load(Relaxed).to_string()),
        ] {
            text.single(name, kind, "", value);
        }
        text
    }

    fn write_start_counters(&self, text: &mut String) {
        let counts: [(&str, StartFilter); 4] = [
            ("kubelet_started_pods_total", |(what, ..)| *what == "pod"),
            ("kubelet_started_pods_errors_total", |(what, _, succeeded)| *what == "pod" && !succeeded),
            ("kubelet_started_user_namespaced_pods_total", |(what, own, _)| *what == "pod" && *own),
            ("kubelet_started_user_namespaced_pods_errors_total", |(_, own, succeeded)| *own && !succeeded),
        ];
        for (name, counts) in counts {
            self.start_attempts.counter(text, name, |_| String::new(), counts);
        }
    }

    fn write_operations(&self, text: &mut String) {
        let operation = |(operation, _): &RuntimeOperation| labels(&[("operation_type", operation)]);
        self.runtime.counter(text, "kubelet_runtime_operations_total", operation, |_| true);
        self.runtime.counter(text, "kubelet_runtime_operations_errors_total", operation, |(_, succeeded)| !succeeded);
        self.runtime.histogram(text, "kubelet_runtime_operations_duration_seconds", operation);
        let volume = |(operation, kind, _): &VolumeOperation| {
            let plugin = format!("kubernetes.io/{kind}");
            labels(&[("migrated", "false"), ("operation_name", operation), ("volume_plugin", &plugin)])
        };
        self.volumes.counter(text, "storage_operation_errors_total", volume, |(.., succeeded)| !succeeded);
        self.volumes.histogram(text, "storage_operation_duration_seconds", |what| {
            volume(what) + &labels(&[("status", if what.2 { "success" } else { "fail-unknown" })])
        });
    }
}

/// Boxes `work` first, so that the caller's future grows only by a pointer.
fn instrument<K: Ord, T, E>(
    tally: &HistogramFamily<K>,
    what: impl FnOnce(bool) -> K,
    work: impl Future<Output = Result<T, E>>,
) -> impl Future<Output = Result<T, E>> {
    let work = Box::pin(work);
    async move {
        let started_at = Instant::now();
        let outcome = work.await;
        tally.observe(what(outcome.is_ok()), started_at.elapsed());
        outcome
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn failed_operation_counts_in_total_and_in_errors() {
        let metrics = KubeletMetrics::default();
        assert_eq!(metrics.runtime_operation("pull_image", async { Ok::<_, ()>(7) }).await, Ok(7));
        assert_eq!(metrics.runtime_operation("pull_image", async { Err::<(), _>("no") }).await, Err("no"));
        metrics.volume_mount("nfs", async { Err::<(), _>(()) }).await.unwrap_err();
        metrics.volume_unmount("nfs", async { Ok::<_, ()>(()) }).await.unwrap();
        let text = metrics.render("v1.37.0", None, Timestamp::UNIX_EPOCH);
        let nfs = "migrated=\"false\",operation_name=\"volume_mount\",volume_plugin=\"kubernetes.io/nfs\"";
        for line in [
            "kubelet_runtime_operations_total{operation_type=\"pull_image\"} 2",
            "kubelet_runtime_operations_errors_total{operation_type=\"pull_image\"} 1",
            "kubelet_runtime_operations_duration_seconds_count{operation_type=\"pull_image\"} 2",
            &format!("storage_operation_errors_total{{{nfs}}} 1"),
            &format!("storage_operation_errors_total{{{}}} 0", nfs.replace("volume_mount", "volume_unmount")),
            &format!("storage_operation_duration_seconds_count{{{nfs},status=\"fail-unknown\"}} 1"),
        ] {
            assert!(text.lines().any(|there| there == line), "{line} is missing in {text}");
        }
    }

    #[test]
    fn metrics_use_kubelet_names() {
        let (metrics, now) = (KubeletMetrics::default(), Timestamp::from_second(1000).unwrap());
        metrics.pod_sync_duration.observe(Duration::from_millis(5));
        metrics.pod_sync_duration.observe(Duration::from_secs(2));
        metrics.pod_sync_duration.observe(Duration::from_secs(3600));
        metrics.record_eviction(EvictionSignal::Pressure(PressureSignal::NodeFs));
        metrics.preemptions.observe("cpu".to_owned(), Duration::ZERO);
        for (what, own, succeeded) in [("pod", false, true), ("pod", true, true), ("container", true, false)] {
            metrics.record_start(what, own, succeeded);
        }
        let text = metrics.render("v1.37.0", Timestamp::from_second(1060).ok(), now);
        for line in [
            "kubernetes_build_info{git_version=\"v1.37.0\"} 1",
            "kubelet_pod_worker_duration_seconds_bucket{operation_type=\"sync\",le=\"0.001\"} 0",
            "kubelet_pod_worker_duration_seconds_bucket{operation_type=\"sync\",le=\"0.005\"} 1",
            "kubelet_pod_worker_duration_seconds_bucket{operation_type=\"sync\",le=\"5\"} 2",
            "kubelet_pod_worker_duration_seconds_bucket{operation_type=\"sync\",le=\"+Inf\"} 3",
            "kubelet_pod_worker_duration_seconds_sum{operation_type=\"sync\"} 3602.005",
            "kubelet_evictions{eviction_signal=\"memory.available\"} 0",
            "kubelet_evictions{eviction_signal=\"nodefs.available\"} 1",
            "kubelet_preemptions{preemption_signal=\"cpu\"} 1",
            "kubelet_started_pods_total{} 2",
            "kubelet_started_pods_errors_total{} 0",
            "kubelet_started_user_namespaced_pods_total{} 1",
            "kubelet_started_user_namespaced_pods_errors_total{} 1",
            "kubelet_certificate_manager_client_ttl_seconds 60",
            "kubelet_certificate_manager_server_ttl_seconds +Inf",
        ] {
            assert!(text.lines().any(|there| there == line), "{line} is missing in {text}");
        }
    }
}
