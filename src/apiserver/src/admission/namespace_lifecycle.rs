//! The NamespaceLifecycle plugin: rejects creation in a missing or terminating namespace, including bindings and
//! tokens. Also rejects new custom resources while their CRD is terminating.

use objects::status::{Qualified, Reason, Status};
use serde_json::Value;

use super::{AdmissionContext, AdmissionOperation, Api};
use crate::{
    persistence::{cache::CacheEntry, crd::registrar},
    state::{request_scope::RequestScope, store},
    support::encoded::meta_str,
};

/// Checks the namespace and CRD of a create request.
pub(super) async fn check(review: &AdmissionContext<'_>, object: &Value) -> Result<(), Status> {
    let scope = review.scope;
    if review.operation != AdmissionOperation::Create || !scope.subresource.is_empty() {
        return Ok(());
    }
    if let Some(custom) = &scope.resource.custom
        && review
            .api
            .watch_cache
            .kind(registrar::PREFIX)?
            .get(&custom.definition)
            .is_some_and(|entry| is_terminating(&entry))
    {
        let why = "create not allowed while custom resource definition is terminating";
        // Server-side apply gets a different error.
        return Err(match scope.name {
            "" => Status::custom(405, Reason::MethodNotAllowed, why),
            name => review.forbid(name, why),
        });
    }
    // The namespace controller itself creates these reviews.
    if scope.resource.is("authorization.k8s.io", "localsubjectaccessreviews") {
        return Ok(());
    }
    check_accepts_new_content(review.api, scope, meta_str(object, "name")).await
}

/// Checks that the request's namespace, if any, accepts a new object called `name`. The caller must have passed a read
/// barrier.
pub(super) async fn check_accepts_new_content(api: &Api, scope: &RequestScope<'_>, name: &str) -> Result<(), Status> {
    if scope.namespace.is_empty() {
        return Ok(());
    }
    let terminating = match api.watch_cache.kind("namespaces")?.get(scope.namespace) {
        Some(entry) => is_terminating(&entry),
        None => {
            // The namespace may be too new for the cache, so read the store.
            let key = crate::support::keys::object("namespaces", "", scope.namespace);
            if store::read(api, &key).await?.is_none() {
                return Err(Status::not_found(Qualified::new("", "namespaces"), scope.namespace));
            }
            false
        }
    };
    if terminating {
        let why =
            format!("unable to create new content in namespace {} because it is being terminated", scope.namespace);
        let message = format!("namespace {} is being terminated", scope.namespace);
        let refusal = Status::forbidden(scope.resource.qualified(), name, &why);
        return Err(refusal.with_cause("NamespaceTerminating", &message, "metadata.namespace"));
    }
    Ok(())
}

fn is_terminating(entry: &CacheEntry) -> bool {
    entry.projection.terminating
}
