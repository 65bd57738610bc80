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

use super::{apart, body};
use crate::{
    access::{authn::User, authz::Attributes},
    admission::{
        self, Api, Operation, Options, Review, owners,
        quota::{self, Turn},
    },
    plain::{
        body::Body,
        encoded::{self, meta_str, metadata_mut},
        keys, negotiate,
    },
    state::{
        conversion,
        place::{Place, WriteOptions},
        store::{self, Write, Written},
    },
    stored::{convert, crd::converter},
    verbs::{call::Call, managed, respond, space},
};

/// How many generated names are tried.
const NAME_TRIES: usize = 8;
/// How often a create is tried while others take the addresses, ports or quota it was to get.
const CONTENDED_TRIES: usize = 32;

/// Answers a POST to a collection.
pub(crate) async fn create(call: &mut Call, place: &Place<'_>) -> Result<Response<Body>, Status> {
    let bytes = body::read(call).await?;
    apart::run(call.api.room.for_long_work(), bytes.len(), Box::pin(create_from(call, place, &bytes))).await
}

async fn create_from(call: &mut Call, place: &Place<'_>, bytes: &Bytes) -> Result<Response<Body>, Status> {
    let options = WriteOptions::of(call)?;
    let object = body::object_of(call, place, bytes)?;
    check_namespace(place, &object)?;
    let created = create_object(&call.api, &call.user, place, object, &options, &mut call.warnings).await?;
    match created {
        Created::Stored(bytes, revision) => respond::stored(call, 201, &place.resource, &bytes, revision),
        Created::Dry(value) => {
            let form = negotiate::form(call.headers(), &call.query, !place.resource.kind.custom)?;
            respond::object(call, 201, &place.resource, convert::from_stored(&place.resource, value)?, form)
        }
    }
}

fn check_namespace(place: &Place<'_>, object: &Value) -> Result<(), Status> {
    let given = meta_str(object, "namespace");
    if place.resource.kind.is_namespaced() && !given.is_empty() && given != place.namespace {
        return Err(Status::bad_request(
            "the namespace of the provided object does not match the namespace sent on the request",
        ));
    }
    Ok(())
}

/// What upstream's store refuses, after admission: no dry run comes that far.
fn check_write(api: &Api, user: &User, place: &Place<'_>, object: &Value, size: usize) -> Result<(), Status> {
    // Who replaces or applies names the version of what he saw.
    if place.name.is_empty() {
        check_version(object)?;
    }
    space::check(api, user, place, None, size)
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
    /// What would have been stored.
    Dry(Value),
}

/// Facts of the requester that strategies may record.
pub(crate) fn strategy_user(user: &User) -> StrategyUser {
    StrategyUser {
        name: user.name.clone(),
        uid: user.uid.clone(),
        groups: user.groups.clone(),
        extra: user.extra.iter().map(|(key, values)| (key.clone(), values.clone())).collect(),
    }
}

/// Creates an object that is in storage form. A place with a name is that of a PUT or a server-side apply which has not found
/// its object: that is a right of its own.
pub(crate) async fn create_object(
    api: &Api,
    user: &User,
    place: &Place<'_>,
    object: Value,
    options: &WriteOptions,
    warnings: &mut Vec<String>,
) -> Result<Created, Status> {
    if !place.name.is_empty() {
        let wanted = Attributes {
            verb: "create",
            group: &place.resource.kind.group,
            resource: &place.resource.kind.plural,
            namespace: place.namespace,
            name: place.name,
            ..Attributes::of(user)
        };
        api.authz.require(&wanted).await?;
    }
    let generated = meta_str(&object, "name").is_empty() && !meta_str(&object, "generateName").is_empty();
    let tries = if generated { NAME_TRIES } else { 1 };
    let mut attempt = 0;
    loop {
        attempt += 1;
        let Ready { value, name, bytes, stored, turn } =
            prepare(api, user, place, object.clone(), options, warnings).await?;
        if let Some(trail) = &options.trail {
            trail.makes(&name);
        }
        let resource = &place.resource;
        if options.dry_run {
            return match store::read(api, &keys::object(resource.prefix(), place.namespace, &name)).await? {
                Some(_) => Err(Status::already_exists(resource.qualified(), &name)),
                None => Ok(Created::Dry(value)),
            };
        }
        check_write(api, user, place, &object, bytes.len())?;
        let key = keys::object(resource.prefix(), place.namespace, &name);
        let mut extra = api.allocators.extra(resource, Some(&value), None)?;
        turn.iter().for_each(|turn| turn.guard(&mut extra));
        let contended = !extra.is_empty();
        let write = Write { key: key.clone(), value: stored, expected: 0, durability: Durability::Synced };
        match store::write_as_is(api, resource, write, extra).await? {
            Written::At(revision) => {
                if turn.is_some() {
                    api.hub.wait_for(revision).await?;
                }
                return Ok(Created::Stored(bytes, revision));
            }
            Written::Raced if attempt < tries => {}
            // Not the name, but an address, port or quota was taken in between.
            Written::Raced if contended && attempt < CONTENDED_TRIES && store::read(api, &key).await?.is_none() => {}
            Written::Raced if generated => return Err(Status::generated_name_taken(resource.qualified(), &name)),
            Written::Raced => return Err(Status::already_exists(resource.qualified(), &name)),
        }
    }
}

