//! Seeded simulations of three- and five-member clusters with all fault types. A failure prints its seed and trace;
//! `PROOF_SEED=n` repeats it. `cargo xtask chaos` runs 500 seeds of each model.
#![expect(clippy::panic, reason = "a test that finds a contradiction fails")]

use std::ops::Range;

use proof::power_cut::Violation;
use proof::simulation::{self, Tried};

fn all(seeds: Range<u64>) -> Tried {
    by(simulation::run, seeds)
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
        panic!("{first}\nfailed: {seeds:#?}");
    }
    tried
}

#[test]
fn clusters_are_linearizable_seeds_0_to_12() {
    let tried = all(0..12);
    if std::env::var_os(proof::seeds::SEED).is_none() {
        let every = tried.acknowledged > 2_000 && tried.crashes + tried.power_cuts > 6 && tried.partitions > 6;
        assert!(every && tried.watched > 2_000 && tried.stops > 2, "{tried:?}");
        assert!(tried.renewals > 50 && tried.compacted > 500 && tried.full_disks + tried.slow_disks > 5, "{tried:?}");
    }
}

#[test]
fn cluster_with_a_witness_is_linearizable() {
    let tried = by(simulation::run_with_witness, 0..8);
    if std::env::var_os(proof::seeds::SEED).is_none() {
        assert!(tried.acknowledged > 1_000 && tried.crashes + tried.power_cuts + tried.partitions > 6, "{tried:?}");
    }
}

/// The cluster alternates between one and several members.
#[test]
fn scaling_cluster_is_linearizable() {
    let tried = by(simulation::run_growing, 0..8);
    if std::env::var_os(proof::seeds::SEED).is_none() {
        assert!(tried.acknowledged > 2_000 && tried.membership_changes > 20 && tried.slow_disks > 5, "{tried:?}");
    }
}

#[test]
fn healthy_members_keep_working_during_one_way_partitions() {
    by(simulation::run_one_way, 0..4);
}

/// Regression: a leader got a request from a member that it was still adding.
#[test]
fn joining_member_is_not_mistaken_for_removed() {
    by(simulation::run_growing, 20008..20009);
}

/// Regression: a member's Raft core stopped during an election or a leadership transfer, and the member polled it in a
/// busy loop.
#[test]
fn elections_and_transfers_stop_with_the_raft_core() {
    all(1224..1225);
    all(1296..1297);
}

/// One of two voters loses its power while a third member joins.
#[test]
fn a_member_joins_once_power_is_back() {
    all(1326..1327);
}

/// A former leader with uncommitted entries receives a snapshot that conflicts with its log.
#[test]
fn snapshot_replaces_a_conflicting_log() {
    all(3035..3036);
}

/// The leader loses power during a removal, so the outcome is never reported.
#[test]
fn removal_may_succeed_without_a_response() {
    all(3120..3121);
}

#[test]
fn the_same_seed_gives_the_same_run() {
    for seed in [1, 2, 3, 4] {
        let (one, other) = (simulation::traced(seed).unwrap(), simulation::traced(seed).unwrap());
        let differs = one.1.iter().zip(&other.1).position(|(one, other)| one != other);
        let differs = differs.map(|at| (&one.1[at.saturating_sub(8)..=at], &other.1[at.saturating_sub(8)..=at]));
        assert_eq!((differs, one.0), (None, other.0), "seed {seed}");
    }
}
