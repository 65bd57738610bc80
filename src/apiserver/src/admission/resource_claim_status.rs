//! Granular authorization of ResourceClaim status updates, as upstream since 1.36
//! (DRAResourceClaimGranularStatusAuthorization). Changing the allocation or `reservedFor` needs permission on
//! `resourceclaims/binding`. Changing a driver's device status needs permission on `resourceclaims/driver` with the
//! driver's name. These subresources exist only for authorization, and are needed in addition to
//! `resourceclaims/status`.

use std::collections::{BTreeSet, HashMap};

use k8s_openapi::api::resource::v1::{AllocatedDeviceStatus, AllocationResult, ResourceClaimStatus};
use objects::{
    decode::decode_ref,
    field::{Errors, Path},
    status::Status,
};
use serde_json::Value;

use super::{AdmissionContext, OperationOptions};
use crate::{
    access::{authn::User, authz::Attributes},
    support::encoded::meta_str,
};

const NODE_NAME: &str = "authentication.kubernetes.io/node-name";

pub(super) async fn validate(review: &AdmissionContext<'_>, object: &Value) -> Result<(), Status> {
    let (Some(old), "status") = (review.old, review.scope.subresource) else { return Ok(()) };
    let (new, old) = (status_of(object)?, status_of(old)?);
    let verb = match review.options {
        OperationOptions::Write(options) if options.is_patch => "patch",
        _ => "update",
    };
    let (mut errors, path) = (Errors::default(), Path::root("status"));
    if new.allocation != old.allocation || new.reserved_for != old.reserved_for {
        let attributes = Attributes { verb, subresource: "binding", ..claim_attributes(review) };
        if let Err(refusal) = review.api.authz.require(&attributes).await {
            let why = format!(
                "changing status.allocation or status.reservedFor requires resource=\"resourceclaims/binding\", verb=\"{verb}\" permission: {refusal}"
            );
            errors.forbidden(&path.child("allocation"), &why);
        }
    }
    // The status of deallocated devices is removed together with the allocation.
    if let Some(allocation) = &new.allocation {
        let verbs = verbs(review.user, allocation, verb);
        for driver in changed_drivers(&new, &old) {
            if let Err(refusal) = authorize_driver(review, driver, &verbs).await {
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
    Err(Status::invalid(review.scope.resource.qualified_kind(), meta_str(object, "name"), errors.as_slice()))
}

/// Decodes a claim's status, so that a missing list equals an empty one.
fn status_of(claim: &Value) -> Result<ResourceClaimStatus, Status> {
    decode_ref(&claim["status"]).map_err(Status::internal)
}

/// Base attributes for all ResourceClaims in the cluster. The caller sets the verb and subresource.
fn claim_attributes<'r>(review: &'r AdmissionContext<'_>) -> Attributes<'r> {
    let kind = &review.scope.resource.kind;
    Attributes {
        group: &kind.group,
        version: &kind.version,
        resource: &kind.plural,
        ..Attributes::for_user(review.user)
    }
}

/// Succeeds if any of the verbs is allowed for the driver. Otherwise returns the error for the first verb.
async fn authorize_driver(review: &AdmissionContext<'_>, driver: &str, verbs: &[String]) -> Result<(), Status> {
    let mut refusal = Ok(());
    for verb in verbs {
        let namespace = review.scope.namespace;
        let attributes =
            Attributes { verb, subresource: "driver", namespace, name: driver, ..claim_attributes(review) };
        match review.api.authz.require(&attributes).await {
            Ok(_) => return Ok(()),
            Err(refused) => refusal = refusal.and(Err(refused)),
        }
    }
    refusal
}

/// The verbs of which any one is sufficient. A driver on the devices' node may have permission for that node only.
fn verbs(user: &User, allocation: &AllocationResult, verb: &str) -> Vec<String> {
    let own = user.extra.get(NODE_NAME).filter(|_| user.service_account().is_some());
    let is_there = node_of(allocation).is_some_and(|node| own.is_some_and(|names| *names == [node]));
    let associated = is_there.then(|| format!("associated-node:{verb}"));
    associated.into_iter().chain([format!("arbitrary-node:{verb}")]).collect()
}

/// The node that the devices are allocated on, if the selector names exactly one.
fn node_of(allocation: &AllocationResult) -> Option<&str> {
    let [term] = allocation.node_selector.as_ref()?.node_selector_terms.as_slice() else { return None };
    let [field] = term.match_fields.as_deref()? else { return None };
    let [name] = field.values.as_deref()? else { return None };
    let is_name = field.key == "metadata.name" && field.operator == "In";
    (is_name && term.match_expressions.as_ref().is_none_or(Vec::is_empty)).then_some(name.as_str())
}

/// The drivers whose device status was changed, added or removed.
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
    fn finds_drivers_with_changed_device_status() {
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
    fn node_local_driver_needs_only_associated_node_verb() {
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
