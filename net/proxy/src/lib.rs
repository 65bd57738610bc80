//! The HTTP reverse proxy for Ingress and Gateway API. It terminates TLS, matches each request to a route and forwards
//! it to an endpoint. Routes arrive as plain data in a `Table`, which is replaced atomically.
//!
//! `listener` accepts connections and `serve` serves them. `client_hello` reads the SNI name to select TLS passthrough
//! (`l4_routes`) or client certificate authentication. `request_handler` processes each request with `router` and
//! `early_response`, and reaches backends through `failover`, `pool`, `backend_http1` and `backend_tls`.
//!
//! Invariants: bodies are streamed, never buffered; hop-by-hop headers are not forwarded; the memory that traffic holds
//! is charged to `budget`; templates are expanded only by `expansion`; every search with a user's pattern is charged to
//! `match_budget`.
#![forbid(unsafe_code)]

#[doc(hidden)]
pub mod fuzz;

mod acme_tls_alpn;
mod active_config;
mod backend_http1;
mod backend_tls;
mod basic_auth;
mod body;
mod budget;
mod ca_bundle;
mod certificates;
mod client_certificates;
mod client_hello;
mod client_socket;
mod compat;
mod concurrency_limit;
mod connection_usage;
mod data_frames;
mod early_response;
mod endpoint;
mod expansion;
pub mod extension;
mod failover;
mod headers;
mod host_ownership;
mod htpasswd;
mod in_flight;
mod interim_responses;
mod keyed_locks;
mod l4_routes;
mod listener;
mod listener_match;
mod match_budget;
mod match_conditions;
mod match_queue;
mod metrics;
mod mirror;
mod path;
mod path_rewrite;
mod patterns;
mod pool;
mod proxy_protocol;
mod rate_limit;
mod refusals;
mod request_handler;
mod router;
mod serve;
mod table;
mod target_encoding;
mod udp;
mod variables;
mod wakeups;
mod write_forwarding;

use std::collections::HashSet;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use arc_swap::ArcSwap;
use exposition::Exposition as _;
use parking_lot::Mutex;
use rustls::server::WebPkiClientVerifier;
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use tokio::net::{TcpListener, UdpSocket};
use tokio_rustls::TlsAcceptor;
use tokio_util::task::TaskTracker;

pub use acme_tls_alpn::is_acme_challenge_path;
#[doc(hidden)]
pub use acme_tls_alpn::is_acme_token_path;
pub use budget::MEMORY_BUDGET;
pub use ca_bundle::has_ca_certificate;
pub use certificates::CertificateError;
pub use compat::{Options, Route, Table, patterns_of};
#[doc(hidden)]
pub use host_ownership::{ADMIN_NAMESPACE, ROUTE_NAMESPACES_ONLY};
pub use htpasswd::is_supported_password_hash;
pub use listener::ProxyListener;
pub use match_conditions::{CLIENT, HOST};
#[doc(hidden)]
pub use path::configured::decode_path_rule;
pub use path_rewrite::RewriteStep;
pub use patterns::{check_pattern, literal, size_of_pattern, weigh_pattern};
#[doc(hidden)]
pub use router::blocking::{blocking_pattern, blocking_route, is_blocking_path};
pub use router::{ELEMENT_END, WITHIN_ELEMENT};
pub use table::{
    Affinity, AltName, BackendTlsConfig, BasicAuthConfig, Canary, Certificate, ClientAuthConfig, ClientAuthMode,
    Conditions, Cors, ErrorPagesConfig, ExternalAuthConfig, HeaderEdits, L4Protocol, Limit, Mirror, NO_CLIENTS,
    PathRule, Protocol, Proxies, Redirect, RegexRedirect, Retry, SubjectFilter, TlsProtocolConfig, Tunnel,
    TunnelAccess, UrlRedirect, Value,
};
pub use variables::has_known_variables;

/// The successors of released items.
#[doc(hidden)]
pub mod internal {
    pub use crate::patterns::route_patterns;
    pub use crate::table::{Options, Route, Table};
}

use self::active_config::{ActiveConfig, CompileContext};
use self::basic_auth::BasicAuthenticator;
use self::budget::Budget;
use self::certificates::Resolver;
use self::listener::ListenerConfig;
use self::match_conditions::ListenAddress;
use self::match_queue::MatchQueue;
use self::metrics::Metrics;
use self::pool::Pool;
use self::rate_limit::RateLimiter;
use self::serve::{ProxyState, Tls};

