//! Operators, indexes and `size`.

use std::cmp::Ordering;
use std::sync::Arc;

use super::number::{compare, exact_integer};
use super::time;
use super::{Function, row};
use crate::budget::Budget;
use crate::cost::CostRule;
use crate::error::Error;
use crate::types::ListKind;
use crate::value::{List, Text, Value, contains};

const ORDERED: &str = "(bool,bool):bool | (int,int):bool | (uint,uint):bool | (double,double):bool | (string,string):bool | \
    (bytes,bytes):bool | (timestamp,timestamp):bool | (duration,duration):bool | (int,uint):bool | (int,double):bool | \
    (uint,int):bool | (uint,double):bool | (double,int):bool | (double,uint):bool";

pub(super) const TABLE: &[Function] = &[
    row(
        "_+_",
        "(int,int):int | (uint,uint):uint | (double,double):double | (string,string):string | (bytes,bytes):bytes | \
         ([A],[A]):[A] | (duration,duration):duration | (timestamp,duration):timestamp | (duration,timestamp):timestamp",
        CostRule::Both,
        add,
    ),
    row(
        "_-_",
        "(int,int):int | (uint,uint):uint | (double,double):double | (duration,duration):duration | \
         (timestamp,duration):timestamp | (timestamp,timestamp):duration",
        CostRule::Fixed(1),
        subtract,
    ),
    row("_*_", "(int,int):int | (uint,uint):uint | (double,double):double", CostRule::Fixed(1), multiply),
    row("_/_", "(int,int):int | (uint,uint):uint | (double,double):double", CostRule::Fixed(1), divide),
    row("_%_", "(int,int):int | (uint,uint):uint", CostRule::Fixed(1), remainder),
    row("-_", "(int):int | (double):double", CostRule::Fixed(1), negate),
    row("!_", "(bool):bool", CostRule::Fixed(1), not),
    row("_==_", "(A,A):bool", CostRule::Smaller, |budget, args| Ok(args[0].equals(&args[1], budget)?.into())),
    row("_!=_", "(A,A):bool", CostRule::Smaller, |budget, args| Ok((!args[0].equals(&args[1], budget)?).into())),
    row("_<_", ORDERED, CostRule::Smaller, |_, args| ordered(args, Ordering::is_lt)),
    row("_<=_", ORDERED, CostRule::Smaller, |_, args| ordered(args, Ordering::is_le)),
    row("_>_", ORDERED, CostRule::Smaller, |_, args| ordered(args, Ordering::is_gt)),
    row("_>=_", ORDERED, CostRule::Smaller, |_, args| ordered(args, Ordering::is_ge)),
    row("@in", "(A,[A]):bool | (A,{A:B}):bool", CostRule::Among, is_in),
    row("_[_]", "([A],int):A | ({A:B},A):B | (?[A],int):?A | (?{A:B},A):?B", CostRule::Fixed(1), index),
    row("_[?_]", "([A],int):?A | ({A:B},A):?B | (?[A],int):?A | (?{A:B},A):?B", CostRule::Fixed(1), optional_index),
    row(
        "size",
        "(string):int | (bytes):int | ([A]):int | ({A:B}):int | string.():int | bytes.():int | [A].():int | {A:B}.():int",
        CostRule::Fixed(1),
        size,
    ),
];

fn overflow() -> Error {
    Error::new("integer overflow")
}

fn add<'a>(budget: &mut Budget, args: &[Value<'a>]) -> Result<Value<'a>, Error> {
    Ok(match args {
        [Value::Int(a), Value::Int(b)] => Value::Int(a.checked_add(*b).ok_or_else(overflow)?),
        [Value::Uint(a), Value::Uint(b)] => Value::Uint(a.checked_add(*b).ok_or_else(overflow)?),
        [Value::Double(a), Value::Double(b)] => Value::Double(a + b),
        [Value::String(a), Value::String(b)] => {
            budget.grow(a.len() + b.len())?;
            Value::String(Text::Shared([&**a, &**b].concat().into()))
        }
        [Value::Bytes(a), Value::Bytes(b)] => {
            budget.grow(a.len() + b.len())?;
            Value::Bytes([&**a, &**b].concat().into())
        }
        [Value::Duration(a), Value::Duration(b)] => Value::Duration(a.checked_add(*b).ok_or_else(overflow)?),
        [Value::Timestamp(at), Value::Duration(by)] | [Value::Duration(by), Value::Timestamp(at)] => {
            time::add_nanoseconds(*at, *by)?
        }
        [Value::List(a), Value::List(b)] => concat(a, b, budget)?,
        _ => return Err(Error::no_overload()),
    })
}

