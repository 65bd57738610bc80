//! The request pipeline: authentication, impersonation, routing, authorization and dispatch. Every transport calls
//! [`handle`]. Every failure, including a panic, becomes a Status response.

pub(crate) mod aggregation;
mod authorization;
pub(crate) mod connection_limits;
pub(crate) mod discovery;
pub(crate) mod filter_chain;
pub(crate) mod flow_control;
mod memory_estimate;
pub(crate) mod nonresource;
pub(crate) mod openapi;
pub(crate) mod state_metrics;
mod work_estimator;

use std::{
    net::SocketAddr,
    panic::AssertUnwindSafe,
    pin::pin,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use futures::FutureExt;
use http::{HeaderValue, Method, Request, Response, StatusCode, Uri, header::CACHE_CONTROL};
use http_body_util::Full;
use objects::status::Status;
use parking_lot::Mutex;

use crate::{
    access::{
        audit::request_context::{AuditTrail, AuditedRequest},
        authn::{User, user::SERVERS},
    },
    handler::{
        aggregation::{proxy, remote},
        connection_limits::TrackedConnection,
        filter_chain::ApiHandler,
        flow_control::{Flow, RequestDigest},
    },
    support::{
        body::{Body, RequestBody, request_body},
        browser,
        memory_budget::MemoryReservation,
        metrics::{ClientLabels, RequestLabels, ResponseLabels, verb_label},
        path::{self, Target},
        query::Query,
    },
    verbs::{
        self,
        request_context::{RequestContext, verb_of},
        respond, rest,
        virtual_resources::resource_metrics::history,
    },
};

/// The Retry-After value while the server is starting.
const RETRY_AFTER_SECONDS: u32 = 1;

/// The connection that a request arrived on.
pub(crate) struct Origin {
    pub(crate) peer: Option<SocketAddr>,
    /// The user of the client certificate.
    pub(crate) certificate: Option<Arc<User>>,
    /// The user of an in-process transport.
    pub(crate) in_process_user: Option<Arc<User>>,
    /// The connection's entry in the connection limiter.
    pub(crate) connection: Option<Arc<TrackedConnection>>,
}

/// The parsed request line.
struct RequestLine<'r> {
    uri: &'r Uri,
    target: Target<'r>,
    verb: &'static str,
}

