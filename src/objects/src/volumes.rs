//! PersistentVolume binding: the annotations shared by the binder, the scheduler and provisioners, volume matching, and
//! the names of CSI volumes and attachments.
//!
//! The binder (`controllers::volumes`) and the scheduler must use the same rules, or they would undo each other's work.

pub use crate::compat::in_volumes::*;
use std::cmp::Reverse;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::local_volumes::PROVISIONER;
use crate::quantity::Quantity;
use crate::selector::Selector;
use crate::snapshots;

/// On a PVC: it has been bound and is never rebound.
pub const BIND_COMPLETED: &str = "pv.kubernetes.io/bind-completed";
/// On a PV or PVC: the controller, not the user, chose the binding.
pub const BOUND_BY_CONTROLLER: &str = "pv.kubernetes.io/bound-by-controller";
/// On a PV: the provisioner that created it.
pub const PROVISIONED_BY: &str = "pv.kubernetes.io/provisioned-by";
/// On a PV: the CSI driver that it was migrated to.
pub const MIGRATED_TO: &str = "pv.kubernetes.io/migrated-to";
/// On a claim: the node its first pod is to run on. The provisioner removes it when it cannot serve that node.
pub const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";
/// On a PVC: the provisioner that should create its volume. Provisioners read either annotation.
pub const PROVISIONERS: [&str; 2] =
    ["volume.beta.kubernetes.io/storage-provisioner", "volume.kubernetes.io/storage-provisioner"];
/// On an expanded PV: the size of its file system before the resize.
pub const SIZE_BEFORE: &str = "volume.alpha.kubernetes.io/pre-resize-capacity";
/// The provisioner of classes with manually created volumes.
pub const NO_PROVISIONER: &str = "kubernetes.io/no-provisioner";

const CLASS: &str = "volume.beta.kubernetes.io/storage-class";
const DEFAULT_CLASS: [&str; 2] =
    ["storageclass.kubernetes.io/is-default-class", "storageclass.beta.kubernetes.io/is-default-class"];

/// Precedes the driver name in a unique volume name.
const CSI_VOLUME_PREFIX: &str = "kubernetes.io/csi/";

/// The name of a CSI volume in a Node's status.
pub fn unique_name(driver: &str, handle: &str) -> String {
    format!("{CSI_VOLUME_PREFIX}{driver}^{handle}")
}

/// The name of the VolumeAttachment for a CSI volume on a node.
pub fn attachment_name(driver: &str, handle: &str, node: &str) -> String {
    format!("csi-{:x}", Sha256::digest(format!("{handle}{driver}{node}")))
}

/// The VolumeAttachment name for a [`unique_name`], or `None` if it is not a CSI volume.
pub fn attachment_of(unique: &str, node: &str) -> Option<String> {
    let (driver, handle) = unique.strip_prefix(CSI_VOLUME_PREFIX)?.split_once('^')?;
    Some(attachment_name(driver, handle, node))
}

pub fn annotation<'a>(meta: &'a ObjectMeta, key: &str) -> Option<&'a str> {
    meta.annotations.as_ref()?.get(key).map(String::as_str)
}

/// The storage class that a PVC requests. An explicit empty class differs from `None`: the default class does not
/// replace it.
pub fn requested_class(claim: &PersistentVolumeClaim) -> Option<&str> {
    let named = || claim.spec.as_ref()?.storage_class_name.as_deref();
    annotation(&claim.metadata, CLASS).or_else(named)
}

/// The class of a claim, empty where it has none.
pub fn class_of(claim: &PersistentVolumeClaim) -> &str {
    requested_class(claim).unwrap_or_default()
}

/// The class of a volume, empty where it has none.
pub fn class_of_volume(volume: &PersistentVolume) -> &str {
    let named = || volume.spec.as_ref()?.storage_class_name.as_deref();
    annotation(&volume.metadata, CLASS).or_else(named).unwrap_or_default()
}

