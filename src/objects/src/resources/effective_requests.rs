//! The resources of a pod during an in-place resize: the maximum of the desired, allocated and actual values, so that
//! capacity is not reused before it is free. An infeasible resize is ignored.

use std::borrow::Cow;
use std::collections::{BTreeMap, HashMap};

use k8s_openapi::api::core::v1::{ContainerStatus, Pod, PodSpec, ResourceRequirements};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as Wire;

use crate::pods::AnyPod;
use crate::quantity::Quantity;

type List = BTreeMap<String, Wire>;

/// The allocated and actual resources. The status does not report allocated limits.
#[derive(Clone, Copy, Default)]
struct StatusResources<'p> {
    requests: [Option<&'p List>; 2],
    limits: [Option<&'p List>; 1],
}

impl<'p> StatusResources<'p> {
    fn new(granted: Option<&'p List>, actual: Option<&'p ResourceRequirements>) -> Self {
        let requests = actual.and_then(|actual| actual.requests.as_ref());
        Self { requests: [granted, requests], limits: [actual.and_then(|actual| actual.limits.as_ref())] }
    }

    fn from_status(status: Option<&'p ContainerStatus>) -> Self {
        status.map(|one| Self::new(one.allocated_resources.as_ref(), one.resources.as_ref())).unwrap_or_default()
    }

    fn matches_spec(&self, own: Option<&ResourceRequirements>) -> bool {
        let same =
            |given: &[Option<&List>], own: Option<&List>| given.iter().flatten().all(|given| Some(*given) == own);
        same(&self.requests, own.and_then(|own| own.requests.as_ref()))
            && same(&self.limits, own.and_then(|own| own.limits.as_ref()))
    }

    fn apply_to(&self, own: &mut ResourceRequirements, is_refused: bool) {
        apply_to(&mut own.requests, &self.requests, is_refused);
        apply_to(&mut own.limits, &self.limits, is_refused);
    }
}

/// The pod's spec with its current effective requests and limits.
pub fn effective_spec(pod: &Pod) -> Option<Cow<'_, PodSpec>> {
    effective_spec_of(pod)
}

/// [`effective_spec`], also for a cached pod.
pub fn effective_spec_of(pod: &impl AnyPod) -> Option<Cow<'_, PodSpec>> {
    let spec = pod.pod_spec()?;
    let Some(status) = pod.pod_status() else { return Some(Cow::Borrowed(spec)) };
    let all = status.container_statuses.iter().chain(&status.init_container_statuses).flatten();
    let known: HashMap<&str, &ContainerStatus> = all.map(|one| (one.name.as_str(), one)).collect();
    let whole = StatusResources::new(status.allocated_resources.as_ref(), status.resources.as_ref());
    let given = |name: &str| StatusResources::from_status(known.get(name).copied());
    let mut containers = spec.containers.iter().chain(spec.init_containers.iter().flatten());
    if (spec.resources.is_none() || whole.matches_spec(spec.resources.as_ref()))
        && containers.all(|one| given(&one.name).matches_spec(one.resources.as_ref()))
    {
        return Some(Cow::Borrowed(spec));
    }
    let mut pending = status.conditions.iter().flatten().filter(|condition| condition.type_ == "PodResizePending");
    let is_refused = pending.next().is_some_and(|condition| condition.reason.as_deref() == Some("Infeasible"));
    let mut spec = spec.clone();
    if let Some(own) = &mut spec.resources {
        whole.apply_to(own, is_refused);
    }
    for container in spec.containers.iter_mut().chain(spec.init_containers.iter_mut().flatten()) {
        given(&container.name).apply_to(container.resources.get_or_insert_default(), is_refused);
    }
    Some(Cow::Owned(spec))
}

fn apply_to(own: &mut Option<List>, given: &[Option<&List>], is_refused: bool) {
    if given.iter().all(Option::is_none) {
        return;
    }
    let mut most = own.take().filter(|_| !is_refused).unwrap_or_default();
    for (name, amount) in given.iter().copied().flatten().flatten() {
        let known = most.entry(name.clone()).or_insert_with(|| amount.clone());
        if Quantity::of(known) < Quantity::of(amount) {
            known.clone_from(amount);
        }
    }
    *own = Some(most);
}
