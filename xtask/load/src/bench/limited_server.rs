//! A server in a memory cgroup with all of its processes and containers. The cgroup's limit includes their code, page
//! cache and kernel memory.

use std::fs::{self, File};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use tempfile::TempDir;

use super::subject::{Subject, temporary_directory};

/// The subject is dropped first, because its cleanup runs the wrapper script.
pub(super) struct LimitedServer {
    pub(super) subject: Subject,
    cgroup: MemoryCgroup,
    _executables: TempDir,
}

struct MemoryCgroup {
    path: PathBuf,
    version: u8,
    limit_file: &'static str,
    events_file: &'static str,
}

impl LimitedServer {
    /// Creates the cgroup without a limit, and does not start the server.
    pub(super) fn prepare(rk: &Path, dir: &Path) -> anyhow::Result<Self> {
        let executables = temporary_directory(dir)?;
        let wrapper = executables.path().join("wrapper");
        let copy = executables.path().join("rk");

        // The cgroup is charged only for pages that it reads first.
        fs::copy(rk, &copy)?;
        let file = File::open(&copy)?;
        file.sync_all()?;
        posix_fadvise(file.as_raw_fd(), 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED)?;

        let subject = Subject::prepare(&wrapper, dir)?;
        let cgroup = MemoryCgroup::new(subject.cgroup());
        fs::create_dir_all(cgroup.path.join("server")).context("cannot create a memory cgroup")?;

        let procs = cgroup.path.join("server/cgroup.procs");
        let other_commands = format!("[ \"$1\" = server ] || exec '{}' \"$@\"", rk.display());
        let server = format!("echo $$ >'{}' && exec '{}' \"$@\"", procs.display(), copy.display());
        fs::write(&wrapper, format!("#!/bin/sh\n{other_commands}\n{server}\n"))?;
        fs::set_permissions(&wrapper, fs::Permissions::from_mode(0o700))?;

        Ok(Self { subject, cgroup, _executables: executables })
    }

    pub(super) fn cgroup_version(&self) -> u8 {
        self.cgroup.version
    }

    pub(super) fn set_limit(&self, mib: u16) -> anyhow::Result<()> {
        let file = self.cgroup.path.join(self.cgroup.limit_file);
        fs::write(file, format!("{mib}M")).context("cannot set the memory limit")
    }

    pub(super) fn check_no_oom_kill(&self) -> anyhow::Result<()> {
        ensure!(!has_oom_kill(&self.cgroup.path, self.cgroup.events_file)?, "the kernel killed a process");
        Ok(())
    }
}

/// With cgroup v1, only the victim's own cgroup counts a kill. A pod's cgroup can be removed during the search.
fn has_oom_kill(cgroup: &Path, events_file: &str) -> anyhow::Result<bool> {
    let is_killed = || -> anyhow::Result<bool> {
        for entry in fs::read_dir(cgroup)? {
            let path = entry?.path();
            if path.is_dir() && has_oom_kill(&path, events_file)? {
                return Ok(true);
            }
            if path.ends_with(events_file) && !fs::read_to_string(&path)?.lines().any(|line| line == "oom_kill 0") {
                return Ok(true);
            }
        }

        Ok(false)
    };

    is_killed().or_else(|error| if cgroup.exists() { Err(error) } else { Ok(false) })
}

impl MemoryCgroup {
    fn new(name: &str) -> Self {
        let (version, root, limit_file, events_file) = match Path::new("/sys/fs/cgroup/memory").exists() {
            true => (1, "/sys/fs/cgroup/memory", "memory.limit_in_bytes", "memory.oom_control"),
            false => (2, "/sys/fs/cgroup", "memory.max", "memory.events"),
        };
        Self { path: PathBuf::from(format!("{root}{name}")), version, limit_file, events_file }
    }
}
