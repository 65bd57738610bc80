//! The content hash suffix of generated names, which makes workloads roll out when the content changes.

use serde_json::{Value, json};
use sha2::{Digest, Sha256};

/// Hashes a ConfigMap or Secret as Kustomize does, ignoring its name.
pub(super) fn content_hash(object: &Value) -> String {
    let or_empty = |field: &str| match &object[field] {
        Value::Null => json!(""),
        value => value.clone(),
    };
    let mut counted = json!({"kind": object["kind"], "name": "", "data": or_empty("data")});
    let further = if object["kind"] == "Secret" { "stringData" } else { "binaryData" };
    if object[further].is_object() {
        counted[further] = object[further].clone();
    }
    if object["kind"] == "Secret" {
        counted["type"] = or_empty("type");
    }
    shortened(&counted)
}

/// Hashes as `kubectl create --append-hash` does, including the name.
pub(crate) fn with_name(object: &Value) -> String {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let data = if object["data"].is_object() { object["data"].clone() } else { json!({}) };
    let mut counted = json!({"kind": object["kind"], "name": text(&object["metadata"]["name"]), "data": data});
    if object["binaryData"].is_object() {
        counted["binaryData"] = object["binaryData"].clone();
    }
    if object["kind"] == "Secret" {
        counted["type"] = text(&object["type"]).into();
    }
    shortened(&counted)
}

fn shortened(counted: &Value) -> String {
    let digest = Sha256::digest(escape_like_go(&counted.to_string()));
    let hex: String = digest.iter().take(5).map(|byte| format!("{byte:02x}")).collect();
    // Replace vowels and digits that resemble them, to avoid offensive words.
    hex.chars()
        .map(|digit| match digit {
            '0' => 'g',
            '1' => 'h',
            '3' => 'k',
            'a' => 'm',
            'e' => 't',
            other => other,
        })
        .collect()
}

/// Escapes the characters that Go's JSON encoder escapes for HTML and JavaScript.
pub(super) fn escape_like_go(json: &str) -> String {
    let mut text = String::new();
    for character in json.chars() {
        match character {
            '<' => text.push_str("\\u003c"),
            '>' => text.push_str("\\u003e"),
            '&' => text.push_str("\\u0026"),
            '\u{2028}' => text.push_str("\\u2028"),
            '\u{2029}' => text.push_str("\\u2029"),
            other => text.push(other),
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected values come from upstream kubectl.
    #[test]
    fn append_hash_matches_kubectl() {
        for (object, hash) in [
            (json!({"kind": "ConfigMap"}), "42745tchd9"),
            (json!({"kind": "ConfigMap", "data": {"two": "2", "one": "", "three": "3"}}), "f5h7t85m9b"),
            (json!({"kind": "ConfigMap", "data": {"one": ""}, "binaryData": {"two": ""}}), "698h7c7t9m"),
            (json!({"kind": "Secret", "type": "my-type"}), "t75bgf6ctb"),
        ] {
            assert_eq!(with_name(&object), hash, "{object}");
            let named = json!({"kind": object["kind"], "metadata": {"name": "a"}});
            assert_ne!(with_name(&named), hash, "the name counts");
        }
    }

    /// The expected values come from upstream Kustomize.
    #[test]
    fn hash_matches_kustomize() {
        for (object, hash) in [
            (json!({"kind": "ConfigMap"}), "6ct58987ht"),
            (json!({"kind": "ConfigMap", "data": {"one": ""}}), "9g67k2htb6"),
            (json!({"kind": "ConfigMap", "data": {"two": 2, "one": "", "three": 3}}), "7757f9kkct"),
            (json!({"kind": "ConfigMap", "binaryData": {"one": ""}}), "6mtk2m274t"),
            (json!({"kind": "ConfigMap", "data": {"one": ""}, "binaryData": {"two": ""}}), "698h7c7t9m"),
            (json!({"kind": "Secret", "type": "my-type"}), "5gmgkf8578"),
            (json!({"kind": "Secret", "type": "my-type", "data": {"one": ""}}), "74bd68bm66"),
            (json!({"kind": "Secret", "type": "my-type", "data": {"one": ""}, "stringData": {"two": 2}}), "c4h4264gdb"),
            (json!({"kind": "ConfigMap", "metadata": {"name": "p-one"}, "data": {"a": "1"}}), "h29d89cmmt"),
            (json!({"kind": "ConfigMap", "data": {"b": "<x>&'y'"}}), "gb6kdt994f"),
            (json!({"kind": "Secret", "type": "Opaque", "data": {"a": "MQ=="}}), "25khgmg44c"),
            (json!({"kind": "Secret", "type": "Opaque", "data": {}}), "46f8b28mk5"),
        ] {
            assert_eq!(content_hash(&object), hash, "{object}");
        }
    }
}
