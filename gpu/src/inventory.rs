//! The GPU inventory: extended resources built from the NVML output and the sharing configuration. No I/O.

use crate::config::{CompanionDevices, Config, MigStrategy};
use crate::driver_installation::Host;
use crate::nvml_helper::AS_ROOT_VARIABLE;
use crate::nvml_output::{Gpu, NO_FUNCTION, NvmlError, NvmlOutput, VERSION_MISMATCH};
use crate::platform::{FileCheck, Platform};
use crate::{labels, preferred_allocation};
use std::collections::BTreeMap;
use std::sync::Arc;

pub(crate) const GPU: &str = "nvidia.com/gpu";

const NO_UVM: &str = "the kernel module nvidia-uvm is not loaded, and CUDA needs it: `modprobe nvidia-uvm`";

/// The GPUs of the machine at one moment. Empty without a driver.
#[derive(Debug, Clone, Default, PartialEq)]
#[non_exhaustive]
pub struct Inventory {
    pub driver: Option<Driver>,
    /// A human-readable explanation of missing or unusable GPUs.
    pub problem: Option<String>,
    /// Problems that leave the GPUs usable, such as a malformed line in JetPack's CSV files.
    pub warnings: Vec<String>,
    pub resources: Vec<Resource>,
    /// Labels for the node, as GPU feature discovery has them.
    pub labels: BTreeMap<String, String>,
    pub gpus: Vec<Gpu>,
    /// Whether discovery has run and the driver, if any, has responded. Until then, earlier results remain valid.
    pub is_settled: bool,
    pub(crate) host: Arc<Host>,
    pub(crate) companions: CompanionDevices,
    /// Whether all replicas of one shared device are allocated before the next device is used.
    pub(crate) is_packed: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Driver {
    /// The kernel module's version, such as `570.124.06`.
    pub version: String,
    /// The library's version, which differs after an upgrade without a reboot.
    pub library: Option<String>,
    /// Newest CUDA that the driver runs, such as (12, 8).
    pub cuda: Option<(u32, u32)>,
}

/// The resource name that pods request: `nvidia.com/gpu`, `nvidia.com/mig-1g.5gb`, `nvidia.com/gpu.shared`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Resource {
    pub name: String,
    pub units: Vec<Unit>,
    /// Reject containers that request more than one (`failRequestsGreaterThanOne`).
    pub fails_above_one: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Unit {
    /// The device's UUID; with time slicing `UUID::0`, `UUID::1` and so on.
    pub id: String,
    /// UUID of the GPU or MIG instance.
    pub device: String,
    pub healthy: bool,
    pub numa: Option<u32>,
}

/// A device with its resource name before time slicing is applied.
pub(crate) struct Device {
    pub(crate) resource: String,
    index: String,
    unit: Unit,
}

impl Inventory {
    /// `gpus` already carry their health. `output` describes the driver. `since` is the timestamp label.
    pub(crate) fn build(
        host: Host,
        output: &Result<NvmlOutput, NvmlError>,
        files: &FileCheck,
        mut gpus: Vec<Gpu>,
        config: &Config,
        since: u64,
    ) -> Self {
        let library = host.library_version();
        let reported = output.as_ref().ok();
        let version = host.module.clone().or_else(|| reported.map(|output| output.driver.clone())).unwrap_or_default();
        let driver = Driver { version, library, cuda: reported.and_then(|output| output.cuda) };
        let has_library = host.inventory_library().is_some();
        let installed = host.module.is_some() || has_library;
        let host_problem = problem(&host, output.as_ref().err()).or_else(|| files.error.clone());
        // An integrated GPU works without the module, and WSL has no kernel modules.
        let lacks_uvm =
            |gpu: &Gpu| host.platform != Platform::Wsl && !gpu.is_integrated && !host.majors.contains_key("nvidia-uvm");
        for gpu in &mut gpus {
            if let Some(reason) = host_problem.as_deref().or(lacks_uvm(gpu).then_some(NO_UVM)) {
                gpu.mark_unhealthy(reason);
            }
        }
        let host_problem = host_problem.or_else(|| gpus.iter().any(lacks_uvm).then(|| NO_UVM.to_owned()));
        let (devices, mig_error) = devices(&gpus, config.mig_strategy());
        let resources = share(devices, config);
        // GPUs are remembered without the driver library, because pods may hold them, but they are not allocatable.
        let described = !gpus.is_empty() && has_library;
        let labels =
            if described { labels::node_labels(&host, &driver, &gpus, config, since) } else { BTreeMap::new() };
        let problem = host_problem.or(mig_error);
        let is_settled = output.is_ok() || !has_library;
        let driver = installed.then_some(driver);
        let (companions, is_packed) = (config.companions(), config.is_packed());
        let (host, warnings) = (Arc::new(host), files.warnings.clone());
        Self { driver, problem, warnings, resources, labels, gpus, is_settled, host, companions, is_packed }
    }

