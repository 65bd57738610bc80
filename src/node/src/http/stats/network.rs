//! The network statistics of a pod or the node in the summary.

use jiff::Timestamp;
use serde::Serialize;

use crate::http::interface_counters::InterfaceCounters;

/// The statistics of the default interface and of all interfaces.
#[derive(Serialize)]
pub(super) struct NetworkStats {
    time: Timestamp,
    #[serde(flatten)]
    main: InterfaceStats,
    interfaces: Vec<InterfaceStats>,
}

#[derive(Clone, Serialize)]
#[serde(rename_all = "camelCase")]
struct InterfaceStats {
    name: String,
    rx_bytes: u64,
    rx_errors: u64,
    tx_bytes: u64,
    tx_errors: u64,
}

impl NetworkStats {
    /// Returns `None` if there is no interface.
    pub(super) fn from_counters(traffic: Vec<InterfaceCounters>, time: Timestamp) -> Option<NetworkStats> {
        let interface = |InterfaceCounters { interface, received, sent }| InterfaceStats {
            name: interface,
            rx_bytes: received.bytes,
            rx_errors: received.errors,
            tx_bytes: sent.bytes,
            tx_errors: sent.errors,
        };
        let interfaces: Vec<InterfaceStats> = traffic.into_iter().map(interface).collect();
        let main = interfaces.iter().find(|one| one.name == "eth0").or(interfaces.first())?.clone();
        Some(NetworkStats { time, main, interfaces })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::interface_counters::DirectionCounters;
    use serde_json::{Value, json};

    #[test]
    fn default_interface_is_reported_at_top_level() {
        let traffic = |name: &str, bytes| {
            let counters = |bytes| DirectionCounters { bytes, packets: 1, errors: 0, dropped: 0 };
            InterfaceCounters { interface: name.into(), received: counters(bytes), sent: counters(bytes + 1) }
        };
        let one = |name: &str, bytes: u64| -> Value {
            json!({"name": name, "rxBytes": bytes, "rxErrors": 0, "txBytes": bytes + 1, "txErrors": 0})
        };
        let network = NetworkStats::from_counters(vec![traffic("net1", 5), traffic("eth0", 7)], Timestamp::UNIX_EPOCH);
        let mut wanted = one("eth0", 7);
        wanted["time"] = json!("1970-01-01T00:00:00Z");
        wanted["interfaces"] = json!([one("net1", 5), one("eth0", 7)]);
        assert_eq!(serde_json::to_value(network).unwrap(), wanted);
        assert!(NetworkStats::from_counters(Vec::new(), Timestamp::UNIX_EPOCH).is_none());
    }
}
