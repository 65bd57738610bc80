//! Fuzzes CEL expressions on arbitrary JSON. Any expression that compiles must return a value or an error within its
//! budget.

use expressions::internal::Value;
use expressions::{Budget, Environment, Type, limits};

pub(super) fn run([text, object]: [&str; 2]) -> bool {
    let environment = Environment::new().mixed().objects().variable("object", Type::DYN);
    let program = match environment.compile(text) {
        Ok(program) => program,
        Err(error) => {
            assert!(!error.to_string().is_empty());
            return false;
        }
    };
    let object = serde_json::from_str(object).unwrap_or_default();
    let mut budget = Budget::new(limits::REQUEST);
    program.run(&[("object", Value::json(&object))], &mut budget).is_ok_and(|value| value.to_json().is_ok())
}
