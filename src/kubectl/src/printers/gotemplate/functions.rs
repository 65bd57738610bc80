//! Template functions and value formatting.

use std::borrow::Cow;
use std::cmp::Ordering;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;

/// All function names. The evaluator implements `and` and `or` itself, because they short-circuit.
pub(super) const NAMES: [&str; 20] = [
    "and",
    "or",
    "not",
    "eq",
    "ne",
    "lt",
    "le",
    "gt",
    "ge",
    "index",
    "slice",
    "len",
    "print",
    "println",
    "printf",
    "html",
    "js",
    "urlquery",
    "exists",
    "base64decode",
];

type Args<'a, 'v> = &'a [Cow<'v, Value>];

pub(super) fn call(name: &str, args: Args<'_, '_>) -> Result<Value, String> {
    let one = || match args {
        [only] => Ok(&**only),
        _ => Err(format!("wrong number of args: want 1 got {}", args.len())),
    };
    let texts = || args.iter().map(|arg| printed(arg)).collect::<Vec<_>>();
    Ok(match name {
        "not" => (!super::is_true(one()?)).into(),
        "eq" | "ne" | "lt" | "le" | "gt" | "ge" => compared(name, args)?.into(),
        "index" => index(args)?,
        "exists" => index(args).is_ok_and(|found| !found.is_null()).into(),
        "slice" => slice(args)?,
        "len" => match one()? {
            Value::String(text) => text.len().into(),
            Value::Array(items) => items.len().into(),
            Value::Object(members) => members.len().into(),
            other => return Err(format!("len of type {}", printed(other))),
        },
        "print" => texts().concat().into(),
        "println" => format!("{}\n", texts().join(" ")).into(),
        "printf" => format(args)?.into(),
        "base64decode" => {
            let bytes = STANDARD.decode(printed(one()?)).map_err(|error| error.to_string())?;
            String::from_utf8_lossy(&bytes).into_owned().into()
        }
        "html" => {
            escaped(&texts().concat(), &[("&", "&amp;"), ("<", "&lt;"), (">", "&gt;"), ("\"", "&#34;"), ("'", "&#39;")])
        }
        "js" => escaped(&texts().concat(), &[("\\", "\\\\"), ("'", "\\'"), ("\"", "\\\""), ("\n", "\\u000A")]),
        "urlquery" => crate::transport::api::segment(&texts().concat()).replace("%20", "+").into(),
        _ => return Err("no such function".to_owned()),
    })
}

fn escaped(text: &str, signs: &[(&str, &str)]) -> Value {
    signs.iter().fold(text.to_owned(), |text, (sign, instead)| text.replace(sign, instead)).into()
}

fn order(left: &Value, right: &Value) -> Option<Ordering> {
    match (left, right) {
        (Value::String(left), Value::String(right)) => Some(left.cmp(right)),
        (Value::Bool(left), Value::Bool(right)) => Some(left.cmp(right)),
        _ => left.as_f64()?.partial_cmp(&right.as_f64()?),
    }
}

/// `eq` is true if the first argument equals any of the others.
fn compared(name: &str, args: Args<'_, '_>) -> Result<bool, String> {
    let [first, others @ ..] = args else { return Err("missing argument for comparison".to_owned()) };
    let [second, ..] = others else { return Err("missing argument for comparison".to_owned()) };
    let same = |other: &Cow<'_, Value>| first == other || order(first, other) == Some(Ordering::Equal);
    match name {
        "eq" => return Ok(others.iter().any(same)),
        "ne" => return Ok(!same(second)),
        _ => {}
    }
    let order = order(first, second).ok_or("incompatible types for comparison")?;
    Ok(match name {
        "lt" => order.is_lt(),
        "le" => order.is_le(),
        "gt" => order.is_gt(),
        _ => order.is_ge(),
    })
}

fn as_index(value: &Value) -> Option<usize> {
    value.as_u64().and_then(|at| usize::try_from(at).ok())
}

fn index(args: Args<'_, '_>) -> Result<Value, String> {
    let Some((first, path)) = args.split_first() else { return Err("index of untyped nil".to_owned()) };
    let mut value = &**first;
    for key in path {
        value = match (value, &**key) {
            (Value::Object(members), Value::String(name)) => members.get(name).unwrap_or(&Value::Null),
            (Value::Array(items), at) => {
                let out = || format!("index out of range: {}", printed(at));
                as_index(at).and_then(|at| items.get(at)).ok_or_else(out)?
            }
            (Value::Null, _) => return Err("index of untyped nil".to_owned()),
            (other, key) => return Err(format!("can't index {} with {}", printed(other), printed(key))),
        };
    }
    Ok(value.clone())
}

