//! What is answered before any backend is asked: redirects, clients that are not let in, questions of browsers about other origins.
//! Pure.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::{Method, StatusCode};
use ipnet::IpNet;

use super::clients::Client;
use super::conditions::Spot;
use super::headers::value;
use super::table::{Cors, Elsewhere, NOBODY, Options};
use super::{path, variables};

/// What an Ingress asks for cannot be followed, and may be there to keep people out.
const SHUT: &str = "nobody is let in here: events say why\n";

/// Who asks.
#[derive(Clone, Debug)]
pub(crate) struct Visitor {
    pub(crate) address: SocketAddr,
    /// Where he came to, unless that is one of the ports that routes share.
    pub(crate) port: Option<u16>,
    pub(crate) spot: Spot,
    /// By TLS.
    pub(crate) secure: bool,
    /// It is a proxy, whose word on its clients counts.
    pub(crate) trusted: bool,
    /// The proxies that are, where `X-Forwarded-For` says who asks; else the connection does, or what it was announced by.
    pub(crate) relays: Option<Arc<[IpNet]>>,
    /// What he has shown of himself, if somebody wanted to see it.
    pub(crate) client: Option<Arc<Client>>,
    /// The host that his connection was made for, in lower case; none without TLS, or where he named none.
    pub(crate) named: Option<Arc<str>>,
}

impl Visitor {
    pub(crate) fn scheme(&self) -> &'static str {
        if self.secure { "https" } else { "http" }
    }

    /// One who comes by TLS from that address, and of whom nothing else is known.
    #[cfg(test)]
    pub(crate) fn at(address: impl Into<std::net::IpAddr>) -> Self {
        let (address, spot) = (SocketAddr::new(address.into(), 4000), Spot::default());
        Self { address, port: None, spot, secure: true, trusted: false, relays: None, client: None, named: None }
    }
}

pub(crate) struct Asked<'a> {
    pub(crate) method: &'a Method,
    pub(crate) headers: &'a HeaderMap,
    /// As the client wrote it.
    pub(crate) host: &'a str,
    pub(crate) path: &'a str,
    /// Path and query.
    pub(crate) target: &'a str,
    /// The same, rewritten.
    pub(crate) moved: &'a str,
    pub(crate) visitor: &'a Visitor,
}

impl Asked<'_> {
    /// Between the client and whoever ended his TLS.
    pub(crate) fn scheme(&self) -> &'static str {
        if is_secure(self.visitor, self.headers) { "https" } else { "http" }
    }
}

/// An answer of the proxy's own.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Refusal {
    pub(crate) status: StatusCode,
    pub(crate) headers: Vec<(HeaderName, HeaderValue)>,
    pub(crate) text: &'static str,
}

impl Refusal {
    pub(crate) fn new(status: StatusCode, text: &'static str) -> Self {
        Self { status, headers: Vec::new(), text }
    }

    pub(crate) fn to(status: u16, place: &str) -> Self {
        let status = StatusCode::from_u16(status).unwrap_or(StatusCode::FOUND);
        Self { status, headers: vec![(header::LOCATION, value(place))], text: "moved\n" }
    }
}

pub(crate) fn too_long() -> Refusal {
    Refusal::new(StatusCode::URI_TOO_LONG, "the address is too long for this route\n")
}

/// `None`: the backend is to be asked, once names and passwords are known to be right.
pub(crate) fn refuse(options: &Options, asked: &Asked<'_>) -> Option<Refusal> {
    if let Some(redirect) = &options.redirect {
        let filled = variables::has_known_variables(&redirect.to).then(|| variables::fill(&redirect.to, asked));
        let Ok(filled) = filled.transpose() else { return Some(too_long()) };
        return Some(Refusal::to(redirect.status, filled.as_ref().unwrap_or(&redirect.to)));
    }
    if let Some(place) = &options.elsewhere {
        return Some(Refusal::to(place.status, &location(place, asked)));
    }
    if options.secure && !is_secure(asked.visitor, asked.headers) {
        let host = asked.host.strip_suffix(":80").unwrap_or(asked.host);
        let status = options.lasting.map_or(308, |lasting| moving(lasting, asked.method));
        return Some(Refusal::to(status, &format!("https://{host}{}", asked.target)));
    }
    if let Some(root) = options.app_root.as_deref().filter(|_| asked.path == "/") {
        return Some(Refusal::to(302, root));
    }
    if !lets_in(options, asked) {
        let is_shut = options.allowed() == [NOBODY];
        let text = if is_shut { SHUT } else { "this address is not let in\n" };
        return Some(Refusal::new(StatusCode::FORBIDDEN, text));
    }
    if let Some(cors) = options.cors.as_ref().filter(|_| asked.method == Method::OPTIONS) {
        let mut refusal = Refusal::new(StatusCode::NO_CONTENT, "");
        refusal.headers = preflight(cors, asked.headers);
        return Some(refusal);
    }
    None
}

/// By the lists of addresses. Where there are none, nobody looks for who asks.
fn lets_in(options: &Options, asked: &Asked<'_>) -> bool {
    let allowed = options.allowed();
    if allowed.is_empty() && options.deny.is_empty() {
        return true;
    }
    let client = client(asked.visitor, asked.headers);
    !contain(&options.deny, client) && (allowed.is_empty() || contain(allowed, client))
}

