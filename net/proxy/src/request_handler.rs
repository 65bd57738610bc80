//! Handles one HTTP request: finds its route, applies the route's checks and forwards it to a backend.
//!
//! A request is retried on another endpoint only if none of it was sent, or if it is idempotent, has no body, and a
//! pooled connection, or a connection to a removed endpoint, was closed under it.

mod access_checks;
mod encoded_delimiters;
mod error_pages;
mod expensive_matches;
mod external_auth;
mod session_affinity;
mod snippets;
mod target;
mod traefik_checks;
mod traefik_headers;

use std::borrow::Cow;
use std::future::poll_fn;
use std::net::IpAddr;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::{Duration, Instant};

use futures::FutureExt as _;
use futures::future::BoxFuture;
use http::header::{self, HeaderName, HeaderValue};
use http::request::Parts;
use http::uri::PathAndQuery;
use http::{HeaderMap, Request, Response, StatusCode, Version, response};
use http_body::Body as _;
use http_body_util::BodyExt as _;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use tokio::io::AsyncWriteExt as _;
use tokio::time::timeout;

use self::error_pages::{Denial, ErrorPageRequest};
use self::external_auth::AuthGrant;
use self::session_affinity::Session;
use self::target::RequestTarget;
use super::active_config::{ActiveConfig, Backend};
use super::backend_tls::BackendTlsClient;
use super::body::{self, Body, Download, Upload, UploadProgress};
use super::budget::cost;
use super::concurrency_limit::ConcurrencyPermit;
use super::data_frames::CountedBody;
use super::early_response::{self, ClientConnection, LocalResponse, RequestInfo};
use super::failover::ConnectError;
use super::headers::{self, value};
use super::in_flight::InFlight;
use super::interim_responses::InterimSender;
use super::match_budget::{MatchBudget, TooLong};
use super::match_conditions::MatchRequest;
use super::mirror::MirrorSinks;
use super::pool::{BackendRequest, ConnectTarget, Pool, PooledConnection, SendError};
use super::refusals::Refusal;
use super::router::CompiledRoute;
use super::serve::{MAX_HEADER_BYTES, ProxyState};
use super::table::{Mirror, Options, Protocol, Retry, Route};
use super::{client_certificates, path};

/// The size limit of the headers of a request to a backend, including those that its route adds.
const MAX_REQUEST_HEADERS: usize = 64 << 10;
/// The size limit of the headers of a response to a client, including those that its route adds.
const MAX_RESPONSE_HEADERS: usize = 96 << 10;
/// How many new connections may close before a request is sent on them.
const MAX_CLOSED_CONNECTIONS: usize = 3;
/// How long a client may pause a request body, and so hold a backend connection, on a route without a read timeout.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(60);
const MATCH_QUEUE_BUSY: &str = "the regular expressions of this site take too much CPU time: try again later\n";

/// The future of a request is allocated and copied as a whole. So nested futures borrow the request, and the last one
/// takes it, which needs a body with a default.
type ClientRequest = Request<Option<CountedBody>>;
/// A request's memory, and its client's concurrency permit if the route has a limit.
type RequestPermits = (Arc<InFlight>, Option<ConcurrencyPermit>);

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
    /// The request waited too long for other expensive requests of its namespace.
    MatchQueueBusy,
    RequestHeadersTooLarge,
    ResponseHeadersTooLarge,
    /// The route's backend does not exist.
    Missing,
}

impl From<TooLong> for ProxyFailure {
    fn from(TooLong: TooLong) -> Self {
        Self::TooLong
    }
}

