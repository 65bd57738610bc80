//! The cost model: static worst-case estimates from the types' size bounds, and runtime cost from the values' sizes.
//! The numbers match upstream, so that the same rules pass the same limits. One unit is about 50 ns.

use crate::library::Function;
use crate::tree::{Access, Loop, LoopKind, Node, Op};
use crate::types::{Type, UNBOUNDED};
use crate::value::Value;

/// How a function's cost depends on its operands. The receiver is the first operand.
#[derive(Clone, Copy, Debug)]
pub(crate) enum CostRule {
    Fixed(u64),
    /// One unit per element.
    Elements,
    /// Traverses a string the given number of times.
    Read(u64),
    /// Proportional to the size of the second operand.
    Prefix,
    /// Reads its result twice.
    Result,
    Pattern,
    Within,
    /// One unit per element of the second operand.
    Among,
    /// Proportional to the size of the smaller operand.
    Smaller,
    Both,
    /// Proportional to the product of the operands' sizes.
    Product,
    /// Compares a CIDR with an IP address or another CIDR. A string operand is parsed first.
    Address,
    Network,
    /// Creates a list, at the same cost per element as a list literal.
    Made,
    /// Flattens nested lists to the given depth.
    Flat,
    /// Creates a list by comparing every pair of elements.
    Compared,
    /// Matches the second operand against a fixed regular expression of this length.
    Known(u64),
    /// Parses the second operand as a selector, assuming one requirement per two characters.
    Selector,
}

pub(crate) const LIST: u64 = 10;
pub(crate) const MAP: u64 = 30;
pub(crate) const OBJECT: u64 = 40;

/// `size × tenths / 10`, rounded up.
fn tenths(size: u64, tenths: u64) -> u64 {
    if size == UNBOUNDED { UNBOUNDED } else { size.saturating_mul(tenths).div_ceil(10) }
}

fn pattern(size: u64) -> u64 {
    size.div_ceil(4)
}

/// The base cost of a call that creates a list, excluding its elements.
const LIST_CALL_COST: u64 = LIST + 1;

/// The cost of comparing every pair of keys, which upstream charges for sorting.
pub(crate) fn compared(keys: u64, are_texts: bool) -> u64 {
    tenths(keys.saturating_mul(keys), if are_texts { 21 } else { 20 }).saturating_add(LIST_CALL_COST)
}

fn of_sizes(rule: CostRule, first: u64, second: u64, result: u64) -> u64 {
    match rule {
        CostRule::Fixed(cost) => cost,
        CostRule::Address => tenths(first, 2).saturating_add(tenths(second, 1)),
        CostRule::Network => tenths(first, 2).saturating_add(tenths(first, 1) + 1).saturating_add(tenths(second, 1)),
        CostRule::Made => result.saturating_add(LIST_CALL_COST),
        CostRule::Flat => first.saturating_mul(second).saturating_add(LIST_CALL_COST),
        CostRule::Compared => compared(first, false),
        CostRule::Elements => first,
        CostRule::Read(times) => tenths(first, times),
        CostRule::Prefix => tenths(second, 1),
        CostRule::Result => tenths(result, 2),
        CostRule::Pattern => tenths(first.saturating_add(1), 1).saturating_mul(pattern(second)),
        CostRule::Within => tenths(first, 1).saturating_mul(tenths(second, 1)),
        CostRule::Among => second,
        CostRule::Smaller => tenths(first.min(second), 1),
        CostRule::Both => tenths(first.saturating_add(second), 1),
        CostRule::Product => first.saturating_mul(second).saturating_add(1),
        CostRule::Known(length) => tenths(second.saturating_add(1), 1).saturating_mul(pattern(length)),
        CostRule::Selector => {
            let requirements = tenths(second, 5).saturating_mul(LIST + OBJECT);
            requirements.saturating_add(tenths(second, 1)).saturating_add(LIST)
        }
    }
}

/// The part of a call's cost that is known before the call runs.
pub(crate) fn before(rule: CostRule, args: &[Value]) -> u64 {
    let size = |n: usize| args.get(n).map_or(1, Value::size);
    match rule {
        CostRule::Fixed(cost) => cost,
        CostRule::Result | CostRule::Made => 0,
        CostRule::Address | CostRule::Network => {
            let read = args.get(1).filter(|other| is_text(other)).map_or(0, Value::size);
            of_sizes(rule, size(0), read, 0)
        }
        CostRule::Flat => match args.get(1) {
            Some(Value::Int(depth)) => of_sizes(rule, size(0), u64::try_from(*depth).unwrap_or(0), 0),
            _ => of_sizes(rule, size(0), 1, 0),
        },
        CostRule::Compared => match &args[0] {
            Value::List(list) => compared(size(0), list.get(0).as_ref().is_some_and(is_text)),
            _ => LIST_CALL_COST,
        },
        CostRule::Elements | CostRule::Read(_) => of_sizes(rule, size(0), 0, 0),
        CostRule::Prefix => of_sizes(CostRule::Read(1), size(0), 0, 0),
        CostRule::Smaller => match args {
            // Counting the characters of the longer string would take longer than the comparison.
            [Value::String(a), Value::String(b)] => {
                tenths(if a.len() < b.len() { a } else { b }.chars().count() as u64, 1)
            }
            _ => of_sizes(rule, size(0), size(1), 0),
        },
        CostRule::Both if !matches!(args, [Value::String(_) | Value::Bytes(_), ..]) => 1,
        rule => of_sizes(rule, size(0), size(1), 0),
    }
}

