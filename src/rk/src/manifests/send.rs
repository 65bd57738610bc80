//! One object to the API server, by server-side apply.

use super::object::Object;
use http::header::{CONTENT_TYPE, HeaderValue};
use kube::api::{DeleteParams, DynamicObject, GetParams, Patch, PatchParams, PostParams, Preconditions};
use kube::core::{GroupVersionKind, Request};
use kube::discovery::{Scope, pinned_kind};
use kube::{Client, Error};

/// Whose the fields are that a manifest sets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Owner {
    /// The manifest, which is applied again when it changes.
    Manifest,
    /// The cluster's owner, as if he had applied it: rk writes it once. A newer one, such as the Gateway API's own
    /// definitions, `kubectl apply --server-side` then puts in its place without a conflict.
    User,
}

impl Owner {
    fn manager(self) -> &'static str {
        match self {
            Self::Manifest => "rk-manifests",
            Self::User => "kubectl",
        }
    }
}

/// Why an object was not made.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{reason}")]
pub(super) struct Refusal {
    pub(super) reason: String,
    /// It is no fault of the object: the server was stopping, busy or out of reach.
    pub(super) passes: bool,
}

impl From<Error> for Refusal {
    fn from(error: Error) -> Self {
        match error {
            Error::Api(status) => {
                Self { passes: status.code == 429 || status.code >= 500, reason: status.message.clone() }
            }
            Error::BuildRequest(error) => Self { reason: error.to_string(), passes: false },
            other => Self { reason: other.to_string(), passes: true },
        }
    }
}

/// What is made anew, as by k3s, where its file has changed this field, which may not change. Nothing that holds data is among them.
const REPLACED: [(&str, &str, &str); 4] = [
    ("apps/v1", "DaemonSet", "spec.selector"),
    ("apps/v1", "Deployment", "spec.selector"),
    ("batch/v1", "Job", "spec.template"),
    ("v1", "Secret", "type"),
];

const IN_THE_WAY: &str = "a field that may not change is another, and the former object is still there: it waits for its finalizers, or no \
                          manifest has made it";

pub(super) async fn apply(client: &Client, object: &Object, owner: Owner) -> Result<(), Refusal> {
    match put(client, object, owner).await {
        Err(refusal) if owner == Owner::Manifest && is_replaced(object, &refusal.reason) => {
            could_be_made(client, object).await?;
            delete(client, object).await?;
            put(client, object, owner).await.map_err(|refusal| match is_replaced(object, &refusal.reason) {
                true => Refusal { reason: IN_THE_WAY.to_owned(), ..refusal },
                false => refusal,
            })
        }
        done => done,
    }
}

fn is_replaced(object: &Object, reason: &str) -> bool {
    // The data of a Secret that is `immutable` was meant to stay, and a webhook may call other fields immutable.
    let is_fixed = reason.contains(": field is immutable") && !reason.contains("field is immutable when");
    let types = (object.types.api_version.as_str(), object.types.kind.as_str());
    let mut fields = REPLACED.iter().filter(|(version, kind, _)| (*version, *kind) == types);
    is_fixed && fields.any(|(_, _, field)| reason.contains(&format!("{field}: Invalid value: ")))
}

/// Whether nothing keeps it from being made but the former one, with its name and its part of a quota: these are looked at last, after
/// validation and webhooks.
async fn could_be_made(client: &Client, object: &Object) -> Result<(), Refusal> {
    let parameters = PostParams { dry_run: true, ..PostParams::default() };
    let request = Request::new(path(client, object).await?).create(&parameters, object.body.clone().into_bytes());
    let mut request = request.map_err(Error::BuildRequest)?;
    request.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/yaml"));
    match client.request_text(request).await {
        Err(Error::Api(status)) if status.reason == "AlreadyExists" || status.message.contains("exceeded quota: ") => {
            Ok(())
        }
        Err(error) => {
            let Refusal { reason, passes } = error.into();
            Err(Refusal { reason: format!("it would have to be made anew, and stays as it is: {reason}"), passes })
        }
        Ok(_) => Ok(()),
    }
}

