//! What expressions cost: at most, by the sizes that types allow, and actually, by the values' sizes. The figures are
//! upstream's, since whoever writes a rule for both must stay below the same limits. One unit is about 50 ns.

use crate::library::Function;
use crate::tree::{Access, Loop, LoopKind, Node, Op};
use crate::types::{Type, UNBOUNDED};
use crate::value::Value;

/// How a function's cost follows from its operands, the receiver being the first.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Rule {
    Fixed(u64),
    /// One for each element.
    Elements,
    /// Reads a text once, or several times.
    Read(u64),
    /// Reads as much as the second operand has.
    Prefix,
    /// Reads its result twice.
    Result,
    Pattern,
    Within,
    /// One for each element of the second operand.
    Among,
    /// Reads as much as the smaller one has.
    Smaller,
    Both,
    /// Each element with each.
    Product,
    /// Compares a network with an address, or with another network. What is given as a text is read before.
    Address,
    Network,
    /// Makes a list, each element of which costs as much as one of a literal's.
    Made,
    /// Makes a list of what lists within a list hold, so many levels down.
    Flat,
    /// Makes a list for which each element is compared with each.
    Compared,
    /// Parses the second operand by a known pattern of this length.
    Known(u64),
    /// Parses the second operand, which has a requirement for every two characters.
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

/// The cost of a call that makes a list, beside that of its elements.
const MADE: u64 = LIST + 1;

/// What it costs to compare each key with each, as upstream charges it for sorting.
pub(crate) fn compared(keys: u64, are_texts: bool) -> u64 {
    tenths(keys.saturating_mul(keys), if are_texts { 21 } else { 20 }).saturating_add(MADE)
}

fn of_sizes(rule: Rule, first: u64, second: u64, result: u64) -> u64 {
    match rule {
        Rule::Fixed(cost) => cost,
        Rule::Address => tenths(first, 2).saturating_add(tenths(second, 1)),
        Rule::Network => tenths(first, 2).saturating_add(tenths(first, 1) + 1).saturating_add(tenths(second, 1)),
        Rule::Made => result.saturating_add(MADE),
        Rule::Flat => first.saturating_mul(second).saturating_add(MADE),
        Rule::Compared => compared(first, false),
        Rule::Elements => first,
        Rule::Read(times) => tenths(first, times),
        Rule::Prefix => tenths(second, 1),
        Rule::Result => tenths(result, 2),
        Rule::Pattern => tenths(first.saturating_add(1), 1).saturating_mul(pattern(second)),
        Rule::Within => tenths(first, 1).saturating_mul(tenths(second, 1)),
        Rule::Among => second,
        Rule::Smaller => tenths(first.min(second), 1),
        Rule::Both => tenths(first.saturating_add(second), 1),
        Rule::Product => first.saturating_mul(second).saturating_add(1),
        Rule::Known(length) => tenths(second.saturating_add(1), 1).saturating_mul(pattern(length)),
        Rule::Selector => {
            let requirements = tenths(second, 5).saturating_mul(LIST + OBJECT);
            requirements.saturating_add(tenths(second, 1)).saturating_add(LIST)
        }
    }
}

