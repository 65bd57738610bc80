//! The PersistentVolumeClaimResize plugin: a PVC may grow only if it is bound and its StorageClass allows volume
//! expansion.
//!
//! PVC validation prevents shrinking below the current size. The StorageClass alone decides whether a volume can grow,
//! because the provisioner also resizes it.

use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use k8s_openapi::api::storage::v1::StorageClass;
use objects::status::Status;
use objects::volumes::{class_of, requested};
use serde_json::Value;

use super::{AdmissionContext, AdmissionOperation, typed};
use crate::support::encoded::meta_str;

pub(super) fn validate(review: &AdmissionContext<'_>, object: &Value) -> Result<(), Status> {
    let Some(old) = review.old.filter(|_| review.is_main("", "persistentvolumeclaims", AdmissionOperation::Update))
    else {
        return Ok(());
    };
    // Most updates do not change the size.
    let size = |claim: &Value| claim.pointer("/spec/resources/requests/storage").cloned();
    if size(object) == size(old) {
        return Ok(());
    }
    let (new, old): (PersistentVolumeClaim, PersistentVolumeClaim) = (typed(object)?, typed(old)?);
    if requested(&new) <= requested(&old) {
        return Ok(());
    }
    let forbid = |why: &str| Err(review.forbid(meta_str(object, "name"), why));
    if old.status.as_ref().and_then(|status| status.phase.as_deref()) != Some("Bound") {
        return forbid("Only bound persistent volume claims can be expanded");
    }
    let class = class_of(&new);
    let entry = review.api.watch_cache.kind("storage.k8s.io/storageclasses")?.get_in("", class);
    let class: Option<StorageClass> = entry.map(|entry| entry.typed()).transpose()?;
    match class.is_some_and(|class| class.allow_volume_expansion == Some(true)) && class_of(&new) == class_of(&old) {
        true => Ok(()),
        false => forbid(
            "only dynamically provisioned pvc can be resized and the storageclass that provisions the pvc must support resize",
        ),
    }
}
