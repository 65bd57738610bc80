//! The usage of extended resources by ResourceClaims. A device counts against its DeviceClass's extended resources,
//! whether a pod requests it by that name or through a claim.

use std::collections::BTreeMap;

use k8s_openapi::api::resource::v1::{DeviceClass, ResourceClaim};

use super::{DEVICE_CLASS, of_device_claim};
use crate::devices::{CLASS_RESOURCE, is_extended_claim, is_extended_resource, owner};
use crate::quantity::Quantity;
use crate::resources::{Amounts, add};

/// Whether the quota resource `name` counts ResourceClaims as well as pods.
#[doc(hidden)]
pub fn counts_claims(name: &str) -> bool {
    name.strip_prefix("requests.").is_some_and(is_extended_resource)
}

/// What a namespace's claims use in addition to its pods. `pod_usage` returns the usage of the named pod, which already
/// includes devices of the claim that the scheduler has created for that pod.
#[doc(hidden)]
pub fn of_claims<'a>(
    claims: impl IntoIterator<Item = &'a ResourceClaim>,
    classes: &[&DeviceClass],
    pod_usage: impl Fn(&str) -> Amounts,
) -> Amounts {
    let mut by_pod: BTreeMap<Option<&str>, Amounts> = BTreeMap::new();
    for claim in claims {
        let pod = owner(claim).filter(|_| is_extended_claim(claim)).map(|owner| owner.name.as_str());
        let used = by_pod.entry(pod).or_default();
        for (name, amount) in of_device_claim(claim) {
            let Some(name) = name.strip_suffix(DEVICE_CLASS) else { continue };
            let class = classes.iter().find(|class| class.metadata.name.as_deref() == Some(name));
            let explicit = class.and_then(|class| class.spec.as_ref()?.extended_resource_name.clone());
            for resource in explicit.into_iter().chain([format!("{CLASS_RESOURCE}{name}")]) {
                *used.entry(format!("requests.{resource}")).or_default() += amount;
            }
        }
    }
    let mut total = Amounts::new();
    for (pod, mut used) in by_pod {
        let counted = pod.map(&pod_usage).unwrap_or_default();
        for (name, amount) in &mut used {
            *amount = (*amount - counted.get(name).copied().unwrap_or_default()).max(Quantity::ZERO);
        }
        add(&mut total, &used);
    }
    total
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::devices::EXTENDED_CLAIM;

    #[test]
    fn the_devices_of_a_pod_are_subtracted_once() {
        let class = json!({"metadata": {"name": "gpu"}, "spec": {"extendedResourceName": "v.com/gpu"}});
        let class: DeviceClass = serde_json::from_value(class).unwrap();
        let claim = |count: i64, is_extended: bool| -> ResourceClaim {
            let owner = json!({"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": "u", "controller": true});
            let annotations = json!({EXTENDED_CLAIM: is_extended.to_string()});
            let requests = json!([{"name": "r", "exactly": {"deviceClassName": "gpu", "count": count}}]);
            let metadata = json!({"ownerReferences": [owner], "annotations": annotations});
            serde_json::from_value(json!({"metadata": metadata, "spec": {"devices": {"requests": requests}}})).unwrap()
        };
        let used = |claims: &[ResourceClaim]| {
            let used = of_claims(claims, &[&class], |_| [("requests.v.com/gpu".into(), "2".parse().unwrap())].into());
            ["requests.v.com/gpu", "requests.deviceclass.resource.kubernetes.io/gpu"].map(|name| used[name].value())
        };
        assert_eq!(used(&[claim(2, true)]), [0, 2]);
        assert_eq!(used(&[claim(2, true), claim(1, true)]), [1, 3]);
        assert_eq!(used(&[claim(1, true), claim(3, false)]), [3, 4]);
    }
}
