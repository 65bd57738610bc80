//! Which listeners of a Gateway and its ListenerSets cannot be told apart: the first of them is served. Pure.

use std::collections::{BTreeMap, BTreeSet};

use objects::gateway::Listener;

use super::demands::Refusal;

const PROTOCOL: Refusal = (
    "ProtocolConflict",
    "an earlier listener of the Gateway, or of its ListenerSets, has the port for another protocol",
);
const HOSTNAME: Refusal =
    ("HostnameConflict", "an earlier listener of the Gateway, or of its ListenerSets, has the same host at this port");

/// Whether a listener is refused for the sake of another one.
pub(super) fn is_conflict(reason: &str) -> bool {
    [PROTOCOL, HOSTNAME].iter().any(|(one, _)| *one == reason)
}

/// What listeners that are served have.
#[derive(Default)]
pub(super) struct Claims {
    /// By Gateways, each by its place, and their ports.
    ports: BTreeMap<(usize, i32, bool), Claim>,
}

struct Claim {
    protocol: &'static str,
    hosts: BTreeSet<String>,
}

/// What goes by one port together, and whether that is one for datagrams.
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

impl Claims {
    /// Why the listener is not served beside the earlier ones.
    pub(super) fn refusal(&self, gateway: usize, listener: &Listener) -> Option<Refusal> {
        let (protocol, datagrams) = family(listener);
        let claim = self.ports.get(&(gateway, listener.port, datagrams))?;
        if claim.protocol != protocol {
            return Some(PROTOCOL);
        }
        claim.hosts.contains(&host(listener)).then_some(HOSTNAME)
    }

    /// Notes one that is served.
    pub(super) fn note(&mut self, gateway: usize, listener: &Listener) {
        let (protocol, datagrams) = family(listener);
        let claim = self.ports.entry((gateway, listener.port, datagrams));
        claim.or_insert_with(|| Claim { protocol, hosts: BTreeSet::new() }).hosts.insert(host(listener));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_listener_has_a_port_and_a_host() {
        let listener = |port: i32, protocol: &str, host: &str| Listener {
            port,
            protocol: protocol.to_owned(),
            hostname: Some(host.to_owned()),
            ..Listener::default()
        };
        let mut claims = Claims::default();
        claims.note(0, &listener(443, "HTTPS", "A.example"));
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
