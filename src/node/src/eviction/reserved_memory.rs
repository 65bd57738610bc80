//! Reserves memory for rk and the host, so that an administrator can always log in. As with the kubelet, the `kubepods`
//! cgroup is limited to the rest, and allocatable memory is lower still, so that eviction starts before the limit is
//! hit.
//!
//! Pods may already use more than a new limit. It is applied only once they fit, because the kernel would kill some at
//! once. Until then, it only keeps new pods away.

use client::{EventType, format_error};
use runtime::GroupMemory;
use runtime::spec::Resources;

use crate::config::NodeConfig;
use crate::eviction::node_pressure::EvictionContext;
use crate::node_status::machine::MachineInfo;
use crate::spec::quantities;

/// The maximum default reservation, which is more than a busy server needs.
const MAX_DEFAULT_RESERVED_BYTES: u64 = 512 << 20;
/// Limits are multiples of this, because the kernel counts in pages.
const LIMIT_GRANULARITY: u64 = 1 << 20;
/// The cgroup of all pods, below rk's root cgroup.
pub(crate) const KUBEPODS_CGROUP: &str = "kubepods";

/// The memory limit for all pods together.
pub(crate) fn pods_memory_limit(config: &NodeConfig, machine: &MachineInfo) -> u64 {
    let configured =
        config.reserved.get("memory").and_then(quantities::whole).and_then(|bytes| u64::try_from(bytes).ok());
    let reserved = configured.unwrap_or_else(|| (machine.memory / 8).min(MAX_DEFAULT_RESERVED_BYTES));
    machine.memory.saturating_sub(reserved) / LIMIT_GRANULARITY * LIMIT_GRANULARITY
}

/// The memory that pods may request.
pub(crate) fn allocatable_memory(config: &NodeConfig, machine: &MachineInfo) -> u64 {
    pods_memory_limit(config, machine).saturating_sub(config.eviction.memory_available)
}

/// The next step for the limit.
#[derive(Debug, PartialEq, Eq)]
enum LimitAction {
    /// The limit is in place, and pods have this many bytes left.
    InPlace(u64),
    Set,
    /// The pods use too much memory for the limit to be set now.
    Wait,
}

fn next_action(now: GroupMemory, limit: u64, spare: u64) -> LimitAction {
    match now.limit {
        Some(current) if current == limit => LimitAction::InPlace(limit.saturating_sub(now.used)),
        Some(current) if current < limit => LimitAction::Set,
        _ if now.used.saturating_add(spare) <= limit => LimitAction::Set,
        _ => LimitAction::Wait,
    }
}

/// Enforces the memory limit of all pods. The eviction task calls it on each check.
#[derive(Default)]
pub(crate) struct PodsMemoryLimit {
    /// Whether an event has reported why the limit is not in place.
    reported: bool,
}

impl PodsMemoryLimit {
    /// Sets the limit if possible. Returns the bytes that pods have left below it.
    pub(crate) fn enforce(&mut self, context: &EvictionContext) -> Option<u64> {
        let path = format!("{}/{KUBEPODS_CGROUP}", context.config.cgroup_parent);
        let limit = pods_memory_limit(&context.config, &context.machine);
        let problem =
            match next_action(context.runtime.cgroup_memory(&path), limit, context.config.eviction.memory_available) {
                LimitAction::InPlace(left) => return Some(left),
                LimitAction::Wait => {
                    "pods already use more memory than the limit; it will be set when their usage drops".to_owned()
                }
                LimitAction::Set => {
                    let desired = Resources { memory_limit: i64::try_from(limit).ok(), ..Resources::default() };
                    match context.runtime.ensure_cgroup(&path, &desired) {
                        Ok(()) => {
                            tracing::info!(bytes = limit, "set the memory limit for all pods");
                            let message = "Updated Node Allocatable limit across pods";
                            context.node_event(EventType::Normal, "NodeAllocatableEnforced", message.to_owned());
                            self.reported = false;
                            return None;
                        }
                        Err(error) => format_error(&error),
                    }
                }
            };
        if !std::mem::replace(&mut self.reported, true) {
            tracing::warn!(bytes = limit, %problem, "cannot set the memory limit for all pods");
            let message = format!("Failed to update Node Allocatable Limits {path:?}: {problem}");
            context.node_event(EventType::Warning, "FailedNodeAllocatableEnforcement", message);
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

    const MIB: u64 = 1 << 20;

    fn machine(mib: u64) -> MachineInfo {
        MachineInfo { memory: mib * MIB, ..MachineInfo::probe(None) }
    }

    #[test]
    fn memory_is_reserved_on_small_and_large_hosts() {
        let mut config = NodeConfig::default();
        let kept = |config: &NodeConfig, mib| mib - pods_memory_limit(config, &machine(mib)) / MIB;
        assert_eq!([968, 2048, 24_000].map(|mib| kept(&config, mib)), [121, 256, 512]);
        assert_eq!(allocatable_memory(&config, &machine(968)) / MIB, 968 - 121 - 100);
        config.reserved.insert("memory".into(), Quantity("1Gi".into()));
        assert_eq!(kept(&config, 24_000), 1024);
        assert_eq!(pods_memory_limit(&config, &machine(512)), 0);
    }

    #[test]
    fn limit_is_deferred_until_the_pods_fit() {
        let using = |mib: u64, limit: Option<u64>| GroupMemory { used: mib * MIB, limit: limit.map(|mib| mib * MIB) };
        let next = |now| next_action(now, 800 * MIB, 100 * MIB);
        assert_eq!(next(using(701, None)), LimitAction::Wait);
        assert_eq!(next(using(700, None)), LimitAction::Set);
        assert_eq!(next(using(750, Some(900))), LimitAction::Wait, "a smaller one than before");
        assert_eq!(next(using(750, Some(780))), LimitAction::Set, "a larger one hurts nobody");
        assert_eq!(next(using(750, Some(800))), LimitAction::InPlace(50 * MIB));
    }
}
