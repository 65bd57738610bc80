//! Checks what a host needs for replicated volumes, for the Node's annotation and for `rk check`. It runs each tool,
//! because BusyBox has programs with the same names. It loads no module.

use std::path::Path;
use std::process::{Output, Stdio};
use std::time::Duration;
use std::{fs, io};

use tokio::process::Command;

use crate::volumes::replicated::loop_device::has_synchronous_direct_io;

const TIMEOUT: Duration = Duration::from_secs(30);

/// A requirement of replicated volumes that a host does not meet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnmetRequirement {
    pub problem: String,
    pub fix: String,
}

/// Whether a host can run replicas.
#[derive(Clone, Debug)]
pub struct ReplicationSupport {
    /// Whether `drbdsetup` is installed. A host without it is not meant to have replicas.
    pub is_wanted: bool,
    pub unmet: Vec<UnmetRequirement>,
    /// Whether the kernel needs a disk flush for each page that is written to a replica.
    pub has_slow_writes: bool,
}

impl ReplicationSupport {
    pub async fn check() -> Self {
        let release = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
        let release = release.trim();
        let distribution = Distribution::detect(&fs::read_to_string("/etc/os-release").unwrap_or_default(), release);
        let mut unmet = Vec::new();
        let mut add = |problem: String, fix: String| unmet.push(UnmetRequirement { problem, fix });

        match module_version().await {
            Ok(Some(version)) if version.starts_with("8.4.") => {}
            Ok(Some(version)) => add(
                format!("the drbd module has version {version}, but rk supports only 8.4"),
                "uninstall that module (drbd-dkms or kmod-drbd9x), and reboot".to_owned(),
            ),
            Ok(None) => add("the kernel has no drbd module".to_owned(), distribution.module_fix(release)),
            Err(error) => add(format!("cannot run modinfo: {error}"), distribution.install(&[Package::Kmod])),
        }

        let mut problems = Vec::new();
        let mut packages = Vec::new();
        for tool in &TOOLS {
            if !packages.contains(&tool.package)
                && let Some(problem) = tool.problem(&run(tool.name, tool.arguments).await)
            {
                problems.push(problem);
                packages.push(tool.package);
            }
        }
        if !problems.is_empty() {
            add(problems.join("; "), distribution.install(&packages));
        }

        if !Path::new("/dev/loop-control").exists() {
            let fix = "run `modprobe loop`, add `loop` to /etc/modules-load.d/rk.conf, and restart rk";
            add("the loop driver is not available".to_owned(), fix.to_owned());
        }

        let configured = fs::read_dir("/etc/drbd.d").into_iter().flatten().flatten();
        if configured.map(|entry| entry.path()).any(|file| file.extension().is_some_and(|end| end == "res")) {
            let problem = "/etc/drbd.d has resources, and rk cannot share DRBD with them";
            add(problem.to_owned(), "keep replicas on other nodes".to_owned());
        }

        Self { is_wanted: super::has_drbdsetup(), unmet, has_slow_writes: !has_synchronous_direct_io() }
    }
}

/// The version of the module that is loaded, or else of the one that would be loaded.
async fn module_version() -> io::Result<Option<String>> {
    let version = match fs::read("/sys/module/drbd/version") {
        Ok(version) => version,
        Err(_) => run("modinfo", &["-F", "version", "drbd"]).await?.stdout,
    };
    Ok(String::from_utf8_lossy(&version).split_whitespace().next().map(str::to_owned))
}

async fn run(program: &str, arguments: &[&str]) -> io::Result<Output> {
    let mut command = Command::new(program);
    command.args(arguments).env("LC_ALL", "C").stdin(Stdio::null()).kill_on_drop(true);
    tokio::time::timeout(TIMEOUT, command.output()).await?
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Package {
    Drbd,
    Losetup,
    E2fsprogs,
    Kmod,
}

struct Tool {
    name: &'static str,
    /// They make it print its usage or version. Several tools then exit with an error.
    arguments: &'static [&'static str],
    /// What that output must contain.
    expected: &'static [&'static str],
    package: Package,
}

