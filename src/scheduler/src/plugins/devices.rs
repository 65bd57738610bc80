//! The DynamicResources plugin. Allocated claims restrict a pod to the nodes that can access their devices; other
//! claims must be allocatable on the node.
//!
//! `pools` lists the available devices, `claim_requests` parses the claims, `allocator` searches, `allocation_result`
//! builds the status, and `extended` creates claims for extended resources such as `nvidia.com/gpu`. Reasons match
//! upstream.

mod allocation_result;
mod allocator;
mod capacity;
mod claim_requests;
mod extended;
mod pools;

use super::{Reasons, Rejection};
use crate::devices::{ClaimReservation, DeviceCache};
use crate::state::{Cluster, NodeInfo, PodInfo};
use allocator::{DeviceAllocator, SearchBudget};
use claim_requests::ResolvedRequest;
use extended::ExtendedResource;
use k8s_openapi::api::resource::v1::{AllocatedDeviceStatus, AllocationResult, ResourceClaim};
use objects::devices::pod_claims::{check_owner, may_use, reference, user};
use objects::devices::{MAX_CONSUMERS, consumers, is_allocated, is_group};
use objects::selector::node_selector_matches;
use pools::{DevicePools, PoolSource};
use std::collections::HashSet;
use std::rc::Rc;
use std::sync::Arc;

pub(crate) use allocation_result::SHARE_ID_PLACEHOLDER;

/// The claim's devices are on another node or failed to bind, so it must be deallocated.
pub(crate) const CLAIM_UNAVAILABLE: &str = "resourceclaim not available on the node";
const CANNOT_ALLOCATE: &str = "cannot allocate all claims";

#[derive(Debug, Clone)]
pub(super) struct DeviceState<'a> {
    devices: &'a DeviceCache,
    /// The pod's allocated claims, then its unallocated ones.
    allocated: Vec<&'a Arc<ResourceClaim>>,
    unallocated: Vec<&'a Arc<ResourceClaim>>,
    /// The parsed requests of the unallocated claims, or their error. The same for every node.
    needs: Rc<Result<Vec<ResolvedRequest<'a>>, String>>,
    /// Claims that are being allocated for another pod of the group.
    in_flight: Vec<(&'a Arc<ResourceClaim>, &'a AllocationResult)>,
    extended: Vec<ExtendedResource<'a>>,
    /// `None` if nothing has to be allocated.
    supply: Option<PoolSource<'a>>,
    limits: Rc<SearchBudget>,
}

