//! A pod's ResourceClaims: which they are, who owns them, and for whom they are reserved.

use k8s_openapi::api::core::v1::PodResourceClaim;
use k8s_openapi::api::resource::v1::{ResourceClaim, ResourceClaimConsumerReference};
use k8s_openapi::api::scheduling::v1beta1::PodGroup;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use super::{ClaimError, Reference, consumers, group_consumer, group_owner, is_group, is_shared, owner};
use crate::pods::AnyPod;

fn full_name(meta: &ObjectMeta) -> String {
    format!("{}/{}", meta.namespace.as_deref().unwrap_or_default(), meta.name.as_deref().unwrap_or_default())
}

fn claims(pod: &impl AnyPod) -> &[PodResourceClaim] {
    pod.pod_spec().and_then(|spec| spec.resource_claims.as_deref()).unwrap_or_default()
}

/// The ResourceClaim for a pod's claim, or `None` if none is needed.
///
/// # Errors
/// If the ResourceClaim is not created yet, or no supported field is set.
pub fn reference(pod: &impl AnyPod, claim: &PodResourceClaim) -> Result<Option<Reference>, ClaimError> {
    if let Some(name) = &claim.resource_claim_name {
        return Ok(Some(Reference { name: name.clone(), made: false }));
    }
    if claim.resource_claim_template_name.is_none() {
        return Err(ClaimError::Unsupported(full_name(pod.pod_metadata()), claim.name.clone()));
    }
    let statuses = pod.pod_status().into_iter().flat_map(|status| status.resource_claim_statuses.iter().flatten());
    let made = statuses.into_iter().find(|status| status.name == claim.name);
    let made = made.ok_or_else(|| ClaimError::NotCreated(full_name(pod.pod_metadata())))?;
    Ok(made.resource_claim_name.clone().map(|name| Reference { name, made: true }))
}

/// Whether ResourceClaims still have to be generated from the pod's templates.
pub fn awaits_claims(pod: &impl AnyPod) -> bool {
    claims(pod).iter().any(|claim| matches!(reference(pod, claim), Err(ClaimError::NotCreated(_))))
}

/// Checks that a claim created from a template is owned by this pod or its PodGroup, which is matched by name only.
///
/// # Errors
/// If neither is the owner.
pub fn check_owner(pod: &impl AnyPod, claim: &ResourceClaim) -> Result<(), ClaimError> {
    let owned = owner(claim).is_some_and(|owner| Some(&owner.uid) == pod.pod_metadata().uid.as_ref());
    let group = group_name(pod);
    let shared = || group.is_some() && group_owner(claim).map(|owner| owner.name.as_str()) == group;
    if claim.metadata.namespace == pod.pod_metadata().namespace && (owned || shared()) {
        return Ok(());
    }
    let (claim, pod) = (full_name(&claim.metadata), full_name(pod.pod_metadata()));
    Err(match group {
        Some(group) => ClaimError::ForeignToGroup { claim, pod, group: group.to_owned() },
        None => ClaimError::Foreign { claim, pod },
    })
}

/// The name of the pod's PodGroup.
pub fn group_name(pod: &impl AnyPod) -> Option<&str> {
    pod.pod_spec()?.scheduling_group.as_ref()?.pod_group_name.as_deref()
}

/// Whether the pod may use the claim: it is reserved for the pod, or for its group.
pub fn may_use(pod: &impl AnyPod, claim: &ResourceClaim) -> bool {
    let (uid, group) = (pod.pod_metadata().uid.as_deref(), group_name(pod));
    let is_its_group = |user: &ResourceClaimConsumerReference| is_group(user) && Some(user.name.as_str()) == group;
    consumers(claim).iter().any(|user| Some(user.uid.as_str()) == uid || is_its_group(user))
}

/// The `reservedFor` entry for a pod that uses the named claim: the PodGroup's entry if the claim is shared, else the
/// pod's own.
pub fn user(pod: &impl AnyPod, group: Option<&PodGroup>, claim: &str) -> ResourceClaimConsumerReference {
    let names = |one: &PodResourceClaim| reference(pod, one).ok().flatten().is_some_and(|found| found.name == claim);
    let shares = |group: &&PodGroup| claims(pod).iter().any(|one| is_shared(group, one) && names(one));
    group.filter(shares).map_or_else(|| consumer(pod), group_consumer)
}

/// The `reservedFor` entry for a pod.
pub fn consumer(pod: &impl AnyPod) -> ResourceClaimConsumerReference {
    ResourceClaimConsumerReference {
        api_group: None,
        resource: "pods".to_owned(),
        name: pod.pod_metadata().name.clone().unwrap_or_default(),
        uid: pod.pod_metadata().uid.clone().unwrap_or_default(),
    }
}
