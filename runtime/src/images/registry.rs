//! The registry protocol (OCI distribution-spec): requests with redirects and retries.

mod proof;
mod trouble;

use self::proof::Challenge;
use self::trouble::{pause, trouble};
use super::connect::{Dialer, Io, Security};
use super::endpoint::{Endpoint, PEERS, split_port};
use super::share::{Known, MARKS};
use super::{Auth, ImageError, RegistriesConfig};
use crate::link::lock;
use bytes::Bytes;
use http::header::{ACCEPT, AUTHORIZATION, HOST, LOCATION, RANGE, USER_AGENT, WWW_AUTHENTICATE};
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Uri};
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use std::collections::HashMap;
use std::sync::Mutex;
use std::time::Duration;

const REDIRECTS: usize = 10;
pub(super) const ATTEMPTS: u32 = 4;
const ANSWER_PATIENCE: Duration = Duration::from_secs(60);
const CONTENT_DIGEST: &str = "docker-content-digest";

#[derive(Debug)]
pub(super) struct Client {
    dialer: Dialer,
    pub(super) peers: Known,
    /// What was found out about open endpoints.
    security: Mutex<HashMap<String, Security>>,
}

/// Requests for one repository, with one identity.
#[derive(Debug)]
pub(super) struct Session<'a> {
    pub client: &'a Client,
    pub endpoint: Endpoint,
    pub repository: String,
    pub auth: Auth,
    /// The value of the Authorization header that the registry accepts.
    pub proof: Mutex<Option<HeaderValue>>,
    /// For whom it is, where other nodes are asked.
    pub marks: Option<HeaderValue>,
    /// How often each request may be tried.
    pub attempts: u32,
}

impl Client {
    pub(super) fn new(config: &RegistriesConfig) -> Self {
        Self { dialer: Dialer::new(config), peers: Known::default(), security: Mutex::default() }
    }

    /// Sends one request on a connection of its own.
    async fn send(
        &self,
        authority: &str,
        security: Security,
        mut request: Request<Full<Bytes>>,
    ) -> Result<Response<Incoming>, ImageError> {
        let stream = self.connect(authority, security, &mut request).await?;
        exchange(authority, stream, request).await
    }

    /// The same to the other nodes. These connections bear this node's name: only the endpoint leads here, and no answer of a
    /// registry, which may name any host.
    async fn send_to_peers(&self, request: Request<Full<Bytes>>) -> Result<Response<Incoming>, ImageError> {
        let connected = self.peers.connect().await;
        let stream =
            connected.map_err(|e| ImageError::Unreachable { host: PEERS.to_owned(), reason: e.to_string() })?;
        exchange(PEERS, Box::new(stream), request).await
    }

    async fn connect(
        &self,
        authority: &str,
        security: Security,
        request: &mut Request<Full<Bytes>>,
    ) -> Result<Box<dyn Io>, ImageError> {
        let (host, port) = split_port(authority);
        let port = port.unwrap_or(if security == Security::Plain { 80 } else { 443 });
        let route = self.dialer.route(host, port, security)?;
        route.adapt(request);
        self.dialer.dial(&route, host, port, security).await
    }

    /// As [`Client::send`], to an endpoint whose scheme may have to be found out: TLS first, then plain.
    async fn send_open(
        &self,
        endpoint: &Endpoint,
        request: &Request<Full<Bytes>>,
    ) -> Result<(Response<Incoming>, Security), ImageError> {
        if endpoint.is_peers() {
            return Ok((self.send_to_peers(request.clone()).await?, Security::Plain));
        }
        let known = endpoint.security.or_else(|| lock(&self.security).get(&endpoint.authority).copied());
        if let Some(security) = known {
            return Ok((self.send(&endpoint.authority, security, request.clone()).await?, security));
        }
        let first = if endpoint.insecure { Security::Unverified } else { Security::Verified };
        let mut outcome = Err(ImageError::Unsupported("no way to connect".into()));
        for security in [first, Security::Plain] {
            outcome = self.send(&endpoint.authority, security, request.clone()).await.map(|a| (a, security));
            if outcome.is_ok() {
                lock(&self.security).insert(endpoint.authority.clone(), security);
                break;
            }
        }
        outcome
    }
}

