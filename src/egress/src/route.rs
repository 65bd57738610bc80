//! The way to one host, by a proxy or not.

use crate::proxy::Proxy;
use crate::tls::Verifier;
use crate::{Error, Line, authorities, first, tunnel};
use http::header::{HeaderValue, PROXY_AUTHORIZATION};
use http::{Request, Uri};
use rustls::pki_types::ServerName;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

/// Made by [`crate::Proxies::route`].
pub struct Route {
    pub(crate) encrypted: bool,
    /// Without the brackets of an IPv6 address.
    pub(crate) host: String,
    pub(crate) port: u16,
    pub(crate) proxy: Option<Arc<Proxy>>,
}

/// `host:port`, as URLs have it.
pub(crate) fn authority(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

impl Route {
    pub fn has_proxy(&self) -> bool {
        self.proxy.is_some()
    }

    /// Whose addresses [`Route::connect`] needs: the proxy's, or those of the host itself.
    pub fn next(&self) -> &str {
        self.proxy.as_ref().map_or(&self.host, |proxy| &proxy.host)
    }

    /// Calls all addresses, and asks the proxy on. What is said on the line is heard by the host; plain HTTP alone is
    /// heard by the proxy first, and needs [`Route::adapt`].
    pub async fn connect(&self, addresses: &[IpAddr]) -> Result<Line, Error> {
        let Some(proxy) = &self.proxy else { return Ok(Line::Plain(reach(addresses, self.port).await?)) };
        let failed = |reason: String| Error::Proxy { proxy: proxy.to_string(), reason };
        let stream = reach(addresses, proxy.port).await.map_err(|error| failed(error.to_string()))?;
        let mut line = if proxy.encrypted {
            let name = ServerName::try_from(proxy.host.clone()).map_err(|error| failed(error.to_string()))?;
            let connector = tls().map_err(|error| failed(error.to_string()))?;
            let stream = connector.connect(name, stream).await.map_err(|error| failed(format!("TLS: {error}")))?;
            Line::Encrypted(Box::new(stream))
        } else {
            Line::Plain(stream)
        };
        if self.encrypted {
            tunnel::open(&mut line, proxy, &authority(&self.host, self.port)).await?;
        }
        Ok(line)
    }

    /// Makes a request for the host one that a proxy passes on, if it goes by one in plain HTTP.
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

/// The first address that answers. Of several errors, the last is told.
async fn reach(addresses: &[IpAddr], port: u16) -> io::Result<TcpStream> {
    let all = addresses.iter().map(|ip| SocketAddr::new(*ip, port));
    let none = || Err(io::Error::new(io::ErrorKind::NotFound, "the name has no address"));
    first(all, tcp).await.unwrap_or_else(none)
}

async fn tcp(address: SocketAddr) -> io::Result<TcpStream> {
    let named = |error: io::Error| io::Error::new(error.kind(), format!("{address}: {error}"));
    let stream = TcpStream::connect(address).await.map_err(named)?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// For a proxy that is spoken to by TLS: its certificate is one that this machine trusts.
fn tls() -> Result<TlsConnector, rustls::Error> {
    let mut config = Verifier::new(authorities()).into_config()?;
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(TlsConnector::from(Arc::new(config)))
}

#[cfg(test)]
mod tests {
    use crate::Proxies;
    use http::Request;

    #[test]
    fn plain_requests_tell_the_proxy_whom_they_are_for() {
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
