//! Parses the server URL of a kubeconfig. A user name and password in the URL become basic authentication and are never
//! displayed.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::Uri;
use percent_encoding::percent_decode_str;

use crate::error::{Result, local_error};

#[derive(Debug)]
pub(super) struct ServerUrl {
    /// Scheme, host and port.
    pub(super) server: String,
    /// Host and port.
    pub(super) host: String,
    /// The path prefix of every request, for clusters behind a reverse proxy.
    pub(super) prefix: String,
    /// The URL's userinfo as an Authorization header.
    pub(super) authorization: Option<String>,
}

impl ServerUrl {
    pub(super) fn parse(url: &str) -> Result<Self> {
        let wrong = || local_error(format!("invalid server URL {:?}", redacted(url)));
        let address: Uri = url.parse().map_err(|_| wrong())?;
        let authority = address.authority().ok_or_else(wrong)?.as_str();
        let (userinfo, host) =
            authority.rsplit_once('@').map_or((None, authority), |(userinfo, host)| (Some(userinfo), host));
        Ok(Self {
            server: format!("{}://{host}", address.scheme_str().unwrap_or("https")),
            host: host.to_owned(),
            prefix: address.path().trim_end_matches('/').to_owned(),
            authorization: userinfo.filter(|userinfo| !userinfo.is_empty()).map(basic),
        })
    }
}

fn basic(userinfo: &str) -> String {
    let mut plain: Vec<u8> = percent_decode_str(userinfo).collect();
    if !userinfo.contains(':') {
        plain.push(b':');
    }
    format!("Basic {}", STANDARD.encode(plain))
}

/// Redacts an unparsable URL. It may have a password anywhere before the last `@`, and other secrets after a `?`.
fn redacted(url: &str) -> String {
    let (scheme, rest) = url.split_once("://").unwrap_or(("", url));
    let host = rest.rsplit('@').next().unwrap_or_default().split('?').next().unwrap_or_default();
    if scheme.is_empty() { host.to_owned() } else { format!("{scheme}://{host}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn url_password_authenticates_and_is_hidden() {
        let address = ServerUrl::parse("https://ann:p%40ss@a.example:6443/clusters/one/?token=t").unwrap();
        assert_eq!(
            (address.server.as_str(), address.host.as_str(), address.prefix.as_str()),
            ("https://a.example:6443", "a.example:6443", "/clusters/one")
        );
        assert_eq!(address.authorization, Some(format!("Basic {}", STANDARD.encode("ann:p@ss"))));
        assert_eq!(
            ServerUrl::parse("http://ann@a").unwrap().authorization,
            Some(format!("Basic {}", STANDARD.encode("ann:")))
        );
        assert_eq!(ServerUrl::parse("http://a").unwrap().authorization, None);
    }

    #[test]
    fn invalid_url_error_omits_the_password() {
        for url in
            ["https://ann:se cret@a.example?token=secret", "ann:se cret@a.example", "https://a.example x?q=secret"]
        {
            let error = ServerUrl::parse(url).unwrap_err().to_string();
            assert!(error.contains("a.example") && !error.contains("cret"), "{error}");
        }
    }
}
