//! Pod state predicates and accessors shared by the controllers.

use std::sync::Arc;
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::ContainerStatus;
use objects::pods::AnyPod;
use objects::pods::CachedPod;

use crate::conditions::{self, Conditional};

/// Maximum pods created or deleted for one owner per sync, so that a large owner does not starve the others.
pub(crate) const BURST: usize = 500;
/// Maximum unscheduled pods per owner. Without this limit, `replicas: 2147483647` would fill the store and the memory
/// of every component.
const MAX_UNSCHEDULED: usize = 1_000;

pub(crate) fn phase(pod: &CachedPod) -> &str {
    pod.status.as_ref().and_then(|s| s.phase.as_deref()).unwrap_or("Pending")
}

pub(crate) fn is_ready(pod: &CachedPod) -> bool {
    pod.is_ready()
}

pub(crate) fn is_terminal(pod: &CachedPod) -> bool {
    pod.is_terminal()
}

pub(crate) fn is_succeeded(pod: &CachedPod) -> bool {
    phase(pod) == "Succeeded"
}

pub(crate) fn is_failed(pod: &CachedPod) -> bool {
    phase(pod) == "Failed"
}

pub(crate) fn is_terminating(pod: &CachedPod) -> bool {
    pod.metadata.deletion_timestamp.is_some()
}

/// Neither terminal nor terminating.
pub(crate) fn is_active(pod: &CachedPod) -> bool {
    !is_terminal(pod) && !is_terminating(pod)
}

pub(crate) fn conditions(pod: &CachedPod) -> &[k8s_openapi::api::core::v1::PodCondition] {
    pod.status.as_ref().and_then(|s| s.conditions.as_deref()).unwrap_or_default()
}

pub(crate) fn ready_transition_time(pod: &CachedPod) -> Option<Timestamp> {
    conditions::find(conditions(pod), "Ready").and_then(Conditional::transition)
}

/// When the pod last became ready, if it is.
pub(crate) fn ready_since(pod: &CachedPod) -> Option<Timestamp> {
    conditions::find(conditions(pod), "Ready").filter(|c| c.status == "True").and_then(Conditional::transition)
}

/// Whether the pod has been ready for `min_ready` seconds.
pub(crate) fn is_available(pod: &CachedPod, min_ready: i32, now: Timestamp) -> bool {
    is_ready(pod) && available_in(pod, min_ready, now).is_none()
}

/// How long until a ready pod counts as available; `None` if it is now, or is not ready.
pub(crate) fn available_in(pod: &CachedPod, min_ready: i32, now: Timestamp) -> Option<Duration> {
    if min_ready <= 0 {
        return None;
    }
    let since = ready_since(pod)?;
    let left = SignedDuration::from_secs(i64::from(min_ready)) - now.duration_since(since);
    Duration::try_from(left).ok().filter(|left| !left.is_zero())
}

/// How many more pods the owner may create now. The budget recovers as pods are scheduled.
pub(crate) fn creation_budget<'a>(owned: impl IntoIterator<Item = &'a Arc<CachedPod>>) -> usize {
    let waiting = owned.into_iter().filter(|pod| is_active(pod) && node_name(pod).is_none()).count();
    MAX_UNSCHEDULED.saturating_sub(waiting).min(BURST)
}

pub(crate) fn node_name(pod: &CachedPod) -> Option<&str> {
    pod.spec.as_ref().and_then(|s| s.node_name.as_deref()).filter(|name| !name.is_empty())
}

pub(crate) fn container_statuses(pod: &CachedPod) -> &[ContainerStatus] {
    pod.status.as_ref().and_then(|s| s.container_statuses.as_deref()).unwrap_or_default()
}

/// When a pod's last container terminated. If no container ever ran, the pod's creation or deletion time.
pub(crate) fn ended_at(pod: &CachedPod) -> Option<Timestamp> {
    let ended = container_statuses(pod)
        .iter()
        .filter_map(|c| c.state.as_ref()?.terminated.as_ref()?.finished_at.as_ref().map(|t| t.0));
    ended
        .max()
        .or_else(|| pod.metadata.deletion_timestamp.as_ref().or(pod.metadata.creation_timestamp.as_ref()).map(|t| t.0))
}

