//! The connection task: does the socket I/O, handles simple writes itself, and spawns a task for every other call.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, BytesMut};
use futures::future::BoxFuture;
use prost::Message;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, sleep_until, timeout, timeout_at};

use super::fast_path::{FastPathResult, Writes};
use super::grpc::{self, Disconnected, Inbound, Outbound};
use super::http_endpoints::{self, Page};
use super::http2::Violation;
use super::http2::receive::{self, Head, Method, NewRequest, Receiver};
use super::http2::streams::{Respond, Shared};
use super::limits::Limits;
use super::status::{Code, Status};
use super::{Endpoint, require_leader};

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout for sending GOAWAY after a protocol error.
const GOAWAY_TIMEOUT: Duration = Duration::from_secs(1);
/// The read buffer size.
const READ: usize = 32 << 10;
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
    Http(u16),
    Grpc(Status),
}

/// The state of a client connection.
struct Connection<'a, T> {
    endpoint: &'a Endpoint,
    io: T,
    receiver: Receiver,
    streams: Shared,
    /// The bytes of an incomplete frame.
    input: BytesMut,
    writes: Writes,
    limits: Arc<Limits>,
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
        let mut connection = Connection {
            endpoint: self,
            io: begun,
            receiver: Receiver::default(),
            streams: Shared::new(),
            input: BytesMut::new(),
            writes: Writes::default(),
            limits: Arc::default(),
        };
        let served = connection.run().await;
        if let Err(ServeError::Http(violation)) = &served {
            connection.streams.lock().end_with(violation.reason);
            // The client may not be reading.
            drop(timeout(GOAWAY_TIMEOUT, poll_fn(|cx| connection.send(cx))).await);
        }
        served
    }
}

