//! Node-pressure eviction. Monitors memory, disk and PIDs, reports the pressure conditions, garbage-collects images,
//! and evicts pods as a last resort.

mod message;

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use client::{EventType, format_error};
use futures::future::join_all;
use k8s_openapi::api::core::v1::Pod;
use runtime::{ContainerId, PodId, Runtime};
use tokio::sync::watch;

use crate::config::eviction_thresholds::{EvictionThresholds, PressureSignal};
use crate::context::{Context, deref_to_base};
use crate::eviction::ephemeral_storage;
use crate::eviction::reserved_memory::PodsMemoryLimit;
use crate::images::ImagePuller;
use crate::metrics::kubelet_metrics::{EvictionSignal, KubeletMetrics};
use crate::node_status::health::NodeHealth;
use crate::node_status::machine::{self, MachineInfo, meminfo};
use crate::plan::PodFailure;
use crate::pods::cleanup;
use crate::pods::static_pods::is_static;
use crate::pods::worker_registry::PodWorkers;
use crate::spec::resources::{self, CRITICAL_PRIORITY, QosClass};
use crate::status::phase;
use crate::volumes::volume_stats::MountedVolumes;
use message::Shortage;

/// The total time for measuring all pods' disk usage, so that pods with very many files cannot delay reclaiming disk
/// space.
const MEASURE_TIMEOUT: Duration = Duration::from_secs(10);
/// The number of pods that are measured concurrently.
const MAX_CONCURRENT_SCANS: usize = 4;
/// How long after the node's start the image import may suspend the disk checks.
const MAX_PRELOAD_GRACE: Duration = Duration::from_secs(600);

/// The handles that eviction and ephemeral storage limits need.
pub(crate) struct EvictionContext {
    pub(crate) base: Arc<Context>,
    pub(crate) runtime: Runtime,
    pub(crate) machine: Arc<MachineInfo>,
    pub(crate) health: watch::Sender<NodeHealth>,
    pub(crate) volumes: Arc<MountedVolumes>,
    pub(crate) puller: Arc<ImagePuller>,
    pub(crate) metrics: Arc<KubeletMetrics>,
    pub(crate) workers: Arc<PodWorkers>,
}

deref_to_base!(EvictionContext);

/// A signal, its available amount and its capacity.
type Observation = (PressureSignal, u64, u64);

/// The signals that are below their thresholds.
type Shortages = BTreeMap<PressureSignal, Shortage>;

/// Checks the host periodically. Never returns.
pub(crate) fn task(context: &Arc<EvictionContext>) -> futures::future::BoxFuture<'static, ()> {
    let context = context.clone();
    Box::pin(run(context))
}

async fn run(context: Arc<EvictionContext>) {
    let mut ticks = tokio::time::interval(context.config.timing.pressure_check);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let (mut last_seen, mut memory_limit) = (PressureLastSeen::default(), PodsMemoryLimit::default());
    let started_at = Instant::now();

    // After a reboot there are no containers, so only the pod list shows which images are in use.
    memory_limit.enforce(&context);
    context.pods.synced().await;

    loop {
        ticks.tick().await;
        let left_to_pods = memory_limit.enforce(&context).unwrap_or(u64::MAX);
        let checks_disk = checks_disk(context.runtime.images().is_preloading(), started_at.elapsed());
        if checks_disk && is_above_high_threshold(&context) {
            collect_images(&context, image_bytes_to_free(&context)).await;
        }
        if context.runtime.images().is_index_full() {
            shrink_image_index(&context);
        }
        let now = Instant::now();
        let eviction = &context.config.eviction;
        let mut low = shortages(&context.eviction_hard, &observe_host(&context, left_to_pods));
        let disk = checks_disk && low.keys().any(|signal| signal.is_disk());
        if disk {
            // Reclaim unused files before evicting any pod.
            remove_exited_container_files(&context).await;
            collect_images(&context, u64::MAX).await;
            low = shortages(&context.eviction_hard, &observe_host(&context, left_to_pods));
        }

        let memory = low.contains_key(&PressureSignal::Memory);
        let health_now = NodeHealth {
            memory_pressure: last_seen.observe(0, memory, now, eviction.settle),
            disk_pressure: last_seen.observe(1, disk, now, eviction.settle),
            pid_pressure: last_seen.observe(2, low.contains_key(&PressureSignal::Pids), now, eviction.settle),
            ..NodeHealth::default()
        };
        context.health.send_if_modified(|health| {
            let next =
                NodeHealth { network_ready: health.network_ready, shutting_down: health.shutting_down, ..health_now };
            let changed = *health != next;
            *health = next;
            changed
        });

        low.retain(|signal, _| *signal == PressureSignal::Memory || (disk && signal.is_disk()));
        if let Some((signal, shortage)) = low.pop_first() {
            evict(&context, signal, shortage).await;
        }
    }
}

