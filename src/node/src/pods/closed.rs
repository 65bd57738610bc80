//! When the node takes on no pods, or only some: it goes down, or lacks something. In upstream's words; pure.

use k8s_openapi::api::core::v1::{Pod, Taint};
use objects::nodes;

use crate::eviction::pressure::is_critical;
use crate::node_status::health::Health;
use crate::plan::Verdict;
use crate::spec::resources::QosClass;

/// The taint of a node that lacks memory.
const MEMORY: &str = "node.kubernetes.io/memory-pressure";

fn lacks_memory() -> Taint {
    Taint { key: MEMORY.to_owned(), effect: "NoSchedule".to_owned(), ..Taint::default() }
}

/// Whether the pod may come now, or why not.
pub(super) fn check(health: Health, pod: &Pod) -> Result<(), Verdict> {
    if health.leaving {
        let message = "Pod was rejected as the node is shutting down.".to_owned();
        return Err(Verdict { reason: "NodeShutdown".to_owned(), message });
    }
    let Health { memory, disk, pids, .. } = health;
    let lacks = [("MemoryPressure", memory), ("DiskPressure", disk), ("PIDPressure", pids)];
    let lacks: Vec<&str> = lacks.into_iter().filter(|(_, holds)| *holds).map(|(name, _)| name).collect();
    let may_come = match lacks[..] {
        [] => true,
        // A pod that says what it needs has its place.
        ["MemoryPressure"] => QosClass::of(pod) != QosClass::BestEffort || tolerates(pod, &lacks_memory()),
        _ => false,
    };
    if may_come || is_critical(pod) {
        return Ok(());
    }
    let message = format!("The node had condition: [{}]. ", lacks.join(" "));
    Err(Verdict { reason: "Evicted".to_owned(), message })
}

/// Whether the taint does not concern the pod, or not yet.
pub(super) fn tolerates(pod: &Pod, taint: &Taint) -> bool {
    pod.spec.iter().flat_map(|spec| spec.tolerations.iter().flatten()).any(|one| nodes::tolerates(one, taint))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn refusal(health: Health, spec: Value) -> Option<String> {
        let mut spec = spec;
        if spec["containers"].is_null() {
            spec["containers"] = json!([{"name": "c"}]);
        }
        let pod = serde_json::from_value(json!({"metadata": {}, "spec": spec})).unwrap();
        check(health, &pod).err().map(|verdict| format!("{}: {}", verdict.reason, verdict.message))
    }

    #[test]
    fn nobody_comes_to_a_node_that_goes_down() {
        assert_eq!(refusal(Health::default(), json!({})), None);
        let leaving = Health { leaving: true, ..Health::default() };
        let told = "NodeShutdown: Pod was rejected as the node is shutting down.";
        assert_eq!(refusal(leaving, json!({"priority": 2_000_000_000})).as_deref(), Some(told));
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
    fn a_node_that_lacks_something_takes_those_that_it_needs_and_those_that_do_not_make_it_worse() {
        let memory = Health { memory: true, ..Health::default() };
        let disk = Health { disk: true, ..memory };
        let modest = json!({"containers": [{"name": "c", "resources": {"requests": {"memory": "1Mi"}}}]});
        let patient = json!({"tolerations": [{"key": MEMORY, "operator": "Exists", "effect": "NoSchedule"}]});
        let other = json!({"tolerations": [{"key": "node.kubernetes.io/disk-pressure", "operator": "Exists"}]});
        let told = "Evicted: The node had condition: [MemoryPressure]. ";
        for greedy in [json!({}), other] {
            assert_eq!(refusal(memory, greedy).as_deref(), Some(told));
        }
        for spec in [modest, patient] {
            assert_eq!(refusal(memory, spec.clone()), None);
            let told = "Evicted: The node had condition: [MemoryPressure DiskPressure]. ";
            assert_eq!(refusal(disk, spec).as_deref(), Some(told));
        }
        assert_eq!(refusal(disk, json!({"priority": 2_000_000_000})), None);
    }
}