/// A new object that can be written.
struct Ready {
    value: Value,
    name: String,
    /// As its client sees it.
    bytes: Bytes,
    /// As it will lie in the store.
    stored: Bytes,
    /// To be kept until it is written and visible.
    turn: Option<Turn>,
}

/// Everything before the write.
async fn prepare(
    api: &Api,
    user: &User,
    place: &Place<'_>,
    object: Value,
    options: &WriteOptions,
    warnings: &mut Vec<String>,
) -> Result<Ready, Status> {
    // What was made a moment ago, perhaps through another server, counts: namespaces, limits, quotas, addresses in use.
    api.hub.barrier().await?;
    let strategy = &*place.resource.strategy;
    let mut draft = strategy.draft(object)?;
    let tree = draft.tree()?;
    place.settle(tree);
    owners::drop_repeated(tree, owners::Found::Sent, warnings);
    // What a client sends of these is another object's, of which this is a copy.
    for name in ["uid", "creationTimestamp", "deletionTimestamp", "deletionGracePeriodSeconds", "selfLink"] {
        metadata_mut(tree).remove(name);
    }
    managed::record_create(&place.resource, tree, &options.field_manager, "");
    let mut review = Review {
        api,
        user,
        place,
        operation: Operation::Create,
        options: Options::Write(options),
        old: None,
        warnings,
        trail: options.trail.as_ref(),
        pod: OnceLock::new(),
    };
    admission::mutate(&mut review, &mut draft).await?;
    api.allocators.assign(api, &place.resource, &mut draft, None)?;
    let uid = uuid::Uuid::new_v4().to_string();
    let suffix = names::suffix(rand::random());
    let requester = strategy_user(user);
    let told = Mutex::default();
    let context = Context {
        namespace: place.resource.kind.is_namespaced().then_some(place.namespace),
        name: None,
        now: Timestamp::now(),
        uid: &uid,
        name_suffix: &suffix,
        user: Some(&requester),
        warnings: Some(&told),
    };
    let made = strategy.finish(draft, &context);
    review.warnings.append(&mut told.into_inner().unwrap_or_else(PoisonError::into_inner));
    let mut made = made?;
    if let Some(pod) = made.take_typed::<Pod>() {
        let pod: Arc<Pod> = Arc::from(pod);
        review.pod = OnceLock::from(pod);
    }
    let value = made.into_tree()?;
    check_view(&place.resource.kind, &value, None)?;
    admission::validate(&mut review, Some(&value)).await?;
    let resource = &place.resource;
    let bytes = encoded::encode(&value, converter::written_as(resource), &resource.kind.kind)?;
    // A webhook may take its time, for which nobody else should have to wait for his turn.
    let stored = if options.dry_run { bytes.clone() } else { conversion::kept(api, resource, &bytes).await? };
    let turn = quota::validate(&review, &value).await?;
    let name = meta_str(&value, "name").to_owned();
    Ok(Ready { value, name, bytes, stored, turn })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_new_object_has_no_version_yet() {
        let check = |version: &str| check_version(&json!({"metadata": {"resourceVersion": version}}));
        assert!(check("").is_ok() && check("0").is_ok());
        let refused = check("7").unwrap_err();
        assert_eq!(refused.to_string(), "resourceVersion should not be set on objects to be created");
    }
}
