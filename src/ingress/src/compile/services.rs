//! Resolves a backend to its Service, port, protocol and endpoints.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Service, ServicePort};
use k8s_openapi::api::discovery::v1::Endpoint;
use k8s_openapi::api::networking::v1::IngressBackend;
use objects::endpoints::{SlicesByService, address, is_ready, is_serving_and_terminating};
use proxy::Protocol;

use super::CompileInputs;

/// The maximum number of Service ports listed in the event about a missing port.
const MAX_LISTED_PORTS: usize = 10;

/// Resolves a backend to its table key, port and Service, or to an event reason and message.
pub(crate) fn find(
    inputs: &CompileInputs<'_>,
    namespace: &str,
    backend: &IngressBackend,
) -> Result<(String, ServicePort, Arc<Service>), (&'static str, String)> {
    let unsupported = || ("BackendUnsupported", "a backend must be a Service in the same namespace".to_owned());
    let wanted = backend.service.as_ref().ok_or_else(unsupported)?;
    let missing = || ("ServiceNotFound", format!("Service {:?} does not exist", wanted.name));
    let service = (inputs.service)(namespace, &wanted.name).ok_or_else(missing)?;
    let spec = service.spec.as_ref();
    if spec.is_some_and(|spec| spec.type_.as_deref() == Some("ExternalName")) {
        let instead = "use a Service without a selector and an EndpointSlice with the address instead";
        return Err((
            "BackendUnsupported",
            format!("Service {:?} is of type ExternalName, which is not supported: {instead}", wanted.name),
        ));
    }
    let port = wanted.port.clone().unwrap_or_default();
    let is_wanted = |one: &&ServicePort| match &port.name {
        Some(name) => one.name.as_ref() == Some(name),
        None => port.number == Some(one.port),
    };
    let ports = spec.and_then(|spec| spec.ports.as_deref()).unwrap_or_default();
    let Some(found) = ports.iter().find(is_wanted) else {
        let wanted_port = port.name.or(port.number.map(|number| number.to_string())).unwrap_or_default();
        let there: Vec<String> = ports.iter().take(MAX_LISTED_PORTS).map(|one| one.port.to_string()).collect();
        let more = if ports.len() > MAX_LISTED_PORTS { " and others" } else { "" };
        let message =
            format!("Service {:?} has no port {wanted_port:?}; its ports are {}{more}", wanted.name, there.join(", "));
        return Err(("ServicePortNotFound", message));
    };
    let found = found.clone();
    Ok((format!("backend/{namespace}/{}/{}", wanted.name, found.port), found, service))
}

/// The namespace, Service name and port number in a key from [`find`].
pub(crate) fn parse_backend_key(key: &str) -> Option<(&str, &str, i32)> {
    let (namespace, rest) = key.strip_prefix("backend/")?.split_once('/')?;
    let (name, port) = rest.split_once('/')?;
    Some((namespace, name, port.parse().ok()?))
}

pub(crate) fn app_protocol(name: Option<&str>) -> Protocol {
    match name {
        Some("kubernetes.io/h2c" | "h2c" | "grpc") => Protocol::H2c,
        Some("https" | "kubernetes.io/wss") => Protocol::Https,
        _ => Protocol::Http,
    }
}

/// The endpoints of a Service port: the ready ones, or else those that are terminating but still serving. A dual-stack
/// pod counts once, with its IPv4 address.
///
/// Most endpoint changes cause no compilation. If another entry depends on the result, add that case to
/// `controller::backends`.
pub(crate) fn endpoints(slices: &SlicesByService<'_>, service: &Service, port: &ServicePort) -> Vec<SocketAddr> {
    let name = port.name.as_deref().unwrap_or_default();
    let those = |fits: fn(&Endpoint) -> bool| {
        let mut places = BTreeSet::new();
        for slice in slices.for_service(service) {
            let ports = slice.ports.iter().flatten().filter(|one| one.name.as_deref().unwrap_or_default() == name);
            for number in ports.filter_map(|one| u16::try_from(one.port?).ok()) {
                let found = slice.endpoints.iter().flatten().filter(|endpoint| fits(endpoint)).filter_map(address);
                // Exclude loopback and link-local addresses, which the proxy would reach from the node itself.
                let found = found.filter(|ip: &IpAddr| !egress::is_special(*ip));
                places.extend(found.map(|ip| SocketAddr::new(ip, number)));
            }
        }
        if places.iter().any(SocketAddr::is_ipv4) {
            places.retain(SocketAddr::is_ipv4);
        }
        places.into_iter().collect::<Vec<_>>()
    };
    let ready = those(is_ready);
    if ready.is_empty() { those(is_serving_and_terminating) } else { ready }
}
