//! Validation of custom resources. Built-in kinds are validated by their strategies.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use objects::{
    decode::{DecodeError, decode_ref},
    field::{BadValue, ErrorKind, Errors, FieldError, Path},
    schema::{self, Rules, Schema},
    status::Status,
    strategy::KindProperties,
    validation::metadata,
};
use serde_json::Value;

use crate::support::encoded::{is_terminating, meta_str};

/// The schema, rules and settings that a custom resource is validated against.
pub(crate) struct CustomValidation<'k> {
    pub(crate) facts: &'k KindProperties,
    pub(crate) schema: &'k Schema,
    pub(crate) rules: Option<&'k Rules>,
    /// Whether only the status is written.
    pub(crate) is_status: bool,
    /// The paths of the desired and the current replicas, for kinds with a scale subresource.
    pub(crate) replicas: [Option<&'k [String]>; 2],
}

/// Validates a custom resource: its metadata as for any kind, and the rest against the schema and CEL rules. Errors in
/// fields that an update leaves unchanged are ratcheted, and returned as warnings.
pub(crate) fn custom(
    validation: &CustomValidation<'_>,
    object: &Value,
    old: Option<&Value>,
) -> Result<Vec<String>, Status> {
    let metadata = metadata_of(object).map_err(|error| {
        let KindProperties { kind, version, .. } = validation.facts;
        Status::bad_request(format!("{kind} in version \"{version}\" cannot be handled as a {kind}: {error}"))
    })?;
    let (mut errors, mut ratcheted) = (Errors::default(), Vec::new());
    metadata::validate(&mut errors, &metadata, validation.facts.namespaced, objects::names::subdomain);
    if let Some(old) = old.filter(|old| is_terminating(old)).and_then(|old| metadata_of(old).ok()) {
        metadata::no_new_finalizers(&mut errors, &Path::root("metadata.finalizers"), &metadata, &old);
    }
    match old {
        None => errors.extend(schema::validate(object, validation.schema)),
        Some(old) => {
            let check = if validation.is_status { schema::validate_status } else { schema::validate_change };
            let (found, unchanged) = check(object, old, validation.schema);
            errors.extend(found);
            ratcheted.extend(unchanged.iter().map(FieldError::to_string));
        }
    }
    for path in validation.replicas.into_iter().flatten() {
        replicas(&mut errors, object, path);
    }
    if let Some(rules) = validation.rules {
        if errors.as_slice().iter().any(blocks_cel_validation) {
            let why = "some validation rules were not checked because the object was invalid; correct the existing \
                       errors to complete validation";
            errors.invalid(&Path::root("<nil>"), BadValue::json(&Value::Null), why);
        } else {
            let found = rules.evaluate(object, old, validation.schema);
            errors.extend(found.errors);
            ratcheted.extend(found.warnings);
        }
    }
    if errors.is_empty() {
        return Ok(ratcheted);
    }
    Err(Status::invalid(validation.facts.qualified_kind(), meta_str(object, "name"), errors.as_slice()))
}

fn metadata_of(object: &Value) -> Result<ObjectMeta, DecodeError> {
    decode_ref(object.get("metadata").unwrap_or(&Value::Null))
}

/// Validates a replica count for `/scale`.
fn replicas(errors: &mut Errors, object: &Value, path: &[String]) {
    let found = path.iter().try_fold(object, |at, step| at.get(step)).filter(|found| !found.is_null());
    let Some(found) = found else { return };
    let field = format!(".{}", path.join("."));
    let field = Path::root(&field);
    match found.as_i64() {
        None => errors.invalid(&field, 0_i64, &format!("{field} accessor error: {found} is not of the type int64")),
        Some(number) if number < 0 => errors.invalid(&field, number, "should be a non-negative integer"),
        Some(number) if number > i64::from(i32::MAX) => {
            errors.invalid(&field, number, &format!("should be less than or equal to {}", i32::MAX));
        }
        Some(_) => {}
    }
}

/// Whether the error means that CEL rules would see values that do not match their types.
fn blocks_cel_validation(error: &FieldError) -> bool {
    use ErrorKind::{NotSupported, Required, TooLong, TooMany, TypeInvalid};
    matches!(error.kind, NotSupported | Required | TooLong | TooMany | TypeInvalid)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn replicas_must_fit_the_scale_subresource() {
        let path = ["spec".to_owned(), "replicas".to_owned()];
        let ratcheted = |replicas: Value| {
            let mut errors = Errors::default();
            self::replicas(&mut errors, &json!({"spec": {"replicas": replicas}}), &path);
            errors.into_vec().iter().map(ToString::to_string).collect::<String>()
        };
        assert_eq!((ratcheted(json!(3)), ratcheted(json!(null))), (String::new(), String::new()));
        let most = ".spec.replicas: Invalid value: 9223372036854775807: should be less than or equal to 2147483647";
        assert_eq!(ratcheted(json!(i64::MAX)), most);
        assert!(ratcheted(json!(-1)).contains("non-negative") && ratcheted(json!("many")).contains("accessor error"));
    }

    fn facts() -> KindProperties {
        KindProperties {
            group: "g.example",
            version: "v1",
            kind: "K",
            resource: "ks",
            namespaced: false,
            allow_create_on_update: false,
            allow_unconditional_update: false,
            status_is_apart: true,
        }
    }

    #[test]
    fn status_update_is_allowed_for_objects_that_violate_the_schema() {
        let number = json!({"type": "object", "properties": {"n": {"type": "integer", "maximum": 10}}});
        let schema = json!({"type": "object", "required": ["other"], "properties": {"spec": number, "status": number}});
        let (facts, schema) = (facts(), Schema::from_crd(&schema).unwrap());
        let check = |is_status: bool, n: i64| {
            let validation =
                CustomValidation { facts: &facts, schema: &schema, rules: None, is_status, replicas: [None, None] };
            let object = |n: i64| json!({"metadata": {"name": "a"}, "spec": {"n": 15}, "status": {"n": n}});
            custom(&validation, &object(n), Some(&object(1))).map_err(|refused| refused.message().to_owned())
        };
        assert_eq!(check(true, 2), Ok(Vec::new()));
        let expected = "status.n: Invalid value: 15: n in body should be less than or equal to 10";
        let ratcheted = check(true, 15).unwrap_err();
        assert!(ratcheted.contains(expected) && !ratcheted.contains("other"), "{ratcheted}");
        assert!(check(false, 2).unwrap_err().contains("other: Required value"));
    }

    #[test]
    fn validates_metadata_like_any_object() {
        let facts = facts();
        let schema = Schema::preserve_all();
        let validation =
            CustomValidation { facts: &facts, schema: &schema, rules: None, is_status: false, replicas: [None, None] };
        let refused = custom(&validation, &json!({"metadata": {"name": "a", "labels": {"b": 42}}}), None).unwrap_err();
        assert!(refused.code() == 400 && refused.message().contains("cannot be handled as a K"), "{refused}");
        let since = "2026-01-02T03:04:05Z";
        let object = |finalizers: &[&str]| json!({"metadata": {"name": "a", "deletionTimestamp": since, "finalizers": finalizers}});
        let (one, two) = (object(&["a/b"]), object(&["a/b", "a/c"]));
        assert!(custom(&validation, &one, Some(&two)).is_ok());
        let refused = custom(&validation, &two, Some(&one)).unwrap_err();
        assert!(
            refused.message().contains("no new finalizers can be added if the object is being deleted"),
            "{refused}"
        );
    }
}
