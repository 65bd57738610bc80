//! PATCH: JSON patch, merge patch, strategic merge patch and server-side apply. After a write conflict, the patch is
//! applied again to the new stored object.

use std::collections::HashSet;

use bytes::Bytes;
use http::Response;
use objects::{
    patch::{json_patch, merge_patch, parse_json_patch, strategic_merge},
    schema::{self, Schema, Type},
    status::{Reason, Status},
    strategy::Part,
    yaml,
};
use serde_json::Value;

use super::{
    body::{self, FieldValidation},
    create::{Created, create_object},
    offload,
    update::{self, UpdateMode, UpdateParams, respond_with},
};
use crate::{
    persistence::{convert, registry::Resource},
    state::{
        request_scope::{RequestScope, WriteOptions},
        store,
    },
    support::{
        body::Body,
        encoded::meta_str,
        negotiate::{BodyKind, PATCH_TYPES, body_kind},
    },
    verbs::{managed_fields, request_context::RequestContext, respond},
};

/// Custom resources have no merge keys, so they do not support strategic merge patch.
pub(super) const CUSTOM_PATCH_TYPES: [&str; 3] = [PATCH_TYPES[0], PATCH_TYPES[1], PATCH_TYPES[3]];

/// The fields of a JSON patch operation.
const OPERATION_FIELDS: [&str; 4] = ["op", "path", "from", "value"];
/// The maximum number of unknown operation fields to report.
const MAX_REPORTED_FIELDS: usize = 100;

/// Serves a PATCH of an object or subresource.
pub(crate) async fn patch(
    call: &mut RequestContext,
    scope: &RequestScope<'_>,
    part: Part,
) -> Result<Response<Body>, Status> {
    let options = WriteOptions::from_request(call)?;
    let kind = body_kind(call.headers());
    let bytes = body::read(call).await?;
    offload::run(
        call.api.limiter.for_long_work(),
        bytes.len(),
        Box::pin(patch_by(call, scope, part, &options, kind, bytes)),
    )
    .await
}

async fn patch_by(
    call: &mut RequestContext,
    scope: &RequestScope<'_>,
    part: Part,
    options: &WriteOptions,
    kind: Option<BodyKind>,
    bytes: Bytes,
) -> Result<Response<Body>, Status> {
    match kind {
        Some(BodyKind::ApplyPatch) => apply(call, scope, part, options, &bytes).await,
        Some(BodyKind::JsonPatch | BodyKind::MergePatch | BodyKind::StrategicMergePatch) => {
            let patch = Patch::parse(kind, bytes.clone(), &scope.resource)?;
            let validation = FieldValidation::from_request(call)?;
            let patch_errors =
                if validation == FieldValidation::Ignore { Vec::new() } else { patch.strict_errors(&bytes) };
            let api = call.api.clone();
            let user = call.user.clone();
            let change = UpdateParams { api: &api, user: &user, part, options, mode: UpdateMode::Patched };
            let resource = scope.resource.clone();
            let problems = std::sync::Mutex::new(Vec::new());
            let next = |old: &Value| {
                let patched = patch.apply(old, &resource, options)?;
                let found = check(&resource, &patched, old, validation, &patch_errors)?;
                *problems.lock().unwrap_or_else(std::sync::PoisonError::into_inner) = found;
                convert::to_stored(&resource, patched)
            };
            let outcome = update::apply(&change, scope, &mut call.warnings, next).await;
            call.warnings.append(&mut problems.into_inner().unwrap_or_else(std::sync::PoisonError::into_inner));
            respond_with(call, scope, outcome?)
        }
        _ => Err(Status::unsupported_media_type(&PATCH_TYPES)),
    }
}

