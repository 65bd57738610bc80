//! Reports when the wall clock is set. Timers use the monotonic clock, so a timer that was computed from a wall clock
//! time is wrong afterwards. A host without a battery-backed clock has such a jump after every boot.

use std::os::fd::{AsFd, AsRawFd};
use std::sync::LazyLock;
use std::time::Instant;

use jiff::{SignedDuration, Timestamp};
use nix::errno::Errno;
use nix::sys::time::TimeSpec;
use nix::sys::timerfd::{ClockId, Expiration, TimerFd, TimerFlags, TimerSetTimeFlags};
use tokio::sync::watch;

/// Smaller corrections are ignored.
const TOLERANCE: SignedDuration = SignedDuration::from_secs(5);
/// 1 April 2026. A correct clock cannot be earlier than this release.
pub const EARLIEST_PLAUSIBLE_TIME: Timestamp = Timestamp::constant(1_775_001_600, 0);

static JUMPS: LazyLock<watch::Sender<u64>> = LazyLock::new(|| {
    let thread = std::thread::Builder::new().name("clock".into());
    let failed = |error: std::io::Error| tracing::warn!(%error, "cannot watch for changes of the system clock");
    thread.spawn(move || count_jumps().map_err(|errno| failed(errno.into()))).map_err(failed).ok();
    watch::Sender::new(0)
});

/// The number of jumps so far.
pub fn jumps() -> watch::Receiver<u64> {
    JUMPS.subscribe()
}

fn count_jumps() -> nix::Result<()> {
    let timer = TimerFd::new(ClockId::CLOCK_REALTIME, TimerFlags::TFD_CLOEXEC)?;
    let flags = TimerSetTimeFlags::TFD_TIMER_ABSTIME | TimerSetTimeFlags::TFD_TIMER_CANCEL_ON_SET;
    // The timer never expires. The kernel cancels each read during which the clock is set.
    timer.set(Expiration::OneShot(TimeSpec::new(i64::MAX, 0)), flags)?;
    let mut before = (Timestamp::now(), Instant::now());
    loop {
        match nix::unistd::read(timer.as_fd().as_raw_fd(), &mut [0; 8]) {
            Ok(_) | Err(Errno::ECANCELED | Errno::EINTR) => {}
            Err(errno) => return Err(errno),
        }
        let now = (Timestamp::now(), Instant::now());
        if let Some(by) = jump(before, now) {
            tracing::warn!(seconds = by.as_secs(), "the system clock has jumped; recomputing timers");
            before = now;
            JUMPS.send_modify(|count| *count += 1);
        }
    }
}

/// How much further the wall clock has advanced than the monotonic clock, if that exceeds the tolerance.
fn jump(before: (Timestamp, Instant), now: (Timestamp, Instant)) -> Option<SignedDuration> {
    let elapsed = SignedDuration::try_from(now.1.duration_since(before.1)).unwrap_or_default();
    Some(now.0.duration_since(before.0).saturating_sub(elapsed)).filter(|by| by.abs() > TOLERANCE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_jumps_in_both_directions() {
        let (at, start) = (|second| Timestamp::from_second(second).unwrap(), Instant::now());
        let later = start + std::time::Duration::from_secs(10);
        let by = |second| jump((at(100), start), (at(second), later)).map(|by| by.as_secs());
        assert_eq!([112, 10, 7200].map(by), [None, Some(-100), Some(7090)]);
    }
}
