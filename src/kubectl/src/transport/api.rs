//! Requests to the API server: one HTTP/1.1 connection, used again for each request that has its answer; what streams (logs,
//! watches, terminals) has one of its own.

mod address;
mod stream;

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use client::{DialError, Dialer, tls};
use egress::http1::{self, SendRequest};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, Uri, header};
use http_body_util::{BodyExt, Full};
use hyper::body::{Body, Incoming};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use rustls::ClientConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncWrite};

use self::address::Address;
use self::stream::Stream;
use crate::cli::flags::Args;
use crate::configuration::kubeconfig::Place;
use crate::error::{Error, Result, told};
use crate::transport::verbose::requests::Asked;
use crate::transport::websocket;

pub(crate) use stream::Lines;

pub(crate) const JSON: &str = "application/json";
pub(crate) const MERGE: &str = "application/merge-patch+json";
pub(crate) const STRATEGIC: &str = "application/strategic-merge-patch+json";
pub(crate) const JSON_PATCH: &str = "application/json-patch+json";
pub(crate) const APPLY: &str = "application/apply-patch+yaml";
pub(crate) const TABLE: &str = "application/json;as=Table;v=v1;g=meta.k8s.io,application/json";
/// Names and labels alone.
pub(crate) const HEADS: &str = "application/json;as=PartialObjectMetadataList;v=v1;g=meta.k8s.io,application/json";
pub(crate) const DISCOVERY: &str =
    "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList,application/json";

type BoxError = Box<dyn std::error::Error + Send + Sync>;

const WRONG_PATIENCE: &str = "Invalid timeout value. Timeout must be a single integer in seconds, or an integer followed by a \
                              corresponding time unit (e.g. 1s | 2m | 3h)";
const PLAIN: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');

type Sender = SendRequest<Full<Bytes>>;
/// A connection for requests of others, whose bodies are passed on as they come.
pub(crate) type Relay = SendRequest<Incoming>;

/// A cluster, as one user sees it.
pub(crate) struct Api {
    pub(crate) namespace: String,
    /// Scheme, host and port.
    pub(crate) server: String,
    /// Before all paths: clusters behind others have one.
    prefix: String,
    dialer: Dialer,
    headers: HeaderMap,
    patience: Option<Duration>,
    idle: Mutex<Option<Sender>>,
}

/// One request.
pub(crate) struct Call {
    method: Method,
    path: String,
    accept: &'static str,
    content: &'static str,
    body: Bytes,
}

impl Call {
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

    /// `form` is one of the content types above.
    pub(crate) fn patch(path: impl Into<String>, form: &'static str, body: &Value) -> Self {
        Self { content: form, ..Self::with(Method::PATCH, path, body) }
    }

    pub(crate) fn accept(self, accept: &'static str) -> Self {
        Self { accept, ..self }
    }
}

/// Adds what has a value to a path. Names come in order, as in requests of programs in Go.
pub(crate) fn with_query(path: &str, pairs: &[(&str, &str)]) -> String {
    let (path, known) = path.split_once('?').unwrap_or((path, ""));
    let mut all: Vec<String> = known.split('&').filter(|pair| !pair.is_empty()).map(str::to_owned).collect();
    let given = pairs.iter().filter(|(_, value)| !value.is_empty());
    all.extend(given.map(|(name, value)| format!("{name}={}", utf8_percent_encode(value, PLAIN))));
    all.sort_by(|a, b| a.split('=').next().cmp(&b.split('=').next()));
    if all.is_empty() { path.to_owned() } else { format!("{path}?{}", all.join("&")) }
}

/// Whether somebody would change an object without a name: its path is that of all objects of the kind.
fn is_nameless(method: &Method, path: &str) -> bool {
    *method != Method::GET && path.split('?').next().is_some_and(|path| path.ends_with('/'))
}

pub(crate) fn nameless() -> Error {
    told("resource name may not be empty")
}

