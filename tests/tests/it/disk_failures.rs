//! Full, failing and corrupted disks.

use nix::sys::signal::Signal;
use rk_tests::need::{self, Need};
use rk_tests::process::check;
use rk_tests::{Cluster, kubectl::Kubectl};
use std::fs::OpenOptions;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(60);

/// A mounted file system that is unmounted on drop.
struct Mounted(PathBuf);

impl Mounted {
    fn new(options: &str, what: &Path, place: &Path) -> Self {
        std::fs::create_dir_all(place).expect("make the mount point");
        check(Command::new("mount").args(options.split(' ')).args([what, place]), None).expect("mount it");
        Self(place.to_owned())
    }

    /// A tmpfs of the given size.
    fn small(place: &Path, megabytes: u32) -> Self {
        Self::new(&format!("-t tmpfs -o size={megabytes}m"), Path::new("tmpfs"), place)
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        if let Err(error) = check(Command::new("umount").arg("--lazy").arg(&self.0), None) {
            eprintln!("{error:#}");
        }
    }
}

/// Fills the file system, and returns the file to delete to free it.
fn fill(place: &Path) -> PathBuf {
    let ballast = place.join("ballast");
    let mut fill = Command::new("sh");
    fill.args(["-c", "cat /dev/zero > \"$0\""]).arg(&ballast);
    assert!(check(&mut fill, None).is_err(), "it is filled until it is full");
    ballast
}

/// Writes 512 KiB at a time until a write fails. The log's preallocated space may accept a few.
fn write_until_refused(kubectl: &Kubectl<'_>, folder: &Path) -> String {
    let large = folder.join("large");
    std::fs::write(&large, "x".repeat(500_000)).expect("write half a megabyte");
    let file = format!("--from-file=k={}", large.display());
    let refused = (0..400).find_map(|n| kubectl.run(&["create", "configmap", &format!("large{n}"), &file]).err());
    format!("{:#}", refused.expect("such a disk takes no more"))
}

fn assert_reports_full_disk(kubectl: &Kubectl<'_>) {
    let checks = kubectl.fails(&["get", "--raw", "/readyz"], None);
    assert!(checks.contains("disk-space failed: the disk is full"), "{checks}");
    assert_eq!(kubectl.ok(&["get", "--raw", "/livez"]), "ok");
}

#[test]
fn full_disk_is_reported_and_loses_no_data() {
    if !need::met("full_disk_is_reported_and_loses_no_data", need::CLUSTER) {
        return;
    }
    let folder = tempfile::tempdir().expect("make a folder");
    let mut cluster = Cluster::prepare(&["--disable-agent"]);
    let place = cluster.server.data_dir();
    let _disk = Mounted::small(&place, 96);
    cluster.server.start();
    cluster.api_answers();
    cluster.kubectl(|kubectl| {
        kubectl.ok(&["create", "configmap", "before", "--from-literal=k=v"]);
        let ballast = fill(&place);
        let error = write_until_refused(kubectl, folder.path());
        assert!(error.contains("no space left"), "{error}");
        assert_eq!(kubectl.ok(&["get", "configmap", "before", "-o", "jsonpath={.data.k}"]), "v", "reads go on");
        assert_reports_full_disk(kubectl);
        std::fs::remove_file(&ballast).expect("free space");
        kubectl.until(TIMEOUT, &["get", "--raw", "/readyz"], |text| text == "ok");
        kubectl.until(TIMEOUT, &["create", "configmap", "after", "--from-literal=k=v"], |_| true);
    });
    cluster.server.stop(Signal::SIGKILL);
    cluster.server.start();
    cluster.api_answers();
    cluster.kubectl(|kubectl| {
        kubectl.ok(&["get", "configmap", "before", "after"]);
    });
}

