//! Watches memory, disk and PIDs; tells of pressure, frees images, and evicts pods as the last resort.

mod message;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use client::{EventType, chain};
use futures::future::join_all;
use k8s_openapi::api::core::v1::Pod;
use runtime::{ContainerId, PodId, Runtime};
use tokio::sync::watch;

use crate::config::Eviction;
use crate::context::{Context, deref_to_base};
use crate::eviction::disk;
use crate::eviction::reserve::Wall;
use crate::images::Puller;
use crate::metrics::deeds::{Deeds, Signal};
use crate::node_status::health::Health;
use crate::node_status::machine::{self, Machine, meminfo};
use crate::plan::Verdict;
use crate::pods::cleanup;
use crate::pods::statics::is_static;
use crate::pods::workers::Workers;
use crate::spec::resources::{self, CRITICAL_PRIORITY, QosClass};
use crate::status::phase;
use crate::volumes::standing::Standing;
use message::Lack;

/// Pods with more files than can be counted in this time, all of them together, do not keep the node from freeing its disk.
const LOOK: Duration = Duration::from_secs(10);
/// Pods whose files are counted at once.
const AT_ONCE: usize = 4;

/// The handles that eviction and ephemeral storage limits need.
pub(crate) struct EvictionContext {
    pub(crate) base: Arc<Context>,
    pub(crate) runtime: Runtime,
    pub(crate) machine: Arc<Machine>,
    pub(crate) health: watch::Sender<Health>,
    pub(crate) volumes: Arc<Standing>,
    pub(crate) puller: Arc<Puller>,
    pub(crate) deeds: Arc<Deeds>,
    pub(crate) workers: Arc<Workers>,
}

deref_to_base!(EvictionContext);

/// One look at the machine.
#[derive(Clone, Copy, Debug)]
struct Sample {
    memory_available: u64,
    node_disk_percent: u64,
    inodes_percent: u64,
    image_disk_percent: u64,
    pids_percent: u64,
}

impl Sample {
    fn lacks_disk(&self, eviction: &Eviction) -> bool {
        self.node_disk_percent < u64::from(eviction.nodefs_available_percent)
            || self.image_disk_percent < u64::from(eviction.imagefs_available_percent)
            || self.inodes_percent < u64::from(eviction.inodes_free_percent)
    }
}

/// Looks for ever.
pub(crate) fn task(context: &Arc<EvictionContext>) -> futures::future::BoxFuture<'static, ()> {
    let context = context.clone();
    Box::pin(run(context))
}

async fn run(context: Arc<EvictionContext>) {
    let mut ticks = tokio::time::interval(context.config.timing.pressure_check);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let (mut since, mut wall) = (Since::default(), Wall::default());
    loop {
        ticks.tick().await;
        let left_to_pods = wall.keep(&context).unwrap_or(u64::MAX);
        let mut sample = sample_now(&context);
        if sample.image_disk_percent < 100 - u64::from(context.config.image_gc.high_percent.min(100)) {
            collect_images(&context, excess(&context)).await;
        }
        let now = Instant::now();
        let eviction = &context.config.eviction;
        let memory_available = sample.memory_available.min(left_to_pods);
        let memory = memory_available < eviction.memory_available;
        let disk = sample.lacks_disk(eviction);
        if disk {
            // What nobody uses goes before any pod has to.
            shed_files(&context).await;
            collect_images(&context, u64::MAX).await;
            sample = sample_now(&context);
        }
        let told = Health {
            memory: since.settle(0, memory, now, eviction.settle),
            disk: since.settle(1, disk, now, eviction.settle),
            pids: since.settle(2, sample.pids_percent < 5, now, eviction.settle),
            ..Health::default()
        };
        context.health.send_if_modified(|health| {
            let next = Health { network: health.network, leaving: health.leaving, ..told };
            let changed = *health != next;
            *health = next;
            changed
        });
        if memory {
            let lack = Lack { threshold: eviction.memory_available, available: memory_available };
            evict(&context, "memory", Some(lack)).await;
        } else if sample.lacks_disk(eviction) {
            evict(&context, "ephemeral-storage", lack_of_disk(&context)).await;
        }
    }
}

/// When each kind of pressure was last seen: it is told a while longer, so that pods do not come straight back.
#[derive(Default)]
struct Since([Option<Instant>; 3]);

