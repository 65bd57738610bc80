//! Dotted field paths, as replacements and variables use them: `spec.containers.[name=web].image`,
//! `metadata.annotations.[a.b/c]`.

use regex_lite::Regex;
use serde_json::{Value, json};

use super::field_spec::{scalar_text, split};
use crate::error::{Result, local_error};

/// Splits a path into steps. Text in brackets is one step, and the brackets are removed unless they select a list item.
pub(super) fn steps(path: &str) -> Vec<String> {
    let mut steps = Vec::new();
    let mut open: Option<String> = None;
    for part in split(path, '.') {
        let whole = match open.take() {
            Some(before) => format!("{before}.{part}"),
            None => part,
        };
        let index = whole.strip_suffix(']').and_then(|whole| whole.rsplit_once('['));
        match index.filter(|(name, index)| !name.is_empty() && index.parse::<usize>().is_ok()) {
            Some((name, index)) => steps.extend([name.to_owned(), index.to_owned()]),
            None if whole.starts_with('[') && !whole.ends_with(']') => open = Some(whole),
            None if whole.starts_with('[') && whole.contains('.') && !whole.contains('=') => {
                steps.push(whole[1..].trim_end_matches(']').to_owned());
            }
            None => steps.push(whole),
        }
    }
    steps.extend(open);
    steps
}

/// Splits `[name=web]` into name and value.
fn item(step: &str) -> Option<(&str, &str)> {
    step.strip_prefix('[')?.strip_suffix(']')?.split_once('=')
}

fn is_item(step: &str) -> bool {
    item(step).is_some() || step.parse::<usize>().is_ok()
}

/// Returns the value at a path.
pub(super) fn find<'v>(object: &'v Value, steps: &[String]) -> Option<&'v Value> {
    steps.iter().try_fold(object, |value, step| match (value, item(step)) {
        (Value::Array(items), Some(("", wanted))) => {
            items.iter().find(|item| scalar_text(item).is_some_and(|text| text == wanted))
        }
        (Value::Array(items), Some((name, wanted))) => {
            items.iter().find(|item| item.get(name).and_then(scalar_text).is_some_and(|text| text == wanted))
        }
        (Value::Array(items), None) if step == "-" => items.last(),
        (Value::Array(items), None) => items.get(step.parse::<usize>().ok()?),
        _ => value.get(step),
    })
}

/// Changes all values that a path matches and returns their number. `fresh` is the value to create if the path is
/// missing. As in Kustomize, an item selector is an unanchored regular expression, so `[name=web]` also matches
/// `web-2`.
pub(super) fn change(
    value: &mut Value,
    steps: &[String],
    fresh: Option<&Value>,
    set: &mut dyn FnMut(&mut Value) -> Result<()>,
) -> Result<usize> {
    let Some((step, rest)) = steps.split_first() else { return set(value).map(|()| 1) };
    if let Ok(index) = step.parse::<usize>() {
        let Value::Array(items) = value else { return Err(local_error(format!("{step}: expected a list"))) };
        if index == items.len() && fresh.is_some() {
            items.push(initial_value(rest, fresh));
        }
        let count = items.len();
        let item = items.get_mut(index);
        let item =
            item.ok_or_else(|| local_error(format!("index {index} specified but only {count} elements found")))?;
        return change(item, rest, fresh, set);
    }
    if let Some((name, wanted)) = item(step) {
        let Value::Array(items) = value else { return Err(local_error(format!("{step}: expected a list"))) };
        let pattern = Regex::new(wanted).map_err(|error| local_error(format!("{step}: {error}")))?;
        let is_it = |item: &Value| {
            let said = if name.is_empty() { scalar_text(item) } else { item.get(name).and_then(scalar_text) };
            said.is_some_and(|said| pattern.is_match(&said))
        };
        if fresh.is_some() && !items.iter().any(is_it) {
            items.push(if name.is_empty() { wanted.into() } else { json!({name: wanted}) });
        }
        return sum(items.iter_mut().filter(|item| is_it(item)), rest, fresh, set);
    }
    match value {
        Value::Array(items) if step == "*" => sum(items.iter_mut(), rest, fresh, set),
        Value::Object(members) => {
            if fresh.is_none() && !members.contains_key(step) {
                return Ok(0);
            }
            let next = members.entry(step.as_str()).or_insert(Value::Null);
            if next.is_null() && fresh.is_some() {
                *next = initial_value(rest, fresh);
            }
            change(next, rest, fresh, set)
        }
        Value::Null => Ok(0),
        _ => Err(local_error(format!("{step}: expected a mapping"))),
    }
}

fn sum<'v>(
    items: impl Iterator<Item = &'v mut Value>,
    rest: &[String],
    fresh: Option<&Value>,
    set: &mut dyn FnMut(&mut Value) -> Result<()>,
) -> Result<usize> {
    let mut count = 0;
    for item in items {
        count += change(item, rest, fresh, set)?;
    }
    Ok(count)
}

/// The initial value of a new field, which depends on the remaining steps.
fn initial_value(rest: &[String], fresh: Option<&Value>) -> Value {
    match rest.first() {
        None => fresh.cloned().unwrap_or_default(),
        Some(next) if is_item(next) => json!([]),
        Some(_) => json!({}),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn brackets_keep_names_and_items_together() {
        assert_eq!(steps("metadata.annotations.[a.b/c]"), ["metadata", "annotations", "a.b/c"]);
        assert_eq!(steps("spec.containers.[name=a.b].image"), ["spec", "containers", "[name=a.b]", "image"]);
        assert_eq!(steps("data.a\\.b"), ["data", "a.b"]);
        assert_eq!(steps("spec.ports[0].port"), ["spec", "ports", "0", "port"]);
        let object = json!({"a": [{"n": "x", "v": 1}, {"n": "y", "v": 2}]});
        assert_eq!(find(&object, &steps("a.[n=y].v")), Some(&json!(2)));
        assert_eq!(find(&object, &steps("a.0.v")), Some(&json!(1)));
        assert_eq!(find(&object, &steps("a.-.v")), Some(&json!(2)));
        assert_eq!(find(&object, &steps("a.b")), None);
    }

    #[test]
    fn creates_missing_fields_on_request() {
        let set = |path: &str, fresh: Option<&Value>| {
            let mut object = json!({"a": [{"n": "web"}, {"n": "web2"}]});
            let count = change(&mut object, &steps(path), fresh, &mut |value: &mut Value| {
                *value = json!(1);
                Ok(())
            });
            (count.ok(), object)
        };
        let null = json!(null);
        assert_eq!(
            set("a.[n=web].v", Some(&null)),
            (Some(2), json!({"a": [{"n": "web", "v": 1}, {"n": "web2", "v": 1}]}))
        );
        assert_eq!(set("b.0.c", Some(&null)).1["b"], json!([{"c": 1}]));
        assert_eq!(set("b.[n=z].c", Some(&null)).1["b"], json!([{"n": "z", "c": 1}]));
        assert_eq!(set("a.*.n", None).1, json!({"a": [{"n": 1}, {"n": 1}]}));
        assert_eq!(set("b.c", None).0, Some(0));
        assert_eq!(set("a.7", None).0, None);
    }
}
