//! Allocates cluster IPs and node ports. Allocations are recorded in the store (an IPAddress object per address, a key
//! per port), in the same transaction that writes the Service, so two servers can never allocate the same value.
//! [`crate::tasks::service_repair`] reconciles the records with the Services at startup and periodically.

mod families;
pub(crate) mod service;
pub(crate) mod service_cidrs;

use std::{collections::HashSet, net::IpAddr, ops::RangeInclusive};

use bytes::Bytes;
use ipnet::IpNet;
use objects::{status::Status, strategy::Draft};
use serde_json::{Value, json};
use storage::{Compare, Op, RangeRequest};

use crate::{
    persistence::{encryption::Encryption, registry::Resource},
    state::ServerState,
    support::{encoded, keys},
};

/// The storage prefix of allocated addresses, which is that of the IPAddress kind.
pub(crate) const ADDRESSES: &str = "networking.k8s.io/ipaddresses";
/// The storage prefix of allocated node ports. It has no API kind.
pub(crate) const PORTS: &str = "ranges/nodeports";

/// Additional comparisons and operations for the transaction of a write.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ExtraTxnOps {
    pub(crate) compares: Vec<Compare>,
    pub(crate) ops: Vec<Op>,
}

impl ExtraTxnOps {
    pub(crate) fn is_empty(&self) -> bool {
        self.ops.is_empty()
    }

    /// Address records are API objects, so they are encrypted like other IPAddresses.
    pub(crate) fn encrypted(mut self, encryption: &Encryption) -> Result<ExtraTxnOps, Status> {
        let collection = keys::collection(ADDRESSES, "");
        for op in &mut self.ops {
            if let Op::Put { key, value, .. } = op
                && key.starts_with(collection.as_bytes())
            {
                *value = encryption.encrypt(ADDRESSES, key, value)?.value;
            }
        }
        Ok(self)
    }
}

/// The addresses and ports that a Service holds.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct ServiceAllocations {
    pub(crate) addresses: HashSet<IpAddr>,
    pub(crate) ports: HashSet<u16>,
}

impl ServiceAllocations {
    /// Reads them from a stored Service.
    pub(crate) fn from_service(service: &Value) -> ServiceAllocations {
        let texts = |pointer: &str| {
            service.pointer(pointer).and_then(Value::as_array).into_iter().flatten().filter_map(Value::as_str)
        };
        let single = service.pointer("/spec/clusterIP").and_then(Value::as_str);
        let addresses = texts("/spec/clusterIPs").chain(single).filter_map(|text| text.parse().ok()).collect();
        let ports = service.pointer("/spec/ports").and_then(Value::as_array).into_iter().flatten();
        let node_ports = ports.filter_map(|port| port.get("nodePort"));
        let health = service.pointer("/spec/healthCheckNodePort");
        let ports = node_ports.chain(health).filter_map(Value::as_u64);
        ServiceAllocations {
            addresses,
            ports: ports.filter_map(|p| u16::try_from(p).ok()).filter(|p| *p > 0).collect(),
        }
    }
}

/// The configured Service CIDRs and node port range.
pub(crate) struct Allocators {
    pub(crate) cidrs: Vec<IpNet>,
    pub(crate) ports: RangeInclusive<u16>,
}

impl Allocators {
    pub(crate) fn new(cidrs: &[IpNet], ports: RangeInclusive<u16>) -> Allocators {
        Allocators { cidrs: cidrs.to_vec(), ports }
    }

    /// Chooses missing addresses and ports for a new or updated object. Nothing is allocated until the write commits.
    pub(crate) fn assign(
        &self,
        state: &ServerState,
        resource: &Resource,
        draft: &mut Draft,
        old: Option<&Value>,
    ) -> Result<(), Status> {
        if !resource.is("", "services") {
            return Ok(());
        }
        let with_further = Allocators { cidrs: service_cidrs::usable(state)?, ports: self.ports.clone() };
        service::assign(&with_further, state, draft.tree_mut()?, old)
    }

