//! The CEL conformance cases from `tests/simple/testdata` of <https://github.com/google/cel-spec> (Copyright Google
//! LLC, Apache License 2.0), one JSON object per line. Cases with protocol buffer messages or containers are omitted.

use expressions::internal::Timestamp;
use expressions::internal::Value;
use expressions::{Budget, Environment, Text, Type, limits};
use serde_json::{Value as Json, json};

/// Cases that Kubernetes handles differently or does not support.
const SKIPPED: &[(&str, &str)] = &[
    ("string_ext/format/list support for string", "Kubernetes has version 2 of the strings library"),
    ("string_ext/format/map support for string", "Kubernetes has version 2 of the strings library"),
    ("string_ext/format/map support (all key types)", "Kubernetes has version 2 of the strings library"),
    ("string_ext/format/dyntype NaN/infinity support", "Kubernetes has version 2 of the strings library"),
    ("string_ext/format/dyntype support for maps", "Kubernetes has version 2 of the strings library"),
    ("string_ext/format/dyntype support for lists", "Kubernetes has version 2 of the strings library"),
    ("string_ext/value_errors/indexof_out_of_range", "Kubernetes returns -1"),
    ("string_ext/value_errors/lastindexof_out_of_range", "Kubernetes returns -1"),
    ("timestamps/duration_converters/get_milliseconds", "Kubernetes returns the whole duration"),
    ("string_ext/reverse/", "Kubernetes has version 2 of the strings library"),
];

const EPOCH: jiff::civil::DateTime = jiff::civil::DateTime::constant(1970, 1, 1, 0, 0, 0, 0);

fn value(expected: &Json) -> Value<'static> {
    let Some((kind, value)) = expected.as_object().and_then(|fields| fields.iter().next()) else {
        panic!("{expected}")
    };
    let text = value.as_str().unwrap_or_default().to_owned();
    let nanoseconds = || value[0].as_i64().unwrap() * 1_000_000_000 + value[1].as_i64().unwrap();
    match kind.as_str() {
        "null" => Value::Null,
        "bool" => Value::Bool(value.as_bool().unwrap()),
        "int" => Value::Int(text.parse().unwrap()),
        "uint" => Value::Uint(text.parse().unwrap()),
        "double" => Value::Double(text.parse().unwrap()),
        "string" => text.into(),
        "type" => Value::Type(Text::Shared(text.into())),
        "bytes" => Value::Bytes(
            value.as_array().unwrap().iter().map(|byte| u8::try_from(byte.as_u64().unwrap()).unwrap()).collect(),
        ),
        "duration" => Value::Duration(nanoseconds()),
        "timestamp" => {
            let since = jiff::SignedDuration::from_secs(value[0].as_i64().unwrap());
            let part = jiff::SignedDuration::from_nanos(value[1].as_i64().unwrap());
            Value::Timestamp(Timestamp::in_utc(EPOCH.checked_add(since).unwrap().checked_add(part).unwrap()))
        }
        "list" => value.as_array().unwrap().iter().map(self::value).collect::<Vec<_>>().into(),
        "map" => {
            let entries = value.as_array().unwrap().iter().map(|entry| {
                let key = self::value(&entry[0]);
                (key.as_str().unwrap_or_default().to_owned(), self::value(&entry[1]))
            });
            Value::map(entries)
        }
        other => panic!("{other}"),
    }
}

/// Compares types too: 1 and 1.0 are different results.
fn same(found: &Value, expected: &Json) -> bool {
    match (found, expected.as_object().and_then(|fields| fields.iter().next())) {
        (Value::List(list), Some((kind, values))) if kind == "list" => {
            let values = values.as_array().unwrap();
            list.len() == values.len() && list.iter().zip(values).all(|(found, expected)| same(&found, expected))
        }
        (Value::Map(map), Some((kind, entries))) if kind == "map" => {
            let entries = entries.as_array().unwrap();
            let matches =
                |entry: &Json| map.iter().any(|(key, value)| same(&key, &entry[0]) && same(&value, &entry[1]));
            map.len() == entries.len() && entries.iter().all(matches)
        }
        (Value::Double(found), Some((kind, expected))) if kind == "double" => {
            let expected: f64 = expected.as_str().unwrap().parse().unwrap();
            *found == expected || found.is_nan() && expected.is_nan()
        }
        (Value::Map(_) | Value::List(_) | Value::Double(_), _) => false,
        (found, _) => format!("{:?}", plain(found)) == format!("{:?}", plain(&value(expected))),
    }
}

fn plain<'v>(value: &'v Value) -> (std::mem::Discriminant<Value<'v>>, String) {
    let text = match value {
        Value::String(text) | Value::Type(text) => text.to_string(),
        other => format!("{other:?}"),
    };
    (std::mem::discriminant(value), text)
}

fn run(case: &Json) -> Result<(), String> {
    let empty = serde_json::Map::new();
    let bindings = case["bindings"].as_object().unwrap_or(&empty);
    let mut environment = Environment::new().mixed();
    for name in bindings
        .keys()
        .map(String::as_str)
        .chain(case["declared"].as_array().into_iter().flatten().flat_map(Json::as_str))
    {
        environment = environment.variable(name, Type::DYN);
    }
    let inputs: Vec<_> = bindings.iter().map(|(name, bound)| (name.as_str(), value(bound))).collect();
    let expected_error = case.get("error").is_some();
    let program = match environment.compile(case["expr"].as_str().unwrap()) {
        Ok(program) => program,
        // Some cases assume no type check, but this crate always checks types.
        Err(_) if expected_error || case["unchecked"] == true => return Ok(()),
        Err(error) => return Err(error.to_string()),
    };
    match program.run(&inputs, &mut Budget::new(limits::REQUEST)) {
        Ok(found) if expected_error => Err(format!("no error but {found:?}")),
        Ok(found) if same(&found, &case["value"]) => Ok(()),
        Ok(found) => Err(format!("{found:?}")),
        Err(_) if expected_error => Ok(()),
        Err(error) => Err(error.to_string()),
    }
}

#[test]
fn passes_cel_conformance_cases() {
    let cases: Vec<Json> =
        include_str!("conformance.jsonl").lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert!(cases.len() > 1000);
    let mut wrong = Vec::new();
    for case in &cases {
        let name = case["name"].as_str().unwrap();
        let outcome = run(case);
        match SKIPPED.iter().find(|(known, _)| name.starts_with(known)) {
            Some((known, why)) if *known == name && outcome.is_ok() => {
                wrong.push(format!("{name} holds, in spite of: {why}"))
            }
            Some(_) => {}
            None => wrong.extend(outcome.err().map(|found| {
                format!("{name}: {}: {found}, not {}", case["expr"], case.get("value").unwrap_or(&json!("an error")))
            })),
        }
    }
    assert!(wrong.is_empty(), "{} of {}:\n{}", wrong.len(), cases.len(), wrong.join("\n"));
}
