//! Node-side volume expansion (NodeExpandVolume), after the controller has expanded the volume.
//!
//! The claim's status says what to do, following the external resizer's protocol. The result is written there too, so
//! that the resizer can choose another size if the driver cannot provide this one. This runs when a volume is mounted
//! and when its claim changes, and then once a minute until it succeeds.

use std::path::Path;

use client::{Api, EventType, format_error, retry_on_conflict};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{
    PersistentVolume, PersistentVolumeClaim, PersistentVolumeClaimCondition, PersistentVolumeClaimStatus,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::api::{Patch, PatchParams};
use objects::quantity::Quantity as Size;
use objects::volumes::requested;
use serde_json::{Value, json};

use super::driver::{DriverClient, LONG_CALL_TIMEOUT};
use super::mount::{CsiMount, path_string};
use super::proto::{self, CapacityRange, ExpandRequest, ExpandResponse};
use super::{CsiError, CsiManager};
use crate::grpc::client::CallError;
use crate::grpc::{Code, Status};
use crate::spec::quantities;

const NODE_RESIZE_ERROR: &str = "NodeResizeError";
/// The claim conditions of an expansion in progress.
const RESIZE_CONDITIONS: [&str; 4] =
    ["Resizing", "FileSystemResizePending", "ControllerResizeError", NODE_RESIZE_ERROR];
const PENDING: &str = "NodeResizePending";
const IN_PROGRESS: &str = "NodeResizeInProgress";
const INFEASIBLE: &str = "NodeResizeInfeasible";

/// The expansion state of one pod's volume.
#[derive(Debug, Default)]
pub(super) struct ExpansionState {
    /// The claim's capacity at mount time, or the size of this node's last expansion.
    size: Option<Quantity>,
    /// The driver cannot expand the volume while it is in use. The next pod's mount tries again.
    in_use: bool,
    /// An expansion may be due, or the last one failed.
    pending: bool,
    /// The claim's state when it was last seen.
    last_seen: Option<ClaimSnapshot>,
}

/// The requested size and the status without this node's own error condition. Changes to that condition or to labels
/// must not trigger a retry.
type ClaimSnapshot = (Size, Option<PersistentVolumeClaimStatus>);

#[derive(Debug, PartialEq)]
pub(in crate::volumes) struct Expansion {
    pub(in crate::volumes) to: Quantity,
    /// Another node expanded the volume first and has already updated the claim.
    already_recorded: bool,
}

impl CsiManager {
    /// Expands the volume at `path` if that is due, and returns whether it succeeded. Failures are reported and
    /// retried.
    pub(super) async fn expand_if_due(&self, mount: &CsiMount, driver: &DriverClient, path: &Path) -> bool {
        let spec = &mount.spec;
        // Claim changes from here on trigger another attempt.
        let in_use = with_expansion_state(mount, |state| {
            state.pending = false;
            state.in_use
        });
        let able = driver.has_capability(proto::EXPAND) && !spec.read_only && !in_use;
        let Some((namespace, claim)) = spec.claim.as_ref().filter(|_| able) else { return true };
        match self.try_expand(mount, driver, path, (namespace.as_str(), claim.as_str())).await {
            Ok(None) => true,
            Ok(Some(claim)) => {
                let text =
                    format!("MountVolume.NodeExpandVolume succeeded for volume \"{}\" {}", spec.name, self.node_name);
                self.events.event(&*mount.pod, EventType::Normal, "FileSystemResizeSuccessful", text.clone());
                self.events.event(&claim, EventType::Normal, "FileSystemResizeSuccessful", text);
                true
            }
            Err(error) => {
                with_expansion_state(mount, |state| state.pending = !state.in_use);
                let name = &spec.name;
                let text = format!(
                    "NodeExpandVolume.NodeExpandVolume failed for volume \"{name}\" : {}",
                    format_error(&error)
                );
                self.warn(&mount.pod, "VolumeResizeFailed", text);
                false
            }
        }
    }

    /// Returns the claim if its volume was expanded.
    async fn try_expand(
        &self,
        mount: &CsiMount,
        driver: &DriverClient,
        path: &Path,
        (namespace, name): (&str, &str),
    ) -> Result<Option<PersistentVolumeClaim>, CsiError> {
        let claims: Api<PersistentVolumeClaim> = Api::namespaced(self.client.clone(), namespace);
        let found =
            claims.get_opt(name).await.map_err(CsiError::api(format!("PersistentVolumeClaim {namespace}/{name}")))?;
        let Some(claim) = found else { return Ok(None) };
        let known = with_expansion_state(mount, |state| state.size.clone());
        let volume = self.volume_size(mount, &claim, known.is_some()).await?;
        let Some(step) = due_expansion(&claim, volume.as_ref(), known.as_ref()) else {
            with_expansion_state(mount, |state| state.size = state.size.take().or_else(|| capacity(&claim)));
            return Ok(None);
        };
        if resize_status(&claim) == Some(PENDING) {
            self.update_claim_status(&claims, name, |_| Some(resize_status_patch(IN_PROGRESS))).await?;
        }
        if let Err(error) = self.node_expand_volume(mount, driver, path, &step.to).await {
            let rpc_status = match &error {
                CsiError::Call(CallError::Status(status)) => status.clone(),
                _ => return Err(error),
            };
            with_expansion_state(mount, |state| state.in_use = rpc_status.code == Code::FAILED_PRECONDITION);
            self.update_claim_status(&claims, name, |claim| failed_patch(claim, &step, &rpc_status, Timestamp::now()))
                .await?;
            return Err(error);
        }
        if !step.already_recorded {
            self.update_claim_status(&claims, name, |claim| Some(finished_patch(claim, &step.to))).await?;
        }
        with_expansion_state(mount, |state| state.size = Some(step.to));
        Ok(Some(claim))
    }

    /// The PersistentVolume's size, if it can matter. It is fetched again only when the claim requests more.
    async fn volume_size(
        &self,
        mount: &CsiMount,
        claim: &PersistentVolumeClaim,
        again: bool,
    ) -> Result<Option<Quantity>, CsiError> {
        let name = &mount.spec.name;
        if !again {
            return Ok(mount.spec.capacity.clone());
        }
        if !is_expansion_requested(claim) {
            return Ok(None);
        }
        let volumes: Api<PersistentVolume> = Api::all(self.client.clone());
        let volume = volumes.get_opt(name).await.map_err(CsiError::api(format!("PersistentVolume {name}")))?;
        Ok(volume.and_then(|volume| volume.spec?.capacity?.remove("storage")))
    }

    async fn node_expand_volume(
        &self,
        mount: &CsiMount,
        driver: &DriverClient,
        path: &Path,
        to: &Quantity,
    ) -> Result<(), CsiError> {
        let spec = &mount.spec;
        let record = spec.record(&self.node_name, mount.is_attached());
        let staged =
            driver.has_capability(proto::STAGE).then(|| path_string(&self.paths.stage(&record, spec.block).target));
        let request = ExpandRequest {
            volume_id: spec.handle.clone(),
            volume_path: path_string(path),
            capacity_range: Some(CapacityRange {
                required_bytes: quantities::whole(to).unwrap_or_default(),
                limit_bytes: 0,
            }),
            staging_target_path: staged.unwrap_or_default(),
            volume_capability: Some(mount.capability(driver)),
            secrets: self.secret(spec.expand_secret.as_ref()).await?,
        };
        driver.call::<ExpandResponse>(LONG_CALL_TIMEOUT, "NodeExpandVolume", &request).await?;
        Ok(())
    }

    /// Updates the claim's status with a merge patch, retrying on conflicts.
    async fn update_claim_status(
        &self,
        claims: &Api<PersistentVolumeClaim>,
        name: &str,
        change: impl Fn(&PersistentVolumeClaim) -> Option<Value>,
    ) -> Result<(), CsiError> {
        let result = retry_on_conflict(|| patch_claim_status(claims, name, &change)).await;
        result.map_err(CsiError::api(format!("PersistentVolumeClaim {name}")))
    }
}

pub(in crate::volumes) async fn patch_claim_status(
    claims: &Api<PersistentVolumeClaim>,
    name: &str,
    change: &impl Fn(&PersistentVolumeClaim) -> Option<Value>,
) -> kube::Result<()> {
    let claim = claims.get(name).await?;
    let Some(mut patch) = change(&claim) else { return Ok(()) };
    patch["metadata"] = json!({"uid": claim.metadata.uid, "resourceVersion": claim.metadata.resource_version});
    claims.patch_status(name, &PatchParams::default(), &Patch::Merge(patch)).await.map(drop)
}

/// Whether an expansion may be due.
pub(super) fn is_pending(mount: &CsiMount) -> bool {
    with_expansion_state(mount, |state| state.pending)
}

/// Records the claim's current state, and returns whether an expansion may be due.
pub(super) fn observe_claim(mount: &CsiMount, claim: &PersistentVolumeClaim) -> bool {
    with_expansion_state(mount, |state| state.observe(claim))
}

impl ExpansionState {
    fn observe(&mut self, claim: &PersistentVolumeClaim) -> bool {
        let seen = Some(snapshot(claim));
        if self.last_seen == seen {
            return false;
        }
        self.last_seen = seen;
        let is_due = is_expansion_requested(claim) || due_expansion(claim, None, self.size.as_ref()).is_some();
        if is_due {
            self.pending = true;
        } else if self.size.is_none() {
            self.size = capacity(claim);
        }
        is_due
    }
}

fn with_expansion_state<T>(mount: &CsiMount, look: impl FnOnce(&mut ExpansionState) -> T) -> T {
    look(&mut mount.expansion.lock())
}

fn snapshot(claim: &PersistentVolumeClaim) -> ClaimSnapshot {
    let mut status = claim.status.clone();
    if let Some(status) = &mut status {
        status.conditions = Some(conditions_except(claim, &[NODE_RESIZE_ERROR]));
    }
    (requested(claim), status)
}

fn capacity(claim: &PersistentVolumeClaim) -> Option<Quantity> {
    claim.status.as_ref()?.capacity.as_ref()?.get("storage").cloned()
}

/// Whether the claim requests more than its capacity.
pub(in crate::volumes) fn is_expansion_requested(claim: &PersistentVolumeClaim) -> bool {
    capacity(claim).is_some_and(|has| requested(claim) > Size::of(&has))
}

/// The claim's `allocatedResourceStatuses` entry, which says which side must act next.
fn resize_status(claim: &PersistentVolumeClaim) -> Option<&str> {
    claim.status.as_ref()?.allocated_resource_statuses.as_ref()?.get("storage").map(String::as_str)
}

/// The expansion that this node must perform. `volume` is the PersistentVolume's size, if known, and `known` is the
/// size that this node has expanded it to.
pub(in crate::volumes) fn due_expansion(
    claim: &PersistentVolumeClaim,
    volume: Option<&Quantity>,
    known: Option<&Quantity>,
) -> Option<Expansion> {
    let status = claim.status.as_ref()?;
    let has = capacity(claim)?;
    let allocated = status.allocated_resources.as_ref().and_then(|all| all.get("storage"));
    match resize_status(claim) {
        Some(PENDING | IN_PROGRESS) => Some(Expansion { to: allocated.or(volume)?.clone(), already_recorded: false }),
        Some(_) => None,
        // An older resizer that does not set the status, or a new claim for a volume whose expansion another claim
        // started.
        None if allocated.is_none() && volume.is_some_and(|volume| Size::of(&has) < Size::of(volume)) => {
            Some(Expansion { to: volume?.clone(), already_recorded: false })
        }
        None => {
            let modes = claim.spec.as_ref().and_then(|spec| spec.access_modes.as_deref()).unwrap_or_default();
            let shared = modes.iter().any(|mode| mode == "ReadWriteMany");
            let behind = known.is_some_and(|known| Size::of(known) < Size::of(&has));
            (shared && behind).then_some(Expansion { to: has, already_recorded: true })
        }
    }
}

/// The merge patch that sets the claim's resize status.
fn resize_status_patch(stage: &str) -> Value {
    json!({"status": {"allocatedResourceStatuses": {"storage": stage}}})
}

/// The claim's conditions, except those in `gone`.
fn conditions_except(claim: &PersistentVolumeClaim, gone: &[&str]) -> Vec<PersistentVolumeClaimCondition> {
    let all = claim.status.as_ref().and_then(|status| status.conditions.as_deref()).unwrap_or_default();
    all.iter().filter(|condition| !gone.contains(&condition.type_.as_str())).cloned().collect()
}

/// The status patch for a finished expansion.
pub(in crate::volumes) fn finished_patch(claim: &PersistentVolumeClaim, to: &Quantity) -> Value {
    let mut patch =
        json!({"status": {"capacity": {"storage": to}, "conditions": conditions_except(claim, &RESIZE_CONDITIONS)}});
    if resize_status(claim).is_some() {
        patch["status"]["allocatedResourceStatuses"] = json!({"storage": null});
    }
    patch
}

/// The status patch after a final error, if one is needed. An infeasible or outdated size is handed back to the
/// controller.
fn failed_patch(claim: &PersistentVolumeClaim, step: &Expansion, rpc_status: &Status, now: Timestamp) -> Option<Value> {
    if step.already_recorded || resize_status(claim).is_none() || !DriverClient::is_final_error(rpc_status.code) {
        return None;
    }
    let mut conditions = conditions_except(claim, &[NODE_RESIZE_ERROR]);
    conditions.push(PersistentVolumeClaimCondition {
        type_: NODE_RESIZE_ERROR.to_owned(),
        status: "True".to_owned(),
        last_transition_time: Some(Time(now)),
        message: Some(format!("failed to expand pvc with {rpc_status}")),
        ..PersistentVolumeClaimCondition::default()
    });
    let never = matches!(rpc_status.code, Code::INVALID_ARGUMENT | Code::OUT_OF_RANGE | Code::NOT_FOUND);
    let mut patch = if never || requested(claim) != Size::of(&step.to) {
        resize_status_patch(INFEASIBLE)
    } else {
        json!({"status": {}})
    };
    patch["status"]["conditions"] = json!(conditions);
    Some(patch)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn claim(status: Value) -> PersistentVolumeClaim {
        let spec = json!({"accessModes": ["ReadWriteMany"], "resources": {"requests": {"storage": "2Gi"}}});
        serde_json::from_value(json!({"metadata": {"name": "c"}, "spec": spec, "status": status})).unwrap()
    }

    fn size(text: &str) -> Quantity {
        Quantity(text.to_owned())
    }

    #[test]
    fn node_expansion_is_due_after_controller_expansion() {
        let step = |to: &str, already_recorded: bool| Some(Expansion { to: size(to), already_recorded });
        let at = |stage: &str| {
            claim(json!({"capacity": {"storage": "1Gi"}, "allocatedResources": {"storage": "2Gi"},
                         "allocatedResourceStatuses": {"storage": stage}}))
        };
        let (one, two) = (size("1Gi"), size("2Gi"));
        assert_eq!(due_expansion(&at("ControllerResizeInProgress"), Some(&two), Some(&one)), None);
        assert_eq!(due_expansion(&at("NodeResizePending"), None, Some(&one)), step("2Gi", false));
        assert_eq!(due_expansion(&at("NodeResizeInProgress"), None, None), step("2Gi", false));
        assert_eq!(due_expansion(&at("NodeResizeInfeasible"), Some(&two), Some(&one)), None);
        // A new claim has taken over a volume with an unfinished expansion.
        let small = claim(json!({"capacity": {"storage": "1Gi"}}));
        assert_eq!(due_expansion(&small, Some(&two), None), step("2Gi", false));
        assert_eq!(due_expansion(&small, Some(&one), None), None);
        // Another node has already completed the expansion.
        let done = claim(json!({"capacity": {"storage": "2Gi"}, "allocatedResources": {"storage": "2Gi"}}));
        assert_eq!(due_expansion(&done, None, Some(&one)), step("2Gi", true));
        assert_eq!(due_expansion(&done, None, Some(&two)), None);
    }

    #[test]
    fn claim_change_triggers_one_attempt_only_if_one_may_be_due() {
        let has = |size: &str| claim(json!({"capacity": {"storage": size}}));
        let mut state = ExpansionState::default();
        assert!(!state.observe(&has("2Gi")) && !state.pending);
        assert_eq!(state.size, Some(size("2Gi")));
        assert!(state.observe(&has("1Gi")) && state.pending, "more is asked for");
        assert!(!state.observe(&has("1Gi")));
        assert!(state.observe(&has("3Gi")), "another node has made it larger");
    }

    #[test]
    fn own_error_condition_does_not_trigger_a_retry() {
        let with = |conditions: Value| {
            let mut claim = claim(json!({"capacity": {"storage": "1Gi"}, "conditions": conditions}));
            claim.metadata.resource_version = Some(conditions.to_string());
            claim
        };
        let condition = |kind: &str| json!({"type": kind, "status": "True"});
        let mut state = ExpansionState::default();
        assert!(state.observe(&with(json!([]))));
        assert!(!state.observe(&with(json!([condition(NODE_RESIZE_ERROR)]))));
        assert!(state.observe(&with(json!([condition(NODE_RESIZE_ERROR), condition("FileSystemResizePending")]))));
    }

    #[test]
    fn finished_expansion_clears_the_resize_status() {
        let condition = |kind: &str| json!({"type": kind, "status": "True"});
        let conditions =
            [condition("FileSystemResizePending"), condition("NodeResizeError"), condition("ModifyingVolume")];
        let pending = claim(json!({"conditions": conditions, "allocatedResourceStatuses": {"storage": PENDING}}));
        let patch = finished_patch(&pending, &size("2Gi"));
        assert_eq!(patch["status"]["capacity"]["storage"], "2Gi");
        assert_eq!(patch["status"]["conditions"].as_array().unwrap().len(), 1);
        assert_eq!(patch["status"]["allocatedResourceStatuses"], json!({"storage": null}));
    }

    #[test]
    fn infeasible_size_is_handed_back_to_the_controller() {
        let growing = claim(json!({"allocatedResourceStatuses": {"storage": IN_PROGRESS}}));
        let told = |claim: &PersistentVolumeClaim, to: &str, code: Code| {
            let step = Expansion { to: size(to), already_recorded: false };
            failed_patch(claim, &step, &Status::new(code, "no"), Timestamp::UNIX_EPOCH)
        };
        let infeasible = json!({"storage": INFEASIBLE});
        let patch = told(&growing, "2Gi", Code::OUT_OF_RANGE).unwrap();
        assert_eq!(patch["status"]["allocatedResourceStatuses"], infeasible);
        assert_eq!(patch["status"]["conditions"][0]["type"], NODE_RESIZE_ERROR);
        // A retry may succeed, unless the user has requested another size in the meantime.
        let patch = told(&growing, "2Gi", Code::INTERNAL).unwrap();
        assert!(patch["status"]["allocatedResourceStatuses"].is_null());
        let patch = told(&growing, "3Gi", Code::INTERNAL).unwrap();
        assert_eq!(patch["status"]["allocatedResourceStatuses"], infeasible);
        assert_eq!(told(&growing, "2Gi", Code::UNAVAILABLE), None);
    }
}
