//! The JSON shape of built-in kinds: which zero values Go's encoder writes, and which it omits.
//!
//! Go cannot tell an absent field from a zero one, unless the field is a pointer. So upstream always writes structs
//! (`resources: {}`), times (`lastTimestamp: null`) and fields without `omitempty`, and never writes another empty
//! value. A stored object has the zero values that its client sent. [`JsonShape::write`] converts it for a response,
//! and [`JsonShape::keep_zero_values`] reverts that conversion when the object comes back in an update.

mod tree;

use std::borrow::Cow;

use serde_json::{Map, Value};

use super::special_types::Special;
use super::table::{Definition, FieldRow, Shape, Type};
use super::{MAX_DEPTH, ProtobufError, definition_of, special_types};
use crate::json_tokenizer::Scanner;
use crate::kinds::KINDS;

/// The only field that is tagged `omitzero`, which omits a struct too.
const OMIT_ZERO: &str = "creationTimestamp";

/// Lists that upstream builds for each response, and writes as `[]`. An empty list in a stored object is `null`,
/// because protobuf storage does not preserve the difference.
const NEVER_NULL: [&str; 3] = ["items", "resourceRules", "nonResourceRules"];

/// Go's zero time as a `Time` and as a `MicroTime`. It is stored where a Rust type requires a time.
const ZERO_TIMES: [&str; 2] = ["0001-01-01T00:00:00Z", "0001-01-01T00:00:00.000000Z"];

/// The JSON shape of one built-in type.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct JsonShape(Definition);

impl JsonShape {
    /// The shape of a kind, a list or another type of a built-in API version. `None` for a custom resource.
    pub fn of(api_version: &str, kind: &str) -> Option<JsonShape> {
        let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
        let is_built_in = KINDS.iter().any(|row| row.group == group && row.version == version);
        is_built_in.then(|| definition_of(api_version, kind)).flatten().map(JsonShape)
    }

    /// The shape for an object's own `apiVersion` and `kind`.
    pub fn of_object(object: &Value) -> Option<JsonShape> {
        JsonShape::of(object.get("apiVersion")?.as_str()?, object.get("kind")?.as_str()?)
    }

    /// The type's message.
    pub fn definition(self) -> Definition {
        self.0
    }

    /// Appends JSON text in upstream's shape, in one pass and without building a tree. Members keep their order, and
    /// added members come last. Unknown members, and values of an unexpected type, are copied.
    ///
    /// # Errors
    /// If the text is not JSON.
    pub fn write(self, out: &mut Vec<u8>, json: &[u8]) -> Result<(), ProtobufError> {
        Shaper { json: Scanner::new(json)?, out, depth: 0 }.message(self.0)
    }

    /// Converts a tree to upstream's shape. A tree that exceeds the JSON parser's depth limit stays unchanged.
    pub fn apply(self, object: &mut Value) {
        tree::apply(self.0, object);
    }

    /// Where a field is zero or absent in both objects, gives `new` the form that `old` has. The shape of `new` does
    /// not change, and afterwards the objects differ only where they differ for Go.
    pub fn keep_zero_values(self, new: &mut Value, old: &Value) {
        keep_zero_values(self.0, new, old);
    }

    /// Whether two objects differ only in which zero values they have.
    pub fn is_equivalent(self, one: &Value, other: &Value) -> bool {
        let mut one = one.clone();
        self.keep_zero_values(&mut one, other);
        one == *other
    }
}

struct Shaper<'a, 'o> {
    json: Scanner<'a>,
    out: &'o mut Vec<u8>,
    depth: usize,
}

impl Shaper<'_, '_> {
    fn copy(&mut self) -> Result<(), ProtobufError> {
        self.out.extend_from_slice(self.json.value()?.as_bytes());
        Ok(())
    }

    /// Writes a comma, unless an object or a list has just been opened.
    fn separate(&mut self) {
        if !matches!(self.out.last(), Some(b'{' | b'[')) {
            self.out.push(b',');
        }
    }

