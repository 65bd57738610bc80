//! Detects conflicting listeners of a Gateway and its ListenerSets. The first listener wins.

use std::collections::{BTreeMap, BTreeSet};

use objects::gateway::Listener;

use super::gateway_spec::Refusal;

const PROTOCOL: Refusal =
    ("ProtocolConflict", "an earlier listener of the Gateway or its ListenerSets uses this port with another protocol");
const HOSTNAME: Refusal =
    ("HostnameConflict", "an earlier listener of the Gateway or its ListenerSets uses the same hostname on this port");

/// Whether the reason is a conflict with another listener.
pub(super) fn is_conflict(reason: &str) -> bool {
    [PROTOCOL, HOSTNAME].iter().any(|(one, _)| *one == reason)
}

/// The ports and hosts of the accepted listeners.
#[derive(Default)]
pub(super) struct AcceptedListeners {
    /// Keyed by Gateway index, port, and whether it is UDP.
    ports: BTreeMap<(usize, i32, bool), PortUse>,
}

struct PortUse {
    protocol: &'static str,
    hosts: BTreeSet<String>,
}

/// The group of protocols that can share a port, and whether it is UDP.
fn family(listener: &Listener) -> (&'static str, bool) {
    match listener.protocol.as_str() {
        "HTTPS" | "TLS" => ("TLS", false),
        "TCP" => ("TCP", false),
        "UDP" => ("UDP", true),
        _ => ("HTTP", false),
    }
}

fn host(listener: &Listener) -> String {
    listener.hostname.as_deref().unwrap_or_default().to_ascii_lowercase()
}

impl AcceptedListeners {
    /// Why the listener conflicts with an earlier one, if it does.
    pub(super) fn refusal(&self, gateway: usize, listener: &Listener) -> Option<Refusal> {
        let (protocol, datagrams) = family(listener);
        let claim = self.ports.get(&(gateway, listener.port, datagrams))?;
        if claim.protocol != protocol {
            return Some(PROTOCOL);
        }
        claim.hosts.contains(&host(listener)).then_some(HOSTNAME)
    }

    /// Records an accepted listener.
    pub(super) fn record(&mut self, gateway: usize, listener: &Listener) {
        let (protocol, datagrams) = family(listener);
        let claim = self.ports.entry((gateway, listener.port, datagrams));
        claim.or_insert_with(|| PortUse { protocol, hosts: BTreeSet::new() }).hosts.insert(host(listener));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_listener_wins_port_and_hostname() {
        let listener = |port: i32, protocol: &str, host: &str| Listener {
            port,
            protocol: protocol.to_owned(),
            hostname: Some(host.to_owned()),
            ..Listener::default()
        };
        let mut claims = AcceptedListeners::default();
        claims.record(0, &listener(443, "HTTPS", "A.example"));
        for (gateway, listener, wanted) in [
            (0, listener(443, "TLS", "a.example"), Some(HOSTNAME)),
            (0, listener(443, "TLS", "b.example"), None),
            (0, listener(443, "HTTP", "b.example"), Some(PROTOCOL)),
            (0, listener(443, "TCP", ""), Some(PROTOCOL)),
            (0, listener(443, "UDP", ""), None),
            (0, listener(8443, "HTTPS", "a.example"), None),
            (1, listener(443, "HTTPS", "a.example"), None),
        ] {
            assert_eq!(claims.refusal(gateway, &listener), wanted, "{gateway} {listener:?}");
        }
        assert!(is_conflict(HOSTNAME.0) && !is_conflict("PortUnavailable"));
    }
}
