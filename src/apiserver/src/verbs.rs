//! Executes authorized requests. [`dispatch`] looks up the resource and calls the handler of the verb, the subresource
//! or the virtual resource.

pub(crate) mod managed_fields;
pub(crate) mod placeholders;
pub(crate) mod proxy;
pub(crate) mod request_context;
pub(crate) mod respond;
pub(crate) mod rest;
pub(crate) mod storage_quota;
pub(crate) mod subresource;
pub(crate) mod virtual_resources;
pub(crate) mod watch_encoder;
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
    persistence::{crd::registrar, registry::Resource},
    state::request_scope::RequestScope,
    support::{body::Body, path::ResourcePath},
    verbs::{
        request_context::{RequestContext, verb_of},
        rest::{create, delete, delete_collection, get, list, patch, update, watch},
    },
};

/// Serves an authorized request on a resource path. The other verbs are boxed, so that reads, which are most common,
/// have small futures.
pub(crate) async fn dispatch(call: &mut RequestContext, at: &ResourcePath<'_>) -> Result<Response<Body>, Status> {
    let resource = resource(&call.api, at).await?;
    let below = !at.namespace.is_empty();
    // The request was authorized for the path's scope, so it must not reach anything outside that scope.
    if at.malformed || below && !resource.kind.is_namespaced() {
        return Err(Status::unknown_path());
    }
    if resource.kind.is_namespaced() && !below {
        match call.method {
            _ if !at.name.is_empty() => return Err(Status::unknown_path()),
            // Across all namespaces.
            Method::GET | Method::HEAD => {}
            _ => return Err(Status::method_not_on_path()),
        }
    }
    let scope = RequestScope { resource, namespace: &at.namespace, name: &at.name, subresource: at.subresource };
    call.warnings.extend(deprecation(&scope.resource));
    if !at.subresource.is_empty() {
        return Box::pin(subresource::dispatch(call, &scope)).await;
    }
    let verb = verb(call, at)?;
    if !scope.resource.kind.has_verb(verb) {
        return Err(Status::method_not_on_path());
    }
    if !scope.resource.kind.is_stored() {
        return Box::pin(virtual_resources::dispatch(call, &scope, verb)).await;
    }
    match verb {
        Verb::Get => get::get(call, &scope).await,
        Verb::List => list::list(call, &scope).await,
        Verb::Watch => Box::pin(events(call, &scope)).await,
        Verb::Create => Box::pin(create::create(call, &scope)).await,
        Verb::Update => Box::pin(update::update(call, &scope, Part::Main)).await,
        Verb::Patch => Box::pin(patch::patch(call, &scope, Part::Main)).await,
        Verb::Delete => Box::pin(delete::delete(call, &scope)).await,
        Verb::DeleteCollection => Box::pin(delete_collection::delete_collection(call, &scope)).await,
    }
}

/// Serves a watch, over a WebSocket if the client requests one.
async fn events(call: &mut RequestContext, scope: &RequestScope<'_>) -> Result<Response<Body>, Status> {
    let upgrade = websocket::take_for_events(call)?;
    let events = watch::watch(call, scope).await?;
    let Some(upgrade) = upgrade else { return Ok(events) };
    // WebSocket frames are charged like a response body.
    let events = match call.reservation.clone() {
        Some(reservation) => reservation.until_sent(events)?,
        None => events,
    };
    Ok(upgrade.respond(call, events))
}

/// The warning for every response of a deprecated resource.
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
    // Its CRD may have just been established, and the client may have seen that on another server.
    if !api.config.store.is_sole_member() {
        api.watch_cache.linearize().await?;
        registrar::sync(&api.watch_cache, &api.registry)?;
    }
    find().ok_or_else(Status::unknown_path)
}

/// The authorized verb, if the path supports it.
fn verb(call: &RequestContext, at: &ResourcePath<'_>) -> Result<Verb, Status> {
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
