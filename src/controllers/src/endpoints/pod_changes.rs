//! Finds the Services that a pod change affects, and decides how soon their EndpointSlices and Endpoints must follow.

use std::sync::Arc;

use client::{Change, Informer, ObjectKey};
use k8s_openapi::api::core::v1::{Endpoints, Namespace, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use objects::pods::CachedPod;

use super::backend::publishes_not_ready;
use super::{BY_SERVICE, selects};
use crate::context::Context;
use crate::queue::Queue;
use crate::urgency::Urgency;
use crate::{pods, selector_index};

pub(super) fn feed(context: &Context, slice_queue: &Queue, endpoints_queue: &Queue) {
    let informers = &context.informers;
    let (services, namespaces) = (informers.of::<Service>(), informers.of::<Namespace>());
    let (slices, endpoints) = (informers.of::<EndpointSlice>(), informers.of::<Endpoints>());
    let (slice_queue, endpoints_queue) = (slice_queue.clone(), endpoints_queue.clone());
    context.on_pod_change(move |change| {
        for service in affected_services(change, &services) {
            let key = ObjectKey::of(&*service);
            let has_ready = || slices.by_index(&BY_SERVICE, &key.to_string()).iter().any(|s| has_ready_endpoint(s));
            let urgency = slice_urgency(change, &service, has_ready).unless_terminating(&namespaces, change.object());
            slice_queue.add_with(urgency, key.clone());
            let is_first = states(change).1.is_some_and(|pod| is_ready_endpoint(&service, pod))
                && endpoints.get_key(&key).is_none_or(|known| !has_ready_address(&known));
            endpoints_queue.add_with(Urgency::immediate_if(is_first), key);
        }
    });
}

/// The pod before and after the change.
fn states(change: &Change<CachedPod>) -> (Option<&CachedPod>, Option<&CachedPod>) {
    match change {
        Change::Added(new) => (None, Some(&**new)),
        Change::Modified { old, new } => (Some(&**old), Some(&**new)),
        Change::Deleted(old) => (Some(&**old), None),
    }
}

/// The Services that select, or selected, a changed pod.
fn affected_services(change: &Change<CachedPod>, services: &Informer<Service>) -> Vec<Arc<Service>> {
    let (pod, old) = (change.object(), change.old());
    // Changes are coalesced, so a sync may have read a state that is not delivered.
    let has_started = |pod: &CachedPod| pods::is_terminal(pod) || !pods::addresses(pod).is_empty();
    let is_relevant = match change {
        Change::Added(pod) => has_started(pod),
        Change::Modified { old, new } => (has_endpoint(old) || has_started(new)) && affects_endpoints(old, new),
        Change::Deleted(_) => true,
    };
    if !is_relevant {
        return Vec::new();
    }
    let mut found = selector_index::selecting(services, &pod.metadata);
    if let Some(old) = old.filter(|old| old.metadata.labels != pod.metadata.labels) {
        found.extend(selector_index::selecting(services, &old.metadata));
    }
    found
}

fn has_endpoint(pod: &CachedPod) -> bool {
    !pods::is_terminal(pod) && !pods::addresses(pod).is_empty()
}

/// Whether a pod update can change the endpoints of a Service.
fn affects_endpoints(old: &CachedPod, new: &CachedPod) -> bool {
    let state = |pod: &CachedPod| (pods::is_ready(pod), pods::is_terminating(pod), pods::is_terminal(pod));
    state(old) != state(new)
        || pods::ready_transition_time(old) != pods::ready_transition_time(new)
        || pods::addresses(old) != pods::addresses(new)
        || pods::node_name(old) != pods::node_name(new)
        || old.metadata.labels != new.metadata.labels
}

fn is_ready_endpoint(service: &Service, pod: &CachedPod) -> bool {
    let is_ready = publishes_not_ready(service) || (pods::is_ready(pod) && !pods::is_terminating(pod));
    is_ready && has_endpoint(pod) && selects(service, pod)
}

pub(super) fn has_ready_endpoint(slice: &EndpointSlice) -> bool {
    slice.endpoints.iter().flatten().any(|endpoint| endpoint.conditions.as_ref().is_some_and(|c| c.ready == Some(true)))
}

fn has_ready_address(endpoints: &Endpoints) -> bool {
    endpoints.subsets.iter().flatten().any(|subset| subset.addresses.as_ref().is_some_and(|ready| !ready.is_empty()))
}

fn has_local_traffic_policy(service: &Service) -> bool {
    service.spec.as_ref().is_some_and(|spec| {
        [&spec.internal_traffic_policy, &spec.external_traffic_policy].iter().any(|p| p.as_deref() == Some("Local"))
    })
}

/// A change is immediate if a delay could lose requests. `has_ready` is whether the Service has a ready endpoint.
fn slice_urgency(change: &Change<CachedPod>, service: &Service, has_ready: impl FnOnce() -> bool) -> Urgency {
    let (old, new) = states(change);
    let ready_addresses = |pod: Option<&CachedPod>| {
        pod.filter(|pod| is_ready_endpoint(service, pod)).map(|pod| pods::addresses(pod).join(","))
    };
    let (before, after) = (ready_addresses(old), ready_addresses(new));
    // The EndpointSlice may list the pod as ready even if that state was never delivered.
    let has_stopped = old.is_none_or(pods::is_active) && !new.is_some_and(pods::is_active);
    if has_stopped || (before.is_some() && before != after) {
        return Urgency::Immediate;
    }
    // A node without ready endpoints needs the first one, and until then uses terminating pods that still serve. With
    // a local traffic policy, that can be any node.
    let gets_traffic = after.is_some() || old.is_some_and(pods::is_ready);
    Urgency::immediate_if(gets_traffic && (has_local_traffic_policy(service) || !has_ready()))
}

#[cfg(test)]
mod tests {
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

    use super::super::tests::{pod, service};
    use super::*;
    use crate::pods::fixture::{at, labelled};

    fn update(old: &CachedPod, new: &CachedPod) -> Change<CachedPod> {
        Change::Modified { old: Arc::new(old.clone()), new: Arc::new(new.clone()) }
    }

    fn terminating() -> CachedPod {
        let mut pod = pod("a", "10.0.0.1", true);
        pod.metadata.deletion_timestamp = Some(Time(at(1)));
        pod
    }

    #[test]
    fn loss_of_a_ready_endpoint_is_immediate() {
        let ready = pod("a", "10.0.0.1", true);
        for change in [
            update(&ready, &pod("a", "10.0.0.1", false)),
            update(&ready, &pod("a", "10.0.0.2", true)),
            update(&ready, &terminating()),
            update(&ready, &labelled(ready.clone(), &[("app", "other")])),
            Change::Deleted(Arc::new(ready.clone())),
        ] {
            assert_eq!(slice_urgency(&change, &service(), || true), Urgency::Immediate, "{change:?}");
        }
    }

    #[test]
    fn other_changes_are_batched_only_if_every_node_has_a_ready_endpoint() {
        let mut local = service();
        local.spec.as_mut().unwrap().external_traffic_policy = Some("Local".into());
        let becomes_ready = update(&pod("a", "10.0.0.1", false), &pod("a", "10.0.0.1", true));
        for change in [becomes_ready, Change::Deleted(Arc::new(terminating()))] {
            assert_eq!(slice_urgency(&change, &service(), || true), Urgency::Batched);
            assert_eq!(slice_urgency(&change, &service(), || false), Urgency::Immediate);
            assert_eq!(slice_urgency(&change, &local, || true), Urgency::Immediate);
        }
    }

    #[tokio::test]
    async fn coalesced_changes_do_not_leave_a_ready_endpoint() {
        let fake = client::testing::FakeApi::new();
        fake.put(&service()).unwrap();
        let informers = client::Informers::new(fake.client());
        let services = informers.of::<Service>();
        services.synced().await;
        let pending = labelled(pods::fixture::pod("a", "Pending"), &[("app", "web")]);
        let failed = labelled(pods::fixture::pod("a", "Failed"), &[("app", "web")]);
        for change in [
            update(&pending, &failed),
            update(&pending, &terminating()),
            Change::Added(Arc::new(failed.clone())),
            Change::Deleted(Arc::new(pending.clone())),
        ] {
            assert_eq!(affected_services(&change, &services).len(), 1, "{change:?}");
            assert_eq!(slice_urgency(&change, &service(), || true), Urgency::Immediate, "{change:?}");
        }
        assert!(affects_endpoints(&pods::fixture::unready("a", 0), &pods::fixture::unready("a", 5)));
    }
}
