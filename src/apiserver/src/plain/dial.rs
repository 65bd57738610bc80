//! The way from the API server to a node: a byte stream that speaks HTTP/1.1 to that node's kubelet API. The stream
//! is already authenticated and encrypted by whoever made it (an agent's own outbound connection, or a socket pair
//! within this process), so nothing here knows about TLS. Called by the pods, nodes and services proxies.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use futures::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncWrite};

use crate::plain::user::User;

/// A full-duplex byte stream to a node.
pub trait NodeStream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> NodeStream for T {}

/// Opens streams to nodes.
pub trait NodeDialer: Send + Sync + 'static {
    /// A new stream to the kubelet API of `node`, for a request of `user`. An unknown or disconnected node is an error of
    /// kind `NotConnected`; a user who has all the streams that he may have, one of kind `QuotaExceeded`.
    fn dial(&self, node: String, user: Arc<User>) -> BoxFuture<'static, io::Result<Box<dyn NodeStream>>>;

    /// A new TCP stream to `target` as seen from `node`; used to proxy to pods and services. `None` lets any node
    /// that reaches the pod network do it.
    fn dial_tcp(&self, node: Option<String>, target: SocketAddr)
    -> BoxFuture<'static, io::Result<Box<dyn NodeStream>>>;
}

/// For a cluster without nodes (tests, a server without an agent): every dial fails as not connected.
pub struct NoNodes;

impl NodeDialer for NoNodes {
    fn dial(&self, node: String, _: Arc<User>) -> BoxFuture<'static, io::Result<Box<dyn NodeStream>>> {
        Box::pin(
            async move { Err(io::Error::new(io::ErrorKind::NotConnected, format!("node {node} is not connected"))) },
        )
    }

    fn dial_tcp(&self, _: Option<String>, target: SocketAddr) -> BoxFuture<'static, io::Result<Box<dyn NodeStream>>> {
        Box::pin(async move {
            let stream = tokio::net::TcpStream::connect(target).await?;
            Ok(Box::new(stream) as Box<dyn NodeStream>)
        })
    }
}

/// Shared handle on the configured dialer.
pub(crate) type SharedDialer = Arc<dyn NodeDialer>;

/// Whether an address is one of a pod: whoever may write a pod's status must not reach this machine's own services.
pub(crate) fn is_proxyable(ip: IpAddr) -> bool {
    let link_local = match ip.to_canonical() {
        IpAddr::V4(ip) => ip.is_link_local() || ip.is_broadcast(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    let ip = ip.to_canonical();
    !(link_local || ip.is_loopback() || ip.is_unspecified() || ip.is_multicast())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn this_machine_and_its_links_are_not_proxied_to() {
        for ip in ["127.0.0.1", "::1", "::ffff:127.0.0.1", "169.254.169.254", "0.0.0.0", "224.0.0.1", "fe80::1"] {
            assert!(!is_proxyable(ip.parse().unwrap()), "{ip}");
        }
        for ip in ["10.42.0.7", "fd00::7", "192.0.2.1"] {
            assert!(is_proxyable(ip.parse().unwrap()), "{ip}");
        }
    }
}
