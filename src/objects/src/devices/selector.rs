//! Selectors of devices: expressions over `device.driver`, `device.attributes["domain"].name`,
//! `device.capacity["domain"].name` and `device.allowMultipleAllocations`. Domains that a device does not have are
//! empty maps.

use std::sync::{Arc, LazyLock};

use expressions::internal::Value;
use expressions::{Environment, MapType, Program, Type, limits};
use k8s_openapi::api::resource::v1::{Device, DeviceAttribute};

use super::qualified;

/// The cost limit for all evaluations for one pod.
pub use expressions::Budget;

/// Limit per device.
const MAX_ATTRIBUTES_AND_CAPACITIES: u64 = 32;

static ENVIRONMENT: LazyLock<Environment> = LazyLock::new(|| {
    let map = |value| Type::Map(Arc::new(MapType { key: Type::STRING, value, most: MAX_ATTRIBUTES_AND_CAPACITIES }));
    let device = Type::object([
        ("driver", Type::STRING),
        ("allowMultipleAllocations", Type::Bool),
        ("attributes", map(map(Type::DYN))),
        ("capacity", map(map(Type::QUANTITY))),
    ]);
    Environment::new().variable("device", device)
});

/// A compiled selector.
#[derive(Debug)]
pub struct Selector(Program);

impl Selector {
    /// # Errors
    /// Upstream's message if the expression is invalid.
    pub fn compile(expression: &str) -> Result<Self, String> {
        Self::check(expression, &mut 0)
    }

    /// Like [`Selector::compile`], but also checks a limited number of regular expressions. Each may take milliseconds.
    ///
    /// # Errors
    /// Upstream's compilation error.
    pub fn check(expression: &str, patterns: &mut usize) -> Result<Self, String> {
        let program = ENVIRONMENT.compile_lean(expression, patterns);
        let program = program.map_err(|error| format!("compilation failed: {error}"))?;
        match program.result_type() {
            Type::Bool | Type::Dyn(_) => Ok(Self(program)),
            other => Err(format!("must evaluate to bool or the unknown type, not {other}")),
        }
    }

    /// Whether a single evaluation may cost more than is allowed.
    pub fn is_too_complex(&self) -> bool {
        self.0.cost() > limits::EVALUATION
    }

    /// # Errors
    /// When the expression fails on this device, such as for an attribute that it lacks.
    pub fn matches(&self, view: &View<'_>, budget: &mut Budget) -> Result<bool, String> {
        let result = self.0.run(&[("device", view.0.clone())], budget).map_err(|error| error.to_string())?;
        result.as_bool().ok_or_else(|| "the expression did not evaluate to a bool".to_owned())
    }
}

/// A device as a CEL value. It is built once and shared by all selectors.
#[derive(Debug)]
pub struct View<'a>(Value<'a>);

impl<'a> View<'a> {
    /// # Errors
    /// When an attribute has no value of a known type.
    pub fn new(driver: &'a str, device: &'a Device) -> Result<Self, String> {
        let mut attributes = Vec::new();
        for (name, attribute) in device.attributes.iter().flatten() {
            let value = value(attribute).map_err(|error| format!("attribute {name}: {error}"))?;
            attributes.push((qualified(name, driver), value));
        }
        let mut capacity = Vec::new();
        for (name, amount) in device.capacity.iter().flatten() {
            let value = Value::quantity(&amount.value.0).map_err(|error| format!("capacity {name}: {error}"))?;
            capacity.push((qualified(name, driver), value));
        }
        Ok(Self(Value::map([
            ("driver", Value::from(driver)),
            ("allowMultipleAllocations", Value::from(device.allow_multiple_allocations.unwrap_or(false))),
            ("attributes", by_domain(attributes)),
            ("capacity", by_domain(capacity)),
        ])))
    }
}