impl<'a> DeviceState<'a> {
    /// `Err` says why the pod cannot be placed anywhere yet.
    pub(super) fn new(pod: &'a PodInfo, cluster: &'a Cluster) -> Result<Self, String> {
        let devices = &cluster.devices;
        let claims = claims(pod, devices)?;
        let (allocated, open): (Vec<_>, Vec<_>) = claims.into_iter().partition(|claim| is_allocated(claim));
        let (mut unallocated, mut in_flight) = (Vec::new(), Vec::new());
        for claim in open {
            if let Some(allocation) = pending(pod, claim, cluster)? {
                in_flight.push((claim, allocation));
            } else if let Some(missing) = claim_requests::missing_class(claim, devices) {
                return Err(missing);
            } else {
                unallocated.push(claim);
            }
        }
        let extended = extended::requested_resources(pod, devices);
        let asking: Vec<&ResourceClaim> =
            unallocated.iter().copied().map(|claim: &'a Arc<ResourceClaim>| &**claim).collect();
        let needs = Rc::new(claim_requests::resolve(&asking, 0, devices));
        let supply = (!unallocated.is_empty() || !extended.is_empty()).then(|| PoolSource::new(devices, pod));
        Ok(Self { devices, allocated, unallocated, needs, in_flight, extended, supply, limits: Rc::default() })
    }

    /// The state as if these pods had released the claims that only they use.
    pub(super) fn without(&self, gone: &HashSet<String>) -> Self {
        Self { supply: self.supply.as_ref().map(|supply| supply.without(gone)), ..self.clone() }
    }

    /// Whether DRA provides the extended resource on this node, so that resource fit ignores it.
    pub(super) fn serves(&self, node: &NodeInfo, resource: &str) -> bool {
        self.extended.iter().any(|one| one.resource == resource) && extended::is_served(node, resource, self.devices)
    }

    pub(super) fn filter(&self, pod: &PodInfo, node: &NodeInfo) -> Result<(), Rejection> {
        if self.allocated.is_empty() && self.in_flight.is_empty() && self.supply.is_none() {
            return Ok(());
        }
        self.reserve_on(pod, node).map(drop)
    }

    /// The pod's claim reservations on the node.
    fn reserve_on(&self, pod: &PodInfo, node: &NodeInfo) -> Result<Vec<ClaimReservation>, Rejection> {
        let joint_elsewhere = self.in_flight.iter().any(|(_, allocation)| !reaches(allocation, node));
        if joint_elsewhere || self.allocated.iter().any(|claim| !is_usable(claim, node)) {
            return Err(Rejection::unresolvable(CLAIM_UNAVAILABLE));
        }
        let mut claim_reservations: Vec<ClaimReservation> =
            self.unallocated.iter().map(|claim| new_reservation(claim, None)).collect();
        let served: Vec<_> = self.extended.iter().filter(|one| self.serves(node, one.resource)).collect();
        if !served.is_empty() {
            let (claim, mappings) = extended::claim(pod, &served);
            claim_reservations.push(new_reservation(&Arc::new(claim), Some(mappings)));
        }
        if let Some(supply) = self.supply.as_ref().filter(|_| !claim_reservations.is_empty()) {
            let claims: Vec<&ResourceClaim> = claim_reservations.iter().map(|grant| grant.claim.as_ref()).collect();
            let supply = supply.for_node(node);
            let found = self.allocate(&claims, &supply, node)?;
            let found = found.ok_or_else(|| Rejection {
                reasons: match served.as_slice() {
                    [] => Reasons::Constant(CANNOT_ALLOCATE),
                    served => {
                        Reasons::Formatted(served.iter().map(|one| format!("Insufficient {}", one.resource)).collect())
                    }
                },
                // Preemption can free devices.
                preemptable: !supply.candidates(node).is_empty(),
                is_final: false,
            })?;
            for (grant, allocation) in claim_reservations.iter_mut().zip(found) {
                grant.allocation = Some(allocation);
            }
        }
        let users = self.allocated.iter().filter(|claim| !may_use(&pod.pod, claim));
        claim_reservations.extend(users.map(|claim| new_reservation(claim, None)));
        let joint = self.in_flight.iter().copied();
        claim_reservations.extend(joint.map(|(claim, devices)| ClaimReservation {
            allocation: Some(devices.clone()),
            ..new_reservation(claim, None)
        }));
        Ok(claim_reservations)
    }

    fn allocate(
        &self,
        claims: &[&ResourceClaim],
        supply: &DevicePools<'a>,
        node: &NodeInfo,
    ) -> Result<Option<Vec<AllocationResult>>, Rejection> {
        let own = match &*self.needs {
            Ok(needs) => needs,
            Err(error) => return Err(Rejection::unresolvable(error.clone())),
        };
        let extended =
            claim_requests::resolve(claims, self.unallocated.len(), self.devices).map_err(Rejection::unresolvable)?;
        let mut needs: Vec<&ResolvedRequest<'_>> = own.iter().collect();
        needs.extend(extended.iter());
        let wants_all = needs.iter().flat_map(|need| &need.choices).any(|choice| choice.count.is_none());
        if let Some(pool) = supply.unusable_pool(node).filter(|_| wants_all) {
            let (driver, name) = (pool.driver, pool.name);
            let text = format!("asks for all devices, but resource pool {driver}/{name} is currently being updated");
            return Err(Rejection::unresolvable(text));
        }
        let search = DeviceAllocator::new(claims, &needs, supply, supply.candidates(node), &self.limits);
        let Some(chosen) = search.run()? else { return Ok(None) };
        let responses =
            claims.iter().enumerate().map(|(n, claim)| allocation_result::build(n, claim, &needs, &chosen, node));
        Ok(Some(responses.collect()))
    }
}

fn new_reservation(
    claim: &Arc<ResourceClaim>,
    extended: Option<Vec<k8s_openapi::api::core::v1::ContainerExtendedResourceRequest>>,
) -> ClaimReservation {
    ClaimReservation { claim: claim.clone(), allocation: None, extended }
}

/// The pod's ResourceClaims. Each must exist and be usable by the pod.
fn claims<'a>(pod: &PodInfo, devices: &'a DeviceCache) -> Result<Vec<&'a Arc<ResourceClaim>>, String> {
    let mut claims: Vec<&Arc<ResourceClaim>> = Vec::new();
    for named in pod.spec().iter().flat_map(|spec| spec.resource_claims.iter().flatten()) {
        let Some(reference) = reference(&pod.pod, named).map_err(|error| error.to_string())? else { continue };
        let missing = || format!("resourceclaim.resource.k8s.io {:?} not found", reference.name);
        let claim = devices.claim(pod.namespace(), &reference.name).ok_or_else(missing)?;
        if claim.metadata.deletion_timestamp.is_some() {
            return Err(format!("resourceclaim {:?} is being deleted", reference.name));
        }
        if reference.made {
            check_owner(&pod.pod, claim).map_err(|error| error.to_string())?;
        }
        if !may_use(&pod.pod, claim) && consumers(claim).len() >= MAX_CONSUMERS {
            return Err("resourceclaim in use".to_owned());
        }
        if !claims.iter().any(|known| Arc::ptr_eq(known, claim)) {
            claims.push(claim);
        }
    }
    Ok(claims)
}

/// The claim's in-flight allocation for another pod. Pods of a group are scheduled together and share it; other pods
/// must wait.
fn pending<'a>(
    pod: &PodInfo,
    claim: &ResourceClaim,
    cluster: &'a Cluster,
) -> Result<Option<&'a AllocationResult>, String> {
    let users: Vec<_> = cluster.devices.pending(claim).collect();
    let name = claim.metadata.name.as_deref().unwrap_or_default();
    // A group counts as one consumer.
    let has_place =
        || users.len() < MAX_CONSUMERS || is_group(&user(&pod.pod, cluster.group(pod).map(|group| &**group), name));
    let in_group = pod.spec().is_some_and(|spec| spec.scheduling_group.is_some());
    if users.is_empty() || (in_group && has_place()) {
        return Ok(users.first().copied());
    }
    Err(format!("resource claim {}/{name} is in the process of being allocated", pod.namespace()))
}

