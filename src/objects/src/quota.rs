//! ResourceQuota usage of objects, and which quota counts which object. Shared by quota admission and the quota
//! controller so that both count alike.

#[doc(hidden)]
pub mod extended;
mod scopes;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Container, PersistentVolumeClaim, Pod, Service};
use k8s_openapi::api::resource::v1::ResourceClaim;

use self::scopes::PodScopeAttributes;
use crate::devices::CLASS_RESOURCE;
use crate::pods::is_terminal;
use crate::quantity::{Format, Quantity};
use crate::resources::{Amounts, effective_spec, pod_limits, pod_requests};

pub use scopes::Scopes;

const STORAGE_CLASS: &str = ".storageclass.storage.k8s.io/";
const DEVICE_CLASS: &str = ".deviceclass.resource.k8s.io/devices";
/// The usage charged for `allocationMode: All`, which is the most that an allocation can have.
const MAX_DEVICES_PER_CLAIM: i64 = 32;
/// A quota on one of these requires every container to specify it.
const REQUIRED_CONTAINER_RESOURCES: [&str; 6] =
    ["cpu", "memory", "requests.cpu", "requests.memory", "limits.cpu", "limits.memory"];

/// The kind of object that a quota resource counts.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Source {
    Pods,
    Services,
    Claims,
    DeviceClaims,
    /// Object count of a resource.
    Objects {
        group: String,
        plural: String,
    },
}

impl Source {
    /// The source that the quota resource `name` counts, or `None` if there is none.
    pub fn of(name: &str) -> Option<Source> {
        let objects = |text: &str| {
            let (plural, group) = text.split_once('.').unwrap_or((text, ""));
            Source::Objects { group: group.to_owned(), plural: plural.to_owned() }
        };
        match name {
            "pods" | "count/pods" => Some(Source::Pods),
            "services" | "count/services" | "services.nodeports" | "services.loadbalancers" => Some(Source::Services),
            "persistentvolumeclaims" | "count/persistentvolumeclaims" | "requests.storage" => Some(Source::Claims),
            "count/resourceclaims.resource.k8s.io" => Some(Source::DeviceClaims),
            "configmaps" | "secrets" | "replicationcontrollers" | "resourcequotas" => Some(objects(name)),
            _ if name.contains(STORAGE_CLASS) => Some(Source::Claims),
            _ if name.ends_with(DEVICE_CLASS) => Some(Source::DeviceClaims),
            _ => match name.strip_prefix("count/") {
                Some(resource) => Some(objects(resource)),
                None => is_compute(name).then_some(Source::Pods),
            },
        }
    }

    /// The source that a resource's objects are counted by.
    pub fn of_resource(group: &str, plural: &str) -> Source {
        match (group, plural) {
            ("", "pods") => Source::Pods,
            ("", "services") => Source::Services,
            ("", "persistentvolumeclaims") => Source::Claims,
            ("resource.k8s.io", "resourceclaims") => Source::DeviceClaims,
            _ => Source::Objects { group: group.to_owned(), plural: plural.to_owned() },
        }
    }
}

fn is_compute(name: &str) -> bool {
    let plain = |name: &str| matches!(name, "cpu" | "memory" | "ephemeral-storage");
    let huge = |name: &str| name.starts_with("hugepages-");
    match name.split_once('.') {
        Some(("requests", rest)) => plain(rest) || huge(rest) || is_extended(rest) || rest.starts_with(CLASS_RESOURCE),
        Some(("limits", rest)) => plain(rest),
        _ => plain(name) || huge(name),
    }
}

/// An extended resource, such as a GPU.
fn is_extended(name: &str) -> bool {
    name.split_once('/').is_some_and(|(domain, _)| domain != "kubernetes.io" && !domain.ends_with(".kubernetes.io"))
}

fn number(count: i64) -> Quantity {
    Quantity::new(count, Format::DecimalSi)
}

/// A pod's usage at `now`. Terminal pods and pods past their deletion grace period count only as objects.
pub fn of_pod(pod: &Pod, now: Timestamp) -> Amounts {
    if is_terminal(pod) || overdue(pod).is_some_and(|end| end < now) { object() } else { active_pod_usage(pod) }
}

