//! One request: its route, what is answered at once, the backend's answer.
//!
//! A request goes to another endpoint only where nothing of it was sent, or where it may be repeated, has no body, and a kept
//! connection was closed under it.

mod admission;
mod inquiry;
mod pages;
mod session;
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

use self::inquiry::Consent;
use self::pages::Order;
use self::session::Session;
use self::target::Target;
use super::body::{self, Body, Download, Sent, Upload};
use super::conditions::Question;
use super::gate::{self, Asked, Refusal, Visitor};
use super::headers::{self, value};
use super::live::{Backend, Live};
use super::mirror::Copies;
use super::pool::{Link, Place, Pool};
use super::router::Entry;
use super::serve::{Held, Shared, Turn};
use super::table::{Mirror, Options, Protocol, Retry};
use super::trust::Trust;
use super::work::TooLong;
use super::{clients, path};

/// The size limit of the headers of a request to a backend, including those that its route adds.
const MAX_REQUEST_HEADERS: usize = 64 << 10;
/// The size limit of the headers of a response to a client, including those that its route adds.
const MAX_RESPONSE_HEADERS: usize = 96 << 10;

/// Why a backend has not answered. Clients learn no more than that.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Failure {
    /// There is no endpoint that is ready.
    NotReady,
    Unreachable,
    Broken,
    Late,
    TooLarge,
    Malformed,
    TooLong,
    RequestHeadersTooLarge,
    ResponseHeadersTooLarge,
    /// What the route names does not exist.
    Missing,
}

impl From<Failure> for Refusal {
    fn from(failure: Failure) -> Self {
        let (status, text) = match failure {
            Failure::NotReady => (StatusCode::SERVICE_UNAVAILABLE, "nothing is ready to answer here: try again soon\n"),
            Failure::Unreachable => (StatusCode::BAD_GATEWAY, "what should answer here is not reached\n"),
            Failure::Broken => (StatusCode::BAD_GATEWAY, "what should answer here broke off\n"),
            Failure::Late => (StatusCode::GATEWAY_TIMEOUT, "what should answer here takes too long\n"),
            Failure::TooLarge => (StatusCode::PAYLOAD_TOO_LARGE, "the request is larger than what is taken here\n"),
            Failure::Missing => (StatusCode::INTERNAL_SERVER_ERROR, "there is nothing behind this route\n"),
            Failure::Malformed => (StatusCode::BAD_REQUEST, "the request cannot be understood\n"),
            Failure::TooLong => (StatusCode::URI_TOO_LONG, "the address is too long for this route\n"),
            Failure::RequestHeadersTooLarge => {
                (StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE, "the request headers for the backend are too large\n")
            }
            Failure::ResponseHeadersTooLarge => (StatusCode::BAD_GATEWAY, "the response headers are too large\n"),
        };
        Self::new(status, text)
    }
}

/// What all attempts of a request share.
struct Trip<'a> {
    options: &'a Options,
    protocol: Protocol,
    trust: Option<&'a Arc<Trust>>,
    sent: Arc<Sent>,
    /// The head of a request that may be repeated.
    spare: Option<Parts>,
}

impl Trip<'_> {
    fn again(&self) -> Option<Box<Request<Body>>> {
        self.spare.clone().map(|head| Box::new(Request::from_parts(head, body::empty())))
    }
}

enum Setback {
    /// Nothing was sent.
    Elsewhere(Box<Request<Body>>),
    Failed(Failure),
}

/// What a request takes.
struct Way {
    /// The route that says who may come in, and what is changed.
    entry: Arc<Entry>,
    /// Whose pods answer: the same one's, or its canary's.
    goal: Arc<Entry>,
}

fn find<B>(live: &Live, target: &Target, request: &Request<B>, visitor: &Visitor) -> Result<Option<Way>, TooLong> {
    let headers = request.headers();
    let question = Question {
        host: &target.name,
        path: &path::compared(&target.path),
        port: visitor.port,
        spot: visitor.spot,
        client: gate::client(visitor, headers).ip().to_canonical(),
        secure: visitor.secure,
        method: request.method().as_str(),
        headers,
        query: target.query.as_deref(),
    };
    let Some(entry) = live.router.find(&question)? else { return Ok(None) };
    let header = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
    let goal = entry.choose(header, |name| headers::cookie(headers, name), rand::random());
    // Parts of one object have filters of their own. A canary of another one has pods and sessions, and is no second door.
    let entry = if goal.route.part.is_some() { &goal } else { entry };
    Ok(Some(Way { entry: Arc::clone(entry), goal }))
}

