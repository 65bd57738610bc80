//! The rows of one CustomResourceDefinition: one for each served version.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use bytes::Bytes;
use objects::{
    columns::{Column, definitions},
    kinds::{Kind, Scope, Subresource, Text, Verb, verbs, version_rank},
    schema::Schema,
    status::Status,
    strategy::{Absent, SelectableField},
};
use serde::Deserialize;
use serde_json::{Value, json, value::RawValue};

use super::{
    CustomResource,
    converter::Converter,
    schema::CustomSchema,
    strategy::{CustomStrategy, PrintedColumn, ScalePaths, SchemaRules, facts, intern, intern_path},
};
use crate::{
    plain::encoded::meta_str,
    stored::{
        cache::Projector,
        registry::{Resource, SchemaRef, Table},
        strategies::StrategyRef,
    },
};

/// The number of the next row.
static ROWS: AtomicU64 = AtomicU64::new(1);

fn text<'v>(value: &'v Value, pointer: &str) -> &'v str {
    value.pointer(pointer).and_then(Value::as_str).unwrap_or_default()
}

fn texts(value: &Value, pointer: &str) -> Vec<Text> {
    let list = value.pointer(pointer).and_then(Value::as_array).into_iter().flatten();
    list.filter_map(Value::as_str).map(|text| Text::Owned(text.to_owned())).collect()
}

/// What a definition's rows are known by: another one, or another schema, has another mark.
fn mark(definition: &Value) -> String {
    let generation = definition.pointer("/metadata/generation").unwrap_or(&Value::Null);
    format!("{}/{generation}", meta_str(definition, "uid"))
}

/// The rows that a definition has already; none if it is new or has changed. Its metadata suffice.
pub(super) fn known(definition: &Value, before: &Table) -> Vec<Arc<Resource>> {
    let (mark, name) = (mark(definition), meta_str(definition, "name"));
    before
        .rows()
        .iter()
        .filter(|row| row.custom.as_ref().is_some_and(|custom| custom.mark == mark && custom.definition == name))
        .cloned()
        .collect()
}

/// The schemas of a stored definition's versions, in their order: parts of its own bytes.
fn schemas(stored: &Bytes) -> serde_json::Result<Vec<Bytes>> {
    #[derive(Deserialize)]
    struct Definition<'d> {
        #[serde(borrow)]
        spec: Spec<'d>,
    }
    #[derive(Deserialize)]
    struct Spec<'d> {
        #[serde(borrow)]
        versions: Vec<Version<'d>>,
    }
    #[derive(Deserialize)]
    struct Version<'d> {
        #[serde(borrow)]
        schema: Option<Schema<'d>>,
    }
    #[derive(Deserialize)]
    struct Schema<'d> {
        #[serde(borrow, rename = "openAPIV3Schema")]
        open_api: Option<&'d RawValue>,
    }
    let definition: Definition<'_> = serde_json::from_slice(stored)?;
    let texts = definition.spec.versions.into_iter().map(|version| {
        let text = version.schema.and_then(|schema| schema.open_api).map(RawValue::get);
        text.map(|text| stored.slice_ref(text.as_bytes())).unwrap_or_default()
    });
    Ok(texts.collect())
}

/// Makes the rows of a definition, which lies in the store as `stored`.
pub(super) fn of(definition: &Value, stored: &Bytes) -> Result<Vec<Arc<Resource>>, Status> {
    let versions =
        definition.pointer("/spec/versions").and_then(Value::as_array).map(Vec::as_slice).unwrap_or_default();
    let storage = versions.iter().find(|version| version["storage"] == true).map(|version| text(version, "/name"));
    let texts = schemas(stored).map_err(Status::internal)?;
    let (converter, group) = (Converter::of(definition), text(definition, "/spec/group"));
    let is_one = converter.is_some() || texts.windows(2).all(|pair| pair[0] == pair[1]);
    let named = versions.iter().zip(texts).map(|(version, open_api)| {
        (format!("{group}/{}", text(version, "/name")), Arc::new(CustomSchema::new(open_api)))
    });
    let common = Common {
        stored: storage.unwrap_or_default(),
        mark: mark(definition),
        converter,
        projector: Projector::new(&versions.iter().flat_map(fields).collect::<Vec<_>>()),
        schemas: named.collect(),
        // Of a later generation any object may be older, whatever its revision: its write may have begun before.
        is_first: definition["metadata"]["generation"] == 1,
        same_shape: is_one && !versions.iter().any(|version| has_defaults(&version["schema"])),
    };
    let served = versions.iter().zip(&*common.schemas).filter(|(version, _)| version["served"] == true);
    served.map(|(version, (_, schema))| row(definition, version, schema, &common).map(Arc::new)).collect()
}

/// What all versions have in common.
struct Common<'d> {
    stored: &'d str,
    mark: String,
    converter: Option<Arc<Converter>>,
    /// They share one cache, and so all their selectable fields.
    projector: Projector,
    schemas: Arc<[(String, Arc<CustomSchema>)]>,
    is_first: bool,
    /// Behind a conversion, if there is one, versions differ in their apiVersion alone, and nothing is filled in on reading.
    same_shape: bool,
}

