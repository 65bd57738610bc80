//! Runs a shell script in a guest that has rk on a disk. The kernel can then reclaim rk's code, as on a real machine.

use super::{Kernel, base_system, qemu};
use crate::image;
use crate::process::{Background, check};
use anyhow::{Context as _, ensure};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

/// The script's output goes to the second serial port.
const INIT: &str = "#!/bin/sh
export PATH=/bin:/sbin:/var/bin HOME=/
mkdir -p proc sys dev tmp run etc/rk
mount -t proc proc /proc
mount -t sysfs sys /sys
mount -t devtmpfs dev /dev
mkdir -p /dev/pts /dev/shm
mount -t devpts devpts /dev/pts
mount -t tmpfs shm /dev/shm
mount -t cgroup2 cgroup /sys/fs/cgroup
modprobe virtio_pci
modprobe virtio_net
modprobe virtio_blk
mount -t ext4 /dev/vda /var
ip link set lo up
ip link set eth0 up
ip addr add 10.0.2.15/24 dev eth0
ip route add default via 10.0.2.2
hostname guest
sh -e /var/script >/dev/ttyS1 && echo succeeded >/dev/ttyS1
poweroff -f
";

/// The last line of the output of a script that exited with status 0.
const SUCCEEDED: &str = "succeeded\n";

/// Returns the script's standard output. `rk` is on the script's `PATH`, and a server finds the image [`image::NAME`].
pub fn run_script(rk: &Path, memory_mib: u16, script: &str, timeout: Duration) -> anyhow::Result<String> {
    let kernel = Kernel::find().map_err(anyhow::Error::msg)?;
    let directory = tempfile::Builder::new().prefix("rkguest").tempdir_in("/var/tmp")?;
    let initramfs = directory.path().join("initramfs");
    let output_path = directory.path().join("output");
    let console_path = directory.path().join("console.log");

    let mut archive = base_system(&kernel, INIT);
    archive.folders_of("var/");
    fs::write(&initramfs, archive.finish())?;
    let disk = create_disk(directory.path(), rk, script, &[])?;

    let mut command = qemu(&kernel, &initramfs, memory_mib);
    command.args(["-append", "console=ttyS0 quiet panic=-1 no_timer_check"]);
    command.args(["-netdev", "user,id=net,restrict=on", "-device", "virtio-net-pci,netdev=net"]);
    command.args(["-serial", "stdio", "-serial"]).arg(format!("file:{}", output_path.display()));
    command.arg("-drive").arg(format!("file={},format=raw,if=virtio", disk.display()));

    let mut machine = Background::start(command, &console_path);
    crate::until("the guest powers off", timeout, || machine.ended().ok_or("still running"));

    let output = fs::read_to_string(&output_path).context("cannot read the guest's output")?.replace('\r', "");
    let console = fs::read_to_string(&console_path).unwrap_or_default();
    ensure!(output.ends_with(SUCCEEDED), "the script failed in the guest:\n{output}\n{console}");

    Ok(output.trim_end_matches(SUCCEEDED).to_owned())
}

/// Creates the file system that the guest mounts at `/var`.
pub(super) fn create_disk(directory: &Path, rk: &Path, script: &str, mkfs_options: &[&str]) -> anyhow::Result<PathBuf> {
    let files = directory.join("files");
    let images = files.join("lib/rk/agent/images");
    fs::create_dir_all(files.join("bin"))?;
    fs::create_dir_all(&images)?;

    fs::copy(rk, files.join("bin/rk"))?;
    fs::write(files.join("script"), script)?;
    fs::write(images.join("busybox.tar"), image::Image::busybox().docker_archive(image::NAME))?;

    let disk = directory.join("disk");
    let mut command = Command::new("mkfs.ext4");
    command.args(mkfs_options).args(["-q", "-F", "-b", "4096", "-d"]).arg(&files).arg(&disk).arg("4G");
    check(&mut command, None)?;

    Ok(disk)
}
