//! Computes the next step for a pod's or PodGroup's claim, and a claim's status after its consumers change. No I/O.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::PodResourceClaim;
use k8s_openapi::api::resource::v1::{
    ResourceClaim, ResourceClaimConsumerReference, ResourceClaimStatus, ResourceClaimTemplate,
    ResourceClaimTemplateSpec,
};
use k8s_openapi::api::scheduling::v1beta1::{PodGroup, PodGroupResourceClaim};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::Resource;
use objects::devices::pod_claims::reference;
use objects::devices::{FINALIZER, POD_CLAIM, consumers, is_allocated};
use objects::pods::CachedPod;

use crate::controller_ref::controller_reference;
use crate::pods;

/// The longest name before the random letters.
const MAX_BASE: usize = 57;

#[derive(Debug, PartialEq)]
pub(super) enum Step {
    Nothing,
    /// The claim is there, and the pod's status does not name it.
    RecordName(String),
    Create(Box<ResourceClaim>),
    /// There is no such template.
    TemplateMissing(String),
}

/// The next step for one resource claim of a pod. `own` are the ResourceClaims that the pod owns.
pub(super) fn step(
    pod: &CachedPod,
    claim: &PodResourceClaim,
    own: &[Arc<ResourceClaim>],
    template: impl FnOnce(&str) -> Option<Arc<ResourceClaimTemplate>>,
) -> Step {
    let Some(wanted) = &claim.resource_claim_template_name else { return Step::Nothing };
    let named = match reference(pod, claim) {
        // None is needed.
        Ok(None) => return Step::Nothing,
        Ok(Some(reference)) => Some(reference.name),
        Err(_) => None,
    };
    find_or_create(pod, (&claim.name, wanted), named, own, template)
}

/// The step for a pod's claim that belongs to its group. The group's plan creates the claim.
pub(super) fn shared_step(pod: &CachedPod, claim: &PodResourceClaim, group: &PodGroup) -> Step {
    if claim.resource_claim_template_name.is_none() {
        return Step::Nothing;
    }
    let named = reference(pod, claim).ok().flatten().map(|reference| reference.name);
    match generated_name(group, &claim.name) {
        Some(made) if named.as_ref() != Some(made) => Step::RecordName(made.clone()),
        _ => Step::Nothing,
    }
}

/// The next step for one resource claim of a PodGroup. `own` are the ResourceClaims that the group owns.
pub(super) fn group_step(
    group: &PodGroup,
    claim: &PodGroupResourceClaim,
    own: &[Arc<ResourceClaim>],
    template: impl FnOnce(&str) -> Option<Arc<ResourceClaimTemplate>>,
) -> Step {
    let Some(wanted) = &claim.resource_claim_template_name else { return Step::Nothing };
    find_or_create(group, (&claim.name, wanted), generated_name(group, &claim.name).cloned(), own, template)
}

/// The name of the ResourceClaim that was generated from a template for a group's claim.
fn generated_name<'g>(group: &'g PodGroup, claim: &str) -> Option<&'g String> {
    let mut statuses = group.status.iter().flat_map(|status| status.resource_claim_statuses.iter().flatten());
    statuses.find(|status| status.name == claim)?.resource_claim_name.as_ref()
}

/// `named` is the claim name recorded in the owner's status.
fn find_or_create<K: Resource<DynamicType = ()>>(
    owner: &K,
    (claim, wanted): (&str, &str),
    named: Option<String>,
    own: &[Arc<ResourceClaim>],
    template: impl FnOnce(&str) -> Option<Arc<ResourceClaimTemplate>>,
) -> Step {
    let is_for = |known: &&Arc<ResourceClaim>| {
        let annotations = known.metadata.annotations.as_ref();
        annotations.and_then(|all| all.get(POD_CLAIM)).is_some_and(|name| name == claim)
    };
    let name = |known: &Arc<ResourceClaim>| known.metadata.name.clone().unwrap_or_default();
    let made: Vec<String> = own.iter().filter(is_for).map(name).collect();
    match (named, made.first()) {
        (Some(named), _) if made.contains(&named) => Step::Nothing,
        (_, Some(first)) => Step::RecordName(first.clone()),
        (_, None) => match template(wanted) {
            Some(template) => Step::Create(Box::new(make(owner, claim, &template))),
            None => Step::TemplateMissing(wanted.to_owned()),
        },
    }
}

fn make<K: Resource<DynamicType = ()>>(owner: &K, name: &str, template: &ResourceClaimTemplate) -> ResourceClaim {
    let ResourceClaimTemplateSpec { metadata, spec } = template.spec.clone().unwrap_or_default();
    let meta = metadata.unwrap_or_default();
    let mut annotations: BTreeMap<String, String> = meta.annotations.unwrap_or_default();
    annotations.insert(POD_CLAIM.to_owned(), name.to_owned());
    let metadata = ObjectMeta {
        generate_name: Some(base(owner.meta().name.as_deref().unwrap_or_default(), name)),
        owner_references: Some(vec![controller_reference(owner)]),
        annotations: Some(annotations),
        labels: meta.labels,
        ..ObjectMeta::default()
    };
    ResourceClaim { metadata, spec, status: None }
}

/// Both names, each shortened in proportion if they are too long together.
fn base(owner: &str, claim: &str) -> String {
    let whole = format!("{owner}-{claim}-");
    if whole.len() <= MAX_BASE {
        return whole;
    }
    let part = |name: &str| name.get(..name.len() * MAX_BASE / whole.len()).unwrap_or(name).to_owned();
    format!("{}-{}", part(owner), part(claim))
}

/// Whether the pod has finished or will never run.
pub(super) fn is_done(pod: &CachedPod) -> bool {
    pods::is_terminal(pod) || (pods::is_terminating(pod) && pods::node_name(pod).is_none())
}

/// The claim's status with the remaining consumers, or `None` if unchanged. The claim is deallocated with its last
/// consumer, because the next one may need other devices.
pub(super) fn status(claim: &ResourceClaim, users: Vec<ResourceClaimConsumerReference>) -> Option<ResourceClaimStatus> {
    let mut status = claim.status.clone()?;
    let left = users.len() < consumers(claim).len();
    let going = claim.metadata.deletion_timestamp.is_some() && is_allocated(claim);
    let changes = left || going && users.is_empty();
    if !changes {
        return None;
    }
    if users.is_empty() {
        (status.allocation, status.devices) = (None, None);
    }
    status.reserved_for = Some(users).filter(|users| !users.is_empty());
    Some(status)
}

/// The finalizers of an unallocated claim without the scheduler's, if it can be removed. That requires the claim to be
/// just `freed` or terminating, because the scheduler adds the finalizer before it writes the allocation.
pub(super) fn finalizers(claim: &ResourceClaim, freed: bool) -> Option<Vec<String>> {
    let held = claim.metadata.finalizers.as_ref().filter(|all| all.iter().any(|one| one == FINALIZER))?;
    let free = !is_allocated(claim) && (freed || claim.metadata.deletion_timestamp.is_some());
    free.then(|| held.iter().filter(|one| *one != FINALIZER).cloned().collect())
}
