//! Finds the two disk faults for which DRBD sends no event: requests that never complete, and a failed flush. It reads
//! the kernel's counters at an interval, and only while a volume of this node is in use.
//!
//! DRBD's own `disk-timeout` is not an option: it makes the kernel panic if the request completes after all.

use std::collections::HashMap;
use std::fs;
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::files::METADATA;
use super::{ReplicaHandle, ReplicatedVolumes, drbd};

const INTERVAL: Duration = Duration::from_secs(5);
/// A disk is hung after this many intervals without progress. SD cards can pause for several seconds.
const HUNG_AFTER_INTERVALS: u32 = 4;
const SECTOR_BYTES: u64 = 512;

/// The requests of a replica's two loop devices.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Requests {
    pub(super) completed: u64,
    pub(super) pending: u64,
    pub(super) writes: u64,
    pub(super) written_bytes: u64,
    /// The sum of the times that the completed writes took.
    pub(super) write_milliseconds: u64,
}

impl Requests {
    pub(super) fn read(minor: u16) -> Self {
        Self::sum(loop_devices(minor))
    }

    fn sum(devices: impl Iterator<Item = PathBuf>) -> Self {
        let lines = devices.filter_map(|device| fs::read_to_string(device.join("stat")).ok());
        lines.fold(Self::default(), |sum, line| sum.with_device(&line))
    }

    /// Adds the `stat` file of a block device.
    fn with_device(self, stat: &str) -> Self {
        let field = |index| stat.split_whitespace().nth(index).and_then(|text| text.parse::<u64>().ok()).unwrap_or(0);
        let [reads, writes, written_sectors, write_milliseconds, in_flight] = [0, 4, 6, 7, 8].map(field);

        Self {
            completed: self.completed + reads + writes,
            pending: self.pending + in_flight,
            writes: self.writes + writes,
            written_bytes: self.written_bytes + written_sectors * SECTOR_BYTES,
            write_milliseconds: self.write_milliseconds + write_milliseconds,
        }
    }
}

/// The sysfs directories of a replica's loop devices.
fn loop_devices(minor: u16) -> impl Iterator<Item = PathBuf> {
    let entries = fs::read_dir(format!("/sys/block/drbd{minor}/slaves")).into_iter().flatten().flatten();
    entries.map(|entry| entry.path())
}

pub(super) fn has_metadata_requests(minor: u16) -> bool {
    let is_metadata = |device: &PathBuf| {
        fs::read_to_string(device.join("loop/backing_file")).is_ok_and(|path| path.trim_end().ends_with(METADATA))
    };
    Requests::sum(loop_devices(minor).filter(is_metadata)).pending > 0
}

#[derive(Default)]
struct Progress {
    last: Requests,
    stalled_intervals: u32,
    has_failed_flush: bool,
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

/// What `/proc/drbd` says about one device.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Counters {
    /// Unlike those of the loop devices, these requests include flushes.
    local_requests: u64,
    peer_requests: u64,
    has_failed_flush: bool,
}

fn read_counters() -> HashMap<u16, Counters> {
    parse_counters(&fs::read_to_string("/proc/drbd").unwrap_or_default())
}

fn parse_counters(status: &str) -> HashMap<u16, Counters> {
    let parse = |(state, line): (&str, &str)| {
        let minor = state.split_once(": cs:")?.0.trim().parse().ok()?;
        let counters = Counters {
            local_requests: drbd::field(line, "lo")?.parse().ok()?,
            peer_requests: drbd::field(line, "pe")?.parse().ok()?,
            has_failed_flush: drbd::field(line, "wo")? != "f",
        };
        Some((minor, counters))
    };
    status.lines().zip(status.lines().skip(1)).filter_map(parse).collect()
}

pub(super) fn has_local_requests(minor: u16) -> bool {
    read_counters().get(&minor).is_some_and(|counters| counters.local_requests > 0)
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
    loop {
        let replicas = state.replicas.borrow().clone();
        let monitored: HashMap<_, _> =
            replicas.values().filter_map(|handle| Some((monitored_minor(handle)?, handle))).collect();
        disks.retain(|minor, _| monitored.contains_key(minor));
        if monitored.is_empty() {
            state.status_changed.notified().await;
            continue;
        }

        let all_counters = read_counters();
        for (minor, handle) in monitored {
            let counters = all_counters.get(&minor).copied().unwrap_or_default();
            let mut requests = Requests::read(minor);
            // DRBD's local requests can also wait for the peer.
            if counters.peer_requests == 0 {
                requests.pending += counters.local_requests;
            }

            let disk = disks.entry(minor).or_default();
            let is_hung = disk.update(requests);
            let was_hung = handle.is_disk_hung.swap(is_hung, Ordering::Relaxed);
            let had_failed_flush = std::mem::replace(&mut disk.has_failed_flush, counters.has_failed_flush);
            if is_hung != was_hung || counters.has_failed_flush != had_failed_flush {
                handle.wake.notify_one();
            }
        }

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
    ns:0 nr:8 dw:8 dr:0 al:8 bm:0 lo:2 pe:1 ua:0 ap:0 ep:1 wo:d oos:0
";
        let failed = Counters { local_requests: 2, peer_requests: 1, has_failed_flush: true };
        assert_eq!(parse_counters(status), HashMap::from([(17000, Counters::default()), (17002, failed)]));
    }
}
