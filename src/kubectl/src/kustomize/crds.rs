//! Reads the files under `crds`, which declare the fields of custom resources that hold name references, labels and
//! annotations. CustomResourceDefinitions are accepted too, but contain no such declarations.

use serde_json::{Map, Value};

use super::field_spec::FieldSpec;
use super::transformer_config::{NameReference, TransformerConfig};

/// The limit on nested types, which may be recursive.
const MAX_DEPTH: usize = 20;
/// The limit on fields visited per kind. A type that is recursive in several fields expands exponentially.
const MAX_FIELDS: usize = 20_000;

/// Reads OpenAPI definitions keyed by type name, as the Kubernetes generator writes them.
pub(super) fn rules(file: &Value) -> TransformerConfig {
    let mut rules = TransformerConfig::default();
    for name in file.as_object().into_iter().flat_map(Map::keys) {
        let fields = fields(file, name);
        if ["kind", "apiVersion", "metadata"]
            .iter()
            .all(|field| fields.is_some_and(|fields| fields.contains_key(*field)))
        {
            let kind = name.rsplit('.').next().unwrap_or(name);
            collect_field_specs(&mut rules, file, kind, name);
        }
    }
    rules
}

fn fields<'f>(file: &'f Value, name: &str) -> Option<&'f Map<String, Value>> {
    let definition = &file[name];
    definition.get("Schema").or_else(|| definition.get("schema"))?["properties"].as_object()
}

/// Walks the type breadth-first, so that the shallow fields are covered if the limit is reached.
fn collect_field_specs(rules: &mut TransformerConfig, file: &Value, kind: &str, name: &str) {
    let (mut level, mut looked_at) = (vec![(name, Vec::<&str>::new())], 0);
    for depth in 1..=MAX_DEPTH {
        let mut next = Vec::new();
        for (name, above) in &level {
            for (field, property) in fields(file, name).into_iter().flatten() {
                looked_at += 1;
                if looked_at > MAX_FIELDS {
                    return;
                }
                let path = [&above[..], &[field.as_str()]].concat();
                add_property(rules, kind, &path, property);
                next.extend(property["$ref"].as_str().filter(|_| depth < MAX_DEPTH).map(|other| (other, path)));
            }
        }
        level = next;
    }
}

/// Adds the field specs that a property's extensions declare.
fn add_property(rules: &mut TransformerConfig, kind: &str, path: &[&str], property: &Value) {
    let place = |path: &[&str]| FieldSpec { kind: kind.to_owned(), path: path.join("/"), ..FieldSpec::default() };
    let says = |what: &str| property.get(format!("x-kubernetes-{what}")).and_then(Value::as_str);
    for (what, places) in [
        ("annotation", &mut rules.common_annotations),
        ("label-selector", &mut rules.common_labels),
        ("identity", &mut rules.name_prefix),
    ] {
        if says(what).is_some() {
            places.push(place(path));
        }
    }
    if let (Some(version), Some(of)) = (says("object-ref-api-version"), says("object-ref-kind")) {
        let named = [path, &[says("object-ref-name-key").unwrap_or("name")][..]].concat();
        rules.name_reference.push(NameReference {
            version: version.to_owned(),
            kind: of.to_owned(),
            field_specs: vec![place(&named)],
            ..NameReference::default()
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn reads_references_of_custom_resources() {
        let file = json!({
            "example.com/v1.Bee": {"Schema": {"properties": {"kind": {}, "apiVersion": {}, "metadata": {},
                "spec": {"$ref": "example.com/v1.BeeSpec"}}}},
            "example.com/v1.BeeSpec": {"Schema": {"properties": {"secret": {
                "x-kubernetes-object-ref-api-version": "v1", "x-kubernetes-object-ref-kind": "Secret"}}}}});
        let found = rules(&file).name_reference;
        assert_eq!((found[0].kind.as_str(), found[0].version.as_str()), ("Secret", "v1"));
        let place = &found[0].field_specs[0];
        assert_eq!((place.kind.as_str(), place.path.as_str()), ("Bee", "spec/secret/name"));
        assert_eq!(rules(&json!({"kind": "CustomResourceDefinition", "spec": {}})), TransformerConfig::default());
    }

    #[test]
    fn bounds_traversal_of_recursive_types() {
        let secret = json!({"x-kubernetes-object-ref-api-version": "v1", "x-kubernetes-object-ref-kind": "Secret"});
        let own = json!({"$ref": "x.Node"});
        let node =
            json!({"kind": {}, "apiVersion": {}, "metadata": {}, "secret": secret, "all": own, "any": own, "not": own});
        let found = rules(&json!({"x.Node": {"Schema": {"properties": node}}})).name_reference;
        let paths: Vec<_> = found.iter().map(|named| named.field_specs[0].path.as_str()).collect();
        assert_eq!(paths[0], "secret/name");
        assert!(paths.contains(&"all/not/any/secret/name") && paths.len() < MAX_FIELDS);
    }
}
