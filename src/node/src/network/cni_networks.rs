//! Attaches pods to networks through CNI plugins: the primary network, if an external plugin provides it
//! (`primary_network`), and secondary networks, which pods request by name ([`network_selection`]) and administrators
//! define.
//!
//! A NetworkAttachmentDefinition gives any pod that names it access to the node's networks. A pod may therefore use
//! only the definitions in its own namespace, where no built-in role allows creating them, and in two namespaces that
//! belong to administrators. The pod workers call this module, and [`net::cni`] runs the plugins.

mod bridge_netfilter;
mod network_selection;
pub(crate) mod primary_network;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use client::backoff::Backoff;
use client::{Api, EventType, format_error};
use ipnet::IpNet;
use k8s_openapi::api::core::v1::Pod;
use kube::api::{Patch, PatchParams};
use net::Bandwidth;
use net::cni::{AttachedInterface, Cni, CniError, Network, NetworkAttachment, NetworkError};
use objects::network_definitions::NetworkAttachmentDefinition;
use objects::replicated_volumes::{PORTS as REPLICATION_PORTS, SUPPORT, SUPPORTED};
use objects::volumes::annotation;
use serde_json::{Map, Value, json};
use tokio::sync::watch;

use self::network_selection::{InvalidAnnotation, NetworkSelection};
use self::primary_network::PrimaryNetworkState;
use crate::config::NodeConfig;
use crate::context::Context;
use crate::network::NetworkContext;
use crate::offline;
use crate::spec::pod as spec;

const NETWORK_STATUS_ANNOTATION: &str = "k8s.v1.cni.cncf.io/network-status";
const PRIMARY_INTERFACE: &str = "eth0";
/// The namespaces whose definitions all pods may use.
const SHARED_NAMESPACES: [&str; 2] = ["default", "kube-system"];
/// The plugins that handle the networks annotation themselves.
const META_PLUGINS: [&str; 2] = ["multus", "multus-shim"];
const BACKOFF_RANGE: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(30));

#[derive(Debug, thiserror::Error)]
pub(crate) enum CniNetworkError {
    #[error("{0}")]
    NotReady(String),
    #[error(transparent)]
    Annotation(#[from] InvalidAnnotation),
    #[error("this node does not support secondary networks")]
    Unsupported,
    #[error(
        "network {0} is in a namespace that this pod may not use: the NetworkAttachmentDefinition must be in \
         the pod's namespace, default or kube-system"
    )]
    ForbiddenNamespace(String),
    #[error("NetworkAttachmentDefinition {0} not found")]
    NoDefinition(String),
    #[error("cannot get NetworkAttachmentDefinition {name}")]
    Api { name: String, source: Box<kube::Error> },
    #[error("NetworkAttachmentDefinition {name}")]
    Definition { name: String, source: NetworkError },
    #[error(
        "network {name} does not allow pods to set {key}: add \"capabilities\": {{\"{key}\": true}} to its \
         configuration"
    )]
    MissingCapability { name: String, key: String },
    #[error(transparent)]
    Cni(#[from] CniError),
}

/// The node's CNI state.
pub(crate) struct CniNetworks {
    cni: Option<Cni>,
    /// The CNI configuration directory, if an external plugin provides the primary network.
    config_dir: Option<PathBuf>,
    state: watch::Sender<PrimaryNetworkState>,
}

impl CniNetworks {
    pub(crate) fn new(config: &NodeConfig) -> Self {
        let state = watch::Sender::new(PrimaryNetworkState::NotReady("cni plugin not initialized".to_owned()));
        Self { cni: config.cni.clone(), config_dir: config.cni.as_ref().and(config.network_folder.clone()), state }
    }

    /// Whether an external CNI plugin provides the primary network.
    pub(crate) fn has_external_primary(&self) -> bool {
        self.config_dir.is_some()
    }

    /// Why the external plugin cannot attach pods yet, if that is the case.
    pub(crate) fn not_ready_reason(&self) -> Option<String> {
        match &*self.state.borrow() {
            PrimaryNetworkState::NotReady(why) if self.has_external_primary() => Some(why.clone()),
            _ => None,
        }
    }

