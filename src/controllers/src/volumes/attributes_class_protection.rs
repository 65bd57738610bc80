//! Protects a VolumeAttributesClass with a finalizer while a PVC or PV references it.

use client::{Index, Informer, ObjectKey};
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::VolumeAttributesClass;
use kube::api::{Patch, PatchParams};
use serde_json::json;

use crate::context::{Context, synced};
use crate::error::ReconcileError;
use crate::pvc_protection::plan;
use crate::runner::{Next, Reconcile};

const FINALIZER: &str = "kubernetes.io/vac-protection";

const CLAIMS: Index<PersistentVolumeClaim> = Index { name: "claims by attributes", values: named_by_claim };
const VOLUMES: Index<PersistentVolume> = Index { name: "volumes by attributes", values: named_by_volume };

struct AttributesClassProtection {
    context: Context,
    classes: Informer<VolumeAttributesClass>,
    claims: Informer<PersistentVolumeClaim>,
    volumes: Informer<PersistentVolume>,
}

pub(super) fn start(context: &Context) {
    let classes = context.informers.of::<VolumeAttributesClass>();
    let (claims, volumes) =
        (context.informers.of::<PersistentVolumeClaim>(), context.informers.of::<PersistentVolume>());
    let queue = context.queue("volumeattributesclass-protection");
    context.feed_own(&classes, &queue);
    context.feed(&claims, &queue, |change| {
        let before = change.old().map(|old| named_by_claim(old)).unwrap_or_default();
        before.into_iter().chain(named_by_claim(change.object())).map(ObjectKey::cluster).collect()
    });
    context.feed(&volumes, &queue, |change| {
        let before = change.old().map(|old| named_by_volume(old)).unwrap_or_default();
        before.into_iter().chain(named_by_volume(change.object())).map(ObjectKey::cluster).collect()
    });
    let ready = vec![synced(&classes), synced(&claims), synced(&volumes)];
    context.run(queue, AttributesClassProtection { context: context.clone(), classes, claims, volumes }, ready);
}

/// The VolumeAttributesClasses that a PVC requests, has, or is being changed to.
fn named_by_claim(claim: &PersistentVolumeClaim) -> Vec<String> {
    let requested = claim.spec.as_ref().and_then(|spec| spec.volume_attributes_class_name.as_ref());
    let status = claim.status.as_ref();
    let has = status.and_then(|status| status.current_volume_attributes_class_name.as_ref());
    let target = status.and_then(|status| status.modify_volume_status.as_ref());
    let target = target.and_then(|target| target.target_volume_attributes_class_name.as_ref());
    [requested, has, target].into_iter().flatten().filter(|name| !name.is_empty()).cloned().collect()
}

fn named_by_volume(volume: &PersistentVolume) -> Vec<String> {
    volume.spec.as_ref().and_then(|spec| spec.volume_attributes_class_name.clone()).into_iter().collect()
}

impl Reconcile for AttributesClassProtection {
    async fn reconcile(&self, key: ObjectKey) -> Result<Next, ReconcileError> {
        let Some(class) = self.classes.get_key(&key) else { return Ok(Next::Done) };
        let in_use = !self.claims.by_index(&CLAIMS, &key.name).is_empty()
            || !self.volumes.by_index(&VOLUMES, &key.name).is_empty();
        if let Some(finalizers) = plan(&class.metadata, FINALIZER, in_use) {
            let meta = &class.metadata;
            let patch = json!({"metadata": {"uid": meta.uid, "resourceVersion": meta.resource_version,
                                            "finalizers": finalizers}});
            let api = self.context.cluster_api::<VolumeAttributesClass>();
            client::retry::optional(api.patch(&key.name, &PatchParams::default(), &Patch::Merge(&patch)).await)?;
        }
        Ok(Next::Done)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::volumes::fixture::claim;

    #[test]
    fn pvc_references_current_and_target_class() {
        let modified = claim(json!({
            "spec": {"volumeAttributesClassName": "gold"},
            "status": {"currentVolumeAttributesClassName": "silver",
                       "modifyVolumeStatus": {"status": "InProgress", "targetVolumeAttributesClassName": "gold"}},
        }));
        assert_eq!(named_by_claim(&modified), ["gold", "silver", "gold"]);
        assert!(named_by_claim(&claim(json!({}))).is_empty());
    }
}
