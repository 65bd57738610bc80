//! Persistent volumes and claims.

pub(crate) mod sources;

use k8s_openapi::api::core::v1::{
    CSIPersistentVolumeSource, PersistentVolume, PersistentVolumeClaim, PersistentVolumeClaimSpec,
    PersistentVolumeSpec, VolumeNodeAffinity,
};

use super::{IMMUTABLE, check, immutable, labels, one_of, resources, shown, text};
use crate::field::{Errors, Path};
use crate::names;
use crate::quantity::Quantity;

const ACCESS_MODES: &[&str] = &["ReadOnlyMany", "ReadWriteMany", "ReadWriteOnce", "ReadWriteOncePod"];
const VOLUME_MODES: &[&str] = &["Block", "Filesystem"];

fn access_modes(errors: &mut Errors, path: &Path<'_>, modes: &[String]) {
    for mode in modes {
        one_of(errors, path, mode, ACCESS_MODES);
    }
    let single = |mode: &String| mode == "ReadWriteOncePod";
    if modes.iter().any(single) && !modes.iter().all(single) {
        errors.forbidden(path, "may not use ReadWriteOncePod with other access modes");
    }
}

fn class_name(errors: &mut Errors, path: &Path<'_>, name: Option<&String>) {
    if let Some(name) = name.filter(|name| !name.is_empty()) {
        check(errors, path, name, names::dns1123_subdomain(name));
    }
}

/// `ValidateCSIDriverName`.
pub fn driver_name(errors: &mut Errors, path: &Path<'_>, name: &str) {
    if name.is_empty() {
        return errors.required(path, "");
    }
    if name.len() > 63 {
        errors.too_long(path, 63);
    }
    check(errors, path, name, names::dns1123_subdomain(&name.to_lowercase()));
}

/// `ValidatePersistentVolumeClaimSpec`.
pub fn claim_spec(errors: &mut Errors, path: &Path<'_>, spec: &PersistentVolumeClaimSpec) {
    let modes = spec.access_modes.as_deref().unwrap_or_default();
    if modes.is_empty() {
        errors.required(&path.child("accessModes"), "at least 1 access mode is required");
    }
    labels::selector(errors, &path.child("selector"), spec.selector.as_ref());
    access_modes(errors, &path.child("accessModes"), modes);
    let requests = spec.resources.as_ref().and_then(|resources| resources.requests.as_ref());
    let resources = path.child("resources");
    match requests.and_then(|requests| requests.get("storage")) {
        None => errors.required(&resources.key("storage"), ""),
        Some(size) if Quantity::of(size) <= Quantity::ZERO => {
            errors.invalid(&resources.key("storage"), &size.0, "must be greater than zero");
        }
        Some(_) => {}
    }
    class_name(errors, &path.child("storageClassName"), spec.storage_class_name.as_ref());
    if let Some(mode) = &spec.volume_mode {
        one_of(errors, &path.child("volumeMode"), mode, VOLUME_MODES);
    }
    data_sources(errors, path, spec);
    class_name(errors, &path.child("volumeAttributesClassName"), spec.volume_attributes_class_name.as_ref());
}

fn data_sources(errors: &mut Errors, path: &Path<'_>, spec: &PersistentVolumeClaimSpec) {
    if let Some(source) = &spec.data_source {
        let path = path.child("dataSource");
        reference(errors, &path, source.api_group.as_ref(), &source.kind, &source.name);
    }
    let Some(source) = &spec.data_source_ref else { return };
    let ref_path = path.child("dataSourceRef");
    reference(errors, &ref_path, source.api_group.as_ref(), &source.kind, &source.name);
    let namespace = text(source.namespace.as_ref());
    if !namespace.is_empty() {
        check(errors, &ref_path.child("namespace"), namespace, names::dns1123_label(namespace));
        if spec.data_source.is_some() {
            let detail = "may not be specified when dataSourceRef.namespace is specified";
            errors.invalid(path, format!("{}", path.child("dataSource")).as_str(), detail);
        }
    } else if let Some(plain) = &spec.data_source {
        let same = (&plain.api_group, &plain.kind, &plain.name) == (&source.api_group, &source.kind, &source.name);
        if !same {
            errors.invalid(path, format!("{}", path.child("dataSource")).as_str(), "must match dataSourceRef");
        }
    }
}

