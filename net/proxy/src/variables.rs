//! Expands nginx variables, such as `$host`, in user-supplied strings.

use std::borrow::Cow;

use super::early_response::RequestInfo;
use super::match_budget::TooLong;
use super::path;

const KNOWN: [&str; 8] = [
    "scheme",
    "pass_access_scheme",
    "host",
    "http_host",
    "best_http_host",
    "request_uri",
    "escaped_request_uri",
    "request_method",
];
/// Per string. Each variable may expand to the size of the request headers.
const MAX_VARIABLES: usize = 16;
/// The most bytes that a text may have after its variables are expanded.
const MAX_EXPANDED: usize = 32 << 10;
const DIGITS: &[u8; 16] = b"0123456789ABCDEF";

/// Whether all variables in `text` are supported.
pub fn has_known_variables(text: &str) -> bool {
    expand(text, |name| KNOWN.contains(&name).then_some(Cow::Borrowed(""))).is_some()
}

/// Expands the variables. Returns an empty string if one is unknown.
pub(crate) fn fill(text: &str, request: &RequestInfo<'_>) -> Result<String, TooLong> {
    // `MAX_VARIABLES` limits how much is allocated before this check.
    let filled = expand(text, |name| value(name, request)).unwrap_or_default();
    if filled.len() > MAX_EXPANDED { Err(TooLong) } else { Ok(filled) }
}

fn value<'a>(name: &str, request: &RequestInfo<'a>) -> Option<Cow<'a, str>> {
    Some(match name {
        "scheme" | "pass_access_scheme" => Cow::Borrowed(request.scheme()),
        "host" => Cow::Owned(path::host(request.host)),
        "http_host" | "best_http_host" => Cow::Borrowed(request.host),
        "request_uri" => Cow::Borrowed(request.target),
        "escaped_request_uri" => Cow::Owned(escaped(request.target)),
        "request_method" => Cow::Borrowed(request.method.as_str()),
        _ => return None,
    })
}

/// Expands `$name` and `${name}`. `None` if a variable is unknown or there are too many.
fn expand<'a>(text: &str, value: impl Fn(&str) -> Option<Cow<'a, str>>) -> Option<String> {
    if text.matches('$').nth(MAX_VARIABLES).is_some() {
        return None;
    }
    let mut parts = text.split('$');
    let mut filled = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let end = part.find(|char: char| !char.is_ascii_alphanumeric() && char != '_').unwrap_or(part.len());
        let (name, rest) = match part.strip_prefix('{') {
            Some(braced) => braced.split_once('}')?,
            None => part.split_at(end),
        };
        filled.push_str(&value(name)?);
        filled.push_str(rest);
    }
    Some(filled)
}

/// Percent-encodes a query value.
fn escaped(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for byte in text.bytes() {
        if byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
            escaped.push(char::from(byte));
        } else {
            let digits = [byte >> 4, byte & 15].map(|digit| char::from(DIGITS[usize::from(digit)]));
            escaped.extend(['%', digits[0], digits[1]]);
        }
    }
    escaped
}

#[cfg(test)]
mod tests {
    use http::{HeaderMap, Method};

    use super::*;
    use crate::early_response::ClientConnection;

    #[test]
    fn expands_request_variables() {
        let visitor = ClientConnection::at([192, 0, 2, 7]);
        let request = RequestInfo {
            method: &Method::GET,
            headers: &HeaderMap::new(),
            host: "Shop.example:443",
            path: "/a",
            target: "/a?b=1 2",
            rewritten: "/a",
            visitor: &visitor,
        };
        let text = "https://auth.example/start?rd=$scheme://$http_host$escaped_request_uri";
        assert_eq!(
            fill(text, &request).unwrap(),
            "https://auth.example/start?rd=https://Shop.example:443%2Fa%3Fb%3D1%202"
        );
        assert_eq!(fill("${host}s$request_uri", &request).unwrap(), "shop.examples/a?b=1 2");
        assert!(KNOWN.iter().all(|name| value(name, &request).is_some()));
        assert!(has_known_variables("$host/${request_uri}") && has_known_variables("/plain"));
        for unknown in ["$cookie_a", "$", "${host", "a$1"] {
            assert!(!has_known_variables(unknown) && fill(unknown, &request).unwrap().is_empty(), "{unknown}");
        }
    }
}