/// Whether the devices can be used on the node.
fn reaches(allocation: &AllocationResult, node: &NodeInfo) -> bool {
    allocation.node_selector.as_ref().is_none_or(|selector| node_selector_matches(selector, &node.node))
}

/// Whether a claim's devices can be used on the node.
fn is_usable(claim: &ResourceClaim, node: &NodeInfo) -> bool {
    let allocation = claim.status.as_ref().and_then(|status| status.allocation.as_ref());
    allocation.is_none_or(|allocation| reaches(allocation, node)) && !matches!(binding(claim), BindingStatus::Failed(_))
}

/// The state of a claim's device binding conditions.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum BindingStatus {
    Ready,
    Pending,
    Failed(String),
}

pub(crate) fn binding(claim: &ResourceClaim) -> BindingStatus {
    let Some(status) = &claim.status else { return BindingStatus::Ready };
    let devices = status.allocation.iter().flat_map(|allocation| allocation.devices.iter());
    let mut pending = false;
    for result in devices.flat_map(|devices| devices.results.iter().flatten()) {
        let wanted = result.binding_conditions.as_deref().unwrap_or_default();
        if wanted.is_empty() {
            continue;
        }
        let is_own = |device: &&AllocatedDeviceStatus| {
            (&device.driver, &device.pool, &device.device) == (&result.driver, &result.pool, &result.device)
        };
        let device_status = status.devices.iter().flatten().find(is_own);
        let conditions = device_status.and_then(|device| device.conditions.as_deref()).unwrap_or_default();
        let is_true = |name: &String| conditions.iter().find(|one| one.type_ == *name && one.status == "True");
        if let Some(failed) = result.binding_failure_conditions.iter().flatten().find_map(is_true) {
            let name = claim.metadata.name.as_deref().unwrap_or_default();
            let (reason, message) = (&failed.reason, &failed.message);
            return BindingStatus::Failed(format!("claim {name} binding failed: reason={reason}, message={message:?}"));
        }
        pending |= !wanted.iter().all(|name| is_true(name).is_some());
    }
    if pending { BindingStatus::Pending } else { BindingStatus::Ready }
}

/// The pod's claim reservations on its selected node.
pub(crate) fn reservations(pod: &PodInfo, cluster: &Cluster, node: &str) -> Vec<ClaimReservation> {
    let prepared = DeviceState::new(pod, cluster).ok();
    let node = cluster.node(node);
    prepared.zip(node).and_then(|(prepared, node)| prepared.reserve_on(pod, node).ok()).unwrap_or_default()
}

/// Tests of device allocation on small clusters.
#[cfg(test)]
mod tests {
    use super::*;
    use crate::cycle::schedule;
    use crate::work_count;
    use serde_json::{Value, json};

    /// A cluster of nodes `n1` and `n2`, with a class for all devices and one for GPUs.
    struct TestCluster(Cluster);

    impl TestCluster {
        fn new() -> Self {
            let mut cluster = Cluster::default();
            for name in ["n1", "n2"] {
                let node = json!({"metadata": {"name": name, "labels": {"zone": name}},
                              "status": {"allocatable": {"cpu": "9", "memory": "9Gi", "pods": "99"}}});
                cluster.set_node(Arc::new(serde_json::from_value(node).unwrap()));
            }
            let mut world = Self(cluster);
            world.class("any", json!({}));
            let gpu = json!([{"cel": {"expression": "device.attributes['v.com'].kind == 'gpu'"}}]);
            world.class(
                "gpu",
                json!({"selectors": gpu, "extendedResourceName": "v.com/gpu",
                                  "config": [{"opaque": {"driver": "v.com", "parameters": {"a": 1}}}]}),
            );
            world
        }

        fn class(&mut self, name: &str, spec: Value) {
            let class = json!({"metadata": {"name": name}, "spec": spec});
            self.0.devices.classes.insert(name.into(), Arc::new(serde_json::from_value(class).unwrap()));
        }

        fn slice(&mut self, name: &str, more: Value) {
            let pool = json!({"name": name, "generation": 1, "resourceSliceCount": 1});
            let mut slice = json!({"metadata": {"name": name}, "spec": {"driver": "v.com", "pool": pool}});
            objects::patch::merge_patch(&mut slice["spec"], more);
            self.0.devices.set_slice(Arc::new(serde_json::from_value(slice).unwrap()));
        }

        /// GPUs of a node, each with its `model`.
        fn gpus(&mut self, node: &str, models: &[&str]) {
            let gpu = |(n, model): (usize, &&str)| json!({"name": format!("gpu-{n}"), "attributes": {"kind": {"string": "gpu"}, "model": {"string": model}}});
            let devices: Vec<Value> = models.iter().enumerate().map(gpu).collect();
            self.slice(node, json!({"nodeName": node, "devices": devices}));
        }

        fn claim(&mut self, name: &str, devices: Value, status: Value) {
            let meta = json!({"name": name, "namespace": "ns", "uid": name});
            let claim = json!({"metadata": meta, "spec": {"devices": devices}, "status": status});
            let claim = Arc::new(serde_json::from_value(claim).unwrap());
            self.0.devices.set_claim(claim);
        }

