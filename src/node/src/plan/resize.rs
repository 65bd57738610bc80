//! The state of an in-place pod resize: the desired resources in the spec, those that the node has allocated, and the
//! actual ones. Pure.
//!
//! ```text
//! desired ─► allocated, or pending (Deferred, Infeasible) ─► in progress ─► actual
//! ```

pub use crate::compat::in_plan_resize::*;
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Container, Pod, PodCondition, PodSpec, PodStatus, ResourceRequirements};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use serde::Serialize;

use crate::spec::quantities;

pub const PENDING: &str = "PodResizePending";
pub const IN_PROGRESS: &str = "PodResizeInProgress";

/// The key for pod-level resources, next to the container names.
pub const POD_LEVEL: &str = "";

/// A container's allocated (`granted`) and actual resources.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ResourceAllocation {
    pub granted: ResourceRequirements,
    pub actual: ResourceRequirements,
}

/// Why a resize is not complete yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ResizeCondition {
    pub reason: Option<&'static str>,
    pub message: Option<String>,
    pub generation: Option<i64>,
}

/// The resources of a pod's containers. Empty until the pod runs; it starts with the resources in its spec.
#[derive(Clone, Debug, Default)]
pub struct ResizeState {
    pub held: BTreeMap<String, ResourceAllocation>,
    pub pending: Option<ResizeCondition>,
    pub progress: Option<ResizeCondition>,
}

/// The desired resources of each container and of the pod. Ephemeral containers have none.
fn desired_resources(pod: &Pod) -> impl Iterator<Item = (&str, Option<&ResourceRequirements>)> {
    pod.spec.iter().flat_map(|spec| {
        let containers = spec.init_containers.iter().flatten().chain(&spec.containers);
        let containers = containers.map(|one| (one.name.as_str(), one.resources.as_ref()));
        containers.chain([(POD_LEVEL, spec.resources.as_ref())])
    })
}

impl ResizeState {
    /// Initializes the state from the last status, for containers that were running before rk started.
    pub fn from_status(pod: &Pod, status: &PodStatus) -> ResizeState {
        let lists = [&status.container_statuses, &status.init_container_statuses];
        let reported = |name: &str| {
            if name == POD_LEVEL {
                // Without pod-level resources, the status has the sums of the containers.
                pod.spec.as_ref()?.resources.as_ref()?;
                return status.resources.clone();
            }
            let mut all = lists.into_iter().flat_map(|list| list.iter().flatten());
            all.find(|one| one.name == name && one.container_id.is_some())?.resources.clone()
        };
        let held = desired_resources(pod).map(|(name, desired)| {
            let desired = desired.cloned().unwrap_or_default();
            let actual = match reported(name) {
                Some(reported) => ResourceRequirements { claims: desired.claims, ..reported },
                None => desired,
            };
            (name.to_owned(), ResourceAllocation { granted: actual.clone(), actual })
        });
        ResizeState { held: held.collect(), pending: None, progress: None }
    }

    /// Whether the desired resources differ from the allocated ones.
    pub fn is_resize_requested(&self, pod: &Pod) -> bool {
        let none = ResourceRequirements::default();
        desired_resources(pod)
            .any(|(name, desired)| self.held.get(name).is_some_and(|held| held.granted != *desired.unwrap_or(&none)))
    }

    pub fn grant(&mut self, pod: &Pod) {
        for (name, desired) in desired_resources(pod) {
            if let Some(held) = self.held.get_mut(name) {
                held.granted = desired.cloned().unwrap_or_default();
            }
        }
        self.pending = None;
        self.progress = Some(ResizeCondition { reason: None, message: None, generation: pod.metadata.generation });
    }

    /// Records that the container's allocated resources have been applied.
    pub fn mark_applied(&mut self, name: &str) {
        if let Some(held) = self.held.get_mut(name) {
            held.actual.clone_from(&held.granted);
        }
    }

    pub fn is_fully_applied(&self) -> bool {
        self.held.keys().all(|name| self.is_applied(name))
    }

    /// Whether the container's allocated resources have been applied.
    pub fn is_applied(&self, name: &str) -> bool {
        self.held.get(name).is_none_or(|held| held.actual == held.granted)
    }

    /// Whether the container's resources or the pod-level resources are about to change.
    pub fn changes(&self, name: &str) -> bool {
        !(self.is_applied(name) && self.is_applied(POD_LEVEL))
    }

    /// Whether a changed request requires a restart of the container. A memory request is not visible in any cgroup.
    pub fn restarts(&self, container: &Container) -> bool {
        let Some(held) = self.held.get(&container.name) else { return false };
        // An older version may have reported only the limit, which is then also the request.
        let request = |of: &ResourceRequirements, name: &str| {
            let given = of.requests.as_ref().and_then(|all| all.get(name));
            given.or_else(|| of.limits.as_ref()?.get(name)).and_then(quantities::millis)
        };
        let mut rules = container.resize_policy.iter().flatten();
        rules.any(|rule| {
            let name = rule.resource_name.as_str();
            rule.restart_policy == "RestartContainer" && request(&held.actual, name) != request(&held.granted, name)
        })
    }

