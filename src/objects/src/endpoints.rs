//! Groups EndpointSlices by Service, and reads the address and the conditions of an endpoint.

use std::collections::{BTreeSet, HashMap};
use std::str::FromStr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointSlice};

const SERVICE_NAME: &str = "kubernetes.io/service-name";

/// Slices with addresses, of both families, by the namespace and name of their service.
#[derive(Debug, Default)]
pub struct Slices<'a>(HashMap<(&'a str, &'a str), Vec<&'a EndpointSlice>>);

impl<'a> Slices<'a> {
    pub fn new(slices: &'a [Arc<EndpointSlice>]) -> Slices<'a> {
        let mut by_service: HashMap<_, Vec<_>> = HashMap::new();
        for slice in slices.iter().filter(|s| matches!(s.address_type.as_str(), "IPv4" | "IPv6")) {
            let namespace = slice.metadata.namespace.as_deref().unwrap_or_default();
            let labels = slice.metadata.labels.as_ref();
            if let Some(name) = labels.and_then(|l| l.get(SERVICE_NAME)) {
                by_service.entry((namespace, name.as_str())).or_default().push(&**slice);
            }
        }
        Slices(by_service)
    }

    /// Where the API servers are at addresses of a family, as the Service `kubernetes` has them.
    pub fn api<A: FromStr + Ord + Copy>(&self) -> BTreeSet<(A, u16)> {
        let mut places = BTreeSet::new();
        for slice in self.0.get(&("default", "kubernetes")).into_iter().flatten() {
            for port in slice.ports.iter().flatten().filter_map(|port| u16::try_from(port.port?).ok()) {
                places.extend(slice.endpoints.iter().flatten().filter_map(address).map(|ip| (ip, port)));
            }
        }
        places
    }

    pub fn of<'s>(&'s self, service: &'s Service) -> &'s [&'a EndpointSlice] {
        let namespace = service.metadata.namespace.as_deref().unwrap_or_default();
        let name = service.metadata.name.as_deref().unwrap_or_default();
        self.0.get(&(namespace, name)).map_or(&[], Vec::as_slice)
    }
}

/// Its first address, if it is such a one: the others are not used by anyone.
pub fn address<A: FromStr>(endpoint: &Endpoint) -> Option<A> {
    endpoint.addresses.first()?.parse().ok()
}

/// Not told is ready.
pub fn is_ready(endpoint: &Endpoint) -> bool {
    endpoint.conditions.as_ref().and_then(|c| c.ready).unwrap_or(true)
}

/// Able to answer, whether or not it is ending.
pub fn is_serving(endpoint: &Endpoint) -> bool {
    endpoint.conditions.as_ref().and_then(|c| c.serving.or(c.ready)).unwrap_or(true)
}

/// Ending, and still able to answer: taken when nobody else is there.
pub fn is_serving_and_terminating(endpoint: &Endpoint) -> bool {
    is_serving(endpoint) && endpoint.conditions.as_ref().and_then(|c| c.terminating) == Some(true)
}
