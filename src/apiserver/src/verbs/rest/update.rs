//! PUT, and the read-modify-write loop that every other change of an object goes through: patches, status, scale,
//! evictions, bindings. Optimistic: the store's mod revision is compared, nothing is locked.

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
    status::Status,
    strategy::{Context, Part, check_view, deletion},
    validation::IMMUTABLE,
};
use serde_json::Value;
use storage::{Durability, KeyValue, Revision};

use super::{
    apart, body,
    create::{Created, create_object, strategy_user},
};
use crate::{
    access::authn::User,
    admission::{
        self, Api, Operation, Options, Review, owners,
        quota::{self, Turn},
    },
    plain::{
        body::Body,
        encoded::{self, meta_str},
        negotiate,
    },
    state::{
        conversion,
        place::{Place, WriteOptions},
        store::{self, Write, Written},
    },
    stored::{convert, crd::converter, registry::Resource},
    verbs::{call::Call, managed, respond, space},
};

/// How often a change that does not insist on a revision is tried anew.
const TRIES: usize = 32;
/// How long one who was too late waits for others who were. A webhook that changes the object which it is asked about waits in vain.
const PATIENCE: Duration = Duration::from_secs(1);

/// What became of an update.
pub(crate) enum Outcome {
    Stored(Bytes, Revision),
    /// The update took away the last thing a deletion waited for; this is the final state.
    Removed(Value),
    /// What would have been stored.
    Dry(Value),
}

/// Who changes an object, and how.
pub(crate) struct Change<'c> {
    pub(crate) api: &'c Api,
    pub(crate) user: &'c User,
    pub(crate) part: Part,
    pub(crate) options: &'c WriteOptions,
    pub(crate) mode: Mode,
}

/// What the new state has been through already.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    /// Nothing: a client's object.
    Plain,
    /// Made from the stored state by a client's patch: when somebody else wrote in between, it is made anew.
    Patched,
    /// Made from the stored state by server-side apply: as `Patched`, and its managed fields are as they should be.
    Applied,
    /// Made by this server itself from the stored state, anew when somebody else wrote in between: written as it is.
    Direct,
}

impl Mode {
    /// Whether a resourceVersion in the new state was put there by the client. What is made from the stored state has
    /// that state's; one that the patch itself names will differ from the next state's.
    fn insists(self) -> bool {
        self == Self::Plain
    }
}

/// Answers a PUT of an object or of one of its parts.
pub(crate) async fn update(call: &mut Call, place: &Place<'_>, part: Part) -> Result<Response<Body>, Status> {
    let bytes = body::read(call).await?;
    apart::run(call.api.room.for_long_work(), bytes.len(), Box::pin(replace(call, place, part, &bytes))).await
}

async fn replace(call: &mut Call, place: &Place<'_>, part: Part, bytes: &Bytes) -> Result<Response<Body>, Status> {
    let options = WriteOptions::of(call)?;
    let object = body::object_of(call, place, bytes)?;
    check_name(place, &object)?;
    let api = call.api.clone();
    let user = call.user.clone();
    let wanted_version = meta_str(&object, "resourceVersion").to_owned();
    if part == Part::Main
        && place.resource.strategy.facts().allow_create_on_update
        && wanted_version.is_empty()
        && store::read(&api, &place.store_key()).await?.is_none()
    {
        let created = create_object(&api, &user, place, object, &options, &mut call.warnings).await?;
        return match created {
            Created::Stored(bytes, revision) => respond::stored(call, 201, &place.resource, &bytes, revision),
            Created::Dry(value) => answer(call, place, Outcome::Dry(value)),
        };
    }
    let change = Change { api: &api, user: &user, part, options: &options, mode: Mode::Plain };
    // Only of an object that is there: that there is none says more.
    let next = |_: &Value| check_version_given(place, &wanted_version).map(|()| object.clone());
    let outcome = apply(&change, place, &mut call.warnings, next).await?;
    answer(call, place, outcome)
}

