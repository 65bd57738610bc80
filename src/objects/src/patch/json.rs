//! JSON patch, RFC 6902, over JSON pointers, RFC 6901.

mod budget;

use super::PatchError;
use budget::Budget;
pub use budget::MAX_COPIED_VALUES;
use serde::Deserialize;
use serde_json::Value;

/// A bound on the work one request can ask for.
pub const MAX_OPERATIONS: usize = 10_000;

/// One operation. A missing `value` is null, as upstream: Go clients omit empty values.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(tag = "op", rename_all = "lowercase")]
pub enum Operation {
    Add {
        path: String,
        #[serde(default)]
        value: Value,
    },
    Remove {
        path: String,
    },
    Replace {
        path: String,
        #[serde(default)]
        value: Value,
    },
    Move {
        from: String,
        path: String,
    },
    Copy {
        from: String,
        path: String,
    },
    Test {
        path: String,
        #[serde(default)]
        value: Value,
    },
}

/// Reads a patch document.
pub fn parse_json_patch(document: &[u8]) -> Result<Vec<Operation>, PatchError> {
    let malformed = |error: serde_json::Error| PatchError::Malformed(format!("error decoding patch: {error}"));
    let operations: Vec<Value> = serde_json::from_slice(document).map_err(malformed)?;
    if operations.len() > MAX_OPERATIONS {
        return Err(PatchError::TooMany(operations.len()));
    }
    operations.into_iter().map(|operation| serde_json::from_value(operation).map_err(malformed)).collect()
}

/// Applies `operations` in order. On error `target` is partly patched and must be discarded. Each value is measured
/// before it is inserted, so the result is never too deep or too large to drop.
pub fn json_patch(target: &mut Value, operations: Vec<Operation>) -> Result<(), PatchError> {
    let mut budget = Budget::default();
    for operation in operations {
        match operation {
            Operation::Add { path, value } => {
                budget.admit(&value, &path)?;
                add(target, &path, value, &mut budget)?;
            }
            Operation::Remove { path } => drop(remove(target, &path, &mut budget)?),
            Operation::Replace { path, value } => {
                budget.admit(&value, &path)?;
                replace(target, &path, value)?;
            }
            Operation::Move { from, path } => {
                if path.strip_prefix(&from).is_some_and(|rest| rest.starts_with('/')) {
                    return Err(unprocessable(format!("cannot move {from:?} into itself")));
                }
                let value = remove(target, &from, &mut budget)?;
                // Moving a value up cannot increase the depth, even if an older release stored it too deep.
                if budget::levels_above(&path) > budget::levels_above(&from) {
                    budget.admit(&value, &path)?;
                }
                add(target, &path, value, &mut budget)?;
            }
            Operation::Copy { from, path } => {
                let original = find(target, &from).ok_or_else(|| missing("copy", &from))?;
                budget.admit_copy(original, &path)?;
                let value = original.clone();
                add(target, &path, value, &mut budget)?;
            }
            Operation::Test { path, value } => {
                // An absent member equals null, as with the library that upstream uses.
                let found = find(target, &path).map_or(&Value::Null, |found| found);
                if *found != value {
                    return Err(PatchError::TestFailed(path));
                }
            }
        }
    }
    Ok(())
}

fn unprocessable(text: String) -> PatchError {
    PatchError::Unprocessable(text)
}

fn missing(operation: &str, path: &str) -> PatchError {
    unprocessable(format!("{operation} operation does not apply: doc is missing path: {path:?}: missing value"))
}

/// Splits a pointer into its parent and its last token, unescaped.
fn split(path: &str) -> Option<(&str, String)> {
    let (parent, token) = path.rsplit_once('/')?;
    Some((parent, unescape(token)))
}

fn find<'a>(target: &'a mut Value, path: &str) -> Option<&'a mut Value> {
    let Some(tokens) = path.strip_prefix('/') else { return Some(target).filter(|_| path.is_empty()) };
    tokens.split('/').map(unescape).try_fold(target, |at, token| match at {
        Value::Object(members) => members.get_mut(&token),
        Value::Array(items) => {
            let place = index(&token, items.len())?;
            items.get_mut(place)
        }
        _ => None,
    })
}

fn unescape(token: &str) -> String {
    token.replace("~1", "/").replace("~0", "~")
}

/// The index that a token names in a list of `len` items. As with the library that upstream uses, any decimal integer
/// is accepted, and a negative one counts from the end: `-1` is the last.
fn index(token: &str, len: usize) -> Option<usize> {
    let number: isize = token.parse().ok()?;
    let place = if number < 0 { len.checked_add_signed(number)? } else { number.unsigned_abs() };
    (place < len).then_some(place)
}

