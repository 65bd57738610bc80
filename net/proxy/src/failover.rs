//! Connects to one of a backend's endpoints. A dead machine does not refuse a connection, it stays silent. So the next
//! endpoint is tried after a short delay, while the earlier attempts continue.

use std::borrow::Cow;
use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use futures::future::Either;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};

use super::active_config::Endpoints;
use super::endpoint::Endpoint;
use super::serve::ProxyState;

const NEXT_ATTEMPT_DELAY: Duration = Duration::from_millis(500);
/// Long enough to send a lost SYN again, because another endpoint does not have the session.
const AFFINITY_ATTEMPT_DELAY: Duration = Duration::from_millis(1500);
/// How many versions of the table one request tries.
const MAX_TABLES: usize = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ConnectError {
    #[error("the backend has no ready endpoint")]
    NoEndpoint,
    #[error("cannot connect to any endpoint")]
    Unreachable,
}

impl ProxyState {
    /// Returns the first connection that `connect` makes. If all attempts fail and the backend's endpoints have changed
    /// in the meantime, the new endpoints are tried.
    pub(crate) async fn connect<T, F: Future<Output = io::Result<T>>>(
        &self,
        endpoints: &Arc<Endpoints>,
        session: Option<&str>,
        connect: impl Fn(Arc<Endpoint>) -> F,
    ) -> Result<T, ConnectError> {
        let delay = if session.is_some() { AFFINITY_ATTEMPT_DELAY } else { NEXT_ATTEMPT_DELAY };
        let mut endpoints = Cow::Borrowed(endpoints);
        for _ in 0..MAX_TABLES {
            let candidates = endpoints.candidates(session, self.now());
            if let Some(connection) = self.race(&candidates, delay, &connect).await {
                return Ok(connection);
            }
            let current = self.live.load().backends.get(&endpoints.name).map(|backend| Arc::clone(&backend.endpoints));
            match current.filter(|current| !current.is_same(&endpoints)) {
                Some(current) => endpoints = Cow::Owned(current),
                None if candidates.is_empty() => return Err(ConnectError::NoEndpoint),
                None => break,
            }
        }
        Err(ConnectError::Unreachable)
    }

    async fn race<T, F: Future<Output = io::Result<T>>>(
        &self,
        candidates: &[Arc<Endpoint>],
        delay: Duration,
        connect: &impl Fn(Arc<Endpoint>) -> F,
    ) -> Option<T> {
        // An idle connection is ready at once, and needs no race.
        let mut first = pin!(connect(Arc::clone(candidates.first()?)).map(|result| (0, result)));
        let first = match poll_fn(|cx| Poll::Ready(first.as_mut().poll(cx))).await {
            Poll::Ready((_, Ok(connection))) => return Some(connection),
            Poll::Ready(failed) => Either::Left(std::future::ready(failed)),
            Poll::Pending => Either::Right(first),
        };
        // Boxed to keep the future of each request small.
        Box::pin(self.race_others(first, candidates, delay, connect)).await
    }

