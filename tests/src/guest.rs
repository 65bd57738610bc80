//! A QEMU virtual machine with Debian's cloud kernel and an initramfs of busybox and rk, without systemd.
//!
//! It tests what the host kernel cannot: pure cgroup v2, on-demand module loading, disk quotas and shutdown. The kernel
//! comes from the directory in `RK_GUEST_KERNEL`, from `~/.cache/rk/guest-kernel` (`tests/prepare` unpacks Debian's
//! package there), or from the host's /boot and /lib/modules.

mod agent;
mod script;

pub use agent::GuestAgent;
pub use script::run_script;

use crate::image;
use crate::kubectl::Kubectl;
use crate::process::{Background, check};
use nix::sys::signal::Signal;
use std::collections::BTreeSet;
use std::fs;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tempfile::TempDir;

/// A long timeout, because emulation is slow, especially on a busy host.
pub const PATIENCE: Duration = Duration::from_secs(300);

/// Modules that the guest can load on demand, as on any Debian system; none is preloaded for rk. These are substrings
/// of paths in `modules.dep`.
const MODULES: &[&str] = &[
    "/virtio_pci.",
    "/virtio_net.",
    "/virtio_blk.",
    "/quota_v2.",
    "/nfsd.",
    "/nfsv4.",
    "/overlay.",
    "/bridge.",
    "/veth.",
    "/vxlan.",
    "/net/netfilter/nf",
    "/ipv4/netfilter/nf",
    "/ipv4/netfilter/nft",
    "crc32c",
];

/// The initramfs init. Containers cannot pivot away from an initramfs, so it copies its files to a tmpfs and switches
/// root.
const UNPACK: &str = "#!/bin/sh
/bin/busybox --install -s /bin
mkdir /root
mount -t tmpfs -o size=90% root /root
cp -a bin etc lib sbin var /root
exec switch_root /root /sbin/init
";

/// The real init. It writes the kubeconfig and the shutdown result to the second serial port.
///
/// Like many small boards, the guest has no real-time clock and gets the time only after rk has started. Certificates
/// issued in 1970 would be invalid on the host.
const INIT: &str = "#!/bin/sh
export PATH=/bin:/sbin HOME=/
mkdir -p proc sys dev tmp run etc/rk
mount -t proc proc /proc
mount -t sysfs sys /sys
mount -t devtmpfs dev /dev
mkdir -p /dev/pts /dev/shm
mount -t devpts devpts /dev/pts
mount -t tmpfs shm /dev/shm
mount -t cgroup2 cgroup /sys/fs/cgroup
mount -t securityfs security /sys/kernel/security
modprobe virtio_pci
modprobe virtio_net
modprobe virtio_blk
mkdir -p /var/lib/rk/storage
[ ! -b /dev/vda ] || mount -t ext4 -o prjquota /dev/vda /var/lib/rk/storage
ip link set lo up
ip link set eth0 up
ip addr add 10.0.2.15/24 dev eth0
ip route add default via 10.0.2.2
hostname guest
rk server &
until [ -s /etc/rk/rk.yaml ]; do sleep 1; done
cp /etc/rk/rk.yaml /of-1970.yaml
date -s \"@$(sed 's/.*now=//' /proc/cmdline)\"
while cmp -s /etc/rk/rk.yaml /of-1970.yaml; do sleep 1; done
cat /etc/rk/rk.yaml >/dev/ttyS1
until [ -e /down ]; do sleep 1; done
kill -TERM -1
seconds=0
while ps | grep -q '[r]k shim'; do sleep 1; seconds=$((seconds + 1)); done
echo \"all shims gone after $seconds s\" >/dev/ttyS1
# What is in the journal alone, nobody reads from outside.
[ ! -b /dev/vda ] || mount -o remount,ro /var/lib/rk/storage
poweroff -f
";

/// Runs a host program with the host's libraries.
const PARSER: &str = "#!/bin/sh
exec /lib/ld.so --library-path /lib /lib/apparmor_parser \"$@\"
";

/// The parser's libraries, and their paths in the guest.
const LIBRARIES: &[(&str, &str)] =
    &[("/lib64/ld-linux-x86-64.so.2", "lib/ld.so"), ("/lib/x86_64-linux-gnu/libc.so.6", "lib/libc.so.6")];

/// A running guest with `rk server` in it.
#[derive(Debug)]
pub struct Guest {
    machine: Background,
    folder: TempDir,
    has_parser: bool,
    /// The disk for volumes, with project quotas.
    disk: Option<PathBuf>,
}

