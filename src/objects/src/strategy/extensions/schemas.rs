//! Validates new or changed CRD schemas. Existing errors are ratcheted, because the CRD may be older than the rule.

use std::collections::HashMap;

use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinitionVersion as Version;
use serde_json::Value;

use crate::field::{Errors, Path};
use crate::schema::{Patterns, check_rules, check_structural};

/// The keywords allowed at the schema root when the status subresource is enabled, by upstream's names.
const AT_ROOT: [(&str, &str); 22] = [
    ("description", "Description"),
    ("type", "Type"),
    ("format", "Format"),
    ("title", "Title"),
    ("maximum", "Maximum"),
    ("exclusiveMaximum", "ExclusiveMaximum"),
    ("minimum", "Minimum"),
    ("exclusiveMinimum", "ExclusiveMinimum"),
    ("maxLength", "MaxLength"),
    ("minLength", "MinLength"),
    ("pattern", "Pattern"),
    ("maxItems", "MaxItems"),
    ("minItems", "MinItems"),
    ("uniqueItems", "UniqueItems"),
    ("multipleOf", "MultipleOf"),
    ("required", "Required"),
    ("items", "Items"),
    ("properties", "Properties"),
    ("externalDocs", "ExternalDocs"),
    ("example", "Example"),
    ("x-kubernetes-preserve-unknown-fields", "XPreserveUnknownFields"),
    ("x-kubernetes-validations", "XValidations"),
];

pub(super) fn validate(all_errors: &mut Errors, new: &[Version], old: &[Version]) {
    // Skip a new CRD that is already invalid. On update, the errors so far may still be ratcheted.
    if old.is_empty() && !all_errors.is_empty() {
        return;
    }
    let mut errors = Errors::default();
    check(&mut errors, new, old);
    all_errors.extend(errors);
}

fn check(errors: &mut Errors, new: &[Version], old: &[Version]) {
    let old: HashMap<&str, &Version> = old.iter().map(|one| (one.name.as_str(), one)).collect();
    let before = |version: &Version| old.get(version.name.as_str()).copied();
    let is_known = |version: &Version| {
        before(version).is_some_and(|old| old.schema == version.schema && has_status(old) == has_status(version))
    };
    let (known, fresh): (Vec<_>, Vec<_>) = new.iter().enumerate().partition(|(_, version)| is_known(version));
    if fresh.is_empty() {
        return;
    }
    let path = Path::root("spec.versions");
    let mut patterns = Patterns::default();
    let mut check = |errors: &mut Errors, n: usize, version: &Version, is_fresh: bool| {
        let place = path.index(n);
        let place = place.child("schema.openAPIV3Schema");
        let Some(schema) = schema(version) else { return };
        patterns.add(errors, &schema, &place);
        // Validating defaults compiles the patterns, so do it only if they passed the size check.
        if !is_fresh || !errors.is_empty() {
            return;
        }
        let mut found = schema_errors(&schema, has_status(version), &place);
        if let Some(old) = before(version).filter(|_| !found.is_empty()) {
            found.ratchet(|before| before.extend(accepted(old, &place)));
        }
        errors.extend(found);
    };
    for (n, version) in known {
        check(&mut Errors::default(), n, version, false);
    }
    for (n, version) in fresh {
        check(errors, n, version, true);
    }
}

fn schema(version: &Version) -> Option<Value> {
    serde_json::to_value(version.schema.as_ref()?.open_api_v3_schema.as_ref()?).ok()
}

fn has_status(version: &Version) -> bool {
    version.subresources.as_ref().is_some_and(|parts| parts.status.is_some())
}

/// The errors in a schema, excluding its patterns.
fn schema_errors(schema: &Value, has_status: bool, path: &Path<'_>) -> Errors {
    let mut errors = check_structural(schema, path);
    if errors.is_empty() {
        check_rules(&mut errors, schema, path);
    }
    if has_status {
        root(&mut errors, schema, path);
    }
    errors
}

