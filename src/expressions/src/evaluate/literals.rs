//! Evaluation of list, map and object literals.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::{Evaluation, Outcome};
use crate::cost;
use crate::error::Error;
use crate::tree::Node;
use crate::value::{Entries, Key, List, Map, Value};

type ByKey<'a> = BTreeMap<Key, (Value<'a>, Value<'a>)>;

/// Adds an entry, whose key must be new.
pub(super) fn insert<'a>(entries: &mut ByKey<'a>, key: Value<'a>, value: Value<'a>) -> Result<(), Error> {
    let known = match &key {
        Value::Double(_) => None,
        key => Key::from_value(key),
    };
    let Some(known) = known else {
        return Err(Error::new(format!("unsupported key type: {}", &*key.type_name())));
    };
    if entries.contains_key(&known) {
        return Err(Error::new("insert failed: key already exists"));
    }
    entries.insert(known, (key, value));
    Ok(())
}

pub(super) fn map(by_key: ByKey<'_>) -> Value<'_> {
    Value::Map(Map::Shared(Arc::new(Entries { by_key, ..Entries::default() })))
}

impl<'a> Evaluation<'_, 'a> {
    /// The value of an element, or of one with `?` before it, which may be absent.
    fn element(&mut self, optional: bool, node: &Node) -> Result<Option<Value<'a>>, Error> {
        let value = self.run(node)?;
        match value {
            Value::Optional(held) if optional => Ok(held.map(|value| (*value).clone())),
            _ if optional => Err(Error::no_overload()),
            value => Ok(Some(value)),
        }
    }

    pub(super) fn list(&mut self, elements: &[(bool, Node)]) -> Outcome<'a> {
        self.budget.spend(cost::LIST)?;
        self.budget.grow(elements.len() * size_of::<Value>())?;
        let mut values = Vec::with_capacity(elements.len());
        for (optional, node) in elements {
            values.extend(self.element(*optional, node)?);
        }
        Ok(values.into())
    }

    pub(super) fn map(&mut self, entries: &[(bool, Node, Node)]) -> Outcome<'a> {
        self.budget.spend(cost::MAP)?;
        self.budget.grow(3 * entries.len() * size_of::<Value>())?;
        let mut by_key = ByKey::new();
        for (optional, key, value) in entries {
            let key = self.run(key)?;
            if let Some(value) = self.element(*optional, value)? {
                insert(&mut by_key, key, value)?;
            }
        }
        Ok(map(by_key))
    }

    pub(super) fn object(&mut self, name: &Arc<str>, fields: &[(bool, Arc<str>, Node)]) -> Outcome<'a> {
        self.budget.spend(cost::OBJECT)?;
        self.budget.grow(3 * fields.len() * size_of::<Value>())?;
        let mut by_key = ByKey::new();
        for (optional, field, node) in fields {
            let Some(value) = self.element(*optional, node)? else { continue };
            if name.starts_with("Object") {
                value.measure(0, self.budget)?;
                check_object_type(&value, &format!("{name}.{field}"))?;
            }
            // Field names in an object literal use the same escapes as field selection.
            let plain = crate::unescape(field).unwrap_or_else(|| field.to_string());
            insert(&mut by_key, plain.into(), value)?;
        }
        let entries = Entries { by_key, object: Some(name.clone()), default: None };
        Ok(Value::Map(Map::Shared(Arc::new(entries))))
    }
}

/// Checks that objects in a field, including those in lists and maps, have the type named by the field's path.
fn check_object_type(value: &Value, path: &str) -> Result<(), Error> {
    match value {
        Value::Map(Map::Shared(entries)) => match &entries.object {
            Some(name) if **name != *path => Err(Error::new(format!(
                "unexpected type name \"{name}\", expected \"{path}\", which matches field name path from root Object type"
            ))),
            Some(_) => Ok(()),
            None => entries.by_key.values().try_for_each(|(_, value)| check_object_type(value, path)),
        },
        Value::List(List::Shared(values)) => values.iter().try_for_each(|value| check_object_type(value, path)),
        _ => Ok(()),
    }
}
