//! CEL, the Common Expression Language, as Kubernetes has it: the language, its macros and optionals, Kubernetes'
//! libraries, and limits on what an expression may cost.
//!
//! An [`Environment`] declares variables with their types ([`Type::from_schema`], [`Type::object`], [`Type::DYN`]) and
//! compiles text to a [`Program`], or says what is wrong in upstream's words ([`CompileError`]). A program is kept and
//! evaluated as often as needed, from any thread, over borrowed JSON, within a [`Budget`]:
//!
//! ```
//! use expressions::{Budget, Environment, Type, Value, limits};
//! use serde_json::json;
//!
//! let schema = json!({"type": "object", "properties": {"replicas": {"type": "integer"}}});
//! let own = Type::from_schema(&schema, false).unwrap();
//! let rule = Environment::new().variable("self", own).compile("self.replicas < 10").unwrap();
//! assert!(matches!(rule.result_type(), Type::Bool) && rule.cost() < limits::RULE);
//!
//! let object = json!({"replicas": 3});
//! let mut budget = Budget::new(limits::REQUEST);
//! assert_eq!(rule.evaluate(&[("self", Value::json(&object))], &mut budget).unwrap().as_bool(), Some(true));
//! ```
//!
//! Invariants: no I/O, no clock, no async, nothing of rk's other crates. No text and no input makes it panic, overflow the
//! stack, or run on: nesting is limited when parsing, cost, work and memory when evaluating, and regular expressions are
//! matched in linear time. A [`Program`] knows nothing of requests; what it needs of the host comes by [`Inputs`] and
//! [`Authorizer`].
//!
//! From text to value: `lexer`, `parser`, `check` (types, macros, choice of functions), `tree`, `evaluate`. `library` has
//! all functions in tables, `cost` their costs.

#![forbid(unsafe_code)]

mod budget;
mod check;
mod cost;
mod environment;
mod error;
mod evaluate;
mod lexer;
mod library;
pub mod limits;
mod names;
mod parser;
mod schema;
mod tree;
mod types;
mod value;

pub use budget::Budget;
pub use environment::{Environment, Inputs, Program};
pub use error::{CompileError, Error, Issue, Position};
pub use library::time::is_duration;
pub use library::{Access, Authorizer, Decision, Opaque, Pattern, Quantity, Subject};
pub use names::{escape, unescape};
pub use schema::Occurrence;
pub use types::{Field, ListKind, ListType, MapType, ObjectType, Type, UNBOUNDED};
pub use value::{Entries, List, Map, Text, Value};
