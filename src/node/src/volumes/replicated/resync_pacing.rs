//! Slows a resynchronization down to what the receiving disk can write without delaying the pods.
//!
//! DRBD's rate control counts data when it arrives, so it fills all receive buffers if the disk is slow, and each write of
//! a pod then waits behind them. But DRBD requests at most half of the buffers every 100 ms. So their size sets the rate,
//! and this module adjusts it to the disk's latency.

use std::time::Duration;

use nix::unistd::{SysconfVar, sysconf};
use tokio::time::Instant;

use super::disk_monitor::Requests;
use super::loop_device::WriteMode;

const INTERVAL: Duration = Duration::from_secs(1);
/// The highest rate of a resynchronization, in buffer sizes per second.
const BUFFERS_PER_SECOND: u64 = 5;

/// A buffer is a page of memory, but DRBD's rate control always counts it as one block of this size.
const BLOCK_BYTES: u64 = 4096;
/// DRBD rejects a smaller value for `max-buffers`.
const MIN_BUFFERS: u64 = 32;

/// This allows a little more than DRBD's `c-min-rate`.
const MIN_BUFFER_BYTES: u64 = 256 << 10;
const INITIAL_BUFFER_BYTES: u64 = 512 << 10;
const MAX_BUFFER_BYTES: u64 = 32 << 20;
/// Without direct I/O, a loop device flushes the disk for each page, so a long queue would take many seconds.
const BUFFER_BYTES_WITHOUT_DIRECT_IO: u64 = 1 << 20;

/// The buffers grow while the mean time of a write is below the first value, and shrink while it is above the second.
const LOW_LATENCY_MILLISECONDS: u64 = 50;
const HIGH_LATENCY_MILLISECONDS: u64 = 100;

/// The number of receive buffers of a replica that is not being resynchronized.
pub(super) fn normal_buffers(mode: WriteMode) -> u64 {
    let bytes = match mode {
        WriteMode::Direct => MAX_BUFFER_BYTES,
        WriteMode::Buffered | WriteMode::Unconfirmed => BUFFER_BYTES_WITHOUT_DIRECT_IO,
    };
    (bytes / page_bytes()).max(MIN_BUFFERS)
}

fn page_bytes() -> u64 {
    let bytes = sysconf(SysconfVar::PAGE_SIZE).ok().flatten();
    bytes.and_then(|bytes| u64::try_from(bytes).ok()).unwrap_or(BLOCK_BYTES)
}

/// Exists while a replica receives a resynchronization.
pub(super) struct Pacer {
    minor: u16,
    buffer_bytes: u64,
    last_requests: Requests,
    measured_at: Instant,
}

impl Pacer {
    pub(super) fn new(minor: u16) -> Self {
        Self {
            minor,
            buffer_bytes: INITIAL_BUFFER_BYTES,
            last_requests: Requests::read(minor),
            measured_at: Instant::now(),
        }
    }

    pub(super) fn buffers(&self) -> u64 {
        (self.buffer_bytes / BLOCK_BYTES).min(MAX_BUFFER_BYTES / page_bytes())
    }

    /// Returns when the buffers need another size. Cancel-safe.
    pub(super) async fn changed(&mut self) {
        let old_bytes = self.buffer_bytes;
        while self.buffer_bytes == old_bytes {
            tokio::time::sleep_until(self.measured_at + INTERVAL).await;

            let requests = Requests::read(self.minor);
            self.buffer_bytes = next_buffer_bytes(old_bytes, self.last_requests, requests);
            self.last_requests = requests;
            self.measured_at = Instant::now();
        }
    }
}

/// Returns the next size of the buffers, given the disk's counters before and after one interval.
fn next_buffer_bytes(buffer_bytes: u64, before: Requests, after: Requests) -> u64 {
    let writes = after.writes.saturating_sub(before.writes);
    let written_bytes = after.written_bytes.saturating_sub(before.written_bytes);
    let milliseconds = after.write_milliseconds.saturating_sub(before.write_milliseconds);

    // If the network or DRBD limits the rate, a low latency says nothing about larger buffers.
    let is_limited_by_buffers = written_bytes >= buffer_bytes * BUFFERS_PER_SECOND / 2;

    let bytes = match milliseconds.checked_div(writes) {
        Some(latency) if latency > HIGH_LATENCY_MILLISECONDS => buffer_bytes * LOW_LATENCY_MILLISECONDS / latency,
        Some(latency) if latency < LOW_LATENCY_MILLISECONDS && is_limited_by_buffers => buffer_bytes * 3 / 2,
        _ => buffer_bytes,
    };
    bytes.clamp(MIN_BUFFER_BYTES, MAX_BUFFER_BYTES)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// Returns the size of the buffers after 20 seconds with these rates, in bytes per second.
    fn settle(mut buffer_bytes: u64, disk_rate: u64, network_rate: u64) -> u64 {
        for _ in 0..20 {
            let offered_rate = (buffer_bytes * BUFFERS_PER_SECOND).min(network_rate);
            let queued_bytes = if offered_rate > disk_rate { buffer_bytes } else { offered_rate / 10 };
            let second = Requests {
                writes: 10,
                written_bytes: offered_rate.min(disk_rate),
                write_milliseconds: 10 * queued_bytes * 1000 / disk_rate,
                ..Requests::default()
            };
            buffer_bytes = next_buffer_bytes(buffer_bytes, Requests::default(), second);
        }
        buffer_bytes
    }

    #[test]
    fn the_rate_settles_below_that_of_the_disk() {
        for disk_rate in [2 * MIB, 3 * MIB, 10 * MIB, 100 * MIB] {
            for start in [INITIAL_BUFFER_BYTES, MAX_BUFFER_BYTES] {
                let rate = settle(start, disk_rate, u64::MAX) * BUFFERS_PER_SECOND;
                assert!((disk_rate / 2..=disk_rate).contains(&rate), "{rate} on a disk with {disk_rate}");
            }
        }
    }

    #[test]
    fn the_buffers_stay_within_their_limits() {
        assert_eq!(settle(INITIAL_BUFFER_BYTES, 2000 * MIB, u64::MAX), MAX_BUFFER_BYTES);
        assert_eq!(settle(INITIAL_BUFFER_BYTES, 100_000, u64::MAX), MIN_BUFFER_BYTES);
    }

    #[test]
    fn the_buffers_do_not_grow_while_something_else_limits_the_rate() {
        assert_eq!(settle(INITIAL_BUFFER_BYTES, 10 * MIB, MIB), INITIAL_BUFFER_BYTES);
    }

    #[test]
    fn a_disk_that_completes_nothing_causes_no_command() {
        let idle = Requests::default();
        let stalled = Requests { pending: 3, ..idle };

        assert_eq!(next_buffer_bytes(MIB, idle, idle), MIB);
        assert_eq!(next_buffer_bytes(MIB, stalled, stalled), MIB);
    }
}
