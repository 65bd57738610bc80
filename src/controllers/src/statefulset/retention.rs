//! Implements `persistentVolumeClaimRetentionPolicy` by making the StatefulSet, a condemned pod or nobody the owner of
//! each PVC. The garbage collector does the deletion. No I/O.

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use objects::pods::CachedPod;

use crate::controller_ref::controller_reference;

fn deletes(set: &StatefulSet, when: impl Fn(&StatefulSet) -> Option<&str>) -> bool {
    when(set) == Some("Delete")
}

fn when_deleted(set: &StatefulSet) -> Option<&str> {
    set.spec.persistent_volume_claim_retention_policy.as_ref()?.when_deleted.as_deref()
}

fn when_scaled(set: &StatefulSet) -> Option<&str> {
    set.spec.persistent_volume_claim_retention_policy.as_ref()?.when_scaled.as_deref()
}

/// The PVC's desired owner references; `None` if unchanged. `condemned` means that the pod is being scaled down.
///
/// A PVC with another controller is left alone, whatever the policy. So is a PVC owned by an earlier set or pod of the
/// same name, which is about to be garbage-collected.
pub(super) fn references(
    set: &StatefulSet,
    pod: &CachedPod,
    condemned: bool,
    claim: &PersistentVolumeClaim,
) -> Option<Vec<OwnerReference>> {
    let with_pod = condemned && deletes(set, when_scaled);
    let with_set = deletes(set, when_deleted) && !with_pod;
    let ours = [(with_set, controller_reference(set)), (with_pod, controller_reference(pod))];
    let old = claim.metadata.owner_references.as_deref().unwrap_or_default();
    let is_former = |reference: &OwnerReference| {
        ours.iter()
            .any(|(_, own)| (&own.kind, &own.name) == (&reference.kind, &reference.name) && own.uid != reference.uid)
    };
    if old.iter().any(is_former) {
        return None;
    }
    let is_own = |reference: &OwnerReference| ours.iter().any(|(_, own)| own.uid == reference.uid);
    let (present, mut others): (Vec<_>, Vec<_>) = old.iter().cloned().partition(is_own);
    let is_managed = others.iter().any(|reference| reference.controller == Some(true));
    let wanted: Vec<_> = ours.iter().filter(|(wanted, _)| *wanted && !is_managed).map(|(_, own)| own.clone()).collect();
    let is_there = |own: &OwnerReference| present.iter().any(|r| r.uid == own.uid && r.controller == Some(true));
    if present.len() == wanted.len() && wanted.iter().all(is_there) {
        return None;
    }
    others.extend(wanted);
    Some(others)
}

/// Whether an earlier pod of this name owns the PVC. A new pod must wait for its deletion.
pub(super) fn is_stale(pod_name: &str, claim: &PersistentVolumeClaim) -> bool {
    claim.metadata.owner_references.iter().flatten().any(|r| r.kind == "Pod" && r.name == pod_name)
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::apps::v1::StatefulSetPersistentVolumeClaimRetentionPolicy as Policy;

    use super::super::fixture::set;
    use super::*;
    use crate::pods::fixture::pod;

    fn owners(deleted: &str, scaled: &str, condemned: bool, claim: &mut PersistentVolumeClaim) -> Vec<String> {
        let mut set = set(1);
        set.spec.persistent_volume_claim_retention_policy =
            Some(Policy { when_deleted: Some(deleted.into()), when_scaled: Some(scaled.into()) });
        if let Some(new) = references(&set, &pod("db-0", "Running"), condemned, claim) {
            claim.metadata.owner_references = Some(new);
        }
        claim.metadata.owner_references.iter().flatten().map(|r| r.kind.clone()).collect()
    }

    #[test]
    fn pvc_owner_follows_retention_policy() {
        let mut claim = PersistentVolumeClaim::default();
        assert!(owners("Retain", "Retain", true, &mut claim).is_empty());
        assert_eq!(owners("Delete", "Retain", true, &mut claim), ["StatefulSet"]);
        assert_eq!(owners("Delete", "Delete", true, &mut claim), ["Pod"]);
        assert!(is_stale("db-0", &claim) && !is_stale("db-1", &claim));
        assert_eq!(owners("Delete", "Delete", false, &mut claim), ["StatefulSet"]);
        assert!(owners("Retain", "Delete", false, &mut claim).is_empty());
        assert_eq!(owners("Retain", "Delete", true, &mut claim), ["Pod"]);
    }

    fn claim_of(kind: &str, name: &str, uid: &str, controller: bool) -> PersistentVolumeClaim {
        let (kind, name, uid) = (kind.to_owned(), name.to_owned(), uid.to_owned());
        let owner = OwnerReference { kind, name, uid, controller: Some(controller), ..OwnerReference::default() };
        let mut claim = PersistentVolumeClaim::default();
        claim.metadata.owner_references = Some(vec![owner]);
        claim
    }

    #[test]
    fn ignores_pvc_with_another_controller() {
        let mut managed = claim_of("ConfigMap", "other", "x", true);
        assert_eq!(owners("Delete", "Delete", true, &mut managed), ["ConfigMap"]);
        assert_eq!(owners("Delete", "Delete", false, &mut managed), ["ConfigMap"]);
        let mut shared = claim_of("ConfigMap", "other", "x", false);
        assert_eq!(owners("Delete", "Retain", false, &mut shared), ["ConfigMap", "StatefulSet"]);
        let mut former = claim_of("StatefulSet", "db", "before", true);
        assert_eq!(owners("Delete", "Retain", false, &mut former), ["StatefulSet"]);
        assert_eq!(former.metadata.owner_references.unwrap()[0].uid, "before");
    }

    #[test]
    fn the_set_becomes_the_controller_of_a_claim_that_it_merely_owns() {
        let mut claim = claim_of("StatefulSet", "db", "uid-db", false);
        assert_eq!(owners("Delete", "Retain", false, &mut claim), ["StatefulSet"]);
        assert_eq!(claim.metadata.owner_references.unwrap()[0].controller, Some(true));
    }
}