fn reference(errors: &mut Errors, path: &Path<'_>, group: Option<&String>, kind: &str, name: &str) {
    for (field, value) in [("name", name), ("kind", kind)] {
        if value.is_empty() {
            errors.required(&path.child(field), "");
        }
    }
    match text(group) {
        "" if kind != "PersistentVolumeClaim" => {
            errors.invalid(path, kind, "must be 'PersistentVolumeClaim' when referencing the default apiGroup");
        }
        "" => {}
        group => check(errors, &path.child("apiGroup"), group, names::dns1123_subdomain(group)),
    }
}

/// `ValidatePersistentVolumeClaimUpdate`, excluding metadata.
pub fn claim_update(errors: &mut Errors, new: &PersistentVolumeClaim, old: &PersistentVolumeClaim) {
    let default = PersistentVolumeClaimSpec::default();
    let (spec, before) = (new.spec.as_ref().unwrap_or(&default), old.spec.as_ref().unwrap_or(&default));
    let path = &Path::root("spec");
    claim_spec(errors, path, spec);
    let storage = |spec: &PersistentVolumeClaimSpec| {
        let requests = spec.resources.as_ref().and_then(|resources| resources.requests.as_ref());
        requests.and_then(|requests| requests.get("storage")).cloned()
    };
    let mut munged = spec.clone();
    if text(before.volume_name.as_ref()).is_empty() {
        munged.volume_name.clone_from(&before.volume_name);
    }
    if may_get_class(errors, new, old) {
        munged.storage_class_name = None;
    }
    if new.status.as_ref().is_some_and(|status| text(status.phase.as_ref()) == "Bound") {
        if let (Some(resources), Some(size)) = (&mut munged.resources, storage(before)) {
            resources.requests.get_or_insert_default().insert("storage".to_owned(), size);
        }
        munged.volume_attributes_class_name.clone_from(&before.volume_attributes_class_name);
    }
    if munged != *before {
        let detail =
            "spec is immutable after creation except resources.requests and volumeAttributesClassName for bound claims";
        errors.forbidden(path, detail);
    }
    let size = |quantity: Option<_>| quantity.as_ref().map(Quantity::of).unwrap_or_default();
    let capacity = old.status.as_ref().and_then(|status| status.capacity.as_ref()?.get("storage").cloned());
    let (new_size, old_size) = (size(storage(spec)), size(storage(before)));
    if new_size < old_size && new_size <= size(capacity) {
        errors.forbidden(&path.child("resources.requests.storage"), "field can not be less than status.capacity");
    }
    immutable(errors, &Path::root("volumeMode"), &spec.volume_mode, &before.volume_mode);
    let applied = old.status.as_ref().and_then(|status| status.current_volume_attributes_class_name.as_ref());
    if applied.is_some() && spec.volume_attributes_class_name != before.volume_attributes_class_name {
        let nothing = match spec.volume_attributes_class_name.as_deref() {
            None => "nil",
            Some("") => "empty string",
            Some(_) => return,
        };
        let detail =
            format!("update to {nothing} is forbidden when status.currentVolumeAttributesClassName is not nil");
        errors.forbidden(&path.child("volumeAttributesClassName"), &detail);
    }
}

/// Whether a PVC without a class may be given this one. The deprecated annotation must stay unchanged.
fn may_get_class(errors: &mut Errors, new: &PersistentVolumeClaim, old: &PersistentVolumeClaim) -> bool {
    const ANNOTATION: &str = "volume.beta.kubernetes.io/storage-class";
    fn annotated(claim: &PersistentVolumeClaim) -> Option<&String> {
        claim.metadata.annotations.as_ref()?.get(ANNOTATION)
    }
    fn class(claim: &PersistentVolumeClaim) -> Option<&String> {
        claim.spec.as_ref()?.storage_class_name.as_ref()
    }
    let (now, was) = (annotated(new), annotated(old));
    let is_free = class(old).is_none() && was.is_none_or(|was| class(new) == Some(was));
    if text(now) != text(was) && !(is_free && was.is_some() && now.is_none()) {
        let metadata = Path::root("metadata.annotations");
        errors.invalid(&metadata.child(ANNOTATION), text(now), IMMUTABLE);
    }
    is_free
}

