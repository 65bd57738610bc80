//! The Service that stands for the built-in Ingress proxy. It has no endpoints: each node forwards its cluster IP to
//! its own proxy, so no object changes when nodes join or leave. Pure.

use std::collections::BTreeSet;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Service;
use net::{Endpoint, Protocol, ServiceTable};

use crate::network::ip_family::Family;

pub const NAMESPACE: &str = objects::load_balancers::INGRESS_SERVICE.0;
pub const NAME: &str = objects::load_balancers::INGRESS_SERVICE.1;
/// The Service's name in k3s. It is only a DNS name, because Helm refuses to install a chart over an existing Service.
const K3S_NAME: &str = "traefik";

/// Points the Service's entries to the proxy at `address`. Entries for ports that are not `open` reject connections,
/// because another program may listen on such a port.
pub(crate) fn add_endpoints<A: Family>(table: &mut ServiceTable<A>, address: A, open: &BTreeSet<u16>) {
    let prefix = format!("{NAMESPACE}/{NAME}:");
    for entry in &mut table.ports {
        if entry.name.starts_with(&prefix) && entry.protocol == Protocol::Tcp && open.contains(&entry.port) {
            entry.endpoints = vec![Endpoint { ip: address, port: entry.port, local: true }];
        }
    }
}

/// A copy of the Service under its k3s name, for the DNS zone. `None` if a real Service has that name.
pub(crate) fn dns_alias(services: &[Arc<Service>]) -> Option<Arc<Service>> {
    if system_service(services, K3S_NAME).is_some() {
        return None;
    }
    let mut alias = system_service(services, NAME)?.clone();
    alias.metadata.name = Some(K3S_NAME.to_owned());
    Some(Arc::new(alias))
}

/// The Service of this name in `kube-system`.
pub(crate) fn system_service<'a>(services: &'a [Arc<Service>], name: &str) -> Option<&'a Service> {
    services.iter().map(Arc::as_ref).find(|service| {
        service.metadata.name.as_deref() == Some(name) && service.metadata.namespace.as_deref() == Some(NAMESPACE)
    })
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use serde_json::json;

    use super::*;
    use crate::network::services::table::{self, NodeTopology, SkippedServices};

    fn service(namespace: &str, name: &str) -> Arc<Service> {
        let ports = json!([{"name": "web", "port": 80}, {"name": "websecure", "port": 443}]);
        let spec = json!({"clusterIP": "10.43.1.1", "ports": ports});
        let service = json!({"metadata": {"namespace": namespace, "name": name}, "spec": spec});
        Arc::new(serde_json::from_value(service).unwrap())
    }

    #[test]
    fn only_open_ports_of_the_proxy_get_an_endpoint() {
        let services = [service(NAMESPACE, NAME), service("shop", NAME)];
        let mut table = table::build(&services, &[], &NodeTopology::default(), &SkippedServices::default());
        add_endpoints(&mut table, Ipv4Addr::new(10, 42, 0, 1), &BTreeSet::from([443]));
        let served: Vec<_> = table.ports.iter().filter(|entry| !entry.endpoints.is_empty()).collect();
        assert_eq!(served.len(), 1);
        assert_eq!((served[0].name.as_str(), served[0].endpoints[0].port), ("kube-system/rk-ingress:websecure", 443));
    }

    #[test]
    fn a_real_traefik_service_replaces_the_alias() {
        let alias = dns_alias(&[service(NAMESPACE, NAME), service("shop", K3S_NAME)]).unwrap();
        assert_eq!(alias, service(NAMESPACE, K3S_NAME));
        assert!(dns_alias(&[service(NAMESPACE, NAME), service(NAMESPACE, K3S_NAME)]).is_none());
        assert!(dns_alias(&[]).is_none());
    }
}
