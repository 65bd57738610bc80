//! Prints the metrics and the processes of each GPU and MIG instance.

use super::{field, instances, load, print, print_gpus, print_identity, sys};
use crate::output::{Failure, emit};
use nvml_wrapper::enum_wrappers::device::{Clock, TemperatureSensor};
use nvml_wrapper::enums::device::UsedGpuMemory;
use nvml_wrapper::enums::gpm::GpmMetricId;
use nvml_wrapper::error::NvmlError;
use nvml_wrapper::gpm::gpm_metrics_get;
use nvml_wrapper::sys_exports::field_id::NVML_FI_DEV_MEMORY_TEMP;
use nvml_wrapper::{Device, GpmSample, Nvml};
use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

/// The driver updates the performance counters ten times a second.
const COUNTER_INTERVAL: Duration = Duration::from_millis(120);

const PERFORMANCE_METRICS: [(GpmMetricId, &str); 5] = [
    (GpmMetricId::GraphicsUtil, "engine"),
    (GpmMetricId::AnyTensorUtil, "tensor"),
    (GpmMetricId::DramBwUtil, "dram"),
    (GpmMetricId::PcieTxPerSec, "pcie-out"),
    (GpmMetricId::PcieRxPerSec, "pcie-in"),
];

/// Performance counters by GPU index and GPU instance.
type Counters = BTreeMap<(u32, Option<u32>), GpmSample<'static>>;

pub(crate) fn run(library: &Path) -> Result<(), Failure> {
    let nvml = load(library)?;
    let before = first_counters(nvml);
    print_gpus(nvml, |index, gpu| {
        print_gauges(gpu);
        print_memory(gpu);
        print_performance(&before, index, gpu, None);
        print_processes(gpu);
        for (instance_index, instance) in instances(gpu) {
            emit!("mig {instance_index}");
            print_identity(&instance);
            print_memory(&instance);
            if let Ok(id) = sys::gpu_instance_id(&instance) {
                emit!("gpu-instance {id}");
                print_performance(&before, index, gpu, Some(id));
            }
        }
    })
}

fn print_gauges(gpu: &Device) {
    print("busy", gpu.utilization_rates().map(|rates| format!("{} {}", rates.gpu, rates.memory)));
    print("milliwatts", gpu.power_usage());
    print("celsius", gpu.temperature(TemperatureSensor::Gpu));
    print("sm-clock", gpu.clock_info(Clock::SM));
    print("memory-clock", gpu.clock_info(Clock::Memory));
    print("millijoules", gpu.total_energy_consumption());
    print("metric memory-celsius", field(gpu, NVML_FI_DEV_MEMORY_TEMP));
    print("metric encoder", gpu.encoder_utilization().map(|encoder| encoder.utilization));
    print("metric decoder", gpu.decoder_utilization().map(|decoder| decoder.utilization));
    print("metric pcie-replays", gpu.pcie_replay_counter());
    if let Ok([corrected, uncorrected, _, failed]) = sys::remapped_rows(gpu) {
        emit!("metric corrected {corrected}");
        emit!("metric uncorrected {uncorrected}");
        emit!("metric unmapped {failed}");
    }
}

fn print_memory(device: &Device) {
    if let Ok(memory) = device.memory_info() {
        emit!("used {} {}", memory.used, memory.free);
        emit!("metric reserved {}", memory.reserved);
    } else {
        print("used", sys::memory(device).map(|memory| format!("{} {}", memory.used, memory.free)));
    }
}

/// Prints `process PID MEMORY GPU-INSTANCE`, with -1 for an unknown value.
fn print_processes(gpu: &Device) {
    // Drivers 535.43 to 535.86 return entries of the wrong size from the third version of these calls.
    let compute = or_if_unsupported(gpu.running_compute_processes_v2(), || gpu.running_compute_processes());
    let graphics = or_if_unsupported(gpu.running_graphics_processes_v2(), || gpu.running_graphics_processes());
    for process in [compute, graphics].iter().flatten().flatten() {
        let memory = match process.used_gpu_memory {
            UsedGpuMemory::Used(bytes) => i128::from(bytes),
            UsedGpuMemory::Unavailable => -1,
        };
        emit!("process {} {memory} {}", process.pid, process.gpu_instance_id.map_or(-1, i64::from));
    }
}

fn or_if_unsupported<T>(
    result: Result<T, NvmlError>,
    other: impl FnOnce() -> Result<T, NvmlError>,
) -> Result<T, NvmlError> {
    match result {
        Err(NvmlError::NotSupported | NvmlError::FunctionNotFound | NvmlError::FailedToLoadSymbol(_)) => other(),
        result => result,
    }
}

/// Performance metrics (GPM, Hopper and later) are computed from two samples of the counters. This takes the first
/// sample of all devices, so that they share one interval.
fn first_counters(nvml: &'static Nvml) -> Counters {
    let mut counters = Counters::new();
    for index in 0..nvml.device_count().unwrap_or_default() {
        let Ok(gpu) = nvml.device_by_index(index) else { continue };
        if !gpu.gpm_support().unwrap_or_default() {
            continue;
        }
        let instances = instances(&gpu).into_iter().filter_map(|(_, instance)| sys::gpu_instance_id(&instance).ok());
        for instance in std::iter::once(None).chain(instances.map(Some)) {
            counters.extend(read_counters(&gpu, instance).map(|sample| ((index, instance), sample)));
        }
    }
    if !counters.is_empty() {
        std::thread::sleep(COUNTER_INTERVAL);
    }
    counters
}

fn read_counters<'nvml>(gpu: &Device<'nvml>, instance: Option<u32>) -> Result<GpmSample<'nvml>, NvmlError> {
    instance.map_or_else(|| gpu.gpm_sample(), |id| gpu.gpm_mig_sample(id))
}

fn print_performance(counters: &Counters, index: u32, gpu: &Device<'static>, instance: Option<u32>) {
    let Some(before) = counters.get(&(index, instance)) else { return };
    let Ok(after) = read_counters(gpu, instance) else { return };
    let results = gpm_metrics_get(gpu.nvml(), before, &after, &PERFORMANCE_METRICS.map(|(id, _)| id));
    for (result, (_, name)) in results.into_iter().flatten().zip(PERFORMANCE_METRICS) {
        print(&format!("metric {name}"), result.map(|metric| metric.value));
    }
}
