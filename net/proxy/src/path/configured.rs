//! Brings the paths of routes into the form in which requests are matched. Ingresses, Gateway routes, Traefik rules and
//! snippets all pass through here, so `/caf%C3%A9` and `/café` mean the same in each of them.

use std::sync::Arc;

use super::decoding::{decode, escaped_char};
use super::{is_reserved, is_unreserved};
use crate::extension::{Exclusion, LocationPath, SnippetBlock, SnippetStatement, SnippetTest};
use crate::path_rewrite::RewriteStep;
use crate::table::{Options, PathRule, Route};
use crate::variables;

/// A route with an encoded literal path also keeps the path as written, which is how nginx and Traefik read it.
pub(crate) fn decode_routes(routes: Vec<Route>) -> Vec<Route> {
    let mut decoded = Vec::with_capacity(routes.len());
    for mut route in routes {
        let is_encoded = matches!(&route.path, PathRule::Exact(path) | PathRule::Prefix(path) if path.contains('%'));
        let mut as_written = is_encoded.then(|| route.clone());
        route.path = decode_path_rule(&route.path);
        decode_options(&mut route.options, true);
        if let Some(route) = &mut as_written {
            decode_options(&mut route.options, false);
        }
        decoded.push(route);
        decoded.extend(as_written);
    }
    decoded
}

/// The form of a route's path that the proxy compares with requests.
#[doc(hidden)]
pub fn decode_path_rule(rule: &PathRule) -> PathRule {
    match rule {
        PathRule::Exact(path) => PathRule::Exact(literal(path)),
        PathRule::Prefix(path) => PathRule::Prefix(literal(path)),
        PathRule::Pattern(text) => PathRule::Pattern(pattern(text)),
        PathRule::Rest => PathRule::Rest,
    }
}

fn literal(path: &str) -> String {
    decode(path, char::is_control).into_owned()
}

fn pattern(text: &str) -> String {
    decode_pattern(text, |_| false)
}

/// Decodes the percent-encoded characters of a regular expression, except in character classes. A pattern such as
/// `%2e|%2f` looks for a suspicious spelling, and must not match every dot and slash, so those stay too.
fn decode_pattern(mut rest: &str, stays_encoded: fn(char) -> bool) -> String {
    let is_decoded =
        |char: char| !(is_unreserved(char) || matches!(char, '/' | '\\') || char.is_control() || stays_encoded(char));
    let (mut text, mut in_class) = (String::with_capacity(rest.len()), false);
    while let Some(first) = rest.chars().next() {
        if let Some(char) = escaped_char(rest).filter(|char| !in_class && is_decoded(*char)) {
            match "#$&()*+?[]^{|}".contains(char) {
                // Unlike `\(`, this is not mistaken for a group when lookahead is compiled.
                true => text.extend(["\\x", &rest[1..3]]),
                false => text.push(char),
            }
            rest = &rest[3 * char.len_utf8()..];
            continue;
        }
        let (token, after) = rest.split_at(match (first, rest.as_bytes()) {
            ('%', [_, high, low, ..]) if !in_class && high.is_ascii_hexdigit() && low.is_ascii_hexdigit() => 3,
            ('\\', _) => rest.chars().take(2).map(char::len_utf8).sum(),
            _ => first.len_utf8(),
        });
        in_class = token == "[" || (in_class && token != "]");
        text.extend(token.chars().map(|char| if first == '%' { char.to_ascii_uppercase() } else { char }));
        rest = after;
    }
    text
}

/// Routes share their options, so these are replaced only if they change.
fn decode_options(options: &mut Arc<Options>, decodes_prefix: bool) {
    let Options { blocked_paths, rewrite_steps, nginx, traefik, .. } = &**options;
    let has_snippets = [&nginx.server, &nginx.location]
        .iter()
        .any(|snippet| !(snippet.block.statements.is_empty() && snippet.locations.is_empty()));
    let has_extension_paths = has_snippets || nginx.rewrite_target.is_some() || traefik.rule.is_some();
    if blocked_paths.is_empty() && rewrite_steps.is_empty() && !has_extension_paths {
        return;
    }
    let mut decoded = Options::clone(options);
    decoded.blocked_paths.iter_mut().for_each(|text| *text = pattern(text));
    decoded.rewrite_steps.iter_mut().for_each(decode_step);
    decode_extension(&mut decoded, decodes_prefix);
    if decoded != **options {
        *options = Arc::new(decoded);
    }
}

