//! POST: decode, admit, prepare, validate, write if absent.

use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use bytes::Bytes;
use http::Response;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use objects::{
    names,
    status::{Reason, Status},
    strategy::{Context, User as StrategyUser, check_view},
};
use serde_json::Value;
use storage::{Durability, Revision};

use super::{body, offload};
use crate::{
    access::{authn::User, authz::Attributes},
    admission::{
        self, AdmissionContext, AdmissionOperation, Api, OperationOptions, owner_references,
        quota::{self, QuotaLock},
    },
    persistence::{convert, crd::converter},
    state::{
        conversion,
        request_scope::{RequestScope, WriteOptions},
        store::{self, ConditionalWrite, WriteOutcome},
    },
    support::{
        body::Body,
        encoded::{self, meta_str},
        keys, negotiate,
    },
    verbs::{managed_fields, request_context::RequestContext, respond, storage_quota},
};

/// The maximum number of attempts to find a free name for `generateName`.
const MAX_NAME_ATTEMPTS: usize = 8;
/// How often a create is attempted while other requests take its addresses, ports or quota.
const MAX_CONFLICT_ATTEMPTS: usize = 32;

/// Serves a POST to a collection.
pub(crate) async fn create(call: &mut RequestContext, scope: &RequestScope<'_>) -> Result<Response<Body>, Status> {
    let bytes = body::read(call).await?;
    offload::run(call.api.limiter.for_long_work(), bytes.len(), Box::pin(create_from(call, scope, &bytes))).await
}

async fn create_from(
    call: &mut RequestContext,
    scope: &RequestScope<'_>,
    bytes: &Bytes,
) -> Result<Response<Body>, Status> {
    let options = WriteOptions::from_request(call)?;
    let object = body::object_of(call, scope, bytes)?;
    check_namespace(scope, &object)?;
    // Retries are rare, so parsing the body again costs less than keeping a copy.
    let kind = negotiate::body_kind(call.headers());
    let again = || body::reparse(kind, &scope.resource, bytes);
    let created = create_with(&call.api, &call.user, scope, object, &again, &options, &mut call.warnings).await?;
    match created {
        Created::Stored(bytes, revision) => respond::stored(call, 201, &scope.resource, &bytes, revision),
        Created::DryRun(value) => {
            let form = negotiate::response_format(call.headers(), &call.query, !scope.resource.kind.custom)?;
            respond::object(call, 201, &scope.resource, convert::from_stored(&scope.resource, value)?, form)
        }
    }
}

fn check_namespace(scope: &RequestScope<'_>, object: &Value) -> Result<(), Status> {
    let given = meta_str(object, "namespace");
    if scope.resource.kind.is_namespaced() && !given.is_empty() && given != scope.namespace {
        return Err(Status::bad_request(
            "the namespace of the provided object does not match the namespace sent on the request",
        ));
    }
    Ok(())
}

fn check_version(object: &Value) -> Result<(), Status> {
    let is_given = meta_str(object, "resourceVersion").parse::<u64>().is_ok_and(|version| version != 0);
    if is_given {
        let why = "resourceVersion should not be set on objects to be created";
        return Err(Status::custom(500, Reason::Unknown, why));
    }
    Ok(())
}

/// A new object.
pub(crate) enum Created {
    Stored(Bytes, Revision),
    /// The object that a dry run would have stored.
    DryRun(Value),
}

/// The user attributes that strategies may record.
pub(crate) fn strategy_user(user: &User) -> StrategyUser {
    StrategyUser {
        name: user.name.clone(),
        uid: user.uid.clone(),
        groups: user.groups.clone(),
        extra: user.extra.iter().map(|(key, values)| (key.clone(), values.clone())).collect(),
    }
}

/// Creates an object that is in the storage version. A scope with a name means a PUT or server-side apply that found no
/// object, which also needs the `create` verb.
pub(crate) async fn create_object(
    api: &Api,
    user: &User,
    scope: &RequestScope<'_>,
    object: Value,
    options: &WriteOptions,
    warnings: &mut Vec<String>,
) -> Result<Created, Status> {
    let again = || -> Result<Value, Status> { Ok(object.clone()) };
    create_with(api, user, scope, object.clone(), &again, options, warnings).await
}

