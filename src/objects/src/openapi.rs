//! OpenAPI documents, generated on demand from the built-in schema table, the KINDS rows and CRD schemas.
//!
//! Nothing is cached: a document is serialized one definition at a time. Descriptions (`kubectl explain`) come from a
//! compressed table that is decompressed only while a document is written.

mod custom;
mod descriptions;
mod gnostic;
mod index;
mod operations;
mod paths;
mod schemas;

use serde::Serializer as _;
use serde::ser::SerializeMap as _;
use serde_json::{Map, Value, json};

pub use custom::CustomSchema;
pub use gnostic::CONTENT_TYPE as V2_PROTOBUF;

use crate::kinds::{Catalog, VersionRows};
use descriptions::Descriptions;
use paths::Paths;
use schemas::{Closure, Definitions};

/// The Kubernetes version that the documents report.
const API_VERSION: &str = "v1.37.0";

/// Which form a document has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Dialect {
    /// Swagger 2.0: one document for all groups.
    V2,
    /// OpenAPI 3.0: one document per group version.
    V3,
}

impl Dialect {
    fn reference(self, definition: &str) -> Value {
        match self {
            Self::V2 => json!({"$ref": format!("#/definitions/{definition}")}),
            Self::V3 => json!({"$ref": format!("#/components/schemas/{definition}")}),
        }
    }
}

/// The inputs from which documents are generated.
#[derive(Clone, Copy, Debug)]
pub struct Source<'a> {
    pub catalog: &'a Catalog<'a>,
    /// Schemas of the custom rows in the catalog; a custom row without one is published as an object of any fields.
    pub custom: &'a [CustomSchema<'a>],
    /// The compressed description table (`embedded::API_DESCRIPTIONS`); empty: no descriptions.
    pub descriptions: &'a [u8],
}

impl Source<'_> {
    /// `GET /openapi/v3`: where each group version's document is, with a hash that changes when it does.
    pub fn index(&self) -> Vec<u8> {
        index::render(self)
    }

    /// The hash the index gives for one group version; `None` if it is not served. Serves as the document's ETag.
    pub fn hash(&self, group: &str, version: &str) -> Option<String> {
        Some(index::hash(self, self.catalog.version(group, version)?))
    }

    /// `GET /openapi/v3/api/v1`, `GET /openapi/v3/apis/G/V`; `None` if the group version is not served.
    pub fn v3(&self, group: &str, version: &str) -> Option<Vec<u8>> {
        let rows = self.catalog.version(group, version)?;
        Some(self.render(Dialect::V3, &[rows]))
    }

    /// `GET /openapi/v2`, as JSON.
    pub fn v2(&self) -> Vec<u8> {
        self.render(Dialect::V2, &self.all())
    }

    /// `GET /openapi/v2`, as [`V2_PROTOBUF`].
    pub fn v2_protobuf(&self) -> Vec<u8> {
        let versions = self.all();
        let (texts, closure) = (Descriptions::unpack(self.descriptions), Closure::from_versions(&versions));
        let paths = Paths { dialect: Dialect::V2, versions: &versions };
        let definitions = self.definitions(Dialect::V2, &versions, &closure, &texts);
        gnostic::render(&top_level_fields(Dialect::V2), &paths, &definitions)
    }

    fn all(&self) -> Vec<VersionRows<'_, '_>> {
        self.catalog.groups().flat_map(|g| g.versions()).collect()
    }

    fn definitions<'d>(
        &'d self,
        dialect: Dialect,
        versions: &'d [VersionRows<'d, 'd>],
        closure: &'d Closure,
        texts: &'d Descriptions,
    ) -> Definitions<'d> {
        Definitions { dialect, versions, custom: self.custom, closure, texts }
    }

    fn render(&self, dialect: Dialect, versions: &[VersionRows<'_, '_>]) -> Vec<u8> {
        let mut out = Vec::with_capacity(256 * 1024);
        // every value is plain data and the sink is memory: writing cannot fail
        self.write(dialect, versions, &mut out).unwrap_or_default();
        out
    }

    fn write(&self, dialect: Dialect, versions: &[VersionRows<'_, '_>], out: &mut Vec<u8>) -> serde_json::Result<()> {
        let (texts, closure) = (Descriptions::unpack(self.descriptions), Closure::from_versions(versions));
        let definitions = self.definitions(dialect, versions, &closure, &texts);
        let mut serializer = serde_json::Serializer::new(out);
        let mut root = serializer.serialize_map(None)?;
        for (key, value) in top_level_fields(dialect) {
            root.serialize_entry(&key, &value)?;
        }
        root.serialize_entry("paths", &Paths { dialect, versions })?;
        match dialect {
            Dialect::V2 => root.serialize_entry("definitions", &definitions)?,
            Dialect::V3 => root.serialize_entry("components", &Components { definitions })?,
        }
        root.end()
    }
}

