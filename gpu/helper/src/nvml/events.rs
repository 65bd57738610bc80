//! Prints the driver's events.

use super::{code, failed, load, sys};
use crate::output::{Failure, emit};
use nvml_wrapper::error::NvmlError;
use nvml_wrapper::{EventSet, Nvml};
use nvml_wrapper_sys::bindings::{
    nvmlDevice_t, nvmlEventMigConfigChange, nvmlEventTypeDoubleBitEccError, nvmlEventTypeGpuRecoveryAction,
    nvmlEventTypeGpuUnavailableError, nvmlEventTypeXidCriticalError,
};
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::path::Path;

const EVENT_TYPES: u32 = nvmlEventTypeDoubleBitEccError
    | nvmlEventTypeXidCriticalError
    | nvmlEventMigConfigChange
    | nvmlEventTypeGpuUnavailableError
    | nvmlEventTypeGpuRecoveryAction;

/// About half an hour. The library converts the timeout to microseconds in an `int`.
const WAIT_MILLISECONDS: u32 = 2_000_000;

/// Prints `unwatched BUS CODE` for each GPU whose events are unavailable, then `end`, and then
/// `event TYPE DATA GPU-INSTANCE COMPUTE-INSTANCE BUS` for each event. The instances are -1 for the whole GPU.
pub(crate) fn watch(library: &Path, buses: &[String]) -> Result<(), Failure> {
    exit_when_socket_closes().map_err(|error| Failure { code: 0, function: "watch", text: error.to_string() })?;
    let nvml = load(library)?;
    let set = Box::leak(Box::new(nvml.create_event_set().map_err(failed("nvmlEventSetCreate"))?));
    // A GPU that has fallen off the bus no longer reports its address, so the addresses are kept by handle.
    let mut watched = BTreeMap::new();
    for bus in buses {
        match register(nvml, bus, set) {
            Ok(handle) => drop(watched.insert(handle, bus.as_str())),
            Err(error) => emit!("unwatched {bus} {}", code(error)),
        }
    }
    emit!("end");
    loop {
        let event = match sys::wait(nvml, set, WAIT_MILLISECONDS) {
            Err(NvmlError::Timeout) => continue,
            result => result.map_err(failed("nvmlEventSetWait"))?,
        };
        let bus = watched.get(&event.device).unwrap_or(&"?");
        let [gpu_instance, compute_instance] = [event.gpuInstanceId, event.computeInstanceId].map(u32::cast_signed);
        emit!("event {} {} {gpu_instance} {compute_instance} {bus}", event.eventType, event.eventData);
    }
}

fn register(nvml: &Nvml, bus: &str, set: &EventSet) -> Result<nvmlDevice_t, NvmlError> {
    let gpu = nvml.device_by_pci_bus_id(bus)?;
    sys::register_events(&gpu, sys::supported_events(&gpu)? & u64::from(EVENT_TYPES), set)?;
    Ok(sys::handle(&gpu))
}

/// Standard output is a socket to which rk never writes. It closes when rk stops the watcher or dies.
fn exit_when_socket_closes() -> io::Result<()> {
    let mut socket = File::from(io::stdout().as_fd().try_clone_to_owned()?);
    let wait = move || crate::sys::exit(i32::from(io::copy(&mut socket, &mut io::sink()).is_err()));
    std::thread::Builder::new().spawn::<_, ()>(wait).map(drop)
}
