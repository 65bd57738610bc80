//! `rk gpu`: what it takes.

use super::MemberApi;
use crate::config;
use admin::ListForm;
use clap::{Args, Subcommand};
use std::path::PathBuf;

#[derive(Debug, Args)]
pub(crate) struct GpuArgs {
    /// Sharing and MIG strategy, in the format of NVIDIA's device plugin
    #[arg(long, env = "RK_GPU_CONFIG", default_value = "/etc/rk/gpu.yaml", global = true)]
    pub(crate) gpu_config: PathBuf,
    /// Folder of the node's data, where the cluster's configuration for this node lies
    #[arg(long, env = "RK_DATA_DIR", default_value = config::DEFAULT_DATA_DIR, global = true)]
    pub(crate) data_dir: PathBuf,
    #[command(subcommand)]
    pub(crate) command: GpuCommand,
}

#[derive(Debug, Subcommand)]
pub(crate) enum GpuCommand {
    /// List this machine's GPUs with their state, the driver's version, what pods can ask for, and why pods wait for some
    #[command(visible_alias = "list")]
    Ls {
        #[command(flatten)]
        api: MemberApi,
    },
    /// Show who has each GPU and how busy it is: on a server of all nodes, on an agent of its own
    Top(TopArgs),
    /// Write a CDI specification, by which other container engines (podman, Docker) find the GPUs
    Cdi {
        /// File to write, such as /etc/cdi/nvidia.json [default: standard output]
        #[arg(short, long)]
        output: Option<PathBuf>,
        /// Which parts of the driver containers get, as in NVIDIA_DRIVER_CAPABILITIES
        #[arg(long, default_value = "compute,utility")]
        capabilities: String,
    },
}

#[derive(Debug, Args)]
pub(crate) struct TopArgs {
    #[command(flatten)]
    pub(crate) api: MemberApi,
    /// Folder of rk's sockets
    #[arg(long, env = "RK_STATE_DIR", default_value = "/run/rk")]
    pub(crate) state_dir: PathBuf,
    /// Form of the list; json is written once
    #[arg(short, long, value_enum, default_value_t = ListForm::Table)]
    pub(crate) output: ListForm,
    /// Seconds from one look to the next, in a terminal
    #[arg(short, long, default_value_t = 2, value_parser = clap::value_parser!(u64).range(1..=3600))]
    pub(crate) interval: u64,
}
