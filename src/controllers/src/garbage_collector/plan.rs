//! Decides what to do with an object from the state of its owners. No I/O.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};

use crate::controller_ref::has_finalizer;

/// The state of one owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum OwnerState {
    /// Exists and is not waiting for this object's deletion.
    Solid,
    /// Not there, or another object of the same name.
    Absent,
    /// Being deleted in the foreground, and waiting for this object.
    Waiting,
    /// A namespaced owner of a cluster-scoped object, which cannot be looked up.
    Unreachable,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Policy {
    Background,
    Foreground,
    Orphan,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum GcAction {
    Keep,
    /// Some owners remain: remove the references to the others.
    DropReferences(Vec<String>),
    Delete(Policy),
    /// Like `Delete(Foreground)`, but first clear `blockOwnerDeletion` to break ownership cycles.
    UnblockAndDelete,
}

/// `owners` are the states of the object's owner references, in their order.
pub(super) fn decide(meta: &ObjectMeta, owners: &[OwnerState], dependents_deleting: Option<bool>) -> GcAction {
    let references: &[OwnerReference] = meta.owner_references.as_deref().unwrap_or_default();
    let with = |state: OwnerState| -> Vec<String> {
        let pairs = references.iter().zip(owners).filter(|(_, owner)| **owner == state);
        pairs.map(|(reference, _)| reference.uid.clone()).collect()
    };
    let (solid, absent, waiting) = (with(OwnerState::Solid), with(OwnerState::Absent), with(OwnerState::Waiting));
    if references.is_empty() || owners.contains(&OwnerState::Unreachable) {
        return GcAction::Keep;
    }
    if !solid.is_empty() {
        let gone: Vec<String> = absent.into_iter().chain(waiting).collect();
        return if gone.is_empty() { GcAction::Keep } else { GcAction::DropReferences(gone) };
    }
    match dependents_deleting {
        Some(true) if !waiting.is_empty() => GcAction::UnblockAndDelete,
        Some(_) if !waiting.is_empty() => GcAction::Delete(Policy::Foreground),
        _ => GcAction::Delete(policy(meta)),
    }
}

/// The propagation policy that the object's finalizers select. The default is background.
fn policy(meta: &ObjectMeta) -> Policy {
    if has_finalizer(meta, super::ORPHAN) {
        Policy::Orphan
    } else if has_finalizer(meta, super::FOREGROUND) {
        Policy::Foreground
    } else {
        Policy::Background
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn object(owners: &[&str]) -> ObjectMeta {
        let reference = |uid: &&str| OwnerReference { uid: (*uid).into(), ..OwnerReference::default() };
        ObjectMeta { owner_references: Some(owners.iter().map(reference).collect()), ..ObjectMeta::default() }
    }

    #[test]
    fn deletes_object_without_owners() {
        assert_eq!(decide(&object(&["a"]), &[OwnerState::Absent], None), GcAction::Delete(Policy::Background));
        assert_eq!(decide(&object(&["a"]), &[OwnerState::Solid], None), GcAction::Keep);
        assert_eq!(decide(&object(&[]), &[], None), GcAction::Keep);
        assert_eq!(decide(&object(&["a", "b"]), &[OwnerState::Absent, OwnerState::Unreachable], None), GcAction::Keep);
    }

    #[test]
    fn while_one_owner_stays_the_references_to_others_are_dropped() {
        let verdict =
            decide(&object(&["a", "b", "c"]), &[OwnerState::Solid, OwnerState::Absent, OwnerState::Waiting], None);
        assert_eq!(verdict, GcAction::DropReferences(vec!["b".into(), "c".into()]));
    }

    #[test]
    fn foreground_deletion_cascades_and_breaks_cycles() {
        let object = object(&["a"]);
        assert_eq!(decide(&object, &[OwnerState::Waiting], None), GcAction::Delete(Policy::Background));
        assert_eq!(decide(&object, &[OwnerState::Waiting], Some(false)), GcAction::Delete(Policy::Foreground));
        assert_eq!(decide(&object, &[OwnerState::Waiting], Some(true)), GcAction::UnblockAndDelete);
    }

    #[test]
    fn an_orphaning_object_orphans() {
        let mut object = object(&["a"]);
        object.finalizers = Some(vec!["orphan".into()]);
        assert_eq!(decide(&object, &[OwnerState::Absent], None), GcAction::Delete(Policy::Orphan));
    }
}
