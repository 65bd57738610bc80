//! nginx configuration snippets. Directives that set headers are applied, and the others are reported. A directive that
//! restricts access denies all requests to its `location`, or to all paths if it has none.

use std::collections::BTreeSet;

use proxy::{Options, literal};

use crate::namespace_budgets::Budget;

/// The limit on denied locations, because each request is matched against all of them.
const MAX_DENIED_LOCATIONS: usize = 64;

/// Directives that restrict access, as a 4xx `return` does. `allow` alone does not.
const ACCESS_CONTROL: [&str; 15] = [
    "access_by_lua",
    "access_by_lua_block",
    "access_by_lua_file",
    "auth_basic",
    "auth_jwt",
    "auth_request",
    "deny",
    "internal",
    "limit_except",
    "modsecurity",
    "satisfy",
    "secure_link",
    "ssl_client_certificate",
    "ssl_verify_client",
    "valid_referers",
];

/// A directive with its parameters.
#[derive(Debug)]
struct Directive {
    words: Vec<String>,
    /// The outermost block that contains the directive, or that it opens.
    block: Option<usize>,
}

impl Directive {
    fn restricts_access(&self) -> bool {
        let answers = |code: &String| code.len() == 3 && code.starts_with('4');
        match self.words.first().map(String::as_str) {
            Some("return") => self.words.get(1).is_some_and(answers),
            name => name.is_some_and(|name| ACCESS_CONTROL.contains(&name)),
        }
    }
}

/// Applies a snippet and returns the directives that have no effect. Returns `None` if it restricts access in a way
/// that rk cannot enforce.
pub(super) fn apply(options: &mut Options, snippet: &str, budget: Budget<'_>) -> Option<Vec<String>> {
    let (directives, blocks) = read(snippet);
    let guards = directives.iter().filter(|directive| directive.restricts_access());
    let closed: BTreeSet<usize> = guards.map(|directive| directive.block).collect::<Option<_>>()?;
    // Check the count before compiling any, because there may be thousands.
    if options.closed.len() + closed.len() > MAX_DENIED_LOCATIONS {
        return None;
    }
    let places = closed.iter().map(|block| expression(&blocks[*block], budget));
    let places: Vec<String> = places.collect::<Option<_>>()?;
    options.closed.extend(places);
    let mut left = Vec::new();
    for Directive { words, block } in directives {
        // Other directives in a denied location are irrelevant.
        let is_closed = block.is_some_and(|block| closed.contains(&block));
        if !is_closed && (block.is_some() || apply_header_directive(options, &words).is_none()) {
            left.push(words.join(" "));
        }
    }
    left.dedup();
    Some(left)
}

/// Applies a header directive. Returns `None` for other directives, and for values that depend on the request.
fn apply_header_directive(options: &mut Options, words: &[String]) -> Option<()> {
    let (name, values) = words.split_first()?;
    if values.is_empty() || values.iter().any(|value| value.contains('$') || value.starts_with('-')) {
        return None;
    }
    let (sent, response) = (&mut options.request_headers, &mut options.response_headers);
    match (name.as_str(), values) {
        ("add_header", [key, value]) => response.add.push((key.clone(), value.clone())),
        ("add_header", [key, value, always]) if always == "always" => response.add.push((key.clone(), value.clone())),
        ("proxy_set_header", [key, value]) if key.eq_ignore_ascii_case("host") => options.host = Some(value.clone()),
        ("proxy_set_header", [key, value]) if value.is_empty() => sent.remove.push(key.clone()),
        ("proxy_set_header", [key, value]) => sent.set.push((key.clone(), value.clone())),
        ("proxy_hide_header", [key]) => response.remove.push(key.clone()),
        ("more_clear_headers", keys) if !keys.iter().any(|key| key.contains('*')) => {
            response.remove.extend_from_slice(keys)
        }
        ("more_set_headers" | "more_set_input_headers", pairs) => {
            let edits = if name == "more_set_headers" { response } else { sent };
            for pair in pairs {
                let (key, value) = pair.split_once(':').unwrap_or((pair.as_str(), ""));
                match value.trim() {
                    "" => edits.remove.push(key.trim().to_owned()),
                    value => edits.set.push((key.trim().to_owned(), value.to_owned())),
                }
            }
        }
        _ => return None,
    }
    Some(())
}

/// The regular expression for the paths of a `location`, if it is supported.
fn expression(words: &[String], budget: Budget<'_>) -> Option<String> {
    let (kind, path) = match words {
        [name, path] if name == "location" && path.starts_with('/') => ("", path),
        [name, kind, path] if name == "location" => (kind.as_str(), path),
        _ => return None,
    };
    let found = match kind {
        "" | "^~" => format!("^{}", literal(path)),
        "=" => format!("^{}$", literal(path)),
        "~" => path.clone(),
        "~*" => format!("(?i:{path})"),
        _ => return None,
    };
    // Outside quotes, nginx reads two backslashes as one.
    (!path.contains(r"\\") && budget.check(&found).is_ok()).then_some(found)
}

/// The index of the last block, if a block is open.
fn outermost(blocks: &[Vec<String>], depth: usize) -> Option<usize> {
    blocks.len().checked_sub(1).filter(|_| depth > 0)
}