    /// Selects the best `count` of the `free` units by topology (NVLink, then PCIe and NUMA distance), including all of
    /// `must`. Replicas are spread over devices unless configured otherwise. Returns fewer if not enough are free.
    pub fn prefer(&self, resource: &str, free: &[String], must: &[String], count: usize) -> Vec<String> {
        let resource = self.resources.iter().find(|known| known.name == resource);
        let choose =
            |units: &[Unit]| preferred_allocation::choose(&self.gpus, units, free, must, count, self.is_packed);
        resource.map(|resource| choose(&resource.units)).unwrap_or_default()
    }
}

/// The usual failure: the driver's package was upgraded, and the machine not restarted.
pub(crate) fn mismatch(host: &Host) -> Option<String> {
    let (module, library) = (host.module.as_ref()?, host.library_version()?);
    let text = format!("the driver was upgraded to {library}, but {module} is still loaded: restart the machine");
    (*module != library).then_some(text)
}

/// Why the driver cannot be queried.
fn problem(host: &Host, error: Option<&NvmlError>) -> Option<String> {
    if let Some(mismatch) = mismatch(host) {
        return Some(mismatch);
    }
    match error {
        _ if host.inventory_library().is_none() => {
            let library = if host.platform == Platform::Tegra { "libcuda.so.1" } else { "libnvidia-ml.so.1" };
            Some(format!("an NVIDIA GPU is present, but its driver is not installed: {library} was not found"))
        }
        Some(error) if error.code == VERSION_MISMATCH => {
            Some("the driver's kernel module and library versions differ: restart the machine".into())
        }
        Some(error) if error.code == NO_FUNCTION => {
            Some(format!("the driver's library lacks {}: reinstall the driver", error.function))
        }
        Some(error) if host.is_helper_unprivileged => Some(format!(
            "{error}; rk queries the driver as the user nobody: if the driver works only for root, add \
             {AS_ROOT_VARIABLE}=true to /etc/rk/rk.env (rk-agent.env on an agent) and restart rk"
        )),
        Some(error) => Some(error.to_string()),
        None => None,
    }
}

/// The allocatable devices, and why some are omitted.
fn devices(gpus: &[Gpu], strategy: MigStrategy) -> (Vec<Device>, Option<String>) {
    let is_partitioned = |gpu: &Gpu| strategy != MigStrategy::None && gpu.mig == Some(true);
    let whole = |gpu: &Gpu| Device {
        resource: GPU.into(),
        index: gpu.index.to_string(),
        unit: unit(&gpu.uuid, gpu.ill.is_none(), gpu.numa),
    };
    let mut found: Vec<Device> =
        gpus.iter().filter(|gpu| !gpu.uuid.is_empty() && !is_partitioned(gpu)).map(whole).collect();
    let mut profiles: Vec<&str> = Vec::new();
    for gpu in gpus.iter().filter(|gpu| is_partitioned(gpu)) {
        for instance in &gpu.instances {
            profiles.push(&instance.profile);
            let resource = match strategy {
                MigStrategy::Mixed => format!("nvidia.com/mig-{}", instance.profile.replace('+', ".")),
                MigStrategy::None | MigStrategy::Single => GPU.into(),
            };
            let index = format!("{}:{}", gpu.index, instance.index);
            found.push(Device { resource, index, unit: unit(&instance.uuid, instance.ill.is_none(), gpu.numa) });
        }
    }
    let same_profile = profiles.windows(2).all(|two| two[0] == two[1]);
    let uniform = gpus.iter().all(|gpu| is_partitioned(gpu) && !gpu.instances.is_empty());
    if strategy == MigStrategy::Single && gpus.iter().any(is_partitioned) && !(same_profile && uniform) {
        let reason = "migStrategy is single, but not all GPUs have identical MIG instances: use mixed";
        return (Vec::new(), Some(reason.into()));
    }
    let empty = gpus.iter().filter(|gpu| is_partitioned(gpu) && gpu.instances.is_empty());
    let empty: Vec<String> = empty.map(|gpu| format!("GPU {}", gpu.index)).collect();
    let advice =
        "MIG is enabled, but there is no instance to allocate: create one with `nvidia-smi mig -cgi PROFILE -C`";
    (found, (!empty.is_empty()).then(|| format!("{}: {advice}", empty.join(", "))))
}

fn unit(uuid: &str, healthy: bool, numa: Option<u32>) -> Unit {
    Unit { id: uuid.into(), device: uuid.into(), healthy, numa }
}

/// Replaces each shared device with its replicas, under the replicas' resource name.
fn share(devices: Vec<Device>, config: &Config) -> Vec<Resource> {
    let slicing = config.time_slicing();
    let mut resources: Vec<Resource> = Vec::new();
    let mut positions: BTreeMap<String, usize> = BTreeMap::new();
    for device in devices {
        let position = positions.entry(device.resource.clone()).or_default();
        let shared = slicing
            .replicated_resource(&device.resource)
            .filter(|shared| shared.has(*position, &device.index, &device.unit.device));
        *position += 1;
        let name = shared.map_or_else(|| device.resource.clone(), |shared| slicing.name(shared));
        let units = match shared {
            None => vec![device.unit],
            Some(shared) => (0..shared.replicas)
                .map(|number| Unit { id: format!("{}::{number}", device.unit.id), ..device.unit.clone() })
                .collect(),
        };
        let fails_above_one = shared.is_some() && slicing.fail_requests_greater_than_one;
        match resources.iter_mut().find(|resource| resource.name == name) {
            Some(resource) => {
                resource.units.extend(units);
                resource.fails_above_one |= fails_above_one;
            }
            None => resources.push(Resource { name, units, fails_above_one }),
        }
    }
    resources
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::nvml_output::NO_PERMISSION;

    #[test]
    fn a_failure_as_nobody_says_how_to_run_as_root() {
        let error = NvmlError { code: NO_PERMISSION, function: "nvmlInit_v2".into(), text: "no permission".into() };

        for is_helper_unprivileged in [true, false] {
            let host = Host { library: Some("nvml".into()), is_helper_unprivileged, ..Host::default() };
            let message = problem(&host, Some(&error)).unwrap();
            assert_eq!(message.contains("RK_NVML_AS_ROOT=true"), is_helper_unprivileged, "{message}");
        }
    }
}
