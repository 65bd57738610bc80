//! Control groups: the controllers with which pods are limited.

use super::{Depth, Finding};
use std::path::Path;

/// Without these no container can be made.
const NEEDED: [&str; 2] = ["memory", "cpu"];
/// Without these pods run, and something is missing.
const WANTED: [(&str, &str); 2] = [
    ("pids", "a pod that starts processes without end takes the whole machine: use a kernel with CONFIG_CGROUP_PIDS"),
    ("cpuset", "nothing can be bound to processors: use a kernel with CONFIG_CPUSETS"),
];

const ROOT: &str = "/sys/fs/cgroup";
/// What a Raspberry Pi's firmware hands to the kernel; the first is that of Debian 12 and later, which has a stub for the second.
const BOOT_LINES: [&str; 2] = ["/boot/firmware/cmdline.txt", "/boot/cmdline.txt"];

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Generation {
    #[default]
    None,
    V1,
    V2,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Facts {
    generation: Generation,
    controllers: Vec<String>,
    /// The hierarchies of v1 have the memory controller, so that v2 lacks it.
    taken: bool,
    /// The file of [`BOOT_LINES`] that this machine has.
    boot_line: Option<&'static str>,
    /// Why no limited group could be made.
    refused: Option<String>,
}

impl Facts {
    pub(super) fn read(parent: &str, depth: Depth) -> Self {
        let root = Path::new(ROOT);
        let (generation, controllers) = match std::fs::read_to_string(root.join("cgroup.controllers")) {
            Ok(text) => (Generation::V2, text.split_whitespace().map(str::to_owned).collect()),
            Err(_) if root.join("memory").exists() => (Generation::V1, mounted(root)),
            Err(_) => (Generation::None, Vec::new()),
        };
        let mut facts = Self {
            generation,
            controllers,
            taken: std::fs::read_to_string("/proc/cgroups").is_ok_and(|table| is_taken(&table)),
            boot_line: BOOT_LINES.into_iter().find(|file| Path::new(file).exists()),
            refused: None,
        };
        // Where a controller is missing, it alone is the reason.
        if depth >= Depth::Try && facts.lacking().is_empty() && nix::unistd::geteuid().is_root() {
            facts.refused = runtime::try_cgroup(parent).err().map(|error| error.to_string());
        }
        facts
    }

    fn has(&self, controller: &str) -> bool {
        self.controllers.iter().any(|one| one == controller)
    }

    fn lacking(&self) -> Vec<&'static str> {
        NEEDED.into_iter().filter(|controller| !self.has(controller)).collect()
    }

    pub(super) fn judge(&self) -> Vec<Finding> {
        if self.generation == Generation::None {
            let fix = format!("mount cgroup2 there (`mount -t cgroup2 none {ROOT}`), and {}", self.boot_with());
            return vec![Finding::error(format!("no memory cgroup at {ROOT}"), fix)];
        }
        let lacking = self.lacking();
        if !lacking.is_empty() {
            let lacking = lacking.join(" and ");
            return vec![Finding::error(format!("the kernel's cgroups have no {lacking} controller"), self.enable())];
        }
        let mut findings = Vec::new();
        if let Some(reason) = &self.refused {
            let fix = "in a container give that its own, writable cgroups (--privileged --cgroupns=private); under systemd \
                       the service takes Delegate=yes; --cgroup-root names another place";
            findings.push(Finding::error(format!("no group with limits can be made in {ROOT} ({reason})"), fix));
        }
        let wanted = WANTED.into_iter().filter(|(controller, _)| !self.has(controller));
        findings.extend(wanted.map(|(name, fix)| Finding::warning(format!("no {name} controller"), fix)));
        if self.generation == Generation::V1 {
            findings.push(Finding::note(
                "cgroup v1 works, but when memory runs out only a container's largest process ends; \
                 v2 comes with systemd.unified_cgroup_hierarchy=1 on the kernel's command line",
            ));
        }
        findings
    }

    fn enable(&self) -> String {
        let boot = self.boot_with();
        if self.taken {
            format!("cgroup v1 has taken them: boot with systemd.unified_cgroup_hierarchy=1; or {boot}")
        } else {
            boot
        }
    }

    fn boot_with(&self) -> String {
        const WORDS: &str = "cgroup_enable=memory cgroup_memory=1";
        match self.boot_line {
            Some(file) => format!("append `{WORDS}` to the one line in {file}, and restart the machine"),
            None => format!(
                "on a Raspberry Pi append `{WORDS}` to the one line in {} ({} on older systems), elsewhere to \
                 GRUB_CMDLINE_LINUX in /etc/default/grub (then `update-grub`), and restart the machine",
                BOOT_LINES[0], BOOT_LINES[1]
            ),
        }
    }
}

/// Controllers of v1, by their folders: `cpu,cpuacct` has two.
fn mounted(root: &Path) -> Vec<String> {
    let folders = std::fs::read_dir(root).into_iter().flatten().flatten();
    let names = folders.map(|entry| entry.file_name().to_string_lossy().into_owned());
    names.flat_map(|name| name.split(',').map(str::to_owned).collect::<Vec<_>>()).collect()
}

/// Whether memory belongs to a hierarchy of v1, in the format of /proc/cgroups: name, hierarchy (0 is v2), groups, enabled.
fn is_taken(table: &str) -> bool {
    let mut rows = table.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
    rows.any(|fields| fields.first() == Some(&"memory") && fields.get(1).is_some_and(|id| *id != "0"))
}

#[cfg(test)]
mod tests {
    use super::super::Level;
    use super::*;

    fn v2(controllers: &str) -> Facts {
        let controllers = controllers.split_whitespace().map(str::to_owned).collect();
        Facts { generation: Generation::V2, controllers, ..Facts::default() }
    }

    #[test]
    fn a_raspberry_pi_as_it_comes_is_told_which_line_to_change() {
        let mut pi = v2("cpuset cpu io pids");
        let told = pi.judge().first().unwrap().to_string();
        assert!(told.contains("no memory controller"), "{told}");
        for words in ["cgroup_enable=memory", "/boot/firmware/cmdline.txt", "/boot/cmdline.txt"] {
            assert!(told.contains(words), "{told}");
        }
        pi.boot_line = Some("/boot/cmdline.txt");
        let told = pi.judge().first().unwrap().to_string();
        assert!(told.contains("in /boot/cmdline.txt") && !told.contains("firmware"), "{told}");
    }

    #[test]
    fn what_pods_can_do_without_is_a_warning() {
        assert!(v2("cpuset cpu io memory pids").judge().is_empty());
        let found = v2("cpu memory").judge();
        assert!(found.len() == 2 && found.iter().all(|one| one.result == Level::Warning), "{found:?}");
        assert_eq!(v2("memory pids cpuset").judge().first().unwrap().result, Level::Error);
    }

    #[test]
    fn controllers_of_v1_are_not_for_v2() {
        let line = |hierarchy: u8| format!("#subsys_name hierarchy num_cgroups enabled\nmemory {hierarchy} 7 1\n");
        assert!(is_taken(&line(4)) && !is_taken(&line(0)));
        let taken = Facts { taken: true, ..v2("") };
        let told = taken.judge().first().unwrap().to_string();
        assert!(told.contains("memory and cpu") && told.contains("systemd.unified_cgroup_hierarchy=1"), "{told}");
    }
}
