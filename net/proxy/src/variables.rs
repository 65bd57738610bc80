//! Expands nginx variables, such as `$host`, in user-supplied strings.

use std::borrow::Cow;

use http::HeaderValue;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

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
/// The characters that would end a query, a query parameter, a path and a path segment.
const ENDS_QUERY: &AsciiSet = &path::INVALID_IN_URL.add(b'#');
const ENDS_PARAMETER: &AsciiSet = &ENDS_QUERY.add(b'&').add(b';');
const ENDS_PATH: &AsciiSet = &ENDS_QUERY.add(b'?');
const ENDS_SEGMENT: &AsciiSet = &ENDS_PATH.add(b'/').add(b';');
const NOT_UNRESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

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

/// Whether the template is only the variable for the current path.
pub(crate) fn is_path(template: &str) -> bool {
    matches!(template.strip_prefix('$').and_then(split_name), Some(("uri" | "document_uri", "")))
}

/// Whether the template is only a request header, such as `$http_user_agent`.
pub(crate) fn is_header(template: &str) -> bool {
    matches!(template.strip_prefix('$').and_then(split_name), Some((name, "")) if name.starts_with("http_"))
}

/// Expands `$name` and `${name}`. Returns an empty string if a variable is unknown or there are too many.
pub(crate) fn fill(text: &str, request: &RequestInfo<'_>) -> Result<String, TooLong> {
    fill_with(text, request, |_, value, _| value)
}

/// Like [`fill`], for the path and query of a request that the proxy sends. A value cannot end the path segment or the
/// query parameter that it is in, so the client cannot remove or override the rest of the template.
pub(crate) fn fill_target(text: &str, request: &RequestInfo<'_>) -> Result<String, TooLong> {
    fill_with(text, request, |name, value, (before, rest)| {
        let in_query = before.contains('?') || before.contains("$is_args") || before.contains("${is_args}");
        let in_value = before.rsplit_once(['?', '&']).is_some_and(|(_, parameter)| parameter.contains('='));
        let delimiters = match (name, in_query) {
            ("is_args", _) => ENDS_QUERY,
            ("args" | "query_string", true) if !in_value => ENDS_QUERY,
            (_, true) => ENDS_PARAMETER,
            ("request_uri", false) if rest.is_empty() => ENDS_QUERY,
            ("request_uri" | "uri" | "document_uri", false) => ENDS_PATH,
            (_, false) => ENDS_SEGMENT,
        };
        // Unlike the parts of the client's URL, these are not percent-encoded yet.
        let is_plain_text = name.starts_with("http_") || name.starts_with("cookie_") || name == "content_type";
        let value = if is_plain_text { Cow::Owned(value.replace('%', "%25")) } else { value };
        Cow::Owned(utf8_percent_encode(&value, delimiters).to_string())
    })
}

/// `encode` gets a variable's name, its value, and the template before and after it.
fn fill_with<'a>(
    text: &str,
    request: &RequestInfo<'a>,
    encode: impl Fn(&str, Cow<'a, str>, (&str, &str)) -> Cow<'a, str>,
) -> Result<String, TooLong> {
    let mut filled = Expansion::value();
    if has_known_variables(text) {
        let current = (request.path, request.target.split_once('?').map(|(_, query)| query));
        filled.push_template(text, |after| {
            let (name, rest) = split_name(after)?;
            Some((encode(name, value(name, request, current)?, (&text[..text.len() - after.len()], rest)), rest))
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
pub(crate) fn escaped(text: &str) -> String {
    utf8_percent_encode(text, NOT_UNRESERVED).to_string()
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
