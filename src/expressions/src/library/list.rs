//! The Kubernetes list library and the CEL sets library.

use std::cmp::Ordering;

use super::operator::order;
use super::{Function, row};
use crate::budget::Budget;
use crate::cost::CostRule;
use crate::error::Error;
use crate::value::{List, Value, contains};

const COMPARED: &str = "[int].():bool | [uint].():bool | [double].():bool | [bool].():bool | [duration].():bool | \
    [timestamp].():bool | [string].():bool | [bytes].():bool";
const CHOSEN: &str = "[int].():int | [uint].():uint | [double].():double | [bool].():bool | [duration].():duration | \
    [timestamp].():timestamp | [string].():string | [bytes].():bytes";

pub(super) const TABLE: &[Function] = &[
    row("isSorted", COMPARED, CostRule::Elements, is_sorted),
    row("sum", "[int].():int | [uint].():uint | [double].():double | [duration].():duration", CostRule::Elements, sum),
    row("min", CHOSEN, CostRule::Elements, |budget, args| choose(args, "min", Ordering::Less, budget)),
    row("max", CHOSEN, CostRule::Elements, |budget, args| choose(args, "max", Ordering::Greater, budget)),
    row("indexOf", "[A].(A):int", CostRule::Elements, |budget, args| index_of(args, false, budget)),
    row("lastIndexOf", "[A].(A):int", CostRule::Elements, |budget, args| index_of(args, true, budget)),
    // A device attribute is either a list or a single value.
    row("includes", "dyn.(dyn):bool", CostRule::Elements, |budget, args| match &args[0] {
        Value::List(list) => Ok(contains(list, &args[1], budget)?.into()),
        value => Ok(value.equals(&args[1], budget)?.into()),
    }),
    row("sets.contains", "([A],[A]):bool", CostRule::Product, |budget, args| {
        Ok(includes(as_list(&args[0])?, as_list(&args[1])?, budget)?.into())
    }),
    row("sets.equivalent", "([A],[A]):bool", CostRule::Product, |budget, args| {
        let (a, b) = (as_list(&args[0])?, as_list(&args[1])?);
        Ok((includes(a, b, budget)? && includes(b, a, budget)?).into())
    }),
    row("sets.intersects", "([A],[A]):bool", CostRule::Product, intersects),
];

pub(super) fn as_list<'v, 'a>(value: &'v Value<'a>) -> Result<&'v List<'a>, Error> {
    if let Value::List(list) = value { Ok(list) } else { Err(Error::no_overload()) }
}

/// Compares two elements. Charges work for long strings, which the per-element cost does not cover.
fn compare(a: &Value, b: &Value, budget: &mut Budget) -> Result<Option<Ordering>, Error> {
    let length = match (a, b) {
        (Value::String(a), Value::String(b)) => a.len().min(b.len()),
        (Value::Bytes(a), Value::Bytes(b)) => a.len().min(b.len()),
        _ => 0,
    };
    budget.work(length as u64 / 64)?;
    order(a, b)
}

fn is_sorted<'a>(budget: &mut Budget, args: &[Value<'a>]) -> Result<Value<'a>, Error> {
    let mut before: Option<Value> = None;
    for value in as_list(&args[0])?.iter() {
        if let Some(before) = &before
            && compare(before, &value, budget)? == Some(Ordering::Greater)
        {
            return Ok(false.into());
        }
        before = Some(value);
    }
    Ok(true.into())
}

fn sum<'a>(budget: &mut Budget, args: &[Value<'a>]) -> Result<Value<'a>, Error> {
    let [add] = super::functions("_+_") else { return Err(Error::no_overload()) };
    let mut total: Option<Value> = None;
    for value in as_list(&args[0])?.iter() {
        if !matches!(value, Value::Int(_) | Value::Uint(_) | Value::Double(_) | Value::Duration(_)) {
            return Err(Error::no_overload());
        }
        total = Some(match total {
            Some(total) => (add.0.run)(budget, &[total, value])?,
            None => value,
        });
    }
    Ok(total.unwrap_or(Value::Int(0)))
}

fn choose<'a>(args: &[Value<'a>], name: &str, wanted: Ordering, budget: &mut Budget) -> Result<Value<'a>, Error> {
    let mut chosen: Option<Value> = None;
    for value in as_list(&args[0])?.iter() {
        let better = match &chosen {
            Some(chosen) => compare(&value, chosen, budget)? == Some(wanted),
            None => true,
        };
        if better {
            chosen = Some(value);
        }
    }
    chosen.ok_or_else(|| Error::new(format!("{name} called on empty list")))
}

fn index_of<'a>(args: &[Value<'a>], last: bool, budget: &mut Budget) -> Result<Value<'a>, Error> {
    let mut found = -1;
    for (index, value) in (0..).zip(as_list(&args[0])?.iter()) {
        if value.equals(&args[1], budget)? {
            found = index;
            if !last {
                break;
            }
        }
    }
    Ok(Value::Int(found))
}

fn includes<'a>(a: &List<'a>, b: &List<'a>, budget: &mut Budget) -> Result<bool, Error> {
    for value in b.iter() {
        if !contains(a, &value, budget)? {
            return Ok(false);
        }
    }
    Ok(true)
}

fn intersects<'a>(budget: &mut Budget, args: &[Value<'a>]) -> Result<Value<'a>, Error> {
    let (a, b) = (as_list(&args[0])?, as_list(&args[1])?);
    for value in a.iter() {
        if contains(b, &value, budget)? {
            return Ok(true.into());
        }
    }
    Ok(false.into())
}

/// Collects substrings into a list.
pub(super) fn texts<'a>(parts: impl Iterator<Item = Value<'a>>, budget: &mut Budget) -> Result<Value<'a>, Error> {
    let mut values = Vec::new();
    for part in parts {
        budget.grow(size_of::<Value>())?;
        values.push(part);
    }
    Ok(values.into())
}
