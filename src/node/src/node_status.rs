//! The node's status: written when it changes, and now and then so that its age says the node is well.

pub(crate) mod address;
pub(crate) mod extended;
pub(crate) mod health;
pub(crate) mod heartbeat;
pub(crate) mod machine;
pub(crate) mod registration;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use client::{Api, EventType, Subscription, chain};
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

use self::health::Health;
use self::machine::Machine;
use crate::context::{Context, deref_to_base};
use crate::devices::Devices;
use crate::images::Puller;
use crate::network::{NetworkContext, firewall};
use crate::volumes::csi::Csi;

/// As many images as upstream tells.
const MAX_IMAGES: usize = 50;
const MAX_IMAGE_NAMES: usize = 5;
/// What upstream's schedulers and API servers look for before they give a node pods that need it, in order.
const DECLARED: [&str; 3] = [
    "InPlacePodLevelResourcesVerticalScaling",
    "InPlacePodVerticalScalingInitContainers",
    "RestartAllContainersOnContainerExits",
];
/// Between what devices have to tell: a plugin may change its mind all the time, and each time the whole cluster hears of it.
const SPACING: Duration = Duration::from_millis(500);

/// The handles that node registration and status updates need.
pub(crate) struct NodeStatusContext {
    pub(crate) base: Arc<Context>,
    pub(crate) runtime: Runtime,
    pub(crate) net: Net,
    pub(crate) machine: Arc<Machine>,
    pub(crate) health: watch::Sender<Health>,
    pub(crate) puller: Arc<Puller>,
    pub(crate) devices: Arc<Devices>,
    pub(crate) csi: Arc<Csi>,
    pub(crate) network_context: Arc<NetworkContext>,
}

deref_to_base!(NodeStatusContext);

/// Writes the status for ever.
pub(crate) fn task(context: &Arc<NodeStatusContext>) -> futures::future::BoxFuture<'static, ()> {
    let context = context.clone();
    Box::pin(run(context))
}

async fn run(context: Arc<NodeStatusContext>) {
    let api: Api<NodeObject> = Api::all(context.client.clone());
    let mut health = context.health.subscribe();
    let mut images = context.puller.changes();
    let mut nodes = context.node.subscribe();
    let mut devices = context.devices.changes();
    let mut in_use = context.csi.in_use_changes();
    let (mut ip, mut second) = (context.ip.subscribe(), context.second.subscribe());
    let mut written: Option<NodeStatus> = None;
    let mut deleted = false;
    // What was kept of the node for a start without a server may be older than what stands in the API, and so would be since when
    // conditions hold.
    context.node.told().await;
    context.node_event(EventType::Normal, "Starting", "Starting kubelet.");
    loop {
        let now = Timestamp::now();
        let current = *health.borrow_and_update();
        images.mark_unchanged();
        devices.mark_unchanged();
        in_use.mark_unchanged();
        ip.mark_unchanged();
        second.mark_unchanged();
        let status = compute(&context, current, written.as_ref(), now);
        let refresh = context.config.timing.status_refresh;
        // What held before rk started again is no news.
        let stored = context.own_node().filter(|_| written.is_none());
        let wait = match write(&context, &api, &status).await {
            Ok(()) => {
                let former = written.as_ref().or_else(|| stored.as_ref()?.status.as_ref());
                announce(&context, former, &status);
                written = Some(status);
                refresh
            }
            Err(error) => {
                tell_refused(&context.config.name, &error, &mut deleted);
                Duration::from_secs(2)
            }
        };
        let last = Instant::now();
        tokio::select! {
            () = tokio::time::sleep(wait) => {}
            Ok(()) = health.changed() => {}
            () = either(&mut images, &mut in_use) => {}
            () = spaced(&mut devices, last) => {}
            () = either(&mut ip, &mut second) => {}
            () = contradicted(&context, &mut nodes, written.as_ref()) => {}
        }
    }
}

async fn either<A, B>(one: &mut watch::Receiver<A>, other: &mut watch::Receiver<B>) {
    tokio::select! {
        Ok(()) = one.changed() => {}
        Ok(()) = other.changed() => {}
        else => std::future::pending().await,
    }
}

/// Ends when something has changed, and it is not too soon after `last`.
async fn spaced(changes: &mut watch::Receiver<()>, last: Instant) {
    match changes.changed().await {
        Ok(()) => tokio::time::sleep_until(last + SPACING).await,
        Err(_) => std::future::pending().await,
    }
}

/// That somebody deleted the node is told once: like upstream's kubelet, it is back at the next start.
fn tell_refused(node: &str, error: &kube::Error, deleted: &mut bool) {
    let gone = matches!(error, kube::Error::Api(status) if status.is_not_found());
    if gone && !std::mem::replace(deleted, true) {
        tracing::warn!(%node, "this node was deleted from the cluster; it is back once rk is started again here");
    }
    tracing::debug!(error = %chain(error), "cannot write the node's status");
}

