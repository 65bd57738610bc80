//! Dynamic Resource Allocation (`resource.k8s.io`): a pod's ResourceClaims, their ownership, and device taints.
//!
//! Shared by the scheduler, the ResourceClaim controller and the node. [`selector`] evaluates CEL device selectors.

#[doc(hidden)]
pub mod pod_claims;
pub mod selector;

pub use crate::compat::in_devices::*;
use k8s_openapi::api::core::v1::PodResourceClaim;
use k8s_openapi::api::resource::v1::{
    Device, DeviceAttribute, DeviceClaim, DeviceClass, DeviceTaint, DeviceTaintRule, DeviceToleration, ResourceClaim,
    ResourceClaimConsumerReference,
};
use k8s_openapi::api::scheduling::v1beta1::PodGroup;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;

/// Protects an allocated ResourceClaim from deletion until its devices are deallocated.
pub const FINALIZER: &str = "resource.kubernetes.io/delete-protection";
/// Annotation on a claim created from a template: the claim's name in the pod or PodGroup spec.
pub const POD_CLAIM: &str = "resource.kubernetes.io/pod-claim-name";
/// Marks the ResourceClaim that the scheduler creates for a pod's extended resources. The value is always `true`.
pub const EXTENDED_CLAIM: &str = "resource.kubernetes.io/extended-resource-claim";
/// On a ResourceSlice: the comma-separated resources in the node's `allocatable` that its devices back. Requests for
/// them are allocated through the DeviceClass with that extended resource name, and are not counted twice.
pub const EXTENDED_RESOURCES_ANNOTATION: &str = "rk.io/extended-resources";
/// The API group of PodGroups.
const SCHEDULING: &str = "scheduling.k8s.io";
/// Prefix of the implicit extended resource name of a DeviceClass.
pub(crate) const CLASS_RESOURCE: &str = "deviceclass.resource.kubernetes.io/";
/// The maximum number of allocated devices, and of consumers, per ResourceClaim.
pub const MAX_RESULTS: usize = 32;
pub const MAX_CONSUMERS: usize = 256;

/// The ResourceClaim that an entry of a pod's `resourceClaims` refers to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reference {
    pub name: String,
    /// Whether the claim was generated from a template. If so, the pod or its PodGroup must own it.
    pub made: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ClaimError {
    #[error("pod \"{0}\": ResourceClaim not created yet")]
    NotCreated(String),
    #[error("pod \"{0}\", spec.resourceClaim {1:?}: none of the supported fields are set")]
    Unsupported(String, String),
    #[error("ResourceClaim {claim} was not created for pod {pod} (pod is not owner)")]
    Foreign { claim: String, pod: String },
    #[error("ResourceClaim {claim} was not created for Pod {pod} (neither Pod nor PodGroup {group} is the owner)")]
    ForeignToGroup { claim: String, pod: String, group: String },
}

/// Whether a pod's claim is shared with its PodGroup: both must declare it identically.
pub fn is_shared(group: &PodGroup, claim: &PodResourceClaim) -> bool {
    group.spec.resource_claims.iter().flatten().any(|shared| {
        shared.name == claim.name
            && shared.resource_claim_name == claim.resource_claim_name
            && shared.resource_claim_template_name == claim.resource_claim_template_name
    })
}

/// The pod that owns the ResourceClaim.
pub fn owner(claim: &ResourceClaim) -> Option<&OwnerReference> {
    let mut owners = claim.metadata.owner_references.iter().flatten();
    owners.find(|owner| owner.controller == Some(true) && owner.kind == "Pod" && owner.api_version == "v1")
}

/// The PodGroup that owns the ResourceClaim.
pub fn group_owner(claim: &ResourceClaim) -> Option<&OwnerReference> {
    let mut owners = claim.metadata.owner_references.iter().flatten();
    let is_ours = |api: &str| api.split_once('/').is_some_and(|(group, _)| group == SCHEDULING);
    owners.find(|owner| owner.controller == Some(true) && owner.kind == "PodGroup" && is_ours(&owner.api_version))
}

pub fn is_allocated(claim: &ResourceClaim) -> bool {
    claim.status.as_ref().is_some_and(|status| status.allocation.is_some())
}

/// The claim's consumers.
pub fn consumers(claim: &ResourceClaim) -> &[ResourceClaimConsumerReference] {
    claim.status.as_ref().and_then(|status| status.reserved_for.as_deref()).unwrap_or_default()
}

pub fn is_reserved_for(claim: &ResourceClaim, uid: &str) -> bool {
    consumers(claim).iter().any(|consumer| consumer.uid == uid)
}

/// Whether the consumer is a PodGroup, which reserves the claim for all of its pods.
pub fn is_group(user: &ResourceClaimConsumerReference) -> bool {
    user.api_group.as_deref() == Some(SCHEDULING) && user.resource == "podgroups"
}

