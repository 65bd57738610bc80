//! Lets drivers grow file systems and devices on this node, once the control side has grown the volume.
//!
//! What is to be done, the claim's status says, in the words of external resizers; and there they read how it went: they choose
//! another size when the driver cannot have this one. Called when a volume is mounted, when its claim has changed so that there may be
//! something to do, and after that once a minute until it went well.

use std::path::Path;
use std::sync::PoisonError;

use client::{Api, EventType, chain, retry_on_conflict};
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

use super::driver::{Driver, LONG};
use super::mount::{Mount, text};
use super::wire::{self, CapacityRange, ExpandRequest, ExpandResponse};
use super::{Csi, CsiError};
use crate::plugins::grpc::client::CallError;
use crate::plugins::grpc::{Code, Status};
use crate::spec::amounts;

const FAILED: &str = "NodeResizeError";
/// What claims say of their growth while it is under way.
const CONDITIONS: [&str; 4] = ["Resizing", "FileSystemResizePending", "ControllerResizeError", FAILED];
const PENDING: &str = "NodeResizePending";
const IN_PROGRESS: &str = "NodeResizeInProgress";
const INFEASIBLE: &str = "NodeResizeInfeasible";

/// How far one pod's volume has come.
#[derive(Debug, Default)]
pub(super) struct Growth {
    /// What the claim said when the volume was mounted, or this node's last step.
    size: Option<Quantity>,
    /// The driver does not do it while a pod has the volume: the next pod's mount is its next chance.
    in_use: bool,
    /// There may be something to do, or it has failed.
    pending: bool,
    /// What the claim said when it was looked at last.
    heard: Option<Said>,
}

/// The size that is wanted, and the status, but for this node's own complaints: these are no news, nor are changes of labels.
type Said = (Size, Option<PersistentVolumeClaimStatus>);

#[derive(Debug, PartialEq)]
pub(in crate::volumes) struct Step {
    pub(in crate::volumes) to: Quantity,
    /// Another node has been here first, and the claim says so already.
    told: bool,
}

impl Csi {
    /// Grows the volume, which is at `path`, if there is anything to do. What fails is told, and tried again; whether it went well.
    pub(super) async fn grow(&self, mount: &Mount, driver: &Driver, path: &Path) -> bool {
        let wanted = &mount.wanted;
        // What the claim says from here on is news.
        let in_use = growth(mount, |growth| {
            growth.pending = false;
            growth.in_use
        });
        let able = driver.can(wire::EXPAND) && !wanted.read_only && !in_use;
        let Some((namespace, claim)) = wanted.claim.as_ref().filter(|_| able) else { return true };
        match self.try_grow(mount, driver, path, (namespace.as_str(), claim.as_str())).await {
            Ok(None) => true,
            Ok(Some(claim)) => {
                let text =
                    format!("MountVolume.NodeExpandVolume succeeded for volume \"{}\" {}", wanted.name, self.node_name);
                self.events.event(&*mount.pod, EventType::Normal, "FileSystemResizeSuccessful", text.clone());
                self.events.event(&claim, EventType::Normal, "FileSystemResizeSuccessful", text);
                true
            }
            Err(error) => {
                growth(mount, |growth| growth.pending = !growth.in_use);
                let name = &wanted.name;
                let text =
                    format!("NodeExpandVolume.NodeExpandVolume failed for volume \"{name}\" : {}", chain(&error));
                self.warn(&mount.pod, "VolumeResizeFailed", text);
                false
            }
        }
    }

    /// The claim, if its volume has grown.
    async fn try_grow(
        &self,
        mount: &Mount,
        driver: &Driver,
        path: &Path,
        (namespace, name): (&str, &str),
    ) -> Result<Option<PersistentVolumeClaim>, CsiError> {
        let claims: Api<PersistentVolumeClaim> = Api::namespaced(self.client.clone(), namespace);
        let found = claims.get_opt(name).await.map_err(CsiError::api(format!("the claim {namespace}/{name}")))?;
        let Some(claim) = found else { return Ok(None) };
        let known = growth(mount, |growth| growth.size.clone());
        let volume = self.volume_size(mount, &claim, known.is_some()).await?;
        let Some(step) = due(&claim, volume.as_ref(), known.as_ref()) else {
            growth(mount, |growth| growth.size = growth.size.take().or_else(|| capacity(&claim)));
            return Ok(None);
        };
        if stage(&claim) == Some(PENDING) {
            self.tell_claim(&claims, name, |_| Some(staged(IN_PROGRESS))).await?;
        }
        if let Err(error) = self.expand(mount, driver, path, &step.to).await {
            let refusal = match &error {
                CsiError::Call(CallError::Status(status)) => status.clone(),
                _ => return Err(error),
            };
            growth(mount, |growth| growth.in_use = refusal.code == Code::FAILED_PRECONDITION);
            self.tell_claim(&claims, name, |claim| refused(claim, &step, &refusal, Timestamp::now())).await?;
            return Err(error);
        }
        if !step.told {
            self.tell_claim(&claims, name, |claim| Some(grown(claim, &step.to))).await?;
        }
        growth(mount, |growth| growth.size = Some(step.to));
        Ok(Some(claim))
    }