    /// `first` is the attempt on the first candidate.
    async fn race_others<T, F: Future<Output = io::Result<T>>>(
        &self,
        first: impl Future<Output = (usize, io::Result<T>)>,
        candidates: &[Arc<Endpoint>],
        delay: Duration,
        connect: &impl Fn(Arc<Endpoint>) -> F,
    ) -> Option<T> {
        let (mut attempts, mut started) = (FuturesUnordered::from_iter([Either::Left(first)]), 1);
        loop {
            let failed = tokio::select! {
                biased;
                ended = attempts.next() => match ended? {
                    (_, Ok(connection)) => return Some(connection),
                    (at, Err(error)) => {
                        tracing::debug!(address = %candidates[at].address, %error, "cannot connect to backend");
                        at
                    }
                },
                () = tokio::time::sleep(delay), if started < candidates.len() => started - 1,
            };
            candidates[failed].mark_unhealthy(self.now());
            if let Some(endpoint) = candidates.get(started) {
                attempts.push(Either::Right(connect(Arc::clone(endpoint)).map(move |result| (started, result))));
                started += 1;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsFd;

    use socket2::{SockFilter, SockRef};
    use tokio::time::timeout;

    use crate::tests::*;

    /// Far below the timeouts of [`routes`].
    const TIMEOUT: Duration = Duration::from_secs(30);
    const KEEP_ALIVE: &[u8] = b"HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\nold";

    fn routes(endpoints: &[SocketAddr]) -> Table {
        table(endpoints, Protocol::Http, Options { connect_timeout: 3600, read_timeout: 3600, ..Options::default() })
    }

    /// Makes a socket drop all packets, like a dead machine.
    fn silence(socket: &impl AsFd) {
        const BPF_RETURN: u16 = 0x06;
        SockRef::from(socket).attach_filter(&[SockFilter::new(BPF_RETURN, 0, 0, 0)]).unwrap();
    }

    async fn listen() -> (TcpListener, SocketAddr) {
        let listener = TcpListener::bind(SocketAddr::from(LOOPBACK)).await.unwrap();
        let address = listener.local_addr().unwrap();
        (listener, address)
    }

    async fn send(listener: &ProxyListener, request: &str) -> TcpStream {
        let mut client = TcpStream::connect(listener.address()).await.unwrap();
        client.write_all(request.as_bytes()).await.unwrap();
        client
    }

    async fn response(mut client: TcpStream) -> String {
        let mut response = String::new();
        timeout(TIMEOUT, client.read_to_string(&mut response)).await.unwrap().unwrap();
        assert!(response.starts_with("HTTP/1.1 200"), "{response}");
        response
    }

    /// Sends a request, and returns the client's and the backend's connection once it has arrived.
    async fn in_flight(listener: &ProxyListener, backend: &TcpListener) -> (TcpStream, TcpStream) {
        let client = send(listener, &get("/")).await;
        let (mut stream, _) = backend.accept().await.unwrap();
        read_head(&mut stream).await;
        (client, stream)
    }

    #[tokio::test]
    async fn a_silent_endpoint_does_not_hold_up_a_request() {
        let (dead, address) = listen().await;
        silence(&dead);
        let (_proxy, listener) = proxy(routes(&[address, backend(false).await])).await;
        let post = "POST / HTTP/1.1\r\nHost: shop.example\r\nContent-Length: 2\r\nConnection: close\r\n\r\nhi";
        assert!(response(send(&listener, post).await).await.ends_with("hi"));
    }

    #[tokio::test]
    async fn a_pending_connect_moves_to_the_new_endpoints() {
        let ((dead, address), alive) = (listen().await, backend(false).await);
        silence(&dead);
        let (proxy, listener) = proxy(routes(&[address])).await;
        let client = send(&listener, &get("/")).await;
        // An admitted request starts to connect in the same poll.
        while proxy.shared.budget.usage().0 < crate::budget::cost::REQUEST {
            tokio::task::yield_now().await;
        }
        proxy.set_table(routes(&[alive]));
        response(client).await;
    }

    #[tokio::test]
    async fn a_removed_endpoint_finishes_its_requests_and_gets_no_more() {
        let ((old, address), new) = (listen().await, backend(false).await);
        let (proxy, listener) = proxy(routes(&[address])).await;
        let (mut first, mut second) = (in_flight(&listener, &old).await, in_flight(&listener, &old).await);
        first.1.write_all(KEEP_ALIVE).await.unwrap();
        response(first.0).await;
        proxy.set_table(routes(&[new]));
        assert!(response(send(&listener, &get("/")).await).await.contains("x-seen"));
        second.1.write_all(KEEP_ALIVE).await.unwrap();
        assert!(response(second.0).await.ends_with("old"));
        for mut stream in [first.1, second.1] {
            assert_eq!(stream.read(&mut [0]).await.unwrap(), 0, "the connection is not pooled");
        }
    }

    /// Takes a few seconds, because the kernel's timers cannot be paused.
    #[tokio::test]
    async fn requests_on_connections_to_a_dead_machine_are_retried() {
        let ((old, address), new) = (listen().await, backend(false).await);
        let (proxy, listener) = proxy(routes(&[address])).await;
        let (acknowledged, mut terminating) = (in_flight(&listener, &old).await, in_flight(&listener, &old).await);
        let (client, mut pooled) = in_flight(&listener, &old).await;
        pooled.write_all(KEEP_ALIVE).await.unwrap();
        response(client).await;
        silence(&acknowledged.1);
        silence(&pooled);
        let before = proxy.shared.budget.usage().0;
        let unacknowledged = send(&listener, &get("/")).await;
        // Taking the connection from the pool releases more than the request is charged.
        while proxy.shared.budget.usage().0 + crate::budget::cost::HTTP1 * 3 > before {
            tokio::task::yield_now().await;
        }
        proxy.set_table(routes(&[new]));
        for client in [acknowledged.0, unacknowledged] {
            assert!(response(client).await.contains("x-seen"));
        }
        terminating.1.write_all(KEEP_ALIVE).await.unwrap();
        assert!(response(terminating.0).await.ends_with("old"));
    }
}
