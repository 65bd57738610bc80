//! One HTTP/2 connection to one API server. It can be closed immediately, so that requests and watches on an unhealthy
//! server fail and move to another.

use std::future::Future;
use std::time::Duration;

use http::uri::{Authority, Scheme};
use http::{Request, Response, StatusCode, Uri};
use hyper::body::Incoming;
use hyper::client::conn::{TrySendError, http2};
use hyper::rt::Executor;
use hyper_util::rt::{TokioIo, TokioTimer};
use kube::client::Body;
use objects::nodes::uplink::Uplink;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::LinkError;
use crate::dial::Dialer;

/// The flow control windows per stream and per connection. Watches of many kinds share one connection.
const STREAM_WINDOW: u32 = 1 << 20;
const CONNECTION_WINDOW: u32 = 8 << 20;
/// HTTP/2 keep-alive: send a ping after this long without data, and close if the ping times out. No pings are sent
/// while no request or watch is open.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(3);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(3);
/// Longer than the interval of a metered node's Lease renewals, so that a working connection needs no pings.
const METERED_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(35);
const METERED_KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(15);
const READYZ_TIMEOUT: Duration = Duration::from_secs(3);

/// The `:authority` of every request, regardless of the server.
const AUTHORITY: &str = "kubernetes.default.svc";

pub(super) struct Link {
    pub(super) server: String,
    sender: http2::SendRequest<Body>,
    /// Closes the connection and fails its requests.
    end: CancellationToken,
}

/// Runs hyper's tasks for one connection until the connection is closed.
#[derive(Clone)]
struct Tasks {
    end: CancellationToken,
}

impl<F> Executor<F> for Tasks
where
    F: Future + Send + 'static,
    F::Output: Send,
{
    fn execute(&self, task: F) {
        let end = self.end.clone();
        tokio::spawn(async move { end.run_until_cancelled(task).await.map(drop) });
    }
}

impl Link {
    pub(super) async fn open(dialer: &Dialer, server: &str, uplink: Uplink) -> Result<Self, LinkError> {
        let (keepalive_interval, keepalive_timeout) = match uplink {
            Uplink::Unmetered => (KEEPALIVE_INTERVAL, KEEPALIVE_TIMEOUT),
            Uplink::Metered => (METERED_KEEPALIVE_INTERVAL, METERED_KEEPALIVE_TIMEOUT),
        };

        let unreachable = |source| LinkError::Unreachable { server: server.to_owned(), source };
        let stream = dialer.dial(server).await.map_err(unreachable)?;
        let end = CancellationToken::new();
        // Cancel the spawned tasks if the handshake does not complete.
        let guard: DropGuard = end.clone().drop_guard();
        let (sender, driver) = http2::Builder::new(Tasks { end: end.clone() })
            .timer(TokioTimer::new())
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .keep_alive_interval(keepalive_interval)
            .keep_alive_timeout(keepalive_timeout)
            .handshake(TokioIo::new(stream))
            .await
            .map_err(|source| LinkError::Broken { server: server.to_owned(), source })?;
        let (ended, place) = (end.clone(), server.to_owned());
        tokio::spawn(async move {
            if let Some(Err(error)) = ended.run_until_cancelled(driver).await {
                tracing::debug!(server = %place, %error, "connection to the server ended");
            }
        });
        guard.disarm();
        Ok(Self { server: server.to_owned(), sender, end })
    }

    pub(super) fn is_open(&self) -> bool {
        !self.end.is_cancelled() && !self.sender.is_closed()
    }

    /// Closes the connection. Requests in flight fail.
    pub(super) fn end(&self) {
        self.end.cancel();
    }

    pub(super) async fn exchange(
        &self,
        mut request: Request<Body>,
    ) -> Result<Response<Incoming>, TrySendError<Request<Body>>> {
        let mut uri = std::mem::take(request.uri_mut()).into_parts();
        uri.scheme = Some(Scheme::HTTPS);
        uri.authority = Some(Authority::from_static(AUTHORITY));
        if uri.path_and_query.is_none() {
            uri.path_and_query = Some(http::uri::PathAndQuery::from_static("/"));
        }
        *request.uri_mut() = Uri::from_parts(uri).unwrap_or_default();
        self.sender.clone().try_send_request(request).await
    }

    /// Whether `/readyz` reports the server as ready. An authorization error counts as ready.
    pub(super) async fn is_ready(&self) -> bool {
        let mut request = Request::new(Body::empty());
        *request.uri_mut() = Uri::from_static("/readyz");
        let reply = tokio::time::timeout(READYZ_TIMEOUT, self.exchange(request)).await;
        matches!(reply, Ok(Ok(response)) if !is_server_failure(response.status()))
    }
}

/// Whether the status suggests an unhealthy server. The cause may also be a backend behind it.
pub(super) fn is_server_failure(status: StatusCode) -> bool {
    matches!(
        status,
        StatusCode::INTERNAL_SERVER_ERROR
            | StatusCode::BAD_GATEWAY
            | StatusCode::SERVICE_UNAVAILABLE
            | StatusCode::GATEWAY_TIMEOUT
    )
}
