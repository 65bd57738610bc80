//! The network interface counters of a pod, read from `/proc/PID/net/dev` of any process in its network namespace. Used
//! by [`super::metrics`] and the usage history.

use std::path::Path;

use runtime::PodStatus;

/// Counters of one interface.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct InterfaceCounters {
    pub(crate) interface: String,
    pub(crate) received: DirectionCounters,
    pub(crate) sent: DirectionCounters,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DirectionCounters {
    pub(crate) bytes: u64,
    pub(crate) packets: u64,
    pub(crate) errors: u64,
    pub(crate) dropped: u64,
}

/// Empty for a host-network pod.
pub(crate) fn for_pod(pod: &PodStatus) -> Vec<InterfaceCounters> {
    let inside = pod.containers.iter().find(|container| container.pid > 0).filter(|_| !pod.spec.host_network);
    let table = inside.and_then(|container| std::fs::read_to_string(format!("/proc/{}/net/dev", container.pid)).ok());
    table.map(|table| table.lines().filter_map(parse_line).collect()).unwrap_or_default()
}

/// The counters of the host's hardware interfaces. Traffic of pods and virtual interfaces passes through these.
pub(crate) fn for_host() -> Vec<InterfaceCounters> {
    let table = std::fs::read_to_string("/proc/self/net/dev").unwrap_or_default();
    let is_device = |one: &InterfaceCounters| Path::new("/sys/class/net").join(&one.interface).join("device").exists();
    table.lines().filter_map(parse_line).filter(is_device).collect()
}

/// Parses `eth0: bytes packets errs drop fifo frame compressed multicast bytes packets errs drop …`. Other lines are
/// headers.
fn parse_line(text: &str) -> Option<InterfaceCounters> {
    let (interface, values) = text.split_once(':')?;
    let interface = interface.trim();
    let values: Vec<u64> = values.split_whitespace().map_while(|value| value.parse().ok()).collect();
    let counters = |from: usize| match values.get(from..from + 4)? {
        [bytes, packets, errors, dropped] => {
            Some(DirectionCounters { bytes: *bytes, packets: *packets, errors: *errors, dropped: *dropped })
        }
        _ => None,
    };
    let (received, sent) = (counters(0)?, counters(8)?);
    (interface != "lo").then(|| InterfaceCounters { interface: interface.to_owned(), received, sent })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interfaces_are_read_without_the_loopback() {
        let table = "Inter-|   Receive                            |  Transmit\n \
            face |bytes    packets errs drop fifo frame compressed multicast|bytes    packets errs drop fifo colls carrier compressed\n    \
            lo:    9    9    9    9    0     0          0         0    9       9    9    9    0     0       0          0\n  \
            eth0: 1000      10    1    2    0     0          0         0 2000      20    3    4    0     0       0          0\n";
        let found: Vec<InterfaceCounters> = table.lines().filter_map(parse_line).collect();
        let received = DirectionCounters { bytes: 1000, packets: 10, errors: 1, dropped: 2 };
        let sent = DirectionCounters { bytes: 2000, packets: 20, errors: 3, dropped: 4 };
        assert_eq!(found, [InterfaceCounters { interface: "eth0".into(), received, sent }]);
    }
}
