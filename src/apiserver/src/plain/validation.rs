//! Checks that custom objects go through; those of built-in kinds are in their strategies.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use objects::{
    decode::{DecodeError, decode_ref},
    field::{BadValue, ErrorKind, Errors, FieldError, Path},
    schema::{self, Rules, Schema},
    status::Status,
    strategy::Facts,
    validation::metadata,
};
use serde_json::Value;

use crate::plain::encoded::{is_terminating, meta_str};

/// What is known of a custom resource.
pub(crate) struct Known<'k> {
    pub(crate) facts: &'k Facts,
    pub(crate) schema: &'k Schema,
    pub(crate) rules: Option<&'k Rules>,
    /// Whether the status alone is written.
    pub(crate) is_status: bool,
    /// Where objects that can be scaled say how many they want, and how many there are.
    pub(crate) replicas: [Option<&'k [String]>; 2],
}

/// Validates a custom object: its metadata as for any kind, the rest against the schema and its rules. What was wrong before an
/// update, and has not changed, passes; it is returned, to be told.
pub(crate) fn custom(known: &Known<'_>, object: &Value, old: Option<&Value>) -> Result<Vec<String>, Status> {
    let metadata = metadata_of(object).map_err(|error| {
        let Facts { kind, version, .. } = known.facts;
        Status::bad_request(format!("{kind} in version \"{version}\" cannot be handled as a {kind}: {error}"))
    })?;
    let (mut errors, mut told) = (Errors::default(), Vec::new());
    metadata::validate(&mut errors, &metadata, known.facts.namespaced, objects::names::subdomain);
    if let Some(old) = old.filter(|old| is_terminating(old)).and_then(|old| metadata_of(old).ok()) {
        metadata::no_new_finalizers(&mut errors, &Path::root("metadata.finalizers"), &metadata, &old);
    }
    match old {
        None => errors.extend(schema::validate(object, known.schema)),
        Some(old) => {
            let check = if known.is_status { schema::validate_status } else { schema::validate_change };
            let (found, unchanged) = check(object, old, known.schema);
            errors.extend(found);
            told.extend(unchanged.iter().map(FieldError::to_string));
        }
    }
    for path in known.replicas.into_iter().flatten() {
        replicas(&mut errors, object, path);
    }
    if let Some(rules) = known.rules {
        if errors.as_slice().iter().any(hides_values) {
            let why = "some validation rules were not checked because the object was invalid; correct the existing \
                       errors to complete validation";
            errors.invalid(&Path::root("<nil>"), BadValue::json(&Value::Null), why);
        } else {
            let found = rules.judge(object, old, known.schema);
            errors.extend(found.errors);
            told.extend(found.warnings);
        }
    }
    if errors.is_empty() {
        return Ok(told);
    }
    Err(Status::invalid(known.facts.qualified_kind(), meta_str(object, "name"), errors.as_slice()))
}

fn metadata_of(object: &Value) -> Result<ObjectMeta, DecodeError> {
    decode_ref(object.get("metadata").unwrap_or(&Value::Null))
}

/// A number of replicas that `/scale` can show.
fn replicas(errors: &mut Errors, object: &Value, path: &[String]) {
    let found = path.iter().try_fold(object, |at, step| at.get(step)).filter(|found| !found.is_null());
    let Some(found) = found else { return };
    let place = format!(".{}", path.join("."));
    let place = Path::root(&place);
    match found.as_i64() {
        None => errors.invalid(&place, 0_i64, &format!("{place} accessor error: {found} is not of the type int64")),
        Some(number) if number < 0 => errors.invalid(&place, number, "should be a non-negative integer"),
        Some(number) if number > i64::from(i32::MAX) => {
            errors.invalid(&place, number, &format!("should be less than or equal to {}", i32::MAX));
        }
        Some(_) => {}
    }
}

/// Whether rules would meet values that are not as their types say.
fn hides_values(error: &FieldError) -> bool {
    use ErrorKind::{NotSupported, Required, TooLong, TooMany, TypeInvalid};
    matches!(error.kind, NotSupported | Required | TooLong | TooMany | TypeInvalid)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn replicas_are_numbers_that_a_scale_can_show() {
        let path = ["spec".to_owned(), "replicas".to_owned()];
        let told = |replicas: Value| {
            let mut errors = Errors::default();
            self::replicas(&mut errors, &json!({"spec": {"replicas": replicas}}), &path);
            errors.into_vec().iter().map(ToString::to_string).collect::<String>()
        };
        assert_eq!((told(json!(3)), told(json!(null))), (String::new(), String::new()));
        let most = ".spec.replicas: Invalid value: 9223372036854775807: should be less than or equal to 2147483647";
        assert_eq!(told(json!(i64::MAX)), most);
        assert!(told(json!(-1)).contains("non-negative") && told(json!("many")).contains("accessor error"));
    }

    fn facts() -> Facts {
        Facts {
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
    fn a_status_is_told_of_objects_that_no_longer_fit_their_schema() {
        let number = json!({"type": "object", "properties": {"n": {"type": "integer", "maximum": 10}}});
        let schema = json!({"type": "object", "required": ["other"], "properties": {"spec": number, "status": number}});
        let (facts, schema) = (facts(), Schema::from_crd(&schema).unwrap());
        let check = |is_status: bool, n: i64| {
            let known = Known { facts: &facts, schema: &schema, rules: None, is_status, replicas: [None, None] };
            let object = |n: i64| json!({"metadata": {"name": "a"}, "spec": {"n": 15}, "status": {"n": n}});
            custom(&known, &object(n), Some(&object(1))).map_err(|refused| refused.message().to_owned())
        };
        assert_eq!(check(true, 2), Ok(Vec::new()));
        let expected = "status.n: Invalid value: 15: n in body should be less than or equal to 10";
        let told = check(true, 15).unwrap_err();
        assert!(told.contains(expected) && !told.contains("other"), "{told}");
        assert!(check(false, 2).unwrap_err().contains("other: Required value"));
    }

    #[test]
    fn metadata_is_that_of_any_object() {
        let facts = facts();
        let schema = Schema::preserve_all();
        let known = Known { facts: &facts, schema: &schema, rules: None, is_status: false, replicas: [None, None] };
        let refused = custom(&known, &json!({"metadata": {"name": "a", "labels": {"b": 42}}}), None).unwrap_err();
        assert!(refused.code() == 400 && refused.message().contains("cannot be handled as a K"), "{refused}");
        let since = "2026-01-02T03:04:05Z";
        let object = |finalizers: &[&str]| json!({"metadata": {"name": "a", "deletionTimestamp": since, "finalizers": finalizers}});
        let (one, two) = (object(&["a/b"]), object(&["a/b", "a/c"]));
        assert!(custom(&known, &one, Some(&two)).is_ok());
        let refused = custom(&known, &two, Some(&one)).unwrap_err();
        assert!(
            refused.message().contains("no new finalizers can be added if the object is being deleted"),
            "{refused}"
        );
    }
}
