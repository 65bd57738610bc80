//! Tests that other users of the host cannot read a pod's files.

use crate::support::{Host, can_run, long_running};
use runtime::{ContainerSpec, ContainerState};
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

const NOBODY: u32 = 65534;

/// The output of an unprivileged user's attempt to read a file.
fn nobody_reads(path: &Path) -> String {
    let output = Command::new("cat").arg(path).uid(NOBODY).gid(NOBODY).output().unwrap();
    assert!(!output.status.success(), "{} is open to all", path.display());
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// The files and sockets below a directory, excluding mounts.
fn files(dir: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir).unwrap().flatten().filter(|entry| entry.file_name() != "shm") {
        match entry.file_type().unwrap().is_dir() {
            true => found.extend(files(&entry.path())),
            false => found.push(entry.path()),
        }
    }
    found
}

#[tokio::test(flavor = "multi_thread")]
async fn only_root_reads_container_environment_even_after_upgrade() {
    if !can_run() {
        return;
    }
    let mut host = Host::new().await;
    // The test's temporary directory is private, unlike the real parent directories.
    fs::set_permissions(host.dir.path(), Permissions::from_mode(0o755)).unwrap();
    let pod = host.pod("private").await;
    let log = host.log_path("c.log");
    let spec = ContainerSpec { env: vec!["PASSWORD=hush".into()], log_path: Some(log.clone()), ..long_running("c") };
    let id = host.start(&pod, spec).await;
    let dir = host.dir.path().join("run/pods/private");
    let plan = dir.join("c").join(id.as_str()).join("plan.json");
    assert!(fs::read_to_string(&plan).unwrap().contains("hush"));
    assert!(nobody_reads(&plan).contains("Permission denied"));
    for file in files(&dir) {
        let mode = fs::symlink_metadata(&file).unwrap().permissions().mode();
        let holds = fs::read(&file).is_ok_and(|text| text.windows(4).any(|word| word == b"hush"));
        assert!(!holds || mode & 0o077 == 0, "{} {mode:o}", file.display());
    }
    assert_eq!(fs::metadata(&log).unwrap().permissions().mode() & 0o777, 0o640, "log collectors are a group");

    // Restore the permissions of an older release.
    let instance = plan.parent().unwrap().to_path_buf();
    for open in [host.dir.path().join("run/pods"), dir.clone(), dir.join("c"), instance] {
        fs::set_permissions(open, Permissions::from_mode(0o755)).unwrap();
    }
    fs::set_permissions(&plan, Permissions::from_mode(0o644)).unwrap();
    host.runtime = host.reopen().await;
    assert!(nobody_reads(&plan).contains("Permission denied"));
    assert_eq!(fs::metadata(&plan).unwrap().permissions().mode() & 0o777, 0o600);
    assert_eq!(host.runtime.container_status(&id).unwrap().state, ContainerState::Running, "it was taken over");
    host.close().await;
}
