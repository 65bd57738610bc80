//! A pod's effective resource requests, including during an in-place resize.

use std::sync::LazyLock;

use k8s_openapi::api::core::v1::Pod;
use objects::quantity::{Format, Quantity};
use objects::resources::{Amounts, effective_spec, pod_requests, pod_requests_or};

/// Upstream's default requests for scoring containers that have none.
static SCORING_DEFAULTS: LazyLock<Amounts> = LazyLock::new(|| {
    let memory = Quantity::new(200 * 1024 * 1024, Format::BinarySi);
    Amounts::from([("cpu".to_owned(), Quantity::from_millis(100)), ("memory".to_owned(), memory)])
});

pub(crate) fn requests(pod: &Pod) -> Amounts {
    effective_spec(pod).map(|spec| pod_requests(&spec)).unwrap_or_default()
}

/// The effective requests, and the requests with the scoring defaults applied.
pub(crate) fn requests_and_scored(pod: &Pod) -> (Amounts, Amounts) {
    effective_spec(pod).map(|spec| (pod_requests(&spec), pod_requests_or(&spec, &SCORING_DEFAULTS))).unwrap_or_default()
}

/// Whether the amount of any resource has decreased.
pub(crate) fn is_less(before: &Amounts, now: &Amounts) -> bool {
    before.iter().any(|(name, amount)| now.get(name).copied().unwrap_or_default() < *amount)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    #[test]
    fn resize_counts_larger_of_actual_and_desired() {
        let cpu = |wanted: &str, granted: &str, has: &str, conditions: Value| {
            let status = json!({"name": "c", "image": "", "imageID": "", "ready": true, "restartCount": 0,
                "allocatedResources": {"cpu": granted}, "resources": {"requests": {"cpu": has}}});
            let pod = json!({"metadata": {},
                "spec": {"containers": [{"name": "c", "resources": {"requests": {"cpu": wanted, "memory": "1Gi"}}}]},
                "status": {"containerStatuses": [status], "conditions": conditions}});
            requests(&serde_json::from_value(pod).unwrap()).get("cpu").map(|cpu| cpu.millis())
        };
        let pending = |reason: &str| json!([{"type": "PodResizePending", "status": "True", "reason": reason}]);
        assert_eq!(cpu("1", "1", "1", json!([])), Some(1000));
        assert_eq!(cpu("1", "2", "2", json!([])), Some(2000), "its node has not heard of it");
        assert_eq!(cpu("1", "1", "2", json!([])), Some(2000), "it still has it");
        assert_eq!(cpu("3", "2", "2", pending("Deferred")), Some(3000));
        assert_eq!(cpu("3", "2", "2", pending("Infeasible")), Some(2000));
    }

    #[test]
    fn containers_without_requests_get_scoring_defaults() {
        let with_requests = json!({"name": "c", "resources": {"requests": {"cpu": "1"}}});
        let pod = json!({"metadata": {}, "spec": {"containers": [{"name": "a"}, {"name": "b"}, with_requests]}});
        let (requests, scored) = requests_and_scored(&serde_json::from_value(pod).unwrap());
        assert_eq!((requests.len(), requests["cpu"].to_string()), (1, "1".to_owned()));
        assert_eq!((scored["cpu"].to_string(), scored["memory"].to_string()), ("1200m".to_owned(), "600Mi".to_owned()));
    }
}