        /// A claim that has the device already.
        fn taken(&mut self, pool: &str, device: &str) {
            let result = json!({"request": "r", "driver": "v.com", "pool": pool, "device": device});
            let status = json!({"allocation": {"devices": {"results": [result]}},
                            "reservedFor": [{"resource": "pods", "name": "other", "uid": "other"}]});
            self.claim(&format!("{pool}-{device}"), json!({}), status);
        }

        /// Node and devices of a pod with one claim, or why there are none.
        fn place(&mut self, devices: Value) -> Result<(String, Vec<String>), String> {
            self.claim("c", devices, json!({}));
            let pod = pod(json!({"resourceClaims": [{"name": "c", "resourceClaimName": "c"}]}));
            let node = schedule(&pod, &self.0, 0).map_err(|unfit| unfit.message(None))?;
            let grants = reservations(&pod, &self.0, &node);
            Ok((node, results(&grants).map(|result| result.device.clone()).collect()))
        }
    }

    fn results(
        grants: &[ClaimReservation],
    ) -> impl Iterator<Item = &k8s_openapi::api::resource::v1::DeviceRequestAllocationResult> {
        let allocations =
            grants.iter().filter_map(|grant| grant.allocation.as_ref()?.devices.as_ref()?.results.as_ref());
        allocations.flatten()
    }

    fn pod(spec: Value) -> PodInfo {
        let mut pod = json!({"metadata": {"name": "p", "namespace": "ns", "uid": "p"},
                         "spec": {"containers": [{"name": "c", "image": "i"}]}});
        objects::patch::merge_patch(&mut pod["spec"], spec);
        PodInfo::new(Arc::new(serde_json::from_value(pod).unwrap()))
    }

    fn request(name: &str, more: Value) -> Value {
        let mut exact = json!({"deviceClassName": "gpu", "allocationMode": "ExactCount", "count": 1});
        objects::patch::merge_patch(&mut exact, more);
        json!({"name": name, "exactly": exact})
    }

    fn got(node: &str, devices: &[&str]) -> Result<(String, Vec<String>), String> {
        Ok((node.to_owned(), devices.iter().map(|&name| name.to_owned()).collect()))
    }

    const NONE: &str = "0/2 nodes are available: 2 cannot allocate all claims.";

    #[test]
    fn schedules_pod_to_node_with_devices() {
        let mut world = TestCluster::new();
        assert_eq!(world.place(json!({"requests": [request("r", json!({}))]})), Err(NONE.into()));
        world.gpus("n2", &["a", "b"]);
        assert_eq!(world.place(json!({"requests": [request("r", json!({}))]})), got("n2", &["gpu-0"]));
        world.taken("n2", "gpu-0");
        assert_eq!(world.place(json!({"requests": [request("r", json!({}))]})), got("n2", &["gpu-1"]));
        assert_eq!(world.place(json!({"requests": [request("r", json!({"count": 2}))]})), Err(NONE.into()));
        let selector = json!([{"cel": {"expression": "device.attributes['v.com'].model == 'a'"}}]);
        assert_eq!(world.place(json!({"requests": [request("r", json!({"selectors": selector}))]})), Err(NONE.into()));
    }

    #[test]
    fn selector_error_on_one_node_fails_all() {
        let mut world = TestCluster::new();
        world.gpus("n1", &["a"]);
        let kind = json!({"kind": {"string": "gpu"}});
        world.slice("n2", json!({"nodeName": "n2", "devices": [{"name": "gpu-0", "attributes": kind}]}));
        let selector = json!([{"cel": {"expression": "device.attributes['v.com'].model == 'a'"}}]);
        let error = world.place(json!({"requests": [request("r", json!({"selectors": selector}))]})).unwrap_err();
        let start = "0/2 nodes are available: 1 request r: selector on device v.com/n2/gpu-0: CEL runtime error: ";
        assert!(error.starts_with(start), "{error}");
    }

    #[test]
    fn allocated_claim_pins_pod() {
        let mut world = TestCluster::new();
        world.gpus("n1", &["a"]);
        let here = json!({"nodeSelectorTerms": [{"matchFields": [{"key": "metadata.name", "operator": "In", "values": ["n1"]}]}]});
        let result = json!({"request": "r", "driver": "v.com", "pool": "n1", "device": "gpu-0"});
        let status = json!({"allocation": {"devices": {"results": [result]}, "nodeSelector": here}});
        world.claim("shared", json!({"requests": [request("r", json!({}))]}), status);
        let pod = pod(json!({"resourceClaims": [{"name": "c", "resourceClaimName": "shared"}]}));
        assert_eq!(schedule(&pod, &world.0, 1).unwrap(), "n1");
        let grants = reservations(&pod, &world.0, "n1");
        assert!(grants.len() == 1 && grants[0].allocation.is_none(), "it is put down as one more user");
    }

    #[test]
    fn backtracks_to_satisfy_constraints() {
        let mut world = TestCluster::new();
        world.gpus("n1", &["a", "b", "b"]);
        let two = |constraint: Value| json!({"requests": [request("x", json!({})), request("y", json!({}))], "constraints": [constraint]});
        assert_eq!(world.place(two(json!({"matchAttribute": "v.com/model"}))), got("n1", &["gpu-1", "gpu-2"]));
        assert_eq!(world.place(two(json!({"distinctAttribute": "v.com/model"}))), got("n1", &["gpu-0", "gpu-1"]));
        assert_eq!(world.place(two(json!({"matchAttribute": "v.com/numa"}))), Err(NONE.into()), "none has it");
        let only = json!({"matchAttribute": "v.com/numa", "requests": ["z"]});
        assert_eq!(world.place(two(only)), got("n1", &["gpu-0", "gpu-1"]), "it is about another request");
    }

