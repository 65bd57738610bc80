//! The shim's state for each container, exec and client.

use super::connection::Connection;
use super::log::{Log, Stream};
use super::streams::Streams;
use crate::protocol::StateRecord;
use crate::records::{self, ContainerDir};
use crate::spec::{AttachSpec, ContainerId};
use crate::status::ContainerState;
use std::fs::File;

/// Identifies a call that awaits its response.
#[derive(Clone, Copy, Debug)]
pub(super) struct Caller {
    pub client: u64,
    pub seq: u64,
}

#[derive(Debug)]
pub(super) struct Container {
    pub dir: ContainerDir,
    pub state: StateRecord,
    pub streams: Streams,
    pub log: Option<Log>,
    pub stdin: bool,
    pub stdin_once: bool,
    pub cgroup_path: String,
    /// Whether it has its own PID namespace, so that the kernel kills all its processes when init exits.
    pub has_pid_namespace: bool,
    /// The status pipe. EOF without data means that the program started.
    pub status: Option<File>,
    pub starting: Option<Caller>,
    /// It was killed during creation, so its process is killed as soon as it exists.
    pub kill_pending: bool,
    /// Why the program could not be executed.
    pub start_error: Option<String>,
}

impl Container {
    /// Persists the state, which the runtime relies on if the shim crashes.
    pub(super) fn save(&self) {
        if let Err(error) = records::write(&self.dir.state(), &self.state) {
            eprintln!("cannot save the container state in {}: {error}", self.dir.path().display());
        }
    }

    pub(super) fn is_live(&self) -> bool {
        self.state.state != ContainerState::Exited
    }
}

#[derive(Debug)]
pub(super) struct Exec {
    pub client: u64,
    pub streams: Streams,
    pub pid: Option<i32>,
    pub status: Option<File>,
    /// The caller that is waiting for a response, if any.
    pub caller: Option<Caller>,
}

/// What a connection is used for.
#[derive(Debug)]
pub(super) enum Role {
    Calls { notices: bool },
    Exec(u64),
    Attach(ContainerId, AttachSpec),
}

#[derive(Debug)]
pub(super) struct Client {
    pub connection: Connection,
    pub role: Role,
}

impl Client {
    /// Whether this client receives that stream of the container.
    pub(super) fn follows(&self, id: &ContainerId, stream: Stream) -> bool {
        match &self.role {
            Role::Attach(attached, spec) if attached == id => match stream {
                Stream::Stdout => spec.stdout,
                Stream::Stderr => spec.stderr,
            },
            _ => false,
        }
    }
}
