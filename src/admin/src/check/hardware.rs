//! Checks memory, swap, security modules and the sysctls that affect pods.

use super::Finding;
use runtime::selinux::{Policy, Unavailable};
use std::fs;
use std::path::Path;

/// Enough for a server with a few small pods. Firmware reserves part of a nominal 512 MiB.
const MIN_MEMORY_BYTES: u64 = 440 << 20;

#[derive(Debug, Clone, Default)]
pub(super) struct HardwareCheck {
    /// Total memory in bytes, or 0 if unknown.
    memory: u64,
    swap: bool,
    /// What the policy allows the service is not checked, because this process has another domain.
    lacks_selinux_types: bool,
    apparmor: Apparmor,
    /// `vm.overcommit_memory` is 2, which disables overcommit.
    strict_overcommit: bool,
    /// `vm.panic_on_oom`
    panic_on_oom: bool,
    /// `fs.inotify.max_user_instances`
    inotify_instances: Option<u64>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Apparmor {
    /// The kernel has no AppArmor, so there is nothing to report.
    #[default]
    Absent,
    Usable,
    NoParser,
}

impl Apparmor {
    fn read() -> Self {
        if !runtime::apparmor::is_enabled() {
            return Self::Absent;
        }
        // A non-root user's PATH may lack the sbin directories.
        let has_parser =
            ["/usr/sbin", "/sbin"].iter().any(|directory| Path::new(directory).join("apparmor_parser").exists());
        if has_parser { Self::Usable } else { Self::NoParser }
    }
}

impl HardwareCheck {
    pub(super) fn read() -> Self {
        let line = |path: &str| fs::read_to_string(path).unwrap_or_default().trim().to_owned();
        Self {
            memory: node::meminfo(&line("/proc/meminfo"), "MemTotal").unwrap_or_default(),
            apparmor: Apparmor::read(),
            // The first line is the header.
            swap: line("/proc/swaps").lines().count() > 1,
            lacks_selinux_types: Policy::detect() == Err(Unavailable::NoContainerType),
            strict_overcommit: line("/proc/sys/vm/overcommit_memory") == "2",
            panic_on_oom: !matches!(line("/proc/sys/vm/panic_on_oom").as_str(), "" | "0"),
            inotify_instances: line("/proc/sys/fs/inotify/max_user_instances").parse().ok(),
        }
    }

    pub(super) fn evaluate(&self) -> Vec<Finding> {
        let keep = |setting: &str| format!("`sysctl -w {setting}`, and add the setting to /etc/sysctl.d/90-rk.conf");
        let memory = || {
            let message =
                format!("only {} MiB of memory: rk will run, but only a few pods will fit", self.memory >> 20);
            Finding::warning(message, "allow 512 MiB for a server or 256 MiB for an agent, plus what the pods need")
        };
        let swap = || Finding::note("swap is on: rk and the host may use it, but pods do not (with cgroup v2)");
        let selinux = || {
            let message = "the SELinux policy has no type for containers, so SELinux does not confine them";
            Finding::warning(message, "install container-selinux (on Debian: the policy of Debian 13), and restart rk")
        };
        let strict = || {
            let message = "vm.overcommit_memory is 2: allocations in pods can fail even though memory is free";
            Finding::warning(message, keep("vm.overcommit_memory=1"))
        };
        let panics = || {
            let message = "vm.panic_on_oom is set: a pod that runs out of memory can crash the host";
            Finding::warning(message, keep("vm.panic_on_oom=0"))
        };
        let watchers = || {
            let message = "fs.inotify.max_user_instances is low: programs in pods fail with \"too many open files\"";
            Finding::warning(message, keep("fs.inotify.max_user_instances=8192"))
        };
        let apparmor = || {
            let message = "AppArmor is on, and apparmor_parser is missing: containers run without the default profile";
            Finding::warning(message, "install the package apparmor, and restart rk")
        };
        let findings = [
            (self.memory > 0 && self.memory < MIN_MEMORY_BYTES).then(memory),
            self.strict_overcommit.then(strict),
            self.panic_on_oom.then(panics),
            self.inotify_instances.is_some_and(|count| count < 128).then(watchers),
            self.swap.then(swap),
            self.lacks_selinux_types.then(selinux),
            (self.apparmor == Apparmor::NoParser).then(apparmor),
        ];
        findings.into_iter().flatten().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::super::Level;
    use super::*;

    #[test]
    fn warns_about_low_memory_but_not_swap() {
        let machine = |memory: u64| HardwareCheck { memory: memory << 20, ..HardwareCheck::default() };
        assert_eq!(machine(256).evaluate().first().map(|one| one.result), Some(Level::Warning));
        assert!(machine(470).evaluate().is_empty());
        let swap = HardwareCheck { swap: true, ..machine(1024) }.evaluate();
        assert!(swap.len() == 1 && swap[0].result == Level::Ok, "{swap:?}");
    }

    #[test]
    fn warns_about_missing_apparmor_parser() {
        let found = |apparmor| HardwareCheck { apparmor, ..HardwareCheck::default() }.evaluate();
        assert!(found(Apparmor::Absent).is_empty() && found(Apparmor::Usable).is_empty());
        assert!(found(Apparmor::NoParser)[0].fix.contains("package apparmor"));
    }

    #[test]
    fn warns_about_selinux_without_container_types() {
        let found = HardwareCheck { lacks_selinux_types: true, ..HardwareCheck::default() }.evaluate();
        assert!(found[0].fix.contains("container-selinux"));
    }

    #[test]
    fn harmful_sysctls_come_with_a_fix() {
        let facts = HardwareCheck {
            strict_overcommit: true,
            panic_on_oom: true,
            inotify_instances: Some(16),
            ..HardwareCheck::default()
        };
        let found = facts.evaluate();
        assert!(found.len() == 3 && found.iter().all(|one| one.fix.starts_with("`sysctl -w ")), "{found:?}");
    }
}