/// Sends what an update led to.
pub(crate) fn answer(call: &Call, place: &Place<'_>, outcome: Outcome) -> Result<Response<Body>, Status> {
    match outcome {
        Outcome::Stored(bytes, revision) => respond::stored(call, 200, &place.resource, &bytes, revision),
        Outcome::Removed(value) | Outcome::Dry(value) => {
            let form = negotiate::form(call.headers(), &call.query, !place.resource.kind.custom)?;
            respond::object(call, 200, &place.resource, convert::from_stored(&place.resource, value)?, form)
        }
    }
}

fn check_name(place: &Place<'_>, object: &Value) -> Result<(), Status> {
    let (name, namespace) = (meta_str(object, "name"), meta_str(object, "namespace"));
    if name.is_empty() {
        return Err(Status::bad_request("name must be provided"));
    }
    if name != place.name {
        return Err(Status::bad_request(format!(
            "the name of the object ({name}) does not match the name on the URL ({})",
            place.name
        )));
    }
    if place.resource.kind.is_namespaced() && !namespace.is_empty() && namespace != place.namespace {
        return Err(Status::bad_request(format!(
            "the namespace of the object ({namespace}) does not match the namespace on the URL ({})",
            place.namespace
        )));
    }
    Ok(())
}

fn check_version_given(place: &Place<'_>, version: &str) -> Result<(), Status> {
    let strategy = &place.resource.strategy;
    if version.is_empty() && !strategy.facts().allow_unconditional_update {
        let mut errors = Errors::default();
        let metadata = Path::root("metadata");
        errors.invalid(&metadata.child("resourceVersion"), 0_i64, "must be specified for an update");
        // Upstream names the resource here, where other refusals of this sort name the kind.
        return Err(Status::invalid(place.resource.qualified(), place.name, errors.as_slice()));
    }
    Ok(())
}

/// Reads the object, lets `next` say what it should become, and writes that; again from the start when somebody else
/// wrote in between, unless the new state names the resourceVersion it was made from.
pub(crate) async fn apply(
    change: &Change<'_>,
    place: &Place<'_>,
    warnings: &mut Vec<String>,
    next: impl Fn(&Value) -> Result<Value, Status> + Send,
) -> Result<Outcome, Status> {
    let key = place.store_key();
    let mut found = store::read(change.api, &key).await?;
    let mut lane = None;
    for _ in 0..TRIES {
        let mut kv = found.ok_or_else(|| place.not_found())?;
        let is_outdated = conversion::is_outdated(&place.resource, &kv.value);
        kv.value = conversion::shown(change.api, &place.resource, &kv.value).await?;
        let mut old = encoded::decode_to_change(&kv.value, kv.mod_revision)?;
        let outdated = convert::renew(&place.resource, &mut old) || is_outdated;
        let renamed = match change.mode {
            Mode::Applied => {
                let writer = (change.options.field_manager.as_str(), place.subresource);
                managed::renamed(change.api, &place.resource, &old, writer).await?
            }
            _ => None,
        };
        let new = next(renamed.as_ref().unwrap_or(&old))?;
        let pinned = check_preconditions(place, change.mode, &new, &old)? && change.mode.insists();
        let (value, turn) = Box::pin(prepare(change, place, warnings, new, &old)).await?;
        match write(change, place, (&kv, outdated), value, &old, turn).await? {
            Some(outcome) => return Ok(outcome),
            None if pinned => return Err(Status::modified(place.resource.qualified(), place.name)),
            None => {
                // Any number may change it at once: one after the other they get through.
                if lane.is_none() {
                    let name = String::from_utf8_lossy(&key);
                    lane = tokio::time::timeout(PATIENCE, change.api.change_turns.take(&name)).await.ok();
                }
                found = store::read(change.api, &key).await?;
            }
        }
    }
    Err(Status::modified(place.resource.qualified(), place.name))
}

