//! The NVML calls that `nvml-wrapper` lacks, or whose results it reports only in part. The declarations are those of
//! `nvml-wrapper-sys`.

use nvml_wrapper::error::{NvmlError, nvml_sym, nvml_try};
use nvml_wrapper::{Device, EventSet, Nvml};
use nvml_wrapper_sys::bindings::{nvmlDevice_t, nvmlEventData_t, nvmlGpuFabricInfo_t, nvmlMemory_t, nvmlReturn_t};
use std::mem;

type Getter<T> = Result<unsafe extern "C" fn(nvmlDevice_t, *mut T) -> nvmlReturn_t, libloading::Error>;

/// Calls a function that writes one result.
///
/// # Safety
///
/// All-zero bytes must be a valid `T`, and `function` must belong to the device's library.
unsafe fn get<T>(device: &Device, function: &Getter<T>) -> Result<T, NvmlError> {
    let function = nvml_sym(function.as_ref())?;
    // SAFETY: the handle is valid while `device` exists, and the caller guarantees the rest.
    unsafe {
        let mut value = mem::zeroed();
        nvml_try(function(device.handle(), &raw mut value))?;
        Ok(value)
    }
}

macro_rules! getters {
    ($($(#[$doc:meta])* $name:ident: $function:ident -> $result:ty;)*) => {$(
        $(#[$doc])*
        pub(super) fn $name(device: &Device) -> Result<$result, NvmlError> {
            // SAFETY: the result consists of integers.
            unsafe { get(device, &device.nvml().lib().$function) }
        }
    )*};
}

getters! {
    /// The wrapper rejects brands that are newer than itself.
    brand: nvmlDeviceGetBrand -> u32;
    /// The wrapper calls only the second version, which drivers before 510 lack.
    memory: nvmlDeviceGetMemoryInfo -> nvmlMemory_t;
    fabric: nvmlDeviceGetGpuFabricInfo -> nvmlGpuFabricInfo_t;
    gpu_instance_id: nvmlDeviceGetGpuInstanceId -> u32;
    compute_instance_id: nvmlDeviceGetComputeInstanceId -> u32;
    /// The wrapper drops the newer event types.
    supported_events: nvmlDeviceGetSupportedEventTypes -> u64;
}

/// The value that identifies the GPU in events.
pub(super) fn handle(gpu: &Device) -> nvmlDevice_t {
    // SAFETY: safe code can only compare the handle with others.
    unsafe { gpu.handle() }
}

/// The number of rows remapped after correctable errors and after uncorrectable errors, whether a remapping is pending,
/// and whether one has failed.
pub(super) fn remapped_rows(gpu: &Device) -> Result<[u32; 4], NvmlError> {
    let function = nvml_sym(gpu.nvml().lib().nvmlDeviceGetRemappedRows.as_ref())?;
    let mut rows = [0; 4];
    let [corrected, uncorrected, pending, failed] = &mut rows;
    // SAFETY: the handle is valid, and the function writes one integer to each pointer.
    nvml_try(unsafe { function(gpu.handle(), corrected, uncorrected, pending, failed) })?;
    Ok(rows)
}

/// The wrapper frees the set on an error, which would end the events of the other GPUs too.
pub(super) fn register_events(gpu: &Device, types: u64, set: &EventSet) -> Result<(), NvmlError> {
    let function = nvml_sym(gpu.nvml().lib().nvmlDeviceRegisterEvents.as_ref())?;
    // SAFETY: both handles are valid.
    nvml_try(unsafe { function(gpu.handle(), types, set.handle()) })
}

/// The wrapper omits the MIG instance and the XIDs that it does not know.
pub(super) fn wait(nvml: &Nvml, set: &EventSet, milliseconds: u32) -> Result<nvmlEventData_t, NvmlError> {
    let library = nvml.lib();
    let function = nvml_sym(library.nvmlEventSetWait_v2.as_ref().or(library.nvmlEventSetWait.as_ref()))?;
    // The first version does not write the instances.
    let mut event = nvmlEventData_t {
        device: std::ptr::null_mut(),
        eventType: 0,
        eventData: 0,
        gpuInstanceId: u32::MAX,
        computeInstanceId: u32::MAX,
    };
    // SAFETY: the set is valid, and the function writes one event.
    nvml_try(unsafe { function(set.handle(), &raw mut event, milliseconds) })?;
    Ok(event)
}
