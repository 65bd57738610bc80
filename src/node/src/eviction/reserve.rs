//! Memory that pods do not get: it is rk's own and the machine's, to log in and look with. As the kubelet has it, the
//! cgroup of all pods is limited to the rest, and so much less is allocatable that eviction comes before the limit.
//!
//! Pods may already use more when the limit is new: it is put up once they fit in it, for the kernel would end some at
//! once. Until then only new ones are kept away.

use client::{EventType, chain};
use runtime::GroupMemory;
use runtime::spec::Resources;

use crate::config::NodeConfig;
use crate::eviction::pressure::EvictionContext;
use crate::node_status::machine::Machine;
use crate::spec::amounts;

/// Reserved at most, unless told otherwise: more than a busy server takes.
const MOST: u64 = 512 << 20;
/// Limits are whole multiples of it, as the kernel counts in pages.
const STEP: u64 = 1 << 20;
/// The cgroup of all pods, below the node's own.
pub(crate) const ALL_PODS: &str = "kubepods";

/// Bytes that all pods together may have.
pub(crate) fn memory_of_pods(config: &NodeConfig, machine: &Machine) -> u64 {
    let told = config.reserved.get("memory").and_then(amounts::whole).and_then(|bytes| u64::try_from(bytes).ok());
    let reserved = told.unwrap_or_else(|| (machine.memory / 8).min(MOST));
    machine.memory.saturating_sub(reserved) / STEP * STEP
}

/// Bytes that pods may ask for.
pub(crate) fn allocatable_memory(config: &NodeConfig, machine: &Machine) -> u64 {
    memory_of_pods(config, machine).saturating_sub(config.eviction.memory_available)
}

/// What is to be done about the limit.
#[derive(Debug, PartialEq, Eq)]
enum Next {
    /// It holds, and leaves pods so many bytes.
    Holds(u64),
    Set,
    /// Pods use too much.
    Wait,
}

fn next(now: GroupMemory, limit: u64, spare: u64) -> Next {
    match now.limit {
        Some(held) if held == limit => Next::Holds(limit.saturating_sub(now.used)),
        Some(held) if held < limit => Next::Set,
        _ if now.used.saturating_add(spare) <= limit => Next::Set,
        _ => Next::Wait,
    }
}

/// The limit, looked after by whoever watches the machine's memory.
#[derive(Default)]
pub(crate) struct Wall {
    /// The node's events say why it does not stand.
    told: bool,
}

impl Wall {
    /// Puts the limit up if that can be. Returns the bytes that pods have left below it.
    pub(crate) fn keep(&mut self, context: &EvictionContext) -> Option<u64> {
        let path = format!("{}/{ALL_PODS}", context.config.cgroup_parent);
        let limit = memory_of_pods(&context.config, &context.machine);
        let problem = match next(context.runtime.cgroup_memory(&path), limit, context.config.eviction.memory_available)
        {
            Next::Holds(left) => return Some(left),
            Next::Wait => "pods use more than that already; it will be set when they use less".to_owned(),
            Next::Set => {
                let wanted = Resources { memory_limit: i64::try_from(limit).ok(), ..Resources::default() };
                match context.runtime.ensure_cgroup(&path, &wanted) {
                    Ok(()) => {
                        tracing::info!(bytes = limit, "memory of all pods is limited");
                        let message = "Updated Node Allocatable limit across pods";
                        context.node_event(EventType::Normal, "NodeAllocatableEnforced", message.to_owned());
                        self.told = false;
                        return None;
                    }
                    Err(error) => chain(&error),
                }
            }
        };
        if !std::mem::replace(&mut self.told, true) {
            tracing::warn!(bytes = limit, %problem, "memory of all pods is not limited");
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

    fn machine(mib: u64) -> Machine {
        Machine { memory: mib * MIB, ..Machine::probe(None) }
    }

    #[test]
    fn small_and_large_machines_keep_some_memory_for_themselves() {
        let mut config = NodeConfig::default();
        let kept = |config: &NodeConfig, mib| mib - memory_of_pods(config, &machine(mib)) / MIB;
        assert_eq!([968, 2048, 24_000].map(|mib| kept(&config, mib)), [121, 256, 512]);
        assert_eq!(allocatable_memory(&config, &machine(968)) / MIB, 968 - 121 - 100);
        config.reserved.insert("memory".into(), Quantity("1Gi".into()));
        assert_eq!(kept(&config, 24_000), 1024);
        assert_eq!(memory_of_pods(&config, &machine(512)), 0);
    }

    #[test]
    fn a_limit_waits_until_the_pods_fit_in_it() {
        let using = |mib: u64, limit: Option<u64>| GroupMemory { used: mib * MIB, limit: limit.map(|mib| mib * MIB) };
        let next = |now| next(now, 800 * MIB, 100 * MIB);
        assert_eq!(next(using(701, None)), Next::Wait);
        assert_eq!(next(using(700, None)), Next::Set);
        assert_eq!(next(using(750, Some(900))), Next::Wait, "a smaller one than before");
        assert_eq!(next(using(750, Some(780))), Next::Set, "a larger one hurts nobody");
        assert_eq!(next(using(750, Some(800))), Next::Holds(50 * MIB));
    }
}
