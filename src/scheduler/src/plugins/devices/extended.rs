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
use std::cmp::Reverse;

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
    let requested = pod.requests.other.iter().filter(|(name, amount)| !amount.is_zero() && is_extended_resource(name));
    let of_class = |(resource, _): (&'a String, &Quantity)| {
        Some(ExtendedResource { resource, class: devices.class_of(resource)?.as_ref() })
    };
    requested.filter_map(of_class).collect()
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

/// Adds a request for each container and sidecar that uses the resource. An init container uses the devices of the
/// containers that start after it. If these are too few, all init containers share one further request.
fn add(
    pod: &PodInfo,
    extended: &ExtendedResource<'_>,
    requests: &mut Vec<DeviceRequest>,
    mappings: &mut Vec<ContainerExtendedResourceRequest>,
) {
    let Some(spec) = pod.spec() else { return };
    let init = spec.init_containers.as_deref().unwrap_or_default();
    let needs = init.iter().chain(&spec.containers).enumerate().filter_map(|(index, container)| {
        let requested = container.resources.as_ref()?.requests.as_ref()?;
        let position = requested.keys().position(|name| name == extended.resource)?;
        let count = Quantity::of(requested.get(extended.resource)?).value();
        let request = format!("container-{index}-request-{position}");
        (count > 0).then_some(Need { index, container, request, count })
    });
    let (long_lived, mut short_lived): (Vec<Need<'_>>, Vec<Need<'_>>) =
        needs.partition(|need| need.index >= init.len() || is_sidecar(need.container));
    let mut assign = |user: &Need<'_>, owner: &Need<'_>| {
        mappings.push(ContainerExtendedResourceRequest {
            container_name: user.container.name.clone(),
            request_name: owner.request.clone(),
            resource_name: extended.resource.to_owned(),
        });
    };
    long_lived.iter().for_each(|need| assign(need, need));
    for need in &mut short_lived {
        for later in &long_lived {
            if later.index > need.index && need.count > 0 {
                assign(need, later);
                need.count -= later.count;
            }
        }
    }
    short_lived.retain(|need| need.count > 0);
    let largest = short_lived.iter().min_by_key(|need| Reverse(need.count));
    largest.iter().for_each(|largest| short_lived.iter().for_each(|need| assign(need, largest)));
    requests.extend(long_lived.iter().chain(largest).map(|need| {
        let exactly = ExactDeviceRequest {
            allocation_mode: Some("ExactCount".to_owned()),
            count: Some(need.count),
            device_class_name: extended.class.metadata.name.clone().unwrap_or_default(),
            ..ExactDeviceRequest::default()
        };
        DeviceRequest { name: need.request.clone(), exactly: Some(exactly), first_available: None }
    }));
}

/// The devices that one container requests.
struct Need<'a> {
    /// The position among the init containers and containers.
    index: usize,
    container: &'a Container,
    request: String,
    count: i64,
}
