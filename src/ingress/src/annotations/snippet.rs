//! Snippets of nginx's configuration: those directives that write headers are followed, and others are told of. Where one keeps people
//! out, nobody is let in: to the paths of its `location`, or else to any. Pure.

use std::collections::BTreeSet;

use proxy::{Options, literal};

use crate::budgets::Budget;

/// Locations that are closed: each request is held against all of them.
const MOST: usize = 64;

/// They keep people out, as an answer of 4xx does. `allow` does not by itself.
const GUARDS: [&str; 15] = [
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
    /// The outermost block that it stands in, or before.
    block: Option<usize>,
}

impl Directive {
    fn guards(&self) -> bool {
        let answers = |code: &String| code.len() == 3 && code.starts_with('4');
        match self.words.first().map(String::as_str) {
            Some("return") => self.words.get(1).is_some_and(answers),
            name => name.is_some_and(|name| GUARDS.contains(&name)),
        }
    }
}

/// Follows a snippet, and names what of it has no effect. `None`: it keeps people out, and rk cannot.
pub(super) fn follow(options: &mut Options, snippet: &str, budget: Budget<'_>) -> Option<Vec<String>> {
    let (directives, blocks) = read(snippet);
    let guards = directives.iter().filter(|directive| directive.guards());
    let closed: BTreeSet<usize> = guards.map(|directive| directive.block).collect::<Option<_>>()?;
    // Before any of them is compiled: there may be thousands.
    if options.closed.len() + closed.len() > MOST {
        return None;
    }
    let places = closed.iter().map(|block| expression(&blocks[*block], budget));
    let places: Vec<String> = places.collect::<Option<_>>()?;
    options.closed.extend(places);
    let mut left = Vec::new();
    for Directive { words, block } in directives {
        // Where nobody comes, nothing else is missing.
        let is_closed = block.is_some_and(|block| closed.contains(&block));
        if !is_closed && (block.is_some() || write(options, &words).is_none()) {
            left.push(words.join(" "));
        }
    }
    left.dedup();
    Some(left)
}

/// `None`: it does something else than to write headers, or depends on the request.
fn write(options: &mut Options, words: &[String]) -> Option<()> {
    let (name, values) = words.split_first()?;
    if values.is_empty() || values.iter().any(|value| value.contains('$') || value.starts_with('-')) {
        return None;
    }
    let (sent, told) = (&mut options.request_headers, &mut options.response_headers);
    match (name.as_str(), values) {
        ("add_header", [key, value]) => told.add.push((key.clone(), value.clone())),
        ("add_header", [key, value, always]) if always == "always" => told.add.push((key.clone(), value.clone())),
        ("proxy_set_header", [key, value]) if key.eq_ignore_ascii_case("host") => options.host = Some(value.clone()),
        ("proxy_set_header", [key, value]) if value.is_empty() => sent.remove.push(key.clone()),
        ("proxy_set_header", [key, value]) => sent.set.push((key.clone(), value.clone())),
        ("proxy_hide_header", [key]) => told.remove.push(key.clone()),
        ("more_clear_headers", keys) if !keys.iter().any(|key| key.contains('*')) => {
            told.remove.extend_from_slice(keys)
        }
        ("more_set_headers" | "more_set_input_headers", pairs) => {
            let edits = if name == "more_set_headers" { told } else { sent };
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

/// For the paths of a `location`, if these words begin one that can be followed.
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
    // Outside quotes two of them stand for one.
    (!path.contains(r"\\") && budget.check(&found).is_ok()).then_some(found)
}

/// The last of these blocks, while one is open.
fn outermost(blocks: &[Vec<String>], depth: usize) -> Option<usize> {
    blocks.len().checked_sub(1).filter(|_| depth > 0)
}

/// The directives, and for each block that is in no other what stands before it.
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
            // What a block stands behind is as little followed as what is in it.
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

/// What is between two quotes, and where the second one ends.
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
            // It is a part of an expression.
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
    use crate::budgets::Budgets;

    fn follow(options: &mut Options, snippet: &str) -> Option<Vec<String>> {
        super::follow(options, snippet, Budgets::default().of("shop"))
    }

    fn pair(name: &str, value: &str) -> (String, String) {
        (name.to_owned(), value.to_owned())
    }

    #[test]
    fn headers_of_snippets_are_written() {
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
        let (sent, told) = (options.request_headers, options.response_headers);
        assert_eq!(told.set, [pair("X-Frame-Options", "DENY"), pair("X-A", "\"b\"; c")]);
        assert_eq!((told.add, told.remove), (vec![pair("X-Robots-Tag", "noindex")], vec!["Server".to_owned()]));
        assert_eq!(sent.set, [pair("X-Forwarded-Proto", "https")]);
        assert_eq!(sent.remove, ["Accept-Encoding"]);
    }

    #[test]
    fn a_snippet_that_keeps_people_out_is_not_passed_over() {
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
        assert!(follow(&mut options, &many(MOST)).is_some() && options.closed.len() == MOST);
        assert_eq!(follow(&mut options, &many(1)), None, "another snippet of the same Ingress");
        for snippet in ["return 301 https://a;", "allow all;", "add_header deny all;", "", "\"", "{{}}}", "a \\"] {
            assert!(follow(&mut Options::default(), snippet).is_some(), "{snippet}");
        }
    }

    #[test]
    fn a_location_that_keeps_people_out_closes_its_own_paths() {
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
