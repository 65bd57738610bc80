//! Writes the node's status when it changes, and periodically so that its heartbeat times stay fresh.

pub(crate) mod address;
pub(crate) mod extended_resources;
mod gpu_condition;
pub(crate) mod health;
pub(crate) mod heartbeat;
pub(crate) mod machine;
pub(crate) mod registration;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use client::{Api, EventType, Subscription, format_error};
use gpu::Gpus;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{
    ContainerImage, Node as NodeObject, NodeCondition, NodeFeatures, NodeRuntimeHandler, NodeRuntimeHandlerFeatures,
    NodeStatus,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::api::{Patch, PatchParams};
use net::Net;
use runtime::Runtime;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::Instant;

use self::health::NodeHealth;
use self::machine::MachineInfo;
use crate::context::{Context, deref_to_base};
use crate::devices::DeviceManager;
use crate::images::ImagePuller;
use crate::network::peer_liveness::condition as peer_condition;
use crate::network::{NetworkContext, firewall};
use crate::volumes::csi::CsiManager;

/// The same number of images as upstream reports.
const MAX_IMAGES: usize = 50;
const MAX_IMAGE_NAMES: usize = 5;
/// The node's `declaredFeatures`, sorted. Upstream's scheduler and API server check them before they assign pods that
/// need a feature.
const DECLARED_FEATURES: [&str; 3] = [
    "InPlacePodLevelResourcesVerticalScaling",
    "InPlacePodVerticalScalingInitContainers",
    "RestartAllContainersOnContainerExits",
];
/// The minimum interval between updates caused by devices. A plugin may flap, and every update is sent to the whole
/// cluster.
const MIN_DEVICE_UPDATE_INTERVAL: Duration = Duration::from_millis(500);
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// The handles that node registration and status updates need.
pub(crate) struct NodeStatusContext {
    pub(crate) base: Arc<Context>,
    pub(crate) runtime: Runtime,
    pub(crate) net: Net,
    pub(crate) machine: Arc<MachineInfo>,
    pub(crate) health: watch::Sender<NodeHealth>,
    pub(crate) puller: Arc<ImagePuller>,
    pub(crate) devices: Arc<DeviceManager>,
    pub(crate) gpus: Gpus,
    pub(crate) csi: Arc<CsiManager>,
    pub(crate) network_context: Arc<NetworkContext>,
}

deref_to_base!(NodeStatusContext);

/// Keeps the status up to date. Never returns.
pub(crate) fn task(context: &Arc<NodeStatusContext>) -> futures::future::BoxFuture<'static, ()> {
    let context = context.clone();
    Box::pin(run(context))
}

/// Updates the image list in the status when the import of the images directory ends.
pub(crate) async fn report_preloaded_images(context: Arc<NodeStatusContext>) {
    if context.stop.run_until_cancelled(context.runtime.images().preloaded()).await.is_some() {
        context.puller.notify_changed();
    }
}

async fn run(context: Arc<NodeStatusContext>) {
    let api: Api<NodeObject> = Api::all(context.client.clone());
    let mut health = context.health.subscribe();
    let mut images = context.puller.changes();
    let mut nodes = context.node.subscribe();
    let mut devices = context.devices.changes();
    let mut gpus = context.gpus.changes();
    let mut in_use = context.csi.in_use_changes();
    let (mut ip, mut second) = (context.ip.subscribe(), context.dual_stack.subscribe());
    let mut written: Option<NodeStatus> = None;
    let mut deleted = false;
    // The Node in the offline cache may be older than the one in the API, and so would its conditions' transition
    // times.
    context.node.synced_from_server().await;
    context.node_event(EventType::Normal, "Starting", "Starting kubelet.");
    loop {
        let now = Timestamp::now();
        let current = *health.borrow_and_update();
        images.mark_unchanged();
        devices.mark_unchanged();
        gpus.mark_unchanged();
        in_use.mark_unchanged();
        ip.mark_unchanged();
        second.mark_unchanged();
        let status = compute(&context, current, written.as_ref(), now);
        let refresh = context.config.timing.status_refresh;
        // Conditions that were the same before the restart cause no events.
        let stored = context.own_node().filter(|_| written.is_none());
        let wait = match write(&context, &api, &status, written.as_ref()).await {
            Ok(()) => {
                let former = written.as_ref().or_else(|| stored.as_ref()?.status.as_ref());
                record_condition_events(&context, former, &status);
                written = Some(status);
                refresh
            }
            Err(error) => {
                log_write_error(&context.config.name, &error, &mut deleted);
                RETRY_DELAY
            }
        };
        let last = Instant::now();
        tokio::select! {
            () = tokio::time::sleep(wait) => {}
            Ok(()) = health.changed() => {}
            () = either_changed(&mut images, &mut in_use) => {}
            () = rate_limited_change(&mut devices, &mut gpus, last) => {}
            () = either_changed(&mut ip, &mut second) => {}
            () = stored_status_diverges(&context, &mut nodes, written.as_ref()) => {}
        }
    }
}

