//! CEL values. Input JSON is borrowed and converted lazily, never copied as a whole.

mod collections;

use std::ops::Deref;
use std::sync::Arc;

use base64::Engine as _;
use serde_json::Value as Json;
use serde_json::map::Map as JsonMap;

use self::collections::{equal_lists, equal_maps};
use crate::budget::Budget;
use crate::error::Error;
use crate::library::{Opaque, time};
use crate::types::{ListKind, ListType, Type};

pub use collections::{Entries, List, Map};
pub(crate) use collections::{Key, contains};

/// The nesting limit for results, which is the same as for input JSON.
const MAX_DEPTH: usize = 128;
/// The approximate memory limit for a result converted to JSON. A shared value counts once per reference.
const MAX_JSON_BYTES: usize = 64 << 20;

#[derive(Clone, Debug)]
pub enum Value<'a> {
    Null,
    Bool(bool),
    Int(i64),
    Uint(u64),
    Double(f64),
    String(Text<'a>),
    Bytes(Arc<[u8]>),
    Timestamp(time::Timestamp),
    /// In nanoseconds.
    Duration(i64),
    List(List<'a>),
    Map(Map<'a>),
    Optional(Option<Arc<Value<'a>>>),
    /// A type, by its name.
    Type(Text<'a>),
    /// A value of a library type, such as an IP address, a quantity or an authorizer.
    Opaque(Opaque<'a>),
}

#[derive(Clone, Debug)]
pub enum Text<'a> {
    Borrowed(&'a str),
    Shared(Arc<str>),
}

impl Deref for Text<'_> {
    type Target = str;

    fn deref(&self) -> &str {
        match self {
            Self::Borrowed(text) => text,
            Self::Shared(text) => text,
        }
    }
}

impl<'a> From<&'a str> for Value<'a> {
    fn from(text: &'a str) -> Self {
        Self::String(Text::Borrowed(text))
    }
}

impl From<String> for Value<'_> {
    fn from(text: String) -> Self {
        Self::String(Text::Shared(text.into()))
    }
}

impl From<bool> for Value<'_> {
    fn from(value: bool) -> Self {
        Self::Bool(value)
    }
}

impl From<i64> for Value<'_> {
    fn from(value: i64) -> Self {
        Self::Int(value)
    }
}

impl<'a> From<Vec<Value<'a>>> for Value<'a> {
    fn from(values: Vec<Value<'a>>) -> Self {
        Self::List(List::Shared(Arc::new(values)))
    }
}

impl<'a> Value<'a> {
    /// Wraps untyped JSON.
    pub fn json(value: &'a Json) -> Self {
        Self::typed(value, &Type::DYN)
    }

    /// Wraps JSON that passed schema validation. A value that does not match its type is left unconverted and later
    /// matches no overload.
    pub fn typed(value: &'a Json, of: &Type) -> Self {
        match (value, of) {
            (Json::Null, _) => Self::Null,
            (Json::Bool(value), _) => Self::Bool(*value),
            (Json::Number(number), Type::Double) => number.as_f64().map_or(Self::Null, Self::Double),
            (Json::Number(number), of) => match (number.as_i64(), number.as_u64(), number.as_f64()) {
                (Some(value), ..) => Self::Int(value),
                (_, Some(value), _) => Self::Uint(value),
                (.., Some(value)) => match crate::library::number::exact_integer(value) {
                    Some(whole) if matches!(of, Type::Int) => Self::Int(whole),
                    _ => Self::Double(value),
                },
                _ => Self::Null,
            },
            (Json::String(text), of) => Self::formatted(text, of).unwrap_or(Self::String(Text::Borrowed(text))),
            (Json::Array(values), Type::List(list)) => Self::List(List::Json(values, list.clone())),
            (Json::Array(values), _) => Self::List(List::Json(values, any_list())),
            (Json::Object(fields), of) => Self::Map(Map::Json(fields, of.clone())),
        }
    }

    fn formatted(text: &str, of: &Type) -> Option<Self> {
        match of {
            Type::Timestamp => time::timestamp(text).or_else(|| time::timestamp(&format!("{text}T00:00:00Z"))),
            Type::Duration => time::formatted_duration(text),
            Type::Bytes(_) => {
                // As in Go, the spare bits before the padding need not be zero.
                let config = base64::engine::GeneralPurposeConfig::new().with_decode_allow_trailing_bits(true);
                base64::engine::GeneralPurpose::new(&base64::alphabet::STANDARD, config)
                    .decode(text)
                    .ok()
                    .map(|bytes| Self::Bytes(bytes.into()))
            }
            Type::Opaque(_) if matches!(of, Type::Opaque(name) if *name == "kubernetes.Quantity") => {
                Self::quantity(text).ok()
            }
            _ => None,
        }
    }