    /// A pod's addresses on the external primary network.
    pub(crate) fn ips(&self, uid: &str) -> Vec<String> {
        let all = self.cni.as_ref().filter(|_| self.has_external_primary()).and_then(|cni| cni.wires(uid));
        all.and_then(|all| all.first().map(addresses)).unwrap_or_default()
    }

    /// Detaches the pod from its CNI networks. Its namespaces must still exist.
    pub(crate) async fn detach(&self, uid: &str) -> Result<(), CniError> {
        match &self.cni {
            Some(cni) => Box::pin(cni.disconnect(uid)).await,
            None => Ok(()),
        }
    }

    /// Detaches all pods that are not in `alive`.
    pub(crate) async fn retain(&self, alive: &BTreeSet<String>) {
        let Some(cni) = &self.cni else { return };
        for (uid, error) in Box::pin(cni.retain(alive)).await {
            tracing::warn!(uid, error = %format_error(&error), "cannot detach a deleted pod from all of its networks");
        }
    }
}

/// Why the node is not ready, if it is not.
pub(crate) fn problem(context: &NetworkContext) -> Option<String> {
    if !context.cni_networks.has_external_primary() {
        return context.runtime_readiness.problem(context.net.is_ready());
    }
    let why = context.cni_networks.not_ready_reason();
    context.runtime_readiness.problem_with(why.map(|why| format!("Network plugin returns error: {why}")))
}

/// Whether the pod has all of its interfaces. `has_containers` means that it is running and gets no further interfaces.
pub(crate) fn is_connected(context: &NetworkContext, pod: &Pod, has_containers: bool) -> bool {
    let uid = pod.metadata.uid.as_deref().unwrap_or_default();
    let (wires, complete) = (&context.cni_networks, |cni: &Cni| cni.is_complete(uid));
    if wires.has_external_primary() {
        return wires.cni.as_ref().is_some_and(complete);
    }
    let has_more = has_containers || !network_selection::is_requested(pod) || wires.cni.as_ref().is_none_or(complete);
    context.net.address(uid).is_some() && has_more
}

/// Attaches the pod to the external primary network and to its secondary networks. Returns its primary addresses.
pub(crate) async fn attach_all(
    context: &NetworkContext,
    pod: &Pod,
    netns: &Path,
) -> Result<Vec<String>, CniNetworkError> {
    let network = match &*context.cni_networks.state.borrow() {
        PrimaryNetworkState::Ready(network) => Arc::clone(network),
        PrimaryNetworkState::NotReady(why) => return Err(CniNetworkError::NotReady(why.clone())),
    };
    let uid = pod.metadata.uid.clone().unwrap_or_default();
    let cni = context.cni_networks.cni.as_ref().ok_or(CniNetworkError::Unsupported)?;
    // Remove what remains from rk's own network, or from an interrupted attempt.
    context.net.detach(&uid).await.map_err(CniError::from)?;
    context.cni_networks.detach(&uid).await?;
    cni.begin(netns).await?;
    let host_ports = spec::host_ports(pod);
    if !host_ports.is_empty() && !network.can_use("portMappings") {
        let text = format!(
            "network {} has no plugin with the portMappings capability, so the pod's host ports do not work",
            network.name()
        );
        context.pod_event(pod, EventType::Warning, "HostPortConflict", text);
    }
    for why in bandwidth_problems(pod, &network) {
        context.pod_event(pod, EventType::Warning, "BandwidthNotLimited", why);
    }
    let wire = NetworkAttachment {
        interface: PRIMARY_INTERFACE.to_owned(),
        network: Network::clone(&network),
        own: false,
        args: cni_args(pod),
        runtime: runtime_config(context, pod),
    };
    let connected = async {
        let first = Box::pin(cni.connect(&uid, netns, wire)).await?;
        let addresses = addresses(&first);
        if network.has_plugin(&META_PLUGINS) {
            cni.complete(&uid)?;
        } else {
            add_secondary_interfaces(context, pod, netns, first).await?;
        }
        Ok::<_, CniNetworkError>(addresses)
    };
    roll_back_on_error(context, &uid, connected.await).await
}

