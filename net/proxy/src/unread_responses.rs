//! Limits what clients can hold in the proxy by not reading their responses.
//!
//! A response is *waiting* while the proxy has body data for it that is not yet written to the client's socket. A
//! response that only waits for its backend (a long poll, an idle gRPC stream) is not waiting, and neither is an
//! upgraded connection.
//!
//! - The proxy stops reading from the backend while a response has [`HIGH_WATERMARK`] unwritten bytes.
//! - All waiting responses share [`MEMORY_LIMIT`]. Above it, the proxy picks the client address that holds the most,
//!   and closes the connection of that client's response that has made no progress for the longest time. Only closing
//!   the connection frees the data that is queued in the HTTP/2 library.
//! - A response that makes no progress for [`DEADLINE`] is aborted. Other streams of its HTTP/2 connection continue.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Response, Version};
use http_body::{Body as _, Frame, SizeHint};
use http_body_util::BodyExt as _;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::body::{Body, BoxError};
use super::pool::READ_BUFFER;
use super::{headers, rate_limit};

const MEMORY_LIMIT: usize = 256 << 20;
const DEADLINE: Duration = Duration::from_secs(5 * 60);
const HIGH_WATERMARK: usize = 32 << 10;
/// A smaller chunk counts as this many bytes, because it keeps the buffer that it was read into alive.
const MIN_CHUNK_COST: usize = 4 << 10;
/// The estimated memory of a stream and its headers.
const RESPONSE_COST: usize = 16 << 10;
/// A larger HTTP/2 response head counts as unwritten data. Smaller heads add up to at most 1 MiB on a connection's 128
/// streams.
const MAX_UNTRACKED_HEAD: usize = 8 << 10;
/// The memory of a backend connection: its read buffer, and one chunk that it has read ahead. Because every unfinished
/// response is charged for this, the memory limit also limits backend connections.
pub(crate) const BACKEND_COST: usize = 2 * READ_BUFFER;

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The waiting responses of all client connections.
pub(crate) struct Backlog {
    memory_limit: usize,
    deadline: Duration,
    waiting: Mutex<Waiting>,
}

#[derive(Default)]
struct Waiting {
    /// Ordered by the time of the last progress, oldest first.
    responses: BTreeMap<u64, WaitingResponse>,
    next_key: u64,
    total_cost: usize,
    clients: HashMap<IpAddr, ClientUsage>,
    /// The same clients, ordered by their cost.
    clients_by_cost: BTreeSet<(usize, IpAddr)>,
}

/// The waiting responses of one client address.
#[derive(Default)]
struct ClientUsage {
    cost: usize,
    keys: BTreeSet<u64>,
}

struct WaitingResponse {
    tracker: Weak<Tracker>,
    client: IpAddr,
    cost: usize,
    since: Instant,
}

impl Waiting {
    fn insert(&mut self, response: WaitingResponse) -> u64 {
        self.next_key += 1;
        self.total_cost += response.cost;
        let usage = self.clients.entry(response.client).or_default();
        self.clients_by_cost.remove(&(usage.cost, response.client));
        usage.cost += response.cost;
        usage.keys.insert(self.next_key);
        self.clients_by_cost.insert((usage.cost, response.client));
        self.responses.insert(self.next_key, response);
        self.next_key
    }

    fn remove(&mut self, key: u64) -> Option<WaitingResponse> {
        let response = self.responses.remove(&key)?;
        self.total_cost -= response.cost;
        if let Some(usage) = self.clients.get_mut(&response.client) {
            self.clients_by_cost.remove(&(usage.cost, response.client));
            usage.cost -= response.cost;
            usage.keys.remove(&key);
            if usage.keys.is_empty() {
                self.clients.remove(&response.client);
            } else {
                self.clients_by_cost.insert((usage.cost, response.client));
            }
        }
        Some(response)
    }

    /// Removes the oldest response of the client that holds the most, until the total cost is within `limit`.
    fn evict(&mut self, limit: usize) -> Vec<Weak<Tracker>> {
        let mut evicted = Vec::new();
        while self.total_cost > limit
            && let Some(&(_, client)) = self.clients_by_cost.last()
            && let Some(&key) = self.clients.get(&client).and_then(|usage| usage.keys.first())
            && let Some(response) = self.remove(key)
        {
            evicted.push(response.tracker);
        }
        evicted
    }

