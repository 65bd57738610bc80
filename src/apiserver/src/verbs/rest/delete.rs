//! DELETE of one object: at once, or marked and left to its finalizers and grace period.

use std::sync::OnceLock;

use http::Response;
use jiff::Timestamp;
use objects::{
    status::Status,
    strategy::deletion::{self, DeleteOptions, Deletion},
};
use serde_json::Value;
use storage::{Durability, KeyValue, Revision};

use super::{body, options};
use crate::{
    access::{audit::trail::Trail, authn::User},
    admission::{self, Api, Operation, Options, Review},
    plain::{
        body::Body,
        encoded::{self, meta_str},
        negotiate,
    },
    state::{
        alloc::Extra,
        conversion,
        place::Place,
        store::{self, Write, Written},
    },
    stored::convert,
    verbs::{call::Call, respond},
};

const TRIES: usize = 32;
/// Kinds whose removal is answered with the object rather than a Status.
const RETURNS_OBJECT: [&str; 7] = [
    "pods",
    "services",
    "serviceaccounts",
    "persistentvolumes",
    "persistentvolumeclaims",
    "podtemplates",
    "resourcequotas",
];

/// What became of a delete.
pub(crate) enum Deleted {
    /// Gone from the store; this is its last state.
    Gone(Value),
    /// Waiting for finalizers or its grace period.
    Marked(Value),
}

/// Answers a DELETE.
pub(crate) async fn delete(call: &mut Call, place: &Place<'_>) -> Result<Response<Body>, Status> {
    let body = body::optional_value(call, "DeleteOptions").await?;
    let (options, dry_run) = options::delete_options(&call.query, body.as_ref())?;
    call.warnings.extend(options::unsaid(&place.resource, &options));
    let deleted =
        delete_object(&call.api, &call.user, place, &options, dry_run, &mut call.warnings, Some(&call.trail)).await?;
    let resource = &place.resource;
    // Upstream tells only those who ask in the old way that something is left to do.
    let is_awaited =
        matches!(deleted, Deleted::Marked(_)) && options::orphans(&call.query, body.as_ref()) == Some(false);
    let code = if is_awaited { 202 } else { 200 };
    match deleted {
        Deleted::Gone(value) if !RETURNS_OBJECT.contains(&resource.prefix()) => {
            let (uid, version) = (meta_str(&value, "uid"), meta_str(&value, "resourceVersion"));
            let status = Status::deleted(resource.qualified(), place.name, uid).with_resource_version(version);
            let value = serde_json::to_value(&status).map_err(Status::internal)?;
            respond::value(call, 200, &value)
        }
        Deleted::Gone(value) | Deleted::Marked(value) => {
            let form = negotiate::form(call.headers(), &call.query, !resource.kind.custom)?;
            respond::object(call, code, resource, convert::from_stored(resource, value)?, form)
        }
    }
}

/// Deletes one object as `user`; the server's own deletes leave no `trail`.
pub(crate) async fn delete_object(
    api: &Api,
    user: &User,
    place: &Place<'_>,
    options: &DeleteOptions,
    dry_run: bool,
    warnings: &mut Vec<String>,
    trail: Option<&Trail>,
) -> Result<Deleted, Status> {
    for _ in 0..TRIES {
        let kv = store::read_to_delete(api, place).await?.ok_or_else(|| place.not_found())?;
        let shown = conversion::to_delete(api, &place.resource, &kv.value).await;
        let old = encoded::decode(&shown, kv.mod_revision)?;
        // Nobody is asked about what isn't meant.
        deletion::check_preconditions(&*place.resource.strategy, &old, options)?;
        let mut review = Review {
            api,
            user,
            place,
            operation: Operation::Delete,
            options: Options::Delete(options, dry_run),
            old: Some(&old),
            warnings,
            trail,
            pod: OnceLock::new(),
        };
        admission::validate(&mut review, None).await?;
        if let Some(done) = carry_out(api, place, &kv, old, options, dry_run).await? {
            return Ok(done);
        }
    }
    Err(Status::modified(place.resource.qualified(), place.name))
}

/// Deletes an object in which nobody has a say any more: no webhook is asked, not even one that converts.
pub(crate) async fn clear_away(api: &Api, place: &Place<'_>) -> Result<(), Status> {
    for _ in 0..TRIES {
        let Some(kv) = store::read_to_delete(api, place).await? else { return Ok(()) };
        let old = encoded::decode(&kv.value, kv.mod_revision)?;
        if carry_out(api, place, &kv, old, &DeleteOptions::default(), false).await?.is_some() {
            return Ok(());
        }
    }
    Err(Status::modified(place.resource.qualified(), place.name))
}

/// Removes what was read, or marks it; `None` when somebody else wrote in between.
async fn carry_out(
    api: &Api,
    place: &Place<'_>,
    kv: &KeyValue,
    old: Value,
    options: &DeleteOptions,
    dry_run: bool,
) -> Result<Option<Deleted>, Status> {
    let (resource, key) = (&place.resource, kv.key.clone());
    Ok(match deletion::before_delete(&*resource.strategy, &old, options, Timestamp::now())? {
        Deletion::Unchanged => Some(Deleted::Marked(old)),
        Deletion::Remove if dry_run => Some(Deleted::Gone(old)),
        Deletion::Mark(value) if dry_run => Some(Deleted::Marked(value)),
        Deletion::Remove => {
            let extra = api.allocators.extra(resource, None, Some(&old))?;
            match store::remove(api, key, kv.mod_revision, extra).await? {
                Written::At(revision) => Some(Deleted::Gone(at(revision, old))),
                Written::Raced => None,
            }
        }
        Deletion::Mark(value) => {
            let bytes = conversion::marked(resource, &kv.value, &value)?;
            let write = Write { key, value: bytes, expected: kv.mod_revision, durability: Durability::Synced };
            match store::write_as_is(api, resource, write, Extra::default()).await? {
                Written::At(revision) => Some(Deleted::Marked(at(revision, value))),
                Written::Raced => None,
            }
        }
    })
}

/// An object as it was written, or removed, with this revision.
fn at(revision: Revision, mut object: Value) -> Value {
    encoded::metadata_mut(&mut object).insert("resourceVersion".into(), revision.to_string().into());
    object
}