/// The import at startup holds a temporary copy of an archive, and that copy should not cost images or pods. But an
/// import that is stuck must not leave the disk unprotected.
fn checks_disk(is_preloading: bool, uptime: Duration) -> bool {
    !is_preloading || uptime >= MAX_PRELOAD_GRACE
}

/// When each kind of pressure was last observed. The condition stays true a while longer, so that pods are not
/// scheduled straight back.
#[derive(Default)]
struct PressureLastSeen([Option<Instant>; 3]);

impl PressureLastSeen {
    fn observe(&mut self, kind: usize, under_pressure: bool, now: Instant, transition_period: Duration) -> bool {
        let Some(seen) = self.0.get_mut(kind) else { return under_pressure };
        if under_pressure {
            *seen = Some(now);
        }
        under_pressure || seen.is_some_and(|at| now.duration_since(at) < transition_period)
    }
}

/// `left_to_pods` is the memory that remains below the limit for all pods.
fn observe_host(context: &EvictionContext, left_to_pods: u64) -> Vec<Observation> {
    let memory = std::fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let memory_available = meminfo(&memory, "MemAvailable").unwrap_or(u64::MAX).min(left_to_pods);
    let mut observations = vec![(PressureSignal::Memory, memory_available, context.machine.memory)];

    let images = context.runtime.images().file_system_path();
    for (path, bytes_signal, inodes_signal) in [
        (&context.config.root, PressureSignal::NodeFs, PressureSignal::NodeFsInodes),
        (&images, PressureSignal::ImageFs, PressureSignal::ImageFsInodes),
    ] {
        if let Some((size, free, inodes, inodes_free)) = machine::file_system(path) {
            observations.extend([(bytes_signal, free, size), (inodes_signal, inodes_free, inodes)]);
        }
    }

    let load = std::fs::read_to_string("/proc/loadavg").unwrap_or_default();
    let running = load.split(['/', ' ']).nth(4).and_then(|n| n.parse::<u64>().ok()).unwrap_or(0);
    let max_pids = context.machine.max_pids;
    observations.push((PressureSignal::Pids, max_pids.saturating_sub(running), max_pids));
    observations
}

fn shortages(thresholds: &EvictionThresholds, observations: &[Observation]) -> Shortages {
    let low = observations.iter().filter_map(|&(signal, available, capacity)| {
        let threshold = thresholds.amount(signal, capacity);
        (available < threshold).then_some((signal, Shortage { threshold, available }))
    });
    low.collect()
}

fn is_above_high_threshold(context: &EvictionContext) -> bool {
    let (_, available, capacity) = context.runtime.images().fs_usage().unwrap_or_default();
    bytes_above_threshold(context.config.image_gc.high_percent, available, capacity) > 0
}

/// The bytes to free on the image file system to reach the low threshold.
fn image_bytes_to_free(context: &EvictionContext) -> u64 {
    let (_, available, capacity) = context.runtime.images().fs_usage().unwrap_or_default();
    bytes_above_threshold(context.config.image_gc.low_percent, available, capacity)
}

fn bytes_above_threshold(percent: u8, available: u64, capacity: u64) -> u64 {
    (capacity / 100).saturating_mul(100 - u64::from(percent.min(100))).saturating_sub(available)
}

