//! The request headers in which Traefik differs from other proxies.

use std::net::SocketAddr;

use http::Uri;
use http::header::{self, HeaderMap, HeaderValue};
use http::request::Parts;

use super::external_auth::remove_headers;
use crate::early_response::ClientConnection;
use crate::headers::value;

/// Backends behind Traefik rely on clients being unable to set these.
const RESERVED: [&str; 6] = [
    "x-forwarded-method",
    "x-forwarded-prefix",
    "x-forwarded-server",
    "x-forwarded-tls-client-cert",
    "x-forwarded-tls-client-cert-info",
    "x-forwarded-uri",
];

/// Call this after [`crate::headers::forward`].
pub(super) fn forward(headers: &mut HeaderMap, visitor: &ClientConnection) {
    if !visitor.trusted {
        remove_headers(headers, RESERVED.into_iter());
    } else if headers.contains_key("x-forwarded-port") {
        return;
    }
    let host = headers.get(header::HOST).and_then(|host| host.to_str().ok());
    let port = host.and_then(|host| host.rsplit_once(':')?.1.parse::<u16>().ok());
    let is_https = headers.get("x-forwarded-proto").is_some_and(|scheme| scheme == "https");
    headers.insert("x-forwarded-port", HeaderValue::from(port.unwrap_or(if is_https { 443 } else { 80 })));
}

/// Marks a request whose host is the address of the endpoint that it is sent to.
#[derive(Clone, Copy)]
pub(super) struct EndpointAsHost;

/// Sets the host of a request that has the [`EndpointAsHost`] extension.
pub(super) fn set_endpoint_host(request: &mut Parts, endpoint: SocketAddr) {
    if request.extensions.get::<EndpointAsHost>().is_none() {
        return;
    }
    let (host, mut parts) = (endpoint.to_string(), request.uri.clone().into_parts());
    if parts.authority.is_none() {
        request.headers.insert(header::HOST, value(&host));
        return;
    }
    parts.authority = host.parse().ok();
    if let Ok(uri) = Uri::from_parts(parts) {
        request.uri = uri;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removes_reserved_headers_and_takes_the_port_from_the_host() {
        let mut headers = HeaderMap::new();
        for (name, text) in [("host", "shop:8080"), ("x-forwarded-prefix", "/a"), ("x_forwarded_uri", "/b")] {
            headers.insert(name, value(text));
        }
        forward(&mut headers, &ClientConnection::at([192, 0, 2, 1]));
        assert_eq!((headers.len(), headers["x-forwarded-port"].as_bytes()), (2, &b"8080"[..]));
    }

    #[test]
    fn endpoint_replaces_the_host_header_or_the_authority() {
        let sent = |uri: &str| {
            let (mut request, ()) =
                http::Request::builder().uri(uri).extension(EndpointAsHost).body(()).unwrap().into_parts();
            set_endpoint_host(&mut request, "10.42.0.5:80".parse().unwrap());
            (request.uri.to_string(), request.headers.get(header::HOST).cloned())
        };
        assert_eq!(sent("/a"), ("/a".to_owned(), Some(value("10.42.0.5:80"))));
        assert_eq!(sent("http://shop/a"), ("http://10.42.0.5:80/a".to_owned(), None));
    }
}
