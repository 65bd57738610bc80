//! Lists the device nodes that a container needs, and creates those that NVML needs on the host.
//!
//! Distributions leave the creation to a setuid NVIDIA program that NVML calls when it first runs as root. The NVML
//! helper is unprivileged, so rk creates the nodes first.

use crate::config::CompanionDevices;
use crate::driver_files::entries;
use crate::driver_installation::Host;
use crate::host_paths::under;
use crate::nvml_output::{Gpu, Instance};
use crate::platform::{device_node, required_group};
use crate::{DeviceNode, Link, NodePermissions};
use nix::sys::stat::{Mode, SFlag, makedev, mknod};
use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// Fixed by the driver, as are the minors 255 and 254.
const FRONTEND_MAJOR: u32 = 195;
const CAPABILITIES: &str = "proc/driver/nvidia/capabilities";
/// The kernel module's parameters.
pub(crate) const PARAMETERS: &str = "proc/driver/nvidia/params";

impl Host {
    fn frontend(&self) -> u32 {
        self.majors.get("nvidia").or_else(|| self.majors.get("nvidia-frontend")).copied().unwrap_or(FRONTEND_MAJOR)
    }

    pub(crate) fn control(&self) -> DeviceNode {
        node("/dev/nvidiactl", self.frontend(), 255)
    }

    pub(crate) fn gpu(&self, minor: u32) -> DeviceNode {
        node(&format!("/dev/nvidia{minor}"), self.frontend(), minor)
    }

    pub(crate) fn modeset(&self) -> DeviceNode {
        node("/dev/nvidia-modeset", self.frontend(), 254)
    }

    fn has_modeset(&self) -> bool {
        self.root.join("sys/module/nvidia_modeset").exists()
    }

    /// The unified memory devices. Empty while the `nvidia-uvm` module is not loaded.
    pub(crate) fn uvm(&self) -> Vec<DeviceNode> {
        let major = self.majors.get("nvidia-uvm").copied();
        let nodes = major.map(|major| [node("/dev/nvidia-uvm", major, 0), node("/dev/nvidia-uvm-tools", major, 1)]);
        nodes.into_iter().flatten().collect()
    }

    /// The two capability devices that give access to a MIG instance.
    pub(crate) fn mig_capabilities(&self, gpu: &Gpu, instance: &Instance) -> Vec<DeviceNode> {
        let dir = self.root.join(CAPABILITIES).join(format!("gpu{}/mig/gi{}", gpu.minor, instance.gpu_instance));
        let files = [dir.join("access"), dir.join(format!("ci{}/access", instance.compute_instance))];
        files.iter().filter_map(|file| self.capability(file)).collect()
    }

    /// The device that a file below [`CAPABILITIES`] describes.
    fn capability(&self, file: &Path) -> Option<DeviceNode> {
        let minor = field(file, "DeviceFileMinor:")?;
        Some(node(&format!("/dev/nvidia-caps/nvidia-cap{minor}"), *self.majors.get("nvidia-caps")?, minor))
    }

    /// The DRI devices, used for headless rendering and GPU selection.
    pub(crate) fn dri_nodes(&self, gpu: &Gpu) -> Vec<DeviceNode> {
        let found = fs::read_dir(self.pci(gpu).join("drm")).into_iter().flatten().flatten().filter_map(|entry| {
            let numbers = fs::read_to_string(entry.path().join("dev")).ok()?;
            let (major, minor) = numbers.trim().split_once(':')?;
            let name = entry.file_name().into_string().ok()?;
            Some(node(&format!("/dev/dri/{name}"), major.parse().ok()?, minor.parse().ok()?))
        });
        found.collect()
    }

    /// The host's links in `/dev/dri/by-path` that point to one of `nodes`.
    pub(crate) fn dri_links(&self, nodes: &[DeviceNode]) -> Vec<Link> {
        let link = |path: PathBuf| {
            let target = fs::read_link(&path).ok()?;
            let device = Path::new("/dev/dri").join(target.file_name()?);
            let path = Path::new("/dev/dri/by-path").join(path.file_name()?);
            nodes.iter().any(|node| node.path == device).then_some(Link { path, target })
        };
        entries(&self.root.join("dev/dri/by-path"), "pci-").into_iter().filter_map(link).collect()
    }

