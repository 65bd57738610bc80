//! Macro expansion. A macro is a call whose arguments bind their own variables.

use std::sync::Arc;

use super::Checker;
use crate::parser::{Ast, Kind};
use crate::tree::{Access, Loop, LoopKind, Node, Op};
use crate::types::{ListKind, ListType, MapType, Type};
use crate::value::Value;

impl Checker<'_> {
    /// Expands the macro with this name and arity, if there is one.
    pub(super) fn expand(&mut self, at: u32, target: Option<&Ast>, name: &str, args: &[Ast]) -> Option<Node> {
        let Some(target) = target else {
            return if let ("has", [arg]) = (name, args) { Some(self.has(at, arg)) } else { None };
        };
        let kind = match (name, args.len()) {
            ("all", 2 | 3) => LoopKind::All,
            ("exists", 2 | 3) => LoopKind::Exists,
            ("exists_one" | "existsOne", 2 | 3) => LoopKind::ExistsOne,
            ("filter", 2) => LoopKind::Filter,
            ("map", 2 | 3) | ("transformList", 3 | 4) => LoopKind::Map,
            ("sortBy", 2) => LoopKind::Sorted,
            ("transformMap", 3 | 4) => LoopKind::Values,
            ("transformMapEntry", 3 | 4) => LoopKind::Entries,
            ("bind", 3) if matches!(&target.kind, Kind::Name(name) if name == "cel") => {
                return Some(self.bind(at, args));
            }
            ("optMap" | "optFlatMap", 2) => return Some(self.opt_map(at, target, name == "optFlatMap", args)),
            ("or" | "orValue", 1) => return Some(self.optional_or(at, target, name, &args[0])),
            _ => return None,
        };
        let two = match kind {
            LoopKind::All | LoopKind::Exists | LoopKind::ExistsOne => args.len() == 3,
            LoopKind::Filter | LoopKind::Sorted => false,
            _ => name != "map",
        };
        Some(self.comprehension(at, target, kind, two, args))
    }

    fn has(&mut self, at: u32, arg: &Ast) -> Node {
        let Kind::Select { of, field, optional: false } = &arg.kind else {
            return self.report_error(at, "invalid argument to has() macro".to_owned());
        };
        if self.variable(arg).is_some() {
            return Node { at, of: Type::Bool, op: Op::Literal(Value::Bool(true)) };
        }
        let of = self.check(of);
        self.select(arg.at, of, field, Access::Test)
    }

    fn local_name(&mut self, ast: &Ast) -> String {
        if let Kind::Name(name) = &ast.kind {
            return name.clone();
        }
        self.issues.push((ast.at, "argument must be a simple name".to_owned()));
        String::new()
    }

    /// Checks the expression with additional variables in scope.
    fn with_locals(&mut self, variables: Vec<(String, Type)>, ast: &Ast) -> Node {
        let before = self.locals.len();
        self.locals.extend(variables);
        let node = self.check(ast);
        self.locals.truncate(before);
        node
    }

    fn comprehension(&mut self, at: u32, target: &Ast, kind: LoopKind, two_variables: bool, args: &[Ast]) -> Node {
        let range = self.check(target);
        let (key, value) = match &range.of {
            Type::List(list) => (Type::Int, list.element.clone()),
            Type::Map(map) => (map.key.clone(), map.value.clone()),
            Type::Dyn(_) => (Type::DYN, Type::DYN),
            other => {
                let message = format!(
                    "expression of type '{other}' cannot be range of a comprehension (must be list, map, or dynamic)"
                );
                return self.report_error(target.at, message);
            }
        };
        let first = self.local_name(&args[0]);
        let variables = if two_variables {
            vec![(first, key.clone()), (self.local_name(&args[1]), value.clone())]
        } else {
            vec![(first, if matches!(range.of, Type::Map(_)) { key.clone() } else { value.clone() })]
        };
        let element = variables[0].1.clone();
        let rest = &args[variables.len()..];
        let filter = if let [filter, _] = rest { Some(self.with_locals(variables.clone(), filter)) } else { None };
        let Some(last) = rest.last() else { return self.undeclared(at, "") };
        let step = self.with_locals(variables, last);
        let tests = !matches!(kind, LoopKind::Map | LoopKind::Sorted | LoopKind::Values | LoopKind::Entries);
        for (test, place) in filter.iter().map(|filter| (filter, rest[0].at)).chain(tests.then_some((&step, last.at))) {
            if !test.of.fits(&Type::Bool) {
                self.issues.push((place, format!("expected type 'bool' but found '{}'", test.of)));
            }
        }
        if kind == LoopKind::Sorted && !is_sortable(&range.of, &step.of) {
            return self.no_overload(at, "@sortByAssociatedKeys", true, &[range.of, Type::list(step.of)]);
        }
        let most = match kind {
            // Same bound as for `sort`.
            LoopKind::Sorted => range.of.most().saturating_mul(range.of.most()),
            _ => range.of.most(),
        };
        let list = |element| Type::List(Arc::new(ListType { element, most, kind: ListKind::Atomic }));
        let of = match kind {
            LoopKind::All | LoopKind::Exists | LoopKind::ExistsOne => Type::Bool,
            LoopKind::Filter | LoopKind::Sorted => list(element),
            LoopKind::Map => list(step.of.clone()),
            LoopKind::Values => Type::Map(Arc::new(MapType { key, value: step.of.clone(), most })),
            LoopKind::Entries => step.of.clone(),
        };
        Node { at, of, op: Op::Loop(Box::new(Loop { kind, range, two_variables, filter, step })) }
    }

    fn bind(&mut self, at: u32, args: &[Ast]) -> Node {
        let name = self.local_name(&args[0]);
        let value = self.check(&args[1]);
        let body = self.with_locals(vec![(name, value.of.clone())], &args[2]);
        Node { at, of: body.of.clone(), op: Op::Bind(Box::new([value, body])) }
    }

    /// Returns the value type of an optional. Reports an error and returns `None` for other types.
    fn optional_value_type(&mut self, at: u32, name: &str, optional: &Node, args: &[Type]) -> Option<Type> {
        match &optional.of {
            Type::Optional(value) => Some((**value).clone()),
            Type::Dyn(_) => Some(Type::DYN),
            other => {
                let types: Vec<_> = std::iter::once(other.clone()).chain(args.iter().cloned()).collect();
                self.no_overload(at, name, true, &types);
                None
            }
        }
    }

    fn opt_map(&mut self, at: u32, target: &Ast, flat: bool, args: &[Ast]) -> Node {
        let optional = self.check(target);
        let held = self
            .optional_value_type(at, if flat { "optFlatMap" } else { "optMap" }, &optional, &[])
            .unwrap_or(Type::DYN);
        let name = self.local_name(&args[0]);
        let body = self.with_locals(vec![(name, held)], &args[1]);
        let of = if flat { body.of.clone() } else { Type::optional(body.of.clone()) };
        Node { at, of, op: Op::OptMap { parts: Box::new([optional, body]), flat } }
    }

    fn optional_or(&mut self, at: u32, target: &Ast, name: &str, arg: &Ast) -> Node {
        let parts = [self.check(target), self.check(arg)];
        let value = name == "orValue";
        let Some(held) = self.optional_value_type(at, name, &parts[0], &[parts[1].of.clone()]) else {
            return Node { at, of: Type::DYN, op: Op::Literal(Value::Null) };
        };
        let first = if value { held } else { Type::optional(held) };
        if !first.fits(&parts[1].of) {
            return self.no_overload(at, name, true, &parts.map(|part| part.of));
        }
        Node { at, of: first.join(&parts[1].of), op: Op::OptionalOr { parts: Box::new(parts), value } }
    }
}

/// Whether the range may be a list and the key type is ordered.
fn is_sortable(range: &Type, key: &Type) -> bool {
    let is_ordered = matches!(
        key,
        Type::Dyn(_)
            | Type::Bool
            | Type::Int
            | Type::Uint
            | Type::Double
            | Type::String(_)
            | Type::Bytes(_)
            | Type::Timestamp
            | Type::Duration
    );
    is_ordered && !matches!(range, Type::Map(_))
}
