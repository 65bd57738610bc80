//! The shim's handlers for the runtime's calls.

use super::container::{Caller, Container, Exec, Role};
use super::fork_job::Job;
use super::log::Log;
use super::server::{Purpose, Server};
use super::streams::{ChildEnds, Streams};
use super::user_namespace::UserNamespace;
use super::{create, exec};
use crate::protocol::{Call, Failure, FailureKind, Kind, Notice, Reply, Request, Response, StateRecord};
use crate::records::{self, ContainerRecord};
use crate::spec::{ContainerId, ContainerSpec, ExecSpec};
use crate::status::ContainerState;
use crate::sys;
use jiff::Timestamp;
use nix::fcntl::OFlag;
use nix::sys::signal::kill;
use nix::unistd::Pid;
use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::time::Duration;

type CallResult = Result<Option<Reply>, Failure>;

fn refused(what: &str) -> impl Fn(std::io::Error) -> Failure + '_ {
    move |error| Failure::new(FailureKind::Refused, format!("{what}: {error}"))
}

fn no_such(id: &ContainerId) -> Failure {
    Failure::new(FailureKind::NoSuchContainer, format!("container {id} does not exist"))
}

impl Server {
    pub(super) fn frame(&mut self, client: u64, kind: Kind, payload: &[u8]) {
        match kind {
            Kind::Request => match serde_json::from_slice::<Request>(payload) {
                Ok(request) => self.request(Caller { client, seq: request.seq }, request.call),
                Err(error) => {
                    eprintln!("cannot parse request: {error}");
                    if let Some(client) = self.clients.get_mut(&client) {
                        client.connection.finish();
                    }
                }
            },
            _ => self.session_frame(client, kind, payload),
        }
    }

    fn request(&mut self, caller: Caller, call: Call) {
        let response = match call {
            Call::Hello => self.hello(caller),
            Call::Create(id) => self.create(&id, caller),
            Call::Start(id) => self.start(&id, caller),
            Call::Kill(id, signal) => self.kill(&id, signal),
            Call::Forget(id) => self.forget(&id),
            Call::ReopenLog(id) => self.reopen_log(&id),
            Call::Exec(id, spec) => self.exec(&id, &spec, caller),
            Call::Attach(id, spec) => self.attach(&id, spec, caller),
            Call::Shutdown => {
                self.shutdown();
                Ok(Some(Reply::Done))
            }
        };
        match response {
            Ok(Some(reply)) => self.respond(caller, Ok(reply)),
            Ok(None) => {}
            Err(failure) => self.respond(caller, Err(failure)),
        }
        sys::allocator::trim();
    }

    pub(super) fn respond(&mut self, caller: Caller, result: Result<Reply, Failure>) {
        let Some(client) = self.clients.get_mut(&caller.client) else { return };
        match serde_json::to_vec(&Response { seq: caller.seq, result }) {
            Ok(payload) => client.connection.send(Kind::Response, &payload),
            Err(error) => eprintln!("cannot serialize response: {error}"),
        }
    }

    /// Persists a container's state and notifies all subscribers.
    pub(super) fn publish_state(&mut self, id: &ContainerId) {
        let Some(container) = self.containers.get(id) else { return };
        container.save();
        let notice = Notice::State(id.clone(), container.state.clone());
        let Ok(payload) = serde_json::to_vec(&notice) else { return };
        for client in self.clients.values_mut() {
            if matches!(client.role, Role::Calls { notices: true }) {
                client.connection.send(Kind::Notice, &payload);
            }
        }
    }

    fn hello(&mut self, caller: Caller) -> CallResult {
        if let Some(client) = self.clients.get_mut(&caller.client) {
            client.role = Role::Calls { notices: true };
        }
        let containers = self.containers.iter().map(|(id, c)| (id.clone(), c.state.clone())).collect();
        Ok(Some(Reply::Hello { pid: std::process::id().cast_signed(), containers }))
    }

