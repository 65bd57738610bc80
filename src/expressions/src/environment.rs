//! What expressions may mention, and the programs that come out.

use std::sync::Arc;

use crate::budget::Budget;
use crate::check::Checker;
use crate::error::{CompileError, Error};
use crate::evaluate::Evaluation;
use crate::tree::Node;
use crate::types::Type;
use crate::value::Value;

/// The variables that expressions may use. All functions are there always.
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

    /// Declares a variable, in place of an older one of that name. Names may have dots, such as `variables.replicas`.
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

    /// Allows lists and maps whose literal elements are of different types, as the language does and Kubernetes doesn't.
    #[must_use]
    pub fn mixed(mut self) -> Self {
        self.mixed = true;
        self
    }

    pub(crate) fn variable_named(&self, name: &str) -> Option<&(Arc<str>, Type)> {
        self.variables.iter().find(|(known, _)| **known == *name)
    }

    pub(crate) fn makes_objects(&self) -> bool {
        self.objects
    }

    pub(crate) fn wants_alike(&self) -> bool {
        !self.mixed
    }

    pub fn compile(&self, source: &str) -> Result<Program, CompileError> {
        program(source, &mut Checker::new(self))
    }

    /// As [`Environment::compile`], for expressions that anybody may write and of which many are kept. Of regular expressions
    /// no more than `patterns` are looked at, and that many fewer are left; they are compiled when they are needed, each time
    /// within the budget.
    pub fn compile_lean(&self, source: &str, patterns: &mut usize) -> Result<Program, CompileError> {
        let mut checker = Checker::new(self);
        (checker.patterns, checker.keeps) = (*patterns, false);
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
    Ok(Program { source: source.to_owned(), root, mentioned: std::mem::take(&mut checker.mentioned) })
}

/// Where an evaluation gets its variables from: asked at each mention, so that what isn't mentioned need not be there.
pub trait Inputs<'a> {
    /// The value of a declared variable; what it takes to compute it is to be charged to the same budget.
    fn value(&self, name: &str, budget: &mut Budget) -> Result<Value<'a>, Error>;
}

impl<'a> Inputs<'a> for Vec<(&str, Value<'a>)> {
    fn value(&self, name: &str, _: &mut Budget) -> Result<Value<'a>, Error> {
        among(self, name)
    }
}

impl<'a, const N: usize> Inputs<'a> for [(&str, Value<'a>); N] {
    fn value(&self, name: &str, _: &mut Budget) -> Result<Value<'a>, Error> {
        among(self, name)
    }
}

fn among<'a>(values: &[(&str, Value<'a>)], name: &str) -> Result<Value<'a>, Error> {
    let found = values.iter().find(|(known, _)| *known == name);
    found.map(|(_, value)| value.clone()).ok_or_else(|| Error::new(format!("no such attribute(s): {name}")))
}

/// A compiled expression, evaluated as often as needed and from any thread.
#[derive(Debug)]
pub struct Program {
    source: String,
    root: Node,
    mentioned: Vec<Arc<str>>,
}

impl Program {
    pub fn source(&self) -> &str {
        &self.source
    }

    pub fn result_type(&self) -> &Type {
        &self.root.of
    }

    /// The most that an evaluation can cost, by the sizes that the variables' types allow; see [`crate::limits`].
    pub fn cost(&self) -> u64 {
        crate::cost::estimate(&self.root)
    }

    /// Whether the expression mentions a variable, as rules with `oldSelf` are for changes alone.
    pub fn mentions(&self, variable: &str) -> bool {
        self.mentioned.iter().any(|name| **name == *variable)
    }

    /// One evaluation, which costs no more than [`crate::limits::EVALUATION`] of the budget.
    pub fn evaluate<'a>(&self, inputs: &dyn Inputs<'a>, budget: &mut Budget) -> Result<Value<'a>, Error> {
        let spent = budget.spent();
        let outer = budget.begin(crate::limits::EVALUATION);
        let result = Evaluation::new(inputs, budget).run(&self.root);
        let result = result.and_then(|value| value.measure(0, budget).map(|()| value));
        budget.end(outer, spent);
        result.map_err(|error| error.located(&self.source))
    }
}
