//! State metrics of Nodes, Namespaces and Services.

use serde::Deserialize;

use super::{
    families::{KindMetrics, gauge},
    values::{Amounts, Condition, Meta, amounts, conditions, flag},
};

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Node {
    metadata: NodeMeta,
    spec: NodeSpec,
    status: NodeStatus,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct NodeMeta {
    #[serde(flatten)]
    meta: Meta,
    labels: std::collections::BTreeMap<String, String>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct NodeSpec {
    #[serde(rename = "podCIDR")]
    pod_cidr: String,
    #[serde(rename = "providerID")]
    provider_id: String,
    unschedulable: bool,
    taints: Vec<Taint>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Taint {
    key: String,
    value: String,
    effect: String,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct NodeStatus {
    capacity: Amounts,
    allocatable: Amounts,
    conditions: Vec<Condition>,
    addresses: Vec<Address>,
    node_info: NodeInfo,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Address {
    #[serde(rename = "type")]
    kind: String,
    address: String,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct NodeInfo {
    kernel_version: String,
    os_image: String,
    container_runtime_version: String,
    kubelet_version: String,
    kube_proxy_version: String,
    #[serde(rename = "systemUUID")]
    system_uuid: String,
}

const ROLE: &str = "node-role.kubernetes.io/";

pub(super) const NODES: &KindMetrics<Node> = &KindMetrics {
    labels: |node, labels| node.metadata.meta.labels("node", labels),
    families: &[
        gauge("kube_node_info", "Information about a cluster node.", |node, s| {
            let (info, spec) = (&node.status.node_info, &node.spec);
            let internal = node.status.addresses.iter().find(|address| address.kind == "InternalIP");
            let labels = [
                ("kernel_version", info.kernel_version.as_str()),
                ("os_image", &info.os_image),
                ("container_runtime_version", &info.container_runtime_version),
                ("kubelet_version", &info.kubelet_version),
                ("kubeproxy_version", &info.kube_proxy_version),
                ("provider_id", &spec.provider_id),
                ("pod_cidr", &spec.pod_cidr),
                ("system_uuid", &info.system_uuid),
                ("internal_ip", internal.map_or("", |address| address.address.as_str())),
            ];
            s.put(&labels, 1.0);
        }),
        gauge("kube_node_created", "Unix creation timestamp", |node, s| s.value(node.metadata.meta.created())),
        gauge("kube_node_role", "The role of a cluster node.", |node, s| {
            for role in node.metadata.labels.keys().filter_map(|label| label.strip_prefix(ROLE)) {
                s.put(&[("role", role)], 1.0);
            }
        }),
        gauge("kube_node_spec_unschedulable", "Whether a node can schedule new pods.", |node, s| {
            s.value(Some(flag(node.spec.unschedulable)));
        }),
        gauge("kube_node_spec_taint", "The taint of a cluster node.", |node, s| {
            for taint in &node.spec.taints {
                s.put(&[("key", &taint.key), ("value", &taint.value), ("effect", &taint.effect)], 1.0);
            }
        }),
        gauge("kube_node_status_condition", "The condition of a cluster node.", |node, s| {
            conditions(&node.status.conditions, s);
        }),
        gauge("kube_node_status_capacity", "The capacity for different resources of a node.", |node, s| {
            amounts(&node.status.capacity, &[], s);
        }),
        gauge(
            "kube_node_status_allocatable",
            "The allocatable for different resources of a node that are available for scheduling.",
            |node, s| amounts(&node.status.allocatable, &[], s),
        ),
    ],
};

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Namespace {
    metadata: Meta,
    status: Phase,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Phase {
    phase: String,
}

pub(super) const NAMESPACES: &KindMetrics<Namespace> = &KindMetrics {
    labels: |namespace, labels| namespace.metadata.labels("namespace", labels),
    families: &[
        gauge("kube_namespace_created", "Unix creation timestamp", |namespace, s| {
            s.value(namespace.metadata.created());
        }),
        gauge("kube_namespace_status_phase", "kubernetes namespace status phase.", |namespace, s| {
            s.one_of("phase", &["Active", "Terminating"], &namespace.status.phase);
        }),
    ],
};

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Service {
    metadata: Meta,
    spec: ServiceSpec,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct ServiceSpec {
    #[serde(rename = "clusterIP")]
    cluster_ip: String,
    external_name: String,
    #[serde(rename = "loadBalancerIP")]
    load_balancer_ip: String,
    #[serde(rename = "type")]
    kind: String,
}

pub(super) const SERVICES: &KindMetrics<Service> = &KindMetrics {
    labels: |service, labels| service.metadata.labels("service", labels),
    families: &[
        gauge("kube_service_info", "Information about service.", |service, s| {
            let spec = &service.spec;
            let labels = [
                ("uid", service.metadata.uid.as_str()),
                ("cluster_ip", &spec.cluster_ip),
                ("external_name", &spec.external_name),
                ("load_balancer_ip", &spec.load_balancer_ip),
            ];
            s.put(&labels, 1.0);
        }),
        gauge("kube_service_created", "Unix creation timestamp", |service, s| s.value(service.metadata.created())),
        gauge("kube_service_spec_type", "Type about service.", |service, s| {
            s.put(&[("type", &service.spec.kind)], 1.0);
        }),
    ],
};