impl<T: AsyncRead + AsyncWrite + Unpin> Connection<'_, T> {
    async fn run(&mut self) -> Result<(), ServeError> {
        receive::greet(&mut self.streams.lock());
        let deadline = Instant::now() + HANDSHAKE_TIMEOUT;
        while !self.receiver.is_greeted() {
            let news = timeout_at(deadline, poll_fn(|cx| self.poll_events(cx))).await;
            if !news.map_err(|_| ServeError::Slow)?? {
                return Ok(());
            }
        }
        while poll_fn(|cx| self.poll_events(cx)).await? {
            // With several calls open, batch the responses that are ready.
            if self.streams.lock().has_multiple_streams() {
                tokio::task::yield_now().await;
            }
            poll_fn(|cx| {
                self.respond_to_writes(cx);
                // If the socket is not writable, `poll_events` is woken when it is.
                match self.send(cx) {
                    Poll::Ready(sent) => Poll::Ready(sent),
                    Poll::Pending => Poll::Ready(Ok(())),
                }
            })
            .await?;
        }
        Ok(())
    }

    /// Waits for input, a completed write or handler output, and sends pending output meanwhile. Returns false when the
    /// client has closed the connection.
    fn poll_events(&mut self, cx: &mut Context<'_>) -> Poll<Result<bool, ServeError>> {
        let responded = self.respond_to_writes(cx);
        let full = self.streams.lock().is_full();
        if !full && let Poll::Ready(more) = self.read(cx)? {
            return Poll::Ready(Ok(more));
        }
        if self.streams.lock().take_new_output(cx) || responded {
            return Poll::Ready(Ok(true));
        }
        if let Poll::Ready(sent) = self.send(cx) {
            sent?;
        }
        // The output buffer has drained, so resume reading.
        if full && !self.streams.lock().is_full() { Poll::Ready(Ok(true)) } else { Poll::Pending }
    }

    fn respond_to_writes(&mut self, cx: &mut Context<'_>) -> bool {
        self.writes.answer(self.endpoint, &self.limits, &self.streams, cx)
    }

    fn send(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), ServeError>> {
        loop {
            let mut streams = self.streams.lock();
            if streams.out().is_empty() {
                break;
            }
            let sent = ready!(Pin::new(&mut self.io).poll_write(cx, streams.out()))?;
            if sent == 0 {
                return Poll::Ready(Err(io::Error::from(io::ErrorKind::WriteZero).into()));
            }
            streams.sent(sent);
        }
        Pin::new(&mut self.io).poll_flush(cx).map_err(ServeError::from)
    }

    /// Reads the available input and starts the calls in it. Returns false at EOF.
    fn read(&mut self, cx: &mut Context<'_>) -> Poll<Result<bool, ServeError>> {
        let mut space = [std::mem::MaybeUninit::uninit(); READ];
        let mut read = ReadBuf::uninit(&mut space);
        ready!(Pin::new(&mut self.io).poll_read(cx, &mut read))?;
        let read = read.filled();
        if read.is_empty() {
            return Poll::Ready(Ok(false));
        }
        if self.input.is_empty() {
            let taken = self.take(read)?;
            self.input.extend_from_slice(&read[taken..]);
        } else {
            self.input.extend_from_slice(read);
            let mut input = std::mem::take(&mut self.input);
            let taken = self.take(&input)?;
            input.advance(taken);
            // An idle connection keeps no buffer.
            self.input = if input.is_empty() { BytesMut::new() } else { input };
        }
        Poll::Ready(Ok(true))
    }

    /// Consumes all complete frames and returns their size.
    fn take(&mut self, input: &[u8]) -> Result<usize, Violation> {
        let mut at = 0;
        loop {
            let (taken, begun) = self.receiver.next(&mut self.streams.lock(), &input[at..])?;
            at += taken;
            let Some(begun) = begun else { return Ok(at) };
            self.call(begun)?;
        }
    }

    fn call(&mut self, begun: NewRequest<'_>) -> Result<(), Violation> {
        let NewRequest { id, head, whole } = begun;
        let (deadline, leaderless) = match self.endpoint.begin(&head) {
            Ok(begun) => begun,
            Err(early) => {
                let mut streams = self.streams.lock();
                match early {
                    EarlyResponse::Page(Page { content_type, body }) => {
                        streams.respond_http(id, 200, content_type, body)
                    }
                    EarlyResponse::Http(code) => streams.respond_http(id, code, "", String::new()),
                    EarlyResponse::Grpc(status) => streams.refuse(id, &status),
                }
                return Ok(());
            }
        };
        if let Some(framed) = whole {
            match self.endpoint.try_fast_path(id, &head.path, deadline, framed) {
                FastPathResult::Write(write) => {
                    self.writes.push(write);
                    return Ok(());
                }
                FastPathResult::Refused(status) => {
                    self.streams.lock().refuse(id, &status);
                    return Ok(());
                }
                FastPathResult::NotEligible => self.streams.lock().store_body(id, framed),
            }
        }
        let ((body, respond), limits) = (self.streams.call(id), self.limits.clone());
        let inbound = Inbound::new(body, limits.clone());
        let call = Call { inbound, limits, respond, deadline, leaderless };
        let endpoint = self.endpoint.clone();
        tokio::spawn(async move { endpoint.dispatch(&head.path, call).await });
        Ok(())
    }
}

impl<T> Drop for Connection<'_, T> {
    fn drop(&mut self) {
        self.streams.lock().close_all();
    }
}

impl Endpoint {
    /// Validates the request headers. Returns the deadline, and the endpoint if the call requires a leader.
    fn begin(&self, head: &Head) -> Result<(Option<Instant>, Option<Self>), EarlyResponse> {
        match head.method {
            _ if head.too_long => return Err(EarlyResponse::Http(431)),
            Method::Get => return Err(self.page(&head.path).map_or(EarlyResponse::Http(404), EarlyResponse::Page)),
            Method::Other => return Err(EarlyResponse::Http(405)),
            Method::Post if !head.grpc => return Err(EarlyResponse::Http(415)),
            Method::Post => {}
        }
        let timeout = head.timeout.clone().map_err(EarlyResponse::Grpc)?;
        if head.wants_leader && self.store().reachable_leader().is_none() {
            return Err(EarlyResponse::Grpc(require_leader::no_leader()));
        }
        // A deadline that overflows the clock is treated as none.
        let deadline = timeout.and_then(|timeout| Instant::now().checked_add(timeout));
        Ok((deadline, head.wants_leader.then(|| self.clone())))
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

pub(super) fn deadline_exceeded() -> Status {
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
        let Ok(mut outbound) = Outbound::open(respond) else { return };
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