/// Concatenates lists. For `listType=set` this appends only new elements, and for `listType=map` it replaces elements
/// with the same keys.
fn concat<'a>(a: &List<'a>, b: &List<'a>, budget: &mut Budget) -> Result<Value<'a>, Error> {
    budget.grow((a.len() + b.len()) * size_of::<Value>())?;
    let mut values: Vec<_> = a.iter().collect();
    match a.kind() {
        ListKind::Atomic => values.extend(b.iter()),
        ListKind::Set => {
            for value in b.iter() {
                if !contains(a, &value, budget)? {
                    values.push(value);
                }
            }
        }
        ListKind::Map(keys) => {
            for value in b.iter() {
                let mut place = None;
                for (n, known) in values.iter().enumerate() {
                    if same_keys(keys, known, &value, budget)? {
                        place = Some(n);
                        break;
                    }
                }
                match place {
                    Some(n) => values[n] = value,
                    None => values.push(value),
                }
            }
        }
    }
    Ok(Value::List(List::Shared(Arc::new(values))))
}

fn same_keys<'a>(keys: &[String], a: &Value<'a>, b: &Value<'a>, budget: &mut Budget) -> Result<bool, Error> {
    let (Value::Map(a), Value::Map(b)) = (a, b) else { return Ok(false) };
    for key in keys {
        let same = match (a.get(&key.clone().into()), b.get(&key.clone().into())) {
            (Some(a), Some(b)) => a.equals(&b, budget)?,
            (a, b) => a.is_none() && b.is_none(),
        };
        if !same {
            return Ok(false);
        }
    }
    Ok(true)
}

fn subtract<'a>(_: &mut Budget, args: &[Value<'a>]) -> Result<Value<'a>, Error> {
    Ok(match args {
        [Value::Int(a), Value::Int(b)] => Value::Int(a.checked_sub(*b).ok_or_else(overflow)?),
        [Value::Uint(a), Value::Uint(b)] => Value::Uint(a.checked_sub(*b).ok_or_else(overflow)?),
        [Value::Double(a), Value::Double(b)] => Value::Double(a - b),
        [Value::Duration(a), Value::Duration(b)] => Value::Duration(a.checked_sub(*b).ok_or_else(overflow)?),
        [Value::Timestamp(a), Value::Timestamp(b)] => {
            Value::Duration(a.utc.duration_since(b.utc).as_nanos().try_into().map_err(|_| overflow())?)
        }
        [Value::Timestamp(at), Value::Duration(by)] => {
            time::add_nanoseconds(*at, by.checked_neg().ok_or_else(overflow)?)?
        }
        _ => return Err(Error::no_overload()),
    })
}

fn multiply<'a>(_: &mut Budget, args: &[Value<'a>]) -> Result<Value<'a>, Error> {
    Ok(match args {
        [Value::Int(a), Value::Int(b)] => Value::Int(a.checked_mul(*b).ok_or_else(overflow)?),
        [Value::Uint(a), Value::Uint(b)] => Value::Uint(a.checked_mul(*b).ok_or_else(overflow)?),
        [Value::Double(a), Value::Double(b)] => Value::Double(a * b),
        _ => return Err(Error::no_overload()),
    })
}

fn divide<'a>(_: &mut Budget, args: &[Value<'a>]) -> Result<Value<'a>, Error> {
    Ok(match args {
        [Value::Int(_), Value::Int(0)] | [Value::Uint(_), Value::Uint(0)] => {
            return Err(Error::new("division by zero"));
        }
        [Value::Int(a), Value::Int(b)] => Value::Int(a.checked_div(*b).ok_or_else(overflow)?),
        [Value::Uint(a), Value::Uint(b)] => Value::Uint(a / b),
        [Value::Double(a), Value::Double(b)] => Value::Double(a / b),
        _ => return Err(Error::no_overload()),
    })
}

fn remainder<'a>(_: &mut Budget, args: &[Value<'a>]) -> Result<Value<'a>, Error> {
    Ok(match args {
        [Value::Int(_), Value::Int(0)] | [Value::Uint(_), Value::Uint(0)] => return Err(Error::new("modulus by zero")),
        [Value::Int(a), Value::Int(b)] => Value::Int(a.checked_rem(*b).ok_or_else(overflow)?),
        [Value::Uint(a), Value::Uint(b)] => Value::Uint(a % b),
        _ => return Err(Error::no_overload()),
    })
}

