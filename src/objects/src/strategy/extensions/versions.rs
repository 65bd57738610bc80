//! Validates the fields of a new or changed CRD version other than its schema.

use std::collections::{HashMap, HashSet};

use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::{
    CustomResourceDefinitionVersion, JSONSchemaProps, JSONSchemaPropsOrBool,
};

use crate::field::{Errors, Path};

const FORMATS: [&str; 8] = ["byte", "date", "date-time", "double", "float", "int32", "int64", "password"];
const MAX_SELECTABLE_FIELDS: usize = 8;
const MAX_WARNING_BYTES: usize = 256;
const NO_PATH: &str = "must be a simple json path starting with .";

type Versions = [CustomResourceDefinitionVersion];

pub(super) fn validate(errors: &mut Errors, new: &Versions, old: &Versions) {
    let path = Path::root("spec.versions");
    let old: HashMap<&str, _> = old.iter().map(|version| (version.name.as_str(), version)).collect();
    for (n, version) in new.iter().enumerate() {
        if old.get(version.name.as_str()) == Some(&version) {
            continue;
        }
        let path = &path.index(n);
        warning(errors, &path.child("deprecationWarning"), version);
        columns(errors, &path.child("additionalPrinterColumns"), version);
        scale_selector(errors, &path.child("subresources.scale.labelSelectorPath"), version);
        selectable(errors, &path.child("selectableFields"), version);
    }
}

fn warning(errors: &mut Errors, path: &Path<'_>, version: &CustomResourceDefinitionVersion) {
    let Some(text) = version.deprecation_warning.as_deref() else { return };
    if text.is_empty() {
        errors.invalid(path, text, "must not be an empty string");
    }
    if text.len() > MAX_WARNING_BYTES {
        errors.invalid(path, text, "must be <= 256 characters long");
    }
    if let Some(at) = text.find(char::is_control) {
        let detail = "must only contain printable UTF-8 characters; non-printable character found at index";
        errors.invalid(path, text, &format!("{detail} {at}"));
    }
}

fn columns(errors: &mut Errors, path: &Path<'_>, version: &CustomResourceDefinitionVersion) {
    for (n, column) in version.additional_printer_columns.iter().flatten().enumerate() {
        let path = path.index(n);
        let format = column.format.as_deref().unwrap_or_default();
        if !format.is_empty() && !FORMATS.contains(&format) {
            errors.invalid(&path.child("format"), format, &format!("must be one of {}", FORMATS.join(",")));
        }
        if !column.json_path.is_empty() && !column.json_path.starts_with('.') {
            errors.invalid(&path.child("jsonPath"), &column.json_path, NO_PATH);
        }
    }
}

fn scale_selector(errors: &mut Errors, path: &Path<'_>, version: &CustomResourceDefinitionVersion) {
    let scale = version.subresources.as_ref().and_then(|parts| parts.scale.as_ref());
    let text = scale.and_then(|scale| scale.label_selector_path.as_deref()).unwrap_or_default();
    if text.is_empty() || text.starts_with(".spec.") || text.starts_with(".status.") {
        return;
    }
    let detail = if text.starts_with('.') { "should be a json path under either .spec or .status" } else { NO_PATH };
    errors.invalid(path, text, detail);
}

fn selectable(errors: &mut Errors, path: &Path<'_>, version: &CustomResourceDefinitionVersion) {
    // A missing schema is reported elsewhere.
    let Some(schema) = version.schema.as_ref().and_then(|schema| schema.open_api_v3_schema.as_ref()) else { return };
    let mut known = HashSet::new();
    for (n, field) in version.selectable_fields.iter().flatten().enumerate() {
        let path = path.index(n);
        let path = &path.child("jsonPath");
        let text = field.json_path.as_str();
        if text.is_empty() {
            errors.required(path, "");
            continue;
        }
        match at(schema, text) {
            Err(why) => {
                errors.invalid(path, text, &format!("is an invalid path: {why}"));
                continue;
            }
            Ok(_) if text == ".metadata" || text.starts_with(".metadata.") => {
                errors.invalid(path, text, "must not point to fields in metadata");
            }
            Ok(found) if !matches!(found.type_.as_deref(), Some("string" | "boolean" | "integer")) => {
                let detail = "must point to a field of type string, boolean or integer. Enum string fields and strings \
                              with formats are allowed.";
                errors.invalid(path, text, detail);
            }
            Ok(_) => {}
        }
        if !known.insert(text) {
            errors.duplicate(path, text);
        }
    }
    if known.len() > MAX_SELECTABLE_FIELDS {
        errors.too_many(path, known.len(), MAX_SELECTABLE_FIELDS);
    }
}

