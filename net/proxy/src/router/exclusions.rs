//! Evaluates the negated parts of Traefik rules.

use crate::extension::Exclusion;
use crate::match_budget::{MatchBudget, SCAN_WEIGHT, TooLong};
use crate::match_conditions::{Checks, MatchRequest};
use crate::patterns::{Regex, RegexCompiler};
use crate::table::PathRule;

enum PathCheck {
    Exact(String),
    Prefix(String),
    Pattern(Regex),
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
            let checks = Checks::new(&one.conditions, compiler)?.for_traefik(true);
            Some(CompiledExclusion { path, checks, unless: Self::new(&one.unless, compiler)? })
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
                PathCheck::Pattern(pattern) => {
                    pattern.may_match(request.path) && pattern.is_match(request.path, work)?
                }
            };
            if path_matches && one.checks.match_all(request, work)? && !one.unless.match_any(request, work)? {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

#[cfg(test)]
mod tests {
    use crate::extension::{Exclusion, RouterRule};
    use crate::table::{Conditions, PathRule, Value};
    use crate::tests::*;

    #[tokio::test]
    async fn other_spellings_do_not_bypass_a_negation() {
        let mut table = table(&[reflecting().await], Protocol::Http, Options::default());
        // Excluded requests get status 500 from this route.
        let mut fallback = table.routes[0].clone();
        (fallback.path, fallback.backend) = (PathRule::Rest, "missing".to_owned());
        table.routes.push(fallback);
        let query = vec![("do".to_owned(), Value::Exact("a/b c".to_owned()))];
        let headers = vec![("user-agent".to_owned(), Value::Pattern(".*bot.*".to_owned()))];
        let unless = vec![
            Exclusion { path: Some(PathRule::Prefix("/admin".to_owned())), ..Exclusion::default() },
            Exclusion { conditions: Conditions { query, ..Conditions::default() }, ..Exclusion::default() },
            Exclusion { conditions: Conditions { headers, ..Conditions::default() }, ..Exclusion::default() },
        ];
        let rule = RouterRule { unless, ..RouterRule::default() };
        Arc::make_mut(&mut table.routes[0].options).traefik.rule = Some(rule);
        let (_proxy, listener) = proxy(table).await;
        for (request, status) in [
            (get("/a;b?do=a"), 200),
            (get("/admin"), 500),
            (get("/;x/admin"), 400),
            (get("/?do=x&do=a/b+c"), 500),
            (get("/?x=1;%64o=a%2Fb%20c"), 500),
            (get("/").replace("close", "close\r\nUser-Agent: bot \u{e9}"), 500),
        ] {
            let response = exchange(&listener, &request).await;
            assert!(response.starts_with(&format!("HTTP/1.1 {status}")), "{request}{response}");
        }
    }
}