/// Reports errors in the patch, and unknown fields that it sets, as an error or warnings. Fields that were already
/// stored do not count.
fn check(
    resource: &Resource,
    patched: &Value,
    old: &Value,
    validation: FieldValidation,
    patch_errors: &[String],
) -> Result<Vec<String>, Status> {
    if validation == FieldValidation::Ignore {
        return Ok(Vec::new());
    }
    let mut problems = schema::unknown_fields(patched, &resource.schema);
    if !problems.is_empty() && resource.same_shape {
        let before: HashSet<String> = schema::unknown_fields(old, &resource.schema).into_iter().collect();
        problems.retain(|problem| !before.contains(problem));
    }
    let problems = [patch_errors, &problems].concat();
    if validation == FieldValidation::Strict && !problems.is_empty() {
        let mut errors = objects::field::Errors::default();
        errors.invalid(
            &objects::field::Path::root("patch"),
            objects::field::BadValue::json(patched),
            &schema::strict_error(&problems),
        );
        return Err(Status::invalid(resource.qualified_kind(), meta_str(patched, "name"), errors.as_slice()));
    }
    Ok(problems)
}

/// A parsed patch.
enum Patch {
    Json(Bytes),
    Merge(Value),
    Strategic(Value),
}

impl Patch {
    fn parse(kind: Option<BodyKind>, bytes: Bytes, resource: &Resource) -> Result<Patch, Status> {
        if kind == Some(BodyKind::JsonPatch) {
            parse_json_patch(&bytes)?;
            return Ok(Patch::Json(bytes));
        }
        // Handwritten patches are often YAML. Try JSON first, because it is much faster to parse.
        let value = serde_json::from_slice(&bytes)
            .or_else(|error| yaml::parse(&bytes, &resource.schema).map_err(|_| error))
            .map_err(|error| Status::bad_request(format!("error decoding patch: {error}")))?;
        match kind {
            Some(BodyKind::StrategicMergePatch) if resource.kind.custom => {
                Err(Status::unsupported_media_type(&CUSTOM_PATCH_TYPES))
            }
            Some(BodyKind::StrategicMergePatch) => Ok(Patch::Strategic(value)),
            _ => Ok(Patch::Merge(value)),
        }
    }

    /// Duplicate fields and unknown operation fields in the patch document, with upstream's messages.
    fn strict_errors(&self, bytes: &[u8]) -> Vec<String> {
        let operations: Value = match self {
            Patch::Merge(patch) | Patch::Strategic(patch) => return schema::duplicates(bytes, patch),
            Patch::Json(_) => serde_json::from_slice(bytes).unwrap_or_default(),
        };
        let mut patch_errors = Vec::new();
        for (n, operation) in operations.as_array().into_iter().flatten().enumerate() {
            let names = operation.as_object().into_iter().flat_map(|operation| operation.keys());
            let unknown = names.filter(|name| !OPERATION_FIELDS.contains(&name.as_str()));
            patch_errors.extend(unknown.map(|name| format!("json patch unknown field \"[{n}].{name}\"")));
        }
        patch_errors.truncate(MAX_REPORTED_FIELDS);
        patch_errors.extend(schema::duplicates(bytes, &operations).iter().map(|fault| format!("json patch {fault}")));
        patch_errors
    }

    /// The patched object, in the version of the request.
    fn apply(&self, old: &Value, resource: &Resource, options: &WriteOptions) -> Result<Value, Status> {
        let mut object = convert::from_stored(resource, old.clone())?;
        match self {
            Patch::Json(bytes) => {
                // Its paths refer to the object as the client reads it, for example to a container's empty `resources`.
                if let Some(shape) = resource.json_shape.filter(|_| options.is_shaped) {
                    shape.apply(&mut object);
                }
                json_patch(&mut object, parse_json_patch(bytes)?)?;
            }
            Patch::Merge(patch) => merge_patch(&mut object, patch.clone()),
            Patch::Strategic(patch) => {
                if let Some(why) = type_mismatch(patch, &resource.schema) {
                    let mut errors = objects::field::Errors::default();
                    errors.invalid(&objects::field::Path::root("patch"), objects::field::BadValue::json(patch), &why);
                    return Err(Status::invalid(resource.qualified_kind(), meta_str(old, "name"), errors.as_slice()));
                }
                strategic_merge(&mut object, patch.clone(), &resource.schema)?;
            }
        }
        body::check_kind(resource, &mut object)?;
        if meta_str(&object, "name") != meta_str(old, "name") {
            return Err(Status::bad_request("the name of the object does not match the name on the URL"));
        }
        Ok(object)
    }
}

