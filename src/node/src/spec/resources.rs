//! Requests and limits as cgroup values, the QoS class, and the kernel's out-of-memory score. Pure.

pub use crate::compat::in_spec_resources::*;
use std::collections::BTreeMap;
use std::fmt;

use k8s_openapi::api::core::v1::{Container, Pod, PodSpec, ResourceRequirements};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use runtime::spec::Resources;

use super::quantities;

/// CFS period in microseconds; the kernel's default and upstream's.
const CFS_PERIOD_MICROS: i64 = 100_000;
/// The kernel refuses quotas below a millisecond.
const MIN_QUOTA: i64 = 1_000;
const MIN_SHARES: u64 = 2;
const MAX_SHARES: u64 = 262_144;
/// Pods at or above this priority (`system-cluster-critical`) are exempt from node-pressure eviction.
pub(crate) const CRITICAL_PRIORITY: i32 = 2_000_000_000;
/// The OOM killer chooses pods of this priority class last.
const NODE_CRITICAL: &str = "system-node-critical";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum QosClass {
    BestEffort,
    Burstable,
    Guaranteed,
}

impl QosClass {
    pub fn of(pod: &Pod) -> QosClass {
        let Some(spec) = &pod.spec else { return QosClass::BestEffort };
        if let Some(whole) = spec.resources.as_ref().filter(|r| has_cpu_or_memory(r)) {
            return class([whole].into_iter().map(Some));
        }
        let containers = spec.containers.iter().chain(spec.init_containers.iter().flatten());
        class(containers.map(|c| c.resources.as_ref()))
    }

    /// Returns the name of the cgroup for pods of this class. Guaranteed pods have none.
    pub fn cgroup(self) -> Option<&'static str> {
        match self {
            QosClass::BestEffort => Some("besteffort"),
            QosClass::Burstable => Some("burstable"),
            QosClass::Guaranteed => None,
        }
    }
}

impl fmt::Display for QosClass {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            QosClass::BestEffort => "BestEffort",
            QosClass::Burstable => "Burstable",
            QosClass::Guaranteed => "Guaranteed",
        })
    }
}

type List = BTreeMap<String, Quantity>;

fn has_cpu_or_memory(resources: &ResourceRequirements) -> bool {
    let has = |list: &Option<List>| list.as_ref().is_some_and(|l| l.contains_key("cpu") || l.contains_key("memory"));
    has(&resources.limits) || has(&resources.requests)
}

fn class<'a>(all: impl Iterator<Item = Option<&'a ResourceRequirements>>) -> QosClass {
    let mut any = false;
    let mut guaranteed = true;
    for resources in all {
        for name in ["cpu", "memory"] {
            let limit = positive(resources.and_then(|r| r.limits.as_ref()), name);
            let request = positive(resources.and_then(|r| r.requests.as_ref()), name);
            any |= limit.is_some() || request.is_some();
            guaranteed &= limit.is_some() && request.is_none_or(|r| Some(r) == limit);
        }
    }
    match (any, guaranteed) {
        (false, _) => QosClass::BestEffort,
        (true, true) => QosClass::Guaranteed,
        (true, false) => QosClass::Burstable,
    }
}

fn positive(list: Option<&List>, name: &str) -> Option<i128> {
    list?.get(name).and_then(quantities::millis).filter(|v| *v > 0)
}

fn milli_cpu(list: Option<&List>) -> Option<i64> {
    i64::try_from(positive(list, "cpu")?).ok()
}

fn whole(list: Option<&List>, name: &str) -> Option<i64> {
    i64::try_from(quantities::ceil(positive(list, name)?, 1000)).ok()
}

/// Converts a CPU request in millicores to CPU shares.
pub fn shares(milli: i64) -> u64 {
    let milli = u64::try_from(milli).unwrap_or(0);
    if milli == 0 { MIN_SHARES } else { (milli * 1024 / 1000).clamp(MIN_SHARES, MAX_SHARES) }
}

fn quota(milli: i64) -> i64 {
    (milli * CFS_PERIOD_MICROS / 1000).max(MIN_QUOTA)
}

