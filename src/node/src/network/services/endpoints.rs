//! The protocols and target ports of a Service's EndpointSlices. No I/O.

use std::collections::HashMap;

use k8s_openapi::api::discovery::v1::EndpointSlice;
use net::Protocol;

pub use crate::compat::endpoints::*;

/// `TCP` is the default everywhere.
pub fn protocol(name: Option<&str>) -> Option<Protocol> {
    match name.unwrap_or("TCP") {
        "TCP" => Some(Protocol::Tcp),
        "UDP" => Some(Protocol::Udp),
        "SCTP" => Some(Protocol::Sctp),
        _ => None,
    }
}

/// The target port of a Service port in this slice. An unnamed port has the empty name.
pub fn target_port(slice: &EndpointSlice, name: Option<&str>, wanted: Protocol) -> Option<u16> {
    target_ports(slice).get(&(name.unwrap_or_default(), wanted)).copied().flatten()
}

/// All target ports of the slice, by name and protocol.
pub fn target_ports(slice: &EndpointSlice) -> HashMap<(&str, Protocol), Option<u16>> {
    let mut numbers = HashMap::new();
    for port in slice.ports.iter().flatten() {
        if let Some(protocol) = protocol(port.protocol.as_deref()) {
            let number = port.port.and_then(|number| u16::try_from(number).ok());
            numbers.entry((port.name.as_deref().unwrap_or_default(), protocol)).or_insert(number);
        }
    }
    numbers
}
