//! The flags of `rk agent`.

use super::node::{NodeConfig, resolve_node};
use super::server_url;
use crate::cli::agent::AgentArgs;
use anyhow::Context;
use membership::options::AgentOptions;
use objects::nodes::uplink::{METERED_LEASE_RENEWAL, Uplink};
use std::path::PathBuf;

#[derive(Debug, Clone)]
pub(crate) struct AgentConfig {
    /// The server URLs with ports, in the given order and without duplicates.
    pub(crate) servers: Vec<String>,
    /// Needed only if the node has no valid certificate.
    pub(crate) token: Option<pki::JoinToken>,
    pub(crate) node: NodeConfig,
}

impl AgentConfig {
    pub(crate) fn resolve(args: AgentArgs) -> anyhow::Result<Self> {
        let AgentArgs { node, server, metered_link } = args;
        let (mut node, token) = resolve_node(node)?;
        if metered_link {
            node.uplink = Uplink::Metered;
            node.timings.node_lease_renewal = METERED_LEASE_RENEWAL;
        }

        let mut servers = Vec::new();
        for url in &server {
            let url = server_url(url)?;
            if !servers.contains(&url) {
                servers.push(url);
            }
        }
        let token = token.map(|token| token.parse::<pki::JoinToken>()).transpose().context("--token")?;
        Ok(Self { servers, token, node })
    }

    /// The options with which this agent joins its cluster, with the node's current address.
    pub(crate) fn join_options(&self) -> AgentOptions {
        AgentOptions {
            name: self.node.name.clone(),
            ip: self.node.ip,
            data_dir: self.node.data_dir.clone(),
            token: self.token.clone(),
            offline_cache: self.node.offline_start.then(|| self.offline_cache_dir()),
        }
    }

    /// The directory of the offline cache.
    pub(crate) fn offline_cache_dir(&self) -> PathBuf {
        self.node.data_dir.join("agent/kept")
    }
}