    /// Applies a variable's declared type to JSON that the host supplied untyped.
    pub(crate) fn retyped(self, of: &Type) -> Self {
        match (self, of) {
            (Self::Map(Map::Json(fields, Type::Dyn(_))), Type::Object(_) | Type::Map(_)) => {
                Self::Map(Map::Json(fields, of.clone()))
            }
            (Self::List(List::Json(values, _)), Type::List(list)) => Self::List(List::Json(values, list.clone())),
            #[expect(clippy::cast_precision_loss, reason = "JSON may write a double as an integer")]
            (Self::Int(value), Type::Double) => Self::Double(value as f64),
            (Self::String(text), of) => Self::formatted(&text, of).unwrap_or(Self::String(text)),
            (value, _) => value,
        }
    }

    /// An object or map of these fields.
    pub fn map<K: Into<String>>(fields: impl IntoIterator<Item = (K, Self)>) -> Self {
        Self::entries(fields, None)
    }

    /// A map with a default value for missing keys, such as a device's attributes.
    pub fn map_or<K: Into<String>>(fields: impl IntoIterator<Item = (K, Self)>, default: Self) -> Self {
        Self::entries(fields, Some(default))
    }

    fn entries<K: Into<String>>(fields: impl IntoIterator<Item = (K, Self)>, default: Option<Self>) -> Self {
        let by_key = fields.into_iter().map(|(name, value)| {
            let name: String = name.into();
            (Key::String(name.as_str().into()), (Self::from(name), value))
        });
        Self::Map(Map::Shared(Arc::new(Entries { by_key: by_key.collect(), object: None, default })))
    }

    pub fn as_bool(&self) -> Option<bool> {
        if let Self::Bool(value) = self { Some(*value) } else { None }
    }

    pub fn as_str(&self) -> Option<&str> {
        if let Self::String(value) = self { Some(value) } else { None }
    }

    /// The result of `size()`: characters, bytes or elements, or 1 for values without a size.
    pub(crate) fn size(&self) -> u64 {
        match self {
            Self::String(text) => text.chars().count() as u64,
            Self::Bytes(bytes) => bytes.len() as u64,
            Self::List(list) => list.len() as u64,
            Self::Map(map) => map.len() as u64,
            Self::Opaque(Opaque::Pattern(pattern)) => pattern.source.chars().count() as u64,
            Self::Opaque(Opaque::Ip(ip)) => {
                if ip.is_ipv4() {
                    4
                } else {
                    16
                }
            }
            Self::Opaque(Opaque::Cidr(cidr)) => u64::from(cidr.prefix_len().div_ceil(8)),
            _ => 1,
        }
    }

    /// The size of the value in bytes, excluding the elements of a list or map.
    pub(crate) fn length(&self) -> usize {
        match self {
            Self::String(text) => text.len(),
            Self::Bytes(bytes) => bytes.len(),
            Self::Opaque(value) => value.length(),
            _ => 0,
        }
    }

