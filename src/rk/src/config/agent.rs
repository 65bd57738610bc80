//! The flags of `rk agent`.

use super::node::{NodeConfig, resolve_node};
use super::server_url;
use crate::cli::agent::AgentArgs;
use anyhow::{Context, bail};
use membership::options::AgentOptions;
use objects::nodes::uplink::{METERED_LEASE_RENEWAL, Uplink};
use std::path::{Path, PathBuf};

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
        let token_file = node.token_file.clone().filter(|_| node.token.is_none());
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
        let token = token.map(|token| parse_token(&token, token_file.as_deref())).transpose()?;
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

/// Parses the join token. An error names `file` if the token came from it.
fn parse_token(token: &str, file: Option<&Path>) -> anyhow::Result<pki::JoinToken> {
    let parsed = token.parse::<pki::JoinToken>();
    let Some(file) = file else { return parsed.context("--token") };

    let source = format!("--token-file {}", file.display());
    if let Some(mistake) = membership::token_file::mistake(token) {
        bail!("{source}: {mistake}");
    }

    parsed.context(source)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_invalid_token_names_its_file() {
        let file = Some(Path::new("/etc/rk/token"));
        let token = pki::JoinToken::new(b"ca", "node", "secret").to_string();
        assert!(parse_token(&token, file).is_ok());

        let quoted = parse_token(&format!("'{token}'"), file).unwrap_err().to_string();
        assert!(quoted.starts_with("--token-file /etc/rk/token: the token file has quotes"), "{quoted}");

        assert_eq!(parse_token("K10", file).unwrap_err().to_string(), "--token-file /etc/rk/token");
        assert_eq!(parse_token("K10", None).unwrap_err().to_string(), "--token");
    }
}
