//! Expands nginx variables, such as `$host`, in user-supplied strings.

use std::borrow::Cow;

use http::HeaderValue;

use super::early_response::{RequestInfo, client_address};
use super::expansion::{Expansion, split_name};
use super::match_budget::TooLong;
use super::{headers, path};

const KNOWN: [&str; 23] = [
    "scheme",
    "pass_access_scheme",
    "https",
    "host",
    "server_name",
    "http_host",
    "best_http_host",
    "server_port",
    "pass_server_port",
    "pass_port",
    "request_uri",
    "escaped_request_uri",
    "uri",
    "document_uri",
    "args",
    "query_string",
    "is_args",
    "request_method",
    "content_type",
    "content_length",
    "remote_addr",
    "proxy_add_x_forwarded_for",
    "connection_upgrade",
];
/// The prefixes of the variables for headers, query arguments and cookies.
const FAMILIES: [&str; 3] = ["http_", "arg_", "cookie_"];
/// Per string. Each variable may expand to the size of the request headers.
const MAX_VARIABLES: usize = 16;
const DIGITS: &[u8; 16] = b"0123456789ABCDEF";

/// Whether all variables in `text` are supported.
pub fn has_known_variables(text: &str) -> bool {
    has_defined_variables(text, |_| false)
}

/// Whether each variable in `text` is supported or is one that a snippet defines, such as `1` for a capture group.
pub fn has_defined_variables(text: &str, is_defined: impl Fn(&str) -> bool) -> bool {
    let is_known = |after: &str| {
        split_group_number(after).or_else(|| split_name(after)).is_some_and(|(name, _)| {
            KNOWN.contains(&name) || FAMILIES.iter().any(|family| name.starts_with(family)) || is_defined(name)
        })
    };
    text.split('$').skip(1).enumerate().all(|(at, after)| at < MAX_VARIABLES && is_known(after))
}

/// Splits the single digit of `$1` from the text after the `$`.
pub(crate) fn split_group_number(after: &str) -> Option<(&str, &str)> {
    after.split_at_checked(1).filter(|(digit, _)| digit.bytes().all(|byte| byte.is_ascii_digit()))
}

/// Expands `$name` and `${name}`. Returns an empty string if a variable is unknown or there are too many.
pub(crate) fn fill(text: &str, request: &RequestInfo<'_>) -> Result<String, TooLong> {
    let mut filled = Expansion::value();
    if has_known_variables(text) {
        let current = (request.path, request.target.split_once('?').map(|(_, query)| query));
        filled.push_template(text, |after| {
            split_name(after).and_then(|(name, rest)| Some((value(name, request, current)?, rest)))
        })?;
    }
    filled.finish([])
}

/// A variable's value. `uri` and `query` are the current ones, which a rewrite may have changed.
pub(crate) fn value<'a>(
    name: &str,
    request: &RequestInfo<'a>,
    (uri, query): (&'a str, Option<&'a str>),
) -> Option<Cow<'a, str>> {
    let (query, is_https) = (query.unwrap_or_default(), request.scheme() == "https");
    let client = || client_address(request.visitor, request.headers).ip().to_canonical().to_string();
    Some(match name {
        "scheme" | "pass_access_scheme" => Cow::Borrowed(request.scheme()),
        "https" => Cow::Borrowed(if is_https { "on" } else { "" }),
        "host" | "server_name" => Cow::Owned(path::host(request.host)),
        "http_host" | "best_http_host" => Cow::Borrowed(request.host),
        "server_port" | "pass_server_port" | "pass_port" => {
            Cow::Owned(request.visitor.port.unwrap_or(if is_https { 443 } else { 80 }).to_string())
        }
        "request_uri" => Cow::Borrowed(request.target),
        "escaped_request_uri" => Cow::Owned(escaped(request.target)),
        "uri" | "document_uri" => Cow::Borrowed(uri),
        "args" | "query_string" => Cow::Borrowed(query),
        "is_args" => Cow::Borrowed(if query.is_empty() { "" } else { "?" }),
        "request_method" => Cow::Borrowed(request.method.as_str()),
        "content_type" | "content_length" => Cow::Owned(header(request, name)),
        "remote_addr" => Cow::Owned(client()),
        "proxy_add_x_forwarded_for" => match header(request, "x_forwarded_for") {
            before if before.is_empty() || !request.visitor.trusted => Cow::Owned(client()),
            before => Cow::Owned(format!("{before}, {}", request.visitor.address.ip().to_canonical())),
        },
        "connection_upgrade" => Cow::Borrowed(if request.headers.contains_key("upgrade") { "upgrade" } else { "" }),
        _ => match name.split_once('_')? {
            ("http", name) => Cow::Owned(header(request, name)),
            ("cookie", name) => Cow::Borrowed(headers::cookie(request.headers, name).unwrap_or_default()),
            ("arg", name) => {
                let mut pairs = query.split('&').filter_map(|pair| pair.split_once('='));
                Cow::Borrowed(pairs.find(|(key, _)| key.eq_ignore_ascii_case(name)).map_or("", |(_, value)| value))
            }
            _ => return None,
        },
    })
}

/// All values of a header, whose name has `_` in place of `-`.
fn header(request: &RequestInfo<'_>, name: &str) -> String {
    let values = request.headers.get_all(name.replace('_', "-").as_str());
    let values: Vec<_> = values.iter().map(HeaderValue::as_bytes).map(String::from_utf8_lossy).collect();
    values.join(if name == "cookie" { "; " } else { ", " })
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
        assert!(KNOWN.iter().all(|name| value(name, &request, ("/", None)).is_some()));
        assert_eq!(
            fill("$server_name$uri$is_args$args|$arg_b|$http_x_a$cookie_a", &request).unwrap(),
            "shop.example/a?b=1 2|1 2|"
        );
        assert!(has_known_variables("$host/${request_uri}") && has_known_variables("/plain"));
        for unknown in ["$geoip_city", "$", "${host", "a$1"] {
            assert!(!has_known_variables(unknown) && fill(unknown, &request).unwrap().is_empty(), "{unknown}");
        }
    }
}
