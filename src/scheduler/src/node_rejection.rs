//! Explains why a node rejects a pod regardless of its free resources. Used by `rk gpu ls`.

use crate::affinity::{node_matches, tolerates, untolerated};
use crate::state::NodeInfo;
use k8s_openapi::api::core::v1::{Node, Pod, Taint};
use std::sync::Arc;

/// `None` if only insufficient resources could keep the pod off the node.
pub fn reason(pod: &Pod, node: &Arc<Node>) -> Option<String> {
    let spec = pod.spec.as_ref()?;
    let cordoned = Taint {
        key: "node.kubernetes.io/unschedulable".to_owned(),
        effect: "NoSchedule".to_owned(),
        ..Taint::default()
    };
    let is_cordoned = node.spec.as_ref().and_then(|spec| spec.unschedulable) == Some(true);
    let info = NodeInfo::new(node.clone());
    if is_cordoned && !tolerates(spec, &cordoned) {
        return Some(format!("cordoned: run `kubectl uncordon {}` to allow scheduling", info.name()));
    }
    if let Some(taint) = untolerated(spec, &info, &["NoSchedule", "NoExecute"]).next() {
        let value = taint.value.as_deref().filter(|value| !value.is_empty());
        let value = value.map(|value| format!("={value}")).unwrap_or_default();
        return Some(format!("the pod does not tolerate the taint {}{value}:{}", taint.key, taint.effect));
    }
    (!node_matches(spec, &info)).then(|| "the pod's node selector or affinity does not match it".to_owned())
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
        reason(&pod, &Arc::new(node))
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
