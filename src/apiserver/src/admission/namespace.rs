//! Nothing is created in a namespace that is not there or is going away (NamespaceLifecycle), nor posted to a part of what is there: no
//! binding or token. And none of a custom resource whose definition is going away.

use objects::status::{Qualified, Reason, Status};
use serde_json::Value;

use super::{Api, Operation, Review};
use crate::{
    plain::encoded::meta_str,
    state::{place::Place, store},
    stored::{cache::Entry, crd::registrar},
};

/// Checks the place of a create.
pub(super) async fn check(review: &Review<'_>, object: &Value) -> Result<(), Status> {
    let place = review.place;
    if review.operation != Operation::Create || !place.subresource.is_empty() {
        return Ok(());
    }
    if let Some(custom) = &place.resource.custom
        && review.api.hub.kind(registrar::PREFIX)?.get(&custom.definition).is_some_and(|entry| is_terminating(&entry))
    {
        let why = "create not allowed while custom resource definition is terminating";
        // By server-side apply it is another refusal.
        return Err(match place.name {
            "" => Status::custom(405, Reason::MethodNotAllowed, why),
            name => review.forbid(name, why),
        });
    }
    // The namespace controller's own questions.
    if place.resource.is("authorization.k8s.io", "localsubjectaccessreviews") {
        return Ok(());
    }
    takes_more(review.api, place, meta_str(object, "name")).await
}

/// Whether the namespace of a place, if it has one, takes anything new, called `name`. For who has passed a barrier.
pub(super) async fn takes_more(api: &Api, place: &Place<'_>, name: &str) -> Result<(), Status> {
    if place.namespace.is_empty() {
        return Ok(());
    }
    let terminating = match api.hub.kind("namespaces")?.get(place.namespace) {
        Some(entry) => is_terminating(&entry),
        None => {
            // Perhaps made a moment ago: the store knows.
            let key = crate::plain::keys::object("namespaces", "", place.namespace);
            if store::read(api, &key).await?.is_none() {
                return Err(Status::not_found(Qualified::new("", "namespaces"), place.namespace));
            }
            false
        }
    };
    if terminating {
        let why =
            format!("unable to create new content in namespace {} because it is being terminated", place.namespace);
        let message = format!("namespace {} is being terminated", place.namespace);
        let refusal = Status::forbidden(place.resource.qualified(), name, &why);
        return Err(refusal.with_cause("NamespaceTerminating", &message, "metadata.namespace"));
    }
    Ok(())
}

fn is_terminating(entry: &Entry) -> bool {
    entry.projection.terminating
}