/// The disk usage and limit of one quota project.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Project {
    pub number: u32,
    pub bytes: u64,
    pub limit: u64,
}

/// The kernel image, its modules, and other files from Debian packages.
struct Kernel {
    image: PathBuf,
    modules: PathBuf,
    /// `apparmor_parser`, of the package apparmor.
    parser: Option<PathBuf>,
}

impl Guest {
    /// Starts the guest, or returns the missing requirement.
    pub fn start() -> Result<Self, String> {
        let kernel = Kernel::find()?;
        let folder = tempfile::Builder::new().prefix("rkguest").tempdir_in("/tmp").expect("make a folder");
        let initramfs = folder.path().join("initramfs");
        fs::write(&initramfs, contents(&kernel, folder.path())).expect("write the initramfs");
        // The port is not reserved until QEMU listens; if another test takes it first, this test fails.
        let port = TcpListener::bind("127.0.0.1:0").and_then(|l| l.local_addr()).expect("find a free port").port();
        fs::write(folder.path().join("port"), port.to_string()).expect("note the port");
        let mut command = qemu(&kernel, &initramfs, 1536);
        let now = SystemTime::now().duration_since(UNIX_EPOCH).expect("this machine knows the time").as_secs();
        command.args([
            "-rtc",
            "base=1970-01-01",
            "-append",
            &format!("console=ttyS0 quiet panic=-1 no_timer_check apparmor=1 security=apparmor now={now}"),
        ]);
        command.args(["-netdev", &format!("user,id=net,restrict=on,hostfwd=tcp:127.0.0.1:{port}-:6443")]);
        command.args(["-device", "virtio-net-pci,netdev=net", "-serial", "stdio"]);
        command.arg("-serial").arg(format!("file:{}", folder.path().join("answers").display()));
        let disk = disk(folder.path());
        if let Some(disk) = &disk {
            command.arg("-drive").arg(format!("file={},format=raw,if=virtio", disk.display()));
        }
        let machine = Background::start(command, &folder.path().join("console.log"));
        Ok(Self { machine, folder, has_parser: kernel.parser.is_some(), disk })
    }

    /// Whether volume sizes are enforced with quotas.
    pub fn has_quotas(&self) -> bool {
        self.disk.is_some()
    }

    /// The quota projects on the disk of a stopped guest, except the default project.
    pub fn projects(&self) -> Vec<Project> {
        let Some(disk) = &self.disk else { return Vec::new() };
        let mut command = Command::new("debugfs");
        command.args(["-R", "list_quota project"]).arg(disk);
        let text = check(&mut command, None).expect("read the disk's quotas");
        // The columns are the project ID, then usage, soft limit and hard limit in KiB, then the same for inodes.
        let rows = text.lines().filter_map(|line| {
            let numbers: Vec<u64> = line.split_whitespace().map_while(|word| word.parse().ok()).collect();
            let (number, bytes, limit) = (*numbers.first()?, *numbers.get(1)?, *numbers.get(3)?);
            Some(Project { number: number.try_into().ok()?, bytes, limit: limit * 1024 })
        });
        rows.filter(|project| project.number > 0).collect()
    }

    /// Whether the machine can load AppArmor profiles: its kernel always has AppArmor.
    pub fn has_apparmor_parser(&self) -> bool {
        self.has_parser
    }

    /// The output of the guest's init.
    pub fn answers(&self) -> String {
        fs::read_to_string(self.folder.path().join("answers")).unwrap_or_default().replace('\r', "")
    }

    /// Waits for the kubeconfig, and rewrites it for use on the host.
    pub fn kubeconfig(&mut self) -> PathBuf {
        let text = crate::until("the guest's kubeconfig", PATIENCE, || {
            assert!(self.machine.ended().is_none(), "the guest has ended");
            let text = self.answers();
            // The last line of the file.
            if text.ends_with("current-context: default\n") { Ok(text) } else { Err("not there yet") }
        });
        let port = fs::read_to_string(self.folder.path().join("port")).expect("read the port");
        let path = self.folder.path().join("kubeconfig");
        fs::write(&path, text.replace("127.0.0.1:6443", &format!("127.0.0.1:{port}"))).expect("write the kubeconfig");
        path
    }