/// `ValidatePersistentVolumeClaimStatusUpdate`, excluding metadata.
pub(crate) fn claim_status(errors: &mut Errors, claim: &PersistentVolumeClaim) {
    const STATES: &[&str] = &[
        "ControllerResizeInProgress",
        "ControllerResizeInfeasible",
        "NodeResizeInProgress",
        "NodeResizeInfeasible",
        "NodeResizePending",
    ];
    let Some(status) = &claim.status else { return };
    let path = &Path::root("status");
    let place = &path.child("allocatedResourceStatuses");
    for (name, state) in status.allocated_resource_statuses.iter().flatten() {
        claimed(errors, place, name);
        if !STATES.contains(&state.as_str()) {
            errors.not_supported(place, name, STATES);
        }
    }
    let place = &path.child("allocatedResources");
    status.allocated_resources.iter().flatten().for_each(|(name, _)| claimed(errors, place, name));
    for (field, amounts) in [("capacity", &status.capacity), ("allocatedResources", &status.allocated_resources)] {
        let path = path.child(field);
        for (name, amount) in amounts.iter().flatten().filter(|(_, amount)| Quantity::of(amount).is_negative()) {
            errors.invalid(&path.key(name), Quantity::of(amount).value(), "must be a valid resource quantity");
        }
    }
}

/// The resource must be `storage` or have a third-party prefix.
fn claimed(errors: &mut Errors, path: &Path<'_>, name: &str) {
    let messages = names::qualified_name(name);
    if messages.is_empty() && resources::is_native(name) {
        one_of(errors, path, name, &["storage"]);
    }
    check(errors, path, name, messages);
}

/// The volume's source: every field of the specification that names a kind of storage.
fn source(spec: &PersistentVolumeSpec) -> PersistentVolumeSpec {
    PersistentVolumeSpec {
        access_modes: None,
        capacity: None,
        claim_ref: None,
        mount_options: None,
        node_affinity: None,
        persistent_volume_reclaim_policy: None,
        storage_class_name: None,
        volume_attributes_class_name: None,
        volume_mode: None,
        ..spec.clone()
    }
}

/// `ValidatePersistentVolumeSpec`. A CSI source that equals the one in `former` is not validated again: older releases
/// accepted more, and finalizers must remain removable.
pub fn volume_spec(errors: &mut Errors, spec: &PersistentVolumeSpec, former: Option<&PersistentVolumeSpec>) {
    let path = &Path::root("spec");
    let modes = spec.access_modes.as_deref().unwrap_or_default();
    if modes.is_empty() {
        errors.required(&path.child("accessModes"), "");
    }
    access_modes(errors, &path.child("accessModes"), modes);
    let capacity = path.child("capacity");
    match spec.capacity.as_ref().filter(|capacity| !capacity.is_empty()) {
        None => errors.required(&capacity, ""),
        Some(amounts) => {
            if amounts.len() > 1 || !amounts.contains_key("storage") {
                errors.not_supported(&capacity, shown(amounts), &["storage"]);
            }
            for (name, amount) in amounts.iter().filter(|(_, amount)| Quantity::of(amount) <= Quantity::ZERO) {
                errors.invalid(&capacity.key(name), &amount.0, "must be greater than zero");
            }
        }
    }
    let policy = text(spec.persistent_volume_reclaim_policy.as_ref());
    let policies = ["Delete", "Recycle", "Retain"];
    one_of(errors, &path.child("persistentVolumeReclaimPolicy"), policy, &policies);
    if let Some(affinity) = &spec.node_affinity {
        let path = path.child("nodeAffinity.required");
        match &affinity.required {
            Some(selector) => super::pod::node_selector(errors, &path, selector),
            None => errors.required(&path, "must specify required node constraints"),
        }
    }
    sources::source(errors, path, spec);
    if let Some(csi) = spec.csi.as_ref().filter(|csi| former.and_then(|former| former.csi.as_ref()) != Some(*csi)) {
        csi_source(errors, &path.child("csi"), csi);
    }
    class_name(errors, &path.child("storageClassName"), spec.storage_class_name.as_ref());
    if let Some(mode) = &spec.volume_mode {
        one_of(errors, &path.child("volumeMode"), mode, VOLUME_MODES);
    }
    if let Some(class) = &spec.volume_attributes_class_name {
        if class.is_empty() {
            errors.required(&path.child("volumeAttributesClassName"), "an empty string is disallowed");
        }
        class_name(errors, &path.child("volumeAttributesClassName"), Some(class));
        if spec.csi.is_none() {
            errors.required(&path.child("csi"), "has to be specified when using volumeAttributesClassName");
        }
    }
}

