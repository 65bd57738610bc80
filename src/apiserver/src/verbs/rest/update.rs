//! PUT, and the read-modify-write loop that all other changes use: patches, status, scale, evictions and bindings. It
//! is optimistic: the write is conditional on the store's mod revision.

use std::{
    sync::{Mutex, OnceLock, PoisonError},
    time::Duration,
};

use bytes::Bytes;
use http::Response;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::coordination::v1::LeaseSpec;
use objects::{
    decode::decode_ref,
    field::{BadValue, Errors, Path},
    protobuf::JsonShape,
    status::Status,
    strategy::{Context, Part, check_view, deletion},
    validation::IMMUTABLE,
};
use serde_json::Value;
use storage::{Durability, KeyValue, Revision};

use super::{
    body,
    create::{Created, create_object, strategy_user},
    offload, volume_relocation,
};
use crate::{
    access::authn::User,
    admission::{
        self, AdmissionContext, AdmissionOperation, Api, OperationOptions, owner_references,
        quota::{self, QuotaLock},
    },
    persistence::{convert, crd::converter, registry::Resource},
    state::{
        conversion,
        request_scope::{RequestScope, WriteOptions},
        store::{self, ConditionalWrite, WriteOutcome},
    },
    support::{
        body::Body,
        encoded::{self, meta_str},
        negotiate,
    },
    verbs::{managed_fields, request_context::RequestContext, respond, storage_quota},
};

/// How often a change without a resourceVersion precondition is attempted.
const MAX_ATTEMPTS: usize = 32;
/// How long an update that hit a conflict waits for the per-object lock. The limit prevents a deadlock when a webhook
/// modifies the object that it is reviewing.
const LOCK_TIMEOUT: Duration = Duration::from_secs(1);

/// The outcome of an update.
pub(crate) enum UpdateOutcome {
    Stored(Bytes, Revision),
    /// The update removed the last thing that a deletion was waiting for. This is the final state.
    Removed(Value),
    /// The object that a dry run would have stored.
    DryRun(Value),
}

/// The user and options of an update.
pub(crate) struct UpdateParams<'c> {
    pub(crate) api: &'c Api,
    pub(crate) user: &'c User,
    pub(crate) part: Part,
    pub(crate) options: &'c WriteOptions,
    pub(crate) mode: UpdateMode,
}

/// Where the new state came from, which determines how it is processed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum UpdateMode {
    /// A client's object, unprocessed.
    Plain,
    /// Derived from the stored state by a client's patch, and derived again after a conflict.
    Patched,
    /// Derived by server-side apply. Like `Patched`, but `managedFields` is already up to date.
    Applied,
    /// Derived by the server itself, again after a conflict, and written without admission.
    Direct,
}

impl UpdateMode {
    /// Whether a resourceVersion in the new state came from the client. A derived state has the stored one; if the
    /// patch itself names one, it fails to match on the retry.
    fn has_client_precondition(self) -> bool {
        self == Self::Plain
    }
}

/// Serves a PUT of an object or subresource.
pub(crate) async fn update(
    call: &mut RequestContext,
    scope: &RequestScope<'_>,
    part: Part,
) -> Result<Response<Body>, Status> {
    let bytes = body::read(call).await?;
    offload::run(call.api.limiter.for_long_work(), bytes.len(), Box::pin(replace(call, scope, part, &bytes))).await
}

