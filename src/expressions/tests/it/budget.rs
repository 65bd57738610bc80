//! Tests that evaluation time and memory are bounded for any input.

use expressions::internal::{Inputs, Value};
use expressions::{Budget, Environment, Error, Program, Type, limits};
use serde_json::{Value as Json, json};

fn compile(expression: &str) -> Program {
    let environment = Environment::new().variable("list", Type::DYN).variable("text", Type::DYN);
    environment.compile(expression).unwrap_or_else(|error| panic!("{error}"))
}

#[test]
fn cancels_expensive_expressions() {
    let list: Json = (0..20_000).collect::<Vec<_>>().into();
    let text = json!("a".repeat(1 << 20));
    for expression in [
        "list.all(a, list.all(b, list.all(c, a + b + c >= 0)))",
        "list.map(a, list.map(b, [a, b])).size() > 0",
        // Almost free under upstream's cost model.
        "list.all(x, size(text) > 0 || text.charAt(1000000) == 'a')",
        "list.all(x, dyn(text) != x)",
        "list.all(x, !(text in []))",
        "list.all(x, [text] == [text + ''])",
        "list.all(x, [list] == [list])",
        "text.replace('a', text).size() > 0",
        "list.map(x, text).join().size() > 0",
        "list.map(x, text).min() == text",
        "list.all(x, 'a'.matches('(a{1,50}){1,20}' + string(x)) || true)",
        // A short pattern with a large automaton, and a pattern that rescans the remaining input after each match.
        "text.matches('([ab]{50}){50}c')",
        "text.findAll('.*b|a').size() > 0",
        "cel.bind(a, list + list, cel.bind(b, a + a, cel.bind(c, b + b, cel.bind(d, c + c, cel.bind(e, d + d, (e + e + e + e + e + e).size()))))) > 0",
        "'%s%s'.format([list.map(x, text), 1]).size() > 0",
    ] {
        let inputs = [("list", Value::json(&list)), ("text", Value::json(&text))];
        let error = compile(expression).run(&inputs, &mut Budget::new(limits::REQUEST)).unwrap_err();
        assert!(error.is_exhausted(), "{expression}: {error}");
        assert_eq!(error.to_string(), "operation cancelled: actual cost limit exceeded");
    }
}

#[test]
fn rejects_results_that_expand_too_much() {
    let (list, text): (Json, _) = ((0..20_000).collect::<Vec<_>>().into(), json!(["a".repeat(1 << 20)]));
    let inputs = [("list", Value::json(&list)), ("text", Value::json(&text))];
    let value = compile("list.map(x, text)").run(&inputs, &mut Budget::new(limits::REQUEST)).unwrap();
    assert_eq!(value.to_json().unwrap_err().to_string(), "value is too large");
}

#[test]
fn compile_time_is_linear_in_source_length() {
    // Each level would double the size of the type if map keys could have any type.
    let names: Vec<_> = (0..60).map(|n| format!("v{n}")).collect();
    let maps: String = names.windows(2).map(|pair| format!("cel.bind({1}, {{{0}: {0}}}, ", pair[0], pair[1])).collect();
    compile(&format!("cel.bind(v0, 1, {maps}v59 == v59{})", ")".repeat(59)));
    let many = "'a'.matches('(a{50}){50}') || ".repeat(1000);
    let program = compile(&format!("{many}true"));
    assert_eq!(program.run(&[], &mut Budget::new(limits::REQUEST)).map(|value| value.as_bool()), Ok(Some(true)));
}

#[test]
fn evaluations_share_their_budget() {
    let list = json!([1, 2, 3]);
    let inputs = [("list", Value::json(&list)), ("text", Value::Null)];
    let program = compile("list.exists(x, x > 5)");
    let mut budget = Budget::new(1000);
    assert!(program.run(&inputs, &mut budget).is_ok());
    let one = budget.spent();
    assert!((10..100).contains(&one), "{one}");
    let more = (0..1000).take_while(|_| program.run(&inputs, &mut budget).is_ok()).count();
    assert_eq!(more as u64, 1000 / one - 1);
}

/// A variable that lazily evaluates another expression.
struct Composed<'p>(&'p Program);

impl<'a> Inputs<'a> for Composed<'_> {
    fn value(&self, name: &str, budget: &mut Budget) -> Result<Value<'a>, Error> {
        match name {
            "variables.five" => self.0.run(&[], budget),
            _ => Err(Error::new("not asked for")),
        }
    }
}

#[test]
fn evaluates_composed_variables_lazily() {
    let five = Environment::new().compile("2 + 3").unwrap();
    let environment =
        Environment::new().variable("variables.five", five.result_type().clone()).variable("other", Type::Int);
    let program = environment.compile("variables.five == 5 || other == 1").unwrap();
    let mut budget = Budget::new(limits::REQUEST);
    assert_eq!(program.run(&Composed(&five), &mut budget).unwrap().as_bool(), Some(true));
    assert!(environment.compile("variables.six == 6").is_err());
}

/// Variables that each add one to the previous variable.
struct Chain(Vec<Program>);

impl<'a> Inputs<'a> for Chain {
    fn value(&self, name: &str, budget: &mut Budget) -> Result<Value<'a>, Error> {
        let place: usize = name.trim_start_matches("variables.v").parse().unwrap();
        self.0[place].run(self, budget)
    }
}

#[test]
fn limits_chains_of_variables() {
    let mut environment = Environment::new();
    let mut chain = Chain(Vec::new());
    for place in 0..1000_usize {
        let text = match place.checked_sub(1) {
            Some(before) => format!("variables.v{before} + [1, 2, 3].map(x, x).size()"),
            None => "3".to_owned(),
        };
        chain.0.push(environment.compile(&text).unwrap());
        environment = environment.variable(&format!("variables.v{place}"), Type::Int);
    }
    let run = |text: &str| {
        let program = environment.compile(text).unwrap();
        program.run(&chain, &mut Budget::new(limits::REQUEST)).map(|value| value.to_json().unwrap())
    };
    assert_eq!(run("variables.v30"), Ok(json!(93)));
    assert_eq!(run("variables.v999").unwrap_err().to_string(), "variables refer to each other too deeply");
}

#[test]
fn variables_have_their_own_cost_limit() {
    // Each uses more than half of the per-evaluation limit.
    let list: Json = (0..250).collect::<Vec<_>>().into();
    let environment = Environment::new().variable("list", Type::DYN);
    let large = environment.compile("list.all(a, list.all(b, a + b >= 0))").unwrap();
    struct Large<'p>(&'p Program, &'p Json);
    impl<'p> Inputs<'p> for Large<'p> {
        fn value(&self, name: &str, budget: &mut Budget) -> Result<Value<'p>, Error> {
            if name == "list" { Ok(Value::json(self.1)) } else { self.0.run(self, budget) }
        }
    }
    let all = Environment::new().variable("variables.large", Type::Bool);
    let all = all.compile("variables.large && variables.large && variables.large").unwrap();
    let mut budget = Budget::new(limits::REQUEST);
    assert_eq!(all.run(&Large(&large, &list), &mut budget).map(|value| value.as_bool()), Ok(Some(true)));
    assert!(budget.spent() > limits::EVALUATION);
}

#[test]
fn programs_are_shared_among_threads() {
    let program = compile("list.size() == 2");
    let list = json!([1, 2]);
    std::thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| {
                let result = program.run(&[("list", Value::json(&list))], &mut Budget::new(100));
                assert_eq!(result.map(|value| value.as_bool()), Ok(Some(true)));
            });
        }
    });
}