fn csi_source(errors: &mut Errors, path: &Path<'_>, csi: &CSIPersistentVolumeSource) {
    driver_name(errors, &path.child("driver"), &csi.driver);
    if csi.volume_handle.is_empty() {
        errors.required(&path.child("volumeHandle"), "");
    }
    let secrets = [
        ("controllerPublishSecretRef", &csi.controller_publish_secret_ref),
        ("controllerExpandSecretRef", &csi.controller_expand_secret_ref),
        ("nodePublishSecretRef", &csi.node_publish_secret_ref),
        ("nodeExpandSecretRef", &csi.node_expand_secret_ref),
    ];
    for (field, secret) in secrets.into_iter().filter_map(|(field, secret)| Some((field, secret.as_ref()?))) {
        sources::secret(errors, &path.child(field), secret);
    }
}

/// The old source with the new expansion Secret, which may be added later.
fn expandable(mut former: PersistentVolumeSpec, new: &PersistentVolumeSpec) -> PersistentVolumeSpec {
    if let (Some(csi), Some(now)) = (&mut former.csi, &new.csi)
        && csi.controller_expand_secret_ref.is_none()
    {
        csi.controller_expand_secret_ref.clone_from(&now.controller_expand_secret_ref);
    }
    former
}

/// Beta node labels and their GA names.
const NEWER: &[(&str, &str)] = &[
    ("failure-domain.beta.kubernetes.io/zone", "topology.kubernetes.io/zone"),
    ("failure-domain.beta.kubernetes.io/region", "topology.kubernetes.io/region"),
    ("beta.kubernetes.io/os", "kubernetes.io/os"),
    ("beta.kubernetes.io/arch", "kubernetes.io/arch"),
    ("beta.kubernetes.io/instance-type", "node.kubernetes.io/instance-type"),
];

/// The volume's old node affinity, with deprecated labels renamed wherever the new affinity uses their replacements.
fn by_newer_labels(former: &VolumeNodeAffinity, now: &VolumeNodeAffinity) -> VolumeNodeAffinity {
    let mut former = former.clone();
    let terms = former.required.iter_mut().flat_map(|selector| selector.node_selector_terms.iter_mut());
    let now = now.required.iter().flat_map(|selector| selector.node_selector_terms.iter());
    let now = now.flat_map(|term| term.match_expressions.iter().flatten());
    for (one, now) in terms.flat_map(|term| term.match_expressions.iter_mut().flatten()).zip(now) {
        if NEWER.contains(&(one.key.as_str(), now.key.as_str())) {
            one.key.clone_from(&now.key);
        }
    }
    former
}

