//! Resources that are not stored: reviews, Bindings, ComponentStatuses and resource metrics.

mod access_reviews;
mod component_status;
mod identity;
pub(crate) mod resource_metrics;
mod rules_review;

use http::Response;
use objects::{kinds::Verb, status::Status};
use serde_json::Value;

use crate::{
    persistence::registry::resource_metrics::GROUP,
    state::request_scope::RequestScope,
    support::{body::Body, negotiate},
    verbs::{
        request_context::RequestContext,
        respond,
        rest::{body, offload},
        subresource,
    },
};

/// Serves a request on a virtual resource.
pub(crate) async fn dispatch(
    call: &mut RequestContext,
    scope: &RequestScope<'_>,
    verb: Verb,
) -> Result<Response<Body>, Status> {
    if scope.resource.is("", "componentstatuses") {
        return component_status::serve(call, scope, verb).await;
    }
    if scope.resource.kind.group == GROUP {
        return resource_metrics::serve(call, scope, verb).await;
    }
    if scope.resource.is("", "bindings") {
        return subresource::binding::create(call, scope).await;
    }
    let bytes = body::read(call).await?;
    let (threads, size) = (call.api.limiter.for_long_work(), bytes.len());
    let parsing = async { body::object_of(call, scope, &bytes) };
    let review = offload::run(threads.clone(), size, parsing).await?;
    // Not offloaded: a slow webhook would keep the thread from other requests.
    let responded = Box::pin(evaluate_review(call, scope, review)).await?;
    let encoding = negotiate::whole(call.headers(), &call.query)?;
    let writing = async {
        let written = respond::encode_for(call, with_metadata(responded), encoding);
        written.map(|written| respond::bytes(call, 201, encoding, written.into()))
    };
    offload::run(threads, size, writing).await
}

async fn evaluate_review(call: &RequestContext, scope: &RequestScope<'_>, review: Value) -> Result<Value, Status> {
    Ok(match scope.resource.kind.kind.as_ref() {
        "SelfSubjectReview" => identity::self_subject_review(call, review),
        "TokenReview" => identity::token_review(call, review).await?,
        "SelfSubjectAccessReview" => access_reviews::self_review(call, review).await?,
        "SubjectAccessReview" => access_reviews::subject_review(call, review, "").await?,
        "LocalSubjectAccessReview" => access_reviews::subject_review(call, review, scope.namespace).await?,
        "SelfSubjectRulesReview" => rules_review::self_review(call, review)?,
        _ => return Err(Status::unknown_path()),
    })
}

fn with_metadata(mut review: Value) -> Value {
    if !review["metadata"].is_object() {
        review["metadata"] = serde_json::json!({});
    }
    review
}
