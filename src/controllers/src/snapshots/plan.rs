//! Decides the next step for a CSI VolumeSnapshot. Each step changes an object, which enqueues the snapshot again. No
//! I/O. The cases, their order and their wording follow upstream's snapshot-controller.

use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use objects::local_volumes::{FINALIZER, PROVISIONER, is_local, non_empty_value};
use objects::quantity::{Format, Quantity};
use objects::snapshots::{VolumeSnapshot, VolumeSnapshotClass, VolumeSnapshotContent};
use serde_json::{Map, Value, json};

use super::content;
use super::{BEING_DELETED, DEFAULT_CLASS, PVC_FINALIZER, SNAPSHOT_FINALIZERS, was_taken};
use crate::controller_ref::has_finalizer;

/// A snapshot and its related objects.
pub(super) struct SnapshotState<'a> {
    pub(super) snapshot: &'a VolumeSnapshot,
    /// The pre-provisioned content, or the one with the generated name.
    pub(super) content: Option<&'a VolumeSnapshotContent>,
    pub(super) claim: Option<&'a PersistentVolumeClaim>,
    /// The PVC's bound PV.
    pub(super) volume: Option<&'a PersistentVolume>,
    /// The only node that can access the volume.
    pub(super) node: Option<&'a str>,
    pub(super) classes: &'a [Arc<VolumeSnapshotClass>],
    /// A PVC is being restored from the snapshot.
    pub(super) is_restoring: bool,
}

#[derive(Debug, PartialEq)]
pub(super) enum Step {
    /// Nothing to do until an object changes.
    Nothing,
    /// Merge patches of the snapshot and of its content.
    Patch(Value),
    PatchContent(Value),
    Create(Box<VolumeSnapshotContent>),
    DeleteContent,
    /// A merge patch of the status.
    UpdateStatus(Value),
    /// An error for the status, by its reason and text; the snapshot cannot be used if it is `fatal`.
    Fail {
        reason: &'static str,
        text: String,
        fatal: bool,
    },
    /// Only record an event.
    Wait(&'static str, &'static str),
}

fn fail(reason: &'static str, text: impl Into<String>) -> Step {
    Step::Fail { reason, text: text.into(), fatal: true }
}

pub(super) fn is_ready(snapshot: &VolumeSnapshot) -> bool {
    snapshot.status.as_ref().and_then(|status| status.ready_to_use) == Some(true)
}

/// Whether the content names this very snapshot.
fn is_bound(content: &VolumeSnapshotContent, snapshot: &VolumeSnapshot) -> bool {
    content.is_of(snapshot) && content.spec.volume_snapshot_ref.uid == snapshot.metadata.uid
}

fn is_local_content(content: &VolumeSnapshotContent) -> bool {
    content.spec.driver == PROVISIONER
}

pub(super) fn decide(view: &SnapshotState<'_>) -> Step {
    let (snapshot, source) = (view.snapshot, &view.snapshot.spec.source);
    // Group snapshots need another controller, and the built-in provisioner handles its own. Finalizers that another
    // snapshot-controller left on those are removed last.
    let in_group = snapshot.status.as_ref().is_some_and(|status| status.volume_group_snapshot_name.is_some());
    let is_terminating = snapshot.metadata.deletion_timestamp.is_some();
    let is_left = is_terminating && !has_finalizer(&snapshot.metadata, FINALIZER);
    if in_group || (view.content.is_some_and(is_local_content) && !is_left) {
        return Step::Nothing;
    }
    if is_terminating {
        return remove(view);
    }
    match (&source.persistent_volume_claim_name, &source.volume_snapshot_content_name) {
        (Some(claim), None) => sync_dynamic(view, claim),
        (None, Some(content)) => sync_pre_provisioned(view, content),
        _ => fail(
            "SnapshotValidationError",
            "Exactly one of PersistentVolumeClaimName and VolumeSnapshotContentName should be specified",
        ),
    }
}

fn sync_dynamic(view: &SnapshotState<'_>, claim: &str) -> Step {
    let Some(content) = view.content else {
        // Never retake a snapshot: it would hold new data under its old timestamp.
        return match was_taken(view.snapshot) {
            true => fail("SnapshotContentMissing", "VolumeSnapshotContent is missing"),
            false => begin(view, claim),
        };
    };
    let name = content.metadata.name.as_deref().unwrap_or_default();
    if content.spec.source.volume_handle.is_none() {
        let text =
            format!("VolumeSnapshotContent {name} is pre-provisioned while expecting a dynamically provisioned one");
        return fail("SnapshotContentMismatch", text);
    }
    if !is_bound(content, view.snapshot) {
        return misbound(name);
    }
    sync_bound(view.snapshot, content)
}

