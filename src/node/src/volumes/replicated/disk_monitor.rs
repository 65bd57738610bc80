//! Finds the two disk faults for which DRBD sends no event: requests that never complete, and a failed flush. It reads
//! the kernel's counters at an interval, and only while a volume of this node is in use.
//!
//! DRBD's own `disk-timeout` is not an option: it makes the kernel panic if the request completes after all.

use std::collections::HashMap;
use std::fs;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::{ReplicaHandle, ReplicatedVolumes};

const INTERVAL: Duration = Duration::from_secs(5);
/// A disk is hung after this many intervals without progress. SD cards can pause for several seconds.
const HUNG_AFTER_INTERVALS: u32 = 4;

/// The requests of a replica's two loop devices.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Requests {
    completed: u64,
    pub(super) pending: u64,
}

impl Requests {
    pub(super) fn read(minor: u16) -> Self {
        let devices = fs::read_dir(format!("/sys/block/drbd{minor}/slaves")).into_iter().flatten().flatten();
        let lines = devices.filter_map(|device| fs::read_to_string(device.path().join("stat")).ok());
        lines.fold(Self::default(), |sum, line| sum.with_device(&line))
    }

    /// Adds the `stat` file of a block device.
    fn with_device(self, stat: &str) -> Self {
        let field = |index| stat.split_whitespace().nth(index).and_then(|text| text.parse::<u64>().ok()).unwrap_or(0);
        let [reads, writes, in_flight] = [0, 4, 8].map(field);
        Self { completed: self.completed + reads + writes, pending: self.pending + in_flight }
    }
}

#[derive(Default)]
struct Progress {
    last: Requests,
    stalled_intervals: u32,
}

impl Progress {
    /// Returns whether the disk is hung.
    fn update(&mut self, now: Requests) -> bool {
        let is_stalled = self.last.pending > 0 && now.pending > 0 && now.completed == self.last.completed;
        self.stalled_intervals = if is_stalled { self.stalled_intervals.saturating_add(1) } else { 0 };
        self.last = now;
        self.stalled_intervals >= HUNG_AFTER_INTERVALS
    }
}

/// The devices in `/proc/drbd` whose write ordering is no longer `flush`.
fn minors_with_failed_flush(status: &str) -> Vec<u16> {
    let pairs = status.lines().zip(status.lines().skip(1));
    let failed = pairs.filter(|(_, counters)| counters.contains(" wo:") && !counters.contains(" wo:f"));
    failed.filter_map(|(state, _)| state.split_once(": cs:")?.0.trim().parse().ok()).collect()
}

/// `None` if the replica needs no monitoring.
fn monitored_minor(handle: &ReplicaHandle) -> Option<u16> {
    let status = handle.status.borrow();
    let status = status.as_ref()?;
    let is_in_use = status.is_running && status.record.primary.is_some();
    (is_in_use || handle.is_disk_hung.load(Ordering::Relaxed)).then_some(status.record.port)
}

/// Wakes the worker of a replica whose disk has a fault, or has recovered. Never returns.
pub(super) async fn run(state: &ReplicatedVolumes) {
    let mut disks: HashMap<u16, Progress> = HashMap::new();
    let mut known_failures = Vec::new();
    loop {
        let replicas = state.replicas.borrow().clone();
        let monitored: HashMap<_, _> =
            replicas.values().filter_map(|handle| Some((monitored_minor(handle)?, handle))).collect();
        disks.retain(|minor, _| monitored.contains_key(minor));
        if monitored.is_empty() {
            state.status_changed.notified().await;
            continue;
        }

        let failures = minors_with_failed_flush(&fs::read_to_string("/proc/drbd").unwrap_or_default());
        for (minor, handle) in monitored {
            let is_hung = disks.entry(minor).or_default().update(Requests::read(minor));
            let was_hung = handle.is_disk_hung.swap(is_hung, Ordering::Relaxed);
            if is_hung != was_hung || (failures.contains(&minor) && !known_failures.contains(&minor)) {
                handle.wake.notify_one();
            }
        }
        known_failures = failures;

        tokio::time::sleep(INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_is_hung_only_while_pending_requests_make_no_progress() {
        let mut progress = Progress::default();
        let mut is_hung = |writes: u64, pending: u64| {
            let stat = format!("   12   0   96   3   {writes}   0   800   41   {pending}   50   44   0 0 0 0 9 1\n");
            progress.update(Requests::default().with_device(&stat))
        };

        assert!((0..10).all(|_| !is_hung(7, 0)), "an idle disk");
        assert!((8..18).all(|writes| !is_hung(writes, 3)), "a slow disk");
        assert_eq!([17, 17, 17, 17, 18].map(|writes| is_hung(writes, 3)), [false, false, false, true, false]);
    }

    #[test]
    fn finds_the_devices_that_no_longer_flush() {
        let status = "version: 8.4.11 (api:1/proto:86-101)
17000: cs:Connected ro:Secondary/Primary ds:UpToDate/UpToDate C r-----
    ns:0 nr:8 dw:8 dr:0 al:8 bm:0 lo:0 pe:0 ua:0 ap:0 ep:1 wo:f oos:0
17001: cs:Unconfigured
17002: cs:Connected ro:Secondary/Primary ds:UpToDate/UpToDate C r-----
    ns:0 nr:8 dw:8 dr:0 al:8 bm:0 lo:0 pe:0 ua:0 ap:0 ep:1 wo:d oos:0
";
        assert_eq!(minors_with_failed_flush(status), [17002]);
    }
}
