//! The `/scale` subresource of workloads and custom resources.

use bytes::Bytes;
use http::{Method, Response};
use objects::{
    patch::{json_patch, merge_patch, parse_json_patch},
    schema::Schema,
    status::Status,
    strategy::Part,
    yaml,
};
use serde_json::{Value, json};

use super::{
    body,
    patch::{CUSTOM_PATCH_TYPES, check_manager},
    update,
};
use crate::{
    persistence::{
        convert,
        registry::Resource,
        table_and_metadata::{self, IncludeObject},
    },
    state::{
        conversion,
        request_scope::{RequestScope, WriteOptions},
        store,
    },
    support::{
        body::Body,
        encoded::{self, child_mut, meta_str},
        negotiate::{self, BodyKind, PATCH_TYPES, View, body_kind},
    },
    verbs::{managed_fields, request_context::RequestContext, respond},
};

/// Upstream's placeholder for a custom resource without a replica count, so that an unrelated change does not set one.
const UNSET_REPLICAS: i32 = i32::MIN;

/// Serves GET, PUT and PATCH of a Scale.
pub(crate) async fn scale(call: &mut RequestContext, scope: &RequestScope<'_>) -> Result<Response<Body>, Status> {
    let numbers = |object: &Value| scope.resource.strategy.scale(object).ok_or_else(Status::unknown_path);
    let view = |object: &Value| Ok::<_, Status>(numbers(object)?.to_object(object));
    if call.method == Method::GET {
        let kv = store::read(&call.api, &scope.store_key()).await?.ok_or_else(|| scope.not_found())?;
        let value = conversion::to_request_version(&call.api, &scope.resource, &kv.value).await?;
        let object = convert::from_stored(&scope.resource, encoded::decode(&value, kv.mod_revision)?)?;
        if let Some(path) = unset_replicas_path(&scope.resource, &object) {
            return Err(Status::internal(format!("the spec replicas field {path:?} does not exist")));
        }
        let form = negotiate::response_format(call.headers(), &call.query, true)?;
        let shown = match form.view {
            View::Table => {
                table_and_metadata::scale_table(&numbers(&object)?, &object, IncludeObject::from_query(&call.query))
            }
            View::PartialMetadata | View::PartialMetadataList => table_and_metadata::partial(&view(&object)?),
            View::Full => view(&object)?,
        };
        return Ok(respond::bytes(call, 200, form.encoding, respond::encode_for(call, shown, form.encoding)?.into()));
    }
    let options = WriteOptions::from_request(call)?;
    let sent = ScaleUpdate::read(call, scope.resource.kind.custom).await?;
    let (api, user) = (call.api.clone(), call.user.clone());
    let mode =
        if matches!(sent, ScaleUpdate::Applied(_)) { update::UpdateMode::Applied } else { update::UpdateMode::Plain };
    let change = update::UpdateParams { api: &api, user: &user, part: Part::Main, options: &options, mode };
    let is_put = call.method == Method::PUT;
    let next = |old: &Value| {
        if let ScaleUpdate::Applied(scale) = &sent {
            return applied(&scope.resource, scope.name, old, scale, &options);
        }
        let mut present = view(old)?;
        let missing = unset_replicas_path(&scope.resource, old);
        if missing.is_some() {
            present["spec"]["replicas"] = UNSET_REPLICAS.into();
        }
        let expected = sent.apply(present)?;
        if let Some(path) = missing.filter(|_| expected["spec"]["replicas"] == UNSET_REPLICAS) {
            return Err(empty(&path));
        }
        let replicas = replicas(&expected, scope.name)?;
        let mut object = old.clone();
        scope.resource.strategy.set_scale(&mut object, replicas);
        let version = meta_str(&expected, "resourceVersion");
        // A patched Scale has the current resourceVersion unless the patch names another, so it is retried after a
        // conflict.
        let is_conditional = !version.is_empty() && (is_put || version != meta_str(old, "resourceVersion"));
        let metadata = child_mut(&mut object, "metadata");
        if is_conditional {
            metadata.insert("resourceVersion".into(), version.into());
        } else {
            metadata.remove("resourceVersion");
        }
        Ok(object)
    };
    match update::apply(&change, scope, &mut call.warnings, next).await? {
        update::UpdateOutcome::Stored(bytes, revision) => {
            respond::value(call, 200, view(&encoded::decode(&bytes, revision)?)?)
        }
        update::UpdateOutcome::Removed(value) | update::UpdateOutcome::DryRun(value) => {
            respond::value(call, 200, view(&value)?)
        }
    }
}

