//! The users and the utilization of this node's GPUs, as `rk gpu top` shows them.
//!
//! [`rows`] is pure. It combines data from the driver, the device allocations and `/proc`.

use std::sync::Arc;

use client::format_error;
use gpu::{Gpu, Load};
use k8s_openapi::api::core::v1::Pod;
use serde::{Deserialize, Serialize};

use super::nvidia::METRICS_TIMEOUT;
use crate::devices::DeviceContext;

/// The current state of a GPU or MIG instance. Values that the driver does not report are `None`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct GpuUse {
    /// The index as in `nvidia-smi`: `0`, or `0:1` for a MIG instance.
    pub index: String,
    pub uuid: String,
    /// The product name, followed by `, unified memory` if the memory values are those of the host.
    pub name: String,
    /// Why the GPU is unhealthy and not allocated to pods.
    pub ill: Option<String>,
    pub utilization_percent: Option<u64>,
    pub memory_used_bytes: Option<u64>,
    pub memory_bytes: Option<u64>,
    pub power_milliwatts: Option<u64>,
    pub temperature_celsius: Option<u64>,
    /// A shared GPU can have several.
    pub holders: Vec<GpuHolder>,
    pub processes: Vec<GpuProcess>,
}

/// A container that is allocated the GPU or a part of it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GpuHolder {
    pub namespace: String,
    pub pod: String,
    pub container: String,
}

/// A process that uses the GPU, in a pod or on the host.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct GpuProcess {
    pub id: u32,
    pub command: String,
    pub memory_bytes: Option<u64>,
    /// `NAMESPACE/NAME`, or `None` for a host process.
    pub pod: Option<String>,
}

/// Queries the driver. The result is empty without GPUs, and has no metrics if the driver does not respond.
pub(crate) async fn current_usage(context: &DeviceContext) -> Vec<GpuUse> {
    let inventory = context.gpus.current();
    if inventory.gpus.is_empty() {
        return Vec::new();
    }
    let loads = match tokio::time::timeout(METRICS_TIMEOUT, context.gpus.loads()).await {
        Ok(Ok(loads)) => loads,
        Ok(Err(error)) => {
            tracing::debug!(error = %format_error(&error), "cannot read GPU metrics");
            Vec::new()
        }
        Err(_) => Vec::new(),
    };
    let pods = context.pods.list();
    rows(&inventory.gpus, &loads, &|device| holders(context, &pods, device), &|process| identify(&pods, process))
}

/// Like [`current_usage`], but queries the driver only if a pod has a GPU.
pub(crate) async fn usage_if_allocated(context: &DeviceContext) -> Vec<GpuUse> {
    if is_any_allocated(context) { current_usage(context).await } else { Vec::new() }
}

fn is_any_allocated(context: &DeviceContext) -> bool {
    let (inventory, pods) = (context.gpus.current(), context.pods.list());
    let is_held = |device: &String| !holders(context, &pods, device).is_empty();
    inventory.gpus.iter().any(|gpu| is_held(&gpu.uuid) || gpu.instances.iter().any(|one| is_held(&one.uuid)))
}

/// Returns the containers to which the device, or a part of it, is allocated.
pub(super) fn holders(context: &DeviceContext, pods: &[Arc<Pod>], device: &str) -> Vec<GpuHolder> {
    let named = |(uid, container): (String, String)| {
        let pod = pods.iter().find(|pod| pod.metadata.uid.as_deref() == Some(&uid))?;
        Some(GpuHolder { namespace: pod.metadata.namespace.clone()?, pod: pod.metadata.name.clone()?, container })
    };
    let mut owners = context.devices.owners(device);
    owners.extend(context.claims.owners(device, pods));
    owners.into_iter().filter_map(named).collect()
}

fn rows(
    gpus: &[Gpu],
    loads: &[Load],
    holders: &dyn Fn(&str) -> Vec<GpuHolder>,
    identify: &dyn Fn(gpu::Process) -> GpuProcess,
) -> Vec<GpuUse> {
    let mut rows = Vec::new();
    let load_of = |uuid: &str| loads.iter().find(|load| load.uuid == uuid).cloned().unwrap_or_default();
    for gpu in gpus {
        let load = load_of(&gpu.uuid);
        let on = |instance: Option<u32>| -> Vec<GpuProcess> {
            let processes = load.processes.iter().filter(|process| process.instance == instance);
            processes.map(|process| identify(*process)).collect()
        };
        rows.push(GpuUse {
            index: gpu.index.to_string(),
            uuid: gpu.uuid.clone(),
            name: if gpu.has_unified_memory { format!("{}, unified memory", gpu.name) } else { gpu.name.clone() },
            ill: gpu.ill.clone(),
            utilization_percent: load.busy,
            memory_used_bytes: load.memory_used,
            memory_bytes: (gpu.memory > 0).then_some(gpu.memory),
            power_milliwatts: load.milliwatts,
            temperature_celsius: load.celsius,
            holders: holders(&gpu.uuid),
            processes: on(None),
        });
        rows.extend(gpu.instances.iter().map(|instance| GpuUse {
            index: format!("{}:{}", gpu.index, instance.index),
            uuid: instance.uuid.clone(),
            name: format!("MIG {}", instance.profile),
            ill: instance.ill.clone(),
            memory_used_bytes: load_of(&instance.uuid).memory_used,
            memory_bytes: instance.memory(),
            holders: holders(&instance.uuid),
            processes: on(Some(instance.gpu_instance)),
            ..GpuUse::default()
        }));
    }
    rows
}