/// `ValidatePersistentVolumeUpdate`, excluding metadata.
pub fn volume_update(errors: &mut Errors, new: &PersistentVolume, old: &PersistentVolume) {
    let default = PersistentVolumeSpec::default();
    let (new, old) = (new.spec.as_ref().unwrap_or(&default), old.spec.as_ref().unwrap_or(&default));
    volume_spec(errors, new, Some(old));
    let path = Path::root("spec");
    if source(new) != expandable(source(old), new) {
        let detail = "spec.persistentvolumesource is immutable after creation";
        errors.forbidden(&path.child("persistentvolumesource"), detail);
    }
    immutable(errors, &Path::root("volumeMode"), &new.volume_mode, &old.volume_mode);
    if let Some(former) = &old.node_affinity
        && new.node_affinity.as_ref().is_none_or(|now| *now != by_newer_labels(former, now))
    {
        let detail = format!("{IMMUTABLE}, except for updating from beta label to GA");
        errors.invalid(&Path::root("nodeAffinity"), shown(&new.node_affinity), &detail);
    }
    if old.volume_attributes_class_name.is_some() && new.volume_attributes_class_name.is_none() {
        errors.forbidden(&path.child("volumeAttributesClassName"), "update from non-nil value to nil is forbidden");
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn ratcheted_csi_source_allows_finalizer_removal() {
        let volume = |driver: &str| -> PersistentVolume {
            let csi = json!({"driver": driver, "volumeHandle": "h", "nodePublishSecretRef": {"name": "s"}});
            let spec = json!({"accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"}, "csi": csi,
                              "persistentVolumeReclaimPolicy": "Retain"});
            serde_json::from_value(json!({"metadata": {"name": "v"}, "spec": spec})).unwrap()
        };
        let faults = |new: &PersistentVolume, old: &PersistentVolume| {
            let mut errors = Errors::default();
            volume_update(&mut errors, new, old);
            errors.len()
        };
        assert_eq!(faults(&volume("a_b"), &volume("a_b")), 0);
        assert_ne!(faults(&volume("a_b"), &volume("a")), 0);
    }

    #[test]
    fn node_affinity_may_move_from_beta_to_ga_labels() {
        let faults = |now: &str, was: &str| {
            let [now, was] = [now, was].map(|key| -> PersistentVolume {
                let term = json!({"matchExpressions": [{"key": key, "operator": "In", "values": ["a"]}]});
                let spec = json!({"accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"}, "hostPath": {"path": "/a"},
                    "persistentVolumeReclaimPolicy": "Retain", "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}}});
                serde_json::from_value(json!({"metadata": {"name": "v"}, "spec": spec})).unwrap()
            });
            let mut errors = Errors::default();
            volume_update(&mut errors, &now, &was);
            errors.len()
        };
        let (beta, ga) = NEWER[0];
        assert_eq!((faults(ga, ga), faults(ga, beta), faults(beta, ga), faults("a", beta)), (0, 0, 1, 1));
    }

    #[test]
    fn pvc_class_may_be_set_from_its_annotation() {
        let claim = |class: Option<&str>, annotation: Option<&str>| -> PersistentVolumeClaim {
            let metadata =
                json!({"annotations": {"volume.beta.kubernetes.io/storage-class": annotation.unwrap_or_default()}});
            let metadata = if annotation.is_some() { metadata } else { json!({}) };
            let spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}, "storageClassName": class});
            serde_json::from_value(json!({"metadata": metadata, "spec": spec})).unwrap()
        };
        let faults = |new: &PersistentVolumeClaim, old: &PersistentVolumeClaim| {
            let mut errors = Errors::default();
            claim_update(&mut errors, new, old);
            errors.len()
        };
        let (none, fast, slow) = (claim(None, None), claim(Some("fast"), None), claim(Some("slow"), None));
        assert_eq!((faults(&fast, &none), faults(&fast, &slow), faults(&none, &fast)), (0, 1, 1));
        let old = claim(None, Some("fast"));
        assert_eq!((faults(&fast, &old), faults(&claim(Some("fast"), Some("fast")), &old)), (0, 0));
        assert_eq!((faults(&slow, &old), faults(&none, &old)), (2, 1), "class and annotation, the annotation");
    }

    #[test]
    fn expand_secret_can_be_added_but_not_changed() {
        let volume = |secret: Option<&str>| -> PersistentVolume {
            let secret = secret.map(|name| json!({"name": name, "namespace": "ns"}));
            let csi = json!({"driver": "d", "volumeHandle": "h", "controllerExpandSecretRef": secret});
            let spec = json!({"accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"}, "csi": csi,
                              "persistentVolumeReclaimPolicy": "Retain"});
            serde_json::from_value(json!({"metadata": {"name": "v"}, "spec": spec})).unwrap()
        };
        let faults = |new: Option<&str>, old: Option<&str>| {
            let mut errors = Errors::default();
            volume_update(&mut errors, &volume(new), &volume(old));
            errors.len()
        };
        assert_eq!((faults(Some("s"), None), faults(None, Some("s")), faults(Some("t"), Some("s"))), (0, 1, 1));
    }
}