    /// The persistent volume's size, as far as it may matter: it is asked for again only when somebody wants the claim to grow.
    async fn volume_size(
        &self,
        mount: &Mount,
        claim: &PersistentVolumeClaim,
        again: bool,
    ) -> Result<Option<Quantity>, CsiError> {
        let name = &mount.wanted.name;
        if !again {
            return Ok(mount.wanted.capacity.clone());
        }
        if !is_enlarged(claim) {
            return Ok(None);
        }
        let volumes: Api<PersistentVolume> = Api::all(self.client.clone());
        let volume = volumes.get_opt(name).await.map_err(CsiError::api(format!("persistent volume {name}")))?;
        Ok(volume.and_then(|volume| volume.spec?.capacity?.remove("storage")))
    }

    async fn expand(&self, mount: &Mount, driver: &Driver, path: &Path, to: &Quantity) -> Result<(), CsiError> {
        let wanted = &mount.wanted;
        let record = wanted.record(&self.node_name, mount.is_attached());
        let staged = driver.can(wire::STAGE).then(|| text(&self.places.stage(&record, wanted.block).target));
        let request = ExpandRequest {
            volume_id: wanted.handle.clone(),
            volume_path: text(path),
            capacity_range: Some(CapacityRange {
                required_bytes: amounts::whole(to).unwrap_or_default(),
                limit_bytes: 0,
            }),
            staging_target_path: staged.unwrap_or_default(),
            volume_capability: Some(mount.capability(driver)),
            secrets: self.secret(wanted.expand_secret.as_ref()).await?,
        };
        driver.ask::<ExpandResponse>(LONG, "NodeExpandVolume", &request).await?;
        Ok(())
    }

    /// Changes the claim's status by a merge patch, whoever else writes there meanwhile.
    async fn tell_claim(
        &self,
        claims: &Api<PersistentVolumeClaim>,
        name: &str,
        change: impl Fn(&PersistentVolumeClaim) -> Option<Value>,
    ) -> Result<(), CsiError> {
        let told = retry_on_conflict(|| try_tell(claims, name, &change)).await;
        told.map_err(CsiError::api(format!("the claim {name}")))
    }
}

pub(in crate::volumes) async fn try_tell(
    claims: &Api<PersistentVolumeClaim>,
    name: &str,
    change: &impl Fn(&PersistentVolumeClaim) -> Option<Value>,
) -> kube::Result<()> {
    let claim = claims.get(name).await?;
    let Some(mut patch) = change(&claim) else { return Ok(()) };
    patch["metadata"] = json!({"uid": claim.metadata.uid, "resourceVersion": claim.metadata.resource_version});
    claims.patch_status(name, &PatchParams::default(), &Patch::Merge(patch)).await.map(drop)
}

/// Whether there may be something to do for the volume.
pub(super) fn is_pending(mount: &Mount) -> bool {
    growth(mount, |growth| growth.pending)
}

/// Takes note of what the claim says now; whether the volume is to be looked at for that.
pub(super) fn hear(mount: &Mount, claim: &PersistentVolumeClaim) -> bool {
    growth(mount, |growth| growth.hear(claim))
}

impl Growth {
    fn hear(&mut self, claim: &PersistentVolumeClaim) -> bool {
        let said = Some(said(claim));
        if self.heard == said {
            return false;
        }
        self.heard = said;
        let is_due = is_enlarged(claim) || due(claim, None, self.size.as_ref()).is_some();
        if is_due {
            self.pending = true;
        } else if self.size.is_none() {
            self.size = capacity(claim);
        }
        is_due
    }
}

fn growth<T>(mount: &Mount, look: impl FnOnce(&mut Growth) -> T) -> T {
    look(&mut mount.growth.lock().unwrap_or_else(PoisonError::into_inner))
}

