//! Validation of a PersistentVolume's source, of which there must be exactly one.

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeSpec, SecretReference};

use crate::field::{Errors, Path};
use crate::names;
use crate::validation::pod::volumes::no_backsteps;
use crate::validation::volume_sources::{self, Target, required};
use crate::validation::{check, text};

type IsSet = fn(&PersistentVolumeSpec) -> bool;

/// In upstream's order. CSI volumes are validated separately.
const SOURCES: &[(&str, IsSet)] = &[
    ("hostPath", |v| v.host_path.is_some()),
    ("gcePersistentDisk", |v| v.gce_persistent_disk.is_some()),
    ("awsElasticBlockStore", |v| v.aws_elastic_block_store.is_some()),
    ("glusterfs", |v| v.glusterfs.is_some()),
    ("flocker", |v| v.flocker.is_some()),
    ("nfs", |v| v.nfs.is_some()),
    ("rbd", |v| v.rbd.is_some()),
    ("quobyte", |v| v.quobyte.is_some()),
    ("cephfs", |v| v.cephfs.is_some()),
    ("iscsi", |v| v.iscsi.is_some()),
    ("cinder", |v| v.cinder.is_some()),
    ("fc", |v| v.fc.is_some()),
    ("flexVolume", |v| v.flex_volume.is_some()),
    ("azureFile", |v| v.azure_file.is_some()),
    ("vsphereVolume", |v| v.vsphere_volume.is_some()),
    ("photonPersistentDisk", |v| v.photon_persistent_disk.is_some()),
    ("portworxVolume", |v| v.portworx_volume.is_some()),
    ("azureDisk", |v| v.azure_disk.is_some()),
    ("scaleIO", |v| v.scale_io.is_some()),
    ("local", |v| v.local.is_some()),
    ("storageos", |v| v.storageos.is_some()),
    ("csi", |v| v.csi.is_some()),
];

pub(super) fn source(errors: &mut Errors, path: &Path<'_>, spec: &PersistentVolumeSpec) {
    let mut set = SOURCES.iter().filter(|(_, is_set)| is_set(spec)).map(|(name, _)| *name);
    match set.next() {
        None => errors.required(path, "must specify a volume type"),
        // Upstream uses a different field name in the path.
        Some("gcePersistentDisk") => own(errors, &path.child("persistentDisk"), "gcePersistentDisk", spec),
        Some(name) => own(errors, &path.child(name), name, spec),
    }
    for extra in set {
        errors.forbidden(&path.child(extra), "may not specify more than 1 volume type");
    }
    if spec.local.is_some() && spec.node_affinity.is_none() {
        errors.required(&path.child("nodeAffinity"), "Local volume requires node affinity");
    }
    let is_root = |path: &str| path.starts_with('/') && path.trim_matches('/').is_empty();
    if spec.host_path.as_ref().is_some_and(|host| is_root(&host.path))
        && spec.persistent_volume_reclaim_policy.as_deref() == Some("Recycle")
    {
        let path = path.child("persistentVolumeReclaimPolicy");
        errors.forbidden(&path, "may not be 'recycle' for a hostPath mount of '/'");
    }
}

/// Sources that pods can name as well.
fn own(errors: &mut Errors, path: &Path<'_>, name: &str, spec: &PersistentVolumeSpec) {
    match name {
        "hostPath" => spec.host_path.iter().for_each(|s| volume_sources::host_path(errors, path, s)),
        "gcePersistentDisk" => {
            spec.gce_persistent_disk.iter().for_each(|s| volume_sources::google_disk(errors, path, s))
        }
        "awsElasticBlockStore" => {
            spec.aws_elastic_block_store.iter().for_each(|s| volume_sources::amazon_disk(errors, path, s));
        }
        "flocker" => spec.flocker.iter().for_each(|s| volume_sources::flocker(errors, path, s)),
        "nfs" => spec.nfs.iter().for_each(|s| volume_sources::nfs(errors, path, s)),
        "quobyte" => spec.quobyte.iter().for_each(|s| volume_sources::quobyte(errors, path, s)),
        "fc" => spec.fc.iter().for_each(|s| volume_sources::fibre_channel(errors, path, s)),
        "azureDisk" => spec.azure_disk.iter().for_each(|s| volume_sources::azure_disk(errors, path, s)),
        "flexVolume" => {
            spec.flex_volume.iter().for_each(|s| volume_sources::flex(errors, path, &s.driver, s.options.as_ref()));
        }
        "vsphereVolume" => {
            spec.vsphere_volume.iter().for_each(|s| required(errors, path, &[("volumePath", &s.volume_path)]));
        }
        "photonPersistentDisk" => {
            spec.photon_persistent_disk.iter().for_each(|s| required(errors, path, &[("pdID", &s.pd_id)]));
        }
        "portworxVolume" => {
            spec.portworx_volume.iter().for_each(|s| required(errors, path, &[("volumeID", &s.volume_id)]));
        }
        "local" => spec.local.iter().for_each(|s| {
            required(errors, path, &[("path", &s.path)]);
            no_backsteps(errors, &path.child("path"), &s.path);
        }),
        _ => shared(errors, path, name, spec),
    }
}

