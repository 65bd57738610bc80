//! Overload resolution and result types of function calls.

use std::sync::Arc;

use super::Checker;
use crate::cost;
use crate::library::{self, Function, Opaque, Signature, time};
use crate::parser::{Ast, qualified};
use crate::tree::{Node, Op};
use crate::types::{ListType, MapType, Type};
use crate::value::Value;

/// The maximum number of compiled regular expressions per program. Each may use a megabyte.
pub(super) const MAX_PATTERNS: usize = 32;

impl Checker<'_> {
    pub(super) fn call(&mut self, ast: &Ast, target: Option<&Ast>, name: &str, args: &[Ast]) -> Node {
        if let Some(node) = self.expand(ast.at, target, name, args) {
            return node;
        }
        match (target, name) {
            (None, "_&&_" | "_||_") => return self.logic(ast.at, name, args),
            (None, "_?_:_") => return self.condition(ast.at, args),
            _ => {}
        }
        // `sets.contains(a, b)` is a function with a dot in its name, not a method.
        let dotted = target.and_then(qualified).map(|target| format!("{target}.{name}"));
        let dotted = dotted.filter(|name| !library::functions(name).is_empty());
        let (name, target) = dotted.as_deref().map_or((name, target), |name| (name, None));
        if library::functions(name).is_empty() {
            return self.undeclared(ast.at, name);
        }
        let outer = self.formatted;
        self.formatted |= name == "format";
        let args: Vec<_> = target.into_iter().chain(args).map(|arg| self.check(arg)).collect();
        self.formatted = outer;
        self.resolve_overload(ast.at, name, target.is_some(), args)
    }

    pub(super) fn no_overload(&mut self, at: u32, name: &str, method: bool, args: &[Type]) -> Node {
        let list = |types: &[Type]| types.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
        let applied = match args {
            [receiver, rest @ ..] if method => format!("{receiver}.({})", list(rest)),
            all => format!("({})", list(all)),
        };
        self.report_error(at, format!("found no matching overload for '{name}' applied to '{applied}'"))
    }

    fn resolve_overload(&mut self, at: u32, name: &str, method: bool, mut args: Vec<Node>) -> Node {
        let mut chosen: Vec<&'static Function> = Vec::new();
        let mut result: Option<Type> = None;
        for (function, forms) in library::functions(name) {
            for form in forms.iter().filter(|form| form.method == method) {
                let Some(returned) = apply(form, &args) else { continue };
                result = Some(match result {
                    Some(other) => other.join(&returned),
                    None => returned,
                });
                if !chosen.last().is_some_and(|last| std::ptr::eq(*last, *function)) {
                    chosen.push(function);
                }
            }
        }
        // Sorting does not change the size bounds of the elements.
        if let ("sort", Some(Type::List(_))) = (name, args.first().map(|arg| &arg.of)) {
            result = result.map(|_| args[0].of.clone());
        }
        let Some(mut of) = result else {
            let types: Vec<_> = args.into_iter().map(|arg| arg.of).collect();
            return self.no_overload(at, name, method, &types);
        };
        if let Some(most) = cost::bound(name, &args) {
            of = with_max_size(of, most, !(name == "_+_" || is_rearranging(name)));
        }
        // A literal limit bounds the number of parts, but not their length.
        if let ("split", Some(Op::Literal(Value::Int(limit)))) = (name, args.get(2).map(|arg| &arg.op)) {
            let most = u64::try_from(*limit).unwrap_or(u64::MAX).min(of.most());
            of = with_max_size(of, most, false);
        }
        self.literals(name, &mut args);
        Node { at, of, op: Op::Call { functions: chosen, args } }
    }

    /// Rejects invalid regex, timestamp and duration literals, and precompiles regular expressions.
    fn literals(&mut self, name: &str, args: &mut [Node]) {
        let place = usize::from(matches!(name, "matches" | "find" | "findAll"));
        let Some(Node { at, op: Op::Literal(literal), .. }) = args.get_mut(place) else { return };
        let Value::String(text) = literal else { return };
        let valid = match name {
            // Further patterns are compiled on demand and charged to the budget.
            "matches" | "find" | "findAll" if self.patterns == 0 => true,
            "matches" | "find" | "findAll" => {
                self.patterns -= 1;
                let pattern = library::pattern::Pattern::new(text).ok();
                let valid = pattern.is_some();
                if let Some(pattern) = pattern.filter(|_| self.caches_patterns) {
                    *literal = Value::Opaque(Opaque::Pattern(Arc::new(pattern)));
                }
                valid
            }
            "timestamp" => time::timestamp(text).is_some(),
            "duration" => time::duration(text).is_some(),
            _ => true,
        };
        if !valid {
            self.issues.push((*at, format!("invalid {name} argument")));
        }
    }

    fn logic(&mut self, at: u32, name: &str, args: &[Ast]) -> Node {
        let operands: Vec<_> = args.iter().map(|arg| self.check(arg)).collect();
        if let Some(wrong) = operands.iter().position(|operand| !operand.of.fits(&Type::Bool)) {
            let first = wrong.max(1) - 1;
            let types: Vec<_> = operands[first..first + 2].iter().map(|operand| operand.of.clone()).collect();
            return self.no_overload(at, name, false, &types);
        }
        Node { at, of: Type::Bool, op: if name == "_&&_" { Op::And(operands) } else { Op::Or(operands) } }
    }

    fn condition(&mut self, at: u32, args: &[Ast]) -> Node {
        let [condition, then, or] = args else { return self.undeclared(at, "_?_:_") };
        let parts = [self.check(condition), self.check(then), self.check(or)];
        if !parts[0].of.fits(&Type::Bool) || !parts[1].of.fits(&parts[2].of) {
            return self.no_overload(at, "_?_:_", false, &parts.map(|part| part.of));
        }
        Node { at, of: parts[1].of.join(&parts[2].of), op: Op::If(Box::new(parts)) }
    }
}

