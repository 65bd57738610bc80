//! Parses the output of the NVML helper: one key and value per line. No I/O.
//!
//! Unknown keys are ignored. Fields that an old driver does not report keep their defaults.

use std::str::FromStr;

/// A GPU as reported by the driver.
#[derive(Debug, Clone, Default, PartialEq)]
#[non_exhaustive]
pub struct Gpu {
    /// The NVML index, as shown by `nvidia-smi`.
    pub index: u32,
    /// Such as `GPU-604ac76c-d9cf-fef3-62e9-d92044ab6e52`; empty if the device did not respond.
    pub uuid: String,
    /// Such as `NVIDIA A100-SXM4-40GB`.
    pub name: String,
    /// Such as `00000000:07:00.0`; empty if the driver reports no PCI address.
    pub bus: String,
    /// The N of `/dev/nvidiaN`, or the index on platforms without such nodes.
    pub minor: u32,
    /// Bytes. With unified memory, this is the host's memory.
    pub memory: u64,
    /// The GPU has no memory of its own and shares the host's.
    pub has_unified_memory: bool,
    /// The GPU is part of a Tegra system on a chip.
    pub is_integrated: bool,
    /// NVML's `nvmlBrandType_t`; 0 if unknown.
    pub(crate) brand_id: u32,
    pub compute: (u32, u32),
    pub numa: Option<u32>,
    /// The PCI class: 0x030000 with a display connector, 0x030200 without.
    pub(crate) class: u32,
    /// Why the GPU is unhealthy.
    pub ill: Option<String>,
    /// `None` if the device does not support MIG.
    pub mig: Option<bool>,
    pub instances: Vec<Instance>,
    /// The NVML error code if the device has no handle.
    pub(crate) lost: Option<u32>,
    pub(crate) remapping_failed: bool,
    /// The GPU supports row remapping.
    pub(crate) remaps: bool,
    /// Uncorrectable memory errors since the last reset.
    pub(crate) uncorrected: u64,
    pub(crate) recovery: u32,
    /// The far end of each active NVLink: a GPU's bus, or a switch's.
    pub(crate) links: Vec<String>,
    /// PCIe distance to other GPUs, by index: from 0 (same board) to 50 (across the machine).
    pub(crate) pcie_distances: Vec<(u32, u32)>,
    /// The multi-node NVLink cluster and clique.
    pub(crate) clique: Option<String>,
    /// Version and branch of the hypervisor's driver, for a vGPU.
    pub(crate) hypervisor: Option<(String, String)>,
    pub(crate) measurements: Measurements,
}

/// A MIG instance.
#[derive(Debug, Clone, Default, PartialEq)]
#[non_exhaustive]
pub struct Instance {
    pub index: u32,
    pub uuid: String,
    /// Such as `1g.5gb`, `1g.10gb+me`.
    pub profile: String,
    pub gpu_instance: u32,
    pub compute_instance: u32,
    /// Why the instance is unhealthy.
    pub ill: Option<String>,
    /// MiB, multiprocessors, slices (GPU, compute), engines (copy, decoder, encoder, JPEG, optical flow).
    pub(crate) attributes: Vec<u64>,
    pub(crate) measurements: Measurements,
}

/// Raw measurements, in the driver's units.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Measurements {
    /// Percent of time.
    pub(crate) utilization: Option<u64>,
    pub(crate) memory_utilization: Option<u64>,
    /// Bytes: used, free.
    pub(crate) memory: Option<(u64, u64)>,
    pub(crate) milliwatts: Option<u64>,
    pub(crate) celsius: Option<u64>,
    pub(crate) sm_clock: Option<u64>,
    pub(crate) memory_clock: Option<u64>,
    pub(crate) millijoules: Option<u64>,
    pub(crate) processes: Vec<Process>,
    /// Values used only for metrics, keyed by the helper's output keys.
    pub(crate) named: Vec<(String, f64)>,
}

/// A process that uses a GPU, identified by its host PID.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Process {
    pub id: u32,
    /// GPU memory in bytes, if the driver reports it.
    pub memory: Option<u64>,
    /// The GPU instance, if MIG is enabled.
    pub instance: Option<u32>,
}

#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct NvmlOutput {
    pub(crate) driver: String,
    pub(crate) cuda: Option<(u32, u32)>,
    pub(crate) gpus: Vec<Gpu>,
}

/// An NVML error, or code 0 if the helper exited without a result.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("NVIDIA's library: {text} ({function}: {code})")]
pub(crate) struct NvmlError {
    pub(crate) code: u32,
    pub(crate) function: String,
    pub(crate) text: String,
}