/// Parses the directives, and the opening words of each top-level block.
fn read(snippet: &str) -> (Vec<Directive>, Vec<Vec<String>>) {
    let (mut all, mut words, mut blocks, mut depth) = (Vec::new(), Vec::new(), Vec::new(), 0_usize);
    let mut rest = snippet.trim_start();
    while let Some(first) = rest.chars().next() {
        let end = match first {
            '#' => rest.find('\n').unwrap_or(rest.len()),
            ';' | '{' | '}' => 1,
            '"' | '\'' => {
                let (text, end) = quoted(rest, first);
                words.push(text);
                end
            }
            _ => {
                let end = rest.find(|char: char| char.is_whitespace() || ";{}".contains(char)).unwrap_or(rest.len());
                words.push(rest[..end].to_owned());
                end
            }
        };
        if first == '{' {
            if depth == 0 {
                blocks.push(words.clone());
            }
            depth += 1;
        }
        if matches!(first, ';' | '{' | '}') && !words.is_empty() {
            // The directive that opens a block is unsupported, like the block's contents.
            all.push(Directive { words: std::mem::take(&mut words), block: outermost(&blocks, depth) });
        }
        if first == '}' {
            depth = depth.saturating_sub(1);
        }
        rest = rest[end..].trim_start();
    }
    if !words.is_empty() {
        all.push(Directive { words, block: outermost(&blocks, depth) });
    }
    (all, blocks)
}

/// Returns the text between two quotes and the position after the closing quote.
fn quoted(text: &str, quote: char) -> (String, usize) {
    let (mut found, mut is_escaped) = (String::new(), false);
    for (at, char) in text.char_indices().skip(1) {
        if char == quote && !is_escaped {
            return (found, at + 1);
        }
        if char == '\\' && !is_escaped {
            is_escaped = true;
            continue;
        }
        if is_escaped && !"\"'\\".contains(char) {
            // Keep the backslash, which belongs to a regular expression.
            found.push('\\');
        }
        found.push(char);
        is_escaped = false;
    }
    (found, text.len())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::namespace_budgets::Budgets;

    fn follow(options: &mut Options, snippet: &str) -> Option<Vec<String>> {
        super::apply(options, snippet, Budgets::default().for_namespace("shop"))
    }

    fn pair(name: &str, value: &str) -> (String, String) {
        (name.to_owned(), value.to_owned())
    }

    #[test]
    fn applies_header_directives() {
        let snippet = r#"
            # for browsers
            more_set_headers "X-Frame-Options: DENY" 'X-A: "b"; c';
            add_header X-Robots-Tag noindex always;
            more_clear_headers Server;
            proxy_set_header X-Forwarded-Proto https; proxy_set_header Accept-Encoding "";
            proxy_set_header X-Id $request_id;
            if ($http_user_agent ~* "(Mobile)") { add_header X-B c; }
            proxy_cache off
        "#;
        let mut options = Options::default();
        let left = follow(&mut options, snippet).unwrap();
        let block = "if ($http_user_agent ~* (Mobile) )";
        assert_eq!(left, ["proxy_set_header X-Id $request_id", block, "add_header X-B c", "proxy_cache off"]);
        let (sent, response) = (options.request_headers, options.response_headers);
        assert_eq!(response.set, [pair("X-Frame-Options", "DENY"), pair("X-A", "\"b\"; c")]);
        assert_eq!((response.add, response.remove), (vec![pair("X-Robots-Tag", "noindex")], vec!["Server".to_owned()]));
        assert_eq!(sent.set, [pair("X-Forwarded-Proto", "https")]);
        assert_eq!(sent.remove, ["Accept-Encoding"]);
    }

    #[test]
    fn access_control_snippet_is_not_ignored() {
        for snippet in [
            "deny all;",
            "if ($bot) { return 403; }",
            "return 444;",
            "location @a { internal; }",
            "location ~ (?=a) { deny all; }",
            "location /a { deny all; } deny all;",
        ] {
            assert_eq!(follow(&mut Options::default(), snippet), None, "{snippet}");
        }
        let many =
            |count: usize| (0..count).map(|at| format!("location /{at} {{ deny all; }} ")).collect::<Vec<_>>().concat();
        let mut options = Options::default();
        assert!(
            follow(&mut options, &many(MAX_DENIED_LOCATIONS)).is_some() && options.closed.len() == MAX_DENIED_LOCATIONS
        );
        assert_eq!(follow(&mut options, &many(1)), None, "another snippet of the same Ingress");
        for snippet in ["return 301 https://a;", "allow all;", "add_header deny all;", "", "\"", "{{}}}", "a \\"] {
            assert!(follow(&mut Options::default(), snippet).is_some(), "{snippet}");
        }
    }

    #[test]
    fn restricted_location_denies_only_its_paths() {
        let snippet = r#"
            location = /robots.txt { allow all; access_log off; }
            location ~ ^/(?:data|\.git)/ { deny all; }
            location ~* "\.(db|ini)$" { if ($a) { return 404; } }
            location /metrics { deny all; return 403; }
            location = /a.b { internal; }
            more_clear_headers Server;
        "#;
        let mut options = Options::default();
        assert_eq!(follow(&mut options, snippet).unwrap(), ["location = /robots.txt", "allow all", "access_log off"]);
        assert_eq!(options.closed, [r"^/(?:data|\.git)/", r"(?i:\.(db|ini)$)", "^/metrics", r"^/a\.b$"]);
        assert_eq!(options.response_headers.remove, ["Server"]);
    }
}
