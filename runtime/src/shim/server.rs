//! The shim's single-threaded `poll` loop. Each descriptor that it waits on is a [`Source`].

use super::connection::Connection;
use super::container::{Caller, Client, Container, Exec, Role};
use super::fork_job::Job;
use super::log::{Log, Stream};
use super::user_namespace::UserNamespace;
use crate::cgroup::Cgroups;
use crate::protocol;
use crate::records::{PodDir, PodRecord};
use crate::spec::ContainerId;
use crate::sys;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::unistd::Pid;
use std::collections::{BTreeMap, HashMap};
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixListener;
use std::time::{Duration, Instant};

/// One read empties a pipe, or takes a whole frame of input.
const BUFFER: usize = (64 << 10) + protocol::HEADER;
/// glibc maps a block of this size instead of clearing it, so only the pages that a read has filled are resident.
const MAPPED_BLOCK_BYTES: usize = 256 << 10;
/// Containers use less of the buffer than execs, because most pods write logs, and few transfer files.
const CONTAINER_OUTPUT_BYTES: usize = 32 << 10;
/// How long containers may take to exit at host shutdown. It is Kubernetes's default grace period.
const SHUTDOWN_GRACE_PERIOD: Duration = Duration::from_secs(30);
/// PID 1 sends SIGTERM to all processes as the last step of a host shutdown.
const INIT: u32 = 1;

#[derive(Debug)]
pub(super) struct Server {
    pub(super) dir: PodDir,
    pub(super) record: PodRecord,
    pub(super) cgroups: Cgroups,
    listener: UnixListener,
    signals: SignalFd,
    /// Set if the pod has a user namespace.
    pub(super) users: Option<UserNamespace>,
    pub(super) pause_pid: Option<Pid>,
    pub(super) clients: BTreeMap<u64, Client>,
    pub(super) containers: BTreeMap<ContainerId, Container>,
    pub(super) execs: BTreeMap<u64, Exec>,
    pub(super) jobs: BTreeMap<u64, (Job, Purpose)>,
    /// Exit codes of unknown children, which a pending job may still report as its process.
    pub(super) unclaimed: HashMap<i32, i32>,
    next: u64,
    pub(super) ending: bool,
    /// During host shutdown, the deadline at which remaining containers are killed.
    shutdown_deadline: Option<Instant>,
}

/// What a job was started for.
#[derive(Debug)]
pub(super) enum Purpose {
    Create(ContainerId, Caller),
    Exec(u64),
}

/// A descriptor the loop waits for.
#[derive(Clone, Debug)]
enum Source {
    Signals,
    Listener,
    Client(u64),
    ClientWritable(u64),
    Job(u64),
    Output(ContainerId, Stream),
    Input(ContainerId),
    Started(ContainerId),
    ExecOutput(u64, Stream),
    ExecInput(u64),
    ExecStarted(u64),
}

impl Server {
    pub(super) fn new(
        dir: PodDir,
        record: PodRecord,
        cgroups: Cgroups,
        listener: UnixListener,
        users: Option<UserNamespace>,
        pause_pid: Option<Pid>,
    ) -> io::Result<Self> {
        let mut mask = SigSet::empty();
        // The other signals are blocked only so that they cannot kill the shim. The pod ends on the runtime's request
        // or at host shutdown.
        for signal in [Signal::SIGCHLD, Signal::SIGTERM, Signal::SIGINT, Signal::SIGHUP, Signal::SIGPIPE] {
            mask.add(signal);
        }
        mask.thread_block()?;
        listener.set_nonblocking(true)?;
        Ok(Self {
            dir,
            record,
            cgroups,
            listener,
            signals: SignalFd::with_flags(&mask, SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC)?,
            users,
            pause_pid,
            clients: BTreeMap::new(),
            containers: BTreeMap::new(),
            execs: BTreeMap::new(),
            jobs: BTreeMap::new(),
            unclaimed: HashMap::new(),
            next: 0,
            ending: false,
            shutdown_deadline: None,
        })
    }

