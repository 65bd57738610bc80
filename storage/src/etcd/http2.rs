//! The request body and the response of one call, on `h2`.
//!
//! `h2` implements the protocol. This module adds the limits that `h2` lacks: unread input occupies only its own size,
//! and a client that does not read holds the connection's output budget plus one small response per call.

use std::future::poll_fn;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use h2::server::{Builder, SendResponse};
use h2::{FlowControl, Reason, RecvStream, SendStream};
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderValue, Response, StatusCode};
use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedSemaphorePermit};

use super::grpc::Disconnected;
use super::http_endpoints::Page;
use super::limits::{CONNECTION_WINDOW, Limits, MAX_CALLS, MAX_HEADER_BYTES, STREAM_WINDOW};
use super::status::{Code, Status};

pub(super) const GRPC: &str = "application/grpc";
/// The largest DATA frame that every client accepts.
const CHUNK_BYTES: usize = 16 << 10;

/// The settings of a connection.
pub(crate) fn builder() -> Builder {
    let mut builder = Builder::new();
    builder
        .max_concurrent_streams(MAX_CALLS)
        .max_header_list_size(MAX_HEADER_BYTES)
        .initial_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        // Either side may end all calls at once, such as when the leader fails. The defaults treat that as an attack.
        .max_pending_accept_reset_streams(MAX_CALLS as usize)
        .max_concurrent_reset_streams(MAX_CALLS as usize)
        // On a slow link, a refused call's data arrives late. `h2` counts data for a forgotten stream as an error.
        .reset_stream_duration(Duration::from_secs(30));
    builder
}

impl From<h2::Error> for Disconnected {
    fn from(_: h2::Error) -> Self {
        Self
    }
}

/// The input of a call that its handler has not read yet. Flow control limits it to [`STREAM_WINDOW`].
#[derive(Default)]
struct Unread {
    bytes: BytesMut,
    /// How the request ended, if it has ended.
    end: Option<Result<(), Disconnected>>,
}

#[derive(Default)]
struct Input {
    unread: Mutex<Unread>,
    changed: Notify,
}

impl Input {
    /// Copies each frame when it arrives. A frame that waited in `h2` would keep a whole read buffer allocated.
    async fn fill(self: Arc<Self>, mut stream: RecvStream) {
        let end = loop {
            match stream.data().await {
                Some(Ok(frame)) => self.unread.lock().bytes.extend_from_slice(&frame),
                Some(Err(_)) => break Err(Disconnected),
                None => break Ok(()),
            }
            self.changed.notify_one();
        };

        self.unread.lock().end = Some(end);
        self.changed.notify_one();
        std::future::pending().await
    }
}

/// The request body.
pub(super) struct Body {
    input: Arc<Input>,
    window: FlowControl,
}

impl Body {
    /// Also returns the future that receives the body. It must be polled during the whole call, and never completes.
    pub(super) fn new(mut stream: RecvStream) -> (Self, impl Future<Output = ()>) {
        let input = Arc::new(Input::default());
        let window = stream.flow_control().clone();
        (Self { input: input.clone(), window }, input.fill(stream))
    }

    /// The next bytes, or `None` at the end of the request. Cancel-safe.
    pub(super) async fn next(&mut self) -> Result<Option<BytesMut>, Disconnected> {
        loop {
            {
                let mut unread = self.input.unread.lock();
                let has_ended = unread.end.transpose()?.is_some();

                if !unread.bytes.is_empty() {
                    self.window.release_capacity(unread.bytes.len())?;
                    return Ok(Some(std::mem::take(&mut unread.bytes)));
                }
                if has_ended {
                    return Ok(None);
                }
            }
            self.input.changed.notified().await;
        }
    }
}

/// The response handle. Dropping it before the response ends resets the stream.
///
/// The methods that end a response ignore errors, which mean that the client is gone.
pub(super) struct Respond {
    sender: SendResponse<Bytes>,
    limits: Arc<Limits>,
    /// Released before the last frame is sent, because the client may then start its next call.
    call_permit: Option<OwnedSemaphorePermit>,
}

impl Respond {
    /// Refuses the stream and returns `None` if the connection has too many calls.
    pub(super) fn admit(mut sender: SendResponse<Bytes>, limits: &Arc<Limits>) -> Option<Self> {
        let Some(permit) = limits.call() else {
            sender.send_reset(Reason::REFUSED_STREAM);
            return None;
        };
        Some(Self { sender, limits: limits.clone(), call_permit: Some(permit) })
    }

