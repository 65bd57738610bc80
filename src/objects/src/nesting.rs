//! The nesting limit for objects. The JSON parser accepts 127 levels, and lists, watches and tables add levels around
//! an object, so an object near that limit would make whole lists unreadable. The API server checks the lower limit
//! before each write, and patches check it while they are applied.

pub use crate::compat::in_nesting::*;
use crate::json_tokenizer::outside_strings;
use serde_json::Value;

/// Maximum depth of a stored object, including the root. Real CRDs with their `managedFields` reach about half of it.
pub const MAX_LEVELS: usize = 100;

/// Number of path segments shown in an error.
const MAX_REPORTED_SEGMENTS: usize = 4;

/// Whether `value` is nested deeper than `levels`. Stops descending at that depth.
pub fn exceeds(value: &Value, levels: usize) -> bool {
    let Some(below) = levels.checked_sub(1) else { return value.is_object() || value.is_array() };
    match value {
        Value::Object(members) => members.values().any(|member| exceeds(member, below)),
        Value::Array(items) => items.iter().any(|item| exceeds(item, below)),
        _ => false,
    }
}

/// The start of the path at which `value` exceeds `levels`, such as `metadata.managedFields[0].fieldsV1`.
pub fn too_deep_path(value: &Value, levels: usize) -> String {
    let (mut path, mut at) = (String::new(), value);
    for below in (0..levels).rev().take(MAX_REPORTED_SEGMENTS) {
        let next = match at {
            Value::Object(members) => {
                members.iter().find(|(_, member)| exceeds(member, below)).map(|(name, member)| {
                    if !path.is_empty() {
                        path.push('.');
                    }
                    path.push_str(name);
                    member
                })
            }
            Value::Array(items) => items.iter().enumerate().find(|(_, item)| exceeds(item, below)).map(|(n, item)| {
                path.push_str(&format!("[{n}]"));
                item
            }),
            _ => None,
        };
        let Some(next) = next else { break };
        at = next;
    }
    path
}

/// The extent of a JSON text's first list or object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Extent {
    /// The offset of its end, in bytes.
    pub size: usize,
    pub levels: usize,
}

/// Measures the leading array or object of `json` at any depth, without validating it. `None` if it is truncated.
pub fn measure(json: &[u8]) -> Option<Extent> {
    let mut open = 0_usize;
    let mut levels = 0;

    for (at, byte) in outside_strings(json) {
        match byte {
            b'{' | b'[' => {
                open += 1;
                levels = levels.max(open);
            }
            b'}' | b']' => {
                open = open.checked_sub(1)?;
                if open == 0 {
                    return Some(Extent { size: at + 1, levels });
                }
            }
            _ => {}
        }
    }

    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn depth_counts_lists_and_objects() {
        for (value, levels) in [
            (json!("a"), 0),
            (json!({}), 1),
            (json!([[], 1]), 2),
            (json!({"a": "}]\"\\", "b": [{"c": 1}], "d": {}}), 3),
        ] {
            assert!(!exceeds(&value, levels), "{value}");
            assert!(levels == 0 || exceeds(&value, levels - 1), "{value}");
            let text = value.to_string();
            let measured = measure(format!("{text}, {{").as_bytes());
            assert_eq!(measured, (levels > 0).then_some(Extent { size: text.len(), levels }), "{value}");
        }
        assert_eq!(measure(b"{\"a\": [}"), None);
    }

    #[test]
    fn finds_path_that_is_too_deep() {
        let object =
            json!({"data": {"x": {}}, "metadata": {"managedFields": [{}, {"fieldsV1": {"f:a": {"f:b": {}}}}]}});
        assert_eq!(too_deep_path(&object, 6), "metadata.managedFields[1].fieldsV1");
        assert_eq!(too_deep_path(&object, 2), "data.x");
    }
}
