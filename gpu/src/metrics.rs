//! GPU metrics with the names and labels of the DCGM exporter, which dashboards expect. No I/O.

use crate::driver_installation::Host;
use crate::health::Health;
use crate::nvml_output::{Gpu, Measurements};
use crate::{Load, Sample};

/// Name, help text, whether it is a counter, and the value in the exporter's unit.
type Metric = (&'static str, &'static str, bool, fn(&Measurements) -> Option<f64>);

/// The exporter's default metrics that NVML can provide.
const METRICS: &[Metric] = &[
    ("DCGM_FI_DEV_SM_CLOCK", "SM clock frequency (in MHz).", false, |it| it.sm_clock.map(to_f64)),
    ("DCGM_FI_DEV_MEM_CLOCK", "Memory clock frequency (in MHz).", false, |it| it.memory_clock.map(to_f64)),
    ("DCGM_FI_DEV_MEMORY_TEMP", "Memory temperature (in C).", false, |it| named(it, "memory-celsius")),
    ("DCGM_FI_DEV_GPU_TEMP", "GPU temperature (in C).", false, |it| it.celsius.map(to_f64)),
    ("DCGM_FI_DEV_POWER_USAGE", "Power draw (in W).", false, |it| it.milliwatts.map(|mw| to_f64(mw) / 1000.0)),
    ("DCGM_FI_DEV_TOTAL_ENERGY_CONSUMPTION", "Total energy consumption since boot (in mJ).", true, |it| {
        it.millijoules.map(to_f64)
    }),
    ("DCGM_FI_DEV_PCIE_REPLAY_COUNTER", "Total number of PCIe retries.", true, |it| named(it, "pcie-replays")),
    ("DCGM_FI_DEV_GPU_UTIL", "GPU utilization (in %).", false, |it| it.utilization.map(to_f64)),
    ("DCGM_FI_DEV_MEM_COPY_UTIL", "Memory utilization (in %).", false, |it| it.memory_utilization.map(to_f64)),
    ("DCGM_FI_DEV_ENC_UTIL", "Encoder utilization (in %).", false, |it| named(it, "encoder")),
    ("DCGM_FI_DEV_DEC_UTIL", "Decoder utilization (in %).", false, |it| named(it, "decoder")),
    ("DCGM_FI_DEV_FB_FREE", "Framebuffer memory free (in MiB).", false, |it| {
        it.memory.map(|memory| to_f64(memory.1 >> 20))
    }),
    ("DCGM_FI_DEV_FB_USED", "Framebuffer memory used (in MiB).", false, |it| {
        it.memory.map(|memory| to_f64(memory.0 >> 20))
    }),
    ("DCGM_FI_DEV_FB_RESERVED", "Framebuffer memory reserved (in MiB).", false, |it| {
        named(it, "reserved").map(|bytes| (bytes / MIB).floor())
    }),
    ("DCGM_FI_DEV_UNCORRECTABLE_REMAPPED_ROWS", "Number of remapped rows for uncorrectable errors", true, |it| {
        named(it, "uncorrected")
    }),
    ("DCGM_FI_DEV_CORRECTABLE_REMAPPED_ROWS", "Number of remapped rows for correctable errors", true, |it| {
        named(it, "corrected")
    }),
    ("DCGM_FI_DEV_ROW_REMAP_FAILURE", "Whether remapping of rows has failed", false, |it| named(it, "unmapped")),
    ("DCGM_FI_PROF_GR_ENGINE_ACTIVE", "Ratio of time the graphics engine is active.", false, |it| {
        named(it, "engine").map(|percent| percent / 100.0)
    }),
    ("DCGM_FI_PROF_PIPE_TENSOR_ACTIVE", "Ratio of cycles the tensor pipe is active.", false, |it| {
        named(it, "tensor").map(|percent| percent / 100.0)
    }),
    ("DCGM_FI_PROF_DRAM_ACTIVE", "Ratio of cycles the device memory interface is active.", false, |it| {
        named(it, "dram").map(|percent| percent / 100.0)
    }),
    ("DCGM_FI_PROF_PCIE_TX_BYTES", "Bytes per second sent over the PCIe bus.", false, |it| {
        named(it, "pcie-out").map(|mebibytes| mebibytes * MIB)
    }),
    ("DCGM_FI_PROF_PCIE_RX_BYTES", "Bytes per second received over the PCIe bus.", false, |it| {
        named(it, "pcie-in").map(|mebibytes| mebibytes * MIB)
    }),
];