    /// The pod with its allocated resources in place of the desired ones.
    pub fn granted(&self, pod: &Arc<Pod>) -> Arc<Pod> {
        if !self.is_resize_requested(pod) {
            return pod.clone();
        }
        let mut granted = Pod::clone(pod);
        let spec = granted.spec.get_or_insert_default();
        self.fill(spec, |held| &held.granted);
        let whole = self.held.get(POD_LEVEL).map(|held| held.granted.clone());
        spec.resources = whole.filter(|whole| *whole != ResourceRequirements::default());
        Arc::new(granted)
    }

    /// The spec with the resources that `of` selects in place of the desired ones.
    pub fn with<'s>(
        &self,
        spec: &'s PodSpec,
        of: fn(&ResourceAllocation) -> &ResourceRequirements,
    ) -> Cow<'s, PodSpec> {
        let none = ResourceRequirements::default();
        let differs = |one: &Container| {
            self.held.get(&one.name).is_some_and(|held| of(held) != one.resources.as_ref().unwrap_or(&none))
        };
        if !spec.containers.iter().chain(spec.init_containers.iter().flatten()).any(differs) {
            return Cow::Borrowed(spec);
        }
        let mut reported = spec.clone();
        self.fill(&mut reported, of);
        Cow::Owned(reported)
    }

    fn fill(&self, spec: &mut PodSpec, of: fn(&ResourceAllocation) -> &ResourceRequirements) {
        for container in spec.containers.iter_mut().chain(spec.init_containers.iter_mut().flatten()) {
            if let Some(held) = self.held.get(&container.name) {
                container.resources = Some(of(held).clone());
            }
        }
    }

    /// The PodResizePending and PodResizeInProgress conditions.
    pub fn conditions(&self, old: &PodStatus, now: Timestamp) -> Vec<PodCondition> {
        let notes = [(PENDING, &self.pending), (IN_PROGRESS, &self.progress)];
        let known = |kind: &str| old.conditions.iter().flatten().find(|c| c.type_ == kind && c.status == "True");
        let reported = notes.into_iter().filter_map(|(kind, note)| {
            let ResizeCondition { reason, message, generation } = note.clone()?;
            Some(PodCondition {
                type_: kind.to_owned(),
                status: "True".to_owned(),
                reason: reason.map(str::to_owned),
                message,
                last_transition_time: known(kind).and_then(|c| c.last_transition_time.clone()).or(Some(Time(now))),
                last_probe_time: None,
                observed_generation: generation,
            })
        });
        reported.collect()
    }
}

/// The field order is upstream's.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ResizeSummary<'a> {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    init_containers: Vec<ContainerAllocation<'a>>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    containers: Vec<ContainerAllocation<'a>>,
    generation: i64,
    #[serde(skip_serializing_if = "str::is_empty")]
    error: &'a str,
}

#[derive(Serialize)]
struct ContainerAllocation<'a> {
    name: &'a str,
    resources: ResourceRequirements,
}

