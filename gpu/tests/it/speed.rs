//! The overhead of GPU support on a node, excluding time spent in the driver.

use crate::support::Machine;
use gpu::Gpus;
use std::fs;
use std::time::{Duration, Instant};

const DEADLINE: Duration = Duration::from_secs(60);

/// Uses the fastest attempt, because other load on the machine slows the others.
#[tokio::test]
async fn discovery_takes_under_50_ms_and_allocation_under_20() {
    let machine = Machine::new("gpus 2\n");
    let (mut found, mut given) = (Duration::MAX, Duration::MAX);
    for _ in 0..20 {
        let started = Instant::now();
        let inventory = Gpus::look(machine.settings()).await;
        found = found.min(started.elapsed());
        let started = Instant::now();
        let free: Vec<String> = inventory.resources[0].units.iter().map(|unit| unit.id.clone()).collect();
        let units = inventory.prefer("nvidia.com/gpu", &free, &[], 1);
        inventory.edits(&units, None).unwrap();
        given = given.min(started.elapsed());
    }
    assert!(found <= Duration::from_millis(50) && given <= Duration::from_millis(20), "{found:?}, {given:?}");
}

/// A field of the `/proc` status of the process that waits for the driver's events.
fn watching(machine: &Machine, field: &str) -> u64 {
    let root = machine.path("").display().to_string();
    let processes = fs::read_dir("/proc").unwrap().flatten();
    let status = processes.filter_map(|process| {
        let words = fs::read(process.path().join("cmdline")).ok()?;
        let words: Vec<_> = words.split(|byte| *byte == 0).map(String::from_utf8_lossy).collect();
        let is_it = words.iter().any(|word| word == "watch") && words.iter().any(|word| word.starts_with(&root));
        is_it.then(|| fs::read_to_string(process.path().join("status")).ok())?
    });
    let status = status.last().expect("nobody watches the driver");
    let value = status.lines().find_map(|line| line.strip_prefix(field)).unwrap();
    value.trim().trim_end_matches(" kB").parse().unwrap()
}

#[tokio::test]
async fn event_watcher_is_small_and_idle() {
    let machine = Machine::new("gpus 1\n");
    let gpus = Gpus::watch(machine.settings());
    let _events = machine.events().await;
    let kilobytes = watching(&machine, "VmRSS:");
    assert!(kilobytes <= 8 << 10, "{kilobytes}");
    // The watcher may still be initializing at first.
    let started = Instant::now();
    let mut woken = watching(&machine, "voluntary_ctxt_switches:");
    loop {
        gpus.samples().await.unwrap();
        let before = std::mem::replace(&mut woken, watching(&machine, "voluntary_ctxt_switches:"));
        if woken == before {
            return;
        }
        assert!(started.elapsed() < DEADLINE, "it never rests");
    }
}