impl From<ConnectError> for ProxyFailure {
    fn from(error: ConnectError) -> Self {
        match error {
            ConnectError::NoEndpoint => Self::NotReady,
            ConnectError::Unreachable => Self::Unreachable,
        }
    }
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
            ProxyFailure::MatchQueueBusy => (StatusCode::SERVICE_UNAVAILABLE, MATCH_QUEUE_BUSY),
            ProxyFailure::RequestHeadersTooLarge => {
                (StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE, "the request headers are too large\n")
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
    /// `None` without a body.
    upload: Option<Arc<UploadProgress>>,
}

/// The routes selected for a request.
struct RouteMatch {
    /// The route whose access checks and filters apply.
    entry: Arc<CompiledRoute>,
    /// The route whose backend is used: the same route, or its canary.
    target_entry: Arc<CompiledRoute>,
    /// The `Set-Cookie` value that keeps a new client on the selected weighted backend.
    weighted_cookie: Option<HeaderValue>,
}

fn find<B>(
    live: &ActiveConfig,
    target: &RequestTarget,
    request: &Request<B>,
    visitor: &ClientConnection,
) -> Result<Option<RouteMatch>, ProxyFailure> {
    find_within(live, target, request, visitor, None)
}

/// Without `work`, each reading of the path has its own budget.
fn find_within<B>(
    live: &ActiveConfig,
    target: &RequestTarget,
    request: &Request<B>,
    visitor: &ClientConnection,
    mut work: Option<&mut MatchBudget>,
) -> Result<Option<RouteMatch>, ProxyFailure> {
    let headers = request.headers();
    let question = MatchRequest {
        host: &target.name,
        path: &path::canonical(&target.path),
        port: visitor.port,
        listen_address: visitor.listen_address,
        client: early_response::client_address(visitor, headers).ip().to_canonical(),
        secure: visitor.secure,
        method: request.method().as_str(),
        headers,
        query: target.query.as_deref(),
    };
    let Some(entry) = live.router.find_within(&question, work.as_deref_mut().unwrap_or(&mut MatchBudget::default()))?
    else {
        return Ok(None);
    };
    // The backend gets the path unchanged, and must not take it for one that a stricter route protects.
    for path in path::other_readings(&target.path) {
        let reading = MatchRequest { path: &path, ..question };
        let mut own = MatchBudget::default();
        let work = work.as_deref_mut().unwrap_or(&mut own);
        if entry.excludes(&reading, work)?
            || live.router.find_within(&reading, work)?.is_some_and(|other| other.is_stricter_than(entry))
        {
            return Err(ProxyFailure::Malformed);
        }
    }
    let mut own = MatchBudget::default();
    let work = work.unwrap_or(&mut own);
    let entry = encoded_delimiters::stricter_route(&live.router, entry, &target.path, question, work)?.unwrap_or(entry);
    let header = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
    let (chance, weighted_cookie) = session_affinity::weighted_choice(entry, headers);
    let target_entry = entry.choose(header, |name| headers::cookie(headers, name), chance);
    // Weighted backends of one object have their own filters. A canary from another object supplies only pods and
    // session affinity, and must not bypass the main route's checks.
    let entry = if target_entry.route.part.is_some() { &target_entry } else { entry };
    Ok(Some(RouteMatch { entry: Arc::clone(entry), target_entry, weighted_cookie }))
}

/// The size of a request's URL and headers.
fn head_size<B>(request: &Request<B>) -> usize {
    headers::size(request.headers()) + request.uri().path_and_query().map_or(0, |target| target.as_str().len())
}

/// What a request on this route costs above [`cost::REQUEST`], without its headers and bodies.
fn route_cost(live: &ActiveConfig, RouteMatch { entry, target_entry, .. }: &RouteMatch) -> usize {
    let backend = match target_entry.route.protocol {
        Protocol::Http => live.backends.get(&target_entry.route.backend).map_or(0, Backend::cost),
        Protocol::Https => cost::TLS,
        // The stream's flow-control window, but no connection of its own.
        Protocol::H2c | Protocol::H2 => cost::BACKEND_BUFFER,
    };
    backend + entry.route.options.external_auth.as_ref().map_or(0, |_| external_auth::MAX_BODY_BYTES)
}

impl ProxyState {
    /// Routes and charges a request before it returns, so that no request waits for a task without being charged.
    pub(crate) fn answer(
        self: &Arc<Self>,
        mut request: ClientRequest,
        visitor: &Arc<ClientConnection>,
        in_flight: &Arc<InFlight>,
    ) -> BoxFuture<'static, Response<Body>> {
        let (began, live) = (Instant::now(), self.live.load_full());
        let client = early_response::client_address(visitor, request.headers()).ip();
        let refuse = |owner: &str, refusal: LocalResponse| {
            let response = text_response(refusal);
            self.count(owner, client, &response, began);
            std::future::ready(response).boxed()
        };
        let size = head_size(&request);
        // For HTTP/1.1, the parser enforces the limit.
        if request.version() == Version::HTTP_2 && size > usize::from(MAX_HEADER_BYTES) {
            return refuse("", ProxyFailure::RequestHeadersTooLarge.into());
        }
        let mut target = match RequestTarget::from_request(&request) {
            Ok(target) => target,
            Err(failure) => return refuse("", failure.into()),
        };
        if let Some(text) = live.http_challenges.get(&target.path).filter(|_| !visitor.secure) {
            return std::future::ready(Response::new(body::text(text.clone()))).boxed();
        }
        let found = match in_flight.match_budget.run(|| find(&live, &target, &request, visitor)) {
            Ok(found) => found,
            Err(over) => return self.answer_in_turn(over.namespace.unwrap_or_default(), request, visitor, in_flight),
        };
        let is_gateways = |route_match: &RouteMatch| route_match.entry.route.conditions.gateway.is_some();
        let may_be_mistaken = found.as_ref().is_ok_and(|route_match| route_match.as_ref().is_none_or(is_gateways));
        if may_be_mistaken && live.listeners.is_misdirected(visitor, &target.name) {
            return refuse("", LocalResponse::new(StatusCode::MISDIRECTED_REQUEST, client_certificates::MISDIRECTED));
        }
        let mut route_match = match found {
            Ok(Some(route_match)) => route_match,
            Ok(None) => {
                return refuse("", LocalResponse::new(StatusCode::NOT_FOUND, "no route matches this host and path\n"));
            }
            Err(failure) => return refuse("", failure.into()),
        };
        let snippets = || snippets::run(&live, &mut route_match, &mut target, &mut request, visitor);
        let changes = match in_flight.match_budget.run(snippets) {
            Ok(Ok(changes)) => changes,
            Err(_) => {
                return self.answer_in_turn(
                    route_match.entry.route.namespace().to_owned(),
                    request,
                    visitor,
                    in_flight,
                );
            }
            Ok(Err(response)) => {
                let route = &route_match.entry.route;
                let extra = cost::HEADER_FACTOR * size + snippets::response_size(&response);
                if let Err(refusal) = in_flight.admit(route.namespace(), client, extra) {
                    return refuse(&route.owner, overloaded(refusal));
                }
                self.count(&route.owner, client, &response, began);
                return std::future::ready(*response).boxed();
            }
        };
        let route = &route_match.target_entry.route;
        let extra = route_cost(&live, &route_match) + cost::HEADER_FACTOR * size + changes.size();
        if let Err(refusal) = in_flight.admit(route.namespace(), client, extra) {
            return refuse(&route.owner, overloaded(refusal));
        }
        let (this, visitor, in_flight) = (Arc::clone(self), Arc::clone(visitor), Arc::clone(in_flight));
        Box::pin(async move {
            // The header need not be trusted here: a client that forges it affects only itself.
            let is_secure = visitor.secure || early_response::is_forwarded_https(request.headers());
            let mut response =
                this.on_route(&live, &route_match, &mut target, &mut request, &visitor, &in_flight).await;
            changes.apply_to_response(&mut response);
            if headers::size(response.headers()) > MAX_RESPONSE_HEADERS {
                response = text_response(ProxyFailure::ResponseHeadersTooLarge.into());
            }
            if !is_secure {
                // HSTS must only be sent over TLS (RFC 6797 section 7.2), even if the backend set the header.
                response.headers_mut().remove(header::STRICT_TRANSPORT_SECURITY);
            }
            this.count(&route_match.target_entry.route.owner, client, &response, began);
            response
        })
    }

