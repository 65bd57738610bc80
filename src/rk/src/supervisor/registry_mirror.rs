//! The embedded registry mirror: nodes fetch images from each other through a server, so they need no direct
//! connection.
//!
//! A node sends registry requests to the API port with its certificate ([`peers`]). The server queries the connected
//! nodes concurrently and relays the first hit. There is no index. Only the server sees the pod's pull credential
//! marks. Each node gets proofs that are valid only for that node.

use super::dialer::KubeletDialer;
use super::registered_nodes::RegisteredNodes;
use apiserver::{Body, NodeDialer, RequestBody, User};
use bytes::Bytes;
use client::ServerList;
use egress::http1;
use futures::{StreamExt, TryStreamExt, stream};
use http::{HeaderValue, Method, Request, Response, StatusCode, Uri, header};
use http_body_util::{BodyDataStream, Empty};
use hyper::body::Incoming;
use membership::tunnel::connections::ClientFactory;
use runtime::images::{ARCHITECTURE_HEADER, MARKS, PEERS_PATH, PeerStream, Peers};
use std::io;
use std::sync::Arc;
use std::time::Duration;

const MAX_CONCURRENT_LOOKUPS: usize = 8;
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// Connects a node to the mirror on any server.
pub(crate) fn peers(caller: ClientFactory, servers: ServerList) -> Peers {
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

/// The server side of the mirror.
#[derive(Clone)]
pub(crate) struct RegistryMirror {
    dialer: KubeletDialer,
    registered: RegisteredNodes,
}

/// A node's request for a manifest or blob.
pub(crate) struct MirrorRequest {
    requester: String,
    method: Method,
    path: String,
    marks: Vec<String>,
    range: Option<HeaderValue>,
    architecture: Option<HeaderValue>,
    user: Arc<User>,
}

impl MirrorRequest {
    pub(crate) fn requester(&self) -> &str {
        &self.requester
    }

    /// `None` if the user is not a node or the path is invalid.
    pub(crate) fn from_request(request: &Request<RequestBody>, user: &Arc<User>) -> Option<Self> {
        let shown = request.headers().get(MARKS).and_then(|value| value.to_str().ok()).unwrap_or_default();
        Some(Self {
            requester: user.node_name()?.to_owned(),
            method: request.method().clone(),
            path: node_path(request.uri())?,
            marks: shown.split(',').filter(|mark| !mark.is_empty()).map(str::to_owned).collect(),
            range: request.headers().get(header::RANGE).cloned(),
            architecture: request.headers().get(ARCHITECTURE_HEADER).cloned(),
            user: user.clone(),
        })
    }
}

impl RegistryMirror {
    pub(crate) fn new(dialer: KubeletDialer, registered: RegisteredNodes) -> Self {
        Self { dialer, registered }
    }

    /// `None` if no other node has the content and allows this request.
    pub(crate) async fn fetch(&self, wanted: &MirrorRequest) -> Option<Response<Body>> {
        let mut others = self.dialer.nodes();
        // A deleted node may still have a tunnel.
        others.retain(|node| *node != wanted.requester && self.registered.contains(node));
        let having = stream::iter(others).map(|node| async move {
            let requested = tokio::time::timeout(LOOKUP_TIMEOUT, self.send_to_node(&node, Method::HEAD, wanted)).await;
            matches!(requested, Ok(Ok(response)) if response.status().is_success()).then_some(node)
        });
        let mut having = std::pin::pin!(having.buffer_unordered(MAX_CONCURRENT_LOOKUPS).filter_map(std::future::ready));
        while let Some(node) = having.next().await {
            let requested =
                tokio::time::timeout(LOOKUP_TIMEOUT, self.send_to_node(&node, wanted.method.clone(), wanted)).await;
            match requested.unwrap_or_else(|late| Err(late.into())) {
                Ok(response)
                    if response.status().is_success() || response.status() == StatusCode::RANGE_NOT_SATISFIABLE =>
                {
                    return Some(response.map(|body| Body::stream(BodyDataStream::new(body).map_err(Into::into))));
                }
                Ok(response) => tracing::debug!(node, status = %response.status(), "the node no longer has the image"),
                Err(error) => {
                    tracing::debug!(node, error = format!("{error:#}"), "cannot fetch the image from the node")
                }
            }
        }
        None
    }

    async fn send_to_node(
        &self,
        node: &str,
        method: Method,
        wanted: &MirrorRequest,
    ) -> anyhow::Result<Response<Incoming>> {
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
        if let Some(architecture) = &wanted.architecture {
            request.headers_mut().insert(ARCHITECTURE_HEADER, architecture.clone());
        }
        Ok(http1::send(stream, request).await?)
    }
}

/// Moves the registry from the `ns` query parameter into the path, as nodes expect.
fn node_path(uri: &Uri) -> Option<String> {
    let path = uri.path().strip_prefix(PEERS_PATH)?;
    let registry = uri.query()?.split('&').find_map(|pair| pair.strip_prefix("ns="))?;
    Some(format!("/images/{registry}{path}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_includes_registry() {
        let path = |uri: &str| node_path(&uri.parse().unwrap());
        let found = path("/rk/v1/images/team/app/blobs/sha256:1?ns=127.0.0.1%3A5000");
        assert_eq!(found.as_deref(), Some("/images/127.0.0.1%3A5000/team/app/blobs/sha256:1"));
        assert_eq!(path("/rk/v1/images/team/app/blobs/sha256:1"), None);
    }
}
