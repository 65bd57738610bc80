//! Resolved configuration: raw arguments in, checked values out.
//!
//! Each `resolve` destructures its arguments exhaustively, so a new flag does not compile until it is handled here.

mod agent;
pub(crate) mod api_vip;
mod audit;
pub(crate) mod auth_config;
pub(crate) mod cluster;
mod component_files;
mod encryption;
pub(crate) mod file;
pub(crate) mod ip_families;
pub(crate) mod k3s;
pub(crate) mod kubelet;
mod node;
mod server;
pub(crate) mod timings;
mod tls;
pub(crate) mod witness;

pub(crate) use self::agent::AgentConfig;
pub(crate) use self::node::NodeConfig;
pub(crate) use self::server::ServerConfig;

use anyhow::bail;
use objects::yaml;
use std::path::Path;

pub(crate) const DEFAULT_CONFIG_FILE: &str = "/etc/rk/config.yaml";
pub(crate) const DEFAULT_DATA_DIR: &str = "/var/lib/rk";

/// Reads a configuration file, in any encoding that YAML allows.
pub(crate) fn text(path: &Path) -> anyhow::Result<String> {
    Ok(yaml::text(&std::fs::read(path)?)?.into_owned())
}

/// Normalizes a server URL and adds the default port.
fn server_url(url: &str) -> anyhow::Result<String> {
    let server = url.trim().trim_end_matches('/');
    let authority = server.strip_prefix("https://").filter(|rest| !rest.is_empty() && !rest.contains('/'));
    let Some(authority) = authority else {
        bail!("--server {server:?} must look like https://ADDRESS:6443");
    };
    let has_port = authority.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
    Ok(if has_port { server.to_owned() } else { format!("{server}:6443") })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn server_url_gets_the_default_port() {
        let url = |text| server_url(text).unwrap();
        assert_eq!(url("https://10.0.0.1:6443"), "https://10.0.0.1:6443");
        assert_eq!(url(" https://10.0.0.1/ "), "https://10.0.0.1:6443");
        assert_eq!(url("https://[fd00::1]"), "https://[fd00::1]:6443");
        assert_eq!(url("https://[fd00::1]:7443"), "https://[fd00::1]:7443");
        for bad in ["", "10.0.0.1:6443", "http://10.0.0.1:6443", "https://", "https://10.0.0.1/x"] {
            assert!(server_url(bad).unwrap_err().to_string().contains("must look like"), "{bad}");
        }
    }
}