fn decode_step(step: &mut RewriteStep) {
    match step {
        RewriteStep::Strip(prefixes) => {
            prefixes.iter_mut().for_each(|prefix| *prefix = super::DecodedPath::new(prefix).as_str().to_owned());
        }
        RewriteStep::StripPattern(patterns) => patterns.iter_mut().for_each(|text| *text = pattern(text)),
        RewriteStep::ReplacePattern { pattern, .. } => *pattern = decode_pattern(pattern, is_reserved),
        RewriteStep::Add(_) | RewriteStep::Replace(_) => {}
    }
}

fn decode_extension(Options { nginx, traefik, .. }: &mut Options, decodes_prefix: bool) {
    if let Some(rule) = &mut traefik.rule {
        if decodes_prefix {
            rule.prefix = rule.prefix.as_deref().map(literal);
        }
        decode_exclusions(&mut rule.unless);
    }
    if let Some(rewrite) = &mut nginx.rewrite_target {
        rewrite.pattern = pattern(&rewrite.pattern);
    }
    for snippet in [&mut nginx.server, &mut nginx.location] {
        decode_block(&mut snippet.block);
        for location in &mut snippet.locations {
            match &mut location.path {
                LocationPath::Pattern(text) => *text = pattern(text),
                LocationPath::Exact(path) | LocationPath::Prefix(path) | LocationPath::PriorityPrefix(path) => {
                    *path = literal(path);
                }
            }
            decode_block(&mut location.block);
        }
    }
}

fn decode_exclusions(exclusions: &mut [Exclusion]) {
    for exclusion in exclusions {
        exclusion.path = exclusion.path.as_ref().map(decode_path_rule);
        decode_exclusions(&mut exclusion.unless);
    }
}

