//! DELETE of one object: it is removed immediately, or marked and left to its finalizers and grace period.

use std::sync::OnceLock;

use http::Response;
use jiff::Timestamp;
use objects::{
    status::Status,
    strategy::deletion::{self, DeleteOptions, Deletion},
};
use serde_json::Value;
use storage::{Durability, KeyValue};

use super::{body, options};
use crate::{
    access::{audit::request_context::AuditTrail, authn::User},
    admission::{self, AdmissionContext, AdmissionOperation, Api, OperationOptions},
    persistence::convert,
    state::{
        alloc::ExtraTxnOps,
        conversion,
        request_scope::RequestScope,
        store::{self, ConditionalWrite, WriteOutcome},
    },
    support::{
        body::Body,
        encoded::{self, meta_str},
        negotiate,
    },
    verbs::{request_context::RequestContext, respond},
};

const MAX_ATTEMPTS: usize = 32;
/// Resources whose deletion returns the object instead of a Status.
const RETURNS_OBJECT: [&str; 7] = [
    "pods",
    "services",
    "serviceaccounts",
    "persistentvolumes",
    "persistentvolumeclaims",
    "podtemplates",
    "resourcequotas",
];

/// The outcome of a delete.
pub(crate) enum Deleted {
    /// The object was removed from the store. Holds its last state.
    Gone(Value),
    /// The object is marked for deletion and waits for finalizers or its grace period.
    Marked(Value),
}

/// Serves a DELETE.
pub(crate) async fn delete(call: &mut RequestContext, scope: &RequestScope<'_>) -> Result<Response<Body>, Status> {
    let body = body::optional_value(call, "DeleteOptions").await?;
    let (options, dry_run) = options::delete_options(&call.query, body.as_ref())?;
    call.warnings.extend(options::default_propagation_warning(&scope.resource, &options));
    let deleted =
        delete_object(&call.api, &call.user, scope, &options, dry_run, &mut call.warnings, Some(&call.trail)).await?;
    let resource = &scope.resource;
    // Upstream returns 202 Accepted only to clients that use the deprecated `orphanDependents`.
    let is_awaited =
        matches!(deleted, Deleted::Marked(_)) && options::orphan_dependents(&call.query, body.as_ref()) == Some(false);
    let code = if is_awaited { 202 } else { 200 };
    match deleted {
        Deleted::Gone(value) if !RETURNS_OBJECT.contains(&resource.prefix()) => {
            let (uid, version) = (meta_str(&value, "uid"), meta_str(&value, "resourceVersion"));
            let status = Status::deleted(resource.qualified(), scope.name, uid).with_resource_version(version);
            let value = serde_json::to_value(&status).map_err(Status::internal)?;
            respond::value(call, 200, value)
        }
        Deleted::Gone(value) | Deleted::Marked(value) => {
            let form = negotiate::response_format(call.headers(), &call.query, !resource.kind.custom)?;
            respond::object(call, code, resource, convert::from_stored(resource, value)?, form)
        }
    }
}

/// Deletes one object as `user`. The server's own deletes have no audit `trail`.
pub(crate) async fn delete_object(
    api: &Api,
    user: &User,
    scope: &RequestScope<'_>,
    options: &DeleteOptions,
    dry_run: bool,
    warnings: &mut Vec<String>,
    trail: Option<&AuditTrail>,
) -> Result<Deleted, Status> {
    for _ in 0..MAX_ATTEMPTS {
        let kv = store::read_for_delete(api, scope).await?.ok_or_else(|| scope.not_found())?;
        let value = conversion::convert_for_delete(api, &scope.resource, &kv.value).await;
        let old = encoded::decode(&value, kv.mod_revision)?;
        // Check the preconditions first, so that admission never sees the wrong object.
        deletion::check_preconditions(&*scope.resource.strategy, &old, options)?;
        let mut review = AdmissionContext {
            api,
            user,
            scope,
            operation: AdmissionOperation::Delete,
            options: OperationOptions::Delete(options, dry_run),
            old: Some(&old),
            warnings,
            trail,
            pod: OnceLock::new(),
        };
        admission::validate(&mut review, None).await?;
        if let Some(done) = remove_or_mark(api, scope, &kv, old, options, dry_run).await? {
            return Ok(done);
        }
    }
    Err(Status::modified(scope.resource.qualified(), scope.name))
}

/// Deletes an object without admission or conversion webhooks.
pub(crate) async fn delete_without_admission(api: &Api, scope: &RequestScope<'_>) -> Result<(), Status> {
    for _ in 0..MAX_ATTEMPTS {
        let Some(kv) = store::read_for_delete(api, scope).await? else { return Ok(()) };
        let old = encoded::decode(&kv.value, kv.mod_revision)?;
        if remove_or_mark(api, scope, &kv, old, &DeleteOptions::default(), false).await?.is_some() {
            return Ok(());
        }
    }
    Err(Status::modified(scope.resource.qualified(), scope.name))
}

/// Removes or marks the object that was read. `None` on a conflict.
async fn remove_or_mark(
    api: &Api,
    scope: &RequestScope<'_>,
    kv: &KeyValue,
    old: Value,
    options: &DeleteOptions,
    dry_run: bool,
) -> Result<Option<Deleted>, Status> {
    let (resource, key) = (&scope.resource, kv.key.clone());
    Ok(match deletion::before_delete(&*resource.strategy, &old, options, Timestamp::now())? {
        Deletion::Unchanged => Some(Deleted::Marked(old)),
        Deletion::Remove if dry_run => Some(Deleted::Gone(old)),
        Deletion::Mark(value) if dry_run => Some(Deleted::Marked(value)),
        Deletion::Remove => {
            let extra = api.allocators.record_changes(resource, None, Some(&old))?;
            match store::remove(api, key, kv.mod_revision, extra).await? {
                WriteOutcome::At(revision) => Some(Deleted::Gone(encoded::with_revision(old, revision))),
                WriteOutcome::Conflict => None,
            }
        }
        Deletion::Mark(value) => {
            let bytes = conversion::encode_marked(resource, &kv.value, &value)?;
            let write =
                ConditionalWrite { key, value: bytes, expected: kv.mod_revision, durability: Durability::Synced };
            match store::write_as_is(api, resource, write, ExtraTxnOps::default()).await? {
                WriteOutcome::At(revision) => Some(Deleted::Marked(encoded::with_revision(value, revision))),
                WriteOutcome::Conflict => None,
            }
        }
    })
}
