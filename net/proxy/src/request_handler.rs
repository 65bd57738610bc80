//! Handles one HTTP request: finds its route, applies the route's checks and forwards it to a backend.
//!
//! A request is retried on another endpoint only if none of it was sent, or if it is idempotent, has no body, and a
//! pooled connection was closed under it.

mod access_checks;
mod error_pages;
mod external_auth;
mod session_affinity;
mod target;

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use http::header::{self, HeaderName, HeaderValue};
use http::request::Parts;
use http::uri::PathAndQuery;
use http::{HeaderMap, Request, Response, StatusCode, Version};
use http_body::Body as _;
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use tokio::time::timeout;

use self::error_pages::ErrorPageRequest;
use self::external_auth::AuthGrant;
use self::session_affinity::Session;
use self::target::RequestTarget;
use super::active_config::{ActiveConfig, Backend};
use super::backend_tls::BackendTlsClient;
use super::body::{self, Body, Download, Upload, UploadProgress};
use super::early_response::{self, ClientConnection, LocalResponse, RequestInfo};
use super::headers::{self, value};
use super::match_budget::TooLong;
use super::match_conditions::MatchRequest;
use super::mirror::MirrorSinks;
use super::pool::{ConnectTarget, Pool, PooledConnection};
use super::router::CompiledRoute;
use super::serve::{ConnectionPermit, ProxyState, RequestPermits};
use super::table::{Mirror, Options, Protocol, Retry};
use super::{client_certificates, path};

/// The size limit of the headers of a request to a backend, including those that its route adds.
const MAX_REQUEST_HEADERS: usize = 64 << 10;
/// The size limit of the headers of a response to a client, including those that its route adds.
const MAX_RESPONSE_HEADERS: usize = 96 << 10;

/// Why there is no backend response. Clients get no further detail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ProxyFailure {
    /// No endpoint is ready.
    NotReady,
    Unreachable,
    Broken,
    Timeout,
    TooLarge,
    Malformed,
    TooLong,
    RequestHeadersTooLarge,
    ResponseHeadersTooLarge,
    /// The route's backend does not exist.
    Missing,
}

impl From<ProxyFailure> for LocalResponse {
    fn from(failure: ProxyFailure) -> Self {
        let (status, text) = match failure {
            ProxyFailure::NotReady => {
                (StatusCode::SERVICE_UNAVAILABLE, "no endpoint is ready to serve this request: try again later\n")
            }
            ProxyFailure::Unreachable => (StatusCode::BAD_GATEWAY, "cannot connect to the backend\n"),
            ProxyFailure::Broken => (StatusCode::BAD_GATEWAY, "the backend closed the connection unexpectedly\n"),
            ProxyFailure::Timeout => (StatusCode::GATEWAY_TIMEOUT, "timed out waiting for the backend\n"),
            ProxyFailure::TooLarge => (StatusCode::PAYLOAD_TOO_LARGE, "the request body is too large\n"),
            ProxyFailure::Missing => (StatusCode::INTERNAL_SERVER_ERROR, "the backend of this route does not exist\n"),
            ProxyFailure::Malformed => (StatusCode::BAD_REQUEST, "malformed request\n"),
            ProxyFailure::TooLong => (StatusCode::URI_TOO_LONG, "the URL is too long for this route\n"),
            ProxyFailure::RequestHeadersTooLarge => {
                (StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE, "the request headers for the backend are too large\n")
            }
            ProxyFailure::ResponseHeadersTooLarge => (StatusCode::BAD_GATEWAY, "the response headers are too large\n"),
        };
        Self::new(status, text)
    }
}

/// State shared by all attempts of a request.
struct AttemptContext<'a> {
    options: &'a Options,
    protocol: Protocol,
    trust: Option<&'a Arc<BackendTlsClient>>,
    sent: Arc<UploadProgress>,
    /// A copy of the request head, if the request may be retried.
    retry_head: Option<Parts>,
}

impl AttemptContext<'_> {
    fn retry_request(&self) -> Option<Box<Request<Body>>> {
        self.retry_head.clone().map(|head| Box::new(Request::from_parts(head, body::empty())))
    }
}

enum AttemptError {
    /// Nothing was sent, so another endpoint can be tried.
    NotSent(Box<Request<Body>>),
    Failed(ProxyFailure),
}

/// The routes selected for a request.
struct RouteMatch {
    /// The route whose access checks and filters apply.
    entry: Arc<CompiledRoute>,
    /// The route whose backend is used: the same route, or its canary.
    target_entry: Arc<CompiledRoute>,
}

