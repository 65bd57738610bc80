//! Tracks GPU health and recovery. No I/O.
//!
//! An XID that indicates a device error (not an application error) marks the device unhealthy for a back-off that
//! doubles on each recurrence. A state that the driver reports (lost, needs a reset, unrepairable memory) applies for
//! as long as it is reported.

use crate::nvml_output::{Event, Gpu};
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

/// XIDs caused by application errors. NVIDIA's device plugin ignores the same ones.
const APPLICATION_XIDS: [u64; 6] = [13, 31, 43, 45, 68, 109];

const INITIAL_BACKOFF: Duration = Duration::from_secs(60);
const MAX_BACKOFF: Duration = Duration::from_secs(3600);

/// NVML's codes for a device without a handle.
const LOST: u32 = 15;
const RESET_REQUIRED: u32 = 16;

/// At most one entry for each device and instance.
#[derive(Debug, Default)]
pub(crate) struct Health {
    errors: BTreeMap<(String, Option<u32>), XidBackoff>,
    last: BTreeMap<String, u64>,
}

#[derive(Debug, Clone, Copy)]
struct XidBackoff {
    xid: u64,
    until: Instant,
    backoff: Duration,
}

impl Health {
    /// Returns true if the event makes a healthy device unhealthy.
    pub(crate) fn record_event(&mut self, event: &Event, now: Instant) -> bool {
        let Some(xid) = event.xid else { return false };
        self.last.insert(event.bus.clone(), xid);
        if APPLICATION_XIDS.contains(&xid) {
            return false;
        }
        let key = (event.bus.clone(), event.instance);
        let before = self.errors.get(&key).copied();
        if before.is_some_and(|error| now < error.until) {
            return false;
        }
        let backoff = before.map_or(INITIAL_BACKOFF, |error| (error.backoff * 2).min(MAX_BACKOFF));
        self.errors.insert(key, XidBackoff { xid, until: now + backoff, backoff });
        true
    }

    /// The last XID of a device, as DCGM has it: 0 without one.
    pub(crate) fn last_xid(&self, bus: &str) -> u64 {
        self.last.get(bus).copied().unwrap_or_default()
    }

    /// Marks unhealthy devices and instances, with the reason.
    pub(crate) fn mark_unhealthy(&self, gpus: &mut [Gpu], now: Instant) {
        let xid = |bus: &str, instances: RangeInclusive<Option<u32>>| {
            let (first, last) = instances.into_inner();
            let mut errors = self.errors.range((bus.to_owned(), first)..=(bus.to_owned(), last));
            errors.find(|(_, error)| now < error.until).map(|(_, error)| format!("XID {}: see `dmesg`", error.xid))
        };
        for gpu in gpus {
            // Without MIG instances, the instance of an event has no meaning.
            let last = gpu.instances.is_empty().then_some(u32::MAX);
            gpu.ill = driver_reported_problem(gpu).or_else(|| xid(&gpu.bus, None..=last));
            for instance in &mut gpu.instances {
                let id = Some(instance.gpu_instance);
                instance.ill = gpu.ill.clone().or_else(|| xid(&gpu.bus, id..=id));
            }
        }
    }
}

impl Gpu {
    /// Marks the GPU and its MIG instances as unhealthy. Replaces an earlier reason.
    pub(crate) fn mark_unhealthy(&mut self, reason: &str) {
        self.ill = Some(reason.to_owned());
        self.instances.iter_mut().for_each(|instance| instance.ill = Some(reason.to_owned()));
    }

    /// Marks the GPU as unhealthy because registering for its events failed with this NVML error.
    pub(crate) fn mark_unwatched(&mut self, code: u32) {
        if matches!(code, LOST | RESET_REQUIRED) {
            self.lost = Some(code);
        }
        self.mark_unhealthy(&driver_reported_problem(self).unwrap_or_else(|| unwatched_reason(code)));
    }
}

pub(crate) fn unwatched_reason(code: u32) -> String {
    format!("cannot be watched for XID errors (NVML error {code})")
}

