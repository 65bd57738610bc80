//! Who may write which part of a claim's status, as upstream has it since 1.36 (DRAResourceClaimGranularStatusAuthorization): what was given,
//! and to whom, takes the right to `resourceclaims/binding`; what a driver says of its devices, that to `resourceclaims/driver` by the
//! driver's name. There is no such part of a claim: these are names of rights, beside that to `resourceclaims/status`.

use std::collections::{BTreeSet, HashMap};

use k8s_openapi::api::resource::v1::{AllocatedDeviceStatus, AllocationResult, ResourceClaimStatus};
use objects::{
    decode::decode_ref,
    field::{Errors, Path},
    status::Status,
};
use serde_json::Value;

use super::{Options, Review};
use crate::{
    access::{authn::User, authz::Attributes},
    plain::encoded::meta_str,
};

const NODE_NAME: &str = "authentication.kubernetes.io/node-name";

pub(super) async fn validate(review: &Review<'_>, object: &Value) -> Result<(), Status> {
    let (Some(old), "status") = (review.old, review.place.subresource) else { return Ok(()) };
    let (new, old) = (status_of(object)?, status_of(old)?);
    let verb = match review.options {
        Options::Write(options) if options.patches => "patch",
        _ => "update",
    };
    let (mut errors, path) = (Errors::default(), Path::root("status"));
    if new.allocation != old.allocation || new.reserved_for != old.reserved_for {
        let wanted = Attributes { verb, subresource: "binding", ..claims(review) };
        if let Err(refusal) = review.api.authz.require(&wanted).await {
            let why = format!(
                "changing status.allocation or status.reservedFor requires resource=\"resourceclaims/binding\", verb=\"{verb}\" permission: {refusal}"
            );
            errors.forbidden(&path.child("allocation"), &why);
        }
    }
    // What is said of devices that are given back goes with them.
    if let Some(allocation) = &new.allocation {
        let verbs = verbs(review.user, allocation, verb);
        for driver in changed_drivers(&new, &old) {
            if let Err(refusal) = may_speak_for(review, driver, &verbs).await {
                let why = format!(
                    "changing status.devices requires resource=\"resourceclaims/driver\", verb=\"[{}]\" permission: {refusal}",
                    verbs.join(" ")
                );
                errors.forbidden(&path.child("devices"), &why);
            }
        }
    }
    if errors.is_empty() {
        return Ok(());
    }
    Err(Status::invalid(review.place.resource.qualified_kind(), meta_str(object, "name"), errors.as_slice()))
}

/// A claim's status, where nothing and an empty list are one.
fn status_of(claim: &Value) -> Result<ResourceClaimStatus, Status> {
    decode_ref(&claim["status"]).map_err(Status::internal)
}

/// All claims of the cluster, for a verb and a part to fill in.
fn claims<'r>(review: &'r Review<'_>) -> Attributes<'r> {
    let kind = &review.place.resource.kind;
    Attributes { group: &kind.group, version: &kind.version, resource: &kind.plural, ..Attributes::of(review.user) }
}

/// Whether one of these verbs is allowed for a driver; else why the first is not.
async fn may_speak_for(review: &Review<'_>, driver: &str, verbs: &[String]) -> Result<(), Status> {
    let mut refusal = Ok(());
    for verb in verbs {
        let namespace = review.place.namespace;
        let wanted = Attributes { verb, subresource: "driver", namespace, name: driver, ..claims(review) };
        match review.api.authz.require(&wanted).await {
            Ok(_) => return Ok(()),
            Err(refused) => refusal = refusal.and(Err(refused)),
        }
    }
    refusal
}

/// Any of which will do: a driver on the node that the devices are on may have a right for these alone.
fn verbs(user: &User, allocation: &AllocationResult, verb: &str) -> Vec<String> {
    let own = user.extra.get(NODE_NAME).filter(|_| user.service_account().is_some());
    let is_there = node_of(allocation).is_some_and(|node| own.is_some_and(|names| *names == [node]));
    let associated = is_there.then(|| format!("associated-node:{verb}"));
    associated.into_iter().chain([format!("arbitrary-node:{verb}")]).collect()
}