    /// The groups of the host's `nodes` that not every user can open, except root's group.
    pub(crate) fn device_groups(&self, nodes: &[DeviceNode]) -> Vec<u32> {
        nodes.iter().filter_map(|node| required_group(&fs::metadata(under(&self.root, &node.path)).ok()?)).collect()
    }

    /// The host's permissions for Jetson's debugger and profiler nodes. Other nodes stay open to all users, because an
    /// entrypoint that switches users loses its supplementary groups.
    pub(crate) fn restricted_permissions(&self, node: &DeviceNode) -> Option<NodePermissions> {
        let path = node.path.to_str()?;
        let name = path.strip_prefix("/dev/nvgpu/").or_else(|| path.strip_prefix("/dev/nvhost-"))?;
        if !name.split(['/', '-']).any(|word| ["dbg", "prof", "ctxsw"].contains(&word)) {
            return None;
        }

        let metadata = fs::metadata(under(&self.root, &node.path)).ok()?;
        Some(NodePermissions { mode: metadata.mode() & 0o666, group: metadata.gid() })
    }

    /// The enabled devices of other drivers that exist on this host. A driver container has its own `/dev`.
    pub(crate) fn companions(&self, enabled: CompanionDevices) -> Vec<DeviceNode> {
        let patterns = [
            ("dev", "nvidia-fs", enabled.storage),
            ("dev/infiniband", "uverbs", enabled.network),
            ("dev/infiniband", "rdma_cm", enabled.network),
            ("dev", "gdrdrv", enabled.copy),
            ("dev/nvidia-caps-imex-channels", "channel0", enabled.channel),
        ];
        let mut found = Vec::new();
        for (dir, prefix, _) in patterns.into_iter().filter(|(.., enabled)| *enabled) {
            for root in [&self.root, &self.driver_root] {
                let device = |path: &PathBuf| device_node(root, &Path::new("/").join(dir).join(path.file_name()?));
                found.extend(entries(&root.join(dir), prefix).iter().filter_map(device));
            }
        }
        found
    }

    /// Creates missing device nodes and loads kernel modules. Returns true if a module was loaded, which requires a
    /// rescan. Failures surface in the NVML call that follows.
    pub(crate) fn prepare(&self) -> bool {
        if self.library.is_none() || !nix::unistd::geteuid().is_root() {
            return false;
        }

        // Kernel modules are global, so they are loaded only for the real root.
        let is_real_root = self.root == Path::new("/");
        let loaded = self.missing_modules().into_iter().filter(|module| is_real_root && load(module)).count();
        if loaded > 0 {
            // The version and the device numbers in `self` are from before the modules were loaded.
            Self::discover(&self.root, Some(&self.driver_root)).create_nodes();
        } else {
            self.create_nodes();
        }
        loaded > 0
    }

    fn missing_modules(&self) -> Vec<&'static str> {
        // NVIDIA's toolkit does not load these modules beside `nvgpu` either.
        if self.has_only_nvgpu {
            return Vec::new();
        }

