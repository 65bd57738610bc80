//! Evaluates the negated parts of Traefik rules.

use regex_lite::Regex;

use crate::extension::Exclusion;
use crate::match_budget::{MatchBudget, SCAN_WEIGHT, TooLong};
use crate::match_conditions::{Checks, MatchRequest};
use crate::patterns::RegexCompiler;
use crate::table::PathRule;

enum PathCheck {
    Exact(String),
    Prefix(String),
    /// A regular expression and its matching cost.
    Pattern((Regex, usize)),
}

struct CompiledExclusion {
    path: PathCheck,
    checks: Checks,
    unless: Exclusions,
}

pub(super) struct Exclusions(Vec<CompiledExclusion>);

impl Exclusions {
    /// `None` if a pattern is invalid.
    pub(super) fn new(list: &[Exclusion], compiler: &RegexCompiler<'_>) -> Option<Self> {
        let compile = |one: &Exclusion| {
            let path = match &one.path {
                Some(PathRule::Exact(path)) => PathCheck::Exact(path.clone()),
                Some(PathRule::Prefix(path)) => PathCheck::Prefix(path.clone()),
                Some(PathRule::Pattern(pattern)) => PathCheck::Pattern(compiler.beginning(pattern)?),
                Some(PathRule::Rest) | None => PathCheck::Prefix(String::new()),
            };
            let (checks, unless) = (Checks::new(&one.conditions, compiler)?, Self::new(&one.unless, compiler)?);
            Some(CompiledExclusion { path, checks, unless })
        };
        list.iter().map(compile).collect::<Option<_>>().map(Self)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn match_any(&self, request: &MatchRequest<'_>, work: &mut MatchBudget) -> Result<bool, TooLong> {
        for one in &self.0 {
            work.charge(request.path.len(), SCAN_WEIGHT)?;
            let path_matches = match &one.path {
                PathCheck::Exact(path) => request.path == path.as_str(),
                PathCheck::Prefix(path) => request.path.starts_with(path.as_str()),
                PathCheck::Pattern((pattern, weight)) => {
                    work.charge(request.path.len(), *weight)?;
                    pattern.is_match(request.path)
                }
            };
            if path_matches && one.checks.match_all(request, work)? && !one.unless.match_any(request, work)? {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
