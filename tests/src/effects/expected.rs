//! What the API says about a node: its pods, their containers, and the addresses that its rules may name.

use super::{Layout, entry_names};
use crate::cluster::Cluster;
use ipnet::IpNet;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// The objects that the audit needs, from one server.
#[derive(Debug)]
pub(super) struct ApiObjects(Vec<Value>);

#[derive(Debug)]
pub(super) struct Expected<'a> {
    pub(super) objects: &'a ApiObjects,
    /// By the UID that the node uses. That of a static pod differs from its mirror pod's.
    pub(super) pods: BTreeMap<String, Pod>,
}

#[derive(Debug)]
pub(super) struct Pod {
    pub(super) name: String,
    /// A finished pod keeps its logs and records, but no process, mount or address.
    pub(super) is_finished: bool,
    pub(super) is_on_host_network: bool,
    pub(super) addresses: Vec<IpAddr>,
    /// By ID: the current and the previous instance of each container.
    pub(super) containers: BTreeMap<String, Container>,
    /// While a container waits for its restart, the status omits the older of the two instances that the node keeps.
    omitted_containers: usize,
}

#[derive(Debug)]
pub(super) struct Container {
    pub(super) name: String,
    pub(super) is_running: bool,
    /// Each exec probe may have one process at any moment.
    pub(super) exec_probes: usize,
}

impl ApiObjects {
    pub(super) fn read(cluster: &Cluster) -> Result<Self, String> {
        let arguments =
            ["get", "pods,services,endpointslices,nodes,servicecidrs", "-A", "-o=json", "--request-timeout=5s"];
        let servers = std::iter::once(&cluster.server).chain(&cluster.servers);

        let mut last_error = "no server is running".to_owned();
        for server in servers.filter(|server| server.process.is_some()) {
            match server.kubectl(|kubectl| kubectl.run(&arguments)) {
                Ok(text) => {
                    let list: Value = serde_json::from_str(&text).map_err(|error| error.to_string())?;
                    return Ok(Self(items(&list["items"]).cloned().collect()));
                }
                Err(error) => last_error = format!("{error:#}"),
            }
        }
        Err(last_error)
    }

    fn of_kind<'a>(&'a self, kind: &'a str) -> impl Iterator<Item = &'a Value> {
        self.0.iter().filter(move |object| object["kind"] == kind)
    }

    pub(super) fn for_node(&self, node: &str) -> Expected<'_> {
        let bound = self.of_kind("Pod").filter(|pod| pod["spec"]["nodeName"] == node);

        let by_uid = bound.map(|pod| {
            let metadata = &pod["metadata"];
            let static_uid = metadata["annotations"]["kubernetes.io/config.mirror"].as_str();
            let uid = static_uid.unwrap_or_else(|| text(&metadata["uid"]));
            (uid.to_owned(), Pod::from_object(pod))
        });
        Expected { objects: self, pods: by_uid.collect() }
    }

    pub(super) fn pod_cidrs(&self) -> Vec<IpNet> {
        self.of_kind("Node").flat_map(|node| parsed(&node["spec"]["podCIDRs"])).collect()
    }

    pub(super) fn service_cidrs(&self) -> Vec<IpNet> {
        self.of_kind("ServiceCIDR").flat_map(|cidr| parsed(&cidr["spec"]["cidrs"])).collect()
    }

    pub(super) fn cluster_ips(&self) -> BTreeSet<IpAddr> {
        self.of_kind("Service").flat_map(|service| parsed(&service["spec"]["clusterIPs"])).collect()
    }

    /// With `--disable coredns`, nodes serve this address until a Service has it.
    pub(super) fn reserved_dns_address(&self) -> Option<IpAddr> {
        let mut services = self.of_kind("Service");
        services.find_map(|service| text(&service["metadata"]["annotations"]["rk.io/cluster-dns"]).parse().ok())
    }

    /// The addresses of all unfinished pods, and of the endpoints that a test has written itself.
    pub(super) fn backend_addresses(&self) -> BTreeSet<IpAddr> {
        let pods = self.of_kind("Pod").map(Pod::from_object).filter(|pod| !pod.is_finished);
        let mut addresses: BTreeSet<IpAddr> = pods.flat_map(|pod| pod.addresses).collect();

        let endpoints = self.of_kind("EndpointSlice").flat_map(|slice| items(&slice["endpoints"]));
        for endpoint in endpoints.filter(|endpoint| endpoint["targetRef"]["kind"] != "Pod") {
            addresses.extend(parsed::<IpAddr>(&endpoint["addresses"]));
        }
        addresses
    }
}

