//! Decides the next step for one PVC. No I/O. The cases and their wording follow upstream's PV controller.

use client::EventType;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use objects::local_volumes::{MAINTENANCE, NODE, SIZE, SOURCE, is_local, non_empty_value};
use objects::quantity::Quantity;
use objects::volumes::{
    BIND_COMPLETED, BOUND_BY_CONTROLLER, SELECTED_NODE, SIZE_BEFORE, annotation, awaits_consumer, belongs_to, class_of,
    is_claimed, mismatch, requested, requested_class, volume_of,
};
use serde_json::{Value, json};

/// A PVC and its related objects.
pub(super) struct ClaimState<'a> {
    pub(super) claim: &'a PersistentVolumeClaim,
    pub(super) class: Option<&'a StorageClass>,
    pub(super) default_class: Option<&'a str>,
    /// The volume that the claim names.
    pub(super) named: Option<&'a PersistentVolume>,
    /// For a PVC without `volumeName`: whether a pre-bound or available PV matches.
    pub(super) found: bool,
    /// Pods without a node that use the claim.
    pub(super) pods: &'a [String],
    /// A pod that uses the PVC and was assigned a node without the scheduler.
    pub(super) placed: Option<&'a str>,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step {
    Nothing,
    /// Bind it to the volume that it names or that was found, or complete that.
    Bind,
    /// Its volume, and the data, are gone.
    MarkLost(ClaimEvent),
    /// It stays pending until something changes.
    Wait(Option<ClaimEvent>),
    /// The PVC has no StorageClass, and a default class now exists.
    SetDefaultClass(String),
    /// Request a volume from this provisioner.
    Provision(String),
}

/// An event for the PVC.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct ClaimEvent {
    pub(super) kind: EventType,
    pub(super) reason: &'static str,
    pub(super) text: String,
}

fn warning(reason: &'static str, text: impl Into<String>) -> ClaimEvent {
    ClaimEvent { kind: EventType::Warning, reason, text: text.into() }
}

fn normal(reason: &'static str, text: impl Into<String>) -> ClaimEvent {
    ClaimEvent { kind: EventType::Normal, reason, text: text.into() }
}

pub(super) fn decide(view: &ClaimState<'_>) -> Step {
    if annotation(&view.claim.metadata, BIND_COMPLETED).is_some() {
        return sync_bound(view);
    }
    if view.claim.metadata.deletion_timestamp.is_some() {
        return Step::Nothing;
    }
    match volume_of(view.claim) {
        Some(name) => sync_pre_bound(view, name),
        None if view.found => Step::Bind,
        None => sync_unmatched(view),
    }
}

fn sync_bound(view: &ClaimState<'_>) -> Step {
    const LOST: &str = "ClaimLost";
    if volume_of(view.claim).is_none() {
        let text = "Bound claim has lost reference to PersistentVolume. Data on the volume is lost!";
        return Step::MarkLost(warning(LOST, text));
    }
    let Some(volume) = view.named else {
        return Step::MarkLost(warning(LOST, "Bound claim has lost its PersistentVolume. Data on the volume is lost!"));
    };
    let owner = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref());
    match owner {
        Some(owner) if owner.uid != view.claim.metadata.uid => {
            let text = "Two claims are bound to the same volume, this one is bound incorrectly";
            Step::MarkLost(warning("ClaimMisbound", text))
        }
        _ => Step::Bind,
    }
}

fn sync_pre_bound(view: &ClaimState<'_>, name: &str) -> Step {
    let Some(volume) = view.named else { return Step::Wait(None) };
    if !is_claimed(volume) {
        return match mismatch(volume, view.claim) {
            Some(why) => {
                let text = format!("Cannot bind to requested volume {name:?}: {why}");
                Step::Wait(Some(warning("VolumeMismatch", text)))
            }
            None => Step::Bind,
        };
    }
    if belongs_to(volume, view.claim) {
        return Step::Bind;
    }
    Step::Wait(Some(warning("FailedBinding", format!("volume {name:?} already bound to a different claim."))))
}