async fn put(client: &Client, object: &Object, owner: Owner) -> Result<(), Refusal> {
    let parameters = PatchParams::apply(owner.manager()).force();
    let request = Request::new(path(client, object).await?).patch(&object.name, &parameters, &Patch::Apply(()));
    let mut request = request.map_err(Error::BuildRequest)?;
    *request.body_mut() = object.body.clone().into_bytes();
    client.request_text(request).await?;
    Ok(())
}

/// Whether the cluster has an object of that kind and name.
pub(super) async fn exists(client: &Client, object: &Object) -> Result<bool, Refusal> {
    let request = Request::new(path(client, object).await?).get(&object.name, &GetParams::default());
    match client.request_text(request.map_err(Error::BuildRequest)?).await {
        Ok(_) => Ok(true),
        Err(Error::Api(status)) if status.code == 404 => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// Asks for the removal of an object that a manifest has made. Fine when there is none, or when it is somebody else's.
pub(super) async fn delete(client: &Client, object: &Object) -> Result<(), Refusal> {
    let place = Request::new(path(client, object).await?);
    let asked = place.get(&object.name, &GetParams::default()).map_err(Error::BuildRequest)?;
    let there = match client.request::<DynamicObject>(asked).await {
        Err(Error::Api(status)) if status.code == 404 => return Ok(()),
        there => there?.metadata,
    };
    let mut writers = there.managed_fields.iter().flatten().filter_map(|fields| fields.manager.as_deref());
    if !writers.any(|writer| writer == Owner::Manifest.manager()) {
        return Ok(());
    }
    // Not one that has taken its place meanwhile.
    let same = Preconditions { uid: there.uid, resource_version: None };
    let request = place.delete(&object.name, &DeleteParams::background().preconditions(same));
    match client.request_text(request.map_err(Error::BuildRequest)?).await {
        Ok(_) => Ok(()),
        Err(Error::Api(status)) if status.code == 404 => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// The collection that the object belongs to.
async fn path(client: &Client, object: &Object) -> Result<String, Refusal> {
    let refused = |reason: String| Refusal { reason, passes: false };
    let kind = GroupVersionKind::try_from(&object.types).map_err(|error| refused(error.to_string()))?;
    let found: Result<_, Refusal> = pinned_kind(client, &kind).await.map_err(|error| match error {
        Error::Api(status) if status.code != 404 => Error::Api(status).into(),
        Error::Api(_) | Error::Discovery(_) => refused(format!(
            "the cluster has no kind {} of {}: its definition is missing, or this version is no longer served",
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
    async fn what_may_not_change_is_made_anew_if_a_manifest_has_made_it_and_the_new_one_is_taken() {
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
            // The fake makes nothing by a patch.
            drop(apply(&api.client(), &secret, Owner::Manifest).await);
            let writes: Vec<_> =
                api.writes().iter().filter_map(|one| Some(one.split_once(' ')?.0.to_owned())).collect();
            assert_eq!(writes.join(" "), expected, "{writer}");
        }
    }

    #[test]
    fn a_secret_that_was_meant_to_stay_does() {
        let secret = objects("{apiVersion: v1, kind: Secret, metadata: {name: a}}\n").remove(0).unwrap();
        assert!(is_replaced(&secret, "type: Invalid value: \"x\": field is immutable"));
        assert!(!is_replaced(&secret, "data: Forbidden: field is immutable when `immutable` is set"));
        let job = objects("{apiVersion: batch/v1, kind: Job, metadata: {name: a}}\n").remove(0).unwrap();
        assert!(is_replaced(&job, "spec.template: Invalid value: {}: field is immutable"));
        assert!(!is_replaced(&job, "spec.completions: Invalid value: 4: field is immutable"));
        let volume = objects("{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: a}}\n").remove(0).unwrap();
        assert!(!is_replaced(&volume, "spec.storageClassName: Invalid value: \"x\": field is immutable"));
    }
}