impl Expected<'_> {
    /// Takes the IDs that the statuses omit from the node's records, unless there are too many.
    pub(super) fn add_omitted_containers(&mut self, layout: &Layout) {
        for (uid, pod) in &mut self.pods {
            let mut ids = entry_names(&layout.state.join("pods").join(uid).join("c"));
            ids.retain(|id| !pod.containers.contains_key(id));

            if ids.len() <= pod.omitted_containers {
                let exited = || Container { name: String::new(), is_running: false, exec_probes: 0 };
                pod.containers.extend(ids.into_iter().map(|id| (id, exited())));
            }
        }
    }

    pub(super) fn is_active(&self, uid: &str) -> bool {
        self.pods.get(uid).is_some_and(|pod| !pod.is_finished)
    }

    /// The pod that has a container with this ID.
    pub(super) fn owner_of(&self, container_id: &str) -> Option<&Pod> {
        self.pods.values().find(|pod| pod.containers.contains_key(container_id))
    }
}

impl Pod {
    fn from_object(pod: &Value) -> Self {
        let status = &pod["status"];
        let lists = ["containerStatuses", "initContainerStatuses", "ephemeralContainerStatuses"];

        let mut containers = BTreeMap::new();
        let mut omitted_containers = 0;
        for container in lists.iter().flat_map(|list| items(&status[list])) {
            let name = text(&container["name"]);
            let exec_probes = count_exec_probes(&pod["spec"], name);
            let previous = (&container["lastState"]["terminated"]["containerID"], false);
            let current = (&container["containerID"], container["state"]["running"].is_object());
            omitted_containers += usize::from(previous.0.is_string() && previous.0 == current.0);

            for (id, is_running) in [previous, current] {
                if let Some(id) = text(id).strip_prefix("rk://") {
                    containers.insert(id.to_owned(), Container { name: name.to_owned(), is_running, exec_probes });
                }
            }
        }

        Self {
            name: format!("{}/{}", text(&pod["metadata"]["namespace"]), text(&pod["metadata"]["name"])),
            is_finished: matches!(text(&status["phase"]), "Succeeded" | "Failed"),
            is_on_host_network: pod["spec"]["hostNetwork"] == true,
            addresses: items(&status["podIPs"]).filter_map(|entry| text(&entry["ip"]).parse().ok()).collect(),
            containers,
            omitted_containers,
        }
    }

    pub(super) fn running_containers(&self) -> impl Iterator<Item = (&String, &Container)> {
        self.containers.iter().filter(|(_, container)| container.is_running)
    }

    pub(super) fn is_running(&self) -> bool {
        self.running_containers().next().is_some()
    }
}

fn count_exec_probes(pod_spec: &Value, name: &str) -> usize {
    let mut containers = items(&pod_spec["containers"]).chain(items(&pod_spec["initContainers"]));
    let Some(container) = containers.find(|container| container["name"] == name) else { return 0 };

    let probes = ["startupProbe", "livenessProbe", "readinessProbe"];
    probes.iter().filter(|probe| container[probe]["exec"].is_object()).count()
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// The strings of a list that are a `T`. The cluster IP `None` is not an address.
fn parsed<T: std::str::FromStr>(list: &Value) -> Vec<T> {
    items(list).filter_map(|item| text(item).parse().ok()).collect()
}
