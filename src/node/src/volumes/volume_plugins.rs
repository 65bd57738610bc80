//! Dispatches each volume type to its module, for pod volumes and for PersistentVolumes.
//!
//! Each type has one function, `set_up(source, target)`. It creates the volume at its [`VolumeTarget`], or finds it
//! there after a restart of rk, and returns its path. Teardown is the same for all types: `tear_down` works from the
//! mount table.

use std::path::{Path, PathBuf};

use egress::AddressPolicy;
use k8s_openapi::api::core::v1::{PersistentVolume, Pod, Volume};
use objects::local_volumes::is_local;
use objects::replicated_volumes::is_replicated;
use runtime::block_in_place;
use serde::Serialize;

use super::fs_group::FsGroup;
use super::selinux::Relabel;
use super::server_address::ServerResolver;
use super::{
    DownwardApiInputs, MountedVolume, PV_LINK_KIND, VolumeError, block, empty_dir, host_path, hung_io, iscsi, local,
    mountinfo, nfs, payload, pvc, replicated, shared, subpath,
};
use crate::file_name::FileName;
use crate::pods::address_policy;
use crate::volumes::VolumeContext;

/// Where and how a volume is to be set up.
pub(super) struct VolumeTarget {
    /// The pod's directory.
    pub(super) pod: PathBuf,
    /// The volume's name in the pod.
    pub(super) name: FileName,
    pub(super) read_only: bool,
    /// A raw block device is requested, not a file system.
    pub(super) block: bool,
    /// `mountOptions`.
    pub(super) options: Vec<String>,
    /// The fsGroup to apply. `None` for a pod that is already running, because its files have been changed before.
    pub(super) group: Option<FsGroup>,
}

impl VolumeTarget {
    pub(super) fn new(pod: &Pod, name: FileName, root: &Path, runs: bool) -> VolumeTarget {
        let security = pod.spec.as_ref().and_then(|spec| spec.security_context.as_ref());
        let on_mismatch = security.and_then(|s| s.fs_group_change_policy.as_deref()) == Some("OnRootMismatch");
        let group = payload::fs_group(pod).filter(|_| !runs);
        VolumeTarget {
            pod: root.to_owned(),
            name,
            read_only: false,
            block: false,
            options: Vec::new(),
            group: group.map(|id| FsGroup { id, on_mismatch }),
        }
    }

    /// Applies the PersistentVolume's volume mode and mount options.
    pub(super) fn for_persistent_volume(self, volume: &PersistentVolume, read_only: bool) -> VolumeTarget {
        let spec = volume.spec.as_ref();
        VolumeTarget {
            read_only,
            block: spec.and_then(|spec| spec.volume_mode.as_deref()) == Some("Block"),
            options: spec.and_then(|spec| spec.mount_options.clone()).unwrap_or_default(),
            ..self
        }
    }

    /// The volume's directory, under upstream's name for its plugin.
    pub(super) fn dir(&self, kind: &str) -> PathBuf {
        self.pod.join(format!("volumes/kubernetes.io~{kind}")).join(&self.name)
    }

    /// A key for operations that may be left running when the pod is removed. Operations that mount use the directory
    /// as their key.
    pub(super) fn operation_key(&self, what: &str) -> PathBuf {
        Path::new(what).join(self.pod.file_name().unwrap_or_default()).join(&self.name)
    }
}

/// Sets up a volume that is defined in the pod spec.
pub(super) async fn set_up_inline(
    context: &VolumeContext,
    pod: &Pod,
    volume: &Volume,
    target: &VolumeTarget,
    inputs: &DownwardApiInputs,
) -> Result<MountedVolume, VolumeError> {
    if let Some(source) = &volume.empty_dir {
        let mounted = block_in_place::run(|| empty_dir::set_up(pod, source, target, &inputs.allocatable))?;
        return Ok(MountedVolume { relabel: Relabel::Private, ..mounted });
    }
    if let Some(source) = &volume.host_path {
        return host_path::set_up(source, target).await;
    }
    if let Some(source) = &volume.nfs {
        return nfs::set_up(source, &ServerResolver::new(context, address_policy::for_pod(pod)), target).await;
    }
    if let Some(source) = &volume.iscsi {
        let home = pod.metadata.namespace.as_deref().unwrap_or_default();
        let disk = iscsi::IscsiDisk::from_inline(source, home);
        let mounted = iscsi::set_up(context, disk, address_policy::for_pod(pod), target).await?;
        return Ok(MountedVolume { relabel: Relabel::unless_read_only(mounted.read_only), ..mounted });
    }
    Err(VolumeError::Unsupported(unsupported(volume)))
}

/// Upstream's plugin name for a volume, for the node's metrics.
pub(super) fn plugin_name(volume: &Volume) -> &'static str {
    let kinds = [
        (volume.empty_dir.is_some(), "empty-dir"),
        (volume.host_path.is_some(), "host-path"),
        (volume.nfs.is_some(), "nfs"),
        (volume.iscsi.is_some(), "iscsi"),
    ];
    first(&kinds)
}

