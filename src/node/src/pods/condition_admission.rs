//! Admission under node conditions: a node that is shutting down or under pressure rejects some or all new pods. Pure;
//! the messages are upstream's.

use k8s_openapi::api::core::v1::{Pod, Taint};
use objects::nodes;

use crate::eviction::node_pressure::is_critical;
use crate::node_status::health::NodeHealth;
use crate::plan::PodFailure;
use crate::spec::resources::QosClass;

/// The taint of a node under memory pressure.
const MEMORY_PRESSURE_TAINT: &str = "node.kubernetes.io/memory-pressure";

fn memory_pressure_taint() -> Taint {
    Taint { key: MEMORY_PRESSURE_TAINT.to_owned(), effect: "NoSchedule".to_owned(), ..Taint::default() }
}

/// Checks whether the node's conditions allow the pod.
pub(super) fn check(health: NodeHealth, pod: &Pod) -> Result<(), PodFailure> {
    if health.shutting_down {
        let message = "Pod was rejected as the node is shutting down.".to_owned();
        return Err(PodFailure { reason: "NodeShutdown".to_owned(), message });
    }
    let NodeHealth { memory_pressure, disk_pressure, pid_pressure, .. } = health;
    let conditions =
        [("MemoryPressure", memory_pressure), ("DiskPressure", disk_pressure), ("PIDPressure", pid_pressure)];
    let conditions: Vec<&str> = conditions.into_iter().filter(|(_, holds)| *holds).map(|(name, _)| name).collect();
    let is_allowed = match conditions[..] {
        [] => true,
        // Only BestEffort pods are rejected under memory pressure.
        ["MemoryPressure"] => QosClass::of(pod) != QosClass::BestEffort || tolerates(pod, &memory_pressure_taint()),
        _ => false,
    };
    if is_allowed || is_critical(pod) {
        return Ok(());
    }
    let message = format!("The node had condition: [{}]. ", conditions.join(" "));
    Err(PodFailure { reason: "Evicted".to_owned(), message })
}

/// Whether the pod tolerates the taint, at least for now.
pub(super) fn tolerates(pod: &Pod, taint: &Taint) -> bool {
    pod.spec.iter().flat_map(|spec| spec.tolerations.iter().flatten()).any(|one| nodes::tolerates(one, taint))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn rejection(health: NodeHealth, spec: Value) -> Option<String> {
        let mut spec = spec;
        if spec["containers"].is_null() {
            spec["containers"] = json!([{"name": "c"}]);
        }
        let pod = serde_json::from_value(json!({"metadata": {}, "spec": spec})).unwrap();
        check(health, &pod).err().map(|verdict| format!("{}: {}", verdict.reason, verdict.message))
    }

    #[test]
    fn shutting_down_node_rejects_all_pods() {
        assert_eq!(rejection(NodeHealth::default(), json!({})), None);
        let leaving = NodeHealth { shutting_down: true, ..NodeHealth::default() };
        let told = "NodeShutdown: Pod was rejected as the node is shutting down.";
        assert_eq!(rejection(leaving, json!({"priority": 2_000_000_000})).as_deref(), Some(told));
    }

    #[test]
    fn a_taint_is_tolerated_by_key_value_and_effect() {
        let bears = |toleration: Value| {
            let spec = json!({"tolerations": [toleration], "containers": []});
            let pod = serde_json::from_value(json!({"metadata": {}, "spec": spec})).unwrap();
            let taint = json!({"key": "level", "value": "7", "effect": "NoExecute"});
            tolerates(&pod, &serde_json::from_value(taint).unwrap())
        };
        for good in [
            json!({"operator": "Exists"}),
            json!({"key": "level", "value": "7"}),
            json!({"key": "level", "operator": "Equal", "value": "7", "effect": "NoExecute"}),
            json!({"key": "level", "operator": "Gt", "value": "6"}),
        ] {
            assert!(bears(good.clone()), "{good}");
        }
        for bad in [
            json!({"key": "level"}),
            json!({"key": "other", "operator": "Exists"}),
            json!({"operator": "Exists", "effect": "NoSchedule"}),
            json!({"key": "level", "operator": "Lt", "value": "7"}),
        ] {
            assert!(!bears(bad.clone()), "{bad}");
        }
    }

    #[test]
    fn node_under_pressure_admits_only_critical_or_harmless_pods() {
        let memory = NodeHealth { memory_pressure: true, ..NodeHealth::default() };
        let disk = NodeHealth { disk_pressure: true, ..memory };
        let modest = json!({"containers": [{"name": "c", "resources": {"requests": {"memory": "1Mi"}}}]});
        let patient =
            json!({"tolerations": [{"key": MEMORY_PRESSURE_TAINT, "operator": "Exists", "effect": "NoSchedule"}]});
        let other = json!({"tolerations": [{"key": "node.kubernetes.io/disk-pressure", "operator": "Exists"}]});
        let told = "Evicted: The node had condition: [MemoryPressure]. ";
        for greedy in [json!({}), other] {
            assert_eq!(rejection(memory, greedy).as_deref(), Some(told));
        }
        for spec in [modest, patient] {
            assert_eq!(rejection(memory, spec.clone()), None);
            let told = "Evicted: The node had condition: [MemoryPressure DiskPressure]. ";
            assert_eq!(rejection(disk, spec).as_deref(), Some(told));
        }
        assert_eq!(rejection(disk, json!({"priority": 2_000_000_000})), None);
    }
}
