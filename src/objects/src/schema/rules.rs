//! CEL validation rules in CRD schemas (`x-kubernetes-validations`).
//!
//! [`check_rules`] validates them when a CRD is written. [`Rules`] are compiled once per version and evaluated on every
//! write by [`Rules::evaluate`].

mod check;
mod evaluation;
mod path;

use std::collections::BTreeMap;

use expressions::{Environment, Program, Type};
use serde_json::Value;

pub use check::check_rules;
pub(super) use check::validate_rule_fields;
pub use evaluation::Findings;
pub(super) use evaluation::{by_keys, keys_of};

const KEY: &str = "x-kubernetes-validations";

/// The rules of a schema node and its descendants.
#[derive(Debug)]
pub struct Rules {
    own: Vec<Rule>,
    /// The CEL type of this node.
    of: Type,
    /// The schema's `type`, which messages show in place of the value.
    kind: String,
    properties: BTreeMap<String, Rules>,
    values: Option<Box<Rules>>,
    items: Option<Box<Rules>>,
    /// The list map keys, which correlate old and new items.
    keys: Vec<String>,
}

/// One entry of `x-kubernetes-validations`.
#[derive(Debug)]
struct Rule {
    source: String,
    message: String,
    /// Validated when the CRD was written, but an older release may have accepted an invalid rule.
    program: Result<Program, String>,
    message_expression: Option<Program>,
    reason: String,
    field_path: String,
    /// Whether this is a transition rule (uses `oldSelf`).
    is_transition: bool,
    /// `optionalOldSelf`: the rule also runs without an old value.
    is_optional: bool,
}

impl Rules {
    /// Compiles the rules in a version's `openAPIV3Schema`, if it has any.
    pub fn of(schema: &Value) -> Option<Rules> {
        compile_node(schema, true, None)
    }
}

/// `known` is this node's CEL type, taken from its parent's type. Rebuilding it at each level would duplicate all
/// nested types many times.
fn compile_node(schema: &Value, resource: bool, known: Option<&Type>) -> Option<Rules> {
    schema.as_object()?;
    let entries = entries(schema);
    // Build the type only where a rule needs it, because it may be large.
    let made = if entries.is_empty() || known.is_some() { None } else { Type::from_schema(schema, resource) };
    let of = known.or(made.as_ref());
    let properties = schema["properties"].as_object().into_iter().flatten().filter_map(|(name, property)| {
        let of = property_type(of, name, resource);
        Some((name.clone(), compile_node(property, is_resource(property), of)?))
    });
    let properties: BTreeMap<String, Rules> = properties.collect();
    let elements = |schema: &Value| compile_node(schema, is_resource(schema), element_type(of)).map(Box::new);
    let (values, items) = (elements(&schema["additionalProperties"]), elements(&schema["items"]));
    if entries.is_empty() && properties.is_empty() && values.is_none() && items.is_none() {
        return None;
    }
    let of = of.filter(|_| !entries.is_empty());
    let own = entries.iter().filter_map(|entry| Rule::new(entry, of, schema)).collect();
    let keys = schema["x-kubernetes-list-map-keys"].as_array().into_iter().flatten();
    Some(Rules {
        own,
        of: of.cloned().unwrap_or(Type::DYN),
        kind: text(schema, "type").to_owned(),
        properties,
        values,
        items,
        keys: keys.filter_map(|key| key.as_str().map(str::to_owned)).collect(),
    })
}

/// The type of a property, taken from the type of its object.
fn property_type<'t>(object: Option<&'t Type>, name: &str, is_resource: bool) -> Option<&'t Type> {
    // Every resource has these fields, regardless of its schema.
    if is_resource && matches!(name, "apiVersion" | "kind" | "metadata") {
        return None;
    }
    let Type::Object(object) = object? else { return None };
    object.fields.get(&expressions::escape(name)?).map(|field| &field.value)
}

