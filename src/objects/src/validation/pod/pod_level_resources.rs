//! Validates a pod's own requests and limits against those of its containers.

use k8s_openapi::api::core::v1::{PodSpec, ResourceRequirements};

use super::super::resources;
use crate::field::{Errors, Path};
use crate::quantity::Quantity;

/// Validates pod-level resources: names, quantities, and that they cover the containers.
pub(super) fn pod_resources(errors: &mut Errors, path: &Path<'_>, spec: &PodSpec) {
    let Some(pod) = &spec.resources else { return };
    if spec.os.as_ref().is_some_and(|os| os.name == "windows") {
        return errors.forbidden(path, "may not be set for a windows pod");
    }
    if pod.claims.is_some() {
        errors.forbidden(&path.child("claims"), "claims may not be set for Resources at pod-level");
    }
    resources::pod_requirements(errors, path, pod);
    // Quota counts the pod-level requests, and high requests protect against memory eviction, so controller-owned pods
    // are not exempt.
    fits(errors, path, "requests", pod, crate::resources::container_requests(spec));
    errors.with_new_rule(|errors| limits_cover_containers(errors, path, spec, pod));
}

fn fits(
    errors: &mut Errors,
    path: &Path<'_>,
    field: &str,
    pod: &ResourceRequirements,
    needed: impl IntoIterator<Item = (String, Quantity)>,
) {
    let (path, given) = (path.child(field), if field == "requests" { &pod.requests } else { &pod.limits });
    for (name, needed) in needed {
        let given = given.as_ref().and_then(|given| given.get(&name)).map(Quantity::of);
        if let Some(given) = given.filter(|given| needed > *given) {
            let detail = format!("must be greater than or equal to aggregate container {field} of {needed}");
            errors.invalid(&path.key(&name), given.to_string().as_str(), &detail);
        }
    }
}

/// Checks the container limits against the pod-level limits.
fn limits_cover_containers(errors: &mut Errors, path: &Path<'_>, spec: &PodSpec, pod: &ResourceRequirements) {
    let mut huge_pages = crate::resources::container_limits(spec);
    huge_pages.retain(|name, _| resources::is_huge_page(name));
    fits(errors, path, "limits", pod, huge_pages);
    for (n, container) in spec.containers.iter().enumerate() {
        check_within_pod_limits(errors, &path.child("containers").index(n), container.resources.as_ref(), pod);
    }
}

/// No container has a higher limit than its pod.
fn check_within_pod_limits(
    errors: &mut Errors,
    path: &Path<'_>,
    own: Option<&ResourceRequirements>,
    pod: &ResourceRequirements,
) {
    let Some(whole) = &pod.limits else { return };
    for (name, limit) in own.and_then(|own| own.limits.as_ref()).into_iter().flatten() {
        let most = whole.get(name).map(Quantity::of);
        if let Some(most) = most.filter(|most| Quantity::of(limit) > *most) {
            let detail = format!("must be less than or equal to pod limits of {most}");
            errors.invalid(&path.key(name).child("limits"), &limit.0, &detail);
        }
    }
}