/// The IDs of the images that are in use, or too new to be removed.
fn retained_images(context: &EvictionContext) -> HashSet<String> {
    let pods = context.runtime.list_pods();
    let containers = pods.iter().flat_map(|pod| &pod.containers);
    let mut retained: HashSet<String> = containers.map(|container| container.image_id.clone()).collect();
    retained.extend(context.volumes.images());

    let mut desired = context.pods.list();
    desired.retain(|pod| context.is_bound_here(pod));
    let names: HashSet<&str> = desired.iter().flat_map(|pod| needed_images(pod)).collect();
    let needed = names.into_iter().filter_map(|name| context.runtime.images().get_without_config(name));
    retained.extend(needed.map(|image| image.id));

    let minimum_age = jiff::SignedDuration::try_from(context.config.image_gc.minimum_age).unwrap_or_default();
    let now = jiff::Timestamp::now();
    let images = context.runtime.images().list_without_config().into_iter();
    retained.extend(images.filter(|image| now.duration_since(image.added_at) < minimum_age).map(|image| image.id));
    retained
}

/// The images that the pod needs for its next start, whether or not it has containers now.
fn needed_images(pod: &Pod) -> Vec<&str> {
    let Some(spec) = &pod.spec else { return Vec::new() };
    if objects::pods::is_terminal(pod) && !is_static(pod) {
        return Vec::new();
    }

    let containers = spec.containers.iter().chain(spec.init_containers.iter().flatten());
    let mut names: Vec<&str> = containers.filter_map(|container| container.image.as_deref()).collect();
    names.extend(spec.ephemeral_containers.iter().flatten().filter_map(|container| container.image.as_deref()));
    names.extend(spec.volumes.iter().flatten().filter_map(|volume| volume.image.as_ref()?.reference.as_deref()));
    names
}

/// Removes unused images, oldest first, because their records need too much memory.
fn shrink_image_index(context: &EvictionContext) {
    let retained = retained_images(context);
    match runtime::block_in_place::run(|| context.runtime.images().shrink_index(&retained)) {
        Ok(0) => {}
        Ok(images) => {
            tracing::info!(images, "removed unused images because the node has too many");
            context.puller.notify_changed();
        }
        Err(error) => tracing::warn!(error = %format_error(&error), "cannot remove unused images"),
    }
}

/// Removes unused images, oldest first, until this many bytes are freed.
async fn collect_images(context: &Arc<EvictionContext>, bytes: u64) {
    let used = retained_images(context);
    let store = context.runtime.images().clone();
    match tokio::task::spawn_blocking(move || store.free(bytes, &used)).await {
        Ok(Ok(0)) => {}
        Ok(Ok(freed)) => {
            tracing::info!(bytes = freed, "removed unused images");
            context.puller.notify_changed();
        }
        Ok(Err(error)) => tracing::warn!(error = %format_error(&error), "cannot remove unused images"),
        Err(error) => tracing::warn!(error = %error, "internal error: the image garbage collection task panicked or \
            was cancelled"),
    }
}

/// Removes the writable layers of exited containers, including crashed ones that were restarted.
async fn remove_exited_container_files(context: &EvictionContext) {
    for pod in context.runtime.list_pods() {
        cleanup::remove_exited_container_files(&context.runtime, &pod.spec.id).await;
    }
}

/// Evicts the highest-ranked pod; the next check shows whether that was enough. Under disk pressure, all pods that
/// exceed their own limits are evicted first.
async fn evict(context: &Arc<EvictionContext>, signal: PressureSignal, shortage: Shortage) {
    let resource = signal.resource();
    context.node_event(EventType::Warning, "EvictionThresholdMet", format!("Attempting to reclaim {resource}"));
    let mut pods = context.pods.list();
    pods.retain(|pod| context.is_bound_here(pod) && is_active(pod));
    let on_disk = if resource == "memory" { Vec::new() } else { measure(context, &pods).await };
    let mut ranked = Vec::new();
    let mut offenders = 0;
    for (at, pod) in pods.iter().enumerate() {
        let (usage, containers) = match on_disk.get(at) {
            Some(usage) => {
                offenders += usize::from(ephemeral_storage::enforce(context, pod, usage));
                let total = if resource == "inodes" { usage.inodes } else { usage.total() };
                (total, usage.containers.clone())
            }
            None => memory_usage(context, pod),
        };
        if !is_critical(pod) {
            ranked.push((rank(pod, usage, resource), pod, usage, containers));
        }
    }
    ranked.sort_by_key(|(rank, ..)| *rank);
    if let Some((_, pod, usage, containers)) = ranked.last().filter(|_| offenders == 0) {
        let signal = EvictionSignal::Pressure(signal);
        evict_pod(context, pod, signal, message::evicted(pod, resource, shortage, *usage, containers));
    }
}

