//! Information about the host, read once at startup.

use std::fs;
use std::path::Path;

use k8s_openapi::api::core::v1::NodeSystemInfo;

/// In the kubelet's order. POWER and many ARM machines have a device tree instead of DMI.
const SYSTEM_UUID_FILES: [&str; 4] =
    ["/sys/class/dmi/id/product_uuid", "/proc/device-tree/system-id", "/proc/device-tree/vm,uuid", "/etc/machine-id"];

/// The properties of the host that do not change until it reboots.
#[derive(Clone, Debug)]
pub(crate) struct MachineInfo {
    pub(crate) hostname: String,
    pub(crate) cpus: u32,
    /// Total memory in bytes.
    pub(crate) memory: u64,
    /// The kernel's limit on processes or on threads, whichever is lower.
    pub(crate) max_pids: u64,
    /// Architecture as Go and image indexes name it.
    pub(crate) architecture: &'static str,
    /// The bytes of huge pages for each page size in KiB.
    pub(crate) huge_pages: Vec<(u64, u64)>,
    pub(crate) info: NodeSystemInfo,
}

impl MachineInfo {
    pub(crate) fn probe(hostname: Option<String>) -> MachineInfo {
        let (kernel, node_name) = match nix::sys::utsname::uname() {
            Ok(uts) => (uts.release().to_string_lossy().into_owned(), uts.nodename().to_string_lossy().into_owned()),
            Err(_) => (String::new(), String::new()),
        };
        let architecture = runtime::arch::ARCHITECTURE;
        let info = NodeSystemInfo {
            architecture: architecture.to_owned(),
            boot_id: line("/proc/sys/kernel/random/boot_id"),
            container_runtime_version: concat!("rk://", env!("CARGO_PKG_VERSION")).to_owned(),
            kernel_version: kernel,
            machine_id: first_line(&["/etc/machine-id", "/var/lib/dbus/machine-id"]),
            operating_system: "linux".to_owned(),
            os_image: os_image(&fs::read_to_string("/etc/os-release").unwrap_or_default()),
            system_uuid: first_line(&SYSTEM_UUID_FILES),
            ..NodeSystemInfo::default()
        };
        MachineInfo {
            hostname: hostname.unwrap_or(node_name).to_ascii_lowercase(),
            cpus: count_cpus(&line("/sys/devices/system/cpu/online")),
            memory: meminfo(&fs::read_to_string("/proc/meminfo").unwrap_or_default(), "MemTotal").unwrap_or(0),
            max_pids: ["/proc/sys/kernel/pid_max", "/proc/sys/kernel/threads-max"]
                .iter()
                .filter_map(|file| line(file).parse().ok())
                .min()
                .unwrap_or(32_768),
            architecture,
            huge_pages: huge_pages(Path::new("/sys/kernel/mm/hugepages")),
            info,
        }
    }
}

fn line(path: &str) -> String {
    // Device tree strings end with NUL.
    fs::read_to_string(path).unwrap_or_default().trim_end_matches('\0').trim().to_owned()
}

fn first_line(paths: &[&str]) -> String {
    paths.iter().map(|p| line(p)).find(|l| !l.is_empty()).unwrap_or_default()
}

/// A field of /proc/meminfo, in bytes.
pub fn meminfo(text: &str, field: &str) -> Option<u64> {
    let line = text.lines().find(|l| l.split(':').next() == Some(field))?;
    let kilobytes: u64 = line.split_whitespace().nth(1)?.parse().ok()?;
    Some(kilobytes * 1024)
}

/// Counts a kernel CPU list such as `0-3,8`.
fn count_cpus(list: &str) -> u32 {
    let count = |part: &str| match part.split_once('-') {
        Some((low, high)) => Some(high.parse::<u32>().ok()?.checked_sub(low.parse().ok()?)? + 1),
        None => part.parse::<u32>().ok().map(|_| 1),
    };
    list.split(',').filter_map(count).sum::<u32>().max(1)
}

fn os_image(os_release: &str) -> String {
    let value = |key: &str| {
        let line = os_release.lines().find_map(|l| l.strip_prefix(key)?.strip_prefix('='));
        line.map(|v| v.trim_matches('"').to_owned())
    };
    value("PRETTY_NAME").or_else(|| value("NAME")).unwrap_or_else(|| "Linux".to_owned())
}

fn huge_pages(root: &Path) -> Vec<(u64, u64)> {
    let entries = fs::read_dir(root).into_iter().flatten().flatten();
    let sizes = entries.filter_map(|entry| {
        let name = entry.file_name().into_string().ok()?;
        let kilobytes: u64 = name.strip_prefix("hugepages-")?.strip_suffix("kB")?.parse().ok()?;
        let count: u64 = fs::read_to_string(entry.path().join("nr_hugepages")).ok()?.trim().parse().ok()?;
        Some((kilobytes, count * kilobytes * 1024))
    });
    let mut sizes: Vec<_> = sizes.collect();
    sizes.sort_unstable();
    sizes
}

/// The resource name for a huge page size in KiB. arm64 has huge pages of 64 KiB.
pub(crate) fn huge_page_resource(kilobytes: u64) -> String {
    if kilobytes.is_multiple_of(1 << 20) {
        format!("hugepages-{}Gi", kilobytes >> 20)
    } else if kilobytes.is_multiple_of(1 << 10) {
        format!("hugepages-{}Mi", kilobytes >> 10)
    } else {
        format!("hugepages-{kilobytes}Ki")
    }
}

/// The (capacity, available bytes, inodes, free inodes) of the file system that contains `path`.
pub(crate) fn file_system(path: &Path) -> Option<(u64, u64, u64, u64)> {
    let stat = nix::sys::statvfs::statvfs(path).ok()?;
    let block = stat.fragment_size();
    Some((stat.blocks() * block, stat.blocks_available() * block, stat.files(), stat.files_available()))
}

/// The machine's memory in bytes, or the lowest limit of this process's cgroup and its ancestors.
pub(crate) fn usable_memory(runtime: &runtime::Runtime) -> u64 {
    let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let in_hierarchy = |separator: &str| groups.lines().find_map(|line| Some(line.split_once(separator)?.1));
    let own = in_hierarchy(":memory:").or_else(|| in_hierarchy("0::")).unwrap_or("/");
    let limits = Path::new(own).ancestors().filter_map(|group| runtime.cgroup_memory(group.to_str()?).limit);
    let total = meminfo(&fs::read_to_string("/proc/meminfo").unwrap_or_default(), "MemTotal");
    limits.chain(total).min().unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_lists_are_counted() {
        assert_eq!(count_cpus("0-3,8"), 5);
        assert_eq!(count_cpus("0"), 1);
        assert_eq!(count_cpus(""), 1);
    }

    #[test]
    fn names_huge_pages_of_every_size() {
        let names = [64, 2048, 1 << 20].map(huge_page_resource);
        assert_eq!(names, ["hugepages-64Ki", "hugepages-2Mi", "hugepages-1Gi"]);
    }

    #[test]
    fn parses_meminfo_and_os_release() {
        assert_eq!(meminfo("MemTotal:       100 kB\nMemFree: 5 kB\n", "MemTotal"), Some(102_400));
        assert_eq!(os_image("NAME=\"x\"\nPRETTY_NAME=\"Debian GNU/Linux 12\"\n"), "Debian GNU/Linux 12");
        let machine = MachineInfo::probe(None);
        assert!(machine.memory > 0 && !machine.info.kernel_version.is_empty());
    }
}
