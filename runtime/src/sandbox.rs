//! Sandboxes: unprivileged processes of this executable that outlive the process that started them.
//!
//! Each sandbox has a cgroup and a control socket, both named after it. Only root can reach the socket, so a later
//! process can connect to the sandbox again. [`Sandboxes`] is the parent's side, and [`enter`] is the child's.

mod confinement;

use std::fs;
use std::io;
use std::ops::RangeInclusive;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

pub use self::confinement::{Confinement, Sandbox, enter};
use crate::cgroup::Cgroups;
use crate::spec::Resources;
use crate::{private_files, sys};

/// The user IDs for sandboxes, from the range that systemd and Debian leave unused. Containers cannot run as these users
/// of the host, because the kernel has limits for each user, such as the number of epoll watches.
pub const USERS: RangeInclusive<u32> = 65521..=65523;
/// The directory in the state directory, and the cgroup below rk's own.
const DIRECTORY: &str = "data-plane";
/// Tells the child which cgroup to join.
const CGROUP_VARIABLE: &str = "RK_SANDBOX_CGROUP";
/// Tells the child where it may create a temporary directory.
const DIRECTORY_VARIABLE: &str = "RK_SANDBOX_DIRECTORY";
const SOCKET_SUFFIX: &str = ".sock";
const KILL_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_THREADS: i64 = 1024;

/// The sandboxes of one node. All methods block.
#[derive(Clone, Debug)]
pub struct Sandboxes {
    directory: PathBuf,
    cgroup: String,
    cgroups: Cgroups,
    executable: PathBuf,
}

impl Sandboxes {
    /// The arguments are those of [`crate::RuntimeConfig`].
    pub fn open(state: &Path, cgroup_parent: &str) -> io::Result<Self> {
        let cgroup = format!("{}/{DIRECTORY}", cgroup_parent.trim_end_matches('/'));
        // This path is the running version even if the executable was replaced on disk.
        let executable = "/proc/self/exe".into();
        Ok(Self { directory: state.join(DIRECTORY), cgroup, cgroups: Cgroups::detect()?, executable })
    }

    /// Runs another executable than this one. A test needs that, because its own executable is the test harness.
    #[doc(hidden)]
    #[must_use]
    pub fn with_executable(self, executable: PathBuf) -> Self {
        Self { executable, ..self }
    }

    /// The names of all sandboxes, including those whose process has exited.
    pub fn list(&self) -> Vec<String> {
        let files = fs::read_dir(&self.directory).into_iter().flatten().flatten();
        files.filter_map(|file| Some(file.file_name().to_str()?.strip_suffix(SOCKET_SUFFIX)?.to_owned())).collect()
    }

    /// Runs this executable with `arguments`, which must lead it to call [`enter`]. Returns a connection to it once it
    /// is confined. After an error, call [`Sandboxes::remove`].
    pub fn spawn(&self, name: &str, arguments: &[&str]) -> io::Result<UnixStream> {
        private_files::create_dir(&self.directory)?;
        let listener = sys::fd::bind_in(&self.directory, &socket(name))?;
        let (connection, cgroup) = (self.connect(name)?, self.cgroup(name));
        self.cgroups.create(&cgroup)?;
        self.cgroups.apply(&cgroup, &Resources { pids_limit: Some(MAX_THREADS), ..Resources::default() })?;
        let mut command = Command::new(&self.executable);
        command.arg0("rk").args(arguments).env_clear();
        command.env(CGROUP_VARIABLE, cgroup).env(DIRECTORY_VARIABLE, &self.directory);
        let output = command.stdin(OwnedFd::from(listener)).stdout(Stdio::null()).stderr(Stdio::piped()).output()?;
        match String::from_utf8_lossy(&output.stderr).trim() {
            "" if output.status.success() => Ok(connection),
            "" => Err(io::Error::other(output.status.to_string())),
            message => Err(io::Error::other(message.to_owned())),
        }
    }

    /// Fails if the sandbox's process has exited.
    pub fn connect(&self, name: &str) -> io::Result<UnixStream> {
        sys::fd::connect_in(&self.directory, &socket(name))
    }

    /// Fails if the host has no memory cgroup controller.
    pub fn limit_memory(&self, name: &str, bytes: usize) -> io::Result<()> {
        let limit = Some(i64::try_from(bytes).unwrap_or(i64::MAX));
        let resources = Resources { memory_limit: limit, memory_swap_limit: limit, ..Resources::default() };
        self.cgroups.apply(&self.cgroup(name), &resources)
    }

    /// Kills the sandbox's process and removes its cgroup and socket. Succeeds if they do not exist.
    pub fn remove(&self, name: &str) -> io::Result<()> {
        self.remove_cgroup(&self.cgroup(name))?;
        ignore_missing(fs::remove_file(self.directory.join(socket(name))))
    }

    /// Removes all sandboxes.
    pub fn remove_all(&self) -> io::Result<()> {
        self.remove_cgroup(&self.cgroup)?;
        ignore_missing(fs::remove_dir_all(&self.directory))
    }

    fn remove_cgroup(&self, path: &str) -> io::Result<()> {
        self.cgroups.kill_all(path, KILL_TIMEOUT)?;
        self.cgroups.remove(path)
    }

    fn cgroup(&self, name: &str) -> String {
        format!("{}/{name}", self.cgroup)
    }
}

fn socket(name: &str) -> String {
    format!("{name}{SOCKET_SUFFIX}")
}

fn ignore_missing(result: io::Result<()>) -> io::Result<()> {
    result.or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

/// Sends a few bytes on a Unix socket, with a file descriptor if there is one.
pub fn send_with_fd(socket: impl AsFd, bytes: [u8; 4], fd: Option<&OwnedFd>) -> io::Result<()> {
    // The kernel does not split a write of this size.
    sys::fd::send_message(socket, &bytes, fd)
}

/// Receives from a Unix socket. Returns the number of bytes, and the file descriptor that was sent with them.
pub fn receive_with_fd(socket: impl AsFd, buffer: &mut [u8]) -> io::Result<(usize, Option<OwnedFd>)> {
    sys::fd::receive_message(socket, buffer)
}