/// The disk usage of each pod, as far as it can be measured in its share of the time.
async fn measure(context: &EvictionContext, pods: &[Arc<Pod>]) -> Vec<ephemeral_storage::StorageUsage> {
    let mut found = Vec::with_capacity(pods.len());
    for some in pods.chunks(MAX_CONCURRENT_SCANS) {
        let walks = join_all(
            some.iter().map(|pod| ephemeral_storage::measure(context, pod, Some(time_limit_per_pod(pods.len())))),
        );
        found.extend(walks.await.into_iter().map(Result::unwrap_or_default));
    }
    found
}

/// The time limit for measuring one of this many pods.
fn time_limit_per_pod(pods: usize) -> Duration {
    let rounds = u32::try_from(pods.div_ceil(MAX_CONCURRENT_SCANS)).unwrap_or(u32::MAX);
    MEASURE_TIMEOUT / rounds.max(1)
}

/// Evicts a pod with this message.
pub(crate) fn evict_pod(context: &EvictionContext, pod: &Pod, signal: EvictionSignal, message: String) {
    let (namespace, name) = (pod.metadata.namespace.as_deref(), pod.metadata.name.as_deref());
    tracing::warn!(namespace, pod = name, reason = message.trim_end(), "evicting the pod");
    context.metrics.record_eviction(signal);
    context.pod_event(pod, EventType::Warning, "Evicted", message.clone());
    let uid = pod.metadata.uid.as_deref().unwrap_or_default();
    context.workers.fail_pod(uid, PodFailure { reason: "Evicted".to_owned(), message });
}

/// Whether the pod is neither finished nor terminating.
pub(crate) fn is_active(pod: &Pod) -> bool {
    let phase = pod.status.as_ref().and_then(|s| s.phase.as_deref()).unwrap_or_default();
    !phase::is_final(phase) && pod.metadata.deletion_timestamp.is_none()
}

/// Whether the pod is exempt from node-pressure eviction, as static pods are. Its own limits still apply, because any
/// user can give a pod a critical priority.
pub(crate) fn is_critical(pod: &Pod) -> bool {
    is_static(pod) || pod.spec.as_ref().and_then(|s| s.priority).unwrap_or(0) >= CRITICAL_PRIORITY
}

/// The memory usage of the pod and of each container.
fn memory_usage(context: &EvictionContext, pod: &Pod) -> (u64, BTreeMap<String, u64>) {
    let id = PodId::new(pod.metadata.uid.clone().unwrap_or_default());
    let (Ok(status), Ok(stats)) = (context.runtime.pod_status(&id), context.runtime.pod_usage(&id)) else {
        return (0, BTreeMap::new());
    };
    let of = |id: &ContainerId| {
        stats.containers.iter().find(|(one, _)| one == id).map(|(_, stats)| stats.memory.working_set)
    };
    let containers = status.containers.iter().filter_map(|one| Some((one.spec.name.clone(), of(&one.id)?)));
    (stats.memory.working_set, containers.collect())
}

