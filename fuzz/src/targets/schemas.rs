//! Schemas of CustomResourceDefinitions and the objects they are for: pruning and defaulting are idempotent.

use objects::schema::{Schema, default, duplicate_fields, prune, unknown_fields, validate};
use serde_json::Value;

pub(super) fn run([schema, object]: [&str; 2]) -> bool {
    duplicate_fields(object.as_bytes());
    let (Ok(schema), Ok(mut object)) = (serde_json::from_str::<Value>(schema), serde_json::from_str::<Value>(object))
    else {
        return false;
    };
    let Ok(schema) = Schema::from_crd(&schema) else { return false };
    unknown_fields(&object, &schema);
    validate(&object, &schema);
    prune(&mut object, &schema);
    let mut again = object.clone();
    prune(&mut again, &schema);
    assert_eq!(again, object);
    default(&mut object, &schema);
    let mut again = object.clone();
    default(&mut again, &schema);
    assert_eq!(again, object);
    true
}
