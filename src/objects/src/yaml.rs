//! YAML parsing compatible with `kubectl`, for request bodies, the manifests directory and, through [`Node`], rk's
//! configuration.
//!
//! [`text`] decodes the file's encoding, [`documents`] splits it, and [`read`] builds a [`Node`] that keeps the
//! original spelling and line numbers. [`Node::value`] converts to JSON by upstream's YAML 1.1 rules (`0755` is a
//! number, `yes` a boolean), except where the schema expects a string. Depth and alias expansion are bounded during
//! parsing.

mod compose;
mod document;
#[doc(hidden)]
pub mod emit;
mod encoding;
mod node;
mod scalar;
mod typed;

use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::schema::Schema;
pub use compose::read;
pub use document::{Document, documents};
pub use encoding::{lossy_text, text};
pub use node::{Kind, Node};
pub use scalar::Scalar;

/// Maximum nesting depth.
pub const MAX_LEVELS: usize = 128;

/// What is wrong with a document, and where.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("line {line}: {reason}")]
    Syntax { line: usize, reason: String },
    #[error("line {line}: invalid UTF-8: save the file as UTF-8")]
    Encoding { line: usize },
    #[error("line {line}: recursion limit exceeded")]
    Depth { line: usize },
    #[error("line {line}: document contains excessive aliasing")]
    Aliasing { line: usize },
    #[error("line {line}: an alias refers to a value that contains it")]
    Circle { line: usize },
    #[error("line {line}: a mapping or list cannot be a key; is this a template that was not filled in?")]
    Key { line: usize },
    #[error("line {line}: map merge requires map or sequence of maps as the value")]
    Merge { line: usize },
    #[error("line {line}: {text} cannot be represented as a JSON number")]
    Infinite { line: usize, text: String },
    #[error("line {line}: expected {what}")]
    Expected { line: usize, what: &'static str },
    #[error("line {line}: key \"{key}\" already set in map")]
    Duplicate { line: usize, key: String },
    #[error("line {line}: only one YAML document is allowed: remove the --- before this line")]
    Second { line: usize },
    #[error("line {line}: {}{reason}", path_prefix(.place))]
    Misfit { line: usize, place: String, reason: String },
}

fn path_prefix(place: &str) -> String {
    if place.is_empty() { String::new() } else { format!("{place}: ") }
}

/// The single document of a configuration file, or `None` if it is empty. Extra separators are ignored.
pub fn single(text: &str) -> Result<Option<Node<'_>>, Error> {
    let mut found = None;
    for part in documents(text) {
        for node in read(part.text, part.first_line).map_err(with_hint)?.into_iter().filter(|node| !node.is_null()) {
            if found.is_some() {
                return Err(Error::Second { line: part.first_line });
            }
            if let Some(twice) = node.duplicate() {
                return Err(twice);
            }
            found = Some(node);
        }
    }
    Ok(found)
}

/// Adds a hint for common mistakes, such as `oidc-groups-prefix: oidc:`.
fn with_hint(error: Error) -> Error {
    match error {
        Error::Syntax { line, reason } if reason.starts_with("mapping values are not allowed") => {
            let reason = format!(
                "{reason}: a value that ends with a colon, or contains a colon followed by a space, needs quotes"
            );
            Error::Syntax { line, reason }
        }
        Error::Syntax { line, reason } if reason.starts_with("tabs disallowed") => {
            Error::Syntax { line, reason: "tabs are not allowed: indent this line with spaces".to_owned() }
        }
        error => error,
    }
}

/// Decodes a configuration file. An empty file sets nothing.
pub fn configuration<T: DeserializeOwned + Default>(file: &str) -> Result<T, Error> {
    let file = text(file.as_bytes())?;
    match single(&file)? {
        Some(document) => typed::typed(&document, false),
        None => Ok(T::default()),
    }
}

/// Decodes a configuration file with case-insensitive field names, as upstream does: `nameprefix` matches `namePrefix`.
pub fn configuration_in_any_case<T: DeserializeOwned + Default>(file: &str) -> Result<T, Error> {
    let file = text(file.as_bytes())?;
    match single(&file)? {
        Some(document) => typed::typed(&document, true),
        None => Ok(T::default()),
    }
}

