//! Lists and maps.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::Value as Json;
use serde_json::map::Map as JsonMap;

use super::Value;
use crate::budget::Budget;
use crate::error::Error;
use crate::types::{ListKind, ListType, Type};

#[derive(Clone, Debug)]
pub enum List<'a> {
    Json(&'a [Json], Arc<ListType>),
    Shared(Arc<Vec<Value<'a>>>),
}

impl<'a> List<'a> {
    pub fn len(&self) -> usize {
        match self {
            Self::Json(values, _) => values.len(),
            Self::Shared(values) => values.len(),
        }
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub fn get(&self, index: usize) -> Option<Value<'a>> {
        match self {
            Self::Json(values, list) => values.get(index).map(|value| Value::typed(value, &list.element)),
            Self::Shared(values) => values.get(index).cloned(),
        }
    }

    pub fn iter(&self) -> impl Iterator<Item = Value<'a>> + '_ {
        (0..self.len()).filter_map(|index| self.get(index))
    }

    pub(crate) fn kind(&self) -> &ListKind {
        match self {
            Self::Json(_, list) => &list.kind,
            Self::Shared(_) => &ListKind::Atomic,
        }
    }
}

/// A key of a map built by an expression. Numeric keys are equal regardless of type.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Key {
    Bool(bool),
    Int(i64),
    Uint(u64),
    String(Box<str>),
}

impl Key {
    pub(crate) fn from_value(value: &Value) -> Option<Self> {
        Some(match value {
            Value::Bool(value) => Self::Bool(*value),
            Value::Int(value) => Self::Int(*value),
            Value::Uint(value) => i64::try_from(*value).map_or(Self::Uint(*value), Self::Int),
            Value::Double(value) => Self::Int(crate::library::number::exact_integer(*value)?),
            Value::String(text) => Self::String((**text).into()),
            _ => return None,
        })
    }
}

#[derive(Clone, Debug, Default)]
pub struct Entries<'a> {
    pub(crate) by_key: BTreeMap<Key, (Value<'a>, Value<'a>)>,
    /// The type name, such as `Object.spec`, if the map was built by an object literal.
    pub(crate) object: Option<Arc<str>>,
    /// The value of missing keys.
    pub(crate) default: Option<Value<'a>>,
}

#[derive(Clone, Debug)]
pub enum Map<'a> {
    /// With the type of the map or object, or `dyn`.
    Json(&'a JsonMap<String, Json>, Type),
    Shared(Arc<Entries<'a>>),
}

impl<'a> Map<'a> {
    pub fn len(&self) -> usize {
        match self {
            Self::Json(values, _) => values.len(),
            Self::Shared(entries) => entries.by_key.len(),
        }
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns a field's value. Object fields are looked up by their escaped name.
    pub fn field(&self, name: &str) -> Option<Value<'a>> {
        match self {
            Self::Json(values, Type::Object(object)) => {
                let field = object.fields.get(name)?;
                // A null field of an object counts as absent. This does not apply to maps, whose keys are not declared.
                let value = values.get(&field.name).filter(|value| !value.is_null())?;
                Some(Value::typed(value, &field.value))
            }
            Self::Json(values, of) => {
                let value = values.get(name).or_else(|| {
                    // Without a type, treat the name as escaped only if it looks escaped.
                    if name.contains("__") { values.get(&crate::unescape(name)?) } else { None }
                });
                value.map(|value| Value::typed(value, field_type(of, name)))
            }
            Self::Shared(_) => self.get(&Value::from(name)),
        }
    }

    pub fn get(&self, key: &Value) -> Option<Value<'a>> {
        match self {
            Self::Json(values, of) => match key {
                Value::String(name) => values.get(&**name).map(|value| Value::typed(value, field_type(of, name))),
                _ => None,
            },
            Self::Shared(entries) => {
                let found = Key::from_value(key).and_then(|key| entries.by_key.get(&key));
                found.map(|(_, value)| value.clone()).or_else(|| entries.default.clone())
            }
        }
    }

    pub fn iter(&self) -> Box<dyn Iterator<Item = (Value<'a>, Value<'a>)> + '_> {
        match self {
            Self::Json(values, of) => Box::new(
                values.iter().map(|(name, value)| (name.as_str().into(), Value::typed(value, field_type(of, name)))),
            ),
            Self::Shared(entries) => Box::new(entries.by_key.values().cloned()),
        }
    }
}

/// The type of a value, by its name in JSON.
fn field_type<'t>(of: &'t Type, name: &str) -> &'t Type {
    match of {
        Type::Map(map) => &map.value,
        Type::Object(object) => {
            object.fields.values().find(|field| field.name == name).map_or(&Type::DYN, |field| &field.value)
        }
        _ => &Type::DYN,
    }
}

pub(super) fn equal_lists<'a>(a: &List<'a>, b: &List<'a>, budget: &mut Budget) -> Result<bool, Error> {
    if *a.kind() == ListKind::Atomic {
        for (a, b) in a.iter().zip(b.iter()) {
            if !a.equals(&b, budget)? {
                return Ok(false);
            }
        }
        return Ok(true);
    }
    for one in a.iter() {
        if !contains(b, &one, budget)? {
            return Ok(false);
        }
    }
    Ok(true)
}

pub(crate) fn contains<'a>(list: &List<'a>, value: &Value<'a>, budget: &mut Budget) -> Result<bool, Error> {
    for one in list.iter() {
        if one.equals(value, budget)? {
            return Ok(true);
        }
    }
    Ok(false)
}

pub(super) fn equal_maps<'a>(a: &Map<'a>, b: &Map<'a>, budget: &mut Budget) -> Result<bool, Error> {
    for (key, value) in a.iter() {
        match b.get(&key) {
            Some(other) if value.equals(&other, budget)? => {}
            _ => return Ok(false),
        }
    }
    Ok(true)
}
