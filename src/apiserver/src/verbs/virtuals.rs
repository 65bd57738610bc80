//! Kinds that are not stored: reviews that are answered at once, bindings, component statuses, usage.

mod access;
mod components;
mod identity;
mod rules;
pub(crate) mod usage;

use http::Response;
use objects::{kinds::Verb, status::Status};
use serde_json::Value;

use crate::{
    plain::{body::Body, negotiate},
    state::place::Place,
    stored::registry::usage::GROUP,
    verbs::{
        call::Call,
        respond,
        rest::{apart, body},
        subresource,
    },
};

/// Answers a request on a kind that is not stored.
pub(crate) async fn dispatch(call: &mut Call, place: &Place<'_>, verb: Verb) -> Result<Response<Body>, Status> {
    if place.resource.is("", "componentstatuses") {
        return components::answer(call, place, verb).await;
    }
    if place.resource.kind.group == GROUP {
        return usage::answer(call, place, verb).await;
    }
    if place.resource.is("", "bindings") {
        return subresource::binding::create(call, place).await;
    }
    let bytes = body::read(call).await?;
    let (threads, size) = (call.api.room.for_long_work(), bytes.len());
    let parsing = async { body::object_of(call, place, &bytes) };
    let review = apart::run(threads.clone(), size, parsing).await?;
    // Not apart: a webhook that is asked takes its time, and would keep others from the thread.
    let answered = Box::pin(answer(call, place, review)).await?;
    let encoding = negotiate::whole(call.headers(), &call.query)?;
    let writing = async {
        let written = respond::encode(&with_metadata(answered), encoding);
        written.map(|written| respond::bytes(call, 201, encoding, written.into()))
    };
    apart::run(threads, size, writing).await
}

async fn answer(call: &Call, place: &Place<'_>, review: Value) -> Result<Value, Status> {
    Ok(match place.resource.kind.kind.as_ref() {
        "SelfSubjectReview" => identity::who_am_i(call, review),
        "TokenReview" => identity::token_review(call, review).await?,
        "SelfSubjectAccessReview" => access::own(call, review).await?,
        "SubjectAccessReview" => access::any(call, review, "").await?,
        "LocalSubjectAccessReview" => access::any(call, review, place.namespace).await?,
        "SelfSubjectRulesReview" => rules::own(call, review)?,
        _ => return Err(Status::unknown_path()),
    })
}

fn with_metadata(mut review: Value) -> Value {
    if !review["metadata"].is_object() {
        review["metadata"] = serde_json::json!({ "creationTimestamp": null });
    }
    review
}