/// The usage of a pod that counts only as an object.
fn object() -> Amounts {
    Amounts::from([("count/pods".to_owned(), number(1))])
}

fn active_pod_usage(pod: &Pod) -> Amounts {
    let mut used = object();
    let Some(spec) = effective_spec(pod) else { return used };
    used.insert("pods".into(), number(1));
    for (name, amount) in pod_requests(&spec) {
        if matches!(name.as_str(), "cpu" | "memory" | "ephemeral-storage") || name.starts_with("hugepages-") {
            used.insert(name.clone(), amount);
        }
        used.insert(format!("requests.{name}"), amount);
    }
    for (name, amount) in pod_limits(&spec) {
        used.insert(format!("limits.{name}"), amount);
    }
    used
}

/// The quota-relevant part of a pod. It is small enough to cache, which avoids reading all pods of a namespace for each
/// new one.
#[derive(Debug, Clone)]
pub struct Extract {
    face: PodScopeAttributes,
    used: Amounts,
    overdue: Option<Timestamp>,
}

impl Extract {
    pub fn of(pod: &Pod) -> Extract {
        let used = if is_terminal(pod) { object() } else { active_pod_usage(pod) };
        Extract { face: PodScopeAttributes::of(pod), used, overdue: overdue(pod) }
    }

    /// [`of_pod`].
    pub fn used(&self, now: Timestamp) -> Cow<'_, Amounts> {
        if self.overdue.is_some_and(|end| end < now) { Cow::Owned(object()) } else { Cow::Borrowed(&self.used) }
    }
}

/// When a terminating pod stops being counted: its deletion timestamp plus its grace period.
pub fn overdue(pod: &Pod) -> Option<Timestamp> {
    let marked = pod.metadata.deletion_timestamp.as_ref()?.0;
    let grace = pod.metadata.deletion_grace_period_seconds?;
    marked.checked_add(jiff::SignedDuration::from_secs(grace)).ok()
}

/// The quota usage of a Service.
pub fn of_service(service: &Service) -> Amounts {
    let mut used = Amounts::from([("services".to_owned(), number(1)), ("count/services".to_owned(), number(1))]);
    let Some(spec) = &service.spec else { return used };
    let ports = || spec.ports.iter().flatten();
    let counted = |count: usize| number(i64::try_from(count).unwrap_or(i64::MAX));
    match spec.type_.as_deref() {
        Some("NodePort") => {
            used.insert("services.nodeports".into(), counted(ports().count()));
        }
        Some("LoadBalancer") => {
            // With `allocateLoadBalancerNodePorts: false`, only ports with an explicit `nodePort` use one.
            let all = spec.allocate_load_balancer_node_ports != Some(false);
            let node_ports = ports().filter(|port| all || port.node_port.is_some_and(|port| port != 0)).count();
            used.insert("services.nodeports".into(), counted(node_ports));
            used.insert("services.loadbalancers".into(), number(1));
        }
        _ => {}
    }
    used
}

/// The quota usage of a PVC.
pub fn of_claim(claim: &PersistentVolumeClaim) -> Amounts {
    let mut used = Amounts::from([
        ("persistentvolumeclaims".to_owned(), number(1)),
        ("count/persistentvolumeclaims".to_owned(), number(1)),
    ]);
    let class = storage_class(claim);
    if let Some(class) = class {
        used.insert(format!("{class}{STORAGE_CLASS}persistentvolumeclaims"), number(1));
    }
    let requested = claim.spec.as_ref().and_then(|spec| spec.resources.as_ref()?.requests.as_ref()?.get("storage"));
    let Some(requested) = requested.map(Quantity::of) else { return used };
    // After a failed expansion, the allocated size still counts.
    let given = claim.status.as_ref().and_then(|status| status.allocated_resources.as_ref()?.get("storage"));
    let storage = given.map_or(requested, |given| requested.max(Quantity::of(given)));
    let storage = if storage.is_integer() { storage } else { Quantity::new(storage.value(), storage.format()) };
    used.insert("requests.storage".into(), storage);
    if let Some(class) = class {
        used.insert(format!("{class}{STORAGE_CLASS}requests.storage"), storage);
    }
    used
}