    /// Writes a member name. The tokenizer borrows exactly the names that need no escaping.
    fn name(&mut self, name: Cow<'_, str>) {
        self.separate();
        match name {
            Cow::Borrowed(name) => {
                self.out.push(b'"');
                self.out.extend_from_slice(name.as_bytes());
                self.out.push(b'"');
            }
            Cow::Owned(name) => self.out.extend_from_slice(Value::String(name).to_string().as_bytes()),
        }
        self.out.push(b':');
    }

    fn message(&mut self, definition: Definition) -> Result<(), ProtobufError> {
        if self.depth > MAX_DEPTH || !self.json.consume_if(b'{')? {
            return self.copy();
        }
        self.depth += 1;
        self.out.push(b'{');
        let members = definition.message().members();
        let (mut is_written, mut first) = ([false; 256], true);
        while let Some(name) = self.json.member(&mut first)? {
            let (known, member_start) = (members.find(&name), self.out.len());
            self.name(name);
            let Some((place, row)) = known else {
                self.copy()?;
                continue;
            };
            let value_start = self.out.len();
            self.field(row)?;
            if counts_as_absent(row, &self.out[value_start..]) {
                self.out.truncate(member_start);
            } else {
                is_written[usize::from(place)] = true;
            }
        }
        for (row, _) in members.rows().iter().zip(is_written).filter(|(_, is_written)| !is_written) {
            self.absent(row);
        }
        self.out.push(b'}');
        self.depth -= 1;
        Ok(())
    }

    fn field(&mut self, row: &FieldRow) -> Result<(), ProtobufError> {
        match (row.shape, row.ty) {
            (Shape::Single, ty) => self.single(ty),
            (Shape::List, Type::Message(_)) => self.list(row.ty),
            (Shape::Map, Type::Message(_) | Type::Special(Special::SchemaOrStrings)) => self.map(row.ty),
            _ => self.copy(),
        }
    }

    fn list(&mut self, ty: Type) -> Result<(), ProtobufError> {
        if !self.json.consume_if(b'[')? {
            return self.copy();
        }
        self.out.push(b'[');
        let mut first = true;
        while self.json.item(b']', &mut first)? {
            self.separate();
            self.single(ty)?;
        }
        self.out.push(b']');
        Ok(())
    }

    fn map(&mut self, ty: Type) -> Result<(), ProtobufError> {
        if !self.json.consume_if(b'{')? {
            return self.copy();
        }
        self.out.push(b'{');
        let mut first = true;
        while let Some(key) = self.json.member(&mut first)? {
            self.name(key);
            self.single(ty)?;
        }
        self.out.push(b'}');
        Ok(())
    }

    fn single(&mut self, ty: Type) -> Result<(), ProtobufError> {
        match ty {
            Type::Message(definition) => self.message(definition),
            Type::Special(Special::SchemaOrBool | Special::SchemaOrArray | Special::SchemaOrStrings) => {
                let schema = special_types::schema()?;
                if self.json.peek()? == b'[' { self.list(Type::Message(schema)) } else { self.message(schema) }
            }
            // Go writes a whole number without a fraction.
            Type::Double => {
                let text = self.json.value()?;
                self.out.extend_from_slice(text.strip_suffix(".0").unwrap_or(text).as_bytes());
                Ok(())
            }
            _ => self.copy(),
        }
    }