/// The proxy. It has no listeners until one is opened.
pub struct Proxy {
    shared: Arc<ProxyState>,
    tls: Tls,
    tools: CompileContext,
    /// Held while the table is replaced.
    updating: Mutex<()>,
}

#[derive(Debug, thiserror::Error)]
#[error("cannot set up TLS for the proxy")]
pub struct ProxyError(#[source] Box<dyn std::error::Error + Send + Sync>);

impl Proxy {
    /// `backends` is the TLS client configuration for connections to backends.
    pub fn new(backends: &ClientConfig) -> Result<Self, ProxyError> {
        let live: Arc<ArcSwap<ActiveConfig>> = Arc::new(ArcSwap::from_pointee(ActiveConfig::default()));
        let resolver = Arc::new(Resolver::new(&live).map_err(ProxyError)?);
        let http = resolver.server_config(WebPkiClientVerifier::no_client_auth(), &TlsProtocolConfig::default());
        let http = http.map_err(|error| ProxyError(error.into()))?;
        let mut any = http.clone();
        any.alpn_protocols.clear();
        let acceptor = |config: ServerConfig| TlsAcceptor::from(Arc::new(config));
        let budget = Arc::new(Budget::new(MEMORY_BUDGET));
        let shared = ProxyState {
            live,
            pool: Arc::new(Pool::new(backends, Arc::clone(&budget))),
            budget,
            metrics: Metrics::default(),
            limits: RateLimiter::default(),
            unread_deadline: in_flight::DEADLINE,
            concurrency: Arc::default(),
            basic_auth: BasicAuthenticator::default(),
            match_queue: MatchQueue::default(),
            stopped_listeners: TaskTracker::new(),
            began: Instant::now(),
        };
        let (tls, tools) = (
            Tls { http: acceptor(http), any: acceptor(any) },
            CompileContext { resolver, system: RootCertStore::empty },
        );
        Ok(Self { shared: Arc::new(shared), tls, tools, updating: Mutex::default() })
    }

    /// Sets the source of the system CA certificates, for backends that are verified against them.
    pub fn with_system_roots(mut self, system: fn() -> RootCertStore) -> Self {
        self.tools.system = system;
        self
    }

    /// Replaces [`MEMORY_BUDGET`]. The proxy can have one client connection for every 16 KiB.
    pub fn with_memory_budget(self, bytes: usize) -> Self {
        self.shared.budget.set_limit(bytes);
        self
    }

    /// Replaces the routing table. Requests in flight continue, but none is sent to an endpoint that was removed.
    #[doc(hidden)]
    pub fn set_table(&self, table: table::Table) {
        let _updating = self.updating.lock();
        let owners: HashSet<String> = table.routes.iter().map(|route| route.owner.clone()).collect();
        let before = self.shared.live.load_full();
        let live = Arc::new(ActiveConfig::new(table, &before, &self.tools));
        // First, so that the requests that the removal wakes find the new endpoints.
        self.shared.live.store(Arc::clone(&live));
        let removed = before.endpoints.values().filter(|endpoint| !live.endpoints.contains_key(&endpoint.address));
        removed.for_each(|endpoint| endpoint.remove());
        self.shared.pool.retain(&live);
        self.shared.metrics.retain(|owner| owners.contains(owner));
    }

    /// Opens an HTTP or HTTPS listener for the routes that specify no port.
    pub async fn open(&self, address: SocketAddr, secure: bool) -> io::Result<ProxyListener> {
        self.accept(TcpListener::bind(address).await?, secure, false, false)
    }

    /// Opens an HTTP or HTTPS listener for the routes that specify this port.
    pub async fn open_dedicated(&self, address: SocketAddr, secure: bool) -> io::Result<ProxyListener> {
        self.accept(TcpListener::bind(address).await?, secure, true, false)
    }

    /// Serves a listening socket that other processes may hold too, like [`Self::open_dedicated`] if `dedicated` and
    /// like [`Self::open`] otherwise. The socket is made non-blocking, and is never shut down. Needs a Tokio runtime.
    pub fn serve(&self, listener: std::net::TcpListener, secure: bool, dedicated: bool) -> io::Result<ProxyListener> {
        listener.set_nonblocking(true)?;
        self.accept(TcpListener::from_std(listener)?, secure, dedicated, true)
    }

    fn accept(&self, socket: TcpListener, secure: bool, dedicated: bool, is_shared: bool) -> io::Result<ProxyListener> {
        let address = socket.local_addr()?;
        let (port, tls) = (dedicated.then_some(address.port()), secure.then(|| self.tls.clone()));
        let config = ListenerConfig { port, tls, is_shared };
        Ok(ProxyListener::spawn(address, |stop| listener::accept(socket, config, Arc::clone(&self.shared), stop)))
    }

    /// Opens a UDP listener for the routes of this port, or of the original destination `led` if traffic is redirected
    /// here from there.
    pub async fn open_datagrams(&self, address: SocketAddr, led: Option<SocketAddr>) -> io::Result<ProxyListener> {
        self.serve_datagrams(UdpSocket::bind(address).await?.into_std()?, led)
    }

    /// Like [`Self::open_datagrams`], on a bound socket that other processes may hold too. Needs a Tokio runtime.
    pub fn serve_datagrams(
        &self,
        socket: std::net::UdpSocket,
        destination: Option<SocketAddr>,
    ) -> io::Result<ProxyListener> {
        socket.set_nonblocking(true)?;
        let (address, socket) = (socket.local_addr()?, UdpSocket::from_std(socket)?);
        let original = destination.unwrap_or(address);
        let listen_address = ListenAddress { ip: original.ip().to_canonical(), is_dedicated: destination.is_some() };
        let (destination, shared) = ((original.port(), listen_address), Arc::clone(&self.shared));
        Ok(ProxyListener::spawn(address, |stop| udp::serve(socket, destination, shared, stop.draining)))
    }

    /// Stops accepting on these listeners, and waits until their connections, and those of closed listeners, have ended.
    /// No request fails, and there is no deadline. Dropping the future closes the listeners.
    ///
    /// An HTTP/1.1 connection gets `Connection: close` with its next response, or ends at the idle timeout. An HTTP/2
    /// connection gets GOAWAY, but not before its first request. UDP sessions end at once.
    pub async fn drain(&self, listeners: Vec<ProxyListener>) {
        listener::drain(&self.shared, listeners).await;
    }

    /// Returns the metrics in the Prometheus text format, or an empty string if there are none.
    pub fn metrics(&self) -> String {
        let (mut text, (used, limit)) = (self.shared.metrics.text(), self.shared.budget.usage());
        self.shared.budget.refusals.write(&mut text);
        if used > 0 || !text.is_empty() {
            text.single("rk_ingress_memory_bytes", "gauge", "Memory that is charged to the proxy's budget.", used);
            text.single("rk_ingress_memory_budget_bytes", "gauge", "The proxy's memory budget.", limit);
        }
        text
    }
}

/// Tests of the proxy on loopback, with backends that respond, stall, disconnect or are down.
#[cfg(test)]
mod tests {
    pub(super) use std::convert::Infallible;
    pub(super) use std::time::Duration;

    pub(super) use bytes::Bytes;
    pub(super) use http::header::{self, HeaderValue};
    pub(super) use http::{Request, Response, StatusCode, Version};
    pub(super) use http_body_util::{BodyExt as _, Full, StreamBody};
    pub(super) use hyper::body::{Frame, Incoming};
    pub(super) use hyper::client::conn::{http1 as client1, http2 as client2};
    pub(super) use hyper::server::conn::{http1, http2};
    pub(super) use hyper::service::service_fn;
    pub(super) use hyper_util::rt::{TokioExecutor, TokioIo};
    pub(super) use rustls::RootCertStore;
    pub(super) use rustls::crypto::ring;
    pub(super) use rustls::pki_types::pem::PemObject as _;
    pub(super) use rustls::pki_types::{CertificateDer, ServerName};
    pub(super) use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    pub(super) use tokio::net::TcpStream;
    pub(super) use tokio_rustls::TlsConnector;

    pub(super) use super::*;
    pub(super) use crate::table::{Options, Route, Table};

    pub(super) const LOOPBACK: ([u8; 4], u16) = ([127, 0, 0, 1], 0);

    pub(super) fn client_config(certificates: &[&str]) -> ClientConfig {
        let mut roots = RootCertStore::empty();
        for pem in certificates {
            roots.add(CertificateDer::from_pem_slice(pem.as_bytes()).unwrap()).unwrap();
        }
        let builder = ClientConfig::builder_with_provider(Arc::new(ring::default_provider()));
        builder.with_safe_default_protocol_versions().unwrap().with_root_certificates(roots).with_no_client_auth()
    }

    /// Echoes the request's head and body.
    pub(super) async fn echo(request: Request<Incoming>) -> Result<Response<body::Body>, Infallible> {
        let (head, body) = request.into_parts();
        let mut response = Response::new(body.map_err(body::BoxError::from).boxed_unsync());
        let seen = format!("{} {} {:?}", head.method, head.uri, head.version);
        response.headers_mut().insert("x-seen", HeaderValue::from_str(&seen).unwrap());
        for name in ["x-forwarded-for", "x-forwarded-proto", "x-forwarded-host"] {
            if let Some(value) = head.headers.get(name) {
                response.headers_mut().insert(name, value.clone());
            }
        }
        Ok(response)
    }

    pub(super) async fn backend(http2: bool) -> SocketAddr {
        let listener = TcpListener::bind(SocketAddr::from(LOOPBACK)).await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(async move {
                    let stream = TokioIo::new(stream);
                    match http2 {
                        true => {
                            http2::Builder::new(TokioExecutor::new()).serve_connection(stream, service_fn(echo)).await
                        }
                        false => http1::Builder::new().serve_connection(stream, service_fn(echo)).await,
                    }
                });
            }
        });
        address
    }

    /// A backend that handles each connection with the given function.
    pub(super) async fn raw<F: Future<Output = ()> + Send + 'static>(
        mut act: impl FnMut(TcpStream) -> F + Send + 'static,
    ) -> SocketAddr {
        let listener = TcpListener::bind(SocketAddr::from(LOOPBACK)).await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(act(stream));
            }
        });
        address
    }

    /// Reads up to the end of a request's or response's headers.
    pub(super) async fn read_head(stream: &mut TcpStream) -> String {
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            head.push(stream.read_u8().await.unwrap());
        }
        String::from_utf8(head).unwrap()
    }

    /// A backend that responds with the raw request, with the header names in lower case.
    pub(super) async fn reflecting() -> SocketAddr {
        raw(|mut stream| async move {
            let mut request = Vec::new();
            while !request.ends_with(b"\r\n\r\n") {
                request.push(stream.read_u8().await.unwrap());
            }
            for line in request.split_mut(|byte| *byte == b'\n').skip(1) {
                line.iter_mut().take_while(|byte| **byte != b':').for_each(u8::make_ascii_lowercase);
            }

            let head = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\nConnection: close\r\n\r\n", request.len());
            stream.write_all(&[head.as_bytes(), &request].concat()).await.unwrap();
        })
        .await
    }

    /// A port that is closed and is never assigned to another test.
    pub(super) const CLOSED: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::LOCALHOST), 1);

    pub(super) fn table(endpoints: &[SocketAddr], protocol: Protocol, options: Options) -> Table {
        let route = Route {
            owner: "shop/web".to_owned(),
            host: Some("shop.example".to_owned()),
            path: PathRule::Prefix("/".to_owned()),
            backend: "web".to_owned(),
            protocol,
            options: Arc::new(options),
            canary: None,
            conditions: Conditions::default(),
            part: None,
        };
        Table { routes: vec![route], backends: [("web".to_owned(), endpoints.to_vec())].into(), ..Table::default() }
    }

    pub(super) async fn proxy(table: Table) -> (Proxy, ProxyListener) {
        let proxy = Proxy::new(&client_config(&[])).unwrap();
        proxy.set_table(table);
        let listener = proxy.open(LOOPBACK.into(), false).await.unwrap();
        (proxy, listener)
    }

    /// Sends raw bytes and returns everything received until the connection closes.
    pub(super) async fn exchange(listener: &ProxyListener, request: &str) -> String {
        let mut stream = TcpStream::connect(listener.address()).await.unwrap();
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut answer = Vec::new();
        stream.read_to_end(&mut answer).await.unwrap();
        String::from_utf8(answer).unwrap()
    }

    pub(super) fn get(path: &str) -> String {
        format!("GET {path} HTTP/1.1\r\nHost: shop.example\r\nConnection: close\r\n\r\n")
    }

    #[tokio::test]
    async fn closed_port_can_be_rebound_immediately() {
        let (proxy, listener) = proxy(Table::default()).await;
        let address = listener.address();
        listener.close().await;
        assert_eq!(proxy.open_dedicated(address, true).await.unwrap().address(), address);
    }

    #[tokio::test]
    async fn dedicated_port_serves_only_its_routes() {
        let table = table(&[backend(false).await], Protocol::Http, Options::default());
        let (proxy, shared) = proxy(table.clone()).await;
        let apart = proxy.open_dedicated(LOOPBACK.into(), false).await.unwrap();
        let found = async |listener: &ProxyListener| exchange(listener, &get("/")).await.starts_with("HTTP/1.1 200 OK");
        assert_eq!((found(&shared).await, found(&apart).await), (true, false));
        let mut own = table;
        own.routes[0].conditions.port = Some(apart.address().port());
        proxy.set_table(own);
        assert_eq!((found(&shared).await, found(&apart).await), (false, true));
    }

    #[tokio::test]
    async fn forwards_request_with_forwarding_headers() {
        let (proxy, listener) = proxy(table(&[backend(false).await], Protocol::Http, Options::default())).await;
        let answer = exchange(&listener, &get("/a%62c?x=1")).await;
        assert!(answer.starts_with("HTTP/1.1 200 OK"), "{answer}");
        for line in ["x-seen: GET /abc?x=1 HTTP/1.1", "x-forwarded-for: 127.0.0.1", "x-forwarded-proto: http"] {
            assert!(answer.contains(line), "{line} in {answer}");
        }
        let lost = exchange(&listener, &get("/").replace("shop", "other")).await;
        assert!(lost.starts_with("HTTP/1.1 404") && !lost.contains("shop"), "{lost}");
        assert!(proxy.metrics().contains("ingress=\"web\",code=\"200\"} 1"));
        let answers = [("/.well-known/acme-challenge/a".to_owned(), "a.b".to_owned())].into();
        proxy.set_table(Table { answers, ..Table::default() });
        assert!(exchange(&listener, &get("/.well-known/acme-challenge/a")).await.ends_with("\r\n\r\na.b"));
        drop(listener);
    }

    #[tokio::test]
    async fn rejects_ambiguous_requests() {
        let (_proxy, listener) = proxy(table(&[backend(false).await], Protocol::Http, Options::default())).await;
        let many = format!("GET / HTTP/1.1\r\nHost: shop.example\r\n{}\r\n", "a: b\r\n".repeat(200));
        for (request, code) in [
            ("GET / HTTP/1.1\r\nHost: a\r\nHost: b\r\nConnection: close\r\n\r\n", "400"),
            ("GET / HTTP/1.1\r\nConnection: close\r\n\r\n", "400"),
            ("GET /../x HTTP/1.1\r\nHost: shop.example\r\nConnection: close\r\n\r\n", "400"),
            // `Content-Length` is dropped, so the body has only one framing.
            (
                "POST / HTTP/1.1\r\nHost: shop.example\r\nContent-Length: 4\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
                "200",
            ),
            (many.as_str(), "431"),
        ] {
            let answer = exchange(&listener, request).await;
            assert!(answer.starts_with(&format!("HTTP/1.1 {code}")), "{answer}");
        }
    }

    #[tokio::test]
    async fn long_headers_get_431_and_long_paths_414() {
        let (proxy, listener) = proxy(table(&[backend(false).await], Protocol::Http, Options::default())).await;
        let stream = TokioIo::new(TcpStream::connect(listener.address()).await.unwrap());
        let (mut sender, connection) = client2::handshake(TokioExecutor::new(), stream).await.unwrap();
        tokio::spawn(connection);
        for (path, header, status) in
            [(1, 32_000, 200), (1, 33_000, 431), (1, 40_000, 431), (1, 70_000, 431), (9000, 1, 414)]
        {
            let (path, header) = (format!("/{}", "a".repeat(path)), "a".repeat(header));
            let response = exchange(&listener, &get(&path).replace("Host", &format!("X: {header}\r\nHost"))).await;
            assert!(response.starts_with(&format!("HTTP/1.1 {status}")), "{}: {response}", header.len());
            let request = Request::get(format!("http://shop.example{path}")).header("x", &header);
            let response = sender.send_request(request.body(body::empty()).unwrap()).await.unwrap();
            assert_eq!(response.status(), status, "{}", header.len());
        }
        let metrics = proxy.metrics();
        assert!(metrics.contains("\"headers_too_large\"} 5") && metrics.contains("\"url_too_long\"} 2"), "{metrics}");
    }

    #[tokio::test]
    async fn skips_and_reports_unreachable_endpoints() {
        let (alive, dead) = (backend(false).await, CLOSED);
        let (proxy, listener) = proxy(table(&[dead, alive], Protocol::Http, Options::default())).await;
        for _ in 0..4 {
            assert!(exchange(&listener, &get("/")).await.starts_with("HTTP/1.1 200"));
        }
        proxy.set_table(table(&[dead], Protocol::Http, Options::default()));
        assert!(exchange(&listener, &get("/")).await.starts_with("HTTP/1.1 502"));
        proxy.set_table(table(&[], Protocol::Http, Options::default()));
        assert!(exchange(&listener, &get("/")).await.starts_with("HTTP/1.1 503"));
        let silent = raw(|stream| async move {
            let _stream = stream;
            std::future::pending().await
        });
        let hurried = Options { read_timeout: 1, ..Options::default() };
        proxy.set_table(table(&[silent.await], Protocol::Http, hurried));
        assert!(exchange(&listener, &get("/")).await.starts_with("HTTP/1.1 504"));
    }

    #[tokio::test]
    async fn does_not_resend_sent_request() {
        let seen = Arc::new(std::sync::atomic::AtomicUsize::new(0));
        let count = Arc::clone(&seen);
        let breaking = raw(move |mut stream| {
            let count = Arc::clone(&count);
            async move {
                let mut bytes = [0; 1024];
                if stream.read(&mut bytes).await.is_ok_and(|read| read > 0) {
                    count.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
                }
            }
        });
        let (_proxy, listener) = proxy(table(&[breaking.await, CLOSED], Protocol::Http, Options::default())).await;
        let post = "POST / HTTP/1.1\r\nHost: shop.example\r\nContent-Length: 2\r\nConnection: close\r\n\r\nhi";
        assert!(exchange(&listener, post).await.starts_with("HTTP/1.1 502"));
        assert_eq!(seen.load(std::sync::atomic::Ordering::Relaxed), 1);
    }

    #[tokio::test]
    async fn retries_on_configured_status() {
        let failing = |times: usize| {
            let mut asked = 0;
            raw(move |mut stream| {
                asked += 1;
                let code = if asked > times { 200 } else { 500 };
                async move {
                    let mut bytes = [0; 1024];
                    assert!(stream.read(&mut bytes).await.unwrap() > 0);
                    let answer = format!("HTTP/1.1 {code} Said\r\nContent-Length: 0\r\nConnection: close\r\n\r\n");
                    stream.write_all(answer.as_bytes()).await.unwrap();
                }
            })
        };
        let retry = Some(Retry { codes: vec![500], attempts: 2, pause: 1 });
        let post = get("/").replace("GET", "POST");
        for (times, request, wanted) in [(2, get("/"), 200), (3, get("/"), 500), (1, post, 500)] {
            let options = Options { retry: retry.clone(), ..Options::default() };
            let (_proxy, listener) = proxy(table(&[failing(times).await], Protocol::Http, options)).await;
            let answer = exchange(&listener, &request).await;
            assert!(answer.starts_with(&format!("HTTP/1.1 {wanted}")), "{times}: {answer}");
        }
    }

    #[tokio::test]
    async fn enforces_rate_limit() {
        let limits = vec![Limit { requests: 1, seconds: 3600, burst: 1, status: 429 }];
        let options = Options { rate_limits: limits, ..Options::default() };
        let (_proxy, listener) = proxy(table(&[backend(false).await], Protocol::Http, options)).await;
        for wanted in [200, 200, 429, 429] {
            let answer = exchange(&listener, &get("/")).await;
            assert!(answer.starts_with(&format!("HTTP/1.1 {wanted}")), "{answer}");
        }
    }

    #[tokio::test]
    async fn proxies_websockets() {
        let server = raw(|mut stream| async move {
            let mut request = Vec::new();
            while !request.ends_with(b"\r\n\r\n") {
                request.push(stream.read_u8().await.unwrap());
            }
            let answer = "HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n";
            stream.write_all(answer.as_bytes()).await.unwrap();
            let mut bytes = [0; 4];
            stream.read_exact(&mut bytes).await.unwrap();
            stream.write_all(&bytes).await.unwrap();
        });
        let (_proxy, listener) = proxy(table(&[server.await], Protocol::Http, Options::default())).await;
        let upgrade = "GET /ws HTTP/1.1\r\nHost: shop.example\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\nping";
        let answer = exchange(&listener, upgrade).await;
        assert!(answer.starts_with("HTTP/1.1 101") && answer.ends_with("\r\n\r\nping"), "{answer}");
    }

    #[tokio::test]
    async fn streams_grpc_both_ways_over_tls() {
        let own = rcgen::generate_simple_self_signed(vec!["shop.example".to_owned()]).unwrap();
        let certificate = Certificate {
            hosts: vec!["shop.example".to_owned()],
            chain: own.cert.pem(),
            key: own.signing_key.serialize_pem(),
        };
        let mut config = client_config(&[&certificate.chain]);
        config.alpn_protocols = vec![b"h2".to_vec()];
        let table = Table {
            certificates: vec![certificate],
            ..table(&[backend(true).await], Protocol::H2c, Options::default())
        };
        let (proxy, _plain) = proxy(table).await;
        let listener = proxy.open(LOOPBACK.into(), true).await.unwrap();
        let stream = TcpStream::connect(listener.address()).await.unwrap();
        let name = ServerName::try_from("shop.example").unwrap();
        let stream = TlsConnector::from(Arc::new(config)).connect(name, stream).await.unwrap();
        let (mut sender, connection) = client2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await.unwrap();
        tokio::spawn(connection);
        let (pieces, body) = tokio::sync::mpsc::channel::<Frame<Bytes>>(1);
        let body = futures::stream::unfold(body, |mut body| async move {
            let piece = body.recv().await?;
            Some((Ok::<_, Infallible>(piece), body))
        });
        let request = Request::post("https://shop.example/Greeter/Talk").body(StreamBody::new(Box::pin(body))).unwrap();
        let mut response = sender.send_request(request).await.unwrap();
        assert_eq!((response.status(), response.version()), (StatusCode::OK, Version::HTTP_2));
        assert_eq!(response.headers()["x-seen"], "POST http://shop.example/Greeter/Talk HTTP/2.0");
        assert_eq!(response.headers()["x-forwarded-proto"], "https");
        for word in ["one", "two"] {
            // Each frame is echoed before the next is sent, so nothing is buffered.
            pieces.send(Frame::data(Bytes::from(word))).await.unwrap();
            let frame = response.body_mut().frame().await.unwrap().unwrap();
            assert_eq!(frame.into_data().unwrap(), word);
        }
        // The gRPC status is a trailer.
        let status = (header::HeaderName::from_static("grpc-status"), HeaderValue::from_static("0"));
        pieces.send(Frame::trailers(header::HeaderMap::from_iter([status]))).await.unwrap();
        let end = response.body_mut().frame().await.unwrap().unwrap();
        assert_eq!(end.into_trailers().unwrap()["grpc-status"], "0");
        assert!(response.body_mut().frame().await.is_none());
    }

    #[tokio::test]
    async fn accepts_http2_with_prior_knowledge() {
        let (_proxy, listener) = proxy(table(&[backend(true).await], Protocol::H2c, Options::default())).await;
        let stream = TokioIo::new(TcpStream::connect(listener.address()).await.unwrap());
        let (mut sender, connection) = client2::handshake(TokioExecutor::new(), stream).await.unwrap();
        tokio::spawn(connection);
        let request = Request::post("http://shop.example/Greeter/Hello").body(Full::new(Bytes::from("hello"))).unwrap();
        let response = sender.send_request(request).await.unwrap();
        assert_eq!((response.status(), response.version()), (StatusCode::OK, Version::HTTP_2));
        assert_eq!(response.headers()["x-forwarded-proto"], "http");
        assert_eq!(response.into_body().collect().await.unwrap().to_bytes(), "hello");
    }

    #[tokio::test]
    async fn streams_large_bodies_and_enforces_limit() {
        let address = backend(false).await;
        let (proxy, listener) = proxy(table(&[address], Protocol::Http, Options::default())).await;
        let send = async |size: usize| {
            let stream = TokioIo::new(TcpStream::connect(listener.address()).await.unwrap());
            let (mut sender, connection) = client1::handshake(stream).await.unwrap();
            tokio::spawn(connection);
            let body = Full::new(Bytes::from(vec![7; size]));
            let request = Request::put("/").header(header::HOST, "shop.example").body(body).unwrap();
            let response = sender.send_request(request).await.unwrap();
            let status = response.status();
            (status, response.into_body().collect().await.unwrap().to_bytes().len())
        };
        assert_eq!(send(20 << 20).await, (StatusCode::OK, 20 << 20));
        proxy.set_table(table(&[address], Protocol::Http, Options { max_body: Some(10), ..Options::default() }));
        assert_eq!(send(10).await, (StatusCode::OK, 10));
        assert_eq!(send(11).await.0, StatusCode::PAYLOAD_TOO_LARGE);
        // Like most clients, this one reads only after sending everything.
        let large = format!("PUT / HTTP/1.1\r\nHost: shop.example\r\nContent-Length: {}\r\n\r\n", 20 << 20)
            + &"a".repeat(20 << 20);
        assert!(exchange(&listener, &large).await.starts_with("HTTP/1.1 413 "));
    }

    #[tokio::test]
    async fn get_request_may_have_chunked_body() {
        let (_proxy, listener) = proxy(table(&[backend(false).await], Protocol::Http, Options::default())).await;
        let request = get("/").replace("\r\n\r\n", "\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nhello\r\n0\r\n\r\n");
        let answer = exchange(&listener, &request).await;
        assert!(answer.starts_with("HTTP/1.1 200 OK") && answer.contains("hello"), "{answer}");
    }

    #[tokio::test]
    async fn closed_listener_drains_and_refuses_new_connections() {
        let (arrived, mut arrivals) = tokio::sync::mpsc::channel::<TcpStream>(1);
        let slow = raw(move |stream| {
            let arrived = arrived.clone();
            async move { arrived.send(stream).await.unwrap_or_default() }
        });
        let (_proxy, listener) = proxy(table(&[slow.await], Protocol::Http, Options::default())).await;
        let address = listener.address();
        let mut client = TcpStream::connect(address).await.unwrap();
        client.write_all(get("/").as_bytes()).await.unwrap();
        let mut backend = arrivals.recv().await.unwrap();
        drop(listener);
        let closed = async {
            while TcpStream::connect(address).await.is_ok() {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(Duration::from_secs(10), closed).await.unwrap();
        backend.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok").await.unwrap();
        let mut answer = String::new();
        client.read_to_string(&mut answer).await.unwrap();
        assert!(answer.starts_with("HTTP/1.1 200") && answer.ends_with("ok"), "{answer}");
    }

    /// A proxy, and a backend whose connections are handed to the test.
    pub(super) async fn handed_over() -> (Proxy, ProxyListener, tokio::sync::mpsc::Receiver<TcpStream>) {
        let (arrived, arrivals) = tokio::sync::mpsc::channel::<TcpStream>(1);
        let address = raw(move |stream| {
            let arrived = arrived.clone();
            async move { arrived.send(stream).await.unwrap_or_default() }
        });
        let (proxy, listener) = proxy(table(&[address.await], Protocol::Http, Options::default())).await;
        (proxy, listener, arrivals)
    }

    #[tokio::test]
    async fn responds_to_half_closed_client() {
        let (_proxy, listener, mut arrivals) = handed_over().await;
        let mut client = TcpStream::connect(listener.address()).await.unwrap();
        client.write_all(b"GET / HTTP/1.0\r\nHost: shop.example\r\n\r\n").await.unwrap();
        client.shutdown().await.unwrap();
        let mut backend = arrivals.recv().await.unwrap();
        assert!(backend.read(&mut [0; 1024]).await.unwrap() > 0);
        let chunked = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nok\r\n0\r\n\r\n";
        backend.write_all(chunked).await.unwrap();
        let mut answer = String::new();
        client.read_to_string(&mut answer).await.unwrap();
        assert!(answer.starts_with("HTTP/1.0 200") && answer.ends_with("\r\n\r\nok"), "{answer}");
        assert!(!answer.to_ascii_lowercase().contains("chunked"), "HTTP/1.0 has no chunks: {answer}");
    }

    #[tokio::test]
    async fn cancels_request_of_disconnected_client() {
        let (_proxy, listener, mut arrivals) = handed_over().await;
        let mut client = TcpStream::connect(listener.address()).await.unwrap();
        client.write_all(get("/").as_bytes()).await.unwrap();
        client.shutdown().await.unwrap();
        let mut backend = arrivals.recv().await.unwrap();
        // Close the connection with a TCP reset.
        socket2::SockRef::from(&client).set_linger(Some(Duration::ZERO)).unwrap();
        drop(client);
        let mut request = Vec::new();
        let ended = tokio::time::timeout(Duration::from_secs(10), backend.read_to_end(&mut request)).await;
        assert!(ended.is_ok(), "the backend's connection is closed");
    }
}