    #[test]
    fn allocation_mode_all_needs_every_device() {
        let mut world = TestCluster::new();
        world.gpus("n1", &["a", "a", "b"]);
        let selector = json!([{"cel": {"expression": "device.attributes['v.com'].model == 'a'"}}]);
        let all = || json!({"requests": [request("r", json!({"allocationMode": "All", "count": null, "selectors": selector}))]});
        assert_eq!(world.place(all()), got("n1", &["gpu-0", "gpu-1"]));
        world.taken("n1", "gpu-1");
        assert_eq!(world.place(all()), Err(NONE.into()));
    }

    #[test]
    fn first_available_picks_first_fitting_alternative() {
        let mut world = TestCluster::new();
        world.gpus("n1", &["a", "b"]);
        let one = |name: &str, count: i64| json!({"name": name, "deviceClassName": "gpu", "allocationMode": "ExactCount", "count": count});
        let either = json!({"requests": [{"name": "r", "firstAvailable": [one("big", 3), one("small", 2)]}],
                        "config": [{"requests": ["r/big"], "opaque": {"driver": "v.com", "parameters": {"b": 1}}},
                                   {"requests": ["r/small"], "opaque": {"driver": "v.com", "parameters": {"s": 1}}}]});
        assert_eq!(world.place(either), got("n1", &["gpu-0", "gpu-1"]));
        let pod = pod(json!({"resourceClaims": [{"name": "c", "resourceClaimName": "c"}]}));
        let grants = reservations(&pod, &world.0, "n1");
        assert!(results(&grants).all(|result| result.request == "r/small"));
        let devices = grants[0].allocation.as_ref().unwrap().devices.as_ref().unwrap();
        let sources: Vec<_> = devices.config.iter().flatten().map(|config| config.source.as_str()).collect();
        assert_eq!(sources, ["FromClass", "FromClaim"], "what the other alternative says is not for this one");
    }

    #[test]
    fn honors_device_taints_and_admin_access() {
        let mut world = TestCluster::new();
        let taints = json!([{"key": "health", "effect": "NoSchedule"}]);
        let attributes = json!({"kind": {"string": "gpu"}});
        world.slice(
            "n1",
            json!({"nodeName": "n1", "devices": [{"name": "ill", "taints": taints, "attributes": attributes}]}),
        );
        assert_eq!(world.place(json!({"requests": [request("r", json!({}))]})), Err(NONE.into()));
        let tolerations = json!([{"key": "health", "operator": "Exists"}]);
        let patient = || json!({"requests": [request("r", json!({"tolerations": tolerations}))]});
        assert_eq!(world.place(patient()), got("n1", &["ill"]));
        world.taken("n1", "ill");
        assert_eq!(world.place(patient()), Err(NONE.into()));
        let admin = json!({"tolerations": tolerations, "adminAccess": true});
        assert_eq!(world.place(json!({"requests": [request("r", admin)]})), got("n1", &["ill"]));
    }

    #[test]
    fn rules_taint_the_devices_that_they_select() {
        let mut world = TestCluster::new();
        world.gpus("n1", &["a", "b"]);
        let rule = |selector: Value| {
            let spec = json!({"deviceSelector": selector, "taint": {"key": "service", "effect": "NoSchedule"}});
            Arc::new(serde_json::from_value(json!({"metadata": {"name": "r"}, "spec": spec})).unwrap())
        };
        let wanted = || json!({"requests": [request("r", json!({}))]});
        for (selector, left) in [(json!(null), "gpu-0"), (json!({"pool": "n1", "device": "gpu-0"}), "gpu-1")] {
            world.0.devices.taint_rules.insert("r".into(), rule(selector));
            assert_eq!(world.place(wanted()), got("n1", &[left]));
        }
        world.0.devices.taint_rules.insert("r".into(), rule(json!({})));
        assert_eq!(world.place(wanted()), Err(NONE.into()), "an empty selector selects all");
    }

    #[test]
    fn a_shared_device_is_given_until_its_capacity_is_used_up() {
        let mut world = TestCluster::new();
        let capacity =
            json!({"memory": {"value": "10Gi", "requestPolicy": {"default": "1Gi", "validRange": {"min": "1Gi"}}}});
        let device = json!({"name": "big", "allowMultipleAllocations": true, "capacity": capacity});
        world.slice("n1", json!({"nodeName": "n1", "devices": [device]}));
        let asking = |size: &str| json!({"deviceClassName": "any", "capacity": {"requests": {"memory": size}}});
        let two = json!({"requests": [request("x", asking("4Gi")), request("y", asking("6Gi"))]});
        assert_eq!(world.place(two), got("n1", &["big", "big"]));
        let more = json!({"requests": [request("x", asking("4Gi")), request("y", asking("7Gi"))]});
        assert_eq!(world.place(more), Err(NONE.into()));
        let used = json!({"request": "r", "driver": "v.com", "pool": "n1", "device": "big", "shareID": "s",
                      "consumedCapacity": {"memory": "8Gi"}});
        world.claim("former", json!({}), json!({"allocation": {"devices": {"results": [used]}}}));
        assert_eq!(world.place(json!({"requests": [request("r", asking("3Gi"))]})), Err(NONE.into()));
        assert_eq!(world.place(json!({"requests": [request("r", asking("2Gi"))]})), got("n1", &["big"]));
    }

