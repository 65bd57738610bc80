//! Validates a CRD's CEL rules: compilation and estimated cost limits.

use expressions::{Environment, Occurrence, Type, limits};
use serde_json::Value;

use super::{
    compile, compile_message, element_type, entries, environment, is_resource, path::normalized, property_type, text,
};
use crate::field::{BadValue, Errors, Path};

const REASONS: [&str; 4] = ["FieldValueDuplicate", "FieldValueForbidden", "FieldValueInvalid", "FieldValueRequired"];
/// How many of the most expensive rules are reported when the total cost exceeds the limit.
const MAX_REPORTED_RULES: usize = 4;

/// Checks the rules in one version's schema. `path` is the schema's path in the CRD.
pub fn check_rules(errors: &mut Errors, schema: &Value, path: &Path<'_>) {
    let mut check = Check { errors: &mut *errors, total: 0, expensive_rules: Vec::new() };
    check.check_node(
        schema,
        ParentContext { occurrence: Occurrence::ONCE, is_resource: true, apart: None, of: None },
        path,
    );
    let Check { total, mut expensive_rules, .. } = check;
    let what = "x-kubernetes-validations estimated rule cost total for entire OpenAPIv3 schema";
    let Some(excess) = limits::excess(what, total, limits::SCHEMA) else { return };
    expensive_rules.sort_by_key(|(cost, _)| std::cmp::Reverse(*cost));
    for (_, place) in expensive_rules.iter().take(MAX_REPORTED_RULES) {
        let why = "contributed to estimated rule cost total exceeding cost limit for entire OpenAPIv3 schema";
        errors.forbidden(&Path::root(place), why);
    }
    errors.forbidden(path, &excess);
}

/// Validates the fields of one rule without compiling it.
pub(in crate::schema) fn validate_rule_fields(errors: &mut Errors, rule: &Value, path: &Path<'_>) {
    let breaks = |text: &str| text.contains(['\n', '\r']);
    let (source, message) = (text(rule, "rule").trim(), text(rule, "message"));
    let expression = text(rule, "messageExpression");
    if source.is_empty() {
        errors.required(&path.child("rule"), "rule is not specified");
    } else if !message.is_empty() && message.trim().is_empty() {
        errors.invalid(&path.child("message"), message, "must be non-empty if specified");
    } else if breaks(message.trim()) {
        errors.invalid(&path.child("message"), message, "must not contain line breaks");
    } else if message.is_empty() && breaks(source) {
        errors.required(&path.child("message"), "message must be specified if rule contains line breaks");
    }
    if !expression.is_empty() && expression.trim().is_empty() {
        errors.required(&path.child("messageExpression"), "messageExpression must be non-empty if specified");
    }
    let reason = text(rule, "reason");
    if !reason.is_empty() && !REASONS.contains(&reason) {
        errors.not_supported(&path.child("reason"), reason, &REASONS);
    }
    let field = text(rule, "fieldPath");
    if !field.is_empty() && field.trim().is_empty() {
        errors.invalid(&path.child("fieldPath"), field, "must be non-empty if specified");
    } else if breaks(field) {
        errors.invalid(&path.child("fieldPath"), field, "must not contain line breaks");
    }
}

/// What a node inherits from its ancestors.
#[derive(Clone, Copy)]
struct ParentContext<'p> {
    occurrence: Occurrence,
    is_resource: bool,
    /// The outermost enclosing list whose items cannot be correlated in an update.
    apart: Option<&'p Path<'p>>,
    /// This node's CEL type, taken from its parent's type.
    of: Option<&'p Type>,
}

impl<'p> ParentContext<'p> {
    fn below(self, schema: &Value) -> ParentContext<'p> {
        ParentContext { is_resource: is_resource(schema), ..self }
    }
}

struct Check<'e> {
    errors: &'e mut Errors,
    total: u64,
    /// Expensive rules and their paths.
    expensive_rules: Vec<(u64, String)>,
}