/// The `reservedFor` entry for a PodGroup.
pub fn group_consumer(group: &PodGroup) -> ResourceClaimConsumerReference {
    ResourceClaimConsumerReference {
        api_group: Some(SCHEDULING.to_owned()),
        resource: "podgroups".to_owned(),
        name: group.metadata.name.clone().unwrap_or_default(),
        uid: group.metadata.uid.clone().unwrap_or_default(),
    }
}

/// The claim's `spec.devices`.
pub fn device_requests(claim: &ResourceClaim) -> Option<&DeviceClaim> {
    claim.spec.as_ref()?.devices.as_ref()
}

/// Whether the scheduler created the claim for a pod's extended resources.
pub fn is_extended_claim(claim: &ResourceClaim) -> bool {
    let annotations = claim.metadata.annotations.as_ref();
    annotations.and_then(|all| all.get(EXTENDED_CLAIM)).is_some_and(|value| value == "true")
}

/// Whether the extended resource maps to this DeviceClass.
pub fn is_resource_of(class: &DeviceClass, resource: &str) -> bool {
    class.spec.as_ref().is_some_and(|spec| spec.extended_resource_name.as_deref() == Some(resource))
        || resource.strip_prefix(CLASS_RESOURCE).is_some_and(|name| class.metadata.name.as_deref() == Some(name))
}

/// Whether `name` is an extended resource that containers can request and a DeviceClass can back.
pub fn is_extended_resource(name: &str) -> bool {
    name.starts_with(CLASS_RESOURCE) || crate::validation::resources::is_extended(name)
}

/// Looks up an attribute by its qualified name. An attribute without a domain is in the driver's domain.
pub fn attribute<'a>(device: &'a Device, driver: &str, name: &str) -> Option<&'a DeviceAttribute> {
    let attributes = device.attributes.as_ref()?;
    let short = || name.strip_prefix(driver).and_then(|rest| rest.strip_prefix('/'));
    attributes.get(name).or_else(|| attributes.get(short()?))
}

/// Splits a name into domain and the rest.
pub fn qualified<'a>(name: &'a str, driver: &'a str) -> (&'a str, &'a str) {
    name.split_once('/').unwrap_or((driver, name))
}

/// Whether a rule taints the device of this driver, pool and name. Without a selector it taints none.
pub fn is_tainted_by(rule: &DeviceTaintRule, (driver, pool, device): (&str, &str, &str)) -> bool {
    let fits = |wanted: &Option<String>, own: &str| wanted.as_deref().is_none_or(|wanted| wanted == own);
    rule.spec.device_selector.as_ref().is_some_and(|selector| {
        fits(&selector.driver, driver) && fits(&selector.pool, pool) && fits(&selector.device, device)
    })
}

/// Whether the taint prevents allocation to requests that do not tolerate it.
pub fn blocks_allocation(taint: &DeviceTaint, tolerations: &[DeviceToleration]) -> bool {
    matches!(taint.effect.as_str(), "NoSchedule" | "NoExecute")
        && !tolerations.iter().any(|toleration| tolerates(toleration, taint))
}

pub fn tolerates(toleration: &DeviceToleration, taint: &DeviceTaint) -> bool {
    let set = |text: &Option<String>| text.clone().filter(|text| !text.is_empty());
    let (effect, key) = (set(&toleration.effect), set(&toleration.key));
    if effect.is_some_and(|effect| effect != taint.effect) || key.is_some_and(|key| key != taint.key) {
        return false;
    }
    match toleration.operator.as_deref() {
        Some("Exists") => true,
        None | Some("" | "Equal") => {
            toleration.value.as_deref().unwrap_or_default() == taint.value.as_deref().unwrap_or_default()
        }
        Some(_) => false,
    }
}

#[cfg(test)]
mod tests {
    use super::pod_claims::{check_owner, may_use, reference};
    use super::*;
    use k8s_openapi::api::core::v1::Pod;
    use serde_json::{Value, json};

    fn pod(claims: &Value, statuses: &Value) -> Pod {
        let pod = json!({"metadata": {"name": "p", "namespace": "ns", "uid": "u"},
                         "spec": {"containers": [], "resourceClaims": claims},
                         "status": {"resourceClaimStatuses": statuses}});
        serde_json::from_value(pod).unwrap()
    }

    fn referred(pod: &Pod) -> Result<Option<Reference>, ClaimError> {
        reference(pod, &pod.spec.as_ref().unwrap().resource_claims.as_ref().unwrap()[0])
    }

