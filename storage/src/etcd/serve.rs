//! The connection task, which drives `h2` and spawns a task for each call, and the life cycle of a call.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use h2::RecvStream;
use http::{HeaderValue, Method, Request, StatusCode};
use http2::authority::AuthorityRewritingStream;
use prost::Message;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::{Instant, sleep_until, timeout, timeout_at};

use super::grpc::{self, Disconnected, Inbound};
use super::http_endpoints::{self, Page};
use super::http2::{Body, GRPC, Outbound, Respond, builder};
use super::limits::Limits;
use super::status::{Code, Status};
use super::{Endpoint, require_leader};

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout for receiving the message of a unary call.
const REQUEST_READ_TIMEOUT: Duration = Duration::from_secs(60);

/// Why a connection failed.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    #[error("the etcd client did not start HTTP/2 in time")]
    Slow,
    #[error("HTTP/2 error on an etcd client's connection")]
    Http(#[from] Violation),
    #[error("the etcd client's connection failed")]
    Io(#[from] std::io::Error),
}

/// A protocol violation by the peer, which closes the connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("protocol violation by the etcd client: {reason}")]
pub struct Violation {
    reason: h2::Reason,
}

fn serve_error(error: h2::Error) -> ServeError {
    match error.reason() {
        Some(reason) if !error.is_remote() => Violation { reason }.into(),
        _ => io::Error::new(error.get_io().map_or(io::ErrorKind::Other, io::Error::kind), error).into(),
    }
}

/// One call.
pub(super) struct Call {
    pub(super) inbound: Inbound,
    pub(super) limits: Arc<Limits>,
    respond: Respond,
    pub(super) deadline: Option<Instant>,
    /// Set if the call must end when there is no leader.
    leaderless: Option<Endpoint>,
}

/// A response that is determined by the request headers alone.
enum EarlyResponse {
    Page(Page),
    Http(StatusCode),
    Grpc(Status),
}

trait Socket: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Socket for T {}

impl Endpoint {
    /// Serves one connection until the client closes it.
    pub async fn serve<T>(&self, io: T) -> Result<(), ServeError>
    where
        T: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        self.serve_boxed(Box::new(io)).await
    }

    /// Neither generic nor `async`, so that the endpoint is compiled in this crate and not in each caller's.
    fn serve_boxed(&self, io: Box<dyn Socket>) -> BoxFuture<'_, Result<(), ServeError>> {
        Box::pin(self.serve_socket(io))
    }

    async fn serve_socket(&self, io: Box<dyn Socket>) -> Result<(), ServeError> {
        let begun = timeout(HANDSHAKE_TIMEOUT, http_endpoints::PeekedStream::peek(io))
            .await
            .map_err(|_| ServeError::Slow)??;
        if !begun.is_http2() {
            return Ok(self.serve_http1(begun).await?);
        }

        let handshake = builder().handshake(AuthorityRewritingStream::new(begun));
        let handshake = timeout(HANDSHAKE_TIMEOUT, handshake).await.map_err(|_| ServeError::Slow)?;
        let mut connection = handshake.map_err(serve_error)?;
        let limits = Arc::default();

        while let Some(accepted) = connection.accept().await {
            let (request, sender) = accepted.map_err(serve_error)?;
            if let Some(respond) = Respond::admit(sender, &limits) {
                self.start_call(request, respond, &limits);
            }
        }
        Ok(())
    }

    fn start_call(&self, request: Request<RecvStream>, respond: Respond, limits: &Arc<Limits>) {
        let (deadline, leaderless) = match self.begin(&request) {
            Ok(begun) => begun,
            Err(EarlyResponse::Page(page)) => return respond.page(page),
            Err(EarlyResponse::Http(code)) => return respond.http_error(code),
            Err(EarlyResponse::Grpc(status)) => return respond.refuse(&status),
        };

        let path = request.uri().path().to_owned();
        let (body, receive) = Body::new(request.into_body());
        let inbound = Inbound::new(body, limits.clone());
        let call = Call { inbound, limits: limits.clone(), respond, deadline, leaderless };
        let endpoint = self.clone();

        tokio::spawn(async move {
            tokio::select! {
                biased;
                () = receive => {}
                () = endpoint.dispatch(&path, call) => {}
            }
        });
    }

    /// Validates the request headers. Returns the deadline, and the endpoint if the call requires a leader.
    fn begin(&self, request: &Request<RecvStream>) -> Result<(Option<Instant>, Option<Self>), EarlyResponse> {
        let header = |name: &str| request.headers().get(name).map(HeaderValue::as_bytes);
        let is_grpc = header("content-type").is_some_and(|value| value.starts_with(GRPC.as_bytes()));

        match *request.method() {
            Method::POST if is_grpc => {}
            Method::POST => return Err(EarlyResponse::Http(StatusCode::UNSUPPORTED_MEDIA_TYPE)),
            Method::GET => {
                let page = self.page(request.uri().path());
                return Err(page.map_or(EarlyResponse::Http(StatusCode::NOT_FOUND), EarlyResponse::Page));
            }
            _ => return Err(EarlyResponse::Http(StatusCode::METHOD_NOT_ALLOWED)),
        }

        let timeout = header("grpc-timeout").map_or(Ok(None), grpc::timeout).map_err(EarlyResponse::Grpc)?;
        let wants_leader = header("hasleader").is_some_and(|value| value == b"true");
        if wants_leader && self.store().reachable_leader().is_none() {
            return Err(EarlyResponse::Grpc(require_leader::no_leader()));
        }
        // A deadline that overflows the clock is treated as none.
        let deadline = timeout.and_then(|timeout| Instant::now().checked_add(timeout));
        Ok((deadline, wants_leader.then(|| self.clone())))
    }

    async fn dispatch(&self, path: &str, call: Call) {
        match path.strip_prefix("/etcdserverpb.").and_then(|path| path.split_once('/')) {
            Some(("KV", method)) => self.keys(method, call).await,
            Some(("Watch", "Watch")) => {
                let limits = call.limits.clone();
                call.stream(async |inbound, outbound| self.watch(inbound, outbound, &limits).await).await
            }
            Some(("Lease", method)) => self.leases(method, call).await,
            Some(("Cluster", method)) => self.cluster(method, call).await,
            Some(("Maintenance", method)) => self.maintenance(method, call).await,
            Some(("Auth", method)) => self.authentication(method, call).await,
            _ if path == "/grpc.health.v1.Health/Check" => {
                call.unary(async |_: super::wire::Empty| Ok(super::wire::HealthResponse { status: 1 })).await;
            }
            _ => call.unknown(path),
        }
    }
}