/// The schema of the field to which a path such as `.spec.color` leads.
fn at<'s>(schema: &'s JSONSchemaProps, path: &str) -> Result<&'s JSONSchemaProps, String> {
    if path.contains('[') {
        return Err("array notation is not allowed".to_owned());
    }
    let steps = path.strip_prefix('.').ok_or_else(|| format!("expected [ or . but got: {path}"))?;
    steps.split('.').try_fold(schema, below).ok_or_else(|| "does not refer to a valid field".to_owned())
}

fn below<'s>(schema: &'s JSONSchemaProps, name: &str) -> Option<&'s JSONSchemaProps> {
    match (&schema.properties, &schema.additional_properties) {
        (Some(properties), _) => properties.get(name),
        (None, Some(JSONSchemaPropsOrBool::Schema(values))) => Some(values),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn version(more: Value) -> CustomResourceDefinitionVersion {
        let fields = json!({"color": {"type": "string"}, "size": {"type": "number"},
            "labels": {"type": "object", "additionalProperties": {"type": "string"}}});
        let schema = json!({"type": "object", "properties": {"spec": {"type": "object", "properties": fields}}});
        let mut version = json!({"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": schema}});
        crate::patch::merge_patch(&mut version, more);
        serde_json::from_value(version).unwrap()
    }

    fn found(more: Value) -> Vec<String> {
        let mut errors = Errors::default();
        validate(&mut errors, &[version(more)], &[]);
        errors.into_vec().iter().map(ToString::to_string).collect()
    }

    #[test]
    fn selectable_fields_must_be_scalars_in_the_schema() {
        let paths = |paths: &[&str]| {
            let fields: Vec<Value> = paths.iter().map(|path| json!({ "jsonPath": path })).collect();
            found(json!({ "selectableFields": fields })).join("; ")
        };
        assert_eq!(paths(&[".spec.color", ".spec.labels.a"]), "");
        for (path, expected) in [
            (".spec.missing", "is an invalid path: does not refer to a valid field"),
            ("spec.color", "is an invalid path: expected [ or . but got: spec.color"),
            (".spec['color']", "is an invalid path: array notation is not allowed"),
            (".spec.size", "must point to a field of type string, boolean or integer."),
            ("", "selectableFields[0].jsonPath: Required value"),
        ] {
            assert!(paths(&[path]).contains(expected), "{path}: {}", paths(&[path]));
        }
        assert!(paths(&[".spec.color", ".spec.color"]).contains("selectableFields[1].jsonPath: Duplicate value"));
        let many: Vec<String> = (0..9).map(|n| format!(".spec.labels.a{n}")).collect();
        let many: Vec<&str> = many.iter().map(String::as_str).collect();
        assert!(paths(&many).contains("selectableFields: Too many: 9: must have at most 8 items"), "{}", paths(&many));
    }

    #[test]
    fn validates_paths_formats_and_warnings() {
        let column = |path: &str, format: &str| {
            let column = json!({"name": "A", "type": "string", "jsonPath": path, "format": format});
            found(json!({ "additionalPrinterColumns": [column] })).join("; ")
        };
        assert_eq!(column(".spec.color", ""), "");
        assert!(
            column("spec.color", "").contains("jsonPath: Invalid value: \"spec.color\": must be a simple json path")
        );
        assert!(
            column(".spec.color", "int128").contains("format: Invalid value: \"int128\": must be one of byte,date,")
        );
        let selector = |path: &str| {
            let scale =
                json!({"specReplicasPath": ".spec.n", "statusReplicasPath": ".status.n", "labelSelectorPath": path});
            found(json!({"subresources": {"scale": scale}})).len()
        };
        assert_eq!((selector(".status.selector"), selector(".metadata.labels"), selector("foo")), (0, 1, 1));
        let warning = |text: &str| found(json!({"deprecated": true, "deprecationWarning": text})).len();
        assert_eq!((warning("use v2"), warning(""), warning("a\nb"), warning(&"a".repeat(257))), (0, 1, 1, 1));
    }

    #[test]
    fn ratchets_unchanged_versions() {
        let odd = version(json!({"selectableFields": [{"jsonPath": ".spec.size"}]}));
        let mut errors = Errors::default();
        validate(&mut errors, std::slice::from_ref(&odd), std::slice::from_ref(&odd));
        assert!(errors.is_empty());
    }
}