/// The eviction rank, highest first: usage above the request, then low priority, then the amount above the request.
fn rank(pod: &Pod, usage: u64, resource: &str) -> (bool, std::cmp::Reverse<i32>, i128) {
    let spec = pod.spec.as_ref();
    let requested = spec.map_or(0, |s| resources::request(s, resource)) / 1000;
    let above = i128::from(usage) - requested;
    let best_effort = QosClass::of(pod) == QosClass::BestEffort;
    let priority = spec.and_then(|s| s.priority).unwrap_or(0);
    (above > 0 || best_effort, std::cmp::Reverse(priority), above)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pod(priority: i32, memory: &str) -> Pod {
        serde_json::from_value(serde_json::json!({"metadata": {}, "spec": {"priority": priority, "containers": [
            {"name": "c", "resources": {"requests": {"memory": memory}}}]}}))
        .unwrap()
    }

    #[test]
    fn evicts_pods_above_their_request_first_then_by_priority() {
        let above_low = rank(&pod(0, "1Mi"), 5 << 20, "memory");
        let above_high = rank(&pod(100, "1Mi"), 9 << 20, "memory");
        let below = rank(&pod(0, "1Gi"), 5 << 20, "memory");
        assert!(above_low > above_high && above_high > below);
    }

    #[test]
    fn a_pod_needs_all_its_images_until_it_has_finished() {
        let in_phase = |phase: &str| -> Pod {
            serde_json::from_value(serde_json::json!({"metadata": {}, "status": {"phase": phase}, "spec": {
                "containers": [{"name": "a", "image": "app"}],
                "initContainers": [{"name": "i", "image": "init"}],
                "ephemeralContainers": [{"name": "d", "image": "debug"}],
                "volumes": [{"name": "m", "image": {"reference": "model"}}, {"name": "e", "emptyDir": {}}]}}))
            .unwrap()
        };

        for phase in ["Pending", "Running"] {
            assert_eq!(needed_images(&in_phase(phase)), ["app", "init", "debug", "model"]);
        }
        for phase in ["Succeeded", "Failed"] {
            assert!(needed_images(&in_phase(phase)).is_empty());
        }
    }

    #[test]
    fn static_pods_are_always_critical() {
        let mut static_pod = pod(0, "1Mi");
        assert!(!is_critical(&static_pod) && is_critical(&pod(CRITICAL_PRIORITY, "1Mi")));
        static_pod.metadata.uid = Some("0123456789abcdef0123456789abcdef".to_owned());
        assert!(is_critical(&static_pod));
    }

    #[test]
    fn disk_measurement_time_does_not_grow_with_pods() {
        assert_eq!(
            [0, 1, 4, 5, 40].map(time_limit_per_pod),
            [10_000, 10_000, 10_000, 5_000, 1_000].map(Duration::from_millis)
        );
    }

    #[test]
    fn stuck_import_suspends_disk_checks_for_ten_minutes() {
        let after = |is_preloading, seconds| checks_disk(is_preloading, Duration::from_secs(seconds));
        assert_eq!([after(true, 0), after(true, 599), after(true, 600), after(false, 0)], [false, false, true, true]);
    }

    #[test]
    fn images_are_removed_down_to_the_low_threshold() {
        assert_eq!(bytes_above_threshold(80, 10_000, 100_000), 10_000);
        assert_eq!(bytes_above_threshold(80, 20_000, 100_000), 0);
        assert_eq!(bytes_above_threshold(0, 0, 100_000), 100_000);
    }

    #[test]
    fn pressure_condition_outlasts_the_pressure() {
        let mut last_seen = PressureLastSeen::default();
        let (start, transition_period) = (Instant::now(), Duration::from_secs(10));
        assert!(!last_seen.observe(0, false, start, transition_period));
        assert!(last_seen.observe(0, true, start, transition_period));
        assert!(last_seen.observe(0, false, start + Duration::from_secs(5), transition_period));
        assert!(!last_seen.observe(0, false, start + Duration::from_secs(11), transition_period));
        assert!(last_seen.observe(1, true, start, Duration::ZERO));
    }

    #[test]
    fn a_shortage_names_the_resource_that_is_low() {
        let thresholds = PressureSignal::ALL.map(|signal| (signal, crate::EvictionThreshold::Quantity(10)));
        let observations = [
            (PressureSignal::NodeFsInodes, 9, 100),
            (PressureSignal::NodeFs, 10, 100),
            // This file system does not count inodes.
            (PressureSignal::ImageFsInodes, 0, 0),
            (PressureSignal::Memory, 0, 100),
        ];

        let low = shortages(&EvictionThresholds(thresholds.into()), &observations);
        let resources: Vec<_> = low.into_keys().map(PressureSignal::resource).collect();
        assert_eq!(resources, ["memory", "inodes"]);
    }
}