async fn either_changed<A, B>(one: &mut watch::Receiver<A>, other: &mut watch::Receiver<B>) {
    tokio::select! {
        Ok(()) = one.changed() => {}
        Ok(()) = other.changed() => {}
        else => std::future::pending().await,
    }
}

/// Resolves after a change, but no earlier than the minimum interval after `last`.
async fn rate_limited_change<A, B>(one: &mut watch::Receiver<A>, other: &mut watch::Receiver<B>, last: Instant) {
    either_changed(one, other).await;
    tokio::time::sleep_until(last + MIN_DEVICE_UPDATE_INTERVAL).await;
}

/// Logs a failed write. Deletion of the Node is logged once; as with upstream's kubelet, the node registers again at
/// the next start.
fn log_write_error(node: &str, error: &kube::Error, deleted: &mut bool) {
    let gone = matches!(error, kube::Error::Api(status) if status.is_not_found());
    if gone && !std::mem::replace(deleted, true) {
        tracing::warn!(%node, "this node was deleted from the cluster; restart rk on it to register it again");
    }
    tracing::debug!(error = %format_error(error), "cannot write the node's status");
}

/// Resolves when the stored conditions differ from the written ones (the control plane marked the node unreachable), or
/// when advertised extended resources are not allocatable yet, or when the node's addresses were overwritten.
async fn stored_status_diverges(
    context: &NodeStatusContext,
    nodes: &mut Subscription<NodeObject>,
    written: Option<&NodeStatus>,
) {
    while nodes.next().await.is_some() {
        let stored = context.own_node().and_then(|node| node.status.clone());
        if !context.config.cloud && stored.is_some() && !registration::has_addresses(&context.ips(), stored.as_ref()) {
            // The other writer may be a clone that does the same.
            return tokio::time::sleep(RETRY_DELAY).await;
        }
        if let (Some(stored), Some(written)) = (stored, written)
            && (differ(written, &stored)
                || !extended_resource_changes(&context.devices, &stored).is_empty()
                || address::is_condition_stale(context, written))
        {
            return;
        }
    }
    std::future::pending().await
}

fn differ(written: &NodeStatus, stored: &NodeStatus) -> bool {
    let holds = |condition: &NodeCondition| {
        stored.conditions.iter().flatten().any(|c| c.type_ == condition.type_ && c.status == condition.status)
    };
    !written.conditions.iter().flatten().all(holds)
}

/// Writes the status with the current heartbeat times. A change of those alone does not cause a write.
async fn write(
    context: &NodeStatusContext,
    api: &Api<NodeObject>,
    status: &NodeStatus,
    previous: Option<&NodeStatus>,
) -> Result<(), kube::Error> {
    let mut patch = json!({"status": status});
    // Replace the list, because it is merged by type and two addresses may have the same type.
    if let Some(addresses) = patch.pointer_mut("/status/addresses").and_then(Value::as_array_mut) {
        addresses.insert(0, json!({"$patch": "replace"}));
    }
    let stored = context.own_node().and_then(|node| node.status.clone()).unwrap_or_default();
    // Conditions are merged by type, so omitting one does not remove it.
    let had_gpu_condition = gpu_condition::find(&stored).or_else(|| gpu_condition::find(previous?)).is_some();
    if had_gpu_condition
        && gpu_condition::find(status).is_none()
        && let Some(conditions) = patch.pointer_mut("/status/conditions").and_then(Value::as_array_mut)
    {
        conditions.push(json!({"type": gpu_condition::TYPE, "$patch": "delete"}));
    }
    for (name, amount) in extended_resource_changes(&context.devices, &stored) {
        patch["status"]["allocatable"][name] = json!(amount);
    }
    // A null value removes the previous list.
    patch["status"]["volumesInUse"] =
        Some(context.csi.in_use()).filter(|all| !all.is_empty()).map_or(Value::Null, Value::from);
    let patch = Patch::Strategic(patch);
    api.patch_status(&context.config.name, &PatchParams::default(), &patch).await?;
    Ok(())
}