    /// Writes the zero value of a field, unless Go omits it.
    fn absent(&mut self, row: &FieldRow) {
        let is_struct = is_struct(row);
        let Some(name) = row.name.filter(|name| !row.omit_empty || (is_struct && *name != OMIT_ZERO)) else { return };
        self.name(Cow::Borrowed(name));
        let zero = match row.ty {
            _ if row.pointer || row.shape != Shape::Single => "null",
            Type::String => "\"\"",
            Type::Bool => "false",
            Type::Int | Type::Double | Type::Special(Special::IntOrString) => "0",
            Type::Special(Special::Quantity) => "\"0\"",
            Type::Special(Special::Duration) => "\"0s\"",
            Type::Bytes | Type::Special(_) => "null",
            // This ends, because a struct can contain itself only through a pointer, a list or a map.
            Type::Message(definition) => {
                self.out.push(b'{');
                definition.message().members().rows().iter().for_each(|row| self.absent(row));
                "}"
            }
        };
        self.out.extend_from_slice(zero.as_bytes());
    }
}

/// Whether the field is a struct in Go, on which `omitempty` has no effect.
fn is_struct(row: &FieldRow) -> bool {
    let is_scalar = matches!(
        row.ty,
        Type::String | Type::Bool | Type::Int | Type::Double | Type::Bytes | Type::Special(Special::Strings)
    );
    row.shape == Shape::Single && !row.pointer && !is_scalar
}

/// Whether a field with this JSON text is written as if it were absent.
fn counts_as_absent(row: &FieldRow, text: &[u8]) -> bool {
    match (row.shape, row.ty) {
        _ if text == b"null" => true,
        (Shape::List, _) => text == b"[]" && (row.omit_empty || !NEVER_NULL.contains(&row.name.unwrap_or_default())),
        (Shape::Map, _) => text == b"{}",
        _ if row.pointer => false,
        (_, Type::String) => row.omit_empty && text == b"\"\"",
        (_, Type::Bytes) => text == b"\"\"",
        (_, Type::Bool) => row.omit_empty && text == b"false",
        (_, Type::Int | Type::Double) => row.omit_empty && text == b"0",
        (_, Type::Special(Special::Time(_))) => {
            let unquoted = text.strip_prefix(b"\"").and_then(|text| text.strip_suffix(b"\""));
            ZERO_TIMES.iter().any(|zero| unquoted == Some(zero.as_bytes()))
        }
        _ => false,
    }
}

/// Whether Go decodes this value of a field as the zero value.
fn is_zero(row: &FieldRow, value: &Value) -> bool {
    match (row.shape, row.ty) {
        _ if value.is_null() => true,
        (Shape::List, _) => value.as_array().is_some_and(Vec::is_empty),
        (Shape::Map, _) => value.as_object().is_some_and(Map::is_empty),
        _ if row.pointer => false,
        (_, Type::String | Type::Bytes) => value.as_str() == Some(""),
        (_, Type::Bool) => value.as_bool() == Some(false),
        (_, Type::Int | Type::Double | Type::Special(Special::IntOrString)) => value.as_i64() == Some(0),
        (_, Type::Special(Special::Quantity)) => value.as_str() == Some("0"),
        (_, Type::Special(Special::Time(_))) => value.as_str().is_some_and(|text| ZERO_TIMES.contains(&text)),
        (_, Type::Special(_)) => false,
        (_, Type::Message(definition)) => value.as_object().is_some_and(|fields| {
            let members = definition.message().members();
            fields.iter().all(|(name, value)| members.find(name).is_some_and(|(_, row)| is_zero(row, value)))
        }),
    }
}

fn keep_zero_values(definition: Definition, new: &mut Value, old: &Value) {
    let (Some(new), Some(old)) = (new.as_object_mut(), old.as_object()) else { return };
    for row in definition.message().members().rows() {
        // An empty `managedFields` is a request to reset them.
        let Some(name) = row.name.filter(|name| *name != "managedFields") else { continue };
        match (new.get_mut(name), old.get(name)) {
            (Some(value), Some(before)) if *value == *before => {}
            (Some(value), Some(before)) if is_zero(row, value) && is_zero(row, before) => value.clone_from(before),
            (Some(value), Some(before)) => keep_in_field(row, value, before),
            (Some(value), None) if is_zero(row, value) => {
                new.remove(name);
            }
            // A struct that only `new` has is a change in any form.
            (Some(_), None) => {}
            (None, Some(before)) if is_zero(row, before) => {
                new.insert(name.to_owned(), before.clone());
            }
            (None, _) => {}
        }
    }
}