fn decode_block(block: &mut SnippetBlock) {
    for statement in &mut block.statements {
        match statement {
            SnippetStatement::Rewrite(rewrite) => rewrite.pattern = pattern(&rewrite.pattern),
            SnippetStatement::If { value, test, block, .. } => {
                if let (true, SnippetTest::Matches(text)) = (variables::is_path(value), test) {
                    *text = pattern(text);
                }
                decode_block(block);
            }
            SnippetStatement::Return { .. } | SnippetStatement::Set { .. } | SnippetStatement::Break => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::extension::{Exclusion, RouterRule};
    use crate::tests::*;

    #[test]
    fn decodes_only_the_literals_of_a_pattern() {
        for (given, wanted) in [
            ("/caf%c3%a9/(.*)%20%40", "/café/(.*) @"),
            ("/%28a%29%24", r"/\x28a\x29\x24"),
            ("%2e|%2f|%0a|%e9", "%2E|%2F|%0A|%E9"),
            (r"[%20\]%2f]%20\[%20%", r"[%20\]%2f] \[ %"),
        ] {
            assert_eq!(super::pattern(given), wanted);
        }
    }

    fn protected() -> Options {
        let sign_in = Some(BasicAuthConfig { realm: "admin".to_owned(), users: Vec::new(), told: None });
        Options { basic_auth: sign_in, ..Options::default() }
    }

    fn with_rule(mut options: Options, rule: RouterRule) -> Options {
        options.traefik.rule = Some(rule);
        options
    }

    async fn status(listener: &ProxyListener, path: &str) -> String {
        exchange(listener, &get(path)).await[9..12].to_owned()
    }

    #[tokio::test]
    async fn every_spelling_of_a_protected_path_is_protected() {
        let open = table(&[reflecting().await], Protocol::Http, Options::default());
        let (proxy, listener) = proxy(open.clone()).await;
        for spellings in [
            &["/café", "/caf%C3%A9", "/caf%c3%a9"][..],
            &["/@admin", "/%40admin"],
            &["/wiki/Special:Users", "/wiki/Special%3AUsers", "/wiki/Special%3aUsers"],
            &["/$metadata(1)", "/%24metadata%281%29"],
            &["/100%", "/100%25"],
            &["/caf%E9", "/caf%e9"],
        ] {
            for configured in spellings.iter().map(|path| (*path).to_owned()) {
                let (pattern, prefix) = (literal(&configured), PathRule::Prefix(configured.clone()));
                let unless = vec![Exclusion { path: Some(prefix.clone()), ..Exclusion::default() }];
                let traefik_prefix = RouterRule { prefix: Some(configured.clone()), ..RouterRule::default() };
                for (path, options, wanted) in [
                    (PathRule::Exact(configured), protected(), "401"),
                    (PathRule::Pattern(pattern.clone()), protected(), "401"),
                    (prefix.clone(), protected(), "401"),
                    (prefix, with_rule(protected(), traefik_prefix), "401"),
                    (
                        PathRule::Rest,
                        Options { blocked_paths: vec![format!("^{pattern}$")], ..Options::default() },
                        "403",
                    ),
                    (PathRule::Rest, with_rule(Options::default(), RouterRule { unless, ..Default::default() }), "404"),
                ] {
                    let mut table = open.clone();
                    table.routes.retain(|_| path != PathRule::Rest);
                    table.routes.push(Route { path, options: Arc::new(options), ..open.routes[0].clone() });
                    proxy.set_table(table.clone());
                    for spelling in spellings {
                        assert_eq!(status(&listener, spelling).await, wanted, "{spelling} {:?}", table.routes);
                    }
                    assert_eq!(status(&listener, "/%2540other").await, "200");
                }
            }
        }
    }

    #[tokio::test]
    async fn other_readings_of_a_path_do_not_bypass_a_protected_route() {
        let mut table = table(&[reflecting().await], Protocol::Http, Options::default());
        for (path, options) in [
            (PathRule::Pattern("/files/.*[.]key$".to_owned()), protected()),
            (PathRule::Prefix("/a%20b".to_owned()), protected()),
            (PathRule::Pattern("/project/[^/]+/admin".to_owned()), with_rule(protected(), RouterRule::default())),
        ] {
            table.routes.push(Route { path, options: Arc::new(options), ..table.routes[0].clone() });
        }
        let (_proxy, listener) = proxy(table).await;
        for (path, wanted) in [
            ("/files/%0A/a.key", "401"),
            ("/files/a.key%0A", "400"),
            ("/files/a.key%00.txt", "400"),
            ("/files/a%0A.txt", "200"),
            ("/a%2520b", "401"),
            ("/project/a%2Fb/admin", "401"),
            ("/project/a%2Fb/wiki", "200"),
        ] {
            assert_eq!(status(&listener, path).await, wanted, "{path}");
        }
    }

    #[tokio::test]
    async fn rewrites_match_any_spelling_and_keep_the_rest_of_it() {
        let backend = reflecting().await;
        let rewrite = |to: &str| Options { rewrite: Some(to.to_owned()), ..Options::default() };
        let step = |step| Options { rewrite_steps: vec![step], ..Options::default() };
        let replace = RewriteStep::ReplacePattern { pattern: "^/caf%C3%A9/(.*)".to_owned(), to: "/$1".to_owned() };
        let prefix = || PathRule::Prefix("/café".to_owned());
        for (path, options) in [
            (prefix(), rewrite("$1")),
            (PathRule::Pattern("/café/(.*)".to_owned()), rewrite("/$1")),
            (prefix(), step(RewriteStep::Strip(vec!["/caf%C3%A9".to_owned()]))),
            (prefix(), step(RewriteStep::StripPattern(vec!["/caf[éè]".to_owned()]))),
            (prefix(), step(replace)),
        ] {
            let mut table = table(&[backend], Protocol::Http, options);
            table.routes[0].path = path;
            let (_proxy, listener) = proxy(table.clone()).await;
            let response = exchange(&listener, &get("/caf%c3%a9/%40a%2Fb%3F%23%25%20%0A%C3%BC?c")).await;
            assert!(response.contains("GET /%40a%2Fb%3F%23%25%20%0A%C3%BC?c "), "{response} {:?}", table.routes);
        }
    }
}
