//! What a request is for: as its client wrote it, and as the backend is to see it.

use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::request::Parts;
use http::uri::PathAndQuery;
use http::{Method, Request, Uri, Version};

use super::Failure;
use crate::headers::value;
use crate::path;
use crate::router::Entry;
use crate::table::Protocol;
use crate::work::TooLong;

/// Characters of a host and its port.
const LONGEST_HOST: usize = 260;
/// Bytes of a path, as other proxies have it.
const LONGEST_PATH: usize = 8 << 10;

/// What a request is for.
pub(super) struct Target {
    /// As the client wrote it, for the backend.
    pub(super) host: HeaderValue,
    pub(super) name: String,
    pub(super) path: String,
    pub(super) query: Option<String>,
}

impl Target {
    /// `None`: others might understand it otherwise.
    pub(super) fn of<B>(request: &Request<B>) -> Option<Self> {
        let headers = request.headers();
        let mut hosts = headers.get_all(header::HOST).iter();
        let (given, another) = (hosts.next(), hosts.next());
        let authority = request.uri().authority().map(|authority| authority.as_str());
        let host = match authority.or_else(|| given?.to_str().ok()) {
            Some(host) => host,
            None if given.is_none() && request.version() == Version::HTTP_10 => "",
            None => return None,
        };
        let is_host = host.len() <= LONGEST_HOST && !host.contains(['@', '/']);
        let is_short = request.uri().path().len() <= LONGEST_PATH;
        let fits = another.is_none() && is_host && is_short && request.method() != Method::CONNECT;
        let path = path::normal(request.uri().path()).filter(|_| fits)?.into_owned();
        let query = request.uri().query().map(str::to_owned);
        Some(Self { host: value(host), name: path::host(host), path, query })
    }

    pub(super) fn with_query(&self, path: &str) -> String {
        match &self.query {
            Some(query) => format!("{path}{}{query}", if path.contains('?') { '&' } else { '?' }),
            None => path.to_owned(),
        }
    }

    /// Path and query for the backends of a route, which `headers` tell how the path was. Looked up once, as patterns may be large.
    pub(super) fn beyond(&self, entry: &Entry, headers: &mut HeaderMap) -> Result<PathAndQuery, Failure> {
        let changed = entry.changed(&path::merged(&self.path)).map_err(|TooLong| Failure::TooLong)?;
        let path = changed.as_ref().map_or(&self.path, |changed| &changed.path);
        // What was left of `/public../admin` could lead out of where the backend is to look.
        if path::normal(path.split('?').next().unwrap_or_default()).is_none() {
            return Err(Failure::Malformed);
        }
        let told = changed.iter().flat_map(|changed| changed.told.iter());
        let told: Vec<_> = told.map(|told| (HeaderName::from_static(told.0), value(&told.1))).collect();
        for (name, _) in &told {
            headers.remove(name);
        }
        for (name, text) in told {
            headers.try_append(name, text).ok();
        }
        PathAndQuery::try_from(self.with_query(path)).map_err(|_| Failure::Malformed)
    }

    /// Writes on a request where it is to go, as backends want it that speak a protocol.
    pub(super) fn address(&self, head: &mut Parts, beyond: PathAndQuery, protocol: Protocol) -> Option<()> {
        head.uri = self.uri(beyond, protocol)?;
        head.version = Version::HTTP_11;
        if matches!(protocol, Protocol::H2c | Protocol::H2) {
            head.headers.remove(header::HOST);
            head.headers.remove(header::TRANSFER_ENCODING);
            head.version = Version::HTTP_2;
        }
        Some(())
    }

    fn uri(&self, beyond: PathAndQuery, protocol: Protocol) -> Option<Uri> {
        let scheme = match protocol {
            Protocol::Http | Protocol::Https => return Some(Uri::from(beyond)),
            Protocol::H2c => "http",
            Protocol::H2 => "https",
        };
        let authority = if self.name.is_empty() { "localhost".as_bytes() } else { self.host.as_bytes() };
        Uri::builder().scheme(scheme).authority(authority).path_and_query(beyond).build().ok()
    }
}
