//! The `matchConditions` of admission policies and webhooks: CEL expressions that further filter the matching requests.

use expressions::{Budget, Program, limits};
use objects::admission_cel::{ResultType, Scope};
use serde::Deserialize;

use super::cel_variables::RequestVariables;

/// An entry of `matchConditions`.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(super) struct Condition {
    expression: String,
}

/// The compiled conditions of one policy or webhook.
pub(super) struct MatchConditions {
    /// Each with its source. Expressions that an older version accepted may fail to compile.
    compiled: Vec<(String, Result<Program, String>)>,
    /// Whether an evaluation error skips the policy or webhook instead of rejecting the request.
    fails_open: bool,
}

impl MatchConditions {
    pub(super) fn new(conditions: Vec<Condition>, fails_open: bool, scope: &Scope) -> MatchConditions {
        let compile = |Condition { expression }: Condition| {
            let program = scope.compile(&expression, ResultType::Bool);
            (expression, program)
        };
        MatchConditions { compiled: conditions.into_iter().map(compile).collect(), fails_open }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.compiled.is_empty()
    }

    /// Whether any condition refers to the variable.
    pub(super) fn mention(&self, variable: &str) -> bool {
        self.compiled.iter().any(|(_, program)| program.as_ref().is_ok_and(|program| program.mentions(variable)))
    }

    /// Whether all conditions are true. A false condition takes precedence over an evaluation error.
    ///
    /// # Errors
    /// The evaluation errors, unless the conditions fail open.
    pub(super) fn matches(&self, variables: &RequestVariables<'_>) -> Result<bool, String> {
        let mut budget = Budget::new(limits::MATCH_CONDITIONS);
        let mut failures = Vec::new();
        for (expression, program) in &self.compiled {
            let holds = program.as_ref().map_err(Clone::clone).and_then(|program| {
                program.run(variables, &mut budget).map(|value| value.as_bool()).map_err(|error| error.to_string())
            });
            match holds {
                Ok(Some(true)) => {}
                Ok(_) => return Ok(false),
                Err(error) => failures.push(format!("expression '{expression}' resulted in error: {error}")),
            }
        }
        match failures.as_slice() {
            [] => Ok(true),
            _ if self.fails_open => Ok(false),
            [one] => Err(one.clone()),
            many => Err(format!("[{}]", many.join(", "))),
        }
    }
}
