//! Decides when to scan a pod's files again. Pure; the time is a parameter.
//!
//! A pod that used no CPU time has written nothing. Otherwise it is scanned after an interval that adapts to its growth
//! rate, or as soon as the disk's free space has dropped by the pod's headroom. Scanning takes at most a twentieth of
//! the time.

use std::time::{Duration, Instant};

const MIN_INTERVAL: Duration = Duration::from_secs(10);
const MAX_INTERVAL: Duration = Duration::from_secs(300);
/// The interval is at least this multiple of the previous scan's duration.
const INTERVAL_TO_SCAN_RATIO: u32 = 20;

/// Cheap counters that change when a pod writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct WriteIndicators {
    /// The pod's total CPU time, or 0 if it is unknown.
    pub(super) cpu_ns: u64,
    /// Free bytes of the disk.
    pub(super) free: u64,
}

/// The result of a scan.
#[derive(Clone, Copy, Debug)]
pub(super) struct ScanResult {
    pub(super) started_at: Instant,
    pub(super) duration: Duration,
    /// The indicators before the scan.
    pub(super) indicators: WriteIndicators,
    pub(super) used: u64,
    /// The bytes remaining until the nearest limit is reached.
    pub(super) headroom: u64,
}

/// A pod's state between scans.
#[derive(Clone, Copy, Debug)]
pub(super) struct ScanSchedule {
    /// `None`: the pod exceeds its limit and is being evicted.
    last_scan: Option<ScanResult>,
    interval: Duration,
}

impl ScanSchedule {
    pub(super) fn over_limit() -> ScanSchedule {
        ScanSchedule { last_scan: None, interval: MAX_INTERVAL }
    }

    /// The schedule after a scan. `previous` is the schedule before it.
    pub(super) fn after(previous: Option<&ScanSchedule>, scan: ScanResult) -> ScanSchedule {
        let before = previous.and_then(|watch| Some((watch.last_scan?, watch.interval)));
        let interval = match before {
            None => MIN_INTERVAL,
            Some((before, interval)) if scan.used <= before.used => interval * 2,
            // At its current growth rate, the pod will be halfway to its limit by then.
            Some((before, _)) => {
                let spent = scan.started_at.duration_since(before.started_at).as_millis();
                let left = spent * u128::from(scan.headroom) / u128::from(scan.used - before.used) / 2;
                Duration::from_millis(u64::try_from(left).unwrap_or(u64::MAX))
            }
        };
        ScanSchedule { last_scan: Some(scan), interval: interval.clamp(MIN_INTERVAL, MAX_INTERVAL) }
    }

    pub(super) fn is_due(&self, now: Instant, indicators: WriteIndicators) -> bool {
        let Some(last) = &self.last_scan else { return false };
        let idle = indicators.cpu_ns != 0 && indicators.cpu_ns == last.indicators.cpu_ns;
        let since = now.duration_since(last.started_at);
        let disk_fills = last.indicators.free.saturating_sub(indicators.free) >= last.headroom;
        !idle && since >= last.duration * INTERVAL_TO_SCAN_RATIO && (since >= self.interval || disk_fills)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn scan_result(started_at: Instant, used: u64) -> ScanResult {
        ScanResult {
            started_at,
            duration: Duration::from_millis(1),
            indicators: WriteIndicators { cpu_ns: 5, free: 1000 * MIB },
            used: used * MIB,
            headroom: (100 - used) * MIB,
        }
    }

    fn seconds(count: u64) -> Duration {
        Duration::from_secs(count)
    }

    #[test]
    fn idle_pod_is_not_scanned_and_stable_pod_backs_off() {
        let start = Instant::now();
        let busy = |cpu_ns| WriteIndicators { cpu_ns, free: 1000 * MIB };
        let mut watch = ScanSchedule::after(None, scan_result(start, 1));
        assert!(!watch.is_due(start + seconds(100_000), busy(5)));
        assert!(watch.is_due(start + seconds(10), busy(6)) && !watch.is_due(start + seconds(9), busy(6)));
        for interval in [20, 40, 80, 160, 300, 300] {
            watch = ScanSchedule::after(Some(&watch), scan_result(start, 1));
            assert_eq!(watch.interval, seconds(interval));
        }
        assert!(watch.is_due(start + seconds(300), busy(0)), "without figures time alone decides");
    }

    #[test]
    fn growing_pod_is_scanned_before_it_reaches_the_limit() {
        let start = Instant::now();
        let first = ScanSchedule::after(None, scan_result(start, 0));
        let slow = ScanSchedule::after(Some(&first), scan_result(start + seconds(100), 50));
        assert_eq!(slow.interval, seconds(50));
        let indicators = |free| WriteIndicators { cpu_ns: 9, free: free * MIB };
        let soon = start + seconds(101);
        assert!(
            !slow.is_due(soon, indicators(951)) && slow.is_due(soon, indicators(950)),
            "the disk has lost all its room"
        );
    }

    #[test]
    fn slow_scan_lengthens_the_interval() {
        let start = Instant::now();
        let long = ScanSchedule::after(None, ScanResult { duration: seconds(30), ..scan_result(start, 1) });
        let indicators = WriteIndicators { cpu_ns: 9, free: 0 };
        assert!(!long.is_due(start + seconds(599), indicators) && long.is_due(start + seconds(600), indicators));
        assert!(!ScanSchedule::over_limit().is_due(start + seconds(9999), indicators));
    }
}
