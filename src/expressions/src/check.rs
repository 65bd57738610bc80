//! The type checker, which turns the AST into an executable tree. It collects all errors. An invalid expression gets
//! type `dyn`, so that one error is not reported twice.

mod call;
mod macros;

use std::sync::Arc;

use crate::environment::Environment;
use crate::parser::{Ast, Kind, qualified};
use crate::tree::{Access, Node, Op};
use crate::types::{ListKind, ListType, MapType, Type};
use crate::value::{Text, Value};

/// The parts that all types of an expression may have: a base, and an amount for each node. Macros and variables can
/// nest types far deeper than the syntax, and each operator copies the type of its operands.
const BASE_TYPE_PARTS: usize = 16_384;
const TYPE_PARTS_PER_NODE: usize = 4;

pub(crate) struct Checker<'e> {
    environment: &'e Environment,
    /// The comprehension variables in scope.
    locals: Vec<(String, Type)>,
    /// True inside the arguments of `format`, whose list may mix element types.
    formatted: bool,
    /// How many more parts the types of nodes may have.
    type_parts: usize,
    /// How many more regular expressions may be compiled, and whether the program caches them.
    pub(crate) patterns: usize,
    pub(crate) caches_patterns: bool,
    pub(crate) issues: Vec<(u32, String)>,
    /// The declared variables that the expression references.
    pub(crate) referenced: Vec<Arc<str>>,
}

impl<'e> Checker<'e> {
    pub(crate) fn new(environment: &'e Environment) -> Self {
        Self {
            environment,
            locals: Vec::new(),
            formatted: false,
            type_parts: BASE_TYPE_PARTS,
            patterns: call::MAX_PATTERNS,
            caches_patterns: true,
            issues: Vec::new(),
            referenced: Vec::new(),
        }
    }

    pub(crate) fn check(&mut self, ast: &Ast) -> Node {
        let node = self.node(ast);
        self.type_parts += TYPE_PARTS_PER_NODE;
        match node.of.charge_parts(&mut self.type_parts) {
            Some(()) => node,
            None => self.report_error(ast.at, "the types of this expression are nested too deeply".to_owned()),
        }
    }

    fn node(&mut self, ast: &Ast) -> Node {
        let at = ast.at;
        match &ast.kind {
            Kind::Literal(value) => Node { at, of: literal_type(value), op: Op::Literal(value.clone()) },
            Kind::Name(name) => self.name(at, name),
            Kind::Select { of, field, optional } => self.variable(ast).unwrap_or_else(|| {
                let of = self.check(of);
                self.select(at, of, field, if *optional { Access::Optional } else { Access::Value })
            }),
            Kind::Call { target, name, args } => self.call(ast, target.as_deref(), name, args),
            Kind::List(elements) => self.list(at, elements),
            Kind::Map(entries) => self.map(at, entries),
            Kind::Object { name, fields } => self.object(at, name, fields),
        }
    }

    fn report_error(&mut self, at: u32, message: String) -> Node {
        self.issues.push((at, message));
        Node { at, of: Type::DYN, op: Op::Literal(Value::Null) }
    }

    fn undeclared(&mut self, at: u32, name: &str) -> Node {
        self.report_error(at, format!("undeclared reference to '{name}' (in container '')"))
    }

    fn name(&mut self, at: u32, name: &str) -> Node {
        if let Some(place) = self.locals.iter().rposition(|(local, _)| local == name) {
            return Node { at, of: self.locals[place].1.clone(), op: Op::Local(place) };
        }
        self.global(at, name).unwrap_or_else(|| self.undeclared(at, name))
    }

    /// A variable whose name has dots, such as `variables.replicas`, or a type.
    fn variable(&mut self, ast: &Ast) -> Option<Node> {
        let name = qualified(ast)?;
        let first = name.split('.').next()?;
        if self.locals.iter().any(|(local, _)| local == first) {
            return None;
        }
        self.global(ast.at, &name)
    }

    fn global(&mut self, at: u32, name: &str) -> Option<Node> {
        if let Some((name, of)) = self.environment.variable_named(name) {
            if !self.referenced.contains(name) {
                self.referenced.push(name.clone());
            }
            return Some(Node { at, of: of.clone(), op: Op::Variable(name.clone()) });
        }
        let name = crate::library::type_named(name)?;
        Some(Node { at, of: Type::Type, op: Op::Literal(Value::Type(Text::Borrowed(name))) })
    }

    fn select(&mut self, at: u32, of: Node, field: &str, how: Access) -> Node {
        let Some(found) = field_type(&of.of, field) else {
            let message = match &of.of {
                Type::Object(_) => format!("undefined field '{field}'"),
                other => format!("type '{other}' does not support field selection"),
            };
            return self.report_error(at, message);
        };
        let result = match how {
            Access::Test => Type::Bool,
            Access::Optional if !matches!(found, Type::Optional(_)) => Type::optional(found),
            _ => found,
        };
        Node { at, of: result, op: Op::Select { of: Box::new(of), field: field.into(), how } }
    }

