//! URLs that are valid for one request of the kubelet API. CRI clients connect to them for exec, attach and port forwarding.
//!
//! Each URL has its own loopback port, which is open only until the URL is used or expires. Every local user can reach the
//! port, so the path is a secret.

use std::convert::Infallible;
use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use http::{Request, StatusCode, Uri};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use sha2::{Digest, Sha256};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::{Api, responses};

const URL_LIFETIME: Duration = Duration::from_secs(60);
const MAX_UNUSED_URLS: usize = 64;
/// Per URL. Further connections wait.
const MAX_CONNECTIONS: usize = 4;
/// The time that a connection has for its request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) struct StreamUrls {
    api: Arc<Api>,
    slots: Arc<Semaphore>,
}

struct Grant {
    api: Arc<Api>,
    /// Digests are compared, so that the time of a comparison reveals nothing.
    path_digest: [u8; 32],
    /// Taken by the first request that has the right path.
    target: tokio::sync::Mutex<Option<Uri>>,
}

impl StreamUrls {
    pub(crate) fn new(api: Arc<Api>) -> Self {
        Self { api, slots: Arc::new(Semaphore::new(MAX_UNUSED_URLS)) }
    }

    /// Returns a URL that stands for this path and query.
    pub(crate) fn publish(&self, target: Uri) -> io::Result<String> {
        let slot = self.slots.clone().try_acquire_owned();
        let slot = slot.map_err(|_| io::Error::other(format!("{MAX_UNUSED_URLS} URLs have not been used yet")))?;
        let listener = std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        listener.set_nonblocking(true)?;
        let (listener, path) = (TcpListener::from_std(listener)?, format!("/{:032x}", rand::random::<u128>()));
        let url = format!("http://{}{path}", listener.local_addr()?);
        let grant =
            Grant { api: self.api.clone(), path_digest: Sha256::digest(path).into(), target: Some(target).into() };
        self.api.spawn(async move {
            drop(timeout(URL_LIFETIME, serve(listener, Arc::new(grant))).await);
            drop(slot);
        });
        Ok(url)
    }
}

/// Returns once the URL is used.
async fn serve(listener: TcpListener, grant: Arc<Grant>) -> io::Result<()> {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.accept(), if connections.len() < MAX_CONNECTIONS => {
                connections.spawn(timeout(REQUEST_TIMEOUT, serve_request(accepted?.0, grant.clone())));
            }
            Some(_) = connections.join_next() => if grant.target.lock().await.is_none() {
                // The connection that used the URL may be another one.
                connections.detach_all();
                return Ok(());
            },
        }
    }
}

/// Returns when the connection is closed or upgraded. A session continues in a task of its own.
async fn serve_request(stream: TcpStream, grant: Arc<Grant>) -> hyper::Result<()> {
    let service = hyper::service::service_fn(move |mut request: Request<Incoming>| {
        let grant = grant.clone();
        async move {
            let is_valid = <[u8; 32]>::from(Sha256::digest(request.uri().path())) == grant.path_digest;
            let Some(target) = grant.target.lock().await.take_if(|_| is_valid) else {
                return Ok::<_, Infallible>(responses::text(StatusCode::NOT_FOUND, "404 page not found"));
            };
            *request.uri_mut() = target;
            Ok(super::handle(&grant.api, request).await)
        }
    });
    hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(stream), service).with_upgrades().await
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::super::testing::FakeNode;
    use super::*;

    fn urls() -> StreamUrls {
        StreamUrls::new(Api::new(FakeNode::new(), Default::default(), Default::default()))
    }

    async fn get(address: &str, path: &str) -> io::Result<String> {
        let (mut stream, mut response) = (TcpStream::connect(address).await?, String::new());
        stream.write_all(format!("GET /{path} HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n").as_bytes()).await?;
        stream.read_to_string(&mut response).await.map(|_| response)
    }

    #[tokio::test]
    async fn url_is_secret_and_works_once() {
        let url = urls().publish(Uri::from_static("/healthz")).unwrap();
        let (address, token) = url.trim_start_matches("http://").split_once('/').unwrap();
        for path in ["healthz", "", &token[1..]] {
            assert!(get(address, path).await.unwrap().starts_with("HTTP/1.1 404"), "{path}");
        }
        assert!(get(address, token).await.unwrap().starts_with("HTTP/1.1 200"));
        assert!(!get(address, token).await.unwrap_or_default().starts_with("HTTP/1.1 200"));
    }

    #[tokio::test(start_paused = true)]
    async fn unused_urls_are_limited_and_expire() {
        let urls = urls();
        let publish = || urls.publish(Uri::from_static("/healthz"));
        assert_eq!(std::iter::repeat_with(publish).take_while(Result::is_ok).count(), MAX_UNUSED_URLS);
        drop(timeout(URL_LIFETIME * 2, urls.slots.acquire()).await.unwrap());
        publish().unwrap();
    }
}
