//! Sends requests to a healthy API server, over one connection at a time.
//!
//! - When the connection closes or times out (`connection`), the transport connects to the next server and retries the
//!   requests that allow it (`retry_policy`). Watches end with the connection, and their owners resume them.
//! - When a server returns errors or does not respond, the transport probes `/readyz`. If the server is not ready and
//!   another is, it fails over. While no server is ready, as during an election, it stays.
//! - Only one task connects at a time. Failed passes over the list back off, and clients that lose the same server
//!   reconnect with jitter.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use http::{HeaderValue, Request, Response, header};
use hyper::body::Incoming;
use kube::client::Body;
use objects::nodes::uplink::Uplink;
use parking_lot::Mutex;
use tokio::time::Instant;
use tower::BoxError;

use super::LinkError;
use super::connection::{Link, is_server_failure};
use super::retry_policy::{is_safe_to_retry, was_refused};
use crate::backoff::{Backoff, scatter};
use crate::dial::Dialer;
use crate::servers::ServerList;

/// If a server has not responded after this delay, the next one is tried in parallel.
const STAGGER: Duration = Duration::from_secs(1);
/// A request that takes this long triggers a readiness probe. A large list may legitimately take longer.
const SLOW_REQUEST_THRESHOLD: Duration = Duration::from_secs(4);
/// Minimum interval between readiness probes of a server.
const PROBE_PAUSE: Duration = Duration::from_secs(1);
/// Spreads the reconnects of clients that lose a server at the same time.
const RECONNECT_JITTER: Duration = Duration::from_millis(250);

/// How long the previous connection and its watches stay open after a voluntary move.
const DRAIN_PERIOD: Duration = Duration::from_secs(5);

const INITIAL_BACKOFF: Duration = Duration::from_millis(200);
const MAX_BACKOFF: Duration = Duration::from_secs(5);

/// Cheap to clone.
#[derive(Clone)]
pub(super) struct Transport {
    shared: Arc<Shared>,
}

struct Shared {
    servers: ServerList,
    dialer: Dialer,
    authorization: Option<HeaderValue>,
    uplink: Uplink,
    current: Mutex<Option<Current>>,
    /// Locked during a connection attempt.
    reconnect: tokio::sync::Mutex<ReconnectBackoff>,
}

#[derive(Clone)]
struct Current {
    link: Arc<Link>,
    /// The server has returned at least one healthy response.
    proven: bool,
    probed: Option<Instant>,
}

/// The back-off state for the next connection attempt.
struct ReconnectBackoff {
    backoff: Backoff,
    not_before: Option<Instant>,
}

/// A request whose parts can be sent again.
struct RetryableRequest {
    head: http::request::Parts,
    body: Bytes,
}

impl RetryableRequest {
    fn request(&self) -> Request<Body> {
        Request::from_parts(self.head.clone(), Body::from(self.body.clone()))
    }

    fn may_repeat(&self) -> bool {
        is_safe_to_retry(&self.head.method, &self.body)
    }
}

impl Transport {
    pub(super) fn new(servers: ServerList, dialer: Dialer, authorization: Option<HeaderValue>, uplink: Uplink) -> Self {
        let reconnect = ReconnectBackoff { backoff: Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF), not_before: None };
        let (current, reconnect) = (Mutex::default(), tokio::sync::Mutex::new(reconnect));
        Self { shared: Arc::new(Shared { servers, dialer, authorization, uplink, current, reconnect }) }
    }

    pub(super) async fn send(self, request: Request<Body>) -> Result<Response<Incoming>, BoxError> {
        let (mut head, body) = request.into_parts();
        if let Some(value) = &self.shared.authorization {
            head.headers.insert(header::AUTHORIZATION, value.clone());
        }
        let request = RetryableRequest { head, body: body.collect_bytes().await? };
        // Try each server, then the first one again, because its connection may just have been stale.
        let mut left = self.shared.servers.candidates().len();
        loop {
            let link = self.shared.link().await?;
            if let Some(better) = self.shared.servers.take_move_target() {
                tokio::spawn(self.clone().move_to_preferred(link.clone(), better));
            }
            let outcome = self.shared.exchange(&link, &request).await;
            match outcome {
                Ok(response) if !is_server_failure(response.status()) => {
                    self.shared.proven(&link);
                    return Ok(response);
                }
                Ok(response) => {
                    let moved = self.shared.probe_and_fail_over(&link).await;
                    if !moved || left == 0 || !request.may_repeat() {
                        return Ok(response);
                    }
                }
                Err((error, certainly_not_done)) => {
                    tracing::debug!(server = %link.server, %error, "request failed before a response arrived");
                    if left == 0 || !(certainly_not_done || request.may_repeat()) {
                        return Err(error.into());
                    }
                }
            }
            left -= 1;
        }
    }

    /// Moves voluntarily to `server` and drains the previous connection.
    async fn move_to_preferred(self, former: Arc<Link>, server: String) {
        if former.server == server {
            return;
        }
        let connecting = self.shared.reconnect.lock().await;
        let stays = |open: Arc<Link>| Arc::ptr_eq(&open, &former);
        if !self.shared.open_link().is_some_and(stays) {
            return;
        }
        let Some(better) = self.shared.ready(server).await else { return };
        tracing::debug!(from = %former.server, to = %better.server, "moving to the preferred API server");
        self.shared.set_current(better);
        drop(connecting);
        tokio::time::sleep(DRAIN_PERIOD).await;
        former.end();
    }
}

