//! Middlewares that change the paths that backends see. Pure.

use std::sync::Arc;

use proxy::{Options, PathRule, Route, Step};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;

use super::middlewares::read;
use crate::budgets::Budget;

/// Of one Middleware: each request pays for all of them.
const MOST: usize = 64;
/// Of a path or address, in another: each may be as long as all of it.
const MOST_GROUPS: usize = 16;
/// Bytes that one adds to each request's path.
const LONGEST: usize = 4 << 10;

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct StripPrefix {
    prefixes: Vec<String>,
    #[serde(rename = "forceSlash")]
    _force_slash: Option<IgnoredAny>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct StripPrefixRegex {
    regex: Vec<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct AddPrefix {
    prefix: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ReplacePath {
    path: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ReplacePathRegex {
    regex: String,
    replacement: String,
}

/// `None`: this kind does something else.
pub(super) fn step(kind: &str, spec: &Value, budget: Budget<'_>) -> Option<Result<Step, String>> {
    let step = match kind {
        "stripPrefix" => read(spec).and_then(|StripPrefix { prefixes, .. }| {
            bounded(&prefixes)?;
            prefixes.iter().map(|prefix| absolute(prefix.trim())).collect::<Result<_, _>>().map(Step::Strip)
        }),
        "stripPrefixRegex" => read(spec).and_then(|StripPrefixRegex { regex }| {
            bounded(&regex)?;
            regex.iter().map(|pattern| expression(pattern, budget)).collect::<Result<_, _>>().map(Step::StripPattern)
        }),
        "addPrefix" => read(spec).and_then(|AddPrefix { prefix }| absolute(&prefix).map(Step::Add)),
        "replacePath" => read(spec).and_then(|ReplacePath { path }| absolute(&path).map(Step::Replace)),
        "replacePathRegex" => read(spec).and_then(|ReplacePathRegex { regex, replacement }| {
            affordable(&replacement)?;
            let (pattern, to) = (expression(&regex, budget)?, replacement.trim().to_owned());
            Ok(Step::ReplacePattern { pattern, to })
        }),
        _ => return None,
    };
    Some(step)
}

/// To be asked before any of them is compiled.
pub(super) fn bounded(list: &[String]) -> Result<(), String> {
    if list.len() <= MOST { Ok(()) } else { Err(format!("it has more than {MOST} entries")) }
}

/// Whether each request can have what a replacement makes of it.
pub(super) fn affordable(replacement: &str) -> Result<(), String> {
    let fits = replacement.len() <= LONGEST && replacement.matches('$').count() <= MOST_GROUPS;
    if fits { Ok(()) } else { Err("replacement is too long, or has too many groups".to_owned()) }
}

fn absolute(path: &str) -> Result<String, String> {
    let fits = path.starts_with('/') && path.len() <= LONGEST;
    if fits { Ok(path.to_owned()) } else { Err(format!("{path:.99} does not begin with /, or is too long")) }
}

fn expression(pattern: &str, budget: Budget<'_>) -> Result<String, String> {
    let pattern = pattern.trim();
    budget.check(pattern).map(|()| pattern.to_owned())
}

/// The route as nodes of earlier versions understand it, too, which know no steps: while a cluster is upgraded, apps go on.
pub(crate) fn for_earlier(mut route: Route) -> Route {
    if !route.options.steps.is_empty() {
        let rewrite = template(&route.path, &route.options.steps);
        route.options = Arc::new(Options { rewrite, ..Options::clone(&route.options) });
    }
    route
}

/// What becomes of all paths of a route alike, if that can be said before there is a request.
fn template(path: &PathRule, steps: &[Step]) -> Option<String> {
    let (mut head, mut rest) = match path {
        PathRule::Exact(text) => (text.clone(), ""),
        PathRule::Prefix(text) => (text.trim_end_matches('/').to_owned(), "$1"),
        PathRule::Pattern(_) | PathRule::Rest => return None,
    };
    for step in steps {
        head = match step {
            Step::Strip(prefixes) => prefixes.iter().find_map(|prefix| head.strip_prefix(prefix.as_str()))?.to_owned(),
            Step::Add(prefix) => format!("{}{head}", prefix.trim_end_matches('/')),
            Step::Replace(path) => {
                rest = "";
                path.clone()
            }
            Step::StripPattern(_) | Step::ReplacePattern { .. } => return None,
        };
    }
    // It has a meaning there.
    (!head.contains('$')).then(|| format!("{head}{rest}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::budgets::Budgets;
    use serde_json::json;

    fn step(kind: &str, spec: &Value) -> Option<Result<Step, String>> {
        super::step(kind, spec, Budgets::default().of("shop"))
    }

    #[test]
    fn middlewares_change_paths() {
        let all = |texts: &[&str]| texts.iter().map(|text| (*text).to_owned()).collect::<Vec<_>>();
        let replaced = Step::ReplacePattern { pattern: "^/a/(.*)".to_owned(), to: "/b/$1".to_owned() };
        for (kind, spec, wanted) in [
            (
                "stripPrefix",
                json!({"prefixes": ["/api", " /b"], "forceSlash": false}),
                Step::Strip(all(&["/api", "/b"])),
            ),
            ("stripPrefixRegex", json!({"regex": ["/v[0-9]+"]}), Step::StripPattern(all(&["/v[0-9]+"]))),
            ("addPrefix", json!({"prefix": "/in"}), Step::Add("/in".to_owned())),
            ("replacePath", json!({"path": "/x"}), Step::Replace("/x".to_owned())),
            ("replacePathRegex", json!({"regex": "^/a/(.*)", "replacement": "/b/$1"}), replaced),
        ] {
            assert_eq!(step(kind, &spec), Some(Ok(wanted)));
        }
        assert_eq!(step("compress", &json!({})), None);
    }

    #[test]
    fn nodes_of_earlier_versions_change_paths_by_a_template() {
        let (strip, add) = (Step::Strip(vec!["/api".to_owned()]), Step::Add("/in/".to_owned()));
        let prefix = |path: &str| PathRule::Prefix(path.to_owned());
        for (path, steps, wanted) in [
            (prefix("/api"), vec![strip.clone()], Some("$1")),
            (prefix("/api/v1/"), vec![strip.clone(), add.clone()], Some("/in/v1$1")),
            (prefix("/"), vec![strip.clone()], None),
            (prefix("/x"), vec![Step::Replace("/y".to_owned())], Some("/y")),
            (PathRule::Exact("/api/x".to_owned()), vec![strip], Some("/x")),
            (PathRule::Rest, vec![add], None),
        ] {
            assert_eq!(template(&path, &steps).as_deref(), wanted, "{path:?} {steps:?}");
        }
    }

    #[test]
    fn what_cannot_be_followed_is_refused_before_it_costs_anything() {
        for (kind, spec) in [
            ("stripPrefix", json!({"prefixes": ["api"]})),
            ("stripPrefix", json!({"prefixes": vec!["/a"; MOST + 1]})),
            ("addPrefix", json!({"prefix": "/".repeat(LONGEST + 1)})),
            ("stripPrefixRegex", json!({"regex": vec!["("; MOST + 1]})),
            ("stripPrefixRegex", json!({"regex": ["("]})),
            ("replacePathRegex", json!({"regex": "a", "replacement": "$1".repeat(MOST_GROUPS + 1)})),
        ] {
            assert!(step(kind, &spec).is_some_and(|step| step.is_err()), "{kind}: {spec}");
        }
    }
}
