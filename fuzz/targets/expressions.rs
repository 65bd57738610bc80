//! Fuzzes CEL expressions on arbitrary JSON. Any expression that compiles must return a value or an error within its
//! budget.
#![no_main]

use expressions::{Budget, Environment, Type, Value, limits};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|input: (&str, &str)| {
    let (text, object) = input;
    let environment = Environment::new().mixed().objects().variable("object", Type::DYN);
    let program = match environment.compile(text) {
        Ok(program) => program,
        Err(error) => return assert!(!error.to_string().is_empty()),
    };
    let object = serde_json::from_str(object).unwrap_or_default();
    let mut budget = Budget::new(limits::REQUEST);
    if let Ok(value) = program.evaluate(&[("object", Value::json(&object))], &mut budget) {
        value.to_json().ok();
    }
});