/// Ends when the API holds other conditions than this node wrote (the control plane gave the node up for a while), or
/// resources that somebody announced and that are not allocatable yet.
async fn contradicted(context: &NodeStatusContext, nodes: &mut Subscription<NodeObject>, written: Option<&NodeStatus>) {
    while nodes.next().await.is_some() {
        let stored = context.own_node().and_then(|node| node.status.clone());
        if let (Some(stored), Some(written)) = (stored, written)
            && (differ(written, &stored)
                || !announced(&context.devices, &stored).is_empty()
                || address::is_news(context, written))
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

/// Writes with the heartbeat times of this moment; they alone are no reason to write.
async fn write(context: &NodeStatusContext, api: &Api<NodeObject>, status: &NodeStatus) -> Result<(), kube::Error> {
    let mut patch = json!({"status": status});
    // They are merged by their types, of which two may have the same.
    if let Some(addresses) = patch.pointer_mut("/status/addresses").and_then(Value::as_array_mut) {
        addresses.insert(0, json!({"$patch": "replace"}));
    }
    let stored = context.own_node().and_then(|node| node.status.clone()).unwrap_or_default();
    for (name, amount) in announced(&context.devices, &stored) {
        patch["status"]["allocatable"][name] = json!(amount);
    }
    // Nothing at all takes away what was there before.
    patch["status"]["volumesInUse"] =
        Some(context.csi.in_use()).filter(|all| !all.is_empty()).map_or(Value::Null, Value::from);
    let patch = Patch::Strategic(patch);
    api.patch_status(&context.config.name, &PatchParams::default(), &patch).await?;
    Ok(())
}

/// What others announced, and the node does not offer yet.
fn announced(devices: &Devices, stored: &NodeStatus) -> BTreeMap<String, Option<Quantity>> {
    let mut missing = extended::missing(stored);
    missing.retain(|name, _| !devices.has(name));
    missing
}

fn compute(context: &NodeStatusContext, health: Health, old: Option<&NodeStatus>, now: Timestamp) -> NodeStatus {
    let mut resources = registration::resources(&context.config, &context.machine);
    context.devices.tell(&mut resources);
    let (ips, stored) = (context.ips(), context.own_node());
    let stored = stored.as_ref().and_then(|node| node.status.as_ref());
    let is_the_clouds = context.config.cloud && registration::are_told(&ips, stored);
    NodeStatus {
        addresses: (!is_the_clouds).then(|| registration::addresses(&context.config, &ips, &context.machine)),
        node_info: Some(registration::node_info(&context.config, &context.machine)),
        images: Some(images(context)),
        conditions: Some(conditions(context, health, old, now)),
        features: Some(NodeFeatures { supplemental_groups_policy: Some(true) }),
        runtime_handlers: Some(vec![NodeRuntimeHandler {
            name: Some(String::new()),
            features: Some(NodeRuntimeHandlerFeatures {
                recursive_read_only_mounts: Some(true),
                user_namespaces: Some(runtime::own_users().is_ok()),
            }),
        }]),
        declared_features: Some(DECLARED.map(str::to_owned).to_vec()),
        ..resources
    }
}

fn images(context: &NodeStatusContext) -> Vec<ContainerImage> {
    let mut records = context.runtime.images().list();
    records.sort_by(|a, b| b.size.cmp(&a.size).then_with(|| a.id.cmp(&b.id)));
    let images = records.into_iter().take(MAX_IMAGES).map(|record| {
        let names = record.repo_digests.into_iter().chain(record.names).take(MAX_IMAGE_NAMES).collect();
        ContainerImage { names: Some(names), size_bytes: i64::try_from(record.size).ok() }
    });
    images.collect()
}

fn conditions(
    context: &NodeStatusContext,
    health: Health,
    old: Option<&NodeStatus>,
    now: Timestamp,
) -> Vec<NodeCondition> {
    let table = [
        (
            "MemoryPressure",
            health.memory,
            "KubeletHasInsufficientMemory",
            "KubeletHasSufficientMemory",
            "kubelet has insufficient memory available",
            "kubelet has sufficient memory available",
        ),
        (
            "DiskPressure",
            health.disk,
            "KubeletHasDiskPressure",
            "KubeletHasNoDiskPressure",
            "kubelet has disk pressure",
            "kubelet has no disk pressure",
        ),
        (
            "PIDPressure",
            health.pids,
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
    let leaves = health.leaving.then(|| "node is shutting down".to_owned());
    all.push(match leaves.or_else(|| crate::network::wires::problem(&context.network_context)) {
        None => make("Ready", true, "KubeletReady", "kubelet is posting ready status"),
        Some(problem) => make("Ready", false, "KubeletNotReady", &problem),
    });
    let refused = firewall::condition(&context.net, known(firewall::CONDITION).is_some());
    all.extend(refused.map(|(holds, reason, message)| make(firewall::CONDITION, holds, reason, &message)));
    // Said where there is, or was, something to say.
    match address::conflict(context) {
        Some(message) => all.push(make(address::CONFLICT, true, "AddressInUse", &message)),
        None if known(address::CONFLICT).is_some() => {
            all.push(make(address::CONFLICT, false, "AddressUnique", "no other node has this node's address"));
        }
        None => {}
    }
    all
}

/// Events for conditions that changed, as `kubectl describe node` shows them.
fn announce(context: &NodeStatusContext, old: Option<&NodeStatus>, new: &NodeStatus) {
    address::announce(context, old, new);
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
    async fn devices_that_change_all_the_time_are_told_of_now_and_then() {
        let (devices, mut changes) = watch::channel(());
        let begun = Instant::now();
        let mut last = begun;
        for _ in 0..4 {
            devices.send_replace(());
            spaced(&mut changes, last).await;
            last = Instant::now();
        }
        assert!(begun.elapsed() >= SPACING * 4);
        tokio::time::advance(SPACING).await;
        devices.send_replace(());
        let begun = Instant::now();
        spaced(&mut changes, last).await;
        assert!(begun.elapsed() < SPACING, "the first news after a while is told at once");
    }

    #[test]
    fn features_are_declared_in_order_and_once() {
        assert!(DECLARED.is_sorted_by(|one, next| one < next));
    }

    #[test]
    fn a_condition_that_the_control_plane_overwrote_is_noticed() {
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
