//! What one HTTP request holds, from its headers until its response is written to the client's socket.
//!
//! - The proxy stops reading from the backend while a response has [`HIGH_WATERMARK`] unwritten bytes.
//! - A request is charged for the most that it has buffered so far, so most chunks do not touch the budget.
//! - A response with unwritten data that makes no progress for [`DEADLINE`] is aborted. Other streams of its HTTP/2
//!   connection continue. A response that only waits for its backend (a long poll, an idle gRPC stream) has no
//!   unwritten data, and neither has an upgraded connection.

use std::net::IpAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Request, Response, Version};
use http_body::{Body as _, Frame, SizeHint};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::body::{Body, BoxError};
use super::budget::{Charge, cost};
use super::connection_usage::ConnectionUsage;
use super::headers;
use super::match_budget::RequestBudget;
use super::refusals::Refusal;

pub(crate) const DEADLINE: Duration = Duration::from_secs(5 * 60);
const HIGH_WATERMARK: usize = 32 << 10;
/// A smaller chunk counts as this many bytes, because it keeps the buffer that it was read into alive.
const MIN_CHUNK_COST: usize = 4 << 10;
/// Larger headers of an HTTP/2 response without a body count as unwritten data. With a body, the body's chunks keep the
/// request charged until the headers are written.
const MAX_UNTRACKED_HEAD: usize = 1 << 10;

/// The request's handler, its bodies and its unwritten chunks share this.
pub(crate) struct InFlight {
    pub(crate) connection: Arc<ConnectionUsage>,
    pub(crate) version: Version,
    pub(crate) match_budget: RequestBudget,
    /// Unset for a request that was not admitted. Its response is charged to the connection.
    charge: OnceLock<Charge>,
    is_body_unread: AtomicBool,
    /// The response body. `None` after the response was aborted or dropped.
    source: Mutex<Option<Body>>,
    progress: Mutex<Progress>,
}

#[derive(Default)]
struct Progress {
    /// The bytes of headers and buffers, and how many of them are paid for.
    buffered: usize,
    charged: usize,
    /// The part of `buffered` that is for the response body.
    response_peak: usize,
    unwritten: usize,
    /// When a chunk was last queued or written.
    since: Option<Instant>,
    is_aborted: bool,
    /// The task that waits for `unwritten` to fall below the high watermark.
    waker: Option<Waker>,
}

impl InFlight {
    pub(crate) fn start(connection: &Arc<ConnectionUsage>, request: &Request<Incoming>) -> Arc<Self> {
        let has_body = !request.body().is_end_stream();
        let this = Arc::new(Self {
            connection: Arc::clone(connection),
            version: request.version(),
            match_budget: RequestBudget::default(),
            charge: OnceLock::new(),
            is_body_unread: AtomicBool::new(has_body),
            source: Mutex::default(),
            progress: Mutex::default(),
        });
        connection.set_body_unread(false, has_body);
        connection.register(&this);
        this
    }

    /// Charges the request to its client and namespace, with `extra` bytes above the usual cost. Call it once.
    pub(crate) fn admit(&self, namespace: &str, client: IpAddr, extra: usize) -> Result<(), Refusal> {
        let charge = self.connection.charge.admit(namespace, client, cost::REQUEST + extra)?;
        self.charge.get_or_init(|| charge);
        self.progress.lock().charged = cost::INCLUDED;
        Ok(())
    }

    fn charge(&self) -> &Charge {
        self.charge.get().unwrap_or(&self.connection.charge)
    }

    /// Charges memory that the request holds from now on.
    pub(crate) fn hold(&self, bytes: usize) {
        self.grow(&mut self.progress.lock(), bytes);
    }

    fn grow(&self, progress: &mut Progress, bytes: usize) {
        progress.buffered += bytes;
        if progress.buffered > progress.charged {
            let more = (progress.buffered - progress.charged).next_multiple_of(MIN_CHUNK_COST);
            self.charge().add(more);
            progress.charged += more;
        }
    }

    /// Releases a part of what [`Self::admit`] charged.
    pub(crate) fn release(&self, bytes: usize) {
        self.charge().release(bytes);
    }

    /// Replaces the HTTP buffers with those of a tunnel.
    pub(crate) fn upgraded(&self) {
        self.release(cost::REQUEST - cost::TUNNEL);
        self.connection.charge.release(cost::HTTP1);
        self.connection.limit_input(0);
    }

    /// Records whether the connection may have buffered data of the request body.
    pub(crate) fn set_body_unread(&self, is_unread: bool) {
        if self.is_body_unread.swap(is_unread, Ordering::Relaxed) != is_unread {
            self.connection.set_body_unread(!is_unread, is_unread);
        }
    }

