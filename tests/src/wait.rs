//! Checks a condition until it holds or a deadline passes.

use std::fmt::Display;
use std::time::{Duration, Instant};

/// Many conditions start a program, which takes as much CPU time as the shortest interval. The interval grows to a tenth
/// of the time waited, so that long waits leave the CPUs to the cluster.
const SHORTEST_INTERVAL: Duration = Duration::from_millis(100);
const LONGEST_INTERVAL: Duration = Duration::from_millis(500);
/// Longer waits are printed, so that the output of a slow test shows where its time went.
const LONG_WAIT: Duration = Duration::from_secs(5);

/// Waits until `condition` gives a value. At the deadline panics with the last reason it gave.
///
/// # Panics
/// When the condition does not hold within `limit`.
pub fn until<T, E: Display>(what: &str, limit: Duration, condition: impl FnMut() -> Result<T, E>) -> T {
    until_after_changes(what, limit, condition, |_| {})
}

/// Like [`until`]. Between two checks, `wait_for_change` may block for the time that it is given.
pub(crate) fn until_after_changes<T, E: Display>(
    what: &str,
    limit: Duration,
    mut condition: impl FnMut() -> Result<T, E>,
    mut wait_for_change: impl FnMut(Duration),
) -> T {
    let start = Instant::now();
    loop {
        match condition() {
            Ok(value) => {
                if start.elapsed() > LONG_WAIT {
                    eprintln!("waited {:.0?}: {what}", start.elapsed());
                }
                return value;
            }
            Err(last) => assert!(start.elapsed() < limit, "{what}: not within {limit:?}; last: {last}"),
        }
        std::thread::park_timeout((start.elapsed() / 10).clamp(SHORTEST_INTERVAL, LONGEST_INTERVAL));
        // A watch reports nothing about an object that was deleted just before the watch started.
        wait_for_change(limit.saturating_sub(start.elapsed()).min(start.elapsed() + LONGEST_INTERVAL));
    }
}