/// Sources whose references need a namespace, because PersistentVolumes are cluster-scoped.
fn shared(errors: &mut Errors, path: &Path<'_>, name: &str, spec: &PersistentVolumeSpec) {
    let secret = &path.child("secretRef");
    match name {
        "glusterfs" => spec.glusterfs.iter().for_each(|s| {
            required(errors, path, &[("endpoints", &s.endpoints), ("path", &s.path)]);
            if let Some(namespace) = &s.endpoints_namespace {
                check(errors, &path.child("endpointsNamespace"), namespace, names::dns1123_label(namespace));
            }
        }),
        "rbd" => spec.rbd.iter().for_each(|s| {
            monitors(errors, path, &s.monitors);
            required(errors, path, &[("image", &s.image)]);
        }),
        "cephfs" => spec.cephfs.iter().for_each(|s| monitors(errors, path, &s.monitors)),
        "iscsi" => spec.iscsi.iter().for_each(|s| {
            Target::from(s).validate(errors, path);
            if let Some(reference) = &s.secret_ref {
                required(errors, secret, &[("name", text(reference.name.as_ref()))]);
            }
        }),
        "cinder" => spec.cinder.iter().for_each(|s| {
            required(errors, path, &[("volumeID", &s.volume_id)]);
            if let Some(SecretReference { name, namespace }) = &s.secret_ref {
                required(errors, secret, &[("name", text(name.as_ref())), ("namespace", text(namespace.as_ref()))]);
            }
        }),
        "azureFile" => spec.azure_file.iter().for_each(|s| {
            required(errors, path, &[("secretName", &s.secret_name), ("shareName", &s.share_name)]);
            if s.secret_namespace.as_deref() == Some("") {
                errors.required(&path.child("secretNamespace"), "");
            }
        }),
        "scaleIO" => spec.scale_io.iter().for_each(|s| {
            let name = text(s.volume_name.as_ref());
            required(errors, path, &[("gateway", &s.gateway), ("system", &s.system), ("volumeName", name)]);
        }),
        "storageos" => spec.storageos.iter().for_each(|s| {
            volume_sources::storage_os(errors, path, s.volume_name.as_ref(), s.volume_namespace.as_ref());
            if let Some(reference) = &s.secret_ref {
                let (name, namespace) = (text(reference.name.as_ref()), text(reference.namespace.as_ref()));
                required(errors, secret, &[("name", name), ("namespace", namespace)]);
            }
        }),
        _ => {}
    }
}

fn monitors(errors: &mut Errors, path: &Path<'_>, all: &[String]) {
    if all.is_empty() {
        errors.required(&path.child("monitors"), "");
    }
}

/// Validates a driver's Secret reference, which may be in any namespace.
pub(super) fn secret(errors: &mut Errors, path: &Path<'_>, secret: &SecretReference) {
    let (name, namespace) = (text(secret.name.as_ref()), text(secret.namespace.as_ref()));
    required(errors, path, &[("name", name), ("namespace", namespace)]);
    if !name.is_empty() {
        check(errors, &path.child("name"), name, names::dns1123_subdomain(name));
    }
    if !namespace.is_empty() {
        check(errors, &path.child("namespace"), namespace, names::dns1123_label(namespace));
    }
}

/// The iSCSI interface name consists of the volume name and the target, and has a length limit.
pub(crate) fn interface(errors: &mut Errors, volume: &PersistentVolume) {
    let Some(source) = volume.spec.as_ref().and_then(|spec| spec.iscsi.as_ref()) else { return };
    let target = Target::from(source);
    if target.is_long_for(text(volume.metadata.name.as_ref())) {
        errors.invalid(&Path::root("spec.iscsi.targetportal"), target.portal, Target::LONG);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn pv_needs_one_source_with_valid_secret_references() {
        let faults = |change: Value| {
            let mut errors = Errors::default();
            source(&mut errors, &Path::root("spec"), &serde_json::from_value(change).unwrap());
            errors.as_slice().iter().map(|error| error.field.clone()).collect::<Vec<_>>()
        };
        let host = json!({"path": "/data"});
        for (spec, wrong) in [
            (json!({}), vec!["spec"]),
            (json!({ "hostPath": host }), vec![]),
            (json!({"hostPath": {"path": "/a/..", "type": "Odd"}}), vec!["spec.hostPath.path", "spec.hostPath.type"]),
            (json!({"hostPath": host, "awsElasticBlockStore": {"volumeID": "v"}}), vec!["spec.awsElasticBlockStore"]),
            (
                json!({"hostPath": {"path": "//"}, "persistentVolumeReclaimPolicy": "Recycle"}),
                vec!["spec.persistentVolumeReclaimPolicy"],
            ),
            (json!({"local": {"path": "/a/../b"}}), vec!["spec.local.path", "spec.nodeAffinity"]),
            (json!({"rbd": {"image": "", "monitors": []}}), vec!["spec.rbd.monitors", "spec.rbd.image"]),
            (json!({"cinder": {"volumeID": "v", "secretRef": {"name": "s"}}}), vec!["spec.cinder.secretRef.namespace"]),
            (
                json!({"glusterfs": {"endpoints": "e", "path": "p", "endpointsNamespace": ""}}),
                vec!["spec.glusterfs.endpointsNamespace"],
            ),
        ] {
            assert_eq!(faults(spec.clone()), wrong, "{spec}");
        }
    }
}
