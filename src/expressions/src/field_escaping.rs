//! Escaping of JSON field names in expressions: `my-field` is `my__dash__field`, and `namespace` is `__namespace__`.

const RESERVED: [&str; 21] = [
    "true",
    "false",
    "null",
    "in",
    "as",
    "break",
    "const",
    "continue",
    "else",
    "for",
    "function",
    "if",
    "import",
    "let",
    "loop",
    "package",
    "namespace",
    "return",
    "var",
    "void",
    "while",
];

const ESCAPES: [(&str, &str); 4] = [("__underscores__", "__"), ("__dot__", "."), ("__dash__", "-"), ("__slash__", "/")];

pub(crate) fn is_reserved(name: &str) -> bool {
    RESERVED.contains(&name)
}

/// Escapes a field name. Returns `None` if expressions cannot access the field.
pub fn escape(name: &str) -> Option<String> {
    if is_reserved(name) {
        return Some(format!("__{name}__"));
    }
    let valid = |letter: u8| letter.is_ascii_alphanumeric() || matches!(letter, b'_' | b'.' | b'-' | b'/');
    if name.is_empty() || name.starts_with(|first: char| first.is_ascii_digit()) || !name.bytes().all(valid) {
        return None;
    }
    let mut escaped = String::with_capacity(name.len());
    let mut rest = name;
    while let Some(letter) = rest.chars().next() {
        let (text, taken) = ESCAPES
            .iter()
            .find(|(_, plain)| rest.starts_with(plain))
            .map_or((&rest[..letter.len_utf8()], letter.len_utf8()), |(escape, plain)| (*escape, plain.len()));
        escaped.push_str(text);
        rest = &rest[taken..];
    }
    Some(escaped)
}

/// Returns the JSON field name, or `None` if an escape is invalid.
pub fn unescape(name: &str) -> Option<String> {
    if let Some(word) = name.strip_prefix("__").and_then(|name| name.strip_suffix("__"))
        && is_reserved(word)
    {
        return Some(word.to_owned());
    }
    let mut plain = String::with_capacity(name.len());
    let mut rest = name;
    while let Some(at) = rest.find("__") {
        plain.push_str(&rest[..at]);
        let (escape, letter) = ESCAPES.iter().find(|(escape, _)| rest[at..].starts_with(escape))?;
        plain.push_str(letter);
        rest = &rest[at + escape.len()..];
    }
    plain.push_str(rest);
    Some(plain)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escapes_and_unescapes_like_upstream() {
        for (plain, escaped) in [
            ("a.a", "a__dot__a"),
            ("CamelCase", "CamelCase"),
            ("a__a", "a__underscores__a"),
            ("a___a", "a__underscores___a"),
            ("a-b/c", "a__dash__b__slash__c"),
            ("namespace", "__namespace__"),
            ("_a", "_a"),
        ] {
            assert_eq!(escape(plain).as_deref(), Some(escaped));
            assert_eq!(unescape(escaped).as_deref(), Some(plain));
        }
        for unnameable in ["", "1a", "a b", "$ref", "é"] {
            assert_eq!(escape(unnameable), None);
        }
        assert_eq!(unescape("a__b__c"), None);
    }
}
