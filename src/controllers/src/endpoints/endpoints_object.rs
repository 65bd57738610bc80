//! The Endpoints object of one service, for clients that do not know slices. Pure.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{EndpointAddress, Endpoints, Service};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use super::backend::{Backend, Ports, is_headless, publishes_not_ready};
use super::slices::HEADLESS;
use super::subsets::{self, Group};

const OVER_CAPACITY: &str = "endpoints.kubernetes.io/over-capacity";
pub(super) const MANAGED_BY: &str = "endpoints.kubernetes.io/managed-by";

/// The desired object. Fields of `old` that this controller does not manage are kept.
pub(super) fn endpoints(service: &Service, backends: &[Backend], old: Option<&Endpoints>) -> Endpoints {
    let mut groups: BTreeMap<Ports, Group> = BTreeMap::new();
    let publish = publishes_not_ready(service);
    let has_ports = service.spec.as_ref().and_then(|spec| spec.ports.as_ref()).is_some_and(|ports| !ports.is_empty());
    let takes_none = !has_ports && is_headless(service);
    for backend in backends.iter().filter(|b| (publish || !b.terminating) && (takes_none || !b.ports.is_empty())) {
        let group = groups.entry(backend.ports.clone()).or_default();
        let list = if backend.ready { &mut group.ready } else { &mut group.unready };
        list.push(address(backend));
    }
    let mut subsets = subsets::pack(&groups);
    let truncated = subsets::truncate(&mut subsets);
    let mut object = old.cloned().unwrap_or_else(|| Endpoints {
        metadata: ObjectMeta {
            name: service.metadata.name.clone(),
            namespace: service.metadata.namespace.clone(),
            ..ObjectMeta::default()
        },
        subsets: None,
    });
    object.metadata.labels = Some(labels(service));
    if truncated {
        object.metadata.annotations.get_or_insert_default().insert(OVER_CAPACITY.to_owned(), "truncated".to_owned());
    } else if let Some(annotations) = &mut object.metadata.annotations {
        annotations.remove(OVER_CAPACITY);
    }
    object.subsets = Some(subsets).filter(|subsets| !subsets.is_empty());
    object
}

fn address(backend: &Backend) -> EndpointAddress {
    EndpointAddress {
        ip: backend.address.clone(),
        hostname: backend.hostname.clone(),
        node_name: backend.node.clone(),
        target_ref: Some(backend.target.clone()),
    }
}

fn labels(service: &Service) -> BTreeMap<String, String> {
    let mut labels = service.metadata.labels.clone().unwrap_or_default();
    labels.remove(HEADLESS);
    if is_headless(service) {
        labels.insert(HEADLESS.to_owned(), String::new());
    }
    labels.insert(MANAGED_BY.to_owned(), "endpoint-controller".to_owned());
    labels
}

#[cfg(test)]
mod tests {
    use super::super::backend::{self, Family, PortResolver};
    use super::super::tests::{pod, service};
    use super::*;

    #[test]
    fn groups_ready_and_unready_and_omits_terminating() {
        let mut going = pod("c", "10.0.0.3", true);
        going.metadata.deletion_timestamp = going.metadata.creation_timestamp.clone();
        let pods = [pod("b", "10.0.0.2", true), pod("a", "10.0.0.1", false), going];
        let service = service();
        let mut targets = PortResolver::new(&service);
        let backends: Vec<_> = pods.iter().filter_map(|p| backend::backend(&mut targets, p, Family::V4)).collect();
        let object = endpoints(&service, &backends, None);
        let subset = &object.subsets.as_ref().unwrap()[0];
        assert_eq!(subset.addresses.as_ref().unwrap()[0].ip, "10.0.0.2");
        assert_eq!(subset.not_ready_addresses.as_ref().unwrap()[0].ip, "10.0.0.1");
        assert_eq!(subset.addresses.as_ref().unwrap().len(), 1);
        assert_eq!(endpoints(&service, &backends, Some(&object)), object);
    }
}
