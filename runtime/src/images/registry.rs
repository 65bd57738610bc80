//! The registry client (OCI distribution-spec), with redirects and retries.

pub(crate) mod fuzz;

mod auth;
mod location;
mod retry;

use self::auth::Challenge;
use self::location::Location;
use self::retry::{response_error, retry_delay};
use super::connect::{Dialer, Io, TransportSecurity};
use super::digest::Digest;
use super::endpoint::{Endpoint, PEERS, split_port};
use super::peer_registry::{ARCHITECTURE_HEADER, MARKS, PeerConnector};
use super::{Auth, ImageError, RegistriesConfig};
use bytes::Bytes;
use http::header::{ACCEPT, AUTHORIZATION, CONTENT_LENGTH, HOST, RANGE, USER_AGENT, WWW_AUTHENTICATE};
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode};
use http_body_util::{BodyExt, Full, LengthLimitError, Limited};
use hyper::body::Incoming;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

const MAX_REDIRECTS: usize = 10;
pub(super) const ATTEMPTS: u32 = 4;
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
const CONTENT_DIGEST: &str = "docker-content-digest";

#[derive(Debug)]
pub(super) struct Client {
    dialer: Dialer,
    pub(super) peers: PeerConnector,
    /// The detected transport security of endpoints that may use plain HTTP.
    security: Mutex<HashMap<String, TransportSecurity>>,
}

/// Requests for one repository, with one identity.
#[derive(Debug)]
pub(super) struct Session<'a> {
    pub client: &'a Client,
    pub endpoint: Endpoint,
    pub repository: String,
    pub auth: Auth,
    /// The value of the Authorization header that the registry accepts.
    pub authorization: Mutex<Option<HeaderValue>>,
    /// The credential marks to send to other nodes.
    pub marks: Option<HeaderValue>,
    /// The maximum attempts per request.
    pub attempts: u32,
    /// Whether the token service may have refused the password. Requests are then not retried.
    pub has_failed_login: AtomicBool,
}

impl Client {
    pub(super) fn new(config: &RegistriesConfig) -> Self {
        Self { dialer: Dialer::new(config), peers: PeerConnector::default(), security: Mutex::default() }
    }

    /// Sends one request on a new connection, to `endpoint` or to a token realm or redirect target that it named.
    async fn send(
        &self,
        endpoint: &Endpoint,
        authority: &str,
        security: TransportSecurity,
        mut request: Request<Full<Bytes>>,
    ) -> Result<Response<Incoming>, ImageError> {
        let stream = self.connect(endpoint, authority, security, &mut request).await?;
        exchange(authority, stream, request).await
    }

    /// Sends a request to the other nodes. These connections authenticate as this node, so only the peer endpoint may
    /// use them, never a registry's redirect.
    async fn send_to_peers(&self, request: Request<Full<Bytes>>) -> Result<Response<Incoming>, ImageError> {
        let connected = self.peers.connect().await;
        let stream =
            connected.map_err(|e| ImageError::Unreachable { host: PEERS.to_owned(), reason: e.to_string() })?;
        exchange(PEERS, Box::new(stream), request).await
    }

    async fn connect(
        &self,
        endpoint: &Endpoint,
        authority: &str,
        security: TransportSecurity,
        request: &mut Request<Full<Bytes>>,
    ) -> Result<Box<dyn Io>, ImageError> {
        let (host, port) = split_port(authority);
        let port = port.unwrap_or(if security == TransportSecurity::Plain { 80 } else { 443 });
        let route = self.dialer.route(host, port, security)?;
        route.adapt(request);
        self.dialer.dial(&route, host, port, security, endpoint).await
    }

