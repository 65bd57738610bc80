//! Reading request bodies: size limit, encodings, strict field validation, version and kind checks.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http_body_util::BodyExt;
use objects::{
    field::{Errors, Path},
    kinds::Kind,
    schema::{self, Schema},
    status::{Qualified, Status},
    yaml,
};
use serde_json::{Map, Value};

use super::offload;
use crate::{
    persistence::{convert, registry::Resource},
    state::request_scope::RequestScope,
    support::{
        body::RequestBody,
        encoded::meta_str,
        negotiate::{BodyKind, OBJECT_TYPES, body_kind},
        protobuf_envelope,
    },
    verbs::request_context::RequestContext,
};

/// The same limit as upstream's.
const MAX_BODY_BYTES: usize = 3 * 1024 * 1024;
/// The time limit for receiving a body, which is upstream's timeout for a whole request.
const READ_TIMEOUT: Duration = Duration::from_secs(60);

/// Reads the whole body.
pub(crate) async fn read(call: &mut RequestContext) -> Result<Bytes, Status> {
    let Some(body) = call.take_body() else { return Ok(Bytes::new()) };
    tokio::time::timeout(READ_TIMEOUT, read_to_end(body))
        .await
        .unwrap_or_else(|_| Err(Status::bad_request("timed out reading the request body")))
}

async fn read_to_end(mut body: RequestBody) -> Result<Bytes, Status> {
    let mut whole = Bytes::new();
    let mut buffer = BytesMut::new();
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|error| Status::bad_request(format!("cannot read the request body: {error}")))?;
        let Ok(data) = frame.into_data() else { continue };
        if whole.len() + buffer.len() + data.len() > MAX_BODY_BYTES {
            return Err(Status::too_large(&format!("limit is {MAX_BODY_BYTES}")));
        }
        // Most bodies arrive in one frame, which is used without copying.
        if whole.is_empty() && buffer.is_empty() {
            whole = data;
        } else {
            buffer.extend_from_slice(&std::mem::take(&mut whole));
            buffer.extend_from_slice(&data);
        }
    }
    Ok(if buffer.is_empty() { whole } else { buffer.freeze() })
}

/// How unknown and duplicate fields are handled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FieldValidation {
    Ignore,
    Warn,
    Strict,
}

impl FieldValidation {
    pub(crate) fn from_request(call: &RequestContext) -> Result<FieldValidation, Status> {
        match call.query.text("fieldValidation") {
            None | Some("Warn") => Ok(FieldValidation::Warn),
            Some("Ignore") => Ok(FieldValidation::Ignore),
            Some("Strict") => Ok(FieldValidation::Strict),
            Some(other) => Err(Status::bad_request(format!(
                "fieldValidation: Unsupported value: \"{other}\": supported values: \"Ignore\", \"Strict\", \"Warn\""
            ))),
        }
    }
}

/// Parses a body according to its content type. Also returns the duplicate fields.
fn parse(kind: BodyKind, bytes: &Bytes, expected: &str, schema: &Schema) -> Result<(Value, Vec<String>), Status> {
    let unreadable = |what: &str, error: &dyn std::fmt::Display| {
        Status::bad_request(format!(
            "the object provided is unrecognized (must be of type {expected}): couldn't get version/kind; {what} parse error: {error}"
        ))
    };
    match kind {
        BodyKind::Json => {
            let value = serde_json::from_slice(bytes).map_err(|error| unreadable("json", &error))?;
            let twice = schema::duplicates(bytes, &value);
            Ok((value, twice))
        }
        BodyKind::Yaml => {
            let (value, twice) = yaml::parse_strictly(bytes, schema).map_err(|error| unreadable("yaml", &error))?;
            Ok((value, twice.into_iter().collect()))
        }
        BodyKind::Protobuf => Ok((protobuf_envelope::from_protobuf(bytes)?, Vec::new())),
        _ => Err(Status::unsupported_media_type(&OBJECT_TYPES)),
    }
}

/// An object of any kind from the body; `None` for an empty body.
pub(crate) async fn optional_value(call: &mut RequestContext, expected: &str) -> Result<Option<Value>, Status> {
    let kind = body_kind(call.headers());
    let bytes = read(call).await?;
    if bytes.is_empty() {
        return Ok(None);
    }
    let kind = kind.ok_or_else(|| Status::unsupported_media_type(&OBJECT_TYPES))?;
    let parsing = async { parse(kind, &bytes, expected, &Schema::default()) };
    let (value, _) = offload::run(call.api.limiter.for_long_work(), bytes.len(), parsing).await?;
    if !value.is_object() {
        return Err(Status::bad_request(format!(
            "the object provided is unrecognized (must be of type {expected}): not an object"
        )));
    }
    Ok(Some(value))
}