/// The PVC's `spec.volumeName`, set by the user or by binding.
pub fn volume_of(claim: &PersistentVolumeClaim) -> Option<&str> {
    claim.spec.as_ref()?.volume_name.as_deref().filter(|name| !name.is_empty())
}

/// Whether the PVC's binding is complete.
pub fn is_bound(claim: &PersistentVolumeClaim) -> bool {
    volume_of(claim).is_some() && annotation(&claim.metadata, BIND_COMPLETED).is_some()
}

/// Whether the PVC is bound and its status reports that. Nodes rely on the status, which is written last.
pub fn is_ready(claim: &PersistentVolumeClaim) -> bool {
    is_bound(claim) && claim.status.as_ref().and_then(|status| status.phase.as_deref()) == Some("Bound")
}

/// Whether the class has `volumeBindingMode: WaitForFirstConsumer`.
pub fn waits_for_consumer(class: &StorageClass) -> bool {
    class.volume_binding_mode.as_deref() == Some("WaitForFirstConsumer")
}

/// Whether the PVC is cloned from another PVC or restored from a snapshot. Volume populators handle other data sources.
pub fn is_copy(claim: &PersistentVolumeClaim) -> bool {
    let source = claim.spec.as_ref().and_then(|spec| spec.data_source_ref.as_ref());
    let kind = source.map(|source| (source.api_group.as_deref().unwrap_or_default(), source.kind.as_str()));
    matches!(kind, Some(("", "PersistentVolumeClaim") | (snapshots::GROUP, "VolumeSnapshot")))
}

/// Whether a PVC is bound only after its first pod is scheduled. A clone by the built-in provisioner is bound
/// immediately, on its source's node; otherwise the pod's other PVCs could be bound on another node and the pod would
/// never run.
pub fn awaits_consumer(claim: &PersistentVolumeClaim, class: &StorageClass) -> bool {
    waits_for_consumer(class) && !(class.provisioner == PROVISIONER && is_copy(claim))
}

/// The newest default class. Ties are broken by name.
pub fn default_class<'a>(classes: impl IntoIterator<Item = &'a StorageClass>) -> Option<&'a str> {
    let marked = |class: &&StorageClass| {
        DEFAULT_CLASS.iter().any(|key| annotation(&class.metadata, key).is_some_and(|value| value == "true"))
    };
    let rank = |class: &&StorageClass| {
        let created = class.metadata.creation_timestamp.as_ref().map(|time| time.0);
        (created, Reverse(class.metadata.name.clone()))
    };
    classes.into_iter().filter(marked).max_by_key(rank)?.metadata.name.as_deref()
}

/// The storage size that the PVC requests.
pub fn requested(claim: &PersistentVolumeClaim) -> Quantity {
    let requests = claim.spec.as_ref().and_then(|spec| spec.resources.as_ref()?.requests.as_ref());
    requests.and_then(|requests| requests.get("storage")).map(Quantity::of).unwrap_or_default()
}

pub fn capacity(volume: &PersistentVolume) -> Quantity {
    let capacity = volume.spec.as_ref().and_then(|spec| spec.capacity.as_ref());
    capacity.and_then(|capacity| capacity.get("storage")).map(Quantity::of).unwrap_or_default()
}

/// Whether the PV is bound or pre-bound to this PVC. A `claimRef` without a UID matches any PVC of that name.
pub fn belongs_to(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> bool {
    let Some(owner) = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref()) else { return false };
    let uid = owner.uid.as_deref().filter(|uid| !uid.is_empty());
    owner.name == claim.metadata.name
        && owner.namespace == claim.metadata.namespace
        && uid.is_none_or(|uid| claim.metadata.uid.as_deref() == Some(uid))
}

/// Whether the PVC and PV are bound to each other. `spec.volumeName` alone could name another user's volume.
pub fn are_bound(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> bool {
    let owner = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref());
    let uid = owner.and_then(|owner| owner.uid.as_deref()).filter(|uid| !uid.is_empty());
    uid.is_some() && uid == claim.metadata.uid.as_deref() && volume_of(claim) == volume.metadata.name.as_deref()
}

