//! The connector of [`super::OutboundClient`]. It connects to the first address that responds, through a proxy if the
//! environment sets one, with TLS for https. In-cluster Services are not directly reachable from here, so an [`Opener`]
//! connects to them.

use std::{
    io,
    net::IpAddr,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use egress::{AddressPolicy, Proxies, Route};
use futures::future::BoxFuture;
use http::Uri;
use hyper::rt::{Read, ReadBufCursor, Write};
use hyper_util::{
    client::legacy::connect::{Connected, Connection},
    rt::TokioIo,
};
use rustls::{ClientConfig, pki_types::ServerName};
use tokio_rustls::TlsConnector;
use tokio_util::context::TokioContext;
use tower::Service;

use super::ConnectionRuntime;
use crate::support::dial::NodeStream;

/// Covers all addresses and the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Opens a connection to a Service, wherever its pods run.
pub(crate) type Opener = Arc<dyn Fn() -> BoxFuture<'static, io::Result<Box<dyn NodeStream>>> + Send + Sync>;

/// Connects to the host of a URL.
#[derive(Clone)]
pub(super) struct Connector(Arc<Shared>);

struct Shared {
    tls: TlsConnector,
    name: Option<ServerName<'static>>,
    opener: Option<Opener>,
    runtime: ConnectionRuntime,
}

impl Connector {
    pub(super) fn new(
        tls: ClientConfig,
        name: Option<ServerName<'static>>,
        opener: Option<Opener>,
        runtime: ConnectionRuntime,
    ) -> Connector {
        let tls = TlsConnector::from(Arc::new(tls));
        Connector(Arc::new(Shared { tls, name, opener, runtime }))
    }
}

impl Service<Uri> for Connector {
    type Response = Stream;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Stream>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, url: Uri) -> Self::Future {
        let shared = self.0.clone();
        let runtime = shared.runtime.0.clone();
        let connecting = async move { shared.connect(&url).await };
        match runtime {
            // The socket is registered with that runtime, but polled by the caller.
            Some(runtime) => Box::pin(TokioContext::new(connecting, runtime)),
            None => Box::pin(connecting),
        }
    }
}

impl Shared {
    async fn connect(&self, url: &Uri) -> io::Result<Stream> {
        if let Some(opener) = &self.opener {
            let timed_out =
                |_| io::Error::new(io::ErrorKind::TimedOut, format!("timed out connecting to {}", bare_host(url)));
            let opening = async { self.secure(opener().await?, url).await };
            let stream = tokio::time::timeout(CONNECT_TIMEOUT, opening).await.map_err(timed_out)??;
            return Ok(Stream { stream: TokioIo::new(stream), forwarded: false });
        }
        let route = route(url)?;
        let addresses = egress::resolve(route.next()).await.map_err(io::Error::other)?;
        let timed_out =
            |_| io::Error::new(io::ErrorKind::TimedOut, format!("timed out connecting to {}", route.next()));
        let opened = tokio::time::timeout(CONNECT_TIMEOUT, self.open(&route, &addresses, url)).await;
        let stream = opened.map_err(timed_out)??;
        Ok(Stream { stream: TokioIo::new(stream), forwarded: route.has_proxy() && !is_encrypted(url) })
    }

    async fn open(&self, route: &Route, addresses: &[IpAddr], url: &Uri) -> io::Result<Box<dyn NodeStream>> {
        let transport = route.connect(addresses).await?;
        self.secure(Box::new(transport), url).await
    }

    async fn secure(&self, transport: Box<dyn NodeStream>, url: &Uri) -> io::Result<Box<dyn NodeStream>> {
        if !is_encrypted(url) {
            return Ok(transport);
        }
        let name = match &self.name {
            Some(name) => name.clone(),
            None => ServerName::try_from(bare_host(url).to_owned()).map_err(io::Error::other)?,
        };
        Ok(Box::new(self.tls.connect(name, transport).await?))
    }
}

fn is_encrypted(url: &Uri) -> bool {
    url.scheme_str() == Some("https")
}

/// Returns the URL's host, without the brackets of an IPv6 address.
fn bare_host(url: &Uri) -> &str {
    url.host().unwrap_or_default().trim_start_matches('[').trim_end_matches(']')
}

/// Connects to a host by name, but never to a loopback or link-local address, because any user who can write a Service
/// controls the name.
pub(crate) async fn connect_external_name(host: &str, port: u16) -> io::Result<Box<dyn NodeStream>> {
    let route = Proxies::default().route(true, host, port)?;
    Ok(Box::new(route.dial(AddressPolicy::Restricted).await.map_err(io::Error::other)?))
}

/// The route to a URL: direct, or through the environment's proxy.
pub(super) fn route(url: &Uri) -> Result<Route, egress::Error> {
    let port = url.port_u16().unwrap_or(if is_encrypted(url) { 443 } else { 80 });
    Proxies::default().route(is_encrypted(url), bare_host(url), port)
}

/// A TLS or plain TCP connection.
pub(super) struct Stream {
    stream: TokioIo<Box<dyn NodeStream>>,
    /// Whether it goes to a forwarding proxy, which needs absolute request URIs.
    forwarded: bool,
}

impl Connection for Stream {
    fn connected(&self) -> Connected {
        Connected::new().proxy(self.forwarded)
    }
}

impl Read for Stream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, into: ReadBufCursor<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, into)
    }
}

impl Write for Stream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, from: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, from)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn external_name_cannot_reach_local_addresses() {
        let own = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = own.local_addr().unwrap().port();
        let refused = connect_external_name("127.0.0.1", port).await.err().map(|error| error.to_string());
        assert!(refused.unwrap().starts_with("address 127.0.0.1 is not allowed"));
    }
}