fn keep_in_field(row: &FieldRow, new: &mut Value, old: &Value) {
    let definition = match row.ty {
        Type::Message(definition) => Some(definition),
        Type::Special(Special::SchemaOrBool | Special::SchemaOrArray | Special::SchemaOrStrings) => {
            special_types::schema().ok()
        }
        _ => None,
    };
    let Some(definition) = definition else { return };
    match (new, old) {
        (Value::Array(new), Value::Array(old)) => {
            // An item with another name is another item.
            let name = |item: &Value| item.get("name").filter(|name| name.as_str() != Some("")).cloned();
            for (new, old) in new.iter_mut().zip(old).filter(|(new, old)| name(new) == name(old)) {
                keep_zero_values(definition, new, old);
            }
        }
        (Value::Object(new), Value::Object(old)) if row.shape == Shape::Map => {
            for (key, new) in new {
                keep_zero_values(definition, new, old.get(key).unwrap_or(&Value::Null));
            }
        }
        (new, old) => keep_zero_values(definition, new, old),
    }
}

/// The expected values are responses of kube-apiserver 1.34.
#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn shape(api_version: &str, kind: &str) -> JsonShape {
        JsonShape::of(api_version, kind).unwrap()
    }

    /// The shaped object. Also checks that shaping is idempotent, and that an update with it changes nothing.
    fn shaped(api_version: &str, kind: &str, stored: &Value) -> Value {
        let (shape, mut shaped) = (shape(api_version, kind), stored.clone());
        shape.apply(&mut shaped);
        let mut again = shaped.clone();
        shape.apply(&mut again);
        assert_eq!(again, shaped);
        shape.keep_zero_values(&mut again, stored);
        assert_eq!(&again, stored);
        shaped
    }

    #[test]
    fn events_have_null_times_in_both_groups() {
        let stored = json!({"metadata": {"name": "e"}, "involvedObject": {"name": "p"}, "count": 0, "message": ""});
        let expected = json!({"metadata": {"name": "e"}, "involvedObject": {"name": "p"}, "source": {},
            "firstTimestamp": null, "lastTimestamp": null, "eventTime": null,
            "reportingComponent": "", "reportingInstance": ""});
        assert_eq!(shaped("v1", "Event", &stored), expected);
        let expected = json!({"metadata": {}, "eventTime": null, "regarding": {}, "deprecatedSource": {},
            "deprecatedFirstTimestamp": null, "deprecatedLastTimestamp": null});
        assert_eq!(shaped("events.k8s.io/v1", "Event", &json!({})), expected);
    }

    #[test]
    fn writes_structs_and_omits_empty_values_except_pointers() {
        let stored = json!({"metadata": {"name": "p", "generateName": "", "labels": {"a": ""}},
            "spec": {"hostNetwork": false, "priority": 0, "nodeSelector": {}, "tolerations": [], "securityContext": {},
                "containers": [{"name": "c", "args": [""], "securityContext": {"privileged": false},
                    "env": [{"name": "A", "value": ""}, {"name": "B", "valueFrom": {"resourceFieldRef": {"resource": "limits.cpu"}}}]}],
                "volumes": [{"name": "v", "emptyDir": {"medium": ""}}, {"name": "w", "projected": {}}]},
            "status": {"conditions": [{"type": "Ready", "status": "True"}]}});
        let expected = json!({"metadata": {"name": "p", "labels": {"a": ""}},
            "spec": {"priority": 0, "securityContext": {},
                "containers": [{"name": "c", "args": [""], "securityContext": {"privileged": false}, "resources": {},
                    "env": [{"name": "A"}, {"name": "B", "valueFrom": {"resourceFieldRef": {"resource": "limits.cpu", "divisor": "0"}}}]}],
                "volumes": [{"name": "v", "emptyDir": {}}, {"name": "w", "projected": {"sources": null}}]},
            "status": {"conditions": [{"type": "Ready", "status": "True", "lastProbeTime": null, "lastTransitionTime": null}]}});
        assert_eq!(shaped("v1", "Pod", &stored), expected);
    }

    #[test]
    fn required_fields_are_zero_or_null() {
        let status = json!({"disruptionsAllowed": 0, "currentHealthy": 0, "desiredHealthy": 0, "expectedPods": 0});
        assert_eq!(shaped("policy/v1", "PodDisruptionBudget", &json!({}))["status"], status);
        let slice = shaped("discovery.k8s.io/v1", "EndpointSlice", &json!({"addressType": "IPv4", "endpoints": []}));
        assert_eq!(slice, json!({"metadata": {}, "addressType": "IPv4", "endpoints": null, "ports": null}));
        assert_eq!(shaped("v1", "PodList", &json!({"items": []})), json!({"metadata": {}, "items": []}));
        let service =
            shaped("v1", "Service", &json!({"status": {"conditions": [{"lastTransitionTime": ZERO_TIMES[0]}]}}));
        let condition = json!({"type": "", "status": "", "lastTransitionTime": null, "reason": "", "message": ""});
        assert_eq!(service["status"], json!({"loadBalancer": {}, "conditions": [condition]}));
    }

    #[test]
    fn shapes_nested_schemas_but_not_their_values() {
        let stored = json!({"properties": {"a\"b": {"nullable": false, "maximum": 10.0, "minimum": 0.5, "default": {"type": ""}}},
            "items": {"description": "", "enum": [null, ""]}, "additionalProperties": false});
        let expected = json!({"properties": {"a\"b": {"maximum": 10, "minimum": 0.5, "default": {"type": ""}}},
            "items": {"enum": [null, ""]}, "additionalProperties": false});
        let mut schema = stored;
        shape("apiextensions.k8s.io/v1", "JSONSchemaProps").apply(&mut schema);
        assert_eq!(schema, expected);
    }

    #[test]
    fn keeps_member_order_and_unknown_members() {
        let stored = r#"{"apiVersion":"v1","kind":"Namespace","metadata":{"uid":""},"later":{"a":[]},"spec":7}"#;
        let mut out = b"[".to_vec();
        shape("v1", "Namespace").write(&mut out, stored.as_bytes()).unwrap();
        let expected = r#"[{"apiVersion":"v1","kind":"Namespace","metadata":{},"later":{"a":[]},"spec":7,"status":{}}"#;
        assert_eq!(String::from_utf8(out).unwrap(), expected);
        assert!(shape("v1", "Namespace").write(&mut Vec::new(), &stored.as_bytes()[..50]).is_err());
    }

    #[test]
    fn an_update_keeps_its_real_changes() {
        let old = json!({"spec": {"hostPID": true, "priority": 0, "containers": [{"name": "c", "image": "a", "tty": false}]}});
        let mut new = json!({"spec": {"containers": [{"name": "c", "image": "b", "resources": {}}], "affinity": {}}});
        assert!(!shape("v1", "Pod").is_equivalent(&new, &old));
        shape("v1", "Pod").keep_zero_values(&mut new, &old);
        assert_eq!(new, json!({"spec": {"containers": [{"name": "c", "image": "b", "tty": false}], "affinity": {}}}));
    }

    #[test]
    fn every_built_in_kind_has_a_shape_and_no_custom_resource() {
        for kind in KINDS.iter().filter(|kind| kind.is_stored()) {
            assert_eq!(shaped(&kind.api_version(), &kind.kind, &json!({}))["metadata"], json!({}), "{}", kind.kind);
        }
        assert_eq!(JsonShape::of("example.com/v1", "Status"), None);
    }
}
