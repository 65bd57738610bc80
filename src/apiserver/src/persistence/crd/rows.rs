//! Builds the registry rows of a CRD, one per served version.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use bytes::Bytes;
use objects::{
    columns::{Column, definitions},
    json_text::Members,
    kinds::{Kind, Scope, Subresource, Text, Verb, verbs, version_rank},
    schema::Schema,
    status::Status,
    strategy::{Absent, SelectableField},
};
use serde_json::{Value, json};

use super::{
    CustomResource,
    columns::PrintedColumn,
    converter::Converter,
    schema::CustomSchema,
    strategy::{CustomStrategy, ScalePaths, SchemaRules, facts, intern, intern_path},
};
use crate::{
    persistence::{
        cache::Projector,
        registry::{RegistrySnapshot, Resource, SchemaRef},
        strategies::StrategyRef,
    },
    support::encoded::meta_str,
};

/// The next schema ID.
static NEXT_SCHEMA_ID: AtomicU64 = AtomicU64::new(1);

fn text<'v>(value: &'v Value, pointer: &str) -> &'v str {
    value.pointer(pointer).and_then(Value::as_str).unwrap_or_default()
}

fn texts(value: &Value, pointer: &str) -> Vec<Text> {
    let list = value.pointer(pointer).and_then(Value::as_array).into_iter().flatten();
    list.filter_map(Value::as_str).map(|text| Text::Owned(text.to_owned())).collect()
}

/// Identifies a CRD's rows. It changes when the CRD is recreated or its spec changes.
fn crd_revision(definition: &Value) -> String {
    let generation = definition.pointer("/metadata/generation").unwrap_or(&Value::Null);
    format!("{}/{generation}", meta_str(definition, "uid"))
}

/// A CRD's existing rows; empty if it is new or has changed. Needs only its metadata.
pub(super) fn existing_rows(definition: &Value, before: &RegistrySnapshot) -> Vec<Arc<Resource>> {
    let (mark, name) = (crd_revision(definition), meta_str(definition, "name"));
    before
        .rows()
        .iter()
        .filter(|row| {
            row.custom.as_ref().is_some_and(|custom| custom.crd_revision == mark && custom.definition == name)
        })
        .cloned()
        .collect()
}

/// The schemas of a stored CRD's versions, in order, as slices of its bytes.
fn schemas(stored: &Bytes) -> serde_json::Result<Vec<Bytes>> {
    let schema = |version| {
        let text = Members::parse(version)?.object("schema")?.get("openAPIV3Schema");
        Ok(text.map(|text| stored.slice_ref(text)).unwrap_or_default())
    };
    Members::parse(stored)?.object("spec")?.array("versions")?.into_iter().map(schema).collect()
}

/// Builds the rows of a CRD whose stored bytes are `stored`.
pub(super) fn build_rows(definition: &Value, stored: &Bytes) -> Result<Vec<Arc<Resource>>, Status> {
    let versions =
        definition.pointer("/spec/versions").and_then(Value::as_array).map(Vec::as_slice).unwrap_or_default();
    let storage = versions.iter().find(|version| version["storage"] == true).map(|version| text(version, "/name"));
    let texts = schemas(stored).map_err(Status::internal)?;
    let (converter, group) = (Converter::from_crd(definition), text(definition, "/spec/group"));
    let is_one = converter.is_some() || texts.windows(2).all(|pair| pair[0] == pair[1]);
    let named = versions.iter().zip(texts).map(|(version, open_api)| {
        (format!("{group}/{}", text(version, "/name")), Arc::new(CustomSchema::new(open_api)))
    });
    let common = Common {
        stored: storage.unwrap_or_default(),
        crd_revision: crd_revision(definition),
        converter,
        projector: Projector::new(&versions.iter().flat_map(fields).collect::<Vec<_>>()),
        schemas: named.collect(),
        // In a later generation any object may predate the schema, whatever its revision, because its write may have
        // begun earlier.
        is_first_generation: definition["metadata"]["generation"] == 1,
        same_shape: is_one && !versions.iter().any(|version| has_defaults(&version["schema"])),
    };
    let served = versions.iter().zip(&*common.schemas).filter(|(version, _)| version["served"] == true);
    served.map(|(version, (_, schema))| row(definition, version, schema, &common).map(Arc::new)).collect()
}

