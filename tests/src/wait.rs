//! Polls a condition until it holds or a deadline passes.

use std::fmt::Display;
use std::time::{Duration, Instant};

/// Conditions usually run kubectl, which takes as much CPU time as the shortest interval. The interval grows to a tenth
/// of the time waited, so that long waits leave the CPUs to the cluster.
const SHORTEST_INTERVAL: Duration = Duration::from_millis(100);
const LONGEST_INTERVAL: Duration = Duration::from_millis(500);

/// Waits until `condition` gives a value. At the deadline panics with the last reason it gave.
///
/// # Panics
/// When the condition does not hold within `limit`.
pub fn until<T, E: Display>(what: &str, limit: Duration, mut condition: impl FnMut() -> Result<T, E>) -> T {
    let start = Instant::now();
    loop {
        match condition() {
            Ok(value) => return value,
            Err(last) => assert!(start.elapsed() < limit, "{what}: not within {limit:?}; last: {last}"),
        }
        std::thread::park_timeout((start.elapsed() / 10).clamp(SHORTEST_INTERVAL, LONGEST_INTERVAL));
    }
}
