//! Connections from the API server to nodes: byte streams that speak HTTP/1.1 to a node's kubelet API. The dialer has
//! already authenticated and encrypted the stream (an agent's outbound tunnel, or an in-process socket pair), so there
//! is no TLS here. Used by the pod, node and Service proxies.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use futures::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncWrite};

use crate::support::user::User;

/// A full-duplex byte stream to a node.
pub trait NodeStream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> NodeStream for T {}

/// Opens streams to nodes.
pub trait NodeDialer: Send + Sync + 'static {
    /// Opens a stream to the kubelet API of `node` for a request of `user`. Fails with `NotConnected` if the node is
    /// unknown or disconnected, and with `QuotaExceeded` if the user has reached the stream limit.
    fn dial(&self, node: String, user: Arc<User>) -> BoxFuture<'static, io::Result<Box<dyn NodeStream>>>;

    /// Opens a TCP stream from `node` to `target`, to proxy to pods and Services. With `None`, any node that can reach
    /// the pod network is used.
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

/// Whether an address may be proxied to. A user who can write a pod's status must not be able to reach this host's
/// local services.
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
    fn rejects_loopback_and_link_local_addresses() {
        for ip in ["127.0.0.1", "::1", "::ffff:127.0.0.1", "169.254.169.254", "0.0.0.0", "224.0.0.1", "fe80::1"] {
            assert!(!is_proxyable(ip.parse().unwrap()), "{ip}");
        }
        for ip in ["10.42.0.7", "fd00::7", "192.0.2.1"] {
            assert!(is_proxyable(ip.parse().unwrap()), "{ip}");
        }
    }
}
