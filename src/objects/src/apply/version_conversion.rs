//! Pruning of fields that a manager applied in another API version, where they have different names. The caller finds
//! their current names by removing the fields in that version, converting back and comparing.

use super::managers::Managers;
use super::{Writer, owned, walk};
use crate::schema::Schema;
use serde_json::Value;

/// The version in which `writer` applied last, if that is not `api_version`.
pub fn former_version(live: &Value, writer: &Writer<'_>, api_version: &str) -> Option<String> {
    Managers::from_object(live).applied_in(writer).filter(|version| *version != api_version).map(str::to_owned)
}

/// Removes the fields that only `writer` owns from an object in the version that `writer` last applied. Returns `None`
/// if other managers own fields in a third version (not `api_version`), because those may be the same fields.
pub fn without_applied(object: &Value, schema: &Schema, writer: &Writer<'_>, api_version: &str) -> Option<Value> {
    let (former, mut kept) = Managers::from_object(object).split_applied(writer, api_version)?;
    kept.child("f:metadata").member = true;
    let mut rest = object.clone();
    walk::prune(&mut rest, &former, &kept, schema);
    Some(rest)
}

/// Records the fields that only the first object has as applied by `writer`, so that the next apply can prune them.
/// Both objects are in the version of `live`.
pub fn rename_applied(live: &mut Value, (mut whole, mut rest): (Value, Value), schema: &Schema, writer: &Writer<'_>) {
    for object in [&mut whole, &mut rest] {
        walk::strip_nulls(object, schema);
    }
    let fields = owned(walk::compare(&whole, &rest, schema).removed, &[]);
    if fields.is_empty() {
        return;
    }
    let mut managers = Managers::from_object(live);
    managers.rename_applied(writer, fields);
    managers.store(live);
}
