//! What the kernel must have for containers and the pod network: built in, or as a module that can be loaded.

use super::{Depth, Finding};
use std::fs;
use std::path::Path;

#[derive(Debug, Clone, Default)]
pub(super) struct Facts {
    missing: Vec<Missing>,
    /// Read only where something is missing.
    modules: Modules,
}

#[derive(Debug, Clone)]
struct Missing {
    /// With the kernel's word, where there is one.
    feature: String,
    /// Empty where no module has it.
    module: &'static str,
    fix: String,
}

#[derive(Debug, Clone, Default)]
struct Modules {
    /// Of the running kernel.
    release: String,
    /// `modules.dep`; `None`: the kernel's modules are not on this disk.
    index: Option<String>,
    /// No module can be loaded until the machine restarts.
    locked: bool,
    /// /etc/os-release
    system: String,
}

impl Facts {
    pub(super) fn read(depth: Depth, wireguard: bool) -> Self {
        let mut missing = Vec::new();
        if !runtime::filesystem_exists("overlay").unwrap_or(true) {
            missing.push(lacks("overlayfs", "overlay", "CONFIG_OVERLAY_FS"));
        }
        for name in ["net", "pid", "ipc", "uts", "mnt"] {
            if !Path::new("/proc/self/ns").join(name).exists() {
                missing.push(lacks(&format!("{name} namespaces"), "", "CONFIG_NAMESPACES"));
            }
        }
        if depth >= Depth::Try && nix::unistd::geteuid().is_root() {
            let besides = if wireguard { net::probe_wireguard() } else { Vec::new() };
            missing.extend(net::probe().into_iter().chain(besides).map(|one| Missing {
                feature: format!("{} ({})", one.feature, one.reason),
                module: one.module,
                fix: one.fix,
            }));
        }
        let modules = if missing.is_empty() { Modules::default() } else { Modules::read() };
        Self { missing, modules }
    }

    pub(super) fn judge(&self) -> Vec<Finding> {
        let finding = |one: &Missing| {
            let fix = if one.module.is_empty() { one.fix.clone() } else { self.modules.remedy(one.module, &one.fix) };
            Finding::error(format!("the kernel has no {}", one.feature), fix)
        };
        self.missing.iter().map(finding).collect()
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
                "there is no /lib/modules/{}: after an update of the kernel restart the machine; in a container run \
                 `modprobe {module}` on its host",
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
                "modules are locked (kernel.modules_disabled): `echo {module} >>/etc/modules-load.d/rk.conf`, and restart \
                 the machine"
            );
        }
        format!("`modprobe {module}` loads it, or says why not; a line in /etc/modprobe.d may forbid it")
    }

    /// Where this distribution keeps the modules that its small kernels come without.
    fn package(&self) -> Option<String> {
        let value = |key: &str| {
            let mut lines = self.system.lines().filter_map(|line| line.split_once('='));
            lines.find(|(name, _)| *name == key).map(|(_, value)| value.trim_matches(['"', '\'']))
        };
        let mut names = [value("ID"), value("ID_LIKE")].into_iter().flatten().flat_map(str::split_whitespace);
        names.find_map(|name| match name {
            "ubuntu" if self.release.ends_with("-raspi") => Some("linux-modules-extra-raspi".to_owned()),
            "ubuntu" => Some(format!("linux-modules-extra-{}", self.release)),
            "debian" if self.release.contains("-cloud-") => {
                Some("linux-image-amd64 (or -arm64) in the place of the cloud kernel".to_owned())
            }
            "fedora" | "rhel" | "centos" => {
                Some(format!("kernel-modules-{0} and kernel-modules-extra-{0}", self.release))
            }
            "alpine" => Some("linux-lts in the place of linux-virt".to_owned()),
            "suse" | "opensuse" => Some("kernel-default in the place of kernel-default-base".to_owned()),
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
        Facts { missing, modules: modules.clone() }.judge().remove(0).fix
    }

    #[test]
    fn a_module_that_the_kernel_came_without_is_named_with_its_package() {
        let pi = modules("6.8.0-1010-raspi", "ID=ubuntu\nID_LIKE=debian\n");
        assert!(remedy(&pi, "vxlan").starts_with("install linux-modules-extra-raspi, then `modprobe vxlan`"));
        let server = modules("6.8.0-31-generic", "ID=\"ubuntu\"\n");
        assert!(remedy(&server, "vxlan").contains("linux-modules-extra-6.8.0-31-generic"));
        let derived = modules("6.1.0", "ID=mint\nID_LIKE=\"ubuntu debian\"\n");
        assert!(remedy(&derived, "vxlan").contains("linux-modules-extra-6.1.0"));
        assert_eq!(remedy(&modules("6.1.0", "ID=none\n"), "vxlan"), "use another kernel");
    }

    #[test]
    fn a_module_that_is_there_is_loaded_or_waits_for_a_restart() {
        let mut here = modules("6.1.0", "ID=debian\n");
        assert!(remedy(&here, "nf_tables").starts_with("`modprobe nf_tables`"));
        here.locked = true;
        assert!(remedy(&here, "veth").contains("restart"));
        here.index = None;
        assert!(remedy(&here, "veth").contains("after an update of the kernel restart the machine"));
    }
}