const LOSETUP: Tool = Tool {
    name: "losetup",
    arguments: &["--help"],
    expected: &["--find", "--show", "--direct-io", "--set-capacity", "--detach"],
    package: Package::Losetup,
};
const MKFS: Tool = Tool { name: "mkfs.ext4", arguments: &["-V"], expected: &["EXT2FS"], package: Package::E2fsprogs };
const TOOLS: [Tool; 7] = [
    // Any other argument loads the module.
    Tool { name: "drbdsetup", arguments: &["help"], expected: &[], package: Package::Drbd },
    Tool { name: "drbdmeta", arguments: &[], expected: &[], package: Package::Drbd },
    LOSETUP,
    MKFS,
    Tool { name: "e2fsck", arguments: &["-V"], expected: &["EXT2FS"], package: Package::E2fsprogs },
    Tool { name: "resize2fs", arguments: &[], expected: &[], package: Package::E2fsprogs },
    Tool { name: "modprobe", arguments: &["--version"], expected: &[], package: Package::Kmod },
];

impl Tool {
    fn problem(&self, result: &io::Result<Output>) -> Option<String> {
        let name = self.name;
        let output = match result {
            Ok(output) => output,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Some(format!("{name} is not installed")),
            Err(error) => return Some(format!("cannot run {name}: {error}")),
        };

        // Shells and the dynamic linker use these codes.
        if matches!(output.status.code(), None | Some(126 | 127)) {
            return Some(format!("{name} does not start ({})", output.status));
        }

        let text = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
        if self.expected.iter().all(|word| text.contains(word)) {
            return None;
        }
        let origin = if text.contains("BusyBox") { "BusyBox's" } else { "the installed" };
        Some(format!("{origin} {name} lacks options that rk needs"))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Distribution {
    Debian,
    RaspberryPiOs,
    Ubuntu,
    JetPack,
    Alpine,
    Fedora,
    Rhel,
    Other,
}

impl Distribution {
    fn detect(os_release: &str, kernel: &str) -> Self {
        let value = |key| os_release.lines().find_map(|line| line.strip_prefix(key)).unwrap_or_default();
        let mut names = ["ID=", "ID_LIKE="].into_iter().flat_map(|key| value(key).split(['"', '\'', ' ']));

        let known = names.find_map(|name| match name {
            "ubuntu" if kernel.contains("-tegra") => Some(Self::JetPack),
            "ubuntu" => Some(Self::Ubuntu),
            "debian" if kernel.contains("-rpi") || kernel.contains("-v8") => Some(Self::RaspberryPiOs),
            "debian" => Some(Self::Debian),
            "alpine" => Some(Self::Alpine),
            "rhel" | "centos" | "ol" => Some(Self::Rhel),
            "fedora" => Some(Self::Fedora),
            _ => None,
        });
        known.unwrap_or(Self::Other)
    }

    fn uses_apt(self) -> bool {
        matches!(self, Self::Debian | Self::RaspberryPiOs | Self::Ubuntu | Self::JetPack)
    }

    fn package_name(self, package: Package) -> &'static str {
        match (package, self) {
            (Package::Drbd, Self::Rhel) => "drbd84-utils",
            (Package::Drbd, _) => "drbd-utils",
            (Package::Losetup, Self::Alpine) => "losetup",
            (Package::Losetup, _) if self.uses_apt() => "mount",
            (Package::Losetup, _) => "util-linux",
            (Package::E2fsprogs, Self::Alpine) => "e2fsprogs e2fsprogs-extra",
            (Package::E2fsprogs, _) => "e2fsprogs",
            (Package::Kmod, _) => "kmod",
        }
    }

    fn install(self, packages: &[Package]) -> String {
        let names: Vec<_> = packages.iter().map(|package| self.package_name(*package)).collect();
        let names = names.join(" ");

        let step = match self {
            // drbd-utils recommends a mail server.
            _ if self.uses_apt() => format!("run `apt-get install --no-install-recommends {names}`"),
            Self::Alpine => format!("run `apk add {names}`"),
            Self::Rhel if packages.contains(&Package::Drbd) => format!("enable ELRepo, run `dnf install {names}`"),
            Self::Fedora | Self::Rhel => format!("run `dnf install {names}`"),
            _ => format!("install {names}"),
        };
        format!("{step}, and restart rk")
    }

    fn module_fix(self, kernel: &str) -> String {
        let fix = match self {
            Self::Ubuntu => return ubuntu_module_fix(kernel),
            Self::Debian => "install Debian's standard kernel, such as linux-image-amd64, and boot it",
            Self::RaspberryPiOs => "update the kernel with `apt-get full-upgrade`, and reboot",
            Self::JetPack => "JetPack does not include it; use other nodes, or build a kernel with CONFIG_BLK_DEV_DRBD",
            Self::Alpine => "run `apk add linux-lts`, and boot that kernel",
            Self::Fedora => "run `dnf install kernel-modules kernel-modules-extra`, and reboot",
            Self::Rhel => "this distribution does not include it; install kmod-drbd84 from ELRepo, and restart rk",
            Self::Other => "boot a kernel with CONFIG_BLK_DEV_DRBD",
        };
        fix.to_owned()
    }
}

/// Without the metapackage, the next kernel update would stop all replicas.
fn ubuntu_module_fix(kernel: &str) -> String {
    let metapackage = match kernel.splitn(3, '-').nth(2).unwrap_or_default() {
        "generic" => "linux-image-extra-virtual".to_owned(),
        flavor @ ("aws" | "azure" | "gcp" | "raspi") => format!("linux-modules-extra-{flavor}"),
        _ => return "run `apt-get install linux-image-generic`, and boot that kernel".to_owned(),
    };
    format!("run `apt-get install linux-modules-extra-{kernel} {metapackage}`, and restart rk")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn refuses_tools_that_are_missing_broken_or_from_busybox() {
        assert_eq!(MKFS.problem(&run("/missing", &[]).await).unwrap(), "mkfs.ext4 is not installed");
        assert!(MKFS.problem(&run("sh", &["-c", "exit 127"]).await).unwrap().contains("does not start"));
        assert_eq!(MKFS.problem(&run("sh", &["-c", "echo Using EXT2FS Library >&2"]).await), None);

        if !Path::new("/bin/busybox").exists() {
            return skip::because!("no /bin/busybox");
        }
        for (tool, applet) in [(LOSETUP, "losetup"), (MKFS, "mke2fs")] {
            let output = run("/bin/busybox", &[&[applet], tool.arguments].concat()).await;
            assert!(tool.problem(&output).unwrap().starts_with("BusyBox's"), "{output:?}");
        }
    }

    #[test]
    fn the_advice_fits_the_distribution() {
        for (os_release, kernel, tools, module) in [
            ("VERSION_ID=12\nID=debian", "6.1.0-9-amd64", "--no-install-recommends drbd-utils mount", "standard"),
            ("ID=debian", "6.6.51+rpt-rpi-2712", "apt-get", "full-upgrade"),
            ("ID_LIKE=debian\nID=ubuntu", "6.8.0-31-generic", "apt-get", "31-generic linux-image-extra-virtual"),
            ("ID=ubuntu", "5.15.0-1010-raspi", "apt-get", " linux-modules-extra-raspi"),
            ("ID=ubuntu", "5.15.148-tegra", "apt-get", "JetPack"),
            ("ID=alpine", "6.6.1-0-virt", "apk add drbd-utils losetup", "linux-lts"),
            ("ID=fedora", "6.11.4", "dnf install drbd-utils util-linux", "kernel-modules"),
            ("ID=\"rocky\"\nID_LIKE=\"rhel centos fedora\"", "5.14.0", "drbd84-utils", "kmod-drbd84"),
            ("", "6.1.0", "install drbd-utils", "CONFIG_BLK_DEV_DRBD"),
        ] {
            let distribution = Distribution::detect(os_release, kernel);

            assert!(distribution.install(&[Package::Drbd, Package::Losetup]).contains(tools), "{kernel}");
            assert!(distribution.module_fix(kernel).contains(module), "{kernel}");
        }
    }
}
