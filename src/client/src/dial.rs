//! Opens TLS connections to servers given by URL. Used by the HTTPS transport and by other protocols (join, the agent
//! tunnel, benchmarks).

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use egress::{OutboundStream, Proxies, Route};
use futures::future::{Either, select};
use http::Uri;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::resolve::ResolveError;

/// The default timeout for connecting to one address, including the TLS handshake. Short, so that nodes fail over soon.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Longer, because the proxy has to connect to the host as well.
const PROXY_TIMEOUT: Duration = Duration::from_secs(15);
/// If a cluster server has not responded after this delay, the proxy is tried in parallel.
const PROXY_FALLBACK_DELAY: Duration = Duration::from_secs(2);

#[derive(Debug, thiserror::Error)]
pub enum DialError {
    #[error("not an https://HOST:PORT address")]
    Address,
    #[error("cannot resolve the host name")]
    Resolve(#[from] ResolveError),
    #[error("connection failed")]
    Io(#[from] io::Error),
    #[error("the connection timed out")]
    Timeout(#[from] tokio::time::error::Elapsed),
    #[error(transparent)]
    Proxy(egress::Error),
}

impl From<egress::Error> for DialError {
    fn from(error: egress::Error) -> Self {
        match error {
            egress::Error::Io(error) => Self::Io(error),
            other => Self::Proxy(other),
        }
    }
}

impl DialError {
    /// The host is reachable but TLS failed, so a proxy would not help.
    fn is_tls_error(&self) -> bool {
        matches!(self, Self::Io(error) if error.get_ref().is_some_and(|inner| inner.is::<rustls::Error>()))
    }
}

/// When to use the proxy from the environment.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ProxyMode {
    Never,
    /// Whenever the environment selects a proxy for the host.
    FromEnvironment,
    /// Only if the direct connection fails.
    Fallback,
}

/// Opens connections that share one TLS configuration.
pub struct Dialer {
    tls: TlsConnector,
    /// The name to verify the certificate against. Defaults to the dialed host.
    name: Option<ServerName<'static>>,
    by_proxy: ProxyMode,
    proxies: Proxies,
    timeout: Duration,
}

/// A name that is in every API server's certificate and in no node's certificate.
const API_SERVER: &str = "kubernetes.default.svc";

impl Dialer {
    pub fn new(tls: ClientConfig) -> Self {
        Self {
            tls: TlsConnector::from(Arc::new(tls)),
            name: None,
            by_proxy: ProxyMode::Never,
            proxies: Proxies::default(),
            timeout: CONNECT_TIMEOUT,
        }
    }

    /// Waits this long for a connection to one address, including the TLS handshake.
    #[doc(hidden)]
    #[must_use]
    pub fn with_timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// Accepts any API server of the cluster, at any address. Verifying the address is not enough: a node's certificate
    /// has the same CA and is valid for the node's address.
    #[must_use]
    pub fn to_api_server(self) -> Self {
        Self { name: ServerName::try_from(API_SERVER).ok(), ..self }
    }

    /// Verifies the certificate against `name` instead of the address. Returns `None` if the name is invalid.
    #[must_use]
    pub fn to(self, name: &str) -> Option<Self> {
        Some(Self { name: Some(ServerName::try_from(name.to_owned()).ok()?), ..self })
    }

    /// Uses the proxy from the environment. For external services.
    #[must_use]
    pub fn by_proxy(self) -> Self {
        Self { by_proxy: ProxyMode::FromEnvironment, ..self }
    }

    /// Uses the proxy only as a fallback. Cluster servers are usually local and unreachable through the proxy, but a
    /// remote server may be reachable only through it.
    #[must_use]
    pub fn or_by_proxy(self) -> Self {
        Self { by_proxy: ProxyMode::Fallback, ..self }
    }

    /// Uses this proxy and ignores the environment.
    #[must_use]
    pub fn by(self, proxy: &str) -> Self {
        let proxies = Proxies::new(|name| (name == "ALL_PROXY").then(|| proxy.to_owned()));
        Self { by_proxy: ProxyMode::FromEnvironment, proxies, ..self }
    }

    /// Connects to the first address of `server` (`https://HOST:PORT`) that responds.
    pub async fn dial(&self, server: &str) -> Result<TlsStream<OutboundStream>, DialError> {
        let target = Target::parse(server).ok_or(DialError::Address)?;
        let name = match &self.name {
            Some(name) => name.clone(),
            None => ServerName::try_from(target.host.clone()).map_err(|_invalid| DialError::Address)?,
        };
        match (self.by_proxy, self.proxies.route(true, &target.host, target.port)) {
            (ProxyMode::FromEnvironment, route) => {
                let route = route?;
                if route.has_proxy() {
                    Box::pin(self.via_proxy(&route, &name)).await
                } else {
                    self.direct(&target, &name).await
                }
            }
            (ProxyMode::Fallback, Ok(route)) if route.has_proxy() && !is_private_address(&target.host) => {
                Box::pin(self.direct_or_via_proxy(&target, &route, &name)).await
            }
            _ => self.direct(&target, &name).await,
        }
    }

    async fn direct(
        &self,
        target: &Target,
        name: &ServerName<'static>,
    ) -> Result<TlsStream<OutboundStream>, DialError> {
        self.first(target, |address| self.handshake(address, name)).await
    }

    async fn via_proxy(
        &self,
        route: &Route,
        name: &ServerName<'static>,
    ) -> Result<TlsStream<OutboundStream>, DialError> {
        let calling = async {
            let line = route.connect(&egress::resolve(route.next()).await?).await?;
            Ok(self.tls.connect(name.clone(), line).await?)
        };
        tokio::time::timeout(PROXY_TIMEOUT.max(self.timeout), calling).await?
    }

    async fn direct_or_via_proxy(
        &self,
        target: &Target,
        route: &Route,
        name: &ServerName<'static>,
    ) -> Result<TlsStream<OutboundStream>, DialError> {
        let mut direct = pin!(self.direct(target, name));
        let through = pin!(self.via_proxy(route, name));
        match tokio::time::timeout(PROXY_FALLBACK_DELAY, &mut direct).await {
            Ok(Ok(stream)) => return Ok(stream),
            Ok(Err(error)) if error.is_tls_error() => return Err(error),
            Ok(Err(_)) => return through.await,
            Err(_) => {}
        }
        match select(direct, through).await {
            Either::Left((Ok(stream), _)) | Either::Right((Ok(stream), _)) => Ok(stream),
            Either::Left((Err(_), through)) => through.await,
            Either::Right((Err(error), direct)) => direct.await.map_err(|_| error),
        }
    }

    /// Connects to `http://HOST:PORT` without TLS.
    pub async fn dial_plain(&self, server: &str) -> Result<OutboundStream, DialError> {
        let target = Target::parse_as(server, "http", 80).ok_or(DialError::Address)?;
        if self.by_proxy == ProxyMode::FromEnvironment {
            let route = self.proxies.route(false, &target.host, target.port)?;
            let addresses = egress::resolve(route.next()).await?;
            return Ok(tokio::time::timeout(self.timeout, route.connect(&addresses)).await??);
        }
        self.first(&target, connect).await
    }

    async fn first<T, F: Future<Output = io::Result<T>>>(
        &self,
        target: &Target,
        connect: impl Fn(SocketAddr) -> F,
    ) -> Result<T, DialError> {
        let addresses = egress::resolve(&target.host).await?;
        let addresses = addresses.into_iter().map(|ip| SocketAddr::new(ip, target.port));
        let connecting = egress::connect_first(addresses, |address| {
            let connecting = tokio::time::timeout(self.timeout, connect(address));
            async move { Ok::<_, DialError>(connecting.await??) }
        });
        connecting.await.unwrap_or(Err(DialError::Address))
    }

    async fn handshake(
        &self,
        address: SocketAddr,
        name: &ServerName<'static>,
    ) -> io::Result<TlsStream<OutboundStream>> {
        self.tls.connect(name.clone(), connect(address).await?).await
    }
}

/// Whether `host` is a private address. The proxy is never tried for these.
fn is_private_address(host: &str) -> bool {
    match host.parse() {
        Ok(IpAddr::V4(address)) => address.is_private() || address.is_link_local(),
        Ok(IpAddr::V6(address)) => address.is_unique_local() || address.is_unicast_link_local(),
        Err(_) => false,
    }
}

async fn connect(address: SocketAddr) -> io::Result<OutboundStream> {
    let tcp = TcpStream::connect(address).await?;
    tcp.set_nodelay(true)?;
    Ok(OutboundStream::Plain(tcp))
}

/// The host and port of a server URL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Target {
    host: String,
    port: u16,
}

impl Target {
    pub(crate) fn parse(server: &str) -> Option<Self> {
        Self::parse_as(server, "https", 443)
    }

