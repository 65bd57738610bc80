//! Schemas of API objects: one node type for the built-in facts table and for CustomResourceDefinitions.
//!
//! Strategic merge, server-side apply, pruning, defaulting, strict decoding and value validation all walk these nodes.
//! Built-in nodes live in a table decoded once on first use ([`definition`]); a CRD's nodes are parsed from its
//! `openAPIV3Schema` ([`Schema::from_crd`]). References between built-in definitions are followed by every accessor,
//! so callers never see them. Facts only: descriptions are joined in by [`crate::openapi`] when a document is served.

mod cel_types;
mod crd;
mod defaulting;
mod duplicate_keys;
mod format;
mod patterns;
mod pruning;
mod rules;
mod strict_validation;
mod structural;
mod table;
mod validation;

use std::cmp::Ordering;
use std::sync::Arc;

use serde_json::Value;

pub use crate::kinds::Text;
pub use crd::CrdSchemaError;
pub use defaulting::default;
pub use duplicate_keys::{duplicate_fields, duplicates};
pub use patterns::{Pattern, Patterns};
pub use pruning::prune;
pub use rules::{Findings, Rules, check_rules};
pub use structural::check_structural;

pub use strict_validation::{strict_error, undeclared_fields, unknown_fields};
pub(crate) use table::text as table_text;
pub use table::{definition, definition_names};
pub use validation::{validate, validate_change, validate_status};

/// JSON shape of a node. References are never a shape: accessors follow them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum Type {
    /// Anything goes: raw extensions, `x-kubernetes-preserve-unknown-fields` without a type, JSON.
    #[default]
    Any,
    String,
    Integer,
    Number,
    Boolean,
    /// An object with named properties, or with neither properties nor a value schema.
    Object,
    /// An object with arbitrary keys and one value schema.
    Map,
    List,
    /// A string or an integer.
    IntOrString,
    /// `resource.Quantity`: a string or a number.
    Quantity,
}

/// `format` of a scalar.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub enum Format {
    #[default]
    None,
    Int32,
    Int64,
    Double,
    Byte,
    DateTime,
    Other(Box<str>),
}

/// `x-kubernetes-list-type`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum ListType {
    /// The default when unspecified.
    #[default]
    Atomic,
    Set,
    Map,
}

/// `x-kubernetes-map-type`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum MapType {
    #[default]
    Granular,
    Atomic,
}

/// `x-kubernetes-patch-strategy` of a field (strategic merge patch). All false: objects are merged, lists replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct PatchStrategy {
    /// A list is merged, by its merge key or as a set of scalars.
    pub merge: bool,
    /// Fields of the object that the patch does not name are dropped.
    pub retain_keys: bool,
    /// An object is replaced whole.
    pub replace: bool,
}

/// One node. Cheap to borrow, costly to clone: share custom schemas behind an `Arc`.
#[derive(Clone, Debug, Default)]
pub struct Schema {
    ty: Type,
    body: Body,
    format: Format,
    nullable: bool,
    preserve_unknown: bool,
    embedded_resource: bool,
    list_type: ListType,
    /// `None` if this node does not set it. A referenced definition may.
    map_type: Option<MapType>,
    patch: PatchStrategy,
    extra: Option<Box<Extra>>,
}

#[derive(Clone, Debug, Default)]
enum Body {
    #[default]
    None,
    Object(Box<ObjectBody>),
    /// `additionalProperties`.
    Map(Box<Schema>),
    List(Box<ListBody>),
    /// Index of a built-in definition.
    Definition(u16),
}

#[derive(Clone, Debug, Default)]
struct ObjectBody {
    /// Sorted by name.
    fields: Vec<(Text, Schema)>,
    required: Vec<Text>,
}