impl Since {
    fn settle(&mut self, kind: usize, now_pressed: bool, now: Instant, settle: Duration) -> bool {
        let Some(seen) = self.0.get_mut(kind) else { return now_pressed };
        if now_pressed {
            *seen = Some(now);
        }
        seen.is_some_and(|at| now.duration_since(at) < settle)
    }
}

fn sample_now(context: &EvictionContext) -> Sample {
    let percent = |part: u64, whole: u64| part.saturating_mul(100).checked_div(whole).unwrap_or(100);
    let memory = std::fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let (size, free, inodes, inodes_free) = machine::file_system(&context.config.root).unwrap_or((0, 0, 0, 0));
    let images = context.runtime.images().fs_usage().ok();
    let load = std::fs::read_to_string("/proc/loadavg").unwrap_or_default();
    let running = load.split(['/', ' ']).nth(4).and_then(|n| n.parse::<u64>().ok()).unwrap_or(0);
    let max = context.machine.max_pids;
    Sample {
        memory_available: meminfo(&memory, "MemAvailable").unwrap_or(u64::MAX),
        node_disk_percent: percent(free, size),
        inodes_percent: percent(inodes_free, inodes),
        image_disk_percent: images.map_or(100, |(_, available, capacity)| percent(available, capacity)),
        pids_percent: percent(max.saturating_sub(running), max),
    }
}

/// `None`: it is not the pods' file system that lacks room, or not bytes.
fn lack_of_disk(context: &EvictionContext) -> Option<Lack> {
    let (size, available, ..) = machine::file_system(&context.config.root)?;
    let threshold = size / 100 * u64::from(context.config.eviction.nodefs_available_percent);
    (available < threshold).then_some(Lack { threshold, available })
}

/// Bytes to be freed of the images' file system until so much of it is in use as is to be.
fn excess(context: &EvictionContext) -> u64 {
    let (_, available, capacity) = context.runtime.images().fs_usage().unwrap_or_default();
    above(context.config.image_gc.low_percent, available, capacity)
}

fn above(low_percent: u8, available: u64, capacity: u64) -> u64 {
    (capacity / 100).saturating_mul(100 - u64::from(low_percent.min(100))).saturating_sub(available)
}

/// Removes unused images, those of the longest ago first, until so many bytes are free.
async fn collect_images(context: &Arc<EvictionContext>, bytes: u64) {
    let pods = context.runtime.list_pods();
    let mut used: std::collections::HashSet<String> =
        pods.iter().flat_map(|p| p.containers.iter().map(|c| c.image_id.clone())).collect();
    let young = jiff::SignedDuration::try_from(context.config.image_gc.minimum_age).unwrap_or_default();
    let now = jiff::Timestamp::now();
    let images = context.runtime.images().list();
    used.extend(context.volumes.images());
    used.extend(images.into_iter().filter(|i| now.duration_since(i.added_at) < young).map(|i| i.id));
    let store = context.runtime.images().clone();
    match tokio::task::spawn_blocking(move || store.free(bytes, &used)).await {
        Ok(Ok(0)) => {}
        Ok(Ok(freed)) => {
            tracing::info!(bytes = freed, "removed unused images");
            context.puller.note_change();
        }
        Ok(Err(error)) => tracing::warn!(error = %chain(&error), "cannot remove unused images"),
        Err(error) => tracing::warn!(error = %error, "removing unused images failed"),
    }
}

/// Removes what ended containers wrote, of crashed ones that were restarted too.
async fn shed_files(context: &EvictionContext) {
    for pod in context.runtime.list_pods() {
        cleanup::shed_files(&context.runtime, &pod.spec.id).await;
    }
}

/// Ends one pod, the least deserving; the next look says whether that was enough. Where the disk is full, pods that keep
/// more than they may go first, all of them.
async fn evict(context: &Arc<EvictionContext>, resource: &'static str, lack: Option<Lack>) {
    context.node_event(EventType::Warning, "EvictionThresholdMet", format!("Attempting to reclaim {resource}"));
    let mut pods = context.pods.list();
    pods.retain(|pod| context.is_mine(pod) && is_alive(pod));
    let on_disk = if resource == "memory" { Vec::new() } else { measure(context, &pods).await };
    let mut ranked = Vec::new();
    let mut offenders = 0;
    for (at, pod) in pods.iter().enumerate() {
        let (usage, containers) = match on_disk.get(at) {
            Some(usage) => {
                offenders += usize::from(disk::enforce(context, pod, usage));
                (usage.total(), usage.containers.clone())
            }
            None => memory(context, pod),
        };
        if !is_critical(pod) {
            ranked.push((rank(pod, usage, resource), pod, usage, containers));
        }
    }
    ranked.sort_by_key(|(rank, ..)| *rank);
    if let Some((_, pod, usage, containers)) = ranked.last().filter(|_| offenders == 0) {
        let signal = if resource == "memory" { Signal::Memory } else { Signal::Disk };
        evict_pod(context, pod, signal, message::evicted(pod, resource, lack, *usage, containers));
    }
}

