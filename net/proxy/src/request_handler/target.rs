//! Parses a request's host, path and query, and rewrites them for the backend.

use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::request::Parts;
use http::uri::PathAndQuery;
use http::{Method, Request, Uri, Version};

use super::ProxyFailure;
use crate::headers::value;
use crate::match_budget::TooLong;
use crate::path;
use crate::router::CompiledRoute;
use crate::table::Protocol;

/// Including the port.
const MAX_HOST_BYTES: usize = 260;
/// The same limit as in other proxies.
const MAX_PATH_BYTES: usize = 8 << 10;

/// A request's host, path and query.
pub(super) struct RequestTarget {
    /// The host as the client sent it, for the backend.
    pub(super) host: HeaderValue,
    pub(super) name: String,
    pub(super) path: String,
    pub(super) query: Option<String>,
}

impl RequestTarget {
    pub(super) fn from_request<B>(request: &Request<B>) -> Result<Self, ProxyFailure> {
        if request.uri().path().len() > MAX_PATH_BYTES {
            return Err(ProxyFailure::TooLong);
        }
        Self::parse(request).ok_or(ProxyFailure::Malformed)
    }

    /// `None` if the request is ambiguous, so that other servers might interpret it differently.
    fn parse<B>(request: &Request<B>) -> Option<Self> {
        let headers = request.headers();
        let mut hosts = headers.get_all(header::HOST).iter();
        let (given, another) = (hosts.next(), hosts.next());
        let authority = request.uri().authority().map(|authority| authority.as_str());
        let host = match authority.or_else(|| given?.to_str().ok()) {
            Some(host) => host,
            None if given.is_none() && request.version() == Version::HTTP_10 => "",
            None => return None,
        };
        let is_host = host.len() <= MAX_HOST_BYTES && !host.bytes().any(|byte| matches!(byte, b'@' | b'/'));
        let fits = another.is_none() && is_host && request.method() != Method::CONNECT;
        let path = path::normalize(request.uri().path()).filter(|_| fits)?.into_owned();
        let query = request.uri().query().map(str::to_owned);
        Some(Self { host: value(host), name: path::host(host), path, query })
    }

    pub(super) fn with_query(&self, path: &str) -> String {
        match &self.query {
            Some(query) => [path, if path.contains('?') { "&" } else { "?" }, query].concat(),
            None => path.to_owned(),
        }
    }

    /// Returns the rewritten path and query for the backend, and adds headers that describe the original path. Call it
    /// once: patterns may be expensive.
    pub(super) fn backend_path(
        &self,
        entry: &CompiledRoute,
        headers: &mut HeaderMap,
    ) -> Result<PathAndQuery, ProxyFailure> {
        let changed = entry.changed(&path::merge_slashes(&self.path)).map_err(|TooLong| ProxyFailure::TooLong)?;
        let path = changed.as_ref().map_or(&self.path, |changed| &changed.path);
        // Stripping a prefix from `/public../admin` could escape the backend's intended path.
        if path::normalize(path.split('?').next().unwrap_or_default()).is_none() {
            return Err(ProxyFailure::Malformed);
        }
        let told = changed.iter().flat_map(|changed| changed.headers.iter());
        let told: Vec<_> = told.map(|told| (HeaderName::from_static(told.0), value(&told.1))).collect();
        for (name, _) in &told {
            headers.remove(name);
        }
        for (name, text) in told {
            headers.try_append(name, text).ok();
        }
        PathAndQuery::try_from(self.with_query(path)).map_err(|_| ProxyFailure::Malformed)
    }

    /// Sets the request's URI and version as the backend's protocol requires.
    pub(super) fn apply_to(&self, head: &mut Parts, path_and_query: PathAndQuery, protocol: Protocol) -> Option<()> {
        head.uri = self.uri(path_and_query, protocol)?;
        head.version = Version::HTTP_11;
        if matches!(protocol, Protocol::H2c | Protocol::H2) {
            head.headers.remove(header::HOST);
            head.headers.remove(header::TRANSFER_ENCODING);
            head.version = Version::HTTP_2;
        }
        Some(())
    }

    fn uri(&self, path_and_query: PathAndQuery, protocol: Protocol) -> Option<Uri> {
        let scheme = match protocol {
            Protocol::Http | Protocol::Https => return Some(Uri::from(path_and_query)),
            Protocol::H2c => "http",
            Protocol::H2 => "https",
        };
        let authority = if self.name.is_empty() { "localhost".as_bytes() } else { self.host.as_bytes() };
        Uri::builder().scheme(scheme).authority(authority).path_and_query(path_and_query).build().ok()
    }
}