    /// Waits until the guest powers off, and returns the output of its init.
    pub fn ended(&mut self) -> String {
        crate::until("the guest switches itself off", PATIENCE, || self.machine.ended().ok_or("still running"));
        self.answers()
    }
}

impl Drop for Guest {
    fn drop(&mut self) {
        if self.machine.ended().is_none() {
            self.machine.end(Signal::SIGKILL);
        }
    }
}

impl<'a> Kubectl<'a> {
    /// Runs kubectl on the real host.
    pub fn here(kubeconfig: &'a Path) -> Self {
        Self { host: None, kubeconfig }
    }
}

impl Kernel {
    fn find() -> Result<Self, String> {
        if !cfg!(target_arch = "x86_64") {
            return Err("only the x86-64 machine is described".into());
        }
        let cache = std::env::var_os("XDG_CACHE_HOME").map(PathBuf::from);
        let unpacked =
            cache.or_else(|| Some(std::env::home_dir()?.join(".cache"))).map(|path| path.join("rk/guest-kernel"));
        let named = std::env::var_os("RK_GUEST_KERNEL").map(PathBuf::from);
        let roots: Vec<PathBuf> = named.into_iter().chain(unpacked).chain([PathBuf::from("/")]).collect();
        let kernel = roots.iter().find_map(|root| Self::below(root)).ok_or_else(|| {
            format!("no Debian cloud kernel with modules.dep below {roots:?}: tests/prepare unpacks one")
        })?;
        let places = roots.iter().flat_map(|root| ["sbin", "usr/sbin"].map(|folder| root.join(folder)));
        let runs = LIBRARIES.iter().all(|(library, _)| Path::new(library).exists());
        let parser = places.map(|folder| folder.join("apparmor_parser")).find(|path| runs && path.exists());
        Ok(Self { parser, ..kernel })
    }

    fn below(root: &Path) -> Option<Self> {
        let modules = fs::read_dir(root.join("lib/modules")).ok()?;
        let mut found: Vec<Self> = modules
            .flatten()
            .filter_map(|entry| {
                let version = entry.file_name().into_string().ok().filter(|name| name.contains("-cloud-"))?;
                let image = root.join("boot").join(format!("vmlinuz-{version}"));
                let whole = image.exists() && entry.path().join("modules.dep").exists();
                whole.then(|| Self { image, modules: entry.path(), parser: None })
            })
            .collect();
        found.sort_by(|a, b| a.image.cmp(&b.image));
        found.pop()
    }

    /// The paths of [`MODULES`] and their dependencies, relative to the modules directory.
    fn needed(&self) -> BTreeSet<String> {
        let table = fs::read_to_string(self.modules.join("modules.dep")).expect("read modules.dep");
        // Each line lists all direct and indirect dependencies of a module.
        let lines = table.lines().filter(|line| {
            let module = line.split(':').next().unwrap_or_default();
            MODULES.iter().any(|part| module.contains(part))
        });
        lines.flat_map(|line| line.split([':', ' ']).filter(|path| !path.is_empty()).map(str::to_owned)).collect()
    }
}

/// The command for a machine with two CPUs, and without devices.
fn qemu(kernel: &Kernel, initramfs: &Path, memory_mib: u16) -> Command {
    let accelerator = std::env::var("RK_GUEST_ACCEL").unwrap_or_else(|_| "tcg,thread=multi".into());

    let mut command = Command::new("qemu-system-x86_64");
    command.args(["-accel", &accelerator, "-cpu", "max", "-smp", "2", "-m", &memory_mib.to_string()]);
    command.args(["-nodefaults", "-no-reboot", "-display", "none"]);
    command.arg("-kernel").arg(&kernel.image).arg("-initrd").arg(initramfs);
    command
}

fn read(path: &Path) -> Vec<u8> {
    fs::read(path).unwrap_or_else(|error| panic!("read {}: {error}", path.display()))
}