/// The errors that the stored version already has.
fn accepted(version: &Version, path: &Path<'_>) -> Errors {
    let (mut refused, schema) = (Errors::default(), schema(version).unwrap_or_default());
    Patterns::default().add(&mut refused, &schema, path);
    if refused.is_empty() { schema_errors(&schema, has_status(version), path) } else { Errors::default() }
}

fn root(errors: &mut Errors, schema: &Value, path: &Path<'_>) {
    let says_nothing = |value: &Value| match value {
        Value::Null | Value::Bool(false) => true,
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.is_empty(),
        _ => false,
    };
    let is_allowed = |key: &str| AT_ROOT.iter().any(|(known, _)| *known == key);
    let mut fields = schema.as_object().into_iter().flatten();
    if let Some((key, _)) = fields.find(|(key, value)| !is_allowed(key) && !says_nothing(value)) {
        let names = AT_ROOT.map(|(_, name)| name).join(" ");
        let why =
            format!("only [{names}] fields are allowed at the root of the schema if the status subresource is enabled");
        errors.invalid(path, key, &why);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn version(schema: Value, has_status: bool) -> Version {
        let mut version = json!({"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": schema}});
        if has_status {
            version["subresources"] = json!({"status": {}});
        }
        serde_json::from_value(version).unwrap()
    }

    fn found(new: &Version, old: Option<&Version>) -> Vec<String> {
        let mut errors = Errors::default();
        validate(&mut errors, std::slice::from_ref(new), old.map(std::slice::from_ref).unwrap_or_default());
        errors.into_vec().iter().map(ToString::to_string).collect()
    }

    #[test]
    fn status_subresource_restricts_root_keywords() {
        let schema = |more: Value| {
            let mut schema =
                json!({"type": "object", "properties": {"spec": {"type": "object"}}, "required": ["spec"]});
            crate::patch::merge_patch(&mut schema, more);
            schema
        };
        let either = json!({"oneOf": [{"required": ["spec"]}, {"required": ["metadata"]}]});
        assert_eq!(found(&version(schema(json!({})), true), None), [""; 0]);
        assert_eq!(found(&version(schema(either.clone()), false), None), [""; 0]);
        let told = found(&version(schema(either), true), None);
        let expected = "spec.versions[0].schema.openAPIV3Schema: Invalid value: \"oneOf\": only [Description Type ";
        assert!(told.len() == 1 && told[0].starts_with(expected), "{told:?}");
    }

    #[test]
    fn ratchets_existing_schema_errors() {
        let of = |fields: Value| version(json!({"type": "object", "properties": fields}), false);
        let odd = json!({"type": "object", "properties": {"name": {"type": "string", "default": "a"}}});
        let stored = of(json!({"metadata": odd}));
        let place = "spec.versions[0].schema.openAPIV3Schema.properties";
        let told =
            format!("{place}[metadata].properties[name].default: Forbidden: must not be set in top-level metadata");
        assert_eq!(found(&stored, None), [told]);
        assert_eq!(found(&of(json!({"metadata": odd, "a": {"type": "string"}})), Some(&stored)), [""; 0]);
        let told = found(&of(json!({"metadata": odd, "a": {}})), Some(&stored));
        assert!(told.len() == 1 && told[0].starts_with(&format!("{place}[a].type: Required value")), "{told:?}");
    }

    #[test]
    fn validates_metadata_schema_of_embedded_resources() {
        let of = |metadata: Value| {
            let template = json!({"type": "object", "x-kubernetes-embedded-resource": true,
                "properties": {"metadata": metadata, "spec": {"type": "object"}}});
            found(&version(json!({"type": "object", "properties": {"template": template}}), false), None).join("; ")
        };
        let name = json!({"type": "string", "default": "a"});
        assert_eq!(of(json!({"type": "object", "properties": {"name": name}})), "");
        let labels = json!({"type": "object", "additionalProperties": name});
        let told = of(json!({"type": "object", "properties": {"labels": labels}}));
        assert!(told.contains("must not be set inside additionalProperties applying to object metadata"), "{told}");
        let told = of(json!({"type": "object", "x-kubernetes-embedded-resource": true,
            "x-kubernetes-preserve-unknown-fields": true}));
        assert!(told.contains("must not be used inside of resource meta"), "{told}");
    }
}
