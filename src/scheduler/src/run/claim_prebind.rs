//! The PreBind step for ResourceClaims: writes their allocation and `reservedFor`, and rolls them back if the pod
//! cannot be bound.

use super::writes::ApiWriter;
use crate::devices::ClaimReservation;
use crate::plugins::{BindingStatus, binding};
use crate::state::PodInfo;
use client::retry::{is_conflict, optional, retry_on_conflict};
use client::{Api, EventType, Informer};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::PodExtendedResourceClaimStatus;
use k8s_openapi::api::resource::v1::{
    AllocationResult, DeviceRequestAllocationResult, ResourceClaim, ResourceClaimConsumerReference,
};
use k8s_openapi::api::scheduling::v1beta1::PodGroup;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::ResourceExt;
use kube::api::{DeleteParams, Patch, PatchParams, PostParams};
use objects::devices::pod_claims::user;
use objects::devices::{FINALIZER, consumers, is_allocated, is_reserved_for};
use objects::pods::CachedPod;
use serde_json::json;
use std::sync::Arc;
use std::time::Duration;

/// Timeout for device binding conditions.
const BINDING_TIMEOUT: Duration = Duration::from_secs(600);
const ATTEMPTS: u32 = 5;

/// The claim writes that precede a pod's binding.
pub(super) struct ClaimPreBind {
    pub(super) reservations: Vec<ClaimReservation>,
    /// Claims for the pod's extended resources that an earlier attempt has left.
    pub(super) leftover_claims: Vec<Arc<ResourceClaim>>,
    pub(super) claims: Informer<ResourceClaim>,
    /// The pod's group, which some of the claims may be for.
    pub(super) group: Option<Arc<PodGroup>>,
}

/// Why a claim update failed.
enum ClaimWriteError {
    /// The claim changed and must be re-read.
    Conflict,
    Final(String),
}

impl From<kube::Error> for ClaimWriteError {
    fn from(error: kube::Error) -> Self {
        if is_conflict(&error) { Self::Conflict } else { Self::Final(client::format_error(&error)) }
    }
}

impl ApiWriter {
    fn device_claims(&self, pod: &PodInfo) -> Api<ResourceClaim> {
        Api::namespaced(self.client.clone(), pod.namespace())
    }

    /// Writes the pod's claims and returns them. Rolls back on error.
    pub(super) async fn prebind_claims(
        &self,
        pod: &PodInfo,
        node: &str,
        prebind: &ClaimPreBind,
    ) -> Result<Vec<ResourceClaim>, String> {
        let mut reserved = Vec::new();
        let delivered = self.reserve_all(pod, node, prebind, &mut reserved).await;
        if let Err(why) = &delivered {
            let message = format!("running PreBind plugin \"DynamicResources\": {why}");
            self.recorder.event(pod.pod.as_ref(), EventType::Warning, "FailedScheduling", message);
            self.roll_back_claims(pod, &prebind.reservations, &reserved).await;
        }
        delivered.map(|()| reserved)
    }

    async fn reserve_all(
        &self,
        pod: &PodInfo,
        node: &str,
        prebind: &ClaimPreBind,
        reserved: &mut Vec<ResourceClaim>,
    ) -> Result<(), String> {
        for claim in &prebind.leftover_claims {
            self.delete(pod, claim).await.map_err(|error| client::format_error(&error))?;
        }
        for reservation in &prebind.reservations {
            let claim = self.reserve_claim(pod, reservation, prebind.group.as_deref()).await?;
            reserved.push(claim);
        }
        if reserved.iter().any(|claim| binding(claim) == BindingStatus::Pending) {
            let message = format!("waiting for binding conditions for device on node {node}");
            self.recorder.event(pod.pod.as_ref(), EventType::Normal, "BindingConditionsPending", message);
            let ready = ready(reserved, &prebind.claims);
            tokio::time::timeout(BINDING_TIMEOUT, ready).await.map_err(|_| "device binding timeout".to_owned())??;
        }
        Ok(())
    }