/// NVML: the device does not support the call.
pub(crate) const NOT_SUPPORTED: u32 = 3;

/// NVML: the call needs privileges.
pub(crate) const NO_PERMISSION: u32 = 4;

/// NVML: the library and the kernel's module are of different versions.
pub(crate) const VERSION_MISMATCH: u32 = 18;

/// The helper's error code for a function that the library does not export.
pub(crate) const NO_FUNCTION: u32 = 13;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Event {
    pub(crate) xid: Option<u64>,
    pub(crate) bus: String,
    /// The affected GPU instance, if the event is limited to one.
    pub(crate) instance: Option<u32>,
}

pub(crate) fn read(text: &str) -> Result<NvmlOutput, NvmlError> {
    let mut output = NvmlOutput::default();
    for line in text.lines() {
        let (key, value) = line.split_once(' ').unwrap_or((line, ""));
        match key {
            "end" => return Ok(output),
            "failed" => return Err(parse_error(value)),
            "driver" => value.clone_into(&mut output.driver),
            "cuda" => output.cuda = value.parse().ok().map(|version: u32| (version / 1000, version % 1000 / 10)),
            "gpu" => output.gpus.push(Gpu { index: number(value), minor: number(value), ..Gpu::default() }),
            _ => {
                if let Some(gpu) = output.gpus.last_mut() {
                    describe(gpu, key, value);
                }
            }
        }
    }
    let text = match text.lines().next_back() {
        Some(last) if output != NvmlOutput::default() => format!("the NVML helper exited after {last:?}: see `dmesg`"),
        // The dynamic loader's error message.
        Some(last) => last.to_owned(),
        None => "the NVML helper exited without output: see `dmesg`".to_owned(),
    };
    Err(NvmlError { code: 0, function: "helper".into(), text })
}

fn parse_error(value: &str) -> NvmlError {
    let mut parts = value.splitn(3, ' ');
    let mut next = || parts.next().unwrap_or_default().to_owned();
    NvmlError { code: number(&next()), function: next(), text: next() }
}

fn describe(gpu: &mut Gpu, key: &str, value: &str) {
    if let Some(instance) = gpu.instances.last_mut() {
        match key {
            "uuid" => value.clone_into(&mut instance.uuid),
            "name" => value.rsplit("MIG ").next().unwrap_or_default().clone_into(&mut instance.profile),
            "gpu-instance" => instance.gpu_instance = number(value),
            "compute-instance" => instance.compute_instance = number(value),
            "attributes" => instance.attributes = numbers(value),
            "mig" => gpu.instances.push(Instance { index: number(value), ..Instance::default() }),
            _ => measure(&mut instance.measurements, key, value),
        }
        return;
    }
    match key {
        "uuid" => value.clone_into(&mut gpu.uuid),
        "name" => value.clone_into(&mut gpu.name),
        "bus" => value.clone_into(&mut gpu.bus),
        "minor" => gpu.minor = number(value),
        "memory" => gpu.memory = number(value),
        "compute" => gpu.compute = pair(value).unwrap_or_default(),
        "brand" => gpu.brand_id = number(value),
        "integrated" => gpu.is_integrated = value == "1",
        "lost" => gpu.lost = Some(number(value)),
        "remapped" => {
            gpu.remaps = true;
            gpu.remapping_failed = numbers(value).get(3).is_some_and(|failed| *failed != 0);
        }
        "ecc" => gpu.uncorrected = number(value),
        "recovery" => gpu.recovery = number(value),
        "nvlink" => gpu.links.push(value.to_owned()),
        "pcie-distance" => gpu.pcie_distances.extend(pair(value)),
        "mig-mode" => gpu.mig = Some(value == "1"),
        "mig" => gpu.instances.push(Instance { index: number(value), ..Instance::default() }),
        "fabric" => gpu.clique = clique(value),
        _ => measure(&mut gpu.measurements, key, value),
    }
}

fn measure(measurements: &mut Measurements, key: &str, value: &str) {
    match key {
        "busy" => (measurements.utilization, measurements.memory_utilization) = pair(value).unzip(),
        "used" => measurements.memory = pair(value),
        "milliwatts" => measurements.milliwatts = value.parse().ok(),
        "celsius" => measurements.celsius = value.parse().ok(),
        "sm-clock" => measurements.sm_clock = value.parse().ok(),
        "memory-clock" => measurements.memory_clock = value.parse().ok(),
        "millijoules" => measurements.millijoules = value.parse().ok(),
        "process" => measurements.processes.extend(process(value)),
        "metric" => measurements.named.extend(metric(value)),
        _ => {}
    }
}

