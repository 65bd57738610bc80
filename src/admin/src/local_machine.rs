//! Finds the rk installation on this machine: its data directory, its role and its process. It takes no lock and changes
//! nothing, so it cannot disturb a starting rk.

use crate::admin_socket;
use membership::local_credentials::LocalCredentials;
use membership::members::local_state;
use membership::witness::enrollment;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{fs, io};
use tokio::net::UnixStream;

const DEFAULT_DATA_DIR: &str = "/var/lib/rk";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    Server,
    Witness,
    Agent,
}

impl Role {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Server => "server",
            Self::Witness => "witness",
            Self::Agent => "agent",
        }
    }

    /// The name of the service that the installer creates.
    pub(crate) fn service(self) -> &'static str {
        if self == Self::Agent { "rk-agent" } else { "rk" }
    }

    /// The file in the data directory that the running process has locked.
    fn lock_file(self) -> &'static str {
        match self {
            Self::Server => "server/db/LOCK",
            Self::Witness => "witness/db/LOCK",
            Self::Agent => "agent/rk.pid",
        }
    }
}

#[derive(Debug, Clone)]
pub(crate) struct LocalMachine {
    pub(crate) data_dir: PathBuf,
    pub(crate) has_data_dir: bool,
    /// `None` if rk has never run here, or if this user may not read the data directory.
    pub(crate) role: Option<Role>,
    /// Why the data directory cannot be read.
    pub(crate) unreadable: Option<String>,
    /// The PID of the running rk.
    pub(crate) process: Option<u32>,
}

/// The PID of the process behind the admin socket. Only nodes have that socket, and only root can open it.
pub(crate) async fn socket_owner(state_dir: &Path) -> Option<u32> {
    let socket = UnixStream::connect(admin_socket::socket_path(state_dir)).await.ok()?;
    socket.peer_cred().ok()?.pid()?.try_into().ok()
}

impl LocalMachine {
    /// Without `data_dir`, uses the data directory of `socket_owner`, or else the default. Blocking.
    pub(crate) fn find(data_dir: Option<PathBuf>, socket_owner: Option<u32>) -> Self {
        let data_dir = data_dir.or_else(|| data_dir_of(socket_owner?)).unwrap_or_else(|| DEFAULT_DATA_DIR.into());
        let roles = [
            (Role::Server, local_state::store_dir(&data_dir)),
            (Role::Witness, enrollment::dir(&data_dir)),
            (Role::Agent, data_dir.join(Role::Agent.lock_file())),
        ];
        let unreadable = roles.iter().find_map(|(_, marker)| marker.try_exists().err());
        let unreadable = unreadable.map(|error| read_error(&data_dir, &error));
        let roles: Vec<Role> = roles.into_iter().filter(|(_, marker)| marker.exists()).map(|(role, _)| role).collect();
        // A machine that has changed its role may have files of both.
        let running = roles.iter().find_map(|role| Some((*role, lock_holder(&data_dir.join(role.lock_file()))?)));
        let role = running.map(|(role, _)| role).or(roles.first().copied());
        Self {
            has_data_dir: data_dir.is_dir(),
            data_dir,
            role,
            unreadable,
            process: running.map(|(_, process)| process),
        }
    }

    /// The certificate and server list of an agent or witness. `None` for a server, and before the join.
    pub(crate) fn credentials(&self) -> anyhow::Result<Option<LocalCredentials>> {
        match self.role {
            Some(Role::Agent) => LocalCredentials::of_agent(&self.data_dir),
            Some(Role::Witness) => LocalCredentials::of_witness(&self.data_dir),
            Some(Role::Server) | None => Ok(None),
        }
    }

    /// The resident memory of the running rk, in bytes.
    pub(crate) fn memory(&self) -> Option<u64> {
        resident(&fs::read_to_string(format!("/proc/{}/status", self.process?)).ok()?)
    }
}

pub(crate) fn read_error(data_dir: &Path, error: &io::Error) -> String {
    let advice =
        if error.kind() == io::ErrorKind::PermissionDenied { "run this command as root" } else { "check dmesg" };
    format!("cannot read all of {}: {error}; {advice}", data_dir.display())
}

fn open_files(process: u32) -> impl Iterator<Item = PathBuf> {
    fs::read_dir(format!("/proc/{process}/fd")).into_iter().flatten().flatten().map(|entry| entry.path())
}

fn data_dir_of(process: u32) -> Option<PathBuf> {
    open_files(process).filter_map(|link| fs::read_link(link).ok()).find_map(|file| {
        let locks = [Role::Server, Role::Agent].map(|role| Path::new(role.lock_file()));
        let lock = locks.into_iter().find(|lock| file.ends_with(lock))?;
        file.ancestors().nth(lock.components().count()).map(Path::to_owned)
    })
}

/// The process that has locked the file. The device number in /proc/locks differs from that of `stat` on some file
/// systems, so the process's open files confirm the match.
fn lock_holder(file: &Path) -> Option<u32> {
    let (wanted, locks) = (fs::metadata(file).ok()?, fs::read_to_string("/proc/locks").ok()?);
    let is_file = |link: PathBuf| {
        fs::read_link(&link).is_ok_and(|target| target.file_name() == file.file_name())
            && fs::metadata(link).is_ok_and(|open| (open.dev(), open.ino()) == (wanted.dev(), wanted.ino()))
    };
    locks.lines().find_map(|line| {
        let words: Vec<&str> = line.split_whitespace().collect();
        let [_, "FLOCK", _, _, process, inode, ..] = words.as_slice() else { return None };
        let process = process.parse().ok()?;
        (inode.ends_with(&format!(":{}", wanted.ino())) && open_files(process).any(is_file)).then_some(process)
    })
}

fn resident(status: &str) -> Option<u64> {
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
    line.trim().strip_suffix("kB")?.trim().parse::<u64>().ok().map(|kilobytes| kilobytes << 10)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_the_role_the_process_and_its_data_directory() {
        let directory = tempfile::tempdir().unwrap();
        let data_dir = directory.path().canonicalize().unwrap();
        let find = || LocalMachine::find(Some(data_dir.clone()), None);
        assert_eq!(find().role, None);
        fs::create_dir(data_dir.join("agent")).unwrap();
        fs::write(data_dir.join("agent/rk.pid"), "1\n").unwrap();
        assert_eq!((find().role, find().process), (Some(Role::Agent), None));
        let _lock = host::startup_requirements::lock_data_dir(&data_dir).unwrap();
        let running = LocalMachine::find(None, Some(std::process::id()));
        assert!(running.memory().is_some());
        assert_eq!((running.data_dir, running.process), (data_dir, Some(std::process::id())));
    }
}
