//! Evaluates CEL validation rules. With ratcheting, an unchanged value that fails a rule only causes a warning, because
//! the rule may be newer than the value.

use std::collections::HashMap;
use std::sync::Arc;

use expressions::internal::Value as Cel;
use expressions::{Budget, Error, limits};
use serde_json::Value;

use super::{Rule, Rules};
use crate::field::{ErrorKind, Errors, MAX_ERRORS, Path};
use crate::schema::{
    Schema,
    validation::{bad_value, is_unchanged},
};
use crate::status::quote;

/// The maximum length of a `messageExpression` result.
const MAX_MESSAGE_LEN: usize = 5 * 1024;

/// The errors and warnings of an evaluation.
#[derive(Debug, Default)]
pub struct Findings {
    pub errors: Errors,
    /// Failures on unchanged values.
    pub warnings: Vec<String>,
}

impl Rules {
    /// Evaluates the rules on a new object, or on an update of `old`. `schema` is the schema that declares the rules.
    pub fn evaluate(&self, object: &Value, old: Option<&Value>, schema: &Schema) -> Findings {
        let (findings, budget) = (Findings::default(), Budget::new(limits::REQUEST));
        let mut run = Run { findings, budget, is_over: false, compared: None };
        let before = OldValue { value: None, around: None, schema: None }.below(object, old, Some(schema));
        run.evaluate_node(self, object, before, &Path::root(""));
        run.findings
    }
}

struct Run {
    findings: Findings,
    /// The cost budget shared by all rules.
    budget: Budget,
    /// The cost budget is exhausted, so no further rule is evaluated.
    is_over: bool,
    /// Caches the last comparison with the old value, because all items of an unkeyed list compare the same list.
    compared: Option<(*const Value, bool)>,
}

/// The value before an update.
#[derive(Clone, Copy)]
struct OldValue<'v> {
    /// The old value at this node. `None` if it cannot be correlated, as in an unkeyed list.
    value: Option<&'v Value>,
    /// The nearest correlatable ancestor or self: new value, old value and schema.
    around: Option<(&'v Value, &'v Value, Option<&'v Schema>)>,
    /// This node's schema.
    schema: Option<&'v Schema>,
}

impl<'v> OldValue<'v> {
    fn below(self, new: &'v Value, old: Option<&'v Value>, schema: Option<&'v Schema>) -> OldValue<'v> {
        let value = old.filter(|old| !old.is_null());
        OldValue { value, around: value.map(|old| (new, old, schema)).or(self.around), schema }
    }
}

impl Run {
    fn evaluate_node(&mut self, rules: &Rules, value: &Value, before: OldValue<'_>, path: &Path<'_>) {
        if value.is_null() {
            return;
        }
        self.evaluate_node_rules(rules, value, before, path);
        match value {
            Value::Object(fields) => {
                for (name, field) in fields {
                    let old = before.value.and_then(|old| old.get(name));
                    let mut before = before.below(field, old, before.schema.and_then(|schema| schema.field(name)));
                    if path.is_root() && matches!(name.as_str(), "apiVersion" | "kind") {
                        // `apiVersion` follows the request and does not count as a change.
                        before.around = None;
                    }
                    if let Some(rules) = rules.properties.get(name) {
                        self.evaluate_node(rules, field, before, &path.child(name));
                    } else if let Some(rules) = &rules.values {
                        self.evaluate_node(rules, field, before, &path.key(name));
                    }
                }
            }
            Value::Array(items) => {
                let Some(below) = &rules.items else { return };
                let known = by_keys(&rules.keys, before.value);
                let schema = before.schema.and_then(Schema::items);
                for (index, item) in items.iter().enumerate() {
                    let old = if known.is_empty() { None } else { known.get(&keys_of(&rules.keys, item)).copied() };
                    self.evaluate_node(below, item, before.below(item, old, schema), &path.index(index));
                }
            }
            _ => {}
        }
    }

    fn is_unchanged(&mut self, before: OldValue<'_>) -> bool {
        let Some((new, old, schema)) = before.around else { return false };
        let place = std::ptr::from_ref(new);
        if let Some((known, response)) = self.compared
            && known == place
        {
            return response;
        }
        let response = schema.map_or_else(|| new == old, |schema| is_unchanged(new, old, schema));
        self.compared = Some((place, response));
        response
    }

