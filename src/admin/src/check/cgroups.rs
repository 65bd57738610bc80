//! Checks the cgroup controllers that enforce pod limits.

use super::{Depth, Finding};
use std::path::Path;

/// Containers cannot be created without these.
const REQUIRED_CONTROLLERS: [&str; 2] = ["memory", "cpu"];
/// Pods run without these, but lose a feature.
const OPTIONAL_CONTROLLERS: [(&str, &str); 2] = [
    ("pids", "a fork bomb in a pod can exhaust the whole host; use a kernel with CONFIG_CGROUP_PIDS"),
    ("cpuset", "containers cannot be pinned to CPUs; use a kernel with CONFIG_CPUSETS"),
];

const ROOT: &str = "/sys/fs/cgroup";
/// The kernel command line files of a Raspberry Pi. Debian 12 and later use the first and leave a stub at the second.
const CMDLINE_FILES: [&str; 2] = ["/boot/firmware/cmdline.txt", "/boot/cmdline.txt"];

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum CgroupVersion {
    #[default]
    None,
    V1,
    V2,
}

#[derive(Debug, Clone, Default)]
pub(super) struct CgroupCheck {
    generation: CgroupVersion,
    controllers: Vec<String>,
    /// The memory controller is bound to a v1 hierarchy, so v2 lacks it.
    memory_in_v1: bool,
    /// The file of [`CMDLINE_FILES`] that this host has.
    boot_line: Option<&'static str>,
    /// Red Hat's systems change the kernel command line with this program.
    has_grubby: bool,
    /// Why a cgroup with limits could not be created.
    probe_error: Option<String>,
}

impl CgroupCheck {
    pub(super) fn read(parent: &str, depth: Depth) -> Self {
        let root = Path::new(ROOT);
        let (generation, controllers) = match std::fs::read_to_string(root.join("cgroup.controllers")) {
            Ok(text) => (CgroupVersion::V2, text.split_whitespace().map(str::to_owned).collect()),
            Err(_) if root.join("memory").exists() => (CgroupVersion::V1, mounted(root)),
            Err(_) => (CgroupVersion::None, Vec::new()),
        };
        let mut facts = Self {
            generation,
            controllers,
            memory_in_v1: std::fs::read_to_string("/proc/cgroups").is_ok_and(|table| is_memory_in_v1(&table)),
            boot_line: CMDLINE_FILES.into_iter().find(|file| Path::new(file).exists()),
            has_grubby: Path::new("/usr/sbin/grubby").exists(),
            probe_error: None,
        };
        // Skip the probe if a missing controller would make it fail anyway.
        if depth >= Depth::Probe && facts.missing_controllers().is_empty() && nix::unistd::geteuid().is_root() {
            facts.probe_error = runtime::try_cgroup(parent).err().map(|error| error.to_string());
        }
        facts
    }

    fn has(&self, controller: &str) -> bool {
        self.controllers.iter().any(|one| one == controller)
    }

    fn missing_controllers(&self) -> Vec<&'static str> {
        REQUIRED_CONTROLLERS.into_iter().filter(|controller| !self.has(controller)).collect()
    }

    pub(super) fn evaluate(&self) -> Vec<Finding> {
        if self.generation == CgroupVersion::None {
            let fix = format!(
                "mount cgroup2 there (`mount -t cgroup2 none {ROOT}`); if that is not enough, {}",
                self.boot_with()
            );
            return vec![Finding::error(format!("no memory cgroup at {ROOT}"), fix)];
        }
        let lacking = self.missing_controllers();
        if !lacking.is_empty() {
            let lacking = lacking.join(" and ");
            return vec![Finding::error(format!("the kernel's cgroups have no {lacking} controller"), self.enable())];
        }
        let mut findings = Vec::new();
        if let Some(reason) = &self.probe_error {
            let fix = "in a container, use --privileged --cgroupns=private; in a systemd unit, set Delegate=yes; or \
                 choose another parent cgroup with --cgroup-root";
            findings.push(Finding::error(format!("cannot create a cgroup with limits in {ROOT} ({reason})"), fix));
        }
        let wanted = OPTIONAL_CONTROLLERS.into_iter().filter(|(controller, _)| !self.has(controller));
        findings.extend(
            wanted.map(|(name, fix)| Finding::warning(format!("the {name} cgroup controller is missing"), fix)),
        );
        if self.generation == CgroupVersion::V1 {
            findings.push(Finding::note(
                "cgroup v1 works, but an OOM kill ends only a container's largest process; to use v2, add \
                 systemd.unified_cgroup_hierarchy=1 to the kernel command line",
            ));
        }
        findings
    }

    fn enable(&self) -> String {
        let boot = self.boot_with();
        if self.memory_in_v1 {
            format!("the controllers are bound to cgroup v1: boot with systemd.unified_cgroup_hierarchy=1; or {boot}")
        } else {
            boot
        }
    }

    fn boot_with(&self) -> String {
        const WORDS: &str = "cgroup_enable=memory cgroup_memory=1";
        match self.boot_line {
            Some(file) => format!("append `{WORDS}` to the one line in {file}, and restart the machine"),
            None if self.has_grubby => {
                format!("run `grubby --update-kernel=ALL --args='{WORDS}'`, and restart the machine")
            }
            None => format!(
                "on a Raspberry Pi append `{WORDS}` to the one line in {} ({} on older systems), elsewhere to \
                 GRUB_CMDLINE_LINUX in /etc/default/grub (then `update-grub`), and restart the machine",
                CMDLINE_FILES[0], CMDLINE_FILES[1]
            ),
        }
    }
}