    #[test]
    fn partitions_share_the_counters_of_their_device() {
        let mut world = TestCluster::new();
        let pool = json!({"name": "n1", "generation": 2, "resourceSliceCount": 2});
        let counters = json!([{"name": "gpu", "counters": {"memory": {"value": "40Gi"}}}]);
        world.slice("counters", json!({"nodeName": "n1", "pool": pool, "sharedCounters": counters}));
        let part = |name: &str, size: &str| json!({"name": name, "consumesCounters": [{"counterSet": "gpu", "counters": {"memory": {"value": size}}}]});
        let parts = json!([part("whole", "40Gi"), part("half-0", "20Gi"), part("half-1", "20Gi")]);
        world.slice("parts", json!({"nodeName": "n1", "pool": pool, "devices": parts}));
        let any = |count: i64| json!({"requests": [request("r", json!({"deviceClassName": "any", "count": count}))]});
        assert_eq!(world.place(any(1)), got("n1", &["whole"]));
        assert_eq!(world.place(any(2)), got("n1", &["half-0", "half-1"]));
        assert_eq!(world.place(any(3)), Err(NONE.into()));
        world.taken("n1", "half-1");
        assert_eq!(world.place(any(1)), got("n1", &["half-0"]));
    }

    #[test]
    fn incomplete_pool_is_not_allocated() {
        let mut world = TestCluster::new();
        world.gpus("n1", &["a"]);
        let pool = json!({"name": "n1", "generation": 2, "resourceSliceCount": 2});
        world.slice("newer", json!({"nodeName": "n1", "pool": pool, "devices": [{"name": "x"}]}));
        assert_eq!(world.place(json!({"requests": [request("r", json!({}))]})), Err(NONE.into()));
    }

    #[test]
    fn ignores_other_nodes_slices_for_same_pool_name() {
        let mut world = TestCluster::new();
        world.gpus("n1", &["a"]);
        let pool = json!({"name": "n1", "generation": 9, "resourceSliceCount": 1});
        world.slice("foreign", json!({"nodeName": "n2", "pool": pool, "devices": []}));
        assert_eq!(world.place(json!({"requests": [request("r", json!({}))]})), got("n1", &["gpu-0"]));
    }

    #[test]
    fn preemption_releases_only_exclusive_claims() {
        let mut world = TestCluster::new();
        let pool = json!({"name": "n1", "generation": 2, "resourceSliceCount": 2});
        let counters = json!([{"name": "gpu", "counters": {"memory": {"value": "40Gi"}}}]);
        world.slice("counters", json!({"nodeName": "n1", "pool": pool, "sharedCounters": counters}));
        let consumes = json!([{"counterSet": "gpu", "counters": {"memory": {"value": "40Gi"}}}]);
        let devices =
            json!([{"name": "all", "consumesCounters": consumes}, {"name": "same", "consumesCounters": consumes}]);
        world.slice("parts", json!({"nodeName": "n1", "pool": pool, "devices": devices}));
        world.taken("n1", "all");
        let asking = json!({"requests": [request("r", json!({"deviceClassName": "any"}))]});
        assert_eq!(world.place(asking), Err(NONE.into()));
        let pod = pod(json!({"resourceClaims": [{"name": "c", "resourceClaimName": "c"}]}));
        let (prepared, node) = (DeviceState::new(&pod, &world.0).unwrap(), world.0.node("n1").unwrap());
        let without = |uid: &str| prepared.without(&HashSet::from([uid.to_owned()]));
        assert!(without("other").filter(&pod, node).is_ok());
        assert!(without("stranger").filter(&pod, node).is_err());
    }

    #[test]
    fn shared_pool_is_read_again_only_for_its_consumers() {
        let mut world = TestCluster::new();
        world.slice("fabric", json!({"allNodes": true, "devices": [{"name": "link"}]}));
        world.taken("fabric", "link");
        let asking = json!({"requests": [request("r", json!({"deviceClassName": "any"}))]});
        assert_eq!(world.place(asking), Err(NONE.into()));
        let pod = pod(json!({"resourceClaims": [{"name": "c", "resourceClaimName": "c"}]}));
        let (prepared, node) = (DeviceState::new(&pod, &world.0).unwrap(), world.0.node("n1").unwrap());
        let fits_without = |uid: &str| prepared.without(&HashSet::from([uid.to_owned()])).filter(&pod, node).is_ok();
        assert!(fits_without("other"));
        assert_eq!(work_count::measure(|| assert!(!fits_without("stranger"))), 0);
    }

    #[test]
    fn work_per_pod_does_not_grow_with_slices_and_claims() {
        let work = |nodes: usize| {
            let mut world = TestCluster::new();
            for name in (1..=nodes).map(|number| format!("n{number}")) {
                world.0.set_node(crate::cycle::tests::node(&name, &json!({})));
                world.gpus(&name, &["a", "b"]);
                world.taken(&name, "gpu-0");
            }
            let mut place = || {
                let (_, devices) = world.place(json!({"requests": [request("r", json!({}))]})).unwrap();
                assert_eq!(devices, ["gpu-1"]);
            };
            // The first pod fills the caches.
            place();
            work_count::measure(place)
        };
        // Each sampled node with its slice and its claim, then the slice and the claim of the selected node.
        let expected = 3 * crate::node_table::SAMPLE_SIZE + 2;
        assert_eq!((work(120), work(480)), (expected, expected));
    }