/// The first document of a request's body, of a kind with this schema.
pub fn parse(yaml: &[u8], schema: &Schema) -> Result<Value, Error> {
    match read(&text(yaml)?, 1)?.first() {
        Some(document) => document.value(Some(schema)),
        None => Ok(Value::Null),
    }
}

/// As [`parse`], with the first key that a mapping of the document has twice, worded as upstream's YAML library words
/// it.
pub fn parse_strictly(yaml: &[u8], schema: &Schema) -> Result<(Value, Option<String>), Error> {
    match read(&text(yaml)?, 1)?.first() {
        Some(document) => {
            Ok((document.value(Some(schema))?, document.duplicate().map(|error| duplicate_key_message(&error))))
        }
        None => Ok((Value::Null, None)),
    }
}

/// The first duplicate key in a document that was already parsed, for example as JSON. Returns `None` if it is not
/// valid YAML.
pub fn duplicate_key(yaml: &[u8]) -> Option<String> {
    let text = text(yaml).ok()?;
    let error = read(&text, 1).ok()?.first()?.duplicate()?;
    Some(duplicate_key_message(&error))
}

fn duplicate_key_message(duplicate: &Error) -> String {
    format!("yaml: unmarshal errors:\n  {duplicate}")
}

/// Tests of scalar resolution, encodings and parser limits.
#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn value(yaml: &str) -> Value {
        parse(yaml.as_bytes(), &Schema::default()).unwrap()
    }

    fn pod(yaml: &str) -> Value {
        let schema = crate::schema::definition("io.k8s.api.core.v1.Pod").unwrap();
        parse(yaml.as_bytes(), schema).unwrap()
    }

    #[test]
    fn scalars_resolve_as_in_kubectl() {
        for (word, expected) in [
            ("0755", json!(493)),
            ("-0755", json!(-493)),
            ("0o17", json!(15)),
            ("0x1F", json!(31)),
            ("0b11", json!(3)),
            ("1_000", json!(1000)),
            ("089", json!(89)),
            ("+12", json!(12)),
            ("12e4", json!(120_000)),
            ("1.0", json!(1)),
            ("1.5", json!(1.5)),
            (".5", json!(0.5)),
            ("18446744073709551615", json!(u64::MAX)),
            ("yes", json!(true)),
            ("Off", json!(false)),
            ("~", Value::Null),
            ("", Value::Null),
            ("\"yes\"", json!("yes")),
            ("'0755'", json!("0755")),
            ("!!str 12", json!("12")),
            ("!!binary aGk=", json!("hi")),
            ("!own 12", json!("12")),
            ("_7", json!("_7")),
            ("0b2", json!("0b2")),
            ("1e400", json!("1e400")),
            ("12:30", json!("12:30")),
            ("1.2.3", json!("1.2.3")),
            ("2001-12-14", json!("2001-12-14")),
            ("+-1", json!("+-1")),
        ] {
            assert_eq!(value(&format!("a: {word}\n")), json!({"a": expected}), "{word}");
        }
        assert_eq!(
            parse(b"a: 1\nb: .inf\n", &Schema::default()).unwrap_err().to_string(),
            "line 2: .inf cannot be represented as a JSON number"
        );
    }

    #[test]
    fn yaml_1_1_scalar_stays_string_in_string_field() {
        let object = pod("metadata: {labels: {on: on, mode: 0755}}\nspec: {hostNetwork: on, nodeName: no}\n");
        let expected = json!({"metadata": {"labels": {"on": "on", "mode": "0755"}}, "spec": {"hostNetwork": true, "nodeName": "no"}});
        assert_eq!(object, expected);
        // A value that is a number in every YAML version is rejected for a string field, as upstream does.
        assert_eq!(pod("metadata: {labels: {a: 1}}"), json!({"metadata": {"labels": {"a": 1}}}));
    }

    #[test]
    fn keys_are_literal_strings() {
        assert_eq!(value("9000: a\n1.50: b\nyes: c\n"), json!({"9000": "a", "1.50": "b", "yes": "c"}));
        let refused = parse(b"a: 1\nb: {{ .Values.b }}\n", &Schema::default()).unwrap_err().to_string();
        assert!(refused.starts_with("line 2: ") && refused.contains("template"), "{refused}");
    }

    #[test]
    fn supports_merge_keys() {
        let base = "base: &b {x: 1, z: 2}\n";
        for (map, expected) in [
            ("{<<: *b, x: 9}", json!({"x": 9, "z": 2})),
            ("{x: 9, <<: *b}", json!({"x": 1, "z": 2})),
            ("{<<: [*b, {x: 7, w: 3}]}", json!({"x": 1, "z": 2, "w": 3})),
            ("{'<<': *b}", json!({"<<": {"x": 1, "z": 2}})),
        ] {
            assert_eq!(value(&format!("{base}a: {map}\n"))["a"], expected, "{map}");
        }
        assert!(parse(b"a: {<<: 3}", &Schema::default()).unwrap_err().to_string().contains("map merge"));
    }

    #[test]
    fn reads_utf8_and_utf16() {
        let plain = "a: ä\r\nb: |\r\n  x\r\n  y\r\n";
        let expected = json!({"a": "ä", "b": "x\ny\n"});
        let units = |order: fn(u16) -> [u8; 2], mark: &str| -> Vec<u8> {
            format!("{mark}{plain}").encode_utf16().flat_map(order).collect()
        };
        for bytes in [
            plain.as_bytes().to_vec(),
            format!("\u{feff}{plain}").into_bytes(),
            units(u16::to_le_bytes, "\u{feff}"),
            units(u16::to_be_bytes, "\u{feff}"),
            units(u16::to_le_bytes, ""),
            units(u16::to_be_bytes, ""),
        ] {
            assert_eq!(parse(&bytes, &Schema::default()).unwrap(), expected, "{bytes:x?}");
            assert!(lossy_text(&bytes).starts_with("a: "));
        }
        assert_eq!(text(b"a: 1\nb: \xe4\n").unwrap_err(), Error::Encoding { line: 2 });
        assert_eq!(lossy_text(b"# \xe4\na: 1\n"), "# \u{fffd}\na: 1\n");
    }

    #[test]
    fn lines_may_end_in_cr() {
        let file = "# comment\na: |\n  x\n  y\n---\n\u{feff}# comment\nb: 2\n";
        for end in ["\r", "\r\n"] {
            let saved = file.replace('\n', end);
            let expected = [(1, json!({"a": "x\ny\n"})), (5, json!({"b": 2}))];
            assert_eq!(parts(&text(saved.as_bytes()).unwrap()), expected, "{end:?}");
            assert_eq!(parts(&lossy_text(saved.as_bytes())), expected, "{end:?}");
        }
        assert_eq!(text(b"a: 1\r\nb: 2\rc: \xe4\r").unwrap_err(), Error::Encoding { line: 3 });
    }

    fn parts(file: &str) -> Vec<(usize, Value)> {
        let value = |part: &Document<'_>| read(part.text, part.first_line).unwrap()[0].value(None).unwrap();
        documents(file).iter().map(|part| (part.first_line, value(part))).collect()
    }

    #[test]
    fn ignores_extra_separators() {
        let file = "---\n---\na: 1\n--- # next\n# only a comment\n---\n%YAML 1.1\n---\nb: 2\n...\n---\n";
        let found: Vec<_> = parts(file).into_iter().map(|(_, value)| value).collect();
        assert_eq!(found, [json!({"a": 1}), json!({"b": 2})]);
        assert_eq!(parts("a: 1\n--- {b: 2}\n"), [(1, json!({"a": 1})), (2, json!({"b": 2}))]);
        assert!(documents("").is_empty() && documents("---\r\n---\r\n# x").is_empty());
    }

    #[test]
    fn json_objects_need_no_separator() {
        let file = "{\"a\": \"\\ud83d\\ude00\"}\n{\n\t\"b\": \"\\/\"\n}\n";
        assert_eq!(parts(file), [(1, json!({"a": "😀"})), (1, json!({"b": "/"}))]);
        assert_eq!(parts("{a: 1}\n---\nb: 2\n"), [(1, json!({"a": 1})), (2, json!({"b": 2}))]);
    }

    #[test]
    fn line_numbers_are_relative_to_the_file() {
        let part = documents("a: 1\n---\n\nb:\n- 1\n- [2\nc: 3\n---\nd: 4\n")[1];
        assert!(matches!(read(part.text, part.first_line), Err(Error::Syntax { line: 6..=8, .. })));
        let part = documents("a: 1\n---\n\nb:\n  c: 2\n")[1];
        assert_eq!(read(part.text, part.first_line).unwrap()[0].at(&["b", "c"]).unwrap().line, 5);
    }

    #[test]
    fn flow_form_preserves_meaning() {
        let yaml = "metadata: {name: a, uid: x, labels: {on: on}}\nspec: {hostNetwork: on, priority: 1_0, containers: [{name: \"yes\", args: [], env: {}}]}\n";
        let nodes = read(yaml, 1).unwrap();
        let flow = nodes[0].flow(&|path| path != ["metadata", "uid"]).unwrap();
        assert!(!flow.contains("uid") && !flow.contains('\n'), "{flow}");
        let mut expected = pod(yaml);
        expected["metadata"].as_object_mut().unwrap().remove("uid");
        assert_eq!(pod(&flow), expected);
    }

    #[test]
    fn expands_aliases() {
        let yaml = "a: &x {b: 1}\nc: *x\nd:\n- &y text\n- *y\n";
        assert_eq!(value(yaml), json!({"a": {"b": 1}, "c": {"b": 1}, "d": ["text", "text"]}));
    }

    #[test]
    fn limits_alias_expansion() {
        let list = |item: &str, count: usize| format!("[{}]", vec![item; count].join(","));
        let long = format!("a: &a {}\nb: {}\n", list("x", 1_000), list("*a", 1_000));
        let text = format!("a: &a {}\nb: {}\n", "x".repeat(10_000), list("*a", 1_000));
        let merged = format!("a: &a {{x: {}}}\nb: {}\n", list("x", 1_000), list("{<<: *a}", 1_000));
        let laughs = (1..9).fold(format!("a0: &a0 {}\n", list("x", 9)), |yaml, n| {
            format!("{yaml}a{n}: &a{n} {}\n", list(&format!("*a{}", n - 1), 9))
        });
        for yaml in [long, text, merged, laughs] {
            let refused = read(&yaml, 1).unwrap_err().to_string();
            assert!(refused.contains("document contains excessive aliasing"), "{refused}");
        }
        assert!(read("a: &a [*a]", 1).is_err());
        // Each anchor is within the depth limit, but their combination is not.
        let nested = |n: usize| format!("a{n}: &a{n} {}*a{}{}\n", "[".repeat(20), n - 1, "]".repeat(20));
        let deep = (1..9).fold("a0: &a0 [x]\n".to_owned(), |yaml, n| yaml + &nested(n));
        assert!(matches!(read(&deep, 1), Err(Error::Depth { .. })));
    }

    #[test]
    fn rejects_deep_nesting_early() {
        let begun = std::time::Instant::now();
        for deep in ["[", "{", "[? ", "[a, ", "- "] {
            assert!(read(&deep.repeat(1_000_000), 1).is_err(), "{deep}");
        }
        assert!(begun.elapsed().as_secs() < 20, "{:?}", begun.elapsed());
        let levels = |count: usize| ["[".repeat(count), "]".repeat(count)].concat();
        assert!(read(&levels(MAX_LEVELS), 1).is_ok());
        assert!(read(&levels(MAX_LEVELS + 1), 1).is_err());
        let texts = format!("a: |\n  {}\nb: \"{}\"\n", "[31m ".repeat(1_000), "{".repeat(1_000));
        assert!(read(&texts, 1).is_ok(), "brackets in texts are no lists");
    }

    #[test]
    fn reports_duplicate_key_with_its_line() {
        let found = duplicate_key(b"\nkind: A\nspec:\n  ports:\n  - port: 1\n    name: x\n    port: 2\n");
        assert_eq!(found.as_deref(), Some("yaml: unmarshal errors:\n  line 7: key \"port\" already set in map"));
        assert_eq!(duplicate_key(b"a: {b: 1, c: null}\nd: {b: [1.5, true, -2]}\n"), None);
        assert_eq!(duplicate_key(b"a: ["), None);
        let (value, twice) = parse_strictly(b"a: 1\na: 2\n", &Schema::default()).unwrap();
        assert_eq!((value, twice), (serde_json::json!({"a": 2}), duplicate_key(b"a: 1\na: 2\n")));
        assert_eq!(duplicate_key(br#"{"a": 1, "a": 2}"#).map(|text| text.contains("line 1")), Some(true));
    }
}