    pub(crate) fn type_name(&self) -> Text<'static> {
        let name = match self {
            Self::Null => "null_type",
            Self::Bool(_) => "bool",
            Self::Int(_) => "int",
            Self::Uint(_) => "uint",
            Self::Double(_) => "double",
            Self::String(_) => "string",
            Self::Bytes(_) => "bytes",
            Self::Timestamp(_) => "google.protobuf.Timestamp",
            Self::Duration(_) => "google.protobuf.Duration",
            Self::List(_) => "list",
            Self::Map(Map::Json(_, Type::Object(_))) => "object",
            Self::Map(Map::Shared(entries)) => match &entries.object {
                Some(name) => return Text::Shared(name.clone()),
                None => "map",
            },
            Self::Map(_) => "map",
            Self::Optional(_) => "optional_type",
            Self::Type(_) => "type",
            Self::Opaque(value) => value.type_name(),
        };
        Text::Borrowed(name)
    }

    /// CEL equality: numbers compare by value, and values of other different types are unequal.
    pub(crate) fn equals(&self, other: &Self, budget: &mut Budget) -> Result<bool, Error> {
        budget.work(1 + self.length().min(other.length()) as u64 / 64)?;
        Ok(match (self, other) {
            (Self::Null, Self::Null) => true,
            (Self::Bool(a), Self::Bool(b)) => a == b,
            (Self::String(a), Self::String(b)) => **a == **b,
            (Self::Bytes(a), Self::Bytes(b)) => a == b,
            (Self::Timestamp(a), Self::Timestamp(b)) => a.utc == b.utc,
            (Self::Duration(a), Self::Duration(b)) => a == b,
            (Self::Type(a), Self::Type(b)) => **a == **b,
            (Self::Opaque(a), Self::Opaque(b)) => a.equals(b),
            (Self::List(a), Self::List(b)) => a.len() == b.len() && equal_lists(a, b, budget)?,
            (Self::Map(a), Self::Map(b)) => a.len() == b.len() && equal_maps(a, b, budget)?,
            (Self::Optional(Some(a)), Self::Optional(Some(b))) => a.equals(b, budget)?,
            (Self::Optional(None), Self::Optional(None)) => true,
            _ => crate::library::number::compare(self, other) == Some(std::cmp::Ordering::Equal),
        })
    }

    /// Checks that a result is neither nested too deeply nor too large to serialize.
    pub(crate) fn measure(&self, depth: usize, budget: &mut Budget) -> Result<(), Error> {
        if depth > MAX_DEPTH {
            return Err(Error::new("value is nested too deeply"));
        }
        match self {
            Self::List(List::Shared(values)) => values.iter().try_for_each(|value| {
                budget.grow(size_of::<Self>())?;
                value.measure(depth + 1, budget)
            }),
            Self::Map(Map::Shared(entries)) => entries.by_key.values().try_for_each(|(_, value)| {
                budget.grow(2 * size_of::<Self>())?;
                value.measure(depth + 1, budget)
            }),
            Self::Optional(Some(value)) => value.measure(depth + 1, budget),
            _ => Ok(()),
        }
    }

    /// Converts the value to JSON. Fails for an empty optional, a type or an authorizer.
    pub fn to_json(&self) -> Result<Json, Error> {
        let mut remaining = MAX_JSON_BYTES;
        self.to_json_within(&mut remaining)
    }

    fn to_json_within(&self, remaining: &mut usize) -> Result<Json, Error> {
        take(remaining, size_of::<Json>() + self.length())?;
        Ok(match self {
            Self::Null => Json::Null,
            Self::Bool(value) => Json::Bool(*value),
            Self::Int(value) => Json::from(*value),
            Self::Uint(value) => Json::from(*value),
            Self::Double(value) => serde_json::Number::from_f64(*value)
                .map(Json::Number)
                .ok_or_else(|| Error::new(format!("{value} cannot be converted to JSON")))?,
            Self::String(text) => Json::String(text.to_string()),
            Self::Bytes(bytes) => Json::String(base64::engine::general_purpose::STANDARD.encode(bytes)),
            Self::Timestamp(at) => Json::String(time::timestamp_text(*at)),
            Self::Duration(nanoseconds) => Json::String(time::duration_text(*nanoseconds)),
            Self::List(List::Json(values, _)) => {
                values.iter().try_for_each(|value| charge_json(value, remaining))?;
                Json::Array(values.to_vec())
            }
            Self::List(List::Shared(values)) => {
                Json::Array(values.iter().map(|value| value.to_json_within(remaining)).collect::<Result<_, _>>()?)
            }
            Self::Map(Map::Json(values, _)) => {
                charge_fields(values, remaining)?;
                Json::Object((*values).clone())
            }
            Self::Map(map) => {
                let field = |(key, value): (Value, Value)| match key {
                    Value::String(name) => {
                        take(remaining, name.len())?;
                        Ok((name.to_string(), value.to_json_within(remaining)?))
                    }
                    _ => Err(Error::new("only maps with string keys can be converted to JSON")),
                };
                Json::Object(map.iter().map(field).collect::<Result<_, _>>()?)
            }
            Self::Optional(Some(value)) => value.to_json_within(remaining)?,
            Self::Opaque(value) if value.text().is_some() => value.text().map_or(Json::Null, Json::String),
            Self::Optional(None) | Self::Type(_) | Self::Opaque(_) => {
                return Err(Error::new(format!("{} cannot be converted to JSON", &*self.type_name())));
            }
        })
    }
}

fn take(remaining: &mut usize, bytes: usize) -> Result<(), Error> {
    *remaining = remaining.checked_sub(bytes).ok_or_else(|| Error::new("value is too large"))?;
    Ok(())
}

/// Charges the memory that a copy of `json` needs.
fn charge_json(json: &Json, remaining: &mut usize) -> Result<(), Error> {
    take(remaining, size_of::<Json>())?;
    match json {
        Json::String(text) => take(remaining, text.len()),
        Json::Array(values) => values.iter().try_for_each(|value| charge_json(value, remaining)),
        Json::Object(fields) => charge_fields(fields, remaining),
        _ => Ok(()),
    }
}

fn charge_fields(fields: &JsonMap<String, Json>, remaining: &mut usize) -> Result<(), Error> {
    fields.iter().try_for_each(|(name, value)| {
        take(remaining, name.len())?;
        charge_json(value, remaining)
    })
}

fn any_list() -> Arc<ListType> {
    static ANY: std::sync::LazyLock<Arc<ListType>> = std::sync::LazyLock::new(|| {
        Arc::new(ListType { element: Type::DYN, most: crate::types::UNBOUNDED, kind: ListKind::Atomic })
    });
    ANY.clone()
}