impl ObjectBody {
    /// A binary search that usually decides by the first byte, without a call to `memcmp`. Every schema-guided walk
    /// calls it for each member.
    fn field(&self, name: &str) -> Option<&Schema> {
        let name = name.as_bytes();
        let (mut low, mut high) = (0, self.fields.len());
        while low < high {
            let middle = low + (high - low) / 2;
            let (known, schema) = &self.fields[middle];
            let known = match known {
                Text::Borrowed(known) => known.as_bytes(),
                Text::Owned(known) => known.as_bytes(),
            };
            let order = match (known.first(), name.first()) {
                (Some(one), Some(other)) if one != other => one.cmp(other),
                _ => known.cmp(name),
            };
            match order {
                Ordering::Less => low = middle + 1,
                Ordering::Greater => high = middle,
                Ordering::Equal => return Some(schema),
            }
        }
        None
    }
}

#[derive(Clone, Debug, Default)]
struct ListBody {
    items: Schema,
    map_keys: Vec<Text>,
    merge_key: Option<Text>,
}

/// Rarely used attributes of a node.
#[derive(Clone, Debug, Default)]
pub struct Extra {
    pub default: Option<Value>,
    pub enumeration: Vec<Value>,
    pub limits: Limits,
    pub all_of: Vec<Schema>,
    pub any_of: Vec<Schema>,
    pub one_of: Vec<Schema>,
    pub not: Option<Schema>,
    /// `x-kubernetes-validations`, as written. [`validate`] does not evaluate them; [`Rules`] does.
    pub rules: Vec<Rule>,
}

/// One entry of `x-kubernetes-validations`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rule {
    pub rule: String,
    pub message: Option<String>,
    pub message_expression: Option<String>,
    pub reason: Option<String>,
    pub field_path: Option<String>,
}

/// JSON-schema value bounds.
#[derive(Clone, Debug, Default)]
pub struct Limits {
    pub minimum: Option<f64>,
    pub exclusive_minimum: bool,
    pub maximum: Option<f64>,
    pub exclusive_maximum: bool,
    pub multiple_of: Option<f64>,
    pub min_length: Option<u64>,
    pub max_length: Option<u64>,
    pub pattern: Option<Arc<Pattern>>,
    pub min_items: Option<u64>,
    pub max_items: Option<u64>,
    pub unique_items: bool,
    pub min_properties: Option<u64>,
    pub max_properties: Option<u64>,
}

impl Schema {
    /// Parses one version's `openAPIV3Schema`. `apiVersion`, `kind` and `metadata` are added at the root and in
    /// embedded resources.
    pub fn from_crd(schema: &Value) -> Result<Self, CrdSchemaError> {
        crd::root(schema)
    }

    /// The schema of an object with unknown structure. All fields outside the object's envelope are preserved.
    pub fn preserve_all() -> Self {
        crd::preserve_all()
    }

    fn resolved(&self) -> &Self {
        let mut node = self;
        while let Body::Definition(index) = node.body {
            node = table::by_index(index);
        }
        node
    }

    pub fn ty(&self) -> Type {
        self.resolved().ty
    }

    pub fn format(&self) -> &Format {
        &self.resolved().format
    }

    pub fn is_list(&self) -> bool {
        self.ty() == Type::List
    }

    /// An object or a map.
    pub fn is_object(&self) -> bool {
        matches!(self.ty(), Type::Object | Type::Map)
    }

    /// The schema of the value under `name`: the named property, or a map's value schema.
    pub fn field(&self, name: &str) -> Option<&Self> {
        match &self.resolved().body {
            Body::Object(body) => body.field(name),
            Body::Map(values) => Some(values),
            _ => None,
        }
    }

    /// Follows a dotted path of field names; lists are stepped into by `[]`: `spec.containers.[].name`.
    pub fn at(&self, path: &str) -> Option<&Self> {
        path.split('.').try_fold(self, |node, step| if step == "[]" { node.items() } else { node.field(step) })
    }

    /// Named properties, sorted by name.
    pub fn fields(&self) -> &[(Text, Self)] {
        match &self.resolved().body {
            Body::Object(body) => &body.fields,
            _ => &[],
        }
    }

    pub fn required(&self) -> &[Text] {
        match &self.resolved().body {
            Body::Object(body) => &body.required,
            _ => &[],
        }
    }

    /// `additionalProperties`.
    pub fn values(&self) -> Option<&Self> {
        match &self.resolved().body {
            Body::Map(values) => Some(values),
            _ => None,
        }
    }