fn negate<'a>(_: &mut Budget, args: &[Value<'a>]) -> Result<Value<'a>, Error> {
    match args {
        [Value::Int(value)] => Ok(Value::Int(value.checked_neg().ok_or_else(overflow)?)),
        [Value::Double(value)] => Ok(Value::Double(-value)),
        _ => Err(Error::no_overload()),
    }
}

fn not<'a>(_: &mut Budget, args: &[Value<'a>]) -> Result<Value<'a>, Error> {
    if let [Value::Bool(value)] = args { Ok(Value::Bool(!value)) } else { Err(Error::no_overload()) }
}

fn ordered<'a>(args: &[Value<'a>], holds: fn(Ordering) -> bool) -> Result<Value<'a>, Error> {
    let ordering = order(&args[0], &args[1])?.ok_or_else(|| Error::new("NaN values cannot be ordered"))?;
    Ok(holds(ordering).into())
}

/// Compares two values of the same type, or two numbers. Returns `None` if either is NaN.
pub(super) fn order(a: &Value, b: &Value) -> Result<Option<Ordering>, Error> {
    let number = |value: &Value| matches!(value, Value::Int(_) | Value::Uint(_) | Value::Double(_));
    Ok(Some(match (a, b) {
        (Value::Bool(a), Value::Bool(b)) => a.cmp(b),
        (Value::String(a), Value::String(b)) => (**a).cmp(&**b),
        (Value::Bytes(a), Value::Bytes(b)) => a.cmp(b),
        (Value::Timestamp(a), Value::Timestamp(b)) => a.utc.cmp(&b.utc),
        (Value::Duration(a), Value::Duration(b)) => a.cmp(b),
        (a, b) if number(a) && number(b) => return Ok(compare(a, b)),
        _ => return Err(Error::no_overload()),
    }))
}

fn is_in<'a>(budget: &mut Budget, args: &[Value<'a>]) -> Result<Value<'a>, Error> {
    match &args[1] {
        Value::List(list) => Ok(contains(list, &args[0], budget)?.into()),
        Value::Map(map) => Ok(map.get(&args[0]).is_some().into()),
        _ => Err(Error::no_overload()),
    }
}

fn find<'a>(of: &Value<'a>, key: &Value<'a>) -> Result<Option<Value<'a>>, Error> {
    match of {
        Value::List(list) => {
            let index = match key {
                Value::Int(index) => usize::try_from(*index).ok(),
                Value::Uint(index) => usize::try_from(*index).ok(),
                Value::Double(index) => exact_integer(*index).and_then(|index| usize::try_from(index).ok()),
                _ => return Err(Error::no_overload()),
            };
            Ok(index.and_then(|index| list.get(index)))
        }
        Value::Map(map) => Ok(map.get(key)),
        _ => Err(Error::no_overload()),
    }
}

fn index<'a>(budget: &mut Budget, args: &[Value<'a>]) -> Result<Value<'a>, Error> {
    if matches!(args[0], Value::Optional(_)) {
        return optional_index(budget, args);
    }
    find(&args[0], &args[1])?.ok_or_else(|| {
        let key = super::conversion::display(&args[1]);
        if matches!(args[0], Value::List(_)) {
            Error::new(format!("index out of bounds: {key}"))
        } else {
            Error::no_key(key)
        }
    })
}

fn optional_index<'a>(_: &mut Budget, args: &[Value<'a>]) -> Result<Value<'a>, Error> {
    let found = match &args[0] {
        Value::Optional(None) => None,
        Value::Optional(Some(held)) => find(held, &args[1])?,
        of => find(of, &args[1])?,
    };
    Ok(match found {
        Some(value @ Value::Optional(_)) => value,
        found => Value::Optional(found.map(Arc::new)),
    })
}

fn size<'a>(budget: &mut Budget, args: &[Value<'a>]) -> Result<Value<'a>, Error> {
    match &args[0] {
        Value::String(text) => budget.work(text.len() as u64 / 64)?,
        Value::Bytes(_) | Value::List(_) | Value::Map(_) => {}
        _ => return Err(Error::no_overload()),
    }
    Ok(Value::Int(i64::try_from(args[0].size()).unwrap_or(i64::MAX)))
}