fn said(claim: &PersistentVolumeClaim) -> Said {
    let mut status = claim.status.clone();
    if let Some(status) = &mut status {
        status.conditions = Some(others(claim, &[FAILED]));
    }
    (requested(claim), status)
}

fn capacity(claim: &PersistentVolumeClaim) -> Option<Quantity> {
    claim.status.as_ref()?.capacity.as_ref()?.get("storage").cloned()
}

/// Whether somebody wants more of the volume than there was.
pub(in crate::volumes) fn is_enlarged(claim: &PersistentVolumeClaim) -> bool {
    capacity(claim).is_some_and(|has| requested(claim) > Size::of(&has))
}

/// Who is to grow the volume next, as resizers say it since they let users choose another size.
fn stage(claim: &PersistentVolumeClaim) -> Option<&str> {
    claim.status.as_ref()?.allocated_resource_statuses.as_ref()?.get("storage").map(String::as_str)
}

/// What this node is to do. `volume`: the persistent volume's size, if it is known; `known`: as large as this node has made it.
pub(in crate::volumes) fn due(
    claim: &PersistentVolumeClaim,
    volume: Option<&Quantity>,
    known: Option<&Quantity>,
) -> Option<Step> {
    let status = claim.status.as_ref()?;
    let has = capacity(claim)?;
    let allocated = status.allocated_resources.as_ref().and_then(|all| all.get("storage"));
    match stage(claim) {
        Some(PENDING | IN_PROGRESS) => Some(Step { to: allocated.or(volume)?.clone(), told: false }),
        Some(_) => None,
        // A resizer that says no more, or a new claim of a volume that another one had begun to grow.
        None if allocated.is_none() && volume.is_some_and(|volume| Size::of(&has) < Size::of(volume)) => {
            Some(Step { to: volume?.clone(), told: false })
        }
        None => {
            let modes = claim.spec.as_ref().and_then(|spec| spec.access_modes.as_deref()).unwrap_or_default();
            let shared = modes.iter().any(|mode| mode == "ReadWriteMany");
            let behind = known.is_some_and(|known| Size::of(known) < Size::of(&has));
            (shared && behind).then_some(Step { to: has, told: true })
        }
    }
}

/// The status of a claim whose volume is at that stage, as a merge patch.
fn staged(stage: &str) -> Value {
    json!({"status": {"allocatedResourceStatuses": {"storage": stage}}})
}

/// The claim's conditions that are not among `gone`.
fn others(claim: &PersistentVolumeClaim, gone: &[&str]) -> Vec<PersistentVolumeClaimCondition> {
    let all = claim.status.as_ref().and_then(|status| status.conditions.as_deref()).unwrap_or_default();
    all.iter().filter(|condition| !gone.contains(&condition.type_.as_str())).cloned().collect()
}

/// The claim's status once its volume has grown.
pub(in crate::volumes) fn grown(claim: &PersistentVolumeClaim, to: &Quantity) -> Value {
    let mut patch = json!({"status": {"capacity": {"storage": to}, "conditions": others(claim, &CONDITIONS)}});
    if stage(claim).is_some() {
        patch["status"]["allocatedResourceStatuses"] = json!({"storage": null});
    }
    patch
}