/// Attaches a pod on rk's own network to its secondary networks.
pub(crate) async fn attach_secondary(
    context: &NetworkContext,
    pod: &Pod,
    netns: &Path,
    ips: &[String],
) -> Result<(), CniNetworkError> {
    if !network_selection::is_requested(pod) {
        return Ok(());
    }
    let first = AttachedInterface {
        interface: PRIMARY_INTERFACE.to_owned(),
        network: "rk".to_owned(),
        ips: ips.iter().filter_map(|ip| ip.parse::<IpAddr>().ok()).map(IpNet::from).collect(),
        mac: None,
        dns: json!({}),
    };
    let uid = pod.metadata.uid.clone().unwrap_or_default();
    // Remove what remains from an interrupted attempt.
    context.cni_networks.detach(&uid).await?;
    let added = Box::pin(add_secondary_interfaces(context, pod, netns, first)).await;
    roll_back_on_error(context, &uid, added).await
}

/// Detaches the pod after a failure, so that it has all of its networks or none.
async fn roll_back_on_error<T>(
    context: &NetworkContext,
    uid: &str,
    result: Result<T, CniNetworkError>,
) -> Result<T, CniNetworkError> {
    if result.is_err()
        && let Err(error) = context.cni_networks.detach(uid).await
    {
        tracing::warn!(uid, error = %format_error(&error), "cannot roll back a pod's partly attached networks");
    }
    result
}

/// Adds the pod's secondary interfaces and publishes the network-status annotation.
async fn add_secondary_interfaces(
    context: &NetworkContext,
    pod: &Pod,
    netns: &Path,
    first: AttachedInterface,
) -> Result<(), CniNetworkError> {
    let selections = network_selection::parse(pod)?;
    let cni = context.cni_networks.cni.as_ref().ok_or(CniNetworkError::Unsupported)?;
    // Validate all selections before creating anything.
    let mut wires = Vec::new();
    for selection in &selections {
        wires.push(resolve_attachment(context, pod, selection).await?);
    }
    let uid = pod.metadata.uid.as_deref().unwrap_or_default();
    let mut is_logged =
        vec![status_entry(&first, first.network.clone(), selections.iter().all(|one| one.default_route.is_empty()))];
    for (selection, wire) in selections.iter().zip(wires) {
        let made = Box::pin(cni.connect(uid, netns, wire)).await?;
        if !selection.default_route.is_empty() {
            cni.lead_out(netns, &selection.interface, &selection.default_route, &cluster_destinations(context)).await?;
        }
        is_logged.push(status_entry(&made, name_of(selection), !selection.default_route.is_empty()));
    }
    cni.complete(uid)?;
    if !selections.is_empty() {
        publish_network_status(context, pod, &Value::from(is_logged));
    }
    Ok(())
}

fn addresses(wired: &AttachedInterface) -> Vec<String> {
    wired.ips.iter().map(|net| net.addr().to_string()).collect()
}

fn name_of(selection: &NetworkSelection) -> String {
    format!("{}/{}", selection.namespace, selection.name)
}

/// The destinations that the pod reaches through its primary interface, wherever its default route leads.
fn cluster_destinations(context: &NetworkContext) -> Vec<IpNet> {
    let config = context.net.config();
    let single = [context.net.gateway().map(IpAddr::V4), context.config.dns_elsewhere].into_iter().flatten();
    let second = config.second.map(|second| [second.cluster_cidr, second.service_cidr].map(IpNet::V6));
    let ranges = [config.cluster_cidr, config.service_cidr].map(IpNet::V4);
    ranges.into_iter().chain(second.into_iter().flatten()).chain(single.map(IpNet::from)).collect()
}

async fn resolve_attachment(
    context: &NetworkContext,
    pod: &Pod,
    selection: &NetworkSelection,
) -> Result<NetworkAttachment, CniNetworkError> {
    let network = definition(context, pod, selection).await?;
    let runtime = selection.runtime_config();
    if let Some(key) = runtime.keys().find(|key| !network.can_use(key)) {
        return Err(CniNetworkError::MissingCapability { name: name_of(selection), key: key.clone() });
    }
    Ok(NetworkAttachment { interface: selection.interface.clone(), network, own: true, args: cni_args(pod), runtime })
}

/// Puts the pod's NetworkAttachmentDefinitions into the offline cache.
pub(crate) async fn cache_definitions(context: &Context, pod: &Pod) -> Result<(), CniNetworkError> {
    if network_selection::is_requested(pod) {
        for selection in network_selection::parse(pod)? {
            definition(context, pod, &selection).await?;
        }
    }
    Ok(())
}

