//! Admin access to devices that others have: only from namespaces whose label allows it.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::Namespace;
use objects::field::{Errors, Path};
use objects::status::{Status, quote};
use serde_json::Value;

use super::{Operation, Review};
use crate::{
    plain::{encoded::meta_str, keys},
    state::store,
};

const LABEL: &str = "resource.kubernetes.io/admin-access";
const WANTED: &str = "admin access to devices requires the `resource.kubernetes.io/admin-access: true` label on the \
                      containing namespace";

pub(super) async fn validate(review: &Review<'_>, object: &Value) -> Result<(), Status> {
    let (list, field) = match (review.place.subresource, review.operation) {
        ("", Operation::Create) if review.is("resource.k8s.io", "resourceclaimtemplates") => {
            ("/spec/spec/devices/requests", "spec.spec.devices.requests")
        }
        ("", Operation::Create) => ("/spec/devices/requests", "spec.devices.requests"),
        ("status", _) if review.old.is_some_and(|old| old.pointer("/status/allocation").is_none()) => {
            ("/status/allocation/devices/results", "status.allocation.devices.results")
        }
        _ => return Ok(()),
    };
    let entries = object.pointer(list).and_then(Value::as_array).into_iter().flatten().enumerate();
    let asking = |entry: &Value| entry["adminAccess"] == true || entry["exactly"]["adminAccess"] == true;
    let asking: Vec<usize> = entries.filter(|(_, entry)| asking(entry)).map(|(n, _)| n).collect();
    if asking.is_empty() || is_allowed(review).await? {
        return Ok(());
    }
    let (mut errors, path) = (Errors::default(), Path::root(field));
    for n in asking {
        errors.forbidden(&path.index(n).child("adminAccess"), WANTED);
    }
    Err(Status::invalid(review.place.resource.qualified_kind(), meta_str(object, "name"), errors.as_slice()))
}

async fn is_allowed(review: &Review<'_>) -> Result<bool, Status> {
    let name = review.place.namespace;
    let allows = |labels: &BTreeMap<String, String>| labels.get(LABEL).is_some_and(|value| value == "true");
    if let Some(entry) = review.api.hub.kind("namespaces")?.get(name) {
        return Ok(allows(&entry.projection.labels));
    }
    // Perhaps made a moment ago: the store knows.
    let stored = store::read(review.api, &keys::object("namespaces", "", name)).await?;
    let stored = stored.ok_or_else(|| Status::internal(format!("failed to lookup namespace {}", quote(name))))?;
    let namespace: Namespace = serde_json::from_slice(&stored.value).map_err(Status::internal)?;
    Ok(allows(&namespace.metadata.labels.unwrap_or_default()))
}