    /// Removes the oldest response for as long as `condition` holds for it.
    fn remove_while(&mut self, condition: impl Fn(&WaitingResponse) -> bool) -> Vec<Weak<Tracker>> {
        let mut removed = Vec::new();
        while let Some((&key, oldest)) = self.responses.first_key_value()
            && condition(oldest)
        {
            removed.extend(self.remove(key).map(|response| response.tracker));
        }
        removed
    }
}

impl Default for Backlog {
    fn default() -> Self {
        Self::new(MEMORY_LIMIT, DEADLINE)
    }
}

impl Backlog {
    pub(crate) fn new(memory_limit: usize, deadline: Duration) -> Self {
        Self { memory_limit, deadline, waiting: Mutex::default() }
    }

    /// Applies the limits to a response. Cancelling `disconnect` must close the client's connection.
    pub(crate) fn track(
        self: &Arc<Self>,
        mut response: Response<Body>,
        version: Version,
        address: IpAddr,
        disconnect: CancellationToken,
    ) -> Response<Body> {
        let head_size = headers::size(response.headers());
        // An HTTP/1.1 connection has only one response at a time.
        let tracks_head = version == Version::HTTP_2 && head_size > MAX_UNTRACKED_HEAD;
        let has_body = !response.body().is_end_stream();
        if !tracks_head && !has_body {
            return response;
        }
        let tracker = Arc::new(Tracker {
            backlog: Arc::clone(self),
            version,
            client: rate_limit::client_network(address.to_canonical()),
            disconnect,
            source: Mutex::default(),
            progress: Mutex::default(),
        });
        if tracks_head {
            tracker.track_head(response.headers_mut(), head_size);
        }
        if !has_body {
            return response;
        }
        response.map(|body| {
            *lock(&tracker.source) = Some(body);
            TrackedBody(tracker).boxed_unsync()
        })
    }

    /// Aborts responses that miss the deadline. This needs its own task, because nothing polls the body of a blocked
    /// response.
    pub(crate) async fn enforce_deadline(self: Arc<Self>) {
        loop {
            tokio::time::sleep(self.deadline / 10).await;
            let expired = lock(&self.waiting).remove_while(|response| response.since.elapsed() >= self.deadline);
            expired.iter().filter_map(Weak::upgrade).for_each(|tracker| tracker.abort());
        }
    }
}

/// The state of one response. Its body and its unwritten chunks share it.
struct Tracker {
    backlog: Arc<Backlog>,
    version: Version,
    client: IpAddr,
    disconnect: CancellationToken,
    /// `None` after the response was aborted or dropped.
    source: Mutex<Option<Body>>,
    progress: Mutex<Progress>,
}

#[derive(Default)]
struct Progress {
    unwritten: usize,
    holds_backend: bool,
    /// The key in [`Waiting::responses`].
    key: Option<u64>,
    /// The task that waits for `unwritten` to fall below the high watermark.
    waker: Option<Waker>,
}

impl Tracker {
    /// Counts a response head as unwritten until the HTTP/2 library has encoded it, which drops its header values.
    fn track_head(self: &Arc<Self>, head: &mut HeaderMap, cost: usize) {
        let Some(value) = head.values_mut().max_by_key(|value| value.len()) else { return };
        self.update(|progress| progress.unwritten += cost);
        let chunk = Chunk { data: Bytes::copy_from_slice(value.as_bytes()), cost, tracker: Arc::clone(self) };
        if let Ok(mut tracked) = HeaderValue::from_maybe_shared(Bytes::from_owner(chunk)) {
            // Keeps the value out of the HPACK table, where it would outlive the response.
            tracked.set_sensitive(true);
            *value = tracked;
        }
    }

    /// Applies `change`, moves the response to the end of the backlog, and enforces the memory limit.
    fn update(self: &Arc<Self>, change: impl FnOnce(&mut Progress)) {
        let mut progress = lock(&self.progress);
        change(&mut progress);
        let mut waiting = lock(&self.backlog.waiting);
        if let Some(key) = progress.key.take() {
            waiting.remove(key);
        }
        if progress.unwritten > 0 && !self.disconnect.is_cancelled() {
            let cost = progress.unwritten + RESPONSE_COST + if progress.holds_backend { BACKEND_COST } else { 0 };
            let response =
                WaitingResponse { tracker: Arc::downgrade(self), client: self.client, cost, since: Instant::now() };
            progress.key = Some(waiting.insert(response));
        }
        let evicted = waiting.evict(self.backlog.memory_limit);
        let waker = progress.waker.take();
        drop((waiting, progress));
        if let Some(waker) = waker {
            waker.wake();
        }
        evicted.iter().filter_map(Weak::upgrade).for_each(|tracker| tracker.disconnect.cancel());
    }