/// Whether the new state insists on a revision; an error when that, or its UID, is not the stored one's.
fn check_preconditions(place: &Place<'_>, mode: Mode, new: &Value, old: &Value) -> Result<bool, Status> {
    let (uid, stored_uid) = (meta_str(new, "uid"), meta_str(old, "uid"));
    if !uid.is_empty() && uid != stored_uid {
        // A patch says what is to become of the object, where an update says which one it means.
        if mode == Mode::Patched {
            let mut errors = Errors::default();
            errors.invalid(&Path::root("metadata").child("uid"), uid, IMMUTABLE);
            return Err(Status::invalid(place.resource.qualified_kind(), place.name, errors.as_slice()));
        }
        let why = format!("Precondition failed: UID in precondition: {uid}, UID in object meta: {stored_uid}");
        return Err(Status::conflict(place.resource.qualified(), place.name, &why));
    }
    let version = meta_str(new, "resourceVersion");
    if version.is_empty() || version == "0" {
        return Ok(false);
    }
    if version.parse::<u64>().is_err() {
        return Err(super::get::invalid_version(version));
    }
    if version != meta_str(old, "resourceVersion") {
        return Err(Status::modified(place.resource.qualified(), place.name));
    }
    Ok(true)
}

/// Everything between the client's new state and the one to store, and the turn to keep until it is visible.
async fn prepare(
    change: &Change<'_>,
    place: &Place<'_>,
    warnings: &mut Vec<String>,
    mut new: Value,
    old: &Value,
) -> Result<(Value, Option<Turn>), Status> {
    if change.mode == Mode::Direct {
        return Ok((new, None));
    }
    managed::keep_reset(&mut new);
    let strategy = &*place.resource.strategy;
    let is_patched = change.mode == Mode::Patched;
    let mut draft = strategy.draft(new).map_err(|refusal| if is_patched { unfit(place, &refusal) } else { refusal })?;
    let tree = draft.tree()?;
    place.settle(tree);
    owners::drop_repeated(tree, if is_patched { owners::Found::Made } else { owners::Found::Sent }, warnings);
    if change.mode != Mode::Applied {
        managed::record_update(&place.resource, tree, old, &change.options.field_manager, place.subresource);
    }
    let mut review = Review {
        api: change.api,
        user: change.user,
        place,
        operation: Operation::Update,
        options: Options::Write(change.options),
        old: Some(old),
        warnings,
        trail: change.options.trail.as_ref(),
        pod: OnceLock::new(),
    };
    admission::mutate(&mut review, &mut draft).await?;
    if change.part == Part::Main {
        change.api.allocators.assign(change.api, &place.resource, &mut draft, Some(old))?;
    }
    let requester = strategy_user(change.user);
    let told = Mutex::default();
    let context = Context {
        namespace: place.resource.kind.is_namespaced().then_some(place.namespace),
        name: Some(place.name),
        now: Timestamp::now(),
        uid: "",
        name_suffix: "",
        user: Some(&requester),
        warnings: Some(&told),
    };
    let revised = strategy.revise(change.part, draft, old, &context);
    review.warnings.append(&mut told.into_inner().unwrap_or_else(PoisonError::into_inner));
    let value = revised?;
    check_view(&place.resource.kind, &value, Some(old))?;
    admission::validate(&mut review, Some(&value)).await?;
    let turn = quota::validate(&review, &value).await?;
    Ok((value, turn))
}

/// Why nothing comes of a patch that makes another thing of the object than its kind: upstream reads such a patch, and refuses what it says.
fn unfit(place: &Place<'_>, refusal: &Status) -> Status {
    let mut errors = Errors::default();
    errors.invalid(&Path::root("patch"), BadValue::json(&Value::Null), refusal.message());
    Status::invalid(place.resource.qualified_kind(), place.name, errors.as_slice())
}

/// Whether a write says no more than that somebody is still there: such writes wait for each other, several seconds where
/// there are several servers.
fn is_heartbeat(resource: &Resource, new: &Value, old: &Value) -> bool {
    resource.is("coordination.k8s.io", "leases") && is_renewed(new, old)
        || resource.is("", "nodes") && managed::only_times_differ(&without_heartbeats(new), &without_heartbeats(old))
}