/// Whether the function returns elements of its input list, so that their size bounds still hold.
fn is_rearranging(name: &str) -> bool {
    matches!(name, "slice" | "reverse" | "lists.range" | "flatten" | "distinct" | "sort")
}

/// Returns the overload's result type, if it accepts these arguments.
fn apply(form: &Signature, args: &[Node]) -> Option<Type> {
    if form.params.len() != args.len() {
        return None;
    }
    let mut bound = [const { None }; 26];
    let fits = form.params.iter().zip(args).all(|(param, arg)| bind(param, &arg.of, &mut bound));
    fits.then(|| fill(&form.result, &bound))
}

fn bind(param: &Type, arg: &Type, bound: &mut [Option<Type>; 26]) -> bool {
    match (param, arg) {
        (Type::Parameter(n), arg) => {
            let Some(place) = bound.get_mut(usize::from(*n)) else { return false };
            let fits = place.as_ref().is_none_or(|known| known.fits(arg));
            *place = Some(place.as_ref().map_or_else(|| arg.clone(), |known| known.join(arg)));
            fits
        }
        (Type::List(param), Type::List(arg)) => bind(&param.element, &arg.element, bound),
        (Type::Map(param), Type::Map(arg)) => {
            bind(&param.key, &arg.key, bound) && bind(&param.value, &arg.value, bound)
        }
        (Type::Optional(param), Type::Optional(arg)) => bind(param, arg, bound),
        (param, arg) => param.fits(arg),
    }
}

fn fill(result: &Type, bound: &[Option<Type>; 26]) -> Type {
    match result {
        Type::Parameter(n) => bound.get(usize::from(*n)).cloned().flatten().unwrap_or(Type::DYN),
        Type::List(list) => Type::List(Arc::new(ListType {
            element: fill(&list.element, bound),
            most: list.most,
            kind: list.kind.clone(),
        })),
        Type::Map(map) => {
            Type::Map(Arc::new(MapType { key: fill(&map.key, bound), value: fill(&map.value, bound), most: map.most }))
        }
        Type::Optional(value) => Type::optional(fill(value, bound)),
        other => other.clone(),
    }
}

/// Returns the type with its maximum size set. With `parts`, the elements are substrings and get the same bound.
fn with_max_size(of: Type, most: u64, parts: bool) -> Type {
    match of {
        Type::String(_) => Type::String(most),
        Type::Bytes(_) => Type::Bytes(most),
        Type::Dyn(_) => Type::Dyn(most),
        Type::Optional(value) => Type::optional(with_max_size((*value).clone(), most, parts)),
        Type::List(list) => {
            let element = list.element.clone();
            let element = if parts { with_max_size(element, most, parts) } else { element };
            Type::List(Arc::new(ListType { element, most, kind: list.kind.clone() }))
        }
        other => other,
    }
}
