//! Which module makes which kind of volume, for volumes of pods and for PersistentVolumes behind their claims.
//!
//! Each kind has one function, `set_up(source, place)`: it makes the volume at its [`Place`] or finds it there, which after a
//! restart of rk is one and the same, and says where it is. Taking away is common to all: `tear_down` goes by what is mounted.

use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::{PersistentVolume, Pod, Volume};
use objects::local_volumes::is_local;
use runtime::apart;
use serde::Serialize;

use super::ownership::Group;
use super::{
    Mounted, SHOWN, Surroundings, VolumeError, aside, block, claims, empty_dir, host_path, iscsi, local, nfs, payload,
    subpath, table,
};
use crate::volumes::VolumeContext;

/// Where a volume belongs, and how it is wanted.
pub(super) struct Place {
    /// The pod's folder.
    pub(super) pod: PathBuf,
    /// The volume's name in the pod.
    pub(super) name: String,
    pub(super) read_only: bool,
    /// A device is wanted, no file system.
    pub(super) block: bool,
    /// `mountOptions`.
    pub(super) options: Vec<String>,
    /// Who the files are to belong to. `None` as well for a pod that runs: its files have been given to it.
    pub(super) group: Option<Group>,
}

impl Place {
    pub(super) fn of(pod: &Pod, volume: &Volume, root: &Path, runs: bool) -> Place {
        let security = pod.spec.as_ref().and_then(|spec| spec.security_context.as_ref());
        let on_mismatch = security.and_then(|s| s.fs_group_change_policy.as_deref()) == Some("OnRootMismatch");
        let group = payload::fs_group(pod).filter(|_| !runs);
        Place {
            pod: root.to_owned(),
            name: volume.name.clone(),
            read_only: false,
            block: false,
            options: Vec::new(),
            group: group.map(|id| Group { id, on_mismatch }),
        }
    }

    /// As the claimed volume says.
    pub(super) fn claimed(self, volume: &PersistentVolume, read_only: bool) -> Place {
        let spec = volume.spec.as_ref();
        Place {
            read_only,
            block: spec.and_then(|spec| spec.volume_mode.as_deref()) == Some("Block"),
            options: spec.and_then(|spec| spec.mount_options.clone()).unwrap_or_default(),
            ..self
        }
    }

    /// The volume's own folder, by upstream's name of its kind.
    pub(super) fn folder(&self, kind: &str) -> PathBuf {
        self.pod.join(format!("volumes/kubernetes.io~{kind}")).join(&self.name)
    }

    /// Names work for the volume that may be left to itself when the pod goes; what mounts goes by the folder.
    pub(super) fn work(&self, what: &str) -> PathBuf {
        Path::new(what).join(self.pod.file_name().unwrap_or_default()).join(&self.name)
    }
}

/// A volume that the pod describes itself.
pub(super) async fn of_pod(
    context: &VolumeContext,
    pod: &Pod,
    volume: &Volume,
    place: &Place,
    around: &Surroundings,
) -> Result<Mounted, VolumeError> {
    if let Some(source) = &volume.empty_dir {
        return apart::run(|| empty_dir::set_up(pod, source, place, &around.allocatable));
    }
    if let Some(source) = &volume.host_path {
        return host_path::set_up(source, place).await;
    }
    if let Some(source) = &volume.nfs {
        return nfs::set_up(source, place).await;
    }
    if let Some(source) = &volume.iscsi {
        let home = pod.metadata.namespace.as_deref().unwrap_or_default();
        return iscsi::set_up(context, iscsi::Disk::of_pod(source, home), place).await;
    }
    Err(VolumeError::Unsupported(unsupported(volume)))
}

/// Upstream's name of a volume's kind, for the node's figures.
pub(super) fn name(volume: &Volume) -> &'static str {
    let kinds = [
        (volume.empty_dir.is_some(), "empty-dir"),
        (volume.host_path.is_some(), "host-path"),
        (volume.nfs.is_some(), "nfs"),
        (volume.iscsi.is_some(), "iscsi"),
    ];
    first(&kinds)
}

/// The same behind a claim.
pub(super) fn name_claimed(volume: &PersistentVolume) -> &'static str {
    let Some(spec) = &volume.spec else { return OTHER };
    let kinds = [
        (spec.host_path.is_some(), "host-path"),
        (spec.local.is_some(), "local-volume"),
        (spec.nfs.is_some(), "nfs"),
        (spec.iscsi.is_some(), "iscsi"),
    ];
    first(&kinds)
}

/// The kind of a volume by where it is mounted. `None`: it is a part of one, or a driver's, who is asked to unmount it.
pub(super) fn mounted_at(point: &Path) -> Option<&'static str> {
    const KINDS: [&str; 8] =
        ["secret", "downward-api", "projected", "empty-dir", "nfs", "iscsi", "local-volume", "image"];
    let folder = point.components().find_map(|part| part.as_os_str().to_str()?.strip_prefix("kubernetes.io~"))?;
    KINDS.into_iter().find(|kind| *kind == folder)
}

/// Kinds that fail, for this node has none of them.
const OTHER: &str = "other";

