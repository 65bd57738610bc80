//! Scalar type resolution by the YAML 1.1 rules of upstream's library, so that rk reads a file as `kubectl` does.

use std::borrow::Cow;

use serde_json::{Number, Value};

use crate::schema::Type;

/// A single value as it was written.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Scalar<'t> {
    pub text: Cow<'t, str>,
    /// Neither quoted nor tagged as a string, so it may be a number, a boolean or null.
    pub plain: bool,
}

impl Scalar<'_> {
    pub(super) fn is_null(&self) -> bool {
        self.plain && matches!(&*self.text, "" | "~" | "null" | "Null" | "NULL")
    }

    pub(super) fn flag(&self) -> Option<bool> {
        match &*self.text {
            "true" | "True" | "TRUE" | "yes" | "Yes" | "YES" | "on" | "On" | "ON" | "y" | "Y" => Some(true),
            "false" | "False" | "FALSE" | "no" | "No" | "NO" | "off" | "Off" | "OFF" | "n" | "N" => Some(false),
            _ => None,
        }
    }

    /// Returns `None` for a number that JSON cannot represent.
    pub(super) fn value(&self, wanted: Option<Type>) -> Option<Value> {
        if !self.plain || (wanted == Some(Type::String) && self.is_yaml_1_1_only()) {
            return Some(Value::String(self.text.as_ref().to_owned()));
        }
        if self.is_null() {
            return Some(Value::Null);
        }
        if let Some(flag) = self.flag() {
            return Some(Value::Bool(flag));
        }
        match number(&self.text) {
            Some(Some(number)) => Some(Value::Number(number)),
            Some(None) => None,
            None => Some(Value::String(self.text.as_ref().to_owned())),
        }
    }

    /// Whether only YAML 1.1 reads this as a number or boolean. It stays a string where the schema expects one.
    pub(super) fn is_yaml_1_1_only(&self) -> bool {
        let text = &*self.text;
        let digits = text.trim_start_matches(['-', '+']);
        let is_octal = digits.len() > 1 && digits.starts_with('0') && digits.bytes().all(|byte| byte.is_ascii_digit());
        let is_flag = self.flag().is_some() && !matches!(text.to_ascii_lowercase().as_str(), "true" | "false");
        self.plain && (is_flag || ((is_octal || text.contains('_')) && number(text).is_some()))
    }
}

/// `None`: no number at all; `Some(None)`: an infinite one.
fn number(text: &str) -> Option<Option<Number>> {
    let unsigned = text.trim_start_matches(['-', '+']);
    if matches!(unsigned, ".inf" | ".Inf" | ".INF") || matches!(text, ".nan" | ".NaN" | ".NAN") {
        return Some(None);
    }
    if !unsigned.starts_with(|first: char| first == '.' || first.is_ascii_digit()) || text.len() > unsigned.len() + 1 {
        return None;
    }
    let plain: Cow<'_, str> = if text.contains('_') { text.replace('_', "").into() } else { text.into() };
    if let Some(whole) = integer(&plain) {
        return Some(Some(whole));
    }
    let is_decimal = plain.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'.' | b'e' | b'E' | b'-' | b'+'));
    let float: f64 = plain.parse().ok().filter(|float: &f64| is_decimal && float.is_finite())?;
    Some(whole(float).or_else(|| Number::from_f64(float)))
}

/// Accepts upstream's prefixes. A leading zero means octal.
fn integer(text: &str) -> Option<Number> {
    let (negative, digits) = match text.as_bytes().first()? {
        b'-' => (true, &text[1..]),
        b'+' => (false, &text[1..]),
        _ => (false, text),
    };
    let (radix, digits) = match digits.as_bytes() {
        [b'0', b'x' | b'X', ..] => (16, &digits[2..]),
        [b'0', b'o' | b'O', ..] => (8, &digits[2..]),
        [b'0', b'b' | b'B', ..] => (2, &digits[2..]),
        [b'0', _, ..] => (8, &digits[1..]),
        _ => (10, digits),
    };
    // The standard library would take a second sign.
    let size = u64::from_str_radix(digits, radix).ok().filter(|_| !digits.starts_with('+'))?;
    if negative { 0_i64.checked_sub_unsigned(size).map(Number::from) } else { Some(Number::from(size)) }
}

/// `1.0` and `12e4` are whole numbers in the JSON that `kubectl` makes of them.
fn whole(float: f64) -> Option<Number> {
    let text = format!("{float:.0}");
    let is_whole = float.fract() == 0.0;
    text.parse::<i64>().ok().filter(|_| is_whole).map(Number::from)
}