fn storage_class(claim: &PersistentVolumeClaim) -> Option<&str> {
    let annotated = claim.metadata.annotations.as_ref().and_then(|a| a.get("volume.beta.kubernetes.io/storage-class"));
    let named = claim.spec.as_ref().and_then(|spec| spec.storage_class_name.as_ref());
    annotated.or(named).map(String::as_str).filter(|class| !class.is_empty())
}

/// The quota usage of a ResourceClaim.
pub fn of_device_claim(claim: &ResourceClaim) -> Amounts {
    let mut used = Amounts::from([("count/resourceclaims.resource.k8s.io".to_owned(), number(1))]);
    let amount = |mode: Option<&str>, count: Option<i64>| {
        number(if mode == Some("All") { MAX_DEVICES_PER_CLAIM } else { count.unwrap_or(1) })
    };
    for request in
        crate::devices::device_requests(claim).into_iter().flat_map(|devices| devices.requests.iter().flatten())
    {
        if let Some(exact) = &request.exactly {
            let name = format!("{}{DEVICE_CLASS}", exact.device_class_name);
            *used.entry(name).or_default() += amount(exact.allocation_mode.as_deref(), exact.count);
        }
        // Any of the alternatives may be chosen: the largest of each class counts.
        let mut largest = Amounts::new();
        for option in request.first_available.iter().flatten() {
            let entry = largest.entry(format!("{}{DEVICE_CLASS}", option.device_class_name)).or_default();
            *entry = (*entry).max(amount(option.allocation_mode.as_deref(), option.count));
        }
        crate::resources::add(&mut used, &largest);
    }
    used
}

/// The quota usage of any other object: an object count of one.
pub fn of_object(group: &str, plural: &str) -> Amounts {
    let qualified = if group.is_empty() { plural.to_owned() } else { format!("{plural}.{group}") };
    let mut used = Amounts::from([(format!("count/{qualified}"), number(1))]);
    if matches!((group, plural), ("", "configmaps" | "secrets" | "replicationcontrollers" | "resourcequotas")) {
        used.insert(plural.to_owned(), number(1));
    }
    used
}

/// Upstream's error for a pod that omits a resource that the quota's `hard` limits track.
pub fn unspecified<'n>(hard: impl IntoIterator<Item = &'n str>, pod: &Pod) -> Option<String> {
    let spec = pod.spec.as_ref()?;
    let pod_level = spec.resources.as_ref().filter(|own| own.requests.is_some() || own.limits.is_some());
    if pod_level.is_some() {
        return None;
    }
    let mut missing: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for name in hard.into_iter().filter(|name| REQUIRED_CONTAINER_RESOURCES.contains(name)) {
        for container in spec.containers.iter().chain(spec.init_containers.iter().flatten()) {
            if !specifies_resource(container, name) {
                missing.entry(name).or_default().insert(&container.name);
            }
        }
    }
    let list = missing.into_iter().map(|(name, containers)| {
        let containers: Vec<&str> = containers.into_iter().collect();
        format!("{name} for: {}", containers.join(","))
    });
    let list: Vec<String> = list.collect();
    (!list.is_empty()).then(|| format!("must specify {}", list.join("; ")))
}

fn specifies_resource(container: &Container, name: &str) -> bool {
    let Some(resources) = &container.resources else { return false };
    let amounts = match name.split_once('.') {
        Some(("limits", _)) => &resources.limits,
        _ => &resources.requests,
    };
    let name = name.split_once('.').map_or(name, |(_, name)| name);
    amounts.as_ref().is_some_and(|amounts| amounts.contains_key(name))
}

#[cfg(test)]
mod tests {
    use super::*;
    use k8s_openapi::api::core::v1::ResourceQuotaSpec;
    use serde_json::json;

    fn pod(value: serde_json::Value) -> Pod {
        serde_json::from_value(value).unwrap()
    }

    fn now() -> Timestamp {
        "2026-01-02T03:04:05Z".parse().unwrap()
    }

