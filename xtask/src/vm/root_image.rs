//! The kernel, initramfs and root disk of a Debian guest.
//!
//! Packages are only unpacked, so the host never runs code of another architecture. This module does the few things
//! that their maintainer scripts would do. No packaged service, such as Docker, is enabled.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context as _;

use super::apt::{self, Apt};
use super::host;
use super::profile::{DEBIAN, Profile};
use crate::arch::Arch;

/// Increase this number to rebuild cached images after a change to the functions below.
const REVISION: u32 = 3;

const INIT: &str = include_str!("../../guest/init.sh");
const AGENT_UNIT: &str = include_str!("../../guest/test-agent.service");

/// A trailing `-` excludes a package.
const PACKAGES: &str = "?essential systemd systemd-sysv kmod apparmor curl openssl iproute2 nftables procps mawk \
    busybox-static usr-is-merged usrmerge-";

/// The modules for the root disk and the other virtio devices. The kernel loads all other modules on demand.
const BOOT_MODULES: &str = "virtio_pci virtio_blk virtio_console virtio_net virtio_rng crc32c_generic ext4";

/// Units that only cost CPU time here, or that need udev.
const MASKED_UNITS: &str = "getty.target timers.target systemd-logind.service ldconfig.service \
    systemd-sysusers.service systemd-firstboot.service systemd-journal-catalog-update.service \
    systemd-update-done.service systemd-binfmt.service proc-sys-fs-binfmt_misc.automount modprobe@.service \
    sys-kernel-debug.mount sys-kernel-tracing.mount dev-hugepages.mount systemd-remount-fs.service \
    systemd-update-utmp.service systemd-update-utmp-runlevel.service";

/// The links that `update-alternatives` would create.
const ALTERNATIVES: [(&str, &str); 6] = [
    ("usr/bin/awk", "mawk"),
    ("usr/bin/which", "which.debianutils"),
    ("usr/sbin/iptables", "iptables-nft"),
    ("usr/sbin/ip6tables", "ip6tables-nft"),
    ("usr/sbin/iptables-restore", "iptables-nft-restore"),
    ("usr/sbin/ip6tables-restore", "ip6tables-nft-restore"),
];

pub(super) struct RootImage {
    directory: PathBuf,
}

impl RootImage {
    /// Returns the cached image, and builds it first if necessary.
    pub(super) fn get(arch: Arch, profile: &Profile) -> anyhow::Result<Self> {
        let packages = packages(arch, profile);
        let inputs = format!("{REVISION} {profile:?} {packages:?} {BOOT_MODULES} {MASKED_UNITS} {INIT} {AGENT_UNIT}");
        let name = format!("{}-{arch}-{}", profile.name, &host::sha256(inputs.as_bytes())[..12]);
        Ok(Self { directory: host::cached(&name, |directory| build(arch, profile, directory))? })
    }

    pub(super) fn kernel(&self) -> PathBuf {
        self.directory.join("kernel")
    }

    pub(super) fn initramfs(&self) -> PathBuf {
        self.directory.join("initramfs")
    }

    pub(super) fn disk(&self) -> PathBuf {
        self.directory.join("root.img")
    }
}

fn packages(arch: Arch, profile: &Profile) -> Vec<&'static str> {
    let installers = if arch == Arch::Amd64 && profile.name == DEBIAN.name { "docker.io rpm" } else { "" };
    let is_kept = |name: &&str| !profile.packages.split_whitespace().any(|one| one.strip_suffix('-') == Some(name));
    [PACKAGES, installers, profile.packages].into_iter().flat_map(str::split_whitespace).filter(is_kept).collect()
}

fn kernel_package(arch: Arch, profile: &Profile) -> &'static str {
    profile.kernel_package.unwrap_or(match arch {
        Arch::Amd64 => "linux-image-cloud-amd64",
        Arch::Arm64 => "linux-image-cloud-arm64",
        Arch::Ppc64le => "linux-image-powerpc64le",
    })
}