pub(crate) fn restarts(pod: &CachedPod) -> i32 {
    container_statuses(pod).iter().map(|c| c.restart_count).max().unwrap_or(0)
}

/// The IP addresses of a pod, primary IP family first.
pub(crate) fn addresses(pod: &CachedPod) -> Vec<&str> {
    let Some(status) = &pod.status else { return Vec::new() };
    let listed: Vec<&str> = status.pod_ips.iter().flatten().map(|ip| ip.ip.as_str()).collect();
    if listed.is_empty() { status.pod_ip.as_deref().into_iter().filter(|ip| !ip.is_empty()).collect() } else { listed }
}

pub(crate) fn name(pod: &CachedPod) -> &str {
    pod.metadata.name.as_deref().unwrap_or_default()
}

pub(crate) fn label<'a>(pod: &'a CachedPod, name: &str) -> Option<&'a str> {
    pod.metadata.labels.as_ref()?.get(name).map(String::as_str)
}

/// Pods for the tests of plans.
#[cfg(test)]
pub(crate) mod fixture {
    use k8s_openapi::api::core::v1::{PodCondition, PodSpec, PodStatus};
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};

    use super::*;

    pub(crate) fn at(second: i64) -> Timestamp {
        Timestamp::from_second(second).unwrap()
    }

    pub(crate) fn pod(name: &str, phase: &str) -> CachedPod {
        CachedPod {
            metadata: ObjectMeta {
                name: Some(name.into()),
                namespace: Some("ns".into()),
                uid: Some(format!("uid-{name}")),
                creation_timestamp: Some(Time(at(0))),
                ..ObjectMeta::default()
            },
            spec: Some(PodSpec::default().into()),
            status: Some(PodStatus { phase: Some(phase.into()), ..PodStatus::default() }),
        }
    }

    /// A running pod on a node, ready since second `since`.
    pub(crate) fn ready(name: &str, node: &str, since: i64) -> CachedPod {
        let mut pod = pod(name, "Running");
        pod.spec.as_mut().unwrap().node_name = Some(node.into());
        pod.status.as_mut().unwrap().conditions = Some(vec![PodCondition {
            type_: "Ready".into(),
            status: "True".into(),
            last_transition_time: Some(Time(at(since))),
            ..PodCondition::default()
        }]);
        pod
    }

    /// A running pod that has not been ready since second `since`.
    pub(crate) fn unready(name: &str, since: i64) -> CachedPod {
        let mut pod = ready(name, "n", since);
        pod.status.as_mut().unwrap().conditions.as_mut().unwrap()[0].status = "False".into();
        pod
    }

    pub(crate) fn labelled(mut pod: CachedPod, labels: &[(&str, &str)]) -> CachedPod {
        pod.metadata.labels = Some(labels.iter().map(|(k, v)| ((*k).into(), (*v).into())).collect());
        pod
    }
}

#[cfg(test)]
mod tests {
    use super::fixture::{at, pod, ready};
    use super::*;

    #[test]
    fn pod_is_available_after_min_ready_seconds() {
        let pod = ready("a", "n", 10);
        assert!(is_available(&pod, 0, at(10)));
        assert!(!is_available(&pod, 5, at(12)));
        assert_eq!(available_in(&pod, 5, at(12)), Some(Duration::from_secs(3)));
        assert!(is_available(&pod, 5, at(15)));
    }

    #[test]
    fn ended_and_deleted_pods_are_not_active() {
        assert!(is_active(&pod("a", "Pending")));
        assert!(!is_active(&pod("a", "Failed")));
        let mut going = pod("a", "Running");
        going.metadata.deletion_timestamp = Some(k8s_openapi::apimachinery::pkg::apis::meta::v1::Time(at(1)));
        assert!(!is_active(&going));
    }

    #[test]
    fn creation_is_batched_and_stops_at_unscheduled_limit() {
        let of = |waiting: usize, running: usize| {
            let waiting = (0..waiting).map(|_| Arc::new(pod("a", "Pending")));
            creation_budget(&waiting.chain((0..running).map(|_| Arc::new(ready("b", "n", 0)))).collect::<Vec<_>>())
        };
        assert_eq!((of(0, 0), of(0, 3_000), of(500, 9)), (500, 500, 500));
        assert_eq!((of(990, 0), of(1_000, 5), of(1_200, 0)), (10, 0, 0));
    }
}