/// The replica count that a Scale for `name` requests.
fn replicas(scale: &Value, name: &str) -> Result<i32, Status> {
    let why = "Scale in version \"v1\" cannot be handled as a Scale: spec.replicas is not an integer";
    let replicas = match spec_replicas(scale) {
        Some(number) => number.as_i64().ok_or_else(|| Status::bad_request(why))?,
        None => 0,
    };
    i32::try_from(replicas).ok().filter(|n| *n >= 0).ok_or_else(|| {
        let mut errors = objects::field::Errors::default();
        let spec = objects::field::Path::root("spec");
        errors.invalid(&spec.child("replicas"), replicas, "must be greater than or equal to 0");
        let kind = objects::status::Qualified::new("autoscaling", "Scale");
        Status::invalid(kind, name, errors.as_slice())
    })
}

/// The path of a custom resource's replica count, if it is unset. Built-in kinds default to one.
fn unset_replicas_path(resource: &Resource, object: &Value) -> Option<String> {
    // Setting the scale on an empty object reveals the path.
    let mut sample = json!({});
    if !resource.kind.custom || !resource.strategy.set_scale(&mut sample, 1) {
        return None;
    }
    let (mut at, mut found, mut path) = (&sample, Some(object), String::new());
    while let Some((step, next)) = at.as_object().and_then(|fields| fields.iter().next()) {
        path = format!("{path}.{step}");
        found = found.and_then(|found| found.get(step));
        at = next;
    }
    found.is_none_or(|number| !number.is_i64()).then_some(path)
}

fn empty(path: &str) -> Status {
    Status::bad_request(format!("the spec replicas field {path:?} cannot be empty"))
}

/// `spec.replicas`, if set.
fn spec_replicas(scale: &Value) -> Option<&Value> {
    scale.pointer("/spec/replicas").filter(|number| !number.is_null())
}

/// The result of applying a Scale. It is merged into the current one, so omitting `replicas` keeps the current count.
/// Only a manager that drops a count which no other manager owns leaves it unset, which means 0 in a Scale.
fn applied(
    resource: &Resource,
    name: &str,
    old: &Value,
    scale: &Value,
    options: &WriteOptions,
) -> Result<Value, Status> {
    let number = spec_replicas(scale).map(|_| replicas(scale, name)).transpose()?;
    if let Some(path) = unset_replicas_path(resource, old).filter(|_| number.is_none()) {
        return Err(empty(&path));
    }
    let mut configuration = configuration(resource, name, number);
    for condition in ["uid", "resourceVersion"] {
        let expected = meta_str(scale, condition);
        if !expected.is_empty() {
            configuration["metadata"][condition] = expected.into();
        }
    }
    let mut object = managed_fields::apply_to(resource, old, &configuration, options, "scale")?;
    if number.is_none() && has_replicas(resource, old) && !has_replicas(resource, &object) {
        resource.strategy.set_scale(&mut object, 0);
    }
    Ok(object)
}

/// Whether the object has a replica count.
fn has_replicas(resource: &Resource, object: &Value) -> bool {
    match resource.kind.custom {
        true => unset_replicas_path(resource, object).is_none(),
        false => spec_replicas(object).is_some(),
    }
}

/// The apply configuration for the parent object, which holds only the replica count.
fn configuration(resource: &Resource, name: &str, replicas: Option<i32>) -> Value {
    let mut applied =
        json!({"apiVersion": resource.api_version, "kind": resource.kind.kind, "metadata": {"name": name}});
    let Some(replicas) = replicas else { return applied };
    if resource.kind.custom {
        resource.strategy.set_scale(&mut applied, replicas);
    } else {
        applied["spec"] = json!({ "replicas": replicas });
    }
    applied
}

/// The change that the request body makes to a Scale.
enum ScaleUpdate {
    Whole(Value),
    Merge(Value),
    Operations(Bytes),
    /// Server-side apply.
    Applied(Value),
}

