//! A pod's effective resource requests, including during an in-place resize.

use std::sync::LazyLock;

use objects::pods::CachedPod;
use objects::quantity::{Format, Quantity};
use objects::resources::{Amounts, effective_spec_of, pod_requests, pod_requests_or};

/// Upstream's default requests for scoring containers that have none.
static SCORING_DEFAULTS: LazyLock<Amounts> = LazyLock::new(|| {
    let memory = Quantity::new(200 * 1024 * 1024, Format::BinarySi);
    Amounts::from([("cpu".to_owned(), Quantity::from_millis(100)), ("memory".to_owned(), memory)])
});

/// Amounts of CPU and memory, in this order.
pub(crate) type Compute = [Quantity; 2];

pub(crate) const COMPUTE: [&str; 2] = ["cpu", "memory"];

/// Amounts of resources. CPU and memory need no map, so most pods allocate none.
#[derive(Debug, Clone, Default)]
pub(crate) struct Resources {
    pub(crate) compute: Compute,
    pub(crate) other: Amounts,
}

impl From<Amounts> for Resources {
    fn from(mut amounts: Amounts) -> Self {
        let compute = COMPUTE.map(|name| amounts.remove(name).unwrap_or_default());
        // An emptied map would keep its allocation.
        Self { compute, other: if amounts.is_empty() { Amounts::new() } else { amounts } }
    }
}

impl Resources {
    /// The amount of a resource other than CPU and memory.
    pub(crate) fn other(&self, name: &str) -> Quantity {
        self.other.get(name).copied().unwrap_or_default()
    }

    /// Whether the amount of any resource has decreased.
    pub(crate) fn has_shrunk_from(&self, before: &Self) -> bool {
        self.compute.iter().zip(&before.compute).any(|(now, before)| now < before)
            || before.other.iter().any(|(name, before)| self.other(name) < *before)
    }
}

/// The effective requests, and the CPU and memory requests with the scoring defaults applied.
pub(crate) fn requests_and_scored(pod: &CachedPod) -> (Resources, Compute) {
    let Some(spec) = effective_spec_of(pod) else { return Default::default() };
    let requests = Resources::from(pod_requests(&spec));
    let needs_no_default = spec.containers.iter().chain(spec.init_containers.iter().flatten()).all(|container| {
        let own = container.resources.as_ref().and_then(|resources| resources.requests.as_ref());
        own.is_some_and(|own| COMPUTE.iter().all(|name| own.contains_key(*name)))
    });
    let scored = match needs_no_default {
        true => requests.compute,
        false => Resources::from(pod_requests_or(&spec, &SCORING_DEFAULTS)).compute,
    };
    (requests, scored)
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
            requests_and_scored(&serde_json::from_value(pod).unwrap()).0.compute[0].millis()
        };
        let pending = |reason: &str| json!([{"type": "PodResizePending", "status": "True", "reason": reason}]);
        assert_eq!(cpu("1", "1", "1", json!([])), 1000);
        assert_eq!(cpu("1", "2", "2", json!([])), 2000, "its node has not heard of it");
        assert_eq!(cpu("1", "1", "2", json!([])), 2000, "it still has it");
        assert_eq!(cpu("3", "2", "2", pending("Deferred")), 3000);
        assert_eq!(cpu("3", "2", "2", pending("Infeasible")), 2000);
    }

    #[test]
    fn containers_without_requests_get_scoring_defaults() {
        let with_requests = json!({"name": "c", "resources": {"requests": {"cpu": "1"}}});
        let pod = json!({"metadata": {}, "spec": {"containers": [{"name": "a"}, {"name": "b"}, with_requests]}});
        let (requests, scored) = requests_and_scored(&serde_json::from_value(pod).unwrap());
        assert_eq!(requests.compute.map(|amount| amount.to_string()), ["1", "0"]);
        assert_eq!(scored.map(|amount| amount.to_string()), ["1200m", "600Mi"]);
    }
}
