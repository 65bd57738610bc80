//! QEMU's command line for a guest.
//!
//! A guest's only network is a Unix datagram socket to the [`switch`], so it cannot reach the host or the internet.

use std::path::{Path, PathBuf};
use std::process::Command;

use super::profile::Profile;
use super::switch;
use crate::arch::Arch;

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Accelerator {
    Tcg,
    Kvm,
}

/// One of the hosts on the private network.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Role {
    Server,
    /// In the scenarios with a witness, the second server.
    Agent,
    Witness,
    SecondAgent,
}

impl Role {
    /// The guest's hostname. guest/agent.sh derives the IP address from it.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Server => "server",
            Self::Agent => "agent",
            Self::Witness => "witness",
            Self::SecondAgent => "agent2",
        }
    }

    pub(super) fn mac(self) -> [u8; 6] {
        [0x52, 0x54, 0, 0, 0, 0x10 + self as u8]
    }
}

pub(super) struct Machine {
    pub(super) arch: Arch,
    pub(super) role: Role,
    pub(super) profile: Profile,
    pub(super) accelerator: Accelerator,
    pub(super) kernel: PathBuf,
    pub(super) initramfs: PathBuf,
    /// The sector size of each empty disk. The first one is /dev/vdc.
    pub(super) data_disks: &'static [u32],
    /// Whether a flush waits for the host's disk. That changes only its duration, not what a power cut loses.
    pub(super) flushes_host_disk: bool,
    /// The directory for the disks of all guests of a test.
    pub(super) disks: PathBuf,
    /// The directory for their sockets. Its path must be short.
    pub(super) sockets: PathBuf,
}

impl Machine {
    pub(super) fn root_disk(&self) -> PathBuf {
        self.file(&self.disks, "root.img")
    }

    pub(super) fn test_disk(&self) -> PathBuf {
        self.file(&self.disks, "test.img")
    }

    pub(super) fn data_disk(&self, index: usize) -> PathBuf {
        self.file(&self.disks, &format!("data{index}.img"))
    }

    /// The serial console and QEMU's own messages.
    pub(super) fn console(&self) -> PathBuf {
        self.file(&self.disks, "log")
    }

    pub(super) fn channel_socket(&self) -> PathBuf {
        self.file(&self.sockets, "channel")
    }

    pub(super) fn monitor_socket(&self) -> PathBuf {
        self.file(&self.sockets, "monitor")
    }

    pub(super) fn network_socket(&self) -> PathBuf {
        self.file(&self.sockets, "net")
    }

    fn file(&self, directory: &Path, extension: &str) -> PathBuf {
        directory.join(self.role.name()).with_extension(extension)
    }

