//! Derives a request's source IPs and attempted authentication methods from its headers. No I/O.

use std::net::IpAddr;

use http::{HeaderMap, Uri, header::AUTHORIZATION};

/// Maximum number of source IPs in an event.
const MAX_SOURCE_IPS: usize = 16;

/// The proxy addresses that the headers report, followed by the peer address. Only the last one is trustworthy.
pub(super) fn sources(headers: &HeaderMap, peer: Option<IpAddr>) -> Vec<IpAddr> {
    let text = |name: &str| headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let parse = |text: &str| text.trim().parse::<IpAddr>().ok();
    let mut all: Vec<_> = text("x-forwarded-for").split(',').filter_map(parse).collect();
    let real = parse(text("x-real-ip")).filter(|real| !all.contains(real));
    all.extend(real);
    let peer = peer.map(|peer| peer.to_canonical()).filter(|peer| all.last() != Some(peer));
    all.extend(peer);
    // Keep the last addresses, which are the most trustworthy.
    all.split_off(all.len().saturating_sub(MAX_SOURCE_IPS))
}

/// Describes the authentication methods that an unauthenticated request attempted.
pub(super) fn attempted(headers: &HeaderMap, uri: &Uri) -> String {
    let scheme = headers.get(AUTHORIZATION).and_then(|value| value.to_str().ok()?.trim().split_once(' '));
    let scheme = scheme.map(|(scheme, _)| scheme.to_ascii_lowercase());
    let mut tried: Vec<_> = ["basic", "bearer"].into_iter().filter(|one| scheme.as_deref() == Some(*one)).collect();
    if uri.query().is_some_and(|query| query.split('&').any(|pair| pair.starts_with("access_token="))) {
        tried.push("access_token");
    }
    match tried.is_empty() {
        true => "Authentication failed, no credentials provided".to_owned(),
        false => format!("Authentication failed, attempted: {}", tried.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use http::HeaderName;

    use super::*;

    #[test]
    fn source_ips_end_with_the_peer_address() {
        let shown = |pairs: &[(&'static str, &str)]| {
            let headers = pairs.iter().map(|(name, value)| (HeaderName::from_static(name), value.parse().unwrap()));
            let all = sources(&headers.collect(), Some("::ffff:10.0.0.9".parse().unwrap()));
            all.iter().map(ToString::to_string).collect::<Vec<_>>()
        };
        assert_eq!(shown(&[]), ["10.0.0.9"]);
        assert_eq!(shown(&[("x-forwarded-for", "192.0.2.1, x, 10.0.0.9")]), ["192.0.2.1", "10.0.0.9"]);
        let both = [("x-forwarded-for", "192.0.2.1"), ("x-real-ip", "192.0.2.7")];
        assert_eq!(shown(&both), ["192.0.2.1", "192.0.2.7", "10.0.0.9"]);
    }

    #[test]
    fn reports_attempted_methods_without_credentials() {
        let mut headers = HeaderMap::new();
        let uri = "/api?access_token=abc".parse().unwrap();
        assert_eq!(attempted(&headers, &"/api".parse().unwrap()), "Authentication failed, no credentials provided");
        headers.insert(AUTHORIZATION, "Bearer abc".parse().unwrap());
        assert_eq!(attempted(&headers, &uri), "Authentication failed, attempted: bearer, access_token");
    }
}
