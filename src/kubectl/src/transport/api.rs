//! The HTTP client for the API server. It reuses one HTTP/1.1 connection for ordinary requests. Each stream (logs,
//! watches, terminals) gets its own connection.

mod address;
mod stream;

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use client::{DialError, Dialer, tls};
use egress::http1::{self, SendRequest};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, Uri, header};
use http_body_util::{BodyExt, Full};
use hyper::body::{Body, Incoming};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use rustls::ClientConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncWrite};

use self::address::ServerUrl;
use self::stream::Stream;
use crate::cli::flags::Args;
use crate::configuration::kubeconfig::RestConfig;
use crate::error::{Error, Result, local_error};
use crate::transport::verbose::requests::RequestTrace;
use crate::transport::websocket;

pub(crate) use stream::Lines;

pub(crate) const JSON: &str = "application/json";
pub(crate) const MERGE: &str = "application/merge-patch+json";
pub(crate) const STRATEGIC: &str = "application/strategic-merge-patch+json";
pub(crate) const JSON_PATCH: &str = "application/json-patch+json";
pub(crate) const APPLY: &str = "application/apply-patch+yaml";
pub(crate) const TABLE: &str = "application/json;as=Table;v=v1;g=meta.k8s.io,application/json";
/// Requests object metadata only.
pub(crate) const METADATA_ONLY: &str =
    "application/json;as=PartialObjectMetadataList;v=v1;g=meta.k8s.io,application/json";
pub(crate) const DISCOVERY: &str =
    "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList,application/json";

type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// As in client-go.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
const INVALID_TIMEOUT: &str = "Invalid timeout value. Timeout must be a single integer in seconds, or an integer followed by a \
                              corresponding time unit (e.g. 1s | 2m | 3h)";
const PERCENT_ENCODED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');

type Sender = SendRequest<Full<Bytes>>;
/// A connection for proxied requests, whose bodies are streamed.
pub(crate) type Relay = SendRequest<Incoming>;

/// A client for one cluster, with one user's credentials.
pub(crate) struct ApiClient {
    pub(crate) namespace: String,
    /// Scheme, host and port.
    pub(crate) server: String,
    /// The path prefix of every request, for clusters behind a reverse proxy.
    prefix: String,
    dialer: Dialer,
    headers: HeaderMap,
    timeout: Option<Duration>,
    idle: Mutex<Option<Sender>>,
    /// Why there is no cluster to connect to. Every request fails with this message.
    pub(crate) config_error: Option<String>,
}

/// A request to the API server.
pub(crate) struct ApiRequest {
    method: Method,
    path: String,
    accept: &'static str,
    content: &'static str,
    body: Bytes,
}

impl ApiRequest {
    pub(crate) fn get(path: impl Into<String>) -> Self {
        Self { method: Method::GET, path: path.into(), accept: JSON, content: JSON, body: Bytes::new() }
    }

    fn with(method: Method, path: impl Into<String>, body: &Value) -> Self {
        Self { method, body: body.to_string().into(), ..Self::get(path) }
    }

    pub(crate) fn post(path: impl Into<String>, body: &Value) -> Self {
        Self::with(Method::POST, path, body)
    }

    pub(crate) fn put(path: impl Into<String>, body: &Value) -> Self {
        Self::with(Method::PUT, path, body)
    }

    pub(crate) fn delete(path: impl Into<String>, body: &Value) -> Self {
        Self::with(Method::DELETE, path, body)
    }

    /// `form` is one of the patch content types above.
    pub(crate) fn patch(path: impl Into<String>, form: &'static str, body: &Value) -> Self {
        Self { content: form, ..Self::with(Method::PATCH, path, body) }
    }

    pub(crate) fn accept(self, accept: &'static str) -> Self {
        Self { accept, ..self }
    }
}

