//! Typed decoding of a JSON value, compatible with upstream's decoder.
//!
//! This is a serde `Deserializer` over `serde_json::Value` with Go's semantics: `null` is the zero value, an empty list
//! or map in an optional field is absent, a missing required time is Go's zero time, quantities are canonicalized, and
//! errors have Go's wording and the dotted path (`json: cannot unmarshal string into Go struct field
//! DeploymentSpec.spec.replicas of type int32`). The types drop unknown fields. Used by the typed strategies.
//!
//! The decoder borrows the value, because an object is decoded several times before it is stored, and copying its tree
//! costs as much as decoding it.

mod go_types;
mod without_field;

use std::any::type_name;
use std::fmt;

use jiff::{Timestamp, tz::TimeZone};
use serde::de::value::StrDeserializer;
use serde::de::{self, DeserializeOwned, DeserializeSeed, IntoDeserializer, Visitor};
use serde_json::{Map, Value};

use crate::quantity::Quantity;

pub(crate) use without_field::decode_without;

/// Why a value does not fit its type. Displays as upstream's decoder words it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DecodeError(Box<ErrorDetail>);

/// Boxed to keep the `Result` of every field small.
#[derive(Debug, Clone, PartialEq, Eq)]
struct ErrorDetail {
    kind: Kind,
    /// The field names of the path, innermost first.
    path: Vec<String>,
    /// The innermost struct that contains the failing field.
    structure: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Kind {
    /// A JSON value of the wrong type.
    Mismatch { found: String, expected: String },
    /// An error message from the type itself.
    Text(String),
}

impl DecodeError {
    fn mismatch(found: &Value, wanted: impl Into<String>) -> Self {
        let found = match found {
            Value::Null => "null",
            Value::Bool(_) => "bool",
            Value::Number(_) => "number",
            Value::String(_) => "string",
            Value::Array(_) => "array",
            Value::Object(_) => "object",
        };
        Self::new(Kind::Mismatch { found: found.to_owned(), expected: wanted.into() })
    }

    fn text(message: impl Into<String>) -> Self {
        Self::new(Kind::Text(message.into()))
    }

    fn new(kind: Kind) -> Self {
        Self(Box::new(ErrorDetail { kind, path: Vec::new(), structure: None }))
    }

    fn below(mut self, field: &str) -> Self {
        self.0.path.push(field.to_owned());
        self
    }

    fn inside(mut self, structure: &str) -> Self {
        if self.0.structure.is_none() && !self.0.path.is_empty() {
            self.0.structure = Some(structure.to_owned());
        }
        self
    }
}

impl fmt::Display for DecodeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ErrorDetail { kind, path, structure } = &*self.0;
        let (found, expected) = match kind {
            Kind::Mismatch { found, expected } => (found, expected),
            Kind::Text(text) => return f.write_str(text),
        };
        if path.is_empty() {
            return write!(f, "json: cannot unmarshal {found} into Go value of type {expected}");
        }
        write!(f, "json: cannot unmarshal {found} into Go struct field ")?;
        if let Some(structure) = structure {
            write!(f, "{structure}.")?;
        }
        for (n, field) in path.iter().rev().enumerate() {
            write!(f, "{}{field}", if n == 0 { "" } else { "." })?;
        }
        write!(f, " of type {expected}")
    }
}

impl std::error::Error for DecodeError {}

impl de::Error for DecodeError {
    fn custom<T: fmt::Display>(message: T) -> Self {
        Self::text(message.to_string())
    }
}

/// Go's zero time. Go serializes it as `null`, which these types cannot represent.
const ZERO_TIME: &str = "0001-01-01T00:00:00Z";

/// Time fields that are required in the Rust types but optional in Go.
const REQUIRED_TIME_FIELDS: [&str; 2] = ["lastObservedTime", "lastTransitionTime"];

static NULL: Value = Value::Null;

/// Decodes `value` into `T`.
///
/// # Errors
/// The first value that does not fit its type.
pub fn decode<T: DeserializeOwned>(value: Value) -> Result<T, DecodeError> {
    decode_ref(&value)
}

