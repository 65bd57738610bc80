//! Expands nginx variables, such as `$host`, in user-supplied strings.

use std::borrow::Cow;

use super::early_response::RequestInfo;
use super::expansion::{Expansion, split_name};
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
const DIGITS: &[u8; 16] = b"0123456789ABCDEF";

/// Whether all variables in `text` are supported.
pub fn has_known_variables(text: &str) -> bool {
    let is_known = |after: &str| split_name(after).is_some_and(|(name, _)| KNOWN.contains(&name));
    text.split('$').skip(1).enumerate().all(|(at, after)| at < MAX_VARIABLES && is_known(after))
}

/// Expands `$name` and `${name}`. Returns an empty string if a variable is unknown or there are too many.
pub(crate) fn fill(text: &str, request: &RequestInfo<'_>) -> Result<String, TooLong> {
    let mut filled = Expansion::value();
    if has_known_variables(text) {
        filled.push_template(text, |after| {
            split_name(after).and_then(|(name, rest)| Some((value(name, request)?, rest)))
        })?;
    }
    filled.finish([])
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