/// The plugin name for a PersistentVolume.
pub(super) fn pv_plugin_name(volume: &PersistentVolume) -> &'static str {
    let Some(spec) = &volume.spec else { return OTHER };
    let kinds = [
        (spec.host_path.is_some(), "host-path"),
        (spec.local.is_some(), "local-volume"),
        (spec.nfs.is_some(), "nfs"),
        (spec.iscsi.is_some(), "iscsi"),
    ];
    first(&kinds)
}

/// The plugin name for a mount point. `None` for a subPath, or for a CSI volume, which its driver unmounts.
pub(super) fn plugin_of_mount(point: &Path) -> Option<&'static str> {
    const KINDS: [&str; 8] =
        ["secret", "downward-api", "projected", "empty-dir", "nfs", "iscsi", "local-volume", "image"];
    let dir = point.components().find_map(|part| part.as_os_str().to_str()?.strip_prefix("kubernetes.io~"))?;
    KINDS.into_iter().find(|kind| *kind == dir)
}

/// The plugin name for unsupported types.
const OTHER: &str = "other";

fn first(kinds: &[(bool, &'static str)]) -> &'static str {
    kinds.iter().find(|(is_it, _)| *is_it).map_or(OTHER, |(_, name)| name)
}

/// Sets up a PersistentVolume. Only administrators write them, so its server may have any address.
pub(super) async fn set_up_persistent(
    context: &VolumeContext,
    volume: &PersistentVolume,
    target: &VolumeTarget,
) -> Result<MountedVolume, VolumeError> {
    let Some(spec) = &volume.spec else { return Err(VolumeError::Unsupported(unsupported(volume))) };
    if target.block && (spec.host_path.is_some() || spec.nfs.is_some()) {
        return Err(pvc::PvcError::Block(volume.metadata.name.clone().unwrap_or_default()).into());
    }
    if shared::handles(volume) {
        let mounted = Box::pin(shared::set_up(context, volume, target)).await?;
        expose_for_backup(volume, &mounted, target).await;
        return Ok(mounted);
    }

    // Create a local volume's directory before it is used.
    let dir = local::prepare(context, volume).await?;
    let spec = &*Box::pin(context.local.spec_for_pod(dir.as_deref(), spec, target)).await?;
    if is_replicated(volume) {
        let name = volume.metadata.name.as_deref().unwrap_or_default();
        Box::pin(replicated::access::prepare(context, name)).await.map_err(VolumeError::Replicated)?;
    }
    if let Some(source) = &spec.host_path {
        let mounted = host_path::set_up(source, target).await?;
        return Ok(MountedVolume {
            usage_source: super::UsageSource::FileSystem,
            relabel: relabel(volume, true),
            ..mounted
        });
    }
    let mounted = if let Some(source) = &spec.local {
        let expandable = !target.read_only && !is_local(volume);
        MountedVolume { expandable, ..block::local(source, target).await? }
    } else if let Some(source) = &spec.nfs {
        nfs::set_up(source, &ServerResolver::new(context, AddressPolicy::Unrestricted), target).await?
    } else if let Some(source) = &spec.iscsi {
        let claim = spec.claim_ref.as_ref().and_then(|claim| claim.namespace.as_deref());
        let disk = iscsi::IscsiDisk::from_persistent(source, claim.unwrap_or_default());
        iscsi::set_up(context, disk, AddressPolicy::Unrestricted, target).await?
    } else {
        return Err(VolumeError::Unsupported(unsupported(spec)));
    };
    expose_for_backup(volume, &mounted, target).await;
    Ok(MountedVolume {
        relabel: relabel(volume, target.read_only || mounted.read_only || spec.nfs.is_some()),
        ..mounted
    })
}

/// As with k3s, several pods on a node can use a provisioned local volume at the same time.
fn relabel(volume: &PersistentVolume, keeps_labels: bool) -> Relabel {
    if is_local(volume) || is_replicated(volume) { Relabel::Shared } else { Relabel::unless_read_only(keeps_labels) }
}

/// Bind-mounts a PersistentVolume below the pod's directory under its own name, where backup tools look for it. A
/// failure does not affect the pod.
pub(super) async fn expose_for_backup(volume: &PersistentVolume, mounted: &MountedVolume, target: &VolumeTarget) {
    let Ok(name) = volume.metadata.name.as_deref().unwrap_or_default().parse::<FileName>() else { return };
    let is_named = mounted.path.ends_with(&name) || mounted.path.ends_with(Path::new(&*name).join("mount"));
    let is_there = mounted.path.starts_with(&target.pod) && is_named;
    if mounted.block || is_there {
        return;
    }
    let at = target.pod.join(backup_path(&name, volume));
    let (root, point) = (mounted.path.clone(), at.clone());
    // Do not access an existing mount, because its file server may be unresponsive.
    let bind = move || -> std::io::Result<()> {
        if !mountinfo::is_listed(&point)? {
            subpath::bind_private(&root, &point)?;
        }
        Ok(())
    };
    let shown = hung_io::run(&at, hung_io::STAT_TIMEOUT, bind).await;
    if let Err(error) = shown.and_then(|shown| shown) {
        tracing::debug!(volume = %name, %error, "cannot expose the volume in the pod's directory; backup tools will not find it");
    }
}

/// The path below the pod's directory. It has its own plugin directory, because the others use the pod's volume names,
/// which could collide with PersistentVolume names.
fn backup_path(name: &FileName, volume: &PersistentVolume) -> String {
    let is_drivers = volume.spec.as_ref().is_some_and(|spec| spec.csi.is_some());
    format!("volumes/kubernetes.io~{PV_LINK_KIND}/{name}{}", if is_drivers { "/mount" } else { "" })
}

/// The in-tree types that the node does not mount, each with the CSI driver that replaces it, if any.
const CSI_REPLACEMENTS: &[(&str, &str)] = &[
    ("awsElasticBlockStore", "ebs.csi.aws.com"),
    ("azureDisk", "disk.csi.azure.com"),
    ("azureFile", "file.csi.azure.com"),
    ("cephfs", "cephfs.csi.ceph.com"),
    ("cinder", "cinder.csi.openstack.org"),
    ("gcePersistentDisk", "pd.csi.storage.gke.io"),
    ("portworxVolume", "pxd.portworx.com"),
    ("rbd", "rbd.csi.ceph.com"),
    ("scaleIO", "csi-vxflexos.dellemc.com"),
    ("vsphereVolume", "csi.vsphere.vmware.com"),
    ("csi", ""),
    ("fc", ""),
    ("flexVolume", ""),
    ("flocker", ""),
    ("gitRepo", ""),
    ("glusterfs", ""),
    ("photonPersistentDisk", ""),
    ("quobyte", ""),
    ("storageos", ""),
];

/// Pod volumes and PersistentVolumes use the same field names for their types.
fn unsupported(source: &impl Serialize) -> String {
    let fields = serde_json::to_value(source).unwrap_or_default();
    let found = CSI_REPLACEMENTS.iter().find(|(kind, _)| fields[*kind].is_object());
    match found {
        Some((kind, "")) => format!("{kind} volumes are not supported by this node"),
        Some((kind, driver)) => format!(
            "{kind} volumes are not supported by this node: install the CSI driver {driver} and use a csi volume"
        ),
        None => "this volume type is not supported by this node".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn in_tree_cloud_types_name_their_csi_driver() {
        let volume: Volume =
            serde_json::from_value(json!({"name": "v", "awsElasticBlockStore": {"volumeID": "vol-1"}})).unwrap();
        assert!(unsupported(&volume).contains("install the CSI driver ebs.csi.aws.com"));
        let volume: Volume = serde_json::from_value(json!({"name": "v", "fc": {"lun": 1}})).unwrap();
        assert_eq!(unsupported(&volume), "fc volumes are not supported by this node");
    }

    #[test]
    fn plugin_names_match_upstream() {
        let volume = |source: &str| serde_json::from_value::<Volume>(json!({"name": "v", source: {}})).unwrap();
        assert_eq!(["emptyDir", "fc"].map(|source| plugin_name(&volume(source))), ["empty-dir", "other"]);
        let local = json!({"spec": {"local": {"path": "/data"}}});
        assert_eq!(pv_plugin_name(&serde_json::from_value(local).unwrap()), "local-volume");
        let at = |dir: &str| plugin_of_mount(&Path::new("/pods/u").join(dir));
        assert_eq!(at("volumes/kubernetes.io~nfs/data"), Some("nfs"));
        assert_eq!([at("volumes/kubernetes.io~csi/data/mount"), at("volume-subpaths/data/web/0")], [None; 2]);
    }

    #[test]
    fn backup_tools_find_persistent_volumes_by_name() {
        let at = |spec: serde_json::Value| {
            let volume = json!({"metadata": {"name": "pv"}, "spec": spec});
            backup_path(&"pv".parse().unwrap(), &serde_json::from_value(volume).unwrap())
        };
        let driver = json!({"csi": {"driver": "d", "volumeHandle": "h"}});
        assert_eq!(at(driver), "volumes/kubernetes.io~claim/pv/mount");
        assert_eq!(at(json!({"nfs": {"server": "s", "path": "/"}})), "volumes/kubernetes.io~claim/pv");
    }

    #[test]
    fn persistent_volume_sets_mode_and_mount_options() {
        let volume: PersistentVolume = serde_json::from_value(
            json!({"metadata": {"name": "v"}, "spec": {"volumeMode": "Block", "mountOptions": ["hard"]}}),
        )
        .unwrap();
        let name = "data".parse().unwrap();
        let target =
            VolumeTarget::new(&Pod::default(), name, Path::new("/pods/u"), false).for_persistent_volume(&volume, true);
        assert!(target.block && target.read_only && target.options == ["hard"]);
        assert_eq!(target.dir("nfs"), Path::new("/pods/u/volumes/kubernetes.io~nfs/data"));
    }
}