/// The row of a version.
fn row(
    definition: &Value,
    version: &Value,
    schema: &Arc<CustomSchema>,
    common: &Common<'_>,
) -> Result<Resource, Status> {
    let given = version.pointer("/schema/openAPIV3Schema").filter(|schema| !schema.is_null());
    // Whether it can be read; it is again when the first object is written.
    given.map(Schema::from_crd).transpose().map_err(Status::internal)?;
    let (open_api, schema) = (schema.text().clone(), SchemaRef::Custom(schema.clone()));
    let kind = kind(definition, version, common.stored);
    let strategy = Arc::new(strategy(&kind, version, schema.clone(), open_api.clone()));
    let custom = CustomResource {
        definition: meta_str(definition, "name").to_owned(),
        mark: common.mark.clone(),
        open_api,
        deprecation: deprecation(definition, version),
        converter: common.converter.clone(),
        schemas: common.schemas.clone(),
        is_first: common.is_first,
        number: ROWS.fetch_add(1, Ordering::Relaxed),
    };
    Ok(Resource {
        api_version: kind.api_version(),
        storage_api_version: kind.storage_api_version(),
        projector: common.projector.clone(),
        same_shape: common.same_shape,
        strategy: StrategyRef::Custom(strategy),
        schema,
        custom: Some(Arc::new(custom)),
        kind,
    })
}

/// What users of a deprecated version are told, in upstream's words where the definition has none.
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

/// Whether a schema may give a default: what was stored before it did then lacks it.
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

/// `.spec.replicas` as steps.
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

/// What Tables say of the columns, and where the cells behind Name come from.
fn columns(version: &Value) -> (Value, Vec<PrintedColumn>) {
    let own = version.get("additionalPrinterColumns").and_then(Value::as_array).map(Vec::as_slice).unwrap_or_default();
    if own.is_empty() {
        let created = PrintedColumn { path: ".metadata.creationTimestamp".into(), kind: "date".into() };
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
    let printed = |column: &Value| PrintedColumn {
        path: text(column, "/jsonPath").to_owned(),
        kind: text(column, "/type").to_owned(),
    };
    (columns, own.iter().map(printed).collect())
}

#[cfg(test)]
mod tests {
    use storage::KeyValue;

    use super::*;
    use crate::{
        plain::encoded,
        stored::{cache::Entry, convert, encryption::Encryption},
    };

    #[test]
    fn whether_an_object_fits_the_schema_of_today_is_found_out_once() {
        let spec = json!({"type": "object", "properties": {"a": {"type": "string"}}});
        let schema = json!({"openAPIV3Schema": {"type": "object", "properties": {"spec": spec}}});
        let definition = json!({"metadata": {"name": "cats.g.example", "uid": "u", "generation": 2}, "spec": {
            "group": "g.example", "scope": "Namespaced", "names": {"plural": "cats", "kind": "Cat"},
            "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema}]}});
        let rows = of(&definition, &Bytes::from(definition.to_string())).unwrap();
        let entry = |spec: Value| {
            let object = json!({"metadata": {"name": "tom", "namespace": "n"}, "spec": spec});
            let value = encoded::encode(&object, "g.example/v1", "Cat").unwrap();
            let kv = KeyValue { key: Bytes::new(), value, create_revision: 7, mod_revision: 7, version: 1, lease: 0 };
            Entry::new("n/tom", &kv, &rows[0].projector, &Encryption::none())
        };
        let shown = |entry: &Entry| {
            let mut out = Vec::new();
            convert::write_entry(&mut out, &rows[0], entry, 7).unwrap();
            serde_json::from_slice::<Value>(&out).unwrap()["spec"].clone()
        };
        let (fit, older) = (entry(json!({"a": "x"})), entry(json!({"a": "x", "b": "y"})));
        assert!(convert::takes_tree(&rows[0], &fit), "nobody knows yet");
        for _ in 0..2 {
            assert_eq!([shown(&fit), shown(&older)], [json!({"a": "x"}), json!({"a": "x"})]);
            assert_eq!([&fit, &older].map(|entry| convert::takes_tree(&rows[0], entry)), [false, true]);
        }
    }

    #[test]
    fn a_deprecated_version_names_the_newest_that_is_not() {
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
    fn a_column_without_a_description_is_described_by_its_path() {
        let column = json!({"name": "Alpha", "type": "string", "jsonPath": ".spec.alpha"});
        let (columns, _) = columns(&json!({"additionalPrinterColumns": [column]}));
        assert_eq!(columns[0]["format"], "name");
        assert_eq!(columns[1]["description"], "Custom resource definition column (in JSONPath format): .spec.alpha");
    }

    #[test]
    fn schemas_are_parts_of_the_stored_definition() {
        let text = r#"{"kind":"K","spec":{"versions":[{"name":"v1","schema":{"openAPIV3Schema":{"type":"object"}}},{"name":"v2"}]}}"#;
        let stored = Bytes::from_static(text.as_bytes());
        let found = schemas(&stored).unwrap();
        assert_eq!(found, [Bytes::from_static(br#"{"type":"object"}"#), Bytes::new()]);
        assert!(stored.as_ptr_range().contains(&found[0].as_ptr()), "no copy");
    }
}