impl Shared {
    fn set_current(&self, link: Link) -> Arc<Link> {
        let link = Arc::new(link);
        *self.current.lock() = Some(Current { link: link.clone(), proven: false, probed: None });
        link
    }

    fn open_link(&self) -> Option<Arc<Link>> {
        self.current.lock().as_ref().map(|current| current.link.clone()).filter(|link| link.is_open())
    }

    /// Returns the current connection, or opens a new one.
    async fn link(&self) -> Result<Arc<Link>, LinkError> {
        if let Some(link) = self.open_link() {
            return Ok(link);
        }
        let mut pace = self.reconnect.lock().await;
        if let Some(link) = self.open_link() {
            return Ok(link);
        }
        // This is a separate statement so that the lock is released before the code below.
        let lost = self.current.lock().take();
        if let Some(lost) = lost {
            self.servers.mark_failed(&lost.link.server);
            pace.lost(lost.proven);
        }
        if let Some(at) = pace.not_before {
            tokio::time::sleep_until(at).await;
        }
        match self.connect().await {
            Ok(link) => {
                tracing::debug!(server = %link.server, "connected");
                Ok(self.set_current(link))
            }
            Err(error) => {
                pace.not_before = Some(Instant::now() + pace.backoff.next_delay());
                Err(error)
            }
        }
    }

    /// Connects to the first server that responds. A slow server does not delay the next.
    async fn connect(&self) -> Result<Link, LinkError> {
        let mut waiting = self.servers.candidates().into_iter();
        let mut attempts = FuturesUnordered::new();
        let mut last = LinkError::NoServers;
        loop {
            if attempts.is_empty() {
                match waiting.next() {
                    Some(server) => attempts.push(self.attempt(server)),
                    None => return Err(last),
                }
            }
            tokio::select! {
                Some(outcome) = attempts.next() => match outcome {
                    Ok(link) => return Ok(link),
                    Err(error) => last = error,
                },
                () = tokio::time::sleep(STAGGER), if waiting.len() > 0 => {
                    attempts.extend(waiting.next().map(|server| self.attempt(server)));
                }
            }
        }
    }

    async fn attempt(&self, server: String) -> Result<Link, LinkError> {
        let opened = Link::open(&self.dialer, &server, self.uplink).await;
        if opened.is_err() {
            self.servers.mark_failed(&server);
        }
        opened
    }

    /// Sends one request. The error's flag is true if the request was certainly not executed.
    async fn exchange(
        &self,
        link: &Arc<Link>,
        request: &RetryableRequest,
    ) -> Result<Response<Incoming>, (hyper::Error, bool)> {
        let mut response = std::pin::pin!(link.exchange(request.request()));
        loop {
            tokio::select! {
                outcome = &mut response => return outcome.map_err(|mut error| {
                    let unsent = error.take_message().is_some();
                    let error = error.into_error();
                    let refused = unsent || was_refused(&error);
                    (error, refused)
                }),
                // After a failover, this request fails together with the connection.
                () = tokio::time::sleep(SLOW_REQUEST_THRESHOLD) => { self.probe_and_fail_over(link).await; }
            }
        }
    }

    fn proven(&self, link: &Arc<Link>) {
        let mut current = self.current.lock();
        if let Some(current) = current.as_mut().filter(|current| Arc::ptr_eq(&current.link, link) && !current.proven) {
            current.proven = true;
            self.servers.mark_healthy(&link.server);
        }
    }

    /// Probes a suspect server and fails over if it is not ready. Returns whether requests now go to another server.
    async fn probe_and_fail_over(&self, link: &Arc<Link>) -> bool {
        if !self.may_probe(link) {
            return self.open_link().is_some_and(|open| !Arc::ptr_eq(&open, link));
        }
        if link.is_ready().await {
            return false;
        }
        let _connecting = self.reconnect.lock().await;
        match self.open_link() {
            Some(open) if Arc::ptr_eq(&open, link) => {}
            Some(_) => return true,
            // The connection closed in the meantime. The next request reconnects.
            None => return false,
        }
        self.servers.mark_failed(&link.server);
        let others = self.servers.candidates().into_iter().filter(|server| *server != link.server);
        let mut attempts: FuturesUnordered<_> = others.map(|server| self.ready(server)).collect();
        while let Some(found) = attempts.next().await {
            let Some(better) = found else { continue };
            tracing::info!(from = %link.server, to = %better.server, "API server is not ready; failing over to another server");
            self.set_current(better);
            link.end();
            return true;
        }
        false
    }

    /// Whether a probe is due. If so, records it as sent.
    fn may_probe(&self, link: &Arc<Link>) -> bool {
        let now = Instant::now();
        let mut current = self.current.lock();
        let Some(current) = current.as_mut().filter(|current| Arc::ptr_eq(&current.link, link)) else { return false };
        let due = current.probed.is_none_or(|at| now.duration_since(at) >= PROBE_PAUSE);
        if due {
            current.probed = Some(now);
        }
        due
    }

    /// Connects to `server` and returns the connection if the server reports that it is ready.
    async fn ready(&self, server: String) -> Option<Link> {
        let link = self.attempt(server).await.ok()?;
        let ready = link.is_ready().await;
        if !ready {
            self.servers.mark_failed(&link.server);
            link.end();
        }
        ready.then_some(link)
    }
}

impl ReconnectBackoff {
    /// Records a lost connection. One that never served a request counts as a failed attempt.
    fn lost(&mut self, proven: bool) {
        let delay = if proven {
            self.backoff.reset();
            scatter(RECONNECT_JITTER)
        } else {
            self.backoff.next_delay()
        };
        self.not_before = Some(Instant::now() + delay);
    }
}
