//! PersistentVolume controllers: binding PVCs (`binder`), reclaiming released PVs (`release`), PVCs of generic
//! ephemeral volumes (`ephemeral`) and VolumeAttributesClass protection (`attributes`).
//!
//! As upstream, the binder requests a volume from a provisioner through annotations on the PVC, and accepts any PV that
//! references the PVC. There is no periodic resync: the indexes here map each change to the affected objects.

pub(crate) mod allocation;
mod attributes_class_protection;
mod binder;
mod ephemeral;
mod reclaim;

use client::{Index, ObjectKey};
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use objects::volumes::{class_of, class_of_volume, is_bound, is_claimed, volume_of};

use crate::context::Context;

/// PVs by the PVC that they are bound or pre-bound to, as `namespace/name`.
pub(crate) const BY_CLAIM: Index<PersistentVolume> =
    Index { name: "volumes by claim", values: |volume| owner(volume).map(|key| key.to_string()).into_iter().collect() };

/// Available PVs, by class.
const FREE: Index<PersistentVolume> = Index {
    name: "free volumes",
    values: |volume| is_free(volume).then(|| class_of_volume(volume).to_owned()).into_iter().collect(),
};

/// Claims without a volume, by class.
pub(crate) const UNBOUND: Index<PersistentVolumeClaim> = Index {
    name: "claims without a volume",
    values: |claim| (!is_bound(claim)).then(|| class_of(claim).to_owned()).into_iter().collect(),
};

/// Claims by the volume they name.
const BY_VOLUME: Index<PersistentVolumeClaim> =
    Index { name: "claims by volume", values: |claim| volume_of(claim).map(str::to_owned).into_iter().collect() };

pub(crate) fn start(context: &Context) {
    binder::start(context);
    reclaim::start(context);
    ephemeral::start(context);
    attributes_class_protection::start(context);
}

/// The PVC that a PV is bound or pre-bound to.
pub(crate) fn owner(volume: &PersistentVolume) -> Option<ObjectKey> {
    let owner = volume.spec.as_ref()?.claim_ref.as_ref()?;
    Some(ObjectKey::new(owner.namespace.clone()?, owner.name.clone()?))
}

fn phase(volume: &PersistentVolume) -> &str {
    volume.status.as_ref().and_then(|status| status.phase.as_deref()).unwrap_or("Pending")
}

fn is_free(volume: &PersistentVolume) -> bool {
    phase(volume) == "Available" && !is_claimed(volume)
}

/// Objects for the tests of plans.
#[cfg(test)]
mod fixture {
    use objects::patch::merge_patch;
    use serde_json::{Value, json};

    use super::*;

    pub(super) fn claim(more: Value) -> PersistentVolumeClaim {
        let mut claim = json!({
            "metadata": {"name": "data", "namespace": "ns", "uid": "c1"},
            "spec": {"accessModes": ["ReadWriteOnce"], "storageClassName": "manual",
                     "resources": {"requests": {"storage": "1Gi"}}},
            "status": {"phase": "Pending"},
        });
        merge_patch(&mut claim, more);
        serde_json::from_value(claim).unwrap()
    }

    pub(super) fn volume(name: &str, more: Value) -> PersistentVolume {
        let mut volume = json!({
            "metadata": {"name": name, "uid": format!("uid-{name}")},
            "spec": {"accessModes": ["ReadWriteOnce"], "storageClassName": "manual", "capacity": {"storage": "1Gi"},
                     "hostPath": {"path": "/srv"}, "persistentVolumeReclaimPolicy": "Retain"},
            "status": {"phase": "Available"},
        });
        merge_patch(&mut volume, more);
        serde_json::from_value(volume).unwrap()
    }
}
