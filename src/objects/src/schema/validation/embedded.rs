//! Validates the type and object metadata of embedded resources (`x-kubernetes-embedded-resource`).

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::{Map, Value};

use crate::decode::decode_ref;
use crate::field::{BadValue, Errors, Path};
use crate::names;
use crate::validation::metadata;

pub(super) fn check(errors: &mut Errors, resource: &Map<String, Value>, path: &Path<'_>) {
    for name in ["apiVersion", "kind"] {
        let place = path.child(name);
        match resource.get(name) {
            None => errors.required(&place, ""),
            Some(Value::String(text)) if text.is_empty() => errors.invalid(&place, text, "must not be empty"),
            Some(Value::String(text)) => spelling(errors, name, text, &place),
            // The schema already checks that the value is a string.
            Some(_) => {}
        }
    }
    let Some(found) = resource.get("metadata") else { return };
    match decode_ref::<ObjectMeta>(found) {
        Err(error) => errors.invalid(&path.child("metadata"), BadValue::json(found), &error.to_string()),
        Ok(mut found) => {
            // The name is optional, but must be valid if present.
            if found.name.as_deref().unwrap_or_default().is_empty() {
                found.name = Some("fakename".to_owned());
            }
            let mut inner = Errors::default();
            let is_namespaced = found.namespace.as_deref().is_some_and(|namespace| !namespace.is_empty());
            metadata::validate(&mut inner, &found, is_namespaced, names::path_segment);
            errors.extend_below(path, inner);
        }
    }
}

fn spelling(errors: &mut Errors, name: &str, text: &str, path: &Path<'_>) {
    if name == "kind" {
        let wrong = names::dns1035_label(&text.to_lowercase());
        if !wrong.is_empty() {
            let detail = format!("may have mixed case, but should otherwise match: {}", wrong.join(","));
            errors.invalid(path, text, &detail);
        }
    } else if text.matches('/').count() > 1 {
        errors.invalid(path, text, &format!("unexpected GroupVersion string: {text}"));
    }
}
