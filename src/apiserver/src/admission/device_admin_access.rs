//! Allows DRA admin access to devices only in namespaces that have the admin-access label.

use k8s_openapi::api::core::v1::Namespace;
use objects::field::{Errors, Path};
use objects::status::{Status, quote};
use serde_json::Value;

use super::{AdmissionContext, AdmissionOperation};
use crate::{
    state::store,
    support::{encoded::meta_str, keys},
};

const LABEL: &str = "resource.kubernetes.io/admin-access";
const LABEL_REQUIRED_MESSAGE: &str = "admin access to devices requires the `resource.kubernetes.io/admin-access: true` label on the \
                      containing namespace";

pub(super) async fn validate(review: &AdmissionContext<'_>, object: &Value) -> Result<(), Status> {
    let (list, field) = match (review.scope.subresource, review.operation) {
        ("", AdmissionOperation::Create) if review.is("resource.k8s.io", "resourceclaimtemplates") => {
            ("/spec/spec/devices/requests", "spec.spec.devices.requests")
        }
        ("", AdmissionOperation::Create) => ("/spec/devices/requests", "spec.devices.requests"),
        ("status", _) if review.old.is_some_and(|old| old.pointer("/status/allocation").is_none()) => {
            ("/status/allocation/devices/results", "status.allocation.devices.results")
        }
        _ => return Ok(()),
    };
    let entries = object.pointer(list).and_then(Value::as_array).into_iter().flatten().enumerate();
    let needs_admin = |entry: &Value| entry["adminAccess"] == true || entry["exactly"]["adminAccess"] == true;
    let needs_admin: Vec<usize> = entries.filter(|(_, entry)| needs_admin(entry)).map(|(n, _)| n).collect();
    if needs_admin.is_empty() || is_allowed(review).await? {
        return Ok(());
    }
    let (mut errors, path) = (Errors::default(), Path::root(field));
    for n in needs_admin {
        errors.forbidden(&path.index(n).child("adminAccess"), LABEL_REQUIRED_MESSAGE);
    }
    Err(Status::invalid(review.scope.resource.qualified_kind(), meta_str(object, "name"), errors.as_slice()))
}

async fn is_allowed(review: &AdmissionContext<'_>) -> Result<bool, Status> {
    let name = review.scope.namespace;
    if let Some(entry) = review.api.watch_cache.kind("namespaces")?.get(name) {
        return Ok(entry.projection.labels.get(LABEL) == Some("true"));
    }
    // The namespace may be too new for the cache, so read the store.
    let stored = store::read(review.api, &keys::object("namespaces", "", name)).await?;
    let stored = stored.ok_or_else(|| Status::internal(format!("failed to lookup namespace {}", quote(name))))?;
    let namespace: Namespace = serde_json::from_slice(&stored.value).map_err(Status::internal)?;
    Ok(namespace.metadata.labels.unwrap_or_default().get(LABEL).is_some_and(|value| value == "true"))
}