fn misbound(content: &str) -> Step {
    fail("SnapshotContentMisbound", format!("VolumeSnapshotContent [{content}] is bound to a different snapshot"))
}

fn sync_pre_provisioned(view: &SnapshotState<'_>, name: &str) -> Step {
    let snapshot = view.snapshot;
    let Some(content) = view.content else {
        return fail("SnapshotContentMissing", "VolumeSnapshotContent is missing");
    };
    if content.spec.source.snapshot_handle.is_none() {
        let text = "VolumeSnapshotContent is dynamically provisioned while expecting a pre-provisioned one";
        return fail("SnapshotContentMismatch", text);
    }
    if !content.is_of(snapshot) {
        return misbound(name);
    }
    let class = snapshot.spec.volume_snapshot_class_name.as_ref();
    let lacks_class = content.spec.volume_snapshot_class_name.is_none() && class.is_some();
    if is_bound(content, snapshot) && !lacks_class {
        return sync_bound(snapshot, content);
    }
    let mut spec = json!({"volumeSnapshotRef": {"uid": snapshot.metadata.uid}});
    if let Some(class) = class {
        spec["volumeSnapshotClassName"] = json!(class);
    }
    Step::PatchContent(json!({"spec": spec}))
}

/// Adds the finalizers to a bound snapshot and mirrors the content's status.
fn sync_bound(snapshot: &VolumeSnapshot, content: &VolumeSnapshotContent) -> Step {
    if let Some(finalizers) = with_finalizers(&snapshot.metadata, &content.spec.deletion_policy) {
        return Step::Patch(json!({"metadata": {"finalizers": finalizers}}));
    }
    status_update(snapshot, content).map_or(Step::Nothing, Step::UpdateStatus)
}

/// The snapshot's finalizers with the required ones added, if any is missing.
fn with_finalizers(meta: &ObjectMeta, policy: &str) -> Option<Vec<String>> {
    let wanted = if policy == "Delete" { SNAPSHOT_FINALIZERS } else { &SNAPSHOT_FINALIZERS[..1] };
    let mut all = meta.finalizers.clone().unwrap_or_default();
    let known = all.len();
    all.extend(wanted.iter().filter(|name| !has_finalizer(meta, name)).map(|name| (*name).to_owned()));
    (all.len() > known).then_some(all)
}

fn begin(view: &SnapshotState<'_>, claim: &str) -> Step {
    let snapshot = view.snapshot;
    let class = match class(view, claim) {
        Ok(Some(class)) => class,
        Ok(None) => return Step::Nothing,
        Err(failure) => return failure,
    };
    let refuse = |why: String| {
        fail("SnapshotContentCreationFailed", format!("Failed to create snapshot content with error {why}"))
    };
    let volume = match source(view, claim) {
        Ok(volume) => volume,
        Err(why) => return refuse(why),
    };
    let content = match content::make(snapshot, class, volume, view.node) {
        Ok(content) => content,
        Err(why) => return refuse(why),
    };
    let finalizers = with_finalizers(&snapshot.metadata, &class.deletion_policy);
    if finalizers.is_some() || snapshot.spec.volume_snapshot_class_name.is_none() {
        let finalizers = finalizers.or_else(|| snapshot.metadata.finalizers.clone());
        let spec = json!({"volumeSnapshotClassName": class.metadata.name});
        return Step::Patch(json!({"metadata": {"finalizers": finalizers}, "spec": spec}));
    }
    match view.claim.map(|claim| &claim.metadata) {
        Some(meta) if has_finalizer(meta, PVC_FINALIZER) => Step::Create(Box::new(content)),
        Some(meta) if meta.deletion_timestamp.is_some() => refuse(format!(
            "snapshot controller failed to update {claim} on API server: cannot add finalizer on claim because it is being deleted"
        )),
        // The PVC is about to get its finalizer.
        _ => Step::Nothing,
    }
}

/// The volume behind the claim.
fn source<'a>(view: &SnapshotState<'a>, name: &str) -> Result<&'a PersistentVolume, String> {
    if view.claim.is_none() {
        let why = format!("persistentvolumeclaim \"{name}\" not found");
        return Err(format!("failed to retrieve PVC {name} from the lister: {why:?}"));
    }
    view.volume.ok_or_else(|| format!("the PVC {name} is not yet bound to a PV, will not attempt to take a snapshot"))
}

