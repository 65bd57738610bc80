//! The proxy load generator: a backend and HTTP/1.1 clients on their own threads. They use precomputed messages and
//! minimal parsing, so that the proxy dominates the measurement.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinHandle;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::ServerName;

/// The Host header of all requests.
pub(super) const HOST: &str = "bench.example";
/// The size of a response body.
pub(super) const SIZE: usize = 1024;
const HEAD: &[u8] = b"HTTP/1.1 200 OK\r\ncontent-type: text/plain\r\ncontent-length: 1024\r\n\r\n";
const END: &[u8] = b"\r\n\r\n";
const OK: &[u8] = b"HTTP/1.1 200";
/// The timeout of one phase.
const LIMIT: Duration = Duration::from_secs(300);
/// The timeout for connecting and receiving the first response.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// A runtime whose threads are in the creating thread's network namespace.
pub(super) struct LoadRuntime(Option<Runtime>);

impl LoadRuntime {
    pub(super) fn new() -> io::Result<Self> {
        Ok(Self(Some(Builder::new_multi_thread().enable_all().build()?)))
    }

    fn spawn<T: Send + 'static>(
        &self,
        work: impl Future<Output = anyhow::Result<T>> + Send + 'static,
    ) -> anyhow::Result<JoinHandle<anyhow::Result<T>>> {
        Ok(self.0.as_ref().context("the threads have ended")?.spawn(work))
    }

    /// Serves the backend on a free port of `address` until the runtime stops.
    pub(super) fn serve(&self, address: IpAddr) -> anyhow::Result<SocketAddr> {
        let listener = std::net::TcpListener::bind((address, 0)).context("cannot listen")?;
        listener.set_nonblocking(true)?;
        let at = listener.local_addr()?;
        self.spawn(async move {
            let listener = TcpListener::from_std(listener)?;
            while let Ok((stream, _)) = listener.accept().await {
                // The client reports the error.
                tokio::spawn(answer(stream));
            }
            anyhow::Ok(())
        })?;
        Ok(at)
    }

    /// Connects `count` clients and completes one request on each.
    pub(super) async fn connect_clients(&self, door: &ProxyEndpoint, count: usize) -> anyhow::Result<Vec<HttpClient>> {
        let handles: anyhow::Result<Vec<_>> = (0..count).map(|_| self.spawn(door.clone().connect())).collect();
        all(handles?).await
    }

    /// Sends `requests` requests over all clients, and returns their latencies.
    pub(super) async fn ask(&self, visitors: Vec<HttpClient>, requests: usize) -> anyhow::Result<Vec<Duration>> {
        let sent = Arc::new(AtomicUsize::new(0));
        let works = visitors.into_iter().map(|visitor| self.spawn(visitor.work(Arc::clone(&sent), requests)));
        let handles: anyhow::Result<Vec<_>> = works.collect();
        Ok(tokio::time::timeout(LIMIT, all(handles?)).await.context("timed out waiting for responses")??.concat())
    }
}

impl Drop for LoadRuntime {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

async fn all<T>(handles: Vec<JoinHandle<anyhow::Result<T>>>) -> anyhow::Result<Vec<T>> {
    let mut done = Vec::new();
    for handle in handles {
        done.push(handle.await??);
    }
    Ok(done)
}

/// The backend's side of a connection. Requests have no body.
async fn answer(mut stream: TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let answer = [HEAD, &[b'x'; SIZE]].concat();
    let mut request = Vec::with_capacity(4096);
    while stream.read_buf(&mut request).await? > 0 {
        if request.ends_with(END) {
            stream.write_all(&answer).await?;
            request.clear();
        }
    }
    Ok(())
}

/// A proxy's address and TLS settings.
#[derive(Clone)]
pub(super) struct ProxyEndpoint {
    pub(super) address: SocketAddr,
    pub(super) tls: Option<TlsConnector>,
}

trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}
impl<T: AsyncRead + AsyncWrite + Unpin + Send> Stream for T {}

/// A client with its connection, which carries one request at a time.
pub(super) struct HttpClient {
    stream: Box<dyn Stream>,
    request: Vec<u8>,
    answer: Vec<u8>,
}

impl ProxyEndpoint {
    async fn connect(self) -> anyhow::Result<HttpClient> {
        let entering = async {
            let stream = TcpStream::connect(self.address).await?;
            stream.set_nodelay(true)?;
            let stream: Box<dyn Stream> = match &self.tls {
                Some(tls) => Box::new(tls.connect(ServerName::try_from(HOST)?, stream).await?),
                None => Box::new(stream),
            };
            let request = format!("GET / HTTP/1.1\r\nhost: {HOST}\r\n\r\n").into_bytes();
            let mut visitor = HttpClient { stream, request, answer: Vec::with_capacity(4096) };
            visitor.ask().await?;
            anyhow::Ok(visitor)
        };
        tokio::time::timeout(CONNECT_TIMEOUT, entering).await.context("timed out waiting for the first response")?
    }
}

impl HttpClient {
    async fn work(mut self, sent: Arc<AtomicUsize>, requests: usize) -> anyhow::Result<Vec<Duration>> {
        let mut latencies = Vec::new();
        while sent.fetch_add(1, Ordering::Relaxed) < requests {
            let started = Instant::now();
            self.ask().await?;
            latencies.push(started.elapsed());
        }
        Ok(latencies)
    }

    async fn ask(&mut self) -> anyhow::Result<()> {
        self.stream.write_all(&self.request).await?;
        self.stream.flush().await?;
        self.answer.clear();
        while !is_whole(&self.answer) {
            ensure!(self.stream.read_buf(&mut self.answer).await? > 0, "the proxy closed a connection");
            ensure!(
                self.answer.starts_with(OK),
                "unexpected response from the proxy: {}",
                String::from_utf8_lossy(&self.answer)
            );
        }
        Ok(())
    }
}

/// Whether the response is complete, given that the body has a known length.
fn is_whole(answer: &[u8]) -> bool {
    let before = answer.len().checked_sub(SIZE + END.len());
    before.is_some_and(|before| answer[before..].starts_with(END))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn response_is_complete_with_last_body_byte() {
        let answer = [HEAD, &[b'x'; SIZE]].concat();
        assert!(String::from_utf8_lossy(HEAD).contains(&format!("content-length: {SIZE}\r\n")));
        assert!(is_whole(&answer));
        assert!((0..answer.len()).all(|end| !is_whole(&answer[..end])));
    }

    #[tokio::test]
    async fn clients_share_the_requests_and_end_with_the_last() {
        let crew = LoadRuntime::new().unwrap();
        let address = crew.serve(IpAddr::from([127, 0, 0, 1])).unwrap();
        let visitors = crew.connect_clients(&ProxyEndpoint { address, tls: None }, 4).await.unwrap();
        assert_eq!(crew.ask(visitors, 50).await.unwrap().len(), 50);
    }
}