/// As [`decode`], for a value that is needed afterwards.
///
/// # Errors
/// The first value that does not fit its type.
pub fn decode_ref<T: DeserializeOwned>(value: &Value) -> Result<T, DecodeError> {
    T::deserialize(GoDeserializer(value))
}

struct GoDeserializer<'v>(&'v Value);

impl GoDeserializer<'_> {
    /// Whether the value counts as absent for an optional field of this Rust type.
    fn is_absent(&self, rust: &str) -> bool {
        match self.0 {
            Value::Null => true,
            Value::Array(items) => items.is_empty() && go_types::is_optional(rust, "Vec"),
            Value::Object(map) => map.is_empty() && go_types::is_optional(rust, "BTreeMap"),
            _ => false,
        }
    }

    fn integer<'de, V: Visitor<'de>>(self, visitor: V, go: &str) -> Result<V::Value, DecodeError> {
        let number = match self.0 {
            Value::Null => return visitor.visit_i64(0),
            Value::Number(number) => number,
            other => return Err(DecodeError::mismatch(other, go)),
        };
        let error = || DecodeError::new(Kind::Mismatch { found: format!("number {number}"), expected: go.to_owned() });
        let integer = number.as_i64().ok_or_else(error)?;
        visitor.visit_i64::<DecodeError>(integer).map_err(|_| error())
    }

    /// `Time` and `MicroTime` have their own parsers, whose error messages differ from Go's.
    fn time<'de, V: Visitor<'de>>(self, visitor: V, layout: &str) -> Result<V::Value, DecodeError> {
        if self.0.is_null() {
            return GoDeserializer(&ZERO_TIME.into()).time(visitor, layout);
        }
        let shown = self.0.as_str();
        if let Some(text) = shown
            && text.starts_with(['0', '+', '-'])
            && text.parse().is_ok_and(is_before_year_zero)
        {
            return Err(DecodeError::text(format!("parsing time {}: year out of range", crate::status::quote(text))));
        }
        visitor.visit_newtype_struct(self).map_err(|error| match shown {
            Some(text) => {
                let text = crate::status::quote(text);
                DecodeError::text(format!("parsing time {text} as \"{layout}\": cannot parse {text} as \"2006\""))
            }
            None => error,
        })
    }
}

/// RFC 3339 cannot express such a time in UTC, so neither rk nor a client could decode it again.
fn is_before_year_zero(time: Timestamp) -> bool {
    TimeZone::UTC.to_datetime(time).year() < 0
}

/// Brings the text or number of a quantity into canonical form.
fn quantity(value: &Value) -> Result<Value, DecodeError> {
    let parsed = match value {
        Value::Null => return Ok(Value::String("0".to_owned())),
        Value::String(text) => text.trim_matches(' ').parse::<Quantity>(),
        Value::Number(number) => number.to_string().parse(),
        other => return Err(DecodeError::mismatch(other, "resource.Quantity")),
    };
    match parsed {
        Ok(quantity) => Ok(Value::String(quantity.to_string())),
        Err(error) => Err(DecodeError::text(error.to_string())),
    }
}