fn slice(args: Args<'_, '_>) -> Result<Value, String> {
    let Some((value, bounds)) = args.split_first() else { return Err("slice of untyped nil".to_owned()) };
    let bounds: Vec<usize> = bounds
        .iter()
        .map(|bound| as_index(bound).ok_or("slice bounds must be non-negative integers"))
        .collect::<Result<_, _>>()?;
    let from = bounds.first().copied().unwrap_or(0);
    let out = || "index out of range".to_owned();
    match &**value {
        Value::String(text) => {
            let to = bounds.get(1).copied().unwrap_or(text.len());
            text.get(from..to).map(Value::from).ok_or_else(out)
        }
        Value::Array(items) => {
            let to = bounds.get(1).copied().unwrap_or(items.len());
            items.get(from..to).map(Value::from).ok_or_else(out)
        }
        other => Err(format!("can't slice item of type {}", printed(other))),
    }
}

/// Formats a value as Go does: `map[a:b]`, `[a b]`, `1e+06`.
pub(super) fn printed(value: &Value) -> String {
    match value {
        Value::Null => "<no value>".to_owned(),
        Value::String(text) => text.clone(),
        Value::Number(number) => number.as_f64().map_or_else(|| number.to_string(), float),
        Value::Bool(value) => value.to_string(),
        Value::Array(items) => format!("[{}]", items.iter().map(inner).collect::<Vec<_>>().join(" ")),
        Value::Object(members) => {
            let members: Vec<_> = members.iter().map(|(name, value)| format!("{name}:{}", inner(value))).collect();
            format!("map[{}]", members.join(" "))
        }
    }
}

fn inner(value: &Value) -> String {
    if value.is_null() { "<nil>".to_owned() } else { printed(value) }
}

/// Templates see all numbers as floats, so numbers from one million up are printed with an exponent.
fn float(number: f64) -> String {
    let scientific = format!("{number:e}");
    let (digits, exponent) = scientific.split_once('e').unwrap_or((&scientific, "0"));
    let exponent: i32 = exponent.parse().unwrap_or_default();
    if (-4..6).contains(&exponent) {
        return number.to_string();
    }
    let sign = if exponent < 0 { '-' } else { '+' };
    format!("{digits}e{sign}{:02}", exponent.abs())
}

/// `%-10s`, `%03d`, `%q`, `%v`, `%%`.
fn format(args: Args<'_, '_>) -> Result<String, String> {
    let Some((form, values)) = args.split_first() else {
        return Err("wrong number of args: want at least 1 got 0".to_owned());
    };
    let form = form.as_str().ok_or("wrong type for value; expected string")?;
    let (mut text, mut rest, mut values) = (String::new(), form, values.iter());
    while let Some((before, after)) = rest.split_once('%') {
        text.push_str(before);
        let end = after.find(|sign: char| sign.is_ascii_alphabetic() || sign == '%').ok_or("missing verb after %")?;
        let (options, verb) = (&after[..end], &after[end..=end]);
        rest = &after[end + 1..];
        if verb == "%" {
            text.push('%');
            continue;
        }
        let Some(value) = values.next() else {
            text.push_str(&format!("%!{verb}(MISSING)"));
            continue;
        };
        let (width, precision) = options.split_once('.').unwrap_or((options, ""));
        text.push_str(&padded(&shown(verb, value, precision.parse().ok()), width));
    }
    text.push_str(rest);
    Ok(text)
}

fn shown(verb: &str, value: &Value, precision: Option<usize>) -> String {
    match (verb, value.as_f64()) {
        ("q", _) => Value::from(printed(value)).to_string(),
        ("d", Some(number)) => format!("{number:.0}"),
        ("f", Some(number)) => {
            let places = precision.unwrap_or(6).min(MAX_WIDTH);
            format!("{number:.places$}")
        }
        ("s", _) if precision.is_some() => printed(value).chars().take(precision.unwrap_or_default()).collect(),
        _ => printed(value),
    }
}

/// The limit on field width and precision.
const MAX_WIDTH: usize = 1000;

fn padded(text: &str, width: &str) -> String {
    let (left, zeros) = (width.contains('-'), width.starts_with('0'));
    let width: usize = width.trim_start_matches(['-', '+', ' ', '0', '#']).parse().unwrap_or(0);
    let missing = width.min(MAX_WIDTH).saturating_sub(text.chars().count());
    match (left, zeros) {
        (true, _) => format!("{text}{}", " ".repeat(missing)),
        (false, true) => format!("{}{text}", "0".repeat(missing)),
        (false, false) => format!("{}{text}", " ".repeat(missing)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn numbers_are_written_as_go_writes_them() {
        for (number, text) in [
            (json!(3), "3"),
            (json!(0), "0"),
            (json!(0.5), "0.5"),
            (json!(999_999), "999999"),
            (json!(1_234_567), "1.234567e+06"),
        ] {
            assert_eq!(printed(&number), text);
        }
        assert_eq!(printed(&json!(0.00001)), "1e-05");
    }

    #[test]
    fn values_are_formatted() {
        let format = |form: &str, value: Value| call("printf", &[Cow::Owned(form.into()), Cow::Owned(value)]).unwrap();
        assert_eq!(format("%5s|", json!("ab")), "   ab|");
        assert_eq!(format("%.1f%%", json!(2.5)), "2.5%");
        assert_eq!(format("%q %s", json!("a")), "\"a\" %!s(MISSING)");
        assert_eq!(format("%d", json!(1_000_000)), "1000000");
    }
}
