//! A fake host with a fake NVML (`tests/nvml.c`), queried by the real helper over the real protocol.

use gpu::{Gpus, Inventory, Settings};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::stat::Mode;
use std::fs::{self, File, Permissions};
use std::os::fd::AsFd;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;
use tempfile::TempDir;

pub(crate) const VERSION: &str = "570.124.06";
const LIBRARIES: &str = "usr/lib64";
const DEADLINE: Duration = Duration::from_secs(60);

pub(crate) struct Machine {
    dir: TempDir,
}

impl Machine {
    pub(crate) fn new(script: &str) -> Self {
        Self::with(script, &[])
    }

    /// A host whose NVML library lacks the functions added after 2020.
    pub(crate) fn old(script: &str) -> Self {
        Self::with(script, &["-DOLD"])
    }

    /// With a library that has no such function.
    pub(crate) fn lacking(script: &str, function: &str) -> Self {
        Self::with(script, &[&format!("-D{function}=something_else")])
    }

    fn with(script: &str, defines: &[&str]) -> Self {
        let machine = Self { dir: tempfile::tempdir().unwrap() };
        // The NVML helper runs as `nobody`.
        fs::set_permissions(machine.dir.path(), Permissions::from_mode(0o755)).unwrap();
        machine.write(
            "proc/driver/nvidia/version",
            &format!("NVRM version: NVIDIA UNIX x86_64 Kernel Module  {VERSION}  Tue\n"),
        );
        machine.write(
            "proc/devices",
            "Character devices:\n195 nvidia\n235 nvidia-caps\n511 nvidia-uvm\n\nBlock devices:\n",
        );
        machine.write("dev/nvidiactl", "");
        fs::set_permissions(machine.path("dev/nvidiactl"), Permissions::from_mode(0o666)).unwrap();
        machine.write("sys/class/dmi/id/product_name", "Edge Box 3000\n");
        for dir in ["lib", "lib64"] {
            symlink(Path::new("/").join(dir), machine.path(dir)).unwrap();
        }
        machine.write("usr/bin/nvidia-smi", "#!/bin/sh\n");
        machine.script(script);
        make_pipe(&machine.path(LIBRARIES).join("events"));
        let library = machine.path(LIBRARIES).join(format!("libnvidia-ml.so.{VERSION}"));
        let source = machine.path("nvml.c");
        fs::write(&source, include_str!("../nvml.c")).unwrap();
        let built =
            Command::new("cc").args(defines).args(["-shared", "-fPIC", "-o"]).arg(&library).arg(source).status();
        assert!(built.unwrap().success(), "the stand-in is not built");
        for name in ["libcuda", "libnvidia-encode", "libnvidia-glcore"] {
            fs::copy(&library, machine.path(LIBRARIES).join(format!("{name}.so.{VERSION}"))).unwrap();
        }
        for (link, name) in [
            ("libnvidia-ml.so.1", "libnvidia-ml"),
            ("libcuda.so.1", "libcuda"),
            ("libcuda.so", "libcuda"),
            ("libnvidia-encode.so.1", "libnvidia-encode"),
        ] {
            symlink(format!("{name}.so.{VERSION}"), machine.path(LIBRARIES).join(link)).unwrap();
        }
        machine
    }

    pub(crate) fn path(&self, below: &str) -> PathBuf {
        self.dir.path().join(below)
    }

    /// Creates or replaces a file atomically.
    pub(crate) fn write(&self, below: &str, text: &str) {
        let path = self.path(below);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        let new = path.with_extension("new");
        fs::write(&new, text).unwrap();
        fs::rename(new, path).unwrap();
    }

    /// Sets the fake driver's responses.
    pub(crate) fn script(&self, text: &str) {
        self.write(&format!("{LIBRARIES}/script"), text);
    }

    pub(crate) fn settings(&self) -> Settings {
        let config = Some(self.path("etc/gpu.yaml"));
        Settings { root: self.path(""), config, patience: Duration::from_secs(5), ..Settings::default() }
    }

    /// The pipe that delivers events to the event watcher. Waits until a watcher is running.
    pub(crate) async fn events(&self) -> Events {
        let path = self.path(LIBRARIES).join("events");
        let (opened, pipe) = tokio::sync::oneshot::channel();
        // Use a separate thread, because the async runtime would wait forever if the pipe is never opened.
        std::thread::spawn(move || {
            let pipe = File::options().write(true).open(&path);
            // Create a new pipe for the next process, so that the exit of this one can be detected.
            make_pipe(&path);
            opened.send(pipe)
        });
        let pipe = tokio::time::timeout(DEADLINE, pipe).await.expect("nobody watches the driver");
        Events(pipe.unwrap().unwrap())
    }
}

/// Makes a pipe, or puts another in its place.
fn make_pipe(path: &Path) {
    let new = path.with_extension("new");
    nix::unistd::mkfifo(&new, Mode::from_bits_truncate(0o600)).unwrap();
    // Set the mode explicitly, because the umask restricts it.
    fs::set_permissions(&new, Permissions::from_mode(0o666)).unwrap();
    fs::rename(new, path).unwrap();
}

pub(crate) struct Events(File);

impl Events {
    /// Type, data, GPU, GPU instance.
    pub(crate) fn send(&mut self, event: &str) {
        use std::io::Write;
        writeln!(self.0, "{event}").unwrap();
    }

    /// Waits until the watcher process has exited.
    pub(crate) async fn end(self) {
        let wait = move || {
            let mut pipe = [PollFd::new(self.0.as_fd(), PollFlags::empty())];
            poll(&mut pipe, PollTimeout::from(u16::try_from(DEADLINE.as_millis()).unwrap())).unwrap()
        };
        assert_eq!(tokio::task::spawn_blocking(wait).await.unwrap(), 1, "the process that watches lives on");
    }
}

/// Waits until the inventory is as expected.
pub(crate) async fn when(gpus: &Gpus, expected: impl Fn(&Inventory) -> bool) -> Arc<Inventory> {
    let mut changes = gpus.changes();
    let found = tokio::time::timeout(DEADLINE, changes.wait_for(|inventory| expected(inventory))).await;
    let found = found.map(|found| found.unwrap().clone());
    found.unwrap_or_else(|_| panic!("it never came to that: {:#?}", gpus.current()))
}

/// Health of the units of a resource, in order.
pub(crate) fn healthy(inventory: &Inventory, resource: &str) -> Vec<bool> {
    let found = inventory.resources.iter().find(|known| known.name == resource);
    found.map(|found| found.units.iter().map(|unit| unit.healthy).collect()).unwrap_or_default()
}