impl<'de> de::Deserializer<'de> for GoDeserializer<'_> {
    type Error = DecodeError;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
        match self.0 {
            Value::Null => visitor.visit_unit(),
            Value::Bool(value) => visitor.visit_bool(*value),
            Value::Number(number) => match (number.as_u64(), number.as_i64(), number.as_f64()) {
                (Some(n), _, _) => visitor.visit_u64(n),
                (_, Some(n), _) => visitor.visit_i64(n),
                (_, _, Some(n)) => visitor.visit_f64(n),
                _ => Err(DecodeError::text(format!("invalid number {number}"))),
            },
            Value::String(text) => visitor.visit_str(text),
            Value::Array(items) => visitor.visit_seq(Items(items.iter())),
            Value::Object(map) => visitor.visit_map(Entries::of_map(map)),
        }
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
        match self.0 {
            Value::Null => visitor.visit_bool(false),
            Value::Bool(value) => visitor.visit_bool(*value),
            other => Err(DecodeError::mismatch(other, "bool")),
        }
    }

    fn deserialize_i32<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
        self.integer(visitor, "int32")
    }

    fn deserialize_i64<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
        self.integer(visitor, "int64")
    }

    fn deserialize_f64<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
        match self.0 {
            Value::Null => visitor.visit_f64(0.0),
            Value::Number(number) => visitor.visit_f64(number.as_f64().unwrap_or_default()),
            other => Err(DecodeError::mismatch(other, "float64")),
        }
    }

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
        self.deserialize_string(visitor)
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
        match self.0 {
            Value::Null => visitor.visit_str(""),
            Value::String(text) => match go_types::check_base64::<V::Value>(text) {
                Err(error) => Err(DecodeError::text(error)),
                Ok(text) => visitor.visit_str(&text),
            },
            other => Err(DecodeError::mismatch(other, go_types::name_of::<V::Value>())),
        }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
        if self.is_absent(type_name::<V::Value>()) { visitor.visit_none() } else { visitor.visit_some(self) }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        visitor: V,
    ) -> Result<V::Value, DecodeError> {
        match name {
            "Quantity" => visitor.visit_newtype_struct(GoDeserializer(&quantity(self.0)?)),
            "Time" => self.time(visitor, "2006-01-02T15:04:05Z07:00"),
            "MicroTime" => self.time(visitor, "2006-01-02T15:04:05.000000Z07:00"),
            _ => visitor.visit_newtype_struct(self),
        }
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
        match self.0 {
            Value::Null => visitor.visit_seq(Items([].iter())),
            Value::Array(items) => visitor.visit_seq(Items(items.iter())),
            other => Err(DecodeError::mismatch(other, go_types::name_of::<V::Value>())),
        }
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
        match self.0 {
            Value::Null => visitor.visit_map(Entries::of_map(&Map::new())),
            Value::Object(map) => visitor.visit_map(Entries::of_map(map)),
            other => Err(DecodeError::mismatch(other, go_types::name_of::<V::Value>())),
        }
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        known: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, DecodeError> {
        let none = Map::new();
        let fields = match self.0 {
            Value::Null => &none,
            Value::Object(map) => map,
            other => return Err(DecodeError::mismatch(other, go_types::name_of::<V::Value>())),
        };
        visitor.visit_map(Entries::of_struct(fields, known)).map_err(|error| error.inside(name))
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
        visitor.visit_unit()
    }

    serde::forward_to_deserialize_any! {
        i8 i16 i128 u8 u16 u32 u64 u128 f32 char bytes byte_buf unit unit_struct tuple tuple_struct enum identifier
    }
}

struct Items<'v>(std::slice::Iter<'v, Value>);

impl<'de> de::SeqAccess<'de> for Items<'_> {
    type Error = DecodeError;

    fn next_element_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<Option<T::Value>, DecodeError> {
        self.0.next().map(|item| seed.deserialize(GoDeserializer(item))).transpose()
    }

    fn size_hint(&self) -> Option<usize> {
        Some(self.0.len())
    }
}

struct Entries<'v> {
    rest: serde_json::map::Iter<'v>,
    /// Missing fields, which are yielded as null after the present ones.
    absent: Vec<&'static str>,
    /// The value of a field that is yielded as null.
    omitted: Option<&'v Value>,
    value: Option<(&'v str, &'v Value)>,
    /// Whether the keys are struct field names, which appear in error paths. Map keys do not.
    fields: bool,
}

impl<'v> Entries<'v> {
    fn of_map(map: &'v Map<String, Value>) -> Self {
        Self { rest: map.iter(), absent: Vec::new(), omitted: None, value: None, fields: false }
    }

    fn of_struct(map: &'v Map<String, Value>, known: &[&str]) -> Self {
        let mut entries = Self { fields: true, ..Self::of_map(map) };
        for name in REQUIRED_TIME_FIELDS {
            if known.contains(&name) && !map.contains_key(name) {
                entries.absent.push(name);
            }
        }
        entries
    }
}

