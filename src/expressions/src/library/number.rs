//! Cross-type numeric comparison, and number formatting that matches upstream.

use std::cmp::Ordering;

use crate::value::Value;

/// Converts a double to an integer, if the conversion is exact.
pub(crate) fn exact_integer(value: f64) -> Option<i64> {
    const END: f64 = 9_223_372_036_854_775_808.0;
    let fits = value.fract() == 0.0 && (-END..END).contains(&value);
    #[expect(clippy::cast_possible_truncation, reason = "whole and in range")]
    fits.then_some(value as i64)
}

/// Compares numbers by value, regardless of type.
pub(crate) fn compare(a: &Value, b: &Value) -> Option<Ordering> {
    match (a, b) {
        (Value::Double(a), Value::Double(b)) => a.partial_cmp(b),
        (Value::Double(a), b) => with_double(*a, integer(b)?),
        (a, Value::Double(b)) => with_double(*b, integer(a)?).map(Ordering::reverse),
        (a, b) => Some(integer(a)?.cmp(&integer(b)?)),
    }
}

fn integer(value: &Value) -> Option<i128> {
    match value {
        Value::Int(value) => Some(i128::from(*value)),
        Value::Uint(value) => Some(i128::from(*value)),
        _ => None,
    }
}

#[expect(clippy::cast_precision_loss, reason = "CEL compares them as doubles")]
fn with_double(a: f64, b: i128) -> Option<Ordering> {
    a.partial_cmp(&(b as f64))
}

/// Formats a double like Go's `%g`: the shortest exact digits, with an exponent for large and small values.
pub(crate) fn double_text(value: f64) -> String {
    if !value.is_finite() {
        return special(value).to_owned();
    }
    let scientific = format!("{value:e}");
    let exponent: i32 = scientific.split_once('e').and_then(|(_, power)| power.parse().ok()).unwrap_or(0);
    if (-4..6).contains(&exponent) { value.to_string() } else { pad_exponent(&scientific) }
}

pub(super) fn special(value: f64) -> &'static str {
    match value {
        _ if value.is_nan() => "NaN",
        _ if value > 0.0 => "+Inf",
        _ => "-Inf",
    }
}

/// Gives the exponent a sign and at least two digits.
pub(super) fn pad_exponent(scientific: &str) -> String {
    let Some((digits, power)) = scientific.split_once('e') else { return scientific.to_owned() };
    let (sign, power) = power.strip_prefix('-').map_or(('+', power), |power| ('-', power));
    format!("{digits}e{sign}{power:0>2}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn integers_and_doubles_compare_by_value() {
        let compare = |a: i64, b: f64| compare(&Value::Int(a), &Value::Double(b));
        assert_eq!(compare(1, 1.0), Some(Ordering::Equal));
        assert_eq!(compare(1, 1.5), Some(Ordering::Less));
        assert_eq!(compare(-1, -1.5), Some(Ordering::Greater));
        assert_eq!(compare(0, f64::NAN), None);
    }

    #[test]
    fn doubles_are_written_as_go_does() {
        for (value, text) in
            [(1.0, "1"), (-4.5e-3, "-0.0045"), (1e6, "1e+06"), (1.5e-7, "1.5e-07"), (f64::INFINITY, "+Inf")]
        {
            assert_eq!(double_text(value), text);
        }
    }
}