async fn definition(context: &Context, pod: &Pod, selection: &NetworkSelection) -> Result<Network, CniNetworkError> {
    let (namespace, name) = (selection.namespace.as_str(), name_of(selection));
    if pod.metadata.namespace.as_deref() != Some(namespace) && !SHARED_NAMESPACES.contains(&namespace) {
        return Err(CniNetworkError::ForbiddenNamespace(name));
    }
    let api: Api<NetworkAttachmentDefinition> = Api::namespaced(context.client.clone(), namespace);
    let found = offline::get(context, pod, &api, &selection.name).await;
    let found = found.map_err(|error| CniNetworkError::Api { name: name.clone(), source: Box::new(error) })?;
    // The offline cache is keyed without the namespace.
    let found = found.filter(|found| found.metadata.namespace.as_deref() == Some(namespace));
    let found = found.ok_or_else(|| CniNetworkError::NoDefinition(name.clone()))?;
    Network::parse(&found.spec.config, &selection.name).map_err(|source| CniNetworkError::Definition { name, source })
}

/// The CNI arguments that Kubernetes plugins expect from a runtime.
fn cni_args(pod: &Pod) -> Vec<(String, String)> {
    let text = |field: &Option<String>| field.clone().unwrap_or_default();
    let meta = &pod.metadata;
    let all = [
        ("IgnoreUnknown", "1".to_owned()),
        ("K8S_POD_NAMESPACE", text(&meta.namespace)),
        ("K8S_POD_NAME", text(&meta.name)),
        ("K8S_POD_INFRA_CONTAINER_ID", text(&meta.uid)),
        ("K8S_POD_UID", text(&meta.uid)),
    ];
    all.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
}

/// The runtime configuration (capability arguments) for the primary network's plugins.
fn runtime_config(context: &NetworkContext, pod: &Pod) -> Map<String, Value> {
    // The plugin would send the replication of volumes to the pod.
    let is_reserved = |port: &net::HostPort| {
        let is_supported =
            context.own_node().is_some_and(|node| annotation(&node.metadata, SUPPORT) == Some(SUPPORTED));
        is_supported && port.protocol == net::Protocol::Tcp && REPLICATION_PORTS.contains(&port.host_port)
    };
    let ports = spec::host_ports(pod).into_iter().filter(|port| !is_reserved(port)).map(|port| {
        let ip = port.host_ip.map(IpAddr::V4).or(port.host_ip6.map(IpAddr::V6));
        let ip = ip.map(|ip| ip.to_string()).unwrap_or_default();
        let protocol = format!("{:?}", port.protocol).to_lowercase();
        json!({"hostPort": port.host_port, "containerPort": port.pod_port, "protocol": protocol, "hostIP": ip})
    });
    let config = &context.config;
    let ranges = context.own_node().and_then(|node| node.spec.as_ref()?.pod_cidrs.clone()).unwrap_or_default();
    let ranges: Vec<Value> = ranges.into_iter().map(|subnet| json!([{"subnet": subnet}])).collect();
    let searches = ["svc.", ""].map(|below| format!("{below}{}", config.cluster_domain));
    let mut all = json!({
        "portMappings": ports.collect::<Vec<_>>(),
        "dns": {"servers": config.cluster_dns, "searches": searches},
        "aliases": [pod.metadata.name],
        "cgroupPath": spec::cgroup_path(pod, &config.cgroup_parent),
    });
    if !ranges.is_empty() {
        all["ipRanges"] = Value::from(ranges);
    }
    if let Some(bandwidth) = bandwidth(pod) {
        all["bandwidth"] = bandwidth;
    }
    if let Value::Object(all) = all { all } else { Map::new() }
}

/// Why the pod's bandwidth annotations do not apply on the external primary network.
fn bandwidth_problems(pod: &Pod, network: &Network) -> Vec<String> {
    let (limits, mut problems) = spec::bandwidth(pod);
    if limits != Bandwidth::default() && !network.can_use("bandwidth") {
        problems.push(format!("network {} has no plugin with the bandwidth capability", network.name()));
    }
    problems
}

