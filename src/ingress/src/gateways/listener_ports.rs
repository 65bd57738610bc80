//! The node ports that listeners open in addition to the shared ports 80 and 443. No other program on the nodes can use
//! an open port, so Gateways get only the ports that an administrator allows on the GatewayClass.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::ops::RangeInclusive;

use objects::gateway::GatewayClass;

use crate::table_entries::ListenPorts;

/// The GatewayClass annotation with the allowed ports, such as `8080,9000-9100`.
const PORTS: &str = "rk.io/ports";
/// The kubelet API port.
const KUBELET: u16 = 10_250;
/// The limit on ports, because each is a socket on every node.
const MAX_PORTS: usize = 256;

const SHARED: &str = "port 80 is reserved for HTTP and port 443 for HTTPS and TLS; use another port for this protocol";
const RESERVED: &str = "the port is reserved for the API server, the kubelet or NodePort Services";
const NOT_ALLOWED: &str =
    "ports other than 80 and 443 must be allowed by an administrator in the GatewayClass annotation rk.io/ports";
const PROTOCOL_MISMATCH: &str =
    "an older listener uses this port with an incompatible protocol, for example with TLS instead of without";
const TAKEN: &str = "an older listener uses this port; TCP and UDP ports cannot be shared";
const TOO_MANY: &str = "the limit of 256 Gateway ports is reached";

/// The ports that the cluster itself needs.
#[derive(Clone, Debug)]
pub struct ReservedPorts {
    pub api: u16,
    pub node_ports: RangeInclusive<u16>,
}

impl Default for ReservedPorts {
    fn default() -> Self {
        Self { api: 6443, node_ports: 30_000..=32_767 }
    }
}

/// The port, unless it is 80 or 443, which all Gateways and Ingresses share.
pub(super) fn dedicated_port(port: i32) -> Option<u16> {
    u16::try_from(port).ok().filter(|port| !matches!(port, 80 | 443))
}

/// The ports that the class allows.
pub(super) fn allowed(class: &GatewayClass) -> &str {
    class.metadata.annotations.as_ref().and_then(|all| all.get(PORTS)).map_or("", String::as_str)
}

/// Ports that must be listed individually, because a host service such as SSH releases its port while it restarts.
const PRIVILEGED: RangeInclusive<u16> = 0..=1023;

fn contain(ranges: &str, port: u16) -> bool {
    let mut ranges = ranges.split(',').map(|range| {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        Some(first.trim().parse::<u16>().ok()?..=last.trim().parse().ok()?)
    });
    let is_named = |range: &RangeInclusive<u16>| range.start() == range.end() || !PRIVILEGED.contains(&port);
    ranges.any(|range| range.is_some_and(|range| range.contains(&port) && is_named(&range)))
}

/// The ports that older listeners have reserved.
#[derive(Default)]
pub(super) struct ListenerPorts {
    /// The HTTP ports, and whether each uses TLS.
    pub(super) http_ports: ListenPorts,
    /// The TCP and UDP ports, with their Gateways' addresses.
    l4_ports: BTreeSet<(&'static str, u16, Option<Vec<IpAddr>>)>,
}

impl ListenerPorts {
    /// Reserves a listener's port, or returns why it cannot.
    pub(super) fn open(
        &mut self,
        own: &ReservedPorts,
        allowed: &str,
        (port, protocol): (i32, &str),
        addresses: Option<&Vec<IpAddr>>,
    ) -> Result<(), &'static str> {
        let bare = ["TCP", "UDP"].into_iter().find(|one| *one == protocol);
        let secure = bare.is_none() && protocol != "HTTP";
        let Some(port) = dedicated_port(port) else {
            return if bare.is_none() && (port == 443) == secure { Ok(()) } else { Err(SHARED) };
        };
        if own.node_ports.contains(&port) || [own.api, KUBELET].contains(&port) {
            return Err(RESERVED);
        }
        if !contain(allowed, port) {
            return Err(NOT_ALLOWED);
        }
        let is_tcp = |(protocol, at, _): &(&str, u16, _)| *protocol == "TCP" && *at == port;
        let is_mixed = protocol != "UDP"
            && self.http_ports.contains_key(&port)
            && self.l4_ports.iter().any(is_tcp) != bare.is_some();
        match self.http_ports.get(&port) {
            _ if is_mixed => return Err(PROTOCOL_MISMATCH),
            Some(other) if protocol != "UDP" && *other != secure => return Err(PROTOCOL_MISMATCH),
            None if self.http_ports.len() + self.l4_ports.len() >= MAX_PORTS => return Err(TOO_MANY),
            _ => {}
        }
        if bare.is_some_and(|protocol| !self.l4_ports.insert((protocol, port, addresses.cloned()))) {
            return Err(TAKEN);
        }
        if protocol != "UDP" {
            self.http_ports.insert(port, secure);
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
    fn port_has_only_one_protocol() {
        let (own, class, mut entrances) =
            (ReservedPorts::default(), class(Some("5432,8080,8443")), ListenerPorts::default());
        let mut open = |port, protocol| entrances.open(&own, allowed(&class), (port, protocol), None);
        assert_eq!([open(80, "HTTP"), open(443, "TLS"), open(8080, "HTTP"), open(8443, "HTTPS")], [Ok(()); 4]);
        assert_eq!([open(80, "TLS"), open(443, "HTTP"), open(443, "TCP"), open(443, "UDP")], [Err(SHARED); 4]);
        assert_eq!(
            [open(8080, "HTTP"), open(8080, "HTTPS"), open(8080, "TCP")],
            [Ok(()), Err(PROTOCOL_MISMATCH), Err(PROTOCOL_MISMATCH)]
        );
        assert_eq!(
            [open(5432, "TCP"), open(5432, "TCP"), open(5432, "HTTP")],
            [Ok(()), Err(TAKEN), Err(PROTOCOL_MISMATCH)]
        );
        assert_eq!([open(5432, "UDP"), open(5432, "UDP")], [Ok(()), Err(TAKEN)]);
        assert_eq!(entrances.http_ports, ListenPorts::from([(5432, false), (8080, false), (8443, true)]));
    }

    #[test]
    fn class_allows_ports_except_reserved_ones() {
        let open = |ports, port| {
            let class = class(ports);
            ListenerPorts::default().open(&ReservedPorts::default(), allowed(&class), (port, "TLS"), None)
        };
        assert_eq!(open(None, 8443), Err(NOT_ALLOWED));
        let some = Some("5432, 9000-9100,rubbish");
        assert_eq!([open(some, 5432), open(some, 9100), open(some, 8443)], [Ok(()), Ok(()), Err(NOT_ALLOWED)]);
        assert_eq!([open(Some("1-1023"), 22), open(Some("22"), 22)], [Err(NOT_ALLOWED), Ok(())]);
        for port in [6443, 10_250, 30_080] {
            assert_eq!(open(Some("1-65535"), port), Err(RESERVED), "{port}");
        }
    }
}
