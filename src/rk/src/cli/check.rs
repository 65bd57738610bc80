//! Flags of `rk check`.

use crate::config;
use crate::config::ip_families::CidrPair;
use admin::check::Form;
use clap::{Args, ValueEnum};
use membership::network_settings::PodNetwork;
use std::path::PathBuf;

#[derive(Debug, Args)]
pub(crate) struct CheckArgs {
    /// Role to check this host for
    #[arg(value_enum, default_value_t = Role::Server)]
    pub(crate) role: Role,
    /// Path to the server's or agent's configuration file
    #[arg(long, env = "RK_CONFIG", default_value = config::DEFAULT_CONFIG_FILE)]
    pub(crate) config: PathBuf,
    /// Directory for persistent data
    #[arg(long, env = "RK_DATA_DIR", default_value = config::DEFAULT_DATA_DIR)]
    pub(crate) data_dir: PathBuf,
    /// Parent cgroup of all pods
    #[arg(long, env = "RK_CGROUP_ROOT", default_value = "/rk")]
    pub(crate) cgroup_root: String,
    /// Node name [default: the hostname]
    #[arg(long, env = "RK_NODE_NAME")]
    pub(crate) node_name: Option<String>,
    /// Port that the API server will listen on
    #[arg(long, env = "RK_HTTPS_LISTEN_PORT", default_value_t = 6443)]
    pub(crate) https_listen_port: u16,
    /// CIDR for pod IP addresses [default: 10.42.0.0/16]
    #[arg(long, env = "RK_CLUSTER_CIDR")]
    pub(crate) cluster_cidr: Vec<CidrPair>,
    /// CIDR for Service IP addresses [default: 10.43.0.0/16]
    #[arg(long, env = "RK_SERVICE_CIDR")]
    pub(crate) service_cidr: Vec<CidrPair>,
    /// Pod network backend [default: rk]
    #[arg(long, env = "RK_NETWORK", value_enum)]
    pub(crate) network: Option<PodNetwork>,
    /// Check for a server that runs no node
    #[arg(long, env = "RK_DISABLE_AGENT", num_args = 0..=1, default_missing_value = "true", default_value_t = false)]
    pub(crate) disable_agent: bool,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = Form::Text)]
    pub(crate) output: Form,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Role {
    Server,
    Agent,
}
