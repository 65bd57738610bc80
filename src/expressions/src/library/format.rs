//! String formatting: `'%d of %s'.format([3, 'x'])`.

use super::number::pad_exponent;
use super::{conversion, text};
use crate::budget::Budget;
use crate::error::Error;
use crate::value::{Map, Value};

/// The maximum number of digits after the decimal point.
const MAX_PRECISION: usize = 100;
/// The maximum nesting depth of formatted lists and maps.
const MAX_DEPTH: usize = 128;

pub(super) fn format<'a>(budget: &mut Budget, args: &[Value<'a>]) -> Result<Value<'a>, Error> {
    let mut rest = text(&args[0])?;
    let Value::List(values) = &args[1] else { return Err(Error::no_overload()) };
    let mut out = String::new();
    let mut used = 0;
    while let Some(at) = rest.find('%') {
        append(&mut out, &rest[..at], budget)?;
        rest = &rest[at + 1..];
        if let Some(after) = rest.strip_prefix('%') {
            out.push('%');
            rest = after;
            continue;
        }
        let precision = precision(&mut rest)?;
        let clause = rest.chars().next().ok_or_else(|| clause_error("unexpected end of string"))?;
        rest = &rest[clause.len_utf8()..];
        if !"sdfebxXo".contains(clause) {
            return Err(clause_error(&format!("unrecognized formatting clause \"{clause}\"")));
        }
        let value = values.get(used).ok_or_else(|| Error::new(format!("index {used} out of range")))?;
        used += 1;
        if clause == 's' {
            write_value(&value, &mut out, 0, budget)?;
        } else {
            append(&mut out, &number(clause, precision, &value)?, budget)?;
        }
    }
    append(&mut out, rest, budget)?;
    Ok(out.into())
}

fn append(out: &mut String, text: &str, budget: &mut Budget) -> Result<(), Error> {
    budget.grow(text.len())?;
    out.push_str(text);
    Ok(())
}

/// Appends a string in quotes, with Go's escapes.
fn append_quoted(out: &mut String, text: &str, budget: &mut Budget) -> Result<(), Error> {
    out.push('"');
    budget.work(text.len() as u64 / 8)?;
    for letter in text.chars() {
        let code = u32::from(letter);
        let escaped = match letter {
            '\u{7}' => "\\a".to_owned(),
            '\u{8}' => "\\b".to_owned(),
            '\u{b}' => "\\v".to_owned(),
            '\u{c}' => "\\f".to_owned(),
            '\n' | '\r' | '\t' | '\\' | '"' => letter.escape_default().to_string(),
            _ if letter.is_ascii_control() => format!("\\x{code:02x}"),
            _ if letter.is_control() || (letter.is_whitespace() && letter != ' ') => format!("\\u{code:04x}"),
            _ => {
                append(out, letter.encode_utf8(&mut [0; 4]), budget)?;
                continue;
            }
        };
        append(out, &escaped, budget)?;
    }
    append(out, "\"", budget)
}

fn clause_error(why: &str) -> Error {
    Error::new(format!("could not parse formatting clause: {why}"))
}

fn precision(rest: &mut &str) -> Result<usize, Error> {
    let Some(digits) = rest.strip_prefix('.') else { return Ok(6) };
    let length = digits.bytes().take_while(u8::is_ascii_digit).count();
    let (digits, after) = digits.split_at(length);
    *rest = after;
    match digits.parse() {
        Ok(precision) if precision <= MAX_PRECISION => Ok(precision),
        _ => Err(clause_error(&format!("precision must be a number up to {MAX_PRECISION}"))),
    }
}

fn special(value: f64) -> Option<String> {
    match value {
        _ if value.is_nan() => Some("NaN".to_owned()),
        _ if value.is_infinite() => Some(if value > 0.0 { "Infinity" } else { "-Infinity" }.to_owned()),
        _ => None,
    }
}

fn type_error(clause: &str, takes: &str, value: &Value) -> Error {
    let found = value.type_name();
    Error::new(format!("error during formatting: {clause} clause can only be used on {takes}, was given {}", &*found))
}

