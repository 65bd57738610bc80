//! Extended resources backed by DRA. A request such as `nvidia.com/gpu: 1` and a ResourceClaim draw from the same pool;
//! the scheduler creates a claim for the pod.

use crate::devices::DeviceCache;
use crate::state::{NodeInfo, PodInfo};
use k8s_openapi::api::core::v1::{Container, ContainerExtendedResourceRequest};
use k8s_openapi::api::resource::v1::{
    DeviceClaim, DeviceClass, DeviceRequest, ExactDeviceRequest, ResourceClaim, ResourceClaimSpec,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use objects::devices::{EXTENDED_CLAIM, EXTENDED_RESOURCES_ANNOTATION, is_extended_resource};
use objects::quantity::Quantity;
use objects::resources::is_sidecar;

/// A requested extended resource and its DeviceClass.
#[derive(Debug, Clone)]
pub(super) struct ExtendedResource<'a> {
    pub(super) resource: &'a str,
    class: &'a DeviceClass,
}

pub(super) fn requested_resources<'a>(pod: &'a PodInfo, devices: &'a DeviceCache) -> Vec<ExtendedResource<'a>> {
    if devices.classes.is_empty() {
        return Vec::new();
    }
    let asked = pod.requests.other.iter().filter(|(name, amount)| !amount.is_zero() && is_extended_resource(name));
    let of_class = |(resource, _): (&'a String, &Quantity)| {
        Some(ExtendedResource { resource, class: devices.class_of(resource)?.as_ref() })
    };
    asked.filter_map(of_class).collect()
}

/// Whether the device plugin's units of the resource are also published as devices in the node's ResourceSlices.
fn is_published(node: &NodeInfo, resource: &str, devices: &DeviceCache) -> bool {
    devices.slices_of(Some(node.name())).into_iter().any(|slice| {
        let named = slice.metadata.annotations.as_ref().and_then(|all| all.get(EXTENDED_RESOURCES_ANNOTATION));
        named.is_some_and(|named| named.split(',').any(|one| one.trim() == resource))
    })
}

/// Whether the node provides the resource through DRA and not a device plugin. A removed plugin leaves an allocatable
/// of zero.
pub(super) fn is_served(node: &NodeInfo, resource: &str, devices: &DeviceCache) -> bool {
    let status = node.node.status.as_ref();
    let counted = status.and_then(|status| status.allocatable.as_ref()?.get(resource));
    counted.is_none_or(|amount| Quantity::of(amount).is_zero()) || is_published(node, resource, devices)
}

/// The claim for the pod's extended resources, and which container gets which of its requests.
pub(super) fn claim(
    pod: &PodInfo,
    extended: &[&ExtendedResource<'_>],
) -> (ResourceClaim, Vec<ContainerExtendedResourceRequest>) {
    let (mut requests, mut mappings) = (Vec::new(), Vec::new());
    for one in extended {
        add(pod, one, &mut requests, &mut mappings);
    }
    requests.sort_by(|a: &DeviceRequest, b| a.name.cmp(&b.name));
    let owner = OwnerReference {
        api_version: "v1".to_owned(),
        kind: "Pod".to_owned(),
        name: pod.name().to_owned(),
        uid: pod.uid().to_owned(),
        controller: Some(true),
        block_owner_deletion: Some(true),
    };
    let metadata = ObjectMeta {
        namespace: Some(pod.namespace().to_owned()),
        generate_name: Some(format!("{}-extended-resources-", pod.name())),
        annotations: Some([(EXTENDED_CLAIM.to_owned(), "true".to_owned())].into()),
        owner_references: Some(vec![owner]),
        ..ObjectMeta::default()
    };
    let devices = Some(DeviceClaim { requests: Some(requests), ..DeviceClaim::default() });
    (ResourceClaim { metadata, spec: Some(ResourceClaimSpec { devices }), status: None }, mappings)
}

/// Adds one request per container that uses the resource. An init container reuses the devices of a container with the
/// same count, because it exits first.
fn add(
    pod: &PodInfo,
    extended: &ExtendedResource<'_>,
    requests: &mut Vec<DeviceRequest>,
    mappings: &mut Vec<ContainerExtendedResourceRequest>,
) {
    let Some(spec) = pod.spec() else { return };
    let init = spec.init_containers.iter().flatten();
    let numbered: Vec<(usize, &Container)> = init.chain(&spec.containers).enumerate().collect();
    let first = spec.init_containers.as_ref().map_or(0, Vec::len);
    let lasts = |(n, container): &(usize, &Container)| *n >= first || is_sidecar(container);
    let (lasting, passing): (Vec<_>, Vec<_>) = numbered.into_iter().partition(lasts);
    let mut known: Vec<(i64, String)> = Vec::new();
    for (passes, (n, container)) in
        lasting.into_iter().map(|one| (false, one)).chain(passing.into_iter().map(|one| (true, one)))
    {
        let asked = container.resources.as_ref().and_then(|resources| resources.requests.as_ref());
        let Some(count) = asked.and_then(|asked| asked.get(extended.resource)).map(|count| Quantity::of(count).value())
        else {
            continue;
        };
        let place = asked.into_iter().flatten().position(|(name, _)| name == extended.resource).unwrap_or(0);
        let former = known.iter().find(|(size, _)| passes && *size == count).map(|(_, name)| name.clone());
        let name = former.clone().unwrap_or_else(|| format!("container-{n}-request-{place}"));
        if count <= 0 {
            continue;
        }
        if former.is_none() {
            known.push((count, name.clone()));
            let exact = ExactDeviceRequest {
                allocation_mode: Some("ExactCount".to_owned()),
                count: Some(count),
                device_class_name: extended.class.metadata.name.clone().unwrap_or_default(),
                ..ExactDeviceRequest::default()
            };
            requests.push(DeviceRequest { name: name.clone(), exactly: Some(exact), first_available: None });
        }
        mappings.push(ContainerExtendedResourceRequest {
            container_name: container.name.clone(),
            request_name: name,
            resource_name: extended.resource.to_owned(),
        });
    }
}
