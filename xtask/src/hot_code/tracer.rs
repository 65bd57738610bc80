//! Finds the functions that a tree of processes runs, on amd64. A sampling profiler would miss those that run only briefly.
//!
//! A copy of the executable has a breakpoint at the start of each function. The tracer removes a breakpoint from a process
//! when the process reaches it. SIGUSR2 to any traced process starts the next phase, and restores all breakpoints.

use std::collections::{HashMap, HashSet};
use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::{FileExt as _, PermissionsExt as _};
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context as _, bail};
use nix::errno::Errno;
use nix::sys::ptrace::{self, Event, Options};
use nix::sys::signal::Signal;
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::Pid;
use object::{Object as _, ObjectSection as _};

/// The instruction `int3`.
const BREAKPOINT: u8 = 0xcc;

#[derive(Default)]
pub(super) struct Tracer {
    /// The original first byte at the address of each function.
    first_bytes: HashMap<u64, u8>,
    /// The breakpoints that were removed from each process.
    removed: HashMap<Pid, Vec<u64>>,
    finished_phases: Vec<HashSet<u64>>,
    current_phase: HashSet<u64>,
}

impl Tracer {
    /// Writes the copy of an executable that is not position-independent.
    pub(super) fn new(executable: &[u8], addresses: impl Iterator<Item = u64>, copy: &Path) -> anyhow::Result<Self> {
        let file = object::File::parse(executable)?;
        let text = file.section_by_name(".text").context("the executable has no section .text")?;
        let (text_offset, _) = text.file_range().context("the section .text is empty")?;

        let mut patched = executable.to_vec();
        let mut tracer = Self::default();
        for address in addresses {
            let offset = usize::try_from(text_offset + address - text.address())?;
            tracer.first_bytes.insert(address, std::mem::replace(&mut patched[offset], BREAKPOINT));
        }

        fs::write(copy, patched).with_context(|| format!("cannot write {}", copy.display()))?;
        fs::set_permissions(copy, fs::Permissions::from_mode(0o755))?;
        Ok(tracer)
    }

    /// Returns the addresses of the functions of each phase. The command must read a line before it starts a process.
    pub(super) fn run(mut self, command: &mut Command) -> anyhow::Result<Vec<HashSet<u64>>> {
        let mut child = command.stdin(Stdio::piped()).spawn().context("cannot start the workload")?;
        let root = Pid::from_raw(child.id().cast_signed());
        let children = Options::PTRACE_O_TRACEFORK | Options::PTRACE_O_TRACEVFORK | Options::PTRACE_O_TRACECLONE;
        ptrace::seize(root, children | Options::PTRACE_O_TRACEEXEC | Options::PTRACE_O_EXITKILL)
            .context("cannot trace the workload")?;
        child.stdin.take().context("the workload has no input")?.write_all(b"\n")?;

        loop {
            match waitpid(None, Some(WaitPidFlag::__WALL | WaitPidFlag::__WNOTHREAD))? {
                WaitStatus::Exited(thread, 0) if thread == root => break,
                status @ (WaitStatus::Exited(thread, _) | WaitStatus::Signaled(thread, ..)) if thread == root => {
                    bail!("the workload failed: {status:?}");
                }
                status => self.handle(status).or_else(ignore_if_killed)?,
            }
        }

        self.finished_phases.push(self.current_phase);
        Ok(self.finished_phases)
    }

    fn handle(&mut self, status: WaitStatus) -> anyhow::Result<()> {
        match status {
            WaitStatus::Stopped(thread, Signal::SIGTRAP) => self.remove_breakpoint(thread)?,
            WaitStatus::Stopped(thread, Signal::SIGUSR2) => {
                self.start_next_phase()?;
                ptrace::cont(thread, None)?;
            }
            WaitStatus::Stopped(thread, signal) => ptrace::cont(thread, signal)?,
            WaitStatus::PtraceEvent(thread, _, event) => {
                if event == Event::PTRACE_EVENT_EXEC as i32 {
                    self.removed.remove(&thread);
                }
                ptrace::cont(thread, None)?;
            }
            WaitStatus::Exited(thread, _) | WaitStatus::Signaled(thread, ..) => drop(self.removed.remove(&thread)),
            _ => {}
        }

        Ok(())
    }

