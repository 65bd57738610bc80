//! Converts `httpGet.path` to the target of an HTTP request. The kubelet parses the path as a URL reference with Go's
//! rules, and replaces its scheme and host.

use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};

/// Go sends these characters unescaped in a query, but the HTTP library refuses them.
const QUERY: &AsciiSet = &CONTROLS.add(b' ').add(b'"').add(b'<').add(b'>');
const PATH: &AsciiSet = &QUERY.add(b'\\').add(b'^').add(b'`').add(b'{').add(b'|').add(b'}');
const LITERAL_PATH: &AsciiSet = &PATH.add(b'%').add(b'?').add(b'#');

/// Returns the escaped path and query. Dot segments and repeated slashes are kept.
pub(super) fn request_target(text: &str) -> String {
    let reference = text.split_once('#').map_or(text, |(reference, _)| reference);
    let (path, query) = reference.split_at(reference.find('?').unwrap_or(reference.len()));
    let target = if has_valid_escapes(path) && !reference.contains(|c: char| c.is_ascii_control()) {
        format!("{}{}", utf8_percent_encode(without_origin(path), PATH), utf8_percent_encode(query, QUERY))
    } else {
        // If the text is not a valid URL, all of it is the path.
        utf8_percent_encode(text, LITERAL_PATH).to_string()
    };
    if target.starts_with('/') { target } else { format!("/{target}") }
}

fn has_valid_escapes(path: &str) -> bool {
    path.split('%').skip(1).all(|rest| rest.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2)
}

/// Removes a leading `scheme://host` or `//host`.
fn without_origin(path: &str) -> &str {
    let is_scheme = |text: &str| text.ends_with(':') && !text.contains('/');
    match path.split_once("//") {
        Some((scheme, rest)) if is_scheme(scheme) || (scheme.is_empty() && !rest.starts_with('/')) => {
            rest.find('/').map_or("", |start| &rest[start..])
        }
        _ => path,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_is_parsed_as_a_url_reference() {
        for (path, target) in [
            ("", "/"),
            ("healthz?a=b&c='d'#fragment", "/healthz?a=b&c='d'"),
            ("?full", "/?full"),
            ("/a b/ü/{c}", "/a%20b/%C3%BC/%7Bc%7D"),
            ("/a%2Fb?c=100%", "/a%2Fb?c=100%"),
            ("/100%?a", "/100%25%3Fa"),
            ("/healthz\n", "/healthz%0A"),
            ("/a/../b//c", "/a/../b//c"),
            ("http://localhost:8080/healthz?a", "/healthz?a"),
            ("https://localhost", "/"),
            ("//host/healthz", "/healthz"),
            ("///healthz", "///healthz"),
            ("/proxy/http://host/a", "/proxy/http://host/a"),
            (r#"/a?filter={"b": 1}"#, "/a?filter={%22b%22:%201}"),
        ] {
            assert_eq!(request_target(path), target, "{path}");
            assert!(target.parse::<http::Uri>().is_ok(), "{target}");
        }
    }
}
