//! Resolves the requests of ResourceClaims: DeviceClasses are looked up and selectors compiled. A request has one
//! alternative, or several with `firstAvailable`.

use crate::devices::DeviceCache;
use k8s_openapi::api::resource::v1::{
    CapacityRequirements, DeviceClass, DeviceRequest, DeviceSelector, DeviceToleration, ResourceClaim,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as Wire;
use objects::devices::selector::Selector;
use std::collections::BTreeMap;
use std::sync::Arc;

#[derive(Debug)]
pub(super) struct ResolvedRequest<'c> {
    /// The index of the claim.
    pub(super) claim: usize,
    pub(super) request: &'c str,
    pub(super) choices: Vec<RequestAlternative<'c>>,
}

#[derive(Debug)]
pub(super) struct RequestAlternative<'c> {
    /// `request`, or `request/alternative`.
    pub(super) name: String,
    pub(super) class: &'c DeviceClass,
    /// Those of the class first.
    pub(super) selectors: Vec<Arc<Selector>>,
    pub(super) tolerations: &'c [DeviceToleration],
    pub(super) capacity: Option<&'c BTreeMap<String, Wire>>,
    pub(super) admin: bool,
    /// How many devices; `None`: all that fit.
    pub(super) count: Option<usize>,
}

struct RawRequest<'c> {
    name: String,
    class: &'c str,
    selectors: Option<&'c Vec<DeviceSelector>>,
    tolerations: Option<&'c Vec<DeviceToleration>>,
    capacity: Option<&'c CapacityRequirements>,
    admin: bool,
    mode: Option<&'c String>,
    count: Option<i64>,
}

fn raw_requests(request: &DeviceRequest) -> Vec<RawRequest<'_>> {
    if let Some(exact) = &request.exactly {
        return vec![RawRequest {
            name: request.name.clone(),
            class: &exact.device_class_name,
            selectors: exact.selectors.as_ref(),
            tolerations: exact.tolerations.as_ref(),
            capacity: exact.capacity.as_ref(),
            admin: exact.admin_access == Some(true),
            mode: exact.allocation_mode.as_ref(),
            count: exact.count,
        }];
    }
    let alternatives = request.first_available.iter().flatten();
    let raw = alternatives.map(|one| RawRequest {
        name: format!("{}/{}", request.name, one.name),
        class: &one.device_class_name,
        selectors: one.selectors.as_ref(),
        tolerations: one.tolerations.as_ref(),
        capacity: one.capacity.as_ref(),
        admin: false,
        mode: one.allocation_mode.as_ref(),
        count: one.count,
    });
    raw.collect()
}

pub(super) fn requests(claim: &ResourceClaim) -> impl Iterator<Item = &DeviceRequest> {
    objects::devices::device_requests(claim).into_iter().flat_map(|devices| devices.requests.iter().flatten())
}

/// The error for the first DeviceClass that does not exist.
pub(super) fn missing_class(claim: &ResourceClaim, devices: &DeviceCache) -> Option<String> {
    let mut raw = requests(claim).flat_map(raw_requests);
    let missing = raw.find(|raw| !devices.classes.contains_key(raw.class))?;
    Some(format!("request {}: device class {} does not exist", missing.name, missing.class))
}

fn compile(
    devices: &DeviceCache,
    owner: &str,
    selectors: Option<&Vec<DeviceSelector>>,
) -> Result<Vec<Arc<Selector>>, String> {
    let selectors = selectors.into_iter().flatten().enumerate();
    let one = |(n, selector): (usize, &DeviceSelector)| match &selector.cel {
        Some(cel) => devices
            .selector(&cel.expression)
            .map_err(|error| format!("{owner}: selector #{n}: CEL compile error: {error}")),
        None => Err(format!("{owner}: selector #{n}: CEL expression empty (unsupported selector type?)")),
    };
    selectors.map(one).collect()
}

/// Resolves the requests of the claims from index `from` on, in order. This compiles their selectors, of which a claim
/// may have thousands.
///
/// # Errors
/// An invalid claim or class. The error applies to every node.
pub(super) fn resolve<'c>(
    claims: &[&'c ResourceClaim],
    from: usize,
    devices: &'c DeviceCache,
) -> Result<Vec<ResolvedRequest<'c>>, String> {
    let mut needs = Vec::new();
    for (n, claim) in claims.iter().enumerate().skip(from) {
        let name = claim.metadata.name.as_deref().unwrap_or_default();
        let owner = format!("claim {}/{name}", claim.metadata.namespace.as_deref().unwrap_or_default());
        for request in requests(claim) {
            let choices = raw_requests(request).into_iter().map(|raw| choice(raw, &owner, devices));
            needs.push(ResolvedRequest {
                claim: n,
                request: &request.name,
                choices: choices.collect::<Result<_, _>>()?,
            });
        }
    }
    Ok(needs)
}

fn choice<'c>(raw: RawRequest<'c>, owner: &str, devices: &'c DeviceCache) -> Result<RequestAlternative<'c>, String> {
    let missing = || format!("{owner}, request {}: could not retrieve device class {}", raw.name, raw.class);
    let class = devices.classes.get(raw.class).ok_or_else(missing)?;
    let of_class = class.spec.as_ref().and_then(|spec| spec.selectors.as_ref());
    let mut selectors = compile(devices, &format!("class {}", raw.class), of_class)?;
    selectors.extend(compile(devices, owner, raw.selectors)?);
    let all = raw.mode.is_some_and(|mode| mode == "All");
    // Any count above a claim's limit fails in the same way.
    let count = usize::try_from(raw.count.unwrap_or(1).max(1)).unwrap_or(usize::MAX);
    Ok(RequestAlternative {
        name: raw.name,
        class,
        selectors,
        tolerations: raw.tolerations.map_or(&[], Vec::as_slice),
        capacity: raw.capacity.and_then(|capacity| capacity.requests.as_ref()),
        admin: raw.admin,
        count: (!all).then_some(count),
    })
}
