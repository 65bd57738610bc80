//! Converts a container's `volumeMounts` to runtime mounts, and its `volumeDevices` to devices.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::{Container, Pod, VolumeDevice, VolumeMount};
use nix::mount::MsFlags;
use runtime::block_in_place;
use runtime::spec::{Device, Mount, MountKind, Propagation};

use super::{MountedVolume, VolumeError, bound_files, hung_io, io_error, mountinfo, nested_mounts, payload, subpath};
use crate::config::NodeConfig;
use crate::spec::container::bind;
use crate::spec::containers;
use crate::spec::expand::{expand, first_unknown};

/// Fails if a container uses a block volume as a file system or the reverse. No container may start then.
pub(super) fn check(pod: &Pod, volumes: &BTreeMap<String, MountedVolume>) -> Result<(), (String, VolumeError)> {
    for (_, container) in containers(pod) {
        let mounts = container.volume_mounts.iter().flatten().map(|mount| (&mount.name, false));
        let devices = container.volume_devices.iter().flatten().map(|device| (&device.name, true));
        for (name, block) in mounts.chain(devices) {
            if let Err(error @ VolumeError::Mode { .. }) = find(volumes, name, block) {
                return Err((name.clone(), error));
            }
        }
    }
    Ok(())
}

fn find<'a>(
    volumes: &'a BTreeMap<String, MountedVolume>,
    name: &str,
    block: bool,
) -> Result<&'a MountedVolume, VolumeError> {
    let volume = volumes.get(name).ok_or_else(|| VolumeError::NotInSpec(name.to_owned()))?;
    if volume.block == block {
        return Ok(volume);
    }
    let (mode, list) = if volume.block { ("Block", "volumeMounts") } else { ("Filesystem", "volumeDevices") };
    Err(VolumeError::Mode { volume: name.to_owned(), mode, list })
}

/// Returns all mounts of the container: its volumes and the files that every container gets.
pub(crate) async fn container_mounts(
    config: &NodeConfig,
    pod: &Pod,
    container: &Container,
    env: &BTreeMap<String, String>,
    volumes: &BTreeMap<String, MountedVolume>,
) -> Result<Vec<Mount>, VolumeError> {
    let root = config.pod_root(pod.metadata.uid.as_deref().unwrap_or_default());
    let mut mounts = Vec::new();
    for (index, wanted) in container.volume_mounts.iter().flatten().enumerate() {
        let volume = find(volumes, &wanted.name, false)?;
        let source = match sub_path(wanted, env)? {
            None => volume.path.clone(),
            Some(sub) => {
                let at = root.join("volume-subpaths").join(&wanted.name).join(&container.name).join(index.to_string());
                bind_sub_path(wanted, volume, sub, at).await?
            }
        };
        if is_bidirectional(wanted) {
            block_in_place::run(|| make_shared(&source)).map_err(io_error(&source))?;
        }
        mounts.push(mount(wanted, volume, source));
    }
    let is_root_read_only = container.security_context.as_ref().and_then(|own| own.read_only_root_filesystem);
    for (path, file) in bound_files::SHARED_FILES {
        let taken = mounts.iter().any(|m| m.destination == Path::new(path));
        let source = root.join(file);
        if !taken && source.exists() {
            // As with the kubelet and containerd, only `/etc/hosts` stays writable.
            mounts.push(bind(source, path, is_root_read_only == Some(true) && path != "/etc/hosts"));
        }
    }
    let data_volumes: Vec<&Path> = pod
        .spec
        .iter()
        .flat_map(|spec| spec.volumes.iter().flatten())
        .filter(|volume| payload::is_data(volume))
        .filter_map(|volume| Some(volumes.get(&volume.name)?.path.as_path()))
        .collect();
    nested_mounts::create_mount_points(&mounts, &data_volumes).await?;
    Ok(mounts)
}

/// The container's `volumeDevices`; the device cgroup allows them.
pub(crate) fn devices(
    container: &Container,
    volumes: &BTreeMap<String, MountedVolume>,
) -> Result<Vec<Device>, VolumeError> {
    let device = |wanted: &VolumeDevice| {
        let volume = find(volumes, &wanted.name, true)?;
        Ok(Device {
            host_path: volume.path.clone(),
            container_path: PathBuf::from(&wanted.device_path),
            permissions: if volume.read_only { "r" } else { "rwm" }.to_owned(),
            ..Device::default()
        })
    };
    container.volume_devices.iter().flatten().map(device).collect()
}

/// Binds a `subPath` on its own thread, because the volume may be on an unresponsive file server.
async fn bind_sub_path(
    wanted: &VolumeMount,
    volume: &MountedVolume,
    sub: String,
    at: PathBuf,
) -> Result<PathBuf, VolumeError> {
    let (root, part, target, shared) = (volume.path.clone(), sub.clone(), at.clone(), is_bidirectional(wanted));
    // Errors quote the expression, because its variables may come from Secrets.
    let sub = wanted.sub_path_expr.clone().filter(|expression| !expression.is_empty()).unwrap_or(sub);
    let bind = move || -> io::Result<PathBuf> {
        let bound = subpath::bind(&root, &part, &target)?;
        if !shared {
            subpath::make_slave(&bound)?;
        }
        Ok(bound)
    };
    let bound = hung_io::run(&at, hung_io::STAT_TIMEOUT, bind).await;
    bound.and_then(|bound| bound).map_err(|source| match &volume.image {
        Some(_) => VolumeError::NotInImage { volume: wanted.name.clone(), sub },
        None => VolumeError::SubPath { volume: wanted.name.clone(), sub, source },
    })
}

