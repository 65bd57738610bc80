//! Registers the Node object: creates it at the first start, and updates it at later starts.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use client::backoff::Backoff;
use client::{Api, format_error};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{
    DaemonEndpoint, Node as NodeObject, NodeAddress, NodeCondition, NodeDaemonEndpoints, NodeSpec, NodeStatus, Taint,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::api::{ObjectMeta, Patch, PatchParams, PostParams};
use serde_json::json;

use crate::config::NodeConfig;
use crate::config::eviction_thresholds::{EvictionThresholds, PressureSignal};
use crate::eviction::reserved_memory;
use crate::node_status::NodeStatusContext;
use crate::node_status::machine::{self, MachineInfo};
use crate::spec::quantities;

#[derive(Debug, thiserror::Error)]
pub enum RegistrationError {
    #[error("the API server rejected the registration of node {name}")]
    Refused { name: String, source: Box<kube::Error> },
    #[error("stopped before the node was registered")]
    Stopped,
}

/// The retry delay after a rejection, for a node that is already running its pods.
const REJECTED_RETRY_DELAY: Duration = Duration::from_secs(30);

/// Creates the Node or updates its labels. If no API server responds and the offline cache has the node and its pods,
/// registration continues in the background.
pub(crate) async fn register(context: &Arc<NodeStatusContext>) -> Result<(), RegistrationError> {
    tokio::select! {
        registered = register_with_retry(context, false) => return registered,
        () = loaded_from_cache(context) => {}
    }
    tracing::warn!(node = %context.config.name, "no server is reachable; starting pods from the offline cache");
    let own = context.clone();
    context.tasks.spawn(async move { register_in_background(&own).await });
    Ok(())
}

/// Resolves if the Node was loaded from the offline cache.
async fn loaded_from_cache(context: &NodeStatusContext) {
    context.node.synced().await;
    if context.node.is_synced_from_server() || context.own_node().is_none() {
        std::future::pending().await
    }
}

/// Retries in the background. Whether a rejected node is accepted again depends on its certificate, which is handled
/// elsewhere.
async fn register_in_background(context: &Arc<NodeStatusContext>) {
    let mut logged = false;
    while let Err(error @ RegistrationError::Refused { .. }) = register_with_retry(context, true).await {
        if !std::mem::replace(&mut logged, true) {
            tracing::warn!(error = %format_error(&error), "cannot register this node; retrying");
        }
        if context.stop.run_until_cancelled(tokio::time::sleep(REJECTED_RETRY_DELAY)).await.is_none() {
            return;
        }
    }
}

/// Retries until the API server responds. `logged` is true if the failure has already been logged.
async fn register_with_retry(context: &Arc<NodeStatusContext>, mut logged: bool) -> Result<(), RegistrationError> {
    let mut backoff = Backoff::without_jitter(Duration::from_millis(20), Duration::from_secs(5));
    loop {
        match attempt(context).await {
            Ok(()) => return Ok(()),
            Err(kube::Error::Api(status)) if status.code == 401 || status.code == 403 || status.code == 422 => {
                let source = Box::new(kube::Error::Api(status));
                return Err(RegistrationError::Refused { name: context.config.name.clone(), source });
            }
            Err(error) if !logged => {
                logged = true;
                tracing::warn!(node = %context.config.name, error = %format_error(&error), "cannot register this node; retrying");
            }
            Err(error) => tracing::debug!(error = %format_error(&error), "cannot register this node"),
        }
        if context.stop.run_until_cancelled(backoff.sleep()).await.is_none() {
            return Err(RegistrationError::Stopped);
        }
    }
}

async fn attempt(context: &NodeStatusContext) -> Result<(), kube::Error> {
    let api: Api<NodeObject> = Api::all(context.client.clone());
    let node = initial_node(&context.config, &context.eviction_hard, &context.ips(), &context.machine);
    match api.create(&PostParams::default(), &node).await {
        Ok(_) => {
            tracing::info!(node = %context.config.name, "node registered");
            Ok(())
        }
        Err(kube::Error::Api(status)) if status.is_already_exists() => update_existing(context, &api, &node).await,
        Err(error) => Err(error),
    }
}

async fn update_existing(
    context: &NodeStatusContext,
    api: &Api<NodeObject>,
    node: &NodeObject,
) -> Result<(), kube::Error> {
    let patch = json!({"metadata": {
        "labels": node.metadata.labels,
        "annotations": node.metadata.annotations,
    }});
    let known = api.patch(&context.config.name, &PatchParams::default(), &Patch::Merge(patch)).await?;
    tracing::info!(node = %context.config.name, "node was already registered; updated its labels and annotations");
    let missing = missing_taints(&context.config, &known);
    if !missing.is_empty() {
        let taints = missing.join(" ");
        tracing::info!(
            taints,
            "--node-taint applies only when a node first registers; add the missing taints with `kubectl taint \
             node`"
        );
    }
    Ok(())
}

/// The configured taints that the Node lacks, because they were added to the configuration later or were removed.
fn missing_taints(config: &NodeConfig, node: &NodeObject) -> Vec<String> {
    let known = node.spec.as_ref().and_then(|spec| spec.taints.as_deref()).unwrap_or_default();
    let is_missing = |taint: &&Taint| !known.iter().any(|one| one.key == taint.key && one.effect == taint.effect);
    let shown = |Taint { key, value, effect, .. }: &Taint| match value {
        Some(value) => format!("{key}={value}:{effect}"),
        None => format!("{key}:{effect}"),
    };
    config.taints.iter().filter(is_missing).map(shown).collect()
}

fn initial_node(
    config: &NodeConfig,
    thresholds: &EvictionThresholds,
    ips: &[IpAddr],
    machine: &MachineInfo,
) -> NodeObject {
    let status = NodeStatus {
        addresses: Some(addresses(config, ips, machine)),
        node_info: Some(node_info(config, machine)),
        conditions: Some(vec![not_ready_condition(Time(Timestamp::now()))]),
        ..resources(config, thresholds, machine)
    };
    let mut annotations =
        BTreeMap::from([("volumes.kubernetes.io/controller-managed-attach-detach".to_owned(), "true".to_owned())]);
    let mut taints = config.taints.clone();
    if config.cloud {
        let ips: Vec<String> = ips.iter().map(ToString::to_string).collect();
        annotations.insert("alpha.kubernetes.io/provided-node-ip".to_owned(), ips.join(","));
        taints.push(Taint {
            key: "node.cloudprovider.kubernetes.io/uninitialized".to_owned(),
            value: Some("true".to_owned()),
            effect: "NoSchedule".to_owned(),
            ..Taint::default()
        });
    }
    NodeObject {
        metadata: ObjectMeta {
            name: Some(config.name.clone()),
            labels: Some(labels(config, machine)),
            annotations: Some(annotations),
            ..ObjectMeta::default()
        },
        spec: Some(NodeSpec {
            taints: (!taints.is_empty()).then_some(taints),
            provider_id: config.provider_id.clone(),
            ..NodeSpec::default()
        }),
        status: Some(status),
    }
}

/// The Ready condition until the first status update. Without it, the control plane would schedule pods on the node at
/// once.
fn not_ready_condition(now: Time) -> NodeCondition {
    NodeCondition {
        type_: "Ready".to_owned(),
        status: "False".to_owned(),
        reason: Some("KubeletNotReady".to_owned()),
        message: Some("the node is starting".to_owned()),
        last_heartbeat_time: Some(now.clone()),
        last_transition_time: Some(now),
    }
}

fn labels(config: &NodeConfig, machine: &MachineInfo) -> BTreeMap<String, String> {
    let own = [
        ("kubernetes.io/os", "linux"),
        ("kubernetes.io/arch", machine.architecture),
        ("kubernetes.io/hostname", machine.hostname.as_str()),
        ("beta.kubernetes.io/os", "linux"),
        ("beta.kubernetes.io/arch", machine.architecture),
        ("node.kubernetes.io/instance-type", config.instance_type.as_str()),
    ];
    let mut labels: BTreeMap<_, _> = own.into_iter().map(|(k, v)| (k.to_owned(), v.to_owned())).collect();
    labels.extend(config.labels.clone());
    labels
}

/// The node's addresses for its status.
pub(crate) fn addresses(config: &NodeConfig, ips: &[IpAddr], machine: &MachineInfo) -> Vec<NodeAddress> {
    let address = |type_: &str, address: String| NodeAddress { type_: type_.to_owned(), address };
    let mut all: Vec<_> = ips.iter().map(|ip| address("InternalIP", ip.to_string())).collect();
    all.extend(config.external_ips().map(|ip| address("ExternalIP", ip.to_string())));
    all.push(address("Hostname", machine.hostname.clone()));
    all
}

/// Whether the stored status lists all of these addresses.
pub(crate) fn has_addresses(ips: &[IpAddr], stored: Option<&NodeStatus>) -> bool {
    let stored = stored.and_then(|status| status.addresses.as_deref()).unwrap_or_default();
    ips.iter().all(|ip| stored.iter().any(|one| one.address == ip.to_string()))
}

pub(crate) fn node_info(config: &NodeConfig, machine: &MachineInfo) -> k8s_openapi::api::core::v1::NodeSystemInfo {
    let mut info = machine.info.clone();
    info.kubelet_version.clone_from(&config.version);
    info
}

/// A status with capacity, allocatable and the kubelet port.
pub(crate) fn resources(config: &NodeConfig, thresholds: &EvictionThresholds, machine: &MachineInfo) -> NodeStatus {
    let mut capacity = BTreeMap::from([
        ("cpu".to_owned(), Quantity(machine.cpus.to_string())),
        ("memory".to_owned(), quantities::bytes(machine.memory)),
        ("pods".to_owned(), Quantity(config.max_pods.to_string())),
    ]);
    if let Some((size, ..)) = machine::file_system(&config.root) {
        capacity.insert("ephemeral-storage".to_owned(), quantities::bytes(size));
    }
    for (kilobytes, bytes) in &machine.huge_pages {
        capacity.insert(machine::huge_page_resource(*kilobytes), quantities::bytes(*bytes));
    }
    let mut allocatable: BTreeMap<_, _> = capacity
        .iter()
        .map(|(name, total)| (name.clone(), subtract_reserved(total, config.reserved.get(name))))
        .collect();
    allocatable.insert("memory".to_owned(), quantities::bytes(reserved_memory::allocatable_memory(config, machine)));
    // The eviction threshold is not allocatable.
    if let Some(disk) = capacity.get("ephemeral-storage").and_then(quantities::whole) {
        let kept = i64::try_from(thresholds.amount(PressureSignal::NodeFs, disk.unsigned_abs())).unwrap_or(disk);
        let left = allocatable.get("ephemeral-storage").and_then(quantities::whole).unwrap_or(0) - kept;
        allocatable.insert("ephemeral-storage".to_owned(), Quantity(left.max(0).to_string()));
    }
    NodeStatus {
        allocatable: Some(allocatable),
        capacity: Some(capacity),
        daemon_endpoints: Some(NodeDaemonEndpoints {
            kubelet_endpoint: Some(DaemonEndpoint { port: i32::from(config.kubelet_port) }),
        }),
        ..NodeStatus::default()
    }
}

fn subtract_reserved(total: &Quantity, reserved: Option<&Quantity>) -> Quantity {
    let Some(reserved) = reserved.and_then(quantities::millis).filter(|r| *r > 0) else { return total.clone() };
    let left = (quantities::millis(total).unwrap_or(0) - reserved).max(0);
    if left % 1000 == 0 { Quantity((left / 1000).to_string()) } else { Quantity(format!("{left}m")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserved_resources_are_not_allocatable() {
        assert_eq!(subtract_reserved(&Quantity("2".into()), Some(&Quantity("250m".into()))).0, "1750m");
        assert_eq!(
            subtract_reserved(&Quantity("4Gi".into()), Some(&Quantity("1Gi".into()))).0,
            (3u64 << 30).to_string()
        );
        assert_eq!(subtract_reserved(&Quantity("2".into()), None).0, "2");
    }

    #[test]
    fn the_object_has_the_well_known_labels() {
        let config = NodeConfig { name: "n1".into(), hostname: Some("Box".into()), ..NodeConfig::default() };
        let ips: [IpAddr; 2] = ["192.0.2.1", "2001:db8::1"].map(|ip| ip.parse().unwrap());
        let node =
            initial_node(&config, &EvictionThresholds::default(), &ips, &MachineInfo::probe(config.hostname.clone()));
        let labels = node.metadata.labels.unwrap();
        assert_eq!(labels["kubernetes.io/hostname"], "box");
        assert_eq!(labels["kubernetes.io/os"], "linux");
        let status = node.status.unwrap();
        assert_eq!(status.capacity.unwrap()["pods"].0, "110");
        assert_eq!(status.conditions.unwrap()[0].status, "False", "no pod is to come yet");
        let addresses = status.addresses.unwrap();
        let logged: Vec<_> = addresses.iter().map(|one| (one.type_.as_str(), one.address.as_str())).collect();
        assert_eq!(logged, [("InternalIP", "192.0.2.1"), ("InternalIP", "2001:db8::1"), ("Hostname", "box")]);
    }

    #[test]
    fn reports_taints_missing_on_an_existing_node() {
        let taint = |key: &str, value: Option<&str>| Taint {
            key: key.into(),
            value: value.map(Into::into),
            effect: "NoSchedule".into(),
            ..Taint::default()
        };
        let taints = vec![taint("a", Some("1")), taint("b", None), taint("c", Some("x"))];
        let config = NodeConfig { taints, ..NodeConfig::default() };
        let spec = NodeSpec { taints: Some(vec![taint("a", Some("2"))]), ..NodeSpec::default() };
        let known = NodeObject { spec: Some(spec), ..NodeObject::default() };
        assert_eq!(missing_taints(&config, &known), ["b:NoSchedule", "c=x:NoSchedule"]);
    }

    #[test]
    fn a_node_has_an_external_address_of_each_family() {
        let [four, six] = ["203.0.113.1", "2001:db8::1"].map(|ip| ip.parse().ok());
        let config = NodeConfig { external_ip: four, second_external_ip: six, ..NodeConfig::default() };
        let all = addresses(&config, &[], &MachineInfo::probe(Some("box".into())));
        let external = all.iter().filter(|one| one.type_ == "ExternalIP").map(|one| one.address.as_str());
        assert_eq!(external.collect::<Vec<_>>(), ["203.0.113.1", "2001:db8::1"]);
    }

    #[test]
    fn cloud_node_waits_for_its_controller_and_keeps_its_addresses() {
        let config = NodeConfig { name: "n1".into(), cloud: true, ..NodeConfig::default() };
        let ips: [IpAddr; 1] = ["192.0.2.1".parse().unwrap()];
        let node = initial_node(&config, &EvictionThresholds::default(), &ips, &MachineInfo::probe(Some("box".into())));
        assert_eq!(node.metadata.annotations.unwrap()["alpha.kubernetes.io/provided-node-ip"], "192.0.2.1");
        assert_eq!(node.spec.unwrap().taints.unwrap()[0].key, "node.cloudprovider.kubernetes.io/uninitialized");
        let external = NodeAddress { type_: "ExternalIP".into(), address: "203.0.113.1".into() };
        let mut status = node.status.unwrap();
        status.addresses.as_mut().unwrap().push(external);
        assert!(has_addresses(&ips, Some(&status)));
        assert!(!has_addresses(&["192.0.2.2".parse().unwrap()], Some(&status)), "the node has moved");
        assert!(!has_addresses(&ips, None));
    }
}