    /// Like [`Client::send`], but detects the endpoint's scheme if necessary: TLS first, then plain HTTP.
    async fn send_detecting_scheme(
        &self,
        endpoint: &Endpoint,
        request: &Request<Full<Bytes>>,
    ) -> Result<(Response<Incoming>, TransportSecurity), ImageError> {
        if endpoint.is_peers() {
            return Ok((self.send_to_peers(request.clone()).await?, TransportSecurity::Plain));
        }
        let known = endpoint.security.or_else(|| self.security.lock().get(&endpoint.authority).copied());
        if let Some(security) = known {
            return Ok((self.send(endpoint, &endpoint.authority, security, request.clone()).await?, security));
        }
        let mut outcome = Err(ImageError::Unsupported("a connection without any usable transport".into()));
        for security in [endpoint.https_security(), TransportSecurity::Plain] {
            outcome = self.send(endpoint, &endpoint.authority, security, request.clone()).await.map(|a| (a, security));
            if outcome.is_ok() {
                self.security.lock().insert(endpoint.authority.clone(), security);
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
    match tokio::time::timeout(RESPONSE_TIMEOUT, egress::http1::send(stream, request)).await {
        Ok(response) => response.map_err(|e| failed(e.to_string())),
        Err(_) => Err(failed("timed out waiting for a response".into())),
    }
}

fn headers(pairs: &[(http::HeaderName, &str)]) -> HeaderMap {
    pairs.iter().filter_map(|(name, value)| Some((name.clone(), HeaderValue::from_str(value).ok()?))).collect()
}

/// A request that can be repeated and redirected.
struct RequestTemplate {
    method: Method,
    target: String,
    headers: HeaderMap,
}

impl RequestTemplate {
    fn at(&self, target: &str) -> Result<Request<Full<Bytes>>, ImageError> {
        request(self.method.clone(), target, &self.headers)
    }
}

impl Session<'_> {
    /// The manifest's current digest, or `None` if the registry does not report it. HEAD requests do not count toward
    /// pull rate limits.
    pub(super) async fn digest(&self, path: &str, accept: &[&str]) -> Result<Option<Digest>, ImageError> {
        let pairs: Vec<_> = accept.iter().map(|a| (ACCEPT, *a)).collect();
        let target = self.endpoint.target(&self.repository, path);
        let response = self.request(&self.template(Method::HEAD, target, &pairs)).await?;
        Ok(response.headers().get(CONTENT_DIGEST).and_then(|value| value.to_str().ok()?.parse().ok()))
    }

    /// Whether the registry confirms that this identity can read the blob in this repository.
    pub(super) async fn has_blob(&self, digest: Digest, size: u64) -> bool {
        let target = self.endpoint.target(&self.repository, &format!("blobs/{digest}"));
        let response = match self.request(&self.template(Method::HEAD, target, &[])).await {
            Ok(response) => response,
            Err(error) => {
                tracing::debug!(%digest, %error, "the registry did not confirm access to a stored layer");
                return false;
            }
        };

        // A redirect can end at a login page, or at a web server that responds with 200 to every path.
        let length = response.headers().get(CONTENT_LENGTH).and_then(|value| value.to_str().ok()?.parse::<u64>().ok());
        response.status() == StatusCode::OK && length == Some(size)
    }

    /// GETs a part of the repository, starting at byte offset `from` if given.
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
        self.request(&self.template(Method::GET, target, &pairs)).await
    }

    fn template(&self, method: Method, target: String, pairs: &[(http::HeaderName, &str)]) -> RequestTemplate {
        let mut headers = headers(pairs);
        headers.extend(self.marks.iter().map(|marks| (http::HeaderName::from_static(MARKS), marks.clone())));
        // Only requests to other nodes have marks.
        if self.marks.is_some() {
            headers.insert(ARCHITECTURE_HEADER, HeaderValue::from_static(crate::arch::ARCHITECTURE));
        }
        RequestTemplate { method, target, headers }
    }

    async fn request(&self, template: &RequestTemplate) -> Result<Response<Incoming>, ImageError> {
        let mut attempt = 0;
        loop {
            attempt += 1;
            let result = self.request_once(template).await;
            if self.has_failed_login.load(Ordering::Relaxed) {
                return result;
            }

            let wait = result.as_ref().err().and_then(|error| retry_delay(error, attempt, self.attempts));
            match wait {
                Some(pause) => tokio::time::sleep(pause).await,
                None => return result,
            }
        }
    }

    async fn request_once(&self, template: &RequestTemplate) -> Result<Response<Incoming>, ImageError> {
        let (response, security) = self.send_authorized(template).await?;
        let response = if response.status() == StatusCode::UNAUTHORIZED {
            self.authenticate(&challenges(&response), security).await?;
            self.send_authorized(template).await?.0
        } else {
            response
        };
        let response = self.follow_redirects(response, template, security).await?;
        self.check(response, &template.target).await
    }

    async fn send_authorized(
        &self,
        template: &RequestTemplate,
    ) -> Result<(Response<Incoming>, TransportSecurity), ImageError> {
        let mut request = template.at(&template.target)?;
        if let Some(authorization) = self.authorization.lock().clone() {
            request.headers_mut().insert(AUTHORIZATION, authorization);
        }
        self.client.send_detecting_scheme(&self.endpoint, &request).await
    }

    /// Follows redirects, which are common for blobs. Credentials are not sent to other hosts, nor over a less secure
    /// transport. A target that responds with 401 there gets an anonymous token from its own token service.
    async fn follow_redirects(
        &self,
        mut response: Response<Incoming>,
        template: &RequestTemplate,
        security: TransportSecurity,
    ) -> Result<Response<Incoming>, ImageError> {
        let mut location =
            Location { security, authority: self.endpoint.authority.clone(), target: template.target.clone() };
        let origin = location.clone();

        for _ in 0..MAX_REDIRECTS {
            if !response.status().is_redirection() {
                return Ok(response);
            }

            location = location.redirected(response.headers(), &self.endpoint)?;
            let authority = location.authority.clone();
            let security = location.security;
            let send = async |authorization: Option<HeaderValue>| {
                let mut next = template.at(&location.target)?;
                next.headers_mut().extend(authorization.map(|value| (AUTHORIZATION, value)));
                self.client.send(&self.endpoint, &authority, security, next).await
            };
            let is_own = location.may_get_credentials_of(&origin);
            let own_authorization = || self.authorization.lock().clone().filter(|_| is_own);
            response = send(own_authorization()).await?;
            if response.status() == StatusCode::UNAUTHORIZED {
                let challenges = challenges(&response);
                let authorization = if is_own {
                    self.authenticate(&challenges, security).await?;
                    own_authorization()
                } else {
                    Some(self.anonymous_authorization(&challenges, &authority, security).await?)
                };
                response = send(authorization).await?;
            }
        }
        Err(ImageError::Unsupported(format!("more than {MAX_REDIRECTS} redirects from {}", self.endpoint.authority)))
    }

    async fn check(&self, response: Response<Incoming>, target: &str) -> Result<Response<Incoming>, ImageError> {
        let status = response.status();
        if status.is_success() || status == StatusCode::RANGE_NOT_SATISFIABLE {
            return Ok(response);
        }
        let name = format!("{}/{}", self.endpoint.authority, self.repository);
        Err(match status {
            StatusCode::NOT_FOUND => ImageError::NotFound(name),
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => ImageError::Unauthorized(name),
            _ => response_error(response, &self.endpoint.authority, target).await,
        })
    }
}

fn challenges(response: &Response<Incoming>) -> Vec<Challenge> {
    let values = response.headers().get_all(WWW_AUTHENTICATE).iter();
    values.filter_map(|value| Challenge::parse(&String::from_utf8_lossy(value.as_bytes()))).collect()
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

/// Reads a whole body. Returns `None` if it has more than `limit` bytes.
pub(super) async fn read_body(response: Response<Incoming>, limit: usize) -> Result<Option<Bytes>, ImageError> {
    let body = tokio::time::timeout(RESPONSE_TIMEOUT, Limited::new(response.into_body(), limit).collect());
    let failed = |reason: String| ImageError::Unreachable { host: "registry".into(), reason };
    match body.await {
        Ok(Ok(body)) => Ok(Some(body.to_bytes())),
        Ok(Err(error)) if error.is::<LengthLimitError>() => Ok(None),
        Ok(Err(error)) => Err(failed(error.to_string())),
        Err(_) => Err(failed("timed out reading the response body".into())),
    }
}
