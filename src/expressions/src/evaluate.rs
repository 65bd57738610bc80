//! The tree-walking interpreter. The parser limits depth, and the budget limits time and memory.

mod comprehensions;
mod literals;

use crate::budget::Budget;
use crate::cost;
use crate::environment::Inputs;
use crate::error::Error;
use crate::library::Function;
use crate::tree::{Access, Node, Op};
use crate::value::Value;

type Outcome<'a> = Result<Value<'a>, Error>;

pub(crate) struct Evaluation<'e, 'a> {
    inputs: &'e dyn Inputs<'a>,
    budget: &'e mut Budget,
    locals: Vec<Value<'a>>,
    /// Operand stack of the calls in progress.
    operands: Vec<Value<'a>>,
}

impl<'e, 'a> Evaluation<'e, 'a> {
    pub(crate) fn new(inputs: &'e dyn Inputs<'a>, budget: &'e mut Budget) -> Self {
        Self { inputs, budget, locals: Vec::new(), operands: Vec::new() }
    }

    pub(crate) fn run(&mut self, node: &Node) -> Outcome<'a> {
        self.budget.descend()?;
        let result = self.step(node);
        self.budget.ascend();
        result.map_err(|mut error| {
            error.at = error.at.or(Some(node.at));
            error
        })
    }

    fn step(&mut self, node: &Node) -> Outcome<'a> {
        match &node.op {
            Op::Literal(value) => Ok(value.clone()),
            Op::Variable(name) => {
                self.budget.spend(1)?;
                let value = self.inputs.value(name, self.budget)?;
                Ok(value.retyped(&node.of))
            }
            Op::Local(place) => {
                self.budget.spend(1)?;
                self.locals.get(*place).cloned().ok_or_else(Error::no_overload)
            }
            Op::Select { of, field, how } => self.select(of, field, *how),
            Op::And(operands) => self.logic(operands, false),
            Op::Or(operands) => self.logic(operands, true),
            Op::If(parts) => {
                let holds = self.test(&parts[0])?;
                self.run(&parts[if holds { 1 } else { 2 }])
            }
            Op::Call { functions, args, .. } => self.call(functions, args),
            Op::List(elements) => self.list(elements),
            Op::Map(entries) => self.map(entries),
            Op::Object { name, fields } => self.object(name, fields),
            Op::Loop(one) => self.comprehension(one),
            Op::Bind(parts) => {
                self.budget.spend(cost::LIST)?;
                let value = self.run(&parts[0])?;
                self.with_local(value, &parts[1])
            }
            Op::OptMap { parts, flat } => self.opt_map(parts, *flat),
            Op::OptionalOr { parts, value } => self.optional_or(parts, *value),
        }
    }

    fn test(&mut self, node: &Node) -> Result<bool, Error> {
        self.run(node)?.as_bool().ok_or_else(Error::no_overload)
    }

    fn with_local(&mut self, value: Value<'a>, node: &Node) -> Outcome<'a> {
        self.locals.push(value);
        let result = self.run(node);
        self.locals.pop();
        result
    }

    /// Evaluates `&&` or `||`. A decisive operand takes precedence over an error, regardless of order.
    fn logic(&mut self, operands: &[Node], decides: bool) -> Outcome<'a> {
        let mut failure = None;
        for operand in operands {
            match self.test(operand) {
                Ok(value) if value == decides => return Ok(Value::Bool(decides)),
                Ok(_) => {}
                Err(error) if error.is_exhausted() => return Err(error),
                Err(error) => failure = failure.or(Some(error)),
            }
        }
        failure.map_or(Ok(Value::Bool(!decides)), Err)
    }

    fn select(&mut self, of: &Node, field: &str, how: Access) -> Outcome<'a> {
        let mut of = self.run(of)?;
        if how != Access::Test {
            self.budget.spend(1)?;
        }
        let mut optional = how == Access::Optional;
        if let Value::Optional(held) = of {
            optional |= how == Access::Value;
            match held {
                Some(value) => of = (*value).clone(),
                None if how == Access::Test => return Ok(Value::Bool(false)),
                None => return Ok(Value::Optional(None)),
            }
        }
        let map = match (&of, how) {
            (Value::Map(map), _) => map,
            // `has()` on null is false, because `params` is null when a policy has no parameters.
            (Value::Null, Access::Test) => return Ok(Value::Bool(false)),
            (Value::Null, Access::Optional) => return Ok(Value::Optional(None)),
            (Value::Null, Access::Value) => return Err(Error::no_key(field)),
            _ => return Err(Error::no_overload()),
        };
        let found = map.field(field);
        match (found, how) {
            (found, Access::Test) => Ok(Value::Bool(found.is_some())),
            (found, _) if optional => Ok(match found {
                Some(value @ Value::Optional(_)) => value,
                found => Value::Optional(found.map(Into::into)),
            }),
            (Some(value), _) => Ok(value),
            (None, _) => Err(Error::no_key(field)),
        }
    }

    fn call(&mut self, functions: &[&'static Function], args: &[Node]) -> Outcome<'a> {
        let first = self.operands.len();
        for arg in args {
            match self.run(arg) {
                Ok(value) => self.operands.push(value),
                Err(error) => {
                    self.operands.truncate(first);
                    return Err(error);
                }
            }
        }
        let result = self.apply(functions, first);
        self.operands.truncate(first);
        result
    }

    fn apply(&mut self, functions: &[&'static Function], first: usize) -> Outcome<'a> {
        let args = &self.operands[first..];
        for function in functions {
            self.budget.work(cost::reading(function.cost, args))?;
            let cost = cost::before(function.cost, args);
            self.budget.spend(cost)?;
            match (function.run)(self.budget, args) {
                Err(error) if error.is_no_overload() => self.budget.refund(cost),
                Err(error) => return Err(error),
                Ok(value) => {
                    self.budget.spend(cost::after(function.cost, &value))?;
                    return Ok(value);
                }
            }
        }
        Err(Error::no_overload())
    }

    fn opt_map(&mut self, parts: &[Node; 2], flat: bool) -> Outcome<'a> {
        self.budget.spend(1)?;
        match self.run(&parts[0])? {
            Value::Optional(Some(value)) => {
                let made = self.with_local((*value).clone(), &parts[1])?;
                Ok(if flat { made } else { Value::Optional(Some(made.into())) })
            }
            Value::Optional(None) => Ok(Value::Optional(None)),
            _ => Err(Error::no_overload()),
        }
    }

    fn optional_or(&mut self, parts: &[Node; 2], value: bool) -> Outcome<'a> {
        self.budget.spend(1)?;
        match self.run(&parts[0])? {
            Value::Optional(Some(held)) => Ok(if value { (*held).clone() } else { Value::Optional(Some(held)) }),
            Value::Optional(None) => self.run(&parts[1]),
            _ => Err(Error::no_overload()),
        }
    }
}