    /// Evaluates the rules declared on one node.
    fn evaluate_node_rules(&mut self, rules: &Rules, value: &Value, before: OldValue<'_>, path: &Path<'_>) {
        if rules.own.is_empty() || self.is_over {
            return;
        }
        let now = Cel::typed(value, &rules.of);
        let then = before.value.map(|old| Cel::typed(old, &rules.of));
        for rule in &rules.own {
            if rule.is_transition && !rule.is_optional && then.is_none() {
                continue;
            }
            let then = then.clone();
            let then = if rule.is_optional { Cel::Optional(then.map(Arc::new)) } else { then.unwrap_or(Cel::Null) };
            let found = self.rule(rule, (&rules.kind, value), &[("self", now.clone()), ("oldSelf", then)], path);
            if !found.is_empty() && !rule.is_transition && self.is_unchanged(before) {
                let remaining = MAX_ERRORS.saturating_sub(self.findings.warnings.len());
                self.findings.warnings.extend(found.into_vec().iter().take(remaining).map(ToString::to_string));
            } else {
                self.findings.errors.extend(found);
            }
            if self.is_over {
                return;
            }
        }
    }

    /// `kind`: the `type` of the value.
    fn rule(
        &mut self,
        rule: &Rule,
        (kind, value): (&str, &Value),
        variables: &[(&str, Cel<'_>); 2],
        path: &Path<'_>,
    ) -> Errors {
        let verdict = rule.program.as_ref().map(|program| program.run(variables, &mut self.budget));
        let mut errors = Errors::default();
        if let Ok(Ok(verdict)) = &verdict
            && verdict.as_bool() == Some(true)
        {
            return errors;
        }
        let nowhere = Path::root("<nil>");
        let place = if path.to_string().is_empty() { &nowhere } else { path };
        match verdict {
            Err(why) => errors.invalid(place, kind, &format!("rule compile error: {why}")),
            Ok(Err(error)) => errors.invalid(place, kind, &self.failure(rule, &error)),
            Ok(Ok(_)) => {
                let detail = self.message(rule, variables);
                let below = path.child(&rule.field_path);
                let place = if rule.field_path.is_empty() { place } else { &below };
                let is_short = !matches!(kind, "object" | "array");
                refuse(&mut errors, place, Some(value).filter(|_| is_short), &rule.reason, &detail);
            }
        }
        errors
    }

    /// Whether the total budget was exceeded, rather than the per-rule limit.
    fn is_budget_exhausted(&self) -> bool {
        self.budget.spent() > limits::REQUEST
    }

    fn failure(&mut self, rule: &Rule, error: &Error) -> String {
        let name = rule.name();
        if error.is_exhausted() {
            self.is_over = true;
            return if self.is_budget_exhausted() {
                "validation failed due to running out of cost budget, no further validation rules will be run"
                    .to_owned()
            } else {
                format!(
                    "'{error}': no further validation rules will be run due to call cost exceeds limit for rule: {name}"
                )
            };
        }
        if error.to_string().starts_with("no such overload") {
            return format!(
                "'{error}': call arguments did not match a supported operator, function or macro signature for rule: {name}"
            );
        }
        format!("{error} evaluating rule: {name}")
    }

    /// The error message for a failed rule.
    fn message(&mut self, rule: &Rule, variables: &[(&str, Cel<'_>); 2]) -> String {
        let usual =
            || if rule.message.is_empty() { format!("failed rule: {}", rule.source) } else { rule.message.clone() };
        let Some(expression) = &rule.message_expression else { return usual() };
        match expression.run(variables, &mut self.budget) {
            Ok(made) => {
                let made =
                    made.as_str().map(str::trim).filter(|made| !made.is_empty() && made.len() <= MAX_MESSAGE_LEN);
                made.filter(|made| !made.contains('\n')).map_or_else(usual, str::to_owned)
            }
            Err(error) if error.is_exhausted() => {
                self.is_over = true;
                if self.is_budget_exhausted() {
                    "messageExpression evaluation failed due to running out of cost budget, no further validation rules will be run"
                        .to_owned()
                } else {
                    let source = quote(expression.source());
                    format!(
                        "no further validation rules will be run due to call cost exceeds limit for messageExpression: {source}"
                    )
                }
            }
            Err(_) => usual(),
        }
    }
}

fn refuse(errors: &mut Errors, path: &Path<'_>, value: Option<&Value>, reason: &str, detail: &str) {
    match reason {
        "FieldValueForbidden" => errors.forbidden(path, detail),
        "FieldValueRequired" => errors.required(path, detail),
        "FieldValueDuplicate" => errors.add(ErrorKind::Duplicate, path, value.map(bad_value), ""),
        _ => errors.add(ErrorKind::Invalid, path, value.map(bad_value), detail),
    }
}

/// Indexes the items of a list by their keys. The result is empty if the list has no keys.
pub(in crate::schema) fn by_keys<'v>(keys: &[String], list: Option<&'v Value>) -> HashMap<String, &'v Value> {
    let items = list.filter(|_| !keys.is_empty()).and_then(Value::as_array).into_iter().flatten();
    items.map(|item| (keys_of(keys, item), item)).collect()
}

pub(in crate::schema) fn keys_of(keys: &[String], item: &Value) -> String {
    keys.iter().map(|key| item[key.as_str()].to_string()).collect::<Vec<_>>().join("\n")
}
