//! The parts of the server and agent configuration that are needed to join a cluster.

use crate::members::local_state::ClusterSettings;
use std::net::IpAddr;
use std::path::PathBuf;

/// How a server identifies itself and finds its cluster.
#[derive(Clone)]
pub struct ServerOptions {
    /// The name of this server.
    pub name: String,
    pub data_dir: PathBuf,
    /// The URLs from `--server`. Empty if this server creates a cluster or is already a member.
    pub servers: Vec<String>,
    /// The value of `--token`.
    pub token: Option<String>,
    /// The value of `--agent-token`.
    pub agent_token: Option<String>,
}

/// The configuration of a starting server. Joining a cluster updates it with the cluster-wide settings.
pub trait LocalServer {
    /// Applies the cluster-wide `settings`. A flag that contradicts them is an error, unless `change` is true.
    fn adopt(&mut self, settings: &ClusterSettings, change: bool) -> anyhow::Result<()>;

    /// The `HOST:PORT` at which other servers reach this one. It depends on the adopted settings.
    fn own_address(&self) -> String;
}

/// How an agent identifies itself when it requests certificates.
#[derive(Clone)]
pub struct AgentOptions {
    /// The node name.
    pub name: String,
    /// The node's IP address.
    pub ip: IpAddr,
    pub data_dir: PathBuf,
    /// The join token. It is needed only while the agent has no valid certificate.
    pub token: Option<pki::JoinToken>,
    /// The directory of the objects that are cached for a start without a server. `None` with `--no-offline-start`.
    pub offline_cache: Option<PathBuf>,
}
