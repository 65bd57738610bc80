//! The cluster's two join tokens. The server token grants full access to the cluster. The node token only lets agents
//! join. The first server's `--token` serves as both, unless `--agent-token` is set.
//!
//! The tokens live in the datastore ([`replicated`]), encrypted with the CA key ([`super::seal`]). Each server copies
//! them to two files, for `rk token` and for snapshots. Flags can set the tokens of a new cluster or a single server.
//! With several servers they must match ([`state`]).

pub mod replicated;
mod state;

pub use state::TokenRotation;

use crate::join::previous_cas;
use crate::options::ServerOptions;
use anyhow::Context;
use pki::{JoinToken, files};
use runtime::block_in_place;
use std::path::{Path, PathBuf};

pub const SERVER: &str = "server";
pub const NODE: &str = "node";

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tokens {
    pub server: JoinToken,
    pub node: JoinToken,
}

impl Tokens {
    pub fn store(&self, data_dir: &Path) -> anyhow::Result<()> {
        for (path, token) in [(server_token_path(data_dir), &self.server), (node_token_path(data_dir), &self.node)] {
            let text = format!("{token}\n");
            // Skip the write if the file is up to date.
            if files::read_if_present(&path)?.as_deref() != Some(text.as_str()) {
                block_in_place::run(|| files::write_private(&path, text.as_bytes()))?;
            }
        }
        Ok(())
    }
}

/// The tokens in the local files.
#[derive(Debug, Default, Clone)]
struct TokenFiles {
    server: Option<JoinToken>,
    node: Option<JoinToken>,
}

impl TokenFiles {
    fn load(data_dir: &Path) -> anyhow::Result<Self> {
        Ok(Self { server: read(&server_token_path(data_dir))?, node: read(&node_token_path(data_dir))? })
    }
}

/// A token and the flag that set it.
#[derive(Debug, Clone)]
struct FlagToken {
    flag: &'static str,
    token: JoinToken,
}

/// The tokens set by flags.
#[derive(Debug, Default, Clone)]
pub struct TokenFlags {
    server: Option<FlagToken>,
    node: Option<FlagToken>,
}

impl TokenFlags {
    /// With `--server`, `--token` is only a join credential and does not set the tokens.
    pub fn from_config(config: &ServerOptions, ca_der: &[u8]) -> anyhow::Result<Self> {
        let directory = config.data_dir.join("server/tls");
        let present = |text: &String| with_current_ca(text, ca_der, &directory);
        let token = config.token.as_ref().filter(|_| config.servers.is_empty()).map(present).transpose()?;
        let for_agents = config.agent_token.as_ref().map(present).transpose()?;
        Self::read(token.as_deref(), for_agents.as_deref(), ca_der)
    }

    fn read(token: Option<&str>, for_agents: Option<&str>, ca_der: &[u8]) -> anyhow::Result<Self> {
        let token = token.map(|text| parse(text, SERVER, ca_der).context("--token")).transpose()?;
        let for_agents = for_agents.map(|text| parse(text, NODE, ca_der).context("--agent-token")).transpose()?;
        let by_token = |token| FlagToken { flag: "--token", token };
        // A full agent token never becomes the server token.
        let (server, node) = match token {
            Some(token) if token.user() == NODE => (None, Some(token)),
            Some(token) => {
                let node = JoinToken::new(ca_der, NODE, token.secret());
                (Some(token), Some(node))
            }
            None => (None, None),
        };
        let for_agents = for_agents.map(|token| FlagToken { flag: "--agent-token", token });
        Ok(Self { server: server.map(by_token), node: for_agents.or(node.map(by_token)) })
    }
}

/// Updates a token of a previous CA to the current CA's hash. Other text is returned unchanged.
fn with_current_ca(text: &str, ca_der: &[u8], directory: &Path) -> anyhow::Result<String> {
    let token: Option<JoinToken> = text.parse().ok();
    Ok(match token {
        Some(token) if previous_cas::is_for_this_cluster(&token, ca_der, directory)? => {
            JoinToken::new(ca_der, token.user(), token.secret()).to_string()
        }
        _ => text.to_owned(),
    })
}

fn read(path: &Path) -> anyhow::Result<Option<JoinToken>> {
    let Some(text) = files::read_if_present(path)? else { return Ok(None) };
    text.parse().map(Some).with_context(|| format!("cannot read {}", path.display()))
}

/// Parses a full join token of this cluster, or a bare secret.
pub fn parse(given: &str, user: &str, ca_der: &[u8]) -> anyhow::Result<JoinToken> {
    if !given.starts_with("K10") {
        return Ok(JoinToken::new(ca_der, user, given));
    }
    let token: JoinToken = given.parse()?;
    anyhow::ensure!(token.is_for(ca_der), "the token belongs to another cluster: its CA hash does not match");
    Ok(token)
}

/// Returns the path of the token that agents join with.
pub fn node_token_path(data_dir: &Path) -> PathBuf {
    data_dir.join("server/node-token")
}

/// Returns the path of the token that servers join with.
pub fn server_token_path(data_dir: &Path) -> PathBuf {
    data_dir.join("server/token")
}

#[cfg(test)]
mod tests {
    use super::*;

    const CA: &[u8] = b"a certificate";

    fn secrets(token: Option<&str>, for_agents: Option<&str>) -> (Option<String>, Option<String>) {
        let given = TokenFlags::read(token, for_agents, CA).unwrap();
        let secret = |flagged: Option<FlagToken>| flagged.map(|flagged| flagged.token.secret().to_owned());
        (secret(given.server), secret(given.node))
    }

    #[test]
    fn token_flag_sets_both_unless_agent_token_is_set() {
        let some = |text: &str| Some(text.to_owned());
        assert_eq!(secrets(Some("s3cret"), None), (some("s3cret"), some("s3cret")));
        assert_eq!(secrets(Some("s3cret"), Some("0ther")), (some("s3cret"), some("0ther")));
        assert_eq!(secrets(None, Some("0ther")), (None, some("0ther")));
    }

    #[test]
    fn full_agent_token_does_not_set_the_server_token() {
        let whole = JoinToken::new(CA, "node", "agents").to_string();
        assert_eq!(secrets(Some(&whole), None), (None, Some("agents".to_owned())));
        let foreign = JoinToken::new(b"another", "server", "s").to_string();
        let error = TokenFlags::read(Some(&foreign), None, CA).unwrap_err();
        assert!(format!("{error:#}").contains("belongs to another cluster"), "{error:#}");
    }
}