impl Check<'_> {
    fn check_node(&mut self, schema: &Value, around: ParentContext<'_>, path: &Path<'_>) {
        let is_known = around.of.is_some() || entries(schema).is_empty();
        let made = if is_known { None } else { Type::from_schema(schema, around.is_resource) };
        let around = ParentContext { of: around.of.or(made.as_ref()), ..around };
        self.check_node_rules(schema, around, path);
        let properties = path.child("properties");
        for (name, property) in schema["properties"].as_object().into_iter().flatten() {
            let of = property_type(around.of, name, around.is_resource);
            self.check_node(property, ParentContext { of, ..around.below(property) }, &properties.key(name));
        }
        let of = element_type(around.of);
        let elements = || around.occurrence.of_elements(schema);
        let values = &schema["additionalProperties"];
        if values.is_object() {
            let around = ParentContext { occurrence: elements(), of, ..around.below(values) };
            self.check_node(values, around, &path.child("additionalProperties"));
        }
        let items = &schema["items"];
        if items.is_object() {
            let is_keyed = schema["x-kubernetes-list-type"] == "map";
            let apart = if is_keyed { around.apart } else { around.apart.or(Some(path)) };
            let around = ParentContext { occurrence: elements(), is_resource: is_resource(items), apart, of };
            self.check_node(items, around, &path.child("items"));
        }
    }

    /// Checks the rules declared on one node.
    fn check_node_rules(&mut self, schema: &Value, around: ParentContext<'_>, path: &Path<'_>) {
        let entries = entries(schema);
        if entries.is_empty() {
            return;
        }
        let path = path.child(super::KEY);
        let Some(of) = around.of else {
            let why = "internal error: failed to construct type information for x-kubernetes-validations rules: \
                       unable to convert structural schema to CEL declarations";
            return self.errors.internal(&path, why);
        };
        for (index, rule) in entries.iter().enumerate() {
            let path = path.index(index);
            validate_rule_fields(self.errors, rule, &path);
            let field = text(rule, "fieldPath");
            if !field.is_empty() && normalized(field, schema).is_none() {
                self.errors.invalid(&path.child("fieldPath"), field, "must be a valid path");
            }
            if text(rule, "rule").trim().is_empty() {
                continue;
            }
            let known = environment(of, rule["optionalOldSelf"] == true);
            self.rule(rule, &known, (schema, around), &path);
            self.message(rule, &known, (schema, around), &path);
        }
    }

    fn rule(
        &mut self,
        rule: &Value,
        known: &Environment,
        (schema, around): (&Value, ParentContext<'_>),
        path: &Path<'_>,
    ) {
        let place = path.child("rule");
        let program = match compile(known, text(rule, "rule")) {
            Ok(program) => program,
            Err(why) => return self.errors.invalid(&place, BadValue::json(rule), &why),
        };
        self.charge("estimated rule cost", around.occurrence.cost(program.cost(), schema), &place);
        if !program.mentions("oldSelf") {
            if let Some(optional) = rule["optionalOldSelf"].as_bool() {
                let why = "may not be set if oldSelf is not used in rule";
                self.errors.invalid(&path.child("optionalOldSelf"), optional, why);
            }
        } else if let Some(apart) = around.apart {
            let why = format!("oldSelf cannot be used on the uncorrelatable portion of the schema within {apart}");
            self.errors.invalid(&place, text(rule, "rule"), &why);
        }
    }

    fn message(
        &mut self,
        rule: &Value,
        known: &Environment,
        (schema, around): (&Value, ParentContext<'_>),
        path: &Path<'_>,
    ) {
        let source = text(rule, "messageExpression");
        if source.trim().is_empty() {
            return;
        }
        let place = path.child("messageExpression");
        match compile_message(known, source) {
            Ok(program) => {
                let cost = around.occurrence.cost(program.cost(), schema);
                self.charge("estimated messageExpression cost", cost, &place);
            }
            Err(why) => self.errors.invalid(&place, BadValue::json(rule), &why),
        }
    }

    fn charge(&mut self, what: &str, cost: u64, place: &Path<'_>) {
        if let Some(excess) = limits::excess(what, cost, limits::RULE) {
            self.errors.forbidden(place, &excess);
        }
        self.total = self.total.saturating_add(cost);
        if cost >= limits::SCHEMA / 100 {
            self.expensive_rules.push((cost, place.to_string()));
        }
    }
}