// Type-independent code stays out of the generic functions below to limit monomorphization.
impl<'v> Entries<'v> {
    #[inline(never)]
    fn next_key(&mut self) -> Option<StrDeserializer<'v, DecodeError>> {
        let (key, value) = match self.rest.next() {
            Some((key, value)) if self.omitted.is_some_and(|omitted| std::ptr::eq(omitted, value)) => {
                (key.as_str(), &NULL)
            }
            Some((key, value)) => (key.as_str(), value),
            None => (self.absent.pop()?, &NULL),
        };
        self.value = Some((key, value));
        Some(key.into_deserializer())
    }

    #[inline(never)]
    fn failed(&self, key: &str, error: DecodeError) -> DecodeError {
        if self.fields { error.below(key) } else { error }
    }
}

impl<'de> de::MapAccess<'de> for Entries<'_> {
    type Error = DecodeError;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>, DecodeError> {
        self.next_key().map(|key| seed.deserialize(key)).transpose()
    }

    fn next_value_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<T::Value, DecodeError> {
        let Some((key, value)) = self.value.take() else {
            return Err(DecodeError::text("value requested before its key"));
        };
        seed.deserialize(GoDeserializer(value)).map_err(|error| self.failed(key, error))
    }

    fn size_hint(&self) -> Option<usize> {
        Some(self.rest.len() + self.absent.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use k8s_openapi::api::apps::v1::Deployment;
    use k8s_openapi::api::core::v1::{ConfigMap, Pod, Secret};
    use serde_json::json;

    fn deployment(spec: Value) -> Result<Deployment, String> {
        decode(json!({"apiVersion": "apps/v1", "kind": "Deployment", "spec": spec})).map_err(|e| e.to_string())
    }

    #[test]
    fn type_mismatches_use_go_wording() {
        assert_eq!(
            deployment(json!({"replicas": "three"})).unwrap_err(),
            "json: cannot unmarshal string into Go struct field DeploymentSpec.spec.replicas of type int32"
        );
        let env = json!({"template": {"spec": {"containers": [{"env": [{"name": "a", "value": 1}]}]}}});
        assert_eq!(
            deployment(env).unwrap_err(),
            "json: cannot unmarshal number into Go struct field EnvVar.spec.template.spec.containers.env.value of type string"
        );
        assert_eq!(
            deployment(json!({"template": {"spec": {"containers": {}}}})).unwrap_err(),
            "json: cannot unmarshal object into Go struct field PodSpec.spec.template.spec.containers of type []v1.Container"
        );
        assert_eq!(
            deployment(json!({"template": {"metadata": {"labels": {"a": 1}}}})).unwrap_err(),
            "json: cannot unmarshal number into Go struct field ObjectMeta.spec.template.metadata.labels of type string"
        );
        assert_eq!(
            deployment(json!({"replicas": 1.5})).unwrap_err(),
            "json: cannot unmarshal number 1.5 into Go struct field DeploymentSpec.spec.replicas of type int32"
        );
    }

    #[test]
    fn unknown_fields_are_dropped_and_nulls_are_zero() {
        let map: ConfigMap =
            decode(json!({"apiVersion": "v1", "kind": "ConfigMap", "foo": 1, "data": {"a": null}, "immutable": null}))
                .unwrap();
        assert_eq!(serde_json::to_value(map).unwrap()["data"], json!({"a": ""}));
    }

    #[test]
    fn empty_optional_lists_and_maps_vanish_but_structs_stay() {
        let pod: Pod = decode(json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"labels": {}},
            "spec": {"containers": [{"name": "a", "args": []}], "volumes": [{"name": "v", "emptyDir": {}}]}}))
        .unwrap();
        let value = serde_json::to_value(pod).unwrap();
        assert_eq!(value["spec"], json!({"containers": [{"name": "a"}], "volumes": [{"name": "v", "emptyDir": {}}]}));
        assert_eq!(value["metadata"], json!({}));
    }

    #[test]
    fn quantities_become_canonical_or_fail() {
        let pod = |cpu: Value| {
            decode::<Pod>(json!({"apiVersion": "v1", "kind": "Pod",
                "spec": {"containers": [{"name": "a", "resources": {"limits": {"cpu": cpu}}}]}}))
        };
        let value = serde_json::to_value(pod(json!(0.5)).unwrap()).unwrap();
        assert_eq!(value["spec"]["containers"][0]["resources"]["limits"]["cpu"], "500m");
        assert_eq!(
            pod(json!("abc")).unwrap_err().to_string(),
            "quantities must match the regular expression '^([+-]?[0-9.]+)([eEinumkKMGTP]*[-+]?[0-9]*)$'"
        );
    }

    #[test]
    fn missing_time_is_the_zero_time() {
        let status = json!({"conditions": [{"type": "A", "status": "True"},
            {"type": "B", "status": "True", "lastTransitionTime": null}]});
        let service: k8s_openapi::api::core::v1::Service =
            decode(json!({"apiVersion": "v1", "kind": "Service", "status": status})).unwrap();
        let value = serde_json::to_value(service).unwrap();
        let times = value["status"]["conditions"].as_array().unwrap().iter().map(|c| c["lastTransitionTime"].clone());
        assert_eq!(times.collect::<Vec<_>>(), [ZERO_TIME, ZERO_TIME]);
        let node: k8s_openapi::api::core::v1::Node = decode(json!({"apiVersion": "v1", "kind": "Node",
            "status": {"conditions": [{"type": "A", "status": "True"}]}}))
        .unwrap();
        assert_eq!(serde_json::to_value(node).unwrap()["status"]["conditions"][0].get("lastTransitionTime"), None);
    }

    #[test]
    fn decode_without_omits_only_the_named_field() {
        let value = crate::random::sample_pod();
        let pod: Pod = decode_ref(&value).unwrap();
        assert_eq!(decode_without::<Pod>(&value, "other").unwrap(), pod);
        assert_eq!(decode_without::<Pod>(&value, "metadata").unwrap(), Pod { metadata: Default::default(), ..pod });
    }

    #[test]
    fn ignores_spare_base64_bits() {
        let secret = |text: &str| decode::<Secret>(json!({"apiVersion": "v1", "kind": "Secret", "data": {"a": text}}));
        assert_eq!(secret("YR==").unwrap(), secret("YQ==").unwrap());
    }

    #[test]
    fn accepts_only_times_that_can_be_decoded_again() {
        let stored = |time: &str| {
            let pod = decode::<Pod>(json!({"apiVersion": "v1", "kind": "Pod", "status": {"startTime": time}}));
            pod.map(|pod| serde_json::to_value(pod).unwrap()).map_err(|error| error.to_string())
        };
        for time in ["0000-01-01T00:00:00Z", "0000-01-01T00:00:00-01:00", ZERO_TIME, "9999-12-30T22:00:00Z"] {
            assert!(serde_json::from_value::<Pod>(stored(time).unwrap()).is_ok(), "{time}");
        }
        for time in ["0000-01-01T00:00:00+01:00", "+000000-01-01T00:00:00+01:00", "-000001-12-31T23:00:00Z"] {
            assert_eq!(stored(time).unwrap_err(), format!("parsing time \"{time}\": year out of range"));
        }
    }

    #[test]
    fn reports_invalid_base64_and_times() {
        let secret = decode::<Secret>(json!({"apiVersion": "v1", "kind": "Secret", "data": {"a": "a*b="}}));
        assert_eq!(secret.unwrap_err().to_string(), "illegal base64 data at input byte 1");
        let pod = decode::<Pod>(json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"creationTimestamp": "now"}}));
        assert_eq!(
            pod.unwrap_err().to_string(),
            "parsing time \"now\" as \"2006-01-02T15:04:05Z07:00\": cannot parse \"now\" as \"2006\""
        );
    }
}