/// The settings that all versions of a CRD share.
struct Common<'d> {
    stored: &'d str,
    crd_revision: String,
    converter: Option<Arc<Converter>>,
    /// The versions share one cache, so it projects the selectable fields of all of them.
    projector: Projector,
    schemas: Arc<[(String, Arc<CustomSchema>)]>,
    is_first_generation: bool,
    /// Whether the versions differ only in apiVersion after any conversion, and no defaults are applied on read.
    same_shape: bool,
}

/// Builds the registry row of one version.
fn row(
    definition: &Value,
    version: &Value,
    schema: &Arc<CustomSchema>,
    common: &Common<'_>,
) -> Result<Resource, Status> {
    let given = version.pointer("/schema/openAPIV3Schema").filter(|schema| !schema.is_null());
    // Only check that it parses. It is parsed again when the first object is written.
    given.map(Schema::from_crd).transpose().map_err(Status::internal)?;
    let (open_api, schema) = (schema.text().clone(), SchemaRef::Custom(schema.clone()));
    let kind = kind(definition, version, common.stored);
    let strategy = Arc::new(strategy(&kind, version, schema.clone(), open_api.clone()));
    let custom = CustomResource {
        definition: meta_str(definition, "name").to_owned(),
        crd_revision: common.crd_revision.clone(),
        open_api,
        deprecation: deprecation(definition, version),
        converter: common.converter.clone(),
        schemas: common.schemas.clone(),
        is_first_generation: common.is_first_generation,
        schema_id: NEXT_SCHEMA_ID.fetch_add(1, Ordering::Relaxed),
    };
    Ok(Resource {
        api_version: kind.api_version(),
        storage_api_version: kind.storage_api_version(),
        projector: common.projector.clone(),
        same_shape: common.same_shape,
        json_shape: None,
        strategy: StrategyRef::Custom(strategy),
        schema,
        custom: Some(Arc::new(custom)),
        kind,
    })
}

/// The warning for a deprecated version; upstream's default if the CRD has none.
fn deprecation(definition: &Value, version: &Value) -> Option<String> {
    if version["deprecated"] != true {
        return None;
    }
    if let Some(own) = version["deprecationWarning"].as_str() {
        return Some(own.to_owned());
    }
    let (group, kind, name) =
        (text(definition, "/spec/group"), text(definition, "/spec/names/kind"), text(version, "/name"));
    let others = definition.pointer("/spec/versions").and_then(Value::as_array).into_iter().flatten();
    let served = others.filter(|other| other["served"] == true && other["deprecated"] != true);
    let newer = served.map(|other| text(other, "/name")).filter(|other| version_rank(other) > version_rank(name));
    let newest = newer.max_by_key(|other| version_rank(other));
    let instead = newest.map(|newest| format!("; use {group}/{newest} {kind}")).unwrap_or_default();
    Some(format!("{group}/{name} {kind} is deprecated{instead}"))
}

/// Whether a schema may have defaults, which objects stored earlier would lack.
fn has_defaults(schema: &Value) -> bool {
    match schema {
        Value::Object(map) => map.contains_key("default") || map.values().any(has_defaults),
        Value::Array(items) => items.iter().any(has_defaults),
        _ => false,
    }
}