/// What each pod keeps on the disk, as far as it can be counted in its part of the time.
async fn measure(context: &EvictionContext, pods: &[Arc<Pod>]) -> Vec<disk::Usage> {
    let mut found = Vec::with_capacity(pods.len());
    for some in pods.chunks(AT_ONCE) {
        let walks = join_all(some.iter().map(|pod| disk::measure(context, pod, Some(patience(pods.len())))));
        found.extend(walks.await.into_iter().map(Result::unwrap_or_default));
    }
    found
}

/// For one of so many pods.
fn patience(pods: usize) -> Duration {
    let rounds = u32::try_from(pods.div_ceil(AT_ONCE)).unwrap_or(u32::MAX);
    LOOK / rounds.max(1)
}

/// Ends a pod and says why.
pub(crate) fn evict_pod(context: &EvictionContext, pod: &Pod, signal: Signal, message: String) {
    context.deeds.evicted(signal);
    context.pod_event(pod, EventType::Warning, "Evicted", message.clone());
    let uid = pod.metadata.uid.as_deref().unwrap_or_default();
    context.workers.condemn(uid, Verdict { reason: "Evicted".to_owned(), message });
}

/// Has not ended, and is not about to.
pub(crate) fn is_alive(pod: &Pod) -> bool {
    let phase = pod.status.as_ref().and_then(|s| s.phase.as_deref()).unwrap_or_default();
    !phase::is_final(phase) && pod.metadata.deletion_timestamp.is_none()
}

/// Stays when the machine lacks something, as static pods do. Its own limits hold all the same: anybody may call his pods critical.
pub(crate) fn is_critical(pod: &Pod) -> bool {
    is_static(pod) || pod.spec.as_ref().and_then(|s| s.priority).unwrap_or(0) >= CRITICAL_PRIORITY
}

/// Of the pod, and by container.
fn memory(context: &EvictionContext, pod: &Pod) -> (u64, BTreeMap<String, u64>) {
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

/// Larger goes first: above its request, then low priority, then by how far it is above.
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
    fn those_above_their_request_go_first_then_the_least_important() {
        let above_low = rank(&pod(0, "1Mi"), 5 << 20, "memory");
        let above_high = rank(&pod(100, "1Mi"), 9 << 20, "memory");
        let below = rank(&pod(0, "1Gi"), 5 << 20, "memory");
        assert!(above_low > above_high && above_high > below);
    }

    #[test]
    fn pods_of_files_are_critical_whatever_they_say() {
        let mut static_pod = pod(0, "1Mi");
        assert!(!is_critical(&static_pod) && is_critical(&pod(CRITICAL_PRIORITY, "1Mi")));
        static_pod.metadata.uid = Some("0123456789abcdef0123456789abcdef".to_owned());
        assert!(is_critical(&static_pod));
    }

    #[test]
    fn the_look_at_the_disk_does_not_take_longer_with_more_pods() {
        assert_eq!([0, 1, 4, 5, 40].map(patience), [10_000, 10_000, 10_000, 5_000, 1_000].map(Duration::from_millis));
    }

    #[test]
    fn images_go_until_the_low_mark_is_reached() {
        assert_eq!(above(80, 10_000, 100_000), 10_000);
        assert_eq!(above(80, 20_000, 100_000), 0);
        assert_eq!(above(0, 0, 100_000), 100_000);
    }

    #[test]
    fn pressure_settles_slowly() {
        let mut since = Since::default();
        let (start, settle) = (Instant::now(), Duration::from_secs(10));
        assert!(!since.settle(0, false, start, settle));
        assert!(since.settle(0, true, start, settle));
        assert!(since.settle(0, false, start + Duration::from_secs(5), settle));
        assert!(!since.settle(0, false, start + Duration::from_secs(11), settle));
    }
}