fn request_read_timeout() -> Status {
    Status::new(Code::DeadlineExceeded, "timed out reading the request")
}

fn deadline_exceeded() -> Status {
    Status::new(Code::DeadlineExceeded, "context deadline exceeded")
}

impl Call {
    /// Handles a unary call.
    pub(super) async fn unary<Q, A>(self, handle: impl AsyncFnOnce(Q) -> Result<A, Status>)
    where
        Q: Message + Default,
        A: Message + 'static,
    {
        self.unary_limited(|_| false, handle).await;
    }

    /// Like [`Call::unary`], but a request whose response may be large holds a reader permit until the client has
    /// received the response.
    pub(super) async fn unary_limited<Q, A>(
        mut self,
        large: impl Fn(&Q) -> bool,
        handle: impl AsyncFnOnce(Q) -> Result<A, Status>,
    ) where
        Q: Message + Default,
        A: Message + 'static,
    {
        let (inbound, limits) = (&mut self.inbound, &*self.limits);
        let mut _turn = None;
        let turn = &mut _turn;
        let work = async move {
            let request = tokio::time::timeout(REQUEST_READ_TIMEOUT, inbound.only())
                .await
                .unwrap_or_else(|_| Err(request_read_timeout()))?;
            if large(&request) {
                *turn = limits.reading().await;
            }
            handle(request).await
        };
        let outcome = match self.deadline {
            None => work.await,
            Some(deadline) => timeout_at(deadline, work).await.unwrap_or_else(|_| Err(deadline_exceeded())),
        };
        self.answer(outcome).await;
    }

    pub(super) async fn answer<A: Message + 'static>(self, outcome: Result<A, Status>) {
        grpc::answer(self.respond, outcome, &self.limits).await;
    }

    /// Handles a bidirectional stream, which ends with the status that `handle` returns.
    pub(super) async fn stream(
        self,
        handle: impl AsyncFnOnce(&mut Inbound, &mut Outbound) -> Result<Status, Disconnected>,
    ) {
        let Self { mut inbound, respond, deadline, leaderless, .. } = self;
        inbound.streamed();
        let Ok(mut outbound) = respond.open() else { return };
        let given_up = async {
            match (deadline, &leaderless) {
                (None, None) => std::future::pending().await,
                (Some(deadline), None) => sleep_until(deadline).await,
                (None, Some(endpoint)) => return endpoint.leaderless().await,
                (Some(deadline), Some(endpoint)) => {
                    if let Ok(status) = timeout_at(deadline, endpoint.leaderless()).await {
                        return status;
                    }
                }
            }
            deadline_exceeded()
        };
        let outcome = tokio::select! {
            outcome = handle(&mut inbound, &mut outbound) => outcome,
            status = given_up => Ok(status),
        };
        if let Ok(status) = outcome {
            outbound.finish(&status);
        }
    }

    pub(super) fn refuse(self, status: &Status) {
        self.respond.refuse(status);
    }

    pub(super) fn unknown(self, method: &str) {
        self.refuse(&Status::unimplemented(format!("unknown method {method}")));
    }
}
