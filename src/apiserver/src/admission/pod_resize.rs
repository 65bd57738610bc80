//! The PodResizeValidator plugin: a resize may not request more than the node's allocatable resources. The node decides
//! whether the pod fits next to its other pods.

use std::collections::BTreeMap;

use k8s_openapi::{
    api::core::v1::{Node, PodSpec},
    apimachinery::pkg::api::resource::Quantity as Wire,
};
use objects::{quantity::Quantity, resources, status::Status};
use serde_json::Value;

use super::{AdmissionContext, AdmissionOperation};
use crate::support::encoded::meta_str;

pub(super) fn validate(review: &AdmissionContext<'_>, object: &Value) -> Result<(), Status> {
    let is_resize = review.operation == AdmissionOperation::Update && review.scope.subresource == "resize";
    if !is_resize || review.old.is_some_and(|old| old["spec"] == object["spec"]) {
        return Ok(());
    }
    let pod = review.pod(object)?;
    let Some(spec) = &pod.spec else { return Ok(()) };
    let Some(name) = spec.node_name.as_deref().filter(|name| !name.is_empty()) else { return Ok(()) };
    let forbid = |why: &str| review.forbid(meta_str(object, "name"), why);
    let Some(entry) = review.api.watch_cache.kind("nodes")?.get(name) else {
        return Err(forbid(&format!("node \"{name}\" not found")));
    };
    let node: Node = entry.typed()?;
    let allocatable = node.status.and_then(|status| status.allocatable).unwrap_or_default();
    match excess(spec, &allocatable) {
        Some(why) => Err(forbid(&why).with_cause("NodeCapacity", "", "")),
        None => Ok(()),
    }
}

fn excess(spec: &PodSpec, allocatable: &BTreeMap<String, Wire>) -> Option<String> {
    let requests = resources::pod_requests(spec);
    let too_much = |name: &str, number: fn(Quantity) -> i64| {
        let requested = requests.get(name).copied().unwrap_or_default();
        let has = allocatable.get(name).map(Quantity::of).unwrap_or_default();
        (requested > has).then(|| format!("{name}, requested: {}, allocatable: {}", number(requested), number(has)))
    };
    let all = [too_much("cpu", Quantity::millis), too_much("memory", Quantity::value)];
    let all: Vec<String> = all.into_iter().flatten().collect();
    (!all.is_empty()).then(|| format!("node didn't have enough allocatable resources: {}", all.join("; ")))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn reports_requests_above_node_allocatable() {
        let has = serde_json::from_value(json!({"cpu": "4", "memory": "8Gi"})).unwrap();
        let told = |cpu: &str, memory: &str| {
            let requests = json!({"requests": {"cpu": cpu, "memory": memory}});
            let spec = json!({"containers": [{"name": "c", "resources": requests}]});
            excess(&serde_json::from_value(spec).unwrap(), &has)
        };
        assert_eq!(told("4", "8Gi"), None);
        assert_eq!(
            told("4500m", "9Gi").unwrap(),
            "node didn't have enough allocatable resources: cpu, requested: 4500, allocatable: 4000; \
             memory, requested: 9663676416, allocatable: 8589934592"
        );
    }
}
