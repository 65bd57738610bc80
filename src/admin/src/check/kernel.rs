//! Checks the kernel features that containers and the pod network need, built in or as loadable modules.

use super::{Depth, Finding};
use std::fs;
use std::path::Path;

#[derive(Debug, Clone, Default)]
pub(super) struct KernelCheck {
    missing: Vec<Missing>,
    /// Features without which rk still runs.
    optional: Vec<net::MissingFeature>,
    /// Only read if a feature is missing.
    modules: Modules,
}

#[derive(Debug, Clone)]
struct Missing {
    /// Includes the kernel's error, if any.
    feature: String,
    /// Empty if the feature cannot be a module.
    module: &'static str,
    fix: String,
}

#[derive(Debug, Clone, Default)]
struct Modules {
    /// The release of the running kernel.
    release: String,
    /// The content of `modules.dep`, or `None` if the kernel's modules are not installed.
    index: Option<String>,
    /// Whether module loading is disabled until the next reboot.
    locked: bool,
    /// The content of /etc/os-release.
    system: String,
}

impl KernelCheck {
    pub(super) fn read(depth: Depth, wireguard: bool) -> Self {
        let (mut missing, mut optional) = (Vec::new(), Vec::new());
        if !runtime::filesystem_exists("overlay").unwrap_or(true) {
            missing.push(lacks("overlayfs", "overlay", "CONFIG_OVERLAY_FS"));
        }
        for name in ["net", "pid", "ipc", "uts", "mnt"] {
            if !Path::new("/proc/self/ns").join(name).exists() {
                missing.push(lacks(&format!("{name} namespaces"), "", "CONFIG_NAMESPACES"));
            }
        }
        if depth >= Depth::Probe && nix::unistd::geteuid().is_root() {
            optional = net::probe_optional();
            let besides = if wireguard { net::probe_wireguard() } else { Vec::new() };
            missing.extend(net::probe().into_iter().chain(besides).map(|one| Missing {
                feature: format!("{} ({})", one.feature, one.reason),
                module: one.module,
                fix: one.fix,
            }));
        }
        let modules = if missing.is_empty() { Modules::default() } else { Modules::read() };
        Self { missing, optional, modules }
    }

    pub(super) fn evaluate(&self) -> Vec<Finding> {
        let finding = |one: &Missing| {
            let fix = if one.module.is_empty() { one.fix.clone() } else { self.modules.remedy(one.module, &one.fix) };
            Finding::error(format!("the kernel has no {}", one.feature), fix)
        };
        let limit = |one: &net::MissingFeature| {
            Finding::warning(format!("the kernel has no {}, so {}", one.feature, one.reason), one.fix.clone())
        };
        self.missing.iter().map(finding).chain(self.optional.iter().map(limit)).collect()
    }
}

fn lacks(feature: &str, module: &'static str, option: &str) -> Missing {
    Missing { feature: feature.to_owned(), module, fix: format!("use a kernel with {option}") }
}

impl Modules {
    fn read() -> Self {
        let line = |path: &str| fs::read_to_string(path).unwrap_or_default().trim().to_owned();
        let release = line("/proc/sys/kernel/osrelease");
        Self {
            index: fs::read_to_string(format!("/lib/modules/{release}/modules.dep")).ok(),
            release,
            locked: line("/proc/sys/kernel/modules_disabled") == "1",
            system: line("/etc/os-release"),
        }
    }

    fn remedy(&self, module: &str, otherwise: &str) -> String {
        let Some(index) = &self.index else {
            return format!(
                "/lib/modules/{} does not exist: reboot if the kernel was updated; in a container, run \
                 `modprobe {module}` on the host",
                self.release
            );
        };
        if !has(index, module) {
            return match self.package() {
                Some(package) => format!("install {package}, then `modprobe {module}`; or {otherwise}"),
                None => otherwise.to_owned(),
            };
        }
        if self.locked {
            return format!(
                "module loading is disabled (kernel.modules_disabled): run `echo {module} \
                 >>/etc/modules-load.d/rk.conf` and reboot"
            );
        }
        format!("`modprobe {module}` loads the module; if that fails, check whether /etc/modprobe.d blocks it")
    }