    #[test]
    fn a_finished_or_overdue_pod_uses_only_its_count() {
        let spec = json!({"containers": [{"name": "c", "resources":
            {"requests": {"cpu": "1", "hugepages-2Mi": "4Mi", "example.com/gpu": "2"}, "limits": {"memory": "1Gi"}}}]});
        let used = of_pod(&pod(json!({ "spec": spec })), now());
        let text: Vec<String> = used.iter().map(|(name, amount)| format!("{name}={amount}")).collect();
        let expected = "count/pods=1,cpu=1,hugepages-2Mi=4Mi,limits.memory=1Gi,pods=1,requests.cpu=1,\
                        requests.example.com/gpu=2,requests.hugepages-2Mi=4Mi";
        assert_eq!(text.join(","), expected);
        let only = |value| of_pod(&pod(value), now()).into_keys().collect::<Vec<_>>();
        assert_eq!(only(json!({"spec": spec, "status": {"phase": "Failed"}})), ["count/pods"]);
        let extract = Extract::of(&pod(json!({ "spec": spec })));
        assert_eq!(*extract.used(now()), used);
        let marked =
            |at: &str| json!({"spec": spec, "metadata": {"deletionTimestamp": at, "deletionGracePeriodSeconds": 30}});
        let overdue = Extract::of(&pod(marked("2026-01-02T03:03:00Z")));
        assert_eq!(overdue.used(now()).keys().collect::<Vec<_>>(), ["count/pods"]);
        assert_eq!(only(marked("2026-01-02T03:03:00Z")), ["count/pods"]);
        assert!(only(marked("2026-01-02T03:04:00Z")).len() > 1);
    }

    #[test]
    fn resizing_pod_uses_max_of_desired_and_actual() {
        let used = |wanted: &str, has: &str, conditions: serde_json::Value| {
            let amounts = |cpu: &str| json!({"requests": {"cpu": cpu}, "limits": {"cpu": cpu}});
            let status = json!({"name": "c", "image": "", "imageID": "", "ready": true, "restartCount": 0,
                "allocatedResources": {"cpu": has}, "resources": amounts(has)});
            let used = of_pod(
                &pod(json!({"spec": {"containers": [{"name": "c", "resources": amounts(wanted)}]},
                    "status": {"containerStatuses": [status], "conditions": conditions}})),
                now(),
            );
            [used["requests.cpu"].value(), used["limits.cpu"].value()]
        };
        assert_eq!(used("3", "2", json!([])), [3, 3]);
        assert_eq!(used("1", "2", json!([])), [2, 2], "its node has not taken anything back");
        let refused = json!([{"type": "PodResizePending", "status": "True", "reason": "Infeasible"}]);
        assert_eq!(used("3", "2", refused), [2, 2]);
    }

    #[test]
    fn service_usage_counts_node_ports_to_be_allocated() {
        let service = |kind: &str, allocate: bool| -> Service {
            serde_json::from_value(json!({"spec": {"type": kind, "allocateLoadBalancerNodePorts": allocate,
                "ports": [{"port": 1, "nodePort": 30001}, {"port": 2}]}}))
            .unwrap()
        };
        let of = |kind, allocate, name: &str| of_service(&service(kind, allocate)).get(name).map(|q| q.value());
        assert_eq!(of("NodePort", true, "services.nodeports"), Some(2));
        assert_eq!(of("LoadBalancer", true, "services.nodeports"), Some(2));
        assert_eq!(of("LoadBalancer", false, "services.nodeports"), Some(1));
        assert_eq!(of("LoadBalancer", true, "services.loadbalancers"), Some(1));
        assert_eq!(of("ClusterIP", true, "services.nodeports"), None);
    }

    #[test]
    fn pvc_usage_counts_per_storage_class() {
        let claim: PersistentVolumeClaim = serde_json::from_value(json!({"spec": {"storageClassName": "fast",
            "resources": {"requests": {"storage": "1Gi"}}}}))
        .unwrap();
        let used = of_claim(&claim);
        assert_eq!(used["fast.storageclass.storage.k8s.io/requests.storage"].to_string(), "1Gi");
        assert_eq!(used["fast.storageclass.storage.k8s.io/persistentvolumeclaims"].value(), 1);
        assert_eq!(used["requests.storage"].to_string(), "1Gi");
    }

