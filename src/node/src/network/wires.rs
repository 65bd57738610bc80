//! What pods get of networks that are not rk's own: their first interface, where others make the cluster's network (`plugins`), and
//! further ones, which they ask for by name ([`selection`]) and administrators define.
//!
//! A definition opens the node's networks to whoever names it. So a pod may name those of its own namespace, in which no role of
//! rk's lets anybody make any, and of two that belong to administrators. Part of the pods' workers; [`net::cni`] does the work.

pub(crate) mod plugins;
mod selection;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use client::backoff::Backoff;
use client::{Api, EventType, chain};
use ipnet::IpNet;
use k8s_openapi::api::core::v1::Pod;
use kube::api::{Patch, PatchParams};
use net::Bandwidth;
use net::cni::{Cni, CniError, Network, NetworkError, Wire, Wired};
use objects::network_definitions::NetworkAttachmentDefinition;
use serde_json::{Map, Value, json};
use tokio::sync::watch;

use self::plugins::State;
use self::selection::{Selection, Unusable};
use crate::config::NodeConfig;
use crate::network::NetworkContext;
use crate::offline;
use crate::spec::pod as spec;

const STATUS: &str = "k8s.v1.cni.cncf.io/network-status";
const FIRST: &str = "eth0";
/// Whose definitions all pods may name.
const SHARED: [&str; 2] = ["default", "kube-system"];
/// Plugins that read the annotation themselves.
const READERS: [&str; 2] = ["multus", "multus-shim"];
const PAUSES: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(30));

#[derive(Debug, thiserror::Error)]
pub(crate) enum WireError {
    #[error("{0}")]
    NotReady(String),
    #[error(transparent)]
    Annotation(#[from] Unusable),
    #[error("this node has no further networks for pods")]
    None,
    #[error(
        "network {0} is of a namespace that this pod may not use: definitions may be in its own, default or kube-system"
    )]
    Elsewhere(String),
    #[error("there is no NetworkAttachmentDefinition {0}")]
    NoDefinition(String),
    #[error("cannot ask for NetworkAttachmentDefinition {name}")]
    Api { name: String, source: Box<kube::Error> },
    #[error("NetworkAttachmentDefinition {name}")]
    Definition { name: String, source: NetworkError },
    #[error(
        "network {name} lets no pod choose its {key}: its configuration would have to say \"capabilities\": {{\"{key}\": true}}"
    )]
    Fixed { name: String, key: String },
    #[error(transparent)]
    Cni(#[from] CniError),
}

/// Part of the node's [`Context`].
pub(crate) struct Wires {
    cni: Option<Cni>,
    /// Where the configuration of the cluster's network lies, if others make that.
    folder: Option<PathBuf>,
    state: watch::Sender<State>,
}

impl Wires {
    pub(crate) fn new(config: &NodeConfig) -> Self {
        let state = watch::Sender::new(State::Waits("cni plugin not initialized".to_owned()));
        Self { cni: config.cni.clone(), folder: config.cni.as_ref().and(config.network_folder.clone()), state }
    }

    /// Whether others make the cluster's network.
    pub(crate) fn are_of_others(&self) -> bool {
        self.folder.is_some()
    }

    /// Why no pod can be connected, if others are to do it and cannot yet.
    pub(crate) fn waits(&self) -> Option<String> {
        match &*self.state.borrow() {
            State::Waits(why) if self.are_of_others() => Some(why.clone()),
            _ => None,
        }
    }

    /// The addresses of a pod in the network that others make.
    pub(crate) fn ips(&self, uid: &str) -> Vec<String> {
        let all = self.cni.as_ref().filter(|_| self.are_of_others()).and_then(|cni| cni.wires(uid));
        all.and_then(|all| all.first().map(addresses)).unwrap_or_default()
    }

    /// Takes away what the pod has here. To be called while its namespaces are there.
    pub(crate) async fn leave(&self, uid: &str) -> Result<(), CniError> {
        match &self.cni {
            Some(cni) => Box::pin(cni.disconnect(uid)).await,
            None => Ok(()),
        }
    }

