//! Parses a rule's `fieldPath`, such as `.spec.ports` or `.labels['a.b/c']`, relative to the rule's node.

use serde_json::Value;

/// The path as errors show it; `None` when it leads to no field of the schema.
pub(super) fn normalized(path: &str, schema: &Value) -> Option<String> {
    let (mut at, mut shown, mut rest) = (schema, String::new(), path);
    while !rest.is_empty() {
        let (name, behind) = step(rest)?;
        rest = behind;
        if let Some(properties) = at["properties"].as_object() {
            at = properties.get(&name)?;
            if !shown.is_empty() {
                shown.push('.');
            }
            shown.push_str(&name);
        } else {
            at = Some(&at["additionalProperties"]).filter(|values| values.is_object())?;
            shown.extend(["[", name.as_str(), "]"]);
        }
    }
    Some(shown)
}

/// Splits a path into its first name and the remainder.
fn step(path: &str) -> Option<(String, &str)> {
    let Some(quoted) = path.strip_prefix("['") else {
        let name = path.strip_prefix('.')?;
        let end = name.find(['.', '[', ']']).unwrap_or(name.len());
        return Some((name[..end].to_owned(), &name[end..])).filter(|(name, _)| !name.is_empty());
    };
    let mut name = String::new();
    let mut letters = quoted.char_indices();
    while let Some((at, letter)) = letters.next() {
        match letter {
            '\'' => return Some((name, quoted[at..].strip_prefix("']")?)),
            '\\' => name.push(unescaped(letters.next()?.1)?),
            other => name.push(other),
        }
    }
    None
}

fn unescaped(letter: char) -> Option<char> {
    Some(match letter {
        'a' => '\u{7}',
        'b' => '\u{8}',
        'f' => '\u{c}',
        'n' => '\n',
        'r' => '\r',
        't' => '\t',
        'v' => '\u{b}',
        '\'' | '\\' => letter,
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn paths_must_name_schema_fields() {
        let schema = json!({"type": "object", "properties": {
            "spec": {"type": "object", "properties": {"a.b": {"type": "string"}}},
            "labels": {"type": "object", "additionalProperties": {"type": "string"}},
            "list": {"type": "array", "items": {"type": "string"}},
        }});
        for (path, expected) in [
            (".spec", Some("spec")),
            (".spec['a.b']", Some("spec.a.b")),
            ("['spec']['a.b']", Some("spec.a.b")),
            (".labels['it\\'s']", Some("labels[it's]")),
            (".labels.x", Some("labels[x]")),
            (".nothing", None),
            (".list[0]", None),
            ("spec", None),
            (".spec['a.b", None),
            (".spec.", None),
        ] {
            assert_eq!(normalized(path, &schema).as_deref(), expected, "{path}");
        }
    }
}