/// Upstream's error for a strategic merge patch whose types do not match the schema. It differs from the decoding
/// errors, because upstream converts the merged tree directly.
fn type_mismatch(patch: &Value, schema: &Schema) -> Option<String> {
    let found = match patch {
        Value::Null => return None,
        Value::Bool(_) => "bool",
        Value::Number(number) if number.is_f64() => "float64",
        Value::Number(_) => "int64",
        Value::String(_) => "string",
        Value::Array(_) => "slice",
        Value::Object(_) => "map",
    };
    match (schema.ty(), patch) {
        (Type::Object | Type::Map, Value::Object(fields)) => {
            let known = fields.iter().filter(|(name, _)| !name.starts_with('$'));
            known
                .filter_map(|(name, value)| Some((value, schema.field(name)?)))
                .find_map(|(value, of)| type_mismatch(value, of))
        }
        (Type::List, Value::Array(items)) => {
            schema.items().and_then(|of| items.iter().find_map(|item| type_mismatch(item, of)))
        }
        (Type::Map, _) => Some(format!("cannot restore map from {found}")),
        (Type::List, _) => Some(format!("cannot restore slice from {found}")),
        _ => None,
    }
}

/// Server-side apply rejects undeclared fields, regardless of `fieldValidation`.
fn check_declared(scope: &RequestScope<'_>, applied: &Value) -> Result<(), Status> {
    let resource = &scope.resource;
    let problems = schema::undeclared_fields(applied, &resource.schema);
    let all = match problems.as_slice() {
        [] => return Ok(()),
        [one] => one.clone(),
        many => format!("errors:\n  {}", many.join("\n  ")),
    };
    let (namespace, name, version, kind) = (scope.namespace, scope.name, &resource.api_version, &resource.kind.kind);
    let message = format!("failed to create typed patch object ({namespace}/{name}; {version}, Kind={kind}): {all}");
    Err(Status::custom(500, Reason::Unknown, message))
}

/// Parses an apply configuration, and returns its first duplicate key.
fn read_applied(bytes: &[u8], schema: &Schema) -> Result<(Value, Option<String>), Status> {
    match serde_json::from_slice(bytes) {
        // Most clients send JSON, in which duplicates are much faster to rule out.
        Ok(value) if schema::duplicates(bytes, &value).is_empty() => Ok((value, None)),
        Ok(value) => Ok((value, yaml::duplicate_key(bytes))),
        Err(_) => yaml::parse_strictly(bytes, schema)
            .map_err(|error| Status::bad_request(format!("error decoding YAML: {error}"))),
    }
}

/// Reports a duplicate key according to `fieldValidation`.
fn check_duplicate(call: &mut RequestContext, duplicate: Option<String>) -> Result<(), Status> {
    let validation = FieldValidation::from_request(call)?;
    match duplicate {
        Some(problem) if validation == FieldValidation::Strict => {
            Err(Status::bad_request(format!("error strict decoding YAML: {problem}")))
        }
        Some(problem) if validation == FieldValidation::Warn => {
            call.warnings.push(problem);
            Ok(())
        }
        _ => Ok(()),
    }
}

/// Server-side apply requires a field manager.
pub(super) fn check_manager(call: &RequestContext) -> Result<(), Status> {
    if call.query.text("fieldManager").is_some() {
        return Ok(());
    }
    let mut errors = objects::field::Errors::default();
    errors.required(&objects::field::Path::root("fieldManager"), "is required for apply patch");
    let kind = objects::status::Qualified::new("meta.k8s.io", "PatchOptions");
    Err(Status::invalid(kind, "", errors.as_slice()))
}