    /// Releases the backend connection. An HTTP/2 client gets a stream reset when it reads again; until then, the
    /// unwritten chunks still count against the memory limit.
    fn abort(self: &Arc<Self>) {
        if self.version != Version::HTTP_2 {
            self.disconnect.cancel();
        }
        let source = lock(&self.source).take();
        drop(source);
        self.update(|progress| progress.holds_backend = false);
    }
}

/// A chunk of a body. The HTTP library drops it when it has written the chunk to the socket.
struct Chunk {
    data: Bytes,
    cost: usize,
    tracker: Arc<Tracker>,
}

impl AsRef<[u8]> for Chunk {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

impl Drop for Chunk {
    fn drop(&mut self) {
        self.tracker.update(|progress| progress.unwritten -= self.cost);
    }
}

struct TrackedBody(Arc<Tracker>);

impl http_body::Body for TrackedBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let tracker = &self.0;
        let mut source = lock(&tracker.source);
        let Some(body) = source.as_mut() else {
            return Poll::Ready(Some(Err("the client did not read the response in time".into())));
        };
        let mut progress = lock(&tracker.progress);
        if progress.unwritten >= HIGH_WATERMARK {
            progress.waker = Some(cx.waker().clone());
            return Poll::Pending;
        }
        drop(progress);
        let frame = ready!(Pin::new(&mut *body).poll_frame(cx));
        let track = |data: Bytes| {
            let cost = data.len().max(MIN_CHUNK_COST);
            tracker.update(|progress| {
                progress.unwritten += cost;
                progress.holds_backend = !body.is_end_stream();
            });
            Bytes::from_owner(Chunk { data, cost, tracker: Arc::clone(tracker) })
        };
        Poll::Ready(frame.map(|frame| frame.map(|frame| frame.map_data(track))))
    }

    fn is_end_stream(&self) -> bool {
        lock(&self.0.source).as_ref().is_some_and(Body::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        lock(&self.0.source).as_ref().map(Body::size_hint).unwrap_or_default()
    }
}

