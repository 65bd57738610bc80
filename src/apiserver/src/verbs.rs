//! What the API does with a request that may be. [`dispatch`] looks the resource up and hands over to the verb's file, to the
//! subresource's, or to the kind's where nothing is stored.

pub(crate) mod call;
pub(crate) mod frames;
pub(crate) mod managed;
pub(crate) mod proxy;
pub(crate) mod respond;
pub(crate) mod rest;
pub(crate) mod space;
pub(crate) mod subresource;
pub(crate) mod virtuals;
pub(crate) mod websocket;

use std::sync::Arc;

use http::{Method, Response};
use objects::{
    kinds::{Verb, verbs},
    status::Status,
    strategy::Part,
};

use crate::{
    admission::Api,
    plain::{body::Body, path::ResourcePath},
    state::place::Place,
    stored::{crd::registrar, registry::Resource},
    verbs::{
        call::{Call, verb_of},
        rest::{collection, create, delete, get, list, patch, update, watch},
    },
};

/// Answers an authorized request on a resource path. Reads, of which there are most, carry nothing of all else with them.
pub(crate) async fn dispatch(call: &mut Call, at: &ResourcePath<'_>) -> Result<Response<Body>, Status> {
    let resource = resource(&call.api, at).await?;
    let below = !at.namespace.is_empty();
    // What was authorized was authorized in the path's scope: nothing else may be found there.
    if at.odd || below && !resource.kind.is_namespaced() {
        return Err(Status::unknown_path());
    }
    if resource.kind.is_namespaced() && !below {
        match call.method {
            _ if !at.name.is_empty() => return Err(Status::unknown_path()),
            // Of all namespaces together.
            Method::GET | Method::HEAD => {}
            _ => return Err(Status::method_not_on_path()),
        }
    }
    let place = Place { resource, namespace: &at.namespace, name: &at.name, subresource: at.subresource };
    call.warnings.extend(deprecation(&place.resource));
    if !at.subresource.is_empty() {
        return Box::pin(subresource::dispatch(call, &place)).await;
    }
    let verb = verb(call, at)?;
    if !place.resource.kind.has_verb(verb) {
        return Err(Status::method_not_on_path());
    }
    if !place.resource.kind.is_stored() {
        return Box::pin(virtuals::dispatch(call, &place, verb)).await;
    }
    match verb {
        Verb::Get => get::get(call, &place).await,
        Verb::List => list::list(call, &place).await,
        Verb::Watch => Box::pin(events(call, &place)).await,
        Verb::Create => Box::pin(create::create(call, &place)).await,
        Verb::Update => Box::pin(update::update(call, &place, Part::Main)).await,
        Verb::Patch => Box::pin(patch::patch(call, &place, Part::Main)).await,
        Verb::Delete => Box::pin(delete::delete(call, &place)).await,
        Verb::DeleteCollection => Box::pin(collection::delete_collection(call, &place)).await,
    }
}

/// A watch, over a WebSocket where the client wants one.
async fn events(call: &mut Call, place: &Place<'_>) -> Result<Response<Body>, Status> {
    let wish = websocket::take_for_events(call)?;
    let events = watch::watch(call, place).await?;
    let Some(wish) = wish else { return Ok(events) };
    // What is sent beside the answer is held as the answer would be.
    let events = match call.hold.clone() {
        Some(hold) => hold.until_sent(events)?,
        None => events,
    };
    Ok(wish.answer(call, events))
}

/// What is told with each answer of a resource that is deprecated.
fn deprecation(resource: &Resource) -> Option<String> {
    if resource.is("", "endpoints") {
        return Some("v1 Endpoints is deprecated in v1.33+; use discovery.k8s.io/v1 EndpointSlice".to_owned());
    }
    resource.custom.as_ref()?.deprecation.clone()
}

async fn resource(api: &Api, at: &ResourcePath<'_>) -> Result<Arc<Resource>, Status> {
    let find = || api.registry.load().find(at.group_version, at.resource).cloned();
    if let Some(found) = find() {
        return Ok(found);
    }
    // Perhaps its definition was established a moment ago, and another server has told the client so.
    if !api.config.store.is_sole_member() {
        api.hub.linearize().await?;
        registrar::sync(&api.hub, &api.registry)?;
    }
    find().ok_or_else(Status::unknown_path)
}

/// The verb that was authorized, where the path has it.
fn verb(call: &Call, at: &ResourcePath<'_>) -> Result<Verb, Status> {
    let authorized = verb_of(&call.method, at, call.uri.query());
    let verb = verbs::ALL.iter().copied().find(|verb| verb.as_str() == authorized);
    let fits = |verb: &Verb| match verb {
        _ if at.watch_prefix => *verb == Verb::Watch,
        Verb::Create => at.name.is_empty(),
        Verb::Update | Verb::Patch => !at.name.is_empty(),
        _ => true,
    };
    verb.filter(fits).ok_or_else(Status::method_not_on_path)
}