    #[test]
    fn shared_claim_is_not_treated_as_leftover() {
        let mut world = TestCluster::new();
        world.gpus("n1", &["a"]);
        let pod = pod(json!({"containers": [{"name": "c", "resources": {"requests": {"v.com/gpu": "1"}}}]}));
        world.taken("n1", "gpu-0");
        let mut claim = ResourceClaim::clone(world.0.devices.claim("ns", "n1-gpu-0").unwrap());
        let owner = json!([{"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": "p", "controller": true}]);
        claim.metadata.owner_references = Some(serde_json::from_value(owner).unwrap());
        claim.metadata.annotations = Some([(objects::devices::EXTENDED_CLAIM.to_owned(), "true".to_owned())].into());
        let mut fits = |claim: &ResourceClaim| {
            world.0.devices.set_claim(Arc::new(claim.clone()));
            schedule(&pod, &world.0, 0).is_ok()
        };
        assert!(!fits(&claim));
        claim.status.as_mut().unwrap().reserved_for = None;
        assert!(fits(&claim));
        claim.metadata.namespace = Some("other".to_owned());
        assert!(!fits(&claim));
    }

    #[test]
    fn the_expressions_of_a_claim_are_compiled_once_for_all_nodes() {
        let mut world = TestCluster::new();
        world.gpus("n1", &["a"]);
        world.gpus("n2", &["a"]);
        // More than the selector cache holds.
        let selector = |n: usize| json!({"cel": {"expression": format!("device.driver != 'd{n}'")}});
        let selectors = |from: usize| (from..from + 25).map(selector).collect::<Vec<_>>();
        let requests: Vec<Value> =
            (0..10).map(|n| request(&format!("r{n}"), json!({"selectors": selectors(25 * n)}))).collect();
        world.claim("c", json!({"requests": requests}), json!({}));
        let pod = pod(json!({"resourceClaims": [{"name": "c", "resourceClaimName": "c"}]}));
        let prepared = DeviceState::new(&pod, &world.0).unwrap();
        let kept = world.0.devices.compiled();
        for node in world.0.nodes() {
            assert_eq!(prepared.filter(&pod, node).unwrap_err().reasons, Reasons::Constant(CANNOT_ALLOCATE));
        }
        assert_eq!(world.0.devices.compiled(), kept);
    }

    #[test]
    fn unsolvable_claim_times_out_quickly() {
        let mut world = TestCluster::new();
        world.gpus("n1", &["a"; 64]);
        // There are 64 choose 30 combinations, and none satisfies the constraints.
        let requests: Vec<Value> = (0..30).map(|n| request(&format!("r{n}"), json!({}))).collect();
        let constraints = json!([{"requests": ["r28", "r29"], "distinctAttribute": "v.com/model"}]);
        let error = world.place(json!({"requests": requests, "constraints": constraints})).unwrap_err();
        assert!(error.contains("timed out trying to allocate devices"), "{error}");
    }

    #[test]
    fn many_constraints_take_no_longer_than_few() {
        let mut world = TestCluster::new();
        world.gpus("n1", &["a"; 8]);
        let requests: Vec<Value> = (0..6).map(|n| request(&format!("r{n}"), json!({}))).collect();
        let impossible = json!({"requests": ["r0", "r5"], "distinctAttribute": "v.com/model"});
        let few = json!({"requests": requests, "constraints": [impossible]});
        assert_eq!(world.place(few), Err(NONE.into()));
        let names: Vec<String> = (0..32).map(|n| format!("r{n}")).collect();
        let mut constraints = vec![json!({"requests": names, "matchAttribute": "v.com/kind"}); 31];
        constraints.push(impossible);
        let error = world.place(json!({"requests": requests, "constraints": constraints})).unwrap_err();
        assert!(error.contains("timed out trying to allocate devices"), "{error}");
    }

    #[test]
    fn extended_resources_share_pool_with_claims() {
        let mut world = TestCluster::new();
        world.gpus("n1", &["a", "a"]);
        world.taken("n1", "gpu-0");
        let asking = |count: &str| {
            let container = |name: &str| json!({"name": name, "resources": {"requests": {"v.com/gpu": count}}});
            pod(json!({"initContainers": [container("init")], "containers": [container("main")]}))
        };
        let unfit = schedule(&asking("2"), &world.0, 0).unwrap_err();
        assert_eq!(unfit.message(None), "0/2 nodes are available: 2 Insufficient v.com/gpu.");
        let pod = asking("1");
        assert_eq!(schedule(&pod, &world.0, 0).unwrap(), "n1");
        let grants = reservations(&pod, &world.0, "n1");
        assert_eq!(results(&grants).map(|result| result.device.as_str()).collect::<Vec<_>>(), ["gpu-1"]);
        let mappings = grants[0].extended.as_ref().unwrap();
        let requests: Vec<_> =
            mappings.iter().map(|one| (one.container_name.as_str(), one.request_name.as_str())).collect();
        assert_eq!(requests, [("main", "container-1-request-0"), ("init", "container-1-request-0")]);
    }

