//! The released form of CEL values, whose timestamps have no UTC offset. New code must not use it.

use std::sync::Arc;

use jiff::civil::DateTime;
use serde_json::Value as Json;
use serde_json::map::Map as JsonMap;

use crate::{Authorizer, Budget, Entries, Error, ListType, Opaque, Program, Subject, Text, Type, internal};

#[derive(Clone, Debug)]
pub enum Value<'a> {
    Null,
    Bool(bool),
    Int(i64),
    Uint(u64),
    Double(f64),
    String(Text<'a>),
    Bytes(Arc<[u8]>),
    /// In UTC, from year 1 to the end of year 9999.
    Timestamp(DateTime),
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
pub enum List<'a> {
    Json(&'a [Json], Arc<ListType>),
    Shared(Arc<Vec<Value<'a>>>),
}

#[derive(Clone, Debug)]
pub enum Map<'a> {
    /// With the type of the map or object, or `dyn`.
    Json(&'a JsonMap<String, Json>, Type),
    Shared(Arc<Entries<'a>>),
}

/// Resolves variables during evaluation. It is called for each reference, so unused variables need no value.
pub trait Inputs<'a> {
    /// Returns the value of a declared variable. The cost of computing it must be charged to `budget`.
    fn value(&self, name: &str, budget: &mut Budget) -> Result<Value<'a>, Error>;
}

impl<'a> Inputs<'a> for Vec<(&str, Value<'a>)> {
    fn value(&self, name: &str, _: &mut Budget) -> Result<Value<'a>, Error> {
        crate::environment::lookup(self, name)
    }
}

impl<'a, const N: usize> Inputs<'a> for [(&str, Value<'a>); N] {
    fn value(&self, name: &str, _: &mut Budget) -> Result<Value<'a>, Error> {
        crate::environment::lookup(self, name)
    }
}

struct ConvertedInputs<'i, 'a>(&'i dyn Inputs<'a>);

impl<'a> internal::Inputs<'a> for ConvertedInputs<'_, 'a> {
    fn value(&self, name: &str, budget: &mut Budget) -> Result<internal::Value<'a>, Error> {
        self.0.value(name, budget).map(Into::into)
    }
}

impl Program {
    /// Evaluates the program, spending at most [`crate::limits::EVALUATION`] of the budget.
    pub fn evaluate<'a>(&self, inputs: &dyn Inputs<'a>, budget: &mut Budget) -> Result<Value<'a>, Error> {
        self.run(&ConvertedInputs(inputs), budget).map(Into::into)
    }
}

impl<'a> Value<'a> {
    /// Wraps untyped JSON.
    pub fn json(value: &'a Json) -> Self {
        internal::Value::json(value).into()
    }

    /// Wraps JSON that passed schema validation.
    pub fn typed(value: &'a Json, of: &Type) -> Self {
        internal::Value::typed(value, of).into()
    }

    /// An object or map of these fields.
    pub fn map<K: Into<String>>(fields: impl IntoIterator<Item = (K, Self)>) -> Self {
        internal::Value::map(fields.into_iter().map(|(name, value)| (name, value.into()))).into()
    }

    /// A map with a default value for missing keys, such as a device's attributes.
    pub fn map_or<K: Into<String>>(fields: impl IntoIterator<Item = (K, Self)>, default: Self) -> Self {
        internal::Value::map_or(fields.into_iter().map(|(name, value)| (name, value.into())), default.into()).into()
    }

    /// The variable `authorizer`, whose type is [`Type::AUTHORIZER`].
    pub fn authorizer(authorizer: &'a dyn Authorizer) -> Self {
        internal::Value::authorizer(authorizer).into()
    }

    /// The variable `authorizer.requestResource`, whose type is [`crate::Access::RESOURCE`].
    pub fn request_resource(authorizer: &'a dyn Authorizer, subject: Subject) -> Self {
        internal::Value::request_resource(authorizer, subject).into()
    }

    /// Parses a quantity, for variables of type [`Type::QUANTITY`].
    pub fn quantity(text: &str) -> Result<Self, Error> {
        internal::Value::quantity(text).map(Into::into)
    }

    /// Parses a semantic version, for variables of type [`Type::SEMVER`].
    pub fn semver(text: &str) -> Result<Self, Error> {
        internal::Value::semver(text).map(Into::into)
    }

    pub fn as_bool(&self) -> Option<bool> {
        if let Self::Bool(value) = self { Some(*value) } else { None }
    }

    pub fn as_str(&self) -> Option<&str> {
        if let Self::String(value) = self { Some(value) } else { None }
    }

    /// Converts the value to JSON. Fails for an empty optional, a type or an authorizer.
    pub fn to_json(&self) -> Result<Json, Error> {
        internal::Value::from(self.clone()).to_json()
    }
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
}