/// The snapshot's class, or the default class of the volume's driver. `None` for the built-in provisioner.
fn class<'a>(view: &SnapshotState<'a>, claim: &str) -> Result<Option<&'a VolumeSnapshotClass>, Step> {
    let refuse = |reason: &'static str, text: String| Step::Fail { reason, text, fatal: false };
    if let Some(name) = view.snapshot.spec.volume_snapshot_class_name.as_deref() {
        let found = view.classes.iter().find(|class| class.metadata.name.as_deref() == Some(name));
        let found = found.ok_or_else(|| {
            let why = format!("volumesnapshotclass.snapshot.storage.k8s.io \"{name}\" not found");
            refuse("GetSnapshotClassFailed", format!("Failed to get snapshot class with error {why}"))
        })?;
        return Ok(Some(&**found).filter(|class| class.driver != PROVISIONER));
    }
    let refuse = |why: String| {
        refuse("SetDefaultSnapshotClassFailed", format!("Failed to set default snapshot class with error {why}"))
    };
    let volume = source(view, claim).map_err(refuse)?;
    let csi_source = volume.spec.as_ref().and_then(|spec| spec.csi.as_ref());
    let csi_driver = csi_source.map(|source| source.driver.as_str());
    let driver = if is_local(volume) { Some(PROVISIONER) } else { csi_driver };
    let Some(driver) = driver else {
        let key = client::ObjectKey::of(view.snapshot);
        return Err(refuse(format!("snapshotting non-CSI volumes is not supported, snapshot:{key}")));
    };
    let is_default = |class: &&Arc<VolumeSnapshotClass>| {
        class.driver == driver && non_empty_value(&class.metadata, DEFAULT_CLASS) == Some("true")
    };
    let defaults: Vec<_> = view.classes.iter().filter(is_default).collect();
    match defaults[..] {
        [] => Err(refuse("cannot find default snapshot class".to_owned())),
        _ if is_local(volume) => Ok(None),
        [class] => Ok(Some(&**class)),
        _ => Err(refuse(format!("{} default snapshot classes were found", defaults.len()))),
    }
}

/// Removes the finalizers once the data is deleted or known to be retained.
fn remove(view: &SnapshotState<'_>) -> Step {
    let meta = &view.snapshot.metadata;
    if !SNAPSHOT_FINALIZERS.iter().any(|name| has_finalizer(meta, name)) {
        return Step::Nothing;
    }
    let content = view.content.filter(|content| is_bound(content, view.snapshot) && !is_local_content(content));
    if let Some(content) = content {
        if view.is_restoring {
            return Step::Wait("SnapshotDeletePending", "Snapshot is being used to restore a PVC");
        }
        // The sidecar deletes nothing without this annotation.
        if non_empty_value(&content.metadata, BEING_DELETED).is_none() {
            return Step::PatchContent(json!({"metadata": {"annotations": {BEING_DELETED: "yes"}}}));
        }
        if content.spec.deletion_policy == "Delete" {
            let is_terminating = content.metadata.deletion_timestamp.is_some();
            return if is_terminating { Step::Nothing } else { Step::DeleteContent };
        }
    }
    let others = meta.finalizers.iter().flatten().filter(|name| !SNAPSHOT_FINALIZERS.contains(&name.as_str()));
    Step::Patch(json!({"metadata": {"finalizers": others.collect::<Vec<_>>()}}))
}

/// The status fields that need an update.
fn status_update(snapshot: &VolumeSnapshot, content: &VolumeSnapshotContent) -> Option<Value> {
    let (known, found) = (snapshot.status.clone().unwrap_or_default(), content.status.clone().unwrap_or_default());
    let (mut news, is_ready) = (Map::new(), found.ready_to_use == Some(true));
    let mut set_field = |field: &str, value: Value| drop(news.insert(field.to_owned(), value));
    if known.bound_volume_snapshot_content_name.is_none() {
        set_field("boundVolumeSnapshotContentName", json!(content.metadata.name));
    }
    if known.ready_to_use != Some(is_ready) {
        set_field("readyToUse", json!(is_ready));
    }
    let made = found.creation_time.filter(|_| known.creation_time.is_none());
    if let Some(made) = made.and_then(|time| Timestamp::from_nanosecond(time.into()).ok()) {
        set_field("creationTime", json!(made.strftime("%Y-%m-%dT%H:%M:%SZ").to_string()));
    }
    let lacks_size = known.restore_size.is_none_or(|size| size == "0" || size == 0);
    if let Some(size) = found.restore_size.filter(|size| lacks_size && *size > 0) {
        set_field("restoreSize", json!(Quantity::new(size, Format::BinarySi).to_string()));
    }
    let error = found.error.filter(|_| !is_ready);
    if known.error.as_ref().map(|error| &error.message) != error.as_ref().map(|error| &error.message) {
        set_field("error", json!(error));
    }
    (!news.is_empty()).then_some(Value::Object(news))
}