/// The cgroup values of one container. `node_memory` is the host's memory in bytes.
///
/// Programs read only their own container's limits, so a container without limits gets those of the pod.
pub fn container(pod: &Pod, container: &Container, node_memory: u64) -> Resources {
    let limits = container.resources.as_ref().and_then(|r| r.limits.as_ref());
    let requests = container.resources.as_ref().and_then(|r| r.requests.as_ref());
    let of_pod = pod.spec.as_ref().and_then(|spec| spec.resources.as_ref()?.limits.as_ref());
    let cpu_limit = milli_cpu(limits).or(milli_cpu(of_pod));
    let memory_limit = whole(limits, "memory").or(whole(of_pod, "memory"));
    Resources {
        cpu_shares: Some(shares(milli_cpu(requests).or(cpu_limit).unwrap_or(0))),
        cpu_quota: cpu_limit.map(quota),
        cpu_period: cpu_limit.map(|_| CFS_PERIOD_MICROS.unsigned_abs()),
        memory_limit,
        // Pods do not get swap. With only a memory limit, they could swap without bound.
        memory_swap_limit: memory_limit,
        forbid_swap: true,
        // Kill all processes on OOM, because a container that has lost one is in an undefined state.
        kill_together: true,
        hugepage_limits: huge_pages(limits),
        oom_score_adj: Some(oom_score(pod, container, node_memory)),
        ..Resources::default()
    }
}

/// The cgroup values of the pod as a whole.
pub fn pod(pod: &Pod) -> Resources {
    let empty = PodSpec::default();
    let spec = pod.spec.as_ref().unwrap_or(&empty);
    let own_limits = spec.resources.as_ref().and_then(|r| r.limits.as_ref());
    let own_requests = spec.resources.as_ref().and_then(|r| r.requests.as_ref());
    let request = milli_cpu(own_requests)
        .unwrap_or_else(|| i64::try_from(effective(spec, "cpu", RequestOrLimit::Request).0).unwrap_or(0));
    let overhead = spec.overhead.as_ref();
    let limit = |name: &str| -> Option<i64> {
        let base = match positive(own_limits, name) {
            Some(own) => own,
            None => match effective(spec, name, RequestOrLimit::Limit) {
                (sum, true) if sum > 0 => sum,
                _ => return None,
            },
        };
        i64::try_from(base + positive(overhead, name).unwrap_or(0)).ok()
    };
    let cpu_limit = limit("cpu");
    let memory_limit =
        limit("memory").and_then(|millis| i64::try_from(quantities::ceil(i128::from(millis), 1000)).ok());
    Resources {
        cpu_shares: Some(shares(request + milli_cpu(overhead).unwrap_or(0))),
        cpu_quota: cpu_limit.map(quota),
        cpu_period: cpu_limit.map(|_| CFS_PERIOD_MICROS.unsigned_abs()),
        memory_limit,
        memory_swap_limit: memory_limit,
        ..Resources::default()
    }
}