async fn replace(
    call: &mut RequestContext,
    scope: &RequestScope<'_>,
    part: Part,
    bytes: &Bytes,
) -> Result<Response<Body>, Status> {
    let options = WriteOptions::from_request(call)?;
    let mut object = body::object_of(call, scope, bytes)?;
    check_name(scope, &object)?;
    let api = call.api.clone();
    let user = call.user.clone();
    let requested_version = meta_str(&object, "resourceVersion").to_owned();
    if part == Part::Main
        && scope.resource.strategy.facts().allow_create_on_update
        && requested_version.is_empty()
        && store::read(&api, &scope.store_key()).await?.is_none()
    {
        let created = create_object(&api, &user, scope, object, &options, &mut call.warnings).await?;
        return match created {
            Created::Stored(bytes, revision) => respond::stored(call, 201, &scope.resource, &bytes, revision),
            Created::DryRun(value) => respond_with(call, scope, UpdateOutcome::DryRun(value)),
        };
    }
    let change = UpdateParams { api: &api, user: &user, part, options: &options, mode: UpdateMode::Plain };
    let next = |_: &Value| -> Result<Value, Status> {
        // Check this only for an existing object, because NotFound is the more useful error.
        check_version_given(scope, &requested_version)?;
        // An update with a precondition is attempted only once.
        Ok(if is_precondition(&requested_version) { object.take() } else { object.clone() })
    };
    let outcome = apply(&change, scope, &mut call.warnings, next).await?;
    respond_with(call, scope, outcome)
}

/// Responds with the outcome of an update.
pub(crate) fn respond_with(
    call: &RequestContext,
    scope: &RequestScope<'_>,
    outcome: UpdateOutcome,
) -> Result<Response<Body>, Status> {
    match outcome {
        UpdateOutcome::Stored(bytes, revision) => respond::stored(call, 200, &scope.resource, &bytes, revision),
        UpdateOutcome::Removed(value) | UpdateOutcome::DryRun(value) => {
            let form = negotiate::response_format(call.headers(), &call.query, !scope.resource.kind.custom)?;
            respond::object(call, 200, &scope.resource, convert::from_stored(&scope.resource, value)?, form)
        }
    }
}

fn check_name(scope: &RequestScope<'_>, object: &Value) -> Result<(), Status> {
    let (name, namespace) = (meta_str(object, "name"), meta_str(object, "namespace"));
    if name.is_empty() {
        return Err(Status::bad_request("name must be provided"));
    }
    if name != scope.name {
        return Err(Status::bad_request(format!(
            "the name of the object ({name}) does not match the name on the URL ({})",
            scope.name
        )));
    }
    if scope.resource.kind.is_namespaced() && !namespace.is_empty() && namespace != scope.namespace {
        return Err(Status::bad_request(format!(
            "the namespace of the object ({namespace}) does not match the namespace on the URL ({})",
            scope.namespace
        )));
    }
    Ok(())
}

fn check_version_given(scope: &RequestScope<'_>, version: &str) -> Result<(), Status> {
    let strategy = &scope.resource.strategy;
    if version.is_empty() && !strategy.facts().allow_unconditional_update {
        let mut errors = Errors::default();
        let metadata = Path::root("metadata");
        errors.invalid(&metadata.child("resourceVersion"), 0_i64, "must be specified for an update");
        // Upstream names the resource here, although similar errors name the kind.
        return Err(Status::invalid(scope.resource.qualified(), scope.name, errors.as_slice()));
    }
    Ok(())
}

/// Reads the object, computes its new state with `next`, and writes that. Retries after a conflict, unless the new
/// state has a resourceVersion precondition.
pub(crate) async fn apply(
    change: &UpdateParams<'_>,
    scope: &RequestScope<'_>,
    warnings: &mut Vec<String>,
    mut next: impl FnMut(&Value) -> Result<Value, Status> + Send,
) -> Result<UpdateOutcome, Status> {
    let key = scope.store_key();
    let mut found = store::read(change.api, &key).await?;
    let mut object_lock = None;
    for _ in 0..MAX_ATTEMPTS {
        let mut kv = found.ok_or_else(|| scope.not_found())?;
        let is_outdated = conversion::is_outdated(&scope.resource, &kv.value);
        kv.value = conversion::to_request_version(change.api, &scope.resource, &kv.value).await?;
        let mut old = encoded::decode_for_update(&kv.value, kv.mod_revision)?;
        let outdated = convert::refresh_with_schema(&scope.resource, &mut old) || is_outdated;
        let renamed = match change.mode {
            UpdateMode::Applied => {
                let writer = (change.options.field_manager.as_str(), scope.subresource);
                managed_fields::convert_managed_fields(change.api, &scope.resource, &old, writer).await?
            }
            _ => None,
        };
        let new = next(renamed.as_ref().unwrap_or(&old))?;
        let pinned = check_preconditions(scope, change.mode, &new, &old)? && change.mode.has_client_precondition();
        let (value, quota_lock) = Box::pin(prepare(change, scope, warnings, new, &old)).await?;
        match write(change, scope, (&kv, outdated), value, old, quota_lock).await? {
            Some(outcome) => return Ok(outcome),
            None if pinned => return Err(Status::modified(scope.resource.qualified(), scope.name)),
            None => {
                // Serialize the contending updates, so that all succeed however many there are.
                if object_lock.is_none() {
                    let name = String::from_utf8_lossy(&key);
                    object_lock = tokio::time::timeout(LOCK_TIMEOUT, change.api.update_locks.lock(&name)).await.ok();
                }
                found = store::read(change.api, &key).await?;
            }
        }
    }
    Err(Status::modified(scope.resource.qualified(), scope.name))
}