    #[test]
    fn init_containers_use_the_devices_of_later_containers() {
        let mut world = TestCluster::new();
        world.gpus("n1", &["a", "a", "a"]);
        let container =
            |name: &str, count: &str| json!({"name": name, "resources": {"requests": {"v.com/gpu": count}}});
        let mut sidecar = container("sidecar", "1");
        sidecar["restartPolicy"] = json!("Always");
        let init = json!([container("first", "3"), sidecar, container("second", "2")]);
        let pod = pod(json!({"initContainers": init, "containers": [container("main", "1")]}));
        let grants = reservations(&pod, &world.0, "n1");
        assert_eq!(results(&grants).count(), 3);
        let requests = |container: &str| -> Vec<&str> {
            let own = grants[0].extended.iter().flatten().filter(|one| one.container_name == container);
            own.map(|one| one.request_name.as_str()).collect()
        };
        assert_eq!(requests("first"), ["container-1-request-0", "container-3-request-0", "container-0-request-0"]);
        assert_eq!(requests("second"), ["container-3-request-0", "container-0-request-0"]);
    }

    #[test]
    fn plugin_units_count_unless_published_as_devices() {
        let mut world = TestCluster::new();
        let node = json!({"metadata": {"name": "n1"},
                      "status": {"allocatable": {"cpu": "9", "memory": "9Gi", "pods": "99", "v.com/gpu": "1"}}});
        world.0.set_node(Arc::new(serde_json::from_value(node).unwrap()));
        let pod = pod(json!({"containers": [{"name": "c", "resources": {"requests": {"v.com/gpu": "1"}}}]}));
        assert_eq!(schedule(&pod, &world.0, 0).unwrap(), "n1");
        assert!(reservations(&pod, &world.0, "n1").is_empty(), "the plugin gives it");
        world.gpus("n1", &["a"]);
        let mut slice = world.0.devices.slices_of(Some("n1"))[0].clone();
        slice.metadata.annotations =
            Some([(objects::devices::EXTENDED_RESOURCES_ANNOTATION.to_owned(), "v.com/gpu".to_owned())].into());
        world.0.devices.set_slice(Arc::new(slice));
        assert_eq!(results(&reservations(&pod, &world.0, "n1")).count(), 1);
        world.taken("n1", "gpu-0");
        assert!(schedule(&pod, &world.0, 0).is_err(), "the same GPU is not given twice");
    }

    #[test]
    fn dra_replaces_removed_device_plugin() {
        let mut world = TestCluster::new();
        let node = json!({"metadata": {"name": "n1"},
                      "status": {"allocatable": {"cpu": "9", "memory": "9Gi", "pods": "99", "v.com/gpu": "0"}}});
        world.0.set_node(Arc::new(serde_json::from_value(node).unwrap()));
        world.gpus("n1", &["a"]);
        let pod = pod(json!({"containers": [{"name": "c", "resources": {"requests": {"v.com/gpu": "1"}}}]}));
        assert_eq!(schedule(&pod, &world.0, 0).unwrap(), "n1");
        assert_eq!(results(&reservations(&pod, &world.0, "n1")).count(), 1);
    }

    #[test]
    fn assumed_allocation_counts_until_observed() {
        let mut world = TestCluster::new();
        world.gpus("n1", &["a"]);
        world.place(json!({"requests": [request("r", json!({}))]})).unwrap();
        let first = pod(json!({"resourceClaims": [{"name": "c", "resourceClaimName": "c"}]}));
        let promised = reservations(&first, &world.0, "n1");
        world.0.devices.assume("p", promised.clone());
        world.claim("d", json!({"requests": [request("r", json!({}))]}), json!({}));
        let second = pod(json!({"resourceClaims": [{"name": "d", "resourceClaimName": "d"}]}));
        assert_eq!(schedule(&second, &world.0, 0).unwrap_err().message(None), NONE);
        let error = schedule(&first, &world.0, 0).unwrap_err().message(None);
        assert!(error.contains("resource claim ns/c is in the process of being allocated"), "{error}");

        let mut shown = ResourceClaim::clone(&promised[0].claim);
        shown.status.get_or_insert_default().allocation = promised[0].allocation.clone();
        world.0.devices.observe_claim(&shown, |_| false);
        assert!(!world.0.devices.revert("p"), "the claim says so itself");
    }

    #[test]
    fn binding_conditions_gate_pod_binding() {
        let mut world = TestCluster::new();
        let result = json!({"request": "r", "driver": "v.com", "pool": "n1", "device": "d",
                        "bindingConditions": ["attached"], "bindingFailureConditions": ["broken"]});
        let mut state = |conditions: Value| {
            let told = json!([{"driver": "v.com", "pool": "n1", "device": "d", "conditions": conditions}]);
            world.claim("c", json!({}), json!({"allocation": {"devices": {"results": [result]}}, "devices": told}));
            binding(world.0.devices.claim("ns", "c").unwrap())
        };
        let condition = |name: &str| json!({"type": name, "status": "True", "reason": "R", "message": "m", "lastTransitionTime": "2026-01-01T00:00:00Z"});
        assert_eq!(state(json!([])), BindingStatus::Pending);
        assert_eq!(state(json!([condition("attached")])), BindingStatus::Ready);
        let failed = "claim c binding failed: reason=R, message=\"m\"".to_owned();
        assert_eq!(state(json!([condition("attached"), condition("broken")])), BindingStatus::Failed(failed));
    }
}