    /// Charges a response, and applies the watermark and the deadline to it.
    pub(crate) fn track(self: Arc<Self>, mut response: Response<Body>) -> Response<Body> {
        let head_size = headers::size(response.headers());
        self.hold(head_size + cost::header_slots(response.headers().len()));
        if response.body().is_end_stream() {
            // An HTTP/1.1 connection has only one response at a time.
            if self.version == Version::HTTP_2 && head_size > MAX_UNTRACKED_HEAD {
                self.track_head(response.headers_mut());
            }
            return response;
        }
        response.map(|body| {
            *self.source.lock() = Some(body);
            TrackedBody(self).boxed_unsync()
        })
    }

    /// Counts a response head as unwritten until the HTTP/2 library has encoded it, which drops its header values.
    fn track_head(self: &Arc<Self>, head: &mut HeaderMap) {
        let Some(value) = head.values_mut().max_by_key(|value| value.len()) else { return };
        let chunk = self.chunk(Bytes::copy_from_slice(value.as_bytes()), false);
        if let Ok(mut tracked) = HeaderValue::from_maybe_shared(chunk) {
            // Keeps the value out of the HPACK table, where it would outlive the response.
            tracked.set_sensitive(true);
            *value = tracked;
        }
    }

    /// Counts data as unwritten until it is dropped.
    fn chunk(self: &Arc<Self>, data: Bytes, holds_backend: bool) -> Bytes {
        let cost = data.len().max(MIN_CHUNK_COST);
        let mut progress = self.progress.lock();
        progress.unwritten += cost;
        progress.since = Some(Instant::now());
        // The backend connection's buffer grows with the chunks that it reads.
        let read_ahead = match holds_backend {
            true if progress.unwritten >= HIGH_WATERMARK => cost::BLOCKED_BACKEND,
            true => 2 * cost,
            false => 0,
        };
        let more = (progress.unwritten + read_ahead).saturating_sub(progress.response_peak);
        progress.response_peak += more;
        self.grow(&mut progress, more);
        Bytes::from_owner(Chunk { data, cost, request: Arc::clone(self) })
    }

    pub(crate) fn is_aborted(&self) -> bool {
        self.progress.lock().is_aborted
    }

    /// Releases the backend connection if the response has missed the deadline. An HTTP/2 client gets a stream reset
    /// when it reads again; until then, the request stays charged.
    pub(crate) fn abort_if_unread(&self, deadline: Duration) -> bool {
        let mut progress = self.progress.lock();
        let is_late = progress.unwritten > 0 && progress.since.is_some_and(|since| since.elapsed() >= deadline);
        if progress.is_aborted || !is_late {
            return false;
        }
        progress.is_aborted = true;
        let waker = progress.waker.take();
        drop(progress);
        if self.version != Version::HTTP_2 {
            self.connection.disconnect.cancel();
        }
        self.drop_source();
        waker.into_iter().for_each(Waker::wake);
        true
    }

    fn drop_source(&self) {
        let source = self.source.lock().take();
        drop(source);
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        self.set_body_unread(false);
        if self.charge.get().is_none() {
            self.connection.charge.release(self.progress.lock().charged);
        }
    }
}

/// A chunk of a body. The HTTP library drops it when it has written the chunk to the socket.
struct Chunk {
    data: Bytes,
    cost: usize,
    request: Arc<InFlight>,
}

impl AsRef<[u8]> for Chunk {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

impl Drop for Chunk {
    fn drop(&mut self) {
        let mut progress = self.request.progress.lock();
        progress.unwritten -= self.cost;
        progress.since = Some(Instant::now());
        let waker = progress.waker.take();
        drop(progress);
        waker.into_iter().for_each(Waker::wake);
    }
}

struct TrackedBody(Arc<InFlight>);

impl http_body::Body for TrackedBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let request = &self.0;
        let mut source = request.source.lock();
        let Some(body) = source.as_mut() else {
            return Poll::Ready(Some(Err("the client did not read the response in time".into())));
        };
        let mut progress = request.progress.lock();
        if progress.unwritten >= HIGH_WATERMARK {
            progress.waker = Some(cx.waker().clone());
            return Poll::Pending;
        }
        drop(progress);
        let frame = ready!(Pin::new(&mut *body).poll_frame(cx));
        let track = |data: Bytes| request.chunk(data, !body.is_end_stream());
        Poll::Ready(frame.map(|frame| frame.map(|frame| frame.map_data(track))))
    }

    fn is_end_stream(&self) -> bool {
        self.0.source.lock().as_ref().is_some_and(Body::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.0.source.lock().as_ref().map(Body::size_hint).unwrap_or_default()
    }
}

