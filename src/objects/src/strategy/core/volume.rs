//! Persistent volumes and claims.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{
    PersistentVolume, PersistentVolumeClaim, PersistentVolumeClaimSpec, PersistentVolumeClaimStatus,
    PersistentVolumeSpec, PersistentVolumeStatus, TypedLocalObjectReference, TypedObjectReference,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use serde_json::Value;

use crate::columns::{self, Column};
use crate::defaults::{fill, volumes};
use crate::field::{Errors, Path};
use crate::strategy::typed::{Rules, StatusPolicy};
use crate::strategy::{Context, Part};
use crate::validation::{storage, text};
use crate::warnings;

pub struct PersistentVolumeRules;

impl Rules for PersistentVolumeRules {
    type Object = PersistentVolume;
    const STATUS: StatusPolicy = StatusPolicy::Own;
    const COLUMNS: &'static [Column] = columns::core::PERSISTENT_VOLUME;

    fn default(volume: &mut PersistentVolume) {
        let spec = volume.spec.get_or_insert_default();
        fill(&mut spec.persistent_volume_reclaim_policy, "Retain");
        fill(&mut spec.volume_mode, "Filesystem");
        volumes::persistent(spec);
        fill(&mut volume.status.get_or_insert_default().phase, "Pending");
    }

    fn prepare_create(volume: &mut PersistentVolume, context: &Context<'_>) {
        volume.status = Some(PersistentVolumeStatus {
            phase: Some("Pending".to_owned()),
            last_phase_transition_time: Some(Time(context.now)),
            ..PersistentVolumeStatus::default()
        });
    }

    fn validate(volume: &PersistentVolume, errors: &mut Errors) {
        let default = PersistentVolumeSpec::default();
        storage::volume_spec(errors, volume.spec.as_ref().unwrap_or(&default), None);
        storage::sources::interface(errors, volume);
    }

    fn validate_update(new: &PersistentVolume, old: &PersistentVolume, errors: &mut Errors) {
        // Older releases set fewer defaults.
        let [new, old] = [new, old].map(|volume| {
            let mut volume = volume.clone();
            Self::default(&mut volume);
            volume
        });
        storage::volume_update(errors, &new, &old);
        storage::sources::interface(errors, &new);
    }

    fn warnings(volume: &PersistentVolume, _old: Option<&Self::Object>) -> Vec<String> {
        warnings::volume(volume)
    }

    fn cells(volume: &PersistentVolume, now: Timestamp) -> Vec<Value> {
        columns::core::persistent_volume(volume, now)
    }
}

pub struct PersistentVolumeClaimRules;

impl Rules for PersistentVolumeClaimRules {
    type Object = PersistentVolumeClaim;
    const STATUS: StatusPolicy = StatusPolicy::Own;
    const COLUMNS: &'static [Column] = columns::core::PERSISTENT_VOLUME_CLAIM;

    fn default(claim: &mut PersistentVolumeClaim) {
        fill(&mut claim.spec.get_or_insert_default().volume_mode, "Filesystem");
        fill(&mut claim.status.get_or_insert_default().phase, "Pending");
    }

    fn prepare_create(claim: &mut PersistentVolumeClaim, _context: &Context<'_>) {
        let phase = Some("Pending".to_owned());
        claim.status = Some(PersistentVolumeClaimStatus { phase, ..PersistentVolumeClaimStatus::default() });
        if let Some(spec) = &mut claim.spec {
            ignore_unknown_source(spec);
            sync_data_sources(spec);
        }
    }

    fn prepare_update(new: &mut PersistentVolumeClaim, old: &PersistentVolumeClaim) {
        let had_one =
            old.spec.as_ref().is_some_and(|spec| spec.data_source.is_some() || spec.data_source_ref.is_some());
        if let Some(spec) = &mut new.spec {
            if !had_one {
                ignore_unknown_source(spec);
            }
            sync_data_sources(spec);
        }
    }