    fn count(&self, owner: &str, client: IpAddr, response: &Response<Body>, began: Instant) {
        self.metrics.count(owner, response.status().as_u16(), began.elapsed());
        if let Some(refusal) = response.extensions().get::<Refusal>() {
            self.budget.refusals.count(*refusal, client, owner.split_once('/').map(|(namespace, _)| namespace));
        }
    }

    async fn on_route(
        &self,
        live: &ActiveConfig,
        route_match: &RouteMatch,
        target: &mut RequestTarget,
        request: &mut ClientRequest,
        visitor: &ClientConnection,
        in_flight: &Arc<InFlight>,
    ) -> Response<Body> {
        let entry = &*route_match.entry;
        let options = &entry.route.options;
        let whole = match target.query {
            Some(_) => Cow::Owned(target.with_query(&target.path)),
            None => Cow::Borrowed(target.path.as_str()),
        };
        let rewrite = || {
            options.url_redirect.as_ref().map_or(Ok(None), |_| Ok(entry.rewritten(&path::merge_slashes(&target.path))?))
        };
        let moved = match self.matching(in_flight, entry.route.namespace(), rewrite).await.flatten() {
            Ok(moved) => moved.map(|path| target.with_query(&path)),
            Err(failure) => return text_response(failure.into()),
        };
        let request_info = RequestInfo {
            method: request.method(),
            headers: request.headers(),
            host: target.host.to_str().unwrap_or_default(),
            path: &target.path,
            target: &whole,
            rewritten: moved.as_deref().unwrap_or(&whole),
            visitor,
        };
        let admitted =
            traefik_checks::after(self.admit(live, entry, &request_info, in_flight).await, entry, &request_info);
        let ticket = match admitted {
            Ok(ticket) => ticket,
            Err(refusal) => {
                let (response, by) = (text_response(refusal), Denial::Admission);
                return Box::pin(self.denial_page(response, by, (live, entry), &request_info, in_flight)).await;
            }
        };
        let mut told =
            options.cors.as_ref().map(|cors| early_response::cors_headers(cors, request.headers())).unwrap_or_default();
        if exceed_response_limit(&told) {
            return text_response(ProxyFailure::ResponseHeadersTooLarge.into());
        }
        let order = ErrorPageRequest::new(entry, &request_info);
        in_flight.hold(fields_size(&told) + order.as_ref().map_or(0, ErrorPageRequest::size));
        if options.basic_auth.is_some() || options.external_auth.is_some() {
            match Box::pin(self.authenticate(live, entry, &request_info, in_flight)).await {
                Ok(None) => {}
                Ok(Some(mut consent)) => {
                    let add = || consent.add_matching_headers(entry, request_info.headers);
                    match self.matching(in_flight, entry.route.namespace(), add).await {
                        Ok(Ok(())) => {}
                        Err(busy @ ProxyFailure::MatchQueueBusy) => return text_response(busy.into()),
                        _ => return text_response(ProxyFailure::RequestHeadersTooLarge.into()),
                    }
                    told.extend(consent.cookies(&entry.route.options.traefik.auth_cookies));
                    request.extensions_mut().insert(consent);
                }
                Err(answer) => {
                    let by = Denial::Authentication;
                    return Box::pin(self.denial_page(*answer, by, (live, entry), &request_info, in_flight)).await;
                }
            }
        }
        let session = Session::from_request(&route_match.target_entry, request);
        told.extend(route_match.weighted_cookie.clone().map(|cookie| (header::SET_COOKIE, cookie)));
        told.extend(session.as_ref().and_then(|session| Some((header::SET_COOKIE, session.cookie.clone()?))));
        if exceed_response_limit(&told) {
            return text_response(ProxyFailure::ResponseHeadersTooLarge.into());
        }
        in_flight.hold(session.as_ref().and_then(|session| session.cookie.as_ref()).map_or(0, HeaderValue::len));
        let session = session.map(|session| session.id);
        let answer = pin!(self.forward(
            live,
            route_match,
            target,
            request,
            session.as_deref(),
            visitor,
            (Arc::clone(in_flight), ticket)
        ));
        let answered = match options.response_timeout_ms.map(|most| Duration::from_millis(u64::from(most))) {
            Some(most) => timeout(most, answer).await.unwrap_or(Err(ProxyFailure::Timeout)),
            None => answer.await,
        };
        let mut response = answered.unwrap_or_else(|failure| text_response(failure.into()));
        if let Some(order) = order {
            response = Box::pin(self.apply_error_page(response, order, (live, options), in_flight)).await;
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
        route_match: &RouteMatch,
        target: &mut RequestTarget,
        request: &mut ClientRequest,
        session: Option<&str>,
        visitor: &ClientConnection,
        held: RequestPermits,
    ) -> Result<Response<Body>, ProxyFailure> {
        let (options, route): (&Options, _) = (&route_match.entry.route.options, &route_match.target_entry.route);
        let backend = live.backends.get(&route.backend).ok_or(ProxyFailure::Missing)?;
        let upgrade = headers::upgrade(request.headers()).filter(|wanted| may_upgrade(request, wanted, route.protocol));
        let client = upgrade.is_some().then(|| hyper::upgrade::on(&mut *request));
        let (mut request, upload) =
            self.backend_request(live, route_match, target, std::mem::take(request), upgrade, visitor, &held.0).await?;
        let attempt = AttemptContext { options, protocol: route.protocol, trust: backend.trust.as_ref(), upload };
        let (response, link) = self.send_with_retries(backend, session, &mut request, &attempt).await?;
        if response.status == StatusCode::SWITCHING_PROTOCOLS {
            return switch_protocols(response, client.ok_or(ProxyFailure::Broken)?, link, held);
        }
        client_response(response, options, Arc::clone(&self.pool), link, held.1)
    }

    /// Converts the client's request into the backend's, and starts the route's mirror requests.
    #[expect(clippy::too_many_arguments, reason = "needs the request and all of its routing context")]
    async fn backend_request<'a>(
        &self,
        live: &ActiveConfig,
        RouteMatch { entry, target_entry, .. }: &RouteMatch,
        target: &mut RequestTarget,
        request: ClientRequest,
        upgrade: Option<HeaderValue>,
        visitor: &ClientConnection,
        in_flight: &'a Arc<InFlight>,
    ) -> Result<(BackendRequest<'a>, Option<Arc<UploadProgress>>), ProxyFailure> {
        let (options, protocol): (&Options, _) = (&entry.route.options, target_entry.route.protocol);
        let (mut head, incoming) = request.into_parts();
        if options.max_body.zip(incoming.as_ref()).is_some_and(|(most, body)| body.size_hint().lower() > most) {
            return Err(ProxyFailure::TooLarge);
        }
        let client_ip = early_response::client_address(visitor, &head.headers).ip();
        let client_size = headers::size(&head.headers);
        headers::forward(&mut head.headers, visitor, &target.host);
        if entry.route.options.traefik.forwarded_headers {
            traefik_headers::forward(&mut head.headers, visitor);
        }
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
        headers::edit(&mut head.headers, &options.request_headers, MAX_REQUEST_HEADERS)
            .map_err(|_| ProxyFailure::RequestHeadersTooLarge)?;
        let rewritten = snippets::apply_to_request(&mut head, target)?;
        head.extensions.clear();
        if target_entry.route.options.traefik.endpoint_as_host {
            head.extensions.insert(traefik_headers::EndpointAsHost);
        }
        let incoming = incoming.filter(|body| !body.is_end_stream());
        let is_bare = incoming.is_none();
        if !is_bare && !head.headers.contains_key(header::CONTENT_LENGTH) {
            // Otherwise a GET would lose its body.
            head.headers.insert(header::TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
        }
        let rewrite = || target.backend_path(entry, &mut head.headers);
        let beyond = match rewritten {
            Some(beyond) => beyond,
            None => self.matching(in_flight, entry.route.namespace(), rewrite).await??,
        };
        // Before mirrors copy the headers.
        let added = check_request_size(&head.headers)?.saturating_sub(client_size);
        // The backend connection has a second copy.
        in_flight.hold(2 * (added + beyond.as_str().len()));
        let copies = if upgrade.is_none() {
            self.start_mirrors(live, (&entry.route, client_ip), target, &beyond, &head, is_bare)
        } else {
            MirrorSinks::default()
        };
        target.apply_to(&mut head, beyond, protocol).ok_or(ProxyFailure::Malformed)?;
        if let Some(upgrade) = &upgrade {
            headers::keep_upgrade(&mut head.headers, upgrade.clone());
        }
        let upload = (!is_bare).then(Arc::<UploadProgress>::default);
        let body = incoming.zip(upload.clone()).map(|(body, progress)| {
            Upload::new(body, options.max_body, progress, copies, Arc::clone(in_flight)).boxed_unsync()
        });
        let is_repeatable = is_bare && upgrade.is_none() && head.method.is_idempotent();
        Ok((BackendRequest { head, body, is_repeatable, interim: InterimSender::new(in_flight) }, upload))
    }

    /// Starts the route's mirror requests and returns the sink for their bodies.
    fn start_mirrors(
        &self,
        live: &ActiveConfig,
        (route, client): (&Route, IpAddr),
        target: &RequestTarget,
        beyond: &PathAndQuery,
        head: &Parts,
        is_bare: bool,
    ) -> MirrorSinks {
        let mut copies = MirrorSinks::default();
        let is_meant = |mirror: &&Mirror| rand::random::<u32>() % mirror.total.max(1) < mirror.part;
        for mirror in route.options.mirrors.iter().filter(is_meant) {
            let Some(backend) = live.backends.get(&mirror.backend) else { continue };
            let endpoint = backend.endpoints.candidates(None, self.now()).into_iter().next();
            let mut head = head.clone();
            let addressed = target.apply_to(&mut head, beyond.clone(), mirror.protocol);
            if let Some((endpoint, ())) = endpoint.zip(addressed) {
                let place = ConnectTarget { endpoint, protocol: mirror.protocol, trust: backend.trust.clone() };
                self.mirror((route.namespace(), client), place, head, (!is_bare).then_some(&mut copies));
            }
        }
        copies
    }

    /// Sends the request, retrying as the route's retry policy and the request allow.
    async fn send_with_retries(
        &self,
        backend: &Backend,
        session: Option<&str>,
        request: &mut BackendRequest<'_>,
        attempt: &AttemptContext<'_>,
    ) -> Result<(response::Parts, PooledConnection), ProxyFailure> {
        let retry = attempt.options.retry.as_ref();
        let mut left = retry.map_or(0, |retry| retry.attempts);
        loop {
            let pause = {
                let answer = self.send_to_backend(backend, session, request, attempt).await;
                match retry.filter(|retry| left > 0 && request.is_repeatable && should_retry(&answer, retry)) {
                    Some(retry) => Duration::from_millis(u64::from(retry.pause)),
                    None => return answer,
                }
            };
            left -= 1;
            tokio::time::sleep(pause).await;
        }
    }

    /// Tries the backend's endpoints in turn until one is reachable.
    async fn send_to_backend(
        &self,
        backend: &Backend,
        session: Option<&str>,
        request: &mut BackendRequest<'_>,
        attempt: &AttemptContext<'_>,
    ) -> Result<(response::Parts, PooledConnection), ProxyFailure> {
        check_request_size(&request.head.headers)?;
        let seconds = |count: u32| Duration::from_secs(u64::from(count));
        let checkout = |endpoint| {
            let target = ConnectTarget { endpoint, protocol: attempt.protocol, trust: attempt.trust.cloned() };
            self.pool.checkout(target, seconds(attempt.options.connect_timeout))
        };
        let mut closed = 0;
        while closed < MAX_CLOSED_CONNECTIONS {
            let mut link = self.connect(&backend.endpoints, session, &checkout).await?;
            traefik_headers::set_endpoint_host(&mut request.head, link.target.endpoint.address);
            let answered = send_with_timeout(&mut link, request, attempt).await;
            let unanswered = match answered.ok_or(ProxyFailure::Timeout)? {
                Ok(response) => return Ok((response, link)),
                Err(unanswered) => unanswered,
            };
            self.pool.forget(&link.target);
            let endpoint = &link.target.endpoint;
            let is_stale = link.reused || endpoint.removed.is_cancelled();
            if !(unanswered.is_unsent || (request.is_repeatable && is_stale)) {
                if attempt.upload.as_ref().is_some_and(|upload| upload.was_too_large()) {
                    return Err(ProxyFailure::TooLarge);
                }
                if attempt.upload.as_ref().is_some_and(|upload| upload.was_invalid()) {
                    return Err(ProxyFailure::Malformed);
                }
                let (address, error) = (endpoint.address, unanswered.error);
                tracing::debug!(%address, %error, "backend connection failed before a response");
                return Err(ProxyFailure::Broken);
            }
            if !link.reused {
                endpoint.mark_unhealthy(self.now());
                closed += 1;
            }
        }
        Err(ProxyFailure::Unreachable)
    }
}

/// Returns the size of the headers.
fn check_request_size(fields: &HeaderMap) -> Result<usize, ProxyFailure> {
    Some(headers::size(fields)).filter(|size| *size <= MAX_REQUEST_HEADERS).ok_or(ProxyFailure::RequestHeadersTooLarge)
}

fn fields_size(fields: &[(HeaderName, HeaderValue)]) -> usize {
    headers::size(fields.iter().map(|field| (&field.0, &field.1)))
}

/// Checks headers that are kept for a response, so that oversized ones are not held while the request waits.
fn exceed_response_limit(fields: &[(HeaderName, HeaderValue)]) -> bool {
    fields_size(fields) > MAX_RESPONSE_HEADERS
}

/// The response to a request that the memory budget refused.
fn overloaded(refusal: Refusal) -> LocalResponse {
    let (status, text) = match refusal {
        Refusal::ClientShare => {
            (StatusCode::TOO_MANY_REQUESTS, "too many open requests from this address: try again later\n")
        }
        _ => (StatusCode::SERVICE_UNAVAILABLE, "too many open requests for this site: try again later\n"),
    };
    LocalResponse { status, text, headers: vec![(header::RETRY_AFTER, HeaderValue::from_static("1"))] }
}

/// Converts a backend response into the client's response.
fn client_response(
    mut head: response::Parts,
    options: &Options,
    pool: Arc<Pool>,
    link: PooledConnection,
    held: Option<ConcurrencyPermit>,
) -> Result<Response<Body>, ProxyFailure> {
    headers::strip(&mut head.headers);
    headers::edit(&mut head.headers, &options.response_headers, MAX_RESPONSE_HEADERS)
        .map_err(|_| ProxyFailure::ResponseHeadersTooLarge)?;
    head.version = Version::HTTP_11;
    head.extensions.clear();
    let idle_timeout = Duration::from_secs(u64::from(options.idle_timeout));
    Ok(Response::from_parts(head, Download::new(link, idle_timeout, pool, held).boxed_unsync()))
}

fn should_retry(answer: &Result<(response::Parts, PooledConnection), ProxyFailure>, retry: &Retry) -> bool {
    match answer {
        Ok((response, _)) => retry.codes.contains(&response.status.as_u16()),
        Err(failure) => matches!(failure, ProxyFailure::Unreachable | ProxyFailure::Broken),
    }
}

/// Upgrades to h2c are refused, because later requests on the connection would bypass routing.
fn may_upgrade<B>(request: &Request<B>, wanted: &HeaderValue, protocol: Protocol) -> bool {
    let is_http2 = wanted.as_bytes().windows(3).any(|name| name.eq_ignore_ascii_case(b"h2c"));
    request.version() == Version::HTTP_11 && matches!(protocol, Protocol::Http | Protocol::Https) && !is_http2
}

/// `None` after a timeout. The timeout restarts while the request body makes progress.
async fn send_with_timeout(
    link: &mut PooledConnection,
    request: &mut BackendRequest<'_>,
    attempt: &AttemptContext<'_>,
) -> Option<Result<response::Parts, SendError>> {
    let (upload, seconds) = (attempt.upload.as_deref(), attempt.options.read_timeout);
    // An idle HTTP/2 stream holds no connection, and is normal in gRPC.
    let limits_only_upload = seconds == u32::MAX && matches!(attempt.protocol, Protocol::Http | Protocol::Https);
    let idle_timeout = if limits_only_upload { UPLOAD_TIMEOUT } else { Duration::from_secs(u64::from(seconds)) };
    let period = || (tokio::time::Instant::now() + idle_timeout, upload.map(UploadProgress::frames));
    let (mut timer, (mut deadline, mut frames)) = (std::mem::take(&mut link.timer), period());
    let answer = {
        let mut answer = pin!(link.send(request));
        poll_fn(|cx| {
            if let Poll::Ready(answer) = answer.as_mut().poll(cx) {
                return Poll::Ready(Some(answer));
            }
            while timer.poll_until(deadline, cx).is_ready() {
                let is_limited = !limits_only_upload || upload.is_some_and(UploadProgress::waits_for_client);
                if is_limited && upload.map(UploadProgress::frames) == frames {
                    return Poll::Ready(None);
                }
                (deadline, frames) = period();
            }
            Poll::Pending
        })
        .await
    };
    link.timer = timer;
    answer
}

/// Completes a protocol upgrade, such as WebSocket, and copies bytes both ways without a timeout.
fn switch_protocols(
    mut head: response::Parts,
    client: OnUpgrade,
    link: PooledConnection,
    held: RequestPermits,
) -> Result<Response<Body>, ProxyFailure> {
    let protocol = head.headers.get(header::UPGRADE).cloned().ok_or(ProxyFailure::Broken)?;
    let (mut server, received) = link.into_upgraded().ok_or(ProxyFailure::Broken)?;
    tokio::spawn(async move {
        let tunnel = async {
            let mut client = TokioIo::new(client.await.ok()?);
            client.write_all(&received).await.ok()?;
            client.flush().await.ok()?;
            drop(received);
            held.0.upgraded();
            tokio::io::copy_bidirectional(&mut client, &mut server).await.ok()
        };
        held.0.connection.disconnect.run_until_cancelled(tunnel).await;
        drop(held);
    });
    headers::strip(&mut head.headers);
    headers::keep_upgrade(&mut head.headers, protocol);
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
    // Marks the response for the metric. A backend may respond with these codes too.
    match refusal.status {
        StatusCode::URI_TOO_LONG => response.extensions_mut().insert(Refusal::UrlTooLong),
        StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE => response.extensions_mut().insert(Refusal::HeadersTooLarge),
        _ if refusal.text == MATCH_QUEUE_BUSY => response.extensions_mut().insert(Refusal::MatchQueue),
        _ => None,
    };
    response
}

#[cfg(test)]
mod tests {
    use super::UPLOAD_TIMEOUT;
    use crate::tests::*;

