//! PATCH: JSON patch, merge patch, strategic merge patch, and server-side apply. The patch is applied to the stored
//! object anew each time somebody else wrote in between.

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
    apart,
    body::{self, FieldValidation},
    create::{Created, create_object},
    update::{self, Change, Mode, answer},
};
use crate::{
    plain::{
        body::Body,
        encoded::meta_str,
        negotiate::{BodyKind, PATCH_TYPES, body_kind},
    },
    state::{
        place::{Place, WriteOptions},
        store,
    },
    stored::{convert, registry::Resource},
    verbs::{call::Call, managed, respond},
};

/// Of custom resources nobody knows how a strategic patch would merge their lists.
pub(super) const CUSTOM_PATCH_TYPES: [&str; 3] = [PATCH_TYPES[0], PATCH_TYPES[1], PATCH_TYPES[3]];

/// Fields of an operation of a JSON patch.
const OPERATION: [&str; 4] = ["op", "path", "from", "value"];
/// Unknown fields of operations that are told.
const MOST_FAULTS: usize = 100;

/// Answers a PATCH of an object or of one of its parts.
pub(crate) async fn patch(call: &mut Call, place: &Place<'_>, part: Part) -> Result<Response<Body>, Status> {
    let options = WriteOptions::of(call)?;
    let kind = body_kind(call.headers());
    let bytes = body::read(call).await?;
    apart::run(call.api.room.for_long_work(), bytes.len(), Box::pin(patch_by(call, place, part, &options, kind, bytes)))
        .await
}

async fn patch_by(
    call: &mut Call,
    place: &Place<'_>,
    part: Part,
    options: &WriteOptions,
    kind: Option<BodyKind>,
    bytes: Bytes,
) -> Result<Response<Body>, Status> {
    match kind {
        Some(BodyKind::ApplyPatch) => apply(call, place, part, options, &bytes).await,
        Some(BodyKind::JsonPatch | BodyKind::MergePatch | BodyKind::StrategicMergePatch) => {
            let patch = Patch::parse(kind, bytes.clone(), &place.resource)?;
            let validation = FieldValidation::of(call)?;
            let faults = if validation == FieldValidation::Ignore { Vec::new() } else { patch.faults(&bytes) };
            let api = call.api.clone();
            let user = call.user.clone();
            let change = Change { api: &api, user: &user, part, options, mode: Mode::Patched };
            let resource = place.resource.clone();
            let problems = std::sync::Mutex::new(Vec::new());
            let next = |old: &Value| {
                let patched = patch.apply(old, &resource)?;
                let found = check(&resource, &patched, old, validation, &faults)?;
                *problems.lock().unwrap_or_else(std::sync::PoisonError::into_inner) = found;
                convert::to_stored(&resource, patched)
            };
            let outcome = update::apply(&change, place, &mut call.warnings, next).await;
            call.warnings.append(&mut problems.into_inner().unwrap_or_else(std::sync::PoisonError::into_inner));
            answer(call, place, outcome?)
        }
        _ => Err(Status::unsupported_media_type(&PATCH_TYPES)),
    }
}

