//! Images that one node has and another wants, by way of a server: nodes need not reach each other for it.
//!
//! A node asks as it would ask a registry ([`peers`]), on the API port and with its certificate. The server asks the nodes
//! that have a tunnel to it, several at a time, and passes on what the first has. Nobody keeps a list of who has what. The
//! marks of the pod that an image is for are told to the server alone: a node sees proofs that are good for itself.

use super::dialer::Dialer;
use apiserver::{Body, NodeDialer, RequestBody, User};
use bytes::Bytes;
use client::ServerList;
use egress::http1;
use futures::{StreamExt, TryStreamExt, stream};
use http::{HeaderValue, Method, Request, Response, StatusCode, Uri, header};
use http_body_util::{BodyDataStream, Empty};
use hyper::body::Incoming;
use membership::tunnel::standing::Caller;
use runtime::images::{MARKS, PEERS_PATH, PeerStream, Peers};
use std::io;
use std::sync::Arc;
use std::time::Duration;

/// Nodes that are asked at the same time.
const AT_ONCE: usize = 8;
/// For a node to say whether it has something.
const PATIENCE: Duration = Duration::from_secs(5);

/// How a node reaches the others' images: by any of the servers.
pub(crate) fn peers(caller: Caller, servers: ServerList) -> Peers {
    Arc::new(move || {
        let (caller, servers) = (caller.clone(), servers.clone());
        Box::pin(async move {
            let mut last = io::Error::new(io::ErrorKind::NotConnected, "no server is known");
            for server in servers.candidates() {
                let connected = match caller(&server) {
                    Ok(https) => https.connect().await,
                    Err(error) => Err(error),
                };
                match connected {
                    Ok(stream) => return Ok(Box::new(stream) as Box<dyn PeerStream>),
                    Err(error) => last = io::Error::other(format!("{error:#}")),
                }
            }
            Err(last)
        })
    })
}

/// The server's end.
#[derive(Clone)]
pub(crate) struct Sharing {
    dialer: Dialer,
}

/// What a node wants, and for whom.
pub(crate) struct Wanted {
    asking: String,
    method: Method,
    path: String,
    marks: Vec<String>,
    range: Option<HeaderValue>,
    user: Arc<User>,
}

impl Wanted {
    /// `None`: no node asks, or for nothing that there could be.
    pub(crate) fn of(request: &Request<RequestBody>, user: &Arc<User>) -> Option<Self> {
        let shown = request.headers().get(MARKS).and_then(|value| value.to_str().ok()).unwrap_or_default();
        Some(Self {
            asking: user.node_name()?.to_owned(),
            method: request.method().clone(),
            path: path_at_nodes(request.uri())?,
            marks: shown.split(',').filter(|mark| !mark.is_empty()).map(str::to_owned).collect(),
            range: request.headers().get(header::RANGE).cloned(),
            user: user.clone(),
        })
    }
}

impl Sharing {
    pub(crate) fn new(dialer: Dialer) -> Self {
        Self { dialer }
    }

    /// `None`: no other node has it, or gives it to whoever asks.
    pub(crate) async fn answer(&self, wanted: &Wanted) -> Option<Response<Body>> {
        let others = self.dialer.nodes().into_iter().filter(|node| *node != wanted.asking);
        let having = stream::iter(others).map(|node| async move {
            let asked = tokio::time::timeout(PATIENCE, self.ask(&node, Method::HEAD, wanted)).await;
            matches!(asked, Ok(Ok(answer)) if answer.status().is_success()).then_some(node)
        });
        let mut having = std::pin::pin!(having.buffer_unordered(AT_ONCE).filter_map(std::future::ready));
        while let Some(node) = having.next().await {
            let asked = tokio::time::timeout(PATIENCE, self.ask(&node, wanted.method.clone(), wanted)).await;
            match asked.unwrap_or_else(|late| Err(late.into())) {
                Ok(answer) if answer.status().is_success() || answer.status() == StatusCode::RANGE_NOT_SATISFIABLE => {
                    return Some(answer.map(|body| Body::stream(BodyDataStream::new(body).map_err(Into::into))));
                }
                Ok(answer) => tracing::debug!(node, status = %answer.status(), "the node no longer has the image"),
                Err(error) => tracing::debug!(node, error = format!("{error:#}"), "the node does not give the image"),
            }
        }
        None
    }

    async fn ask(&self, node: &str, method: Method, wanted: &Wanted) -> anyhow::Result<Response<Incoming>> {
        let stream = self.dialer.dial(node.to_owned(), wanted.user.clone()).await?;
        let proofs: Vec<String> = wanted.marks.iter().map(|mark| node::image_proof(node, mark)).collect();
        let mut request = Request::builder()
            .method(method)
            .uri(&wanted.path)
            .header(header::HOST, "node")
            .header(MARKS, proofs.join(","))
            .body(Empty::<Bytes>::new())?;
        if let Some(range) = &wanted.range {
            request.headers_mut().insert(header::RANGE, range.clone());
        }
        Ok(http1::send(stream, request).await?)
    }
}

/// Nodes have the registry in the path: it is in the query where a mirror is asked.
fn path_at_nodes(uri: &Uri) -> Option<String> {
    let path = uri.path().strip_prefix(PEERS_PATH)?;
    let registry = uri.query()?.split('&').find_map(|pair| pair.strip_prefix("ns="))?;
    Some(format!("/images/{registry}{path}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_registry_goes_into_the_path() {
        let path = |uri: &str| path_at_nodes(&uri.parse().unwrap());
        let found = path("/rk/v1/images/team/app/blobs/sha256:1?ns=127.0.0.1%3A5000");
        assert_eq!(found.as_deref(), Some("/images/127.0.0.1%3A5000/team/app/blobs/sha256:1"));
        assert_eq!(path("/rk/v1/images/team/app/blobs/sha256:1"), None);
    }
}