pub fn is_claimed(volume: &PersistentVolume) -> bool {
    volume.spec.as_ref().is_some_and(|spec| spec.claim_ref.is_some())
}

/// Whether the volume modes (Filesystem or Block) of the PV and the PVC differ.
pub fn modes_differ(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> bool {
    let mode = |mode: Option<&String>| mode.map_or("Filesystem", String::as_str).to_owned();
    let of_volume = mode(volume.spec.as_ref().and_then(|spec| spec.volume_mode.as_ref()));
    of_volume != mode(claim.spec.as_ref().and_then(|spec| spec.volume_mode.as_ref()))
}

/// Why the PV that the PVC names cannot be bound to it, in upstream's words.
pub fn mismatch(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> Option<String> {
    let name = volume.metadata.name.as_deref().unwrap_or_default();
    let fixed = |text: &str| Some(text.to_owned());
    if volume.metadata.deletion_timestamp.is_some() {
        return Some(format!("the volume is marked for deletion {name:?}"));
    }
    if capacity(volume) < requested(claim) {
        return fixed("requested PV is too small");
    }
    if class_of_volume(volume) != class_of(claim) {
        return fixed("storageClassName does not match");
    }
    if attributes_differ(volume, claim) {
        return fixed("volumeAttributesClassName does not match");
    }
    if modes_differ(volume, claim) {
        return fixed("incompatible volumeMode");
    }
    extra_modes(volume, claim).is_none().then(|| "incompatible accessMode".to_owned())
}

fn attributes_differ(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> bool {
    let of_volume = volume.spec.as_ref().and_then(|spec| spec.volume_attributes_class_name.as_deref());
    let of_claim = claim.spec.as_ref().and_then(|spec| spec.volume_attributes_class_name.as_deref());
    of_volume.unwrap_or_default() != of_claim.unwrap_or_default()
}

/// How many access modes the PV has beyond those that the PVC requests; `None` if it lacks one.
fn extra_modes(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> Option<usize> {
    let has = volume.spec.as_ref().and_then(|spec| spec.access_modes.as_deref()).unwrap_or_default();
    let wants = claim.spec.as_ref().and_then(|spec| spec.access_modes.as_deref()).unwrap_or_default();
    wants.iter().all(|mode| has.contains(mode)).then(|| has.iter().filter(|mode| !wants.contains(mode)).count())
}

/// Matches PVs against a PVC whose requirements are parsed once.
#[derive(Debug)]
pub struct VolumeMatcher<'a> {
    claim: &'a PersistentVolumeClaim,
    size: Quantity,
    class: &'a str,
    selector: Selector,
}

/// Lower is better: fewer extra access modes, then smaller capacity, then the name.
pub type Fit = (usize, Quantity, String);

impl<'a> VolumeMatcher<'a> {
    /// An invalid selector matches nothing.
    pub fn new(claim: &'a PersistentVolumeClaim) -> Self {
        let selector = match claim.spec.as_ref().and_then(|spec| spec.selector.as_ref()) {
            Some(selector) => Selector::from_label_selector(Some(selector)).unwrap_or_else(|_| Selector::nothing()),
            None => Selector::everything(),
        };
        Self { claim, size: requested(claim), class: class_of(claim), selector }
    }

    fn could_hold(&self, volume: &PersistentVolume) -> bool {
        volume.metadata.deletion_timestamp.is_none()
            && !attributes_differ(volume, self.claim)
            && !modes_differ(volume, self.claim)
            && capacity(volume) >= self.size
    }

    /// Whether the PV was provisioned for or pre-bound to the PVC, and satisfies it.
    pub fn owns(&self, volume: &PersistentVolume) -> bool {
        belongs_to(volume, self.claim) && self.could_hold(volume)
    }

    /// How well a free volume suits the claim; `None` if it does not.
    pub fn fit(&self, volume: &PersistentVolume) -> Option<Fit> {
        let available = volume.status.as_ref().and_then(|status| status.phase.as_deref()) == Some("Available");
        let suits = available
            && !is_claimed(volume)
            && class_of_volume(volume) == self.class
            && self.selector.matches_labels(volume.metadata.labels.as_ref())
            && self.could_hold(volume);
        let extra = extra_modes(volume, self.claim).filter(|_| suits)?;
        Some((extra, capacity(volume), volume.metadata.name.clone().unwrap_or_default()))
    }
}

/// The merge patch that binds a PV to a PVC, or `None` if it is bound already. A PV that the user pre-bound does not
/// get the bound-by-controller annotation.
pub fn binding(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> Option<Value> {
    let (owner, meta) = (volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref()), &claim.metadata);
    let kept = belongs_to(volume, claim);
    if kept && owner.is_some_and(|owner| owner.uid == meta.uid) {
        return None;
    }
    let mut patch = json!({
        "metadata": {"uid": volume.metadata.uid, "resourceVersion": volume.metadata.resource_version},
        "spec": {"claimRef": {
            "apiVersion": "v1", "kind": "PersistentVolumeClaim", "namespace": meta.namespace, "name": meta.name,
            "uid": meta.uid, "resourceVersion": meta.resource_version,
        }},
    });
    if !kept {
        patch["metadata"]["annotations"] = json!({BOUND_BY_CONTROLLER: "yes"});
    }
    Some(patch)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn claim(spec: &Value) -> PersistentVolumeClaim {
        let mut claim = json!({
            "metadata": {"name": "data", "namespace": "ns", "uid": "c1"},
            "spec": {"accessModes": ["ReadWriteOnce"], "storageClassName": "manual",
                     "resources": {"requests": {"storage": "5Gi"}}},
        });
        crate::patch::merge_patch(&mut claim["spec"], spec.clone());
        serde_json::from_value(claim).unwrap()
    }

    fn volume(name: &str, spec: &Value) -> PersistentVolume {
        let mut volume = json!({
            "metadata": {"name": name, "uid": name, "labels": {"disk": name}},
            "spec": {"accessModes": ["ReadWriteOnce"], "storageClassName": "manual", "capacity": {"storage": "5Gi"}},
            "status": {"phase": "Available"},
        });
        crate::patch::merge_patch(&mut volume["spec"], spec.clone());
        serde_json::from_value(volume).unwrap()
    }

    #[test]
    fn the_smallest_volume_that_suffices_is_the_best() {
        let claim = claim(&json!({}));
        let seeker = VolumeMatcher::new(&claim);
        let sized = |name: &str, size: &str| volume(name, &json!({"capacity": {"storage": size}}));
        let volumes = [sized("small", "4Gi"), sized("large", "100Gi"), sized("right", "6Gi"), sized("more", "7Gi")];
        let best = volumes.iter().filter_map(|volume| seeker.fit(volume)).min().unwrap();
        assert_eq!(best.2, "right");
        let shared = volume("shared", &json!({"accessModes": ["ReadWriteOnce", "ReadWriteMany"]}));
        assert!(seeker.fit(&shared).unwrap() > best, "what others need is left to them");
    }

    #[test]
    fn matches_every_claim_requirement() {
        let plain = volume("v", &json!({}));
        for (wish, fits) in [
            (json!({}), true),
            (json!({"storageClassName": "other"}), false),
            (json!({"storageClassName": null}), false),
            (json!({"accessModes": ["ReadWriteMany"]}), false),
            (json!({"volumeMode": "Block"}), false),
            (json!({"volumeMode": "Filesystem"}), true),
            (json!({"volumeAttributesClassName": "gold"}), false),
            (json!({"selector": {"matchLabels": {"disk": "v"}}}), true),
            (json!({"selector": {"matchLabels": {"disk": "w"}}}), false),
            (json!({"resources": {"requests": {"storage": "6Gi"}}}), false),
        ] {
            assert_eq!(VolumeMatcher::new(&claim(&wish)).fit(&plain).is_some(), fits, "{wish}");
        }
        let mut pending = plain.clone();
        pending.status.as_mut().unwrap().phase = Some("Released".into());
        assert!(VolumeMatcher::new(&claim(&json!({}))).fit(&pending).is_none());
    }

    #[test]
    fn prebound_volume_matches_only_its_claim() {
        let claim = claim(&json!({}));
        let kept = |uid: Option<&str>, name: &str| {
            volume("v", &json!({"claimRef": {"namespace": "ns", "name": name, "uid": uid}}))
        };
        let seeker = VolumeMatcher::new(&claim);
        assert!(seeker.owns(&kept(None, "data")) && seeker.owns(&kept(Some("c1"), "data")));
        assert!(!seeker.owns(&kept(Some("earlier"), "data")) && !seeker.owns(&kept(None, "other")));
        assert!(seeker.fit(&kept(None, "data")).is_none(), "it is not free");

        let by_user = binding(&kept(None, "data"), &claim).unwrap();
        assert!(by_user["metadata"]["annotations"].is_null());
        assert_eq!(by_user["spec"]["claimRef"]["uid"], "c1");
        let by_binder = binding(&volume("v", &json!({})), &claim).unwrap();
        assert_eq!(by_binder["metadata"]["annotations"][BOUND_BY_CONTROLLER], "yes");
        assert_eq!(binding(&kept(Some("c1"), "data"), &claim), None);
    }

    #[test]
    fn naming_another_claims_volume_does_not_bind() {
        let claim = claim(&json!({"volumeName": "v"}));
        let owned = |uid: Value| volume("v", &json!({"claimRef": {"namespace": "ns", "name": "data", "uid": uid}}));
        assert!(are_bound(&owned(json!("c1")), &claim));
        assert!(!are_bound(&owned(json!("other")), &claim) && !are_bound(&owned(Value::Null), &claim));
        assert!(!are_bound(&volume("v", &json!({})), &claim));
    }

    #[test]
    fn a_named_volume_that_does_not_suit_is_refused_with_the_reason() {
        let plain = claim(&json!({}));
        for (spec, reason) in [
            (json!({"capacity": {"storage": "1Gi"}}), "requested PV is too small"),
            (json!({"storageClassName": "other"}), "storageClassName does not match"),
            (json!({"volumeMode": "Block"}), "incompatible volumeMode"),
            (json!({"accessModes": ["ReadOnlyMany"]}), "incompatible accessMode"),
        ] {
            assert_eq!(mismatch(&volume("v", &spec), &plain).as_deref(), Some(reason));
        }
        assert_eq!(mismatch(&volume("v", &json!({})), &plain), None);
    }

    #[test]
    fn attachments_are_named_as_external_attachers_expect() {
        // `printf hd.examplen | sha256sum`.
        let name = "csi-c9bcba1d279a5fa4fd20367ba087d6e8df4e8a5e822d1104a6acc787250602ba";
        assert_eq!(attachment_name("d.example", "h", "n"), name);
        assert_eq!(unique_name("d.example", "h"), "kubernetes.io/csi/d.example^h");
        assert_eq!(attachment_of("kubernetes.io/csi/d.example^h", "n").as_deref(), Some(name));
        assert_eq!(attachment_of("kubernetes.io/nfs/d.example^h", "n"), None);
    }

    #[test]
    fn the_newest_default_class_wins() {
        let class = |name: &str, created: &str, default: &str| -> StorageClass {
            let annotations = json!({"storageclass.kubernetes.io/is-default-class": default});
            let metadata = json!({"name": name, "creationTimestamp": created, "annotations": annotations});
            serde_json::from_value(json!({"metadata": metadata, "provisioner": "p"})).unwrap()
        };
        let classes = [
            class("old", "2026-01-01T00:00:00Z", "true"),
            class("b", "2026-02-01T00:00:00Z", "true"),
            class("a", "2026-02-01T00:00:00Z", "true"),
            class("none", "2026-03-01T00:00:00Z", "false"),
        ];
        assert_eq!(default_class(&classes), Some("a"));
        assert_eq!(default_class(&classes[3..]), None);
    }
}
