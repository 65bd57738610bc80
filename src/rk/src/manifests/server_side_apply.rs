//! Applies or deletes one manifest object, using server-side apply.

use super::object::ManifestObject;
use http::header::{CONTENT_TYPE, HeaderValue};
use kube::api::{DeleteParams, DynamicObject, GetParams, Patch, PatchParams, PostParams, Preconditions};
use kube::core::{GroupVersionKind, Request};
use kube::discovery::{Scope, pinned_kind};
use kube::{Client, Error};

/// The field manager to apply as.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FieldOwner {
    /// rk, which reapplies the manifest when it changes.
    Manifest,
    /// kubectl's field manager, for objects that rk creates once. An administrator can then upgrade them, for example
    /// the Gateway API CRDs, with `kubectl apply --server-side` and get no conflict. The API server lets other field
    /// managers replace such a CRD too, and recognizes it by this name.
    User,
}

impl FieldOwner {
    pub(super) fn manager(self) -> &'static str {
        match self {
            Self::Manifest => "rk-manifests",
            Self::User => "kubectl",
        }
    }
}

/// Why an object was not applied.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{reason}")]
pub(super) struct ApplyError {
    pub(super) reason: String,
    /// The server was stopping, overloaded or unreachable. The object is not at fault.
    pub(super) is_transient: bool,
}

impl From<Error> for ApplyError {
    fn from(error: Error) -> Self {
        match error {
            Error::Api(status) => {
                Self { is_transient: status.code == 429 || status.code >= 500, reason: status.message.clone() }
            }
            Error::BuildRequest(error) => Self { reason: error.to_string(), is_transient: false },
            other => Self { reason: other.to_string(), is_transient: true },
        }
    }
}

/// Kinds that are deleted and recreated when this immutable field changes, as in k3s.
const RECREATABLE: [(&str, &str, &str); 4] = [
    ("apps/v1", "DaemonSet", "spec.selector"),
    ("apps/v1", "Deployment", "spec.selector"),
    ("batch/v1", "Job", "spec.template"),
    ("v1", "Secret", "type"),
];

const RECREATE_BLOCKED: &str = "an immutable field changed, but the old object was not deleted: it is waiting for finalizers, or it was \
     not created by a manifest";

pub(super) async fn apply(client: &Client, object: &ManifestObject, owner: FieldOwner) -> Result<(), ApplyError> {
    match put(client, object, owner).await {
        Err(failure) if owner == FieldOwner::Manifest && needs_recreate(object, &failure.reason) => {
            dry_run_create(client, object).await?;
            delete(client, object).await?;
            put(client, object, owner).await.map_err(|failure| match needs_recreate(object, &failure.reason) {
                true => ApplyError { reason: RECREATE_BLOCKED.to_owned(), ..failure },
                false => failure,
            })
        }
        done => done,
    }
}

fn needs_recreate(object: &ManifestObject, reason: &str) -> bool {
    // Do not recreate a Secret with `immutable: true`, or for other fields that a webhook calls immutable.
    let is_fixed = reason.contains(": field is immutable") && !reason.contains("field is immutable when");
    let types = (object.types.api_version.as_str(), object.types.kind.as_str());
    let mut fields = RECREATABLE.iter().filter(|(version, kind, _)| (*version, *kind) == types);
    is_fixed && fields.any(|(_, _, field)| reason.contains(&format!("{field}: Invalid value: ")))
}

/// Checks that only the old object's name and quota usage prevent creation. The server checks both after validation and
/// webhooks.
async fn dry_run_create(client: &Client, object: &ManifestObject) -> Result<(), ApplyError> {
    let parameters = PostParams { dry_run: true, ..PostParams::default() };
    let request = Request::new(path(client, object).await?).create(&parameters, object.body.clone().into_bytes());
    let mut request = request.map_err(Error::BuildRequest)?;
    request.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/yaml"));
    match client.request_text(request).await {
        Err(Error::Api(status)) if status.reason == "AlreadyExists" || status.message.contains("exceeded quota: ") => {
            Ok(())
        }
        Err(error) => {
            let ApplyError { reason, is_transient } = error.into();
            Err(ApplyError {
                reason: format!(
                    "the object must be recreated, but the new version is rejected, so it is left unchanged: {reason}"
                ),
                is_transient,
            })
        }
        Ok(_) => Ok(()),
    }
}

async fn put(client: &Client, object: &ManifestObject, owner: FieldOwner) -> Result<(), ApplyError> {
    let parameters = PatchParams::apply(owner.manager()).force();
    let request = Request::new(path(client, object).await?).patch(&object.name, &parameters, &Patch::Apply(()));
    let mut request = request.map_err(Error::BuildRequest)?;
    *request.body_mut() = object.body.clone().into_bytes();
    client.request_text(request).await?;
    Ok(())
}

