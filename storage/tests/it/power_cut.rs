//! Seeded power failure simulations: 150 here, and thousands with `cargo xtask chaos --model power-cut`. A failure
//! prints its seed, and `PROOF_SEED=n` reproduces it.
#![expect(clippy::panic, reason = "a test that finds a lost write fails")]

use std::ops::Range;

use proof::power_cut::{self, Tried, Violation};

fn all(seeds: Range<u64>) -> Tried {
    by(power_cut::run, seeds)
}

fn by(run: impl Fn(u64) -> Result<Tried, Violation>, seeds: Range<u64>) -> Tried {
    let mut tried = Tried::default();
    let mut bad = Vec::new();
    for seed in proof::seeds::chosen(seeds) {
        match run(seed) {
            Ok(run) => tried.add(&run),
            Err(violation) => bad.push(violation),
        }
    }
    println!("{tried:?}");
    let seeds: Vec<_> = bad.iter().map(|violation| (violation.seed, &violation.what)).collect();
    if let Some(first) = bad.first() {
        panic!("{first}\n{} of the seeds fail: {seeds:#?}", bad.len());
    }
    tried
}

/// Also checks that the simulation really injected faults.
fn thorough(tried: &Tried) {
    if std::env::var_os(proof::seeds::SEED).is_none() {
        let every = tried.acknowledged > 1_000 && tried.power_cuts > 80 && tried.kills > 3;
        assert!(every && tried.disk_failures > 3 && tried.lost_coalesced > 3 && tried.flips_refused > 20, "{tried:?}");
    }
}

#[test]
fn seeds_0_to_75_lose_nothing() {
    thorough(&all(0..75));
}

#[test]
fn seeds_75_to_150_lose_nothing() {
    thorough(&all(75..150));
}

/// Flushes are slow, and more requests arrive during them.
#[test]
fn a_busy_store_loses_nothing() {
    let tried = by(power_cut::run_busy, 0..16);
    if std::env::var_os(proof::seeds::SEED).is_none() {
        assert!(tried.acknowledged > 1_500 && tried.power_cuts > 12 && tried.disk_failures > 5, "{tried:?}");
    }
}
