//! Detects how the host provides its GPUs, with the rules of NVIDIA's go-nvlib, and lists what containers need on the
//! platforms that differ from the ordinary driver.

mod csv;
pub(crate) mod sensors;
mod tegra;
mod wsl;

use crate::driver_installation::Host;
use crate::nvml_output::Gpu;
use crate::{DeviceNode, Link, Mount, host_paths};
use nix::sys::stat::{major, minor};
use std::fs::{self, Metadata};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;

pub(crate) use csv::FILES as CSV_FILES;
pub(crate) use wsl::LIBRARY_DIR as WSL_LIBRARY_DIR;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Platform {
    /// The ordinary driver. DGX Spark uses it too, although its GPU has unified memory.
    #[default]
    Discrete,
    /// Jetson and other Tegra boards, possibly with a discrete GPU beside the integrated one.
    Tegra,
    /// WSL2, where the Windows driver is reached through `/dev/dxg`.
    Wsl,
}

/// What a container needs instead of the ordinary driver's device nodes and files.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct PlatformFiles {
    pub(crate) device_nodes: Vec<DeviceNode>,
    pub(crate) mounts: Vec<Mount>,
    pub(crate) links: Vec<Link>,
    pub(crate) env: Vec<(String, String)>,
    pub(crate) warnings: Vec<String>,
}

/// The result of checking the files that containers need.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct FileCheck {
    /// Why no GPU of the host is usable.
    pub(crate) error: Option<String>,
    pub(crate) warnings: Vec<String>,
}

impl Platform {
    /// The platform according to the host's files. [`Host::identify`] corrects it once the GPUs are known.
    pub(crate) fn detect(root: &Path) -> Self {
        let family = fs::read_to_string(root.join("sys/devices/soc0/family")).unwrap_or_default();
        if wsl::has_nvidia_driver(root) {
            Self::Wsl
        } else if root.join(tegra::RELEASE_FILE).is_file() || family.to_ascii_lowercase().starts_with("tegra") {
            Self::Tegra
        } else {
            Self::Discrete
        }
    }
}

impl Host {
    /// Marks the integrated GPUs and settles the platform. A Tegra board whose NVML lists only discrete GPUs, such as
    /// an IGX, uses the ordinary driver.
    pub(crate) fn identify(&mut self, gpus: &mut [Gpu]) {
        for gpu in gpus.iter_mut().filter(|gpu| !gpu.name.is_empty()) {
            let by_name = gpu.name.contains("(nvgpu)") || gpu.name.contains("NVIDIA Thor");
            gpu.is_integrated |= by_name || (self.platform == Platform::Tegra && gpu.bus.is_empty());
            if gpu.is_integrated && gpu.uuid.is_empty() {
                // The ID that NVIDIA's device plugin uses.
                gpu.uuid = "tegra".into();
            }
            // NVML also withholds the memory of a GPU in MIG mode from unprivileged users.
            gpu.has_unified_memory |=
                gpu.is_integrated || (gpu.memory == 0 && gpu.mig != Some(true) && gpu.lost.is_none());
            if gpu.has_unified_memory && gpu.memory == 0 {
                gpu.memory = sensors::system_memory(&self.root).map_or(0, |memory| memory.total);
            }
        }
        if self.platform != Platform::Wsl && gpus.iter().any(|gpu| gpu.is_integrated) {
            self.platform = Platform::Tegra;
        } else if self.platform == Platform::Tegra && self.library.is_some() && !gpus.is_empty() {
            self.platform = Platform::Discrete;
        }
        self.discrete_minors = gpus.iter().filter(|gpu| !gpu.is_integrated).map(|gpu| gpu.minor).collect();
    }

    /// The files for a container with these GPUs, or `None` with the ordinary driver. Without GPUs the result has no
    /// device nodes. Reads the host's files on each call, because the driver may have been upgraded.
    pub(crate) fn platform_files(&self, gpus: &[&Gpu]) -> Option<PlatformFiles> {
        let mut files = match self.platform {
            Platform::Discrete => return None,
            Platform::Tegra => tegra::files(self, gpus),
            Platform::Wsl => wsl::files(self, gpus),
        };
        files.device_nodes.sort();
        files.device_nodes.dedup_by(|one, other| one.path == other.path);
        Some(files)
    }

    /// Checks that containers can get what CUDA needs.
    pub(crate) fn check_files(&self) -> FileCheck {
        match self.platform {
            Platform::Discrete => FileCheck { error: self.check_libcuda(), warnings: Vec::new() },
            Platform::Tegra => tegra::check(self),
            Platform::Wsl => FileCheck { error: wsl::check(self), warnings: Vec::new() },
        }
    }

    /// Whether the driver reports XID errors for this GPU. NVIDIA's device plugin does not watch Tegra or WSL either.
    pub(crate) fn has_events(&self, gpu: &Gpu) -> bool {
        self.library.is_some() && self.platform != Platform::Wsl && !gpu.is_integrated && !gpu.bus.is_empty()
    }

    /// The groups with which an unprivileged process can use the driver. `None` if only root can.
    pub(crate) fn helper_groups(&self) -> Option<Vec<u32>> {
        let nodes: &[&str] = match self.platform {
            Platform::Discrete => &["nvidiactl"],
            Platform::Tegra => &["nvidiactl", "nvmap", "nvhost-ctrl-gpu", "nvgpu/igpu0/ctrl", "dri/renderD128"],
            Platform::Wsl => &["dxg"],
        };
        let nodes = nodes.iter().filter_map(|name| fs::metadata(self.root.join("dev").join(name)).ok());
        let restricted = nodes.filter(|node| node.mode() & 0o006 != 0o006);
        restricted.map(|node| required_group(&node).filter(|_| node.mode() & 0o060 == 0o060)).collect()
    }
}

