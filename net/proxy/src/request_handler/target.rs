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
        let host = Self::host(request).filter(|_| request.method() != Method::CONNECT);
        Self::new(host.ok_or(ProxyFailure::Malformed)?, request.uri().path(), request.uri().query())
    }

    /// Validates each part by its own grammar. The host is empty if the request has none.
    pub(super) fn new(host: &str, path: &str, query: Option<&str>) -> Result<Self, ProxyFailure> {
        if path.len() > MAX_PATH_BYTES {
            return Err(ProxyFailure::TooLong);
        }
        let is_host = host.is_empty() || (host.len() <= MAX_HOST_BYTES && path::is_valid_authority(host));
        let path = path::normalize(path).filter(|_| is_host).ok_or(ProxyFailure::Malformed)?.into_owned();
        Ok(Self { host: value(host), name: path::host(host), path, query: query.map(str::to_owned) })
    }

    /// `None` if the host is missing or ambiguous. The URL's authority replaces the `Host` header.
    fn host<B>(request: &Request<B>) -> Option<&str> {
        let mut hosts = request.headers().get_all(header::HOST).iter();
        match (request.uri().authority(), hosts.next(), hosts.next()) {
            (_, _, Some(_)) => None,
            (Some(authority), ..) => Some(authority.as_str()),
            (None, Some(host), _) => host.to_str().ok(),
            (None, None, _) => (request.version() == Version::HTTP_10).then_some(""),
        }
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
        let path = changed.as_ref().map_or(self.path.as_str().into(), |changed| path::encode_non_ascii(&changed.path));
        // Stripping a prefix from `/public../admin` could escape the backend's intended path.
        if path::normalize(path.split('?').next().unwrap_or_default()).is_none() {
            return Err(ProxyFailure::Malformed);
        }
        let response_headers = changed.iter().flat_map(|changed| changed.headers.iter());
        let response_headers: Vec<_> = response_headers
            .map(|response_headers| (HeaderName::from_static(response_headers.0), value(&response_headers.1)))
            .collect();
        for (name, _) in &response_headers {
            headers.remove(name);
        }
        for (name, text) in response_headers {
            headers.try_append(name, text).ok();
        }
        PathAndQuery::try_from(self.with_query(&path)).map_err(|_| ProxyFailure::Malformed)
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

#[cfg(test)]
mod tests {
    use crate::tests::*;

    #[tokio::test]
    async fn an_invalid_host_gets_400() {
        let mut table = table(&[reflecting().await], Protocol::Http, Options::default());
        table.routes[0].host = None;
        let (_proxy, listener) = proxy(table).await;
        for (host, status) in [("a.b:80", "200"), ("a.b:80?", "400"), ("a.b:80#", "400"), ("a#.b", "400")] {
            let response = exchange(&listener, &get("/").replace("shop.example", host)).await;
            assert_eq!(&response[9..12], status, "{host}");
        }
        for (url, status) in [("http://a.b/", "200"), ("http://a&b/", "400"), ("http://a@b/", "400")] {
            assert_eq!(&exchange(&listener, &get(url)).await[9..12], status, "{url}");
        }
    }
}
