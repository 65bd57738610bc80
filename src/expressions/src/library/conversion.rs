//! Conversions between types.

use std::sync::Arc;

use super::number::double_text;
use super::{Function, Opaque, row, shared, text, time};
use crate::budget::Budget;
use crate::cost::CostRule;
use crate::error::Error;
use crate::value::Value;

pub(super) const TABLE: &[Function] = &[
    row(
        "int",
        "(int):int | (uint):int | (double):int | (string):int | (timestamp):int | (duration):int",
        CostRule::Fixed(1),
        int,
    ),
    row("uint", "(uint):uint | (int):uint | (double):uint | (string):uint", CostRule::Fixed(1), uint),
    row("double", "(double):double | (int):double | (uint):double | (string):double", CostRule::Fixed(1), double),
    row("bool", "(bool):bool | (string):bool", CostRule::Fixed(1), bool),
    row(
        "string",
        "(string):string | (bool):string | (int):string | (uint):string | (double):string | (timestamp):string | \
         (duration):string | (IP):string | (CIDR):string",
        CostRule::Fixed(1),
        string,
    ),
    row("string", "(bytes):string", CostRule::Read(1), string),
    row("bytes", "(bytes):bytes | (string):bytes", CostRule::Read(1), bytes),
    row("type", "(A):type", CostRule::Fixed(1), |_, args| Ok(Value::Type(args[0].type_name()))),
    row("dyn", "(A):dyn", CostRule::Fixed(1), |_, args| Ok(args[0].clone())),
    row("jsonpatch.escapeKey", "(string):string", CostRule::Read(1), |budget, args| {
        shared(&text(&args[0])?.replace('~', "~0").replace('/', "~1"), budget)
    }),
];

fn overflow_error(to: &str) -> Error {
    Error::new(format!("{to} overflow"))
}

fn int<'a>(_: &mut Budget, args: &[Value<'a>]) -> Result<Value<'a>, Error> {
    Ok(Value::Int(match &args[0] {
        Value::Int(value) => *value,
        Value::Uint(value) => i64::try_from(*value).map_err(|_| overflow_error("integer"))?,
        // The bounds are excluded, because doubles near them are not exact.
        Value::Double(value) if value.abs() < 9_223_372_036_854_775_807.0 => {
            super::number::exact_integer(value.trunc()).ok_or_else(|| overflow_error("integer"))?
        }
        Value::Double(_) => return Err(overflow_error("integer")),
        Value::String(text) => text.parse().map_err(|_| parse_error(text, "int"))?,
        Value::Timestamp(at) => time::seconds(at.utc),
        Value::Duration(nanoseconds) => *nanoseconds,
        _ => return Err(Error::no_overload()),
    }))
}

fn parse_error(text: &str, to: &str) -> Error {
    let shown: String = text.chars().take(100).collect();
    Error::new(format!("type conversion error from 'string' to '{to}': {shown:?}"))
}

fn uint<'a>(_: &mut Budget, args: &[Value<'a>]) -> Result<Value<'a>, Error> {
    Ok(Value::Uint(match &args[0] {
        Value::Uint(value) => *value,
        Value::Int(value) => u64::try_from(*value).map_err(|_| overflow_error("unsigned integer"))?,
        #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "the match guard checks the range")]
        Value::Double(value) if (0.0..18_446_744_073_709_551_615.0).contains(value) => *value as u64,
        Value::Double(_) => return Err(overflow_error("unsigned integer")),
        Value::String(text) => text.parse().map_err(|_| parse_error(text, "uint"))?,
        _ => return Err(Error::no_overload()),
    }))
}

fn double<'a>(_: &mut Budget, args: &[Value<'a>]) -> Result<Value<'a>, Error> {
    #[expect(clippy::cast_precision_loss, reason = "the conversion is lossy by definition")]
    Ok(Value::Double(match &args[0] {
        Value::Double(value) => *value,
        Value::Int(value) => *value as f64,
        Value::Uint(value) => *value as f64,
        Value::String(text) => text.parse().map_err(|_| parse_error(text, "double"))?,
        _ => return Err(Error::no_overload()),
    }))
}

fn bool<'a>(_: &mut Budget, args: &[Value<'a>]) -> Result<Value<'a>, Error> {
    match &args[0] {
        Value::Bool(value) => Ok(Value::Bool(*value)),
        Value::String(text) => match &**text {
            "1" | "t" | "T" | "true" | "TRUE" | "True" => Ok(Value::Bool(true)),
            "0" | "f" | "F" | "false" | "FALSE" | "False" => Ok(Value::Bool(false)),
            text => Err(parse_error(text, "bool")),
        },
        _ => Err(Error::no_overload()),
    }
}

fn string<'a>(budget: &mut Budget, args: &[Value<'a>]) -> Result<Value<'a>, Error> {
    match &args[0] {
        value @ Value::String(_) => Ok(value.clone()),
        Value::Bytes(bytes) => match std::str::from_utf8(bytes) {
            Ok(text) => shared(text, budget),
            Err(_) => Err(Error::new("invalid UTF-8 in bytes, cannot convert to string")),
        },
        value => shared(&plain(value).ok_or_else(Error::no_overload)?, budget),
    }
}

/// Formats a scalar as a string.
pub(super) fn plain(value: &Value) -> Option<String> {
    Some(match value {
        Value::Bool(value) => value.to_string(),
        Value::Int(value) => value.to_string(),
        Value::Uint(value) => value.to_string(),
        Value::Double(value) => double_text(*value),
        Value::Timestamp(at) => time::timestamp_text(*at),
        Value::Duration(nanoseconds) => time::duration_text(*nanoseconds),
        Value::String(text) => text.to_string(),
        Value::Opaque(value @ (Opaque::Ip(_) | Opaque::Cidr(_))) => value.text()?,
        _ => return None,
    })
}

/// Formats a value for error messages.
pub(super) fn display(value: &Value) -> String {
    plain(value).unwrap_or_else(|| value.type_name().to_string())
}

fn bytes<'a>(budget: &mut Budget, args: &[Value<'a>]) -> Result<Value<'a>, Error> {
    match &args[0] {
        value @ Value::Bytes(_) => Ok(value.clone()),
        Value::String(text) => {
            budget.grow(text.len())?;
            Ok(Value::Bytes(Arc::from(text.as_bytes())))
        }
        _ => Err(Error::no_overload()),
    }
}