/// The cost of a call that is about to be made, without what depends on its result.
pub(crate) fn before(rule: Rule, args: &[Value]) -> u64 {
    let size = |n: usize| args.get(n).map_or(1, Value::size);
    match rule {
        Rule::Fixed(cost) => cost,
        Rule::Result | Rule::Made => 0,
        Rule::Address | Rule::Network => {
            let read = args.get(1).filter(|other| is_text(other)).map_or(0, Value::size);
            of_sizes(rule, size(0), read, 0)
        }
        Rule::Flat => match args.get(1) {
            Some(Value::Int(depth)) => of_sizes(rule, size(0), u64::try_from(*depth).unwrap_or(0), 0),
            _ => of_sizes(rule, size(0), 1, 0),
        },
        Rule::Compared => match &args[0] {
            Value::List(list) => compared(size(0), list.get(0).as_ref().is_some_and(is_text)),
            _ => MADE,
        },
        Rule::Elements | Rule::Read(_) => of_sizes(rule, size(0), 0, 0),
        Rule::Prefix => of_sizes(Rule::Read(1), size(0), 0, 0),
        Rule::Smaller => match args {
            // Counting characters of the longer one would take longer than to compare them.
            [Value::String(a), Value::String(b)] => {
                tenths(if a.len() < b.len() { a } else { b }.chars().count() as u64, 1)
            }
            _ => of_sizes(rule, size(0), size(1), 0),
        },
        Rule::Both if !matches!(args, [Value::String(_) | Value::Bytes(_), ..]) => 1,
        rule => of_sizes(rule, size(0), size(1), 0),
    }
}

pub(crate) fn is_text(value: &Value) -> bool {
    matches!(value, Value::String(_) | Value::Bytes(_))
}

/// Runs of 64 bytes that a call may read, whatever its cost: upstream has calls that cost nothing and look at all of a text.
pub(crate) fn reading(rule: Rule, args: &[Value]) -> u64 {
    let lengths = args.iter().map(Value::length);
    let read: usize = match (rule, args) {
        (Rule::Smaller, [Value::String(_), Value::String(_)]) => lengths.min().unwrap_or_default(),
        _ => lengths.sum(),
    };
    read as u64 / 64
}

/// The rest of the cost, once the result is there.
pub(crate) fn after(rule: Rule, result: &Value) -> u64 {
    if matches!(rule, Rule::Result | Rule::Made) { of_sizes(rule, 0, 0, result.size()) } else { 0 }
}

/// What a loop costs beside its range, filter and step: at the start, for each element, at the end.
pub(crate) fn of_loop(kind: LoopKind) -> (u64, u64, u64) {
    match kind {
        LoopKind::All => (0, 3, 1),
        LoopKind::Exists => (0, 4, 1),
        LoopKind::ExistsOne => (0, 2, 2),
        LoopKind::Filter => (LIST, LIST + 3, 1),
        LoopKind::Map => (LIST, LIST + 2, 1),
        // The list is bound to a name, and mentioned twice: to make the keys, and to be sorted by them.
        LoopKind::Sorted => (2 * LIST + 2, LIST + 2, 1),
        LoopKind::Values | LoopKind::Entries => (MAP, 3, 1),
    }
}

/// The most that an evaluation can cost.
pub(crate) fn estimate(node: &Node) -> u64 {
    Estimate { parts: Vec::new() }.of(node)
}

struct Estimate {
    /// Of the variables of loops around a place, whether they are parts of a variable from outside.
    parts: Vec<bool>,
}

impl Estimate {
    fn of(&mut self, node: &Node) -> u64 {
        match &node.op {
            Op::Literal(_) => 0,
            Op::Variable(_) | Op::Local(_) => 1,
            Op::Select { of, how, .. } => {
                let has_fields = matches!(of.of, Type::Map(_) | Type::Object(_) | Type::Optional(_));
                self.of(of).saturating_add(u64::from(*how != Access::Test && has_fields))
            }
            Op::And(operands) | Op::Or(operands) => self.sum(operands),
            Op::If(parts) => self.of(&parts[0]).saturating_add(self.of(&parts[1]).max(self.of(&parts[2]))),
            Op::Call { functions, args, .. } => {
                let own = functions.iter().map(|function| self.of_call(function, args, &node.of)).max().unwrap_or(1);
                self.sum(args).saturating_add(own)
            }
            Op::List(elements) => self.sum(elements.iter().map(|(_, value)| value)).saturating_add(LIST),
            Op::Map(entries) => self.sum(entries.iter().flat_map(|(_, key, value)| [key, value])).saturating_add(MAP),
            Op::Object { fields, .. } => self.sum(fields.iter().map(|(.., value)| value)).saturating_add(OBJECT),
            Op::Loop(one) => self.of_loop(one),
            Op::Bind(parts) => self.knowing(parts).saturating_add(LIST),
            Op::Within { parts, .. } => self.knowing(parts).saturating_add(1),
            Op::Otherwise { parts, .. } => self.sum(parts.iter()).saturating_add(1),
        }
    }