    #[test]
    fn resource_claim_usage_counts_per_device_class() {
        let claim: ResourceClaim = serde_json::from_value(json!({"spec": {"devices": {"requests": [
            {"name": "a", "exactly": {"deviceClassName": "gpu", "count": 2}},
            {"name": "b", "firstAvailable": [{"name": "x", "deviceClassName": "gpu", "count": 3},
                                             {"name": "y", "deviceClassName": "tpu", "allocationMode": "All"}]}]}}}))
        .unwrap();
        let used = of_device_claim(&claim);
        assert_eq!(used["gpu.deviceclass.resource.k8s.io/devices"].value(), 5);
        assert_eq!(used["tpu.deviceclass.resource.k8s.io/devices"].value(), 32);
    }

    #[test]
    fn maps_quota_resource_names_to_sources() {
        let objects = |group: &str, plural: &str| Source::Objects { group: group.into(), plural: plural.into() };
        for (name, source) in [
            ("pods", Some(Source::Pods)),
            ("limits.memory", Some(Source::Pods)),
            ("requests.nvidia.com/gpu", Some(Source::Pods)),
            ("requests.deviceclass.resource.kubernetes.io/gpu", Some(Source::Pods)),
            ("gold.storageclass.storage.k8s.io/requests.storage", Some(Source::Claims)),
            ("services.nodeports", Some(Source::Services)),
            ("gpu.deviceclass.resource.k8s.io/devices", Some(Source::DeviceClaims)),
            ("secrets", Some(objects("", "secrets"))),
            ("count/deployments.apps", Some(objects("apps", "deployments"))),
            (
                "count/volumesnapshots.snapshot.storage.k8s.io",
                Some(objects("snapshot.storage.k8s.io", "volumesnapshots")),
            ),
            ("limits.example.com/gpu", None),
        ] {
            assert_eq!(Source::of(name), source, "{name}");
        }
    }

    #[test]
    fn scopes_select_pods() {
        let spec = |value: serde_json::Value| -> Scopes {
            Scopes::of(&serde_json::from_value::<ResourceQuotaSpec>(value).unwrap())
        };
        let plain = pod(json!({"spec": {"containers": [{"name": "c"}]}}));
        let timed = pod(json!({"spec": {"activeDeadlineSeconds": 5, "priorityClassName": "high",
            "containers": [{"name": "c", "resources": {"requests": {"cpu": "1"}}}]}}));
        for (scope, of_plain, of_timed) in [
            ("Terminating", false, true),
            ("NotTerminating", true, false),
            ("BestEffort", true, false),
            ("NotBestEffort", false, true),
            ("PriorityClass", false, true),
            ("CrossNamespacePodAffinity", false, false),
        ] {
            let scopes = spec(json!({ "scopes": [scope] }));
            assert_eq!((scopes.cover_pod(&plain), scopes.cover_pod(&timed)), (of_plain, of_timed), "{scope}");
            assert!(!scopes.cover_others());
        }
        for (operator, of_plain, of_timed) in
            [("In", false, true), ("NotIn", true, false), ("Exists", false, true), ("DoesNotExist", true, false)]
        {
            let scopes = spec(json!({"scopeSelector": {"matchExpressions": [
                {"scopeName": "PriorityClass", "operator": operator, "values": ["high"]}]}}));
            assert_eq!((scopes.cover_pod(&plain), scopes.cover_pod(&timed)), (of_plain, of_timed), "{operator}");
        }
    }

    #[test]
    fn reports_containers_missing_quota_resources() {
        let silent = pod(json!({"spec": {"containers": [{"name": "b"}, {"name": "a"}],
            "initContainers": [{"name": "i", "resources": {"limits": {"memory": "1"}}}]}}));
        let why = unspecified(["limits.memory", "cpu", "pods"], &silent);
        assert_eq!(why.as_deref(), Some("must specify cpu for: a,b,i; limits.memory for: a,b"));
        let whole = pod(json!({"spec": {"resources": {"requests": {"cpu": "1"}}, "containers": [{"name": "a"}]}}));
        assert_eq!(unspecified(["cpu"], &whole), None);
    }
}