impl Shared {
    pub(crate) async fn answer(&self, request: Request<Incoming>, visitor: Visitor, turn: Turn) -> Response<Body> {
        let began = Instant::now();
        let live = self.live.load_full();
        let Some(target) = Target::of(&request) else { return plain(Failure::Malformed.into()) };
        if let Some(text) = live.answers.get(&target.path).filter(|_| !visitor.secure) {
            return Response::new(body::text(text.clone()));
        }
        let refuse = |status: StatusCode, text| {
            self.metrics.count("", status.as_u16(), began.elapsed());
            plain(Refusal::new(status, text))
        };
        let found = find(&live, &target, &request, &visitor);
        let is_gateways = |way: &Way| way.entry.route.conditions.gateway.is_some();
        let may_be_mistaken = found.as_ref().is_ok_and(|way| way.as_ref().is_none_or(is_gateways));
        if may_be_mistaken && live.doors.mistaken(&visitor, &target.name) {
            return refuse(StatusCode::MISDIRECTED_REQUEST, clients::ELSEWHERE);
        }
        let way = match found {
            Ok(Some(way)) => way,
            Ok(None) => return refuse(StatusCode::NOT_FOUND, "no route leads to this host and path\n"),
            Err(TooLong) => {
                return refuse(StatusCode::URI_TOO_LONG, "the request is too long for this host's patterns\n");
            }
        };
        // Proxies in front need not be trusted for this: who lies has told himself alone.
        let is_secure = visitor.secure || gate::says_secure(request.headers());
        let mut response = self.on_route(&live, &way, target, request, visitor, turn).await;
        if headers::size(response.headers()) > MAX_RESPONSE_HEADERS {
            response = plain(Failure::ResponseHeadersTooLarge.into());
        }
        if !is_secure {
            // It is said by TLS alone (RFC 6797 section 7.2), whoever says it.
            response.headers_mut().remove(header::STRICT_TRANSPORT_SECURITY);
        }
        self.metrics.count(&way.goal.route.owner, response.status().as_u16(), began.elapsed());
        response
    }