fn is_precondition(resource_version: &str) -> bool {
    !matches!(resource_version, "" | "0")
}

/// Whether the new state has a resourceVersion precondition. Fails if that or the UID does not match the stored object.
fn check_preconditions(scope: &RequestScope<'_>, mode: UpdateMode, new: &Value, old: &Value) -> Result<bool, Status> {
    let (uid, stored_uid) = (meta_str(new, "uid"), meta_str(old, "uid"));
    if !uid.is_empty() && uid != stored_uid {
        // In a patch the UID is an attempted change; in an update it is a precondition.
        if mode == UpdateMode::Patched {
            let mut errors = Errors::default();
            errors.invalid(&Path::root("metadata").child("uid"), uid, IMMUTABLE);
            return Err(Status::invalid(scope.resource.qualified_kind(), scope.name, errors.as_slice()));
        }
        let why = format!("Precondition failed: UID in precondition: {uid}, UID in object meta: {stored_uid}");
        return Err(Status::conflict(scope.resource.qualified(), scope.name, &why));
    }
    let version = meta_str(new, "resourceVersion");
    if !is_precondition(version) {
        return Ok(false);
    }
    if version.parse::<u64>().is_err() {
        return Err(super::get::invalid_version(version));
    }
    if version != meta_str(old, "resourceVersion") {
        return Err(Status::modified(scope.resource.qualified(), scope.name));
    }
    Ok(true)
}