pub(crate) fn is_text(value: &Value) -> bool {
    matches!(value, Value::String(_) | Value::Bytes(_))
}

/// The number of 64-byte blocks that a call may read. Upstream charges nothing for some calls that read a whole string.
pub(crate) fn reading(rule: CostRule, args: &[Value]) -> u64 {
    let lengths = args.iter().map(Value::length);
    let read: usize = match (rule, args) {
        (CostRule::Smaller, [Value::String(_), Value::String(_)]) => lengths.min().unwrap_or_default(),
        _ => lengths.sum(),
    };
    read as u64 / 64
}

/// The part of a call's cost that depends on its result.
pub(crate) fn after(rule: CostRule, result: &Value) -> u64 {
    if matches!(rule, CostRule::Result | CostRule::Made) { of_sizes(rule, 0, 0, result.size()) } else { 0 }
}

/// A comprehension's overhead, excluding range, filter and step: at the start, per element and at the end.
pub(crate) fn of_loop(kind: LoopKind) -> (u64, u64, u64) {
    match kind {
        LoopKind::All => (0, 3, 1),
        LoopKind::Exists => (0, 4, 1),
        LoopKind::ExistsOne => (0, 2, 2),
        LoopKind::Filter => (LIST, LIST + 3, 1),
        LoopKind::Map => (LIST, LIST + 2, 1),
        // The list is bound to a variable and referenced twice: to compute the keys and to sort.
        LoopKind::Sorted => (2 * LIST + 2, LIST + 2, 1),
        LoopKind::Values | LoopKind::Entries => (MAP, 3, 1),
    }
}

/// The worst-case cost of an evaluation.
pub(crate) fn estimate(node: &Node) -> u64 {
    CostEstimator { parts: Vec::new() }.cost(node)
}

struct CostEstimator {
    /// For each comprehension variable in scope, whether it is part of a declared variable.
    parts: Vec<bool>,
}

impl CostEstimator {
    fn cost(&mut self, node: &Node) -> u64 {
        match &node.op {
            Op::Literal(_) => 0,
            Op::Variable(_) | Op::Local(_) => 1,
            Op::Select { of, how, .. } => {
                let has_fields = matches!(of.of, Type::Map(_) | Type::Object(_) | Type::Optional(_));
                self.cost(of).saturating_add(u64::from(*how != Access::Test && has_fields))
            }
            Op::And(operands) | Op::Or(operands) => self.sum(operands),
            Op::If(parts) => self.cost(&parts[0]).saturating_add(self.cost(&parts[1]).max(self.cost(&parts[2]))),
            Op::Call { functions, args, .. } => {
                let own = functions.iter().map(|function| self.of_call(function, args, &node.of)).max().unwrap_or(1);
                self.sum(args).saturating_add(own)
            }
            Op::List(elements) => self.sum(elements.iter().map(|(_, value)| value)).saturating_add(LIST),
            Op::Map(entries) => self.sum(entries.iter().flat_map(|(_, key, value)| [key, value])).saturating_add(MAP),
            Op::Object { fields, .. } => self.sum(fields.iter().map(|(.., value)| value)).saturating_add(OBJECT),
            Op::Loop(one) => self.of_loop(one),
            Op::Bind(parts) => self.binding_cost(parts).saturating_add(LIST),
            Op::OptMap { parts, .. } => self.binding_cost(parts).saturating_add(1),
            Op::OptionalOr { parts, .. } => self.sum(parts.iter()).saturating_add(1),
        }
    }