    fn validate(claim: &PersistentVolumeClaim, errors: &mut Errors) {
        let default = PersistentVolumeClaimSpec::default();
        storage::claim_spec(errors, &Path::root("spec"), claim.spec.as_ref().unwrap_or(&default));
    }

    fn validate_update(new: &PersistentVolumeClaim, old: &PersistentVolumeClaim, errors: &mut Errors) {
        // Older releases synchronized the two fields only for some kinds.
        let [new, old] = [new, old].map(|claim| {
            let mut claim = claim.clone();
            claim.spec.iter_mut().for_each(sync_data_sources);
            claim
        });
        storage::claim_update(errors, &new, &old);
    }

    fn validate_part(_part: Part, new: &PersistentVolumeClaim, _old: &PersistentVolumeClaim, errors: &mut Errors) {
        storage::claim_status(errors, new);
    }

    fn warnings(claim: &PersistentVolumeClaim, _old: Option<&Self::Object>) -> Vec<String> {
        warnings::claim(claim)
    }

    fn cells(claim: &PersistentVolumeClaim, now: Timestamp) -> Vec<Value> {
        columns::core::persistent_volume_claim(claim, now)
    }
}

/// Whether `dataSource` supports this kind; `dataSourceRef` can name any kind.
fn is_known(group: Option<&String>, kind: &str) -> bool {
    let known = [("", "PersistentVolumeClaim"), ("snapshot.storage.k8s.io", "VolumeSnapshot")];
    known.contains(&(text(group), kind))
}

/// Drops a `dataSource` of an unsupported kind, as upstream always has.
fn ignore_unknown_source(spec: &mut PersistentVolumeClaimSpec) {
    let unknown = |source: &TypedLocalObjectReference| !is_known(source.api_group.as_ref(), &source.kind);
    if spec.data_source_ref.is_none() && spec.data_source.as_ref().is_some_and(unknown) {
        spec.data_source = None;
    }
}

/// Keeps `dataSource` and `dataSourceRef` equal, except for cross-namespace references.
fn sync_data_sources(spec: &mut PersistentVolumeClaimSpec) {
    let source = spec.data_source_ref.as_ref();
    if source.is_some_and(|source| !text(source.namespace.as_ref()).is_empty()) {
        return;
    }
    match (&spec.data_source, &spec.data_source_ref) {
        (Some(plain), None) => {
            spec.data_source_ref = Some(TypedObjectReference {
                api_group: plain.api_group.clone(),
                kind: plain.kind.clone(),
                name: plain.name.clone(),
                namespace: None,
            });
        }
        (None, Some(source)) => {
            spec.data_source = Some(TypedLocalObjectReference {
                api_group: source.api_group.clone(),
                kind: source.kind.clone(),
                name: source.name.clone(),
            });
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::strategy::Strategy;
    use crate::strategy::typed::Typed;

    #[test]
    fn syncs_data_source_and_data_source_ref() {
        let made = |field: &str, source: Value| {
            let mut spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
            spec[field] = source;
            let claim = json!({"metadata": {"name": "c", "namespace": "ns"}, "spec": spec});
            let made = Typed::<PersistentVolumeClaimRules>::NEW.create(claim, &Context::sample(Some("ns"))).unwrap();
            ["dataSource", "dataSourceRef"].map(|field| made["spec"][field]["kind"].as_str().map(str::to_owned))
        };
        let (both, none) = (["PersistentVolumeClaim"; 2].map(|kind| Some(kind.to_owned())), [None, None]);
        let claim = json!({"kind": "PersistentVolumeClaim", "name": "old"});
        assert_eq!((made("dataSource", claim.clone()), made("dataSourceRef", claim)), (both.clone(), both));
        let other = json!({"apiGroup": "example.com", "kind": "Dump", "name": "old"});
        assert_eq!(made("dataSource", other.clone()), none);
        assert_eq!(made("dataSourceRef", other), ["Dump"; 2].map(|kind| Some(kind.to_owned())));
    }
}