/// Whether the cluster has an object of that kind and name.
pub(super) async fn exists(client: &Client, object: &ManifestObject) -> Result<bool, ApplyError> {
    let request = Request::new(path(client, object).await?).get(&object.name, &GetParams::default());
    match client.request_text(request.map_err(Error::BuildRequest)?).await {
        Ok(_) => Ok(true),
        Err(Error::Api(status)) if status.code == 404 => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// Deletes an object that a manifest created. Succeeds if it does not exist or was created by someone else.
pub(super) async fn delete(client: &Client, object: &ManifestObject) -> Result<(), ApplyError> {
    let place = Request::new(path(client, object).await?);
    let requested = place.get(&object.name, &GetParams::default()).map_err(Error::BuildRequest)?;
    let there = match client.request::<DynamicObject>(requested).await {
        Err(Error::Api(status)) if status.code == 404 => return Ok(()),
        there => there?.metadata,
    };
    if !super::is_from_manifest(&there) {
        return Ok(());
    }
    // The UID precondition protects an object that replaced it in the meantime.
    let same = Preconditions { uid: there.uid, resource_version: None };
    let request = place.delete(&object.name, &DeleteParams::background().preconditions(same));
    match client.request_text(request.map_err(Error::BuildRequest)?).await {
        Ok(_) => Ok(()),
        Err(Error::Api(status)) if status.code == 404 => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// The collection that the object belongs to.
async fn path(client: &Client, object: &ManifestObject) -> Result<String, ApplyError> {
    let refused = |reason: String| ApplyError { reason, is_transient: false };
    let kind = GroupVersionKind::try_from(&object.types).map_err(|error| refused(error.to_string()))?;
    let found: Result<_, ApplyError> = pinned_kind(client, &kind).await.map_err(|error| match error {
        Error::Api(status) if status.code != 404 => Error::Api(status).into(),
        Error::Api(_) | Error::Discovery(_) => refused(format!(
            "the cluster has no kind {} of {}: its CRD is not installed, or this API version is no longer served",
            object.types.kind, object.types.api_version
        )),
        other => other.into(),
    });
    let (resource, capabilities) = found?;
    let namespace = match capabilities.scope {
        Scope::Cluster => None,
        Scope::Namespaced => Some(object.namespace.as_deref().unwrap_or("default")),
    };
    Ok(<DynamicObject as kube::Resource>::url_path(&resource, namespace))
}

#[cfg(test)]
mod tests {
    use super::super::object::objects;
    use super::*;
    use client::testing::{Failure, FakeApi};
    use k8s_openapi::api::core::v1::Secret;
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ManagedFieldsEntry, ObjectMeta};

    #[tokio::test]
    async fn recreates_owned_objects_when_an_immutable_field_changes() {
        for (writer, (code, reason), expected) in [
            ("rk-manifests", (409, "AlreadyExists"), "PATCH POST DELETE PATCH"),
            ("rk-manifests", (403, "denied by a policy"), "PATCH POST"),
            ("rk-manifests", (403, "exceeded quota: q"), "PATCH POST DELETE PATCH"),
            ("kubectl", (409, "AlreadyExists"), "PATCH POST PATCH"),
        ] {
            let api = FakeApi::new();
            let fields = ManagedFieldsEntry { manager: Some(writer.to_owned()), ..ManagedFieldsEntry::default() };
            let metadata = ObjectMeta {
                name: Some("a".to_owned()),
                namespace: Some("default".to_owned()),
                managed_fields: Some(vec![fields]),
                ..ObjectMeta::default()
            };
            api.put(&Secret { metadata, ..Secret::default() }).unwrap();
            let message = "Secret \"a\" is invalid: type: Invalid value: \"x\": field is immutable";
            api.fail_once("PATCH", "/secrets/a", Failure::new(422, "Invalid", message));
            api.fail_once("POST", "/secrets", Failure::new(code, reason, reason));
            let secret = objects("{apiVersion: v1, kind: Secret, metadata: {name: a}, type: x}\n").remove(0).unwrap();
            // The fake server does not create objects on PATCH.
            drop(apply(&api.client(), &secret, FieldOwner::Manifest).await);
            let writes: Vec<_> =
                api.writes().iter().filter_map(|one| Some(one.split_once(' ')?.0.to_owned())).collect();
            assert_eq!(writes.join(" "), expected, "{writer}");
        }
    }

    #[test]
    fn does_not_recreate_an_immutable_secret() {
        let secret = objects("{apiVersion: v1, kind: Secret, metadata: {name: a}}\n").remove(0).unwrap();
        assert!(needs_recreate(&secret, "type: Invalid value: \"x\": field is immutable"));
        assert!(!needs_recreate(&secret, "data: Forbidden: field is immutable when `immutable` is set"));
        let job = objects("{apiVersion: batch/v1, kind: Job, metadata: {name: a}}\n").remove(0).unwrap();
        assert!(needs_recreate(&job, "spec.template: Invalid value: {}: field is immutable"));
        assert!(!needs_recreate(&job, "spec.completions: Invalid value: 4: field is immutable"));
        let volume = objects("{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: a}}\n").remove(0).unwrap();
        assert!(!needs_recreate(&volume, "spec.storageClassName: Invalid value: \"x\": field is immutable"));
    }
}
