//! Gives a container its NVIDIA GPUs and their driver, whether it requested them as a resource or with a ResourceClaim.
//!
//! The edits are computed at each container start, because the driver may have been upgraded since the last one.

use std::io;
use std::path::PathBuf;

use gpu::{ContainerEnv, Injection, Inventory};
use runtime::spec::{Device, DeviceOverrides, Mount, MountKind, Propagation};
use runtime::{ContainerSpec, ImageRecord, Images, LayerEdits};

use super::container_edits::DeviceEdits;

#[derive(Debug, thiserror::Error)]
pub(crate) enum InjectionError {
    #[error(transparent)]
    Gpu(#[from] gpu::Error),
    #[error(transparent)]
    Requirement(#[from] gpu::UnmetRequirement),
    #[error("cannot search the image for CUDA compatibility libraries")]
    Image(#[source] io::Error),
}

/// The parts of an injection that a container's spec cannot hold.
#[derive(Debug, Default)]
pub(crate) struct Injected {
    pub(crate) layer: LayerEdits,
    /// Messages for events on the pod.
    pub(crate) warnings: Vec<String>,
}

/// Adds the GPUs `units` to the container. Fails if its image cannot run on this driver. Blocks.
pub(crate) fn inject(
    inventory: &Inventory,
    units: &[String],
    (images, image): (&Images, &ImageRecord),
    container: &mut ContainerSpec,
    has_user_namespace: bool,
) -> Result<Injected, InjectionError> {
    let env = ContainerEnv::new(image.config.env.iter().chain(&container.env));
    let mut injection = inventory.injection(units, env.capabilities())?;
    inventory.check_requirements(units, &env)?;
    images
        .inspect(image, |open_dir| inventory.enable_cuda_compat(units, &env, open_dir, &mut injection))
        .map_err(InjectionError::Image)?;
    if has_user_namespace {
        // The host's groups are not mapped in the pod.
        injection.groups.clear();
        for permissions in injection.restricted_nodes.values_mut() {
            permissions.group = 0;
        }
    }
    Ok(apply(injection, container))
}

fn apply(injection: Injection, container: &mut ContainerSpec) -> Injected {
    let Injection { edits, links, groups, writable, files, warnings, restricted_nodes, .. } = injection;
    for file in files {
        container.add_generated_file(&file.path, file.contents);
    }
    let device = |node: &gpu::DeviceNode, container_path: PathBuf| Device {
        host_path: node.path.clone(),
        container_path,
        permissions: "rw".to_owned(),
        stated: DeviceOverrides {
            numbers: Some(('c', node.major, node.minor)),
            mode: restricted_nodes.get(&node.path).map(|permissions| permissions.mode),
            gid: restricted_nodes.get(&node.path).map(|permissions| permissions.group),
            ..DeviceOverrides::default()
        },
    };
    let mut devices: Vec<_> = edits.device_nodes.iter().map(|node| device(node, node.path.clone())).collect();
    let mut layer = LayerEdits::default();
    for link in links {
        if link.path.starts_with("/dev") {
            // `/dev` is not in the writable layer, so a second node for the same device replaces the link.
            let target = runtime::link_destination(&link.path, &link.target);
            let node = edits.device_nodes.iter().find(|node| node.path == target);
            devices.extend(node.map(|node| device(node, link.path)));
        } else {
            layer.links.push((link.path, link.target));
        }
    }
    layer.mount_points = edits.mounts.iter().map(|mount| mount.container.clone()).collect();
    layer.library_dirs = edits.library_folders;
    let mounts = edits.mounts.into_iter().map(|mount| Mount {
        readonly: !writable.contains(&mount.container),
        destination: mount.container,
        kind: MountKind::Bind { source: mount.host, recursive_readonly: false },
        propagation: Propagation::Private,
    });
    let env = edits.env.into_iter().collect();
    DeviceEdits { env, devices, mounts: mounts.collect(), groups, ..DeviceEdits::default() }.apply(container);
    Injected { layer, warnings }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_in_dev_become_device_nodes() {
        let link = |path: &str, target: &str| gpu::Link { path: path.into(), target: target.into() };
        let mut injection = Injection::default();
        injection.edits.device_nodes.push(gpu::DeviceNode { path: "/dev/dri/card1".into(), major: 226, minor: 1 });
        injection.links = vec![link("/dev/dri/by-path/pci-card", "../card1"), link("/lib/libcuda.so", "libcuda.so.1")];
        injection.groups = vec![44];
        let mut container = ContainerSpec::default();
        let injected = apply(injection, &mut container);
        let nodes: Vec<_> =
            container.devices.iter().map(|node| (node.container_path.to_str().unwrap(), node.stated.numbers)).collect();
        let numbers = Some(('c', 226, 1));
        assert_eq!(nodes, [("/dev/dri/card1", numbers), ("/dev/dri/by-path/pci-card", numbers)]);
        assert_eq!(injected.layer.links, [(PathBuf::from("/lib/libcuda.so"), PathBuf::from("libcuda.so.1"))]);
        assert_eq!(container.user.supplementary, [44]);
    }

    #[test]
    fn a_restricted_node_gets_its_mode_and_group() {
        let path = PathBuf::from("/dev/nvhost-dbg-gpu");
        let mut injection = Injection::default();
        injection.edits.device_nodes.push(gpu::DeviceNode { path: path.clone(), major: 1, minor: 3 });
        injection.restricted_nodes.insert(path, gpu::NodePermissions { mode: 0o660, group: 999 });

        let mut container = ContainerSpec::default();
        apply(injection, &mut container);

        assert_eq!(container.devices[0].stated.mode, Some(0o660));
        assert_eq!(container.devices[0].stated.gid, Some(999));
    }
}