const MIB: f64 = 1_048_576.0;

/// The load of the GPU, followed by the load of each MIG instance.
pub(crate) fn loads(gpu: &Gpu) -> Vec<Load> {
    let instances = gpu.instances.iter().map(|instance| load(&instance.uuid, &instance.measurements));
    std::iter::once(load(&gpu.uuid, &gpu.measurements)).chain(instances).collect()
}

fn load(uuid: &str, measurements: &Measurements) -> Load {
    let mut processes = measurements.processes.clone();
    // A process with both compute and graphics contexts is reported twice.
    processes.sort_by_key(|process| (process.id, process.instance));
    processes.dedup_by_key(|process| (process.id, process.instance));
    Load {
        uuid: uuid.to_owned(),
        busy: measurements.utilization,
        memory_used: measurements.memory.map(|memory| memory.0),
        milliwatts: measurements.milliwatts,
        celsius: measurements.celsius,
        processes,
    }
}

/// A GPU or a MIG instance.
struct Subject<'a> {
    device: &'a str,
    measurements: &'a Measurements,
    labels: Vec<(&'static str, String)>,
}

impl Subject<'_> {
    fn sample(&self, metric: &'static str, help: &'static str, counter: bool, value: f64) -> Sample {
        Sample { metric, help, counter, labels: self.labels.clone(), device: self.device.to_owned(), value }
    }
}

/// Samples grouped by metric, as Prometheus requires.
pub(crate) fn samples(host: &Host, gpus: &[Gpu], driver: &str, health: &Health) -> Vec<Sample> {
    let subjects: Vec<Subject<'_>> = gpus.iter().flat_map(|gpu| subjects(gpu, driver)).collect();
    let mut samples = Vec::new();
    for &(metric, help, counter, value) in METRICS {
        let of = |subject: &Subject<'_>| {
            value(subject.measurements).map(|value| subject.sample(metric, help, counter, value))
        };
        samples.extend(subjects.iter().filter_map(of));
    }
    samples.extend(gpus.iter().filter(|gpu| host.has_events(gpu)).map(|gpu| {
        let (metric, help) = ("DCGM_FI_DEV_XID_ERRORS", "Value of the last XID error encountered.");
        whole_gpu(gpu, driver).sample(metric, help, false, to_f64(health.last_xid(&gpu.bus)))
    }));
    samples
}

fn subjects<'a>(gpu: &'a Gpu, driver: &str) -> Vec<Subject<'a>> {
    let all = whole_gpu(gpu, driver);
    let instances = gpu.instances.iter().map(|instance| {
        let own = [("GPU_I_PROFILE", instance.profile.clone()), ("GPU_I_ID", instance.gpu_instance.to_string())];
        let labels = all.labels.iter().cloned().chain(own).collect();
        Subject { device: &instance.uuid, measurements: &instance.measurements, labels }
    });
    let instances: Vec<_> = instances.collect();
    std::iter::once(all).chain(instances).collect()
}

fn whole_gpu<'a>(gpu: &'a Gpu, driver: &str) -> Subject<'a> {
    let labels = vec![
        ("gpu", gpu.index.to_string()),
        ("UUID", gpu.uuid.clone()),
        ("pci_bus_id", gpu.bus.clone()),
        ("device", format!("nvidia{}", gpu.minor)),
        ("modelName", gpu.name.clone()),
        ("DCGM_FI_DRIVER_VERSION", driver.to_owned()),
    ];
    Subject { device: &gpu.uuid, measurements: &gpu.measurements, labels }
}

fn named(measurements: &Measurements, key: &str) -> Option<f64> {
    measurements.named.iter().find(|(known, _)| known == key).map(|(_, value)| *value)
}

/// Metrics are floats; none of these comes near 2^53.
fn to_f64(value: u64) -> f64 {
    value as f64
}
