//! Memory, swap, and settings of the machine that pods feel.

use super::Finding;
use std::fs;
use std::path::Path;

/// What a server with a few small pods takes. Firmware keeps some of the 512 MiB that a machine is sold with.
const LEAST_MEMORY: u64 = 440 << 20;

#[derive(Debug, Clone, Default)]
pub(super) struct Facts {
    /// Bytes; 0 where they are unknown.
    memory: u64,
    swap: bool,
    selinux: bool,
    apparmor: Apparmor,
    /// `vm.overcommit_memory` is 2: programs that ask for more than there is get nothing.
    strict_memory: bool,
    /// `vm.panic_on_oom`
    panics: bool,
    /// `fs.inotify.max_user_instances`
    watchers: Option<u64>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Apparmor {
    /// Nothing is to be said of kernels without it.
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
        // Not every user has the folders of root's programs in his path.
        let has_parser = ["/usr/sbin", "/sbin"].iter().any(|folder| Path::new(folder).join("apparmor_parser").exists());
        if has_parser { Self::Usable } else { Self::NoParser }
    }
}

impl Facts {
    pub(super) fn read() -> Self {
        let line = |path: &str| fs::read_to_string(path).unwrap_or_default().trim().to_owned();
        Self {
            memory: node::meminfo(&line("/proc/meminfo"), "MemTotal").unwrap_or_default(),
            apparmor: Apparmor::read(),
            // The first line is the table's head.
            swap: line("/proc/swaps").lines().count() > 1,
            selinux: line("/sys/fs/selinux/enforce") == "1",
            strict_memory: line("/proc/sys/vm/overcommit_memory") == "2",
            panics: !matches!(line("/proc/sys/vm/panic_on_oom").as_str(), "" | "0"),
            watchers: line("/proc/sys/fs/inotify/max_user_instances").parse().ok(),
        }
    }

    pub(super) fn judge(&self) -> Vec<Finding> {
        let keep = |setting: &str| format!("`sysctl -w {setting}`, and the same in /etc/sysctl.d/90-rk.conf");
        let memory = || {
            let message = format!("{} MiB of memory are little: rk runs, with few pods beside it", self.memory >> 20);
            Finding::warning(message, "512 MiB for a server, 256 MiB for an agent, and what the pods take")
        };
        let swap = || Finding::note("swap is on: rk and the machine may use it, pods do not (with cgroup v2)");
        let selinux = || {
            Finding::note(
                "SELinux is enforcing, and rk gives containers no labels: if the service fails with 203/EXEC, \
                 `restorecon -v /usr/local/bin/rk`",
            )
        };
        let strict = || {
            let message = "vm.overcommit_memory is 2: programs in pods fail for want of memory that is free";
            Finding::warning(message, keep("vm.overcommit_memory=1"))
        };
        let panics = || {
            let message = "vm.panic_on_oom is set: a pod that uses up its memory takes the machine down";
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
            (self.memory > 0 && self.memory < LEAST_MEMORY).then(memory),
            self.strict_memory.then(strict),
            self.panics.then(panics),
            self.watchers.is_some_and(|count| count < 128).then(watchers),
            self.swap.then(swap),
            self.selinux.then(selinux),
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
    fn a_small_machine_is_warned_and_swap_is_fine() {
        let machine = |memory: u64| Facts { memory: memory << 20, ..Facts::default() };
        assert_eq!(machine(256).judge().first().map(|one| one.result), Some(Level::Warning));
        assert!(machine(470).judge().is_empty());
        let swap = Facts { swap: true, ..machine(1024) }.judge();
        assert!(swap.len() == 1 && swap[0].result == Level::Ok, "{swap:?}");
    }

    #[test]
    fn a_machine_with_apparmor_is_to_have_its_parser() {
        let found = |apparmor| Facts { apparmor, ..Facts::default() }.judge();
        assert!(found(Apparmor::Absent).is_empty() && found(Apparmor::Usable).is_empty());
        assert!(found(Apparmor::NoParser)[0].fix.contains("package apparmor"));
    }

    #[test]
    fn settings_that_break_pods_come_with_the_command() {
        let facts = Facts { strict_memory: true, panics: true, watchers: Some(16), ..Facts::default() };
        let found = facts.judge();
        assert!(found.len() == 3 && found.iter().all(|one| one.fix.starts_with("`sysctl -w ")), "{found:?}");
    }
}
