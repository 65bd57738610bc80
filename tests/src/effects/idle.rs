//! Audits the CPU time of an idle rk, with its shims and its data plane.

use super::{Layout, processes, running_pid};
use crate::cluster::Machine;
use nix::time::clock_getcpuclockid;
use nix::unistd::Pid;
use std::time::{Duration, Instant};

/// The duration of one measurement.
const WINDOW: Duration = Duration::from_millis(500);
/// The share of one CPU that a machine may use. It leaves room for the Raft heartbeats and probes of an unoptimized
/// build. A busy loop gets several times as much, even when all tests run at once.
const MAX_CPU_SHARE: f64 = 0.03;

/// Measures once. Periodic work, such as a Lease renewal, may fail one measurement, but not all of them.
pub(super) fn check(machines: &[&Machine]) -> Result<(), String> {
    let processes = processes::list();
    let pids_of = |machine: &Machine| {
        let layout = Layout::of(machine);
        let helpers = processes.iter().filter(|process| process.is_part_of_rk(&layout));
        helpers.map(|process| process.pid).chain(running_pid(machine)).collect::<Vec<i32>>()
    };

    let start = Instant::now();
    let before: Vec<_> = machines.iter().map(|machine| cpu_times(&pids_of(machine))).collect();
    while start.elapsed() < WINDOW {
        std::thread::park_timeout(WINDOW.saturating_sub(start.elapsed()));
    }

    for (machine, before) in machines.iter().zip(before) {
        let used = before.iter().filter_map(|&(pid, time)| cpu_time(pid)?.checked_sub(time));
        let share = used.sum::<Duration>().div_duration_f64(WINDOW);
        if share > MAX_CPU_SHARE {
            return Err(format!("rk uses {:.1}% of a CPU on {}", share * 100.0, machine.name));
        }
    }
    Ok(())
}

fn cpu_times(pids: &[i32]) -> Vec<(i32, Duration)> {
    pids.iter().filter_map(|&pid| Some((pid, cpu_time(pid)?))).collect()
}

/// Returns `None` if the process has exited.
fn cpu_time(pid: i32) -> Option<Duration> {
    let clock = clock_getcpuclockid(Pid::from_raw(pid)).ok()?;
    clock.now().ok().map(Duration::from)
}
