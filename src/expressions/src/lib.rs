//! The Common Expression Language (CEL) as Kubernetes uses it: the language, macros, optionals, the Kubernetes
//! libraries and cost limits.
//!
//! An [`Environment`] declares typed variables ([`Type::from_schema`], [`Type::object`], [`Type::DYN`]) and compiles
//! source text to a [`Program`], or returns a [`CompileError`] in upstream's wording. A program can be evaluated
//! repeatedly, from any thread, over borrowed JSON, within a [`Budget`]:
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
//! Invariants: no I/O, no clock, no async and no dependency on other rk crates. No expression or input can cause a
//! panic, a stack overflow or an endless evaluation. The parser limits nesting, the evaluator limits cost, work and
//! memory, and regular expressions match in linear time. A [`Program`] is independent of requests: the host supplies
//! data through [`Inputs`] and [`Authorizer`].
//!
//! The pipeline is `lexer`, `parser`, `check` (types, macros, overload resolution), `tree`, `evaluate`. `library` holds
//! the function tables and `cost` the cost model.

#![forbid(unsafe_code)]

mod budget;
mod check;
mod compat;
mod cost;
mod environment;
mod error;
mod evaluate;
mod field_escaping;
mod lexer;
mod library;
pub mod limits;
mod parser;
mod schema;
#[doc(hidden)]
pub mod syntax;
mod tree;
mod types;
mod value;

pub use budget::Budget;
pub use compat::{Inputs, List, Map, Value};
pub use environment::{Environment, Program};
pub use error::{CompileError, Error, Issue, Position};
pub use field_escaping::{escape, unescape};
pub use library::time::is_duration;
pub use library::{Access, Authorizer, Decision, Opaque, Pattern, Quantity, Subject};
pub use schema::Occurrence;
pub use types::{Field, ListKind, ListType, MapType, ObjectType, Type, UNBOUNDED};
pub use value::{Entries, Text};

/// The successors of released items.
#[doc(hidden)]
pub mod internal {
    pub use crate::environment::Inputs;
    pub use crate::library::time::Timestamp;
    pub use crate::value::{List, Map, Value};
}