    fn create(&mut self, id: &ContainerId, caller: Caller) -> CallResult {
        if self.containers.contains_key(id) {
            return Err(Failure::new(FailureKind::Refused, format!("container {id} already exists")));
        }
        let dir = self.dir.container(id);
        let record: ContainerRecord =
            records::read(&dir.record()).map_err(refused("cannot read the container record"))?;
        let spec = &record.spec;
        let pid_namespace_holder = self.pid_namespace_holder(spec)?;
        let (streams, stdio) = if spec.tty {
            (Streams::terminal(None), ChildEnds::default())
        } else {
            Streams::pipes(spec.stdin).map_err(refused("pipes"))?
        };
        let log = spec.log_path.as_ref().map(|path| Log::open(path, spec.log_limits));
        let (status, status_end) = status_pipe()?;
        let mut keep = stdio.raw();
        keep.push(status_end.as_raw_fd());
        keep.extend(self.users.as_ref().map(UserNamespace::fd));
        let plan = create::CreateParams {
            pod_dir: &self.dir,
            pod: &self.record,
            dir: dir.clone(),
            cgroups: &self.cgroups,
            users: self.users.as_ref(),
            pid_namespace_holder,
            stdio,
            status: status_end.as_raw_fd(),
        };
        let job = Job::spawn(&keep, || create::run(plan)).map_err(refused("fork"))?;
        drop(status_end);
        let container = Container {
            dir,
            state: StateRecord { state: ContainerState::Created, pid: 0, started_at: None, exit: None },
            streams,
            log: log.transpose().map_err(refused("cannot open the log file"))?,
            stdin: spec.stdin,
            stdin_once: spec.stdin_once,
            cgroup_path: record.cgroup_path,
            has_pid_namespace: pid_namespace_holder.is_none() && !self.record.spec.host_pid,
            status: Some(status),
            starting: None,
            kill_pending: false,
            start_error: None,
        };
        self.containers.insert(id.clone(), container);
        let number = self.next_id();
        self.jobs.insert(number, (job, Purpose::Create(id.clone(), caller)));
        Ok(None)
    }

    /// A process in the PID namespace that a new container must join. `None` means its own or the host's.
    fn pid_namespace_holder(&self, spec: &ContainerSpec) -> Result<Option<i32>, Failure> {
        let shared = self.pause_pid.map(Pid::as_raw);
        let Some(target) = spec.processes_of.as_ref().filter(|_| shared.is_none() && !self.record.spec.host_pid) else {
            return Ok(shared);
        };
        let state = self.containers.get(target).map(|c| &c.state);
        let running = state.filter(|s| s.state == ContainerState::Running && s.pid > 0);
        let refused = || Failure::new(FailureKind::Refused, format!("container {target} is not running"));
        running.map(|state| Some(state.pid)).ok_or_else(refused)
    }

    fn start(&mut self, id: &ContainerId, caller: Caller) -> CallResult {
        let oci = self.dir.oci_root().join(id.as_str());
        let container = self.containers.get_mut(id).ok_or_else(|| no_such(id))?;
        if container.state.state != ContainerState::Created || container.starting.is_some() {
            return Err(Failure::new(FailureKind::Refused, format!("container {id} was already started")));
        }
        // The same as libcontainer's `start`, without changing the working directory.
        sys::fd::connect_in(&oci, "notify.sock")
            .and_then(|mut socket| socket.write_all(b"start container"))
            .map_err(refused("cannot start the container"))?;
        container.starting = Some(caller);
        Ok(None)
    }

    /// Handles a starting container's status pipe becoming readable.
    pub(super) fn started(&mut self, id: &ContainerId, buffer: &mut [u8]) {
        let Some(container) = self.containers.get_mut(id) else { return };
        let Some(mut status) = container.status.take() else { return };
        let text = read_status(&mut status, buffer);
        let Some(caller) = container.starting.take() else { return };
        if text.is_empty() {
            container.state.state = ContainerState::Running;
            container.state.started_at = Some(Timestamp::now());
            self.publish_state(id);
            self.respond(caller, Ok(Reply::Done));
        } else {
            container.start_error = Some(text.clone());
            self.respond(caller, Err(Failure::new(FailureKind::CannotRun, text)));
        }
    }

