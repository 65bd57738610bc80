//! The route to one host: direct or through a proxy.

use crate::proxy::Proxy;
use crate::tls::Verifier;
use crate::{Error, OutboundStream, connect_first, system_roots, tunnel};
use http::header::{HeaderValue, PROXY_AUTHORIZATION};
use http::{Request, Uri};
use rustls::pki_types::ServerName;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

/// The route to a host, as returned by [`crate::Proxies::route`].
pub struct Route {
    pub(crate) encrypted: bool,
    /// The host, without the brackets of an IPv6 address.
    pub(crate) host: String,
    pub(crate) port: u16,
    pub(crate) proxy: Option<Arc<Proxy>>,
}

/// Formats `host:port` as in a URL.
pub(crate) fn authority(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

impl Route {
    pub fn has_proxy(&self) -> bool {
        self.proxy.is_some()
    }

    /// The host to resolve for [`Route::connect`]: the proxy, or the target if there is none.
    pub fn next(&self) -> &str {
        self.proxy.as_ref().map_or(&self.host, |proxy| &proxy.host)
    }

    /// Connects to the first responding address and sets up the proxy tunnel. Plain HTTP is not tunnelled, so its
    /// requests need [`Route::adapt`].
    pub async fn connect(&self, addresses: &[IpAddr]) -> Result<OutboundStream, Error> {
        let Some(proxy) = &self.proxy else { return Ok(OutboundStream::Plain(reach(addresses, self.port).await?)) };
        let failed = |reason: String| Error::Proxy { proxy: proxy.to_string(), reason };
        let stream = reach(addresses, proxy.port).await.map_err(|error| failed(error.to_string()))?;
        let mut line = if proxy.encrypted {
            let name = ServerName::try_from(proxy.host.clone()).map_err(|error| failed(error.to_string()))?;
            let connector = tls().map_err(|error| failed(error.to_string()))?;
            let stream = connector.connect(name, stream).await.map_err(|error| failed(format!("TLS: {error}")))?;
            OutboundStream::Encrypted(Box::new(stream))
        } else {
            OutboundStream::Plain(stream)
        };
        if self.encrypted {
            tunnel::open(&mut line, proxy, &authority(&self.host, self.port)).await?;
        }
        Ok(line)
    }

    /// Rewrites a plain HTTP request for the proxy: absolute URI and `Proxy-Authorization`. Does nothing on other
    /// routes.
    pub fn adapt<B>(&self, request: &mut Request<B>) {
        let Some(proxy) = self.proxy.as_ref().filter(|_| !self.encrypted) else { return };
        let path = request.uri().path_and_query().map_or("/", |path| path.as_str());
        let whole = format!("http://{}{path}", authority(&self.host, self.port)).parse::<Uri>();
        if let Ok(whole) = whole {
            *request.uri_mut() = whole;
        }
        if let Some(Ok(mut value)) = proxy.credentials.as_deref().map(HeaderValue::from_str) {
            value.set_sensitive(true);
            request.headers_mut().insert(PROXY_AUTHORIZATION, value);
        }
    }
}

/// Connects to the first address that responds, or returns the last error.
async fn reach(addresses: &[IpAddr], port: u16) -> io::Result<TcpStream> {
    let all = addresses.iter().map(|ip| SocketAddr::new(*ip, port));
    let none = || Err(io::Error::new(io::ErrorKind::NotFound, "the host name resolved to no addresses"));
    connect_first(all, tcp).await.unwrap_or_else(none)
}

async fn tcp(address: SocketAddr) -> io::Result<TcpStream> {
    let named = |error: io::Error| io::Error::new(error.kind(), format!("{address}: {error}"));
    let stream = TcpStream::connect(address).await.map_err(named)?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// The connector for an HTTPS proxy. It trusts the system CAs.
fn tls() -> Result<TlsConnector, rustls::Error> {
    let mut config = Verifier::new(system_roots()).into_config()?;
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(TlsConnector::from(Arc::new(config)))
}

#[cfg(test)]
mod tests {
    use crate::Proxies;
    use http::Request;

    #[test]
    fn plain_http_through_a_proxy_uses_an_absolute_uri() {
        let proxies = Proxies::new(|name| (name == "ALL_PROXY").then(|| "http://me:secret@proxy.lab".to_owned()));
        let adapted = |encrypted| {
            let mut request = Request::get("/a?b=c").body(()).unwrap();
            proxies.route(encrypted, "r.example", 5000).unwrap().adapt(&mut request);
            (request.uri().to_string(), request.headers().contains_key("proxy-authorization"))
        };
        assert_eq!(adapted(false), ("http://r.example:5000/a?b=c".into(), true));
        assert_eq!(adapted(true), ("/a?b=c".into(), false), "a tunnel is asked for once, with CONNECT");
    }
}