/// Runs admission and validation on the new state. Returns the state to store, and the quota lock to hold until it is
/// visible.
async fn prepare(
    change: &UpdateParams<'_>,
    scope: &RequestScope<'_>,
    warnings: &mut Vec<String>,
    mut new: Value,
    old: &Value,
) -> Result<(Value, Option<QuotaLock>), Status> {
    if change.mode == UpdateMode::Direct {
        return Ok((new, None));
    }
    managed_fields::preserve_reset(&mut new);
    // A difference in zero values alone must not change the generation, a pod template or an immutable field.
    if change.options.is_shaped
        && let Some(shape) = JsonShape::of_object(old)
    {
        shape.keep_zero_values(&mut new, old);
    }
    let strategy = &*scope.resource.strategy;
    let is_patched = change.mode == UpdateMode::Patched;
    storage_quota::check_before_decoding(change.user, scope, Some(old), &new)?;
    let mut draft =
        strategy.draft(new).map_err(|refusal| if is_patched { invalid_patch(scope, &refusal) } else { refusal })?;
    let metadata = draft.metadata_mut()?;
    scope.set_namespace(metadata);
    owner_references::remove_duplicates(
        metadata,
        if is_patched {
            owner_references::DuplicateSource::Mutation
        } else {
            owner_references::DuplicateSource::Request
        },
        warnings,
    );
    if change.mode != UpdateMode::Applied {
        managed_fields::record_update(
            &scope.resource,
            &mut draft,
            old,
            &change.options.field_manager,
            scope.subresource,
        )?;
    }
    let mut review = AdmissionContext {
        api: change.api,
        user: change.user,
        scope,
        operation: AdmissionOperation::Update,
        options: OperationOptions::Write(change.options),
        old: Some(old),
        warnings,
        trail: change.options.trail.as_ref(),
        pod: OnceLock::new(),
    };
    admission::mutate(&mut review, &mut draft).await?;
    if change.part == Part::Main {
        change.api.allocators.assign(change.api, &scope.resource, &mut draft, Some(old))?;
    }
    let is_volume = scope.resource.is("", "persistentvolumes");
    let relocated =
        if is_volume && change.part == Part::Main { volume_relocation::baseline(old, draft.view()?) } else { None };
    if relocated.is_some() || (is_volume && volume_relocation::selects_files(change.user, old, draft.view()?)) {
        Box::pin(change.api.authz.require(&volume_relocation::permission(change.user))).await?;
    }
    let requester = strategy_user(change.user);
    let found = Mutex::default();
    let context = Context {
        namespace: scope.resource.kind.is_namespaced().then_some(scope.namespace),
        name: Some(scope.name),
        now: Timestamp::now(),
        uid: "",
        name_suffix: "",
        user: Some(&requester),
        warnings: Some(&found),
    };
    let revised = strategy.revise(change.part, draft, relocated.as_ref().unwrap_or(old), &context);
    review.warnings.append(&mut found.into_inner().unwrap_or_else(PoisonError::into_inner));
    let value = revised?;
    check_view(&scope.resource.kind, &value, Some(old))?;
    admission::validate(&mut review, Some(&value)).await?;
    let quota_lock = quota::validate(&review, &value).await?;
    Ok((value, quota_lock))
}

/// The error for a patch whose result does not decode as the kind. Upstream reports it as an invalid patch.
fn invalid_patch(scope: &RequestScope<'_>, refusal: &Status) -> Status {
    let mut errors = Errors::default();
    errors.invalid(&Path::root("patch"), BadValue::json(&Value::Null), refusal.message());
    Status::invalid(scope.resource.qualified_kind(), scope.name, errors.as_slice())
}

/// Whether a write is only a heartbeat. Such writes are batched, for several seconds if there are several servers.
fn is_heartbeat(resource: &Resource, new: &Value, old: &Value) -> bool {
    resource.is("coordination.k8s.io", "leases") && is_renewed(new, old)
        || resource.is("", "nodes") && managed_fields::only_heartbeats_differ(new, old)
}

/// Whether the same holder renews a Lease well before it expires. A change of holder, a late renewal, or the renewal
/// of a short Lease must not be delayed.
fn is_renewed(new: &Value, old: &Value) -> bool {
    /// The store delays a heartbeat for up to half of this time.
    const MIN_LEASE_SECONDS: i32 = 10;
    let spec = |lease: &Value| lease.get("spec").and_then(|spec| decode_ref::<LeaseSpec>(spec).ok());
    let (Some(new), Some(old)) = (spec(new), spec(old)) else { return false };
    let passed = new.renew_time.zip(old.renew_time).map(|(new, old)| new.0.duration_since(old.0));
    let seconds = new.lease_duration_seconds.filter(|seconds| *seconds >= MIN_LEASE_SECONDS);
    let half = seconds.map(|seconds| SignedDuration::from_secs(i64::from(seconds)) / 2);
    let in_time = passed.zip(half).is_some_and(|(passed, half)| passed < half && !passed.is_negative());
    in_time && new.holder_identity == old.holder_identity
}