    fn sum<'n>(&mut self, nodes: impl IntoIterator<Item = &'n Node>) -> u64 {
        nodes.into_iter().fold(0, |sum: u64, node| sum.saturating_add(self.of(node)))
    }

    /// Of a value, and of what knows it by a name.
    fn knowing(&mut self, [value, body]: &[Node; 2]) -> u64 {
        let own = self.of(value);
        self.parts.push(self.is_part(value));
        let cost = own.saturating_add(self.of(body));
        self.parts.pop();
        cost
    }

    fn of_loop(&mut self, of: &Loop) -> u64 {
        let (start, each, end) = of_loop(of.kind);
        let (range, before) = (self.of(&of.range), self.parts.len());
        let is_part = self.is_part(&of.range);
        self.parts.extend(of.two.then_some(false));
        self.parts.push(is_part);
        let step = self.of(&of.step).saturating_add(of.filter.as_ref().map_or(0, |filter| self.of(filter)));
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

    /// How much of a value there is to compare. By upstream's estimate that is nothing of what has no length and stands in a variable.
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

/// The number that an operand is, where that is written there.
fn literal(arg: Option<&Node>) -> Option<u64> {
    match arg.map(|arg| &arg.op) {
        Some(Op::Literal(Value::Int(value))) => Some(u64::try_from(*value).unwrap_or(0)),
        _ => None,
    }
}

fn of_call(rule: Rule, args: &[Node], result: &Type) -> u64 {
    let most = |n: usize| args.get(n).map_or(1, |arg| arg.of.most());
    match rule {
        Rule::Elements => {
            let each = match &args[0].of {
                Type::List(list) if matches!(list.element, Type::String(_) | Type::Bytes(_)) => {
                    tenths(list.element.most(), 1).saturating_add(1)
                }
                _ => 1,
            };
            most(0).saturating_mul(each)
        }
        Rule::Address | Rule::Network => {
            let read = if may_be_text(&args[1].of) { most(1) } else { 0 };
            of_sizes(rule, most(0).min(16), read, 0)
        }
        Rule::Flat => {
            let depth = if args.len() > 1 { literal(args.get(1)).unwrap_or(UNBOUNDED) } else { 1 };
            of_sizes(rule, most(0), depth, 0)
        }
        Rule::Compared => {
            let are_texts = !matches!(&args[0].of, Type::List(list) if !may_be_text(&list.element));
            compared(most(0), are_texts)
        }
        Rule::Both if matches!(args[0].of, Type::List(_)) || args[0].of.most() == 1 => 1,
        rule => of_sizes(rule, most(0), most(1), result.most()),
    }
}

/// How long the texts and lists can be that a function returns, where that follows from its operands.
pub(crate) fn bound(name: &str, args: &[Node]) -> Option<u64> {
    let most = |n: usize| args.get(n).map_or(0, |arg| arg.of.most());
    match name {
        "lowerAscii" | "upperAscii" | "substring" | "trim" | "split" | "find" | "findAll" | "charAt" => Some(most(0)),
        "slice" => Some(literal(args.get(2)).unwrap_or(most(0)).saturating_sub(literal(args.get(1)).unwrap_or(0))),
        "lists.range" => Some(literal(args.first()).unwrap_or(UNBOUNDED)),
        "reverse" | "flatten" => Some(most(0)),
        // There are no more than before, but upstream estimates what comes after by this.
        "sort" | "distinct" => Some(most(0).saturating_mul(most(0))),
        "string" => Some(most(0).max(40)),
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
