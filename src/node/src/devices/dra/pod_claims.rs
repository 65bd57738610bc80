//! Finds the ResourceClaims that a pod uses and the requests that a container uses, through `resources.claims` or
//! through an extended resource that the scheduler has converted to a claim. Pure.

use k8s_openapi::api::core::v1::{Pod, PodExtendedResourceClaimStatus, ResourceClaim};
use objects::devices::pod_claims::reference;
use objects::devices::{ClaimError, Reference};

fn extended(pod: &Pod) -> Option<&PodExtendedResourceClaimStatus> {
    pod.status.as_ref()?.extended_resource_claim_status.as_ref()
}

/// All claims of the pod.
pub(super) fn claims(pod: &Pod) -> Result<Vec<Reference>, ClaimError> {
    let mut found = Vec::new();
    for claim in pod.spec.iter().flat_map(|spec| spec.resource_claims.iter().flatten()) {
        found.extend(reference(pod, claim)?);
    }
    found.extend(extended(pod).map(|status| Reference { name: status.resource_claim_name.clone(), made: true }));
    found.dedup();
    Ok(found)
}

/// The entries of the container's `resources.claims`: the name in the pod, the ResourceClaim and the request.
pub(super) fn named_claims(pod: &Pod, container: &str) -> Vec<(String, String, Option<String>)> {
    let requested = crate::spec::find(pod, container).and_then(|(_, container)| container.resources.clone()?.claims);
    let resolve = |requested: ResourceClaim| {
        let mut claims = pod.spec.iter().flat_map(|spec| spec.resource_claims.iter().flatten());
        let claim = reference(pod, claims.find(|claim| claim.name == requested.name)?).ok()??;
        Some((requested.name, claim.name, requested.request.filter(|request| !request.is_empty())))
    };
    requested.into_iter().flatten().filter_map(resolve).collect()
}

/// The container's claims, each with the request that it uses. `None` means all requests.
pub(super) fn container_claims(pod: &Pod, container: &str) -> Vec<(String, Option<String>)> {
    let mut found: Vec<_> =
        named_claims(pod, container).into_iter().map(|(_, claim, request)| (claim, request)).collect();
    if let Some(status) = extended(pod) {
        let own = status.request_mappings.iter().filter(|mapping| mapping.container_name == container);
        found.extend(own.map(|one| (status.resource_claim_name.clone(), Some(one.request_name.clone()))));
    }
    found
}

/// Whether a claim provides the resource to the container, so that no device plugin has to.
pub(crate) fn is_claimed(pod: &Pod, container: &str, resource: &str) -> bool {
    let mut mappings = extended(pod).into_iter().flat_map(|status| &status.request_mappings);
    mappings.any(|mapping| mapping.container_name == container && mapping.resource_name == resource)
}

/// Whether a claim provides the resource to the pod. On a given node, the scheduler uses a claim for all of a resource
/// or for none of it.
pub(crate) fn is_provided_by_claim(pod: &Pod, resource: &str) -> bool {
    extended(pod).is_some_and(|status| status.request_mappings.iter().any(|one| one.resource_name == resource))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn container_uses_named_claims_and_extended_resource_claims() {
        let claims = json!([{"name": "gpu", "request": "big"}]);
        let pod: Pod = serde_json::from_value(json!({
            "metadata": {"name": "p", "namespace": "ns"},
            "spec": {"resourceClaims": [{"name": "gpu", "resourceClaimName": "shared"}],
                     "containers": [{"name": "a", "resources": {"claims": claims}}, {"name": "b"}]},
            "status": {"extendedResourceClaimStatus": {"resourceClaimName": "x", "requestMappings": [
                {"containerName": "b", "resourceName": "v.com/gpu", "requestName": "container-1-request-0"}]}}}))
        .unwrap();
        assert_eq!(container_claims(&pod, "a"), [("shared".to_owned(), Some("big".to_owned()))]);
        assert_eq!(container_claims(&pod, "b"), [("x".to_owned(), Some("container-1-request-0".to_owned()))]);
        assert!(is_claimed(&pod, "b", "v.com/gpu") && !is_claimed(&pod, "a", "v.com/gpu"));
        let names: Vec<_> = super::claims(&pod).unwrap().into_iter().map(|claim| claim.name).collect();
        assert_eq!(names, ["shared", "x"]);
    }
}