    /// Takes away what pods have that are not `alive`.
    pub(crate) async fn retain(&self, alive: &BTreeSet<String>) {
        let Some(cni) = &self.cni else { return };
        for (uid, error) in Box::pin(cni.retain(alive)).await {
            tracing::warn!(uid, error = %chain(&error), "the networks of a former pod are not all given back");
        }
    }
}

/// Why the node is not ready, if it is not.
pub(crate) fn problem(context: &NetworkContext) -> Option<String> {
    if !context.wires.are_of_others() {
        return context.trial.problem(context.net.is_ready());
    }
    let why = context.wires.waits();
    context.trial.problem_with(why.map(|why| format!("Network plugin returns error: {why}")))
}

/// Whether the pod has all interfaces that it is to have. `begun`: it has containers, and gets no more now.
pub(crate) fn is_connected(context: &NetworkContext, pod: &Pod, begun: bool) -> bool {
    let uid = pod.metadata.uid.as_deref().unwrap_or_default();
    let (wires, complete) = (&context.wires, |cni: &Cni| cni.is_complete(uid));
    if wires.are_of_others() {
        return wires.cni.as_ref().is_some_and(complete);
    }
    let has_more = begun || !selection::is_asked(pod) || wires.cni.as_ref().is_none_or(complete);
    context.net.address(uid).is_some() && has_more
}

/// Connects the pod to the network that others make, and to those that it asks for; its addresses in the first.
pub(crate) async fn join(context: &NetworkContext, pod: &Pod, netns: &Path) -> Result<Vec<String>, WireError> {
    let network = match &*context.wires.state.borrow() {
        State::Ready(network) => Arc::clone(network),
        State::Waits(why) => return Err(WireError::NotReady(why.clone())),
    };
    let uid = pod.metadata.uid.clone().unwrap_or_default();
    let cni = context.wires.cni.as_ref().ok_or(WireError::None)?;
    // What it may have of a time when the network was rk's, and of an attempt that was cut off.
    context.net.detach(&uid).await.map_err(CniError::from)?;
    context.wires.leave(&uid).await?;
    cni.begin(netns).await?;
    let host_ports = spec::host_ports(pod);
    if !host_ports.is_empty() && !network.can_use("portMappings") {
        let text = format!("network {} has no plugin for host ports (portMappings): they lead nowhere", network.name());
        context.pod_event(pod, EventType::Warning, "HostPortConflict", text);
    }
    for why in unlimited(pod, &network) {
        context.pod_event(pod, EventType::Warning, "BandwidthNotLimited", why);
    }
    let wire = Wire {
        interface: FIRST.to_owned(),
        network: Network::clone(&network),
        own: false,
        args: arguments(pod),
        runtime: runtime(context, pod),
    };
    let connected = async {
        let first = Box::pin(cni.connect(&uid, netns, wire)).await?;
        let addresses = addresses(&first);
        if network.has_plugin(&READERS) {
            cni.complete(&uid)?;
        } else {
            add(context, pod, netns, first).await?;
        }
        Ok::<_, WireError>(addresses)
    };
    undone_unless(context, &uid, connected.await).await
}

/// Connects the pod, which has its interface on rk's network, to those that it asks for.
pub(crate) async fn join_further(
    context: &NetworkContext,
    pod: &Pod,
    netns: &Path,
    ips: &[String],
) -> Result<(), WireError> {
    if !selection::is_asked(pod) {
        return Ok(());
    }
    let first = Wired {
        interface: FIRST.to_owned(),
        network: "rk".to_owned(),
        ips: ips.iter().filter_map(|ip| ip.parse::<IpAddr>().ok()).map(IpNet::from).collect(),
        mac: None,
        dns: json!({}),
    };
    let uid = pod.metadata.uid.clone().unwrap_or_default();
    // What an attempt that was cut off has made.
    context.wires.leave(&uid).await?;
    let added = Box::pin(add(context, pod, netns, first)).await;
    undone_unless(context, &uid, added).await
}

/// A pod has all of its networks or none: the next attempt begins anew.
async fn undone_unless<T>(context: &NetworkContext, uid: &str, result: Result<T, WireError>) -> Result<T, WireError> {
    if result.is_err()
        && let Err(error) = context.wires.leave(uid).await
    {
        tracing::warn!(uid, error = %chain(&error), "networks of a pod are left half made");
    }
    result
}

