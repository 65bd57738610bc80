//! The seeded model, which crosses features with ordinary events, and the test of the audit that it relies on.
//!
//! Each step makes one [change](apps::Change) to the applications while one [event](events::Event) happens. The
//! applications that the step has not changed must work as far as the event allows. After the event, all must work, and
//! the audit of effects must pass.
//!
//! CI runs each kind of event once. `RK_SEED` selects another seed, and `cargo xtask effects` runs many longer ones.

mod apps;
mod events;
mod leftovers;
mod testbed;

use crate::compat::Random;
use events::Event;
use rk_tests::need::{self, Need};
use rk_tests::{disk, effects, is_long_form};
use std::time::Instant;
use testbed::Testbed;

const PROGRAMS: &[Need] = &[Need::Program("nft"), Need::Program("iptables-legacy-save"), Need::Program("fallocate")];

#[test]
fn applications_survive_ordinary_events() {
    if !need::met("applications_survive_ordinary_events", &[need::CLUSTER, disk::NEEDS, PROGRAMS].concat()) {
        return;
    }

    let last_seed = if is_long_form() { 8 } else { 1 };
    let chosen = std::env::var("RK_SEED").ok().map(|seed| seed.parse().expect("RK_SEED is a number"));

    for seed in chosen.map_or(1..=last_seed, |seed| seed..=seed) {
        run(seed);
    }
}

/// Runs the events in an order and with details that follow from the seed.
fn run(seed: u64) {
    let mut random = Random(seed);
    let mut testbed = Testbed::start();

    let mut remaining = Event::choose(&mut random);
    while !remaining.is_empty() {
        let index = usize::try_from(random.below(remaining.len() as u64)).expect("the index is below the length");
        let event = remaining.swap_remove(index);
        let change = testbed.apps.choose_change(&mut random);
        let start = Instant::now();
        println!("seed {seed}: {change:?} during {event:?}");

        event.happen(&mut testbed, change, &mut random);
        testbed.assert_all_apps_work();
        effects::audit(&testbed.cluster);
        println!("the step took {:.1?}", start.elapsed());
    }

    testbed.delete_all_pods();
}
