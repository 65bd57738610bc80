//! Decides whether an exited container is restarted. Pure.

use k8s_openapi::api::core::v1::{Container, Pod};

use crate::spec::ContainerRole;

/// The rule action that restarts all of the pod's containers.
pub(super) const RESTART_ALL: &str = "RestartAllContainers";

/// The action of the container's first restart rule that matches the exit code.
pub(super) fn matching_action(container: &Container, code: i32) -> Option<&str> {
    let mut rules = container.restart_policy_rules.iter().flatten();
    let matching = rules.find(|rule| {
        let Some(codes) = &rule.exit_codes else { return false };
        let listed = codes.values.iter().flatten().any(|v| *v == code);
        match codes.operator.as_str() {
            "In" => listed,
            "NotIn" => !listed,
            _ => false,
        }
    });
    matching.map(|rule| rule.action.as_str())
}

/// Whether an init container has succeeded. As upstream, it has not if one of its processes was OOM-killed.
pub(crate) fn has_succeeded(code: i32, reason: Option<&str>) -> bool {
    code == 0 && reason != Some("OOMKilled")
}

/// Like [`should_restart`], but an init container that has not succeeded counts as killed.
pub(crate) fn should_restart_after(
    pod: &Pod,
    role: ContainerRole,
    container: &Container,
    code: i32,
    reason: Option<&str>,
) -> bool {
    let was_killed = role == ContainerRole::Init && code == 0 && !has_succeeded(code, reason);
    should_restart(pod, role, container, if was_killed { 137 } else { code })
}

/// Whether `container`, having ended with `code`, is started again.
pub fn should_restart(pod: &Pod, role: ContainerRole, container: &Container, code: i32) -> bool {
    match role {
        ContainerRole::Ephemeral => return false,
        ContainerRole::Sidecar => return true,
        ContainerRole::Init | ContainerRole::Main => {}
    }
    if let Some(action) = matching_action(container, code) {
        return action == "Restart" || action == RESTART_ALL;
    }
    let pods = pod.spec.as_ref().and_then(|s| s.restart_policy.as_deref()).unwrap_or("Always");
    match (container.restart_policy.as_deref().unwrap_or(pods), role) {
        ("Never", _) => false,
        // An init container that succeeded is done, whatever the policy.
        ("OnFailure", _) | (_, ContainerRole::Init) => code != 0,
        _ => true,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn restarts(policy: &str, role: ContainerRole, container: serde_json::Value, code: i32) -> bool {
        let mut container = container;
        container["name"] = json!("c");
        let pod: Pod =
            serde_json::from_value(json!({"metadata": {}, "spec": {"restartPolicy": policy, "containers": []}}))
                .unwrap();
        should_restart(&pod, role, &serde_json::from_value(container).unwrap(), code)
    }

    #[test]
    fn follows_the_pods_policy() {
        let none = || json!({});
        for (policy, role, code, want) in [
            ("Always", ContainerRole::Main, 0, true),
            ("OnFailure", ContainerRole::Main, 0, false),
            ("OnFailure", ContainerRole::Main, 1, true),
            ("Never", ContainerRole::Main, 1, false),
            ("Always", ContainerRole::Init, 0, false),
            ("Always", ContainerRole::Init, 1, true),
            ("Never", ContainerRole::Init, 1, false),
            ("Never", ContainerRole::Sidecar, 0, true),
            ("Always", ContainerRole::Ephemeral, 1, false),
        ] {
            assert_eq!(restarts(policy, role, none(), code), want, "{policy} {role:?} {code}");
        }
    }

    #[test]
    fn container_policy_and_rules_override_pod_policy() {
        assert!(restarts("Never", ContainerRole::Main, json!({"restartPolicy": "Always"}), 0));
        assert!(!restarts("Always", ContainerRole::Main, json!({"restartPolicy": "Never"}), 1));
        let rules = json!({"restartPolicy": "Never", "restartPolicyRules": [
            {"action": "Restart", "exitCodes": {"operator": "In", "values": [42]}}]});
        assert!(restarts("Always", ContainerRole::Main, rules.clone(), 42));
        assert!(!restarts("Always", ContainerRole::Main, rules, 1));
    }
}