impl Drop for TrackedBody {
    fn drop(&mut self) {
        // Unwritten chunks keep the request alive, but they must not keep the backend connection.
        self.0.drop_source();
    }
}

#[cfg(test)]
mod tests {
    use crate::tests::*;

    use tokio::sync::mpsc;
    use tokio::time::timeout;

    /// Only reached when a test fails.
    const TIMEOUT: Duration = Duration::from_secs(30);
    const NO_DEADLINE: Duration = Duration::from_secs(3600);
    const FILE_SIZE: usize = 256 << 10;

    type Client = client2::SendRequest<body::Body>;

    #[tokio::test]
    async fn an_oversized_expansion_is_answered_with_414() {
        let rewrite = Options { rewrite: Some(format!("/{}", "$1".repeat(130_000))), ..Options::default() };
        let elsewhere = UrlRedirect { status: 302, scheme: None, host: None, port: None };
        let rewritten_redirect = Options { url_redirect: Some(elsewhere), ..rewrite.clone() };
        let redirect = Redirect { status: 302, to: "$request_uri".repeat(16) };
        let redirect = Options { redirect: Some(redirect), ..Options::default() };
        for options in [rewrite, rewritten_redirect, redirect] {
            let (_proxy, listener) = proxy(table(&[CLOSED], Protocol::Http, options)).await;
            let response = exchange(&listener, &get(&format!("/{}", "a".repeat(8000)))).await;
            assert!(response.starts_with("HTTP/1.1 414"), "{response:.100}");
        }
    }

    #[tokio::test]
    async fn oversized_headers_of_a_route_are_rejected() {
        let edits = crate::table::HeaderEdits {
            set: vec![("x-large".to_owned(), "x".repeat(250_000))],
            add: Vec::new(),
            remove: Vec::new(),
        };
        let request = Options { request_headers: edits, ..Options::default() };
        let response = Options { response_headers: request.request_headers.clone(), ..Options::default() };
        let backend = raw(|mut stream| async move {
            let mut head = Vec::new();
            while !head.ends_with(b"\r\n\r\n") {
                head.push(stream.read_u8().await.unwrap());
            }
            stream.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").await.unwrap();
        })
        .await;
        for (options, status) in [(request, "HTTP/1.1 431"), (response, "HTTP/1.1 502")] {
            let (_proxy, listener) = proxy(table(&[backend], Protocol::Http, options)).await;
            let response = exchange(&listener, &get("/")).await;
            assert!(response.starts_with(status) && response.contains("too large"), "{response:.100}");
        }
    }

    /// Starts a proxy in front of a backend with three paths: `/endless`, `/file`, and `/idle`, which sends one chunk
    /// and then nothing. The receiver gets a message whenever the proxy closes a backend connection of `/endless` or
    /// `/idle`.
    async fn proxy_with(
        budget: usize,
        deadline: Duration,
    ) -> (Proxy, ProxyListener, mpsc::UnboundedReceiver<&'static str>) {
        let (closed, receiver) = mpsc::unbounded_channel();
        let backend = raw(move |mut stream| {
            let closed = closed.clone();
            async move {
                let mut request = Vec::new();
                while !request.ends_with(b"\r\n\r\n") {
                    request.push(stream.read_u8().await.unwrap());
                }
                stream.write_all(b"HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n").await.unwrap();
                let file = vec![b'x'; FILE_SIZE];
                if request.starts_with(b"GET /endless") {
                    while stream.write_all(&file).await.is_ok() {}
                    closed.send("/endless").ok();
                } else if request.starts_with(b"GET /idle") {
                    stream.write_all(b"x").await.unwrap();
                    stream.read_u8().await.ok();
                    closed.send("/idle").ok();
                } else {
                    stream.write_all(&file).await.unwrap();
                }
            }
        });
        let mut proxy = Proxy::new(&client_config(&[])).unwrap().with_memory_budget(budget);
        Arc::get_mut(&mut proxy.shared).unwrap().unread_deadline = deadline;
        proxy.set_table(table(&[backend.await], Protocol::Http, Options::default()));
        let listener = proxy.open(LOOPBACK.into(), false).await.unwrap();
        (proxy, listener, receiver)
    }

    /// Opens an HTTP/2 connection on which an unread stream does not block the other streams.
    async fn connect(listener: &ProxyListener) -> Client {
        let stream = TokioIo::new(TcpStream::connect(listener.address()).await.unwrap());
        let mut builder = client2::Builder::new(TokioExecutor::new());
        builder.initial_stream_window_size(16 << 10).initial_connection_window_size(1 << 30);
        let (client, connection) = builder.handshake(stream).await.unwrap();
        tokio::spawn(connection);
        client
    }