    /// Sends the headers of a gRPC response.
    pub(super) fn open(mut self) -> Result<Outbound, Disconnected> {
        let stream = self.sender.send_response(head(GRPC), false)?;
        Ok(Outbound { respond: self, stream })
    }

    /// Queues a gRPC response with one small message, without waiting for the client.
    pub(super) fn answer(self, framed: Bytes) {
        if let Ok(mut outbound) = self.open()
            && outbound.stream.send_data(framed, false).is_ok()
        {
            outbound.finish(&Status::ok());
        }
    }

    /// Sends a trailers-only gRPC response.
    pub(super) fn refuse(self, status: &Status) {
        let mut response = head(GRPC);
        response.headers_mut().extend(trailers(status));
        if status.code == Code::Unimplemented {
            response.headers_mut().insert("grpc-accept-encoding", HeaderValue::from_static("identity"));
        }

        self.send_without_body(response);
    }

    pub(super) fn http_error(self, code: StatusCode) {
        let mut response = Response::new(());
        *response.status_mut() = code;
        self.send_without_body(response);
    }

    pub(super) fn page(mut self, page: Page) {
        self.call_permit = None;
        if let Ok(mut stream) = self.sender.send_response(head(page.content_type), false) {
            drop(stream.send_data(page.body.into(), true));
        }
    }

    fn send_without_body(mut self, response: Response<()>) {
        self.call_permit = None;
        drop(self.sender.send_response(response, true));
    }
}

impl Drop for Respond {
    fn drop(&mut self) {
        // `h2` would send CANCEL, which a gRPC client reports as its own cancellation.
        if self.call_permit.take().is_some() {
            self.sender.send_reset(Reason::INTERNAL_ERROR);
        }
    }
}

/// A response stream.
pub(super) struct Outbound {
    respond: Respond,
    stream: SendStream<Bytes>,
}

impl Outbound {
    /// Sends one message, waiting for flow control if the client is not reading.
    pub(super) async fn send(&mut self, message: &impl prost::Message) -> Result<(), Disconnected> {
        self.push(super::grpc::frame(message).map_err(|_| Disconnected)?).await
    }

    /// Sends messages that are already framed.
    pub(super) async fn push(&mut self, mut framed: Bytes) -> Result<(), Disconnected> {
        while !framed.is_empty() {
            // The window comes first, so that a stalled stream takes no output budget from the others.
            let length = self.reserve_window(framed.len().min(CHUNK_BYTES)).await?;
            let permit = self.respond.limits.pending_output(length).await;

            // A slice would keep the whole message allocated.
            let chunk = Chunk { bytes: framed.split_to(length).to_vec(), _permit: permit };
            self.stream.send_data(Bytes::from_owner(chunk), false)?;
        }
        Ok(())
    }

    /// Waits until flow control allows some of `length` bytes, and returns how many.
    async fn reserve_window(&mut self, length: usize) -> Result<usize, Disconnected> {
        self.stream.reserve_capacity(length);

        let capacity = match self.stream.capacity() {
            0 => poll_fn(|cx| self.stream.poll_capacity(cx)).await.ok_or(Disconnected)??,
            capacity => capacity,
        };
        Ok(capacity.min(length))
    }

    /// Waits until the client cancels the call.
    pub(super) async fn gone(&mut self) -> Disconnected {
        drop(poll_fn(|cx| self.stream.poll_reset(cx)).await);
        Disconnected
    }

    pub(super) fn finish(mut self, status: &Status) {
        self.respond.call_permit = None;
        drop(self.stream.send_trailers(trailers(status)));
    }
}

/// Output that counts against the connection's budget until `h2` has written and dropped it.
struct Chunk {
    bytes: Vec<u8>,
    _permit: Option<OwnedSemaphorePermit>,
}

