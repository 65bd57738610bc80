//! Field rules that many kinds share, and the validation of each part of the API.
//!
//! Every function writes to [`Errors`] in upstream's order and wording. Kinds' strategies call these.

pub mod conditions;
pub mod devices;
pub mod labels;
pub mod metadata;
pub mod pod;
pub mod resources;
pub mod service;
pub mod storage;
pub(crate) mod volume_sources;
pub mod webhook_client_config;
pub mod workloads;

pub use crate::compat::in_validation::*;
use crate::field::{BadValue, Errors, Path};
use crate::names::Messages;

pub const IMMUTABLE: &str = "field is immutable";
const NON_NEGATIVE: &str = "must be greater than or equal to 0";

/// Adds one `Invalid` per message.
pub fn check(errors: &mut Errors, path: &Path<'_>, value: &str, messages: Messages) {
    for message in messages {
        errors.invalid(path, value, &message);
    }
}

pub fn non_negative(errors: &mut Errors, path: &Path<'_>, value: impl Into<i64>) {
    let value = value.into();
    if value < 0 {
        errors.invalid(path, value, NON_NEGATIVE);
    }
}

pub fn positive(errors: &mut Errors, path: &Path<'_>, value: i64) {
    if value <= 0 {
        errors.invalid(path, value, "must be greater than zero");
    }
}

/// Refuses a changed value, showing the new one.
pub fn immutable<T: PartialEq + serde::Serialize>(errors: &mut Errors, path: &Path<'_>, new: &T, old: &T) {
    if new != old {
        errors.invalid(path, shown(new), IMMUTABLE);
    }
}

/// Formats a value for a message: strings quoted, scalars bare, the rest as JSON.
pub fn shown<T: serde::Serialize>(value: &T) -> BadValue {
    match serde_json::to_value(value) {
        Ok(serde_json::Value::String(text)) => BadValue::from(&text),
        Ok(other) => BadValue::display(other),
        Err(_) => BadValue::from(""),
    }
}

/// Checks that `value` is one of the supported values.
pub fn one_of(errors: &mut Errors, path: &Path<'_>, value: &str, supported: &[&str]) {
    if !supported.contains(&value) {
        errors.not_supported(path, value, supported);
    }
}

/// Like [`one_of`], where empty is `Required`.
pub fn required_one_of(errors: &mut Errors, path: &Path<'_>, value: Option<&str>, supported: &[&str]) {
    match value {
        None | Some("") => errors.required(path, ""),
        Some(value) => one_of(errors, path, value, supported),
    }
}

/// Finds repeated entries.
pub fn unique<'a>(errors: &mut Errors, path: &Path<'_>, values: impl Iterator<Item = &'a str>) {
    let mut seen = std::collections::HashSet::new();
    for (n, value) in values.enumerate() {
        if !seen.insert(value) {
            errors.duplicate(&path.index(n), value);
        }
    }
}

/// The text of an optional field, empty when absent.
pub fn text(value: Option<&String>) -> &str {
    value.map_or("", String::as_str)
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use k8s_openapi::api::core::v1::Pod;
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
    use serde_json::{Value, json};

    use super::*;

    /// The validation errors of objects with lists of this length.
    fn faults(length: usize) -> Vec<String> {
        let names: Vec<String> = (0..length).map(|n| format!("v{n}")).collect();
        let each = |make: fn(&String) -> Value| Value::from_iter(names.iter().map(make));
        let pod = json!({"metadata": {"name": "p", "namespace": "d"}, "spec": {
            "resourceClaims": each(|name| json!({"name": name, "resourceClaimName": name})),
            "schedulingGates": each(|name| json!({ "name": name })),
            "tolerations": each(|name| json!({"key": name, "operator": "Exists"})),
            "topologySpreadConstraints":
                each(|name| json!({"topologyKey": name, "maxSkew": 1, "whenUnsatisfiable": "DoNotSchedule"})),
            "containers": [{"name": "c", "image": "i", "resources": {"claims": each(|name| json!({ "name": name }))}}]}});
        let pod: Pod = serde_json::from_value(pod).unwrap();
        let mut errors = Errors::default();
        pod::update::update(&mut errors, &pod, &pod);
        webhook_client_config::review_versions(&mut errors, &Path::root("versions"), &names, "");
        let meta = ObjectMeta { finalizers: Some(names), ..ObjectMeta::default() };
        metadata::no_new_finalizers(&mut errors, &Path::root("finalizers"), &meta, &meta);
        errors.as_slice().iter().map(ToString::to_string).collect()
    }

    #[test]
    fn long_lists_are_validated_in_linear_time() {
        let begun = Instant::now();
        assert_eq!(faults(30_000), faults(2));
        // Takes two seconds. A quadratic algorithm would take over a minute.
        assert!(begun.elapsed().as_secs() < 30, "{:?}", begun.elapsed());
    }
}