fn number(clause: char, precision: usize, value: &Value) -> Result<String, Error> {
    let signed = |text: String, negative: bool| if negative { format!("-{text}") } else { text };
    let radix = |value: u64| match clause {
        'b' => format!("{value:b}"),
        'o' => format!("{value:o}"),
        'x' => format!("{value:x}"),
        _ => format!("{value:X}"),
    };
    Ok(match (clause, value) {
        ('d', Value::Int(_) | Value::Uint(_)) => conversion::display(value),
        ('d', Value::Double(double)) if !double.is_finite() => special(*double).unwrap_or_default(),
        ('d', _) => return Err(type_error("decimal", "integers", value)),
        ('f' | 'e', _) => return real(clause, precision, value),
        ('b', Value::Bool(value)) => u8::from(*value).to_string(),
        (_, Value::Int(value)) => signed(radix(value.unsigned_abs()), *value < 0),
        (_, Value::Uint(value)) => radix(*value),
        ('x', Value::String(text)) => text.bytes().map(|byte| format!("{byte:02x}")).collect(),
        ('X', Value::String(text)) => text.bytes().map(|byte| format!("{byte:02X}")).collect(),
        ('x', Value::Bytes(bytes)) => bytes.iter().map(|byte| format!("{byte:02x}")).collect(),
        ('X', Value::Bytes(bytes)) => bytes.iter().map(|byte| format!("{byte:02X}")).collect(),
        ('b', _) => return Err(type_error("binary", "integers and bools", value)),
        ('o', _) => return Err(type_error("octal", "integers", value)),
        _ => return Err(type_error("hex", "integers, byte buffers, and strings", value)),
    })
}

fn real(clause: char, precision: usize, value: &Value) -> Result<String, Error> {
    #[expect(clippy::cast_precision_loss, reason = "the clause formats a double")]
    let double = match value {
        Value::Double(value) => *value,
        Value::Int(value) => *value as f64,
        Value::Uint(value) => *value as f64,
        _ => {
            let clause = if clause == 'f' { "fixed-point" } else { "scientific" };
            return Err(type_error(clause, "doubles", value));
        }
    };
    Ok(special(double).unwrap_or_else(|| {
        if clause == 'f' { format!("{double:.precision$}") } else { pad_exponent(&format!("{double:.precision$e}")) }
    }))
}

fn write_value(value: &Value, out: &mut String, depth: usize, budget: &mut Budget) -> Result<(), Error> {
    budget.work(1)?;
    if depth > MAX_DEPTH {
        return Err(Error::new("value is nested too deeply"));
    }
    match value {
        Value::Null => append(out, "null", budget),
        // Inside a list or map, values are written as CEL literals.
        Value::String(text) if depth > 0 => append_quoted(out, text, budget),
        Value::Bytes(bytes) if depth > 0 => {
            out.push('b');
            append_quoted(out, &String::from_utf8_lossy(bytes), budget)
        }
        Value::Double(double) if depth > 0 && double.is_finite() => append(out, &format!("{double:.6}"), budget),
        Value::Double(double) if depth > 0 && double.is_nan() => append_quoted(out, "NaN", budget),
        Value::Double(double) if depth > 0 => append_quoted(out, if *double > 0.0 { "+Inf" } else { "-Inf" }, budget),
        Value::Duration(_) if depth > 0 => append(out, &format!("duration({:?})", conversion::display(value)), budget),
        Value::Timestamp(_) if depth > 0 => {
            append(out, &format!("timestamp({:?})", conversion::display(value)), budget)
        }
        Value::String(text) => append(out, text, budget),
        Value::Type(name) => append(out, name, budget),
        Value::Bytes(bytes) => append(out, &String::from_utf8_lossy(bytes), budget),
        Value::Double(double) => append(out, &special(*double).unwrap_or_else(|| double.to_string()), budget),
        Value::List(list) => {
            out.push('[');
            for (n, value) in list.iter().enumerate() {
                out.push_str(if n > 0 { ", " } else { "" });
                write_value(&value, out, depth + 1, budget)?;
            }
            append(out, "]", budget)
        }
        Value::Map(map) => write_map(map, out, depth, budget),
        value => match conversion::plain(value) {
            Some(text) => append(out, &text, budget),
            None => Err(type_error(
                "string",
                "strings, bools, bytes, ints, doubles, maps, lists, types, durations, and timestamps",
                value,
            )),
        },
    }
}

/// Writes the entries sorted by the string form of their keys.
fn write_map(map: &Map, out: &mut String, depth: usize, budget: &mut Budget) -> Result<(), Error> {
    budget.grow(map.len() * 2 * size_of::<Value>())?;
    let mut entries = Vec::new();
    for (key, value) in map.iter() {
        let mut literal = String::new();
        write_value(&key, &mut literal, depth + 1, budget)?;
        entries.push((literal, value));
    }
    entries.sort_by(|(a, _), (b, _)| a.cmp(b));
    out.push('{');
    for (n, (key, value)) in entries.iter().enumerate() {
        out.push_str(if n > 0 { ", " } else { "" });
        append(out, key, budget)?;
        out.push(':');
        write_value(value, out, depth + 1, budget)?;
    }
    append(out, "}", budget)
}