    async fn request(client: &Client, path: &str) -> hyper::Result<Incoming> {
        let request = Request::get(format!("http://shop.example{path}")).body(body::empty()).unwrap();
        Ok(client.clone().send_request(request).await?.into_body())
    }

    async fn download_size(body: Incoming) -> usize {
        body.collect().await.unwrap().to_bytes().len()
    }

    #[tokio::test]
    async fn unread_responses_of_all_connections_share_one_limit() {
        let (proxy, listener, mut closed) = proxy_with(3 << 20, NO_DEADLINE).await;
        let reader = connect(&listener).await;
        let mut idle = request(&reader, "/idle").await.unwrap();
        idle.frame().await.unwrap().unwrap();
        // Each connection stays below the limit by itself, and all requests are admitted before they grow.
        let clients = futures::future::join_all((0..8).map(|_| connect(&listener))).await;
        let requests = clients.iter().cycle().take(48).map(|client| request(client, "/endless"));
        let _unread = futures::future::join_all(requests).await;
        for _ in 0..6 {
            assert_eq!(timeout(TIMEOUT, closed.recv()).await.unwrap(), Some("/endless"));
        }
        assert!(!reader.is_closed() && proxy.shared.budget.usage().0 <= 3 << 20);
    }

    #[tokio::test]
    async fn a_large_head_is_charged_until_it_is_written() {
        let redirect = Some(Redirect { status: 302, to: "x".repeat(30_000) });
        let (proxy, listener) = proxy(table(&[], Protocol::Http, Options { redirect, ..Options::default() })).await;
        let proxy = proxy.with_memory_budget(4 << 20);
        let stream = TcpStream::connect(listener.address()).await.unwrap();
        socket2::SockRef::from(&stream).set_recv_buffer_size(4096).unwrap();
        // This client sends, but never reads.
        let ((_reading, writing), (silent, _peer)) = (stream.into_split(), tokio::io::duplex(1));
        let mut builder = client2::Builder::new(TokioExecutor::new());
        let stream = TokioIo::new(tokio::io::join(silent, writing));
        let (mut client, connection) = builder.initial_max_send_streams(128).handshake(stream).await.unwrap();
        tokio::spawn(connection);
        let mut head = || client.send_request(Request::get("http://shop.example/").body(body::empty()).unwrap());
        let _unread: Vec<_> = (0..128).map(|_| head()).collect();
        let refused = async {
            while !proxy.metrics().contains("reason=\"busy_connection\"") {
                tokio::task::yield_now().await;
            }
        };
        timeout(TIMEOUT, refused).await.unwrap();
    }

    #[tokio::test]
    async fn the_deadline_aborts_only_the_unread_stream() {
        let (_proxy, listener, mut closed) = proxy_with(MEMORY_BUDGET, Duration::from_secs(1)).await;
        let client = connect(&listener).await;
        let mut idle = request(&client, "/idle").await.unwrap();
        idle.frame().await.unwrap().unwrap();
        let unread = request(&client, "/endless").await.unwrap();
        assert_eq!(timeout(TIMEOUT, closed.recv()).await.unwrap(), Some("/endless"));
        assert!(unread.collect().await.is_err(), "a truncated response must not look complete");
        assert_eq!(download_size(request(&client, "/file").await.unwrap()).await, FILE_SIZE);
        assert!(closed.try_recv().is_err(), "the idle stream is still open");
    }

    #[tokio::test]
    async fn the_deadline_applies_to_http1_and_during_a_drain() {
        let (proxy, listener, mut closed) = proxy_with(MEMORY_BUDGET, Duration::from_millis(200)).await;
        let mut client = TcpStream::connect(listener.address()).await.unwrap();
        client.write_all(get("/endless").as_bytes()).await.unwrap();
        read_head(&mut client).await;
        timeout(TIMEOUT, proxy.drain(vec![listener])).await.unwrap();
        assert_eq!(timeout(TIMEOUT, closed.recv()).await.unwrap(), Some("/endless"));
        assert!(proxy.metrics().contains("rk_ingress_refusals_total{reason=\"unread_response\"} 1"));
    }

    #[tokio::test]
    async fn a_browser_can_open_100_streams_before_it_reads_them() {
        let (_proxy, listener, _closed) = proxy_with(MEMORY_BUDGET, NO_DEADLINE).await;
        let client = connect(&listener).await;
        let bodies = futures::future::try_join_all((0..100).map(|_| request(&client, "/file"))).await.unwrap();
        for body in bodies {
            assert_eq!(download_size(body).await, FILE_SIZE);
        }
    }
}