    /// Returns the common type of the elements. Kubernetes requires homogeneous aggregate literals.
    fn unify_element_type(&mut self, at: u32, so_far: Option<Type>, next: &Type) -> Type {
        let Some(so_far) = so_far else { return next.clone() };
        if self.environment.requires_homogeneous_literals() && !self.formatted && !so_far.fits(next) {
            self.issues.push((at, format!("expected type '{so_far}' but found '{next}'")));
            return Type::DYN;
        }
        so_far.join(next)
    }

    /// An element with `?` before it must be an optional, and may be absent.
    fn element(&mut self, optional: bool, ast: &Ast) -> (Node, Type) {
        let node = self.check(ast);
        let of = match &node.of {
            Type::Optional(value) if optional => (**value).clone(),
            Type::Dyn(_) => Type::DYN,
            other if optional => {
                self.issues.push((ast.at, format!("expected type 'optional_type({other})' but found '{other}'")));
                Type::DYN
            }
            other => other.clone(),
        };
        (node, of)
    }

    fn list(&mut self, at: u32, elements: &[(bool, Ast)]) -> Node {
        let mut element = None;
        let mut nodes = Vec::with_capacity(elements.len());
        for (optional, ast) in elements {
            let (node, of) = self.element(*optional, ast);
            element = Some(self.unify_element_type(ast.at, element, &of));
            nodes.push((*optional, node));
        }
        let element = element.unwrap_or(Type::DYN);
        let of = ListType { element, most: elements.len() as u64, kind: ListKind::Atomic };
        Node { at, of: Type::List(Arc::new(of)), op: Op::List(nodes) }
    }

    fn map(&mut self, at: u32, entries: &[(bool, Ast, Ast)]) -> Node {
        let (mut key_type, mut value_type) = (None, None);
        let mut nodes = Vec::with_capacity(entries.len());
        for (optional, key, value) in entries {
            let key_node = self.check(key);
            key_type = Some(self.unify_element_type(key.at, key_type, &key_node.of));
            let (value_node, of) = self.element(*optional, value);
            value_type = Some(self.unify_element_type(value.at, value_type, &of));
            nodes.push((*optional, key_node, value_node));
        }
        // Other key types fail at evaluation. Including them in the type would let its size double with each level of
        // nesting.
        let scalar = |of: &Type| matches!(of, Type::Bool | Type::Int | Type::Uint | Type::String(_));
        let key = key_type.filter(scalar).unwrap_or(Type::DYN);
        let value = value_type.unwrap_or(Type::DYN);
        let of = MapType { key, value, most: entries.len() as u64 };
        Node { at, of: Type::Map(Arc::new(of)), op: Op::Map(nodes) }
    }

    /// Checks `Object{…}`, `Object.spec{…}` and `JSONPatch{…}`, which mutating admission policies use.
    fn object(&mut self, at: u32, name: &str, fields: &[(bool, String, Ast)]) -> Node {
        let patch = name == "JSONPatch";
        if !self.environment.allows_objects() || !(patch || name == "Object" || name.starts_with("Object.")) {
            return self.undeclared(at, name);
        }
        let mut nodes = Vec::with_capacity(fields.len());
        for (optional, field, ast) in fields {
            let (node, of) = self.element(*optional, ast);
            match field.as_str() {
                "op" | "path" | "from" if patch && !of.fits(&Type::STRING) => {
                    let message = format!("expected type of field '{field}' is 'string' but provided type is '{of}'");
                    self.issues.push((ast.at, message));
                }
                "op" | "path" | "from" | "value" => {}
                _ if patch => self.issues.push((ast.at, format!("undefined field '{field}'"))),
                _ => {}
            }
            nodes.push((*optional, field.as_str().into(), node));
        }
        Node { at, of: Type::DYN, op: Op::Object { name: name.into(), fields: nodes } }
    }
}

fn field_type(of: &Type, field: &str) -> Option<Type> {
    match of {
        Type::Dyn(_) => Some(Type::DYN),
        Type::Map(map) if map.key.fits(&Type::STRING) => Some(map.value.clone()),
        Type::Object(object) => object.fields.get(field).map(|field| field.value.clone()),
        Type::Optional(value) => field_type(value, field).map(|found| match found {
            found @ Type::Optional(_) => found,
            found => Type::optional(found),
        }),
        _ => None,
    }
}

fn literal_type(value: &Value) -> Type {
    match value {
        Value::Null => Type::Null,
        Value::Bool(_) => Type::Bool,
        Value::Int(_) => Type::Int,
        Value::Uint(_) => Type::Uint,
        Value::Double(_) => Type::Double,
        Value::String(_) => Type::String(value.size()),
        Value::Bytes(_) => Type::Bytes(value.size()),
        _ => Type::DYN,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_the_size_of_types() {
        let error = |source: &str| Environment::new().compile(source).err().map(|error| error.to_string());
        let nested = |inner: &str, levels| format!("{}{inner}{}", "[".repeat(levels), "]".repeat(levels));
        let wrapped = |times| format!("[1]{}", format!(".map(x, {})", nested("x", 60)).repeat(times));
        assert!(error(&wrapped(30)).unwrap().contains("nested too deeply"));
        for source in [wrapped(1), nested("1", 90), format!("[{}]", "{'a': [{'b': [1]}]},".repeat(4000))] {
            assert_eq!(error(&source), None);
        }
    }
}
