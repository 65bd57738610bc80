//! Upstream's warnings for unrecognized formats in CRD schemas. Formats that the old CRD already had are not reported
//! again.

use std::collections::BTreeSet;

use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::{
    CustomResourceDefinition, JSONSchemaProps, JSONSchemaPropsOrArray, JSONSchemaPropsOrBool,
    JSONSchemaPropsOrStringArray,
};

use crate::warnings::MAX_WARNINGS;

/// Without hyphens.
const STRING_FORMATS: [&str; 26] = [
    "bsonobjectid",
    "byte",
    "cidr",
    "creditcard",
    "date",
    "datetime",
    "duration",
    "email",
    "hexcolor",
    "hostname",
    "ipv4",
    "ipv6",
    "isbn",
    "isbn10",
    "isbn13",
    "k8slongname",
    "k8sshortname",
    "mac",
    "password",
    "rgbcolor",
    "ssn",
    "uri",
    "uuid",
    "uuid3",
    "uuid4",
    "uuid5",
];

pub(super) fn warnings(crd: &CustomResourceDefinition, old: Option<&CustomResourceDefinition>) -> Vec<String> {
    let found = unknown(crd);
    if found.is_empty() {
        return Vec::new();
    }
    let known = old.map(unknown).unwrap_or_default();
    found.difference(&known).take(MAX_WARNINGS).map(|format| format!("unrecognized format {format:?}")).collect()
}

fn unknown(crd: &CustomResourceDefinition) -> BTreeSet<&str> {
    let mut found = BTreeSet::new();
    for schema in crd.spec.versions.iter().filter_map(|version| version.schema.as_ref()) {
        schema.open_api_v3_schema.iter().for_each(|schema| collect(&mut found, schema));
    }
    found
}

/// The nesting limit for documents bounds this recursion.
fn collect<'s>(found: &mut BTreeSet<&'s str>, schema: &'s JSONSchemaProps) {
    if let Some(format) = schema.format.as_deref().filter(|format| !format.is_empty()) {
        let is_known = match schema.type_.as_deref().unwrap_or_default() {
            "" | "string" => STRING_FORMATS.contains(&format.replace('-', "").as_str()),
            "integer" => ["int32", "int64"].contains(&format),
            "number" => ["float", "double"].contains(&format),
            _ => false,
        };
        if !is_known {
            found.insert(format);
        }
    }
    let named = [&schema.properties, &schema.pattern_properties, &schema.definitions];
    named.into_iter().flatten().flat_map(|all| all.values()).for_each(|one| collect(found, one));
    let listed = [&schema.all_of, &schema.any_of, &schema.one_of];
    listed.into_iter().flatten().flatten().for_each(|one| collect(found, one));
    schema.not.iter().for_each(|one| collect(found, one));
    match &schema.items {
        Some(JSONSchemaPropsOrArray::Schema(one)) => collect(found, one),
        Some(JSONSchemaPropsOrArray::Schemas(all)) => all.iter().for_each(|one| collect(found, one)),
        None => {}
    }
    for others in [&schema.additional_properties, &schema.additional_items] {
        if let Some(JSONSchemaPropsOrBool::Schema(one)) = others {
            collect(found, one);
        }
    }
    for one in schema.dependencies.iter().flat_map(|all| all.values()) {
        if let JSONSchemaPropsOrStringArray::Schema(one) = one {
            collect(found, one);
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn definition(properties: Value) -> CustomResourceDefinition {
        let schema = json!({"openAPIV3Schema": {"type": "object", "properties": properties}});
        let version = json!({"name": "v1", "served": true, "storage": true, "schema": schema});
        let spec = json!({"group": "a.example", "names": {"kind": "A", "plural": "as"}, "scope": "Cluster", "versions": [version]});
        serde_json::from_value(json!({"metadata": {"name": "as.a.example"}, "spec": spec})).unwrap()
    }

    #[test]
    fn warns_about_new_unrecognized_formats() {
        let fine = json!({"a": {"type": "string", "format": "date-time"}, "b": {"type": "integer", "format": "int32"}});
        let fine = definition(fine);
        assert!(warnings(&fine, None).is_empty());
        let odd = json!({"type": "array", "items": {"type": "string", "format": "semver"}});
        let odd = definition(json!({"a": odd, "b": {"type": "string", "format": "semver"}}));
        assert_eq!(warnings(&odd, Some(&fine)), ["unrecognized format \"semver\""]);
        assert!(warnings(&odd, Some(&odd)).is_empty());
        let misplaced = definition(json!({"a": {"type": "string", "format": "int64"}}));
        assert_eq!(warnings(&misplaced, None).len(), 1);
    }
}
