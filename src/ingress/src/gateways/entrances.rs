//! Which ports of the nodes listeners open beside 80 and 443, which all share. While one is open, no program of the nodes gets it:
//! so the administrator says by the GatewayClass which ones are to be had, and whoever makes Gateways gets no others. Pure.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::ops::RangeInclusive;

use objects::gateway::GatewayClass;

use crate::pieces::Doors;

/// Annotation of a GatewayClass: ports that its Gateways may have, such as `8080,9000-9100`.
const PORTS: &str = "rk.io/ports";
/// Where nodes answer servers.
const KUBELET: u16 = 10_250;
/// Each is a socket on every node.
const MOST: usize = 256;

const SHARED: &str = "HTTP is served on port 80, HTTPS and TLS on port 443, TCP and UDP on others";
const NEEDED: &str = "the nodes need this port themselves, or Services for their node ports";
const NOT_ALLOWED: &str =
    "ports beside 80 and 443 are for an administrator to allow: by the annotation rk.io/ports of the GatewayClass";
const OTHERWISE: &str = "an older listener has the port for something else, such as with TLS if this one is without";
const TAKEN: &str = "an older listener has the port: TCP and UDP are for one alone";
const TOO_MANY: &str = "Gateways have 256 ports already";

/// What the cluster itself needs.
#[derive(Clone, Debug)]
pub struct OwnPorts {
    pub api: u16,
    pub node_ports: RangeInclusive<u16>,
}

impl Default for OwnPorts {
    fn default() -> Self {
        Self { api: 6443, node_ports: 30_000..=32_767 }
    }
}

/// The port, if it is not one that all Gateways and Ingresses share.
pub(super) fn apart(port: i32) -> Option<u16> {
    u16::try_from(port).ok().filter(|port| !matches!(port, 80 | 443))
}

/// What Gateways of the class may have.
pub(super) fn allowed(class: &GatewayClass) -> &str {
    class.metadata.annotations.as_ref().and_then(|all| all.get(PORTS)).map_or("", String::as_str)
}

/// Those that count only where they are named one by one: a program of the node, such as SSH's, leaves its port while it starts anew.
const PRIVILEGED: RangeInclusive<u16> = 0..=1023;

fn contain(ranges: &str, port: u16) -> bool {
    let mut ranges = ranges.split(',').map(|range| {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        Some(first.trim().parse::<u16>().ok()?..=last.trim().parse().ok()?)
    });
    let is_named = |range: &RangeInclusive<u16>| range.start() == range.end() || !PRIVILEGED.contains(&port);
    ranges.any(|range| range.is_some_and(|range| range.contains(&port) && is_named(&range)))
}

/// What older listeners have.
#[derive(Default)]
pub(super) struct Entrances {
    /// With TLS or without.
    pub(super) doors: Doors,
    /// Ports for TCP and UDP, with the addresses of their Gateways.
    bare: BTreeSet<(&'static str, u16, Option<Vec<IpAddr>>)>,
}

impl Entrances {
    /// Opens the port of a listener, if it is allowed, or says why not.
    pub(super) fn open(
        &mut self,
        own: &OwnPorts,
        allowed: &str,
        (port, protocol): (i32, &str),
        addresses: Option<&Vec<IpAddr>>,
    ) -> Result<(), &'static str> {
        let bare = ["TCP", "UDP"].into_iter().find(|one| *one == protocol);
        let secure = bare.is_none() && protocol != "HTTP";
        let Some(port) = apart(port) else {
            return if bare.is_none() && (port == 443) == secure { Ok(()) } else { Err(SHARED) };
        };
        if own.node_ports.contains(&port) || [own.api, KUBELET].contains(&port) {
            return Err(NEEDED);
        }
        if !contain(allowed, port) {
            return Err(NOT_ALLOWED);
        }
        let is_tcp = |(protocol, at, _): &(&str, u16, _)| *protocol == "TCP" && *at == port;
        let is_mixed =
            protocol != "UDP" && self.doors.contains_key(&port) && self.bare.iter().any(is_tcp) != bare.is_some();
        match self.doors.get(&port) {
            _ if is_mixed => return Err(OTHERWISE),
            Some(other) if protocol != "UDP" && *other != secure => return Err(OTHERWISE),
            None if self.doors.len() + self.bare.len() >= MOST => return Err(TOO_MANY),
            _ => {}
        }
        if bare.is_some_and(|protocol| !self.bare.insert((protocol, port, addresses.cloned()))) {
            return Err(TAKEN);
        }
        if protocol != "UDP" {
            self.doors.insert(port, secure);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn class(ports: Option<&str>) -> GatewayClass {
        serde_json::from_value(json!({"metadata": {"annotations": ports.map(|ports| json!({PORTS: ports}))}})).unwrap()
    }

    #[test]
    fn a_port_is_used_in_one_way() {
        let (own, class, mut entrances) = (OwnPorts::default(), class(Some("5432,8080,8443")), Entrances::default());
        let mut open = |port, protocol| entrances.open(&own, allowed(&class), (port, protocol), None);
        assert_eq!([open(80, "HTTP"), open(443, "TLS"), open(8080, "HTTP"), open(8443, "HTTPS")], [Ok(()); 4]);
        assert_eq!([open(80, "TLS"), open(443, "HTTP"), open(443, "TCP"), open(443, "UDP")], [Err(SHARED); 4]);
        assert_eq!(
            [open(8080, "HTTP"), open(8080, "HTTPS"), open(8080, "TCP")],
            [Ok(()), Err(OTHERWISE), Err(OTHERWISE)]
        );
        assert_eq!([open(5432, "TCP"), open(5432, "TCP"), open(5432, "HTTP")], [Ok(()), Err(TAKEN), Err(OTHERWISE)]);
        assert_eq!([open(5432, "UDP"), open(5432, "UDP")], [Ok(()), Err(TAKEN)]);
        assert_eq!(entrances.doors, Doors::from([(5432, false), (8080, false), (8443, true)]));
    }

    #[test]
    fn the_class_says_which_ports_there_are_and_never_those_of_the_cluster() {
        let open = |ports, port| {
            let class = class(ports);
            Entrances::default().open(&OwnPorts::default(), allowed(&class), (port, "TLS"), None)
        };
        assert_eq!(open(None, 8443), Err(NOT_ALLOWED));
        let some = Some("5432, 9000-9100,rubbish");
        assert_eq!([open(some, 5432), open(some, 9100), open(some, 8443)], [Ok(()), Ok(()), Err(NOT_ALLOWED)]);
        assert_eq!([open(Some("1-1023"), 22), open(Some("22"), 22)], [Err(NOT_ALLOWED), Ok(())]);
        for port in [6443, 10_250, 30_080] {
            assert_eq!(open(Some("1-65535"), port), Err(NEEDED), "{port}");
        }
    }
}
