//! Resolves the URLs of redirects and token servers (RFC 3986, section 5), and decides which may get credentials. Pure.
//!
//! The signature of a blob URL covers its exact bytes. The `url` crate is not used, because it escapes `'` in a query,
//! replaces backslashes in a path, and drops a default port from the `Host` header.

use crate::images::ImageError;
use crate::images::connect::TransportSecurity;
use crate::images::endpoint::Endpoint;
use http::header::LOCATION;
use http::{HeaderMap, Uri};
use percent_encoding::{AsciiSet, CONTROLS, percent_encode};

/// Some servers do not escape these characters, which a request line must not contain.
const UNSAFE: &AsciiSet = &CONTROLS.add(b' ').add(b'"').add(b'<').add(b'>').add(b'`');

/// The destination of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Location {
    pub security: TransportSecurity,
    pub authority: String,
    /// The path and the query.
    pub target: String,
}

impl Location {
    /// Parses an absolute URL that `endpoint` named.
    pub(super) fn parse(url: &str, endpoint: &Endpoint) -> Option<Self> {
        let uri: Uri = url.parse().ok()?;
        let security = match uri.scheme_str()? {
            "http" => TransportSecurity::Plain,
            "https" => endpoint.https_security(),
            _ => return None,
        };

        let path = remove_dot_segments(uri.path());
        let target = match uri.query() {
            Some(query) => format!("{path}?{query}"),
            None => path,
        };
        Some(Self { security, authority: uri.authority()?.to_string(), target })
    }

    pub(super) fn path(&self) -> &str {
        self.target.split('?').next().unwrap_or_default()
    }

    /// The destination of a redirect from this location.
    pub(super) fn redirected(&self, headers: &HeaderMap, endpoint: &Endpoint) -> Result<Self, ImageError> {
        let header = headers.get(LOCATION).filter(|value| !value.is_empty());
        let url = header.map(|value| self.join(&percent_encode(value.as_bytes(), UNSAFE).to_string()));

        url.and_then(|url| Self::parse(&url, endpoint)).ok_or_else(|| ImageError::Malformed {
            what: format!("redirect from {}{}", self.authority, self.path()),
            reason: "its Location is not a valid URL".to_owned(),
        })
    }

    /// Credentials stay on their host and port, and never move from TLS to plain HTTP.
    pub(super) fn may_get_credentials_of(&self, origin: &Self) -> bool {
        let is_downgrade = self.security == TransportSecurity::Plain && origin.security != TransportSecurity::Plain;
        self.authority == origin.authority && !is_downgrade
    }

    fn join(&self, reference: &str) -> String {
        let scheme = if self.security == TransportSecurity::Plain { "http" } else { "https" };
        let authority = &self.authority;
        let has_scheme = reference.split(['/', '?', '#']).next().is_some_and(|first| first.contains(':'));

        if has_scheme {
            reference.to_owned()
        } else if reference.starts_with("//") {
            format!("{scheme}:{reference}")
        } else if reference.starts_with('/') {
            format!("{scheme}://{authority}{reference}")
        } else if reference.starts_with('?') {
            format!("{scheme}://{authority}{}{reference}", self.path())
        } else {
            let directory = self.path().rsplit_once('/').map_or("", |(directory, _)| directory);
            format!("{scheme}://{authority}{directory}/{reference}")
        }
    }
}

fn remove_dot_segments(path: &str) -> String {
    let mut segments = Vec::new();
    for segment in path.split('/').skip(1) {
        if segment == ".." {
            segments.pop();
        } else if segment != "." {
            segments.push(segment);
        }
    }

    if path.ends_with("/.") || path.ends_with("/..") {
        segments.push("");
    }
    format!("/{}", segments.join("/"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::images::RegistriesConfig;

    #[test]
    fn resolves_redirects_and_keeps_credentials_on_their_host() {
        let endpoint = Endpoint::of_registry("r.lab", &RegistriesConfig::default());
        let origin = Location::parse("https://r.lab/v2/app/blobs/x?ns=a/b", &endpoint).unwrap();
        let follow = |reference: &str| {
            let mut headers = HeaderMap::new();
            headers.insert(LOCATION, reference.parse().unwrap());
            origin.redirected(&headers, &endpoint)
        };

        for (reference, expected, gets_credentials) in [
            ("../../../store/sha256:1", "r.lab/store/sha256:1", true),
            ("../../../../../a/.", "r.lab/a/", true),
            ("data", "r.lab/v2/app/blobs/data", true),
            ("?url=http://a/../b", "r.lab/v2/app/blobs/x?url=http://a/../b", true),
            ("/a b//c%2F#part", "r.lab/a%20b//c%2F", true),
            ("//cdn.r.lab/a", "cdn.r.lab/a", false),
            ("HTTPS://r.lab:8443?a", "r.lab:8443/?a", false),
            ("https://s3.lab:443/a/%2e%2e/b?name=UTF-8''c+%2f", "s3.lab:443/a/%2e%2e/b?name=UTF-8''c+%2f", false),
            ("http://r.lab/a", "r.lab/a", false),
        ] {
            let next = follow(reference).unwrap();
            assert_eq!(format!("{}{}", next.authority, next.target), expected);
            assert_eq!(next.may_get_credentials_of(&origin), gets_credentials, "{reference}");
        }
        for reference in ["", "ftp://r.lab/a", "https://"] {
            assert!(follow(reference).is_err(), "{reference}");
        }
    }
}
