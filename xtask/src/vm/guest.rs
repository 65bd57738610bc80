//! A virtual machine: start, commands, reboot and power cut. QEMU is killed when the value is dropped.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::unix::net::UnixListener;
use std::process::{Child, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};

use super::channel::Channel;
use super::qemu::Machine;

/// The limit for a boot, a shutdown or a command. Emulation is slow, especially on a busy host.
const TIMEOUT: Duration = Duration::from_secs(1200);
const CONSOLE_LINES: usize = 30;

pub(super) struct Guest {
    machine: Machine,
    qemu: Option<Qemu>,
    channel: Option<Channel>,
}

struct Qemu(Child);

impl Drop for Qemu {
    fn drop(&mut self) {
        if let Err(error) = self.0.kill().and_then(|()| self.0.wait()) {
            eprintln!("cannot stop QEMU (process {}): {error}", self.0.id());
        }
    }
}

impl Guest {
    pub(super) fn new(machine: Machine) -> Self {
        Self { machine, qemu: None, channel: None }
    }

    /// Starts QEMU, and waits until the guest accepts commands.
    pub(super) fn boot(&mut self) -> anyhow::Result<()> {
        for socket in [self.machine.channel_socket(), self.machine.network_socket()] {
            if socket.exists() {
                fs::remove_file(socket)?;
            }
        }
        let listener = UnixListener::bind(self.machine.channel_socket()).context("cannot listen for the guest")?;
        listener.set_nonblocking(true)?;
        let console = File::create(self.machine.console())?;
        let mut command = self.machine.command();
        command.stdin(Stdio::null()).stdout(console.try_clone()?).stderr(console);
        let program = command.get_program().display().to_string();
        let child = command.spawn().with_context(|| format!("cannot run {program}; is it installed?"))?;
        let qemu = self.qemu.insert(Qemu(child));
        let stream = until("QEMU to connect", || match listener.accept() {
            Ok((stream, _)) => Ok(Some(stream)),
            Err(error) if error.kind() != ErrorKind::WouldBlock => Err(error.into()),
            Err(_) => qemu.0.try_wait()?.map_or(Ok(None), |status| bail!("{program}: {status}")),
        })?;
        let mut channel = Channel::new(stream);
        channel.receive(TIMEOUT)?.success()?;
        self.channel = Some(channel);
        Ok(())
    }

    /// Calls a function of guest/steps.sh, and returns its output.
    pub(super) fn call(&mut self, function: &str) -> anyhow::Result<String> {
        let mut channel = self.channel.take().context("the guest does not accept commands")?;
        let response = channel.run(&format!("bash /mnt/test/steps.sh {function}"), TIMEOUT)?;
        self.channel = Some(channel);
        response.success()
    }

    /// Reboots through the init system. QEMU exits when the guest resets, and is started again.
    pub(super) fn reboot(&mut self) -> anyhow::Result<()> {
        let mut channel = self.channel.take().context("the guest does not accept commands")?;
        channel.send("if [ -d /run/openrc ]; then busybox reboot; else systemctl reboot; fi", TIMEOUT)?;
        let qemu = self.qemu.as_mut().context("the guest is not running")?;
        until("the guest to shut down", || Ok(qemu.0.try_wait()?))?;
        // A kernel panic also ends QEMU.
        ensure!(self.console().contains("reboot: Restarting system"), "the guest did not shut down cleanly");
        self.boot()
    }

    /// Kills QEMU, which discards the guest's page cache.
    pub(super) fn switch_off(&mut self) {
        self.qemu = None;
        self.channel = None;
    }

    /// The console, the journal and the state of the pods.
    pub(super) fn diagnostics(&mut self) -> String {
        let state = self.call("diagnostics").unwrap_or_else(|error| format!("{error:#}"));
        format!("--- console of {} ---\n{}\n{state}", self.machine.role.name(), self.console())
    }

    fn console(&self) -> String {
        let bytes = fs::read(self.machine.console()).unwrap_or_default();
        let text = String::from_utf8_lossy(&bytes);
        let lines: Vec<_> = text.lines().collect();
        lines[lines.len().saturating_sub(CONSOLE_LINES)..].join("\n")
    }
}

fn until<T>(what: &str, mut poll: impl FnMut() -> anyhow::Result<Option<T>>) -> anyhow::Result<T> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        if let Some(value) = poll()? {
            return Ok(value);
        }
        ensure!(Instant::now() < deadline, "timed out waiting for {what}");
        thread::sleep(Duration::from_millis(100));
    }
}
