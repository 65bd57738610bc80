//! Handles one HTTP request: finds its route, applies the route's checks and forwards it to a backend.
//!
//! A request is retried on another endpoint only if none of it was sent, or if it is idempotent, has no body, and a
//! pooled connection, or a connection to a removed endpoint, was closed under it.

mod access_checks;
mod encoded_delimiters;
mod error_pages;
mod expensive_matches;
mod external_auth;
mod failure;
mod forwarding;
mod session_affinity;
mod snippets;
mod target;
mod traefik_checks;
mod traefik_headers;

use std::borrow::Cow;
use std::net::IpAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::FutureExt as _;
use futures::future::BoxFuture;
use http::header::{self, HeaderName, HeaderValue};
use http::{HeaderMap, Request, Response, StatusCode, Version};
use tokio::time::timeout;

use self::error_pages::{Denial, ErrorPageRequest};
use self::failure::{ProxyFailure, overloaded};
use self::forwarding::client_response;
use self::session_affinity::Session;
use self::target::RequestTarget;
use super::active_config::{ActiveConfig, Backend};
use super::backend_tls::BackendTlsClient;
use super::body::{self, Body, UploadProgress};
use super::budget::cost;
use super::concurrency_limit::ConcurrencyPermit;
use super::data_frames::CountedBody;
use super::early_response::{self, ClientConnection, LocalResponse, RequestInfo};
use super::headers::{self};
use super::in_flight::InFlight;
use super::match_budget::MatchBudget;
use super::match_conditions::MatchRequest;
use super::refusals::Refusal;
use super::router::CompiledRoute;
use super::serve::{MAX_HEADER_BYTES, ProxyState};
use super::table::{Options, Protocol};
use super::{client_certificates, path};

/// The size limit of the headers of a request to a backend, including those that its route adds.
const MAX_REQUEST_HEADERS: usize = 64 << 10;
/// The size limit of the headers of a response to a client, including those that its route adds.
const MAX_RESPONSE_HEADERS: usize = 96 << 10;
const MATCH_QUEUE_BUSY: &str = "the regular expressions of this site take too much CPU time: try again later\n";

/// The future of a request is allocated and copied as a whole. So nested futures borrow the request, and the last one
/// takes it, which needs a body with a default.
type ClientRequest = Request<Option<CountedBody>>;
/// A request's memory, and its client's concurrency permit if the route has a limit.
type RequestPermits = (Arc<InFlight>, Option<ConcurrencyPermit>);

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
        let mut response_headers =
            options.cors.as_ref().map(|cors| early_response::cors_headers(cors, request.headers())).unwrap_or_default();
        if exceed_response_limit(&response_headers) {
            return text_response(ProxyFailure::ResponseHeadersTooLarge.into());
        }
        let order = ErrorPageRequest::new(entry, &request_info);
        in_flight.hold(fields_size(&response_headers) + order.as_ref().map_or(0, ErrorPageRequest::size));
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
                    response_headers.extend(consent.cookies(&entry.route.options.traefik.auth_cookies));
                    request.extensions_mut().insert(consent);
                }
                Err(answer) => {
                    let by = Denial::Authentication;
                    return Box::pin(self.denial_page(*answer, by, (live, entry), &request_info, in_flight)).await;
                }
            }
        }
        let session = Session::from_request(&route_match.target_entry, request);
        response_headers.extend(route_match.weighted_cookie.clone().map(|cookie| (header::SET_COOKIE, cookie)));
        response_headers
            .extend(session.as_ref().and_then(|session| Some((header::SET_COOKIE, session.cookie.clone()?))));
        if exceed_response_limit(&response_headers) {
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
        let responded = match options.response_timeout_ms.map(|most| Duration::from_millis(u64::from(most))) {
            Some(most) => timeout(most, answer).await.unwrap_or(Err(ProxyFailure::Timeout)),
            None => answer.await,
        };
        let mut response = responded.unwrap_or_else(|failure| text_response(failure.into()));
        if let Some(order) = order {
            response = Box::pin(self.apply_error_page(response, order, (live, options), in_flight)).await;
        }
        for (name, value) in response_headers {
            if name == header::SET_COOKIE || name == header::VARY {
                response.headers_mut().append(name, value);
            } else {
                response.headers_mut().insert(name, value);
            }
        }
        response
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
    use super::forwarding::UPLOAD_TIMEOUT;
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

    #[tokio::test]
    async fn a_request_with_a_body_gets_the_same_timeout() {
        let (proxy, listener, mut arrivals) = handed_over().await;
        let mut client = TcpStream::connect(listener.address()).await.unwrap();
        client.write_all(get("/").as_bytes()).await.unwrap();
        let first = arrivals.recv().await.unwrap();
        let options = Options { read_timeout: 1000, ..Options::default() };
        proxy.set_table(table(&[first.local_addr().unwrap()], Protocol::Http, options));

        let request = get("/").replace("GET", "POST").replace("close", "close\r\nContent-Length: 1") + "a";
        let mut client = TcpStream::connect(listener.address()).await.unwrap();
        client.write_all(request.as_bytes()).await.unwrap();
        let mut backend = arrivals.recv().await.unwrap();
        read_head(&mut backend).await;

        tokio::time::pause();
        tokio::time::sleep(Duration::from_secs(1010)).await;
        tokio::time::resume();
        let response = tokio::time::timeout(Duration::from_secs(60), read_head(&mut client)).await;
        assert!(response.unwrap().starts_with("HTTP/1.1 504"));
    }
}
