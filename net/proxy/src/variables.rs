//! nginx's variables in texts that owners of routes write, such as `$host`. Pure.

use std::borrow::Cow;

use super::gate::Asked;
use super::path;
use super::work::TooLong;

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
/// In one text: each may stand for all of a request's head.
const MOST: usize = 16;
/// The most bytes that a text may have after its variables are expanded.
const MAX_EXPANDED: usize = 32 << 10;
const DIGITS: &[u8; 16] = b"0123456789ABCDEF";

/// Whether the proxy knows what all variables in a text stand for.
pub fn has_known_variables(text: &str) -> bool {
    expand(text, |name| KNOWN.contains(&name).then_some(Cow::Borrowed(""))).is_some()
}

/// The text with what its variables stand for; empty where one is not known.
pub(crate) fn fill(text: &str, asked: &Asked<'_>) -> Result<String, TooLong> {
    // `MOST` limits how much is allocated before this check.
    let filled = expand(text, |name| value(name, asked)).unwrap_or_default();
    if filled.len() > MAX_EXPANDED { Err(TooLong) } else { Ok(filled) }
}

fn value<'a>(name: &str, asked: &Asked<'a>) -> Option<Cow<'a, str>> {
    Some(match name {
        "scheme" | "pass_access_scheme" => Cow::Borrowed(asked.scheme()),
        "host" => Cow::Owned(path::host(asked.host)),
        "http_host" | "best_http_host" => Cow::Borrowed(asked.host),
        "request_uri" => Cow::Borrowed(asked.target),
        "escaped_request_uri" => Cow::Owned(escaped(asked.target)),
        "request_method" => Cow::Borrowed(asked.method.as_str()),
        _ => return None,
    })
}

/// `$name` and `${name}`, filled in. `None`: there is no value for one, or they are too many.
fn expand<'a>(text: &str, value: impl Fn(&str) -> Option<Cow<'a, str>>) -> Option<String> {
    if text.matches('$').nth(MOST).is_some() {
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

/// As one value of a query.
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
    use crate::gate::Visitor;

    #[test]
    fn variables_say_what_was_asked_for() {
        let visitor = Visitor::at([192, 0, 2, 7]);
        let asked = Asked {
            method: &Method::GET,
            headers: &HeaderMap::new(),
            host: "Shop.example:443",
            path: "/a",
            target: "/a?b=1 2",
            moved: "/a",
            visitor: &visitor,
        };
        let text = "https://auth.example/start?rd=$scheme://$http_host$escaped_request_uri";
        assert_eq!(
            fill(text, &asked).unwrap(),
            "https://auth.example/start?rd=https://Shop.example:443%2Fa%3Fb%3D1%202"
        );
        assert_eq!(fill("${host}s$request_uri", &asked).unwrap(), "shop.examples/a?b=1 2");
        assert!(KNOWN.iter().all(|name| value(name, &asked).is_some()));
        assert!(has_known_variables("$host/${request_uri}") && has_known_variables("/plain"));
        for unknown in ["$cookie_a", "$", "${host", "a$1"] {
            assert!(!has_known_variables(unknown) && fill(unknown, &asked).unwrap().is_empty(), "{unknown}");
        }
    }
}
