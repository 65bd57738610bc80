//! Middlewares that rewrite the request path.

use std::sync::Arc;

use proxy::internal::{Options, Route};
use proxy::{PathRule, RewriteStep};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;

use super::middlewares::read;
use crate::namespace_budgets::Budget;

/// The limit on entries per Middleware, because every request processes all of them.
const MAX_ENTRIES: usize = 64;
/// The limit on group references in a replacement, because each may copy the whole path or URL.
const MAX_GROUPS: usize = 16;
/// The limit on the bytes that a Middleware adds to a path.
const MAX_ADDED_BYTES: usize = 4 << 10;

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

/// Returns `None` if this Middleware type does not rewrite paths.
pub(super) fn step(kind: &str, spec: &Value, budget: Budget<'_>) -> Option<Result<RewriteStep, String>> {
    let step = match kind {
        "stripPrefix" => read(spec).and_then(|StripPrefix { prefixes, .. }| {
            bounded(&prefixes)?;
            prefixes.iter().map(|prefix| absolute(prefix.trim())).collect::<Result<_, _>>().map(RewriteStep::Strip)
        }),
        "stripPrefixRegex" => read(spec).and_then(|StripPrefixRegex { regex }| {
            bounded(&regex)?;
            regex
                .iter()
                .map(|pattern| expression(pattern, budget))
                .collect::<Result<_, _>>()
                .map(RewriteStep::StripPattern)
        }),
        "addPrefix" => read(spec).and_then(|AddPrefix { prefix }| absolute(&prefix).map(RewriteStep::Add)),
        "replacePath" => read(spec).and_then(|ReplacePath { path }| absolute(&path).map(RewriteStep::Replace)),
        "replacePathRegex" => read(spec).and_then(|ReplacePathRegex { regex, replacement }| {
            check_replacement(&replacement)?;
            let (pattern, to) = (expression(&regex, budget)?, replacement.trim().to_owned());
            Ok(RewriteStep::ReplacePattern { pattern, to })
        }),
        _ => return None,
    };
    Some(step)
}

/// Checks the number of entries. Call this before compiling any.
pub(super) fn bounded(list: &[String]) -> Result<(), String> {
    if list.len() <= MAX_ENTRIES { Ok(()) } else { Err(format!("the list has more than {MAX_ENTRIES} entries")) }
}

/// Checks that a replacement is cheap enough to apply to every request.
pub(super) fn check_replacement(replacement: &str) -> Result<(), String> {
    let fits = replacement.len() <= MAX_ADDED_BYTES && replacement.matches('$').count() <= MAX_GROUPS;
    if fits { Ok(()) } else { Err("replacement is too long, or has too many groups".to_owned()) }
}

fn absolute(path: &str) -> Result<String, String> {
    let fits = path.starts_with('/') && path.len() <= MAX_ADDED_BYTES;
    if fits { Ok(path.to_owned()) } else { Err(format!("{path:.99} does not begin with /, or is too long")) }
}

fn expression(pattern: &str, budget: Budget<'_>) -> Result<String, String> {
    let pattern = pattern.trim();
    budget.check(pattern).map(|()| pattern.to_owned())
}

/// Adds an equivalent rewrite template for older nodes, which do not support steps, so that applications keep working
/// during an upgrade.
pub(crate) fn with_legacy_rewrite(mut route: Route) -> Route {
    if !route.options.rewrite_steps.is_empty() {
        let rewrite = template(&route.path, &route.options.rewrite_steps);
        route.options = Arc::new(Options { rewrite, ..Options::clone(&route.options) });
    }
    route
}

