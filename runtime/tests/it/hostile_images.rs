//! A seeded test that an image cannot make the node open anything outside its store and the container.
//!
//! A worker process pulls or imports [generated images](generate), and mounts and starts them. Two observers watch it:
//!
//! - The images aim their paths and links at a [decoy](decoy), which must not be opened, changed or seen by a container.
//! - `strace` records every open of the worker, the shims and their children, which [`trace`] checks.
//!
//! The worker has its own mount, network and PID namespaces, in which the host's root file system is read-only.
//! `RK_SEED` selects one seed, and `RK_LONG_FORM` runs many.

mod decoy;
mod generate;
mod layers;
mod trace;
mod worker;

use crate::support::{Host, can_run};
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use std::path::Path;
use std::process::Command;
use std::{env, fs};

/// The test starts its own executable as the worker, with this variable set to the test's directory.
const WORKER_DIR: &str = "RK_TEST_WORKER_DIR";
const SEED: &str = "RK_SEED";
const LONG_FORM_SEEDS: u64 = 50;

#[tokio::test(flavor = "multi_thread")]
async fn an_image_cannot_make_the_node_open_host_files() {
    let chosen_seed = env::var(SEED).ok().map(|seed| seed.parse::<u64>().unwrap());
    if let Some(dir) = env::var_os(WORKER_DIR) {
        return worker::run(dir.as_ref(), chosen_seed.unwrap()).await;
    }
    if !can_run() || !can_observe() {
        return;
    }

    let seeds = match chosen_seed {
        Some(seed) => seed..=seed,
        None if env::var_os("RK_LONG_FORM").is_some() => 1..=LONG_FORM_SEEDS,
        None => 1..=1,
    };
    for seed in seeds {
        println!("{SEED}={seed}");
        // The worker uses only its directory and its cgroup, which are removed when it is dropped.
        let host = Host::new().await;
        let dir = host.dir.path().to_owned();
        let findings = std::thread::spawn(move || observe_worker(&dir, seed)).join().unwrap();
        assert!(findings.is_empty(), "{SEED}={seed}:\n{}", findings.join("\n"));
    }
}

fn can_observe() -> bool {
    if Command::new("strace").arg("-V").output().is_err() {
        skip::because!("no strace");
        return false;
    }
    let drivers = fs::read_to_string("/proc/devices").unwrap();
    let major = layers::UNUSED_MAJOR.to_string();
    if drivers.lines().any(|line| line.split_whitespace().next() == Some(&major)) {
        skip::because!("a driver uses the major number {major}");
        return false;
    }
    true
}

/// Runs the worker, and returns what it or the trace found. Changes the namespaces of the calling thread.
fn observe_worker(dir: &Path, seed: u64) -> Vec<String> {
    isolate(dir);

    let log = dir.join("trace");
    let mut command = trace::strace(&log);
    // All processes end with the shell, which is PID 1 and reaps the shims. So `strace` ends even if one of them hangs.
    command.args(["/bin/busybox", "unshare", "--pid", "--fork", "--mount-proc"]);
    command.args(["/bin/busybox", "sh", "-c", r#""$@"; exit $?"#, "sh"]);
    command.arg(env::current_exe().unwrap());
    command.args(["--exact", "hostile_images::an_image_cannot_make_the_node_open_host_files", "--nocapture"]);
    let output = command.env(WORKER_DIR, dir).env(SEED, seed.to_string()).output().unwrap();

    let stdout = String::from_utf8_lossy(&output.stdout);
    let mut findings = trace::check(&String::from_utf8_lossy(&fs::read(&log).unwrap()), dir);
    findings.extend(stdout.lines().filter_map(|line| line.strip_prefix(worker::FINDING)).map(str::to_owned));
    if !output.status.success() {
        findings.push(format!("the worker failed: {}", String::from_utf8_lossy(&output.stderr)));
    }
    println!("{stdout}");
    findings
}

/// Protects the host from a runtime that has a flaw. On a tmpfs, the store also does not wait for the disk.
fn isolate(dir: &Path) {
    let none: Option<&str> = None;
    unshare(CloneFlags::CLONE_FS | CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_NEWNET).unwrap();
    mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_SLAVE, none).unwrap();
    for writable in [dir, Path::new("/run/netns")] {
        fs::create_dir_all(writable).unwrap();
        mount(Some("tmpfs"), writable, Some("tmpfs"), MsFlags::empty(), Some("size=1g,mode=755")).unwrap();
    }
    mount(none, "/", none, MsFlags::MS_REMOUNT | MsFlags::MS_BIND | MsFlags::MS_RDONLY, none).unwrap();

    assert!(Command::new("/bin/busybox").args(["ip", "link", "set", "lo", "up"]).status().unwrap().success());
}