fn find<B>(
    live: &ActiveConfig,
    target: &RequestTarget,
    request: &Request<B>,
    visitor: &ClientConnection,
) -> Result<Option<RouteMatch>, TooLong> {
    let headers = request.headers();
    let question = MatchRequest {
        host: &target.name,
        path: &path::for_matching(&target.path),
        port: visitor.port,
        listen_address: visitor.listen_address,
        client: early_response::client_address(visitor, headers).ip().to_canonical(),
        secure: visitor.secure,
        method: request.method().as_str(),
        headers,
        query: target.query.as_deref(),
    };
    let Some(entry) = live.router.find(&question)? else { return Ok(None) };
    let header = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
    let target_entry = entry.choose(header, |name| headers::cookie(headers, name), rand::random());
    // Weighted backends of one object have their own filters. A canary from another object supplies only pods and
    // session affinity, and must not bypass the main route's checks.
    let entry = if target_entry.route.part.is_some() { &target_entry } else { entry };
    Ok(Some(RouteMatch { entry: Arc::clone(entry), target_entry }))
}

impl ProxyState {
    pub(crate) async fn answer(
        &self,
        request: Request<Incoming>,
        visitor: ClientConnection,
        turn: ConnectionPermit,
    ) -> Response<Body> {
        let began = Instant::now();
        let live = self.live.load_full();
        let Some(target) = RequestTarget::from_request(&request) else {
            return text_response(ProxyFailure::Malformed.into());
        };
        if let Some(text) = live.http_challenges.get(&target.path).filter(|_| !visitor.secure) {
            return Response::new(body::text(text.clone()));
        }
        let refuse = |status: StatusCode, text| {
            self.metrics.count("", status.as_u16(), began.elapsed());
            text_response(LocalResponse::new(status, text))
        };
        let found = find(&live, &target, &request, &visitor);
        let is_gateways = |route_match: &RouteMatch| route_match.entry.route.conditions.gateway.is_some();
        let may_be_mistaken = found.as_ref().is_ok_and(|route_match| route_match.as_ref().is_none_or(is_gateways));
        if may_be_mistaken && live.listeners.is_misdirected(&visitor, &target.name) {
            return refuse(StatusCode::MISDIRECTED_REQUEST, client_certificates::MISDIRECTED);
        }
        let route_match = match found {
            Ok(Some(route_match)) => route_match,
            Ok(None) => return refuse(StatusCode::NOT_FOUND, "no route matches this host and path\n"),
            Err(TooLong) => {
                return refuse(
                    StatusCode::URI_TOO_LONG,
                    "the request is too long to match against this host's regular expressions\n",
                );
            }
        };
        // The header need not be trusted here: a client that forges it affects only itself.
        let is_secure = visitor.secure || early_response::is_forwarded_https(request.headers());
        let mut response = self.on_route(&live, &route_match, target, request, visitor, turn).await;
        if headers::size(response.headers()) > MAX_RESPONSE_HEADERS {
            response = text_response(ProxyFailure::ResponseHeadersTooLarge.into());
        }
        if !is_secure {
            // HSTS must only be sent over TLS (RFC 6797 section 7.2), even if the backend set the header.
            response.headers_mut().remove(header::STRICT_TRANSPORT_SECURITY);
        }
        self.metrics.count(&route_match.target_entry.route.owner, response.status().as_u16(), began.elapsed());
        response
    }

