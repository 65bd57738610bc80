//! Upgrade from client-side to server-side apply. kubectl may change, without a conflict, the fields in the
//! last-applied-configuration annotation that nobody has changed since. The annotation is kept up to date to allow a
//! downgrade.

use super::{Writer, paths::FieldSet, walk};
use crate::schema::Schema;
use serde_json::{Map, Value};

const LAST_APPLIED_ANNOTATION: &str = "kubectl.kubernetes.io/last-applied-configuration";
/// The only manager that is upgraded.
const KUBECTL: &str = "kubectl";
/// Limit on the total size of an object's annotations.
const MAX_ANNOTATIONS: usize = 256 << 10;

fn annotations(object: &Value) -> Option<&Map<String, Value>> {
    object.pointer("/metadata/annotations")?.as_object()
}

fn last_applied<'o>(live: &'o Value, writer: &Writer<'_>) -> Option<&'o str> {
    let note = annotations(live)?.get(LAST_APPLIED_ANNOTATION)?.as_str();
    note.filter(|note| writer.manager == KUBECTL && !note.is_empty())
}

/// Fields that are still as `kubectl apply` set them.
pub(super) fn unchanged_client_side_fields(live: &Value, schema: &Schema, writer: &Writer<'_>) -> FieldSet {
    let applied = last_applied(live, writer).and_then(|note| serde_json::from_str::<Value>(note).ok());
    let Some(mut applied) = applied else { return FieldSet::default() };
    walk::strip_nulls(&mut applied, schema);
    // An annotation that does not match the schema yields no fields.
    let mut fields = walk::field_set(&applied, schema).unwrap_or_default();
    let since = walk::compare(&applied, live, schema);
    for changed in [&since.added, &since.modified, &since.removed] {
        fields.subtract(changed);
    }
    fields
}

/// The new annotation value for `config`, if the object already has the annotation.
pub(super) fn updated_last_applied(live: &Value, config: &Value, writer: &Writer<'_>) -> Option<String> {
    last_applied(live, writer)?;
    let mut config = config.clone();
    if let Some(annotations) = config.pointer_mut("/metadata/annotations").and_then(Value::as_object_mut) {
        annotations.remove(LAST_APPLIED_ANNOTATION);
    }
    Some(format!("{config}\n"))
}

/// Writes the annotation, or removes it if it exceeds the size limit.
pub(super) fn write(object: &mut Value, note: String) {
    let Some(Value::Object(annotations)) = object.pointer_mut("/metadata/annotations") else { return };
    annotations.insert(LAST_APPLIED_ANNOTATION.to_owned(), note.into());
    let size = |(name, value): (&String, &Value)| name.len() + value.as_str().map_or(0, str::len);
    if annotations.iter().map(size).sum::<usize>() > MAX_ANNOTATIONS {
        annotations.remove(LAST_APPLIED_ANNOTATION);
    }
}