    /// The record changes that accompany a write. `new` is `None` for a delete.
    pub(crate) fn record_changes(
        &self,
        resource: &Resource,
        new: Option<&Value>,
        old: Option<&Value>,
    ) -> Result<ExtraTxnOps, Status> {
        if !resource.is("", "services") {
            return Ok(ExtraTxnOps::default());
        }
        let (after, before) = (
            new.map(ServiceAllocations::from_service).unwrap_or_default(),
            old.map(ServiceAllocations::from_service).unwrap_or_default(),
        );
        let mut extra = ExtraTxnOps::default();
        for address in after.addresses.difference(&before.addresses) {
            let owner = new.unwrap_or(&Value::Null);
            extra.allocate(address_key(*address), address_record(*address, owner)?);
        }
        for port in after.ports.difference(&before.ports) {
            extra.allocate(port_key(*port), Bytes::from(owner_key(new.unwrap_or(&Value::Null))));
        }
        for address in before.addresses.difference(&after.addresses) {
            extra.ops.push(Op::delete(address_key(*address)));
        }
        for port in before.ports.difference(&after.ports) {
            extra.ops.push(Op::delete(port_key(*port)));
        }
        Ok(extra)
    }
}

impl ExtraTxnOps {
    fn allocate(&mut self, key: Bytes, record: Bytes) {
        self.compares.push(Compare::absent(key.clone()));
        self.ops.push(Op::put(key, record));
    }
}

/// `namespace/name` of a Service.
pub(crate) fn owner_key(service: &Value) -> String {
    format!("{}/{}", encoded::meta_str(service, "namespace"), encoded::meta_str(service, "name"))
}

pub(crate) fn address_key(address: IpAddr) -> Bytes {
    keys::object(ADDRESSES, "", &address.to_string())
}

pub(crate) fn port_key(port: u16) -> Bytes {
    keys::object(PORTS, "", &port.to_string())
}

/// The IPAddress object of an address that a Service holds.
pub(crate) fn address_record(address: IpAddr, service: &Value) -> Result<Bytes, Status> {
    let family = if address.is_ipv4() { "IPv4" } else { "IPv6" };
    let object = json!({
        "metadata": {
            "name": address.to_string(),
            "uid": uuid::Uuid::new_v4().to_string(),
            "creationTimestamp": objects::strategy::deletion::rfc3339(jiff::Timestamp::now()),
            "generation": 1,
            "labels": {
                "ipaddress.kubernetes.io/ip-family": family,
                "ipaddress.kubernetes.io/managed-by": "ipallocator.k8s.io",
            },
        },
        "spec": {"parentRef": {
            "group": "",
            "resource": "services",
            "namespace": encoded::meta_str(service, "namespace"),
            "name": encoded::meta_str(service, "name"),
        }},
    });
    encoded::encode(&object, "networking.k8s.io/v1", "IPAddress")
}

/// Whether the record is absent in this member's view. The transaction's comparisons make the final decision.
fn is_free(state: &ServerState, key: Bytes) -> Result<bool, Status> {
    let request = RangeRequest { key, keys_only: true, ..RangeRequest::default() };
    Ok(state.config.store.range(&request).map_err(Status::internal)?.kvs.is_empty())
}

fn address_is_free(state: &ServerState, address: IpAddr) -> Result<bool, Status> {
    is_free(state, address_key(address))
}

/// The API server's own port is never free, or the Service would take it over on every server.
fn port_is_free(state: &ServerState, port: u16) -> Result<bool, Status> {
    Ok(port != state.config.advertise.port() && is_free(state, port_key(port))?)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resource() -> std::sync::Arc<Resource> {
        crate::persistence::registry::Registry::built_in().load().find("v1", "services").cloned().unwrap()
    }

    #[test]
    fn write_allocates_new_values_and_releases_removed_ones() {
        let allocators = Allocators::new(&[], 30000..=30010);
        let old = json!({"metadata": {"name": "a", "namespace": "d"}, "spec": {
            "clusterIP": "10.0.0.5", "clusterIPs": ["10.0.0.5"], "ports": [{"nodePort": 30001}, {"nodePort": 30002}]}});
        let mut new = old.clone();
        new["spec"]["ports"] = json!([{"nodePort": 30002}, {"nodePort": 30003}]);
        let extra = allocators.record_changes(&resource(), Some(&new), Some(&old)).unwrap();
        assert_eq!(extra.compares, [Compare::absent(port_key(30003))]);
        assert!(extra.ops.contains(&Op::delete(port_key(30001))));
        assert_eq!(extra.ops.len(), 2);
        let removed = allocators.record_changes(&resource(), None, Some(&old)).unwrap();
        assert!(removed.compares.is_empty());
        assert_eq!(removed.ops.len(), 3);
    }
}
