//! Groups EndpointSlices by Service, and reads the address and the conditions of an endpoint.

use std::collections::{BTreeSet, HashMap};
use std::str::FromStr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointSlice};

const SERVICE_NAME: &str = "kubernetes.io/service-name";

/// The IPv4 and IPv6 EndpointSlices, indexed by their Service's namespace and name.
#[derive(Debug, Default)]
pub struct SlicesByService<'a>(HashMap<(&'a str, &'a str), Vec<&'a EndpointSlice>>);

impl<'a> SlicesByService<'a> {
    pub fn new(slices: &'a [Arc<EndpointSlice>]) -> SlicesByService<'a> {
        let mut by_service: HashMap<_, Vec<_>> = HashMap::new();
        for slice in slices.iter().filter(|s| matches!(s.address_type.as_str(), "IPv4" | "IPv6")) {
            let namespace = slice.metadata.namespace.as_deref().unwrap_or_default();
            let labels = slice.metadata.labels.as_ref();
            if let Some(name) = labels.and_then(|l| l.get(SERVICE_NAME)) {
                by_service.entry((namespace, name.as_str())).or_default().push(&**slice);
            }
        }
        SlicesByService(by_service)
    }

    /// The API servers' addresses and ports in one IP family, from the `kubernetes` Service.
    pub fn api<A: FromStr + Ord + Copy>(&self) -> BTreeSet<(A, u16)> {
        let mut endpoints = BTreeSet::new();
        for slice in self.0.get(&("default", "kubernetes")).into_iter().flatten() {
            for port in slice.ports.iter().flatten().filter_map(|port| u16::try_from(port.port?).ok()) {
                endpoints.extend(slice.endpoints.iter().flatten().filter_map(address).map(|ip| (ip, port)));
            }
        }
        endpoints
    }

    pub fn for_service<'s>(&'s self, service: &'s Service) -> &'s [&'a EndpointSlice] {
        let namespace = service.metadata.namespace.as_deref().unwrap_or_default();
        let name = service.metadata.name.as_deref().unwrap_or_default();
        self.0.get(&(namespace, name)).map_or(&[], Vec::as_slice)
    }
}

/// The endpoint's first address, if it has the requested type. No consumer uses the others.
pub fn address<A: FromStr>(endpoint: &Endpoint) -> Option<A> {
    endpoint.addresses.first()?.parse().ok()
}

/// An endpoint without the condition is ready.
pub fn is_ready(endpoint: &Endpoint) -> bool {
    endpoint.conditions.as_ref().and_then(|c| c.ready).unwrap_or(true)
}

/// Whether the endpoint can serve requests, even if it is terminating.
pub fn is_serving(endpoint: &Endpoint) -> bool {
    endpoint.conditions.as_ref().and_then(|c| c.serving.or(c.ready)).unwrap_or(true)
}

/// Whether the endpoint is terminating but still serving. Such endpoints are used when no ready one exists.
pub fn is_serving_and_terminating(endpoint: &Endpoint) -> bool {
    is_serving(endpoint) && endpoint.conditions.as_ref().and_then(|c| c.terminating) == Some(true)
}