    pub fn items(&self) -> Option<&Self> {
        match &self.resolved().body {
            Body::List(body) => Some(&body.items),
            _ => None,
        }
    }

    pub fn list_type(&self) -> ListType {
        self.list_type
    }

    /// `x-kubernetes-list-map-keys`.
    pub fn map_keys(&self) -> &[Text] {
        match &self.resolved().body {
            Body::List(body) => &body.map_keys,
            _ => &[],
        }
    }

    /// The field's map type, or else that of the referenced type.
    pub fn map_type(&self) -> MapType {
        self.map_type.or(self.resolved().map_type).unwrap_or_default()
    }

    /// The `x-kubernetes-map-type` of this node, without following references.
    pub(crate) fn own_map_type(&self) -> Option<MapType> {
        self.map_type
    }

    /// `x-kubernetes-patch-strategy`.
    pub fn patch_strategy(&self) -> PatchStrategy {
        self.patch
    }

    /// `x-kubernetes-patch-merge-key`.
    pub fn merge_key(&self) -> Option<&str> {
        match &self.resolved().body {
            Body::List(body) => body.merge_key.as_deref(),
            _ => None,
        }
    }

    /// `x-kubernetes-preserve-unknown-fields`: unknown properties are kept.
    pub fn preserves_unknown(&self) -> bool {
        let node = self.resolved();
        node.preserve_unknown || node.ty == Type::Any
    }

    /// `x-kubernetes-embedded-resource`.
    pub fn is_embedded_resource(&self) -> bool {
        self.resolved().embedded_resource
    }

    pub fn is_nullable(&self) -> bool {
        self.nullable
    }

    pub fn default_value(&self) -> Option<&Value> {
        self.extra().and_then(|e| e.default.as_ref())
    }

    pub fn extra(&self) -> Option<&Extra> {
        self.extra.as_deref().or_else(|| self.resolved().extra.as_deref())
    }

    /// Name of the built-in definition this node refers to, if it does.
    pub fn definition_name(&self) -> Option<&'static str> {
        match self.body {
            Body::Definition(index) => Some(table::name_of(index)),
            _ => None,
        }
    }
}

/// The schema of a built-in row.
pub fn of(kind: &crate::kinds::Kind) -> Option<&'static Schema> {
    definition(&kind.schema)
}