fn kind(definition: &Value, version: &Value, stored: &str) -> Kind {
    let spec = |pointer: &str| text(definition, &format!("/spec/{pointer}")).to_owned();
    let (group, plural, kind) = (spec("group"), spec("names/plural"), spec("names/kind"));
    let own = |text: &str| Text::Owned(text.to_owned());
    let or = |given: String, default: String| Text::Owned(if given.is_empty() { default } else { given });
    let name = text(version, "/name");
    let mut subresources = Vec::new();
    if version.pointer("/subresources/status").is_some() {
        subresources.push(Subresource {
            name: "status",
            group: own(&group),
            version: own(name),
            kind: own(&kind),
            verbs: verbs::READ_WRITE,
        });
    }
    if version.pointer("/subresources/scale").is_some_and(Value::is_object) {
        subresources.push(Subresource {
            name: "scale",
            group: own("autoscaling"),
            version: own("v1"),
            kind: own("Scale"),
            verbs: verbs::READ_WRITE,
        });
    }
    let reversed: Vec<&str> = group.split('.').rev().collect();
    Kind {
        list_kind: or(spec("names/listKind"), format!("{kind}List")),
        singular: or(spec("names/singular"), kind.to_ascii_lowercase()),
        short_names: texts(definition, "/spec/names/shortNames"),
        categories: texts(definition, "/spec/names/categories"),
        scope: if text(definition, "/spec/scope") == "Cluster" { Scope::Cluster } else { Scope::Namespaced },
        verbs: VERBS,
        subresources,
        storage_prefix: Text::Owned(format!("{group}/{plural}")),
        storage_group: own(&group),
        storage_version: own(if stored.is_empty() { name } else { stored }),
        schema: Text::Owned(format!("{}.{name}.{kind}", reversed.join("."))),
        custom: true,
        version: own(name),
        group: Text::Owned(group),
        plural: Text::Owned(plural),
        kind: Text::Owned(kind),
    }
}

const VERBS: &[Verb] = verbs::ALL;

fn strategy(kind: &Kind, version: &Value, schema: SchemaRef, open_api: Bytes) -> CustomStrategy {
    let (columns, printed) = columns(version);
    CustomStrategy {
        facts: facts(kind),
        schema,
        has_status: kind.subresource("status").is_some(),
        scale: scale(version),
        fields: fields(version),
        columns,
        printed,
        rules: SchemaRules::new(open_api),
    }
}

/// Splits a path such as `.spec.replicas` into steps.
fn steps(path: &str) -> Vec<String> {
    path.split('.').filter(|step| !step.is_empty()).map(str::to_owned).collect()
}

fn scale(version: &Value) -> Option<ScalePaths> {
    let scale = version.pointer("/subresources/scale").filter(|scale| scale.is_object())?;
    let selector = text(scale, "/labelSelectorPath");
    Some(ScalePaths {
        spec: steps(text(scale, "/specReplicasPath")),
        status: steps(text(scale, "/statusReplicasPath")),
        selector: (!selector.is_empty()).then(|| steps(selector)),
    })
}

fn fields(version: &Value) -> Vec<SelectableField> {
    let field = |label: &str, path: &[String]| SelectableField {
        label: intern(label),
        path: intern_path(path),
        absent: Absent::Text(""),
    };
    let own = version.get("selectableFields").and_then(Value::as_array).into_iter().flatten();
    let own = own.filter_map(|entry| entry["jsonPath"].as_str());
    ["metadata.name", "metadata.namespace"]
        .into_iter()
        .chain(own)
        .map(|path| field(path.trim_start_matches('.'), &steps(path)))
        .collect()
}

/// The Table column definitions, and the sources of the cells after Name.
fn columns(version: &Value) -> (Value, Vec<PrintedColumn>) {
    let own = version.get("additionalPrinterColumns").and_then(Value::as_array).map(Vec::as_slice).unwrap_or_default();
    if own.is_empty() {
        let created = PrintedColumn::new(".metadata.creationTimestamp", "date");
        return (definitions(&[Column::NAME, Column { kind: "date", ..Column::AGE }]), vec![created]);
    }
    let definition = |column: &Value| {
        let description = match text(column, "/description") {
            "" => format!("Custom resource definition column (in JSONPath format): {}", text(column, "/jsonPath")),
            description => description.to_owned(),
        };
        json!({
            "name": text(column, "/name"),
            "type": text(column, "/type"),
            "format": text(column, "/format"),
            "description": description,
            "priority": column["priority"].as_i64().and_then(|p| i32::try_from(p).ok()).unwrap_or(0),
        })
    };
    let mut columns = definitions(&[Column::NAME]);
    if let Some(all) = columns.as_array_mut() {
        all.extend(own.iter().map(definition));
    }
    let printed = |column: &Value| PrintedColumn::new(text(column, "/jsonPath"), text(column, "/type"));
    (columns, own.iter().map(printed).collect())
}