impl<'a> ContainerAllocation<'a> {
    fn from_container(container: &'a Container) -> ContainerAllocation<'a> {
        ContainerAllocation { name: &container.name, resources: container.resources.clone().unwrap_or_default() }
    }
}

/// An event message in upstream's format: `what`, followed by the desired resources as JSON.
pub fn message(what: &str, pod: &Pod, error: &str) -> String {
    let spec = pod.spec.as_ref();
    let summary = ResizeSummary {
        init_containers: spec
            .iter()
            .flat_map(|s| s.init_containers.iter().flatten())
            .map(ContainerAllocation::from_container)
            .collect(),
        containers: spec.iter().flat_map(|s| &s.containers).map(ContainerAllocation::from_container).collect(),
        generation: pod.metadata.generation.unwrap_or(0),
        error,
    };
    match serde_json::to_string(&summary) {
        Ok(summary) => format!("{what}: {summary}"),
        Err(_) => what.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn pod(cpu: &str, generation: i64) -> Arc<Pod> {
        let pod = json!({"metadata": {"generation": generation}, "spec": {"containers": [
            {"name": "c", "resources": {"requests": {"cpu": cpu}}}]}});
        Arc::new(serde_json::from_value(pod).unwrap())
    }

    fn cpu(resources: &ResourceRequirements) -> &str {
        &resources.requests.as_ref().unwrap()["cpu"].0
    }

    #[test]
    fn resize_is_complete_once_allocated_and_applied() {
        let mut resize = ResizeState::from_status(&pod("1", 1), &PodStatus::default());
        assert!(!resize.is_resize_requested(&pod("1", 1)) && resize.is_fully_applied());
        let wanted = pod("2", 2);
        assert!(resize.is_resize_requested(&wanted));
        let granted = resize.granted(&wanted);
        assert_eq!(cpu(granted.spec.as_ref().unwrap().containers[0].resources.as_ref().unwrap()), "1");
        resize.grant(&wanted);
        assert!(!resize.is_resize_requested(&wanted) && !resize.is_fully_applied());
        assert_eq!((cpu(&resize.held["c"].granted), cpu(&resize.held["c"].actual)), ("2", "1"));
        let reported = resize.conditions(&PodStatus::default(), Timestamp::UNIX_EPOCH);
        assert_eq!(
            (reported.len(), reported[0].type_.as_str(), reported[0].observed_generation),
            (1, IN_PROGRESS, Some(2))
        );
        resize.mark_applied("c");
        assert!(resize.is_fully_applied());
    }

    #[test]
    fn container_restarts_for_the_resource_in_its_resize_policy() {
        let pod = |memory: &str, cpu: &str| -> Arc<Pod> {
            let policy = json!([{"resourceName": "memory", "restartPolicy": "RestartContainer"},
                {"resourceName": "cpu", "restartPolicy": "NotRequired"}]);
            let container = json!({"name": "c", "resizePolicy": policy,
                "resources": {"requests": {"memory": memory, "cpu": cpu}, "limits": {"memory": "1Gi"}}});
            Arc::new(serde_json::from_value(json!({"metadata": {}, "spec": {"containers": [container]}})).unwrap())
        };
        let restarts = |wanted: &Pod| {
            let mut resize = ResizeState::from_status(&pod("1Mi", "1"), &PodStatus::default());
            resize.grant(wanted);
            resize.restarts(&wanted.spec.as_ref().unwrap().containers[0])
        };
        assert!(restarts(&pod("2Mi", "1")));
        assert!(!restarts(&pod("1Mi", "2")) && !restarts(&pod("1024Ki", "1")));
    }

    #[test]
    fn request_defaulted_to_limit_is_not_a_change() {
        let list = json!({"memory": "1Gi"});
        let reported = json!({"name": "c", "image": "i", "imageID": "", "ready": true, "restartCount": 0,
            "containerID": "rk://c", "resources": {"limits": list}});
        let status: PodStatus = serde_json::from_value(json!({"containerStatuses": [reported]})).unwrap();
        let policy = json!([{"resourceName": "memory", "restartPolicy": "RestartContainer"}]);
        let container = json!({"name": "c", "resizePolicy": policy, "resources": {"limits": list, "requests": list}});
        let pod: Pod = serde_json::from_value(json!({"metadata": {}, "spec": {"containers": [container]}})).unwrap();
        let mut resize = ResizeState::from_status(&pod, &status);
        resize.grant(&pod);
        assert!(!resize.restarts(&pod.spec.as_ref().unwrap().containers[0]));
    }

    #[test]
    fn detects_resize_requested_while_rk_was_down() {
        let status = json!({"containerStatuses": [{"name": "c", "image": "i", "imageID": "", "ready": true,
            "restartCount": 0, "containerID": "rk://x", "resources": {"requests": {"cpu": "1"}}}]});
        let resize = ResizeState::from_status(&pod("2", 2), &serde_json::from_value(status).unwrap());
        assert!(resize.is_resize_requested(&pod("2", 2)));
    }

    #[test]
    fn container_sums_are_not_pod_level_resources() {
        let status = json!({"resources": {"requests": {"cpu": "1"}}});
        let resize = ResizeState::from_status(&pod("1", 1), &serde_json::from_value(status).unwrap());
        assert!(!resize.is_resize_requested(&pod("1", 1)));
    }

    #[test]
    fn pod_level_resources_can_be_resized() {
        let pod = |memory: &str| -> Arc<Pod> {
            let whole = json!({"limits": {"memory": memory}});
            let spec = json!({"resources": whole, "initContainers": [{"name": "i"}], "containers": [{"name": "c"}]});
            Arc::new(serde_json::from_value(json!({"metadata": {}, "spec": spec})).unwrap())
        };
        let memory = |pod: &Pod| pod.spec.as_ref()?.resources.as_ref()?.limits.as_ref()?.get("memory").cloned();
        let mut resize = ResizeState::from_status(&pod("1Gi"), &PodStatus::default());
        let wanted = pod("2Gi");
        assert!(resize.is_resize_requested(&wanted));
        assert_eq!(memory(&resize.granted(&wanted)).unwrap().0, "1Gi");
        resize.grant(&wanted);
        assert!(!resize.is_applied(POD_LEVEL) && resize.is_applied("c") && !resize.is_fully_applied());
        assert!(resize.changes("c"), "it may have more as well");
        assert_eq!(memory(&resize.granted(&wanted)).unwrap().0, "2Gi");
        resize.mark_applied(POD_LEVEL);
        assert!(resize.is_fully_applied() && !resize.changes("c"));
    }

    #[test]
    fn events_contain_the_desired_resources() {
        let text = message("Pod resize started", &pod("2", 3), "");
        let wanted =
            r#"Pod resize started: {"containers":[{"name":"c","resources":{"requests":{"cpu":"2"}}}],"generation":3}"#;
        assert_eq!(text, wanted);
    }
}
