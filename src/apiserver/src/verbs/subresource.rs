//! Dispatches subresource requests.

pub(crate) mod binding;
mod eviction;
mod token;

use http::{Method, Response};
use objects::{kinds::Verb, status::Status, strategy::Part};

use crate::{
    admission::webhooks,
    state::request_scope::RequestScope,
    support::body::Body,
    verbs::{
        proxy,
        request_context::RequestContext,
        rest::{get, patch, scale, update},
    },
};

/// Serves an authorized request on a subresource.
pub(crate) async fn dispatch(call: &mut RequestContext, scope: &RequestScope<'_>) -> Result<Response<Body>, Status> {
    let resource = scope.resource.clone();
    let Some(subresource) = resource.kind.subresource(scope.subresource) else {
        return Err(Status::unknown_path());
    };
    if scope.name.is_empty() {
        return Err(Status::unknown_path());
    }
    if subresource.name == "proxy" {
        // The proxy target decides which methods it supports.
        connect(call, scope).await?;
        return proxy::proxy(call, scope).await;
    }
    let verb = match call.method {
        Method::GET | Method::HEAD => Verb::Get,
        Method::POST => Verb::Create,
        Method::PUT => Verb::Update,
        Method::PATCH => Verb::Patch,
        Method::DELETE => Verb::Delete,
        _ => return Err(Status::method_not_on_path()),
    };
    if !subresource.verbs.contains(&verb) {
        return Err(Status::method_not_on_path());
    }
    let part = match subresource.name {
        "scale" => return scale::scale(call, scope).await,
        "token" => return token::create(call, scope).await,
        "binding" => return binding::create(call, scope).await,
        "eviction" => return eviction::create(call, scope).await,
        "log" => return proxy::kubelet(call, scope).await,
        "exec" | "attach" | "portforward" => {
            connect(call, scope).await?;
            return proxy::kubelet(call, scope).await;
        }
        "status" => Part::Status,
        "approval" => Part::Approval,
        "ephemeralcontainers" => Part::EphemeralContainers,
        "resize" => Part::Resize,
        "finalize" => Part::Finalize,
        _ => return Err(Status::unknown_path()),
    };
    match verb {
        Verb::Get => get::get(call, scope).await,
        Verb::Update => update::update(call, scope, part).await,
        _ => patch::patch(call, scope, part).await,
    }
}

async fn connect(call: &mut RequestContext, scope: &RequestScope<'_>) -> Result<(), Status> {
    let connection = webhooks::connect_options(&call.query, scope.subresource, call.uri.path());
    webhooks::admit_connect(call.requester(), scope, connection).await
}