    pub(super) fn next_id(&mut self) -> u64 {
        self.next += 1;
        self.next
    }

    pub(super) fn run(&mut self) -> io::Result<()> {
        let mut buffer = vec![0; MAPPED_BLOCK_BYTES];
        buffer.truncate(BUFFER);
        sys::allocator::trim();
        while !self.ending {
            for source in self.wait()? {
                self.handle(source, &mut buffer);
            }
            self.drop_closed();
            self.close_logs();
            self.check_host_shutdown();
        }
        // Flush pending responses before exiting.
        for client in self.clients.values_mut() {
            client.connection.flush();
        }
        std::fs::remove_file(self.dir.socket())
    }

    fn wait(&self) -> io::Result<Vec<Source>> {
        let mut sources = Vec::with_capacity(16);
        let mut fds: Vec<PollFd<'_>> = Vec::with_capacity(16);
        let mut add = |source: Source, fd, flags| {
            sources.push(source);
            fds.push(PollFd::new(fd, flags));
        };
        add(Source::Signals, self.signals.as_fd(), PollFlags::POLLIN);
        add(Source::Listener, self.listener.as_fd(), PollFlags::POLLIN);
        for (id, client) in &self.clients {
            let mut flags = PollFlags::empty();
            flags.set(PollFlags::POLLIN, self.accepts_input(client));
            add(Source::Client(*id), client.connection.fd(), flags);

            // This is a separate source, so that sending output never reads input that the process has no capacity for.
            if client.connection.wants_to_send() {
                add(Source::ClientWritable(*id), client.connection.fd(), PollFlags::POLLOUT);
            }
        }
        for (id, (job, _)) in &self.jobs {
            add(Source::Job(*id), job.fd(), PollFlags::POLLIN);
        }
        self.add_containers(&mut add);
        self.add_execs(&mut add);
        loop {
            match poll(&mut fds, self.poll_timeout()) {
                Ok(0) => return Ok(Vec::new()),
                Ok(_) => break,
                Err(nix::errno::Errno::EINTR) => {}
                Err(errno) => return Err(errno.into()),
            }
        }
        let ready = fds.iter().map(|fd| fd.revents().is_none_or(|events| !events.is_empty()));
        Ok(sources.into_iter().zip(ready).filter(|(_, ready)| *ready).map(|(source, _)| source).collect())
    }

    fn add_containers<'a>(&'a self, add: &mut impl FnMut(Source, BorrowedFd<'a>, PollFlags)) {
        for (id, container) in &self.containers {
            for (stream, fd) in container.streams.output_fds() {
                // Apply backpressure: only read while all attached clients keep up.
                if self.clients.values().all(|c| !c.follows(id, stream) || c.connection.has_capacity()) {
                    add(Source::Output(id.clone(), stream), fd, PollFlags::POLLIN);
                }
            }
            if let Some(fd) = container.streams.input_fd() {
                add(Source::Input(id.clone()), fd, PollFlags::POLLOUT);
            }
            if let (Some(status), Some(_)) = (&container.status, container.starting) {
                add(Source::Started(id.clone()), status.as_fd(), PollFlags::POLLIN);
            }
        }
    }

    fn add_execs<'a>(&'a self, add: &mut impl FnMut(Source, BorrowedFd<'a>, PollFlags)) {
        for (id, exec) in &self.execs {
            // No output may precede the call's response.
            let responded = exec.caller.is_none();
            if responded && self.clients.get(&exec.client).is_some_and(|c| c.connection.has_capacity()) {
                for (stream, fd) in exec.streams.output_fds() {
                    add(Source::ExecOutput(*id, stream), fd, PollFlags::POLLIN);
                }
            }
            if let Some(fd) = exec.streams.input_fd() {
                add(Source::ExecInput(*id), fd, PollFlags::POLLOUT);
            }
            if let (Some(status), Some(_)) = (&exec.status, exec.pid) {
                add(Source::ExecStarted(*id), status.as_fd(), PollFlags::POLLIN);
            }
        }
    }

