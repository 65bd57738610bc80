//! Replaces a route that restricts access if one of its regular expressions is refused. Without a replacement, a less
//! specific route would serve its requests. The replacement has the same precedence, matches at least the same requests,
//! and denies them. Nodes of all releases can serve it.

use std::sync::Arc;

use crate::patterns::literal;
use crate::patterns::regex::{MAX_SOURCE_BYTES, literal_prefix};
use crate::table::{NO_CLIENTS, Options, PathRule, Route, Value};

/// The end of a group that is repeated zero times. It gives a pattern the length, and so the precedence, of another.
const PADDING_END: &str = "refused){0}";
/// Leaves room for the text that is wrapped around a path.
const MAX_PADDED_BYTES: usize = MAX_SOURCE_BYTES - 16;

/// A cheap path pattern that matches every path that `pattern` could match. `pattern` need not be valid.
pub fn blocking_pattern(pattern: &str) -> String {
    let start = format!("{}(?:", literal(&literal_prefix(&format!("^(?:{pattern})"))));
    let padding =
        super::compiled_route::length(pattern).min(MAX_PADDED_BYTES).saturating_sub(start.len() + PADDING_END.len());
    format!("{start}{}{PADDING_END}", "_".repeat(padding))
}

/// Whether the path is a [`blocking_pattern`].
pub fn is_blocking_path(path: &PathRule) -> bool {
    matches!(path, PathRule::Pattern(pattern) if pattern.ends_with(PADDING_END))
}

/// Whether a [`blocking_pattern`] stands for a pattern that is longer than it can be padded to.
pub(super) fn is_padded_to_limit(pattern: &str) -> bool {
    pattern.len() == MAX_PADDED_BYTES && pattern.ends_with(PADDING_END)
}

/// A route without expensive patterns that denies every request that `route` could match.
pub fn blocking_route(route: &Route) -> Route {
    let mut options = Options { allow: vec![NO_CLIENTS], ..Options::default() };
    if let Some(mut rule) = route.options.traefik.rule.clone() {
        rule.unless.clear();
        options.traefik.rule = Some(rule);
    }
    let mut route = Route { options: Arc::new(options), ..route.clone() };
    if let PathRule::Pattern(pattern) = &mut route.path {
        *pattern = blocking_pattern(pattern);
    }
    for (_, value) in route.conditions.headers.iter_mut().chain(&mut route.conditions.query) {
        if let Value::Pattern(pattern) = value {
            "(?s).*".clone_into(pattern);
        }
    }
    route
}

#[cfg(test)]
mod tests {
    use crate::tests::*;

    /// A server of an older release accepts such patterns.
    #[tokio::test]
    async fn a_refused_pattern_does_not_open_a_protected_path() {
        let mut table = table(&[reflecting().await], Protocol::Http, Options::default());
        let (open, groups) = (table.routes[0].clone(), "(.?)".repeat(100));
        let options = Arc::new(Options { allow: vec!["10.0.0.0/8".parse().unwrap()], ..Options::default() });
        let headers = vec![("x-role".to_owned(), Value::Pattern(groups.clone()))];
        let conditions = Conditions { headers, ..Conditions::default() };
        let words = ["word"; 2000].join("|");
        table.routes.extend([
            Route { path: PathRule::Prefix("/admin/a/shorter/path/than/the/pattern".to_owned()), ..open.clone() },
            Route { path: PathRule::Pattern(format!("/admin/{groups}")), options: options.clone(), ..open.clone() },
            Route { path: PathRule::Pattern(format!("/open/{groups}")), ..open.clone() },
            Route { path: PathRule::Pattern(format!("/list/(?:{words})")), ..open.clone() },
            Route {
                path: PathRule::Pattern(format!("/list/{groups}(?:{words})")),
                options: options.clone(),
                ..open.clone()
            },
            Route { conditions, options, ..open },
        ]);
        let (_proxy, listener) = proxy(table).await;
        for (request, status) in [
            (get("/ADMIN/x"), "403"),
            (get("/admin/a/shorter/path/than/the/pattern"), "403"),
            (get("/").replace("close", "close\r\nX-Role: a"), "403"),
            (get("/list/word"), "403"),
            (get("/open/x"), "200"),
            (get("/"), "200"),
        ] {
            assert_eq!(&exchange(&listener, &request).await[9..12], status, "{request}");
        }
    }
}
