//! Functions on optional values. The macros and operators for optionals are defined elsewhere.

use std::sync::Arc;

use super::list::as_list;
use super::{Function, row};
use crate::budget::Budget;
use crate::cost::CostRule;
use crate::error::Error;
use crate::value::Value;

pub(super) const TABLE: &[Function] = &[
    row("optional.none", "():?A", CostRule::Fixed(1), |_, _| Ok(Value::Optional(None))),
    row("optional.of", "(A):?A", CostRule::Fixed(1), |_, args| Ok(Value::Optional(Some(Arc::new(args[0].clone()))))),
    row("optional.ofNonZeroValue", "(A):?A", CostRule::Fixed(1), |_, args| {
        Ok(Value::Optional((!is_zero(&args[0])).then(|| Arc::new(args[0].clone()))))
    }),
    row("hasValue", "?A.():bool", CostRule::Fixed(1), |_, args| match &args[0] {
        Value::Optional(held) => Ok(held.is_some().into()),
        _ => Err(Error::no_overload()),
    }),
    row("value", "?A.():A", CostRule::Fixed(1), value),
    row("first", "[A].():?A", CostRule::Fixed(1), |_, args| Ok(to_optional(as_list(&args[0])?.get(0)))),
    row("last", "[A].():?A", CostRule::Fixed(1), |_, args| {
        let list = as_list(&args[0])?;
        Ok(to_optional(list.len().checked_sub(1).and_then(|last| list.get(last))))
    }),
    row("optional.unwrap", "([?A]):[A]", CostRule::Fixed(1), unwrapped),
    row("unwrapOpt", "[?A].():[A]", CostRule::Fixed(1), unwrapped),
];

fn to_optional(value: Option<Value<'_>>) -> Value<'_> {
    Value::Optional(value.map(Arc::new))
}

/// Returns the values of the non-empty optionals in a list.
fn unwrapped<'a>(budget: &mut Budget, args: &[Value<'a>]) -> Result<Value<'a>, Error> {
    let list = as_list(&args[0])?;
    budget.grow(list.len() * size_of::<Value>())?;
    let mut values = Vec::new();
    for value in list.iter() {
        let Value::Optional(held) = value else { return Err(Error::no_overload()) };
        values.extend(held.map(|held| (*held).clone()));
    }
    Ok(values.into())
}

fn value<'a>(_: &mut Budget, args: &[Value<'a>]) -> Result<Value<'a>, Error> {
    match &args[0] {
        Value::Optional(Some(held)) => Ok((**held).clone()),
        Value::Optional(None) => Err(Error::new("optional.none() dereference")),
        _ => Err(Error::no_overload()),
    }
}

fn is_zero(value: &Value) -> bool {
    match value {
        Value::Null
        | Value::Bool(false)
        | Value::Int(0)
        | Value::Uint(0)
        | Value::Duration(0)
        | Value::Optional(None) => true,
        Value::Double(value) => *value == 0.0,
        Value::String(text) => text.is_empty(),
        Value::Bytes(bytes) => bytes.is_empty(),
        Value::List(list) => list.is_empty(),
        Value::Map(map) => map.is_empty(),
        _ => false,
    }
}
