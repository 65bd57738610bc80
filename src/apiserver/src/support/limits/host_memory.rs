//! The memory available to this process: the host's total, or a lower limit of its cgroup or an ancestor.

use std::{fs, path::Path};

/// In bytes; `u64::MAX` if no limit can be found.
pub(super) fn memory() -> u64 {
    memory_by(|path| fs::read_to_string(path).ok())
}

fn memory_by(read: impl Fn(&Path) -> Option<String>) -> u64 {
    let machine = read(Path::new("/proc/meminfo")).and_then(|meminfo| total(&meminfo));
    let groups = read(Path::new("/proc/self/cgroup")).unwrap_or_default();
    let limits = groups.lines().filter_map(|group| limit(group, &read));
    limits.chain(machine).min().unwrap_or(u64::MAX)
}

fn total(meminfo: &str) -> Option<u64> {
    let total = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    total.trim().strip_suffix(" kB")?.parse::<u64>().ok()?.checked_mul(1024)
}

/// The lowest limit of the cgroup in a `/proc/self/cgroup` line and of its ancestors. In a container that cannot see
/// its own cgroup path, the root is the container's cgroup.
fn limit(group: &str, read: impl Fn(&Path) -> Option<String>) -> Option<u64> {
    let (controllers, path) = group.split_once(':')?.1.split_once(':')?;
    let (root, file) = match controllers {
        "" => ("/sys/fs/cgroup", "memory.max"),
        "memory" => ("/sys/fs/cgroup/memory", "memory.limit_in_bytes"),
        _ => return None,
    };
    let own = Path::new(root).join(path.trim_start_matches('/'));
    let groups = own.ancestors().take_while(|group| group.starts_with(root));
    groups.filter_map(|group| read(&group.join(file))?.trim().parse::<u64>().ok()).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn memory_with(files: &[(&str, &str)]) -> u64 {
        let meminfo = ("/proc/meminfo", "MemTotal:       4000 kB\nMemFree:        5 kB\n");
        memory_by(|path| {
            let found = files.iter().chain([&meminfo]).find(|(name, _)| Path::new(name) == path);
            found.map(|(_, text)| (*text).to_owned())
        })
    }

    #[test]
    fn uses_the_lowest_limit_of_all_ancestor_cgroups() {
        assert_eq!(memory_with(&[]), 4_096_000);
        let group = ("/proc/self/cgroup", "0::/system.slice/rk.service\n");
        let own = ("/sys/fs/cgroup/system.slice/rk.service/memory.max", "max\n");
        assert_eq!(memory_with(&[group, own]), 4_096_000);
        assert_eq!(memory_with(&[group, own, ("/sys/fs/cgroup/system.slice/memory.max", "3000\n")]), 3000);
        let old = ("/proc/self/cgroup", "5:cpu:/\n4:memory:/docker/1\n0::/\n");
        assert_eq!(memory_with(&[old, ("/sys/fs/cgroup/memory/memory.limit_in_bytes", "2000\n")]), 2000);
    }
}
