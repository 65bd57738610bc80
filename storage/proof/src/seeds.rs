//! Selects the seeds that a test runs: its own range, or one seed from the environment to reproduce a failure.

use std::ops::Range;

/// The environment variable that selects a single seed.
pub const SEED: &str = "PROOF_SEED";

/// The range, or the seed that the environment names.
pub fn chosen(all: Range<u64>) -> Range<u64> {
    let named = std::env::var(SEED).ok().and_then(|seed| seed.parse::<u64>().ok());
    named.map_or(all, |seed| seed..seed + 1)
}