/// Faults of a patch and unknown fields that it sets: an error or warnings. What was stored before is no fault of the patch.
fn check(
    resource: &Resource,
    patched: &Value,
    old: &Value,
    validation: FieldValidation,
    faults: &[String],
) -> Result<Vec<String>, Status> {
    if validation == FieldValidation::Ignore {
        return Ok(Vec::new());
    }
    let mut problems = schema::unknown_fields(patched, &resource.schema);
    if !problems.is_empty() && resource.same_shape {
        let before: HashSet<String> = schema::unknown_fields(old, &resource.schema).into_iter().collect();
        problems.retain(|problem| !before.contains(problem));
    }
    let problems = [faults, &problems].concat();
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
        // Patches in YAML are common by hand; JSON is a part of it but much quicker to read.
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

    /// What is wrong with the document itself, in upstream's words: fields that it has twice, and such as no operation has.
    fn faults(&self, bytes: &[u8]) -> Vec<String> {
        let operations: Value = match self {
            Patch::Merge(patch) | Patch::Strategic(patch) => return schema::duplicates(bytes, patch),
            Patch::Json(_) => serde_json::from_slice(bytes).unwrap_or_default(),
        };
        let mut faults = Vec::new();
        for (n, operation) in operations.as_array().into_iter().flatten().enumerate() {
            let names = operation.as_object().into_iter().flat_map(|operation| operation.keys());
            let unknown = names.filter(|name| !OPERATION.contains(&name.as_str()));
            faults.extend(unknown.map(|name| format!("json patch unknown field \"[{n}].{name}\"")));
        }
        faults.truncate(MOST_FAULTS);
        faults.extend(schema::duplicates(bytes, &operations).iter().map(|fault| format!("json patch {fault}")));
        faults
    }

    /// The patched object, in the version of the request.
    fn apply(&self, old: &Value, resource: &Resource) -> Result<Value, Status> {
        let mut object = convert::from_stored(resource, old.clone())?;
        match self {
            Patch::Json(bytes) => json_patch(&mut object, parse_json_patch(bytes)?)?,
            Patch::Merge(patch) => merge_patch(&mut object, patch.clone()),
            Patch::Strategic(patch) => {
                if let Some(why) = misfit(patch, &resource.schema) {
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

/// Why no object can come of a strategic patch: upstream makes the object of the merged tree itself, and has words of its own for that.
fn misfit(patch: &Value, schema: &Schema) -> Option<String> {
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
                .find_map(|(value, of)| misfit(value, of))
        }
        (Type::List, Value::Array(items)) => {
            schema.items().and_then(|of| items.iter().find_map(|item| misfit(item, of)))
        }
        (Type::Map, _) => Some(format!("cannot restore map from {found}")),
        (Type::List, _) => Some(format!("cannot restore slice from {found}")),
        _ => None,
    }
}

/// Server-side apply has no place for fields that the schema does not declare, however lenient the request is.
fn check_declared(place: &Place<'_>, applied: &Value) -> Result<(), Status> {
    let resource = &place.resource;
    let problems = schema::undeclared_fields(applied, &resource.schema);
    let all = match problems.as_slice() {
        [] => return Ok(()),
        [one] => one.clone(),
        many => format!("errors:\n  {}", many.join("\n  ")),
    };
    let (namespace, name, version, kind) = (place.namespace, place.name, &resource.api_version, &resource.kind.kind);
    let message = format!("failed to create typed patch object ({namespace}/{name}; {version}, Kind={kind}): {all}");
    Err(Status::custom(500, Reason::Unknown, message))
}

/// An applied document, and the first key that it has twice.
fn read_applied(bytes: &[u8], schema: &Schema) -> Result<(Value, Option<String>), Status> {
    match serde_json::from_slice(bytes) {
        // Most clients send JSON, which says much sooner that there is nothing to say.
        Ok(value) if schema::duplicates(bytes, &value).is_empty() => Ok((value, None)),
        Ok(value) => Ok((value, yaml::duplicate_key(bytes))),
        Err(_) => yaml::parse_strictly(bytes, schema)
            .map_err(|error| Status::bad_request(format!("error decoding YAML: {error}"))),
    }
}

/// A key that an applied document has twice: an error, a warning or nothing, as the request wants.
fn check_duplicate(call: &mut Call, twice: Option<String>) -> Result<(), Status> {
    let validation = FieldValidation::of(call)?;
    match twice {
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

/// Who applies has to say who he is.
pub(super) fn check_manager(call: &Call) -> Result<(), Status> {
    if call.query.text("fieldManager").is_some() {
        return Ok(());
    }
    let mut errors = objects::field::Errors::default();
    errors.required(&objects::field::Path::root("fieldManager"), "is required for apply patch");
    let kind = objects::status::Qualified::new("meta.k8s.io", "PatchOptions");
    Err(Status::invalid(kind, "", errors.as_slice()))
}

/// Server-side apply: creates what is missing, merges into what is there by field ownership.
async fn apply(
    call: &mut Call,
    place: &Place<'_>,
    part: Part,
    options: &WriteOptions,
    bytes: &Bytes,
) -> Result<Response<Body>, Status> {
    check_manager(call)?;
    let (mut applied, twice) = read_applied(bytes, &place.resource.schema)?;
    body::check_kind(&place.resource, &mut applied)?;
    check_declared(place, &applied)?;
    check_duplicate(call, twice)?;
    if applied.pointer("/metadata/managedFields").and_then(Value::as_array).is_some_and(|list| !list.is_empty()) {
        return Err(Status::bad_request("metadata.managedFields must be nil"));
    }
    let api = call.api.clone();
    let user = call.user.clone();
    let resource = place.resource.clone();
    let change = Change { api: &api, user: &user, part, options, mode: Mode::Applied };
    let next = |old: &Value| managed::apply_to(&resource, old, &applied, options, place.subresource);
    let key = place.store_key();
    // What this server has is most likely there: other servers need not be asked before the update does so.
    let mut is_known = part != Part::Main || store::read_local(&api, &key)?.is_some();
    loop {
        if !is_known && store::read(&api, &key).await?.is_none() {
            let object = managed::apply_new(&resource, &applied, place.name, options)?;
            let created = create_object(&api, &user, place, object, options, &mut call.warnings).await;
            match created {
                Ok(Created::Stored(bytes, revision)) => {
                    return respond::stored(call, 201, &place.resource, &bytes, revision);
                }
                Ok(Created::Dry(value)) => return answer(call, place, update::Outcome::Dry(value)),
                // Somebody else was quicker: merge into theirs.
                Err(status) if status.reason() == Reason::AlreadyExists => {}
                Err(status) => return Err(status),
            }
        }
        let outcome = update::apply(&change, place, &mut call.warnings, &next).await;
        match outcome {
            // It was deleted a moment ago.
            Err(status) if part == Part::Main && is_known && status.is_not_found() => is_known = false,
            outcome => return answer(call, place, outcome?),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_patch_that_says_a_thing_twice_is_told_so() {
        let resource =
            crate::stored::registry::Registry::built_in().load().find("apps/v1", "deployments").cloned().unwrap();
        let faults = |kind: BodyKind, text: &'static str| {
            let patch = Patch::parse(Some(kind), Bytes::from_static(text.as_bytes()), &resource).unwrap();
            patch.faults(text.as_bytes())
        };
        let twice = r#"{"spec": {"paused": true, "paused": false}}"#;
        for kind in [BodyKind::MergePatch, BodyKind::StrategicMergePatch] {
            assert_eq!(faults(kind, twice), [r#"duplicate field "spec.paused""#]);
        }
        let operations = r#"[{"op": "add", "path": "/a", "value": {"x": 1}, "foo": 1}, {"op": "remove", "path": "/a", "path": "/b"}]"#;
        let found = faults(BodyKind::JsonPatch, operations);
        assert_eq!(found, [r#"json patch unknown field "[0].foo""#, r#"json patch duplicate field "[1].path""#]);
        let (object, strict) = (json!({"spec": {"odd": 1}}), FieldValidation::Strict);
        let refused = check(&resource, &object, &json!({}), strict, &found[1..]).unwrap_err();
        let all = r#"strict decoding error: json patch duplicate field "[1].path", unknown field "spec.odd""#;
        assert!(refused.message().ends_with(all), "{refused}");
    }
}
