//! Numeric ranges, lengths, counts and patterns.

use std::collections::HashSet;

use serde_json::{Number, Value};

use super::super::{Format, Limits, Schema, Type};
use super::bad_value;
use crate::field::{BadValue, Errors, Path};

pub(super) fn check(errors: &mut Errors, value: &Value, schema: &Schema, path: &Path<'_>) {
    if let Value::Number(number) = value
        && let Some(wanted) = exceeded(number, schema)
    {
        errors.invalid(&Path::root("<nil>"), "", &format!("Checked value must be of type {wanted} in {path}"));
    }
    let Some(limits) = schema.extra().map(|e| &e.limits) else { return };
    match value {
        Value::Number(_) => number(errors, value, limits, path),
        Value::String(text) => string(errors, text, limits, path),
        Value::Array(items) => list(errors, items, limits, path),
        Value::Object(map) => object(errors, map.len(), limits, path),
        Value::Null | Value::Bool(_) => {}
    }
}

/// The type that a number is too large for.
fn exceeded(number: &Number, schema: &Schema) -> Option<&'static str> {
    const END: f64 = 9_223_372_036_854_775_808.0;
    let value = number.as_f64()?;
    let is_whole = number.is_i64() || value.fract() == 0.0 && (-END..END).contains(&value);
    match (schema.ty(), schema.format()) {
        (Type::Integer, Format::Int32) => {
            let fits = (f64::from(i32::MIN)..=f64::from(i32::MAX)).contains(&value);
            (!fits).then_some("integer with format int32")
        }
        (Type::Integer, Format::Int64) => (!is_whole).then_some("integer with format int64"),
        (Type::Integer, _) => (!is_whole).then_some("integer (default format)"),
        (Type::Number, Format::Other(name)) if **name == *"float" => {
            (value.abs() > f64::from(f32::MAX)).then_some("number with format float")
        }
        _ => None,
    }
}

fn number(errors: &mut Errors, value: &Value, limits: &Limits, path: &Path<'_>) {
    let Some(n) = value.as_f64() else { return };
    let mut refuse = |detail: String| errors.invalid(path, bad_value(value), &detail);
    if let Some(factor) = limits.multiple_of.filter(|f| *f > 0.0)
        && !is_multiple(n, factor)
    {
        refuse(format!("{path} in body should be a multiple of {factor}"));
    }
    if let Some(max) = limits.maximum {
        if limits.exclusive_maximum && n >= max {
            refuse(format!("{path} in body should be less than {max}"));
        } else if n > max {
            refuse(format!("{path} in body should be less than or equal to {max}"));
        }
    }
    if let Some(min) = limits.minimum {
        if limits.exclusive_minimum && n <= min {
            refuse(format!("{path} in body should be greater than {min}"));
        } else if n < min {
            refuse(format!("{path} in body should be greater than or equal to {min}"));
        }
    }
}

fn string(errors: &mut Errors, text: &str, limits: &Limits, path: &Path<'_>) {
    let length = u64::try_from(text.chars().count()).unwrap_or(u64::MAX);
    if let Some(max) = limits.max_length.filter(|max| length > *max) {
        errors.too_long(path, usize::try_from(max).unwrap_or(usize::MAX));
    }
    if let Some(min) = limits.min_length.filter(|min| length < *min) {
        errors.invalid(path, text, &format!("{path} in body should be at least {min} chars long"));
    }
    if let Some(pattern) = &limits.pattern {
        match pattern.is_match(text) {
            Ok(true) => {}
            Ok(false) => errors.invalid(path, text, &format!("{path} in body should match '{}'", pattern.source())),
            Err(why) => errors.invalid(path, text, &format!("{path} in body cannot be checked: {why}")),
        }
    }
}

fn list(errors: &mut Errors, items: &[Value], limits: &Limits, path: &Path<'_>) {
    let length = u64::try_from(items.len()).unwrap_or(u64::MAX);
    if let Some(min) = limits.min_items.filter(|min| length < *min) {
        let detail = format!("{path} in body should have at least {min} items");
        errors.invalid(path, BadValue::display(length), &detail);
    }
    if let Some(max) = limits.max_items.filter(|max| length > *max) {
        errors.too_many(path, items.len(), usize::try_from(max).unwrap_or(usize::MAX));
    }
    let mut seen = HashSet::new();
    if limits.unique_items && items.iter().any(|item| !seen.insert(equality_key(item))) {
        errors.invalid(path, "", &format!("{path} in body shouldn't contain duplicates"));
    }
}

/// A key that is equal for values that are the [`same`](super::same).
fn equality_key(value: &Value) -> Value {
    match value.as_f64() {
        Some(number) => number.into(),
        None => value.clone(),
    }
}

fn object(errors: &mut Errors, count: usize, limits: &Limits, path: &Path<'_>) {
    let length = u64::try_from(count).unwrap_or(u64::MAX);
    if let Some(min) = limits.min_properties.filter(|min| length < *min) {
        let detail = format!("{path} in body should have at least {min} properties");
        errors.invalid(path, BadValue::display(length), &detail);
    }
    if let Some(max) = limits.max_properties.filter(|max| length > *max) {
        errors.too_many(path, count, usize::try_from(max).unwrap_or(usize::MAX));
    }
}

/// Allows for rounding, as upstream does: 0.3 divided by 0.1 is not exactly 3.
fn is_multiple(number: f64, factor: f64) -> bool {
    let quotient = number / factor;
    (quotient - quotient.round()).abs() <= quotient.abs() * 4.0 * f64::EPSILON
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn multiples_allow_for_rounding() {
        assert!(is_multiple(0.3, 0.1) && is_multiple(19.99, 0.01) && is_multiple(0.0, 0.1) && is_multiple(-6.0, 3.0));
        assert!(!is_multiple(0.35, 0.1) && !is_multiple(10_000_000_001.0, 2.0));
    }
}
