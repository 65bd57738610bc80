//! One request from its bytes to its answer: authentication, impersonation, routing, authorization, dispatch. Every
//! transport calls [`handle`]; whatever fails inside becomes a Status, a panic included.

pub(crate) mod aggregation;
pub(crate) mod discovery;
pub(crate) mod flow;
mod footprint;
pub(crate) mod gate;
pub(crate) mod guests;
pub(crate) mod nonresource;
pub(crate) mod openapi;
mod rights;
pub(crate) mod state_metrics;
mod width;

use std::{
    net::SocketAddr,
    panic::AssertUnwindSafe,
    pin::pin,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use bytes::Bytes;
use futures::FutureExt;
use http::{HeaderValue, Method, Request, Response, StatusCode, Uri, header::CACHE_CONTROL};
use http_body_util::Full;
use objects::status::Status;

use crate::{
    access::{
        audit::trail::{Subject, Trail},
        authn::{User, user::SERVERS},
    },
    handler::{
        aggregation::{pass, remote},
        flow::{Digest, Flow},
        gate::Gate,
        guests::Guest,
    },
    plain::{
        body::{Body, RequestBody, request_body},
        browser,
        memory::Hold,
        metrics::{AnswerLabels, ClientLabels, RequestLabels, verb_label},
        path::{self, Target},
        query::Query,
    },
    verbs::{
        self,
        call::{Call, verb_of},
        respond, rest,
        virtuals::usage::history,
    },
};

/// When to ask a server again that has just started, in seconds.
const COME_AGAIN: u32 = 1;

/// Where a request came from.
pub(crate) struct Origin {
    pub(crate) peer: Option<SocketAddr>,
    /// What the client certificate said.
    pub(crate) certificate: Option<Arc<User>>,
    /// The user of an in-process transport.
    pub(crate) fixed: Option<Arc<User>>,
    /// The client of the connection.
    pub(crate) guest: Option<Arc<Guest>>,
}

/// What a request asks for by its first line, which is read once.
struct Asked<'r> {
    uri: &'r Uri,
    target: Target<'r>,
    verb: &'static str,
}