/// Tests of `objects::schema`.
#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn crd(schema: Value) -> Schema {
        Schema::from_crd(&schema).expect("a readable schema")
    }

    fn widget() -> Schema {
        crd(json!({"type": "object", "properties": {
            "spec": {"type": "object", "properties": {
                "size": {"type": "integer", "default": 3},
                "color": {"type": "string", "default": "red", "nullable": true},
                "note": {"type": "string"},
                "free": {"type": "object", "x-kubernetes-preserve-unknown-fields": true},
                "parts": {"type": "array", "items": {"type": "object", "properties": {
                    "name": {"type": "string"}, "count": {"type": "integer", "default": 1}}}},
                "labels": {"type": "object", "additionalProperties": {"type": "string"}},
            }},
        }}))
    }

    #[test]
    fn pruning_keeps_known_fields_the_envelope_and_what_is_preserved() {
        let mut value = json!({"apiVersion": "x/v1", "kind": "Widget", "metadata": {"name": "a", "bogus": 1}, "junk": 1,
        "spec": {"size": 1, "junk": 2, "free": {"any": {"thing": 1}}, "parts": [{"name": "p", "junk": 3}],
                 "labels": {"a": "b"}}});
        prune(&mut value, &widget());
        assert_eq!(
            value,
            json!({"apiVersion": "x/v1", "kind": "Widget", "metadata": {"name": "a"},
        "spec": {"size": 1, "free": {"any": {"thing": 1}}, "parts": [{"name": "p"}], "labels": {"a": "b"}}})
        );
    }

    #[test]
    fn defaults_fill_absent_fields_and_nulls_but_no_absent_parents() {
        let mut value = json!({"spec": {"size": null, "color": null, "note": null, "parts": [{"name": "p"}]}});
        default(&mut value, &widget());
        assert_eq!(value, json!({"spec": {"size": 3, "color": null, "parts": [{"name": "p", "count": 1}]}}));
        let mut empty = json!({});
        default(&mut empty, &widget());
        assert_eq!(empty, json!({}));
    }

    #[test]
    fn unknown_fields_are_named_by_path() {
        let value = json!({"kind": "Widget", "spec": {"parts": [{"nmae": "p"}], "siez": 1}});
        let found = unknown_fields(&value, &widget());
        assert_eq!(found, [r#"unknown field "spec.parts[0].nmae""#, r#"unknown field "spec.siez""#]);
        assert_eq!(
            strict_error(&found),
            r#"strict decoding error: unknown field "spec.parts[0].nmae", unknown field "spec.siez""#
        );
    }

    #[test]
    fn duplicate_fields_are_found_in_raw_bytes() {
        let found = duplicate_fields(br#"{"a": 1, "b": [{"c": 1, "c": null}], "a": "x", "a": {"d": 1.5}}"#);
        assert_eq!(found, [r#"duplicate field "b[0].c""#, r#"duplicate field "a""#, r#"duplicate field "a""#]);
        assert!(duplicate_fields(b"{not json").is_empty());
        let twice = |json: &str| duplicates(json.as_bytes(), &serde_json::from_str(json).unwrap());
        assert_eq!(twice(r#"{"a": {"b": ":\":", "c": [{"d": 1}]}}"#), [""; 0]);
        assert_eq!(twice(r#"{"a": [{"b": 1, "c": {"d": 1}, "c": 2}]}"#), [r#"duplicate field "a[0].c""#]);
    }

    fn pod() -> &'static Schema {
        definition("io.k8s.api.core.v1.Pod").expect("in the table")
    }

    #[test]
    fn table_has_merge_keys_list_types_and_required_fields() {
        let containers = pod().at("spec.containers").expect("a field");
        assert_eq!((containers.ty(), containers.list_type()), (Type::List, ListType::Map));
        assert_eq!(containers.map_keys(), ["name"]);
        assert_eq!(containers.merge_key(), Some("name"));
        assert!(containers.patch_strategy().merge);
        let ports = containers.items().and_then(|c| c.field("ports")).expect("a field");
        assert_eq!(ports.map_keys(), ["containerPort", "protocol"]);
        assert_eq!(ports.merge_key(), Some("containerPort"));
        assert_eq!(ports.items().and_then(|p| p.field("protocol")?.default_value()), Some(&json!("TCP")));
        assert_eq!(pod().at("spec").map(Schema::required), Some(&[Text::Borrowed("containers")][..]));
        let strategy = definition("io.k8s.api.apps.v1.DeploymentSpec").and_then(|d| d.field("strategy"));
        assert!(strategy.is_some_and(|s| s.patch_strategy().retain_keys));
        let selector = definition("io.k8s.api.policy.v1.PodDisruptionBudgetSpec").and_then(|d| d.field("selector"));
        assert!(selector.is_some_and(|s| s.patch_strategy().replace));
    }

    #[test]
    fn table_has_atomic_and_granular_maps() {
        assert_eq!(pod().at("spec.nodeSelector").map(Schema::map_type), Some(MapType::Atomic));
        let reference = definition("io.k8s.api.core.v1.ObjectReference").expect("in the table");
        assert_eq!(reference.map_type(), MapType::Atomic);
        let claim = definition("io.k8s.api.core.v1.PersistentVolumeSpec").and_then(|d| d.field("claimRef"));
        assert_eq!(claim.map(Schema::map_type), Some(MapType::Granular));
    }

    #[test]
    fn table_distinguishes_scalar_types() {
        let ty = |path: &str| pod().at(path).map(Schema::ty);
        assert_eq!(ty("metadata.labels.x"), Some(Type::String));
        assert_eq!(ty("spec.containers.[].resources.limits.cpu"), Some(Type::Quantity));
        assert_eq!(ty("spec.containers.[].livenessProbe.httpGet.port"), Some(Type::IntOrString));
        assert_eq!(ty("spec.hostNetwork"), Some(Type::Boolean));
        assert_eq!(ty("metadata.managedFields.[].fieldsV1"), Some(Type::Object));
        assert_eq!(pod().at("metadata.creationTimestamp").map(Schema::format), Some(&Format::DateTime));
        assert_eq!(pod().at("spec.priority").map(Schema::format), Some(&Format::Int32));
    }

    #[test]
    fn enumerations_keep_their_spaces() {
        let usages =
            definition("io.k8s.api.certificates.v1.CertificateSigningRequestSpec").and_then(|d| d.field("usages"));
        let values = usages.and_then(Schema::items).and_then(Schema::extra).map(|e| &e.enumeration);
        assert!(values.is_some_and(|v| v.contains(&json!("digital signature"))));
    }

    #[test]
    fn null_is_unset_for_a_field_of_any_type() {
        let any = json!({"x-kubernetes-preserve-unknown-fields": true});
        let object = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true});
        let mut value = json!({"any": null, "object": null, "kept": {"a": null}, "map": {"a": null}});
        let map = json!({"type": "object", "additionalProperties": true});
        let fields = json!({"any": any, "object": object, "kept": object, "map": map});
        default(&mut value, &crd(json!({"type": "object", "properties": fields})));
        assert_eq!(value, json!({"kept": {"a": null}, "map": {"a": null}}));
    }

    #[test]
    fn strict_decoding_reaches_into_embedded_crd_schemas() {
        let crd = definition("io.k8s.apiextensions-apiserver.pkg.apis.apiextensions.v1.CustomResourceDefinition");
        let value = json!({"spec": {"versions": [{"schema": {"openAPIV3Schema": {"properties": {
        "a": {"items": {"tipe": "x", "type": "string"}, "default": {"any": 1}},
        "b": {"additionalProperties": true, "items": [{"type": "string"}]}}}}}]}});
        let found = unknown_fields(&value, crd.expect("in the table"));
        assert_eq!(found, [r#"unknown field "spec.versions[0].schema.openAPIV3Schema.properties.a.items.tipe""#]);
    }

    #[test]
    fn every_reference_in_the_table_resolves() {
        fn check(node: &Schema, at: &str) {
            if let Body::Definition(index) = node.body {
                assert!(definition(table::name_of(index)).is_some(), "{at}");
                return;
            }
            node.fields().iter().for_each(|(name, field)| check(field, name));
            node.values().into_iter().chain(node.items()).for_each(|child| check(child, at));
        }
        assert!(definition_names().len() > 500);
        assert!(definition_names().is_sorted());
        for name in definition_names() {
            let node = definition(name).expect("listed");
            assert!(node.fields().is_sorted_by_key(|(name, _)| name));
            check(node, name);
        }
    }

    #[test]
    fn every_kind_and_subresource_body_has_a_schema() {
        for kind in crate::kinds::KINDS.iter() {
            assert!(of(kind).is_some(), "{}", kind.schema);
            if kind.has_verb(crate::kinds::Verb::List) {
                assert!(definition(&format!("{}List", kind.schema)).is_some(), "{}List", kind.schema);
            }
            if kind.subresource("status").is_some() {
                assert!(of(kind).and_then(|s| s.field("status")).is_some(), "{} has no status", kind.schema);
            }
        }
    }

    fn messages(errors: crate::field::Errors) -> Vec<String> {
        errors.into_vec().iter().map(ToString::to_string).collect()
    }

    fn refusals(schema: Value, value: &Value) -> Vec<String> {
        messages(validate(value, &crd(schema)))
    }

    fn spec(fields: Value) -> Value {
        json!({"type": "object", "properties": {"spec": {"type": "object", "properties": fields}}})
    }

    #[test]
    fn type_errors_match_upstream() {
        let schema = spec(json!({"x": {"type": "integer"}, "y": {"x-kubernetes-int-or-string": true},
        "t": {"type": "string", "format": "date-time"}}));
        let found = refusals(schema, &json!({"spec": {"x": "three", "y": true, "t": "noon"}}));
        assert_eq!(
            found,
            [
                r#"spec.t: Invalid value: "noon": spec.t in body must be of type date-time: "noon""#,
                r#"spec.x: Invalid value: "string": spec.x in body must be of type integer: "string""#,
                r#"spec.y: Invalid value: "boolean": spec.y in body must be of type integer,string: "boolean""#,
            ]
        );
    }

    #[test]
    fn validates_required_enum_and_bounds() {
        let schema = json!({"type": "object", "required": ["spec"], "properties": {"spec": {"type": "object",
            "required": ["name"], "properties": {
                "name": {"type": "string"},
                "color": {"type": "string", "enum": ["red", "blue"]},
                "size": {"type": "integer", "minimum": 1, "maximum": 5},
                "id": {"type": "string", "pattern": "^[a-z]+$", "maxLength": 3, "minLength": 1},
                "tags": {"type": "array", "maxItems": 1, "items": {"type": "string"}},
        }}}});
        assert_eq!(refusals(schema.clone(), &json!({})), ["spec: Required value"]);
        let value = json!({"spec": {"color": "green", "size": 9, "id": "ABCD", "tags": ["a", "b"]}});
        assert_eq!(
            refusals(schema, &value),
            [
                r#"spec.color: Unsupported value: "green": supported values: "red", "blue""#,
                "spec.id: Too long: may not be more than 3 bytes",
                r#"spec.id: Invalid value: "ABCD": spec.id in body should match '^[a-z]+$'"#,
                "spec.size: Invalid value: 9: spec.size in body should be less than or equal to 5",
                "spec.tags: Too many: 2: must have at most 1 item",
                "spec.name: Required value",
            ]
        );
    }

    #[test]
    fn composite_schema_errors_have_no_path() {
        let schema =
            spec(json!({"x": {"type": "object", "properties": {"a": {"type": "string"}, "b": {"type": "string"}},
        "oneOf": [{"required": ["a"]}, {"required": ["b"]}]}}));
        assert!(refusals(schema.clone(), &json!({"spec": {"x": {"a": "1"}}})).is_empty());
        let both = refusals(schema, &json!({"spec": {"x": {"a": "1", "b": "2"}}}));
        assert_eq!(
            both,
            [
                r#"<nil>: Invalid value: "": "spec.x" must validate one and only one schema (oneOf). Found 2 valid alternatives"#
            ]
        );
    }

    #[test]
    fn list_sets_and_maps_refuse_duplicates() {
        let schema = spec(json!({
        "set": {"type": "array", "x-kubernetes-list-type": "set", "items": {"type": "string"}},
        "map": {"type": "array", "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["name"],
            "items": {"type": "object", "required": ["name"], "properties": {"name": {"type": "string"}}}}}));
        let value = json!({"spec": {"set": ["a", "b", "a"], "map": [{"name": "x"}, {"name": "x"}]}});
        assert_eq!(
            refusals(schema, &value),
            [r#"spec.map[1]: Duplicate value: {"name":"x"}"#, r#"spec.set[2]: Duplicate value: "a""#,]
        );
    }

    #[test]
    fn ratcheting_ignores_order_of_oversized_list() {
        let item = json!({"type": "object", "properties": {"port": {"type": "integer"}, "name": {"type": "string"}}});
        let list = json!({"type": "array", "maxItems": 1, "x-kubernetes-list-type": "map",
        "x-kubernetes-list-map-keys": ["port"], "items": item});
        let schema = crd(json!({"type": "object", "properties": {"ports": list}}));
        let (a, b) = (json!({"port": 1, "name": "a"}), json!({"port": 2}));
        let old = json!({"ports": [a, b]});
        let judge = |ports: Value| {
            let (errors, unchanged) = validate_change(&json!({ "ports": ports }), &old, &schema);
            (errors.len(), unchanged.len())
        };
        assert_eq!(judge(json!([b, a])), (0, 1));
        assert_eq!(judge(json!([b, {"port": 1, "name": "b"}])), (1, 0));
        assert_eq!(judge(json!([a, b, {"port": 3}])), (1, 0));
    }

    #[test]
    fn ratcheting_ignores_api_version() {
        let version = json!({"type": "string", "pattern": "^g/v1$"});
        let schema = crd(json!({"type": "object", "properties": {"apiVersion": version, "a": {"type": "integer"}}}));
        let old = json!({"apiVersion": "g/v2", "a": 1});
        let faults = |a: i32| validate_change(&json!({"apiVersion": "g/v2", "a": a}), &old, &schema).0.len();
        assert_eq!((faults(1), faults(2)), (0, 1));
    }

    #[test]
    fn metadata_is_validated_only_against_crd_constraints() {
        let schema = json!({"type": "object", "properties": {"metadata": {"type": "object", "properties": {
        "name": {"type": "string", "maxLength": 3}}}}});
        assert!(refusals(schema.clone(), &json!({"metadata": {"name": "abc", "labels": {"a": "b"}}})).is_empty());
        let found = refusals(schema, &json!({"metadata": {"name": "abcd"}}));
        assert!(found.contains(&"metadata.name: Too long: may not be more than 3 bytes".to_owned()), "{found:?}");
    }

    #[test]
    fn embedded_metadata_is_defaulted_and_pruned() {
        let text = |default: &str| json!({"type": "string", "default": default});
        let (named, odd) = (json!({"name": "Bar"}), json!({"name": "Bar", "odd": "x"}));
        let with_metadata = |metadata: Value| {
            json!({"type": "object", "x-kubernetes-embedded-resource": true, "properties": {
            "apiVersion": text("v1"), "kind": text("Foo"), "metadata": metadata}})
        };
        let fields = with_metadata(json!({"type": "object", "properties": {"name": text("Bar"), "odd": text("x")}}));
        let whole = with_metadata(json!({"type": "object", "default": odd}));
        let mut object = with_metadata(json!({"type": "object"}));
        object["default"] = json!({"apiVersion": "v1", "kind": "Foo", "metadata": odd});
        let schema = json!({"type": "object", "properties": {"fields": fields, "whole": whole, "object": object}});
        assert_eq!(structural(&schema), [""; 0]);
        let mut value = json!({"fields": {"metadata": {}}, "whole": {}});
        default(&mut value, &crd(schema));
        let expected = json!({"apiVersion": "v1", "kind": "Foo", "metadata": named});
        assert_eq!(value, json!({"fields": expected, "whole": expected, "object": expected}));
    }

    #[test]
    fn embedded_resources_need_a_type_and_keep_their_envelope() {
        let schema = spec(json!({"template": {"type": "object", "x-kubernetes-embedded-resource": true,
        "properties": {"spec": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}}}}));
        let mut value = json!({"spec": {"template": {"kind": "Pod", "metadata": {"labels": {"a": "b"}}, "junk": 1}}});
        let found = refusals(schema.clone(), &value);
        assert_eq!(found, ["spec.template.apiVersion: Required value"]);
        let wrong = json!({"apiVersion": "v1", "kind": "%", "metadata": {"name": "..", "labels": {"a": "x y"}}});
        let found = refusals(schema.clone(), &json!({"spec": {"template": wrong}})).join("; ");
        for place in [
            "kind: Invalid value: \"%\"",
            "metadata.name: Invalid value: \"..\"",
            "metadata.labels: Invalid value: \"x y\"",
        ] {
            assert!(found.contains(&format!("spec.template.{place}")), "{found}");
        }
        let found = refusals(
            schema.clone(),
            &json!({"spec": {"template": {"apiVersion": "v1", "kind": "A", "metadata": {"name": 7}}}}),
        );
        assert!(found.len() == 1 && found[0].starts_with("spec.template.metadata: Invalid value"), "{found:?}");
        prune(&mut value, &crd(schema));
        assert_eq!(value, json!({"spec": {"template": {"kind": "Pod", "metadata": {"labels": {"a": "b"}}}}}));
    }

    fn structural(schema: &Value) -> Vec<String> {
        let root = crate::field::Path::root("schema");
        messages(check_structural(schema, &root))
    }

    #[test]
    fn structural_schemas_are_accepted() {
        let port = json!({"x-kubernetes-int-or-string": true, "anyOf": [{"type": "integer"}, {"type": "string"}]});
        let schema = spec(json!({"port": port, "list": {"type": "array", "items": {"type": "string"}},
        "size": {"type": "integer", "default": 1, "minimum": 0}, "free": {"x-kubernetes-preserve-unknown-fields": true}}));
        assert_eq!(structural(&schema), Vec::<String>::new());
    }

    #[test]
    fn accepts_what_upstream_does_not_check() {
        let either = json!([{"type": "integer"}, {"type": "string"}]);
        let schema = spec(json!({
        "open": {"type": "object", "properties": {"a": {"type": "string"}}, "additionalProperties": true},
        "labels": {"type": "object", "properties": {}, "additionalProperties": {"type": "string"}},
        "either": {"x-kubernetes-preserve-unknown-fields": true, "anyOf": either},
        "one": {"type": "object", "oneOf": [{"properties": {"a": {"minLength": 1}}}, {"required": ["b"]}]},
        "map": {"type": "object", "additionalProperties": {"type": "integer", "default": "x"}}}));
        assert_eq!(structural(&schema), Vec::<String>::new());
        let value = json!({"spec": {"open": {"a": "b", "c": 1}, "labels": {"a": "b"}}});
        let mut pruned = value.clone();
        prune(&mut pruned, &crd(schema));
        assert_eq!(pruned, value);
    }

    #[test]
    fn schemas_that_are_not_structural_are_refused_with_the_path() {
        let schema = json!({"type": "object", "properties": {
        "spec": {"properties": {"a": {"type": "array"}, "b": {"type": "array", "items": {}}}},
        "metadata": {"type": "object", "properties": {"labels": {"type": "object"}}}},
        "anyOf": [{"properties": {"c": {"type": "string"}}}]});
        let found = structural(&schema);
        for wanted in [
            "schema.properties[spec].type: Required value: must not be empty for specified object fields",
            "schema.properties[spec].properties[a].items: Required value: must be specified",
            "schema.properties[spec].properties[b].items.type: Required value: must not be empty for specified array items",
            "schema.properties[metadata]: Forbidden: must not specify anything other than name and generateName, but \
         metadata is implicitly specified",
            "schema.anyOf[0].properties[c].type: Forbidden: must be empty to be structural",
            "schema.properties[c]: Required value: because it is defined in schema.anyOf[0].properties[c]",
        ] {
            assert!(found.iter().any(|f| f == wanted), "{wanted} not in {found:#?}");
        }
    }

    #[test]
    fn unsupported_keywords_and_wrong_defaults_are_refused() {
        let found = structural(&spec(json!({"a": {"type": "string", "$ref": "#/x"}, "b": {"type": "text"},
        "c": {"type": "array", "uniqueItems": true, "items": {"type": "string"}},
        "d": {"type": "array", "x-kubernetes-list-type": "map", "items": {"type": "object"}}})));
        assert_eq!(found.len(), 4, "{found:#?}");
        let found = structural(&spec(json!({"a": {"type": "integer", "default": "x"}})));
        assert_eq!(found.len(), 1, "{found:#?}");
    }

    #[test]
    fn multiplying_defaults_are_rejected_and_bounded() {
        let list = |items: Value| json!({"type": "array", "default": [{}, {}, {}, {}, {}, {}, {}, {}, {}, {}], "items": items});
        let schema = (0..12)
            .fold(json!({"type": "object"}), |inner, _| json!({"type": "object", "properties": {"a": list(inner)}}));
        let found = structural(&spec(json!({ "a": schema })));
        assert!(found.iter().any(|f| f.contains("must not set 10000 values or more")), "{found:#?}");
        default(&mut json!({"spec": {"a": {}}}), &crd(spec(json!({ "a": schema }))));
    }

    #[test]
    fn missing_list_map_key_is_reported_once() {
        let keys: Vec<String> = (0..5_000).map(|n| format!("k{n}")).collect();
        let items = json!({"type": "object", "properties": {"a": {"type": "string"}}});
        let list = json!({"type": "array", "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": keys, "items": items});
        assert_eq!(structural(&spec(json!({ "l": list }))).len(), 1);
    }
}
