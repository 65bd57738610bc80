//! A policy's own variables, which are computed lazily and at most once per evaluation.

use std::{cell::RefCell, collections::HashMap};

use expressions::internal::{Inputs, Value as Cel};
use expressions::{Budget, Error};
use objects::status::quote;

use super::policy_cache::Compiled;
use crate::admission::cel_variables::RequestVariables;

/// All variables that a policy's expressions can refer to.
pub(super) struct PolicyVariables<'p, 'f> {
    request: RequestVariables<'f>,
    defined: &'p [(String, Compiled)],
    computed: RefCell<HashMap<String, Result<Cel<'f>, Error>>>,
}

impl<'p, 'f> PolicyVariables<'p, 'f> {
    pub(super) fn new(request: RequestVariables<'f>, defined: &'p [(String, Compiled)]) -> PolicyVariables<'p, 'f> {
        PolicyVariables { request, defined, computed: RefCell::default() }
    }

    fn compute(&self, name: &str, budget: &mut Budget) -> Result<Cel<'f>, Error> {
        let defined = self.defined.iter().rev().find(|(known, _)| known == name);
        let (_, program) = defined.ok_or_else(|| Error::new(format!("no such key: {name}")))?;
        let failed = |what: &str, why: &dyn std::fmt::Display| {
            Error::new(format!("composited variable {} fails to {what}: {why}", quote(name)))
        };
        let program = program.as_ref().map_err(|why| failed("compile", why))?;
        program.run(self, budget).map_err(|error| if error.is_exhausted() { error } else { failed("evaluate", &error) })
    }
}

impl<'f> Inputs<'f> for PolicyVariables<'_, 'f> {
    fn value(&self, name: &str, budget: &mut Budget) -> Result<Cel<'f>, Error> {
        let Some(name) = name.strip_prefix("variables.") else { return self.request.value(name, budget) };
        let known = self.computed.borrow().get(name).cloned();
        if let Some(known) = known {
            return known;
        }
        let value = self.compute(name, budget);
        self.computed.borrow_mut().insert(name.to_owned(), value.clone());
        value
    }
}