/// Writes the final state; `None` on a conflict. An unchanged object is written only if its stored form is outdated.
async fn write(
    change: &UpdateParams<'_>,
    scope: &RequestScope<'_>,
    (kv, outdated): (&KeyValue, bool),
    value: Value,
    old: Value,
    quota_lock: Option<QuotaLock>,
) -> Result<Option<UpdateOutcome>, Status> {
    let (api, resource) = (change.api, &scope.resource);
    let (api_version, kind) = (converter::working_version(resource), &*resource.kind.kind);
    let finished = deletion::is_finished(&*resource.strategy, &value);
    // Encode before returning from a dry run, so that it reports the same errors as a real write.
    let bytes = encoded::encode_over(&kv.value, &value, api_version, kind)?;
    if change.options.dry_run {
        return Ok(Some(UpdateOutcome::DryRun(value)));
    }
    if finished {
        let extra = api.allocators.record_changes(resource, None, Some(&old))?;
        return Ok(match store::remove(api, kv.key.clone(), kv.mod_revision, extra).await? {
            WriteOutcome::At(_) => Some(UpdateOutcome::Removed(value)),
            WriteOutcome::Conflict => None,
        });
    }
    if !outdated && (bytes == kv.value || managed_fields::only_times_differ(&value, &old)) {
        return Ok(Some(UpdateOutcome::Stored(kv.value.clone(), kv.mod_revision)));
    }
    if change.mode != UpdateMode::Direct {
        storage_quota::check(api, change.user, scope, Some(&kv.value), &bytes)?;
    }
    let mut extra = api.allocators.record_changes(resource, Some(&value), Some(&old))?;
    quota_lock.iter().for_each(|quota_lock| quota_lock.guard(&mut extra));
    let durability = if is_heartbeat(resource, &value, &old) { Durability::Coalesced } else { Durability::Synced };
    let write = ConditionalWrite { key: kv.key.clone(), value: bytes.clone(), expected: kv.mod_revision, durability };

    // Many requests can wait for the store at once. Memory that is freed now is reused while it is in the CPU cache.
    drop(old);
    drop(value);
    Ok(match store::write(api, resource, write, extra).await? {
        WriteOutcome::At(revision) => {
            if quota_lock.is_some() {
                api.watch_cache.wait_for(revision).await?;
            }
            Some(UpdateOutcome::Stored(bytes, revision))
        }
        WriteOutcome::Conflict => None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_timely_renewal_by_the_same_holder_is_a_heartbeat() {
        let resource = crate::persistence::registry::Registry::built_in()
            .load()
            .find("coordination.k8s.io/v1", "leases")
            .cloned()
            .unwrap();
        let lease = |holder: &str, second: u32| {
            let time = format!("2026-01-01T00:00:{second:02}.000000Z");
            serde_json::json!({"spec": {"holderIdentity": holder, "leaseDurationSeconds": 15, "renewTime": time}})
        };
        let waits = |new: Value, old: Value| is_heartbeat(&resource, &new, &old);
        assert!(waits(lease("a", 5), lease("a", 0)));
        assert!(!waits(lease("a", 8), lease("a", 0)), "late");
        let mut short = lease("a", 1);
        short["spec"]["leaseDurationSeconds"] = 5.into();
        assert!(!waits(short, lease("a", 0)), "it would expire during the delay");
        assert!(!waits(lease("b", 5), lease("a", 0)), "another holder");
        assert!(!waits(lease("", 5), lease("a", 0)), "given up");
        assert!(!waits(lease("a", 5), serde_json::json!({"spec": {}})), "nobody's before");
    }

    #[test]
    fn unchanged_node_status_is_a_heartbeat() {
        let nodes = crate::persistence::registry::Registry::built_in().load().find("v1", "nodes").cloned().unwrap();
        let node = |ready: &str, minute: u32| {
            let time = format!("2026-01-01T00:{minute:02}:00Z");
            serde_json::json!({
                "metadata": {"name": "a", "managedFields": [{"manager": "m", "time": time}]},
                "status": {"conditions": [{"type": "Ready", "status": ready, "lastHeartbeatTime": time}]},
            })
        };
        let waits = |new: Value, old: Value| is_heartbeat(&nodes, &new, &old);
        assert!(waits(node("True", 5), node("True", 0)));
        assert!(!waits(node("False", 5), node("True", 0)));
        let mut resized = node("True", 5);
        resized["status"]["capacity"] = serde_json::json!({"cpu": "2"});
        assert!(!waits(resized, node("True", 0)));
    }
}
