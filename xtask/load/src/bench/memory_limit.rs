//! Finds the smallest memory limit under which a new server starts ten pods and serves an Ingress. The limit is that of
//! one cgroup with all of rk's processes and containers, so it includes their code, page cache and kernel memory.

use std::fs::{self, File};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};

use super::report::Report;
use super::subject::{Interrupted, Subject, temporary_directory};
use super::{ingress, pods, start};

const LIMITS_MIB: [u16; 9] = [256, 192, 160, 144, 128, 112, 96, 80, 64];
const PODS: usize = 10;
/// For the pods and the Ingress together. Just above the limit at which it is killed, a server only rereads its code.
const TIMEOUT: Duration = Duration::from_secs(30);

pub(super) fn run(rk: &Path, dir: &Path, report: &mut Report) -> anyhow::Result<()> {
    let mut smallest = None;
    for limit in LIMITS_MIB {
        super::progress(&format!("a memory limit of {limit} MiB"));
        match run_under(rk, dir, limit) {
            Ok(()) => smallest = Some(limit),
            Err(error) if smallest.is_none() || error.is::<Interrupted>() => return Err(error),
            Err(error) => {
                eprintln!("failed under {limit} MiB: {}", error.root_cause());
                break;
            }
        }
    }
    let smallest = smallest.context("no limit was tried")?;
    report.add(
        &format!("smallest memory limit for a server, an Ingress and {PODS} pods"),
        smallest.into(),
        "MiB",
        None,
    );
    Ok(())
}

fn run_under(rk: &Path, dir: &Path, limit_mib: u16) -> anyhow::Result<()> {
    let files = temporary_directory(dir)?;
    let (wrapper, copy) = (files.path().join("wrapper"), files.path().join("rk"));
    // The cgroup is charged only for pages that it reads first.
    fs::copy(rk, &copy)?;
    let file = File::open(&copy)?;
    file.sync_all()?;
    posix_fadvise(file.as_raw_fd(), 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED)?;

    let mut subject = Subject::prepare(&wrapper, dir)?;
    let cgroup = MemoryCgroup::new(subject.cgroup());
    let (procs, copy, rk) = (cgroup.path.join("server/cgroup.procs"), copy.display(), rk.display());
    let server = format!("echo $$ >'{}' && exec '{copy}' \"$@\"", procs.display());
    fs::write(&wrapper, format!("#!/bin/sh\n[ \"$1\" = server ] || exec '{rk}' \"$@\"\n{server}\n"))?;
    fs::set_permissions(&wrapper, fs::Permissions::from_mode(0o700))?;
    fs::create_dir_all(cgroup.path.join("server")).context("cannot create a memory cgroup")?;
    fs::write(cgroup.path.join(cgroup.limit_file), format!("{limit_mib}M")).context("cannot set the memory limit")?;

    start::measure(&mut subject)?;
    subject.import_busybox()?;
    let workload = async {
        pods::all_at_once(&subject, "small", PODS).await?;
        ingress::serve_briefly(&subject).await
    };
    subject.inside(async { tokio::time::timeout(TIMEOUT, workload).await.context("the server is too slow")? })?;
    ensure!(!has_oom_kill(&cgroup.path, cgroup.events_file)?, "the kernel killed a process");
    subject.stop()
}

/// With cgroup v1, only the victim's own cgroup counts a kill.
fn has_oom_kill(cgroup: &Path, events_file: &str) -> anyhow::Result<bool> {
    for entry in fs::read_dir(cgroup)? {
        let path = entry?.path();
        let is_killed = match path.is_dir() {
            true => has_oom_kill(&path, events_file)?,
            false => {
                path.ends_with(events_file) && !fs::read_to_string(&path)?.lines().any(|line| line == "oom_kill 0")
            }
        };
        if is_killed {
            return Ok(true);
        }
    }
    Ok(false)
}

struct MemoryCgroup {
    path: PathBuf,
    limit_file: &'static str,
    events_file: &'static str,
}

impl MemoryCgroup {
    fn new(name: &str) -> Self {
        let (root, limit_file, events_file) = match Path::new("/sys/fs/cgroup/memory").exists() {
            true => ("/sys/fs/cgroup/memory", "memory.limit_in_bytes", "memory.oom_control"),
            false => ("/sys/fs/cgroup", "memory.max", "memory.events"),
        };
        Self { path: PathBuf::from(format!("{root}{name}")), limit_file, events_file }
    }
}
