//! Decides when a node compares the two replicas block by block, with DRBD's online verification. Pure.

use std::time::Duration;

use objects::replicated_volumes::{Comparison, Replica, Replication};

use super::plan::Device;

const INTERVAL_SECONDS: i64 = 7 * 24 * 3600;

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Next {
    /// Nothing is to be done before a change, or before this delay has passed.
    Wait(Option<Duration>),
    Start,
    Store(Box<Replication>),
}

/// `has_started` means that this process has started a comparison, and that the connection has lasted since.
pub(super) fn next(node: &str, record: &Replication, device: Device, has_started: bool, now: i64) -> Next {
    let is_healthy = record.recovery.is_none() && record.replicas.iter().all(Replica::is_current);
    if !is_healthy || !record.formatted || !device.is_in_sync() || device.is_comparing {
        return Next::Wait(None);
    }

    let rescheduled = Replication { next_comparison: Some(now + INTERVAL_SECONDS), ..record.clone() };
    if has_started {
        let comparison = Some(Comparison { time: now, differing_bytes: device.out_of_sync_bytes });
        return Next::Store(Box::new(Replication { comparison, ..rescheduled }));
    }

    let responsible = record.primary.as_deref().unwrap_or(&record.replicas[0].node);
    match record.next_comparison {
        _ if responsible != node => Next::Wait(None),
        // A node of an earlier release has dropped the result from the record.
        None if device.out_of_sync_bytes > 0 => Next::Start,
        Some(due) if due <= now => Next::Start,
        // A later time comes from a wrong clock.
        Some(due) if due <= now + 2 * INTERVAL_SECONDS => Next::Wait(Some(Duration::from_secs(due.abs_diff(now)))),
        _ => Next::Store(Box::new(rescheduled)),
    }
}

#[cfg(test)]
mod tests {
    use objects::replicated_volumes::ReplicaState;

    use super::super::plan::Connection;
    use super::*;

    const NOW: i64 = 1_800_000_000;
    const IN_SYNC: Device = Device::HEALTHY_PRIMARY;

    fn record(next_comparison: Option<i64>) -> Replication {
        let mut record = Replication::new("v".into(), String::new(), 17000, 1 << 30, ["a", "b"]);
        record.replicas.iter_mut().for_each(|replica| replica.state = ReplicaState::Current);
        Replication { epoch: 1, formatted: true, primary: Some("b".into()), next_comparison, ..record }
    }

    #[test]
    fn the_primary_compares_once_a_week() {
        let on = |node, due| next(node, &record(due), IN_SYNC, false, NOW);
        let scheduled = Next::Store(Box::new(record(Some(NOW + INTERVAL_SECONDS))));

        assert_eq!(on("b", None), scheduled);
        assert_eq!(on("b", Some(i64::MAX)), scheduled);
        assert_eq!(on("b", Some(NOW + 5)), Next::Wait(Some(Duration::from_secs(5))));
        assert_eq!(on("b", Some(NOW)), Next::Start);
        assert_eq!(on("a", Some(NOW)), Next::Wait(None));
    }

    #[test]
    fn only_a_complete_comparison_has_a_result() {
        let due = record(Some(0));
        let after_start = |device| next("b", &due, device, true, NOW);
        assert_eq!(after_start(Device { is_comparing: true, ..IN_SYNC }), Next::Wait(None));
        assert_eq!(after_start(Device { connection: Connection::Connecting, ..IN_SYNC }), Next::Wait(None));

        let Next::Store(stored) = after_start(Device { out_of_sync_bytes: 4096, ..IN_SYNC }) else {
            panic!("no result");
        };
        assert!(due.allows("b", &stored));
        assert!(objects::replicated_volumes::degradation(&stored, |_| true).unwrap().contains("differed in 4 KiB"));
    }
}