#[cfg(test)]
mod tests {
    use storage::KeyValue;

    use super::*;
    use crate::{
        persistence::{cache::CacheEntry, convert, encryption::Encryption},
        support::encoded,
    };

    #[test]
    fn schema_check_is_cached_per_object() {
        let spec = json!({"type": "object", "properties": {"a": {"type": "string"}}});
        let schema = json!({"openAPIV3Schema": {"type": "object", "properties": {"spec": spec}}});
        let definition = json!({"metadata": {"name": "cats.g.example", "uid": "u", "generation": 2}, "spec": {
            "group": "g.example", "scope": "Namespaced", "names": {"plural": "cats", "kind": "Cat"},
            "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema}]}});
        let rows = build_rows(&definition, &Bytes::from(definition.to_string())).unwrap();
        let entry = |spec: Value| {
            let object = json!({"metadata": {"name": "tom", "namespace": "n"}, "spec": spec});
            let value = encoded::encode(&object, "g.example/v1", "Cat").unwrap();
            let kv = KeyValue { key: Bytes::new(), value, create_revision: 7, mod_revision: 7, version: 1, lease: 0 };
            CacheEntry::new("n/tom", &kv, &rows[0].projector, &Encryption::none())
        };
        let shown = |entry: &CacheEntry| {
            let mut out = Vec::new();
            convert::write_entry(&mut out, &rows[0], entry, 7).unwrap();
            serde_json::from_slice::<Value>(&out).unwrap()["spec"].clone()
        };
        let (fit, older) = (entry(json!({"a": "x"})), entry(json!({"a": "x", "b": "y"})));
        assert!(convert::needs_parsing(&rows[0], &fit), "nobody knows yet");
        for _ in 0..2 {
            assert_eq!([shown(&fit), shown(&older)], [json!({"a": "x"}), json!({"a": "x"})]);
            assert_eq!([&fit, &older].map(|entry| convert::needs_parsing(&rows[0], entry)), [false, true]);
        }
    }

    #[test]
    fn deprecation_warning_names_the_newest_current_version() {
        let mut versions = json!([{"name": "v1alpha1", "served": true, "deprecated": true},
            {"name": "v1beta3", "served": true}, {"name": "v1beta2", "served": true}, {"name": "v1", "served": false}]);
        let told = |versions: &Value, at: usize| {
            let definition = json!({"spec": {"group": "g.example", "names": {"kind": "Dep"}, "versions": versions}});
            deprecation(&definition, &versions[at])
        };
        let expected = "g.example/v1alpha1 Dep is deprecated; use g.example/v1beta3 Dep";
        assert_eq!(told(&versions, 0).as_deref(), Some(expected));
        assert_eq!(told(&versions, 1), None);
        versions[0]["deprecationWarning"] = "use something else".into();
        assert_eq!(told(&versions, 0).as_deref(), Some("use something else"));
    }

    #[test]
    fn column_description_defaults_to_jsonpath() {
        let column = json!({"name": "Alpha", "type": "string", "jsonPath": ".spec.alpha"});
        let (columns, _) = columns(&json!({"additionalPrinterColumns": [column]}));
        assert_eq!(columns[0]["format"], "name");
        assert_eq!(columns[1]["description"], "Custom resource definition column (in JSONPath format): .spec.alpha");
    }

    #[test]
    fn schemas_share_the_stored_crd_bytes() {
        let text = r#"{"kind":"K","spec":{"versions":[{"name":"v1","schema":{"openAPIV3Schema":{"type":"object"}}},{"name":"v2"}]}}"#;
        let stored = Bytes::from_static(text.as_bytes());
        let found = schemas(&stored).unwrap();
        assert_eq!(found, [Bytes::from_static(br#"{"type":"object"}"#), Bytes::new()]);
        assert!(stored.as_ptr_range().contains(&found[0].as_ptr()), "no copy");
    }
}