/// Adds the interfaces that the pod asks for, and tells of them.
async fn add(context: &NetworkContext, pod: &Pod, netns: &Path, first: Wired) -> Result<(), WireError> {
    let selections = selection::of(pod)?;
    let cni = context.wires.cni.as_ref().ok_or(WireError::None)?;
    // All that can be wrong with what was written, before anything is made.
    let mut wires = Vec::new();
    for selection in &selections {
        wires.push(wire(context, pod, selection).await?);
    }
    let uid = pod.metadata.uid.as_deref().unwrap_or_default();
    let mut told =
        vec![shown(&first, first.network.clone(), selections.iter().all(|one| one.default_route.is_empty()))];
    for (selection, wire) in selections.iter().zip(wires) {
        let made = Box::pin(cni.connect(uid, netns, wire)).await?;
        if !selection.default_route.is_empty() {
            cni.lead_out(netns, &selection.interface, &selection.default_route, &inside(context)).await?;
        }
        told.push(shown(&made, name_of(selection), !selection.default_route.is_empty()));
    }
    cni.complete(uid)?;
    if !selections.is_empty() {
        tell(context, pod, &Value::from(told));
    }
    Ok(())
}

fn addresses(wired: &Wired) -> Vec<String> {
    wired.ips.iter().map(|net| net.addr().to_string()).collect()
}

fn name_of(selection: &Selection) -> String {
    format!("{}/{}", selection.namespace, selection.name)
}

/// What the pod reaches through its first interface, wherever its default route leads.
fn inside(context: &NetworkContext) -> Vec<IpNet> {
    let config = context.net.config();
    let single = [context.net.gateway().map(IpAddr::V4), context.config.dns_elsewhere].into_iter().flatten();
    let second = config.second.map(|second| [second.cluster_cidr, second.service_cidr].map(IpNet::V6));
    let ranges = [config.cluster_cidr, config.service_cidr].map(IpNet::V4);
    ranges.into_iter().chain(second.into_iter().flatten()).chain(single.map(IpNet::from)).collect()
}

async fn wire(context: &NetworkContext, pod: &Pod, selection: &Selection) -> Result<Wire, WireError> {
    let network = definition(context, pod, selection).await?;
    let runtime = selection.runtime();
    if let Some(key) = runtime.keys().find(|key| !network.can_use(key)) {
        return Err(WireError::Fixed { name: name_of(selection), key: key.clone() });
    }
    Ok(Wire { interface: selection.interface.clone(), network, own: true, args: arguments(pod), runtime })
}

async fn definition(context: &NetworkContext, pod: &Pod, selection: &Selection) -> Result<Network, WireError> {
    let (namespace, name) = (selection.namespace.as_str(), name_of(selection));
    if pod.metadata.namespace.as_deref() != Some(namespace) && !SHARED.contains(&namespace) {
        return Err(WireError::Elsewhere(name));
    }
    let api: Api<NetworkAttachmentDefinition> = Api::namespaced(context.client.clone(), namespace);
    let found = offline::get(context, pod, &api, &selection.name).await;
    let found = found.map_err(|error| WireError::Api { name: name.clone(), source: Box::new(error) })?;
    // What is kept for a start without a server knows no namespaces.
    let found = found.filter(|found| found.metadata.namespace.as_deref() == Some(namespace));
    let found = found.ok_or_else(|| WireError::NoDefinition(name.clone()))?;
    Network::parse(&found.spec.config, &selection.name).map_err(|source| WireError::Definition { name, source })
}