/// The only node on which the devices can be used, if there is but one.
fn node_of(allocation: &AllocationResult) -> Option<&str> {
    let [term] = allocation.node_selector.as_ref()?.node_selector_terms.as_slice() else { return None };
    let [field] = term.match_fields.as_deref()? else { return None };
    let [name] = field.values.as_deref()? else { return None };
    let is_name = field.key == "metadata.name" && field.operator == "In";
    (is_name && term.match_expressions.as_ref().is_none_or(Vec::is_empty)).then_some(name.as_str())
}

/// Drivers of whose devices something else is said than before, or nothing more.
fn changed_drivers<'s>(new: &'s ResourceClaimStatus, old: &'s ResourceClaimStatus) -> BTreeSet<&'s str> {
    fn id(device: &AllocatedDeviceStatus) -> (&str, &str, &str, Option<&str>) {
        (&device.driver, &device.pool, &device.device, device.share_id.as_deref())
    }
    let mut left: HashMap<_, _> = old.devices.iter().flatten().map(|device| (id(device), device)).collect();
    let mut changed = BTreeSet::new();
    for device in new.devices.iter().flatten() {
        if left.remove(&id(device)) != Some(device) {
            changed.insert(device.driver.as_str());
        }
    }
    changed.extend(left.values().map(|device| device.driver.as_str()));
    changed
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn who_says_something_else_of_a_device_speaks_for_its_driver() {
        let status = |devices: &[(&str, &str, &str)]| {
            let device = |(driver, device, data): &(&str, &str, &str)| json!({"driver": driver, "pool": "p", "device": device, "data": {"x": data}});
            let devices: Vec<Value> = devices.iter().map(device).collect();
            status_of(&json!({"status": {"devices": devices}})).unwrap()
        };
        let old = status(&[("a", "1", "x"), ("b", "1", "x")]);
        let changed =
            |new: &[(&str, &str, &str)]| changed_drivers(&status(new), &old).into_iter().collect::<Vec<_>>().join(" ");
        assert_eq!(changed(&[("b", "1", "x"), ("a", "1", "x")]), "");
        assert_eq!(changed(&[("a", "1", "y"), ("b", "1", "x")]), "a");
        assert_eq!(changed(&[("a", "1", "x")]), "b");
        assert_eq!(changed(&[("a", "1", "x"), ("b", "1", "x"), ("c", "1", "x")]), "c");
        assert_eq!(changed(&[("a", "1", "y"), ("a", "1", "x"), ("b", "1", "x")]), "a", "said twice");
    }

    #[test]
    fn a_driver_on_the_node_of_the_devices_needs_a_right_for_that_node_alone() {
        let allocation = |terms: Value| -> AllocationResult {
            serde_json::from_value(json!({"nodeSelector": {"nodeSelectorTerms": terms}})).unwrap()
        };
        let on = |node: &str| json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": [node]}]});
        let mut driver = User::new("system:serviceaccount:d:driver", ["system:serviceaccounts"]);
        driver.extra.insert(NODE_NAME.to_owned(), vec!["n1".to_owned()]);
        let both = ["associated-node:patch", "arbitrary-node:patch"];
        assert_eq!(verbs(&driver, &allocation(json!([on("n1")])), "patch"), both);
        assert_eq!(verbs(&driver, &allocation(json!([on("n2")])), "patch"), both[1..]);
        assert_eq!(verbs(&driver, &allocation(json!([on("n1"), on("n2")])), "patch"), both[1..]);
        driver.name = "jane".to_owned();
        assert_eq!(verbs(&driver, &allocation(json!([on("n1")])), "patch"), both[1..]);
    }
}