impl<'r> Asked<'r> {
    fn of(method: &Method, uri: &'r Uri) -> Asked<'r> {
        let target = path::parse(uri.path());
        let verb = match &target {
            Target::NonResource => non_resource_verb(method),
            Target::Resource(at) => verb_of(method, at, uri.query()),
        };
        Asked { uri, target, verb }
    }
}

/// Answers one request.
pub(crate) async fn handle(gate: Arc<Gate>, origin: Origin, request: Request<RequestBody>) -> Response<Body> {
    let started = Instant::now();
    let uri = request.uri().clone();
    let method = request.method().clone();
    let asked = Asked::of(&method, &uri);
    let is_own = origin.fixed.is_some();
    let mut trail = Trail::new(request.headers());
    gate.metrics.in_flight.inc();
    // Apart, or each open connection would keep room for all that it takes.
    let answer = Box::pin(answer(&gate, origin, request, &asked, &mut trail));
    let answered = AssertUnwindSafe(answer).catch_unwind().await;
    gate.metrics.in_flight.dec();
    let mut response = match answered {
        Ok(Ok(response)) => response,
        Ok(Err(status)) => respond::status(&status),
        Err(_) => {
            gate.metrics.panics.inc();
            trail.panicked();
            tracing::error!(%method, path = uri.path(), "request panicked");
            respond::status(&Status::internal(format!("this request caused apiserver to panic: {}", uri.path())))
        }
    };
    // Errors above all: kubectl keeps what it is not told to forget, and would go on waiting for a server that is up.
    response.headers_mut().entry(CACHE_CONTROL).or_insert(HeaderValue::from_static("no-cache, private"));
    count(&gate, &method, &asked, response.status(), started.elapsed());
    if is_own {
        let labels = ClientLabels { code: response.status().as_u16(), method: verb_label(non_resource_verb(&method)) };
        gate.metrics.own.get_or_create(&labels).inc();
    }
    trail.answered(response)
}

fn count(gate: &Gate, method: &Method, asked: &Asked<'_>, code: StatusCode, elapsed: Duration) {
    let table = gate.registry.load();
    let served = match &asked.target {
        Target::Resource(at) => table.find(at.group_version, at.resource).map(|resource| (at, &resource.kind)),
        Target::NonResource => None,
    };
    let request = match served {
        Some((at, kind)) => {
            let verb = verb_label(asked.verb);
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
        gate.metrics.durations.get_or_create(&request).observe(elapsed.as_secs_f64());
    }
    gate.metrics.requests.get_or_create(&AnswerLabels { request, code: code.as_u16() }).inc();
    tracing::debug!(%method, path = asked.uri.path(), code = code.as_u16(), elapsed_us = elapsed.as_micros(), "request");
}

async fn answer(
    gate: &Gate,
    mut origin: Origin,
    mut request: Request<RequestBody>,
    &Asked { uri, ref target, verb }: &Asked<'_>,
    trail: &mut Trail,
) -> Result<Response<Body>, Status> {
    if let Some(page) = browser::front_page(gate.front.load().as_deref(), &request) {
        return Ok(page);
    }
    let authenticated = authenticate(gate, &mut origin, &mut request).await;
    let route = gate.routes.load().iter().find(|(prefix, _)| uri.path().starts_with(prefix.as_str())).cloned();
    let user = authenticated.as_ref().ok();
    // What the servers say to each other is the store's work, and no end of it.
    if route.is_none() || user.is_none_or(|user| !user.in_group(SERVERS)) {
        let peer = origin.peer;
        let subject = Subject { user, peer, verb, target, lasts: verb == "watch" || lasts(target) };
        trail.begin(&gate.audit, &request, &subject);
    }
    let user = authenticated?;
    if let Some(guest) = &origin.guest {
        guest.introduce(&user)?;
    }
    if let Some((_, route)) = route {
        // These decide by the user alone.
        let user = rights::of_connection(&origin, request.headers())?;
        return Ok(route.handle(request, user).await);
    }
    if let Some(what) = gate.starting.load().as_deref()
        && (!path::is_health(uri.path()) || uri.path().starts_with("/readyz"))
    {
        // Roles are not there yet to say who may ask, and what there is may be old.
        let why = format!("the server is starting, and waits for {what}");
        return Err(Status::unavailable(why).with_retry_after(COME_AGAIN));
    }
    let asking = user.clone();
    let user = rights::impersonated(gate, user, request.headers()).await?;
    if !Arc::ptr_eq(&asking, &user) {
        trail.impersonates(&user);
    }
    // The components of this process bound themselves, and must not be kept from their work by who floods the server.
    let is_remote = origin.fixed.is_none();
    let flow = (is_remote && !lasts(target))
        .then(|| gate.flow.flow_of(&Digest { user: &user, verb, target, path: uri.path() }));
    // Who asks after the server's health must be told, whatever others of that name do.
    let is_counted = is_remote && !path::is_health(uri.path());
    let hold = if is_counted { Some(gate.memory.hold(&user.name)?) } else { None };
    let (head, body) = request.into_parts();
    let mut call = Call {
        method: head.method.clone(),
        query: Query::parse(uri.query()),
        hold: hold.clone(),
        local: origin.peer.is_none_or(|peer| peer.ip().is_loopback()),
        body: Mutex::new(Some(body)),
        warnings: Vec::new(),
        trail: trail.clone(),
        api: gate.api.clone(),
        user,
        uri: uri.clone(),
        head,
    };
    let answered = allow(gate, &mut call, target, verb, (flow.as_ref(), hold.as_ref())).await;
    let answered = answered.map(|response| respond::with_warnings(response, &call.warnings));
    let sent = match hold {
        Some(hold) => answered.and_then(|response| hold.until_sent(response)),
        None => answered,
    };
    let mut response = sent.unwrap_or_else(|status| respond::refused(&call, &status));
    if let Some(flow) = flow {
        flow.mark(response.headers_mut());
    }
    Ok(response)
}

/// Has a request carried out that its user may send, within its time.
async fn allow(
    gate: &Gate,
    call: &mut Call,
    target: &Target<'_>,
    verb: &str,
    bounds: (Option<&Flow>, Option<&Arc<Hold>>),
) -> Result<Response<Body>, Status> {
    if verb != "watch" && !lasts(target) {
        call.trail.ends_after(call.query.time()?);
    }
    let allowed = match target {
        Target::NonResource => rights::authorize_path(call, verb, call.uri.path()).await,
        Target::Resource(at) => rights::authorize_resource(call, at, verb).await,
    };
    call.trail.decided(&allowed);
    allowed?;
    let time = call.trail.time_left();
    match bounds {
        (Some(flow), Some(hold)) => in_time(time, pin!(in_turn(gate, call, target, verb, flow, hold))).await,
        _ => in_time(time, pin!(carry_out(gate, call, target))).await,
    }
}

/// Who sends a request: whom the transport names, the connection's certificate, or what the request carries.
async fn authenticate(
    gate: &Gate,
    origin: &mut Origin,
    request: &mut Request<RequestBody>,
) -> Result<Arc<User>, Status> {
    if let Some(user) = &origin.fixed {
        return Ok(user.clone());
    }
    browser::lift_token(request.headers_mut())?;
    if browser::is_of_another_site(request) {
        origin.certificate = None;
    }
    let from = origin.peer.map(|peer| peer.ip());
    gate.authn.authenticate(request.headers(), request.uri().path(), origin.certificate.as_ref(), from).await
}

/// What lasts as long as its client wants takes no seats. (A watch does, until it has begun.)
fn lasts(target: &Target<'_>) -> bool {
    let Target::Resource(at) = target else { return false };
    matches!(at.subresource, "attach" | "exec" | "proxy" | "log" | "portforward")
}

/// Gives a request up when its time is over, as when its client goes away: what it has not written by then is not written, and one
/// write is there whole or not at all. The work is pinned elsewhere, or there would be room for it twice.
async fn in_time<T>(time: Option<Duration>, work: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    tokio::time::timeout(time.unwrap_or(Duration::MAX), work).await.unwrap_or_else(|_| Err(Query::late()))
}

/// Carries a request out when it is its turn. It is whole by then: who sends slowly holds nobody up.
async fn in_turn(
    gate: &Gate,
    call: &mut Call,
    target: &Target<'_>,
    verb: &str,
    flow: &Flow,
    hold: &Arc<Hold>,
) -> Result<Response<Body>, Status> {
    let (mut wanted, mut whole) = (1, Bytes::new());
    if let Target::Resource(at) = target {
        if matches!(call.method, Method::POST | Method::PUT | Method::PATCH | Method::DELETE) {
            whole = arrive(call, hold).await?;
        }
        wanted = width::width(call, at, verb);
    }
    let seats = flow.seats(wanted).await?;
    if let Target::Resource(at) = target {
        hold.grow(footprint::footprint(call, at, verb, &whole)?)?;
    }
    drop(whole);
    let response = carry_out(gate, call, target).await?;
    Ok(if verb == "watch" { response } else { seats.until_sent(response) })
}

/// Waits for all of the body, and leaves it where it is looked for.
async fn arrive(call: &mut Call, hold: &Arc<Hold>) -> Result<Bytes, Status> {
    let Some(body) = call.take_body() else { return Ok(Bytes::new()) };
    call.put_body(hold.metered(body));
    let whole = rest::body::read(call).await.map_err(|status| hold.reason(status))?;
    call.put_body(request_body(Full::new(whole.clone())));
    Ok(whole)
}

async fn carry_out(gate: &Gate, call: &mut Call, target: &Target<'_>) -> Result<Response<Body>, Status> {
    if matches!(target, Target::Resource(_)) && call.trail.wants_body() && !lasts(target) {
        let whole = rest::body::read(call).await?;
        // The tree is gone before the request's own is made, for which there is memory.
        let reading = async { call.trail.asked(call.headers(), &whole) };
        rest::apart::run(call.api.room.for_long_work(), whole.len(), reading).await;
        call.put_body(request_body(Full::new(whole)));
    }
    match target {
        Target::NonResource => nonresource::dispatch(gate, call).await,
        Target::Resource(at) if history::is_asked(call, at) => Box::pin(history::answer(call, at)).await,
        Target::Resource(at) => match remote::find(&gate.aggregator, gate, at.group_version)? {
            Some(remote) => Box::pin(pass::pass_on(call, &remote)).await,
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
    async fn a_request_ends_with_its_time_whatever_it_waits_for() {
        let begun = tokio::time::Instant::now();
        let late = in_time(Some(Duration::from_secs(3)), pending::<Result<(), Status>>()).await.unwrap_err();
        let told = (late.code(), late.message());
        assert_eq!(told, (504, "Timeout: request did not complete within the allotted timeout"));
        assert_eq!(begun.elapsed().as_secs(), 3);
        let lasting = in_time(None, pending::<Result<(), Status>>());
        assert!(tokio::time::timeout(Duration::from_secs(86_400), lasting).await.is_err());
    }
}
