//! Sends a request to a backend, with retries, mirrors and protocol upgrades, and converts the backend's response.

use std::future::poll_fn;
use std::net::IpAddr;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use http::header::HeaderValue;
use http::request::Parts;
use http::uri::PathAndQuery;
use http::{Request, Response, StatusCode, Version, header, response};
use http_body::Body as _;
use http_body_util::BodyExt as _;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use tokio::io::AsyncWriteExt as _;

use super::super::active_config::{ActiveConfig, Backend};
use super::super::body::{Body, Download, Upload, UploadProgress};
use super::super::concurrency_limit::ConcurrencyPermit;
use super::super::early_response::ClientConnection;
use super::super::headers::value;
use super::super::in_flight::InFlight;
use super::super::interim_responses::InterimSender;
use super::super::mirror::MirrorSinks;
use super::super::pool::{BackendRequest, ConnectTarget, Pool, PooledConnection, SendError};
use super::super::serve::ProxyState;
use super::super::table::{Mirror, Options, Protocol, Retry, Route};
use super::super::{body, client_certificates, early_response, headers};
use super::external_auth::AuthGrant;
use super::target::RequestTarget;
use super::{
    AttemptContext, ClientRequest, MAX_REQUEST_HEADERS, MAX_RESPONSE_HEADERS, ProxyFailure, RequestPermits, RouteMatch,
    access_checks, check_request_size, snippets, traefik_headers,
};

/// How many new connections may close before a request is sent on them.
const MAX_CLOSED_CONNECTIONS: usize = 3;
/// How long a client may pause a request body, and so hold a backend connection, on a route without a read timeout.
pub(super) const UPLOAD_TIMEOUT: Duration = Duration::from_secs(60);

impl ProxyState {
    #[expect(clippy::too_many_arguments, reason = "needs the request and all of its routing context")]
    pub(super) async fn forward(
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
            let delay = {
                let answer = self.send_to_backend(backend, session, request, attempt).await;
                match retry.filter(|retry| left > 0 && request.is_repeatable && should_retry(&answer, retry)) {
                    Some(retry) => Duration::from_millis(u64::from(retry.pause)),
                    None => return answer,
                }
            };
            left -= 1;
            tokio::time::sleep(delay).await;
        }
    }

    /// Tries the backend's endpoints in turn until one is reachable.
    pub(super) async fn send_to_backend(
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
            let responded = send_with_timeout(&mut link, request, attempt).await;
            let unanswered = match responded.ok_or(ProxyFailure::Timeout)? {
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

/// Converts a backend response into the client's response.
pub(super) fn client_response(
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
    let mut deadline = tokio::time::Instant::now() + idle_timeout;
    let mut timer = std::mem::take(&mut link.timer);

    let answer = {
        let mut answer = pin!(link.send(request));
        poll_fn(|cx| {
            if let Poll::Ready(answer) = answer.as_mut().poll(cx) {
                return Poll::Ready(Some(answer));
            }
            while timer.poll_until(deadline, cx).is_ready() {
                let is_limited = !limits_only_upload || upload.is_some_and(UploadProgress::waits_for_client);
                deadline = match upload.and_then(UploadProgress::last_frame) {
                    _ if !is_limited => tokio::time::Instant::now() + idle_timeout,
                    Some(sent) if sent + idle_timeout > deadline => sent + idle_timeout,
                    _ => return Poll::Ready(None),
                };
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