impl ScaleUpdate {
    async fn read(call: &mut RequestContext, custom: bool) -> Result<Self, Status> {
        if call.method != Method::PATCH {
            let scale = body::optional_value(call, "Scale").await?;
            return scale.map(Self::Whole).ok_or_else(|| Status::bad_request("a Scale is required"));
        }
        let kind = body_kind(call.headers());
        let bytes = body::read(call).await?;
        match kind {
            Some(BodyKind::JsonPatch) => return Ok(Self::Operations(bytes)),
            Some(BodyKind::StrategicMergePatch) if custom => {
                return Err(Status::unsupported_media_type(&CUSTOM_PATCH_TYPES));
            }
            Some(BodyKind::ApplyPatch) => check_manager(call)?,
            Some(BodyKind::MergePatch | BodyKind::StrategicMergePatch) => {}
            _ => return Err(Status::unsupported_media_type(&PATCH_TYPES)),
        }
        // A Scale has no lists, so strategic and merge patches are the same.
        let patch = serde_json::from_slice(&bytes)
            .or_else(|error| yaml::parse(&bytes, &Schema::default()).map_err(|_| error))
            .map_err(|error| Status::bad_request(format!("cannot parse the Scale: {error}")))?;
        Ok(if kind == Some(BodyKind::ApplyPatch) { Self::Applied(patch) } else { Self::Merge(patch) })
    }

    fn apply(&self, mut scale: Value) -> Result<Value, Status> {
        match self {
            Self::Whole(sent) | Self::Applied(sent) => return Ok(sent.clone()),
            Self::Merge(patch) => merge_patch(&mut scale, patch.clone()),
            Self::Operations(bytes) => json_patch(&mut scale, parse_json_patch(bytes)?)?,
        }
        Ok(scale)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::persistence::registry::Registry;

    fn deployments() -> std::sync::Arc<Resource> {
        Registry::built_in().load().find("apps/v1", "deployments").cloned().unwrap()
    }

    fn apply(old: &Value, manager: &str, scale: Value) -> Result<Value, Status> {
        let options = WriteOptions { field_manager: manager.to_owned(), ..WriteOptions::default() };
        applied(&deployments(), "web", old, &scale, &options)
    }

    fn paused() -> Value {
        json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "web", "resourceVersion": "7"},
            "spec": {"paused": true}})
    }

    #[test]
    fn applying_a_scale_owns_only_replicas() {
        let new = apply(&paused(), "scaler", json!({"spec": {"replicas": 5}})).unwrap();
        assert_eq!(new["spec"], json!({"paused": true, "replicas": 5}));
        let managers = new["metadata"]["managedFields"].as_array().unwrap();
        let scaler = managers.iter().find(|entry| entry["manager"] == "scaler").unwrap();
        assert_eq!((&scaler["operation"], &scaler["subresource"]), (&json!("Apply"), &json!("scale")));
        assert_eq!(scaler["fieldsV1"], json!({"f:spec": {"f:replicas": {}}}));
    }

    #[test]
    fn applying_a_scale_without_replicas_keeps_other_managers_value() {
        let scaled = apply(&paused(), "scaler", json!({"spec": {"replicas": 5}})).unwrap();
        for nothing in [json!({}), json!({"spec": {}}), json!({"spec": {"replicas": null}})] {
            let visited = apply(&scaled, "visitor", nothing.clone()).unwrap();
            assert_eq!(visited["spec"], scaled["spec"], "{nothing}");
            // As upstream, a Scale without replicas means 0.
            let given_up = apply(&scaled, "scaler", nothing).unwrap();
            assert_eq!(given_up["spec"]["replicas"], 0);
        }
    }

    #[test]
    fn applied_scale_checks_resource_version_and_replicas_type() {
        let new = apply(&paused(), "scaler", json!({"metadata": {"resourceVersion": "3"}})).unwrap();
        assert_eq!(new["metadata"]["resourceVersion"], "3", "which is then compared with the stored one");
        assert_eq!(apply(&paused(), "scaler", json!({"spec": {"replicas": "5"}})).unwrap_err().code(), 400);
        assert_eq!(replicas(&json!({"spec": {"replicas": -1}}), "web").unwrap_err().code(), 422);
    }
}