/// The limits from the pod's bandwidth annotations, in bits per second.
fn bandwidth(pod: &Pod) -> Option<Value> {
    let (limits, _) = spec::bandwidth(pod);
    let mut all = Map::new();
    for (direction, rate) in [("ingress", limits.ingress), ("egress", limits.egress)] {
        if let Some(rate) = rate {
            all.insert(format!("{direction}Rate"), json!(rate));
            // The largest burst that the plugin accepts. Without a burst, no traffic would pass.
            all.insert(format!("{direction}Burst"), json!(i32::MAX));
        }
    }
    (!all.is_empty()).then_some(Value::Object(all))
}

/// An interface's entry in the network-status annotation.
fn status_entry(wired: &AttachedInterface, name: String, is_default: bool) -> Value {
    let mut shown = json!({"name": name, "interface": wired.interface, "ips": addresses(wired), "dns": wired.dns});
    if let Some(mac) = &wired.mac {
        shown["mac"] = json!(mac);
    }
    if is_default {
        shown["default"] = json!(true);
    }
    shown
}

/// Writes the network-status annotation, retrying until a server accepts it.
fn publish_network_status(context: &NetworkContext, pod: &Pod, networks: &Value) {
    let meta = &pod.metadata;
    let api: Api<Pod> = Api::namespaced(context.client.clone(), meta.namespace.as_deref().unwrap_or_default());
    let (name, stop) = (meta.name.clone().unwrap_or_default(), context.stop.clone());
    let patch = Patch::Merge(
        json!({"metadata": {"uid": meta.uid, "annotations": {NETWORK_STATUS_ANNOTATION: networks.to_string()}}}),
    );
    let publish = async move {
        let mut backoff = Backoff::new(BACKOFF_RANGE.0, BACKOFF_RANGE.1);
        loop {
            match api.patch_status(&name, &PatchParams::default(), &patch).await {
                Ok(_) => return,
                // The pod was deleted, or the request was rejected permanently.
                Err(kube::Error::Api(status)) if (400..500).contains(&status.code) && status.code != 429 => {
                    return tracing::warn!(%name, error = %status.message, "cannot write the pod's network-status annotation");
                }
                Err(error) => {
                    tracing::debug!(%name, error = %format_error(&error), "cannot write the pod's network-status annotation; retrying")
                }
            }
            tokio::time::sleep(backoff.next_delay()).await;
        }
    };
    context.tasks.spawn(async move { stop.run_until_cancelled(publish).await });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bandwidth_limits_are_bits_per_second() {
        let of = |annotations: Value| {
            let pod = json!({"metadata": {"annotations": annotations}});
            bandwidth(&serde_json::from_value::<Pod>(pod).unwrap())
        };
        let told = of(json!({"kubernetes.io/egress-bandwidth": "10M"})).unwrap();
        assert_eq!(told, json!({"egressRate": 10_000_000, "egressBurst": i32::MAX}));
        assert_eq!(of(json!({"kubernetes.io/ingress-bandwidth": "much"})), None);
    }

    #[test]
    fn reports_limit_that_no_plugin_applies() {
        let pod = |rate: &str| -> Pod {
            serde_json::from_value(json!({"metadata": {"annotations": {"kubernetes.io/egress-bandwidth": rate}}}))
                .unwrap()
        };
        let network = |can: bool| {
            let config = json!({"name": "lab", "type": "bridge", "capabilities": {"bandwidth": can}});
            Network::parse(&config.to_string(), "lab").unwrap()
        };
        let told = |rate: &str, can: bool| bandwidth_problems(&pod(rate), &network(can));
        assert!(told("10M", true).is_empty());
        assert_eq!(told("10M", false), ["network lab has no plugin with the bandwidth capability"]);
        assert!(told("much", true)[0].contains("\"much\""));
    }

    #[test]
    fn network_status_annotation_has_the_standard_format() {
        let wired = AttachedInterface {
            interface: "net1".into(),
            network: "lab".into(),
            ips: vec!["10.1.0.5/24".parse().unwrap()],
            mac: Some("0a:58:0a:01:00:05".into()),
            dns: json!({}),
        };
        let expected = json!({"name": "lab/storage", "interface": "net1", "ips": ["10.1.0.5"], "mac": "0a:58:0a:01:00:05", "dns": {}});
        assert_eq!(status_entry(&wired, "lab/storage".into(), false), expected);
    }
}