/// The rewrite template for all paths of a route, if it does not depend on the request.
fn template(path: &PathRule, steps: &[RewriteStep]) -> Option<String> {
    let (mut head, mut rest) = match path {
        PathRule::Exact(text) => (text.clone(), ""),
        PathRule::Prefix(text) => (text.trim_end_matches('/').to_owned(), "$1"),
        PathRule::Pattern(_) | PathRule::Rest => return None,
    };
    for step in steps {
        head = match step {
            RewriteStep::Strip(prefixes) => {
                prefixes.iter().find_map(|prefix| head.strip_prefix(prefix.as_str()))?.to_owned()
            }
            RewriteStep::Add(prefix) => format!("{}{head}", prefix.trim_end_matches('/')),
            RewriteStep::Replace(path) => {
                rest = "";
                path.clone()
            }
            RewriteStep::StripPattern(_) | RewriteStep::ReplacePattern { .. } => return None,
        };
    }
    // `$` is special in templates.
    (!head.contains('$')).then(|| format!("{head}{rest}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::namespace_budgets::Budgets;
    use serde_json::json;

    fn step(kind: &str, spec: &Value) -> Option<Result<RewriteStep, String>> {
        super::step(kind, spec, Budgets::default().for_namespace("shop"))
    }

    #[test]
    fn middlewares_change_paths() {
        let all = |texts: &[&str]| texts.iter().map(|text| (*text).to_owned()).collect::<Vec<_>>();
        let replaced = RewriteStep::ReplacePattern { pattern: "^/a/(.*)".to_owned(), to: "/b/$1".to_owned() };
        for (kind, spec, wanted) in [
            (
                "stripPrefix",
                json!({"prefixes": ["/api", " /b"], "forceSlash": false}),
                RewriteStep::Strip(all(&["/api", "/b"])),
            ),
            ("stripPrefixRegex", json!({"regex": ["/v[0-9]+"]}), RewriteStep::StripPattern(all(&["/v[0-9]+"]))),
            ("addPrefix", json!({"prefix": "/in"}), RewriteStep::Add("/in".to_owned())),
            ("replacePath", json!({"path": "/x"}), RewriteStep::Replace("/x".to_owned())),
            ("replacePathRegex", json!({"regex": "^/a/(.*)", "replacement": "/b/$1"}), replaced),
        ] {
            assert_eq!(step(kind, &spec), Some(Ok(wanted)));
        }
        assert_eq!(step("compress", &json!({})), None);
    }

    #[test]
    fn older_nodes_get_a_rewrite_template() {
        let (strip, add) = (RewriteStep::Strip(vec!["/api".to_owned()]), RewriteStep::Add("/in/".to_owned()));
        let prefix = |path: &str| PathRule::Prefix(path.to_owned());
        for (path, steps, wanted) in [
            (prefix("/api"), vec![strip.clone()], Some("$1")),
            (prefix("/api/v1/"), vec![strip.clone(), add.clone()], Some("/in/v1$1")),
            (prefix("/"), vec![strip.clone()], None),
            (prefix("/x"), vec![RewriteStep::Replace("/y".to_owned())], Some("/y")),
            (PathRule::Exact("/api/x".to_owned()), vec![strip], Some("/x")),
            (PathRule::Rest, vec![add], None),
        ] {
            assert_eq!(template(&path, &steps).as_deref(), wanted, "{path:?} {steps:?}");
        }
    }

    #[test]
    fn rejects_oversized_settings_before_compiling() {
        for (kind, spec) in [
            ("stripPrefix", json!({"prefixes": ["api"]})),
            ("stripPrefix", json!({"prefixes": vec!["/a"; MAX_ENTRIES + 1]})),
            ("addPrefix", json!({"prefix": "/".repeat(MAX_ADDED_BYTES + 1)})),
            ("stripPrefixRegex", json!({"regex": vec!["("; MAX_ENTRIES + 1]})),
            ("stripPrefixRegex", json!({"regex": ["("]})),
            ("replacePathRegex", json!({"regex": "a", "replacement": "$1".repeat(MAX_GROUPS + 1)})),
        ] {
            assert!(step(kind, &spec).is_some_and(|step| step.is_err()), "{kind}: {spec}");
        }
    }
}