    fn kill(&mut self, id: &ContainerId, signal: i32) -> CallResult {
        let container = self.containers.get_mut(id).ok_or_else(|| no_such(id))?;
        if container.is_live() && container.state.pid == 0 && signal == libc::SIGKILL {
            container.kill_pending = true;
            return Ok(Some(Reply::Done));
        }
        if !container.is_live() || container.state.pid == 0 {
            return Err(Failure::new(FailureKind::NotRunning, format!("container {id} is not running")));
        }
        sys::process::send_signal(container.state.pid, signal).map_err(refused("kill"))?;
        Ok(Some(Reply::Done))
    }

    fn forget(&mut self, id: &ContainerId) -> CallResult {
        if let Some(container) = self.containers.get(id) {
            if container.is_live() {
                return Err(Failure::new(FailureKind::Refused, format!("container {id} is still running")));
            }
            self.containers.remove(id);
        }
        Ok(Some(Reply::Done))
    }

    fn reopen_log(&mut self, id: &ContainerId) -> CallResult {
        let container = self.containers.get_mut(id).ok_or_else(|| no_such(id))?;
        if let Some(log) = &mut container.log {
            log.reopen().map_err(refused("cannot reopen the log file"))?;
        }
        Ok(Some(Reply::Done))
    }

    fn exec(&mut self, id: &ContainerId, spec: &ExecSpec, caller: Caller) -> CallResult {
        let container = self.containers.get(id).ok_or_else(|| no_such(id))?;
        if container.state.state != ContainerState::Running {
            return Err(Failure::new(FailureKind::NotRunning, format!("container {id} is not running")));
        }
        let (streams, stdio) = if spec.tty {
            (Streams::terminal(spec.size), ChildEnds::default())
        } else {
            Streams::pipes(spec.stdin).map_err(refused("pipes"))?
        };
        let (status, status_end) = status_pipe()?;
        let mut keep = stdio.raw();
        keep.push(status_end.as_raw_fd());
        let plan = exec::ExecParams {
            dir: self.dir.container(id),
            cgroups: &self.cgroups,
            first_id: self.record.first_id,
            init: container.state.pid,
            spec,
            stdio,
            status: status_end.as_raw_fd(),
        };
        let job = Job::spawn(&keep, || exec::run(plan)).map_err(refused("fork"))?;
        drop(status_end);
        let number = self.next_id();
        self.execs.insert(
            number,
            Exec { client: caller.client, streams, pid: None, status: Some(status), caller: Some(caller) },
        );
        if let Some(client) = self.clients.get_mut(&caller.client) {
            client.role = Role::Exec(number);
        }
        self.jobs.insert(number, (job, Purpose::Exec(number)));
        Ok(None)
    }

    /// Kills all of the pod's processes. Any that survive SIGKILL are left to the runtime.
    pub(super) fn shutdown(&mut self) {
        if let Err(error) = self.cgroups.kill_all(&self.record.cgroup_path, Duration::from_secs(10)) {
            eprintln!("cannot kill the pod's processes: {error}");
        }
        self.wait_for_exits(Duration::from_secs(2));
        if let Some(holder) = self.pause_pid.take()
            && let Err(errno) = kill(holder, nix::sys::signal::Signal::SIGKILL)
        {
            eprintln!("cannot kill the pause process: {errno}");
        }
        self.ending = true;
    }
}

fn status_pipe() -> Result<(File, OwnedFd), Failure> {
    let (read, write) = nix::unistd::pipe2(OFlag::O_CLOEXEC).map_err(|errno| refused("pipe")(errno.into()))?;
    Ok((File::from(read), write))
}

/// Reads a status pipe to its end. The writer is about to exec or exit, so this blocks only briefly.
pub(super) fn read_status(status: &mut File, buffer: &mut [u8]) -> String {
    let mut text = Vec::new();
    loop {
        match status.read(buffer) {
            Ok(0) => break,
            Ok(count) => text.extend_from_slice(&buffer[..count]),
            Err(error) if error.kind() == std::io::ErrorKind::Interrupted => {}
            Err(_) => break,
        }
    }
    String::from_utf8_lossy(&text).into_owned()
}