fn driver_reported_problem(gpu: &Gpu) -> Option<String> {
    let text = match (gpu.lost, gpu.recovery) {
        (Some(LOST), _) => "fell off the bus: restart the machine",
        (Some(RESET_REQUIRED), _) | (None, 1 | 4) => "needs a reset: `nvidia-smi --gpu-reset`",
        (Some(code), _) => return Some(format!("does not respond (NVML error {code})")),
        (None, 2) => "requires a reboot of the machine",
        (None, 0) if gpu.remapping_failed => "has memory that cannot be remapped any more: replace the card",
        // Before Ampere only a reset takes the bad memory out of use.
        (None, 0) if gpu.uncorrected > 0 && !gpu.remaps => {
            "had an uncorrectable memory error: run `nvidia-smi --gpu-reset`"
        }
        (None, 0) => return None,
        (None, action) => return Some(format!("needs attention (NVML recovery action {action})")),
    };
    Some(text.to_owned())
}

/// Keeps devices that have disappeared in the list, marked as lost, because pods may still hold them.
pub(crate) fn retain_lost(known: &[Gpu], mut found: Vec<Gpu>) -> Vec<Gpu> {
    for old in known.iter().filter(|old| !old.uuid.is_empty()) {
        if found.iter().any(|gpu| gpu.uuid == old.uuid) {
            continue;
        }
        // An unresponsive device has an index but no UUID.
        let unidentified = found.iter().position(|gpu| gpu.uuid.is_empty() && gpu.index == old.index);
        let lost = unidentified.and_then(|position| found.remove(position).lost).or(Some(LOST));
        found.push(Gpu { lost, ..old.clone() });
    }
    found.sort_by_key(|gpu| gpu.index);
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    fn gpu(index: u32, uuid: &str) -> Gpu {
        Gpu { index, uuid: uuid.into(), bus: format!("bus-{uuid}"), ..Gpu::default() }
    }

    fn xid(xid: u64, instance: Option<u32>) -> Event {
        Event { xid: Some(xid), bus: "bus-a".into(), instance }
    }

    #[test]
    fn an_error_with_an_instance_applies_to_a_gpu_without_instances() {
        let (mut health, mut gpus) = (Health::default(), [gpu(0, "a"), gpu(1, "b")]);
        health.record_event(&xid(79, Some(0)), Instant::now());
        health.mark_unhealthy(&mut gpus, Instant::now());
        assert_eq!(gpus.map(|gpu| gpu.ill), [Some("XID 79: see `dmesg`".to_owned()), None]);
    }

    #[test]
    fn repeated_xid_doubles_backoff() {
        let (mut health, mut gpus, start) = (Health::default(), [gpu(0, "a"), gpu(1, "b")], Instant::now());
        let mut ill = |health: &Health, seconds| {
            health.mark_unhealthy(&mut gpus, start + Duration::from_secs(seconds));
            [gpus[0].ill.is_some(), gpus[1].ill.is_some()]
        };
        assert!(!health.record_event(&xid(31, None), start), "a page fault is the program's");
        assert!(health.record_event(&xid(48, None), start));
        assert!(!health.record_event(&xid(48, None), start + Duration::from_secs(1)), "a storm changes nothing more");
        assert_eq!(ill(&health, 59), [true, false]);
        assert_eq!(ill(&health, 61), [false, false]);
        assert!(health.record_event(&xid(48, None), start + Duration::from_secs(61)));
        assert_eq!(ill(&health, 180), [true, false]);
        assert_eq!(ill(&health, 182), [false, false]);
        assert_eq!(health.last_xid("bus-a"), 48);
    }

    #[test]
    fn an_error_of_one_instance_leaves_the_others_usable() {
        let mut health = Health::default();
        let instances = [1, 2].map(|id| crate::nvml_output::Instance { gpu_instance: id, ..Default::default() });
        let mut gpus = [Gpu { instances: instances.to_vec(), ..gpu(0, "a") }];
        health.record_event(&xid(94, Some(2)), Instant::now());
        health.mark_unhealthy(&mut gpus, Instant::now());
        assert!(gpus[0].ill.is_none() && gpus[0].instances[0].ill.is_none() && gpus[0].instances[1].ill.is_some());
    }

    #[test]
    fn a_vanished_device_stays_as_a_lost_one() {
        let known = [gpu(0, "a"), gpu(1, "b")];
        let unresponsive = Gpu { index: 1, lost: Some(16), ..Gpu::default() };
        let found = retain_lost(&known, vec![gpu(0, "a"), unresponsive]);
        assert_eq!(
            found.iter().map(|gpu| (gpu.uuid.as_str(), gpu.lost)).collect::<Vec<_>>(),
            [("a", None), ("b", Some(16))]
        );
        // The GPUs after the lost one now have lower indexes.
        assert!(retain_lost(&known, vec![gpu(0, "b")]).contains(&Gpu { lost: Some(LOST), ..gpu(0, "a") }));
    }
}
