//! Finds the data plane processes of a host. They are not children of rk, so they are found by name and namespace.

use crate::host::Host;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::fs;
use std::os::unix::fs::MetadataExt;

pub const PROXY: &str = "rk-proxy";
pub const DNS: &str = "rk-dns";
pub const PROCESSES: [&str; 3] = [PROXY, DNS, "rk-announcer"];
/// rk logs these messages after it has configured the DNS server, and the proxy for port 80.
pub const CONFIGURED_MESSAGES: [&str; 2] = ["cluster DNS is up", "Gateway traffic port=80"];

/// The live processes with this name on a host.
pub fn processes(host: &Host, name: &str) -> Vec<i32> {
    let namespace = host.network_namespace().metadata().expect("inspect the namespace").ino();
    let all = fs::read_dir("/proc").expect("list the processes").flatten();
    let on_host = all.filter(|entry| fs::metadata(entry.path().join("ns/net")).is_ok_and(|ns| ns.ino() == namespace));
    let named =
        on_host.filter(|entry| fs::read_to_string(entry.path().join("comm")).is_ok_and(|comm| comm.trim() == name));
    named.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect()
}

/// Sends SIGKILL to the processes with this name on a host, and returns their IDs.
///
/// # Panics
/// When there is no such process.
pub fn kill_processes(host: &Host, name: &str) -> Vec<i32> {
    let mut pids = processes(host, name);
    // A draining process may have exited meanwhile.
    pids.retain(|&pid| kill(Pid::from_raw(pid), Signal::SIGKILL).is_ok());
    assert!(!pids.is_empty(), "{name} is not running on {}", host.address);
    pids
}
