//! Shared volumes: local volumes that their node exports to other nodes with NFS, and read-only views of them for other
//! namespaces. The control plane writes all of these annotations, except [`PROBLEMS`].

use k8s_openapi::api::core::v1::{NFSVolumeSource, PersistentVolume};

use crate::local_volumes::{NODE, PROVISIONED_BY, is_local, non_empty_value};
use crate::volumes::annotation;

/// The PV annotation that marks a shared volume.
pub const EXPORTED: &str = "rk.io/shared-volume";
/// The provisioner of views.
pub const VIEW_PROVISIONER: &str = "rk.io/shared-read-only";
/// The annotation of a view that names its shared volume as `NODE/PV`. It is absent while no pod may start with the view.
pub const VIEW_TARGET: &str = "rk.io/shared-volume-target";
/// The Node annotation that maps the names of volumes to the reason why the node cannot export them, as JSON.
pub const PROBLEMS: &str = "rk.io/shared-volume-problems";
/// A node that does not know views cannot resolve this name, and so does not mount one.
const VIEW_SERVER: &str = "shared-volume.rk.invalid";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Access {
    ReadOnly,
    ReadWrite,
}

impl Access {
    pub const ALL: [Self; 2] = [Self::ReadOnly, Self::ReadWrite];

    /// The access that pods have through a shared volume or a view.
    pub fn of(volume: &PersistentVolume) -> Self {
        let mut modes = volume.spec.iter().flat_map(|spec| spec.access_modes.iter().flatten());
        let is_writable = is_exported(volume) && modes.any(|mode| mode != "ReadOnlyMany");

        if is_writable { Self::ReadWrite } else { Self::ReadOnly }
    }

    /// The PV annotation that lists the other nodes with this access, separated by commas.
    pub const fn annotation(self) -> &'static str {
        match self {
            Self::ReadOnly => "rk.io/shared-volume-readers",
            Self::ReadWrite => "rk.io/shared-volume-writers",
        }
    }

    pub fn nodes(self, volume: &PersistentVolume) -> impl Iterator<Item = &str> {
        annotation(&volume.metadata, self.annotation()).unwrap_or_default().split_terminator(',')
    }
}

pub fn is_exported(volume: &PersistentVolume) -> bool {
    is_local(volume) && annotation(&volume.metadata, EXPORTED) == Some("true")
}

/// The volume source of a view of this PVC.
pub fn view_source(namespace: &str, claim: &str) -> NFSVolumeSource {
    NFSVolumeSource { server: VIEW_SERVER.to_owned(), path: format!("/{namespace}/{claim}"), read_only: Some(true) }
}

/// The namespace and name of the PVC that the volume is a view of.
pub fn viewed_claim(volume: &PersistentVolume) -> Option<(&str, &str)> {
    let is_view = annotation(&volume.metadata, PROVISIONED_BY) == Some(VIEW_PROVISIONER);
    let source = volume.spec.as_ref()?.nfs.as_ref().filter(|source| is_view && source.server == VIEW_SERVER)?;

    source.path.strip_prefix('/')?.split_once('/')
}

/// The node and the PV that have the data of a shared volume or a view.
pub fn target(volume: &PersistentVolume) -> Option<(&str, &str)> {
    if is_exported(volume) {
        return non_empty_value(&volume.metadata, NODE).zip(volume.metadata.name.as_deref());
    }

    annotation(&volume.metadata, VIEW_TARGET)?.split_once('/')
}