/// Appends the non-empty query parameters to a path, sorted by name as Go clients do.
pub(crate) fn with_query(path: &str, pairs: &[(&str, &str)]) -> String {
    let (path, known) = path.split_once('?').unwrap_or((path, ""));
    let mut all: Vec<String> = known.split('&').filter(|pair| !pair.is_empty()).map(str::to_owned).collect();
    let given = pairs.iter().filter(|(_, value)| !value.is_empty());
    all.extend(given.map(|(name, value)| format!("{name}={}", utf8_percent_encode(value, PERCENT_ENCODED))));
    all.sort_by(|a, b| a.split('=').next().cmp(&b.split('=').next()));
    if all.is_empty() { path.to_owned() } else { format!("{path}?{}", all.join("&")) }
}

/// Whether a write has an empty object name, so that its path would address the whole collection.
fn is_nameless(method: &Method, path: &str) -> bool {
    *method != Method::GET && path.split('?').next().is_some_and(|path| path.ends_with('/'))
}

pub(crate) fn empty_name_error() -> Error {
    local_error("resource name may not be empty")
}

/// Percent-encodes one path segment.
pub(crate) fn segment(name: &str) -> String {
    utf8_percent_encode(name, PERCENT_ENCODED).to_string()
}

impl ApiClient {
    pub(crate) fn new(rest_config: RestConfig, args: &Args) -> Result<Self> {
        let ServerUrl { server, host, prefix, authorization } = ServerUrl::parse(&rest_config.server)?;
        let mut headers = HeaderMap::new();
        let mut add = |name: &'static str, value: &str| -> Result<()> {
            let mut value =
                HeaderValue::try_from(value).map_err(|_| local_error(format!("invalid value for header {name}")))?;
            value.set_sensitive(name == "authorization");
            headers.append(name, value);
            Ok(())
        };
        add("host", &host)?;
        add("user-agent", concat!("kubectl/rk-", env!("CARGO_PKG_VERSION")))?;
        if let Some(authorization) = authorization.as_ref().or(rest_config.authorization.as_ref()) {
            add("authorization", authorization)?;
        }
        for (name, value) in &rest_config.impersonation {
            let wrong = || local_error(format!("invalid value for header {name}"));
            let value = HeaderValue::try_from(value.as_str()).map_err(|_| wrong())?;
            headers.append(HeaderName::try_from(name.as_str()).map_err(|_| wrong())?, value);
        }
        let mut dialer = Dialer::new(tls_config(&rest_config)?).or_by_proxy().with_timeout(CONNECT_TIMEOUT);
        if let Some(proxy) = rest_config.proxy.as_ref().filter(|_| server.starts_with("https://")) {
            dialer = dialer.by(proxy);
        }
        if let Some(name) = &rest_config.server_name {
            dialer = dialer.to(name).ok_or_else(|| local_error(format!("invalid TLS server name {name:?}")))?;
        }
        Ok(Self {
            prefix,
            server,
            dialer,
            headers,
            timeout: args.duration("request-timeout").map_err(|_| local_error(INVALID_TIMEOUT))?,
            idle: Mutex::default(),
            config_error: None,
            namespace: rest_config.namespace,
        })
    }

    async fn connect<B: RequestBody>(&self) -> Result<SendRequest<B>> {
        if let Some(message) = &self.config_error {
            return Err(local_error(message.as_str()));
        }
        // Box the futures, because proxy support makes them large.
        if self.server.starts_with("http://") {
            let dialing = Box::pin(self.dialer.dial_plain(&self.server));
            return open(dialing.await.map_err(|error| self.unreachable(&error))?).await;
        }
        let dialing = Box::pin(self.dialer.dial(&self.server));
        open(dialing.await.map_err(|error| self.unreachable(&error))?).await
    }

    fn unreachable(&self, error: &DialError) -> Error {
        let host = self.server.split("://").last().unwrap_or_default();
        match error {
            DialError::Io(cause) if cause.kind() == std::io::ErrorKind::ConnectionRefused => {
                eprintln!("The connection to the server {host} was refused - did you specify the right host or port?");
                Error::Exit(1)
            }
            DialError::Io(cause) => local_error(format!("Unable to connect to the server {host}: {cause}")),
            other => local_error(format!("Unable to connect to the server {host}: {other}")),
        }
    }

    /// Returns the idle connection, or opens a new one.
    async fn sender(&self) -> Result<Sender> {
        let idle = self.idle.lock().take();
        if let Some(mut idle) = idle
            && idle.ready().await.is_ok()
        {
            return Ok(idle);
        }
        let mut sender = self.connect().await?;
        sender.ready().await.map_err(connection_error)?;
        Ok(sender)
    }

    /// Proxies a request to `path` with this user's credentials. Reuses the connection in `line` while it is open.
    pub(crate) async fn relay(
        &self,
        line: &mut Option<Relay>,
        path: &str,
        mut request: Request<Incoming>,
    ) -> Result<Response<Incoming>> {
        *request.uri_mut() = self.uri(path)?;
        *request.version_mut() = http::Version::HTTP_11;
        let given = std::mem::take(request.headers_mut());
        request.headers_mut().extend(self.headers.clone());
        for (name, value) in &given {
            // The client's own Authorization and User-Agent headers take precedence.
            if [header::AUTHORIZATION, header::USER_AGENT].contains(name) {
                request.headers_mut().insert(name, value.clone());
            } else if !self.headers.contains_key(name) {
                request.headers_mut().append(name, value.clone());
            }
        }
        let mut sender = match line.take() {
            Some(mut open) => match open.ready().await {
                Ok(()) => open,
                Err(_) => self.connect().await?,
            },
            None => self.connect().await?,
        };
        sender.ready().await.map_err(connection_error)?;
        let response = sender.send_request(request).await.map_err(connection_error)?;
        *line = Some(sender);
        Ok(response)
    }

    fn keep(&self, sender: Sender) {
        *self.idle.lock() = Some(sender);
    }

    async fn exchange(&self, request: Request<Full<Bytes>>) -> Result<(Response<Incoming>, Sender)> {
        let trace = RequestTrace::begin(&self.server, &request);
        let responded = self.send_with_timeout(request).await;
        trace.end(responded.as_ref().ok().map(|(response, _)| response));
        let (response, sender) = responded?;
        warn(response.headers());
        Ok((response, sender))
    }

    async fn send_with_timeout(&self, request: Request<Full<Bytes>>) -> Result<(Response<Incoming>, Sender)> {
        let mut sender = self.sender().await?;
        let reply = sender.send_request(request);
        let response = match self.timeout {
            Some(timeout) => {
                let late =
                    |_| local_error(format!("the server did not respond within {timeout:?} (--request-timeout)"));
                tokio::time::timeout(timeout, reply).await.map_err(late)?
            }
            None => reply.await,
        };
        Ok((response.map_err(connection_error)?, sender))
    }

    async fn send(&self, call: ApiRequest) -> Result<(Response<Incoming>, Sender)> {
        let ApiRequest { method, path, accept, content, body } = call;
        if is_nameless(&method, &path) {
            return Err(empty_name_error());
        }
        let mut request = Request::new(Full::new(body));
        *request.method_mut() = method;
        *request.uri_mut() = self.uri(&path)?;
        request.headers_mut().extend(self.headers.clone());
        request.headers_mut().insert(header::ACCEPT, HeaderValue::from_static(accept));
        request.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(content));
        let (response, sender) = self.exchange(request).await?;
        if response.status().is_success() {
            return Ok((response, sender));
        }
        Err(self.response_error(response, sender).await)
    }

    fn uri(&self, path: &str) -> Result<Uri> {
        format!("{}{path}", self.prefix).parse().map_err(|_| local_error(format!("invalid API path {path:?}")))
    }

    async fn response_error(&self, response: Response<Incoming>, sender: Sender) -> Error {
        let code = response.status().as_u16();
        match response.into_body().collect().await {
            Ok(body) => {
                self.keep(sender);
                Error::from_response(code, &body.to_bytes())
            }
            Err(error) => connection_error(error),
        }
    }

    /// Returns the whole response body.
    pub(crate) async fn bytes(&self, call: ApiRequest) -> Result<Bytes> {
        let (response, sender) = self.send(call).await?;
        let body = response.into_body().collect().await.map_err(connection_error)?.to_bytes();
        self.keep(sender);
        Ok(body)
    }

    pub(crate) async fn json(&self, call: ApiRequest) -> Result<Value> {
        Ok(serde_json::from_slice(&self.bytes(call).await?)?)
    }

    /// Returns `None` if the object does not exist.
    pub(crate) async fn optional(&self, path: &str) -> Result<Option<Value>> {
        match self.json(ApiRequest::get(path)).await {
            Ok(object) => Ok(Some(object)),
            Err(error) if error.has_code(404) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Returns the response body as a stream.
    pub(crate) async fn stream(&self, call: ApiRequest) -> Result<Stream> {
        let (response, sender) = self.send(call).await?;
        Ok(Stream { body: response.into_body(), _sender: sender })
    }

    /// Opens a WebSocket with one of these subprotocols.
    pub(crate) async fn upgrade(&self, path: &str, protocols: &'static str) -> Result<TokioIo<Upgraded>> {
        let mut request = Request::new(Full::new(Bytes::new()));
        *request.uri_mut() = self.uri(path)?;
        request.headers_mut().extend(self.headers.clone());
        websocket::add_upgrade_headers(request.headers_mut(), protocols)?;
        let (response, sender) = self.exchange(request).await?;
        if response.status() != http::StatusCode::SWITCHING_PROTOCOLS {
            return Err(self.response_error(response, sender).await);
        }
        hyper::upgrade::on(response).await.map(TokioIo::new).map_err(connection_error)
    }
}

/// The bounds on request bodies.
pub(crate) trait RequestBody: Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static {}

impl<B: Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static> RequestBody for B {}

pub(crate) async fn open<B: RequestBody>(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
) -> Result<SendRequest<B>> {
    http1::open(stream).await.map_err(connection_error)
}

pub(crate) fn connection_error(error: hyper::Error) -> Error {
    local_error(format!("lost connection to the server: {}", client::format_error(&error)))
}

static WARNINGS: AtomicUsize = AtomicUsize::new(0);

/// The number of warnings that the server has sent.
pub(crate) fn warnings() -> usize {
    WARNINGS.load(Ordering::Relaxed)
}

/// Prints `Warning` headers, which have the form `299 - "text"`.
fn warn(headers: &HeaderMap) {
    for warning in
        headers.get_all(header::WARNING).iter().filter_map(|value| std::str::from_utf8(value.as_bytes()).ok())
    {
        let text = warning.split_once('"').map_or(warning, |(_, text)| text.trim_end_matches('"'));
        WARNINGS.fetch_add(1, Ordering::Relaxed);
        eprintln!("Warning: {}", text.replace("\\\"", "\"").replace("\\\\", "\\"));
    }
}

fn tls_config(rest_config: &RestConfig) -> Result<ClientConfig> {
    let wrong = |error: &dyn std::error::Error| {
        local_error(format!("invalid certificates in the kubeconfig: {}", client::format_error(error)))
    };
    let identity = rest_config.identity.as_ref().map(|(cert_pem, key_pem)| tls::Identity { cert_pem, key_pem });
    let mut config = match &rest_config.ca {
        _ if rest_config.insecure_skip_tls_verify => tls::unverified().map_err(|error| wrong(&error))?,
        Some(ca) => return Ok(with_http1(tls::trusting(ca, identity).map_err(|error| wrong(&error))?)),
        None if rest_config.server.starts_with("http://") => tls::unverified().map_err(|error| wrong(&error))?,
        None => tls::public(None).map_err(|error| wrong(&error))?,
    };
    if let Some(tls::Identity { cert_pem, key_pem }) = identity {
        let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(cert_pem).collect();
        let key = PrivateKeyDer::from_pem_slice(key_pem).map_err(|error| wrong(&error))?;
        let provider = rustls::crypto::ring::default_provider();
        let certified = CertifiedKey::from_der(chain.map_err(|error| wrong(&error))?, key, &provider);
        let resolver = SingleCertAndKey::from(certified.map_err(|error| wrong(&error))?);
        config.client_auth_cert_resolver = std::sync::Arc::new(resolver);
    }
    Ok(with_http1(config))
}

fn with_http1(mut config: ClientConfig) -> ClientConfig {
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    config
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    #[test]
    fn query_omits_empty_values() {
        assert_eq!(
            with_query("/api/v1/pods", &[("limit", ""), ("labelSelector", "a=b,c")]),
            "/api/v1/pods?labelSelector=a%3Db%2Cc"
        );
        assert_eq!(with_query("/a?b=c", &[("d", "e f")]), "/a?b=c&d=e%20f");
        assert_eq!(with_query("/a?x=2&x=1", &[("d", "e")]), "/a?d=e&x=2&x=1", "words of a command keep their order");
    }

    #[test]
    fn rejects_writes_without_a_name() {
        assert!(is_nameless(&Method::DELETE, "/api/v1/namespaces/a/pods/?dryRun=All"));
        assert!(!is_nameless(&Method::DELETE, "/api/v1/namespaces/a/pods/b"));
        assert!(
            !is_nameless(&Method::POST, "/api/v1/namespaces/a/pods?x=/") && !is_nameless(&Method::GET, "/healthz/")
        );
    }

    #[test]
    fn prepends_the_server_path_prefix() {
        let rest_config = RestConfig { server: "http://127.0.0.1:9/clusters/one/".into(), ..RestConfig::default() };
        let api = ApiClient::new(rest_config, &Args::default()).unwrap();
        assert_eq!(api.server, "http://127.0.0.1:9");
        assert_eq!(api.uri("/api/v1/pods").unwrap(), "/clusters/one/api/v1/pods");
    }

    #[tokio::test]
    async fn uses_the_cluster_proxy_url() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let proxy = Some(format!("http://{}", listener.local_addr().unwrap()));
        let serving = tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut head = Vec::new();
            while !head.ends_with(b"\r\n") {
                head.push(stream.read_u8().await.unwrap());
            }
            String::from_utf8(head).unwrap()
        });
        let rest_config = RestConfig {
            server: "https://api.invalid:6443".into(),
            insecure_skip_tls_verify: true,
            proxy,
            ..RestConfig::default()
        };
        assert!(ApiClient::new(rest_config, &Args::default()).unwrap().json(ApiRequest::get("/a")).await.is_err());
        assert_eq!(serving.await.unwrap(), "CONNECT api.invalid:6443 HTTP/1.1\r\n");
    }

    #[tokio::test]
    async fn reuses_one_connection() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let server = format!("http://{}", listener.local_addr().unwrap());
        let gone = r#"{"kind":"Status","reason":"NotFound","message":"gone"}"#;
        let serving = tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut trace = Vec::new();
            for (status, body) in [("200 OK", r#"{"a":1}"#), ("404 Not Found", gone)] {
                let mut head = Vec::new();
                while !head.ends_with(b"\r\n\r\n") {
                    head.push(stream.read_u8().await.unwrap());
                }
                trace.push(String::from_utf8(head).unwrap());
                let answer = format!("HTTP/1.1 {status}\r\ncontent-length: {}\r\n\r\n{body}", body.len());
                stream.write_all(answer.as_bytes()).await.unwrap();
            }
            trace
        });
        let rest_config = RestConfig { server, authorization: Some("Bearer t".into()), ..RestConfig::default() };
        let api = ApiClient::new(rest_config, &Args::default()).unwrap();
        assert_eq!(api.json(ApiRequest::get("/a")).await.unwrap()["a"], 1);
        assert_eq!(api.optional("/b").await.unwrap(), None);
        let trace = serving.await.unwrap();
        assert!(trace[0].starts_with("GET /a HTTP/1.1\r\n") && trace[1].starts_with("GET /b HTTP/1.1\r\n"));
        assert!(trace.iter().all(|head| head.contains("authorization: Bearer t\r\n")), "{trace:?}");
    }
}
