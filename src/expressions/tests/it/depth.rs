//! Tests that deeply nested expressions do not overflow a small stack.

use expressions::internal::Value;
use expressions::{Budget, Environment, Type, limits};

/// The default stack size of a thread.
const STACK: usize = 2 << 20;

fn on_a_small_stack(work: impl FnOnce() + Send) {
    std::thread::scope(|scope| {
        std::thread::Builder::new().stack_size(STACK).spawn_scoped(scope, work).unwrap().join().unwrap();
    });
}

#[test]
fn nested_expressions_are_refused_or_evaluated() {
    for (open, middle, close) in [
        ("(", "1", ")"),
        ("[", "1", "]"),
        ("-(", "1", ")"),
        ("{1: ", "2", "}"),
        ("size([", "1", "])"),
        ("[1].map(x, ", "x", ")"),
        ("true ? 1 : ", "2", ""),
        ("1 + ", "2", ""),
        ("", "1", " + 1"),
        ("dyn(", "1", ")"),
        ("", "object", ".a"),
        ("", "object", "[0]"),
        ("optional.of(", "1", ")"),
        ("cel.bind(x, 1, ", "x", ")"),
        ("[true].all(x, ", "x", ")"),
    ] {
        on_a_small_stack(|| {
            let environment = Environment::new().variable("object", Type::DYN);
            let mut accepted = 0;
            for depth in [1, 20, 40, 90, 99, 200, 10_000] {
                let text = format!("{}{middle}{}", open.repeat(depth), close.repeat(depth));
                match environment.compile(&text) {
                    Ok(program) => {
                        accepted = depth;
                        program.run(&[("object", Value::Null)], &mut Budget::new(limits::REQUEST)).ok();
                    }
                    Err(error) => {
                        let error = error.issues[0].message.clone();
                        assert!(
                            error.contains("recursion limit exceeded") || error.contains("exceeds limit"),
                            "{error}"
                        );
                    }
                }
            }
            assert!((20..10_000).contains(&accepted), "{open}{close}: {accepted}");
        });
    }
}
