//! The checked expression tree: names are resolved, macros are expanded to loops and overloads are selected.

use std::sync::Arc;

use crate::library::Function;
use crate::types::Type;
use crate::value::Value;

#[derive(Debug)]
pub(crate) struct Node {
    pub(crate) at: u32,
    pub(crate) of: Type,
    pub(crate) op: Op,
}

#[derive(Debug)]
pub(crate) enum Op {
    Literal(Value<'static>),
    /// A declared variable.
    Variable(Arc<str>),
    /// A comprehension variable, by stack index.
    Local(usize),
    Select {
        of: Box<Node>,
        field: Arc<str>,
        how: Access,
    },
    And(Vec<Node>),
    Or(Vec<Node>),
    If(Box<[Node; 3]>),
    /// Candidate overloads. The first that accepts the values is called.
    Call {
        functions: Vec<&'static Function>,
        args: Vec<Node>,
    },
    List(Vec<(bool, Node)>),
    Map(Vec<(bool, Node, Node)>),
    Object {
        name: Arc<str>,
        fields: Vec<(bool, Arc<str>, Node)>,
    },
    Loop(Box<Loop>),
    /// `cel.bind`: a value and the expression in which it is bound.
    Bind(Box<[Node; 2]>),
    /// `optMap` and, if `flat`, `optFlatMap`.
    OptMap {
        parts: Box<[Node; 2]>,
        flat: bool,
    },
    /// `or` and `orValue`. The second operand is evaluated only if the first is empty.
    OptionalOr {
        parts: Box<[Node; 2]>,
        value: bool,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Access {
    Value,
    Optional,
    /// `has()`
    Test,
}

#[derive(Debug)]
pub(crate) struct Loop {
    pub(crate) kind: LoopKind,
    pub(crate) range: Node,
    /// Whether the loop has two variables: the index or key, and the value.
    pub(crate) two_variables: bool,
    pub(crate) filter: Option<Node>,
    /// The predicate or transformation.
    pub(crate) step: Node,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LoopKind {
    All,
    Exists,
    ExistsOne,
    /// Keeps elements.
    Filter,
    /// Builds a list.
    Map,
    /// Sorts the elements by a computed key.
    Sorted,
    /// Builds a map with the same keys.
    Values,
    /// Merges the maps computed for each element.
    Entries,
}