impl<'a> Map<'a> {
    fn internal(&self) -> internal::Map<'a> {
        match self {
            Self::Json(fields, of) => internal::Map::Json(fields, of.clone()),
            Self::Shared(entries) => internal::Map::Shared(Arc::clone(entries)),
        }
    }

    pub fn len(&self) -> usize {
        self.internal().len()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns a field's value. Object fields are looked up by their escaped name.
    pub fn field(&self, name: &str) -> Option<Value<'a>> {
        self.internal().field(name).map(Into::into)
    }

    pub fn get(&self, key: &Value) -> Option<Value<'a>> {
        self.internal().get(&key.clone().into()).map(Into::into)
    }

    pub fn iter(&self) -> Box<dyn Iterator<Item = (Value<'a>, Value<'a>)> + '_> {
        let entries: Vec<_> = self.internal().iter().map(|(key, value)| (key.into(), value.into())).collect();
        Box::new(entries.into_iter())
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

impl<'a> From<Value<'a>> for internal::Value<'a> {
    fn from(value: Value<'a>) -> Self {
        match value {
            Value::Null => Self::Null,
            Value::Bool(value) => Self::Bool(value),
            Value::Int(value) => Self::Int(value),
            Value::Uint(value) => Self::Uint(value),
            Value::Double(value) => Self::Double(value),
            Value::String(value) => Self::String(value),
            Value::Bytes(value) => Self::Bytes(value),
            Value::Duration(value) => Self::Duration(value),
            Value::Type(value) => Self::Type(value),
            Value::Opaque(value) => Self::Opaque(value),
            Value::Timestamp(at) => Self::Timestamp(internal::Timestamp::in_utc(at)),
            Value::List(List::Json(values, of)) => Self::List(internal::List::Json(values, of)),
            Value::List(List::Shared(values)) => values.iter().cloned().map(Self::from).collect::<Vec<_>>().into(),
            Value::Map(Map::Json(fields, of)) => Self::Map(internal::Map::Json(fields, of)),
            Value::Map(Map::Shared(entries)) => Self::Map(internal::Map::Shared(entries)),
            Value::Optional(value) => Self::Optional(value.map(|value| Arc::new(Arc::unwrap_or_clone(value).into()))),
        }
    }
}

impl<'a> From<internal::Value<'a>> for Value<'a> {
    fn from(value: internal::Value<'a>) -> Self {
        match value {
            internal::Value::Null => Self::Null,
            internal::Value::Bool(value) => Self::Bool(value),
            internal::Value::Int(value) => Self::Int(value),
            internal::Value::Uint(value) => Self::Uint(value),
            internal::Value::Double(value) => Self::Double(value),
            internal::Value::String(value) => Self::String(value),
            internal::Value::Bytes(value) => Self::Bytes(value),
            internal::Value::Duration(value) => Self::Duration(value),
            internal::Value::Type(value) => Self::Type(value),
            internal::Value::Opaque(value) => Self::Opaque(value),
            internal::Value::Timestamp(at) => Self::Timestamp(at.utc),
            internal::Value::List(internal::List::Json(values, of)) => Self::List(List::Json(values, of)),
            internal::Value::List(internal::List::Shared(values)) => {
                values.iter().cloned().map(Self::from).collect::<Vec<_>>().into()
            }
            internal::Value::Map(internal::Map::Json(fields, of)) => Self::Map(Map::Json(fields, of)),
            internal::Value::Map(internal::Map::Shared(entries)) => Self::Map(Map::Shared(entries)),
            internal::Value::Optional(value) => {
                Self::Optional(value.map(|value| Arc::new(Arc::unwrap_or_clone(value).into())))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::{Environment, limits};

    #[test]
    fn released_values_are_inputs_and_results() {
        let object = json!({"names": ["a", "b"]});
        let nested = Value::from(vec![Value::map([("one", Value::Optional(Some(Arc::new(Value::Int(1)))))])]);
        let environment = Environment::new().mixed().variable("object", Type::DYN).variable("nested", Type::DYN);
        let source = "[object.names, nested[0], timestamp('2024-01-01T01:00:00+01:00')]";
        let inputs = [("object", Value::json(&object)), ("nested", nested)];
        let result = environment.compile(source).unwrap().evaluate(&inputs, &mut Budget::new(limits::REQUEST)).unwrap();
        assert_eq!(result.to_json().unwrap(), json!([["a", "b"], {"one": 1}, "2024-01-01T00:00:00Z"]));
        let Value::List(list) = result else { panic!("{result:?}") };
        let Some(Value::Map(map)) = list.get(1) else { panic!("{list:?}") };
        assert_eq!(map.iter().map(|(key, _)| key.to_json().unwrap()).collect::<Vec<_>>(), ["one"]);
        assert!(matches!(map.get(&"one".into()), Some(Value::Optional(Some(_)))));
    }
}