    pub(super) fn command(&self) -> Command {
        // The oldest CPU models that Debian supports are the cheapest to emulate, except that POWER9 has a faster MMU.
        let (program, board, cpu, console) = match self.arch {
            Arch::Amd64 => ("qemu-system-x86_64", "pc", "qemu64", "ttyS0"),
            // The processor of the Raspberry Pi 5. Older ones do not support 16 KiB pages.
            Arch::Arm64 if self.profile.is_small_board => {
                ("qemu-system-aarch64", "virt,gic-version=max", "cortex-a76", "ttyAMA0")
            }
            Arch::Arm64 => ("qemu-system-aarch64", "virt,gic-version=max", "cortex-a72", "ttyAMA0"),
            Arch::Ppc64le => ("qemu-system-ppc64", PSERIES, "power9", "hvc0"),
        };
        let mut command = Command::new(program);
        let Profile { memory_mib, is_small_board, kernel_options, .. } = self.profile;
        command.args([
            "-machine",
            board,
            "-m",
            &memory_mib.to_string(),
            "-nodefaults",
            "-no-reboot",
            "-display",
            "none",
        ]);
        if is_small_board {
            command.args(["-rtc", "base=1970-01-02"]);
        }
        if self.accelerator == Accelerator::Kvm && self.arch.machine() == host_machine() {
            command.args(["-accel", "kvm", "-cpu", "host", "-smp", "2"]);
        } else {
            command.args(["-accel", "tcg", "-cpu", cpu]);
        }
        command.arg("-kernel").arg(&self.kernel).arg("-initrd").arg(&self.initramfs);
        let hostname = self.role.name();
        command
            .arg("-append")
            .arg(format!("console={console} {KERNEL_OPTIONS} {kernel_options} systemd.hostname={hostname}"));
        command.args(["-serial", "stdio", "-device", "virtio-serial-pci", "-device", "virtio-rng-pci"]);
        command.arg("-chardev").arg(format!("socket,id=channel,path={}", escape(&self.channel_socket())));
        command.args(["-device", "virtserialport,chardev=channel"]);
        command.arg("-monitor").arg(format!("unix:{},server=on,wait=off", escape(&self.monitor_socket())));
        // QEMU does not buffer writes to a raw image, so SIGKILL loses exactly what is still in the guest's memory.
        let cache = if self.flushes_host_disk { "cache=writeback" } else { "cache=unsafe" };
        let root = if is_small_board { SD_CARD } else { cache };
        for (id, disk, mode) in [("root", self.root_disk(), root), ("test", self.test_disk(), "readonly=on")] {
            command.arg("-drive").arg(format!("if=none,id={id},format=raw,{mode},file={}", escape(&disk)));
            command.arg("-device").arg(format!("virtio-blk-pci,drive={id}"));
        }

        for (index, sector) in self.data_disks.iter().enumerate() {
            let file = escape(&self.data_disk(index));
            let sizes = format!("logical_block_size={sector},physical_block_size={sector}");
            command.arg("-drive").arg(format!("if=none,id=data{index},format=raw,{cache},file={file}"));
            command.arg("-device").arg(format!("virtio-blk-pci,drive=data{index},{sizes}"));
        }

        let local = escape(&self.network_socket());
        let remote = escape(&switch::socket_path(&self.sockets));
        let network = format!("dgram,id=net,local.type=unix,local.path={local},remote.type=unix,remote.path={remote}");
        let card = format!(
            "virtio-net-pci,netdev=net,romfile=,mac={}",
            self.role.mac().map(|byte| format!("{byte:02x}")).join(":")
        );
        command.args(["-netdev", &network, "-device", &card]);
        command
    }
}

/// The minimum of an A1 card: 1,500 reads and 500 writes per second, and 10 MB/s.
const SD_CARD: &str =
    "cache=writeback,throttling.iops-read=1500,throttling.iops-write=500,throttling.bps-write=10000000";

/// Virtual Open Firmware starts the kernel much sooner than SLOF. An emulated CPU has no Spectre workarounds.
const PSERIES: &str = "pseries,x-vof=on,cap-cfpc=broken,cap-sbbc=broken,cap-ibs=broken,cap-ccf-assist=off";

/// The guest needs no systemd generators. They would take a third of the boot time, and run at each `daemon-reload`.
const KERNEL_OPTIONS: &str = "quiet panic=-1 mitigations=off cryptomgr.notests nowatchdog no_timer_check net.ifnames=0 \
    systemd.unit=multi-user.target systemd.default_timeout_start_sec=600 SYSTEMD_GENERATOR_PATH=/nonexistent";

/// The host's architecture, as `uname -m` prints it.
fn host_machine() -> &'static str {
    match std::env::consts::ARCH {
        "powerpc64" => "ppc64le",
        other => other,
    }
}

/// A path as the value of a QEMU option.
pub(super) fn escape(path: &Path) -> String {
    path.display().to_string().replace(',', ",,")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn values(arch: Arch, role: Role, option: &str) -> Vec<String> {
        let machine = Machine {
            arch,
            role,
            profile: crate::vm::profile::DEBIAN,
            accelerator: Accelerator::Kvm,
            kernel: "kernel".into(),
            initramfs: "initramfs".into(),
            data_disks: &[],
            flushes_host_disk: true,
            disks: "/disks".into(),
            sockets: "/a,b".into(),
        };
        let arguments: Vec<_> = machine.command().get_args().map(|word| word.display().to_string()).collect();
        arguments.windows(2).filter(|pair| pair[0] == option).map(|pair| pair[1].clone()).collect()
    }

    #[test]
    fn the_only_network_leads_to_the_switch() {
        assert_eq!(
            values(Arch::Arm64, Role::Agent, "-netdev"),
            ["dgram,id=net,local.type=unix,local.path=/a,,b/agent.net,remote.type=unix,remote.path=/a,,b/switch"]
        );
    }

    #[test]
    fn uses_kvm_only_for_the_architecture_of_the_host() {
        for arch in Arch::ALL {
            let expected = if arch.machine() == host_machine() { "kvm" } else { "tcg" };
            assert_eq!(values(arch, Role::Server, "-accel"), [expected]);
        }
    }
}