    /// Stop reading from a client whose process does not consume its input fast enough.
    fn accepts_input(&self, client: &Client) -> bool {
        match &client.role {
            Role::Calls { .. } => true,
            Role::Exec(id) => self.execs.get(id).is_none_or(|e| e.streams.has_input_capacity()),
            Role::Attach(id, _) => self.containers.get(id).is_none_or(|c| c.streams.has_input_capacity()),
        }
    }

    fn handle(&mut self, source: Source, buffer: &mut [u8]) {
        match source {
            Source::Signals => self.reap(),
            Source::Listener => self.accept(),
            Source::Client(id) => self.serve_client(id, buffer),
            Source::ClientWritable(id) => {
                if let Some(client) = self.clients.get_mut(&id) {
                    client.connection.flush();
                }
            }
            Source::Job(id) => self.finish_job(id),
            Source::Output(id, stream) => self.copy_output(&id, stream, &mut buffer[..CONTAINER_OUTPUT_BYTES]),
            Source::Input(id) => {
                if let Some(container) = self.containers.get_mut(&id) {
                    container.streams.flush_input();
                }
            }
            Source::Started(id) => self.started(&id, buffer),
            Source::ExecOutput(id, stream) => self.copy_exec_output(id, stream, buffer),
            Source::ExecInput(id) => {
                if let Some(exec) = self.execs.get_mut(&id) {
                    exec.streams.flush_input();
                }
            }
            Source::ExecStarted(id) => self.exec_started(id, buffer),
        }
    }

    fn reap(&mut self) {
        while let Ok(Some(signal)) = self.signals.read_signal() {
            let machine_ends = signal.ssi_signo == Signal::SIGTERM as u32 && signal.ssi_pid == INIT;
            if machine_ends && self.shutdown_deadline.is_none() {
                self.shutdown_deadline = Some(Instant::now() + SHUTDOWN_GRACE_PERIOD);
            }
        }
        self.reap_children();
    }

    fn poll_timeout(&self) -> PollTimeout {
        let logs = self.containers.values().filter_map(|container| container.log.as_ref());
        let Some(deadline) = logs.filter_map(Log::closes_at).chain(self.shutdown_deadline).min() else {
            return PollTimeout::NONE;
        };

        let left = deadline.saturating_duration_since(Instant::now()) + Duration::from_millis(1);
        PollTimeout::try_from(left).unwrap_or(PollTimeout::MAX)
    }

    fn close_logs(&mut self) {
        let now = Instant::now();
        for log in self.containers.values_mut().filter_map(|container| container.log.as_mut()) {
            log.close_if_due(now);
        }
    }

    /// During host shutdown, exits with the last container or at the deadline. The host waits for the shim, and an init
    /// process without a handler ignores SIGTERM.
    fn check_host_shutdown(&mut self) {
        let Some(end) = self.shutdown_deadline else { return };
        if Instant::now() >= end || !self.containers.values().any(super::container::Container::is_live) {
            self.shutdown();
        }
    }

    fn accept(&mut self) {
        while let Ok((stream, _)) = self.listener.accept() {
            match Connection::new(stream) {
                Ok(connection) => {
                    let id = self.next_id();
                    self.clients.insert(id, Client { connection, role: Role::Calls { notices: false } });
                }
                Err(error) => eprintln!("cannot set up client connection: {error}"),
            }
        }
    }

    fn serve_client(&mut self, id: u64, buffer: &mut [u8]) {
        let Some(client) = self.clients.get_mut(&id) else { return };
        let frames = client.connection.receive(buffer);
        for (kind, payload) in frames {
            self.frame(id, kind, &payload);
        }
    }

    fn drop_closed(&mut self) {
        let closed: Vec<u64> =
            self.clients.iter().filter(|(_, c)| c.connection.is_closed()).map(|(id, _)| *id).collect();
        for id in closed {
            if let Some(client) = self.clients.remove(&id) {
                self.on_client_closed(&client.role);
            }
        }
    }
}