    async fn on_route(
        &self,
        live: &ActiveConfig,
        route_match: &RouteMatch,
        target: RequestTarget,
        mut request: Request<Incoming>,
        visitor: ClientConnection,
        turn: ConnectionPermit,
    ) -> Response<Body> {
        let entry = &*route_match.entry;
        let options = &entry.route.options;
        let whole = target.with_query(&target.path);
        let moved =
            options.elsewhere.as_ref().map_or(Ok(None), |_| entry.rewritten(&path::merge_slashes(&target.path)));
        let Ok(moved) = moved else { return text_response(ProxyFailure::TooLong.into()) };
        let moved = moved.map(|path| target.with_query(&path));
        let request_info = RequestInfo {
            method: request.method(),
            headers: request.headers(),
            host: target.host.to_str().unwrap_or_default(),
            path: &target.path,
            target: &whole,
            rewritten: moved.as_deref().unwrap_or(&whole),
            visitor: &visitor,
        };
        let ticket = match self.admit(live, entry, &request_info) {
            Ok(ticket) => ticket,
            Err(refusal) => return text_response(refusal),
        };
        let mut told =
            options.cors.as_ref().map(|cors| early_response::cors_headers(cors, request.headers())).unwrap_or_default();
        if exceed_response_limit(&told) {
            return text_response(ProxyFailure::ResponseHeadersTooLarge.into());
        }
        let order =
            options.pages.as_ref().map(|pages| (ErrorPageRequest::new(pages, &request_info), Arc::clone(&turn)));
        if options.sign_in.is_some() || options.inquiry.is_some() {
            match Box::pin(self.authenticate(live, entry, &request_info)).await {
                Ok(None) => {}
                Ok(Some(consent)) => {
                    told.extend(consent.cookies());
                    request.extensions_mut().insert(consent);
                }
                Err(answer) => return *answer,
            }
        }
        let session = route_match
            .target_entry
            .route
            .options
            .affinity
            .as_ref()
            .map(|affinity| Session::from_request(affinity, &request));
        told.extend(session.as_ref().and_then(|session| Some((header::SET_COOKIE, session.cookie.clone()?))));
        if exceed_response_limit(&told) {
            return text_response(ProxyFailure::ResponseHeadersTooLarge.into());
        }
        let session = session.map(|session| session.id);
        let answer =
            pin!(self.forward(live, route_match, target, request, session.as_deref(), visitor, (turn, ticket)));
        let answered = match options.within.map(|most| Duration::from_millis(u64::from(most))) {
            Some(most) => timeout(most, answer).await.unwrap_or(Err(ProxyFailure::Timeout)),
            None => answer.await,
        };
        let mut response = answered.unwrap_or_else(|failure| text_response(failure.into()));
        if let Some((order, turn)) = order {
            response = Box::pin(self.apply_error_page(response, order, (live, options), turn)).await;
        }
        for (name, value) in told {
            if name == header::SET_COOKIE || name == header::VARY {
                response.headers_mut().append(name, value);
            } else {
                response.headers_mut().insert(name, value);
            }
        }
        response
    }

    #[expect(clippy::too_many_arguments, reason = "needs the request and all of its routing context")]
    async fn forward(
        &self,
        live: &ActiveConfig,
        RouteMatch { entry, target_entry }: &RouteMatch,
        mut target: RequestTarget,
        mut request: Request<Incoming>,
        session: Option<&str>,
        visitor: ClientConnection,
        held: RequestPermits,
    ) -> Result<Response<Body>, ProxyFailure> {
        let (options, protocol): (&Options, _) = (&entry.route.options, target_entry.route.protocol);
        let backend = live.backends.get(&target_entry.route.backend).ok_or(ProxyFailure::Missing)?;
        let upgrade = headers::upgrade(request.headers()).filter(|wanted| may_upgrade(&request, wanted, protocol));
        let client = upgrade.is_some().then(|| hyper::upgrade::on(&mut request));
        let (mut head, incoming) = request.into_parts();
        if options.max_body.is_some_and(|most| incoming.size_hint().lower() > most) {
            return Err(ProxyFailure::TooLarge);
        }
        headers::forward(&mut head.headers, &visitor, &target.host);
        if entry.route.conditions.clients.is_some() {
            client_certificates::set_backend_headers(&mut head.headers, visitor.client_address.as_deref());
        }
        if let Some(host) = &options.host {
            target.host = value(host);
            head.headers.insert(header::HOST, target.host.clone());
        }
        if let Some(consent) = head.extensions.remove::<AuthGrant>() {
            consent.apply_to(&mut head.headers);
        }
        access_checks::set_user_header(&mut head.headers, options);
        headers::edit(&mut head.headers, &options.request_headers);
        head.extensions.clear();
        let is_bare = incoming.is_end_stream();
        if !is_bare && !head.headers.contains_key(header::CONTENT_LENGTH) {
            // Otherwise a GET would lose its body.
            head.headers.insert(header::TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
        }
        let beyond = target.backend_path(entry, &mut head.headers)?;
        // Before mirrors copy the headers.
        check_request_size(&head.headers)?;
        let copies = if upgrade.is_none() {
            self.start_mirrors(live, options, &target, &beyond, &head, is_bare)
        } else {
            MirrorSinks::default()
        };
        target.apply_to(&mut head, beyond, protocol).ok_or(ProxyFailure::Malformed)?;
        if let Some(upgrade) = &upgrade {
            headers::keep_upgrade(&mut head.headers, upgrade.clone());
        }
        let sent = Arc::<UploadProgress>::default();
        let retry_head = (is_bare && upgrade.is_none() && head.method.is_idempotent()).then(|| head.clone());
        let body = match is_bare {
            true => body::empty(),
            false => Upload::new(incoming, options.max_body, Arc::clone(&sent), copies).boxed_unsync(),
        };
        let attempt = AttemptContext { options, protocol, trust: backend.trust.as_ref(), sent, retry_head };
        let (response, link) =
            self.send_with_retries(backend, session, Request::from_parts(head, body), &attempt).await?;
        if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            return switch_protocols(response, client.ok_or(ProxyFailure::Broken)?, link, held);
        }
        Ok(client_response(response, options, Arc::clone(&self.pool), link, held))
    }