    fn sum<'n>(&mut self, nodes: impl IntoIterator<Item = &'n Node>) -> u64 {
        nodes.into_iter().fold(0, |sum: u64, node| sum.saturating_add(self.cost(node)))
    }

    /// The cost of a value plus the expression that binds it to a name.
    fn binding_cost(&mut self, [value, body]: &[Node; 2]) -> u64 {
        let own = self.cost(value);
        self.parts.push(self.is_part(value));
        let cost = own.saturating_add(self.cost(body));
        self.parts.pop();
        cost
    }

    fn of_loop(&mut self, of: &Loop) -> u64 {
        let (start, each, end) = of_loop(of.kind);
        let (range, before) = (self.cost(&of.range), self.parts.len());
        let is_part = self.is_part(&of.range);
        self.parts.extend(of.two_variables.then_some(false));
        self.parts.push(is_part);
        let step = self.cost(&of.step).saturating_add(of.filter.as_ref().map_or(0, |filter| self.cost(filter)));
        self.parts.truncate(before);
        let most = of.range.of.most();
        let all = range.saturating_add(start + end).saturating_add(most.saturating_mul(step.saturating_add(each)));
        let sorting = if of.kind == LoopKind::Sorted { compared(most, may_be_text(&of.step.of)) } else { 0 };
        all.saturating_add(sorting)
    }

    fn of_call(&self, function: &Function, args: &[Node], result: &Type) -> u64 {
        if matches!(function.name, "_==_" | "_!=_") {
            return tenths(self.length(&args[0]).min(self.length(&args[1])), 1);
        }
        of_call(function.cost, args, result)
    }

    /// The size of a value in a comparison. Upstream estimates zero for unsized values inside a variable.
    fn length(&self, node: &Node) -> u64 {
        let has_length =
            !matches!(node.of, Type::Null | Type::Bool | Type::Int | Type::Uint | Type::Double | Type::Object(_));
        if has_length || !self.is_part(node) { node.of.most() } else { 0 }
    }

    fn is_part(&self, node: &Node) -> bool {
        match &node.op {
            Op::Variable(_) => true,
            Op::Local(place) => self.parts.get(*place).copied().unwrap_or_default(),
            Op::Select { of, how: Access::Value, .. } => matches!(of.of, Type::Object(_)) && self.is_part(of),
            Op::Call { functions, args } => {
                functions.iter().all(|function| function.name == "_[_]")
                    && args.first().is_some_and(|of| self.is_part(of))
            }
            _ => false,
        }
    }
}

fn may_be_text(of: &Type) -> bool {
    matches!(of, Type::String(_) | Type::Bytes(_) | Type::Dyn(_))
}

/// The operand's value, if it is an integer literal.
fn literal(arg: Option<&Node>) -> Option<u64> {
    match arg.map(|arg| &arg.op) {
        Some(Op::Literal(Value::Int(value))) => Some(u64::try_from(*value).unwrap_or(0)),
        _ => None,
    }
}

fn of_call(rule: CostRule, args: &[Node], result: &Type) -> u64 {
    let most = |n: usize| args.get(n).map_or(1, |arg| arg.of.most());
    match rule {
        CostRule::Elements => {
            let each = match &args[0].of {
                Type::List(list) if matches!(list.element, Type::String(_) | Type::Bytes(_)) => {
                    tenths(list.element.most(), 1).saturating_add(1)
                }
                _ => 1,
            };
            most(0).saturating_mul(each)
        }
        CostRule::Address | CostRule::Network => {
            let read = if may_be_text(&args[1].of) { most(1) } else { 0 };
            of_sizes(rule, most(0).min(16), read, 0)
        }
        CostRule::Flat => {
            let depth = if args.len() > 1 { literal(args.get(1)).unwrap_or(UNBOUNDED) } else { 1 };
            of_sizes(rule, most(0), depth, 0)
        }
        CostRule::Compared => {
            let are_texts = !matches!(&args[0].of, Type::List(list) if !may_be_text(&list.element));
            compared(most(0), are_texts)
        }
        CostRule::Both if matches!(args[0].of, Type::List(_)) || args[0].of.most() == 1 => 1,
        rule => of_sizes(rule, most(0), most(1), result.most()),
    }
}

/// The maximum size of the string or list that a function returns, if the operands determine it.
pub(crate) fn bound(name: &str, args: &[Node]) -> Option<u64> {
    let most = |n: usize| args.get(n).map_or(0, |arg| arg.of.most());
    match name {
        "lowerAscii" | "upperAscii" | "substring" | "trim" | "split" | "find" | "findAll" | "charAt" => Some(most(0)),
        "slice" => Some(literal(args.get(2)).unwrap_or(most(0)).saturating_sub(literal(args.get(1)).unwrap_or(0))),
        "lists.range" => Some(literal(args.first()).unwrap_or(UNBOUNDED)),
        "reverse" | "flatten" => Some(most(0)),
        // The list cannot grow, but upstream uses this bound for later estimates.
        "sort" | "distinct" => Some(most(0).saturating_mul(most(0))),
        "string" => Some(most(0).max(40)),
        "strings.quote" => Some(most(0).saturating_mul(2).saturating_add(2)),
        "bytes" => Some(most(0).saturating_mul(4)),
        "_+_" => Some(most(0).saturating_add(most(1))),
        "replace" => {
            let shortest = match args.get(1).map(|arg| &arg.op) {
                Some(Op::Literal(from)) => from.size(),
                _ => 0,
            };
            Some(if shortest == 0 {
                most(0).saturating_add(1).saturating_mul(most(2)).saturating_add(most(0))
            } else if most(2) <= shortest {
                most(0)
            } else {
                most(0).div_ceil(shortest).saturating_mul(most(2))
            })
        }
        "join" => {
            let Type::List(list) = &args.first()?.of else { return None };
            let separators = list.most.saturating_sub(1).saturating_mul(most(1));
            Some(list.most.saturating_mul(list.element.most()).saturating_add(separators))
        }
        _ => None,
    }
}