fn sync_unmatched(view: &ClaimState<'_>) -> Step {
    if let (None, Some(class)) = (requested_class(view.claim), view.default_class) {
        return Step::SetDefaultClass(class.to_owned());
    }
    let chosen = annotation(&view.claim.metadata, SELECTED_NODE).is_some();
    if !chosen && view.class.is_some_and(|class| awaits_consumer(view.claim, class)) {
        return Step::Wait(Some(waiting_event(view.pods, view.placed)));
    }
    const FAILED: &str = "ProvisioningFailed";
    match (class_of(view.claim), view.class) {
        ("", _) => {
            let text = "no persistent volumes available for this claim and no storage class is set";
            Step::Wait(Some(normal("FailedBinding", text)))
        }
        (name, None) => Step::Wait(Some(warning(FAILED, format!("storageclass.storage.k8s.io {name:?} not found")))),
        // In-tree provisioners are not supported; their replacements are CSI drivers with other names.
        (_, Some(class)) if class.provisioner.starts_with("kubernetes.io/") => {
            Step::Wait(Some(warning(FAILED, format!("no volume plugin matched name: {}", class.provisioner))))
        }
        (_, Some(class)) => Step::Provision(class.provisioner.clone()),
    }
}

fn waiting_event(pods: &[String], placed: Option<&str>) -> ClaimEvent {
    match (pods, placed) {
        ([], Some(pod)) => warning("WaitForFirstConsumer", bypassed(pod)),
        ([], None) => normal("WaitForFirstConsumer", "waiting for first consumer to be created before binding"),
        ([pod], _) => normal("WaitForPodScheduled", format!("waiting for pod {pod} to be scheduled")),
        (several, _) => {
            normal("WaitForPodScheduled", format!("waiting for pods {} to be scheduled", several.join(",")))
        }
    }
}

/// As upstream, nothing is provisioned in this case. Unlike upstream, an event explains why.
fn bypassed(pod: &str) -> String {
    format!(
        "pod {pod} sets spec.nodeName and bypasses the scheduler, so no node is selected for this volume: use \
         a nodeSelector with kubernetes.io/hostname instead"
    )
}

/// The event while a provisioner is working.
pub(super) fn provisioning(by: &str) -> ClaimEvent {
    let text = format!(
        "Waiting for a volume to be created either by the external provisioner '{by}' or manually by the system \
         administrator. If volume creation is delayed, please verify that the provisioner is running and correctly \
         registered."
    );
    normal("ExternalProvisioning", text)
}

/// The event while a node copies the data source of a local volume. Once the PVC is Bound, its user may change the source.
pub(super) fn copying(claim: &PersistentVolumeClaim, volume: &PersistentVolume) -> Option<ClaimEvent> {
    let has = |name| non_empty_value(&volume.metadata, name).is_some();
    // Under maintenance, the data comes from a backup.
    let is_incomplete = is_local(volume) && has(SOURCE) && !has(SIZE) && !has(MAINTENANCE);
    if !is_incomplete || annotation(&claim.metadata, BIND_COMPLETED).is_some() {
        return None;
    }

    let node = non_empty_value(&volume.metadata, NODE).unwrap_or_default();
    let text = format!("waiting for node {node} to copy the data source; the node must be Ready and upgraded");
    Some(normal("Provisioning", text))
}

/// The event for a bound PVC that requests more than its capacity.
pub(super) fn expansion(claim: &PersistentVolumeClaim) -> Option<ClaimEvent> {
    let status = claim.status.as_ref().filter(|status| status.phase.as_deref() == Some("Bound"))?;
    let has = Quantity::of(status.capacity.as_ref()?.get("storage")?);
    let text = "waiting for an external controller to expand this PVC";
    (requested(claim) > has).then(|| normal("ExternalExpanding", text))
}

/// The merge patch that completes the PVC's binding; `None` if it is complete. It needs no resource version: other
/// annotations may change meanwhile, and `volumeName` is immutable once set.
pub(super) fn binding(claim: &PersistentVolumeClaim, volume: &str) -> Option<Value> {
    let named = volume_of(claim) == Some(volume);
    if named && annotation(&claim.metadata, BIND_COMPLETED).is_some() {
        return None;
    }
    let mut patch = json!({"metadata": {"uid": claim.metadata.uid, "annotations": {BIND_COMPLETED: "yes"}}, "spec": {"volumeName": volume}});
    if !named {
        patch["metadata"]["annotations"][BOUND_BY_CONTROLLER] = "yes".into();
    }
    Some(patch)
}

