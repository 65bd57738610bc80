//! The Kubernetes URL library. Like Go's `url.ParseRequestURI`, it accepts a URL with a scheme or an absolute path.

use std::collections::BTreeMap;
use std::sync::Arc;

use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, utf8_percent_encode};

use super::{Function, Opaque, row, shared, text};
use crate::budget::Budget;
use crate::cost::CostRule;
use crate::error::Error;
use crate::value::Value;

/// Characters that must be percent-encoded in a path.
const PATH: &AsciiSet = &CONTROLS
    .add(b' ')
    .add(b'"')
    .add(b'<')
    .add(b'>')
    .add(b'?')
    .add(b'#')
    .add(b'[')
    .add(b']')
    .add(b'^')
    .add(b'`')
    .add(b'{')
    .add(b'|')
    .add(b'}')
    .add(b'\\');

pub(super) const TABLE: &[Function] = &[
    row("url", "(string):URL", CostRule::Read(1), |_, args| {
        Ok(Value::Opaque(Opaque::Url(Arc::new(parse(text(&args[0])?)?))))
    }),
    // Upstream charges a fixed cost here, and existing CRDs rely on that.
    row("isURL", "(string):bool", CostRule::Fixed(1), |_, args| Ok(parse(text(&args[0])?).is_ok().into())),
    row("getScheme", "URL.():string", CostRule::Fixed(1), |budget, args| shared(&as_url(&args[0])?.scheme, budget)),
    row("getHost", "URL.():string", CostRule::Fixed(1), |budget, args| shared(&as_url(&args[0])?.host, budget)),
    row("getHostname", "URL.():string", CostRule::Fixed(1), |budget, args| {
        let host = split_port(&as_url(&args[0])?.host).0;
        shared(host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host), budget)
    }),
    row("getPort", "URL.():string", CostRule::Fixed(1), |budget, args| {
        shared(split_port(&as_url(&args[0])?.host).1.unwrap_or_default(), budget)
    }),
    row("getEscapedPath", "URL.():string", CostRule::Fixed(1), |budget, args| {
        shared(&utf8_percent_encode(&as_url(&args[0])?.path, PATH).to_string(), budget)
    }),
    row("getQuery", "URL.():{string:[string]}", CostRule::Fixed(1), query),
];

#[derive(Debug, PartialEq, Eq)]
pub struct Url {
    pub(super) text: String,
    scheme: String,
    /// Includes the port.
    host: String,
    path: String,
    query: String,
}

fn as_url<'v>(value: &'v Value) -> Result<&'v Url, Error> {
    if let Value::Opaque(Opaque::Url(url)) = value { Ok(url) } else { Err(Error::no_overload()) }
}

fn split_port(host: &str) -> (&str, Option<&str>) {
    match host.rsplit_once(':') {
        Some((name, port)) if !port.contains(']') => (name, Some(port)),
        _ => (host, None),
    }
}

fn parse(text: &str) -> Result<Url, Error> {
    let wrong = |why: &str| Error::new(format!("URL parse error during conversion from string: parse {text:?}: {why}"));
    if text.is_empty() {
        return Err(wrong("empty url"));
    }
    if text.bytes().any(|byte| byte < 32 || byte == 127) {
        return Err(wrong("net/url: invalid control character in URL"));
    }
    // The fragment is validated, but belongs to neither the path nor the query.
    let whole = text.split_once('#').map_or(text, |(whole, _)| whole);
    let (scheme, rest) = match whole.split_once(':') {
        Some((scheme, rest)) if is_scheme(scheme) => (scheme.to_ascii_lowercase(), rest),
        Some(("", _)) => return Err(wrong("missing protocol scheme")),
        _ => (String::new(), whole),
    };
    let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
    if !rest.starts_with('/') && (scheme.is_empty() || rest.is_empty()) {
        return Err(wrong("invalid URI for request"));
    }
    let (host, path) = match rest.strip_prefix("//").filter(|_| !scheme.is_empty()) {
        Some(rest) => rest.split_at(rest.find('/').unwrap_or(rest.len())),
        None => ("", if rest.starts_with('/') { rest } else { "" }),
    };
    let host = host.rsplit_once('@').map_or(host, |(_, host)| host);
    let (name, port) = split_port(host);
    if let Some(port) = port.filter(|port| !port.bytes().all(|digit| digit.is_ascii_digit())) {
        return Err(wrong(&format!("invalid port \":{port}\" after host")));
    }
    if name.contains([' ', '<', '>', '"', '\\', '^', '`', '{', '|', '}'])
        || name.contains(':') && !name.starts_with('[')
    {
        return Err(wrong("invalid character in host name"));
    }
    if has_wrong_escape(path) {
        return Err(wrong("invalid URL escape"));
    }
    Ok(Url { text: text.to_owned(), scheme, host: host.to_owned(), path: path.to_owned(), query: query.to_owned() })
}

fn is_scheme(text: &str) -> bool {
    text.starts_with(|first: char| first.is_ascii_alphabetic())
        && text.bytes().all(|letter| letter.is_ascii_alphanumeric() || matches!(letter, b'+' | b'-' | b'.'))
}

fn has_wrong_escape(text: &str) -> bool {
    text.split('%')
        .skip(1)
        .any(|after| !after.as_bytes().get(..2).is_some_and(|code| code.iter().all(u8::is_ascii_hexdigit)))
}

/// Returns each query parameter with all its values. Skips parameters with invalid escapes.
fn query<'a>(budget: &mut Budget, args: &[Value<'a>]) -> Result<Value<'a>, Error> {
    let query = &as_url(&args[0])?.query;
    budget.grow(2 * query.len())?;
    let decode = |text: &str| {
        let text = text.replace('+', " ");
        percent_decode_str(&text).decode_utf8().ok().filter(|_| !has_wrong_escape(&text)).map(|text| text.into_owned())
    };
    let mut values: BTreeMap<String, Vec<Value>> = BTreeMap::new();
    for pair in query.split('&').filter(|pair| !pair.is_empty() && !pair.contains(';')) {
        budget.grow(4 * size_of::<Value>())?;
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        if let (Some(name), Some(value)) = (decode(name), decode(value)) {
            values.entry(name).or_default().push(value.into());
        }
    }
    Ok(Value::map(values.into_iter().map(|(name, values)| (name, values.into()))))
}
