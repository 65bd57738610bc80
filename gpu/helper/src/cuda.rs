//! The modes that use the CUDA driver API: the inventory of a host without NVML, and the self-test of `rk gpu test`.

mod sys;

use crate::output::{Failure, emit};
use std::path::Path;
use sys::{Attribute, Cuda, Device};

/// Prints the same lines as the NVML inventory, as far as the driver API has the values.
pub(crate) fn inventory(library: &Path) -> Result<(), Failure> {
    let cuda = Cuda::load(library)?;
    cuda.init()?;
    if let Ok(version) = cuda.version() {
        emit!("cuda {version}");
    }
    for index in 0..cuda.device_count()? {
        let device = cuda.device(index)?;
        emit!("gpu {index}");
        describe(&cuda, device);
    }
    Ok(())
}

/// Omits the values that the driver does not report.
fn describe(cuda: &Cuda, device: Device) {
    let attribute = |attribute| cuda.attribute(device, attribute).ok();
    if let Ok(uuid) = cuda.uuid(device) {
        emit!("uuid {}", format_uuid(uuid));
    }
    if let Ok(name) = cuda.name(device) {
        emit!("name {name}");
    }
    if let Ok(bytes) = cuda.total_memory(device) {
        emit!("memory {bytes}");
    }
    if let [Some(major), Some(minor)] = [Attribute::ComputeMajor, Attribute::ComputeMinor].map(attribute) {
        emit!("compute {major} {minor}");
    }
    let address = [Attribute::PciDomain, Attribute::PciBus, Attribute::PciDevice].map(attribute);
    if let [Some(domain), Some(bus), Some(slot)] = address {
        emit!("bus {domain:08X}:{bus:02X}:{slot:02X}.0");
    }
    if let Some(integrated) = attribute(Attribute::Integrated) {
        emit!("integrated {integrated}");
    }
}

/// Formats a UUID as NVML does.
fn format_uuid(bytes: [u8; 16]) -> String {
    let hex = format!("{:032x}", u128::from_be_bytes(bytes));
    format!("GPU-{}-{}-{}-{}-{}", &hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..])
}

/// Runs a kernel on the first GPU and checks its result. Prints `passed STEP DETAIL` after each step.
pub(crate) fn self_test(library: &Path) -> Result<(), Failure> {
    let cuda = Cuda::load(library)?;
    let version = cuda.version()?;
    emit!("passed library CUDA {}.{}", version / 1000, version % 1000 / 10);

    cuda.init()?;
    let device = cuda.device(0)?;
    emit!("passed init {}", cuda.name(device)?);

    cuda.use_primary_context(device)?;
    emit!("passed context");

    let kernel = cuda.load_kernel()?;
    emit!("passed module");

    let input: Vec<u32> = (0..sys::VALUES).map(|index| index.wrapping_mul(2_654_435_761)).collect();
    let output = kernel.run(&input)?;
    emit!("passed launch {} threads", sys::VALUES);

    for ((index, input), actual) in (0..).zip(input).zip(output) {
        let expected = input.wrapping_mul(3).wrapping_add(index);
        if actual != expected {
            let text = format!("value {index} is {actual}, but must be {expected}");
            return Err(Failure { code: 0, function: "multiply_add", text });
        }
    }
    emit!("passed result {} values are correct", sys::VALUES);
    Ok(())
}