fn build(arch: Arch, profile: &Profile, directory: &Path) -> anyhow::Result<()> {
    let image = RootImage { directory: directory.to_owned() };
    let work = tempfile::tempdir_in(directory)?;
    let root = work.path().join("root");
    for name in ["bin", "sbin", "lib", "lib64"] {
        fs::create_dir_all(root.join("usr").join(name))?;
        host::symlink(&root.join(name), &format!("usr/{name}"))?;
    }
    let files = Apt::update(profile.suite, arch)?.download(&packages(arch, profile), &work.path().join("archives"))?;
    files.iter().try_for_each(|file| apt::extract(file, &root))?;
    apt::register(&files, &root)?;
    configure(&root)?;

    let kernels = Apt::update(profile.kernel_suite, arch)?;
    apt::extract(&kernels.download_target(kernel_package(arch, profile), &work.path().join("kernel"))?, &root)?;
    for module in profile.removed_modules.join(" ").split_whitespace() {
        let mut find = Command::new("find");
        host::run(find.arg(root.join("lib/modules/")).args(["-name", &format!("{module}.ko*"), "-delete"]))?;
    }
    let modules = host::list(&root.join("lib/modules"))?;
    let version = modules.first().and_then(|path| path.file_name()?.to_str()).context("no kernel was unpacked")?;
    host::run(Command::new(host::system_program("depmod")).arg("--basedir").arg(&root).arg(version))?;
    let kernel = if arch == Arch::Ppc64le { "vmlinux" } else { "vmlinuz" };
    fs::rename(root.join(format!("boot/{kernel}-{version}")), image.kernel()).context("cannot find the kernel")?;
    write_initramfs(&root, version, &work.path().join("initramfs"), &image.initramfs())?;
    host::make_ext4(&root, &image.disk())
}

fn configure(root: &Path) -> anyhow::Result<()> {
    let master = |name: &str| fs::read_to_string(root.join(format!("usr/share/base-passwd/{name}.master")));
    let (mut users, mut groups) = (master("passwd")?, master("group")? + "systemd-journal:*:999:\ndocker:*:997:\n");
    for (name, id) in [("systemd-network", 998), ("systemd-resolve", 996), ("messagebus", 995), ("polkitd", 994)] {
        users += &format!("{name}:*:{id}:{id}::/:/usr/sbin/nologin\n");
        groups += &format!("{name}:*:{id}:\n");
    }
    for (path, content) in [
        ("etc/passwd", users),
        ("etc/group", groups),
        ("etc/hosts", "127.0.0.1 localhost\n::1 localhost\n".to_owned()),
        // An empty file makes systemd generate an ID, without the unit presets of a first boot.
        ("etc/machine-id", String::new()),
        ("etc/systemd/system/test-agent.service", AGENT_UNIT.to_owned()),
    ] {
        host::write(&root.join(path), 0o644, content)?;
    }
    for directory in ["mnt/test", "var/log/journal", "var/lib/dpkg/updates", "usr/local/bin", "opt"] {
        fs::create_dir_all(root.join(directory))?;
    }
    let units = root.join("etc/systemd/system");
    host::symlink(&units.join("multi-user.target.wants/test-agent.service"), "../test-agent.service")?;
    for unit in MASKED_UNITS.split_whitespace() {
        host::symlink(&units.join(unit), "/dev/null")?;
    }
    for (link, target) in ALTERNATIVES {
        if root.join(link).with_file_name(target).exists() {
            host::symlink(&root.join(link), target)?;
        }
    }
    Ok(())
}

fn write_initramfs(root: &Path, version: &str, tree: &Path, archive: &Path) -> anyhow::Result<()> {
    host::write(&tree.join("init"), 0o755, INIT)?;
    fs::copy(root.join("bin/busybox"), tree.join("busybox"))?;
    let mut modprobe = Command::new(host::system_program("modprobe"));
    modprobe.args(["--config", "/dev/null", "--show-depends", "--all", "--set-version", version, "--dirname"]);
    let dependencies = host::run(modprobe.arg(root).args(BOOT_MODULES.split_whitespace()))?;
    let mut names = "init\nbusybox\n".to_owned();
    for (position, module) in load_order(&dependencies).into_iter().enumerate() {
        let name = format!("{position:02}.ko");
        fs::copy(module, tree.join(&name))?;
        names += &format!("{name}\n");
    }
    host::write(&tree.join("names"), 0o644, names)?;
    let mut cpio = Command::new("cpio");
    cpio.args(["--create", "--format=newc", "--owner=0:0", "--file"]).arg(archive);
    host::run(cpio.current_dir(tree).stdin(File::open(tree.join("names"))?)).map(drop)
}

/// The module files in the output of `modprobe --show-depends`, each once.
fn load_order(dependencies: &str) -> Vec<&str> {
    let mut modules = Vec::new();
    for module in dependencies.lines().filter_map(|line| line.strip_prefix("insmod ")).map(str::trim_end) {
        if !modules.contains(&module) {
            modules.push(module);
        }
    }
    modules
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loads_shared_dependencies_once_and_skips_built_in_modules() {
        let dependencies = "insmod /ring.ko \ninsmod /pci.ko \nbuiltin ext4\ninsmod /ring.ko \ninsmod /blk.ko \n";
        assert_eq!(load_order(dependencies), ["/ring.ko", "/pci.ko", "/blk.ko"]);
    }
}