/// Tests of the snapshot lifecycle and its errors.
#[cfg(test)]
mod tests {
    use objects::patch::merge_patch;
    use serde_json::from_value;

    use super::*;

    fn snapshot(more: Value) -> VolumeSnapshot {
        let mut snapshot = json!({"metadata": {"name": "s", "namespace": "ns", "uid": "u"},
                              "spec": {"source": {"persistentVolumeClaimName": "data"}}});
        merge_patch(&mut snapshot, more);
        from_value(snapshot).unwrap()
    }

    fn content(more: Value) -> VolumeSnapshotContent {
        let owner = json!({"name": "s", "namespace": "ns", "uid": "u"});
        let mut content = json!({"metadata": {"name": "snapcontent-u"},
        "spec": {"driver": "d", "deletionPolicy": "Delete", "source": {"volumeHandle": "h"}, "volumeSnapshotRef": owner}});
        merge_patch(&mut content, more);
        from_value(content).unwrap()
    }

    fn class(name: &str, driver: &str, is_default: bool) -> Arc<VolumeSnapshotClass> {
        let notes = json!({DEFAULT_CLASS: is_default.to_string()});
        let class =
            json!({"metadata": {"name": name, "annotations": notes}, "driver": driver, "deletionPolicy": "Delete"});
        Arc::new(from_value(class).unwrap())
    }

    /// With a bound claim, and these classes.
    fn decided(
        snapshot: &VolumeSnapshot,
        content: Option<&VolumeSnapshotContent>,
        classes: &[Arc<VolumeSnapshotClass>],
    ) -> Step {
        let claim = from_value(json!({"metadata": {"name": "data", "finalizers": [PVC_FINALIZER]}})).unwrap();
        let spec = json!({"csi": {"driver": "d", "volumeHandle": "h"}});
        let volume = from_value(json!({"metadata": {"name": "pv"}, "spec": spec})).unwrap();
        let (claim, volume) = (Some(&claim), Some(&volume));
        decide(&SnapshotState { snapshot, content, claim, volume, node: None, classes, is_restoring: false })
    }