/// Like [`create_object`]. `again` returns the same object for each retry.
async fn create_with(
    api: &Api,
    user: &User,
    scope: &RequestScope<'_>,
    mut object: Value,
    again: &(impl Fn() -> Result<Value, Status> + Sync),
    options: &WriteOptions,
    warnings: &mut Vec<String>,
) -> Result<Created, Status> {
    if !scope.name.is_empty() {
        let attributes = Attributes {
            verb: "create",
            group: &scope.resource.kind.group,
            resource: &scope.resource.kind.plural,
            namespace: scope.namespace,
            name: scope.name,
            ..Attributes::for_user(user)
        };
        api.authz.require(&attributes).await?;
    }
    let generated = meta_str(&object, "name").is_empty() && !meta_str(&object, "generateName").is_empty();
    let tries = if generated { MAX_NAME_ATTEMPTS } else { 1 };
    // A PUT or apply legitimately carries the resourceVersion that the client saw.
    let version_check = if scope.name.is_empty() { check_version(&object) } else { Ok(()) };
    let mut attempt = 0;
    loop {
        attempt += 1;
        let PreparedObject { value, name, bytes, stored, quota_lock } =
            prepare(api, user, scope, object, options, warnings).await?;
        if let Some(trail) = &options.trail {
            trail.record_created_name(&name);
        }
        let resource = &scope.resource;
        if options.dry_run {
            return match store::read(api, &keys::object(resource.prefix(), scope.namespace, &name)).await? {
                Some(_) => Err(Status::already_exists(resource.qualified(), &name)),
                None => Ok(Created::DryRun(value)),
            };
        }
        // Upstream's storage layer makes these checks after admission. A dry run skips them.
        version_check.clone()?;
        storage_quota::check(api, user, scope, None, &bytes)?;
        let key = keys::object(resource.prefix(), scope.namespace, &name);
        let mut extra = api.allocators.record_changes(resource, Some(&value), None)?;
        quota_lock.iter().for_each(|quota_lock| quota_lock.guard(&mut extra));
        let contended = !extra.is_empty();
        let write = ConditionalWrite { key: key.clone(), value: stored, expected: 0, durability: Durability::Synced };

        // Many requests can wait for the store at once. Memory that is freed now is reused while it is in the CPU cache.
        drop(value);
        match store::write_as_is(api, resource, write, extra).await? {
            WriteOutcome::At(revision) => {
                if quota_lock.is_some() {
                    api.watch_cache.wait_for(revision).await?;
                }
                return Ok(Created::Stored(bytes, revision));
            }
            WriteOutcome::Conflict if attempt < tries => {}
            // The conflict was on an address, port or quota, not on the name.
            WriteOutcome::Conflict
                if contended && attempt < MAX_CONFLICT_ATTEMPTS && store::read(api, &key).await?.is_none() => {}
            WriteOutcome::Conflict if generated => {
                return Err(Status::generated_name_taken(resource.qualified(), &name));
            }
            WriteOutcome::Conflict => return Err(Status::already_exists(resource.qualified(), &name)),
        }
        object = again()?;
    }
}

/// A new object that is ready to be written.
struct PreparedObject {
    value: Value,
    name: String,
    /// Encoded in the request's version.
    bytes: Bytes,
    /// Encoded in the storage version.
    stored: Bytes,
    /// Held until the object is stored and visible in the cache.
    quota_lock: Option<QuotaLock>,
}

/// Runs all steps that precede the write.
async fn prepare(
    api: &Api,
    user: &User,
    scope: &RequestScope<'_>,
    object: Value,
    options: &WriteOptions,
    warnings: &mut Vec<String>,
) -> Result<PreparedObject, Status> {
    // Recent writes through any server must be visible: namespaces, LimitRanges, quotas and allocated addresses.
    api.watch_cache.barrier().await?;
    let strategy = &*scope.resource.strategy;
    storage_quota::check_before_decoding(user, scope, None, &object)?;
    let mut draft = strategy.draft(object)?;
    let metadata = draft.metadata_mut()?;
    scope.set_namespace(metadata);
    owner_references::remove_duplicates(metadata, owner_references::DuplicateSource::Request, warnings);
    // If a client sends these fields, it copied them from another object.
    for name in ["uid", "creationTimestamp", "deletionTimestamp", "deletionGracePeriodSeconds", "selfLink"] {
        metadata.remove(name);
    }
    managed_fields::record_create(&scope.resource, &mut draft, &options.field_manager)?;
    let mut review = AdmissionContext {
        api,
        user,
        scope,
        operation: AdmissionOperation::Create,
        options: OperationOptions::Write(options),
        old: None,
        warnings,
        trail: options.trail.as_ref(),
        pod: OnceLock::new(),
    };
    admission::mutate(&mut review, &mut draft).await?;
    api.allocators.assign(api, &scope.resource, &mut draft, None)?;
    let uid = uuid::Uuid::new_v4().to_string();
    let suffix = names::suffix(rand::random());
    let requester = strategy_user(user);
    let found = Mutex::default();
    let context = Context {
        namespace: scope.resource.kind.is_namespaced().then_some(scope.namespace),
        name: None,
        now: Timestamp::now(),
        uid: &uid,
        name_suffix: &suffix,
        user: Some(&requester),
        warnings: Some(&found),
    };
    let made = strategy.finish(draft, &context);
    review.warnings.append(&mut found.into_inner().unwrap_or_else(PoisonError::into_inner));
    let mut made = made?;
    if let Some(pod) = made.take_typed::<Pod>() {
        let pod: Arc<Pod> = Arc::from(pod);
        review.pod = OnceLock::from(pod);
    }
    let value = made.into_tree()?;
    check_view(&scope.resource.kind, &value, None)?;
    admission::validate(&mut review, Some(&value)).await?;
    let resource = &scope.resource;
    let bytes = encoded::encode(&value, converter::working_version(resource), &resource.kind.kind)?;
    // Convert before taking the quota lock, because the webhook may be slow.
    let stored =
        if options.dry_run { bytes.clone() } else { conversion::to_storage_version(api, resource, &bytes).await? };
    let quota_lock = quota::validate(&review, &value).await?;
    let name = meta_str(&value, "name").to_owned();
    Ok(PreparedObject { value, name, bytes, stored, quota_lock })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn rejects_resource_version_on_create() {
        let check = |version: &str| check_version(&json!({"metadata": {"resourceVersion": version}}));
        assert!(check("").is_ok() && check("0").is_ok());
        let refused = check("7").unwrap_err();
        assert_eq!(refused.to_string(), "resourceVersion should not be set on objects to be created");
    }
}
