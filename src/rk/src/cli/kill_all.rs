//! Flags of `rk kill-all`.

use super::confirmation::Confirmation;
use crate::config;
use clap::Args;
use std::path::PathBuf;

#[derive(Debug, Args)]
pub(crate) struct KillAllArgs {
    /// Directory for persistent data
    #[arg(long, env = "RK_DATA_DIR", default_value = config::DEFAULT_DATA_DIR)]
    pub(crate) data_dir: PathBuf,
    /// Directory for sockets and mounts
    #[arg(long, env = "RK_STATE_DIR", default_value = "/run/rk")]
    pub(crate) state_dir: PathBuf,
    /// Parent cgroup of all pods
    #[arg(long, env = "RK_CGROUP_ROOT", default_value = "/rk")]
    pub(crate) cgroup_root: String,
    /// Kubelet directory, under which CSI drivers mount volumes
    #[arg(long, env = "RK_KUBELET_DIR", default_value = "/var/lib/kubelet")]
    pub(crate) kubelet_dir: PathBuf,
    #[command(flatten)]
    pub(crate) confirmation: Confirmation,
}