/// `WORD NUMBER`.
fn metric(value: &str) -> Option<(String, f64)> {
    let (key, number) = value.split_once(' ')?;
    let number: f64 = number.parse().ok()?;
    number.is_finite().then(|| (key.to_owned(), number))
}

/// Converts `CLUSTER CLIQUE` to `UUID.CLIQUE`. An all-zero cluster means that the GPUs are linked only within this
/// machine.
fn clique(value: &str) -> Option<String> {
    let (cluster, clique) = value.split_once(' ')?;
    let part = |from: usize, to: usize| cluster.get(from..to);
    let uuid = [part(0, 8)?, part(8, 12)?, part(12, 16)?, part(16, 20)?, part(20, 32)?].join("-");
    cluster.bytes().any(|digit| digit != b'0').then(|| format!("{uuid}.{clique}"))
}

/// `ID MEMORY GPU-INSTANCE`, -1 for what is not known.
fn process(value: &str) -> Option<Process> {
    let mut words = value.split(' ');
    let id = words.next()?.parse().ok()?;
    let memory = words.next().and_then(|memory| memory.parse().ok());
    let instance = words.next().and_then(|instance| instance.parse().ok());
    Some(Process { id, memory, instance })
}

/// `event TYPE DATA GPU-INSTANCE COMPUTE-INSTANCE BUS`, the instances -1 where the whole device is meant.
pub(crate) fn event(line: &str) -> Option<Event> {
    let mut words = line.strip_prefix("event ")?.split(' ');
    let kind: u64 = words.next()?.parse().ok()?;
    let data: u64 = words.next()?.parse().ok()?;
    let instance = words.next()?.parse().ok();
    let bus = words.nth(1)?.to_owned();
    Some(Event { xid: (kind == 8).then_some(data), bus, instance })
}

/// `unwatched BUS CODE`: the helper cannot receive the events of this GPU.
pub(crate) fn unwatched(line: &str) -> Option<(String, u32)> {
    let (bus, code) = line.strip_prefix("unwatched ")?.split_once(' ')?;
    Some((bus.to_owned(), number(code)))
}

fn number<T: FromStr + Default>(value: &str) -> T {
    value.parse().unwrap_or_default()
}

fn numbers(value: &str) -> Vec<u64> {
    value.split(' ').map(number).collect()
}

fn pair<T: FromStr>(value: &str) -> Option<(T, T)> {
    let (one, other) = value.split_once(' ')?;
    Some((one.parse().ok()?, other.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_truncated_output() {
        let error = read("driver 570.1\ngpu 0\n").unwrap_err();
        assert_eq!((error.code, error.text.as_str()), (0, "the NVML helper exited after \"gpu 0\": see `dmesg`"));
        assert_eq!(read("no such library\n").unwrap_err().text, "no such library");
        let error = read("failed 18 nvmlInit Driver/library version mismatch\n").unwrap_err();
        assert_eq!((error.code, error.text.as_str()), (VERSION_MISMATCH, "Driver/library version mismatch"));
    }

    #[test]
    fn keys_after_mig_line_apply_to_instance() {
        let text = "gpu 0\nuuid GPU-a\nmig-mode 1\nmig 0\nuuid MIG-a\nname NVIDIA A100-SXM4-40GB MIG 1g.5gb\nmig 2\n\
                    uuid MIG-b\ngpu 1\nuuid GPU-b\nend\n";
        let output = read(text).unwrap();
        let ids: Vec<_> = output.gpus[0].instances.iter().map(|mig| (mig.index, mig.uuid.as_str())).collect();
        assert_eq!(ids, [(0, "MIG-a"), (2, "MIG-b")]);
        assert_eq!(output.gpus[0].instances[0].profile, "1g.5gb");
        assert_eq!(output.gpus[1].uuid, "GPU-b");
    }

    #[test]
    fn parses_multi_node_nvlink_clique() {
        let found = clique("7b968a6dc8aa45e19e07e1e51be99c31 1");
        assert_eq!(found.as_deref(), Some("7b968a6d-c8aa-45e1-9e07-e1e51be99c31.1"));
        assert_eq!(clique(&format!("{} 0", "0".repeat(32))), None);
        assert_eq!(clique("7b 1"), None);
    }

    #[test]
    fn an_event_names_the_device_or_one_instance() {
        let whole = event("event 8 79 -1 -1 00000000:07:00.0").unwrap();
        assert_eq!(whole, Event { xid: Some(79), bus: "00000000:07:00.0".into(), instance: None });
        assert_eq!(event("event 8 63 3 0 a").unwrap().instance, Some(3));
        assert_eq!(event("event 256 0 -1 -1 a").unwrap().xid, None);
    }
}