fn add(target: &mut Value, path: &str, value: Value, budget: &mut Budget) -> Result<(), PatchError> {
    let Some((parent, token)) = split(path) else {
        if path.is_empty() {
            *target = value;
            return Ok(());
        }
        return Err(missing("add", path));
    };
    match find(target, parent) {
        Some(Value::Object(members)) => {
            members.insert(token, value);
            Ok(())
        }
        Some(Value::Array(items)) if token == "-" => {
            items.push(value);
            Ok(())
        }
        Some(Value::Array(items)) => {
            let place = index(&token, items.len() + 1);
            let place = place.ok_or_else(|| {
                unprocessable(format!("add operation does not apply: doc is missing path: {path:?}: invalid index"))
            })?;
            budget.shift(items.len() - place)?;
            items.insert(place, value);
            Ok(())
        }
        _ => Err(missing("add", path)),
    }
}

/// An absent member counts as one that is null, as with the library that upstream uses: it can be replaced.
fn replace(target: &mut Value, path: &str, value: Value) -> Result<(), PatchError> {
    if let Some(found) = find(target, path) {
        *found = value;
        return Ok(());
    }
    let (parent, token) = split(path).ok_or_else(|| missing("replace", path))?;
    match find(target, parent) {
        Some(Value::Object(members)) => {
            members.insert(token, value);
            Ok(())
        }
        _ => Err(missing("replace", path)),
    }
}

