//! Prints the properties and the health of each GPU and MIG instance.

use super::{code, field, instances, load, print, print_gpus, print_identity, sys};
use crate::output::{Failure, emit};
use nvml_wrapper::Device;
use nvml_wrapper::enum_wrappers::device::{EccCounter, MemoryError};
use nvml_wrapper::error::NvmlError;
use nvml_wrapper::sys_exports::field_id::NVML_FI_DEV_GET_GPU_RECOVERY_ACTION;
use nvml_wrapper_sys::bindings::NVML_GPU_FABRIC_STATE_COMPLETED;
use std::path::Path;

/// The most NVLinks that a GPU has.
const MAX_LINKS: u32 = 36;

pub(crate) fn run(library: &Path) -> Result<(), Failure> {
    print_gpus(load(library)?, |index, gpu| {
        print("minor", gpu.minor_number());
        print("brand", sys::brand(gpu));
        match sys::memory(gpu) {
            // A GPU can still have a handle after it is lost.
            Err(error @ (NvmlError::GpuLost | NvmlError::ResetRequired)) => emit!("lost {}", code(error)),
            memory => print("memory", memory.map(|memory| memory.total)),
        }
        print("compute", gpu.cuda_compute_capability().map(|compute| format!("{} {}", compute.major, compute.minor)));
        print_health(gpu);
        print_topology(index, gpu);
        print("mig-mode", gpu.mig_mode().map(|mode| mode.current));
        instances(gpu).iter().for_each(|(index, instance)| print_instance(*index, instance));
    })
}

fn print_health(gpu: &Device) {
    print("remapped", sys::remapped_rows(gpu).map(|rows| rows.map(|count| count.to_string()).join(" ")));
    print("ecc", gpu.total_ecc_errors(MemoryError::Uncorrected, EccCounter::Volatile));
    print("recovery", field(gpu, NVML_FI_DEV_GET_GPU_RECOVERY_ACTION));
}

fn print_topology(index: u32, gpu: &Device) {
    for link in (0..MAX_LINKS).map(|link| gpu.link_wrapper_for(link)) {
        if link.is_active().unwrap_or_default() {
            print("nvlink", link.remote_pci_info().map(|pci| pci.bus_id));
        }
    }
    for other in 0..index {
        let level = gpu.nvml().device_by_index(other).and_then(|other| gpu.topology_common_ancestor(other));
        print("pcie-distance", level.map(|level| format!("{other} {}", level.as_c())));
    }
    if let Ok(fabric) = sys::fabric(gpu)
        && fabric.status == 0
        && u32::from(fabric.state) == NVML_GPU_FABRIC_STATE_COMPLETED
    {
        emit!("fabric {:032x} {}", u128::from_be_bytes(fabric.clusterUuid), fabric.cliqueId);
    }
}

fn print_instance(index: u32, instance: &Device) {
    emit!("mig {index}");
    print_identity(instance);
    print("gpu-instance", sys::gpu_instance_id(instance));
    print("compute-instance", sys::compute_instance_id(instance));
    if let Ok(attributes) = instance.attributes() {
        let counts = [
            attributes.multiprocessor_count,
            attributes.gpu_instance_slice_count,
            attributes.compute_instance_slice_count,
            attributes.shared_copy_engine_count,
            attributes.shared_decoder_count,
            attributes.shared_encoder_count,
            attributes.shared_jpeg_count,
            attributes.shared_ofa_count,
        ];
        emit!("attributes {} {}", attributes.memory_size_mb, counts.map(|count| count.to_string()).join(" "));
    }
}