    /// The package with the modules that this distribution's minimal kernel lacks.
    fn package(&self) -> Option<String> {
        let value = |key: &str| {
            let mut lines = self.system.lines().filter_map(|line| line.split_once('='));
            lines.find(|(name, _)| *name == key).map(|(_, value)| value.trim_matches(['"', '\'']))
        };
        let mut names = [value("ID"), value("ID_LIKE")].into_iter().flatten().flat_map(str::split_whitespace);
        names.find_map(|name| match name {
            // NVIDIA builds no further modules.
            _ if self.release.contains("-tegra") => None,
            "ubuntu" if self.release.ends_with("-raspi") => Some("linux-modules-extra-raspi".to_owned()),
            "ubuntu" => Some(format!("linux-modules-extra-{}", self.release)),
            "debian" if self.release.contains("-cloud-") => {
                Some("linux-image-amd64 (or -arm64) instead of the cloud kernel".to_owned())
            }
            "fedora" | "rhel" | "centos" => {
                Some(format!("kernel-modules-{0} and kernel-modules-extra-{0}", self.release))
            }
            "alpine" => Some("linux-lts instead of linux-virt".to_owned()),
            "suse" | "opensuse" => Some("kernel-default instead of kernel-default-base".to_owned()),
            _ => None,
        })
    }
}

/// Whether a module is in `modules.dep`, whose lines begin with files such as `kernel/drivers/net/vxlan/vxlan.ko.xz:`.
fn has(index: &str, module: &str) -> bool {
    let mut names = index.lines().filter_map(|line| line.split(':').next()?.rsplit('/').next()?.split('.').next());
    names.any(|name| name.replace('-', "_") == module)
}

#[cfg(test)]
mod tests {
    use super::*;

    const INDEX: &str =
        "kernel/net/netfilter/nf_tables.ko.zst: kernel/lib/libcrc32c.ko.zst\nkernel/drivers/net/veth.ko:\n";

    fn modules(release: &str, system: &str) -> Modules {
        Modules { release: release.into(), index: Some(INDEX.into()), locked: false, system: system.into() }
    }

    fn remedy(modules: &Modules, module: &'static str) -> String {
        let missing = vec![Missing { feature: module.to_owned(), module, fix: "use another kernel".into() }];
        KernelCheck { missing, optional: Vec::new(), modules: modules.clone() }.evaluate().remove(0).fix
    }

    #[test]
    fn missing_module_names_its_package() {
        let pi = modules("6.8.0-1010-raspi", "ID=ubuntu\nID_LIKE=debian\n");
        assert!(remedy(&pi, "vxlan").starts_with("install linux-modules-extra-raspi, then `modprobe vxlan`"));
        let server = modules("6.8.0-31-generic", "ID=\"ubuntu\"\n");
        assert!(remedy(&server, "vxlan").contains("linux-modules-extra-6.8.0-31-generic"));
        let derived = modules("6.1.0", "ID=mint\nID_LIKE=\"ubuntu debian\"\n");
        assert!(remedy(&derived, "vxlan").contains("linux-modules-extra-6.1.0"));
        assert_eq!(remedy(&modules("5.15.148-tegra", "ID=ubuntu\n"), "vxlan"), "use another kernel");
        assert_eq!(remedy(&modules("6.1.0", "ID=none\n"), "vxlan"), "use another kernel");
    }

    #[test]
    fn available_module_suggests_modprobe_or_reboot() {
        let mut here = modules("6.1.0", "ID=debian\n");
        assert!(remedy(&here, "nf_tables").starts_with("`modprobe nf_tables`"));
        here.locked = true;
        assert!(remedy(&here, "veth").contains("reboot"));
        here.index = None;
        assert!(remedy(&here, "veth").contains("reboot if the kernel was updated"));
    }
}