/// The element type of a list or map type.
fn element_type(of: Option<&Type>) -> Option<&Type> {
    match of? {
        Type::List(list) => Some(&list.element),
        Type::Map(map) => Some(&map.value),
        _ => None,
    }
}

/// The rules declared on this node.
fn entries(schema: &Value) -> &[Value] {
    schema[KEY].as_array().map_or(&[], Vec::as_slice)
}

fn text<'v>(value: &'v Value, key: &str) -> &'v str {
    value[key].as_str().unwrap_or_default()
}

/// Whether the values always have `apiVersion`, `kind` and `metadata`.
fn is_resource(schema: &Value) -> bool {
    schema["x-kubernetes-embedded-resource"] == true
}

impl Rule {
    /// `None` if the entry has no rule.
    fn new(entry: &Value, of: Option<&Type>, schema: &Value) -> Option<Rule> {
        let source = text(entry, "rule");
        if source.trim().is_empty() {
            return None;
        }
        let is_optional = entry["optionalOldSelf"] == true;
        let environment = of.map(|of| environment(of, is_optional));
        let program = match &environment {
            Some(environment) => compile(environment, source),
            None => Err("cannot determine the CEL type of this field".to_owned()),
        };
        let message_expression = Some(text(entry, "messageExpression")).filter(|source| !source.trim().is_empty());
        let message_expression = message_expression.zip(environment.as_ref());
        Some(Rule {
            is_transition: program.as_ref().is_ok_and(|program| program.mentions("oldSelf")),
            program,
            message_expression: message_expression.and_then(|(source, known)| compile_message(known, source).ok()),
            source: source.trim().to_owned(),
            message: text(entry, "message").trim().to_owned(),
            reason: text(entry, "reason").to_owned(),
            field_path: path::normalized(text(entry, "fieldPath"), schema).unwrap_or_default(),
            is_optional,
        })
    }

    /// How errors name the rule.
    fn name(&self) -> &str {
        if self.message.is_empty() { &self.source } else { &self.message }
    }
}

/// The CEL environment for a rule on values of the given type.
fn environment(of: &Type, is_optional: bool) -> Environment {
    let former = if is_optional { Type::optional(of.clone()) } else { of.clone() };
    Environment::new().variable("self", of.clone()).variable("oldSelf", former)
}

fn compile(environment: &Environment, source: &str) -> Result<Program, String> {
    let program = environment.compile(source).map_err(|error| format!("compilation failed: {error}"))?;
    match program.result_type() {
        Type::Bool => Ok(program),
        _ => Err("cel expression must evaluate to a bool".to_owned()),
    }
}

fn compile_message(environment: &Environment, source: &str) -> Result<Program, String> {
    let failed = |error| format!("messageExpression compilation failed: {error}");
    let program = environment.compile(source).map_err(failed)?;
    match program.result_type() {
        Type::String(_) => Ok(program),
        _ => Err("messageExpression must evaluate to a string".to_owned()),
    }
}