/// Server-side apply: creates a missing object, or merges into the existing one by field ownership.
async fn apply(
    call: &mut RequestContext,
    scope: &RequestScope<'_>,
    part: Part,
    options: &WriteOptions,
    bytes: &Bytes,
) -> Result<Response<Body>, Status> {
    check_manager(call)?;
    let (mut applied, duplicate) = read_applied(bytes, &scope.resource.schema)?;
    body::check_kind(&scope.resource, &mut applied)?;
    check_declared(scope, &applied)?;
    check_duplicate(call, duplicate)?;
    if applied.pointer("/metadata/managedFields").and_then(Value::as_array).is_some_and(|list| !list.is_empty()) {
        return Err(Status::bad_request("metadata.managedFields must be nil"));
    }
    let api = call.api.clone();
    let user = call.user.clone();
    let resource = scope.resource.clone();
    let change = UpdateParams { api: &api, user: &user, part, options, mode: UpdateMode::Applied };
    let next = |old: &Value| managed_fields::apply_to(&resource, old, &applied, options, scope.subresource);
    let key = scope.store_key();
    // An object in the local store most likely exists, so skip the read barrier; the update does its own.
    let mut is_known = part != Part::Main || store::read_local(&api, &key)?.is_some();
    loop {
        if !is_known && store::read(&api, &key).await?.is_none() {
            let object = managed_fields::apply_new(&resource, &applied, scope.name, options)?;
            let created = create_object(&api, &user, scope, object, options, &mut call.warnings).await;
            match created {
                Ok(Created::Stored(bytes, revision)) => {
                    return respond::stored(call, 201, &scope.resource, &bytes, revision);
                }
                Ok(Created::DryRun(value)) => return respond_with(call, scope, update::UpdateOutcome::DryRun(value)),
                // Another client created it first, so merge into that object.
                Err(status) if status.reason() == Reason::AlreadyExists => {}
                Err(status) => return Err(status),
            }
        }
        let outcome = update::apply(&change, scope, &mut call.warnings, &next).await;
        match outcome {
            // The object was deleted concurrently.
            Err(status) if part == Part::Main && is_known && status.is_not_found() => is_known = false,
            outcome => return respond_with(call, scope, outcome?),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn reports_duplicate_and_unknown_fields_in_a_patch() {
        let resource =
            crate::persistence::registry::Registry::built_in().load().find("apps/v1", "deployments").cloned().unwrap();
        let patch_errors = |kind: BodyKind, text: &'static str| {
            let patch = Patch::parse(Some(kind), Bytes::from_static(text.as_bytes()), &resource).unwrap();
            patch.strict_errors(text.as_bytes())
        };
        let duplicate = r#"{"spec": {"paused": true, "paused": false}}"#;
        for kind in [BodyKind::MergePatch, BodyKind::StrategicMergePatch] {
            assert_eq!(patch_errors(kind, duplicate), [r#"duplicate field "spec.paused""#]);
        }
        let operations = r#"[{"op": "add", "path": "/a", "value": {"x": 1}, "foo": 1}, {"op": "remove", "path": "/a", "path": "/b"}]"#;
        let found = patch_errors(BodyKind::JsonPatch, operations);
        assert_eq!(found, [r#"json patch unknown field "[0].foo""#, r#"json patch duplicate field "[1].path""#]);
        let (object, strict) = (json!({"spec": {"odd": 1}}), FieldValidation::Strict);
        let refused = check(&resource, &object, &json!({}), strict, &found[1..]).unwrap_err();
        let all = r#"strict decoding error: json patch duplicate field "[1].path", unknown field "spec.odd""#;
        assert!(refused.message().ends_with(all), "{refused}");
    }
}
