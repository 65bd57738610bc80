//! How the API server reaches nodes: the node of this process over a pipe, others through their tunnels.

use apiserver::{NodeDialer, NodeStream, User};
use futures::future::BoxFuture;
use membership::tunnel::server::{TunnelError, Tunnels};
use node::Node;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use tokio::net::TcpStream;
use tokio::runtime::Handle;

const PIPE_BYTES: usize = 64 * 1024;

/// The local node is set once it has started.
#[derive(Clone, Default)]
pub(crate) struct Dialer {
    local: Arc<OnceLock<Local>>,
    tunnels: Tunnels,
}

/// The node of this process, and the threads that it runs on: it reads logs and serves sessions there, too.
struct Local {
    name: String,
    node: Node,
    threads: Handle,
}

impl Dialer {
    pub(crate) fn tunnels(&self) -> &Tunnels {
        &self.tunnels
    }

    /// Whom this server can call at this moment.
    pub(crate) fn nodes(&self) -> Vec<String> {
        let local = self.local.get().map(|local| local.name.clone());
        let mut nodes = self.tunnels.connected();
        nodes.retain(|node| Some(node) != local.as_ref());
        nodes.extend(local);
        nodes
    }

    /// To be called where the node runs.
    pub(crate) fn set_local(&self, name: &str, node: Node) {
        let local = Local { name: name.to_owned(), node, threads: Handle::current() };
        if self.local.set(local).is_err() {
            tracing::error!("the local node was set twice");
        }
    }
}

impl NodeDialer for Dialer {
    fn dial(&self, node: String, user: Arc<User>) -> BoxFuture<'static, io::Result<Box<dyn NodeStream>>> {
        let dialer = self.clone();
        Box::pin(async move {
            if let Some(local) = dialer.local.get()
                && local.name == node
            {
                let (ours, theirs) = tokio::io::duplex(PIPE_BYTES);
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

    // The pod network spans the nodes, this server's own included.
    fn dial_tcp(&self, _: Option<String>, target: SocketAddr) -> BoxFuture<'static, io::Result<Box<dyn NodeStream>>> {
        Box::pin(async move { Ok(Box::new(TcpStream::connect(target).await?) as Box<dyn NodeStream>) })
    }
}