/// Tests that CEL rules are accepted and evaluated as upstream does.
#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::{Value, json};

    use super::*;
    use crate::field::{Errors, MAX_ERRORS, Path};
    use crate::schema::Schema;

    fn faults(schema: &Value) -> Vec<String> {
        let mut errors = Errors::default();
        check_rules(&mut errors, schema, &Path::root("s"));
        errors.into_vec().iter().map(ToString::to_string).collect()
    }

    /// A schema with one rule at `spec`.
    fn spec(rule: Value, properties: Value) -> Value {
        let spec = json!({"type": "object", "x-kubernetes-validations": [rule], "properties": properties});
        json!({"type": "object", "properties": {"spec": spec}})
    }

    fn judged(schema: &Value, object: &Value, old: Option<&Value>) -> (Vec<String>, Vec<String>) {
        let found = Rules::of(schema).unwrap().evaluate(object, old, &Schema::from_crd(schema).unwrap());
        (found.errors.into_vec().iter().map(ToString::to_string).collect(), found.warnings)
    }

    fn refusals(schema: &Value, object: &Value) -> Vec<String> {
        judged(schema, object, None).0
    }

    #[test]
    fn nested_rules_share_their_types() {
        let ruled = |mut schema: Value| {
            schema["x-kubernetes-validations"] = json!([{"rule": "true"}]);
            schema
        };
        let item = ruled(json!({"type": "object", "properties": {"a": {"type": "string"}}}));
        let list = ruled(json!({"type": "array", "items": item}));
        let schema = ruled(json!({"type": "object", "properties": {"list": list}}));
        assert_eq!(faults(&schema), [""; 0]);
        let rules = Rules::of(&schema).unwrap();
        let list = &rules.properties["list"];
        let (Type::Object(whole), Type::List(within)) = (&rules.of, &list.of) else { panic!("{rules:?}") };
        assert!(matches!(&whole.fields["list"].value, Type::List(part) if Arc::ptr_eq(part, within)));
        let Type::Object(item) = &list.items.as_ref().unwrap().of else { panic!("{rules:?}") };
        assert!(matches!(&within.element, Type::Object(part) if Arc::ptr_eq(part, item)));
    }

    #[test]
    fn reports_invalid_rules() {
        let text = json!({"type": "string"});
        for (rule, properties, expected) in [
            (json!({"rule": "self.a == 'x'"}), json!({"a": text}), ""),
            (json!({"rule": "self.b == 'x'"}), json!({"a": text}), "undefined field 'b'"),
            (json!({"rule": "self.a"}), json!({"a": text}), "cel expression must evaluate to a bool"),
            (
                json!({"rule": " "}),
                json!({}),
                "s.properties[spec].x-kubernetes-validations[0].rule: Required value: rule is not",
            ),
            (
                json!({"rule": "true", "message": "a\nb"}),
                json!({}),
                "message: Invalid value: \"a\\nb\": must not contain line breaks",
            ),
            (json!({"rule": "true\n", "messageExpression": "'a'"}), json!({}), ""),
            (
                json!({"rule": "true &&\ntrue", "messageExpression": "'a'"}),
                json!({}),
                "message: Required value: message must be specified if rule contains line breaks",
            ),
            (
                json!({"rule": "true", "fieldPath": " "}),
                json!({}),
                "fieldPath: Invalid value: \" \": must be non-empty",
            ),
            (json!({"rule": "true", "reason": "Because"}), json!({}), "Unsupported value: \"Because\""),
            (
                json!({"rule": "true", "fieldPath": ".b"}),
                json!({"a": text}),
                "fieldPath: Invalid value: \".b\": must be a valid path",
            ),
            (
                json!({"rule": "true", "messageExpression": "1"}),
                json!({}),
                "messageExpression must evaluate to a string",
            ),
            (
                json!({"rule": "true", "optionalOldSelf": true}),
                json!({}),
                "may not be set if oldSelf is not used in rule",
            ),
            (
                json!({"rule": "self.l.all(x, self.l.all(y, x == y))"}),
                json!({"l": {"type": "array", "items": text}}),
                "Forbidden: estimated rule cost exceeds budget by factor of more than 100x",
            ),
            (
                json!({"rule": "self.l.all(x, self.l.all(y, x == y))"}),
                json!({"l": {"type": "array", "maxItems": 10, "items": {"type": "string", "maxLength": 10}}}),
                "",
            ),
            (
                // A rule from Istio.
                json!({"rule": "!(has(self.l) ? self.l : []).exists(k, k.contains('/'))"}),
                json!({"l": {"type": "array", "maxItems": 256, "items": {"type": "string", "maxLength": 64}}}),
                "",
            ),
            (
                // A rule from Traefik.
                json!({"rule": "self.l.all(x, isURL(x) && x.startsWith('https://'))"}),
                json!({"l": {"type": "array", "maxItems": 100, "items": text}}),
                "",
            ),
            (
                // A rule from the Gateway API.
                json!({"rule": "self.m.all(key, key.matches('^([a-z0-9]([-a-z0-9]*[a-z0-9])?/)?[A-Za-z0-9]{1,63}$'))"}),
                json!({"m": {"type": "object", "maxProperties": 16, "additionalProperties": {"type": "string"}}}),
                "",
            ),
        ] {
            let found = faults(&spec(rule.clone(), properties)).join("; ");
            assert!(found.contains(expected) && found.is_empty() == expected.is_empty(), "{rule}: {found}");
        }
    }

    #[test]
    fn transition_rules_need_correlatable_items() {
        let rule = json!([{"rule": "self == oldSelf"}]);
        let items = json!({"type": "object", "x-kubernetes-validations": rule, "required": ["k"],
        "properties": {"k": {"type": "string", "maxLength": 5}}});
        let list = |kind: Value| {
            let mut list = json!({"type": "array", "maxItems": 5, "items": items});
            list.as_object_mut().unwrap().extend(kind.as_object().unwrap().clone());
            json!({"type": "object", "properties": {"list": list}})
        };
        let apart = "oldSelf cannot be used on the uncorrelatable portion of the schema within s.properties[list]";
        assert!(faults(&list(json!({})))[0].ends_with(apart));
        let keyed = list(json!({"x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["k"]}));
        assert_eq!(faults(&keyed), Vec::<String>::new());
    }

    #[test]
    fn failure_messages_match_upstream() {
        let numbers = json!({"min": {"type": "integer"}, "max": {"type": "integer"}});
        let rule = |more: Value| {
            let mut rule = json!({"rule": "self.min <= self.max"});
            rule.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
            spec(rule, numbers.clone())
        };
        let object = json!({"spec": {"min": 3, "max": 2}});
        for (more, expected) in [
            (json!({}), "spec: Invalid value: failed rule: self.min <= self.max"),
            (json!({"message": "min must not exceed max"}), "spec: Invalid value: min must not exceed max"),
            (
                json!({"messageExpression": "'%d is too much'.format([self.min])", "message": "m"}),
                "spec: Invalid value: 3 is too much",
            ),
            (json!({"messageExpression": "' '", "message": "m"}), "spec: Invalid value: m"),
            (json!({"reason": "FieldValueForbidden", "fieldPath": ".min", "message": "m"}), "spec.min: Forbidden: m"),
            (json!({"reason": "FieldValueRequired", "message": "m"}), "spec: Required value: m"),
        ] {
            assert_eq!(refusals(&rule(more), &object), [expected]);
        }
        assert!(refusals(&rule(json!({})), &json!({"spec": {"min": 2, "max": 2}})).is_empty());
        // Reading an absent field is an evaluation error. The rule should have used `has()`.
        let missing = refusals(&rule(json!({})), &json!({"spec": {"min": 2}}));
        assert_eq!(
            missing,
            ["spec: Invalid value: \"object\": no such key: max evaluating rule: self.min <= self.max"]
        );
        let root = json!({"type": "object", "x-kubernetes-validations": [{"rule": "self.metadata.name == 'a'"}]});
        let refused = refusals(&root, &json!({"metadata": {"name": "b"}}));
        assert_eq!(refused, ["<nil>: Invalid value: failed rule: self.metadata.name == 'a'"]);
    }

    #[test]
    fn transition_rules_run_only_with_old_value() {
        let name = |rule: Value| {
            let name = json!({"type": "string", "x-kubernetes-validations": [rule]});
            json!({"type": "object", "properties": {"name": name}})
        };
        let schema = name(json!({"rule": "self == oldSelf", "message": "name is immutable"}));
        let (a, b) = (json!({"name": "a"}), json!({"name": "b"}));
        assert!(refusals(&schema, &a).is_empty() && judged(&schema, &a, Some(&json!({}))).0.is_empty());
        assert_eq!(judged(&schema, &b, Some(&a)).0, ["name: Invalid value: \"b\": name is immutable"]);
        let schema = name(json!({"rule": "oldSelf.hasValue() || self == 'a'", "optionalOldSelf": true}));
        assert!(refusals(&schema, &a).is_empty() && judged(&schema, &b, Some(&a)).0.is_empty());
        assert_eq!(refusals(&schema, &b).len(), 1);
    }

    #[test]
    fn ratchets_unchanged_invalid_values_with_warning() {
        let item = json!({"type": "object", "x-kubernetes-validations": [{"rule": "self.v > 0", "message": "too small"}],
        "properties": {"k": {"type": "string"}, "v": {"type": "integer"}}});
        let list = json!({"type": "array", "items": item, "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["k"]});
        let schema = json!({"type": "object", "properties": {"list": list}});
        let old = json!({"list": [{"k": "a", "v": 0}, {"k": "b", "v": 1}]});
        let moved = json!({"list": [{"k": "b", "v": 2}, {"k": "a", "v": 0}]});
        let (errors, warnings) = judged(&schema, &moved, Some(&old));
        assert_eq!((errors.len(), warnings), (0, vec!["list[1]: Invalid value: too small".to_owned()]));
        let changed = json!({"list": [{"k": "a", "v": -1}]});
        assert_eq!(judged(&schema, &changed, Some(&old)).0.len(), 1);
        // The list as a whole is the same in any order.
        let mut schema = schema;
        let rule = json!([{"rule": "self.size() > 2", "message": "too few"}]);
        schema["properties"]["list"]["x-kubernetes-validations"] = rule;
        let turned = json!({"list": [{"k": "b", "v": 1}, {"k": "a", "v": 0}]});
        let (errors, warnings) = judged(&schema, &turned, Some(&old));
        assert_eq!((errors, warnings.len()), (Vec::new(), 2));
        assert_eq!(judged(&schema, &moved, Some(&old)).0.len(), 1);
    }

    #[test]
    fn api_version_does_not_count_as_change() {
        let fixed =
            |of: &str| json!({"type": "string", "x-kubernetes-validations": [{"rule": format!("self == '{of}'")}]});
        let properties =
            json!({"kind": fixed("Pod"), "part": {"type": "object", "properties": {"kind": fixed("Pod")}}});
        let schema = json!({"type": "object", "properties": properties});
        let object = json!({"kind": "Baz", "part": {"kind": "Baz"}});
        let (errors, warnings) = judged(&schema, &object, Some(&object));
        assert_eq!(errors, ["kind: Invalid value: \"Baz\": failed rule: self == 'Pod'"]);
        assert_eq!(warnings, ["part.kind: Invalid value: \"Baz\": failed rule: self == 'Pod'"]);
    }

    #[test]
    fn ratcheting_compares_long_list_once() {
        let item = json!({"type": "integer", "x-kubernetes-validations": [{"rule": "self > 0"}]});
        let schema = json!({"type": "object", "properties": {"l": {"type": "array", "items": item}}});
        // This would take an hour if the whole list were compared for each item.
        let object = json!({"l": vec![0; 300_000]});
        let (errors, warnings) = judged(&schema, &object, Some(&object));
        assert_eq!((errors.len(), warnings.len()), (0, MAX_ERRORS));
    }

    #[test]
    fn evaluation_cost_is_bounded() {
        let list = json!({"type": "array", "items": {"type": "integer"}});
        let schema = spec(json!({"rule": "self.l.all(x, self.l.all(y, x + y >= 0))"}), json!({"l": list}));
        let object = json!({"spec": {"l": vec![1; 5_000]}});
        let found = refusals(&schema, &object);
        assert_eq!(found.len(), 1);
        assert!(
            found[0].contains("no further validation rules will be run due to call cost exceeds limit"),
            "{found:?}"
        );
    }
}