async fn exchange(
    authority: &str,
    stream: Box<dyn Io>,
    mut request: Request<Full<Bytes>>,
) -> Result<Response<Incoming>, ImageError> {
    let failed = |reason: String| ImageError::Unreachable { host: authority.to_owned(), reason };
    let host = HeaderValue::from_str(authority).map_err(|e| failed(e.to_string()))?;
    request.headers_mut().insert(HOST, host);
    request.headers_mut().insert(USER_AGENT, HeaderValue::from_static("rk"));
    match tokio::time::timeout(ANSWER_PATIENCE, egress::http1::send(stream, request)).await {
        Ok(answer) => answer.map_err(|e| failed(e.to_string())),
        Err(_) => Err(failed("no answer in time".into())),
    }
}

fn headers(pairs: &[(http::HeaderName, &str)]) -> HeaderMap {
    pairs.iter().filter_map(|(name, value)| Some((name.clone(), HeaderValue::from_str(value).ok()?))).collect()
}

/// What is asked of a registry.
struct Wanted {
    method: Method,
    target: String,
    headers: HeaderMap,
}

impl Wanted {
    fn at(&self, target: &str) -> Result<Request<Full<Bytes>>, ImageError> {
        request(self.method.clone(), target, &self.headers)
    }
}

impl Session<'_> {
    /// The digest of a manifest, as the registry has it now; `None`: it does not say. Registries that count pulls do not
    /// count this.
    pub(super) async fn digest(&self, path: &str, accept: &[&str]) -> Result<Option<String>, ImageError> {
        let pairs: Vec<_> = accept.iter().map(|a| (ACCEPT, *a)).collect();
        let target = self.endpoint.target(&self.repository, path);
        let answer = self.request(&self.wanted(Method::HEAD, target, &pairs)).await?;
        Ok(answer.headers().get(CONTENT_DIGEST).and_then(|value| value.to_str().ok()).map(str::to_owned))
    }

    /// GETs a part of the repository; `from`: only the bytes from there on.
    pub(super) async fn get(
        &self,
        path: &str,
        accept: &[&str],
        from: Option<u64>,
    ) -> Result<Response<Incoming>, ImageError> {
        let mut pairs: Vec<(http::HeaderName, &str)> = accept.iter().map(|a| (ACCEPT, *a)).collect();
        let range = from.map(|from| format!("bytes={from}-"));
        pairs.extend(range.iter().map(|range| (RANGE, range.as_str())));
        let target = self.endpoint.target(&self.repository, path);
        self.request(&self.wanted(Method::GET, target, &pairs)).await
    }

    fn wanted(&self, method: Method, target: String, pairs: &[(http::HeaderName, &str)]) -> Wanted {
        let mut headers = headers(pairs);
        headers.extend(self.marks.iter().map(|marks| (http::HeaderName::from_static(MARKS), marks.clone())));
        Wanted { method, target, headers }
    }

    async fn request(&self, wanted: &Wanted) -> Result<Response<Incoming>, ImageError> {
        let mut attempt = 0;
        loop {
            attempt += 1;
            let result = self.request_once(wanted).await;
            let wait = result.as_ref().err().and_then(|error| pause(error, attempt, self.attempts));
            match wait {
                Some(pause) => tokio::time::sleep(pause).await,
                None => return result,
            }
        }
    }

    async fn request_once(&self, wanted: &Wanted) -> Result<Response<Incoming>, ImageError> {
        let (answer, security) = self.ask(wanted).await?;
        let answer = if answer.status() == StatusCode::UNAUTHORIZED {
            let challenge = answer.headers().get_all(WWW_AUTHENTICATE).iter().filter_map(|v| v.to_str().ok());
            let challenges: Vec<Challenge> = challenge.filter_map(Challenge::parse).collect();
            self.prove(&challenges, security).await?;
            self.ask(wanted).await?.0
        } else {
            answer
        };
        let answer = self.follow(answer, wanted, security).await?;
        self.check(answer, &wanted.target).await
    }

    async fn ask(&self, wanted: &Wanted) -> Result<(Response<Incoming>, Security), ImageError> {
        let mut request = wanted.at(&wanted.target)?;
        if let Some(proof) = lock(&self.proof).clone() {
            request.headers_mut().insert(AUTHORIZATION, proof);
        }
        self.client.send_open(&self.endpoint, &request).await
    }

    /// Blobs often lie elsewhere; what proves us to the registry is not shown to others, nor on a line that is less safe
    /// than the one it was asked for on.
    async fn follow(
        &self,
        mut answer: Response<Incoming>,
        wanted: &Wanted,
        mut security: Security,
    ) -> Result<Response<Incoming>, ImageError> {
        let asked = security;
        let mut authority = self.endpoint.authority.clone();
        let mut place = wanted.target.clone();
        for _ in 0..REDIRECTS {
            if !answer.status().is_redirection() {
                return Ok(answer);
            }
            let location = answer.headers().get(LOCATION).and_then(|l| l.to_str().ok()).unwrap_or_default();
            let uri: Uri = location.parse().map_err(|_| ImageError::Malformed {
                what: format!("redirection from {authority}{place}"),
                reason: "it leads to no URL".to_owned(),
            })?;
            if let Some(other) = uri.authority() {
                security = match uri.scheme_str() {
                    Some("http") => Security::Plain,
                    _ if security == Security::Unverified && other.as_str() == authority => security,
                    _ => Security::Verified,
                };
                authority = other.to_string();
            }
            place = uri.path_and_query().map_or_else(|| "/".to_owned(), ToString::to_string);
            let mut next = wanted.at(&place)?;
            if authority == self.endpoint.authority
                && (security == asked || security == Security::Verified)
                && let Some(proof) = lock(&self.proof).clone()
            {
                next.headers_mut().insert(AUTHORIZATION, proof);
            }
            answer = self.client.send(&authority, security, next).await?;
        }
        Err(ImageError::Unsupported(format!("more than {REDIRECTS} redirections from {}", self.endpoint.authority)))
    }

    async fn check(&self, answer: Response<Incoming>, target: &str) -> Result<Response<Incoming>, ImageError> {
        let status = answer.status();
        if status.is_success() || status == StatusCode::RANGE_NOT_SATISFIABLE {
            return Ok(answer);
        }
        let name = format!("{}/{}", self.endpoint.authority, self.repository);
        Err(match status {
            StatusCode::NOT_FOUND => ImageError::NotFound(name),
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => ImageError::Unauthorized(name),
            _ => trouble(answer, &self.endpoint.authority, target).await,
        })
    }
}

fn request(method: Method, target: &str, headers: &HeaderMap) -> Result<Request<Full<Bytes>>, ImageError> {
    let mut request = Request::builder()
        .method(method)
        .uri(target)
        .body(Full::default())
        .map_err(|e| ImageError::Malformed { what: format!("request for {target}"), reason: e.to_string() })?;
    request.headers_mut().extend(headers.clone());
    Ok(request)
}

/// A whole small body.
pub(super) async fn read_body(answer: Response<Incoming>, limit: usize) -> Result<Bytes, ImageError> {
    let body = tokio::time::timeout(ANSWER_PATIENCE, Limited::new(answer.into_body(), limit).collect());
    let failed = |reason: String| ImageError::Unreachable { host: "registry".into(), reason };
    match body.await {
        Ok(Ok(body)) => Ok(body.to_bytes()),
        Ok(Err(error)) => Err(failed(error.to_string())),
        Err(_) => Err(failed("its answer stopped midway".into())),
    }
}
