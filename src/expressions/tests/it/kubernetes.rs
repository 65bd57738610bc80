//! Tests of the Kubernetes CEL libraries with upstream's cases: results, errors and costs.

use expressions::internal::Value;
use expressions::{Access, Authorizer, Budget, Decision, Environment, Error, Subject, Type, limits};
use serde_json::{Value as Json, json};

struct FakeAuthorizer;

impl Authorizer for FakeAuthorizer {
    fn decide(&self, subject: &Subject) -> Decision {
        Decision { allowed: subject.verb != "delete", reason: format!("{subject:?}"), error: None }
    }
}

fn environment() -> Environment {
    Environment::new()
        .variable("authorizer", Type::AUTHORIZER)
        .variable("authorizer.requestResource", Access::RESOURCE)
        .variable("object", Type::DYN)
}

fn object() -> Json {
    json!({"spec": {"replicas": 3, "pattern": "[0-9]+", "weights": [1, 2.5], "nulls": [1, null]}, "metadata": {
        "namespace": "default", "labels": {"app.kubernetes.io/name": "x"}}})
}

/// The result as JSON text, and the cost.
fn run(expression: &str) -> Result<(String, u64), String> {
    let program = environment().compile(expression).map_err(|error| error.to_string())?;
    let object = object();
    let inputs = [
        ("authorizer", Value::authorizer(&FakeAuthorizer)),
        (
            "authorizer.requestResource",
            Value::request_resource(&FakeAuthorizer, Subject { resource: "pods".into(), ..Subject::default() }),
        ),
        ("object", Value::json(&object)),
    ];
    let mut budget = Budget::new(limits::REQUEST);
    let result = program.run(&inputs, &mut budget).map_err(|error| error.to_string())?;
    assert!(
        program.cost() >= budget.spent() || expression.contains("object"),
        "{expression}: {} < {}",
        program.cost(),
        budget.spent()
    );
    Ok((result.to_json().map_err(|error| error.to_string())?.to_string(), budget.spent()))
}

