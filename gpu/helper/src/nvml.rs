//! Loads NVIDIA's management library (NVML) and lists its devices.

pub(crate) mod events;
pub(crate) mod inventory;
pub(crate) mod samples;
mod sys;

use crate::output::{Failure, emit};
use nvml_wrapper::enums::device::SampleValue;
use nvml_wrapper::error::NvmlError;
use nvml_wrapper::structs::device::FieldId;
use nvml_wrapper::{Device, Nvml};
use nvml_wrapper_sys::bindings::{
    nvmlReturn_enum_NVML_ERROR_FUNCTION_NOT_FOUND, nvmlReturn_enum_NVML_ERROR_LIBRARY_NOT_FOUND,
};
use std::error::Error as _;
use std::path::Path;

/// The library is never shut down: exiting releases all resources, and the call can hang on a faulty GPU.
fn load(library: &Path) -> Result<&'static Nvml, Failure> {
    let nvml = Nvml::builder().lib_path(library.as_os_str()).init().map_err(failed("nvmlInit"))?;
    Ok(Box::leak(Box::new(nvml)))
}

fn failed(function: &'static str) -> impl Fn(NvmlError) -> Failure {
    move |error| {
        let text = match &error {
            NvmlError::LibRmVersionMismatch => "Driver/library version mismatch".to_owned(),
            _ => error.source().unwrap_or(&error).to_string(),
        };
        Failure { code: code(error), function, text }
    }
}

fn code(error: NvmlError) -> u32 {
    match error {
        NvmlError::LibloadingError(_) => nvmlReturn_enum_NVML_ERROR_LIBRARY_NOT_FOUND,
        NvmlError::FailedToLoadSymbol(_) => nvmlReturn_enum_NVML_ERROR_FUNCTION_NOT_FOUND,
        other => other.into(),
    }
}

/// Prints the driver's version and starts each GPU, which `describe` then continues.
fn print_gpus(nvml: &'static Nvml, mut describe: impl FnMut(u32, &Device<'static>)) -> Result<(), Failure> {
    print("driver", nvml.sys_driver_version());
    print("cuda", nvml.sys_cuda_driver_version());
    for index in 0..nvml.device_count().map_err(failed("nvmlDeviceGetCount"))? {
        let gpu = nvml.device_by_index(index);
        emit!("gpu {index}");
        match gpu {
            Ok(gpu) => {
                print_identity(&gpu);
                print("bus", gpu.pci_info().map(|pci| pci.bus_id));
                describe(index, &gpu);
            }
            Err(error) => emit!("lost {}", code(error)),
        }
    }
    Ok(())
}

fn print_identity(device: &Device) {
    print("uuid", device.uuid());
    print("name", device.name());
}

/// Prints a value if the driver reports it.
fn print(key: &str, value: Result<impl std::fmt::Display, NvmlError>) {
    if let Ok(value) = value {
        emit!("{key} {value}");
    }
}

/// The GPU's MIG instances with their indexes.
fn instances<'nvml>(gpu: &Device<'nvml>) -> Vec<(u32, Device<'nvml>)> {
    let enabled = gpu.mig_mode().is_ok_and(|mode| mode.current != 0);
    let slots = if enabled { gpu.mig_device_count().unwrap_or_default() } else { 0 };
    (0..slots).filter_map(|index| Some((index, gpu.mig_device_by_index(index).ok()?))).collect()
}

/// The value of an integer field.
fn field(gpu: &Device, id: u32) -> Result<u64, NvmlError> {
    match gpu.field_values_for(&[FieldId(id)])?.pop().ok_or(NvmlError::NoData)??.value? {
        SampleValue::U32(value) => Ok(value.into()),
        SampleValue::U64(value) => Ok(value),
        SampleValue::I64(value) => value.try_into().map_err(|_| NvmlError::NoData),
        SampleValue::F64(_) => Err(NvmlError::NoData),
    }
}
