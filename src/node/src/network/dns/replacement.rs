//! Hands cluster DNS over to a DNS server that the administrator runs, after `--disable coredns`. Pure.
//!
//! Servers publish that flag as the Service [`MARKER`], because every node watches Services and has them in its offline
//! cache. The built-in server keeps responding until a replacement exists, so the flag alone does not interrupt DNS.

use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Service, ServiceSpec};
use net::{DNS_REPLACEMENT_PREFIX, ServicePort, ServiceTable};

use super::PORT;
use crate::network::ip_family::Family;
use crate::network::proxy_service::system_service;

/// The namespace of the marker and of the replacement. A tenant's Service must not be able to receive all queries.
pub const NAMESPACE: &str = "kube-system";
/// The name of the headless Service that exists while the servers have `--disable coredns`.
pub const MARKER: &str = "rk-coredns-disabled";
/// The marker's annotation with the cluster DNS address.
pub const ADDRESS_ANNOTATION: &str = "rk.io/cluster-dns";
/// The annotation of the marker, or else of [`SERVICE`], that says what enforces network policies: `rk`, `cni` or
/// `disabled`.
#[doc(hidden)]
pub const POLICIES_ANNOTATION: &str = "rk.io/network-policies";
/// The annotation of [`SERVICE`] that makes nodes with a CNI plugin run DNS pods, if it is `true`.
#[doc(hidden)]
pub const DNS_POD_ANNOTATION: &str = "rk.io/dns-pod";
/// The annotation of [`SERVICE`] with the host address that receives queries without DNS pods. Only clusters with a CNI
/// plugin have it.
#[doc(hidden)]
pub const HOST_ADDRESS_ANNOTATION: &str = "rk.io/dns-host-address";
/// The usual name of the cluster DNS Service.
pub const SERVICE: &str = "kube-dns";

/// The cluster IP that a replacement must have. `None` without `--disable coredns`.
pub fn expected_address(services: &[Arc<Service>]) -> Option<IpAddr> {
    system_service(services, MARKER)?.metadata.annotations.as_ref()?.get(ADDRESS_ANNOTATION)?.parse().ok()
}

/// The cluster DNS address and the Service that has taken it over.
pub fn find(services: &[Arc<Service>]) -> Option<(IpAddr, Arc<Service>)> {
    let address = expected_address(services)?;
    // rk's own Service has no selector. A server of an earlier release creates it in spite of the flag.
    let is_replacement = |spec: &ServiceSpec| {
        spec.selector.as_ref().is_some_and(|selector| !selector.is_empty())
            && spec.cluster_ip.iter().chain(spec.cluster_ips.iter().flatten()).any(|ip| ip.parse() == Ok(address))
            && spec.ports.iter().flatten().any(|port| port.port == i32::from(PORT))
    };
    let mut system = services.iter().filter(|service| service.metadata.namespace.as_deref() == Some(NAMESPACE));
    let service = system.find(|service| service.spec.as_ref().is_some_and(is_replacement))?;
    Some((address, Arc::clone(service)))
}

/// Makes the entries of the replacement at `address` take precedence over the built-in server. They also serve the
/// `fallback` address, which running pods have as their second name server. musl queries both at once.
pub(crate) fn redirect_queries<A: Family>(
    table: &mut ServiceTable<A>,
    address: Option<IpAddr>,
    fallback: Option<IpAddr>,
) {
    let Some(address) = address.and_then(A::from_ip) else { return };
    let mut copies = Vec::new();
    for entry in table.ports.iter_mut().filter(|entry| entry.cluster_ip == Some(address) && entry.port == PORT) {
        entry.name.insert_str(0, DNS_REPLACEMENT_PREFIX);
        copies.extend(fallback.and_then(A::from_ip).map(|fallback| ServicePort {
            name: format!("{}:fallback", entry.name),
            cluster_ip: Some(fallback),
            external_ips: Vec::new(),
            load_balancer_ips: Vec::new(),
            node_port: None,
            ..entry.clone()
        }));
    }
    table.ports.append(&mut copies);
}

/// A stand-in for the deleted `kube-dns` Service in the DNS zone. Applications name it as their resolver.
pub(super) fn dns_alias(services: &[Arc<Service>]) -> Option<Arc<Service>> {
    let address = expected_address(services).filter(|_| system_service(services, SERVICE).is_none())?.to_string();
    let spec =
        ServiceSpec { cluster_ip: Some(address.clone()), cluster_ips: Some(vec![address]), ..Default::default() };
    let mut alias = Service { spec: Some(spec), ..Service::default() };
    (alias.metadata.namespace, alias.metadata.name) = (Some(NAMESPACE.to_owned()), Some(SERVICE.to_owned()));
    Some(Arc::new(alias))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::network::services::table::{self, NodeTopology, SkippedServices};

    const ADDRESS: &str = "10.43.0.10";

    fn marker() -> Arc<Service> {
        let metadata = json!({"namespace": NAMESPACE, "name": MARKER, "annotations": {ADDRESS_ANNOTATION: ADDRESS}});
        Arc::new(serde_json::from_value(json!({"metadata": metadata})).unwrap())
    }

    fn service(namespace: &str, ip: &str, selector: Value) -> Arc<Service> {
        let ports = json!([{"name": "dns", "port": 53, "protocol": "UDP"}, {"name": "metrics", "port": 9153}]);
        let spec = json!({"clusterIP": ip, "selector": selector, "ports": ports});
        let service = json!({"metadata": {"namespace": namespace, "name": SERVICE}, "spec": spec});
        Arc::new(serde_json::from_value(service).unwrap())
    }

    #[test]
    fn needs_the_flag_and_a_system_service_with_the_address_and_a_selector() {
        let pods = || json!({"k8s-app": "kube-dns"});
        assert!(find(&[marker(), service(NAMESPACE, ADDRESS, pods())]).is_some());
        assert!(find(&[service(NAMESPACE, ADDRESS, pods())]).is_none());
        assert!(find(&[marker(), service("shop", ADDRESS, pods())]).is_none());
        assert!(find(&[marker(), service(NAMESPACE, "10.43.0.11", pods())]).is_none());
        assert!(find(&[marker(), service(NAMESPACE, ADDRESS, Value::Null)]).is_none());
    }

    #[test]
    fn replacement_also_serves_the_fallback_address() {
        let services = [service(NAMESPACE, ADDRESS, Value::Null)];
        let mut table: ServiceTable =
            table::build(&services, &[], &NodeTopology::default(), &SkippedServices::default());
        redirect_queries(&mut table, ADDRESS.parse().ok(), "169.254.20.11".parse().ok());
        let entries = table.ports.iter().filter(|entry| entry.name.starts_with(DNS_REPLACEMENT_PREFIX));
        let entries: Vec<_> = entries.map(|entry| format!("{}:{}", entry.cluster_ip.unwrap(), entry.port)).collect();
        assert_eq!(entries, ["10.43.0.10:53", "169.254.20.11:53"]);
    }

    #[test]
    fn the_service_name_resolves_while_no_service_has_it() {
        assert_eq!(dns_alias(&[marker()]).unwrap().spec.as_ref().unwrap().cluster_ip.as_deref(), Some(ADDRESS));
        assert!(dns_alias(&[marker(), service(NAMESPACE, ADDRESS, Value::Null)]).is_none());
        assert!(dns_alias(&[]).is_none());
    }
}
