//! Reads the memory, CPU time and disk writes of rk's processes from `/proc`.
//!
//! rk's processes are the server, its data plane processes and one shim per pod. Containers are not counted.

use std::fs;
use std::path::Path;

use anyhow::Context as _;
use nix::unistd::{SysconfVar, sysconf};
use rk_tests::{Host, data_plane};
use serde::Serialize;

use super::subject::Subject;

#[derive(Debug, Default, Clone, Copy, Serialize)]
pub(super) struct Memory {
    /// Proportional set sizes, in KiB.
    pub(super) server_kib: u64,
    pub(super) data_plane_kib: u64,
    pub(super) shims_kib: u64,
    pub(super) shims: u64,
    /// The part of the total that the kernel cannot reclaim without swap. Nearly all of the rest is resident code.
    pub(super) anonymous_kib: u64,
}

impl Memory {
    pub(super) fn total_kib(&self) -> u64 {
        self.server_kib + self.data_plane_kib + self.shims_kib
    }
}

/// Running totals since each process started, over all of rk's processes.
#[derive(Debug, Clone, Copy)]
pub(super) struct Totals {
    pub(super) cpu_seconds: f64,
    pub(super) written_bytes: u64,
}

pub(super) fn memory(subject: &Subject) -> anyhow::Result<Memory> {
    node_memory(subject.pid()?, subject.host(), subject.state_dir())
}

/// The memory of a server or an agent with its other processes.
pub(super) fn node_memory(pid: u32, host: &Host, state_dir: &Path) -> anyhow::Result<Memory> {
    let server_kib = pss(pid).context("cannot read rk's memory")?;
    let (data_plane, shims) = (named(host, &data_plane::PROCESSES), shims(state_dir));
    let sum = |pids: &[u32], read: fn(u32) -> Option<u64>| pids.iter().copied().filter_map(read).sum();
    Ok(Memory {
        server_kib,
        data_plane_kib: sum(&data_plane, pss),
        shims_kib: sum(&shims, pss),
        shims: u64::try_from(shims.len())?,
        anonymous_kib: sum(&[&[pid], &data_plane[..], &shims].concat(), anonymous),
    })
}

pub(super) fn totals(subject: &Subject) -> anyhow::Result<Totals> {
    let mut pids = shims(subject.state_dir());
    pids.extend(named(subject.host(), &data_plane::PROCESSES));
    pids.push(subject.pid()?);
    let written = pids.iter().filter_map(|&pid| written_bytes(pid)).sum();
    let cpu = pids.iter().filter_map(|&pid| cpu_seconds(pid)).sum();
    Ok(Totals { cpu_seconds: cpu, written_bytes: written })
}

/// The processes that serve Ingresses. Older executables have no proxy process, and serve them in the server.
pub(super) fn proxy(subject: &Subject) -> anyhow::Result<Vec<u32>> {
    let pids = named(subject.host(), &[data_plane::PROXY]);
    Ok(if pids.is_empty() { vec![subject.pid()?] } else { pids })
}

/// The processes with these names on the host.
fn named(host: &Host, names: &[&str]) -> Vec<u32> {
    names.iter().flat_map(|name| data_plane::processes(host, name)).map(i32::unsigned_abs).collect()
}

/// User and system time of a process.
pub(super) fn cpu_seconds(pid: u32) -> Option<f64> {
    let ticks = ticks(&fs::read_to_string(format!("/proc/{pid}/stat")).ok()?)?;
    let per_second = sysconf(SysconfVar::CLK_TCK).ok()??;
    Some(f64::from(u32::try_from(ticks).ok()?) / f64::from(u32::try_from(per_second).ok()?))
}

/// utime + stime, fields 14 and 15 of /proc/PID/stat; the name in field 2 may hold spaces and brackets.
fn ticks(stat: &str) -> Option<u64> {
    let mut fields = stat.rsplit_once(')')?.1.split_whitespace().skip(11);
    Some(fields.next()?.parse::<u64>().ok()? + fields.next()?.parse::<u64>().ok()?)
}

/// The proportional set size, in KiB.
pub(super) fn pss(pid: u32) -> Option<u64> {
    rollup(pid, "Pss")
}

/// The anonymous part of the proportional set size, in KiB.
pub(super) fn anonymous(pid: u32) -> Option<u64> {
    rollup(pid, "Pss_Anon")
}

fn rollup(pid: u32, name: &str) -> Option<u64> {
    field(&format!("/proc/{pid}/smaps_rollup"), name)
}

/// The bytes that a process has written to disk.
pub(super) fn written_bytes(pid: u32) -> Option<u64> {
    field(&format!("/proc/{pid}/io"), "write_bytes")
}

fn field(path: &str, name: &str) -> Option<u64> {
    let text = fs::read_to_string(path).ok()?;
    let (_, value) = text.lines().filter_map(|line| line.split_once(':')).find(|(key, _)| *key == name)?;
    value.split_whitespace().next()?.parse().ok()
}

/// A process and its children.
pub(super) fn family(pid: u32) -> Vec<u32> {
    let is_child =
        |child: &u32| fs::read_to_string(format!("/proc/{child}/stat")).is_ok_and(|stat| parent(&stat) == Some(pid));
    std::iter::once(pid).chain(running().into_iter().filter(is_child)).collect()
}

/// Field 4 of /proc/PID/stat.
fn parent(stat: &str) -> Option<u32> {
    stat.rsplit_once(')')?.1.split_whitespace().nth(1)?.parse().ok()
}

/// All processes of the machine.
fn running() -> Vec<u32> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect()
}

/// The shims whose pod directory is under `state`.
pub(crate) fn shims(state: &Path) -> Vec<u32> {
    let state = state.display().to_string();
    let is_shim = |pid: &u32| {
        let command = fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        let mut arguments = command.split('\0').skip(1);
        arguments.next() == Some("shim") && arguments.any(|argument| argument.starts_with(&state))
    };
    running().into_iter().filter(is_shim).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_time_is_found_behind_any_process_name() {
        assert_eq!(ticks("7 (a) b) S 1 1 1 0 -1 4 5 6 7 8 30 12 0 0 20 0"), Some(42));
        assert_eq!(ticks("7 (rk) S 1"), None);
    }

    #[test]
    fn finds_children_by_parent_pid() {
        assert_eq!(parent("7 (a) b) S 42 1 1 0"), Some(42));
        let own = std::process::id();
        assert_eq!(family(own).first(), Some(&own));
        assert!(family(std::os::unix::process::parent_id()).contains(&own));
    }

    #[test]
    fn this_process_has_memory_and_no_shims() {
        assert!(pss(std::process::id()).is_some_and(|kib| kib > 0));
        assert!(shims(Path::new("/run/no-such-state")).is_empty());
    }
}