/// An initramfs with busybox and the kernel's modules, which runs `init`.
fn base_system(kernel: &Kernel, init: &str) -> Archive {
    let mut archive = Archive::default();
    archive.file("init", 0o755, UNPACK.as_bytes());
    archive.file("sbin/init", 0o755, init.as_bytes());
    archive.file("bin/busybox", 0o755, &read(Path::new("/bin/busybox")));
    // The kernel loads modules through /sbin/modprobe.
    archive.link("sbin/modprobe", "/bin/busybox");
    archive.link("bin/sh", "busybox");
    archive.link("bin/mkdir", "busybox");
    archive.file("etc/hostname", 0o644, b"guest\n");
    archive.file("etc/passwd", 0o644, b"root:x:0:0:root:/:/bin/sh\n");

    let version = kernel.modules.file_name().and_then(|name| name.to_str()).expect("the folder's name is a version");
    let tables = ["modules.dep", "modules.alias", "modules.softdep"].map(str::to_owned);
    for file in kernel.needed().into_iter().chain(tables) {
        archive.file(&format!("lib/modules/{version}/{file}"), 0o644, &read(&kernel.modules.join(&file)));
    }

    archive
}

fn contents(kernel: &Kernel, folder: &Path) -> Vec<u8> {
    let mut archive = base_system(kernel, INIT);
    archive.file("bin/rk", 0o755, &read(&stripped(folder)));
    if let Some(parser) = &kernel.parser {
        archive.file("sbin/apparmor_parser", 0o755, PARSER.as_bytes());
        archive.file("lib/apparmor_parser", 0o755, &read(parser));
        for (library, name) in LIBRARIES {
            archive.file(name, 0o755, &read(Path::new(library)));
        }
    }

    let images = image::Image::busybox().docker_archive(image::NAME);
    archive.file("var/lib/rk/agent/images/busybox.tar", 0o644, &images);
    archive.finish()
}

/// A disk whose file system has project quotas, if the tools for it are installed.
fn disk(folder: &Path) -> Option<PathBuf> {
    let path = folder.join("disk");
    fs::File::create(&path).and_then(|file| file.set_len(256 << 20)).expect("make a disk");
    let mut command = Command::new("mkfs.ext4");
    command.args(["-q", "-F", "-b", "4096", "-O", "quota,project", "-E", "quotatype=prjquota"]).arg(&path);
    check(&mut command, None).is_ok().then_some(path)
}

/// The executable stripped of debug information, which is most of its size. It is used unchanged if `strip` is not
/// installed.
fn stripped(folder: &Path) -> PathBuf {
    let small = folder.join("rk");
    let mut command = Command::new("strip");
    command.arg("-o").arg(&small).arg(crate::rk());
    match check(&mut command, None) {
        Ok(_) => small,
        Err(error) => {
            eprintln!("the guest gets all debug information: {error:#}");
            crate::rk()
        }
    }
}

/// A cpio archive in the "new ASCII" format, which is what the kernel unpacks
/// (Documentation/driver-api/early-userspace/buffer-format.rst).
#[derive(Default)]
struct Archive {
    bytes: Vec<u8>,
    folders: BTreeSet<String>,
    entries: u32,
}

const FOLDER: u32 = 0o040_000;
const FILE: u32 = 0o100_000;
const LINK: u32 = 0o120_000;

impl Archive {
    fn file(&mut self, path: &str, mode: u32, content: &[u8]) {
        self.folders_of(path);
        self.entry(path, FILE | mode, content);
    }

    fn link(&mut self, path: &str, target: &str) {
        self.folders_of(path);
        self.entry(path, LINK | 0o777, target.as_bytes());
    }

    fn folders_of(&mut self, path: &str) {
        let ends = path.match_indices('/').map(|(end, _)| &path[..end]);
        for folder in ends.collect::<Vec<_>>() {
            if self.folders.insert(folder.to_owned()) {
                self.entry(folder, FOLDER | 0o755, &[]);
            }
        }
    }

    fn entry(&mut self, name: &str, mode: u32, content: &[u8]) {
        self.entries += 1;
        let length = u32::try_from(content.len()).expect("files are smaller than 4 GiB");
        let name_length = u32::try_from(name.len() + 1).expect("names are short");
        // inode, mode, uid, gid, links, mtime, size, device (4 numbers), length of the name, checksum
        let fields = [self.entries, mode, 0, 0, 1, 0, length, 0, 0, 0, 0, name_length, 0];
        self.bytes.extend(b"070701");
        fields.iter().for_each(|field| self.bytes.extend(format!("{field:08x}").bytes()));
        self.bytes.extend(name.bytes().chain([0]));
        self.pad();
        self.bytes.extend(content);
        self.pad();
    }

    fn pad(&mut self) {
        self.bytes.resize(self.bytes.len().next_multiple_of(4), 0);
    }

    fn finish(mut self) -> Vec<u8> {
        self.entry("TRAILER!!!", 0, &[]);
        self.bytes
    }
}
