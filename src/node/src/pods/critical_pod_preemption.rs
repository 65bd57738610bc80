//! Resource accounting for admission, and preemption for critical pods. As upstream does, it preempts the
//! lowest-priority pods, and as few as possible. Part of [`super::admission`]; pure. Amounts are in milli-units.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node as NodeObject, Pod};

use crate::devices::dra::pod_claims::is_provided_by_claim;
use crate::plan::PodFailure;
use crate::spec::quantities;
use crate::spec::resources::{self, QosClass};

/// If several resources are insufficient, upstream reports the first of these.
const RESOURCE_ORDER: [&str; 4] = ["pods", "cpu", "memory", "ephemeral-storage"];
/// The fixed-point scale of fractions.
const SCALE: i128 = 1_000_000;

/// The accounting of a resource of which there is less than a pod requests.
#[derive(Clone, Copy, Debug)]
pub(super) struct InsufficientResource<'n> {
    name: &'n str,
    requested: i128,
    used: i128,
    capacity: i128,
}

impl InsufficientResource<'_> {
    fn missing(self) -> i128 {
        self.used + self.requested - self.capacity
    }

    fn to_failure(self) -> PodFailure {
        let InsufficientResource { name, requested, used, capacity } = self;
        let [requested, used, capacity] = [requested, used, capacity].map(|amount| display_amount(name, amount));
        let message = format!(
            "Node didn't have enough resource: {name}, requested: {requested}, used: {used}, capacity: {capacity}"
        );
        PodFailure { reason: format!("OutOf{name}"), message }
    }
}

/// Upstream reports CPU in millicores and other resources in whole units.
fn display_amount(name: &str, amount: i128) -> i128 {
    if name == "cpu" { amount } else { amount / 1000 }
}

/// The pods to preempt, and the resource that is insufficient.
#[derive(Debug, Default)]
pub(crate) struct Victims {
    pub(crate) pods: Vec<Arc<Pod>>,
    pub(crate) resource: String,
}

/// The pod's request for a resource. Each pod counts as one of the node's `pods`.
pub(super) fn pod_request(pod: &Pod, name: &str) -> i128 {
    if name == "pods" { 1000 } else { pod.spec.as_ref().map_or(0, |spec| resources::request(spec, name)) }
}

/// The total requests for each of the node's resources. They are summed once and reused for any number of checks.
pub(super) struct NodeRequests<'n>(Vec<InsufficientResource<'n>>);

impl<'n> NodeRequests<'n> {
    pub(super) fn new<'p>(node: &'n NodeObject, pods: impl Iterator<Item = &'p Pod>) -> NodeRequests<'n> {
        let allocatable = node.status.as_ref().and_then(|status| status.allocatable.as_ref());
        let parts = allocatable.into_iter().flatten().filter_map(|(name, capacity)| {
            let capacity = quantities::millis(capacity)?;
            Some(InsufficientResource { name, requested: 0, used: 0, capacity })
        });
        let mut load = NodeRequests(parts.collect());
        load.0.sort_by_key(|part| {
            RESOURCE_ORDER.iter().position(|name| *name == part.name).unwrap_or(RESOURCE_ORDER.len())
        });
        pods.for_each(|pod| load.add(pod));
        load
    }

    pub(super) fn add(&mut self, pod: &Pod) {
        self.0.iter_mut().for_each(|part| part.used += pod_request(pod, part.name));
    }

    pub(super) fn remove(&mut self, pod: &Pod) {
        self.0.iter_mut().for_each(|part| part.used -= pod_request(pod, part.name));
    }

    /// The resources that are insufficient for one more pod. Resources that a ResourceClaim provides are skipped,
    /// because a removed device plugin may have left a capacity of zero.
    pub(super) fn insufficient_for(&self, pod: &Pod) -> Vec<InsufficientResource<'n>> {
        let parts = self.0.iter().filter(|part| !is_provided_by_claim(pod, part.name));
        let parts = parts.map(|part| InsufficientResource { requested: pod_request(pod, part.name), ..*part });
        parts.filter(|resource| resource.requested > 0 && resource.missing() > 0).collect()
    }
}