/// What plugins for Kubernetes expect of a runtime.
fn arguments(pod: &Pod) -> Vec<(String, String)> {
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

/// What the plugins of the cluster's network may be able to use.
fn runtime(context: &NetworkContext, pod: &Pod) -> Map<String, Value> {
    let ports = spec::host_ports(pod).into_iter().map(|port| {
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

/// Why limits that the pod's annotations set do not hold in the network that others make.
fn unlimited(pod: &Pod, network: &Network) -> Vec<String> {
    let (limits, mut wrong) = spec::bandwidth(pod);
    if limits != Bandwidth::default() && !network.can_use("bandwidth") {
        wrong.push(format!("network {} has no plugin that limits bandwidth", network.name()));
    }
    wrong
}

/// The limits that the pod's annotations set, in bits a second.
fn bandwidth(pod: &Pod) -> Option<Value> {
    let (limits, _) = spec::bandwidth(pod);
    let mut all = Map::new();
    for (way, rate) in [("ingress", limits.ingress), ("egress", limits.egress)] {
        if let Some(rate) = rate {
            all.insert(format!("{way}Rate"), json!(rate));
            // As much as the plugin takes: without a burst nothing would pass.
            all.insert(format!("{way}Burst"), json!(i32::MAX));
        }
    }
    (!all.is_empty()).then_some(Value::Object(all))
}

/// An interface as the annotation shows it.
fn shown(wired: &Wired, name: String, is_default: bool) -> Value {
    let mut shown = json!({"name": name, "interface": wired.interface, "ips": addresses(wired), "dns": wired.dns});
    if let Some(mac) = &wired.mac {
        shown["mac"] = json!(mac);
    }
    if is_default {
        shown["default"] = json!(true);
    }
    shown
}

/// Writes the annotation, as soon as a server takes it.
fn tell(context: &NetworkContext, pod: &Pod, networks: &Value) {
    let meta = &pod.metadata;
    let api: Api<Pod> = Api::namespaced(context.client.clone(), meta.namespace.as_deref().unwrap_or_default());
    let (name, stop) = (meta.name.clone().unwrap_or_default(), context.stop.clone());
    let patch = Patch::Merge(json!({"metadata": {"uid": meta.uid, "annotations": {STATUS: networks.to_string()}}}));
    let telling = async move {
        let mut backoff = Backoff::new(PAUSES.0, PAUSES.1);
        loop {
            match api.patch_status(&name, &PatchParams::default(), &patch).await {
                Ok(_) => return,
                // Gone, or refused for good.
                Err(kube::Error::Api(status)) if (400..500).contains(&status.code) && status.code != 429 => {
                    return tracing::warn!(%name, error = %status.message, "a pod's networks are not told");
                }
                Err(error) => tracing::debug!(%name, error = %chain(&error), "a pod's networks are not told yet"),
            }
            tokio::time::sleep(backoff.next_delay()).await;
        }
    };
    context.tasks.spawn(async move { stop.run_until_cancelled(telling).await });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_of_bandwidth_are_bits_a_second() {
        let of = |annotations: Value| {
            let pod = json!({"metadata": {"annotations": annotations}});
            bandwidth(&serde_json::from_value::<Pod>(pod).unwrap())
        };
        let told = of(json!({"kubernetes.io/egress-bandwidth": "10M"})).unwrap();
        assert_eq!(told, json!({"egressRate": 10_000_000, "egressBurst": i32::MAX}));
        assert_eq!(of(json!({"kubernetes.io/ingress-bandwidth": "much"})), None);
    }

    #[test]
    fn a_limit_that_no_plugin_applies_is_told() {
        let pod = |rate: &str| -> Pod {
            serde_json::from_value(json!({"metadata": {"annotations": {"kubernetes.io/egress-bandwidth": rate}}}))
                .unwrap()
        };
        let network = |can: bool| {
            let config = json!({"name": "lab", "type": "bridge", "capabilities": {"bandwidth": can}});
            Network::parse(&config.to_string(), "lab").unwrap()
        };
        let told = |rate: &str, can: bool| unlimited(&pod(rate), &network(can));
        assert!(told("10M", true).is_empty());
        assert_eq!(told("10M", false), ["network lab has no plugin that limits bandwidth"]);
        assert!(told("much", true)[0].contains("\"much\""));
    }

    #[test]
    fn the_annotation_has_the_form_that_others_read() {
        let wired = Wired {
            interface: "net1".into(),
            network: "lab".into(),
            ips: vec!["10.1.0.5/24".parse().unwrap()],
            mac: Some("0a:58:0a:01:00:05".into()),
            dns: json!({}),
        };
        let expected = json!({"name": "lab/storage", "interface": "net1", "ips": ["10.1.0.5"], "mac": "0a:58:0a:01:00:05", "dns": {}});
        assert_eq!(shown(&wired, "lab/storage".into(), false), expected);
    }
}
