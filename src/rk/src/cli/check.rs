//! `rk check`: what it takes.

use crate::config;
use crate::config::families::Ranges;
use admin::check::Form;
use clap::{Args, ValueEnum};
use membership::network::PodNetwork;
use std::path::PathBuf;

#[derive(Debug, Args)]
pub(crate) struct CheckArgs {
    /// What this machine is to be
    #[arg(value_enum, default_value_t = Role::Server)]
    pub(crate) role: Role,
    /// Configuration file of the server or agent; its keys are the names of flags
    #[arg(long, env = "RK_CONFIG", default_value = config::DEFAULT_CONFIG_FILE)]
    pub(crate) config: PathBuf,
    /// Folder for everything that must survive a restart
    #[arg(long, env = "RK_DATA_DIR", default_value = config::DEFAULT_DATA_DIR)]
    pub(crate) data_dir: PathBuf,
    /// Cgroup under which all pods live
    #[arg(long, env = "RK_CGROUP_ROOT", default_value = "/rk")]
    pub(crate) cgroup_root: String,
    /// Name of this node [default: the host name]
    #[arg(long, env = "RK_NODE_NAME")]
    pub(crate) node_name: Option<String>,
    /// Port the API is to listen on
    #[arg(long, env = "RK_HTTPS_LISTEN_PORT", default_value_t = 6443)]
    pub(crate) https_listen_port: u16,
    /// Addresses for pods [default: 10.42.0.0/16]
    #[arg(long, env = "RK_CLUSTER_CIDR")]
    pub(crate) cluster_cidr: Vec<Ranges>,
    /// Addresses for services [default: 10.43.0.0/16]
    #[arg(long, env = "RK_SERVICE_CIDR")]
    pub(crate) service_cidr: Vec<Ranges>,
    /// Who is to connect pods: rk, host-gw, wireguard or cni [default: rk]
    #[arg(long, env = "RK_NETWORK", value_enum)]
    pub(crate) network: Option<PodNetwork>,
    /// The server is to run no node
    #[arg(long, env = "RK_DISABLE_AGENT", num_args = 0..=1, default_missing_value = "true", default_value_t = false)]
    pub(crate) disable_agent: bool,
    /// Form of the result
    #[arg(short, long, value_enum, default_value_t = Form::Text)]
    pub(crate) output: Form,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Role {
    Server,
    Agent,
}
