//! Reads the addresses of stored Nodes and Services. Admission compares a new address with those of all other objects,
//! so it decodes nothing else: an unreadable field in one object must not fail the requests for the others.

use ipnet::IpNet;
use jiff::Timestamp;
use k8s_openapi::{
    api::core::v1::{LoadBalancerStatus, NodeAddress, Service, ServiceSpec, ServiceStatus},
    apimachinery::pkg::apis::meta::v1::{Condition, Time},
};
use objects::status::Status;
use serde::Deserialize;

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct NodeAddresses {
    spec: PodCidrs,
    status: HostAddresses,
}

#[derive(Default, Deserialize)]
struct PodCidrs {
    #[serde(rename = "podCIDR")]
    first: Option<String>,
    #[serde(rename = "podCIDRs")]
    all: Option<Vec<String>>,
}

#[derive(Default, Deserialize)]
struct HostAddresses {
    addresses: Option<Vec<NodeAddress>>,
}

impl NodeAddresses {
    pub(super) fn pod_cidrs(&self) -> impl Iterator<Item = IpNet> {
        self.spec.first.iter().chain(self.spec.all.iter().flatten()).filter_map(|range| range.parse().ok())
    }

    /// IP addresses and host names.
    pub(super) fn host(&self) -> impl Iterator<Item = &str> {
        self.status.addresses.iter().flatten().map(|address| address.address.as_str())
    }
}

#[derive(Deserialize)]
struct StoredService {
    spec: Option<ServiceSpec>,
    status: Option<StoredServiceStatus>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct StoredServiceStatus {
    load_balancer: Option<LoadBalancerStatus>,
    conditions: Option<Vec<StoredCondition>>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct StoredCondition {
    r#type: String,
    status: String,
    reason: String,
}

/// A Service without its metadata, and without the times and messages of its conditions.
pub(super) fn service(stored: &[u8]) -> Result<Service, Status> {
    let StoredService { spec, status } = serde_json::from_slice(stored).map_err(Status::internal)?;
    let condition = |StoredCondition { r#type, status, reason }| Condition {
        type_: r#type,
        status,
        reason,
        last_transition_time: Time(Timestamp::UNIX_EPOCH),
        message: String::new(),
        observed_generation: None,
    };
    let status = status.map(|StoredServiceStatus { load_balancer, conditions }| ServiceStatus {
        load_balancer,
        conditions: conditions.map(|conditions| conditions.into_iter().map(condition).collect()),
    });
    Ok(Service { spec, status, ..Service::default() })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admission::{
        external_addresses::{external_ips, load_balancer_ips},
        reserved_ports::address_source,
    };
    use serde_json::json;

    /// Earlier releases accepted a time before the year 0, and stored it like this.
    const UNREADABLE_TIME: &str = "-001-12-31T23:00:00Z";

    #[test]
    fn reads_a_node_with_unreadable_times() {
        let node = json!({
            "spec": {"podCIDR": "10.42.1.0/24", "podCIDRs": ["fd00::/64"], "taints": [{"timeAdded": UNREADABLE_TIME}]},
            "status": {"addresses": [{"type": "InternalIP", "address": "192.0.2.1"}],
                "conditions": [{"lastHeartbeatTime": UNREADABLE_TIME}]}});
        let node: NodeAddresses = serde_json::from_value(node).unwrap();
        assert_eq!(node.pod_cidrs().map(|range| range.to_string()).collect::<Vec<_>>(), ["10.42.1.0/24", "fd00::/64"]);
        assert_eq!(node.host().collect::<Vec<_>>(), ["192.0.2.1"]);
    }

    #[test]
    fn reads_a_service_with_unreadable_times_and_managed_fields() {
        let condition = json!({"type": "rk.io/LoadBalancer", "status": "True", "reason": "Why", "lastTransitionTime": UNREADABLE_TIME});
        let stored = json!({"metadata": {"managedFields": [{"fieldsV1": "DEEP"}]}, "spec": {"externalIPs": ["203.0.113.5"]},
            "status": {"conditions": [condition], "loadBalancer": {"ingress": [{"ip": "192.0.2.9"}]}}});
        let deep = format!("{}{{}}{}", r#"{"f:a":"#.repeat(200), "}".repeat(200));
        let read = service(stored.to_string().replace("\"DEEP\"", &deep).as_bytes()).unwrap();
        assert_eq!((external_ips(&read), load_balancer_ips(&read)), (vec!["203.0.113.5"], vec!["192.0.2.9"]));
        assert_eq!(address_source(&read), Some("Why"));
    }
}
