//! Connects the API server to kubelets: the local node over an in-memory pipe, and other nodes through their tunnels.

use apiserver::{NodeDialer, NodeStream, User};
use futures::future::BoxFuture;
use membership::tunnel::server::{TunnelError, Tunnels};
use node::Node;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use tokio::net::TcpStream;
use tokio::runtime::Handle;

/// Both directions together hold as much as the window of a tunnel stream, which the API server charges to the user.
const PIPE_BYTES: usize = 128 << 10;

/// The local node is set once it has started.
#[derive(Clone, Default)]
pub(crate) struct KubeletDialer {
    local: Arc<OnceLock<LocalNode>>,
    tunnels: Tunnels,
}

/// The node of this process and its runtime, on which its logs and exec sessions are served.
struct LocalNode {
    name: String,
    node: Node,
    threads: Handle,
}

impl KubeletDialer {
    pub(crate) fn tunnels(&self) -> &Tunnels {
        &self.tunnels
    }

    /// The nodes that this server can currently reach.
    pub(crate) fn nodes(&self) -> Vec<String> {
        let local = self.local.get().map(|local| local.name.clone());
        let mut nodes = self.tunnels.connected();
        nodes.retain(|node| Some(node) != local.as_ref());
        nodes.extend(local);
        nodes
    }

    /// Must be called on the node's runtime.
    pub(crate) fn set_local(&self, name: &str, node: Node) {
        let local = LocalNode { name: name.to_owned(), node, threads: Handle::current() };
        if self.local.set(local).is_err() {
            tracing::error!("internal error: the local node was registered twice with the API server's dialer");
        }
    }
}

impl NodeDialer for KubeletDialer {
    fn dial(&self, node: String, user: Arc<User>) -> BoxFuture<'static, io::Result<Box<dyn NodeStream>>> {
        let dialer = self.clone();
        Box::pin(async move {
            if let Some(local) = dialer.local.get()
                && local.name == node
            {
                let (ours, theirs) = egress::pipe::duplex(PIPE_BYTES);
                let node = local.node.clone();
                local.threads.spawn(async move { node.serve(theirs).await });
                return Ok(Box::new(ours) as Box<dyn NodeStream>);
            }
            let stream = dialer.tunnels.open(&node, &user).await;
            stream.map(|stream| Box::new(stream) as Box<dyn NodeStream>).map_err(|error| match error {
                TunnelError::NotConnected(_) => io::Error::new(io::ErrorKind::NotConnected, error),
                TunnelError::Lost(_) => io::Error::new(io::ErrorKind::ConnectionReset, error),
                TunnelError::Busy(_) => io::Error::new(io::ErrorKind::QuotaExceeded, error),
            })
        })
    }

    // The pod network spans all nodes, including this server's local node.
    fn dial_tcp(&self, _: Option<String>, target: SocketAddr) -> BoxFuture<'static, io::Result<Box<dyn NodeStream>>> {
        Box::pin(async move { Ok(Box::new(TcpStream::connect(target).await?) as Box<dyn NodeStream>) })
    }
}
