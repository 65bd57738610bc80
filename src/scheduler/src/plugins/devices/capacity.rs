//! Consumable capacity: how much of a device a request consumes after rounding by the request policy, and whether that
//! much is free.

use k8s_openapi::api::resource::v1::{Device, DeviceCapacity};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as Wire;
use objects::devices::qualified;
use objects::quantity::Quantity;
use std::collections::{BTreeMap, HashMap};

/// Amounts by domain and name.
pub(super) type Consumed<'a> = HashMap<(&'a str, &'a str), Quantity>;

/// The amount of each capacity that a request consumes, by the device's capacity names. `None` if the device cannot
/// satisfy the request.
pub(super) fn consumed_by_request<'a>(
    driver: &'a str,
    device: &'a Device,
    requested: Option<&BTreeMap<String, Wire>>,
) -> Option<BTreeMap<&'a str, Quantity>> {
    let mut wanted: HashMap<(&str, &str), Quantity> = HashMap::new();
    for (name, amount) in requested.into_iter().flatten() {
        wanted.insert(qualified(name, driver), Quantity::of(amount));
    }
    let mut taken = BTreeMap::new();
    for (name, capacity) in device.capacity.iter().flatten() {
        let amount = rounded(wanted.remove(&qualified(name, driver)), capacity)?;
        taken.insert(name.as_str(), amount);
    }
    // Any remaining entry is a capacity that the device lacks.
    wanted.is_empty().then_some(taken)
}

/// Whether enough capacity remains, given that other allocations consume `used`.
pub(super) fn has_remaining(
    driver: &str,
    device: &Device,
    taken: &BTreeMap<&str, Quantity>,
    used: impl Fn((&str, &str)) -> Quantity,
) -> bool {
    device.capacity.iter().flatten().all(|(name, capacity)| {
        let taken = taken.get(name.as_str()).copied().unwrap_or_default();
        used(qualified(name, driver)) + taken <= Quantity::of(&capacity.value)
    })
}

/// The whole capacity, the policy's default, or the requested amount rounded up.
fn rounded(requested: Option<Quantity>, capacity: &DeviceCapacity) -> Option<Quantity> {
    let policy = capacity.request_policy.as_ref();
    let Some(requested) = requested else {
        let default = policy.and_then(|policy| policy.default.as_ref());
        return Some(Quantity::of(default.unwrap_or(&capacity.value)));
    };
    let Some(policy) = policy else { return Some(requested) };
    if let Some(range) = &policy.valid_range {
        let least = Quantity::of(&range.min);
        let above = (requested - least).max(Quantity::ZERO);
        let amount = least + range.step.as_ref().map_or(above, |step| above.round_up_to(Quantity::of(step)));
        return Some(amount).filter(|amount| range.max.as_ref().is_none_or(|most| *amount <= Quantity::of(most)));
    }
    let values = policy.valid_values.as_deref().unwrap_or_default();
    if values.is_empty() {
        return Some(requested);
    }
    values.iter().map(Quantity::of).filter(|value| *value >= requested).min()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn consumed(policy: Value, requested: Value) -> Option<String> {
        let device = json!({"name": "d", "capacity": {"memory": {"value": "10Gi", "requestPolicy": policy}}});
        let device: Device = serde_json::from_value(device).unwrap();
        let requested: BTreeMap<String, Wire> = serde_json::from_value(requested).unwrap();
        consumed_by_request("v.com", &device, Some(&requested)).map(|taken| taken["memory"].to_string())
    }

    #[test]
    fn rounds_up_by_request_policy() {
        let some = |text: &str| Some(text.to_owned());
        assert_eq!(consumed(Value::Null, json!({})), some("10Gi"), "nothing said is all of it");
        assert_eq!(consumed(Value::Null, json!({"memory": "3Gi"})), some("3Gi"));
        assert_eq!(consumed(Value::Null, json!({"v.com/memory": "3Gi"})), some("3Gi"));
        assert_eq!(consumed(Value::Null, json!({"speed": "3"})), None);
        let range = json!({"default": "1Gi", "validRange": {"min": "1Gi", "step": "2Gi", "max": "7Gi"}});
        assert_eq!(consumed(range.clone(), json!({})), some("1Gi"));
        assert_eq!(consumed(range.clone(), json!({"memory": "1"})), some("1Gi"));
        assert_eq!(consumed(range.clone(), json!({"memory": "4Gi"})), some("5Gi"));
        assert_eq!(consumed(range, json!({"memory": "8Gi"})), None);
        let values = json!({"default": "1Gi", "validValues": ["1Gi", "4Gi"]});
        assert_eq!(consumed(values.clone(), json!({"memory": "2Gi"})), some("4Gi"));
        assert_eq!(consumed(values, json!({"memory": "5Gi"})), None);
    }
}