impl Drop for TrackedBody {
    fn drop(&mut self) {
        // Unwritten chunks keep the tracker alive, but they must not keep the backend connection.
        let source = lock(&self.0.source).take();
        drop(source);
        if lock(&self.0.progress).holds_backend {
            self.0.update(|progress| progress.holds_backend = false);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::body;

    const HEAD_SIZE: usize = 60 << 10;

    /// Returns an unwritten response without a body, and the token that closes its connection.
    fn unread(backlog: &Arc<Backlog>, address: &str) -> (Response<Body>, CancellationToken) {
        let response = Response::builder().header("x-large", "x".repeat(HEAD_SIZE)).body(body::empty()).unwrap();
        let disconnect = CancellationToken::new();
        (backlog.track(response, Version::HTTP_2, address.parse().unwrap(), disconnect.clone()), disconnect)
    }

    #[tokio::test]
    async fn a_large_head_is_charged_until_it_is_written() {
        let backlog = Arc::new(Backlog::default());
        let (response, _) = unread(&backlog, "192.0.2.1");
        assert_eq!(response.headers()["x-large"].len(), HEAD_SIZE);
        assert!(lock(&backlog.waiting).total_cost > HEAD_SIZE);
        drop(response);
        let waiting = lock(&backlog.waiting);
        assert_eq!((waiting.total_cost, waiting.clients.len(), waiting.clients_by_cost.len()), (0, 0, 0));
    }

    #[tokio::test]
    async fn the_client_that_holds_the_most_is_evicted() {
        // The limit allows three responses.
        let backlog = Arc::new(Backlog::new(256 << 10, DEADLINE));
        let addresses = ["192.0.2.1", "2001:db8::1", "2001:db8::2", "2001:db8::3", "2001:db8::4"];
        let responses = addresses.map(|address| unread(&backlog, address));
        let closed = responses.each_ref().map(|(_, disconnect)| disconnect.is_cancelled());
        assert_eq!(closed, [false, true, true, false, false]);
    }
}

#[cfg(test)]
mod loopback_tests {
    use crate::tests::*;

    use tokio::sync::mpsc;
    use tokio::time::timeout;

    use crate::unread_responses::Backlog;

    /// Only reached when a test fails.
    const TIMEOUT: Duration = Duration::from_secs(30);
    const NO_DEADLINE: Duration = Duration::from_secs(3600);
    const FILE_SIZE: usize = 256 << 10;

    type Client = client2::SendRequest<body::Body>;

    #[tokio::test]
    async fn an_oversized_expansion_is_answered_with_414() {
        let rewrite = Options { rewrite: Some(format!("/{}", "$1".repeat(130_000))), ..Options::default() };
        let elsewhere = UrlRedirect { status: 302, scheme: None, host: None, port: None };
        let rewritten_redirect = Options { elsewhere: Some(elsewhere), ..rewrite.clone() };
        let redirect = Redirect { status: 302, to: "$request_uri".repeat(16) };
        let redirect = Options { redirect: Some(redirect), ..Options::default() };
        for options in [rewrite, rewritten_redirect, redirect] {
            let (_proxy, door) = proxy(table(&[CLOSED], Protocol::Http, options)).await;
            let response = exchange(&door, &get(&format!("/{}", "a".repeat(8000)))).await;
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
            let (_proxy, door) = proxy(table(&[backend], Protocol::Http, options)).await;
            let response = exchange(&door, &get("/")).await;
            assert!(response.starts_with(status) && response.contains("too large"), "{response:.100}");
        }
    }

    /// Starts a proxy in front of a backend with three paths: `/endless`, `/file`, and `/idle`, which sends one chunk
    /// and then nothing. The receiver gets a message whenever the proxy closes a backend connection of `/endless` or
    /// `/idle`.
    async fn proxy_with(backlog: Backlog) -> (Proxy, ProxyListener, mpsc::UnboundedReceiver<&'static str>) {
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
        let mut proxy = Proxy::new(&client_config(&[])).unwrap();
        Arc::get_mut(&mut proxy.shared).unwrap().backlog = Arc::new(backlog);
        proxy.set(table(&[backend.await], Protocol::Http, Options::default()));
        let door = proxy.open(LOOPBACK.into(), false).await.unwrap();
        (proxy, door, receiver)
    }

    /// Opens an HTTP/2 connection on which an unread stream does not block the other streams.
    async fn connect(door: &ProxyListener) -> Client {
        let stream = TokioIo::new(TcpStream::connect(door.address()).await.unwrap());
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
        // Each connection stays below the limit by itself. The limit allows at most 14 unread responses.
        let (_proxy, door, mut closed) = proxy_with(Backlog::new(2 << 20, NO_DEADLINE)).await;
        let reader = connect(&door).await;
        let mut idle = request(&reader, "/idle").await.unwrap();
        idle.frame().await.unwrap().unwrap();
        let mut unread = Vec::new();
        for _ in 0..20 {
            let client = connect(&door).await;
            unread.push((request(&client, "/endless").await, request(&client, "/endless").await, client));
        }
        for _ in 0..40 - 14 {
            assert_eq!(timeout(TIMEOUT, closed.recv()).await.unwrap(), Some("/endless"));
        }
        assert_eq!(download_size(request(&reader, "/file").await.unwrap()).await, FILE_SIZE);
    }

    #[tokio::test]
    async fn the_deadline_aborts_only_the_unread_stream() {
        let (_proxy, door, mut closed) = proxy_with(Backlog::new(usize::MAX, Duration::from_secs(1))).await;
        let client = connect(&door).await;
        let mut idle = request(&client, "/idle").await.unwrap();
        idle.frame().await.unwrap().unwrap();
        let unread = request(&client, "/endless").await.unwrap();
        assert_eq!(timeout(TIMEOUT, closed.recv()).await.unwrap(), Some("/endless"));
        assert!(unread.collect().await.is_err(), "a truncated response must not look complete");
        assert_eq!(download_size(request(&client, "/file").await.unwrap()).await, FILE_SIZE);
        assert!(closed.try_recv().is_err(), "the idle stream is still open");
    }

    #[tokio::test]
    async fn the_deadline_also_applies_to_http1() {
        let (_proxy, door, mut closed) = proxy_with(Backlog::new(usize::MAX, Duration::from_millis(200))).await;
        let mut client = TcpStream::connect(door.address()).await.unwrap();
        client.write_all(get("/endless").as_bytes()).await.unwrap();
        assert_eq!(timeout(TIMEOUT, closed.recv()).await.unwrap(), Some("/endless"));
    }

    #[tokio::test]
    async fn a_browser_can_open_100_streams_before_it_reads_them() {
        let (_proxy, door, _closed) = proxy_with(Backlog::default()).await;
        let client = connect(&door).await;
        let bodies = futures::future::try_join_all((0..100).map(|_| request(&client, "/file"))).await.unwrap();
        for body in bodies {
            assert_eq!(download_size(body).await, FILE_SIZE);
        }
    }
}
