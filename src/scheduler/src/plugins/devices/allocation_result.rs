//! Builds a claim's `AllocationResult` from the allocator's choices.

use super::allocator::ChosenDevice;
use super::claim_requests::{ResolvedRequest, requests};
use super::pools::Candidate;
use crate::state::NodeInfo;
use k8s_openapi::api::core::v1::{NodeSelector, NodeSelectorRequirement, NodeSelectorTerm};
use k8s_openapi::api::resource::v1::{
    AllocationResult, DeviceAllocationConfiguration, DeviceAllocationResult, DeviceClass,
    DeviceRequestAllocationResult, ResourceClaim,
};
use std::collections::BTreeMap;

/// A placeholder share ID, replaced by a UUID when the allocation is assumed.
pub(crate) const SHARE_ID_PLACEHOLDER: &str = "";

/// The allocation of the `n`th claim.
pub(super) fn build(
    n: usize,
    claim: &ResourceClaim,
    needs: &[&ResolvedRequest<'_>],
    chosen: &[ChosenDevice<'_>],
    node: &NodeInfo,
) -> AllocationResult {
    let own: Vec<&ChosenDevice<'_>> = chosen.iter().filter(|chosen| needs[chosen.need()].claim == n).collect();
    let results: Vec<_> = own.iter().map(|chosen| result(chosen, needs)).collect();
    let config = config(claim, needs, &own);
    AllocationResult {
        allocation_timestamp: None,
        devices: Some(DeviceAllocationResult {
            config: Some(config).filter(|config| !config.is_empty()),
            results: Some(results),
        }),
        node_selector: selector(own.iter().map(|chosen| chosen.candidate), node),
    }
}

fn result(chosen: &ChosenDevice<'_>, needs: &[&ResolvedRequest<'_>]) -> DeviceRequestAllocationResult {
    let choice = &needs[chosen.need()].choices[chosen.choice()];
    let (driver, pool, name) = chosen.candidate.id();
    let device = chosen.candidate.device;
    let shared = device.allow_multiple_allocations == Some(true);
    let consumed =
        super::capacity::consumed_by_request(driver, device, choice.capacity).filter(|_| shared).unwrap_or_default();
    let consumed: BTreeMap<_, _> =
        consumed.into_iter().map(|(name, amount)| (name.to_owned(), amount.to_wire())).collect();
    DeviceRequestAllocationResult {
        admin_access: choice.admin.then_some(true),
        binding_conditions: device.binding_conditions.clone(),
        binding_failure_conditions: device.binding_failure_conditions.clone(),
        consumed_capacity: Some(consumed).filter(|consumed| !consumed.is_empty()),
        device: name.to_owned(),
        driver: driver.to_owned(),
        pool: pool.to_owned(),
        request: choice.name.clone(),
        share_id: shared.then(|| SHARE_ID_PLACEHOLDER.to_owned()),
        tolerations: Some(choice.tolerations.to_vec()).filter(|tolerations| !tolerations.is_empty()),
        ..DeviceRequestAllocationResult::default()
    }
}

/// Configurations of the classes, each once, then those of the claim that concern what was chosen.
fn config(
    claim: &ResourceClaim,
    needs: &[&ResolvedRequest<'_>],
    own: &[&ChosenDevice<'_>],
) -> Vec<DeviceAllocationConfiguration> {
    let mut names: Vec<(&str, &str)> = Vec::new();
    let mut classes: Vec<(&DeviceClass, Vec<String>)> = Vec::new();
    for chosen in own {
        let need = &needs[chosen.need()];
        let choice = &need.choices[chosen.choice()];
        if names.contains(&(need.request, choice.name.as_str())) {
            continue;
        }
        names.push((need.request, choice.name.as_str()));
        match classes.iter_mut().find(|(known, _)| std::ptr::eq(*known, choice.class)) {
            Some((_, requests)) => requests.push(choice.name.clone()),
            None => classes.push((choice.class, vec![choice.name.clone()])),
        }
    }
    let mut all = Vec::new();
    for (class, requests) in classes {
        let configs = class.spec.iter().flat_map(|spec| spec.config.iter().flatten());
        all.extend(configs.map(|config| DeviceAllocationConfiguration {
            opaque: config.opaque.clone(),
            requests: Some(requests.clone()),
            source: "FromClass".to_owned(),
        }));
    }
    let configs =
        objects::devices::device_requests(claim).into_iter().flat_map(|devices| devices.config.iter().flatten());
    for config in configs {
        let requests = config.requests.as_deref().unwrap_or_default();
        let concerns = |(request, name): &(&str, &str)| requests.iter().any(|one| one == request || one == name);
        if requests.is_empty() || names.iter().any(concerns) {
            all.push(DeviceAllocationConfiguration {
                opaque: config.opaque.clone(),
                requests: config.requests.clone(),
                source: "FromClaim".to_owned(),
            });
        }
    }
    // An empty request list means all requests.
    let count = requests(claim).count();
    for config in &mut all {
        config.requests = config.requests.take().filter(|requests| !requests.is_empty() && requests.len() != count);
    }
    all
}

/// Where the devices can be used: `None` is everywhere.
fn selector<'a>(candidates: impl Iterator<Item = Candidate<'a>>, node: &NodeInfo) -> Option<NodeSelector> {
    let mut term = NodeSelectorTerm::default();
    let add = |to: &mut Option<Vec<NodeSelectorRequirement>>, from: &Option<Vec<NodeSelectorRequirement>>| {
        for requirement in from.iter().flatten() {
            let known = to.get_or_insert_default();
            if !known.contains(requirement) {
                known.push(requirement.clone());
            }
        }
    };
    for Candidate { slice, device, .. } in candidates {
        let (name, selector) = match slice.spec.per_device_node_selection {
            Some(true) => (&device.node_name, &device.node_selector),
            _ => (&slice.spec.node_name, &slice.spec.node_selector),
        };
        if name.is_some() || device.binds_to_node == Some(true) {
            let here = NodeSelectorRequirement {
                key: "metadata.name".to_owned(),
                operator: "In".to_owned(),
                values: Some(vec![node.name().to_owned()]),
            };
            let term = NodeSelectorTerm { match_fields: Some(vec![here]), match_expressions: None };
            return Some(NodeSelector { node_selector_terms: vec![term] });
        }
        for one in selector.iter().flat_map(|selector| &selector.node_selector_terms) {
            add(&mut term.match_fields, &one.match_fields);
            add(&mut term.match_expressions, &one.match_expressions);
        }
    }
    (term != NodeSelectorTerm::default()).then(|| NodeSelector { node_selector_terms: vec![term] })
}