/// The top-level fields of a document, other than paths and definitions.
fn top_level_fields(dialect: Dialect) -> Map<String, Value> {
    let mut out = Map::new();
    let mut set = |key: &str, value: Value| drop(out.insert(key.to_owned(), value));
    set("info", json!({"title": "Kubernetes", "version": API_VERSION}));
    set("security", json!([{"BearerToken": []}]));
    match dialect {
        Dialect::V2 => {
            set("swagger", "2.0".into());
            set("securityDefinitions", security(dialect));
        }
        Dialect::V3 => set("openapi", "3.0.0".into()),
    }
    out
}

fn security(dialect: Dialect) -> Value {
    let mut token = json!({"type": "apiKey", "in": "header", "name": "authorization"});
    if dialect == Dialect::V2 {
        token["description"] = "Bearer token".into();
    }
    json!({"BearerToken": token})
}

struct Components<'a> {
    definitions: Definitions<'a>,
}

impl serde::Serialize for Components<'_> {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        map.serialize_entry("schemas", &self.definitions)?;
        map.serialize_entry("securitySchemes", &security(Dialect::V3))?;
        map.end()
    }
}

/// Tests of `objects::openapi`.
#[cfg(test)]
mod tests {
    use std::collections::HashSet;
    use std::io::Write as _;

    use super::*;
    use crate::kinds::{KINDS, Kind};
    use crate::strategy::{Absent, SelectableField};

    fn descriptions() -> Vec<u8> {
        let mut out = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        out.write_all(b"@io.k8s.api.core.v1.PodSpec\tAbout pods.\ncontainers\tFirst line.\\nSecond \\\\ line.\n")
            .expect("in memory");
        out.finish().expect("in memory")
    }

    fn parse(bytes: &[u8]) -> Value {
        serde_json::from_slice(bytes).expect("JSON")
    }

    fn v3(group: &str, version: &str) -> Value {
        let catalog = Catalog::new([]);
        let descriptions = descriptions();
        let source = Source { catalog: &catalog, custom: &[], descriptions: &descriptions };
        parse(&source.v3(group, version).expect("served"))
    }

