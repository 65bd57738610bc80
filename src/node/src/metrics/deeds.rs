//! What the node did since it started, under the kubelet's names and in the Prometheus text format: alerts for Kubernetes look for
//! them. Counted where it happens, written when somebody asks.

use std::sync::atomic::{AtomicI64, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use client::times::{Tally, Times};
use exposition::{Exposition, labels};
use jiff::Timestamp;

use crate::pods::probes::counts::Counts;

/// Why a pod is evicted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Signal {
    Memory,
    Disk,
    /// It keeps more than it may.
    Limit,
}

/// As the kubelet calls them.
const SIGNALS: [(Signal, &str); 3] =
    [(Signal::Memory, "memory.available"), (Signal::Disk, "nodefs.available"), (Signal::Limit, "ephemeralpodfs.limit")];

/// What was done, and whether it came off.
type Done = (&'static str, bool);
/// The same with the kind of the volume that it was done with.
type WithVolume = (&'static str, &'static str, bool);
/// What was begun, whether with users of its own, and whether it came off.
type Begun = (&'static str, bool, bool);
/// Whether a counter has it.
type Has = fn(&Begun) -> bool;

#[derive(Debug, Default)]
pub(crate) struct Deeds {
    /// What the runtime was asked for, in upstream's words.
    pub(crate) runtime: Tally<Done>,
    volumes: Tally<WithVolume>,
    begun: Tally<Begun>,
    /// From the first sight of a pod until it ran.
    pub(crate) starts: Times,
    /// The runtime was asked for all pods.
    pub(crate) lists: Times,
    /// A pod was brought in line with what it is to be.
    pub(crate) syncs: Times,
    evictions: [AtomicU64; SIGNALS.len()],
    pub(crate) probes: Counts,
    /// Pods that made room for a critical one, by the resource that was missing.
    pub(crate) preemptions: Tally<String>,
    /// New certificates that the node did not get: to call servers with, and for its port.
    pub(crate) unrenewed: AtomicU64,
    pub(crate) uncertified: AtomicU64,
    /// When the port's certificate ends, in seconds since 1970; 0: there is none yet.
    port: AtomicI64,
}

impl Deeds {
    pub(crate) fn evicted(&self, signal: Signal) {
        let mut counts = SIGNALS.iter().zip(&self.evictions);
        if let Some((_, count)) = counts.find(|((known, _), _)| *known == signal) {
            count.fetch_add(1, Relaxed);
        }
    }

    /// Counts a pod that was begun, or a container that was not.
    pub(crate) fn begun(&self, what: &'static str, has_own_users: bool, done: bool) {
        self.begun.observe((what, has_own_users, done), Duration::ZERO);
    }

    /// Does and counts what the runtime is asked for.
    pub(crate) fn asked<T, E>(
        &self,
        operation: &'static str,
        work: impl Future<Output = Result<T, E>>,
    ) -> impl Future<Output = Result<T, E>> {
        counted(&self.runtime, move |done| (operation, done), work)
    }

    /// Sets up and counts a volume.
    pub(crate) fn mounted<T, E>(
        &self,
        kind: &'static str,
        work: impl Future<Output = Result<T, E>>,
    ) -> impl Future<Output = Result<T, E>> {
        counted(&self.volumes, move |done| ("volume_mount", kind, done), work)
    }

    /// Takes a volume away from its pod, and counts that.
    pub(crate) fn unmounted<T, E>(
        &self,
        kind: &'static str,
        work: impl Future<Output = Result<T, E>>,
    ) -> impl Future<Output = Result<T, E>> {
        counted(&self.volumes, move |done| ("volume_unmount", kind, done), work)
    }

    /// The port has this certificate from now on.
    pub(crate) fn certified(&self, cert_pem: &str) {
        let end = pki::leaf::validity(cert_pem).map_or(0, |(_, end)| end.as_second());
        self.port.store(end, Relaxed);
    }

    /// `client`: when the certificate ends by which the node calls servers, if it has one.
    pub(crate) fn text(&self, version: &str, client: Option<Timestamp>, now: Timestamp) -> String {
        let mut text = String::new();
        text.family("kubernetes_build_info", "gauge", "");
        text.sample("kubernetes_build_info", &[("git_version", version)], 1);
        for (name, label, times) in [
            ("kubelet_pleg_relist_duration_seconds", "", &self.lists),
            ("kubelet_pod_worker_duration_seconds", "operation_type=\"sync\",", &self.syncs),
            ("kubelet_pod_start_duration_seconds", "", &self.starts),
        ] {
            text.family(name, "histogram", "");
            times.write(&mut text, name, label);
        }
        self.write_operations(&mut text);
        self.write_begun(&mut text);
        text.family("kubelet_evictions", "counter", "");
        for ((_, signal), count) in SIGNALS.iter().zip(&self.evictions) {
            text.sample("kubelet_evictions", &[("eviction_signal", signal)], count.load(Relaxed));
        }
        let signal = |resource: &String| labels(&[("preemption_signal", resource)]);
        self.preemptions.counter(&mut text, "kubelet_preemptions", signal, |_| true);
        // What is not there does not end.
        let left = |end: Option<i64>| end.map_or_else(|| "+Inf".to_owned(), |end| (end - now.as_second()).to_string());
        let port = Some(self.port.load(Relaxed)).filter(|end| *end > 0);
        for (name, kind, value) in [
            ("kubelet_certificate_manager_client_ttl_seconds", "gauge", left(client.map(Timestamp::as_second))),
            ("kubelet_certificate_manager_server_ttl_seconds", "gauge", left(port)),
            (
                "kubelet_certificate_manager_client_expiration_renew_errors",
                "counter",
                self.unrenewed.load(Relaxed).to_string(),
            ),
            ("kubelet_server_expiration_renew_errors", "counter", self.uncertified.load(Relaxed).to_string()),
        ] {
            text.single(name, kind, "", value);
        }
        text
    }

    fn write_begun(&self, text: &mut String) {
        let counts: [(&str, Has); 4] = [
            ("kubelet_started_pods_total", |(what, ..)| *what == "pod"),
            ("kubelet_started_pods_errors_total", |(what, _, done)| *what == "pod" && !done),
            ("kubelet_started_user_namespaced_pods_total", |(what, own, _)| *what == "pod" && *own),
            ("kubelet_started_user_namespaced_pods_errors_total", |(_, own, done)| *own && !done),
        ];
        for (name, counts) in counts {
            self.begun.counter(text, name, |_| String::new(), counts);
        }
    }

    fn write_operations(&self, text: &mut String) {
        let operation = |(operation, _): &Done| labels(&[("operation_type", operation)]);
        self.runtime.counter(text, "kubelet_runtime_operations_total", operation, |_| true);
        self.runtime.counter(text, "kubelet_runtime_operations_errors_total", operation, |(_, done)| !done);
        self.runtime.histogram(text, "kubelet_runtime_operations_duration_seconds", operation);
        let volume = |(operation, kind, _): &WithVolume| {
            let plugin = format!("kubernetes.io/{kind}");
            labels(&[("migrated", "false"), ("operation_name", operation), ("volume_plugin", &plugin)])
        };
        self.volumes.counter(text, "storage_operation_errors_total", volume, |(.., done)| !done);
        self.volumes.histogram(text, "storage_operation_duration_seconds", |what| {
            volume(what) + &labels(&[("status", if what.2 { "success" } else { "fail-unknown" })])
        });
    }
}

/// Boxed before it runs, so that the future of whoever waits for it grows by a pointer alone.
fn counted<K: Ord, T, E>(
    tally: &Tally<K>,
    what: impl FnOnce(bool) -> K,
    work: impl Future<Output = Result<T, E>>,
) -> impl Future<Output = Result<T, E>> {
    let work = Box::pin(work);
    async move {
        let begun = Instant::now();
        let outcome = work.await;
        tally.observe(what(outcome.is_ok()), begun.elapsed());
        outcome
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn what_fails_counts_as_done_and_as_an_error() {
        let deeds = Deeds::default();
        assert_eq!(deeds.asked("pull_image", async { Ok::<_, ()>(7) }).await, Ok(7));
        assert_eq!(deeds.asked("pull_image", async { Err::<(), _>("no") }).await, Err("no"));
        deeds.mounted("nfs", async { Err::<(), _>(()) }).await.unwrap_err();
        deeds.unmounted("nfs", async { Ok::<_, ()>(()) }).await.unwrap();
        let text = deeds.text("v1.37.0", None, Timestamp::UNIX_EPOCH);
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
    fn what_was_done_is_counted_by_the_kubelets_names() {
        let (deeds, now) = (Deeds::default(), Timestamp::from_second(1000).unwrap());
        deeds.syncs.observe(Duration::from_millis(5));
        deeds.syncs.observe(Duration::from_secs(2));
        deeds.syncs.observe(Duration::from_secs(3600));
        deeds.evicted(Signal::Disk);
        deeds.preemptions.observe("cpu".to_owned(), Duration::ZERO);
        for (what, own, done) in [("pod", false, true), ("pod", true, true), ("container", true, false)] {
            deeds.begun(what, own, done);
        }
        let text = deeds.text("v1.37.0", Timestamp::from_second(1060).ok(), now);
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
