//! A virtual machine: start, commands, reboot and power cut. QEMU is killed when the value is dropped.

use std::fs::{self, File};
use std::io::{ErrorKind, Read as _, Write as _};
use std::os::unix::net::{UnixListener, UnixStream};
use std::process::{Child, Stdio};
use std::thread;
use std::time::{Duration, Instant, UNIX_EPOCH};

use anyhow::{Context as _, bail, ensure};

use super::channel::Channel;
use super::qemu::{Machine, escape};

const MONITOR_PROMPT: &[u8] = b"(qemu) ";
const CONSOLE_LINES: usize = 30;

#[derive(Clone, Copy)]
pub(super) enum Shutdown {
    Reboot,
    PowerOff,
    PowerButton,
}

pub(super) struct Guest {
    pub(super) machine: Machine,
    /// The limit for one condition, such as the end of a shutdown.
    wait: Duration,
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
    pub(super) fn new(machine: Machine, wait: Duration) -> Self {
        Self { machine, wait, qemu: None, channel: None }
    }

    /// The limit for a boot or a command, which may wait for several conditions.
    fn timeout(&self) -> Duration {
        3 * self.wait
    }

    /// Starts QEMU, and waits until the guest accepts commands.
    pub(super) fn boot(&mut self) -> anyhow::Result<()> {
        self.switch_off();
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
        let stream = until("QEMU to connect", self.wait, || match listener.accept() {
            Ok((stream, _)) => Ok(Some(stream)),
            Err(error) if error.kind() != ErrorKind::WouldBlock => Err(error.into()),
            Err(_) => qemu.0.try_wait()?.map_or(Ok(None), |status| bail!("{program}: {status}")),
        })?;
        let mut channel = Channel::new(stream);
        channel.receive(self.timeout())?.success()?;
        self.channel = Some(channel);
        Ok(())
    }

    /// Calls a function of guest/steps.sh, and returns its output.
    pub(super) fn call(&mut self, function: &str) -> anyhow::Result<String> {
        let mut channel = self.channel.take().context("the guest does not accept commands")?;
        let response = channel.run(&format!("bash /mnt/test/steps.sh {function}"), self.timeout())?;
        self.channel = Some(channel);
        response.success()
    }

    pub(super) fn reboot(&mut self) -> anyhow::Result<()> {
        self.shut_down(Shutdown::Reboot)?;
        self.boot()
    }

    /// Shuts down through the init system. QEMU also exits when the guest resets, so the guest stays off.
    pub(super) fn shut_down(&mut self, shutdown: Shutdown) -> anyhow::Result<()> {
        match shutdown {
            Shutdown::Reboot => {
                self.send_last("if [ -d /run/openrc ]; then busybox reboot; else systemctl reboot; fi")?
            }
            Shutdown::PowerOff => self.send_last("systemctl poweroff")?,
            Shutdown::PowerButton => self.run_in_monitor("system_powerdown")?,
        }
        self.channel = None;

        let qemu = self.qemu.as_mut().context("the guest is not running")?;
        until("the guest to shut down", self.wait, || Ok(qemu.0.try_wait()?))?;

        // A kernel panic also ends QEMU.
        let last_message = match shutdown {
            Shutdown::Reboot => "reboot: Restarting system",
            Shutdown::PowerOff | Shutdown::PowerButton => "reboot: Power down",
        };
        ensure!(self.console().contains(last_message), "the guest did not shut down cleanly");
        Ok(())
    }

    /// Sends a command whose response may never arrive.
    fn send_last(&mut self, command: &str) -> anyhow::Result<()> {
        self.channel.take().context("the guest does not accept commands")?.send(command, self.timeout())
    }

    fn run_in_monitor(&self, command: &str) -> anyhow::Result<()> {
        let mut monitor = UnixStream::connect(self.machine.monitor_socket()).context("cannot reach QEMU's monitor")?;
        monitor.set_read_timeout(Some(self.wait))?;

        read_prompt(&mut monitor)?;
        writeln!(monitor, "{command}")?;
        read_prompt(&mut monitor)
    }

    /// Attaches the test disk again after its file was replaced. A guest that is off gets the new file when it boots.
    pub(super) fn reload_test_disk(&mut self) -> anyhow::Result<()> {
        if self.channel.is_none() {
            return Ok(());
        }

        let id = format!("test{}", UNIX_EPOCH.elapsed()?.as_millis());
        let file = escape(&self.machine.test_disk());
        self.run_in_monitor(&format!(r#"drive_add 0 "if=none,id={id},format=raw,readonly=on,file={file}""#))?;
        self.run_in_monitor(&format!("device_add virtio-blk-pci,drive={id},serial={id}"))?;
        self.call(&format!("mount_test_disk {id}")).map(drop)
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

fn read_prompt(monitor: &mut UnixStream) -> anyhow::Result<()> {
    let mut output = Vec::new();
    while !output.ends_with(MONITOR_PROMPT) {
        let mut byte = [0];
        monitor.read_exact(&mut byte).context("cannot read from QEMU's monitor")?;
        output.extend(byte);
    }
    Ok(())
}

fn until<T>(what: &str, timeout: Duration, mut poll: impl FnMut() -> anyhow::Result<Option<T>>) -> anyhow::Result<T> {
    let deadline = Instant::now() + timeout;
    loop {
        if let Some(value) = poll()? {
            return Ok(value);
        }
        ensure!(Instant::now() < deadline, "timed out waiting for {what}");
        thread::sleep(Duration::from_millis(100));
    }
}
