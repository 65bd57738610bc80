//! Checks that a container starts and accepts an exec.

use super::{CheckConfig, Finding};

/// The oldest version of Linux that rk supports.
const MIN_KERNEL: [u32; 2] = [5, 10];

pub(super) fn run(plan: &CheckConfig) -> Vec<Finding> {
    let place = super::disk::existing_store_parent(&plan.data_dir);
    let tried = std::env::current_exe().and_then(|exe| runtime::try_container(&place, &plan.cgroup_root, &exe));
    let release = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    tried.err().map(|error| evaluate(&error.to_string(), release.trim())).into_iter().collect()
}

fn evaluate(error: &str, release: &str) -> Finding {
    let message = format!("a test container failed on Linux {release} ({error})");
    let version: Vec<u32> = release.split('.').map_while(|number| number.parse().ok()).take(2).collect();
    let error = error.to_lowercase();
    if error.contains("no space left") || error.contains("quota exceeded") {
        // Only a running node can free space.
        Finding::warning(message, "free some disk space")
    } else if version[..] < MIN_KERNEL[..] || error.contains("not implemented") || error.contains("enosys") {
        Finding::error(message, "the kernel lacks system calls that rk needs; use Linux 5.10 or later")
    } else if error.contains("device rules") {
        Finding::error(message, "on cgroup v2, use a kernel with CONFIG_BPF_SYSCALL and CONFIG_CGROUP_BPF")
    } else {
        Finding::error(
            message,
            "look for denials in `dmesg`; if rk runs in a container, make that container privileged",
        )
    }
}

#[cfg(test)]
mod tests {
    use super::super::Level;
    use super::*;

    #[test]
    fn the_advice_fits_the_cause() {
        assert!(evaluate("syscall", "4.9.337-tegra").fix.ends_with("Linux 5.10 or later"));
        assert!(evaluate("Operation not permitted", "5.10.216-tegra").fix.contains("privileged"));
        assert_eq!(evaluate("No space left on device", "6.1.0").result, Level::Warning);
    }
}
