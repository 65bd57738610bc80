//! Runs the embedded helper program, which loads NVML or libcuda on behalf of the statically linked rk.
//!
//! The helper is held in memory and started by the host's dynamic loader, which finds the host's libc. It runs as
//! `nobody`, unless only root may open the device nodes. It receives only a socket, and exits when the socket closes. A
//! hung helper is killed after a timeout. If it hangs in the kernel and cannot be killed, no second helper is started.

use crate::driver_installation::Host;
use crate::helper_program::PROGRAM;
use crate::nvml_output::{self, Event, NvmlError, NvmlOutput};
use crate::sys;
use nix::sys::memfd::{MemFdCreateFlag, memfd_create};
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream as Socket;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};
use tokio::net::UnixStream;
use tokio::process::{Child, Command};
use tokio::time::timeout;

/// Larger than the output for any machine.
const MAX_OUTPUT_BYTES: u64 = 1 << 20;

const NOBODY: u32 = 65534;

/// Keeps the helper's root privileges. This is not a key of the GPU configuration, because the cluster can assign that
/// configuration, including the path of the library that the helper loads.
pub(crate) const AS_ROOT_VARIABLE: &str = "RK_NVML_AS_ROOT";

/// How long to wait for a killed process to exit.
const KILL_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub(crate) struct NvmlHelper {
    query_timeout: Duration,
    /// Killed processes that still hang in the driver.
    stuck: Vec<Child>,
}

impl NvmlHelper {
    pub(crate) fn new(query_timeout: Duration) -> Self {
        Self { query_timeout, stuck: Vec::new() }
    }

    /// Runs the mode `inventory`, `samples` or, on a host without NVML, `cuda-inventory`.
    pub(crate) async fn query(&mut self, host: &Host, mode: &str) -> Result<NvmlOutput, NvmlError> {
        let (child, socket) = self.start(host, &[mode])?;
        let mut text = Vec::new();
        let result = timeout(self.query_timeout, socket.take(MAX_OUTPUT_BYTES).read_to_end(&mut text)).await;
        self.kill(child).await;
        match result {
            Ok(Ok(_)) => nvml_output::read(&String::from_utf8_lossy(&text)),
            Ok(Err(error)) => Err(helper_error(error.to_string())),
            Err(_) => Err(helper_error(format!("no response within {:?}", self.query_timeout))),
        }
    }

    /// Kills the process, and tracks it if it does not exit.
    async fn kill(&mut self, mut child: Child) {
        if child.start_kill().is_err() || timeout(KILL_TIMEOUT, child.wait()).await.is_err() {
            tracing::debug!(pid = child.id(), "the NVML helper did not exit after being killed");
        }
        // A child without a PID has exited and been reaped.
        if child.id().is_some() {
            self.stuck.push(child);
        }
    }

    /// Stops an event watcher process.
    pub(crate) async fn stop_watcher(&mut self, watcher: Watcher) {
        self.kill(watcher.child).await;
    }

    /// Starts an event watcher process for these devices.
    pub(crate) async fn watch(&mut self, host: &Host, buses: Vec<String>) -> Result<Watcher, NvmlError> {
        let arguments: Vec<&str> = std::iter::once("watch").chain(buses.iter().map(String::as_str)).collect();
        let (child, socket) = self.start(host, &arguments)?;
        let mut watcher = Watcher { buses, unwatched: Vec::new(), lines: BufReader::new(socket).lines(), child };
        let mut last = String::new();
        let ready = async {
            while let Some(line) = watcher.lines.next_line().await.ok().flatten() {
                if line == "end" {
                    return true;
                }
                if let Some((bus, code)) = nvml_output::unwatched(&line) {
                    watcher.buses.retain(|watched| *watched != bus);
                    watcher.unwatched.push((bus, code));
                }
                last = line;
            }
            false
        };
        let error = match timeout(self.query_timeout, ready).await {
            Ok(true) => return Ok(watcher),
            Ok(false) => nvml_output::read(&last)
                .err()
                .unwrap_or_else(|| helper_error("the event watcher exited immediately".into())),
            Err(_) => helper_error("timed out starting the event watcher".into()),
        };
        self.stop_watcher(watcher).await;
        Err(error)
    }

    fn start(&mut self, host: &Host, arguments: &[&str]) -> Result<(Child, UnixStream), NvmlError> {
        self.stuck.retain_mut(|child| matches!(child.try_wait(), Ok(None)));
        if !self.stuck.is_empty() {
            let text = "the driver hangs in the kernel: see `dmesg`, and restart the machine";
            return Err(helper_error(text.into()));
        }
        let library =
            host.inventory_library().ok_or_else(|| helper_error("libnvidia-ml.so.1 is not installed".into()))?;
        let loader = host.loader().ok_or_else(|| helper_error("cannot load NVML: glibc is not installed".into()))?;
        let prepare = || -> io::Result<(Command, Socket)> {
            let mut program = File::from(memfd_create(c"rk-gpu-helper", MemFdCreateFlag::MFD_CLOEXEC)?);
            program.write_all(PROGRAM)?;
            let (ours, theirs) = Socket::pair()?;
            ours.set_nonblocking(true)?;
            let mut command = Command::new(&loader);
            if host.driver_root != host.root && loader.starts_with(&host.driver_root) {
                command.arg("--library-path").arg(library.with_file_name(""));
            }
            command.args(["/proc/self/fd/0".as_ref(), library.as_os_str()]).args(arguments);
            command.env_clear().current_dir("/").kill_on_drop(true);
            command.stdin(program).stdout(OwnedFd::from(theirs.try_clone()?)).stderr(OwnedFd::from(theirs));
            if let Some(groups) = unprivileged_groups(host) {
                sys::run_as(&mut command, NOBODY, NOBODY, &groups);
            }
            Ok((command, ours))
        };
        let start = || {
            let (mut command, ours) = prepare()?;
            // The command holds the other end until it is dropped, right after this.
            Ok((command.spawn()?, UnixStream::from_std(ours)?))
        };
        start().map_err(|error: io::Error| helper_error(format!("start {}: {error}", loader.display())))
    }
}

/// The helper's groups if it runs as `nobody`. `None` if it runs as rk's own user.
pub(crate) fn unprivileged_groups(host: &Host) -> Option<Vec<u32>> {
    let keeps_root = std::env::var(AS_ROOT_VARIABLE).is_ok_and(|value| value == "true" || value == "1");
    if keeps_root || !nix::unistd::geteuid().is_root() {
        return None;
    }

    host.helper_groups()
}

fn helper_error(text: String) -> NvmlError {
    NvmlError { code: 0, function: "helper".into(), text }
}

/// A helper in `watch` mode. It is killed when dropped.
#[derive(Debug)]
pub(crate) struct Watcher {
    /// The GPUs whose events it receives.
    pub(crate) buses: Vec<String>,
    /// The other requested GPUs, with NVML's error code.
    pub(crate) unwatched: Vec<(String, u32)>,
    lines: tokio::io::Lines<BufReader<UnixStream>>,
    child: Child,
}

impl Watcher {
    /// The next event; `None` once it has died. Cancel-safe.
    pub(crate) async fn next(&mut self) -> Option<Event> {
        loop {
            let line = self.lines.next_line().await.ok().flatten()?;
            match nvml_output::event(&line) {
                Some(event) => return Some(event),
                None => tracing::debug!(line, "unrecognized output from the NVML event watcher"),
            }
        }
    }
}