/// Whether the holder of a Lease keeps it, in good time. Others wait for a change of the holder, and a renewal that is late
/// cannot wait.
fn is_renewed(new: &Value, old: &Value) -> bool {
    let spec = |lease: &Value| lease.get("spec").and_then(|spec| decode_ref::<LeaseSpec>(spec).ok());
    let (Some(new), Some(old)) = (spec(new), spec(old)) else { return false };
    let passed = new.renew_time.zip(old.renew_time).map(|(new, old)| new.0.duration_since(old.0));
    let half = new.lease_duration_seconds.map(|seconds| SignedDuration::from_secs(i64::from(seconds)) / 2);
    let in_time = passed.zip(half).is_some_and(|(passed, half)| passed < half && !passed.is_negative());
    in_time && new.holder_identity == old.holder_identity
}

/// A Node without the times at which its conditions were last confirmed.
fn without_heartbeats(node: &Value) -> Value {
    let mut node = node.clone();
    let conditions = node.pointer_mut("/status/conditions").and_then(Value::as_array_mut);
    for condition in conditions.into_iter().flatten().filter_map(Value::as_object_mut) {
        condition.remove("lastHeartbeatTime");
    }
    node
}

/// Writes the final state; `None` when somebody else wrote in between. What is no other is written only over an outdated form.
async fn write(
    change: &Change<'_>,
    place: &Place<'_>,
    (kv, outdated): (&KeyValue, bool),
    value: Value,
    old: &Value,
    turn: Option<Turn>,
) -> Result<Option<Outcome>, Status> {
    let (api, resource) = (change.api, &place.resource);
    let finished = deletion::is_finished(&*resource.strategy, &value);
    // Before a dry run ends: it has to say what the write would be told.
    let bytes = encoded::encode_over(&kv.value, &value, converter::written_as(resource), &resource.kind.kind)?;
    if change.options.dry_run {
        return Ok(Some(Outcome::Dry(value)));
    }
    if finished {
        let extra = api.allocators.extra(resource, None, Some(old))?;
        return Ok(match store::remove(api, kv.key.clone(), kv.mod_revision, extra).await? {
            Written::At(_) => Some(Outcome::Removed(value)),
            Written::Raced => None,
        });
    }
    if !outdated && (bytes == kv.value || managed::only_times_differ(&value, old)) {
        return Ok(Some(Outcome::Stored(kv.value.clone(), kv.mod_revision)));
    }
    if change.mode != Mode::Direct {
        space::check(api, change.user, place, Some(kv.value.len()), bytes.len())?;
    }
    let mut extra = api.allocators.extra(resource, Some(&value), Some(old))?;
    turn.iter().for_each(|turn| turn.guard(&mut extra));
    let durability = if is_heartbeat(resource, &value, old) { Durability::Coalesced } else { Durability::Synced };
    let write = Write { key: kv.key.clone(), value: bytes.clone(), expected: kv.mod_revision, durability };
    Ok(match store::write(api, resource, write, extra).await? {
        Written::At(revision) => {
            if turn.is_some() {
                api.hub.wait_for(revision).await?;
            }
            Some(Outcome::Stored(bytes, revision))
        }
        Written::Raced => None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_renewal_in_good_time_by_the_same_holder_may_wait() {
        let resource = crate::stored::registry::Registry::built_in()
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
        assert!(!waits(lease("b", 5), lease("a", 0)), "another holder");
        assert!(!waits(lease("", 5), lease("a", 0)), "given up");
        assert!(!waits(lease("a", 5), serde_json::json!({"spec": {}})), "nobody's before");
    }

    #[test]
    fn a_node_that_says_what_it_said_may_wait() {
        let nodes = crate::stored::registry::Registry::built_in().load().find("v1", "nodes").cloned().unwrap();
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
    }
}