impl<'r> RequestLine<'r> {
    fn parse(method: &Method, uri: &'r Uri) -> RequestLine<'r> {
        let target = path::parse(uri.path());
        let verb = match &target {
            Target::NonResource => non_resource_verb(method),
            Target::Resource(at) => verb_of(method, at, uri.query()),
        };
        RequestLine { uri, target, verb }
    }
}

/// Handles one request.
pub(crate) async fn handle(handler: Arc<ApiHandler>, origin: Origin, request: Request<RequestBody>) -> Response<Body> {
    let started = Instant::now();
    let uri = request.uri().clone();
    let method = request.method().clone();
    let request_line = RequestLine::parse(&method, &uri);
    let is_own = origin.in_process_user.is_some();
    let mut trail = AuditTrail::new(request.headers());
    handler.metrics.in_flight.inc();
    // Boxed, or every open connection would reserve memory for this large future.
    let reply = Box::pin(process_request(&handler, origin, request, &request_line, &mut trail));
    let responded = AssertUnwindSafe(reply).catch_unwind().await;
    handler.metrics.in_flight.dec();
    let mut response = match responded {
        Ok(Ok(response)) => response,
        Ok(Err(status)) => respond::status(&status),
        Err(_) => {
            handler.metrics.panics.inc();
            trail.record_panic();
            tracing::error!(%method, path = uri.path(), "internal error: the handler of an API request panicked");
            respond::status(&Status::internal(format!("this request caused apiserver to panic: {}", uri.path())))
        }
    };
    // Especially for errors: kubectl caches responses by default, and would keep waiting for a server that is already
    // up.
    response.headers_mut().entry(CACHE_CONTROL).or_insert(HeaderValue::from_static("no-cache, private"));
    record_metrics(&handler, &method, &request_line, response.status(), started.elapsed());
    if is_own {
        let labels = ClientLabels { code: response.status().as_u16(), method: verb_label(non_resource_verb(&method)) };
        handler.metrics.client_requests.get_or_create(&labels).inc();
    }
    trail.record_response(response)
}

fn record_metrics(
    handler: &ApiHandler,
    method: &Method,
    request_line: &RequestLine<'_>,
    code: StatusCode,
    elapsed: Duration,
) {
    let table = handler.registry.load();
    let served = match &request_line.target {
        Target::Resource(at) => table.find(at.group_version, at.resource).map(|resource| (at, &resource.kind)),
        Target::NonResource => None,
    };
    let request = match served {
        Some((at, kind)) => {
            let verb = verb_label(request_line.verb);
            RequestLabels {
                verb,
                group: kind.group.clone(),
                version: kind.version.clone(),
                resource: kind.plural.clone(),
                subresource: kind.subresource(at.subresource).map_or("", |known| known.name),
                scope: match (&*at.name, &*at.namespace) {
                    ("", "") if verb != "POST" => "cluster",
                    ("", _) if verb != "POST" => "namespace",
                    _ => "resource",
                },
            }
        }
        None => RequestLabels { verb: verb_label(non_resource_verb(method)), ..RequestLabels::default() },
    };
    if request.verb != "WATCH" {
        handler.metrics.durations.get_or_create(&request).observe(elapsed.as_secs_f64());
    }
    handler.metrics.requests.get_or_create(&ResponseLabels { request, code: code.as_u16() }).inc();
    tracing::debug!(%method, path = request_line.uri.path(), code = code.as_u16(), elapsed_us = elapsed.as_micros(), "request");
}

async fn process_request(
    handler: &ApiHandler,
    mut origin: Origin,
    mut request: Request<RequestBody>,
    &RequestLine { uri, ref target, verb }: &RequestLine<'_>,
    trail: &mut AuditTrail,
) -> Result<Response<Body>, Status> {
    if let Some(page) = browser::front_page(handler.front_page.load().as_deref(), &request) {
        return Ok(page);
    }
    let authenticated = authenticate(handler, &mut origin, &mut request).await;
    let route = handler.routes.load().iter().find(|(prefix, _)| uri.path().starts_with(prefix.as_str())).cloned();
    let user = authenticated.as_ref().ok();
    // Do not audit traffic between servers: it is the store's replication, and it never stops.
    if route.is_none() || user.is_none_or(|user| !user.in_group(SERVERS)) {
        let peer = origin.peer;
        let subject =
            AuditedRequest { user, peer, verb, target, long_running: verb == "watch" || is_long_running(target) };
        trail.begin(&handler.audit, &request, &subject);
    }
    let user = authenticated?;
    if let Some(guest) = &origin.connection {
        guest.set_user(&user)?;
    }
    if let Some((_, route)) = route {
        // Extra routes authorize by the connection's user alone.
        let user = authorization::connection_user(&origin, request.headers())?;
        return Ok(route.handle(request, user).await);
    }
    if let Some(what) = handler.starting.load().as_deref()
        && (!path::is_health(uri.path()) || uri.path().starts_with("/readyz"))
    {
        // RBAC roles are not loaded yet, and cached data may be stale.
        let why = format!("the server is starting: waiting for {what}");
        return Err(Status::unavailable(why).with_retry_after(RETRY_AFTER_SECONDS));
    }
    let requester = user.clone();
    let user = authorization::impersonated(handler, user, request.headers()).await?;
    if !Arc::ptr_eq(&requester, &user) {
        trail.record_impersonation(&user);
    }
    // In-process components limit their own load, and must keep working when clients flood the server.
    let is_remote = origin.in_process_user.is_none();
    let flow = (is_remote && !is_long_running(target))
        .then(|| handler.flow.classify(&RequestDigest { user: &user, verb, target, path: uri.path() }));
    // Health checks must be answered, whatever other clients with the same user name do.
    let is_counted = is_remote && !path::is_health(uri.path());
    let reservation = if is_counted { Some(handler.memory.reserve(&user.name)?) } else { None };
    let (head, body) = request.into_parts();
    let mut call = RequestContext {
        method: head.method.clone(),
        query: Query::parse(uri.query()),
        reservation: reservation.clone(),
        in_process: !is_remote,
        local: origin.peer.is_none_or(|peer| peer.ip().is_loopback()),
        body: Mutex::new(Some(body)),
        warnings: Vec::new(),
        trail: trail.clone(),
        api: handler.api.clone(),
        user,
        uri: uri.clone(),
        head,
    };
    let responded =
        authorize_and_execute(handler, &mut call, target, verb, (flow.as_ref(), reservation.as_ref())).await;
    let responded = responded.map(|response| respond::with_warnings(response, &call.warnings));
    let sent = match reservation {
        Some(reservation) => responded.and_then(|response| reservation.until_sent(response)),
        None => responded,
    };
    let mut response = sent.unwrap_or_else(|status| respond::error_response(&call, &status));
    if let Some(flow) = flow {
        flow.add_headers(response.headers_mut());
    }
    Ok(response)
}

/// Authorizes a request and executes it within its timeout.
async fn authorize_and_execute(
    handler: &ApiHandler,
    call: &mut RequestContext,
    target: &Target<'_>,
    verb: &str,
    bounds: (Option<&Flow>, Option<&Arc<MemoryReservation>>),
) -> Result<Response<Body>, Status> {
    if verb != "watch" && !is_long_running(target) {
        call.trail.set_timeout(call.query.timeout()?);
    }
    let allowed = match target {
        Target::NonResource => authorization::authorize_path(call, verb, call.uri.path()).await,
        Target::Resource(at) => authorization::authorize_resource(call, at, verb).await,
    };
    call.trail.record_decision(&allowed);
    allowed?;
    let time = call.trail.time_left();
    match bounds {
        (Some(flow), Some(reservation)) => {
            with_timeout(time, pin!(execute_with_seats(handler, call, target, verb, flow, reservation))).await
        }
        _ => with_timeout(time, pin!(execute(handler, call, target))).await,
    }
}

/// Authenticates by the in-process user, the client certificate or the request's credentials.
async fn authenticate(
    handler: &ApiHandler,
    origin: &mut Origin,
    request: &mut Request<RequestBody>,
) -> Result<Arc<User>, Status> {
    if let Some(user) = &origin.in_process_user {
        return Ok(user.clone());
    }
    browser::extract_websocket_token(request.headers_mut())?;
    if browser::is_cross_site(request) {
        origin.certificate = None;
    }
    let from = origin.peer.map(|peer| peer.ip());
    handler.authn.authenticate(request.headers(), request.uri().path(), origin.certificate.as_ref(), from).await
}

/// Whether the request runs for as long as the client wants. Such requests take no seats. (A watch takes seats until it
/// is established.)
fn is_long_running(target: &Target<'_>) -> bool {
    let Target::Resource(at) = target else { return false };
    matches!(at.subresource, "attach" | "exec" | "proxy" | "log" | "portforward")
}

/// Cancels the request at its timeout, as if the client had disconnected. Later writes do not happen, and each write is
/// atomic. The caller pins the future, so that it is not stored twice.
async fn with_timeout<T>(time: Option<Duration>, work: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    tokio::time::timeout(time.unwrap_or(Duration::MAX), work).await.unwrap_or_else(|_| Err(Query::timeout_error()))
}

/// Executes a request once it has its seats. The body is read first, so that a slow sender holds no seat.
async fn execute_with_seats(
    handler: &ApiHandler,
    call: &mut RequestContext,
    target: &Target<'_>,
    verb: &str,
    flow: &Flow,
    reservation: &Arc<MemoryReservation>,
) -> Result<Response<Body>, Status> {
    let (mut seat_count, mut whole) = (1, Bytes::new());
    if let Target::Resource(at) = target {
        if matches!(call.method, Method::POST | Method::PUT | Method::PATCH | Method::DELETE) {
            whole = buffer_body(call, reservation).await?;
        }
        seat_count = work_estimator::estimate_seats(call, at, verb);
    }
    let seats = flow.acquire_seats(seat_count).await?;
    if let Target::Resource(at) = target {
        reservation.grow(memory_estimate::estimate(call, at, verb, &whole)?)?;
    }
    drop(whole);
    let response = execute(handler, call, target).await?;
    Ok(if verb == "watch" { response } else { seats.until_sent(response) })
}

/// Reads the whole body and puts it back into the request context.
async fn buffer_body(call: &mut RequestContext, reservation: &Arc<MemoryReservation>) -> Result<Bytes, Status> {
    let Some(body) = call.take_body() else { return Ok(Bytes::new()) };
    call.put_body(reservation.metered(body));
    let whole = rest::body::read(call).await.map_err(|status| reservation.reason(status))?;
    call.put_body(request_body(Full::new(whole.clone())));
    Ok(whole)
}

async fn execute(
    handler: &ApiHandler,
    call: &mut RequestContext,
    target: &Target<'_>,
) -> Result<Response<Body>, Status> {
    if matches!(target, Target::Resource(_)) && call.trail.wants_body() && !is_long_running(target) {
        let whole = rest::body::read(call).await?;
        // The audit log's JSON tree is dropped before the request builds its own, so one memory reservation covers
        // both.
        let reading = async { call.trail.record_request_body(call.headers(), &whole) };
        rest::offload::run(call.api.limiter.for_long_work(), whole.len(), reading).await;
        call.put_body(request_body(Full::new(whole)));
    }
    match target {
        Target::NonResource => nonresource::dispatch(handler, call).await,
        Target::Resource(at) if history::is_requested(call, at) => Box::pin(history::serve(call, at)).await,
        Target::Resource(at) => match remote::find(&handler.aggregator, handler, at.group_version)? {
            Some(remote) => Box::pin(proxy::forward_request(call, &remote)).await,
            None => verbs::dispatch(call, at).await,
        },
    }
}

fn non_resource_verb(method: &Method) -> &'static str {
    match *method {
        Method::GET => "get",
        Method::HEAD => "head",
        Method::POST => "post",
        Method::PUT => "put",
        Method::PATCH => "patch",
        Method::DELETE => "delete",
        Method::OPTIONS => "options",
        _ => "",
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn request_times_out_whatever_it_waits_for() {
        let begun = tokio::time::Instant::now();
        let late = with_timeout(Some(Duration::from_secs(3)), pending::<Result<(), Status>>()).await.unwrap_err();
        let told = (late.code(), late.message());
        assert_eq!(told, (504, "Timeout: request did not complete within the allotted timeout"));
        assert_eq!(begun.elapsed().as_secs(), 3);
        let lasting = with_timeout(None, pending::<Result<(), Status>>());
        assert!(tokio::time::timeout(Duration::from_secs(86_400), lasting).await.is_err());
    }
}