#[test]
fn server_with_a_full_disk_leaves_the_endpoints_until_space_is_freed() {
    if !need::met("server_with_a_full_disk_leaves_the_endpoints_until_space_is_freed", need::CLUSTER) {
        return;
    }
    let folder = tempfile::tempdir().expect("make a folder");
    let mut cluster = Cluster::prepare(&["--disable-agent"]);
    let place = cluster.server.data_dir();
    let _disk = Mounted::small(&place, 96);
    cluster.server.start();
    cluster.api_answers();
    for name in ["two", "three"] {
        cluster.join_server(name, &["--disable-agent"]);
    }
    let until_listed = |listed: bool| {
        let get = ["get", "endpointslice", "kubernetes", "-o", "jsonpath={.endpoints[*].addresses[0]}"];
        let accept = |text: &str| {
            let addresses: Vec<_> = text.split(' ').collect();
            addresses.len() == 2 + usize::from(listed)
                && addresses.contains(&cluster.server.host.address.as_str()) == listed
        };
        cluster.servers[0].kubectl(|kubectl| kubectl.until(TIMEOUT, &get, accept));
    };
    until_listed(true);
    let ballast = fill(&place);
    let error = cluster.kubectl(|kubectl| write_until_refused(kubectl, folder.path()));
    assert!(error.contains("the disk is full"), "{error}");
    until_listed(false);
    cluster.kubectl(assert_reports_full_disk);
    assert!(cluster.server.log().contains("the datastore's disk is full"), "{}", cluster.server.log());
    std::fs::remove_file(ballast).expect("free space");
    until_listed(true);
    cluster.api_answers();
}

/// The server's file system is backed by a file on a full file system, so writes are lost and the kernel reports that
/// on flush.
#[test]
fn disk_failure_stops_server_and_loses_no_acknowledged_write() {
    let needs = [need::CLUSTER, &[Need::Program("mkfs.ext4"), Need::File("/dev/loop-control")]].concat();
    if !need::met("disk_failure_stops_server_and_loses_no_acknowledged_write", &needs) {
        return;
    }
    let folder = tempfile::tempdir().expect("make a folder");
    let mut cluster = Cluster::prepare(&["--disable-agent"]);
    let place = cluster.server.data_dir();
    let below = folder.path().join("below");
    let _below = Mounted::small(&below, 64);
    let image = below.join("image");
    check(Command::new("truncate").args(["--size=512M"]).arg(&image), None).expect("make the file");
    check(Command::new("mkfs.ext4").args(["-q", "-O", "^has_journal"]).arg(&image), None).expect("format it");
    let disk = Mounted::new("-o loop", &image, &place);
    cluster.server.start();
    cluster.api_answers();
    let ballast = cluster.kubectl(|kubectl| {
        kubectl.ok(&["create", "configmap", "before", "--from-literal=k=v"]);
        let ballast = fill(&below);
        write_until_refused(kubectl, folder.path());
        ballast
    });
    let log = cluster.server.ends_by_itself();
    assert!(log.contains("the datastore has failed"), "{log}");
    std::fs::remove_file(ballast).expect("free space");
    drop(disk);
    let _disk = Mounted::new("-o loop", &image, &place);
    cluster.server.start();
    cluster.api_answers();
    cluster.kubectl(|kubectl| {
        kubectl.ok(&["get", "configmap", "before"]);
        kubectl.ok(&["create", "configmap", "after", "--from-literal=k=v"]);
    });
}

#[test]
fn corruption_is_reported_with_the_fix() {
    if !need::met("corruption_is_reported_with_the_fix", need::CLUSTER) {
        return;
    }
    let mut cluster = Cluster::start(&["--disable-agent"]);
    cluster.kubectl(|kubectl| kubectl.ok(&["create", "configmap", "before", "--from-literal=k=v"]));
    cluster.server.stop(Signal::SIGTERM);
    let logs = cluster.server.data_dir().join("server/db/log").read_dir().expect("list the log").flatten();
    let log = logs.map(|file| file.path()).filter(|path| path.extension().is_some_and(|kind| kind == "log")).min();
    let log = log.expect("there is a log");
    let file = OpenOptions::new().write(true).open(&log).expect("open the log");
    file.write_all_at(b"damage", 5000).expect("damage it");
    let error = cluster.server.refused();
    assert!(error.contains(&log.display().to_string()) && error.contains("rk snapshot restore"), "{error}");
}