/// The claim's status after a refusal, if that was one and is of interest. A size that cannot be had, and one that nobody wants any
/// more, is given back to the control side.
fn refused(claim: &PersistentVolumeClaim, step: &Step, refusal: &Status, now: Timestamp) -> Option<Value> {
    if step.told || stage(claim).is_none() || !Driver::is_over(refusal.code) {
        return None;
    }
    let mut conditions = others(claim, &[FAILED]);
    conditions.push(PersistentVolumeClaimCondition {
        type_: FAILED.to_owned(),
        status: "True".to_owned(),
        last_transition_time: Some(Time(now)),
        message: Some(format!("failed to expand pvc with {refusal}")),
        ..PersistentVolumeClaimCondition::default()
    });
    let never = matches!(refusal.code, Code::INVALID_ARGUMENT | Code::OUT_OF_RANGE | Code::NOT_FOUND);
    let mut patch =
        if never || requested(claim) != Size::of(&step.to) { staged(INFEASIBLE) } else { json!({"status": {}}) };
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
    fn a_volume_grows_when_the_control_side_has_done_its_part() {
        let step = |to: &str, told: bool| Some(Step { to: size(to), told });
        let at = |stage: &str| {
            claim(json!({"capacity": {"storage": "1Gi"}, "allocatedResources": {"storage": "2Gi"},
                         "allocatedResourceStatuses": {"storage": stage}}))
        };
        let (one, two) = (size("1Gi"), size("2Gi"));
        assert_eq!(due(&at("ControllerResizeInProgress"), Some(&two), Some(&one)), None);
        assert_eq!(due(&at("NodeResizePending"), None, Some(&one)), step("2Gi", false));
        assert_eq!(due(&at("NodeResizeInProgress"), None, None), step("2Gi", false));
        assert_eq!(due(&at("NodeResizeInfeasible"), Some(&two), Some(&one)), None);
        // A new claim has taken over a volume that was to grow.
        let small = claim(json!({"capacity": {"storage": "1Gi"}}));
        assert_eq!(due(&small, Some(&two), None), step("2Gi", false));
        assert_eq!(due(&small, Some(&one), None), None);
        // Another node was first.
        let done = claim(json!({"capacity": {"storage": "2Gi"}, "allocatedResources": {"storage": "2Gi"}}));
        assert_eq!(due(&done, None, Some(&one)), step("2Gi", true));
        assert_eq!(due(&done, None, Some(&two)), None);
    }

    #[test]
    fn a_claims_news_is_looked_at_once_and_only_if_there_may_be_something_to_do() {
        let has = |size: &str| claim(json!({"capacity": {"storage": size}}));
        let mut growth = Growth::default();
        assert!(!growth.hear(&has("2Gi")) && !growth.pending);
        assert_eq!(growth.size, Some(size("2Gi")));
        assert!(growth.hear(&has("1Gi")) && growth.pending, "more is asked for");
        assert!(!growth.hear(&has("1Gi")));
        assert!(growth.hear(&has("3Gi")), "another node has made it larger");
    }

    #[test]
    fn what_the_node_says_of_its_failure_has_it_not_try_again_at_once() {
        let with = |conditions: Value| {
            let mut claim = claim(json!({"capacity": {"storage": "1Gi"}, "conditions": conditions}));
            claim.metadata.resource_version = Some(conditions.to_string());
            claim
        };
        let condition = |kind: &str| json!({"type": kind, "status": "True"});
        let mut growth = Growth::default();
        assert!(growth.hear(&with(json!([]))));
        assert!(!growth.hear(&with(json!([condition(FAILED)]))));
        assert!(growth.hear(&with(json!([condition(FAILED), condition("FileSystemResizePending")]))));
    }

    #[test]
    fn a_claim_that_has_grown_says_nothing_of_it_any_more() {
        let condition = |kind: &str| json!({"type": kind, "status": "True"});
        let conditions =
            [condition("FileSystemResizePending"), condition("NodeResizeError"), condition("ModifyingVolume")];
        let pending = claim(json!({"conditions": conditions, "allocatedResourceStatuses": {"storage": PENDING}}));
        let patch = grown(&pending, &size("2Gi"));
        assert_eq!(patch["status"]["capacity"]["storage"], "2Gi");
        assert_eq!(patch["status"]["conditions"].as_array().unwrap().len(), 1);
        assert_eq!(patch["status"]["allocatedResourceStatuses"], json!({"storage": null}));
    }

    #[test]
    fn a_size_that_cannot_be_had_goes_back_to_the_control_side() {
        let growing = claim(json!({"allocatedResourceStatuses": {"storage": IN_PROGRESS}}));
        let told = |claim: &PersistentVolumeClaim, to: &str, code: Code| {
            let step = Step { to: size(to), told: false };
            refused(claim, &step, &Status::new(code, "no"), Timestamp::UNIX_EPOCH)
        };
        let infeasible = json!({"storage": INFEASIBLE});
        let patch = told(&growing, "2Gi", Code::OUT_OF_RANGE).unwrap();
        assert_eq!(patch["status"]["allocatedResourceStatuses"], infeasible);
        assert_eq!(patch["status"]["conditions"][0]["type"], FAILED);
        // It may work the next time; unless the user wants another size by now.
        let patch = told(&growing, "2Gi", Code::INTERNAL).unwrap();
        assert!(patch["status"]["allocatedResourceStatuses"].is_null());
        let patch = told(&growing, "3Gi", Code::INTERNAL).unwrap();
        assert_eq!(patch["status"]["allocatedResourceStatuses"], infeasible);
        assert_eq!(told(&growing, "2Gi", Code::UNAVAILABLE), None);
    }
}
