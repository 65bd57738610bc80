//! KYAML for `-o kyaml`: an unambiguous subset of YAML. Strings are quoted, lists and maps use brackets, and
//! indentation is not significant.

use objects::yaml::emit::{escaped, resolves_to_non_string};
use serde_json::Value;

use crate::cli::flags::boolean;

pub(crate) fn write(value: &Value) -> String {
    let mut text = "---\n".to_owned();
    put(&mut text, value, 0);
    text.push('\n');
    text
}

fn begin(text: &mut String, level: usize) {
    text.extend(std::iter::repeat_n("  ", level));
}

fn put(text: &mut String, value: &Value, level: usize) {
    match value {
        Value::Object(members) if !members.is_empty() => {
            text.push_str("{\n");
            for (name, member) in members {
                begin(text, level + 1);
                text.push_str(&if needs_quotes(name) { quoted(name) } else { name.clone() });
                text.push_str(": ");
                put(text, member, level + 1);
                text.push_str(",\n");
            }
            begin(text, level);
            text.push('}');
        }
        // Put the brackets of a list and of its items on the same line.
        Value::Array(items) if items.iter().all(|item| item.is_object() || item.is_array()) => {
            text.push('[');
            for (at, item) in items.iter().enumerate() {
                text.push_str(if at > 0 { ", " } else { "" });
                put(text, item, level);
            }
            text.push(']');
        }
        Value::Array(items) => {
            text.push_str("[\n");
            for item in items {
                begin(text, level + 1);
                put(text, item, level + 1);
                text.push_str(",\n");
            }
            begin(text, level);
            text.push(']');
        }
        Value::String(content) if content.contains('\n') => lines(text, content, level + 1),
        Value::String(content) => text.push_str(&quoted(content)),
        other => text.push_str(&other.to_string()),
    }
}

fn quoted(content: &str) -> String {
    format!("\"{}\"", content.chars().map(escaped).collect::<String>())
}

/// Writes a multi-line string with one output line per line. A trailing backslash continues the string, and leading
/// spaces are ignored unless the first is escaped.
fn lines(text: &mut String, content: &str, level: usize) {
    text.push_str("\"\\\n");
    for line in content.split_inclusive('\n') {
        begin(text, level);
        text.push(if line.starts_with(' ') { '\\' } else { ' ' });
        text.extend(line.chars().map(escaped));
        text.push_str("\\\n");
    }
    begin(text, level);
    text.push('"');
}

/// Whether an unquoted key would be ambiguous.
fn needs_quotes(name: &str) -> bool {
    let is_plain = |character: char| character.is_alphanumeric() || character == '_';
    let inner = name.trim_matches(is_plain);
    let ends_plainly = name.starts_with(is_plain) && name.ends_with(is_plain);
    let is_simple = ends_plainly && inner.chars().all(|character| is_plain(character) || "-./".contains(character));
    !is_simple || resolves_to_non_string(name) || boolean(name).is_ok() || name.parse::<f64>().is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn matches_upstream_and_is_valid_yaml() {
        let value = json!({
            "apiVersion": "v1", "data": {"a.b/c-d": "no", "e": "one\n  two\n\nthree", "no": "x\""}, "empty": [{}, []],
            "spec": {"containers": [{"args": ["a", 1]}, {"tty": true}]},
        });
        let text = "---
{
  apiVersion: \"v1\",
  data: {
    a.b/c-d: \"no\",
    e: \"\\
       one\\n\\
      \\  two\\n\\
       \\n\\
       three\\
      \",
    \"no\": \"x\\\"\",
  },
  empty: [{}, []],
  spec: {
    containers: [{
      args: [
        \"a\",
        1,
      ],
    }, {
      tty: true,
    }],
  },
}
";
        assert_eq!(write(&value), text);
        let read = objects::yaml::single(text).unwrap().unwrap().value(None).unwrap();
        assert_eq!(read, value);
    }

    #[test]
    fn quotes_ambiguous_keys() {
        assert!(
            ["", "y", "t", "1", "1e5", "nan", "2001-01-01", "-a", "a.", "a b", "a:b"].into_iter().all(needs_quotes)
        );
        assert!(!["a", "a-b", "app.kubernetes.io/name", "_x", "v1"].into_iter().any(needs_quotes));
    }
}