    /// All `$ref`s of a document.
    fn references<'a>(value: &'a Value, out: &mut HashSet<&'a str>) {
        match value {
            Value::Object(map) => {
                for (key, child) in map {
                    match (key.as_str(), child) {
                        ("$ref", Value::String(target)) => drop(out.insert(target)),
                        _ => references(child, out),
                    }
                }
            }
            Value::Array(items) => items.iter().for_each(|item| references(item, out)),
            _ => {}
        }
    }

    #[test]
    fn v3_documents_have_no_dangling_references() {
        let catalog = Catalog::new([]);
        for version in catalog.groups().flat_map(|g| g.versions()) {
            let document = v3(version.group, version.version);
            let mut found = HashSet::new();
            references(&document, &mut found);
            for target in found {
                let name = target.strip_prefix("#/components/schemas/").expect("a component");
                assert!(document["components"]["schemas"].get(name).is_some(), "{target} of {}", version.api_version());
            }
        }
    }

    #[test]
    fn v2_document_has_no_dangling_refs_or_duplicate_operations() {
        let catalog = Catalog::new([]);
        let document = parse(&Source { catalog: &catalog, custom: &[], descriptions: &[] }.v2());
        let mut found = HashSet::new();
        references(&document, &mut found);
        for target in found {
            let name = target.strip_prefix("#/definitions/").expect("a definition");
            assert!(document["definitions"].get(name).is_some(), "{target}");
        }
        let mut ids = HashSet::new();
        for item in document["paths"].as_object().expect("paths").values() {
            for (method, operation) in item.as_object().expect("an item").iter().filter(|(m, _)| *m != "parameters") {
                let id = operation["operationId"].as_str().expect("an id");
                assert!(ids.insert(id), "{method} {id} twice");
            }
        }
        assert!(ids.contains("readCoreV1NamespacedPodLog") && ids.contains("listCoreV1PodForAllNamespaces"));
        let services = &document["definitions"]["io.k8s.api.core.v1.ServiceList"]["properties"]["items"];
        assert_eq!(services["description"], "List of services");
        let parameters = document["paths"]["/api/v1/pods"]["get"]["parameters"].as_array().expect("parameters");
        let watch = parameters.iter().find(|parameter| parameter["name"] == "watch").expect("a watch");
        assert_eq!(watch["description"], "Watch for changes to the described resources.");
    }

    /// Go clients omit empty lists when they re-serialize a document, so the result would differ from the original.
    #[test]
    fn no_path_or_operation_has_an_empty_list_of_parameters() {
        let rows = [custom_row()];
        let catalog = Catalog::new(&rows);
        let source = Source { catalog: &catalog, custom: &[], descriptions: &[] };
        for version in catalog.groups().flat_map(|g| g.versions()) {
            let document = parse(&source.v3(version.group, version.version).expect("served"));
            for (path, item) in document["paths"].as_object().expect("paths") {
                let operations = item.as_object().expect("an item").values().filter(|part| part.is_object());
                for part in operations.chain([item]) {
                    assert_ne!(part.get("parameters"), Some(&json!([])), "{path}");
                }
            }
        }
        let document = parse(&source.v3("example.com", "v1").expect("served"));
        let everywhere = &document["paths"]["/apis/example.com/v1/widgets"];
        assert!(everywhere.get("parameters").is_none() && everywhere["get"]["parameters"].is_array());
    }

    #[test]
    fn definitions_carry_types_descriptions_merge_keys_and_kinds() {
        let document = v3("", "v1");
        let schemas = &document["components"]["schemas"];
        let containers = &schemas["io.k8s.api.core.v1.PodSpec"]["properties"]["containers"];
        assert_eq!(
            *containers,
            json!({"type": "array", "items": {"allOf": [{"$ref": "#/components/schemas/io.k8s.api.core.v1.Container"}]},
            "description": "First line.\nSecond \\ line.", "x-kubernetes-list-type": "map",
            "x-kubernetes-list-map-keys": ["name"], "x-kubernetes-patch-strategy": "merge",
            "x-kubernetes-patch-merge-key": "name"})
        );
        assert_eq!(schemas["io.k8s.api.core.v1.PodSpec"]["description"], "About pods.");
        assert_eq!(schemas["io.k8s.api.core.v1.PodSpec"]["required"], json!(["containers"]));
        assert_eq!(
            schemas["io.k8s.api.core.v1.Pod"]["x-kubernetes-group-version-kind"],
            json!([{"group": "", "version": "v1", "kind": "Pod"}])
        );
        assert_eq!(schemas["io.k8s.api.core.v1.PodList"]["x-kubernetes-group-version-kind"][0]["kind"], "PodList");
        assert_eq!(schemas["io.k8s.api.core.v1.ContainerPort"]["properties"]["protocol"]["default"], "TCP");
    }

    #[test]
    fn writable_kinds_advertise_field_validation() {
        for kind in KINDS.iter().filter(|k| k.has_verb(crate::kinds::Verb::Patch)) {
            let document = v3(&kind.group, &kind.version);
            let wanted = json!({"group": kind.group, "version": kind.version, "kind": kind.kind});
            let patches = document["paths"].as_object().expect("paths").values().filter_map(|item| item.get("patch"));
            let patch = patches.into_iter().find(|op| op["x-kubernetes-group-version-kind"] == wanted);
            let patch = patch.unwrap_or_else(|| panic!("no patch of {}", kind.plural));
            assert_eq!(patch["x-kubernetes-action"], "patch");
            let parameters = patch["parameters"].as_array().expect("a list");
            assert!(parameters.iter().any(|p| p["name"] == "fieldValidation"));
            assert!(patch["requestBody"]["content"].get("application/strategic-merge-patch+json").is_some());
        }
    }

    fn custom_row() -> Kind {
        Kind {
            group: "example.com".into(),
            kind: "Widget".into(),
            list_kind: "WidgetList".into(),
            plural: "widgets".into(),
            schema: "com.example.v1.Widget".into(),
            custom: true,
            ..crate::kinds::find_resource("apps", "v1", "deployments").expect("built in").clone()
        }
    }

    fn widget(schema: Option<&str>) -> CustomSchema<'_> {
        CustomSchema { definition: "com.example.v1.Widget", schema, selectable: &[] }
    }

    #[test]
    fn custom_kind_publishes_selectable_fields() {
        let rows = [custom_row()];
        let catalog = Catalog::new(&rows);
        let field = |label: &'static str| SelectableField { label, path: &[], absent: Absent::Text("") };
        let selectable = [field("metadata.name"), field("spec.color")];
        let custom = [CustomSchema { selectable: &selectable, ..widget(None) }];
        let source = Source { catalog: &catalog, custom: &custom, descriptions: &[] };
        let (new, old) = (parse(&source.v3("example.com", "v1").expect("served")), parse(&source.v2()));
        for definitions in [&new["components"]["schemas"], &old["definitions"]] {
            for name in ["com.example.v1.Widget", "com.example.v1.WidgetList"] {
                let fields = &definitions[name]["x-kubernetes-selectable-fields"];
                assert_eq!(*fields, json!([{"fieldPath": "spec.color"}]), "{name}");
            }
        }
        let none = Source { custom: &[widget(None)], ..source };
        assert_ne!(source.hash("example.com", "v1"), none.hash("example.com", "v1"));
    }

    #[test]
    fn custom_kinds_publish_their_own_schema_with_the_envelope() {
        let rows = [custom_row()];
        let catalog = Catalog::new(&rows);
        let schema = json!({"type": "object", "description": "A widget.", "properties": {"spec": {"type": "object",
        "properties": {"port": {"x-kubernetes-int-or-string": true, "anyOf": [{"type": "integer"}, {"type": "string"}]}}}}})
    .to_string();
        let custom = [widget(Some(&schema))];
        let source = Source { catalog: &catalog, custom: &custom, descriptions: &[] };
        let document = parse(&source.v3("example.com", "v1").expect("served"));
        let widget = &document["components"]["schemas"]["com.example.v1.Widget"];
        assert_eq!(widget["description"], "A widget.");
        assert_eq!(
            widget["properties"]["metadata"]["allOf"][0]["$ref"],
            format!("#/components/schemas/{}.ObjectMeta", schemas::META)
        );
        assert!(widget["properties"]["spec"]["properties"]["port"].get("anyOf").is_some());
        let patch = &document["paths"]["/apis/example.com/v1/namespaces/{namespace}/widgets/{name}"]["patch"];
        assert!(patch["requestBody"]["content"].get("application/strategic-merge-patch+json").is_none());
        let swagger = parse(&source.v2());
        let port = &swagger["definitions"]["com.example.v1.Widget"]["properties"]["spec"]["properties"]["port"];
        assert_eq!(*port, json!({"x-kubernetes-int-or-string": true}));
    }

    #[test]
    fn preserve_unknown_kind_lists_no_properties_in_v2() {
        let rows = [custom_row()];
        let catalog = Catalog::new(&rows);
        let schema = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true,
        "properties": {"spec": {"type": "object"}}})
        .to_string();
        for schema in [None, Some(schema.as_str())] {
            let custom = [widget(schema)];
            let source = Source { catalog: &catalog, custom: &custom, descriptions: &[] };
            let swagger = parse(&source.v2());
            let widget = swagger["definitions"]["com.example.v1.Widget"].as_object().expect("defined");
            assert_eq!(widget.keys().collect::<Vec<_>>(), ["type", "x-kubernetes-group-version-kind"]);
            let document = parse(&source.v3("example.com", "v1").expect("served"));
            let widget = &document["components"]["schemas"]["com.example.v1.Widget"];
            assert_eq!(widget["x-kubernetes-preserve-unknown-fields"], true);
            assert!(widget["properties"].get("metadata").is_some());
        }
    }

    #[test]
    fn index_lists_group_versions_with_schema_hashes() {
        let rows = [custom_row()];
        let catalog = Catalog::new(&rows);
        let hash = |schema: &Value| {
            let schema = schema.to_string();
            let custom = [widget(Some(&schema))];
            let source = Source { catalog: &catalog, custom: &custom, descriptions: &[] };
            let index = parse(&source.index());
            assert!(index["paths"].get("api/v1").is_some() && index["paths"].get("apis/apps/v1").is_some());
            let url = index["paths"]["apis/example.com/v1"]["serverRelativeURL"].as_str().expect("a path").to_owned();
            let hash = source.hash("example.com", "v1").expect("served");
            assert_eq!(url, format!("/openapi/v3/apis/example.com/v1?hash={hash}"));
            hash
        };
        let first = hash(&json!({"type": "object"}));
        assert_eq!(first, hash(&json!({"type": "object"})));
        assert_ne!(first, hash(&json!({"type": "object", "properties": {}})));
    }

    /// Collects the paths of arrays that have no item schema.
    fn bare_lists(value: &Value, path: &str, out: &mut Vec<String>) {
        match value {
            Value::Object(map) => {
                if map.get("type").is_some_and(|ty| ty == "array") && !map.get("items").is_some_and(Value::is_object) {
                    out.push(path.to_owned());
                }
                map.iter().for_each(|(key, child)| bare_lists(child, &format!("{path}/{key}"), out));
            }
            Value::Array(items) => items.iter().for_each(|item| bare_lists(item, path, out)),
            _ => {}
        }
    }

    #[test]
    fn every_array_has_item_type() {
        let rows = [custom_row()];
        let catalog = Catalog::new(&rows);
        let items = json!({"type": "object", "properties": {"a": {"type": "string"}}});
        let schema = json!({"type": "object", "properties": {
        "any": {"type": "array", "x-kubernetes-preserve-unknown-fields": true, "items": items},
        "none": {"type": "array", "nullable": true, "items": items},
        "deep": {"type": "array", "items": {"type": "array", "x-kubernetes-preserve-unknown-fields": true, "items": items}},
        "text": {"type": "string", "nullable": true},
    }})
    .to_string();
        let custom = [widget(Some(&schema))];
        let source = Source { catalog: &catalog, custom: &custom, descriptions: &[] };
        let swagger = parse(&source.v2());
        let mut found = Vec::new();
        bare_lists(&swagger["definitions"], "", &mut found);
        for version in catalog.groups().flat_map(|g| g.versions()) {
            let document = parse(&source.v3(version.group, version.version).expect("served"));
            bare_lists(&document["components"], version.version, &mut found);
        }
        assert_eq!(found, [""; 0]);
        let fields = &swagger["definitions"]["com.example.v1.Widget"]["properties"];
        assert_eq!((&fields["none"], &fields["text"]), (&json!({}), &json!({})), "clients would refuse null");
        assert_eq!(fields["deep"]["items"], json!({"x-kubernetes-preserve-unknown-fields": true}));
    }
}