/// One segment of a path.
pub(crate) fn segment(name: &str) -> String {
    utf8_percent_encode(name, PLAIN).to_string()
}

impl Api {
    pub(crate) fn new(place: Place, args: &Args) -> Result<Self> {
        let Address { server, host, prefix, authorization } = Address::of(&place.server)?;
        let mut headers = HeaderMap::new();
        let mut add = |name: &'static str, value: &str| -> Result<()> {
            let mut value = HeaderValue::try_from(value).map_err(|_| told(format!("{name} cannot have this value")))?;
            value.set_sensitive(name == "authorization");
            headers.append(name, value);
            Ok(())
        };
        add("host", &host)?;
        add("user-agent", concat!("kubectl/rk-", env!("CARGO_PKG_VERSION")))?;
        if let Some(authorization) = authorization.as_ref().or(place.authorization.as_ref()) {
            add("authorization", authorization)?;
        }
        for (name, value) in &place.acts_as {
            let wrong = || told(format!("{name} cannot have this value"));
            let value = HeaderValue::try_from(value.as_str()).map_err(|_| wrong())?;
            headers.append(HeaderName::try_from(name.as_str()).map_err(|_| wrong())?, value);
        }
        let mut dialer = Dialer::new(trust(&place)?).or_by_proxy();
        if let Some(proxy) = place.proxy.as_ref().filter(|_| server.starts_with("https://")) {
            dialer = dialer.by(proxy);
        }
        if let Some(name) = &place.server_name {
            dialer = dialer.to(name).ok_or_else(|| told(format!("{name:?} is no name of a server")))?;
        }
        Ok(Self {
            prefix,
            server,
            dialer,
            headers,
            patience: args.span("request-timeout").map_err(|_| told(WRONG_PATIENCE))?,
            idle: Mutex::default(),
            namespace: place.namespace,
        })
    }

    async fn connect<B: Sent>(&self) -> Result<SendRequest<B>> {
        // Ways by proxies make these large.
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
            DialError::Io(cause) => told(format!("Unable to connect to the server {host}: {cause}")),
            other => told(format!("Unable to connect to the server {host}: {other}")),
        }
    }

    /// The connection that waits, or a new one.
    async fn sender(&self) -> Result<Sender> {
        let idle = self.idle.lock().unwrap_or_else(PoisonError::into_inner).take();
        if let Some(mut idle) = idle
            && idle.ready().await.is_ok()
        {
            return Ok(idle);
        }
        let mut sender = self.connect().await?;
        sender.ready().await.map_err(broken)?;
        Ok(sender)
    }

    /// Asks at `path` what somebody else wants to know, in this user's name. `line` is used again as long as it holds.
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
            // Who says who he is, or by which program he asks, is taken at his word.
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
        sender.ready().await.map_err(broken)?;
        let response = sender.send_request(request).await.map_err(broken)?;
        *line = Some(sender);
        Ok(response)
    }

    fn keep(&self, sender: Sender) {
        *self.idle.lock().unwrap_or_else(PoisonError::into_inner) = Some(sender);
    }

    async fn exchange(&self, request: Request<Full<Bytes>>) -> Result<(Response<Incoming>, Sender)> {
        let asked = Asked::begin(&self.server, &request);
        let answered = self.answer(request).await;
        asked.end(answered.as_ref().ok().map(|(response, _)| response));
        let (response, sender) = answered?;
        warn(response.headers());
        Ok((response, sender))
    }

    async fn answer(&self, request: Request<Full<Bytes>>) -> Result<(Response<Incoming>, Sender)> {
        let mut sender = self.sender().await?;
        let answer = sender.send_request(request);
        let response = match self.patience {
            Some(patience) => {
                let late = |_| told(format!("the server has not answered within {patience:?} (--request-timeout)"));
                tokio::time::timeout(patience, answer).await.map_err(late)?
            }
            None => answer.await,
        };
        Ok((response.map_err(broken)?, sender))
    }

    async fn send(&self, call: Call) -> Result<(Response<Incoming>, Sender)> {
        let Call { method, path, accept, content, body } = call;
        if is_nameless(&method, &path) {
            return Err(nameless());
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
        Err(self.refused(response, sender).await)
    }

    fn uri(&self, path: &str) -> Result<Uri> {
        format!("{}{path}", self.prefix).parse().map_err(|_| told(format!("{path:?} is no path of the API")))
    }

    async fn refused(&self, response: Response<Incoming>, sender: Sender) -> Error {
        let code = response.status().as_u16();
        match response.into_body().collect().await {
            Ok(body) => {
                self.keep(sender);
                Error::of(code, &body.to_bytes())
            }
            Err(error) => broken(error),
        }
    }

    /// The whole answer.
    pub(crate) async fn bytes(&self, call: Call) -> Result<Bytes> {
        let (response, sender) = self.send(call).await?;
        let body = response.into_body().collect().await.map_err(broken)?.to_bytes();
        self.keep(sender);
        Ok(body)
    }

    pub(crate) async fn json(&self, call: Call) -> Result<Value> {
        self.with_status(call).await.map(|(_, answer)| answer)
    }

    /// With the status, which says whether an object is new.
    pub(crate) async fn with_status(&self, call: Call) -> Result<(u16, Value)> {
        let (response, sender) = self.send(call).await?;
        let status = response.status().as_u16();
        let body = response.into_body().collect().await.map_err(broken)?.to_bytes();
        self.keep(sender);
        Ok((status, serde_json::from_slice(&body)?))
    }

    /// `None`: there is no such object.
    pub(crate) async fn optional(&self, path: &str) -> Result<Option<Value>> {
        match self.json(Call::get(path)).await {
            Ok(object) => Ok(Some(object)),
            Err(error) if error.is(404) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// An answer that comes little by little.
    pub(crate) async fn stream(&self, call: Call) -> Result<Stream> {
        let (response, sender) = self.send(call).await?;
        Ok(Stream { body: response.into_body(), _sender: sender })
    }

    /// A WebSocket with one of these protocols.
    pub(crate) async fn upgrade(&self, path: &str, protocols: &'static str) -> Result<TokioIo<Upgraded>> {
        let mut request = Request::new(Full::new(Bytes::new()));
        *request.uri_mut() = self.uri(path)?;
        request.headers_mut().extend(self.headers.clone());
        websocket::ask(request.headers_mut(), protocols)?;
        let (response, sender) = self.exchange(request).await?;
        if response.status() != http::StatusCode::SWITCHING_PROTOCOLS {
            return Err(self.refused(response, sender).await);
        }
        hyper::upgrade::on(response).await.map(TokioIo::new).map_err(broken)
    }
}

/// Bodies of requests.
pub(crate) trait Sent: Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static {}

impl<B: Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static> Sent for B {}

pub(crate) async fn open<B: Sent>(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
) -> Result<SendRequest<B>> {
    http1::open(stream).await.map_err(broken)
}

pub(crate) fn broken(error: hyper::Error) -> Error {
    told(format!("the connection to the server broke off: {}", client::chain(&error)))
}

static WARNINGS: AtomicUsize = AtomicUsize::new(0);

/// How many the server has sent.
pub(crate) fn warnings() -> usize {
    WARNINGS.load(Ordering::Relaxed)
}

/// `299 - "text"`.
fn warn(headers: &HeaderMap) {
    for warning in
        headers.get_all(header::WARNING).iter().filter_map(|value| std::str::from_utf8(value.as_bytes()).ok())
    {
        let text = warning.split_once('"').map_or(warning, |(_, text)| text.trim_end_matches('"'));
        WARNINGS.fetch_add(1, Ordering::Relaxed);
        eprintln!("Warning: {}", text.replace("\\\"", "\"").replace("\\\\", "\\"));
    }
}

fn trust(place: &Place) -> Result<ClientConfig> {
    let wrong =
        |error: &dyn std::error::Error| told(format!("the kubeconfig's certificates: {}", client::chain(error)));
    let identity = place.identity.as_ref().map(|(cert_pem, key_pem)| tls::Identity { cert_pem, key_pem });
    let mut config = match &place.ca {
        _ if place.any_server => tls::unverified().map_err(|error| wrong(&error))?,
        Some(ca) => return Ok(with_http1(tls::trusting(ca, identity).map_err(|error| wrong(&error))?)),
        None if place.server.starts_with("http://") => tls::unverified().map_err(|error| wrong(&error))?,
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
    fn queries_hold_what_has_a_value() {
        assert_eq!(
            with_query("/api/v1/pods", &[("limit", ""), ("labelSelector", "a=b,c")]),
            "/api/v1/pods?labelSelector=a%3Db%2Cc"
        );
        assert_eq!(with_query("/a?b=c", &[("d", "e f")]), "/a?b=c&d=e%20f");
        assert_eq!(with_query("/a?x=2&x=1", &[("d", "e")]), "/a?d=e&x=2&x=1", "words of a command keep their order");
    }

    #[test]
    fn nothing_is_changed_without_a_name() {
        assert!(is_nameless(&Method::DELETE, "/api/v1/namespaces/a/pods/?dryRun=All"));
        assert!(!is_nameless(&Method::DELETE, "/api/v1/namespaces/a/pods/b"));
        assert!(
            !is_nameless(&Method::POST, "/api/v1/namespaces/a/pods?x=/") && !is_nameless(&Method::GET, "/healthz/")
        );
    }

    #[test]
    fn a_server_below_a_path_is_called_there() {
        let place = Place { server: "http://127.0.0.1:9/clusters/one/".into(), ..Place::default() };
        let api = Api::new(place, &Args::default()).unwrap();
        assert_eq!(api.server, "http://127.0.0.1:9");
        assert_eq!(api.uri("/api/v1/pods").unwrap(), "/clusters/one/api/v1/pods");
    }

    #[tokio::test]
    async fn a_clusters_proxy_is_asked_for_the_way() {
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
        let place = Place { server: "https://api.invalid:6443".into(), any_server: true, proxy, ..Place::default() };
        assert!(Api::new(place, &Args::default()).unwrap().json(Call::get("/a")).await.is_err());
        assert_eq!(serving.await.unwrap(), "CONNECT api.invalid:6443 HTTP/1.1\r\n");
    }

    #[tokio::test]
    async fn one_connection_serves_request_after_request() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let server = format!("http://{}", listener.local_addr().unwrap());
        let gone = r#"{"kind":"Status","reason":"NotFound","message":"gone"}"#;
        let serving = tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut asked = Vec::new();
            for (status, body) in [("200 OK", r#"{"a":1}"#), ("404 Not Found", gone)] {
                let mut head = Vec::new();
                while !head.ends_with(b"\r\n\r\n") {
                    head.push(stream.read_u8().await.unwrap());
                }
                asked.push(String::from_utf8(head).unwrap());
                let answer = format!("HTTP/1.1 {status}\r\ncontent-length: {}\r\n\r\n{body}", body.len());
                stream.write_all(answer.as_bytes()).await.unwrap();
            }
            asked
        });
        let place = Place { server, authorization: Some("Bearer t".into()), ..Place::default() };
        let api = Api::new(place, &Args::default()).unwrap();
        assert_eq!(api.json(Call::get("/a")).await.unwrap()["a"], 1);
        assert_eq!(api.optional("/b").await.unwrap(), None);
        let asked = serving.await.unwrap();
        assert!(asked[0].starts_with("GET /a HTTP/1.1\r\n") && asked[1].starts_with("GET /b HTTP/1.1\r\n"));
        assert!(asked.iter().all(|head| head.contains("authorization: Bearer t\r\n")), "{asked:?}");
    }
}
