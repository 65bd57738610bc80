//! The example from the crate documentation.

use expressions::{Budget, Environment, Type, Value, limits};
use serde_json::json;

#[test]
fn a_rule_is_compiled_once_and_evaluated_within_a_budget() {
    let schema = json!({"type": "object", "properties": {"replicas": {"type": "integer"}}});
    let own = Type::from_schema(&schema, false).unwrap();
    let rule = Environment::new().variable("self", own).compile("self.replicas < 10").unwrap();
    assert!(matches!(rule.result_type(), Type::Bool) && rule.cost() < limits::RULE);
    for (replicas, holds) in [(3, true), (30, false)] {
        let object = json!({"replicas": replicas});
        let mut budget = Budget::new(limits::REQUEST);
        assert_eq!(rule.evaluate(&[("self", Value::json(&object))], &mut budget).unwrap().as_bool(), Some(holds));
    }
}