    fn failure(step: &Step) -> (&str, &str, bool) {
        match step {
            Step::Fail { reason, text, fatal } => (*reason, text.as_str(), *fatal),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn sets_default_class_then_creates_content() {
        let classes = [class("other", "e", true), class("plain", "d", false), class("fast", "d", true)];
        let fresh = snapshot(json!({}));
        let Step::Patch(patch) = decided(&fresh, None, &classes) else { panic!("it is held first") };
        assert_eq!(patch["spec"]["volumeSnapshotClassName"], "fast");
        let held = snapshot(patch);
        assert_eq!(held.metadata.finalizers.as_deref().unwrap(), SNAPSHOT_FINALIZERS);
        let Step::Create(made) = decided(&held, None, &classes) else { panic!("nothing is missing") };
        assert_eq!(made.spec.volume_snapshot_class_name.as_deref(), Some("fast"));
        let unclear = decided(&fresh, None, &[class("a", "d", true), class("b", "d", true)]);
        let text = "Failed to set default snapshot class with error 2 default snapshot classes were found";
        assert_eq!(failure(&unclear), ("SetDefaultSnapshotClassFailed", text, false));
        let named = snapshot(json!({"spec": {"volumeSnapshotClassName": "gone"}}));
        assert_eq!(failure(&decided(&named, None, &classes)).0, "GetSnapshotClassFailed");
    }

    #[test]
    fn mirrors_content_status_once() {
        let held = json!({"metadata": {"finalizers": SNAPSHOT_FINALIZERS}});
        let done = json!({"readyToUse": true, "restoreSize": 1 << 30, "creationTime": 1_700_000_000_000_000_000_i64});
        let (mut snapshot, content) = (snapshot(held), content(json!({"status": done})));
        let Step::UpdateStatus(status) = decided(&snapshot, Some(&content), &[]) else { panic!("there are news") };
        assert_eq!(
            (status["restoreSize"].as_str(), status["creationTime"].as_str()),
            (Some("1Gi"), Some("2023-11-14T22:13:20Z"))
        );
        snapshot.status = from_value(status).unwrap();
        assert_eq!(decided(&snapshot, Some(&content), &[]), Step::Nothing);
        assert_eq!(failure(&decided(&snapshot, None, &[])).0, "SnapshotContentMissing");
        snapshot.status.as_mut().unwrap().ready_to_use = Some(false);
        assert_eq!(failure(&decided(&snapshot, None, &[])).0, "SnapshotContentMissing", "it is not taken again");
    }

    #[test]
    fn pre_provisioned_content_binds_only_named_snapshot() {
        let source =
            json!({"spec": {"source": {"persistentVolumeClaimName": null, "volumeSnapshotContentName": "old"}}});
        let snapshot = snapshot(source);
        let old = |owner: Value| {
            let source = json!({"volumeHandle": null, "snapshotHandle": "h"});
            content(json!({"metadata": {"name": "old"}, "spec": {"source": source, "volumeSnapshotRef": owner}}))
        };
        let bound = json!({"spec": {"volumeSnapshotRef": {"uid": "u"}}});
        assert_eq!(decided(&snapshot, Some(&old(json!({"uid": null}))), &[]), Step::PatchContent(bound));
        assert_eq!(failure(&decided(&snapshot, Some(&old(json!({"uid": "v"}))), &[])).0, "SnapshotContentMisbound");
        assert_eq!(failure(&decided(&snapshot, Some(&content(json!({}))), &[])).0, "SnapshotContentMismatch");
        assert_eq!(failure(&decided(&snapshot, None, &[])).0, "SnapshotContentMissing");
    }

    #[test]
    fn deletes_snapshot_after_data_unless_retained() {
        let going =
            json!({"metadata": {"finalizers": SNAPSHOT_FINALIZERS, "deletionTimestamp": "2026-01-01T00:00:00Z"}});
        let going = snapshot(going);
        let note = json!({"metadata": {"annotations": {BEING_DELETED: "yes"}}});
        assert_eq!(decided(&going, Some(&content(json!({}))), &[]), Step::PatchContent(note.clone()));
        assert_eq!(decided(&going, Some(&content(note.clone())), &[]), Step::DeleteContent);
        let free = Step::Patch(json!({"metadata": {"finalizers": []}}));
        assert_eq!(decided(&going, None, &[]), free);
        let mut kept = content(note);
        kept.spec.deletion_policy = "Retain".to_owned();
        assert_eq!(decided(&going, Some(&kept), &[]), free);
        let anothers = content(json!({"spec": {"volumeSnapshotRef": {"uid": "v"}}}));
        assert_eq!(decided(&going, Some(&anothers), &[]), free, "it is not touched");
    }

    #[test]
    fn ignores_snapshots_of_built_in_provisioner() {
        let local = content(json!({"spec": {"driver": PROVISIONER}}));
        assert_eq!(decided(&snapshot(json!({})), Some(&local), &[]), Step::Nothing);
        let named = snapshot(json!({"spec": {"volumeSnapshotClassName": "local-path"}}));
        assert_eq!(decided(&named, None, &[class("local-path", PROVISIONER, true)]), Step::Nothing);
    }

    #[test]
    fn reports_a_missing_default_class_for_a_local_volume() {
        let annotations = json!({objects::local_volumes::PROVISIONED_BY: PROVISIONER});
        let volume = from_value(json!({"metadata": {"name": "pv", "annotations": annotations}})).unwrap();
        let claim = from_value(json!({"metadata": {"name": "data"}})).unwrap();
        let snapshot = snapshot(json!({}));
        let decide_with = |class: Arc<VolumeSnapshotClass>| {
            decide(&SnapshotState {
                snapshot: &snapshot,
                content: None,
                claim: Some(&claim),
                volume: Some(&volume),
                node: None,
                classes: &[class],
                is_restoring: false,
            })
        };

        assert_eq!(decide_with(class("local-path", PROVISIONER, true)), Step::Nothing);

        let step = decide_with(class("other", "d", true));
        let text = "Failed to set default snapshot class with error cannot find default snapshot class";
        assert_eq!(failure(&step), ("SetDefaultSnapshotClassFailed", text, false));
    }

    #[test]
    fn removes_foreign_finalizers_from_local_snapshot() {
        let local = content(json!({"spec": {"driver": PROVISIONER}}));
        let going = |finalizers: &[&str]| {
            snapshot(json!({"metadata": {"finalizers": finalizers, "deletionTimestamp": "2026-01-01T00:00:00Z"}}))
        };
        assert_eq!(decided(&going(&[SNAPSHOT_FINALIZERS[0], FINALIZER]), Some(&local), &[]), Step::Nothing);
        let free = Step::Patch(json!({"metadata": {"finalizers": []}}));
        assert_eq!(decided(&going(SNAPSHOT_FINALIZERS), Some(&local), &[]), free, "the files are not touched");
    }
}
