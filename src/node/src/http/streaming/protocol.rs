//! The names of the streaming protocols, and their negotiation. Pure.

use egress::websocket::derive_accept_key;
use http::{HeaderMap, HeaderName, header};

/// The header that names SPDY's stream protocols.
pub(crate) const STREAM_PROTOCOL: HeaderName = HeaderName::from_static("x-stream-protocol-version");
pub(crate) const PORT_FORWARD: &str = "portforward.k8s.io";
/// SPDY/3.1 in the binary messages of a WebSocket.
pub(crate) const TUNNEL: &str = "SPDY/3.1+portforward.k8s.io";
/// Remote commands over SPDY, as the kubelet offers them.
pub(crate) const SPDY_COMMAND: &[&str] =
    &["v4.channel.k8s.io", "v3.channel.k8s.io", "v2.channel.k8s.io", "channel.k8s.io"];
/// Remote commands over WebSocket. If the client names no protocol, the first version is used.
pub(crate) const WEBSOCKET_COMMAND: &[&str] =
    &["v5.channel.k8s.io", "v4.channel.k8s.io", "v4.base64.channel.k8s.io", "channel.k8s.io", "base64.channel.k8s.io"];
/// Port-forwards over WebSocket.
pub(crate) const WEBSOCKET_PORT_FORWARD: &[&str] = &[TUNNEL, "v4.channel.k8s.io", "v4.base64.channel.k8s.io"];

/// The transport that a client asks to upgrade to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Upgrade {
    Spdy,
    /// The value of `Sec-WebSocket-Accept`.
    WebSocket {
        accept: String,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum UpgradeError {
    #[error("unable to upgrade: missing upgrade headers in request")]
    Missing,
    #[error("unable to upgrade: unsupported WebSocket version")]
    Version,
    #[error("unable to upgrade: the client and the server have no protocol in common")]
    Protocol,
}

fn words(headers: &HeaderMap, name: HeaderName) -> impl Iterator<Item = &str> {
    let values = headers.get_all(name).into_iter().filter_map(|v| v.to_str().ok());
    values.flat_map(|v| v.split(',')).map(str::trim).filter(|w| !w.is_empty())
}

impl Upgrade {
    pub(crate) fn from_headers(headers: &HeaderMap) -> Result<Upgrade, UpgradeError> {
        if !words(headers, header::CONNECTION).any(|w| w.eq_ignore_ascii_case("upgrade")) {
            return Err(UpgradeError::Missing);
        }
        let wanted = |name: &str| words(headers, header::UPGRADE).any(|w| w.eq_ignore_ascii_case(name));
        if wanted("SPDY/3.1") {
            return Ok(Upgrade::Spdy);
        }
        if !wanted("websocket") {
            return Err(UpgradeError::Missing);
        }
        let one = |name| words(headers, name).next();
        if one(header::SEC_WEBSOCKET_VERSION) != Some("13") {
            return Err(UpgradeError::Version);
        }
        let key = one(header::SEC_WEBSOCKET_KEY).ok_or(UpgradeError::Missing)?;
        Ok(Upgrade::WebSocket { accept: derive_accept_key(key.as_bytes()) })
    }
}

/// Returns the client's most preferred protocol among `offered`, or `Ok(None)` if the client requests none.
pub(crate) fn choose(
    headers: &HeaderMap,
    name: HeaderName,
    offered: &'static [&'static str],
) -> Result<Option<&'static str>, UpgradeError> {
    let mut named = false;
    for word in words(headers, name) {
        named = true;
        if let Some(known) = offered.iter().find(|o| **o == word) {
            return Ok(Some(known));
        }
    }
    if named { Err(UpgradeError::Protocol) } else { Ok(None) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(pairs: &[(&'static str, &'static str)]) -> HeaderMap {
        pairs.iter().map(|(n, v)| (HeaderName::from_static(n), v.parse().unwrap())).collect()
    }

    #[test]
    fn accept_key_matches_the_rfc_example() {
        let request = headers(&[
            ("connection", "keep-alive, Upgrade"),
            ("upgrade", "websocket"),
            ("sec-websocket-version", "13"),
            ("sec-websocket-key", "dGhlIHNhbXBsZSBub25jZQ=="),
        ]);
        let accept = "s3pPLMBiTxaQ9kYGzzhZRbK+xOo=".to_owned();
        assert_eq!(Upgrade::from_headers(&request), Ok(Upgrade::WebSocket { accept }));
    }

    #[test]
    fn spdy_is_recognised_and_nothing_else_is() {
        let spdy = headers(&[("connection", "Upgrade"), ("upgrade", "SPDY/3.1")]);
        assert_eq!(Upgrade::from_headers(&spdy), Ok(Upgrade::Spdy));
        assert_eq!(
            Upgrade::from_headers(&headers(&[("connection", "Upgrade"), ("upgrade", "h2c")])),
            Err(UpgradeError::Missing)
        );
        assert_eq!(Upgrade::from_headers(&headers(&[("upgrade", "SPDY/3.1")])), Err(UpgradeError::Missing));
        let old = headers(&[("connection", "upgrade"), ("upgrade", "websocket"), ("sec-websocket-version", "8")]);
        assert_eq!(Upgrade::from_headers(&old), Err(UpgradeError::Version));
    }

    #[test]
    fn first_supported_client_protocol_is_chosen() {
        let asked = headers(&[("sec-websocket-protocol", "v9.channel.k8s.io, v4.channel.k8s.io,v5.channel.k8s.io")]);
        let choose = |headers: &HeaderMap| choose(headers, header::SEC_WEBSOCKET_PROTOCOL, WEBSOCKET_COMMAND);
        assert_eq!(choose(&asked), Ok(Some("v4.channel.k8s.io")));
        assert_eq!(choose(&headers(&[])), Ok(None));
        assert_eq!(choose(&headers(&[("sec-websocket-protocol", "chat")])), Err(UpgradeError::Protocol));
    }
}