/// The group that a non-root process needs to open the device node. Never root's group.
pub(crate) fn required_group(node: &Metadata) -> Option<u32> {
    (node.gid() != 0 && node.mode() & 0o006 != 0o006).then(|| node.gid())
}

/// The character device at `path` on the host, with its numbers.
pub(crate) fn device_node(root: &Path, path: &Path) -> Option<DeviceNode> {
    let metadata = fs::metadata(host_paths::under(root, path)).ok().filter(|node| node.file_type().is_char_device())?;
    let (major, minor) = (major(metadata.rdev()).try_into().ok()?, minor(metadata.rdev()).try_into().ok()?);
    Some(DeviceNode { path: path.to_owned(), major, minor })
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use std::fs::Permissions;
    use std::os::unix::fs::{PermissionsExt, chown, symlink};
    use std::path::PathBuf;

    /// A host's root directory.
    pub(crate) struct Root(tempfile::TempDir);

    impl Root {
        pub(crate) fn new() -> Self {
            Self(tempfile::tempdir().unwrap())
        }

        pub(crate) fn path(&self) -> &Path {
            self.0.path()
        }

        fn with_parent(&self, path: &str) -> PathBuf {
            let path = host_paths::under(self.path(), Path::new(path));
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            path
        }

        pub(crate) fn write(&self, path: &str, text: &str) {
            fs::write(self.with_parent(path), text).unwrap();
            self.chmod(path, 0o644);
        }

        pub(crate) fn chmod(&self, path: &str, mode: u32) {
            fs::set_permissions(self.with_parent(path), Permissions::from_mode(mode)).unwrap();
        }

        pub(crate) fn link(&self, path: &str, target: &str) {
            symlink(target, self.with_parent(path)).unwrap();
        }

        /// A character device with the numbers 1 and 3.
        pub(crate) fn device(&self, path: &str) {
            self.link(path, "/dev/null");
        }

        pub(crate) fn host(&self) -> Host {
            Host::discover(self.path(), None)
        }
    }

    pub(crate) fn gpu(name: &str, minor: u32) -> Gpu {
        let (uuid, bus) = (format!("GPU-{minor}"), format!("00000000:0{minor}:00.0"));
        Gpu { name: name.into(), uuid, bus, minor, memory: 8 << 30, ..Gpu::default() }
    }

    #[test]
    fn detects_the_platform_from_files() {
        for (files, platform) in [
            (&["etc/nv_tegra_release"][..], Platform::Tegra),
            (&["sys/devices/soc0/family"], Platform::Tegra),
            (&["usr/lib/wsl/lib/libdxcore.so", "usr/lib/wsl/lib/libcuda.so.1"], Platform::Wsl),
            // WSL with another vendor's GPU.
            (&["usr/lib/wsl/lib/libdxcore.so", "dev/dxg"], Platform::Discrete),
        ] {
            let root = Root::new();
            files.iter().for_each(|file| root.write(file, "Tegra\n"));
            assert_eq!(Platform::detect(root.path()), platform, "{files:?}");
        }
    }

    #[test]
    fn gpu_names_settle_the_platform() {
        for (detected, name, platform) in [
            (Platform::Discrete, "Orin (nvgpu)", Platform::Tegra),
            (Platform::Discrete, "NVIDIA Thor", Platform::Tegra),
            (Platform::Discrete, "NVIDIA GB10", Platform::Discrete),
            (Platform::Tegra, "NVIDIA RTX A6000", Platform::Discrete),
        ] {
            let mut host = Host { platform: detected, library: Some("nvml".into()), ..Host::default() };
            host.identify(&mut [gpu(name, 0)]);
            assert_eq!(host.platform, platform, "{name}");
        }
    }

    #[test]
    fn missing_memory_means_unified_memory_except_in_mig_mode() {
        let root = Root::new();
        root.write("proc/meminfo", "MemTotal:  4194304 kB\nMemAvailable:  1024 kB\n");
        let spark = Gpu { memory: 0, ..gpu("NVIDIA GB10", 0) };
        let mut gpus = [spark.clone(), Gpu { mig: Some(true), ..spark }, gpu("NVIDIA L4", 2)];
        root.host().identify(&mut gpus);
        assert_eq!(gpus.map(|gpu| (gpu.has_unified_memory, gpu.memory >> 30)), [(true, 4), (false, 0), (false, 8)]);
    }

    #[test]
    fn helper_gets_the_groups_of_the_device_nodes() {
        if !nix::unistd::geteuid().is_root() {
            skip::because!("not root");
            return;
        }
        let root = Root::new();
        root.write("etc/nv_tegra_release", "");
        for (node, mode, group) in
            [("dev/nvidiactl", 0o666, 7), ("dev/nvmap", 0o660, 44), ("dev/dri/renderD128", 0o660, 104)]
        {
            root.write(node, "");
            root.chmod(node, mode);
            chown(root.path().join(node), None, Some(group)).unwrap();
        }
        assert_eq!(root.host().helper_groups(), Some(vec![44, 104]));
        root.chmod("dev/nvmap", 0o600);
        assert_eq!(root.host().helper_groups(), None);
    }
}
