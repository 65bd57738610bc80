//! Sets the last-change-trigger-time annotation on EndpointSlices. Nodes use it to measure network programming latency.
//! No I/O.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointSlice};
use objects::pods::CachedPod;

use super::slices::Plan;
use crate::pods;

pub(super) const LAST_CHANGE: &str = "endpoints.kubernetes.io/last-change-trigger-time";

/// The endpoint's pod UID and whether it is serving.
fn state(endpoint: &Endpoint) -> Option<(&str, bool)> {
    let is_ready = endpoint.conditions.as_ref().and_then(|conditions| conditions.serving) == Some(true);
    Some((endpoint.target_ref.as_ref()?.uid.as_deref()?, is_ready))
}

/// Annotates the planned slices with the earliest readiness transition among the changed pods, or with the Service's
/// creation time for its first slice. Other changes, such as a terminating pod or a new hint, get no time, because the
/// last transition may be months old.
pub(super) fn annotate(plan: &mut Plan, service: &Service, behind: &[Arc<CachedPod>], existing: &[Arc<EndpointSlice>]) {
    if plan.create.is_empty() && plan.update.is_empty() {
        return;
    }
    let turned: HashMap<&str, Timestamp> = behind
        .iter()
        .filter_map(|pod| Some((pod.metadata.uid.as_deref()?, pods::ready_transition_time(pod)?)))
        .collect();
    let made = service.metadata.creation_timestamp.as_ref().map(|time| time.0).filter(|_| existing.is_empty());
    let known: HashSet<(&str, bool)> =
        existing.iter().flat_map(|slice| slice.endpoints.iter().flatten()).filter_map(state).collect();
    for slice in plan.create.iter_mut().chain(&mut plan.update) {
        let new = slice.endpoints.iter().flatten().filter_map(state).filter(|state| !known.contains(state));
        let of_pods = new.filter_map(|(pod, _)| turned.get(pod).copied());
        let annotations = slice.metadata.annotations.get_or_insert_default();
        match made.or_else(|| of_pods.min()) {
            Some(at) => drop(annotations.insert(LAST_CHANGE.to_owned(), at.to_string())),
            None => drop(annotations.remove(LAST_CHANGE)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::backend::{self, Family};
    use super::super::hints::ZoneTopology;
    use super::super::slices;
    use super::super::tests::{pod, service};
    use super::*;

    fn planned(pods: &[Arc<CachedPod>], existing: &[Arc<EndpointSlice>]) -> Plan {
        let service = service();
        let mut targets = backend::PortResolver::new(&service);
        let backends: Vec<_> = pods
            .iter()
            .filter_map(|pod| Some((Family::V4, backend::backend(&mut targets, pod, Family::V4)?)))
            .collect();
        let mut plan = slices::plan(&service, &backends, &[Family::V4], existing, &ZoneTopology::default());
        annotate(&mut plan, &service, pods, existing);
        plan
    }

    fn trigger_annotation(slice: &EndpointSlice) -> Option<&str> {
        slice.metadata.annotations.as_ref()?.get(LAST_CHANGE).map(String::as_str)
    }

    #[test]
    fn a_slice_has_the_time_of_the_pod_that_changed_it() {
        let turned = |name: &str, address: &str, at: &str| {
            let mut pod = pod(name, address, true);
            let conditions = pod.status.as_mut().unwrap().conditions.as_mut().unwrap();
            let ready = conditions.iter_mut().find(|condition| condition.type_ == "Ready").unwrap();
            ready.last_transition_time = serde_json::from_value(at.into()).unwrap();
            Arc::new(pod)
        };
        let first = turned("a", "10.0.0.1", "2026-01-01T00:00:01Z");
        let mut slice = planned(std::slice::from_ref(&first), &[]).create.remove(0);
        assert_eq!(trigger_annotation(&slice), Some("2026-01-01T00:00:01Z"));
        slice.metadata.name = Some("web-0".to_owned());
        let existing = [Arc::new(slice)];
        let mut ending = CachedPod::clone(&first);
        ending.metadata.deletion_timestamp = serde_json::from_value("2026-01-01T00:00:30Z".into()).unwrap();
        let left = planned(&[Arc::new(ending)], &existing).update.remove(0);
        assert_eq!(trigger_annotation(&left), None, "it was ready all along");
        let both = [first, turned("b", "10.0.0.2", "2026-01-01T00:01:00Z")];
        let grown = planned(&both, &existing).update.remove(0);
        assert_eq!(trigger_annotation(&grown), Some("2026-01-01T00:01:00Z"));
        let shrunk = planned(&both[1..], &[Arc::new(grown)]).update.remove(0);
        assert_eq!(trigger_annotation(&shrunk), None);
    }
}
