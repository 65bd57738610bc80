//! The kubelet's PodResources gRPC API, which tells monitoring agents which container has which devices.

use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::Pod;

use super::DeviceManager;
use super::allocations::{Allocation, DeviceUnit};
use super::dra::DraManager;
use super::proto::{
    AllocatableResourcesResponse, CdiDevice, ClaimResource, ContainerDevices, ContainerResources, DynamicResource,
    GetPodResourcesRequest, GetPodResourcesResponse, ListPodResourcesResponse, NumaNode, PodResources, TopologyInfo,
};
use crate::devices::DeviceContext;
use crate::grpc::server::{self, Methods};
use crate::grpc::{Code, Status};
use crate::spec::{self, ContainerRole};
use crate::status::phase;

/// The delay before binding the socket again when another process is using it.
const BIND_RETRY_DELAY: Duration = Duration::from_secs(60);

/// Serves the API. Never returns.
pub(crate) fn task(context: &Arc<DeviceContext>) -> BoxFuture<'static, ()> {
    let socket = context.config.kubelet_root.join("pod-resources/kubelet.sock");
    let (context, devices) = (context.clone(), context.devices.clone());
    let pods = move || {
        let mut pods = context.pods.list();
        let ended = |pod: &Pod| pod.status.as_ref().and_then(|s| s.phase.as_deref()).is_some_and(phase::is_final);
        pods.retain(|pod| context.is_bound_here(pod) && !ended(pod));
        pods
    };
    run(devices, socket, Arc::new(pods)).boxed()
}

type ListPods = Arc<dyn Fn() -> Vec<Arc<Pod>> + Send + Sync>;

pub(super) async fn run(devices: Arc<DeviceManager>, socket: PathBuf, pods: ListPods) {
    let mut reported = false;
    loop {
        let (devices, pods) = (devices.clone(), pods.clone());
        let methods: Methods = Arc::new(move |method, message| {
            std::future::ready(handle_call(&devices, &pods(), &method, message)).boxed()
        });
        let error = match server::listen(&socket) {
            Ok(listener) => server::serve(listener, methods).await,
            Err(error) => error,
        };
        if !std::mem::replace(&mut reported, true) {
            tracing::warn!(socket = %socket.display(), %error, "cannot serve the PodResources API; retrying");
        }
        tokio::time::sleep(BIND_RETRY_DELAY).await;
    }
}

fn handle_call(devices: &DeviceManager, pods: &[Arc<Pod>], method: &str, message: Bytes) -> Result<Bytes, Status> {
    match method {
        // The v1alpha1 messages have fewer fields, with the same numbers.
        "v1.PodResourcesLister/List" | "v1alpha1.PodResourcesLister/List" => {
            server::encode_response(&ListPodResourcesResponse {
                pods: pods.iter().map(|pod| resources(devices, pod)).collect(),
            })
        }
        "v1.PodResourcesLister/GetAllocatableResources" => {
            let state = devices.state.lock();
            let healthy = state.allocations.units().filter(|(_, unit)| unit.healthy);
            let devices = healthy
                .map(|(resource, unit)| to_container_devices(resource, vec![unit.id.clone()], &[unit]))
                .collect();
            server::encode_response(&AllocatableResourcesResponse { devices })
        }
        "v1.PodResourcesLister/Get" => {
            let GetPodResourcesRequest { pod_name, pod_namespace } = server::decode_request(message)?;
            let names = (Some(pod_name.as_str()), Some(pod_namespace.as_str()));
            let found =
                pods.iter().find(|pod| (pod.metadata.name.as_deref(), pod.metadata.namespace.as_deref()) == names);
            let missing =
                || Status::new(Code::UNKNOWN, format!("pod {pod_name} in namespace {pod_namespace} not found"));
            server::encode_response(&GetPodResourcesResponse {
                pod: Some(resources(devices, found.ok_or_else(missing)?)),
            })
        }
        _ => Err(server::unknown_method(method)),
    }
}

/// The devices of the pod's regular and sidecar containers.
fn resources(devices: &DeviceManager, pod: &Pod) -> PodResources {
    let uid = pod.metadata.uid.as_deref().unwrap_or_default();
    let state = devices.state.lock();
    let grant = |(resource, grant): (String, Allocation)| {
        let units: Vec<&DeviceUnit> =
            grant.units.iter().filter_map(|id| state.allocations.unit(&resource, id)).collect();
        to_container_devices(&resource, grant.units.clone(), &units)
    };
    let containers = spec::containers(pod);
    let lasting = containers.iter().filter(|(role, _)| matches!(role, ContainerRole::Sidecar | ContainerRole::Main));
    let claims = devices.claims.get().and_then(Weak::upgrade);
    let containers = lasting.map(|(_, container)| {
        let (dynamic_resources, units) = dynamic_resources(claims.as_deref(), pod, &container.name);
        // Built-in devices are also listed as plain devices, because not every monitoring agent supports DRA.
        let own = state.allocations.units().filter(|(_, unit)| units.contains(&unit.id));
        let own = own.map(|(resource, unit)| to_container_devices(resource, vec![unit.id.clone()], &[unit]));
        ContainerResources {
            name: container.name.clone(),
            devices: state
                .allocations
                .container_allocations(uid, &container.name)
                .into_iter()
                .map(grant)
                .chain(own)
                .collect(),
            dynamic_resources,
        }
    });
    PodResources {
        name: pod.metadata.name.clone().unwrap_or_default(),
        namespace: pod.metadata.namespace.clone().unwrap_or_default(),
        containers: containers.collect(),
    }
}

/// The container's DRA resources, and the built-in units among them.
fn dynamic_resources(claims: Option<&DraManager>, pod: &Pod, container: &str) -> (Vec<DynamicResource>, Vec<String>) {
    let (mut reported, mut units): (Vec<DynamicResource>, _) = (Vec::new(), Vec::new());
    for ((claim_namespace, claim_name), device) in
        claims.map(|c| c.container_devices(pod, container)).unwrap_or_default()
    {
        units.extend(device.unit);
        let resource = ClaimResource {
            cdi_devices: device.cdi.into_iter().map(|name| CdiDevice { name }).collect(),
            driver_name: device.driver,
            pool_name: device.pool,
            device_name: device.device,
        };
        match reported.iter_mut().find(|known| known.claim_name == claim_name) {
            Some(known) => known.claim_resources.push(resource),
            None => reported.push(DynamicResource { claim_name, claim_namespace, claim_resources: vec![resource] }),
        }
    }
    (reported, units)
}

fn to_container_devices(resource: &str, device_ids: Vec<String>, units: &[&DeviceUnit]) -> ContainerDevices {
    let mut nodes: Vec<i64> = units.iter().flat_map(|unit| unit.numa.iter().copied()).collect();
    nodes.sort_unstable();
    nodes.dedup();
    let nodes: Vec<_> = nodes.into_iter().map(|id| NumaNode { id }).collect();
    let topology = (!nodes.is_empty()).then_some(TopologyInfo { nodes });
    ContainerDevices { resource_name: resource.to_owned(), device_ids, topology }
}