    /// Starts the route's mirror requests and returns the sink for their bodies.
    fn start_mirrors(
        &self,
        live: &ActiveConfig,
        options: &Options,
        target: &RequestTarget,
        beyond: &PathAndQuery,
        head: &Parts,
        is_bare: bool,
    ) -> MirrorSinks {
        let mut copies = MirrorSinks::default();
        let is_meant = |mirror: &&Mirror| rand::random::<u32>() % mirror.total.max(1) < mirror.part;
        for mirror in options.mirrors.iter().filter(is_meant) {
            let Some(backend) = live.backends.get(&mirror.backend) else { continue };
            let address = backend.endpoints.candidates(None, self.now()).first().copied();
            let mut head = head.clone();
            let addressed = target.apply_to(&mut head, beyond.clone(), mirror.protocol);
            if let Some((address, ())) = address.zip(addressed) {
                let place = ConnectTarget { address, protocol: mirror.protocol, trust: backend.trust.clone() };
                self.mirrors.begin(place, head, (!is_bare).then_some(&mut copies));
            }
        }
        copies
    }

    /// Sends the request, retrying as the route's retry policy and the request allow.
    async fn send_with_retries(
        &self,
        backend: &Backend,
        session: Option<&str>,
        mut request: Request<Body>,
        attempt: &AttemptContext<'_>,
    ) -> Result<(Response<Incoming>, PooledConnection), ProxyFailure> {
        let retry = attempt.options.retry.as_ref();
        let mut left = retry.map_or(0, |retry| retry.attempts);
        loop {
            let answer = self.send_to_backend(backend, session, request, attempt).await;
            let Some(retry) = retry.filter(|retry| left > 0 && should_retry(&answer, retry)) else { return answer };
            let Some(again) = attempt.retry_request() else { return answer };
            drop(answer);
            left -= 1;
            tokio::time::sleep(Duration::from_millis(u64::from(retry.pause))).await;
            request = *again;
        }
    }

    /// Tries the backend's endpoints in turn until one is reachable.
    async fn send_to_backend(
        &self,
        backend: &Backend,
        session: Option<&str>,
        request: Request<Body>,
        attempt: &AttemptContext<'_>,
    ) -> Result<(Response<Incoming>, PooledConnection), ProxyFailure> {
        check_request_size(request.headers())?;
        let mut request = Box::new(request);
        let mut failure = ProxyFailure::NotReady;
        for address in backend.endpoints.candidates(session, self.now()) {
            match self.send_to_endpoint(address, request, attempt).await {
                Ok(answer) => return Ok(answer),
                Err(AttemptError::Failed(failure)) => return Err(failure),
                Err(AttemptError::NotSent(back)) => request = back,
            }
            backend.endpoints.mark_unhealthy(address, self.now());
            failure = ProxyFailure::Unreachable;
        }
        Err(failure)
    }

    async fn send_to_endpoint(
        &self,
        address: SocketAddr,
        mut request: Box<Request<Body>>,
        attempt: &AttemptContext<'_>,
    ) -> Result<(Response<Incoming>, PooledConnection), AttemptError> {
        let place = ConnectTarget { address, protocol: attempt.protocol, trust: attempt.trust.cloned() };
        let seconds = |count: u32| Duration::from_secs(u64::from(count));
        loop {
            let mut link = match self.pool.checkout(&place, seconds(attempt.options.connect_timeout)).await {
                Ok(link) => link,
                Err(error) => {
                    tracing::debug!(%address, %error, "cannot connect to backend");
                    return Err(AttemptError::NotSent(request));
                }
            };
            let answered =
                with_progress_timeout(link.send(*request), &attempt.sent, seconds(attempt.options.read_timeout)).await;
            let unanswered = match answered {
                Some(Ok(response)) => return Ok((response, link)),
                Some(Err(unanswered)) => unanswered,
                None => return Err(AttemptError::Failed(ProxyFailure::Timeout)),
            };
            self.pool.forget(&place);
            let again = unanswered.request.or_else(|| attempt.retry_request().filter(|_| link.reused));
            request = match again {
                Some(again) if link.reused => again,
                Some(again) => return Err(AttemptError::NotSent(again)),
                None if attempt.sent.was_too_large() => return Err(AttemptError::Failed(ProxyFailure::TooLarge)),
                None => {
                    tracing::debug!(%address, error = %unanswered.error, "backend connection failed before a response");
                    return Err(AttemptError::Failed(ProxyFailure::Broken));
                }
            };
        }
    }
}