    async fn on_route(
        &self,
        live: &Live,
        way: &Way,
        target: Target,
        mut request: Request<Incoming>,
        visitor: Visitor,
        turn: Turn,
    ) -> Response<Body> {
        let entry = &*way.entry;
        let options = &entry.route.options;
        let whole = target.with_query(&target.path);
        let moved = options.elsewhere.as_ref().map_or(Ok(None), |_| entry.rewritten(&path::merged(&target.path)));
        let Ok(moved) = moved else { return plain(Failure::TooLong.into()) };
        let moved = moved.map(|path| target.with_query(&path));
        let asked = Asked {
            method: request.method(),
            headers: request.headers(),
            host: target.host.to_str().unwrap_or_default(),
            path: &target.path,
            target: &whole,
            moved: moved.as_deref().unwrap_or(&whole),
            visitor: &visitor,
        };
        let ticket = match self.admit(live, entry, &asked) {
            Ok(ticket) => ticket,
            Err(refusal) => return plain(refusal),
        };
        let mut told = options.cors.as_ref().map(|cors| gate::allowed(cors, request.headers())).unwrap_or_default();
        if exceed_response_limit(&told) {
            return plain(Failure::ResponseHeadersTooLarge.into());
        }
        let order = options.pages.as_ref().map(|pages| (Order::new(pages, &asked), Arc::clone(&turn)));
        if options.sign_in.is_some() || options.inquiry.is_some() {
            match Box::pin(self.judge(live, entry, &asked)).await {
                Ok(None) => {}
                Ok(Some(consent)) => {
                    told.extend(consent.cookies());
                    request.extensions_mut().insert(consent);
                }
                Err(answer) => return *answer,
            }
        }
        let session = way.goal.route.options.affinity.as_ref().map(|affinity| Session::of(affinity, &request));
        told.extend(session.as_ref().and_then(|session| Some((header::SET_COOKIE, session.cookie.clone()?))));
        if exceed_response_limit(&told) {
            return plain(Failure::ResponseHeadersTooLarge.into());
        }
        let session = session.map(|session| session.id);
        let answer = pin!(self.forward(live, way, target, request, session.as_deref(), visitor, (turn, ticket)));
        let answered = match options.within.map(|most| Duration::from_millis(u64::from(most))) {
            Some(most) => timeout(most, answer).await.unwrap_or(Err(Failure::Late)),
            None => answer.await,
        };
        let mut response = answered.unwrap_or_else(|failure| plain(failure.into()));
        if let Some((order, turn)) = order {
            response = Box::pin(self.replaced(response, order, (live, options), turn)).await;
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

    #[expect(clippy::too_many_arguments, reason = "a request, and what is known of it")]
    async fn forward(
        &self,
        live: &Live,
        Way { entry, goal }: &Way,
        mut target: Target,
        mut request: Request<Incoming>,
        session: Option<&str>,
        visitor: Visitor,
        held: Held,
    ) -> Result<Response<Body>, Failure> {
        let (options, protocol): (&Options, _) = (&entry.route.options, goal.route.protocol);
        let backend = live.backends.get(&goal.route.backend).ok_or(Failure::Missing)?;
        let upgrade = headers::upgrade(request.headers()).filter(|wanted| may_upgrade(&request, wanted, protocol));
        let client = upgrade.is_some().then(|| hyper::upgrade::on(&mut request));
        let (mut head, incoming) = request.into_parts();
        if options.max_body.is_some_and(|most| incoming.size_hint().lower() > most) {
            return Err(Failure::TooLarge);
        }
        headers::forward(&mut head.headers, &visitor, &target.host);
        if entry.route.conditions.clients.is_some() {
            clients::tell(&mut head.headers, visitor.client.as_deref());
        }
        if let Some(host) = &options.host {
            target.host = value(host);
            head.headers.insert(header::HOST, target.host.clone());
        }
        if let Some(consent) = head.extensions.remove::<Consent>() {
            consent.tell(&mut head.headers);
        }
        admission::introduce(&mut head.headers, options);
        headers::edit(&mut head.headers, &options.request_headers);
        head.extensions.clear();
        let is_bare = incoming.is_end_stream();
        if !is_bare && !head.headers.contains_key(header::CONTENT_LENGTH) {
            // Else a GET would lose its body.
            head.headers.insert(header::TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
        }
        let beyond = target.beyond(entry, &mut head.headers)?;
        // Before mirrors copy the headers.
        check_request_size(&head.headers)?;
        let copies = if upgrade.is_none() {
            self.copy(live, options, &target, &beyond, &head, is_bare)
        } else {
            Copies::default()
        };
        target.address(&mut head, beyond, protocol).ok_or(Failure::Malformed)?;
        if let Some(upgrade) = &upgrade {
            headers::keep_upgrade(&mut head.headers, upgrade.clone());
        }
        let sent = Arc::<Sent>::default();
        let spare = (is_bare && upgrade.is_none() && head.method.is_idempotent()).then(|| head.clone());
        let body = match is_bare {
            true => body::empty(),
            false => Upload::new(incoming, options.max_body, Arc::clone(&sent), copies).boxed_unsync(),
        };
        let trip = Trip { options, protocol, trust: backend.trust.as_ref(), sent, spare };
        let (response, link) = self.persist(backend, session, Request::from_parts(head, body), &trip).await?;
        if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            return switch(response, client.ok_or(Failure::Broken)?, link, held);
        }
        Ok(passed_on(response, options, Arc::clone(&self.pool), link, held))
    }

    /// Begins the copies of a request that its route wants; what is returned takes their bodies.
    fn copy(
        &self,
        live: &Live,
        options: &Options,
        target: &Target,
        beyond: &PathAndQuery,
        head: &Parts,
        is_bare: bool,
    ) -> Copies {
        let mut copies = Copies::default();
        let is_meant = |mirror: &&Mirror| rand::random::<u32>() % mirror.total.max(1) < mirror.part;
        for mirror in options.mirrors.iter().filter(is_meant) {
            let Some(backend) = live.backends.get(&mirror.backend) else { continue };
            let address = backend.endpoints.candidates(None, self.now()).first().copied();
            let mut head = head.clone();
            let addressed = target.address(&mut head, beyond.clone(), mirror.protocol);
            if let Some((address, ())) = address.zip(addressed) {
                let place = Place { address, protocol: mirror.protocol, trust: backend.trust.clone() };
                self.mirrors.begin(place, head, (!is_bare).then_some(&mut copies));
            }
        }
        copies
    }

    /// Asks again while the route wants another answer and the request may be repeated.
    async fn persist(
        &self,
        backend: &Backend,
        session: Option<&str>,
        mut request: Request<Body>,
        trip: &Trip<'_>,
    ) -> Result<(Response<Incoming>, Link), Failure> {
        let retry = trip.options.retry.as_ref();
        let mut left = retry.map_or(0, |retry| retry.attempts);
        loop {
            let answer = self.travel(backend, session, request, trip).await;
            let Some(retry) = retry.filter(|retry| left > 0 && is_unwanted(&answer, retry)) else { return answer };
            let Some(again) = trip.again() else { return answer };
            drop(answer);
            left -= 1;
            tokio::time::sleep(Duration::from_millis(u64::from(retry.pause))).await;
            request = *again;
        }
    }

    /// Asks one endpoint after another until one is there.
    async fn travel(
        &self,
        backend: &Backend,
        session: Option<&str>,
        request: Request<Body>,
        trip: &Trip<'_>,
    ) -> Result<(Response<Incoming>, Link), Failure> {
        check_request_size(request.headers())?;
        let mut request = Box::new(request);
        let mut failure = Failure::NotReady;
        for address in backend.endpoints.candidates(session, self.now()) {
            match self.visit(address, request, trip).await {
                Ok(answer) => return Ok(answer),
                Err(Setback::Failed(failure)) => return Err(failure),
                Err(Setback::Elsewhere(back)) => request = back,
            }
            backend.endpoints.shun(address, self.now());
            failure = Failure::Unreachable;
        }
        Err(failure)
    }

    async fn visit(
        &self,
        address: SocketAddr,
        mut request: Box<Request<Body>>,
        trip: &Trip<'_>,
    ) -> Result<(Response<Incoming>, Link), Setback> {
        let place = Place { address, protocol: trip.protocol, trust: trip.trust.cloned() };
        let seconds = |count: u32| Duration::from_secs(u64::from(count));
        loop {
            let mut link = match self.pool.take(&place, seconds(trip.options.connect_timeout)).await {
                Ok(link) => link,
                Err(error) => {
                    tracing::debug!(%address, %error, "a backend is not reached");
                    return Err(Setback::Elsewhere(request));
                }
            };
            let answered = patiently(link.send(*request), &trip.sent, seconds(trip.options.read_timeout)).await;
            let unanswered = match answered {
                Some(Ok(response)) => return Ok((response, link)),
                Some(Err(unanswered)) => unanswered,
                None => return Err(Setback::Failed(Failure::Late)),
            };
            self.pool.forget(&place);
            let again = unanswered.request.or_else(|| trip.again().filter(|_| link.reused));
            request = match again {
                Some(again) if link.reused => again,
                Some(again) => return Err(Setback::Elsewhere(again)),
                None if trip.sent.was_too_large() => return Err(Setback::Failed(Failure::TooLarge)),
                None => {
                    tracing::debug!(%address, error = %unanswered.error, "a backend broke off");
                    return Err(Setback::Failed(Failure::Broken));
                }
            };
        }
    }
}

fn check_request_size(fields: &HeaderMap) -> Result<(), Failure> {
    if headers::size(fields) > MAX_REQUEST_HEADERS { Err(Failure::RequestHeadersTooLarge) } else { Ok(()) }
}

/// Checks headers that are kept for a response, so that oversized ones are not held while the request waits.
fn exceed_response_limit(fields: &[(HeaderName, HeaderValue)]) -> bool {
    headers::size(fields.iter().map(|field| (&field.0, &field.1))) > MAX_RESPONSE_HEADERS
}

/// A backend's answer as the client gets it.
fn passed_on(
    response: Response<Incoming>,
    options: &Options,
    pool: Arc<Pool>,
    link: Link,
    held: Held,
) -> Response<Body> {
    let (mut head, body) = response.into_parts();
    headers::strip(&mut head.headers);
    headers::edit(&mut head.headers, &options.response_headers);
    head.version = Version::HTTP_11;
    head.extensions.clear();
    let patience = Duration::from_secs(u64::from(options.idle_timeout));
    Response::from_parts(head, Download::new(body, patience, pool, link, held).boxed_unsync())
}

fn is_unwanted(answer: &Result<(Response<Incoming>, Link), Failure>, retry: &Retry) -> bool {
    match answer {
        Ok((response, _)) => retry.codes.contains(&response.status().as_u16()),
        Err(failure) => matches!(failure, Failure::Unreachable | Failure::Broken),
    }
}

/// HTTP/2 is no protocol to go on with: what would follow no route looks at.
fn may_upgrade<B>(request: &Request<B>, wanted: &HeaderValue, protocol: Protocol) -> bool {
    let is_http2 = wanted.to_str().is_ok_and(|wanted| wanted.to_ascii_lowercase().contains("h2c"));
    request.version() == Version::HTTP_11 && matches!(protocol, Protocol::Http | Protocol::Https) && !is_http2
}

/// Waits as long as either side gives signs of life.
async fn patiently<F: Future>(future: F, sent: &Sent, patience: Duration) -> Option<F::Output> {
    let mut future = pin!(future);
    loop {
        let before = sent.pieces();
        match timeout(patience, future.as_mut()).await {
            Ok(done) => return Some(done),
            Err(_) if sent.pieces() != before => {}
            Err(_) => return None,
        }
    }
}

/// Both sides go on with another protocol, such as WebSocket, for as long as they want.
fn switch(
    mut response: Response<Incoming>,
    client: OnUpgrade,
    link: Link,
    held: Held,
) -> Result<Response<Body>, Failure> {
    let protocol = response.headers().get(header::UPGRADE).cloned().ok_or(Failure::Broken)?;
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

fn plain(refusal: Refusal) -> Response<Body> {
    let mut response = Response::new(body::text(refusal.text));
    *response.status_mut() = refusal.status;
    let kind = HeaderValue::from_static("text/plain; charset=utf-8");
    if !refusal.text.is_empty() {
        response.headers_mut().insert(header::CONTENT_TYPE, kind);
    }
    response.headers_mut().extend(refusal.headers);
    response
}