fn location(place: &Elsewhere, asked: &Asked<'_>) -> String {
    let scheme = place.scheme.as_deref().unwrap_or(asked.visitor.scheme());
    let host = place.host.clone().unwrap_or_else(|| path::host(asked.host));
    // The port stays as the scheme does.
    let port = place.port.or(asked.visitor.port.filter(|_| place.scheme.is_none()));
    let port = port.filter(|port| !matches!((scheme, port), ("http", 80) | ("https", 443)));
    let port = port.map(|port| format!(":{port}")).unwrap_or_default();
    format!("{scheme}://{host}{port}{}", asked.moved)
}

/// The status of a redirect: browsers make a GET of another method by the older two.
pub(crate) fn moving(is_permanent: bool, method: &Method) -> u16 {
    match (is_permanent, *method == Method::GET) {
        (true, true) => 301,
        (true, false) => 308,
        (false, true) => 302,
        (false, false) => 307,
    }
}

/// Whether the client came by TLS, which a proxy that is trusted may have ended.
pub(crate) fn is_secure(visitor: &Visitor, headers: &HeaderMap) -> bool {
    visitor.secure || (visitor.trusted && says_secure(headers))
}

/// The same by the word of whoever asks.
pub(crate) fn says_secure(headers: &HeaderMap) -> bool {
    headers.get("x-forwarded-proto").is_some_and(|scheme| scheme == "https")
}

/// Who asks: each proxy adds whom it was asked by, so that the last one counts that is no proxy.
pub(crate) fn client(visitor: &Visitor, headers: &HeaderMap) -> SocketAddr {
    let Some(relays) = &visitor.relays else { return visitor.address };
    let mut found = visitor.address;
    let lists = headers.get_all("x-forwarded-for").iter().rev();
    for told in lists.flat_map(|list| list.to_str().unwrap_or_default().rsplit(',')) {
        let Ok(ip) = told.trim().parse::<IpAddr>() else { break };
        found = SocketAddr::new(ip, 0);
        if !contain(relays, found) {
            break;
        }
    }
    found
}

/// Addresses of IPv4 clients may come in the form of IPv6.
pub(crate) fn contain(ranges: &[IpNet], address: SocketAddr) -> bool {
    let ip = address.ip().to_canonical();
    ranges.iter().any(|range| range.contains(&ip))
}

/// The origin that is to be told of, if the request's may read the answer.
fn origin(cors: &Cors, headers: &HeaderMap) -> Option<HeaderValue> {
    let asked = headers.get(header::ORIGIN)?;
    let text = asked.to_str().ok()?;
    let fits_one = |allowed: &String| match allowed.split_once("*.") {
        // One label, as in `https://*.example.com`.
        Some((scheme, domain)) => {
            let host = text.strip_prefix(scheme).and_then(|rest| rest.split_once('.'));
            host.is_some_and(|(label, rest)| !label.is_empty() && !label.contains('/') && rest == domain)
        }
        None => allowed == text,
    };
    let fits = |allowed: &String| match allowed.split_once("**") {
        Some(("", "")) => true,
        // Any part of a host, as in `https://**.example.com`.
        Some((before, after)) => {
            let part = text.strip_prefix(before).and_then(|rest| rest.strip_suffix(after));
            part.is_some_and(|part| !part.is_empty() && !part.contains(['/', ':']))
        }
        None => fits_one(allowed),
    };
    // Never the name of a stranger: browsers let whoever is named read what is for the person who is signed in.
    let any = || cors.origins.iter().any(|allowed| allowed == "*").then(|| HeaderValue::from_static("*"));
    if cors.origins.iter().any(fits) { Some(asked.clone()) } else { any() }
}

fn preflight(cors: &Cors, headers: &HeaderMap) -> Vec<(HeaderName, HeaderValue)> {
    let mut told = allowed(cors, headers);
    if !told.is_empty() {
        // Browsers take `*` for a name where credentials are sent: what they ask for says the same.
        let named = |list: &str, asked: HeaderName| match list {
            "" => None,
            "*" => headers.get(asked).cloned(),
            list => Some(value(list)),
        };
        let methods = named(&cors.methods, header::ACCESS_CONTROL_REQUEST_METHOD);
        told.extend(methods.map(|methods| (header::ACCESS_CONTROL_ALLOW_METHODS, methods)));
        let names = named(&cors.headers, header::ACCESS_CONTROL_REQUEST_HEADERS);
        told.extend(names.map(|names| (header::ACCESS_CONTROL_ALLOW_HEADERS, names)));
        told.push((header::ACCESS_CONTROL_MAX_AGE, HeaderValue::from(cors.max_age)));
    }
    told
}

/// What every answer to another origin says.
pub(crate) fn allowed(cors: &Cors, headers: &HeaderMap) -> Vec<(HeaderName, HeaderValue)> {
    let Some(origin) = origin(cors, headers) else { return Vec::new() };
    let mut told =
        vec![(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin), (header::VARY, HeaderValue::from_static("Origin"))];
    if cors.credentials {
        told.push((header::ACCESS_CONTROL_ALLOW_CREDENTIALS, HeaderValue::from_static("true")));
    }
    told.extend(cors.expose.as_ref().map(|names| (header::ACCESS_CONTROL_EXPOSE_HEADERS, value(names))));
    told
}

#[cfg(test)]
#[path = "gate_tests.rs"]
mod tests;