fn check_request_size(fields: &HeaderMap) -> Result<(), ProxyFailure> {
    if headers::size(fields) > MAX_REQUEST_HEADERS { Err(ProxyFailure::RequestHeadersTooLarge) } else { Ok(()) }
}

/// Checks headers that are kept for a response, so that oversized ones are not held while the request waits.
fn exceed_response_limit(fields: &[(HeaderName, HeaderValue)]) -> bool {
    headers::size(fields.iter().map(|field| (&field.0, &field.1))) > MAX_RESPONSE_HEADERS
}

/// Converts a backend response into the client's response.
fn client_response(
    response: Response<Incoming>,
    options: &Options,
    pool: Arc<Pool>,
    link: PooledConnection,
    held: RequestPermits,
) -> Response<Body> {
    let (mut head, body) = response.into_parts();
    headers::strip(&mut head.headers);
    headers::edit(&mut head.headers, &options.response_headers);
    head.version = Version::HTTP_11;
    head.extensions.clear();
    let idle_timeout = Duration::from_secs(u64::from(options.idle_timeout));
    Response::from_parts(head, Download::new(body, idle_timeout, pool, link, held).boxed_unsync())
}

fn should_retry(answer: &Result<(Response<Incoming>, PooledConnection), ProxyFailure>, retry: &Retry) -> bool {
    match answer {
        Ok((response, _)) => retry.codes.contains(&response.status().as_u16()),
        Err(failure) => matches!(failure, ProxyFailure::Unreachable | ProxyFailure::Broken),
    }
}

/// Upgrades to h2c are refused, because later requests on the connection would bypass routing.
fn may_upgrade<B>(request: &Request<B>, wanted: &HeaderValue, protocol: Protocol) -> bool {
    let is_http2 = wanted.to_str().is_ok_and(|wanted| wanted.to_ascii_lowercase().contains("h2c"));
    request.version() == Version::HTTP_11 && matches!(protocol, Protocol::Http | Protocol::Https) && !is_http2
}

/// Waits for `future`, restarting the timeout while the request body makes progress.
async fn with_progress_timeout<F: Future>(
    future: F,
    sent: &UploadProgress,
    idle_timeout: Duration,
) -> Option<F::Output> {
    let mut future = pin!(future);
    loop {
        let before = sent.frames();
        match timeout(idle_timeout, future.as_mut()).await {
            Ok(done) => return Some(done),
            Err(_) if sent.frames() != before => {}
            Err(_) => return None,
        }
    }
}

/// Completes a protocol upgrade, such as WebSocket, and copies bytes both ways without a timeout.
fn switch_protocols(
    mut response: Response<Incoming>,
    client: OnUpgrade,
    link: PooledConnection,
    held: RequestPermits,
) -> Result<Response<Body>, ProxyFailure> {
    let protocol = response.headers().get(header::UPGRADE).cloned().ok_or(ProxyFailure::Broken)?;
    let server = hyper::upgrade::on(&mut response);
    tokio::spawn(async move {
        if let Ok((client, server)) = tokio::try_join!(client, server) {
            let (mut client, mut server) = (TokioIo::new(client), TokioIo::new(server));
            tokio::io::copy_bidirectional(&mut client, &mut server).await.ok();
        }
        drop((link, held));
    });
    let (mut head, _) = response.into_parts();
    headers::strip(&mut head.headers);
    headers::keep_upgrade(&mut head.headers, protocol);
    head.extensions.clear();
    Ok(Response::from_parts(head, body::empty()))
}

fn text_response(refusal: LocalResponse) -> Response<Body> {
    let mut response = Response::new(body::text(refusal.text));
    *response.status_mut() = refusal.status;
    let kind = HeaderValue::from_static("text/plain; charset=utf-8");
    if !refusal.text.is_empty() {
        response.headers_mut().insert(header::CONTENT_TYPE, kind);
    }
    response.headers_mut().extend(refusal.headers);
    response
}