    #[tokio::test]
    async fn bytes_that_arrive_with_a_101_response_reach_the_client() {
        let backend = raw(|mut stream| async move {
            read_head(&mut stream).await;
            stream.write_all(b"HTTP/1.1 101 OK\r\nConnection: upgrade\r\nUpgrade: a\r\n\r\nhello").await.unwrap();
        });
        let (_proxy, listener) = proxy(table(&[backend.await], Protocol::Http, Options::default())).await;
        let response = exchange(&listener, &get("/").replace("close", "upgrade\r\nUpgrade: a")).await;
        assert!(response.starts_with("HTTP/1.1 101") && response.ends_with("\r\n\r\nhello"), "{response}");
    }

    #[tokio::test]
    async fn a_request_is_repeated_unchanged_if_a_pooled_connection_closes_under_it() {
        for (method, status) in [("GET", "204"), ("POST", "502")] {
            let (_proxy, listener, mut arrivals) = handed_over().await;
            let (request, response) = (get("/a?b").replace("GET", method), b"HTTP/1.1 204 No Content\r\n\r\n");
            let backend = tokio::spawn(async move {
                let mut pooled = arrivals.recv().await.unwrap();
                read_head(&mut pooled).await;
                pooled.write_all(response).await.unwrap();
                let lost = read_head(&mut pooled).await;
                pooled.shutdown().await.unwrap();
                let mut new = arrivals.recv().await.unwrap();
                assert_eq!(read_head(&mut new).await, lost);
                new.write_all(response).await.unwrap();
            });
            assert_eq!(&exchange(&listener, &request).await[9..12], "204");
            assert_eq!(&exchange(&listener, &request).await[9..12], status);
            backend.abort();
        }
    }

