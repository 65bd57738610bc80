//! Evaluates a Job's pod failure policy and success policy. No I/O.

use k8s_openapi::api::batch::v1::{
    JobSpec, PodFailurePolicyOnExitCodesRequirement, PodFailurePolicyOnPodConditionsPattern,
};
use k8s_openapi::api::core::v1::ContainerStatus;
use objects::pods::CachedPod;

use super::indexes::IndexSet;
use crate::pods;

/// The position of the first rule of the success policy that the completed indexes satisfy.
pub(super) fn success_rule(spec: &JobSpec, completed: &IndexSet) -> Option<usize> {
    let completions = spec.completions.unwrap_or(i32::MAX);
    let mut rules = spec.success_policy.iter().flat_map(|policy| &policy.rules);
    rules.position(|rule| {
        let wanted = rule.succeeded_indexes.as_deref().map(|text| IndexSet::parse(text, completions));
        let reached = wanted.as_ref().map_or_else(|| completed.len(), |wanted| wanted.intersection(completed).len());
        match (rule.succeeded_count, &wanted) {
            (Some(count), _) => reached >= count,
            (None, Some(wanted)) => reached >= wanted.len(),
            (None, None) => false,
        }
    })
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum FailureAction {
    /// It counts towards the back-off limit.
    Count,
    Ignore,
    /// The job fails at once, with this message.
    FailJob(String),
    /// The pod's index fails permanently.
    FailIndex,
}

pub(super) fn failure_action(spec: &JobSpec, pod: &CachedPod) -> FailureAction {
    let rules = spec.pod_failure_policy.iter().flat_map(|policy| &policy.rules);
    for (position, rule) in rules.enumerate() {
        let by_code = rule.on_exit_codes.as_ref().and_then(|requirement| by_exit_code(requirement, pod));
        let by_condition = || rule.on_pod_conditions.iter().flatten().find_map(|pattern| by_condition(pattern, pod));
        let Some(what) = by_code.or_else(by_condition) else { continue };
        return match rule.action.as_str() {
            "Ignore" => FailureAction::Ignore,
            "FailIndex" => FailureAction::FailIndex,
            "FailJob" => FailureAction::FailJob(format!("{what} matching FailJob rule at index {position}")),
            _ => FailureAction::Count,
        };
    }
    FailureAction::Count
}

fn by_exit_code(requirement: &PodFailurePolicyOnExitCodesRequirement, pod: &CachedPod) -> Option<String> {
    let status = pod.status.as_ref()?;
    let all = pods::container_statuses(pod).iter().chain(status.init_container_statuses.iter().flatten());
    let named =
        |container: &&ContainerStatus| requirement.container_name.as_ref().is_none_or(|name| *name == container.name);
    let failed = all.filter(named).filter_map(|container| {
        let code = container.state.as_ref()?.terminated.as_ref()?.exit_code;
        let listed = requirement.values.contains(&code);
        (code != 0 && (requirement.operator == "In") == listed).then_some((container, code))
    });
    let (container, code) = failed.into_iter().next()?;
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    let name = &container.name;
    Some(format!("Container {name} for pod {namespace}/{} failed with exit code {code}", pods::name(pod)))
}

fn by_condition(pattern: &PodFailurePolicyOnPodConditionsPattern, pod: &CachedPod) -> Option<String> {
    let wanted = pattern.status.as_deref().unwrap_or("True");
    let found = pods::conditions(pod).iter().any(|c| c.type_ == pattern.type_ && c.status == wanted);
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    found.then(|| format!("Pod {namespace}/{} has condition {}", pods::name(pod), pattern.type_))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::pods::fixture::pod;

    fn failed(code: i32) -> CachedPod {
        let mut pod = pod("p", "Failed");
        let statuses = json!([{"name": "c", "image": "i", "imageID": "", "ready": false, "restartCount": 0,
                               "state": {"terminated": {"exitCode": code}}}]);
        pod.status.as_mut().unwrap().container_statuses = serde_json::from_value(statuses).unwrap();
        pod
    }

    #[test]
    fn success_policy_matches_indexes_and_counts() {
        let rule = |rules: serde_json::Value, completed: &str| {
            let spec = json!({"template": {}, "completions": 5, "successPolicy": {"rules": rules}});
            success_rule(&serde_json::from_value(spec).unwrap(), &IndexSet::parse(completed, 5))
        };
        let (leader, any) = (json!({"succeededIndexes": "0,3-4"}), json!({"succeededCount": 2}));
        assert_eq!(rule(json!([leader]), "0,3"), None);
        assert_eq!(rule(json!([leader, any]), "0,3"), Some(1));
        assert_eq!(rule(json!([leader]), "0,3-4"), Some(0));
        assert_eq!(rule(json!([{"succeededIndexes": "0-2", "succeededCount": 1}]), "3,4"), None);
        assert_eq!(rule(json!([{"succeededIndexes": "0-2", "succeededCount": 1}]), "2-4"), Some(0));
    }

    #[test]
    fn success_policy_handles_huge_index_ranges() {
        let spec: JobSpec = serde_json::from_value(json!({"template": {}, "completions": i32::MAX,
            "successPolicy": {"rules": [{"succeededIndexes": "0-2147483646"}]}}))
        .unwrap();
        assert_eq!(success_rule(&spec, &IndexSet::parse("0-7", i32::MAX)), None);
        assert_eq!(success_rule(&spec, &IndexSet::parse("0-2147483646", i32::MAX)), Some(0));
    }

    #[test]
    fn the_first_rule_that_matches_decides() {
        let spec: JobSpec = serde_json::from_value(json!({"template": {}, "podFailurePolicy": {"rules": [
            {"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget", "status": "True"}]},
            {"action": "FailJob", "onExitCodes": {"operator": "In", "values": [42]}},
        ]}}))
        .unwrap();
        assert_eq!(failure_action(&spec, &failed(1)), FailureAction::Count);
        let message = "Container c for pod ns/p failed with exit code 42 matching FailJob rule at index 1";
        assert_eq!(failure_action(&spec, &failed(42)), FailureAction::FailJob(message.into()));
        let mut both = failed(42);
        let status = both.status.as_mut().unwrap();
        status.init_container_statuses.clone_from(&status.container_statuses);
        status.init_container_statuses.as_mut().unwrap()[0].name = "init".into();
        assert_eq!(failure_action(&spec, &both), FailureAction::FailJob(message.into()), "init containers come last");
        let mut disrupted = failed(42);
        disrupted.status.as_mut().unwrap().conditions =
            serde_json::from_value(json!([{"type": "DisruptionTarget", "status": "True"}])).unwrap();
        assert_eq!(failure_action(&spec, &disrupted), FailureAction::Ignore);
    }
}