    fn remove_breakpoint(&mut self, thread: Pid) -> anyhow::Result<()> {
        let mut registers = ptrace::getregs(thread)?;
        let address = registers.rip - 1;
        let Some(first_byte) = self.first_bytes.get(&address) else {
            return Ok(ptrace::cont(thread, Signal::SIGTRAP)?);
        };

        write_code(thread, &[address], *first_byte)?;
        self.removed.entry(process_of(thread)?).or_default().push(address);
        self.current_phase.insert(address);

        registers.rip = address;
        ptrace::setregs(thread, registers)?;
        Ok(ptrace::cont(thread, None)?)
    }

    fn start_next_phase(&mut self) -> anyhow::Result<()> {
        self.finished_phases.push(std::mem::take(&mut self.current_phase));
        for (process, addresses) in self.removed.drain() {
            write_code(process, &addresses, BREAKPOINT).or_else(ignore_if_killed)?;
        }

        Ok(())
    }
}

fn write_code(thread: Pid, addresses: &[u64], byte: u8) -> anyhow::Result<()> {
    let memory = File::options().write(true).open(format!("/proc/{thread}/mem"))?;
    for address in addresses {
        // If the process has exited, this writes nothing.
        memory.write_at(&[byte], *address)?;
    }

    Ok(())
}

fn process_of(thread: Pid) -> anyhow::Result<Pid> {
    let status = fs::read_to_string(format!("/proc/{thread}/status"))?;
    let id = status.lines().find_map(|line| line.strip_prefix("Tgid:")).context("a thread has no process")?;

    Ok(Pid::from_raw(id.trim().parse()?))
}

/// A thread can be killed while it is stopped.
fn ignore_if_killed(error: anyhow::Error) -> anyhow::Result<()> {
    let of_file = error.downcast_ref().and_then(std::io::Error::raw_os_error).map(Errno::from_raw);
    match of_file.or(error.downcast_ref().copied()) {
        Some(Errno::ESRCH) => Ok(()),
        _ => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::hot_code::rust_functions;

    #[test]
    fn reports_the_functions_of_each_phase_of_a_child_process() {
        let directory = tempfile::tempdir().unwrap();
        let program = "#include <signal.h>
            void _RNvC2rk4both() {} void _RNvC2rk5first() {} void _RNvC2rk5never() {}
            int main() { _RNvC2rk5first(); _RNvC2rk4both(); raise(SIGUSR2); _RNvC2rk4both(); _RNvC2rk4both(); }";
        fs::write(directory.path().join("main.c"), program).unwrap();
        assert!(Command::new("cc").args(["-no-pie", "main.c"]).current_dir(&directory).status().unwrap().success());

        let bytes = fs::read(directory.path().join("a.out")).unwrap();
        let functions = rust_functions(&object::File::parse(&*bytes).unwrap());
        let trace = |script| {
            let tracer = Tracer::new(&bytes, functions.keys().copied(), &directory.path().join("copy")).unwrap();
            tracer.run(Command::new("sh").args(["-c", script]).current_dir(&directory))
        };

        let phases = trace("read line && ./copy && exit 0").unwrap();
        let names: Vec<HashSet<_>> =
            phases.iter().map(|phase| phase.iter().map(|address| functions[address][0]).collect()).collect();
        assert_eq!(names, [HashSet::from(["_RNvC2rk4both", "_RNvC2rk5first"]), HashSet::from(["_RNvC2rk4both"])]);
        assert!(trace("read line && exit 1").is_err());
    }
}