/// The extended resources that others advertised and that are not allocatable yet.
fn extended_resource_changes(devices: &DeviceManager, stored: &NodeStatus) -> BTreeMap<String, Option<Quantity>> {
    let mut missing = extended_resources::allocatable_changes(stored);
    missing.retain(|name, _| !devices.manages(name));
    missing
}

fn compute(context: &NodeStatusContext, health: NodeHealth, old: Option<&NodeStatus>, now: Timestamp) -> NodeStatus {
    let mut resources = registration::resources(&context.config, &context.eviction_hard, &context.machine);
    context.devices.add_to_status(&mut resources);
    let (ips, stored) = (context.ips(), context.own_node());
    let stored = stored.as_ref().and_then(|node| node.status.as_ref());
    let addresses_from_cloud = context.config.cloud && registration::has_addresses(&ips, stored);
    NodeStatus {
        addresses: (!addresses_from_cloud).then(|| registration::addresses(&context.config, &ips, &context.machine)),
        node_info: Some(registration::node_info(&context.config, &context.machine)),
        images: Some(images(context)),
        conditions: Some(conditions(context, health, old, now)),
        features: Some(NodeFeatures { supplemental_groups_policy: Some(true) }),
        runtime_handlers: Some(runtime_handlers(context)),
        declared_features: Some(DECLARED_FEATURES.map(str::to_owned).to_vec()),
        ..resources
    }
}

fn runtime_handlers(context: &NodeStatusContext) -> Vec<NodeRuntimeHandler> {
    let features = NodeRuntimeHandlerFeatures {
        recursive_read_only_mounts: Some(runtime::has_mount_setattr()),
        user_namespaces: Some(runtime::check_user_namespaces().is_ok()),
    };
    let handler = |name: &String| NodeRuntimeHandler { name: Some(name.clone()), features: Some(features.clone()) };
    context.runtime_handlers.iter().map(handler).collect()
}

fn images(context: &NodeStatusContext) -> Vec<ContainerImage> {
    let mut records = context.runtime.images().list_without_config();
    records.sort_by(|a, b| b.size.cmp(&a.size).then_with(|| a.id.cmp(&b.id)));
    let images = records.into_iter().take(MAX_IMAGES).map(|record| {
        let names = record.repo_digests.into_iter().chain(record.names).take(MAX_IMAGE_NAMES).collect();
        ContainerImage { names: Some(names), size_bytes: i64::try_from(record.size).ok() }
    });
    images.collect()
}

fn conditions(
    context: &NodeStatusContext,
    health: NodeHealth,
    old: Option<&NodeStatus>,
    now: Timestamp,
) -> Vec<NodeCondition> {
    let table = [
        (
            "MemoryPressure",
            health.memory_pressure,
            "KubeletHasInsufficientMemory",
            "KubeletHasSufficientMemory",
            "kubelet has insufficient memory available",
            "kubelet has sufficient memory available",
        ),
        (
            "DiskPressure",
            health.disk_pressure,
            "KubeletHasDiskPressure",
            "KubeletHasNoDiskPressure",
            "kubelet has disk pressure",
            "kubelet has no disk pressure",
        ),
        (
            "PIDPressure",
            health.pid_pressure,
            "KubeletHasInsufficientPID",
            "KubeletHasSufficientPID",
            "kubelet has insufficient PID available",
            "kubelet has sufficient PID available",
        ),
    ];
    let former = context.own_node();
    let known = |kind: &str| {
        let from = |status: &NodeStatus| status.conditions.iter().flatten().find(|c| c.type_ == kind).cloned();
        old.and_then(from).or_else(|| former.as_ref()?.status.as_ref().and_then(from))
    };
    let make = |kind: &str, holds: bool, reason: &str, message: &str| {
        let status = if holds { "True" } else { "False" };
        let since = known(kind).filter(|c| c.status == status).and_then(|c| c.last_transition_time);
        NodeCondition {
            type_: kind.to_owned(),
            status: status.to_owned(),
            reason: Some(reason.to_owned()),
            message: Some(message.to_owned()),
            last_heartbeat_time: Some(Time(now)),
            last_transition_time: since.or(Some(Time(now))),
        }
    };
    let mut all: Vec<_> = table
        .into_iter()
        .map(|(kind, holds, bad, good, bad_text, good_text)| {
            make(kind, holds, if holds { bad } else { good }, if holds { bad_text } else { good_text })
        })
        .collect();
    let shutting_down = health.shutting_down.then(|| "node is shutting down".to_owned());
    all.push(match shutting_down.or_else(|| crate::network::cni_networks::problem(&context.network_context)) {
        None => make("Ready", true, "KubeletReady", "kubelet is posting ready status"),
        Some(problem) => make("Ready", false, "KubeletNotReady", &problem),
    });
    let refused = firewall::condition(&context.net, known(firewall::CONDITION).is_some());
    all.extend(refused.map(|(holds, reason, message)| make(firewall::CONDITION, holds, reason, &message)));
    let peers = context.network_context.unreachable_peers.borrow().clone();
    let peers = peer_condition::build(&peers, known(peer_condition::TYPE).is_some());
    all.extend(peers.map(|(holds, reason, message)| make(peer_condition::TYPE, holds, reason, &message)));
    // The condition is present only if there is or was a conflict.
    match address::conflict(context) {
        Some(message) => all.push(make(address::CONFLICT, true, "AddressInUse", &message)),
        None if known(address::CONFLICT).is_some() => {
            all.push(make(address::CONFLICT, false, "AddressUnique", "no other node has this node's address"));
        }
        None => {}
    }
    let gpus = gpu_condition::compute(&context.gpus.current(), known(gpu_condition::TYPE));
    all.extend(gpus.map(|gpus| make(gpu_condition::TYPE, gpus.is_unavailable, &gpus.reason, &gpus.message)));
    all
}

