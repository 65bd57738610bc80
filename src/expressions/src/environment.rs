//! Compilation environments and compiled programs.

use std::sync::Arc;

use crate::budget::Budget;
use crate::check::Checker;
use crate::error::{CompileError, Error};
use crate::evaluate::Evaluation;
use crate::tree::Node;
use crate::types::Type;
use crate::value::Value;

/// The variables that expressions may use. All functions are always available.
#[derive(Clone, Debug, Default)]
pub struct Environment {
    variables: Vec<(Arc<str>, Type)>,
    objects: bool,
    mixed: bool,
}

impl Environment {
    pub fn new() -> Self {
        Self::default()
    }

    /// Declares a variable, replacing any with the same name. Names may contain dots, such as `variables.replicas`.
    #[must_use]
    pub fn variable(mut self, name: &str, of: Type) -> Self {
        self.variables.retain(|(known, _)| **known != *name);
        self.variables.push((name.into(), of));
        self
    }

    /// Allows `Object{…}` and `JSONPatch{…}`.
    #[must_use]
    pub fn objects(mut self) -> Self {
        self.objects = true;
        self
    }

    /// Allows heterogeneous list and map literals, which CEL permits but Kubernetes does not.
    #[must_use]
    pub fn mixed(mut self) -> Self {
        self.mixed = true;
        self
    }

    pub(crate) fn variable_named(&self, name: &str) -> Option<&(Arc<str>, Type)> {
        self.variables.iter().find(|(known, _)| **known == *name)
    }

    pub(crate) fn allows_objects(&self) -> bool {
        self.objects
    }

    pub(crate) fn requires_homogeneous_literals(&self) -> bool {
        !self.mixed
    }

    pub fn compile(&self, source: &str) -> Result<Program, CompileError> {
        program(source, &mut Checker::new(self))
    }

    /// Like [`Environment::compile`], for untrusted expressions that are cached in large numbers. Validates at most
    /// `patterns` regular expressions and decrements the counter for each. The program does not keep them: they are
    /// compiled on demand and charged to the budget.
    pub fn compile_lean(&self, source: &str, patterns: &mut usize) -> Result<Program, CompileError> {
        let mut checker = Checker::new(self);
        (checker.patterns, checker.caches_patterns) = (*patterns, false);
        let compiled = program(source, &mut checker);
        *patterns = checker.patterns;
        compiled
    }
}

fn program(source: &str, checker: &mut Checker<'_>) -> Result<Program, CompileError> {
    let ast = crate::parser::parse(source).map_err(|issue| CompileError::new(source, vec![issue]))?;
    let root = checker.check(&ast);
    let mut issues = std::mem::take(&mut checker.issues);
    if !issues.is_empty() {
        issues.sort_by_key(|(at, _)| *at);
        return Err(CompileError::new(source, issues));
    }
    Ok(Program { source: source.to_owned(), root, referenced: std::mem::take(&mut checker.referenced) })
}

/// Resolves variables during evaluation. It is called for each reference, so unused variables need no value.
pub trait Inputs<'a> {
    /// Returns the value of a declared variable. The cost of computing it must be charged to `budget`.
    fn value(&self, name: &str, budget: &mut Budget) -> Result<Value<'a>, Error>;
}

impl<'a> Inputs<'a> for Vec<(&str, Value<'a>)> {
    fn value(&self, name: &str, _: &mut Budget) -> Result<Value<'a>, Error> {
        lookup(self, name)
    }
}

impl<'a, const N: usize> Inputs<'a> for [(&str, Value<'a>); N] {
    fn value(&self, name: &str, _: &mut Budget) -> Result<Value<'a>, Error> {
        lookup(self, name)
    }
}

pub(crate) fn lookup<V: Clone>(values: &[(&str, V)], name: &str) -> Result<V, Error> {
    let found = values.iter().find(|(known, _)| *known == name);
    found.map(|(_, value)| value.clone()).ok_or_else(|| Error::new(format!("no such attribute(s): {name}")))
}

/// A compiled expression, evaluated as often as needed and from any thread.
#[derive(Debug)]
pub struct Program {
    source: String,
    root: Node,
    referenced: Vec<Arc<str>>,
}

impl Program {
    pub fn source(&self) -> &str {
        &self.source
    }

    pub fn result_type(&self) -> &Type {
        &self.root.of
    }

    /// The worst-case cost of an evaluation, based on the size bounds of the variables' types. See [`crate::limits`].
    pub fn cost(&self) -> u64 {
        crate::cost::estimate(&self.root)
    }

    /// Whether the expression references the variable. For example, a rule that uses `oldSelf` is a transition rule.
    pub fn mentions(&self, variable: &str) -> bool {
        self.referenced.iter().any(|name| **name == *variable)
    }

    /// Evaluates the program, spending at most [`crate::limits::EVALUATION`] of the budget.
    #[doc(hidden)]
    pub fn run<'a>(&self, inputs: &dyn Inputs<'a>, budget: &mut Budget) -> Result<Value<'a>, Error> {
        let spent = budget.spent();
        let outer = budget.begin(crate::limits::EVALUATION);
        let result = Evaluation::new(inputs, budget).run(&self.root);
        let result = result.and_then(|value| value.measure(0, budget).map(|()| value));
        budget.end(outer, spent);
        result.map_err(|error| error.located(&self.source))
    }
}
