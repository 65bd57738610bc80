//! The host's GPUs as a CDI specification, for container engines other than rk.
//!
//! The specification has no hooks: bind mounts replace the links, and `LD_LIBRARY_PATH` replaces `ldconfig`.

use crate::driver_installation::Host;
use crate::injection::LIBRARY_ROOT;
use crate::inventory::Inventory;
use crate::platform::Platform;
use crate::{Edits, Error};
use serde::Serialize;
use std::path::{Path, PathBuf};

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Specification<'a> {
    cdi_version: &'a str,
    kind: &'a str,
    devices: Vec<Device>,
    container_edits: ContainerEdits,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Device {
    name: String,
    container_edits: ContainerEdits,
}

#[derive(Serialize, Default)]
#[serde(rename_all = "camelCase")]
struct ContainerEdits {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    env: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    device_nodes: Vec<Node>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    mounts: Vec<Mount>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Node {
    path: String,
    r#type: &'static str,
    major: u32,
    minor: u32,
    /// Every user can open the nodes that CUDA needs, so the container needs no supplementary groups.
    file_mode: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    gid: Option<u32>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Mount {
    host_path: String,
    container_path: String,
    options: [&'static str; 4],
}

impl Inventory {
    /// Returns the CDI spec as JSON, because some YAML parsers read `0:1` as a number. Devices are named by index (`0`,
    /// `0:1` for MIG) and by UUID; `all` selects every device.
    pub fn cdi(&self, capabilities: Option<&str>) -> Result<String, Error> {
        let common = self.injection(&[], capabilities)?;
        // Without the platform's files, the devices in the specification would be empty or unusable.
        if self.host.platform != Platform::Discrete
            && let Some(error) = self.host.check_files().error
        {
            return Err(Error::Driver(error));
        }
        let (writable, common) = (common.writable.clone(), common.into_mounts());
        let mut names: Vec<(String, String)> = Vec::new();
        for gpu in self.gpus.iter().filter(|gpu| !gpu.uuid.is_empty()) {
            names.push((gpu.index.to_string(), gpu.uuid.clone()));
            let instances = gpu.instances.iter();
            names.extend(instances.map(|mig| (format!("{}:{}", gpu.index, mig.index), mig.uuid.clone())));
        }
        let device = |name: &str, units: &[String]| -> Result<Device, Error> {
            let mut edits = self.edits(units, capabilities)?;
            edits.device_nodes.retain(|node| !common.device_nodes.contains(node));
            Ok(Device {
                name: name.into(),
                container_edits: ContainerEdits { device_nodes: nodes(&self.host, &edits), ..Default::default() },
            })
        };
        let mut devices = Vec::new();
        for (index, uuid) in &names {
            devices.push(device(index, std::slice::from_ref(uuid))?);
            devices.push(device(uuid, std::slice::from_ref(uuid))?);
        }
        let all: Vec<String> = names.into_iter().map(|(_, uuid)| uuid).collect();
        devices.push(device("all", &all)?);
        let specification = Specification {
            cdi_version: "0.5.0",
            kind: "nvidia.com/gpu",
            devices,
            container_edits: shared(&self.host, &common, &writable),
        };
        serde_json::to_string_pretty(&specification).map_err(|error| Error::Driver(error.to_string()))
    }
}

/// The edits for every container. `void` stops NVIDIA's own runtime, if installed, from applying them again.
fn shared(host: &Host, common: &Edits, writable: &[PathBuf]) -> ContainerEdits {
    // A system directory in `LD_LIBRARY_PATH` would override the libraries that the image's programs bring with them.
    let dirs = common.library_folders.iter().rev().filter(|dir| dir.parent() == Some(Path::new(LIBRARY_ROOT)));
    let dirs: Vec<String> = dirs.map(|dir| text(dir)).collect();
    let mut env = vec!["NVIDIA_VISIBLE_DEVICES=void".to_owned()];
    let others = common.env.iter().filter(|(name, _)| name != "NVIDIA_VISIBLE_DEVICES");
    env.extend(others.map(|(name, value)| format!("{name}={value}")));
    if !dirs.is_empty() {
        env.push(format!("LD_LIBRARY_PATH={}", dirs.join(":")));
    }
    let mount = |mount: &crate::Mount| Mount {
        host_path: text(&mount.host),
        container_path: text(&mount.container),
        options: [if writable.contains(&mount.container) { "rw" } else { "ro" }, "nosuid", "nodev", "bind"],
    };
    ContainerEdits { env, device_nodes: nodes(host, common), mounts: common.mounts.iter().map(mount).collect() }
}

fn nodes(host: &Host, edits: &Edits) -> Vec<Node> {
    let node = |node: &crate::DeviceNode| {
        let restricted = host.restricted_permissions(node);
        Node {
            path: text(&node.path),
            r#type: "c",
            major: node.major,
            minor: node.minor,
            file_mode: restricted.map_or(0o666, |permissions| permissions.mode),
            gid: restricted.map(|permissions| permissions.group),
        }
    };
    edits.device_nodes.iter().map(node).collect()
}

fn text(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Driver;
    use crate::platform::CSV_FILES;
    use crate::platform::tests::{Root, gpu};
    use std::sync::Arc;

    #[test]
    fn jetson_needs_its_csv_files() {
        let root = Root::new();
        root.write("etc/nv_tegra_release", "");
        let (mut host, mut gpus) = (root.host(), vec![gpu("Orin (nvgpu)", 0)]);
        host.identify(&mut gpus);
        let inventory =
            Inventory { driver: Some(Driver::default()), gpus, host: Arc::new(host), ..Inventory::default() };
        assert!(inventory.cdi(None).unwrap_err().to_string().contains("no entries in devices.csv"));
        root.device("dev/nvgpu/igpu0/ctrl");
        root.write("usr/lib/nvidia/libcuda.so.1.1", "");
        root.write(CSV_FILES[0], "dev, /dev/nvgpu/igpu0/ctrl\nlib, /usr/lib/nvidia/libcuda.so.1.1\n");
        let specification = inventory.cdi(None).unwrap();
        for expected in ["/dev/nvgpu/igpu0/ctrl", "/usr/local/nvidia/lib64/libcuda.so.1.1", "LD_LIBRARY_PATH="] {
            assert!(specification.contains(expected), "{expected}: {specification}");
        }
    }
}