/// The status patch for a PVC bound to `volume`; `None` if up to date. Capacity and attributes are copied only at
/// binding; later the resizer owns them.
pub(super) fn bound_status(claim: &PersistentVolumeClaim, volume: &PersistentVolume) -> Option<Value> {
    let (status, spec) = (claim.status.clone().unwrap_or_default(), volume.spec.as_ref()?);
    let bound = status.phase.as_deref() == Some("Bound");
    if bound && status.access_modes == spec.access_modes {
        return None;
    }
    let mut new = json!({"phase": "Bound", "accessModes": spec.access_modes});
    if !bound {
        new["capacity"] = match annotation(&volume.metadata, SIZE_BEFORE) {
            Some(size) => json!({"storage": size}),
            None => json!(spec.capacity),
        };
        new["currentVolumeAttributesClassName"] = json!(spec.volume_attributes_class_name);
    }
    Some(json!({"metadata": {"uid": claim.metadata.uid}, "status": new}))
}

/// The status of an unbound PVC; `None` if it already has that status.
pub(super) fn unbound_status(claim: &PersistentVolumeClaim, phase: &str) -> Option<Value> {
    let status = claim.status.clone().unwrap_or_default();
    let empty = status.access_modes.is_none()
        && status.capacity.is_none()
        && status.current_volume_attributes_class_name.is_none();
    if empty && status.phase.as_deref() == Some(phase) {
        return None;
    }
    let new = json!({"phase": phase, "accessModes": null, "capacity": null, "currentVolumeAttributesClassName": null});
    Some(json!({"metadata": {"uid": claim.metadata.uid}, "status": new}))
}

/// Tests of the binder's plan for each PVC state.
#[cfg(test)]
mod tests {
    use super::*;
    use crate::volumes::fixture::{claim, volume};

    fn class(mode: &str, provisioner: &str) -> StorageClass {
        let class = json!({"metadata": {"name": "manual"}, "provisioner": provisioner, "volumeBindingMode": mode});
        serde_json::from_value(class).unwrap()
    }

