//! Code shared by the fuzz targets.

use std::time::{Duration, Instant};

/// The time limit for an input of a few kilobytes, in a debug build on a busy machine.
const TIME_LIMIT: Duration = Duration::from_secs(2);

/// Runs `work` and reports slowness as a fuzzing failure: one request must not block others.
///
/// # Panics
/// If `work` exceeds the time limit.
pub fn quickly<T>(what: &str, work: impl FnOnce() -> T) -> T {
    let begun = Instant::now();
    let done = work();
    assert!(begun.elapsed() < TIME_LIMIT, "{what} took {:?}", begun.elapsed());
    done
}