#[test]
fn library_results_match_upstream() {
    let wrong: Vec<_> = include_str!("holds.txt")
        .lines()
        .filter(|line| !line.is_empty() && !line.starts_with('#'))
        .map(|line| (line, run(line)))
        .filter(|(_, result)| !matches!(result, Ok((result, _)) if result == "true"))
        .collect();
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn error_messages_match_upstream() {
    let wrong: Vec<_> = include_str!("fails.txt")
        .lines()
        .filter(|line| !line.is_empty() && !line.starts_with('#'))
        .filter_map(|line| line.split_once(" => "))
        .map(|(expression, message)| (expression, message, run(expression)))
        .filter(|(_, message, result)| !matches!(result, Err(error) if error.contains(message)))
        .collect();
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn split_limit_and_global_matches_lower_the_estimate() {
    let environment =
        Environment::new().variable("self", Type::from_schema(&json!({"type": "string"}), false).unwrap());
    let cost = |rule: &str| environment.compile(rule).unwrap().cost();
    assert!(cost("self.split('.', 16).all(f, f.matches('^a$'))") < limits::RULE);
    assert!(cost("self.split('.', -1).all(f, f.matches('^a$'))") > limits::RULE);
    assert_eq!(cost("matches(self, '^[a-z]+$')"), 2);
}

#[test]
fn runtime_costs_match_upstream() {
    const TEXTS: &str = "['012345678901', '012345678901', '012345678901', '012345678901', '012345678901']";
    let cases = [
        ("[1, 2, 3, 4, 5].sum()".to_owned(), 15, 15),
        ("[uint(1), uint(2), uint(3), uint(4), uint(5)].isSorted()".to_owned(), 20, 20),
        (format!("{TEXTS}.isSorted()"), 25, 15),
        (format!("{TEXTS}.indexOf('x')"), 25, 15),
        ("cidr('192.168.0.0/16').containsIP(ip('192.169.0.1'))".to_owned(), 8, 5),
        ("cidr('192.168.0.0/16').containsCIDR('192.0.0.0/30')".to_owned(), 11, 7),
        ("[1, 2, 3, 4].reverse()".to_owned(), 25, 25),
        ("[1, 2, 3, 4].slice(1, 3)".to_owned(), 23, 23),
        ("[4, 3, 2, 1].sort()".to_owned(), 53, 53),
        ("[[1], [2]].flatten()".to_owned(), 43, 43),
        ("'01234567890123456789012345678901234567890123456789'.indexOf('123')".to_owned(), 5, 5),
        ("url('https:://kubernetes.io/').getHost()".to_owned(), 4, 4),
        ("'ABCDEFGHIJ abcdefghij'.lowerAscii()".to_owned(), 3, 3),
        ("'abc 123 def 123'.replace('123', '456')".to_owned(), 3, 3),
        ("'abc 123 def 123'.split(' ')".to_owned(), 3, 3),
        ("'abc 123 def 123'.substring(5, 8)".to_owned(), 2, 2),
        ("'abc 123 def 123'.findAll('123', 1)".to_owned(), 2, 2),
        ("authorizer.group('apps').resource('deployments').subresource('status').namespace('test').name('backend').check('create').allowed()".to_owned(), 350_007, 350_007),
    ];
    // 10 for the selector, 1 to read it, 50 for each of five requirements, and 5 for the preceding calls.
    assert_eq!(
        run("authorizer.group('').resource('pods').labelSelector('a=b,c=defg').check('get').allowed()").unwrap().1,
        350_265
    );
    for (expression, most, actual) in cases {
        assert_eq!(environment().compile(&expression).unwrap().cost(), most, "{expression}");
        assert_eq!(run(&expression).map(|(_, cost)| cost), Ok(actual), "{expression}");
    }
}

#[test]
fn rules_use_the_custom_resource_schema() {
    let schema = json!({"type": "object", "properties": {
        "my-field": {"type": "string", "maxLength": 20}, "at": {"type": "string", "format": "date-time"},
        "port": {"x-kubernetes-int-or-string": true}, "share": {"type": "number"},
        "ports": {"type": "array", "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["name"],
            "items": {"type": "object", "properties": {"name": {"type": "string"}, "number": {"type": "integer"}}}},
        "tags": {"type": "array", "x-kubernetes-list-type": "set", "items": {"type": "string"}},
    }});
    let own = Type::from_schema(&schema, true).unwrap();
    let environment = Environment::new().variable("self", own.clone()).variable("oldSelf", own);
    let new = json!({"my-field": "a", "at": "2024-02-29T12:00:00Z", "port": "80%", "share": 1, "tags": ["a", "b"],
        "ports": [{"name": "a", "number": 1}, {"name": "b", "number": 2}], "metadata": {"name": "x"}});
    let old = json!({"tags": ["b", "a"], "ports": [{"name": "b", "number": 2}, {"name": "a", "number": 1}]});
    for rule in [
        "self.my__dash__field == 'a'",
        "self.at > timestamp('2024-01-01T00:00:00Z') && self.at.getMonth() == 1",
        "type(self.port) == string && self.port.endsWith('%')",
        "self.share == 1.0 && type(self.share) == double",
        "self.tags == oldSelf.tags && self.ports == oldSelf.ports",
        "(self.tags + ['a', 'c']).size() == 3",
        "!has(oldSelf.share) && self.metadata.name == 'x'",
        "self.ports.all(p, p.number < 3) && self.ports.exists_one(p, p.name == 'b')",
        "self.?my__dash__field.orValue('') == 'a' && !oldSelf.?at.hasValue()",
    ] {
        let program = environment.compile(rule).unwrap_or_else(|error| panic!("{error}"));
        assert_eq!(program.mentions("oldSelf"), rule.contains("oldSelf"));
        let inputs = [("self", Value::json(&new)), ("oldSelf", Value::json(&old))];
        let result = program.run(&inputs, &mut Budget::new(limits::REQUEST));
        assert_eq!(result.map(|value| value.as_bool()), Ok(Some(true)), "{rule}");
    }
    // A null field counts as absent.
    let (null, mut budget) = (json!({"my-field": null, "port": null}), Budget::new(limits::REQUEST));
    let absent = environment.compile("!has(self.my__dash__field) && !self.?port.hasValue()").unwrap();
    let result = absent.run(&[("self", Value::json(&null)), ("oldSelf", Value::Null)], &mut budget);
    assert_eq!(result.map(|value| value.as_bool()), Ok(Some(true)));
    let error = environment.compile("self.my == 1").unwrap_err().to_string();
    assert_eq!(error, "ERROR: <input>:1:5: undefined field 'my'\n | self.my == 1\n | ....^");
}

#[test]
fn rules_apply_to_scalar_values() {
    for (schema, value, rule) in [
        (json!({"type": "string", "format": "date-time"}), json!("2024-01-01T00:00:00Z"), "self.getFullYear() == 2024"),
        (json!({"type": "string", "format": "duration"}), json!("90s"), "self > duration('1m')"),
        (json!({"type": "string", "format": "byte"}), json!("YWI="), "self == b'ab'"),
        (json!({"type": "number"}), json!(1), "self / 2.0 == 0.5"),
    ] {
        let environment = Environment::new().variable("self", Type::from_schema(&schema, false).unwrap());
        let program = environment.compile(rule).unwrap_or_else(|error| panic!("{error}"));
        let result = program.run(&[("self", Value::json(&value))], &mut Budget::new(limits::REQUEST));
        assert_eq!(result.map(|value| value.as_bool()), Ok(Some(true)), "{rule}");
    }
}

#[test]
fn schema_limits_reduce_estimated_cost() {
    let cost = |schema: Json| {
        let own = Type::from_schema(&schema, false).unwrap();
        Environment::new().variable("self", own).compile("self.all(x, self.all(y, x == y))").unwrap().cost()
    };
    let of = |limits: Json| {
        let mut schema = json!({"type": "array", "items": {"type": "string", "maxLength": 10}});
        schema.as_object_mut().unwrap().extend(limits.as_object().unwrap().clone());
        schema
    };
    assert!(cost(of(json!({}))) > limits::RULE);
    assert!(cost(of(json!({"maxItems": 100}))) < limits::RULE);
}

#[test]
fn cost_estimates_match_upstream() {
    let list = |items: Json| json!({"type": "array", "items": items});
    let map = |values: Json| json!({"type": "object", "additionalProperties": values});
    let (number, text) = (json!({"type": "number"}), json!({"type": "string"}));
    let either = |more: Json| {
        let mut schema = json!({"x-kubernetes-int-or-string": true});
        schema.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        schema
    };
    for (schema, rule, expected) in [
        (list(number.clone()), "self.all(x, true)", 4_718_591),
        (list(number.clone()), "self.all(x, x == 0.0)", 6_291_454),
        (list(number.clone()), "self[1] == 0.0", 2),
        (map(number.clone()), "self['x'] == 0.0", 2),
        (map(number.clone()), "oldSelf.size() == self.size()", 5),
        (list(map(number)), "self.all(x, x.y == 25.2)", 6_291_452),
        (list(json!({"type": "object", "properties": {"a": text}})), "self[0] == null", 2),
        (text.clone(), "self.contains('test')", 314_574),
        (text, "size(self + 'hello') > size('hello')", 314_578),
        (list(either(json!({}))), "self[0] == 5", 3),
        (either(json!({})), "isQuantity(self)", 314_574),
        (either(json!({"maxLength": 20})), "isQuantity(self)", 9),
    ] {
        let own = Type::from_schema(&schema, false).unwrap();
        let environment = Environment::new().variable("self", own.clone()).variable("oldSelf", own);
        assert_eq!(environment.compile(rule).unwrap().cost(), expected, "{rule}");
    }
}

#[test]
fn policies_construct_objects_and_patches() {
    let environment = environment().objects();
    let make = |expression: &str| {
        let program = environment.compile(expression).unwrap_or_else(|error| panic!("{error}"));
        let object = object();
        let result = program.run(&[("object", Value::json(&object))], &mut Budget::new(limits::REQUEST))?;
        result.to_json()
    };
    assert_eq!(
        make(
            "Object{spec: Object.spec{replicas: object.spec.replicas + 1, containers: [Object.spec.containers{name: 'a'}]}}"
        ),
        Ok(json!({"spec": {"replicas": 4, "containers": [{"name": "a"}]}}))
    );
    assert_eq!(
        make("[JSONPatch{op: 'add', path: '/metadata/labels/' + jsonpatch.escapeKey('a/b~'), value: 'x'}]"),
        Ok(json!([{"op": "add", "path": "/metadata/labels/a~1b~0", "value": "x"}]))
    );
    assert!(make("Object{spec: {'a': [Object.other{}]}}").is_err());
    let error = make("Object{spec: Object.status{}}").unwrap_err().to_string();
    assert!(error.starts_with("unexpected type name \"Object.status\", expected \"Object.spec\""), "{error}");
    assert!(environment.compile("JSONPatch{oops: 1}").unwrap_err().to_string().contains("undefined field 'oops'"));
}

#[test]
fn device_attributes_default_for_unknown_domains() {
    let environment = Environment::new().variable(
        "device",
        Type::object([
            ("attributes", Type::map(Type::STRING, Type::map(Type::STRING, Type::DYN))),
            ("capacity", Type::map(Type::STRING, Type::map(Type::STRING, Type::QUANTITY))),
        ]),
    );
    let attributes = Value::map([("version", Value::semver("1.2.3").unwrap()), ("model", "x".into())]);
    let none = || Value::map([] as [(&str, Value); 0]);
    let device = Value::map([
        ("attributes", Value::map_or([("a.example.com", attributes)], none())),
        (
            "capacity",
            Value::map_or([("a.example.com", Value::map([("memory", Value::quantity("40Gi").unwrap())]))], none()),
        ),
    ]);
    for selector in [
        "device.attributes['a.example.com'].version.isGreaterThan(semver('1.2.0'))",
        "device.capacity['a.example.com'].memory.compareTo(quantity('40Gi')) >= 0",
        "!has(device.attributes['other.example.com'].model)",
        "cel.bind(own, device.attributes['a.example.com'], own.model == 'x')",
    ] {
        let program = environment.compile(selector).unwrap_or_else(|error| panic!("{error}"));
        let result = program.run(&[("device", device.clone())], &mut Budget::new(limits::REQUEST));
        assert_eq!(result.map(|value| value.as_bool()), Ok(Some(true)), "{selector}");
    }
}

#[test]
fn errors_include_the_position() {
    let program = environment().compile("true &&\n  object.spec.none > 1").unwrap();
    let object = object();
    let error: Error = program.run(&[("object", Value::json(&object))], &mut Budget::new(1000)).unwrap_err();
    assert_eq!(error.to_string(), "no such key: none");
    assert_eq!(error.position.map(|position| (position.line, position.column)), Some((2, 14)));
}
