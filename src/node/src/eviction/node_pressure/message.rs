//! The status message of an evicted pod, in upstream's words: the resource that the node was low on, and the containers
//! that used more of it than they requested.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::Pod;
use objects::quantity::{Format, Quantity};

use crate::status::conditions::NODE_WAS_LOW;

/// The eviction threshold and the available amount, in bytes or inodes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Shortage {
    pub(super) threshold: u64,
    pub(super) available: u64,
}

/// `whole` is the pod's usage in bytes, and `used` is the usage by container.
pub(super) fn evicted(
    pod: &Pod,
    resource: &str,
    shortage: Shortage,
    whole: u64,
    used: &BTreeMap<String, u64>,
) -> String {
    let mut message = format!("{NODE_WAS_LOW}{resource}. ");
    let Shortage { threshold, available } = shortage;
    if resource == "inodes" {
        // Containers cannot request inodes, so none is listed.
        return format!("{message}Threshold quantity: {threshold}, available: {available}. ");
    }

    message += &format!("Threshold quantity: {}, available: {}. ", bytes(threshold), bytes(available));
    let shared = pod.spec.as_ref().and_then(|spec| spec.resources.as_ref()?.requests.as_ref()?.get(resource));
    if let Some(requested) = shared.filter(|_| resource == "memory") {
        let (name, used) = (pod.metadata.name.as_deref().unwrap_or_default(), bytes(whole));
        message += &usage_sentence("Pod", name, used, Quantity::of(requested), resource);
    }
    let spec = pod.spec.iter();
    for container in spec.flat_map(|spec| spec.containers.iter().chain(spec.init_containers.iter().flatten())) {
        let requests = container.resources.as_ref().and_then(|resources| resources.requests.as_ref());
        let requested = requests.and_then(|requests| requests.get(resource)).map_or(Quantity::ZERO, Quantity::of);
        let used = used.get(&container.name).map_or(Quantity::ZERO, |used| bytes(*used));
        if used > requested {
            message += &usage_sentence("Container", &container.name, used, requested, resource);
        }
    }
    message
}

fn usage_sentence(kind: &str, name: &str, used: Quantity, requested: Quantity, resource: &str) -> String {
    format!("{kind} {name} was using {used}, request is {requested}, has larger consumption of {resource}. ")
}

fn bytes(count: u64) -> Quantity {
    Quantity::new(i64::try_from(count).unwrap_or(i64::MAX), Format::BinarySi)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_lists_containers_above_their_requests() {
        let pod: Pod = serde_json::from_value(serde_json::json!({"metadata": {}, "spec": {"containers": [
            {"name": "modest", "resources": {"requests": {"memory": "64Mi"}}},
            {"name": "greedy", "resources": {"requests": {"memory": "64Mi"}}},
            {"name": "idle"}]}}))
        .unwrap();
        let used = [("modest".to_owned(), 32 << 20), ("greedy".to_owned(), 96 << 20)].into();
        let shortage = Shortage { threshold: 100 << 20, available: 52 << 20 };
        assert_eq!(
            evicted(&pod, "memory", shortage, 128 << 20, &used),
            "The node was low on resource: memory. Threshold quantity: 100Mi, available: 52Mi. \
             Container greedy was using 96Mi, request is 64Mi, has larger consumption of memory. "
        );
        assert_eq!(
            evicted(&pod, "inodes", Shortage { threshold: 2048, available: 7 }, 9, &used),
            "The node was low on resource: inodes. Threshold quantity: 2048, available: 7. "
        );
        let mut shares = pod;
        shares.metadata.name = Some("p".to_owned());
        let whole = serde_json::json!({"requests": {"memory": "64Mi"}});
        shares.spec.as_mut().unwrap().resources = serde_json::from_value(whole).unwrap();
        assert_eq!(
            evicted(&shares, "memory", shortage, 128 << 20, &BTreeMap::new()),
            "The node was low on resource: memory. Threshold quantity: 100Mi, available: 52Mi. \
             Pod p was using 128Mi, request is 64Mi, has larger consumption of memory. "
        );
    }
}
