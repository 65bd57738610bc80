//! Validation of StorageClasses, CSI drivers and VolumeAttachments.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::PersistentVolumeSpec;
use k8s_openapi::api::storage::v1::{CSINodeDriver, VolumeAttachmentSource, VolumeAttachmentStatus, VolumeError};

use crate::field::{Errors, Path};
use crate::names;
use crate::validation::storage::driver_name;
use crate::validation::{check, labels, non_negative, text};

const MAX_PARAMETERS: usize = 512;
/// Size limit for parameters and attachment metadata.
const MAX_MAP_BYTES: usize = 256 << 10;
const MAX_MESSAGE_LEN: usize = 1 << 10;
const MAX_NODE_ID_LEN: usize = 256;
const INLINE: &str = "may not be specified in the context of inline volumes";

/// `validateProvisioner`.
pub(super) fn provisioner(errors: &mut Errors, path: &Path<'_>, name: &str) {
    match name {
        "" => errors.required(path, ""),
        name => check(errors, path, name, names::qualified_name(&name.to_lowercase())),
    }
}

/// `validateParameters`.
pub(super) fn parameters(errors: &mut Errors, path: &Path<'_>, parameters: Option<&BTreeMap<String, String>>) {
    if parameters.is_some_and(|parameters| parameters.len() > MAX_PARAMETERS) {
        return errors.too_long(path, MAX_PARAMETERS);
    }
    if parameters.is_some_and(|parameters| parameters.contains_key("")) {
        errors.invalid(path, "", "field can not be empty.");
    }
    if size(parameters) > MAX_MAP_BYTES {
        errors.too_long(path, MAX_MAP_BYTES);
    }
}

fn size(texts: Option<&BTreeMap<String, String>>) -> usize {
    texts.into_iter().flatten().map(|(key, value)| key.len() + value.len()).sum()
}

/// `validateCSINodeDriver`.
pub(super) fn driver_of_node(errors: &mut Errors, path: &Path<'_>, driver: &CSINodeDriver) {
    driver_name(errors, &path.child("name"), &driver.name);
    if driver.node_id.is_empty() {
        errors.required(&path.child("nodeID"), "");
    } else if driver.node_id.len() > MAX_NODE_ID_LEN {
        let detail = format!("must be {MAX_NODE_ID_LEN} characters or less");
        errors.invalid(&path.child("nodeID"), &driver.node_id, &detail);
    }
    if let Some(count) = driver.allocatable.as_ref().and_then(|allocatable| allocatable.count) {
        non_negative(errors, &path.child("allocatable.count"), count);
    }
    let mut known = BTreeSet::new();
    for key in driver.topology_keys.iter().flatten() {
        if key.is_empty() {
            errors.required(path, "");
        }
        if !known.insert(key) {
            errors.duplicate(path, key);
        }
        labels::name(errors, path, key);
    }
}

/// `validateVolumeAttachmentSource`.
pub(super) fn attached(errors: &mut Errors, path: &Path<'_>, source: &VolumeAttachmentSource) {
    let exactly_one = "must specify exactly one of inlineVolumeSpec and persistentVolumeName";
    match (&source.persistent_volume_name, &source.inline_volume_spec) {
        (None, None) => errors.required(path, exactly_one),
        (Some(_), Some(_)) => errors.forbidden(path, exactly_one),
        (Some(name), None) if name.is_empty() => {
            errors.required(&path.child("persistentVolumeName"), "must specify non empty persistentVolumeName");
        }
        (Some(name), None) => {
            check(errors, &path.child("persistentVolumeName"), name, names::dns1123_subdomain(name));
        }
        (None, Some(spec)) => inline(errors, &path.child("inlineVolumeSpec"), spec),
    }
}

/// Rejects PersistentVolume fields that do not apply to inline volumes.
fn inline(errors: &mut Errors, path: &Path<'_>, spec: &PersistentVolumeSpec) {
    let empty_class = text(spec.storage_class_name.as_ref()).is_empty();
    let set = [
        ("claimRef", spec.claim_ref.is_some()),
        ("capacity", spec.capacity.as_ref().is_some_and(|capacity| !capacity.is_empty())),
        ("nodeAffinity", spec.node_affinity.is_some()),
        ("storageClassName", !empty_class),
    ];
    for (field, _) in set.iter().filter(|(_, is_set)| *is_set) {
        errors.forbidden(&path.child(field), INLINE);
    }
    if spec.csi.is_none() {
        errors.required(&path.child("csi"), "has to be specified in the context of inline volumes");
    }
    if spec.access_modes.as_ref().is_none_or(Vec::is_empty) {
        errors.required(&path.child("accessModes"), "");
    }
    if !matches!(text(spec.persistent_volume_reclaim_policy.as_ref()), "" | "Retain") {
        let detail = "may only be Retain in the context of inline volumes";
        errors.forbidden(&path.child("persistentVolumeReclaimPolicy"), detail);
    }
    if spec.volume_mode.as_ref().is_some_and(|mode| mode != "Filesystem") {
        let detail = "may not specify volumeMode other than Filesystem in the context of inline volumes";
        errors.forbidden(&path.child("volumeMode"), detail);
    }
}

/// `validateVolumeAttachmentStatus`.
pub(super) fn attachment_status(errors: &mut Errors, status: Option<&VolumeAttachmentStatus>) {
    let (Some(status), path) = (status, Path::root("status")) else { return };
    if size(status.attachment_metadata.as_ref()) > MAX_MAP_BYTES {
        errors.too_long(&path.child("attachmentMetadata"), MAX_MAP_BYTES);
    }
    for (field, error) in [("attachError", &status.attach_error), ("detachError", &status.detach_error)] {
        if let Some(error) = error {
            volume_error(errors, &path.child(field), error);
        }
    }
}

fn volume_error(errors: &mut Errors, path: &Path<'_>, error: &VolumeError) {
    if text(error.message.as_ref()).len() > MAX_MESSAGE_LEN {
        errors.too_long(&path.child("message"), MAX_MESSAGE_LEN);
    }
    if let Some(code) = error.error_code.filter(|code| *code < 0) {
        errors.invalid(&path.child("errorCode"), code, "must be between 0 and 2147483647, inclusive");
    }
}