/// Like [`pod`], with a limit on processes and threads. 0 means no limit.
pub fn pod_with_pids_limit(whole: &Pod, pids_limit: u32) -> Resources {
    Resources { pids_limit: (pids_limit > 0).then(|| i64::from(pids_limit)), ..pod(whole) }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum RequestOrLimit {
    Request,
    Limit,
}

/// Returns the pod's peak request or limit of resource `name` in milli-units, and whether every container specifies it.
///
/// An ordinary init container runs together with the sidecars that started before it. Sidecars and main containers run
/// together.
pub fn effective(spec: &PodSpec, name: &str, side: RequestOrLimit) -> (i128, bool) {
    let of = |c: &Container| {
        let resources = c.resources.as_ref();
        let limit = positive(resources.and_then(|r| r.limits.as_ref()), name);
        match side {
            RequestOrLimit::Limit => limit,
            RequestOrLimit::Request => positive(resources.and_then(|r| r.requests.as_ref()), name).or(limit),
        }
    };
    let mut complete = true;
    let mut main = 0;
    for container in &spec.containers {
        complete &= of(container).is_some();
        main += of(container).unwrap_or(0);
    }
    let (mut sidecars, mut peak) = (0, 0);
    for container in spec.init_containers.iter().flatten() {
        let value = of(container).unwrap_or(0);
        if container.restart_policy.as_deref() == Some("Always") {
            complete &= of(container).is_some();
            sidecars += value;
            peak = peak.max(sidecars);
        } else {
            peak = peak.max(sidecars + value);
        }
    }
    (peak.max(main + sidecars), complete)
}

/// Returns the request that the scheduler counts, in milli-units: the pod-level request or the containers' peak, plus
/// overhead.
pub fn request(spec: &PodSpec, name: &str) -> i128 {
    let own = positive(spec.resources.as_ref().and_then(|r| r.requests.as_ref()), name);
    own.unwrap_or_else(|| effective(spec, name, RequestOrLimit::Request).0)
        + positive(spec.overhead.as_ref(), name).unwrap_or(0)
}

fn huge_pages(limits: Option<&List>) -> BTreeMap<String, u64> {
    let sizes = limits.into_iter().flatten().filter_map(|(name, _)| {
        let size = name.strip_prefix("hugepages-")?;
        let bytes = u64::try_from(whole(limits, name)?).ok()?;
        // The kernel says `2MB` and `1GB` for what the API calls `2Mi` and `1Gi`.
        Some((format!("{}B", size.trim_end_matches('i')), bytes))
    });
    sizes.collect()
}

/// The container's memory request, plus its share of the pod-level request beyond the containers' total. A sidecar
/// counts at least as much as the smallest regular container.
fn requested_memory(pod: &Pod, container: &Container) -> i64 {
    let own = |container: &Container| {
        let resources = container.resources.as_ref();
        let request = whole(resources.and_then(|r| r.requests.as_ref()), "memory");
        request.or_else(|| whole(resources.and_then(|r| r.limits.as_ref()), "memory")).unwrap_or(0)
    };
    let Some(spec) = &pod.spec else { return own(container) };
    let mut init = spec.init_containers.iter().flatten();
    let is_sidecar = container.restart_policy.as_deref() == Some("Always") && init.any(|c| c.name == container.name);
    let served = spec.containers.iter().map(own).min().filter(|_| is_sidecar).unwrap_or(0);
    let of_pod = positive(spec.resources.as_ref().and_then(|r| r.requests.as_ref()), "memory").unwrap_or(0);
    let spare = (of_pod - effective(spec, "memory", RequestOrLimit::Request).0).max(0) / 1000;
    let containers = spec.containers.len() + spec.init_containers.as_ref().map_or(0, Vec::len);
    let share = i64::try_from(spare).unwrap_or(i64::MAX) / i64::try_from(containers.max(1)).unwrap_or(i64::MAX);
    own(container).max(served).saturating_add(share)
}

/// The `oom_score_adj`: -997 for Guaranteed and node-critical pods, 1000 for BestEffort pods, and in between by the
/// share of memory requested.
fn oom_score(pod: &Pod, container: &Container, node_memory: u64) -> i32 {
    const GUARANTEED: i32 = -997;
    if pod.spec.as_ref().and_then(|s| s.priority_class_name.as_deref()) == Some(NODE_CRITICAL) {
        return GUARANTEED;
    }
    match QosClass::of(pod) {
        QosClass::Guaranteed => GUARANTEED,
        QosClass::BestEffort => 1000,
        QosClass::Burstable => {
            let request = requested_memory(pod, container);
            let capacity = i64::try_from(node_memory.max(1)).unwrap_or(i64::MAX);
            let score = 1000 - i32::try_from(request.saturating_mul(1000) / capacity).unwrap_or(1000);
            // Burstable pods score above Guaranteed pods and below BestEffort pods.
            score.clamp(1000 + GUARANTEED, 999)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn pod_of(containers: serde_json::Value) -> Pod {
        serde_json::from_value(json!({"metadata": {}, "spec": {"containers": containers}})).unwrap()
    }

    fn with(limits: serde_json::Value, requests: serde_json::Value) -> Pod {
        pod_of(json!([{"name": "c", "resources": {"limits": limits, "requests": requests}}]))
    }

    #[test]
    fn qos_classes() {
        let both = json!({"cpu": "1", "memory": "1Gi"});
        assert_eq!(QosClass::of(&with(json!({}), json!({}))), QosClass::BestEffort);
        assert_eq!(QosClass::of(&with(both.clone(), both.clone())), QosClass::Guaranteed);
        assert_eq!(QosClass::of(&with(both.clone(), json!({}))), QosClass::Guaranteed);
        assert_eq!(QosClass::of(&with(both.clone(), json!({"cpu": "500m"}))), QosClass::Burstable);
        assert_eq!(QosClass::of(&with(json!({"cpu": "1"}), json!({}))), QosClass::Burstable);
        let mixed = pod_of(json!([{"name": "a", "resources": {"limits": both.clone()}}, {"name": "b"}]));
        assert_eq!(QosClass::of(&mixed), QosClass::Burstable);
        let mut whole = pod_of(json!([{"name": "a"}]));
        whole.spec.as_mut().unwrap().resources = serde_json::from_value(json!({"limits": both})).unwrap();
        assert_eq!(QosClass::of(&whole), QosClass::Guaranteed);
    }

    #[test]
    fn container_values() {
        let pod = with(
            json!({"cpu": "500m", "memory": "64Mi", "hugepages-2Mi": "4Mi"}),
            json!({"cpu": "250m", "memory": "32Mi"}),
        );
        let got = container(&pod, &pod.spec.as_ref().unwrap().containers[0], 1 << 30);
        assert_eq!(got.cpu_shares, Some(256));
        assert_eq!((got.cpu_quota, got.cpu_period), (Some(50_000), Some(100_000)));
        assert_eq!((got.memory_limit, got.memory_swap_limit), (Some(64 << 20), Some(64 << 20)));
        assert_eq!(got.hugepage_limits["2MB"], 4 << 20);
        assert!(got.forbid_swap && got.kill_together);
        assert_eq!(got.oom_score_adj, Some(1000 - 31));
        let none = pod_of(json!([{"name": "c"}]));
        let got = container(&none, &none.spec.as_ref().unwrap().containers[0], 1 << 30);
        assert_eq!(
            (got.cpu_shares, got.cpu_quota, got.memory_limit, got.oom_score_adj),
            (Some(2), None, None, Some(1000))
        );
    }

    #[test]
    fn only_node_critical_pods_get_the_guaranteed_oom_score() {
        let score = |class: &str| {
            let mut pod = pod_of(json!([{"name": "c"}]));
            let spec = pod.spec.as_mut().unwrap();
            (spec.priority, spec.priority_class_name) = (Some(CRITICAL_PRIORITY), Some(class.to_owned()));
            container(&pod, &pod.spec.as_ref().unwrap().containers[0], 1 << 30).oom_score_adj
        };
        assert_eq!((score("system-node-critical"), score("system-cluster-critical")), (Some(-997), Some(1000)));
    }

    #[test]
    fn container_without_limits_inherits_pod_limits() {
        let mut pod = pod_of(json!([{"name": "a"}, {"name": "b", "resources": {"limits": {"memory": "1Mi"}}}]));
        let whole = json!({"requests": {"memory": "512Mi"}, "limits": {"cpu": "2", "memory": "1Gi"}});
        pod.spec.as_mut().unwrap().resources = serde_json::from_value(whole).unwrap();
        let of = |at: usize| container(&pod, &pod.spec.as_ref().unwrap().containers[at], 1 << 30);
        assert_eq!((of(0).cpu_quota, of(0).memory_limit), (Some(200_000), Some(1 << 30)));
        assert_eq!((of(1).cpu_quota, of(1).memory_limit), (Some(200_000), Some(1 << 20)));
        assert_eq!(of(0).oom_score_adj, Some(1000 - 249), "half of what is left of the pod's request");
    }

    #[test]
    fn sidecar_is_not_oom_killed_before_regular_containers() {
        let ask = |memory: &str| json!({"requests": {"memory": memory}});
        let mut pod =
            pod_of(json!([{"name": "a", "resources": ask("512Mi")}, {"name": "b", "resources": ask("256Mi")}]));
        let side = json!([{"name": "s", "restartPolicy": "Always"}, {"name": "i"}]);
        pod.spec.as_mut().unwrap().init_containers = serde_json::from_value(side).unwrap();
        let init = pod.spec.as_ref().unwrap().init_containers.as_ref().unwrap();
        let score = |one: &Container| container(&pod, one, 1 << 30).oom_score_adj;
        assert_eq!((score(&init[0]), score(&init[1])), (Some(750), Some(999)));
    }

    #[test]
    fn small_cpu_limits_are_raised_to_kernel_minimum() {
        let pod = with(json!({"cpu": "1m"}), json!({}));
        assert_eq!(container(&pod, &pod.spec.as_ref().unwrap().containers[0], 1).cpu_quota, Some(1_000));
    }

    #[test]
    fn pod_limit_requires_limit_on_every_container() {
        let half =
            pod_of(json!([{"name": "a", "resources": {"limits": {"memory": "1Mi", "cpu": "1"}}}, {"name": "b"}]));
        assert_eq!(pod(&half).memory_limit, None);
        assert_eq!(pod(&half).cpu_shares, Some(1024));
        let full = pod_of(json!([
            {"name": "a", "resources": {"limits": {"memory": "1Mi"}}}, {"name": "b", "resources": {"limits": {"memory": "2Mi"}}}
        ]));
        assert_eq!(pod(&full).memory_limit, Some(3 << 20));
        let crumb = with(json!({"memory": "1m"}), json!({}));
        assert_eq!(pod(&crumb).memory_limit, Some(1), "nothing would be no limit");
    }

    #[test]
    fn init_containers_count_at_peak_and_sidecars_always() {
        let spec: PodSpec = serde_json::from_value(json!({
            "initContainers": [
                {"name": "side", "restartPolicy": "Always", "resources": {"requests": {"cpu": "100m"}}},
                {"name": "init", "resources": {"requests": {"cpu": "1"}}}],
            "containers": [{"name": "c", "resources": {"requests": {"cpu": "300m"}}}]
        }))
        .unwrap();
        assert_eq!(request(&spec, "cpu"), 1100);
    }
}
