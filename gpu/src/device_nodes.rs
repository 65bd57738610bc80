//! Lists the device nodes that a container needs, and creates those that NVML needs on the host.
//!
//! Distributions leave the creation to a setuid NVIDIA program that NVML calls when it first runs as root. The NVML
//! helper is unprivileged, so rk creates the nodes first.

use crate::DeviceNode;
use crate::config::CompanionDevices;
use crate::driver_installation::Host;
use crate::nvml_output::{Gpu, Instance};
use nix::sys::stat::{Mode, SFlag, major, makedev, minor, mknod};
use std::fs::{self, Permissions};
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};
use std::path::Path;
use std::process::{Command, Stdio};

/// Fixed by the driver, as are the minors 255 and 254.
const FRONTEND_MAJOR: u32 = 195;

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

    /// The unified memory devices. Empty while the `nvidia-uvm` module is not loaded.
    pub(crate) fn uvm(&self) -> Vec<DeviceNode> {
        let major = self.majors.get("nvidia-uvm").copied();
        let nodes = major.map(|major| [node("/dev/nvidia-uvm", major, 0), node("/dev/nvidia-uvm-tools", major, 1)]);
        nodes.into_iter().flatten().collect()
    }

    /// The two capability devices that give access to a MIG instance.
    pub(crate) fn mig_capabilities(&self, gpu: &Gpu, instance: &Instance) -> Vec<DeviceNode> {
        let Some(major) = self.majors.get("nvidia-caps").copied() else { return Vec::new() };
        let folder = format!("proc/driver/nvidia/capabilities/gpu{}/mig/gi{}", gpu.minor, instance.gpu_instance);
        let files = [format!("{folder}/access"), format!("{folder}/ci{}/access", instance.compute_instance)];
        let minor = |file: &String| field(&self.root.join(file), "DeviceFileMinor:");
        files
            .iter()
            .filter_map(minor)
            .map(|minor| node(&format!("/dev/nvidia-caps/nvidia-cap{minor}"), major, minor))
            .collect()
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

    /// Devices of other drivers, as far as this machine has them.
    pub(crate) fn companions(&self, wanted: CompanionDevices) -> Vec<DeviceNode> {
        let places = [
            ("/dev", "nvidia-fs", wanted.storage),
            ("/dev/infiniband", "uverbs", wanted.network),
            ("/dev/infiniband", "rdma_cm", wanted.network),
            ("/dev", "gdrdrv", wanted.copy),
            ("/dev/nvidia-caps-imex-channels", "channel0", wanted.channel),
        ];
        let mut found = Vec::new();
        for (folder, start, _) in places.into_iter().filter(|(.., wanted)| *wanted) {
            let entries = fs::read_dir(self.root.join(&folder[1..])).into_iter().flatten().flatten();
            found.extend(entries.filter_map(|entry| {
                let name = entry.file_name().into_string().ok().filter(|name| name.starts_with(start))?;
                let there = fs::metadata(entry.path()).ok().filter(|there| there.file_type().is_char_device())?;
                let (major, minor) = (major(there.rdev()), minor(there.rdev()));
                Some(node(&format!("{folder}/{name}"), major.try_into().ok()?, minor.try_into().ok()?))
            }));
        }
        found
    }

    /// Creates missing device nodes and loads kernel modules. Returns true if a module was loaded, which requires a
    /// rescan. Failures surface in the NVML call that follows.
    pub(crate) fn prepare(&self) -> bool {
        if self.library.is_none() || !nix::unistd::geteuid().is_root() {
            return false;
        }
        let missing = [("nvidia", self.module.is_none()), ("nvidia-uvm", !self.majors.contains_key("nvidia-uvm"))];
        // Kernel modules are global, so they are loaded only for the real root.
        let is_this = self.root == Path::new("/");
        let loaded = missing.into_iter().filter(|(module, missing)| is_this && *missing && load(module)).count() > 0;
        if self.module.is_some() {
            self.create_node(&self.control());
            let gpus = fs::read_dir(self.root.join("proc/driver/nvidia/gpus")).into_iter().flatten().flatten();
            let minors = gpus.filter_map(|gpu| field(&gpu.path().join("information"), "Device Minor:"));
            minors.for_each(|minor| self.create_node(&self.gpu(minor)));
        }
        loaded
    }

    fn create_node(&self, node: &DeviceNode) {
        let path = self.root.join(node.path.strip_prefix("/").unwrap_or(&node.path));
        if path.exists() {
            return;
        }
        let mode = Mode::from_bits_truncate(0o666);
        let made = mknod(&path, SFlag::S_IFCHR, mode, makedev(node.major.into(), node.minor.into()));
        // The umask may have removed permissions.
        if made.is_err() || fs::set_permissions(&path, Permissions::from_mode(0o666)).is_err() {
            tracing::debug!(node = %path.display(), "cannot create device node");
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