fn first(kinds: &[(bool, &'static str)]) -> &'static str {
    kinds.iter().find(|(is_it, _)| *is_it).map_or(OTHER, |(_, name)| name)
}

/// A volume behind a claim.
pub(super) async fn of_claim(
    context: &VolumeContext,
    volume: &PersistentVolume,
    place: &Place,
) -> Result<Mounted, VolumeError> {
    let Some(spec) = &volume.spec else { return Err(VolumeError::Unsupported(unsupported(volume))) };
    if place.block && (spec.host_path.is_some() || spec.nfs.is_some()) {
        return Err(claims::ClaimError::Block(volume.metadata.name.clone().unwrap_or_default()).into());
    }
    // A path of this machine is there before it is used.
    local::prepare(context, volume).await?;
    if let Some(source) = &spec.host_path {
        let mounted = host_path::set_up(source, place).await?;
        return Ok(Mounted { size: super::Size::Told, ..mounted });
    }
    let mounted = if let Some(source) = &spec.local {
        let grows = !place.read_only && !is_local(volume);
        Mounted { grows, ..block::local(source, place).await? }
    } else if let Some(source) = &spec.nfs {
        nfs::set_up(source, place).await?
    } else if let Some(source) = &spec.iscsi {
        let claim = spec.claim_ref.as_ref().and_then(|claim| claim.namespace.as_deref());
        iscsi::set_up(context, iscsi::Disk::of_claim(source, claim.unwrap_or_default()), place).await?
    } else {
        return Err(VolumeError::Unsupported(unsupported(spec)));
    };
    show(volume, &mounted, place).await;
    Ok(mounted)
}

/// Backup tools look below the pod's folder for a claimed volume, by its own name, whatever the kind. The pod runs without that.
pub(super) async fn show(volume: &PersistentVolume, mounted: &Mounted, place: &Place) {
    let name = volume.metadata.name.as_deref().unwrap_or_default();
    let is_there = mounted.path.starts_with(&place.pod) && mounted.path.ends_with(name);
    if mounted.block || is_there {
        return;
    }
    let at = place.pod.join(shown_at(volume));
    let (root, point) = (mounted.path.clone(), at.clone());
    // One that is there already is not looked at: its file server may not answer.
    let bind = move || -> std::io::Result<()> {
        if !table::is_listed(&point)? {
            subpath::show(&root, &point)?;
        }
        Ok(())
    };
    let shown = aside::run(&at, aside::LOOK, bind).await;
    if let Err(error) = shown.and_then(|shown| shown) {
        tracing::debug!(volume = name, %error, "backup tools will not find a volume");
    }
}

/// Below a pod's folder. Other kinds' folders go by the pod's names of volumes, which may be those of other claimed ones.
fn shown_at(volume: &PersistentVolume) -> String {
    let name = volume.metadata.name.as_deref().unwrap_or_default();
    let is_drivers = volume.spec.as_ref().is_some_and(|spec| spec.csi.is_some());
    format!("volumes/kubernetes.io~{SHOWN}/{name}{}", if is_drivers { "/mount" } else { "" })
}

/// Kinds that no node mounts by itself, with the CSI driver that does; none: there is no successor.
const ELSEWHERE: &[(&str, &str)] = &[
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

/// Volumes of pods and PersistentVolumes spell their kinds alike.
fn unsupported(source: &impl Serialize) -> String {
    let fields = serde_json::to_value(source).unwrap_or_default();
    let found = ELSEWHERE.iter().find(|(kind, _)| fields[*kind].is_object());
    match found {
        Some((kind, "")) => format!("{kind} volumes are not supported by this node"),
        Some((kind, driver)) => format!(
            "{kind} volumes are not supported by this node: install the CSI driver {driver} and name it in a volume of kind csi"
        ),
        None => "these volumes are not supported by this node".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn kinds_of_clouds_name_the_driver_that_has_taken_over() {
        let volume: Volume =
            serde_json::from_value(json!({"name": "v", "awsElasticBlockStore": {"volumeID": "vol-1"}})).unwrap();
        assert!(unsupported(&volume).contains("install the CSI driver ebs.csi.aws.com"));
        let volume: Volume = serde_json::from_value(json!({"name": "v", "fc": {"lun": 1}})).unwrap();
        assert_eq!(unsupported(&volume), "fc volumes are not supported by this node");
    }

    #[test]
    fn kinds_are_counted_by_upstreams_names() {
        let volume = |source: &str| serde_json::from_value::<Volume>(json!({"name": "v", source: {}})).unwrap();
        assert_eq!(["emptyDir", "fc"].map(|source| name(&volume(source))), ["empty-dir", "other"]);
        let local = json!({"spec": {"local": {"path": "/data"}}});
        assert_eq!(name_claimed(&serde_json::from_value(local).unwrap()), "local-volume");
        let at = |folder: &str| mounted_at(&Path::new("/pods/u").join(folder));
        assert_eq!(at("volumes/kubernetes.io~nfs/data"), Some("nfs"));
        assert_eq!([at("volumes/kubernetes.io~csi/data/mount"), at("volume-subpaths/data/web/0")], [None; 2]);
    }

    #[test]
    fn backup_tools_find_claimed_volumes_by_their_names() {
        let at = |spec: serde_json::Value| {
            let volume = json!({"metadata": {"name": "pv"}, "spec": spec});
            shown_at(&serde_json::from_value(volume).unwrap())
        };
        let driver = json!({"csi": {"driver": "d", "volumeHandle": "h"}});
        assert_eq!(at(driver), "volumes/kubernetes.io~claim/pv/mount");
        assert_eq!(at(json!({"nfs": {"server": "s", "path": "/"}})), "volumes/kubernetes.io~claim/pv");
    }

    #[test]
    fn a_claimed_volume_brings_its_mode_and_options() {
        let volume: PersistentVolume = serde_json::from_value(
            json!({"metadata": {"name": "v"}, "spec": {"volumeMode": "Block", "mountOptions": ["hard"]}}),
        )
        .unwrap();
        let of = Volume { name: "data".into(), ..Volume::default() };
        let place = Place::of(&Pod::default(), &of, Path::new("/pods/u"), false).claimed(&volume, true);
        assert!(place.block && place.read_only && place.options == ["hard"]);
        assert_eq!(place.folder("nfs"), Path::new("/pods/u/volumes/kubernetes.io~nfs/data"));
    }
}
