//! The Node condition that says why NVIDIA GPUs are not allocatable, and its events. No I/O.
//!
//! Only a node with an NVIDIA GPU or driver has the condition.

use client::EventType;
use gpu::Inventory;
use k8s_openapi::api::core::v1::{NodeCondition, NodeStatus};

pub(super) const TYPE: &str = "GPUUnavailable";

const READY: &str = "GPUReady";
/// No GPU is unhealthy, but there are warnings.
const WARNING: &str = "GPUWarning";
const UNUSABLE: &str = "GPUUnusable";

#[derive(Debug, PartialEq, Eq)]
pub(super) struct GpuCondition {
    /// At least one GPU is not allocatable.
    pub(super) is_unavailable: bool,
    pub(super) reason: String,
    pub(super) message: String,
}

/// The `previous` condition stays until discovery has a result.
pub(super) fn compute(inventory: &Inventory, previous: Option<NodeCondition>) -> Option<GpuCondition> {
    if inventory.driver.is_none() && inventory.problem.is_none() {
        let previous = previous.filter(|_| !inventory.is_settled)?;
        let (reason, message) = (previous.reason.unwrap_or_default(), previous.message.unwrap_or_default());
        return Some(GpuCondition { is_unavailable: previous.status == "True", reason, message });
    }
    let problem = inventory.problem.as_deref().unwrap_or_default();
    let mut messages: Vec<String> = inventory.problem.iter().cloned().collect();
    for gpu in &inventory.gpus {
        match &gpu.ill {
            Some(reason) if problem.contains(reason.as_str()) => {}
            Some(reason) => messages.push(format!("GPU {}: {reason}", gpu.index)),
            None => messages.extend(gpu.instances.iter().filter_map(|instance| {
                Some(format!("GPU {}:{}: {}", gpu.index, instance.index, instance.ill.as_ref()?))
            })),
        }
    }
    let is_unavailable = inventory.resources.is_empty()
        || inventory.gpus.iter().any(|gpu| gpu.ill.is_some())
        || inventory.resources.iter().flat_map(|resource| &resource.units).any(|unit| !unit.healthy);
    if is_unavailable && messages.is_empty() {
        messages.push("the NVIDIA driver reports no GPU or MIG instance".to_owned());
    }
    messages.extend(inventory.warnings.iter().cloned());
    let (reason, message) = match (is_unavailable, messages.is_empty()) {
        (true, _) => (UNUSABLE, messages.join("; ")),
        (false, false) => (WARNING, messages.join("; ")),
        (false, true) => (READY, "all NVIDIA GPUs are allocatable".to_owned()),
    };
    Some(GpuCondition { is_unavailable, reason: reason.to_owned(), message })
}

pub(super) fn find(status: &NodeStatus) -> Option<&NodeCondition> {
    status.conditions.iter().flatten().find(|condition| condition.type_ == TYPE)
}

/// The type, reason and message of the event for a changed condition. GPUs that work from the start cause none.
pub(super) fn event<'a>(old: Option<&NodeStatus>, new: &'a NodeStatus) -> Option<(EventType, &'a str, &'a str)> {
    let (old, new) = (old.and_then(find), find(new)?);
    let (reason, message) = (new.reason.as_deref()?, new.message.as_deref()?);
    match old {
        Some(old) if old.reason == new.reason && old.message == new.message => None,
        None if reason == READY => None,
        Some(_) if reason == READY => Some((EventType::Normal, reason, message)),
        _ => Some((EventType::Warning, reason, message)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use gpu::{Driver, Gpu, Resource, Unit};

    fn one_gpu(unhealthy: Option<&str>) -> Inventory {
        let mut gpu = Gpu::default();
        gpu.ill = unhealthy.map(str::to_owned);
        let units = vec![Unit { healthy: unhealthy.is_none(), ..Unit::default() }];
        let mut inventory = Inventory::default();
        (inventory.driver, inventory.gpus, inventory.is_settled) = (Some(Driver::default()), vec![gpu], true);
        inventory.resources = vec![Resource { units, ..Resource::default() }];
        inventory
    }

    fn status(inventory: &Inventory) -> NodeStatus {
        let condition = compute(inventory, None).map(|gpus| NodeCondition {
            type_: TYPE.to_owned(),
            status: if gpus.is_unavailable { "True" } else { "False" }.to_owned(),
            reason: Some(gpus.reason),
            message: Some(gpus.message),
            ..NodeCondition::default()
        });
        NodeStatus { conditions: Some(condition.into_iter().collect()), ..NodeStatus::default() }
    }

    #[test]
    fn names_each_problem_once() {
        let summary = |inventory: &Inventory| {
            let gpus = compute(inventory, None).unwrap();
            format!("{} {} {}", gpus.is_unavailable, gpus.reason, gpus.message)
        };
        assert_eq!(summary(&one_gpu(Some("XID 79"))), "true GPUUnusable GPU 0: XID 79");
        let mut inventory = one_gpu(Some("no libcuda"));
        inventory.problem = Some("no libcuda".into());
        assert_eq!(summary(&inventory), "true GPUUnusable no libcuda");
        let mut inventory = one_gpu(None);
        inventory.warnings = vec!["l4t.csv:3".into()];
        assert_eq!(summary(&inventory), "false GPUWarning l4t.csv:3");
    }

    #[test]
    fn stays_during_discovery_and_is_removed_with_the_driver() {
        let previous = find(&status(&one_gpu(Some("XID 79")))).cloned();
        let mut inventory = Inventory::default();
        assert_eq!(compute(&inventory, None), None);
        assert_eq!(compute(&inventory, previous.clone()), compute(&one_gpu(Some("XID 79")), None));
        inventory.is_settled = true;
        assert_eq!(compute(&inventory, previous), None);
    }

    #[test]
    fn each_change_causes_one_event() {
        let (ready, broken) = (status(&one_gpu(None)), status(&one_gpu(Some("XID 79"))));
        assert!(event(None, &ready).is_none() && event(Some(&broken), &broken).is_none());
        assert!(matches!(event(Some(&ready), &broken), Some((EventType::Warning, UNUSABLE, "GPU 0: XID 79"))));
        assert!(matches!(event(Some(&broken), &ready), Some((EventType::Normal, READY, _))));
    }
}
