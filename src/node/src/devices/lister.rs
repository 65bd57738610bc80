//! The kubelet's pod-resources interface: which container has which devices. Monitors ask it.

use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::Pod;

use super::Devices;
use super::claims::Claims;
use super::ledger::{Grant, Unit};
use super::wire::{
    AllPods, Allocatable, CdiDevice, ClaimResource, ContainerDevices, ContainerResources, DynamicResource, GetRequest,
    GetResponse, NumaNode, PodResources, Topology,
};
use crate::devices::DeviceContext;
use crate::plugins::grpc::server::{self, Methods};
use crate::plugins::grpc::{Code, Status};
use crate::spec::{self, Role};
use crate::status::phase;

/// Until the socket's place is tried again, which somebody else has.
const OCCUPIED: Duration = Duration::from_secs(60);

/// Serves for ever.
pub(crate) fn task(context: &Arc<DeviceContext>) -> BoxFuture<'static, ()> {
    let socket = context.config.kubelet_root.join("pod-resources/kubelet.sock");
    let (context, devices) = (context.clone(), context.devices.clone());
    let pods = move || {
        let mut pods = context.pods.list();
        let ended = |pod: &Pod| pod.status.as_ref().and_then(|s| s.phase.as_deref()).is_some_and(phase::is_final);
        pods.retain(|pod| context.is_mine(pod) && !ended(pod));
        pods
    };
    run(devices, socket, Arc::new(pods)).boxed()
}

type Pods = Arc<dyn Fn() -> Vec<Arc<Pod>> + Send + Sync>;

pub(super) async fn run(devices: Arc<Devices>, socket: PathBuf, pods: Pods) {
    let mut told = false;
    loop {
        let (devices, pods) = (devices.clone(), pods.clone());
        let methods: Methods =
            Arc::new(move |method, message| std::future::ready(answer(&devices, &pods(), &method, message)).boxed());
        let error = match server::listen(&socket) {
            Ok(listener) => server::serve(listener, methods).await,
            Err(error) => error,
        };
        if !std::mem::replace(&mut told, true) {
            tracing::warn!(socket = %socket.display(), %error, "nobody can ask here what pods have; trying again");
        }
        tokio::time::sleep(OCCUPIED).await;
    }
}

fn answer(devices: &Devices, pods: &[Arc<Pod>], method: &str, message: Bytes) -> Result<Bytes, Status> {
    match method {
        // The first version's messages have fewer fields, with the same numbers.
        "v1.PodResourcesLister/List" | "v1alpha1.PodResourcesLister/List" => {
            server::answer(&AllPods { pods: pods.iter().map(|pod| resources(devices, pod)).collect() })
        }
        "v1.PodResourcesLister/GetAllocatableResources" => {
            let state = devices.lock();
            let healthy = state.ledger.units().filter(|(_, unit)| unit.healthy);
            let devices = healthy.map(|(resource, unit)| of(resource, vec![unit.id.clone()], &[unit])).collect();
            server::answer(&Allocatable { devices })
        }
        "v1.PodResourcesLister/Get" => {
            let GetRequest { pod_name, pod_namespace } = server::request(message)?;
            let names = (Some(pod_name.as_str()), Some(pod_namespace.as_str()));
            let found =
                pods.iter().find(|pod| (pod.metadata.name.as_deref(), pod.metadata.namespace.as_deref()) == names);
            let missing =
                || Status::new(Code::UNKNOWN, format!("pod {pod_name} in namespace {pod_namespace} not found"));
            server::answer(&GetResponse { pod: Some(resources(devices, found.ok_or_else(missing)?)) })
        }
        _ => Err(server::unknown(method)),
    }
}

/// What the containers have that live as long as their pod.
fn resources(devices: &Devices, pod: &Pod) -> PodResources {
    let uid = pod.metadata.uid.as_deref().unwrap_or_default();
    let state = devices.lock();
    let grant = |(resource, grant): (String, Grant)| {
        let units: Vec<&Unit> = grant.units.iter().filter_map(|id| state.ledger.unit(&resource, id)).collect();
        of(&resource, grant.units.clone(), &units)
    };
    let containers = spec::containers(pod);
    let lasting = containers.iter().filter(|(role, _)| matches!(role, Role::Sidecar | Role::Main));
    let claims = devices.claims.get().and_then(Weak::upgrade);
    let containers = lasting.map(|(_, container)| {
        let (dynamic_resources, units) = claimed(claims.as_deref(), pod, &container.name);
        // rk's own are told as before, too: not every monitor knows claims.
        let own = state.ledger.units().filter(|(_, unit)| units.contains(&unit.id));
        let own = own.map(|(resource, unit)| of(resource, vec![unit.id.clone()], &[unit]));
        ContainerResources {
            name: container.name.clone(),
            devices: state.ledger.given(uid, &container.name).into_iter().map(grant).chain(own).collect(),
            dynamic_resources,
        }
    });
    PodResources {
        name: pod.metadata.name.clone().unwrap_or_default(),
        namespace: pod.metadata.namespace.clone().unwrap_or_default(),
        containers: containers.collect(),
    }
}

/// What a container has by claims, and which of that are units of rk's own.
fn claimed(claims: Option<&Claims>, pod: &Pod, container: &str) -> (Vec<DynamicResource>, Vec<String>) {
    let (mut told, mut units): (Vec<DynamicResource>, _) = (Vec::new(), Vec::new());
    for ((claim_namespace, claim_name), device) in claims.map(|c| c.of_container(pod, container)).unwrap_or_default() {
        units.extend(device.unit);
        let resource = ClaimResource {
            cdi_devices: device.cdi.into_iter().map(|name| CdiDevice { name }).collect(),
            driver_name: device.driver,
            pool_name: device.pool,
            device_name: device.device,
        };
        match told.iter_mut().find(|known| known.claim_name == claim_name) {
            Some(known) => known.claim_resources.push(resource),
            None => told.push(DynamicResource { claim_name, claim_namespace, claim_resources: vec![resource] }),
        }
    }
    (told, units)
}

fn of(resource: &str, device_ids: Vec<String>, units: &[&Unit]) -> ContainerDevices {
    let mut nodes: Vec<i64> = units.iter().flat_map(|unit| unit.numa.iter().copied()).collect();
    nodes.sort_unstable();
    nodes.dedup();
    let nodes: Vec<_> = nodes.into_iter().map(|id| NumaNode { id }).collect();
    let topology = (!nodes.is_empty()).then_some(Topology { nodes });
    ContainerDevices { resource_name: resource.to_owned(), device_ids, topology }
}