impl AsRef<[u8]> for Chunk {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

fn head(content_type: &'static str) -> Response<()> {
    let mut response = Response::new(());
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

fn trailers(status: &Status) -> HeaderMap {
    let mut fields = HeaderMap::new();
    fields.insert("grpc-status", HeaderValue::from(status.code as u16));

    if !status.message.is_empty()
        && let Ok(message) = HeaderValue::try_from(status.escaped())
    {
        fields.insert("grpc-message", message);
    }
    fields
}

/// The clock is paused, so a timeout expires only when no task can make progress.
#[cfg(test)]
mod tests {
    use h2::client::{ResponseFuture, SendRequest};
    use tokio::sync::mpsc;
    use tokio::task::JoinHandle;
    use tokio::time::timeout;

    use super::*;

    const IDLE: Duration = Duration::from_secs(1);

    /// Both sides of a connection.
    struct Pair {
        client: SendRequest<Bytes>,
        admitted: mpsc::UnboundedReceiver<(RecvStream, Respond)>,
        server: JoinHandle<()>,
        /// Makes the client stop reading from its socket.
        freeze: Arc<Notify>,
    }

    impl Pair {
        async fn new(client_window: u32) -> Self {
            let (near, far) = tokio::io::duplex(4096);
            let (admit, admitted) = mpsc::unbounded_channel();
            let server = tokio::spawn(async move {
                let limits = Arc::default();
                let mut connection = builder().handshake(far).await.unwrap();
                while let Some(Ok((request, sender))) = connection.accept().await {
                    if let Some(respond) = Respond::admit(sender, &limits) {
                        drop(admit.send((request.into_body(), respond)));
                    }
                }
            });

            let mut settings = h2::client::Builder::new();
            settings.initial_window_size(client_window).initial_connection_window_size(1 << 30);
            let (client, mut connection) = settings.handshake(near).await.unwrap();
            let freeze = Arc::new(Notify::new());
            let frozen = freeze.clone();
            tokio::spawn(async move {
                tokio::select! {
                    biased;
                    () = frozen.notified() => std::future::pending().await,
                    _ = &mut connection => {}
                }
            });

            Self { client, admitted, server, freeze }
        }

        async fn request(&self) -> (ResponseFuture, SendStream<Bytes>) {
            let request = http::Request::post("http://etcd/").body(()).unwrap();
            self.client.clone().ready().await.unwrap().send_request(request, false).unwrap()
        }

        async fn respond(&mut self) -> Respond {
            self.admitted.recv().await.unwrap().1
        }
    }

    fn kibibytes(count: usize) -> Bytes {
        vec![0; count << 10].into()
    }

    #[tokio::test(start_paused = true)]
    async fn reset_streams_count_until_their_handlers_finish() {
        let mut pair = Pair::new(STREAM_WINDOW).await;
        let mut handlers = Vec::new();
        for _ in 0..MAX_CALLS {
            let (_response, mut body) = pair.request().await;
            handlers.push(pair.respond().await);
            body.send_reset(Reason::CANCEL);
        }

        let (response, _body) = pair.request().await;
        assert_eq!(response.await.unwrap_err().reason(), Some(Reason::REFUSED_STREAM));

        handlers.pop();
        let (response, _body) = pair.request().await;
        drop(pair.respond().await);
        assert_eq!(response.await.unwrap_err().reason(), Some(Reason::INTERNAL_ERROR));
    }

    #[tokio::test(start_paused = true)]
    async fn unread_input_is_limited_to_one_window() {
        let mut pair = Pair::new(STREAM_WINDOW).await;
        let (_response, mut sender) = pair.request().await;
        sender.send_data(kibibytes(128), true).unwrap();

        let (stream, _respond) = pair.admitted.recv().await.unwrap();
        let (mut body, receive) = Body::new(stream);
        tokio::pin!(receive);

        for _ in 0..2 {
            timeout(IDLE, &mut receive).await.unwrap_err();
            assert_eq!(body.next().await.unwrap().unwrap().len(), STREAM_WINDOW as usize);
        }
        assert_eq!(body.next().await, Ok(None));
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_streams_do_not_block_the_others() {
        let mut pair = Pair::new(STREAM_WINDOW).await;
        let mut stalled = Vec::new();

        for _ in 0..20 {
            let call = pair.request().await;
            let mut outbound = pair.respond().await.open().unwrap();
            assert_eq!(timeout(IDLE, outbound.push(kibibytes(64))).await, Ok(Ok(())));
            assert!(timeout(IDLE, outbound.push(kibibytes(16))).await.is_err());
            stalled.push((call, outbound));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn streams_share_the_output_budget_until_the_connection_closes() {
        let mut pair = Pair::new(1 << 30).await;
        let _calls = [pair.request().await, pair.request().await];
        let mut first = pair.respond().await.open().unwrap();
        let mut second = pair.respond().await.open().unwrap();
        pair.freeze.notify_one();

        assert_eq!(timeout(IDLE, first.push(kibibytes(200))).await, Ok(Ok(())));
        let mut blocked = Box::pin(second.push(kibibytes(200)));
        assert!(timeout(IDLE, &mut blocked).await.is_err());

        pair.server.abort();
        assert_eq!(timeout(IDLE, blocked).await, Ok(Err(Disconnected)));
        assert_eq!(timeout(IDLE, first.gone()).await, Ok(Disconnected));
    }
}