pub(super) fn check_sufficient(insufficient: &[InsufficientResource]) -> Result<(), PodFailure> {
    insufficient.first().map_or(Ok(()), |resource| Err(resource.to_failure()))
}

/// The missing amount, by resource.
type MissingAmounts<'n> = Vec<(&'n str, i128)>;

/// Selects the pods to preempt for this pod.
pub(super) fn select_victims<'p>(
    pod: &Pod,
    others: impl Iterator<Item = &'p Arc<Pod>>,
    insufficient: &[InsufficientResource],
) -> Result<Victims, PodFailure> {
    let Some(first) = insufficient.first() else { return Ok(Victims::default()) };
    let mut groups: BTreeMap<(i32, QosClass), Vec<&Arc<Pod>>> = BTreeMap::new();
    for other in others.filter(|other| priority(other) < priority(pod)) {
        groups.entry((priority(other), QosClass::of(other))).or_default().push(other);
    }
    let mut needs: MissingAmounts = insufficient.iter().map(|resource| (resource.name, resource.missing())).collect();
    let mut steps = Vec::new();
    for group in groups.into_values() {
        let rest = missing_after(&needs, &group);
        steps.push((std::mem::replace(&mut needs, rest), group));
    }
    if !needs.is_empty() {
        return Err(preemption_failure(&needs));
    }
    // Higher-priority pods are preempted only for what all lower-priority pods together cannot free.
    let mut chosen: Vec<&Arc<Pod>> = Vec::new();
    for (needs, group) in steps.into_iter().rev() {
        pick(missing_after(&needs, &chosen), group, &mut chosen);
    }
    Ok(Victims { pods: chosen.into_iter().cloned().collect(), resource: first.name.to_owned() })
}

fn priority(pod: &Pod) -> i32 {
    pod.spec.as_ref().and_then(|spec| spec.priority).unwrap_or(0)
}

/// The amounts that are still missing after these pods are removed.
fn missing_after<'n>(needs: &[(&'n str, i128)], gone: &[&Arc<Pod>]) -> MissingAmounts<'n> {
    let given = |name: &str| gone.iter().map(|pod| pod_request(pod, name)).sum::<i128>();
    let rest = needs.iter().map(|(name, amount)| (*name, amount - given(name)));
    rest.filter(|(_, amount)| *amount > 0).collect()
}

/// Adds the pods of the group that come closest to the missing amounts. Ties go to the smaller pod.
fn pick<'p>(mut needs: MissingAmounts, mut group: Vec<&'p Arc<Pod>>, chosen: &mut Vec<&'p Arc<Pod>>) {
    while !needs.is_empty() {
        let cost = |pod: &Pod| (distance(&needs, pod), pod_request(pod, "memory"), pod_request(pod, "cpu"));
        let best = group.iter().enumerate().min_by_key(|(_, pod)| cost(pod));
        let Some(best) = best.map(|(at, _)| at) else { return };
        let pod = group.swap_remove(best);
        needs = missing_after(&needs, &[pod]);
        chosen.push(pod);
    }
}

/// The distance from the missing amounts after removing this pod, with all resources weighted equally.
fn distance(needs: &[(&str, i128)], pod: &Pod) -> i128 {
    let share = |name: &str, amount: i128| (amount - pod_request(pod, name)).max(0) * SCALE / amount;
    needs.iter().map(|(name, amount)| share(name, *amount).pow(2)).sum()
}