    #[test]
    fn template_claim_name_comes_from_status() {
        let made = json!([{"name": "gpu", "resourceClaimTemplateName": "t"}]);
        let error = referred(&pod(&made, &json!([]))).unwrap_err();
        assert_eq!(error.to_string(), "pod \"ns/p\": ResourceClaim not created yet");
        let found = referred(&pod(&made, &json!([{"name": "gpu", "resourceClaimName": "p-gpu-x"}]))).unwrap();
        assert_eq!(found, Some(Reference { name: "p-gpu-x".into(), made: true }));
        assert_eq!(referred(&pod(&made, &json!([{"name": "gpu"}]))).unwrap(), None);
        let named = referred(&pod(&json!([{"name": "gpu", "resourceClaimName": "c"}]), &json!([]))).unwrap();
        assert_eq!(named, Some(Reference { name: "c".into(), made: false }));
    }

    #[test]
    fn only_the_owning_pod_may_use_a_generated_claim() {
        let claim = |uid: &str| -> ResourceClaim {
            let owner = json!({"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": uid, "controller": true});
            let meta = json!({"name": "c", "namespace": "ns", "ownerReferences": [owner]});
            serde_json::from_value(json!({"metadata": meta, "spec": {}})).unwrap()
        };
        let pod = pod(&json!([]), &json!([]));
        assert!(check_owner(&pod, &claim("u")).is_ok());
        let error = check_owner(&pod, &claim("other")).unwrap_err().to_string();
        assert_eq!(error, "ResourceClaim ns/c was not created for pod ns/p (pod is not owner)");
    }

    #[test]
    fn pod_group_claim_is_usable_by_its_pods() {
        let shared = json!([{"name": "gpu", "resourceClaimTemplateName": "t"}]);
        let spec = json!({"schedulingPolicy": {"basic": {}}, "resourceClaims": shared});
        let group: PodGroup =
            serde_json::from_value(json!({"metadata": {"name": "g", "uid": "1"}, "spec": spec})).unwrap();
        let mut pod = pod(&shared, &json!([]));
        let own = &pod.spec.as_ref().unwrap().resource_claims.as_ref().unwrap()[0];
        assert!(is_shared(&group, own));
        assert!(!is_shared(&group, &PodResourceClaim { resource_claim_template_name: None, ..own.clone() }));
        let owner = json!({"apiVersion": "scheduling.k8s.io/v1beta1", "kind": "PodGroup", "name": "g", "uid": "1", "controller": true});
        let meta = json!({"name": "c", "namespace": "ns", "ownerReferences": [owner]});
        let status = json!({"reservedFor": [group_consumer(&group)]});
        let claim: ResourceClaim =
            serde_json::from_value(json!({"metadata": meta, "spec": {}, "status": status})).unwrap();
        assert!(check_owner(&pod, &claim).is_err() && !may_use(&pod, &claim), "it is of no group");
        let mut join = |name: &str| {
            let group = json!({"podGroupName": name});
            pod.spec.as_mut().unwrap().scheduling_group = Some(serde_json::from_value(group).unwrap());
            (check_owner(&pod, &claim).map_err(|error| error.to_string()), may_use(&pod, &claim))
        };
        assert_eq!(join("g"), (Ok(()), true));
        let why = "ResourceClaim ns/c was not created for Pod ns/p (neither Pod nor PodGroup h is the owner)";
        assert_eq!(join("h"), (Err(why.to_owned()), false));
    }

    #[test]
    fn tolerations_cover_taints_by_key_value_and_effect() {
        let taint = |effect: &str| DeviceTaint {
            key: "health".into(),
            value: Some("bad".into()),
            effect: effect.into(),
            time_added: None,
        };
        let toleration = |value: Value| -> DeviceToleration { serde_json::from_value(value).unwrap() };
        assert!(blocks_allocation(&taint("NoSchedule"), &[]) && blocks_allocation(&taint("NoExecute"), &[]));
        assert!(!blocks_allocation(&taint("None"), &[]), "it is there to be seen");
        assert!(!blocks_allocation(&taint("NoSchedule"), &[toleration(json!({"operator": "Exists"}))]));
        assert!(!blocks_allocation(&taint("NoSchedule"), &[toleration(json!({"key": "health", "value": "bad"}))]));
        assert!(blocks_allocation(&taint("NoSchedule"), &[toleration(json!({"key": "health", "value": "good"}))]));
        let other = toleration(json!({"operator": "Exists", "effect": "NoExecute"}));
        assert!(blocks_allocation(&taint("NoSchedule"), &[other]));
    }

    #[test]
    fn class_matches_explicit_and_implicit_extended_resource() {
        let class = json!({"metadata": {"name": "gpu"}, "spec": {"extendedResourceName": "v.com/gpu"}});
        let class: DeviceClass = serde_json::from_value(class).unwrap();
        assert!(
            is_resource_of(&class, "v.com/gpu") && is_resource_of(&class, "deviceclass.resource.kubernetes.io/gpu")
        );
        assert!(!is_resource_of(&class, "v.com/tpu") && !is_resource_of(&class, "gpu"));
    }
}