        let missing = [
            ("nvidia", self.module.is_none()),
            ("nvidia-uvm", !self.majors.contains_key("nvidia-uvm")),
            // Vulkan and EGL need it, and a container cannot load it.
            ("nvidia-modeset", !self.has_modeset()),
        ];
        missing.into_iter().filter_map(|(module, is_missing)| is_missing.then_some(module)).collect()
    }

    fn create_nodes(&self) {
        if self.module.is_some() {
            let gpus = entries(&self.root.join("proc/driver/nvidia/gpus"), "");
            let minors = gpus.iter().filter_map(|gpu| field(&gpu.join("information"), "Device Minor:"));
            let nodes = minors
                .map(|minor| self.gpu(minor))
                .chain([self.control()])
                // On Thor, a container gets only the nodes that exist on the host.
                .chain(self.uvm())
                .chain(self.has_modeset().then(|| self.modeset()));
            // The administrator can restrict the nodes with module parameters.
            let parameter = |name| field(&self.root.join(PARAMETERS), name);
            let (mode, group) = (parameter("DeviceFileMode:").unwrap_or(0o666), parameter("DeviceFileGID:"));
            nodes.for_each(|node| self.create_node(&node, mode, group));
            self.create_mig_nodes();
        }
    }

    /// NVML shows an unprivileged process only the MIG instances whose capability devices the process can open.
    fn create_mig_nodes(&self) {
        let capabilities = self.root.join(CAPABILITIES);
        let mut files = Vec::new();
        for gpu_instance in entries(&capabilities, "gpu").iter().flat_map(|gpu| entries(&gpu.join("mig"), "gi")) {
            files.extend(entries(&gpu_instance, "ci").iter().map(|instance| instance.join("access")));
            files.push(gpu_instance.join("access"));
        }
        files.push(capabilities.join("mig/monitor"));
        for file in files {
            if let Some((node, mode)) = self.capability(&file).zip(field(&file, "DeviceFileMode:")) {
                self.create_node(&node, mode, None);
            }
        }
    }

    fn create_node(&self, node: &DeviceNode, mode: u32, group: Option<u32>) {
        let path = under(&self.root, &node.path);
        if path.exists() {
            return;
        }
        // Modes are set explicitly, because the umask may remove permissions.
        let create = || {
            if let Some(dir) = path.parent().filter(|dir| !dir.exists()) {
                fs::create_dir(dir)?;
                fs::set_permissions(dir, Permissions::from_mode(0o755))?;
            }
            mknod(&path, SFlag::S_IFCHR, Mode::empty(), makedev(node.major.into(), node.minor.into()))?;
            chown(&path, None, group)?;
            fs::set_permissions(&path, Permissions::from_mode(mode & 0o666))
        };
        if let Err(error) = create() {
            tracing::debug!(node = %path.display(), %error, "cannot create device node");
        }
    }
}

fn node(path: &str, major: u32, minor: u32) -> DeviceNode {
    DeviceNode { path: path.into(), major, minor }
}

fn field(file: &Path, name: &str) -> Option<u32> {
    let text = fs::read_to_string(file).ok()?;
    text.lines().find_map(|line| line.strip_prefix(name)).and_then(|value| value.trim().parse().ok())
}

fn load(module: &str) -> bool {
    let mut modprobe = Command::new("modprobe");
    modprobe.arg(module).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    let loaded = modprobe.status().is_ok_and(|status| status.success());
    tracing::debug!(module, loaded, "ran modprobe for a missing kernel module");
    loaded
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::platform::tests::Root;

    #[test]
    fn orin_needs_the_discrete_modules_only_for_a_discrete_gpu() {
        let root = Root::new();
        root.write("sys/module/nvgpu/refcnt", "0\n");
        assert!(root.host().missing_modules().is_empty());

        root.write("sys/bus/pci/devices/0000:07:00.0/vendor", "0x10de\n");
        root.write("sys/bus/pci/devices/0000:07:00.0/class", "0x030000\n");
        assert_eq!(root.host().missing_modules(), ["nvidia", "nvidia-uvm", "nvidia-modeset"]);
    }

    #[test]
    fn only_debugger_and_profiler_nodes_keep_the_mode_of_the_host() {
        let root = Root::new();
        for (path, expected) in [
            ("/dev/nvhost-dbg-gpu", Some(0o660)),
            ("/dev/nvgpu/igpu0/prof-ctx", Some(0o660)),
            ("/dev/nvgpu/igpu0/ctrl", None),
        ] {
            root.write(path, "");
            root.chmod(path, 0o660);

            let permissions = root.host().restricted_permissions(&node(path, 1, 3));
            assert_eq!(permissions.map(|permissions| permissions.mode), expected, "{path}");
        }
    }
}