    #[tokio::test]
    async fn without_a_read_timeout_only_a_stalled_upload_times_out() {
        let (proxy, listener, mut arrivals) = handed_over().await;
        let mut client = TcpStream::connect(listener.address()).await.unwrap();
        client.write_all(get("/").as_bytes()).await.unwrap();
        let first = arrivals.recv().await.unwrap();
        let options = Options { read_timeout: u32::MAX, ..Options::default() };
        proxy.set_table(table(&[first.local_addr().unwrap()], Protocol::Http, options));
        let mut requests = Vec::new();
        for request in [get("/"), get("/").replace("close", "close\r\nContent-Length: 9") + "a"] {
            let mut client = TcpStream::connect(listener.address()).await.unwrap();
            client.write_all(request.as_bytes()).await.unwrap();
            let mut backend = arrivals.recv().await.unwrap();
            read_head(&mut backend).await;
            requests.push((client, backend));
        }
        tokio::time::pause();
        tokio::time::sleep(3 * UPLOAD_TIMEOUT).await;
        tokio::time::resume();
        assert!(read_head(&mut requests[1].0).await.starts_with("HTTP/1.1 504"));
        requests[0].1.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").await.unwrap();
        assert!(read_head(&mut requests[0].0).await.starts_with("HTTP/1.1 204"));
    }
}