    async fn reserve_claim(
        &self,
        pod: &PodInfo,
        reservation: &ClaimReservation,
        group: Option<&PodGroup>,
    ) -> Result<ResourceClaim, String> {
        let api = self.device_claims(pod);
        let mut claim = match &reservation.extended {
            Some(_) => {
                let made = api.create(&PostParams::default(), &reservation.claim).await;
                made.map_err(|error| format!("create claim for extended resources: {}", client::format_error(&error)))?
            }
            None => ResourceClaim::clone(&reservation.claim),
        };
        let name = claim.name_any();
        let user = user(&pod.pod, group, &name);
        let mut turn = None;
        for _ in 0..ATTEMPTS {
            match write(&api, &user, reservation, claim).await {
                Ok(written) => {
                    self.name_extended(pod, reservation, &name).await.map_err(|error| client::format_error(&error))?;
                    return Ok(written);
                }
                Err(ClaimWriteError::Final(why)) => return Err(why),
                Err(ClaimWriteError::Conflict) => {
                    // All pods of a group may update one claim at once, so serialize the retries.
                    if turn.is_none() {
                        turn = self.claim_lock.acquire().await.ok();
                    }
                    claim = api.get(&name).await.map_err(|error| client::format_error(&error))?;
                }
            }
        }
        Err(format!("claim {}/{name} could not be updated: too many conflicts", pod.namespace()))
    }

    /// Writes the pod's `extendedResourceClaimStatus`.
    async fn name_extended(&self, pod: &PodInfo, reservation: &ClaimReservation, name: &str) -> kube::Result<()> {
        let Some(mappings) = &reservation.extended else { return Ok(()) };
        let status =
            PodExtendedResourceClaimStatus { request_mappings: mappings.clone(), resource_claim_name: name.to_owned() };
        let patch = json!({"metadata": {"uid": pod.uid()}, "status": {"extendedResourceClaimStatus": status}});
        let pods: Api<CachedPod> = Api::namespaced(self.client.clone(), pod.namespace());
        pods.patch_status(pod.name(), &PatchParams::default(), &Patch::Merge(patch)).await.map(drop)
    }

    /// Rolls back the pod's claim writes. Reservations for its group are kept.
    pub(super) async fn roll_back_claims(
        &self,
        pod: &PodInfo,
        reservations: &[ClaimReservation],
        reserved: &[ResourceClaim],
    ) {
        for (reservation, claim) in reservations.iter().zip(reserved) {
            let taken = match reservation.extended {
                Some(_) => self.delete(pod, claim).await,
                None => self.release(pod, claim, &[pod.uid()], reservation.allocation.is_some()).await,
            };
            if let Err(error) = taken {
                tracing::debug!(namespace = pod.namespace(), claim = claim.name_any(), %error, "cannot deallocate ResourceClaim");
            }
        }
    }

    /// Removes these consumers from a claim and, with `with_devices`, deallocates it if none remain.
    async fn release(
        &self,
        pod: &PodInfo,
        claim: &ResourceClaim,
        leaving: &[&str],
        with_devices: bool,
    ) -> kube::Result<()> {
        let (api, name) = (self.device_claims(pod), claim.name_any());
        retry_on_conflict(|| async {
            let Some(mut claim) = api.get_opt(&name).await? else { return Ok(()) };
            let Some(status) = &mut claim.status else { return Ok(()) };
            let mut users = status.reserved_for.take().unwrap_or_default();
            users.retain(|user| !leaving.contains(&user.uid.as_str()));
            if users.is_empty() && with_devices {
                (status.allocation, status.devices) = (None, None);
            }
            status.reserved_for = Some(users).filter(|users| !users.is_empty());
            api.replace_status(&name, &PostParams::default(), &claim).await.map(drop)
        })
        .await
    }

    /// Deallocates a claim that only this pod and its group use.
    pub(super) fn free(&self, pod: Arc<PodInfo>, claim: Arc<ResourceClaim>) {
        let writer = self.clone();
        tokio::spawn(async move {
            let users: Vec<&str> = consumers(&claim).iter().map(|user| user.uid.as_str()).collect();
            if let Err(error) = writer.release(&pod, &claim, &users, true).await {
                tracing::debug!(namespace = pod.namespace(), claim = claim.name_any(), %error, "cannot deallocate ResourceClaim");
            }
        });
    }

