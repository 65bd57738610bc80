//! Explains why a node rejects a pod regardless of its free resources.

use k8s_openapi::api::core::v1::{Node, Pod, Taint};

use super::tolerates;
use crate::selector::pod_selects_node;

/// `None` if only insufficient resources could keep the pod off the node.
pub fn rejection_reason(pod: &Pod, node: &Node) -> Option<String> {
    let spec = pod.spec.as_ref()?;
    let is_tolerated = |taint: &Taint| spec.tolerations.iter().flatten().any(|toleration| tolerates(toleration, taint));
    let cordoned = Taint {
        key: "node.kubernetes.io/unschedulable".to_owned(),
        effect: "NoSchedule".to_owned(),
        ..Taint::default()
    };
    if node.spec.as_ref().and_then(|spec| spec.unschedulable) == Some(true) && !is_tolerated(&cordoned) {
        let name = node.metadata.name.as_deref().unwrap_or_default();
        return Some(format!("cordoned: run `kubectl uncordon {name}` to allow scheduling"));
    }
    let mut taints = node.spec.iter().flat_map(|spec| spec.taints.iter().flatten());
    if let Some(taint) =
        taints.find(|taint| matches!(&*taint.effect, "NoSchedule" | "NoExecute") && !is_tolerated(taint))
    {
        let value = taint.value.as_deref().filter(|value| !value.is_empty());
        let value = value.map(|value| format!("={value}")).unwrap_or_default();
        return Some(format!("the pod does not tolerate the taint {}{value}:{}", taint.key, taint.effect));
    }
    (!pod_selects_node(spec, node)).then(|| "the pod's node selector or affinity does not match it".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn reason_for(pod: Value, node: Value) -> Option<String> {
        let pod: Pod = serde_json::from_value(json!({"spec": pod})).unwrap();
        let node: Node =
            serde_json::from_value(json!({"metadata": {"name": "n", "labels": {"gpu": "a100"}}, "spec": node}))
                .unwrap();
        rejection_reason(&pod, &node)
    }

    #[test]
    fn reports_first_rejection_reason() {
        let taint = json!([{"key": "gpu", "value": "yes", "effect": "NoSchedule"}]);
        let pod = json!({"containers": []});
        assert_eq!(reason_for(pod.clone(), json!({})), None);
        assert!(reason_for(pod.clone(), json!({"unschedulable": true})).unwrap().contains("kubectl uncordon n"));
        let tainted = reason_for(pod, json!({"taints": taint})).unwrap();
        assert!(tainted.ends_with("the taint gpu=yes:NoSchedule"), "{tainted}");
        let tolerant = json!({"containers": [], "tolerations": [{"operator": "Exists"}]});
        assert_eq!(reason_for(tolerant, json!({"taints": taint, "unschedulable": true})), None);
        let choosy = json!({"containers": [], "nodeSelector": {"gpu": "h200"}});
        assert!(reason_for(choosy, json!({})).unwrap().contains("node selector"));
    }
}