    fn parse_as(server: &str, scheme: &str, port: u16) -> Option<Self> {
        let uri: Uri = server.parse().ok()?;
        if uri.scheme_str() != Some(scheme) {
            return None;
        }
        let host = uri.host()?.trim_start_matches('[').trim_end_matches(']');
        Some(Self { host: host.to_owned(), port: uri.port_u16().unwrap_or(port) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn private_addresses_never_use_the_proxy() {
        assert!(["10.0.0.1", "192.168.1.2", "fd00::1", "fe80::1"].into_iter().all(is_private_address));
        assert!(!["203.0.113.7", "2001:db8::1", "api.lab.example"].into_iter().any(is_private_address));
    }

    #[tokio::test(start_paused = true)]
    async fn waits_for_a_silent_server_until_the_timeout() {
        let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let server = format!("https://{}", silent.local_addr().unwrap());
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let tls = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
        let tls = tls.with_root_certificates(rustls::RootCertStore::empty()).with_no_client_auth();
        let (timeout, start) = (CONNECT_TIMEOUT * 6, tokio::time::Instant::now());
        let result = Dialer::new(tls).with_timeout(timeout).dial(&server).await;
        assert!(matches!(result, Err(DialError::Timeout(_))));
        assert!(start.elapsed() >= timeout);
    }

    #[test]
    fn parses_server_urls() {
        let target = |host: &str, port| Some(Target { host: host.into(), port });
        assert_eq!(Target::parse("https://10.0.0.1:6443"), target("10.0.0.1", 6443));
        assert_eq!(Target::parse("https://[fd00::1]:6443"), target("fd00::1", 6443));
        assert_eq!(Target::parse("https://api.lab.example"), target("api.lab.example", 443));
        assert_eq!(Target::parse("http://10.0.0.1:6443"), None);
        assert_eq!(Target::parse("10.0.0.1:6443"), None);
    }
}
