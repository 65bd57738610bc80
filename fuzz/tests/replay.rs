//! Runs every seed of `seeds.txt` through its target, without a fuzzer.

#[path = "../src/seeds.rs"]
mod seeds;

use std::panic;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Includes the panics that tokio catches in its tasks.
static PANICS: AtomicUsize = AtomicUsize::new(0);

#[test]
fn every_target_gives_the_stated_result_for_its_seeds() {
    let text = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/seeds.txt")).unwrap();
    let seeds = seeds::parse(&text).unwrap();
    let mut names: Vec<_> = seeds.iter().map(|seed| seed.target).collect();
    names.dedup();
    assert_eq!(names, rk_fuzz::TARGETS.iter().map(|(name, _)| *name).collect::<Vec<_>>());

    // Some targets flush their file system. Others keep their directory until the process ends.
    let directory = tempfile::tempdir_in("/dev/shm").unwrap();
    tempfile::env::override_temp_dir(directory.path()).unwrap();
    let print = panic::take_hook();
    panic::set_hook(Box::new(move |info| {
        PANICS.fetch_add(1, Ordering::Relaxed);
        print(info);
    }));

    let mut failures = Vec::new();
    for seed in seeds {
        if seed.target == "images" && !nix::unistd::geteuid().is_root() {
            skip::because!("importing an image needs root");
            continue;
        }
        let harness = rk_fuzz::find(seed.target).unwrap();
        let result = panic::catch_unwind(|| rk_fuzz::run(harness, &seed.input)).ok();
        if PANICS.swap(0, Ordering::Relaxed) > 0 || result != Some(seed.is_accepted) {
            failures.push(format!("{} returned {result:?} for {}", seed.target, seed.input.escape_ascii()));
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}
