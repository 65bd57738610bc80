//! A checked expression: names are resolved, macros are loops, functions are chosen.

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
    /// From outside.
    Variable(Arc<str>),
    /// Of an enclosing loop, by its place on the stack.
    Local(usize),
    Select {
        of: Box<Node>,
        field: Arc<str>,
        how: Access,
    },
    And(Vec<Node>),
    Or(Vec<Node>),
    If(Box<[Node; 3]>),
    /// Functions of one name, of which the first that knows the values is called.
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
    /// `cel.bind`: a value and the expression that knows it.
    Bind(Box<[Node; 2]>),
    /// `optMap` and, if `flat`, `optFlatMap`.
    Within {
        parts: Box<[Node; 2]>,
        flat: bool,
    },
    /// `or` and `orValue`, whose second operand is looked at if the first is empty.
    Otherwise {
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
    /// Index or key, and value, instead of one variable.
    pub(crate) two: bool,
    pub(crate) filter: Option<Node>,
    /// What is tested or made.
    pub(crate) step: Node,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LoopKind {
    All,
    Exists,
    ExistsOne,
    /// Keeps elements.
    Filter,
    /// Makes a list.
    Map,
    /// Keeps all elements, in the order of what is made of each.
    Sorted,
    /// Makes a map with the same keys.
    Values,
    /// Makes a map of small maps.
    Entries,
}