/// The mounted v1 controllers, from their directory names. `cpu,cpuacct` has two.
fn mounted(root: &Path) -> Vec<String> {
    let directories = std::fs::read_dir(root).into_iter().flatten().flatten();
    let names = directories.map(|entry| entry.file_name().to_string_lossy().into_owned());
    names.flat_map(|name| name.split(',').map(str::to_owned).collect::<Vec<_>>()).collect()
}

/// Whether the memory controller is bound to a cgroup v1 hierarchy. `table` is the content of /proc/cgroups: name,
/// hierarchy (0 is v2), groups, enabled.
fn is_memory_in_v1(table: &str) -> bool {
    let mut rows = table.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
    rows.any(|fields| fields.first() == Some(&"memory") && fields.get(1).is_some_and(|id| *id != "0"))
}

#[cfg(test)]
mod tests {
    use super::super::Level;
    use super::*;

    fn v2(controllers: &str) -> CgroupCheck {
        let controllers = controllers.split_whitespace().map(str::to_owned).collect();
        CgroupCheck { generation: CgroupVersion::V2, controllers, ..CgroupCheck::default() }
    }

    #[test]
    fn default_raspberry_pi_gets_the_cmdline_fix() {
        let mut pi = v2("cpuset cpu io pids");
        let told = pi.evaluate().first().unwrap().to_string();
        assert!(told.contains("no memory controller"), "{told}");
        for words in ["cgroup_enable=memory", "/boot/firmware/cmdline.txt", "/boot/cmdline.txt"] {
            assert!(told.contains(words), "{told}");
        }
        pi.boot_line = Some("/boot/cmdline.txt");
        let told = pi.evaluate().first().unwrap().to_string();
        assert!(told.contains("in /boot/cmdline.txt") && !told.contains("firmware"), "{told}");
    }

    #[test]
    fn red_hat_gets_its_own_command() {
        let told = CgroupCheck { has_grubby: true, ..v2("cpu") }.evaluate()[0].to_string();
        assert!(told.contains("`grubby ") && !told.contains("Raspberry"), "{told}");
    }

    #[test]
    fn missing_optional_controllers_are_warnings() {
        assert!(v2("cpuset cpu io memory pids").evaluate().is_empty());
        let found = v2("cpu memory").evaluate();
        assert!(found.len() == 2 && found.iter().all(|one| one.result == Level::Warning), "{found:?}");
        assert_eq!(v2("memory pids cpuset").evaluate().first().unwrap().result, Level::Error);
    }

    #[test]
    fn detects_controllers_bound_to_v1() {
        let line = |hierarchy: u8| format!("#subsys_name hierarchy num_cgroups enabled\nmemory {hierarchy} 7 1\n");
        assert!(is_memory_in_v1(&line(4)) && !is_memory_in_v1(&line(0)));
        let taken = CgroupCheck { memory_in_v1: true, ..v2("") };
        let told = taken.evaluate().first().unwrap().to_string();
        assert!(told.contains("memory and cpu") && told.contains("systemd.unified_cgroup_hierarchy=1"), "{told}");
    }
}