/// The body as an object of the request's kind: checked and in the storage version, but not yet decoded by its
/// strategy.
pub(crate) fn object_of(call: &mut RequestContext, scope: &RequestScope<'_>, bytes: &Bytes) -> Result<Value, Status> {
    let kind = body_kind(call.headers()).ok_or_else(|| Status::unsupported_media_type(&OBJECT_TYPES))?;
    let resource = &scope.resource;
    let (mut value, duplicates) = parse(kind, bytes, &resource.kind.kind, &resource.schema)?;
    if resource.kind.custom {
        has_kind(&resource.kind, &value)?;
    }
    check_kind(resource, &mut value)?;
    check_fields(call, resource, &value, duplicates)?;
    convert::to_stored(resource, value)
}

/// Parses a body that [`object_of`] has accepted again, without repeating its warnings.
pub(crate) fn reparse(kind: Option<BodyKind>, resource: &Resource, bytes: &Bytes) -> Result<Value, Status> {
    let kind = kind.ok_or_else(|| Status::unsupported_media_type(&OBJECT_TYPES))?;
    let (mut value, _) = parse(kind, bytes, &resource.kind.kind, &resource.schema)?;
    check_kind(resource, &mut value)?;
    convert::to_stored(resource, value)
}

/// Custom resources must set `kind`. For other objects the path is enough.
fn has_kind(kind: &Kind, value: &Value) -> Result<(), Status> {
    let is_missing = |object: &Map<String, Value>| object.get("kind").and_then(Value::as_str).is_none_or(str::is_empty);
    if !value.as_object().is_some_and(is_missing) {
        return Ok(());
    }
    Err(Status::bad_request(format!(
        "{0} in version \"{1}\" cannot be handled as a {0}: Object 'Kind' is missing in '{value}'",
        kind.kind, kind.version
    )))
}

/// Checks that the body's apiVersion and kind match the path, and fills them in if they are missing.
pub(crate) fn check_kind(resource: &Resource, value: &mut Value) -> Result<(), Status> {
    if !value.is_object() {
        return Err(Status::bad_request(format!(
            "the object provided is unrecognized (must be of type {}): not an object",
            resource.kind.kind
        )));
    }
    let text = |name: &str| value.get(name).and_then(Value::as_str).unwrap_or_default().to_owned();
    let (api_version, kind) = (text("apiVersion"), text("kind"));
    if !api_version.is_empty() && api_version != resource.api_version {
        return Err(Status::bad_request(format!(
            "the API version in the data ({api_version}) does not match the expected API version ({})",
            resource.api_version
        )));
    }
    if !kind.is_empty() && kind != resource.kind.kind && resource.kind.custom {
        let mut errors = Errors::default();
        errors.invalid(&Path::root("kind"), &kind, &format!("must be {}", resource.kind.kind));
        let given = Qualified::new(&resource.kind.group, &kind);
        return Err(Status::invalid(given, meta_str(value, "name"), errors.as_slice()));
    }
    if !kind.is_empty() && kind != resource.kind.kind {
        return Err(Status::bad_request(format!(
            "the kind in the data ({kind}) does not match the expected kind ({})",
            resource.kind.kind
        )));
    }
    value["apiVersion"] = resource.api_version.as_str().into();
    value["kind"] = resource.kind.kind.as_ref().into();
    Ok(())
}

/// Reports unknown and duplicate fields according to `fieldValidation`.
pub(crate) fn check_fields(
    call: &mut RequestContext,
    resource: &Resource,
    value: &Value,
    duplicates: Vec<String>,
) -> Result<(), Status> {
    let validation = FieldValidation::from_request(call)?;
    if validation == FieldValidation::Ignore {
        return Ok(());
    }
    let mut problems = schema::unknown_fields(value, &resource.schema);
    problems.extend(duplicates);
    if problems.is_empty() {
        return Ok(());
    }
    if validation == FieldValidation::Warn {
        call.warnings.extend(problems);
        return Ok(());
    }
    let kind = &resource.kind;
    Err(Status::bad_request(format!(
        "{0} in version \"{1}\" cannot be handled as a {0}: {2}",
        kind.kind,
        kind.version,
        schema::strict_error(&problems)
    )))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn custom_resource_requires_kind() {
        let kind = &objects::kinds::KINDS[0];
        assert!(has_kind(kind, &json!({"kind": "Cat"})).is_ok(), "whether it is the right one is another question");
        for wrong in [json!({"metadata": {"name": "tom"}}), json!({"kind": "", "metadata": {"name": "tom"}})] {
            let refused = has_kind(kind, &wrong).unwrap_err();
            assert_eq!(refused.code(), 400);
            assert!(refused.message().ends_with(&format!(": Object 'Kind' is missing in '{wrong}'")), "{refused}");
        }
    }
}