    fn view(claim: &PersistentVolumeClaim) -> ClaimState<'_> {
        ClaimState { claim, class: None, default_class: None, named: None, found: false, pods: &[], placed: None }
    }

    fn reason(step: &Step) -> &'static str {
        match step {
            Step::MarkLost(message) | Step::Wait(Some(message)) => message.reason,
            other => panic!("no message: {other:?}"),
        }
    }

    fn text(step: Step) -> String {
        match step {
            Step::MarkLost(message) | Step::Wait(Some(message)) => message.text,
            other => panic!("no message: {other:?}"),
        }
    }

    #[test]
    fn unbound_pvc_binds_match_or_provisions() {
        let plain = claim(json!({}));
        assert_eq!(decide(&ClaimState { found: true, ..view(&plain) }), Step::Bind);
        let (now, later) = (class("Immediate", "example.org/disk"), class("WaitForFirstConsumer", "example.org/disk"));
        let provision = Step::Provision("example.org/disk".into());
        assert_eq!(decide(&ClaimState { class: Some(&now), ..view(&plain) }), provision);
        let step = decide(&ClaimState { class: Some(&later), ..view(&plain) });
        assert_eq!(reason(&step), "WaitForFirstConsumer");
        let pods = ["a".to_owned(), "b".to_owned()];
        let step = decide(&ClaimState { class: Some(&later), pods: &pods, ..view(&plain) });
        assert_eq!(text(step), "waiting for pods a,b to be scheduled");
        let step = decide(&ClaimState { class: Some(&later), placed: Some("c"), ..view(&plain) });
        assert!(text(step).starts_with("pod c sets spec.nodeName"));
        let chosen = claim(json!({"metadata": {"annotations": {SELECTED_NODE: "n1"}}}));
        assert_eq!(decide(&ClaimState { class: Some(&later), ..view(&chosen) }), provision);
    }

    #[test]
    fn local_clone_is_provisioned_before_scheduling() {
        let copy = claim(json!({"spec": {"dataSourceRef": {"kind": "PersistentVolumeClaim", "name": "source"}}}));
        let [own, other] =
            [objects::local_volumes::PROVISIONER, "example.org/disk"].map(|by| class("WaitForFirstConsumer", by));
        assert_eq!(decide(&ClaimState { class: Some(&own), ..view(&copy) }), Step::Provision(own.provisioner.clone()));
        assert_eq!(reason(&decide(&ClaimState { class: Some(&other), ..view(&copy) })), "WaitForFirstConsumer");
        assert_eq!(
            reason(&decide(&ClaimState { class: Some(&own), ..view(&claim(json!({}))) })),
            "WaitForFirstConsumer"
        );
    }

    #[test]
    fn unprovisionable_pvc_gets_event() {
        let plain = claim(json!({}));
        assert_eq!(text(decide(&view(&plain))), "storageclass.storage.k8s.io \"manual\" not found");
        let by_hand = class("Immediate", objects::volumes::NO_PROVISIONER);
        assert_eq!(reason(&decide(&ClaimState { class: Some(&by_hand), ..view(&plain) })), "ProvisioningFailed");
        let none = claim(json!({"spec": {"storageClassName": ""}}));
        let step = decide(&ClaimState { default_class: Some("fast"), ..view(&none) });
        assert_eq!(text(step), "no persistent volumes available for this claim and no storage class is set");
    }

    #[test]
    fn assigns_default_class_retroactively() {
        let silent = claim(json!({"spec": {"storageClassName": null}}));
        assert_eq!(reason(&decide(&view(&silent))), "FailedBinding");
        let with_default = ClaimState { default_class: Some("fast"), ..view(&silent) };
        assert_eq!(decide(&with_default), Step::SetDefaultClass("fast".into()));
        assert_eq!(
            decide(&ClaimState { found: true, ..with_default }),
            Step::Bind,
            "a volume without a class is as good"
        );
    }

    #[test]
    fn a_claim_that_names_its_volume_gets_that_one_or_none() {
        let prebound = claim(json!({"spec": {"volumeName": "v"}}));
        assert_eq!(decide(&view(&prebound)), Step::Wait(None));
        let with = |more: Value| decide(&ClaimState { named: Some(&volume("v", more)), ..view(&prebound) });
        assert_eq!(with(json!({})), Step::Bind);
        assert_eq!(with(json!({"spec": {"claimRef": {"namespace": "ns", "name": "data"}}})), Step::Bind);
        let step = with(json!({"spec": {"claimRef": {"namespace": "ns", "name": "other"}}}));
        assert_eq!(text(step), "volume \"v\" already bound to a different claim.");
        let step = with(json!({"spec": {"capacity": {"storage": "1Mi"}}}));
        assert_eq!(text(step), "Cannot bind to requested volume \"v\": requested PV is too small");
    }

    #[test]
    fn bound_pvc_is_completed_or_lost_but_never_rebound() {
        let bound = json!({"metadata": {"annotations": {BIND_COMPLETED: "yes"}}, "spec": {"volumeName": "v"}});
        let bound = claim(bound);
        assert_eq!(reason(&decide(&ClaimState { found: true, ..view(&bound) })), "ClaimLost");
        let of =
            |uid: &str| volume("v", json!({"spec": {"claimRef": {"namespace": "ns", "name": "data", "uid": uid}}}));
        assert_eq!(decide(&ClaimState { named: Some(&of("c1")), ..view(&bound) }), Step::Bind);
        assert_eq!(reason(&decide(&ClaimState { named: Some(&of("c2")), ..view(&bound) })), "ClaimMisbound");
        let unnamed = claim(json!({"metadata": {"annotations": {BIND_COMPLETED: "yes"}}}));
        assert_eq!(reason(&decide(&ClaimState { found: true, ..view(&unnamed) })), "ClaimLost");
    }

    #[test]
    fn skips_writes_when_up_to_date() {
        let (mut data, disk) = (claim(json!({})), volume("v", json!({})));
        assert_eq!(unbound_status(&data, "Pending"), None);
        let patch = binding(&data, "v").unwrap();
        assert_eq!(patch["metadata"]["annotations"][BOUND_BY_CONTROLLER], "yes");
        let status = bound_status(&data, &disk).unwrap();
        assert_eq!(status["status"]["capacity"]["storage"], "1Gi");
        let mut object = serde_json::to_value(&data).unwrap();
        objects::patch::merge_patch(&mut object, patch);
        objects::patch::merge_patch(&mut object, status);
        data = serde_json::from_value(object).unwrap();
        assert_eq!((binding(&data, "v"), bound_status(&data, &disk)), (None, None));
        assert_eq!(unbound_status(&data, "Lost").unwrap()["status"]["phase"], "Lost");
        let prebound = claim(json!({"spec": {"volumeName": "v"}}));
        assert!(binding(&prebound, "v").unwrap()["metadata"]["annotations"][BOUND_BY_CONTROLLER].is_null());
    }

    #[test]
    fn leaves_expansion_to_resizer() {
        let grown = |asked: &str| {
            claim(json!({"spec": {"resources": {"requests": {"storage": asked}}},
                     "status": {"phase": "Bound", "capacity": {"storage": "1Gi"}}}))
        };
        assert_eq!(expansion(&grown("1Gi")), None);
        assert_eq!(expansion(&grown("2Gi")).unwrap().reason, "ExternalExpanding");
    }
}