/// Records events for changed conditions, which `kubectl describe node` shows.
fn record_condition_events(context: &NodeStatusContext, old: Option<&NodeStatus>, new: &NodeStatus) {
    address::report_conflict(context, old, new);
    if let Some((kind, reason, message)) = gpu_condition::event(old, new) {
        context.node_event(kind, reason, message);
    }
    let state = |status: &NodeStatus, kind: &str| {
        let found = status.conditions.iter().flatten().find(|c| c.type_ == kind);
        found.map(|c| c.status.clone())
    };
    for (kind, yes, no) in [
        ("MemoryPressure", "NodeHasInsufficientMemory", "NodeHasSufficientMemory"),
        ("DiskPressure", "NodeHasDiskPressure", "NodeHasNoDiskPressure"),
        ("PIDPressure", "NodeHasInsufficientPID", "NodeHasSufficientPID"),
        ("Ready", "NodeReady", "NodeNotReady"),
    ] {
        let now = state(new, kind);
        if old.and_then(|o| state(o, kind)) != now {
            let reason = if now.as_deref() == Some("True") { yes } else { no };
            let message = format!("Node {} status is now: {reason}", context.config.name);
            context.node_event(EventType::Normal, reason, message);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn device_updates_are_rate_limited() {
        let (devices, mut changes) = watch::channel(());
        let (_sender, mut gpus) = watch::channel(());
        let begun = Instant::now();
        let mut last = begun;
        for _ in 0..4 {
            devices.send_replace(());
            rate_limited_change(&mut changes, &mut gpus, last).await;
            last = Instant::now();
        }
        assert!(begun.elapsed() >= MIN_DEVICE_UPDATE_INTERVAL * 4);
        tokio::time::advance(MIN_DEVICE_UPDATE_INTERVAL).await;
        devices.send_replace(());
        let begun = Instant::now();
        rate_limited_change(&mut changes, &mut gpus, last).await;
        assert!(begun.elapsed() < MIN_DEVICE_UPDATE_INTERVAL, "the first news after a while is told at once");
    }

    #[test]
    fn declared_features_are_sorted_and_unique() {
        assert!(DECLARED_FEATURES.is_sorted_by(|one, next| one < next));
    }

    #[test]
    fn detects_condition_overwritten_by_control_plane() {
        let status = |ready: &str| NodeStatus {
            conditions: Some(vec![NodeCondition {
                type_: "Ready".to_owned(),
                status: ready.to_owned(),
                ..NodeCondition::default()
            }]),
            ..NodeStatus::default()
        };
        assert!(differ(&status("True"), &status("Unknown")));
        assert!(!differ(&status("True"), &status("True")));
        assert!(differ(&status("True"), &NodeStatus::default()));
    }
}
