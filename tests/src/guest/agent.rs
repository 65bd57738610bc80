//! An agent in a guest, on the network of a [`Cluster`]. Its disk has project quotas, and survives a power cut.

use super::script::create_disk;
use super::{Kernel, PATIENCE, base_system, qemu};
use crate::host::in_namespace;
use crate::process::{Background, check};
use crate::{Cluster, Host};
use nix::sys::signal::Signal;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::net::{Shutdown, TcpStream};
use tempfile::TempDir;

/// It restarts rk as a service manager does, and serves a shell on the test's own network.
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
modprobe -a virtio_pci virtio_net virtio_blk
mount -t ext4 -o prjquota /dev/vda /var
mkdir -p /var/etc
mount --bind /var/etc /etc/rk
mount --make-rshared /
ip link set lo up
ip link set eth0 up
. /var/script
ip route add default via 10.99.0.1
nc -ll -p 23 -e sh &
while :; do
    rk agent &
    echo $! >/run/rk.pid
    wait $!
done
";

/// Connects the guest in place of the host.
const BRIDGE: &str = "ip addr flush dev eth0
ip link add guest up type bridge
ip tuntap add tap0 mode tap
ip link set tap0 master guest up
ip link set eth0 master guest";

pub struct GuestAgent {
    machine: Option<Background>,
    host: Host,
    kernel: Kernel,
    server_namespace: File,
    directory: TempDir,
}

impl GuestAgent {
    /// Starts the guest, or returns the missing requirement.
    pub fn start(cluster: &mut Cluster, name: &str) -> Result<Self, String> {
        let kernel = Kernel::find()?;
        let directory = tempfile::Builder::new().prefix("rkguest").tempdir_in("/var/tmp").expect("create a directory");
        let host = cluster.client_host();
        check(host.command("sh").args(["-ec", BRIDGE]), None).expect("create the guest's interface");

        let mut archive = base_system(&kernel, INIT);
        archive.folders_of("var/");
        fs::write(directory.path().join("initramfs"), archive.finish()).expect("write the initramfs");

        let token = fs::read_to_string(cluster.server.data_dir().join("server/node-token")).expect("read the token");
        let settings = format!(
            "hostname {name}\nip addr add {}/24 dev eth0\nexport RK_URL={} RK_TOKEN='{}'\n",
            host.address,
            cluster.server.url(),
            token.trim()
        );
        let quotas = ["-O", "quota,project", "-E", "quotatype=prjquota"];
        create_disk(directory.path(), &crate::rk(), &settings, &quotas).expect("create the guest's disk");

        let mut guest =
            Self { machine: None, host, kernel, server_namespace: cluster.server.host.network_namespace(), directory };
        guest.power_on();
        Ok(guest)
    }

    pub fn power_on(&mut self) {
        let file = |name| self.directory.path().join(name);
        let number = self.host.address.rsplit('.').next().unwrap_or_default();
        let base = qemu(&self.kernel, &file("initramfs"), 1024);

        let mut command = self.host.command(base.get_program());
        command.args(base.get_args()).args(["-smp", "1", "-serial", "stdio"]);
        command.args(["-append", "console=ttyS0 quiet panic=-1 no_timer_check"]);
        command.args(["-netdev", "tap,id=net,ifname=tap0,script=no,downscript=no", "-device"]);
        command.arg(format!("virtio-net-pci,netdev=net,mac=52:54:00:00:00:{number}"));
        command.arg("-drive").arg(format!("file={},format=raw,if=virtio,cache=unsafe", file("disk").display()));

        self.machine = Some(Background::start(command, &file("console.log")));
    }

    pub fn cut_power(&mut self) {
        if let Some(mut machine) = self.machine.take() {
            machine.end(Signal::SIGKILL);
        }
    }

    /// Runs a script as root in the guest, and returns its output.
    pub fn run(&self, script: &str) -> String {
        let exchange = || {
            let mut shell = TcpStream::connect(format!("{}:23", self.host.address))?;
            shell.set_read_timeout(Some(PATIENCE))?;
            writeln!(shell, "exec 2>&1\n{script}")?;
            shell.shutdown(Shutdown::Write)?;
            io::read_to_string(shell)
        };

        in_namespace(&self.server_namespace, exchange).expect("run a script in the guest")
    }
}

impl Drop for GuestAgent {
    fn drop(&mut self) {
        self.cut_power();
    }
}