fn remove(target: &mut Value, path: &str, budget: &mut Budget) -> Result<Value, PatchError> {
    let (parent, token) = split(path).ok_or_else(|| missing("remove", path))?;
    let removed = match find(target, parent) {
        Some(Value::Object(members)) => members.remove(&token),
        Some(Value::Array(items)) => match index(&token, items.len()) {
            Some(place) => {
                budget.shift(items.len() - place)?;
                Some(items.remove(place))
            }
            None => None,
        },
        _ => None,
    };
    removed.ok_or_else(|| missing("remove", path))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn patched(target: &Value, patch: &Value) -> Result<Value, PatchError> {
        let mut got = target.clone();
        json_patch(&mut got, parse_json_patch(patch.to_string().as_bytes())?)?;
        Ok(got)
    }

    #[test]
    fn every_operation_applies() {
        let object = json!({"a": {"b/c": [1, 2]}, "x": "y"});
        for (patch, result) in [
            (json!([{"op": "add", "path": "/a/b~1c/-", "value": 3}]), json!({"a": {"b/c": [1, 2, 3]}, "x": "y"})),
            (json!([{"op": "add", "path": "/a/b~1c/0", "value": 0}]), json!({"a": {"b/c": [0, 1, 2]}, "x": "y"})),
            (json!([{"op": "remove", "path": "/a/b~1c/1"}]), json!({"a": {"b/c": [1]}, "x": "y"})),
            (json!([{"op": "replace", "path": "/x", "value": null}]), json!({"a": {"b/c": [1, 2]}, "x": null})),
            (json!([{"op": "replace", "path": "/a/z", "value": 1}]), json!({"a": {"b/c": [1, 2], "z": 1}, "x": "y"})),
            (json!([{"op": "replace", "path": "/x"}]), json!({"a": {"b/c": [1, 2]}, "x": null})),
            (json!([{"op": "add", "path": "/x"}]), json!({"a": {"b/c": [1, 2]}, "x": null})),
            (json!([{"op": "move", "from": "/x", "path": "/z"}]), json!({"a": {"b/c": [1, 2]}, "z": "y"})),
            (json!([{"op": "copy", "from": "/x", "path": "/z"}]), json!({"a": {"b/c": [1, 2]}, "x": "y", "z": "y"})),
            (json!([{"op": "test", "path": "/x", "value": "y"}]), object.clone()),
            (json!([{"op": "test", "path": "/none", "value": null}]), object.clone()),
        ] {
            assert_eq!(patched(&object, &patch).unwrap(), result, "{patch}");
        }
    }

    #[test]
    fn negative_indices_count_from_the_end() {
        let object = json!({"a": [{"b": 1}, {"b": 2}]});
        for (patch, result) in [
            (json!([{"op": "replace", "path": "/a/-1/b", "value": 3}]), json!([{"b": 1}, {"b": 3}])),
            (json!([{"op": "replace", "path": "/a/-2", "value": 3}]), json!([3, {"b": 2}])),
            (json!([{"op": "remove", "path": "/a/+1"}]), json!([{"b": 1}])),
            (json!([{"op": "remove", "path": "/a/01"}]), json!([{"b": 1}])),
            (json!([{"op": "remove", "path": "/a/-1"}]), json!([{"b": 1}])),
            (json!([{"op": "add", "path": "/a/-1", "value": 3}]), json!([{"b": 1}, {"b": 2}, 3])),
            (json!([{"op": "add", "path": "/a/-2", "value": 3}]), json!([{"b": 1}, 3, {"b": 2}])),
        ] {
            assert_eq!(patched(&object, &patch).unwrap()["a"], result, "{patch}");
        }
        for path in ["/a/-3", "/a/-", "/a/--1"] {
            assert!(patched(&object, &json!([{"op": "remove", "path": path}])).is_err(), "{path}");
        }
    }

    #[test]
    fn inapplicable_patch_is_unprocessable() {
        let object = json!({"a": [1], "x": {}});
        for patch in [
            json!([{"op": "remove", "path": "/b"}]),
            json!([{"op": "replace", "path": "/b/c", "value": 1}]),
            json!([{"op": "replace", "path": "/a/1", "value": 1}]),
            json!([{"op": "add", "path": "/b/c", "value": 1}]),
            json!([{"op": "add", "path": "/a/2", "value": 1}]),
            json!([{"op": "add", "path": "/a/x", "value": 1}]),
            json!([{"op": "move", "from": "/x", "path": "/x/y"}]),
        ] {
            assert!(matches!(patched(&object, &patch), Err(PatchError::Unprocessable(_))), "{patch}");
        }
        let test = json!([{"op": "test", "path": "/a", "value": 2}]);
        assert_eq!(patched(&object, &test), Err(PatchError::TestFailed("/a".into())));
    }

    #[test]
    fn rejects_malformed_or_oversized_patch() {
        assert!(matches!(parse_json_patch(b"{}"), Err(PatchError::Malformed(_))));
        assert!(matches!(parse_json_patch(br#"[{"op":"fly","path":"/"}]"#), Err(PatchError::Malformed(_))));
        let many = json!(vec![json!({"op": "remove", "path": "/a"}); MAX_OPERATIONS + 1]);
        assert_eq!(parse_json_patch(many.to_string().as_bytes()), Err(PatchError::TooMany(MAX_OPERATIONS + 1)));
    }

    #[test]
    fn repeated_copies_are_bounded() {
        let double = |round: usize| json!({"op": "copy", "from": "", "path": format!("/b{round}")});
        let patch: Vec<_> = (0..60).map(double).collect();
        for seed in [json!("x".repeat(100)), json!([0, 0])] {
            assert!(matches!(patched(&json!({ "seed": seed }), &json!(patch)), Err(PatchError::Unprocessable(_))));
        }
    }

    #[test]
    fn copies_of_small_values_are_bounded() {
        let target = json!({"x": [(0..60).fold(json!(0), |inner, _| json!({ "": inner }))]});
        let doubled =
            |times| patched(&target, &json!(vec![json!({"op": "copy", "from": "/x", "path": "/x/-"}); times]));
        assert!(doubled(8).is_ok());
        assert_eq!(doubled(9).unwrap_err().to_string(), "the copy operations exceed 20000 values");
    }

    #[test]
    fn self_copies_respect_depth_limit() {
        let mut patch = vec![json!({"op": "add", "path": "/x", "value": {"a": {}}})];
        let deepest = |round: u32| format!("/x{}", "/a".repeat(2_usize.pow(round)));
        patch.extend((0..15).map(|round| json!({"op": "copy", "from": "/x", "path": deepest(round)})));
        let refused = patched(&json!({}), &json!(patch)).unwrap_err();
        assert!(matches!(&refused, PatchError::Unprocessable(text) if text.contains("100 levels")), "{refused}");
        assert!(patched(&json!({}), &json!(patch[..6])).is_ok(), "33 levels");
    }

    #[test]
    fn moves_respect_depth_limit() {
        let sink = |_| {
            [
                json!({"op": "add", "path": "/b", "value": {}}),
                json!({"op": "move", "from": "/a", "path": "/b/a"}),
                json!({"op": "move", "from": "/b", "path": "/a"}),
            ]
        };
        let patch: Vec<_> = (0..3_000).flat_map(sink).collect();
        assert!(matches!(patched(&json!({"a": {}}), &json!(patch)), Err(PatchError::Unprocessable(_))));
    }

    #[test]
    fn overly_deep_value_can_be_removed() {
        let deep = (0..120).fold(json!({}), |inner, _| json!({ "a": inner }));
        let patch = json!([{"op": "move", "from": "/x/y", "path": "/z"}, {"op": "remove", "path": "/z"}]);
        assert_eq!(patched(&json!({"x": {"y": deep}}), &patch), Ok(json!({"x": {}})));
    }

    #[test]
    fn total_work_is_bounded() {
        let large = json!({"a": {"list": vec![0; 300_000]}, "b": {"c": {"d": {}}}});
        let round = |_| {
            [("/a", "/b/c/d/a"), ("/b/c/d/a", "/a")]
                .map(|(from, path)| json!({"op": "move", "from": from, "path": path}))
        };
        let moves: Vec<_> = (0..5_000).flat_map(round).collect();
        let inserts = vec![json!({"op": "add", "path": "/a/list/0", "value": 1}); 10_000];
        for patch in [moves, inserts] {
            let refused = patched(&large, &json!(patch)).unwrap_err();
            assert!(
                matches!(&refused, PatchError::Unprocessable(text) if text.contains("too expensive to apply")),
                "{refused}"
            );
        }
    }
}
