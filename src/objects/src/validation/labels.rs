//! Labels, annotations and label selectors.

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, LabelSelectorRequirement};

use super::check;
use crate::field::{Errors, Path};
use crate::names;

const ANNOTATIONS_LIMIT: usize = 256 * 1024;
/// Limit on a selector's labels, expressions and values. Controllers match it against every changed pod in the
/// namespace.
const MAX_SELECTOR_TERMS: usize = 5_000;

pub fn name(errors: &mut Errors, path: &Path<'_>, key: &str) {
    check(errors, path, key, names::qualified_name(key));
}

pub fn labels(errors: &mut Errors, path: &Path<'_>, labels: Option<&BTreeMap<String, String>>) {
    for (key, value) in labels.into_iter().flatten() {
        name(errors, path, key);
        check(errors, path, value, names::label_value(value));
    }
}

pub fn annotations(errors: &mut Errors, path: &Path<'_>, annotations: Option<&BTreeMap<String, String>>) {
    let mut size = 0;
    for (key, value) in annotations.into_iter().flatten() {
        size += key.len() + value.len();
        check(errors, path, key, names::qualified_name(&key.to_lowercase()));
    }
    if size > ANNOTATIONS_LIMIT {
        errors.too_long(path, ANNOTATIONS_LIMIT);
    }
}

pub fn selector(errors: &mut Errors, path: &Path<'_>, selector: Option<&LabelSelector>) {
    let Some(selector) = selector else { return };
    let values = selector.match_expressions.iter().flatten().map(|one| 1 + one.values.as_ref().map_or(0, Vec::len));
    let count = selector.match_labels.as_ref().map_or(0, BTreeMap::len) + values.sum::<usize>();
    if count > MAX_SELECTOR_TERMS {
        errors.outgrown(path, count, MAX_SELECTOR_TERMS);
    }
    labels(errors, &path.child("matchLabels"), selector.match_labels.as_ref());
    let expressions = path.child("matchExpressions");
    for (n, requirement) in selector.match_expressions.iter().flatten().enumerate() {
        self::requirement(errors, &expressions.index(n), requirement);
    }
}

fn requirement(errors: &mut Errors, path: &Path<'_>, requirement: &LabelSelectorRequirement) {
    let values = requirement.values.as_deref().unwrap_or_default();
    match requirement.operator.as_str() {
        "In" | "NotIn" if values.is_empty() => {
            errors.required(&path.child("values"), "must be specified when `operator` is 'In' or 'NotIn'");
        }
        "Exists" | "DoesNotExist" if !values.is_empty() => {
            errors
                .forbidden(&path.child("values"), "may not be specified when `operator` is 'Exists' or 'DoesNotExist'");
        }
        "In" | "NotIn" | "Exists" | "DoesNotExist" => {}
        other => errors.invalid(&path.child("operator"), other, "not a valid selector operator"),
    }
    name(errors, &path.child("key"), &requirement.key);
    let path = path.child("values");
    for (n, value) in values.iter().enumerate() {
        check(errors, &path.index(n), value, names::label_value(value));
    }
}

/// Whether a selector selects everything, being empty.
pub fn selects_all(selector: &LabelSelector) -> bool {
    selector.match_labels.as_ref().is_none_or(BTreeMap::is_empty)
        && selector.match_expressions.as_ref().is_none_or(Vec::is_empty)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::strategy::{Context, Part, strategy_for};

    #[test]
    fn limits_selector_size() {
        let faults = |values: usize| {
            let values = Some((0..values).map(|n| format!("v{n}")).collect());
            let only = LabelSelectorRequirement { key: "a".to_owned(), operator: "NotIn".to_owned(), values };
            let wanted = LabelSelector { match_expressions: Some(vec![only]), match_labels: None };
            let mut errors = Errors::default();
            selector(&mut errors, &Path::root("selector"), Some(&wanted));
            errors.as_slice().iter().map(ToString::to_string).collect::<String>()
        };
        assert_eq!(faults(1_000), "");
        assert_eq!(faults(100_000), "selector: Too many: 100001: must have at most 5000 items");
    }

    #[test]
    fn ratchets_oversized_selector() {
        let strategy = strategy_for("networking.k8s.io", "v1", "NetworkPolicy").unwrap();
        let context = Context::sample(Some("n"));
        let policy = |values: usize, last: &str| {
            let mut values: Vec<String> = (1..values).map(|n| format!("v{n}")).collect();
            values.push(last.to_owned());
            let selector = json!({"matchExpressions": [{"key": "a", "operator": "NotIn", "values": values}]});
            json!({"metadata": {"name": "p", "namespace": "n"}, "spec": {"podSelector": selector}})
        };
        assert!(strategy.create(policy(6_000, "last"), &context).is_err());
        let mut stored = strategy.create(policy(1, "last"), &context).unwrap();
        stored["spec"]["podSelector"] = policy(6_000, "last")["spec"]["podSelector"].clone();
        stored["metadata"]["finalizers"] = json!(["lab.example/one"]);
        stored["metadata"]["resourceVersion"] = json!("1");
        let update = |selector: Value| {
            let mut new = stored.clone();
            new["metadata"]["finalizers"] = json!([]);
            new["spec"]["podSelector"] = selector["spec"]["podSelector"].clone();
            strategy.update(Part::Main, new, &stored, &context).is_ok()
        };
        assert!(update(policy(6_000, "last")) && update(policy(10, "last")));
        assert!(update(policy(5_500, "last")), "some fewer are on the way there");
        assert!(!update(policy(6_001, "last")) && !update(policy(6_000, "not a value")));
    }
}
