//! A fake NVIDIA driver with one GPU, for a real rk process. Its libraries are in a driver root in a temporary directory,
//! and its `/proc` files and device nodes exist only in the mount namespace of that process.

use nix::sys::signal::Signal;
use nix::sys::stat::Mode;
use rk_tests::cluster::Machine;
use rk_tests::process::check;
use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;
use tempfile::TempDir;

/// The versions that `gpu/tests/nvml.c` reports.
pub(super) const DRIVER_VERSION: &str = "570.124.06";
pub(super) const CUDA_VERSION: &str = "12.8";

const LIBRARIES: &str = "root/usr/lib64";

pub(crate) struct FakeDriver {
    directory: TempDir,
}

impl FakeDriver {
    pub(crate) fn new() -> Self {
        let driver = Self { directory: tempfile::tempdir_in("/tmp").unwrap() };
        // The NVML helper runs as `nobody`.
        fs::set_permissions(driver.directory.path(), Permissions::from_mode(0o755)).unwrap();
        let version = format!("NVRM version: NVIDIA UNIX x86_64 Kernel Module  {DRIVER_VERSION}  Tue\n");
        driver.write("proc/driver/nvidia/version", &version);
        driver.write("proc/devices", "Character devices:\n195 nvidia\n195 nvidia-modeset\n511 nvidia-uvm\n");
        driver.write("gpu.yaml", &format!("version: v1\nflags: {{nvidiaDriverRoot: {:?}}}\n", driver.path("root")));
        driver.write(&format!("{LIBRARIES}/script"), "gpus 1\n");
        let libraries = driver.path(LIBRARIES);
        nix::unistd::mkfifo(&libraries.join("events"), Mode::from_bits_truncate(0o644)).unwrap();
        build_library("gpu/tests/nvml.c", &[], &libraries, "libnvidia-ml", DRIVER_VERSION);
        driver.build_libcuda(&[]);
        driver
    }

    fn path(&self, relative: &str) -> PathBuf {
        self.directory.path().join(relative)
    }

    fn write(&self, relative: &str, text: &str) {
        let path = self.path(relative);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    /// Replaces libcuda for the containers that start afterwards. `libcuda.c` lists the defines.
    pub(super) fn build_libcuda(&self, defines: &[&str]) {
        build_libcuda(defines, &self.path(LIBRARIES), DRIVER_VERSION);
    }

    /// Starts or restarts rk on the machine, with this driver.
    pub(crate) fn start(&self, machine: &mut Machine) {
        machine.stop(Signal::SIGTERM);
        machine.set_flag(&format!("--gpu-config={}", self.path("gpu.yaml").display()));
        let (enter, directory) = (repository_file("tests/tests/it/gpu/with-fake-driver"), self.directory.path());
        self.write("rk.sh", &format!("#!/bin/sh\nexec {enter:?} {directory:?} {:?} \"$@\"\n", rk_tests::rk()));
        // Another process writes the executable, so that no thread of this one has it open.
        check(Command::new("install").arg(self.path("rk.sh")).arg(self.path("rk")), None).unwrap();
        machine.start_executable(&self.path("rk"));
    }
}

pub(super) fn repository_file(relative: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap().join(relative)
}

/// Builds `libcuda.so.VERSION` and its soname link in the directory.
pub(super) fn build_libcuda(defines: &[&str], directory: &Path, version: &str) {
    build_library("tests/tests/it/gpu/libcuda.c", defines, directory, "libcuda", version);
}

fn build_library(source: &str, defines: &[&str], directory: &Path, name: &str, version: &str) {
    let (file, soname) = (format!("{name}.so.{version}"), format!("{name}.so.1"));
    fs::create_dir_all(directory).unwrap();
    let mut compile = Command::new("cc");
    compile.args(defines).args(["-shared", "-fPIC", &format!("-Wl,-soname,{soname}"), "-o"]);
    check(compile.arg(directory.join(&file)).arg(repository_file(source)), None).unwrap();
    if !directory.join(&soname).exists() {
        symlink(file, directory.join(soname)).unwrap();
    }
}