    /// Deletes an extended resource claim that the scheduler created.
    async fn delete(&self, pod: &PodInfo, claim: &ResourceClaim) -> kube::Result<()> {
        let (api, name) = (self.device_claims(pod), claim.name_any());
        let patch = json!({"metadata": {"uid": claim.metadata.uid, "finalizers": null}});
        optional(api.patch(&name, &PatchParams::default(), &Patch::Merge(patch)).await)?;
        optional(api.delete(&name, &DeleteParams::default()).await).map(drop)
    }
}

/// Waits until drivers have made all devices ready.
async fn ready(reserved: &[ResourceClaim], claims: &Informer<ResourceClaim>) -> Result<(), String> {
    for claim in reserved {
        let (namespace, name) = (claim.namespace().unwrap_or_default(), claim.name_any());
        // The informer may not show the allocation yet.
        let settled = |claim: &ResourceClaim| is_allocated(claim) && binding(claim) != BindingStatus::Pending;
        claims.until(&namespace, &name, settled).await;
        if let Some(BindingStatus::Failed(why)) = claims.get(&namespace, &name).map(|claim| binding(&claim)) {
            return Err(why);
        }
    }
    Ok(())
}

async fn write(
    api: &Api<ResourceClaim>,
    user: &ResourceClaimConsumerReference,
    reservation: &ClaimReservation,
    mut claim: ResourceClaim,
) -> Result<ResourceClaim, ClaimWriteError> {
    let (namespace, name) = (claim.namespace().unwrap_or_default(), claim.name_any());
    let fail = |why: &str| Err(ClaimWriteError::Final(format!("claim {namespace}/{name} got {why} in the meantime")));
    if claim.metadata.deletion_timestamp.is_some() {
        return fail("deleted");
    }
    match (&reservation.allocation, is_allocated(&claim)) {
        (Some(allocation), false) => claim = allocate(api, claim, allocation.clone()).await?,
        // Another pod of the group may have written the same allocation.
        (Some(allocation), true) if !has_devices(&claim, allocation) => return fail("allocated elsewhere"),
        (None, false) => return fail("deallocated"),
        (_, true) => {}
    }
    if !is_reserved_for(&claim, &user.uid) {
        let status = claim.status.get_or_insert_default();
        status.reserved_for.get_or_insert_default().push(user.clone());
    }
    Ok(api.replace_status(&name, &PostParams::default(), &claim).await?)
}

/// Adds the finalizer and sets the allocation, which the next status update writes.
async fn allocate(
    api: &Api<ResourceClaim>,
    mut claim: ResourceClaim,
    mut allocation: AllocationResult,
) -> kube::Result<ResourceClaim> {
    let finalizers = claim.metadata.finalizers.get_or_insert_default();
    if !finalizers.iter().any(|finalizer| finalizer == FINALIZER) {
        finalizers.push(FINALIZER.to_owned());
        claim = api.replace(&claim.name_any(), &PostParams::default(), &claim).await?;
    }
    let now = Timestamp::now();
    allocation.allocation_timestamp = Some(Time(Timestamp::from_second(now.as_second()).unwrap_or(now)));
    claim.status.get_or_insert_default().allocation = Some(allocation);
    Ok(claim)
}

/// Whether these are the devices that the claim has.
fn has_devices(claim: &ResourceClaim, wanted: &AllocationResult) -> bool {
    let devices = |allocation: &AllocationResult| -> Vec<_> {
        let results = allocation.devices.iter().flat_map(|devices| devices.results.iter().flatten());
        let id = |one: &DeviceRequestAllocationResult| {
            [&one.request, &one.driver, &one.pool, &one.device]
                .map(String::clone)
                .into_iter()
                .chain(one.share_id.clone())
        };
        results.flat_map(id).collect()
    };
    let allocation = claim.status.as_ref().and_then(|status| status.allocation.as_ref());
    allocation.is_some_and(|allocation| devices(allocation) == devices(wanted))
}