fn by_domain<'a>(values: Vec<((&'a str, &'a str), Value<'a>)>) -> Value<'a> {
    let mut domains: Vec<(&str, Vec<(&str, Value<'a>)>)> = Vec::new();
    for ((domain, name), value) in values {
        match domains.iter_mut().find(|(known, _)| *known == domain) {
            Some((_, values)) => values.push((name, value)),
            None => domains.push((domain, vec![(name, value)])),
        }
    }
    let nothing = Value::map(Vec::<(&str, Value<'a>)>::new());
    Value::map_or(domains.into_iter().map(|(domain, values)| (domain, Value::map(values))), nothing)
}

fn value(attribute: &DeviceAttribute) -> Result<Value<'_>, String> {
    let version = |text: &String| Value::semver(text).map_err(|error| format!("parse semantic version: {error}"));
    if let Some(number) = attribute.int {
        return Ok(Value::from(number));
    }
    if let Some(flag) = attribute.bool {
        return Ok(Value::from(flag));
    }
    if let Some(text) = &attribute.string {
        return Ok(Value::from(text.as_str()));
    }
    if let Some(text) = &attribute.version {
        return version(text);
    }
    let list: Vec<Value<'_>> = match (&attribute.ints, &attribute.bools, &attribute.strings, &attribute.versions) {
        (Some(numbers), ..) => numbers.iter().map(|number| Value::from(*number)).collect(),
        (_, Some(flags), ..) => flags.iter().map(|flag| Value::from(*flag)).collect(),
        (_, _, Some(texts), _) => texts.iter().map(|text| Value::from(text.as_str())).collect(),
        (.., Some(versions)) => versions.iter().map(version).collect::<Result<_, _>>()?,
        _ => return Err("unsupported attribute value".to_owned()),
    };
    Ok(Value::from(list))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn matches(expression: &str) -> Result<bool, String> {
        let device = json!({"name": "gpu-0", "allowMultipleAllocations": true,
            "attributes": {"model": {"string": "A100"}, "index": {"int": 0}, "other.com/fast": {"bool": true},
                           "driverVersion": {"version": "570.124.6"}},
            "capacity": {"memory": {"value": "40Gi"}}});
        let device: Device = serde_json::from_value(device).unwrap();
        Selector::compile(expression)?
            .matches(&View::new("gpu.example.com", &device)?, &mut Budget::new(limits::EVALUATION))
    }

    #[test]
    fn selects_by_device_attributes() {
        for expression in [
            "device.driver == 'gpu.example.com'",
            "device.attributes['gpu.example.com'].model == 'A100' && device.attributes['gpu.example.com'].index == 0",
            "device.attributes['other.com'].fast",
            "device.attributes['gpu.example.com'].driverVersion.isGreaterThan(semver('570.0.0'))",
            "device.capacity['gpu.example.com'].memory.compareTo(quantity('40Gi')) == 0",
            "device.allowMultipleAllocations",
            "!has(device.attributes['unknown.com'].model)",
        ] {
            assert_eq!(matches(expression), Ok(true), "{expression}");
        }
        assert_eq!(matches("device.driver == 'other.com'"), Ok(false));
    }

    #[test]
    fn missing_attribute_is_an_error() {
        assert_eq!(matches("device.attributes['gpu.example.com'].colour == 'red'"), Err("no such key: colour".into()));
    }

    #[test]
    fn checks_regexes_within_budget_and_compiles_lazily() {
        assert_eq!(matches("device.driver.matches('^gpu[.]')"), Ok(true));
        let (wrong, mut patterns) = ("device.driver.matches('(') || device.driver.matches('[')", 1);
        assert!(Selector::check(wrong, &mut patterns).unwrap_err().contains("invalid matches argument"));
        assert_eq!(patterns, 0);
        assert!(Selector::check(wrong, &mut patterns).is_ok() && matches(wrong).is_err());
    }

    #[test]
    fn expression_must_evaluate_to_bool() {
        let error = Selector::compile("device.driver").unwrap_err();
        assert_eq!(error, "must evaluate to bool or the unknown type, not string");
        assert!(Selector::compile("device.").unwrap_err().starts_with("compilation failed: ERROR: <input>:1:"));
    }
}