/// Looks up the command and pod of a process in `/proc`.
fn identify(pods: &[Arc<Pod>], process: gpu::Process) -> GpuProcess {
    let read = |file: &str| std::fs::read_to_string(format!("/proc/{}/{file}", process.id)).unwrap_or_default();
    let groups = read("cgroup");
    let pod =
        pod_uid_from_cgroup(&groups).and_then(|uid| pods.iter().find(|pod| pod.metadata.uid.as_deref() == Some(uid)));
    let name = |pod: &Arc<Pod>| {
        let text = |field: &Option<String>| field.clone().unwrap_or_default();
        format!("{}/{}", text(&pod.metadata.namespace), text(&pod.metadata.name))
    };
    let command = read("comm").trim().to_owned();
    GpuProcess { id: process.id, command, memory_bytes: process.memory, pod: pod.map(name) }
}

/// The UID of the pod whose cgroup contains the process (see `crate::spec::pod::cgroup_path`).
fn pod_uid_from_cgroup(groups: &str) -> Option<&str> {
    groups.split(['/', '\n']).find_map(|part| part.strip_prefix("pod"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn process_is_attributed_to_pod_by_cgroup() {
        assert_eq!(pod_uid_from_cgroup("0::/rk/kubepods/besteffort/pod4f-1/main-0\n"), Some("4f-1"));
        assert_eq!(pod_uid_from_cgroup("5:cpu:/rk/kubepods/pod4f-1\n1:name=x:/\n"), Some("4f-1"));
        assert_eq!(pod_uid_from_cgroup("0::/system.slice/kubepods.slice\n"), None);
    }

    #[test]
    fn unified_memory_is_named() {
        let mut gpu = Gpu::default();
        (gpu.name, gpu.memory, gpu.has_unified_memory) = ("NVIDIA GB10".into(), 120 << 30, true);
        let rows = rows(&[gpu], &[], &|_| Vec::new(), &|_| GpuProcess::default());
        assert_eq!((rows[0].name.as_str(), rows[0].memory_bytes), ("NVIDIA GB10, unified memory", Some(120 << 30)));
    }

    #[test]
    fn mig_gpu_has_one_row_per_instance() {
        let mut instance = gpu::Instance::default();
        (instance.uuid, instance.profile, instance.gpu_instance) = ("MIG-a".into(), "1g.5gb".into(), 7);
        let mut gpu = Gpu::default();
        (gpu.uuid, gpu.memory, gpu.instances) = ("GPU-a".into(), 40 << 30, vec![instance]);
        let process = |id, instance| gpu::Process { id, memory: None, instance };
        let processes = vec![process(1, None), process(2, Some(7)), process(3, Some(8))];
        let load = Load { uuid: "GPU-a".into(), busy: Some(5), processes, ..Load::default() };
        let part = Load { uuid: "MIG-a".into(), memory_used: Some(3 << 30), ..Load::default() };
        let holder = |device: &str| match device {
            "MIG-a" => vec![GpuHolder { namespace: "ml".into(), pod: "train".into(), container: "main".into() }],
            _ => Vec::new(),
        };
        let named = |process: gpu::Process| GpuProcess { id: process.id, ..GpuProcess::default() };
        let rows = rows(&[gpu], &[load, part], &holder, &named);
        let ids = |row: &GpuUse| row.processes.iter().map(|process| process.id).collect::<Vec<_>>();
        assert_eq!((rows[0].index.as_str(), rows[0].utilization_percent, ids(&rows[0])), ("0", Some(5), vec![1]));
        assert_eq!((rows[1].index.as_str(), rows[1].name.as_str(), ids(&rows[1])), ("0:0", "MIG 1g.5gb", vec![2]));
        assert!(rows[0].holders.is_empty() && rows[1].holders[0].pod == "train");
        assert_eq!((rows[0].memory_used_bytes, rows[1].memory_used_bytes), (None, Some(3 << 30)));
    }
}