fn preemption_failure(needs: &[(&str, i128)]) -> PodFailure {
    let needs = needs.iter().map(|(name, amount)| format!("(res: {name}, q: {}), ", display_amount(name, *amount)));
    let needs = needs.collect::<Vec<_>>().concat();
    let message = format!(
        "Unexpected error while attempting to recover from admission failure: preemption: error finding a set of pods \
         to preempt: no set of running pods found to reclaim resources: [{needs}]"
    );
    PodFailure { reason: "UnexpectedAdmissionError".to_owned(), message }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    const CRITICAL: i32 = 2_000_000_000;

    fn pod(name: &str, priority: i32, requests: serde_json::Value) -> Arc<Pod> {
        let container = json!({"name": "c", "resources": {"requests": requests}});
        let spec = json!({"priority": priority, "containers": [container]});
        Arc::new(serde_json::from_value(json!({"metadata": {"name": name}, "spec": spec})).unwrap())
    }

    /// The pods that are preempted for these requests on a node with four CPUs, 4 GiB and five pods at most.
    fn victims(others: &[Arc<Pod>], requested: serde_json::Value) -> Result<Vec<String>, PodFailure> {
        let allocatable = json!({"cpu": "4", "memory": "4Gi", "pods": "5"});
        let node = json!({"metadata": {}, "status": {"allocatable": allocatable}});
        let (node, pod): (NodeObject, _) = (serde_json::from_value(node).unwrap(), pod("new", CRITICAL, requested));
        let insufficient = NodeRequests::new(&node, others.iter().map(Arc::as_ref)).insufficient_for(&pod);
        let price = select_victims(&pod, others.iter(), &insufficient)?;
        Ok(price.pods.iter().map(|pod| pod.metadata.name.clone().unwrap()).collect())
    }

    #[test]
    fn preempts_fewest_lowest_priority_pods() {
        let others = [
            pod("idle", 0, json!({})),
            pod("small", 0, json!({"cpu": "500m"})),
            pod("large", 0, json!({"cpu": "1500m", "memory": "1Gi"})),
            pod("dear", 9, json!({"cpu": "1", "memory": "2Gi"})),
            pod("vital", CRITICAL, json!({"cpu": "1", "memory": "1Gi"})),
        ];
        // One pod too many: the lowest-priority pod is preempted.
        assert_eq!(victims(&others, json!({})).unwrap(), ["idle"]);
        assert_eq!(victims(&others[1..], json!({"cpu": "500m"})).unwrap(), ["small"]);
        assert_eq!(victims(&others[1..], json!({"cpu": "1"})).unwrap(), ["large"]);
        assert_eq!(victims(&others[1..], json!({"cpu": "2"})).unwrap(), ["large", "small"]);
        assert_eq!(victims(&others[1..], json!({"memory": "2Gi"})).unwrap(), ["dear"]);
        assert!(victims(&others[1..3], json!({"cpu": "1"})).unwrap().is_empty(), "there is room");
    }

    #[test]
    fn resources_provided_by_claims_are_not_counted() {
        let node = json!({"metadata": {}, "status": {"allocatable": {"pods": "5", "v.com/gpu": "0"}}});
        let node: NodeObject = serde_json::from_value(node).unwrap();
        let mut pod = Pod::clone(&pod("new", 0, json!({"v.com/gpu": "1"})));
        let insufficient = |pod: &Pod| NodeRequests::new(&node, std::iter::empty()).insufficient_for(pod).len();
        assert_eq!(insufficient(&pod), 1);
        let mapping = json!({"containerName": "c", "resourceName": "v.com/gpu", "requestName": "r"});
        let claim = json!({"resourceClaimName": "x", "requestMappings": [mapping]});
        pod.status = serde_json::from_value(json!({"extendedResourceClaimStatus": claim})).unwrap();
        assert_eq!(insufficient(&pod), 0);
    }

    #[test]
    fn pods_of_equal_priority_are_not_preempted() {
        let others = [pod("vital", CRITICAL, json!({"cpu": "3"})), pod("plain", 0, json!({"cpu": "1"}))];
        let refused = victims(&others, json!({"cpu": "2"})).unwrap_err();
        assert_eq!(refused.reason, "UnexpectedAdmissionError");
        assert!(refused.message.ends_with("to reclaim resources: [(res: cpu, q: 1000), ]"), "{}", refused.message);
    }
}