/// Whether the container's mounts below this one propagate to the host.
fn is_bidirectional(wanted: &VolumeMount) -> bool {
    wanted.mount_propagation.as_deref() == Some("Bidirectional")
}

/// Bidirectional propagation requires the host's mount to be shared. On most systems all mounts are; otherwise this one
/// is made shared.
fn make_shared(source: &Path) -> io::Result<()> {
    let Some((point, shared)) = mountinfo::propagation(source)? else { return Ok(()) };
    if !shared {
        tracing::info!(mount = %point.display(), "making mount shared for a volume with mountPropagation Bidirectional");
        nix::mount::mount(None::<&str>, &point, None::<&str>, MsFlags::MS_SHARED, None::<&str>)?;
    }
    Ok(())
}

fn sub_path(mount: &VolumeMount, env: &BTreeMap<String, String>) -> Result<Option<String>, VolumeError> {
    // As in the kubelet, an empty variable counts as missing. It could otherwise select the whole volume.
    let lookup = |name: &str| env.get(name).map(String::as_str).filter(|value| !value.is_empty());
    if let Some(expression) = mount.sub_path_expr.as_deref().filter(|e| !e.is_empty()) {
        if let Some(name) = first_unknown(expression, lookup) {
            return Err(VolumeError::SubPathExpr(name));
        }
        return Ok(Some(expand(expression, lookup)));
    }
    Ok(mount.sub_path.clone().filter(|s| !s.is_empty()))
}

/// With `Enabled`, the container does not start on a kernel that lacks the feature.
pub(crate) fn is_recursive_read_only(mount: &VolumeMount) -> bool {
    match mount.recursive_read_only.as_deref() {
        Some("IfPossible") => runtime::has_mount_setattr(),
        mode => mode == Some("Enabled"),
    }
}

fn mount(wanted: &VolumeMount, volume: &MountedVolume, source: PathBuf) -> Mount {
    let recursive = is_recursive_read_only(wanted);
    Mount {
        destination: Path::new("/").join(&wanted.mount_path),
        kind: MountKind::Bind { source, recursive_readonly: recursive && wanted.read_only == Some(true) },
        readonly: wanted.read_only == Some(true) || volume.read_only,
        propagation: match wanted.mount_propagation.as_deref() {
            Some("HostToContainer") => Propagation::HostToContainer,
            Some("Bidirectional") => Propagation::Bidirectional,
            _ => Propagation::Private,
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sub_path_expressions_must_resolve() {
        let env = BTreeMap::from([("POD".to_owned(), "p1".to_owned()), ("EMPTY".to_owned(), String::new())]);
        let mount = |expr: &str| VolumeMount { sub_path_expr: Some(expr.to_owned()), ..VolumeMount::default() };
        assert_eq!(sub_path(&mount("logs/$(POD)"), &env).unwrap().as_deref(), Some("logs/p1"));
        assert!(matches!(sub_path(&mount("$(NOPE)"), &env), Err(VolumeError::SubPathExpr(name)) if name == "NOPE"));
        assert!(matches!(sub_path(&mount("$(EMPTY)"), &env), Err(VolumeError::SubPathExpr(name)) if name == "EMPTY"));
    }

    #[test]
    fn block_and_filesystem_volumes_are_not_interchangeable() {
        let container: Container = serde_json::from_value(serde_json::json!(
            {"name": "c", "volumeDevices": [{"name": "disk", "devicePath": "/dev/data"}]}))
        .unwrap();
        let volumes = |block| {
            let volume = MountedVolume { block, read_only: true, ..MountedVolume::at("/dev/sdb".into()) };
            BTreeMap::from([("disk".to_owned(), volume)])
        };
        let device = devices(&container, &volumes(true)).unwrap().remove(0);
        assert_eq!((device.host_path, device.permissions.as_str()), ("/dev/sdb".into(), "r"));
        let error = devices(&container, &volumes(false)).unwrap_err().to_string();
        assert_eq!(error, "volume disk has volumeMode Filesystem, but is specified in volumeDevices");
        let pod: Pod = serde_json::from_value(serde_json::json!({"spec": {"containers": [
            {"name": "a", "volumeMounts": [{"name": "image", "mountPath": "/a"}]}, container]}}))
        .unwrap();
        check(&pod, &volumes(true)).unwrap();
        let (name, error) = check(&pod, &volumes(false)).unwrap_err();
        let text = "Unable to attach or mount volumes: unmounted volumes=[disk], unattached volumes=[], \
            failed to process volumes=[disk]: volume disk has volumeMode Filesystem, but is specified in volumeDevices";
        assert_eq!(error.event_message(&name), text);
    }
}
