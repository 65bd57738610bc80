//! The server's address as a kubeconfig has it, taken apart. A user and a password before the host sign requests, and are in
//! nothing that is shown.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::Uri;
use percent_encoding::percent_decode_str;

use crate::error::{Result, told};

#[derive(Debug)]
pub(super) struct Address {
    /// Scheme, host and port.
    pub(super) server: String,
    /// Host and port.
    pub(super) host: String,
    /// Before all paths: clusters behind others have one.
    pub(super) prefix: String,
    /// What stands before the host, as a header.
    pub(super) authorization: Option<String>,
}

impl Address {
    pub(super) fn of(url: &str) -> Result<Self> {
        let wrong = || told(format!("{:?} is no address of a server", shown(url)));
        let address: Uri = url.parse().map_err(|_| wrong())?;
        let authority = address.authority().ok_or_else(wrong)?.as_str();
        let (own, host) = authority.rsplit_once('@').map_or((None, authority), |(own, host)| (Some(own), host));
        Ok(Self {
            server: format!("{}://{host}", address.scheme_str().unwrap_or("https")),
            host: host.to_owned(),
            prefix: address.path().trim_end_matches('/').to_owned(),
            authorization: own.filter(|own| !own.is_empty()).map(basic),
        })
    }
}

fn basic(own: &str) -> String {
    let mut plain: Vec<u8> = percent_decode_str(own).collect();
    if !own.contains(':') {
        plain.push(b':');
    }
    format!("Basic {}", STANDARD.encode(plain))
}

/// What cannot be read may have a password anywhere before the last `@`, and other secrets after a `?`.
fn shown(url: &str) -> String {
    let (scheme, rest) = url.split_once("://").unwrap_or(("", url));
    let host = rest.rsplit('@').next().unwrap_or_default().split('?').next().unwrap_or_default();
    if scheme.is_empty() { host.to_owned() } else { format!("{scheme}://{host}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_password_in_the_address_signs_requests_and_is_not_shown() {
        let address = Address::of("https://ann:p%40ss@a.example:6443/clusters/one/?token=t").unwrap();
        assert_eq!(
            (address.server.as_str(), address.host.as_str(), address.prefix.as_str()),
            ("https://a.example:6443", "a.example:6443", "/clusters/one")
        );
        assert_eq!(address.authorization, Some(format!("Basic {}", STANDARD.encode("ann:p@ss"))));
        assert_eq!(
            Address::of("http://ann@a").unwrap().authorization,
            Some(format!("Basic {}", STANDARD.encode("ann:")))
        );
        assert_eq!(Address::of("http://a").unwrap().authorization, None);
    }

    #[test]
    fn an_address_that_is_none_is_told_without_the_password() {
        for url in
            ["https://ann:se cret@a.example?token=secret", "ann:se cret@a.example", "https://a.example x?q=secret"]
        {
            let error = Address::of(url).unwrap_err().to_string();
            assert!(error.contains("a.example") && !error.contains("cret"), "{error}");
        }
    }
}
