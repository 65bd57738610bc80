//! Flags of `rk gpu`.

use super::KubeconfigArgs;
use crate::config;
use admin::ListFormat;
use clap::{Args, Subcommand};
use std::path::PathBuf;

#[derive(Debug, Args)]
pub(crate) struct GpuArgs {
    /// Path to the GPU sharing and MIG configuration, in the format of NVIDIA's device plugin
    #[arg(long, env = "RK_GPU_CONFIG", default_value = "/etc/rk/gpu.yaml", global = true)]
    pub(crate) gpu_config: PathBuf,
    /// Data directory of the node, which holds the GPU configuration that the cluster assigned to it
    #[arg(long, env = "RK_DATA_DIR", default_value = config::DEFAULT_DATA_DIR, global = true)]
    pub(crate) data_dir: PathBuf,
    #[command(subcommand)]
    pub(crate) command: GpuCommand,
}

#[derive(Debug, Subcommand)]
pub(crate) enum GpuCommand {
    /// List this host's GPUs with their health, driver version and resources, and the pods that wait for a GPU
    #[command(visible_alias = "list")]
    Ls {
        #[command(flatten)]
        api: KubeconfigArgs,
        /// Directory for sockets and mounts
        #[arg(long, env = "RK_STATE_DIR", default_value = "/run/rk")]
        state_dir: PathBuf,
    },
    /// Show the utilization of each GPU and the pods that use it: for all nodes on a server, for this node on an agent
    Top(TopArgs),
    /// Check that a pod on this host can use a GPU: run a small CUDA kernel in a pod and show which step fails
    Test {
        /// Directory for sockets and mounts
        #[arg(long, env = "RK_STATE_DIR", default_value = "/run/rk")]
        state_dir: PathBuf,
        /// How long to wait for the test pod to finish, at most 1h; a plain number means seconds
        #[arg(long, default_value_t = 60)]
        #[arg(value_name = "DURATION", value_parser = super::durations::seconds_up_to_an_hour)]
        timeout: u64,
    },
    /// Generate a CDI specification, which lets other container engines (Podman, Docker) use the GPUs
    Cdi {
        /// File to write, such as /etc/cdi/nvidia.json [default: standard output]
        #[arg(short, long)]
        output: Option<PathBuf>,
        /// Driver capabilities to expose to containers, as in NVIDIA_DRIVER_CAPABILITIES
        #[arg(long, default_value = "compute,utility")]
        capabilities: String,
    },
}

#[derive(Debug, Args)]
pub(crate) struct TopArgs {
    #[command(flatten)]
    pub(crate) api: KubeconfigArgs,
    /// Directory for sockets and mounts
    #[arg(long, env = "RK_STATE_DIR", default_value = "/run/rk")]
    pub(crate) state_dir: PathBuf,
    /// Output format; json prints once and exits
    #[arg(short, long, value_enum, default_value_t = ListFormat::Table)]
    pub(crate) output: ListFormat,
    /// Time between refreshes in a terminal, at most 1h; a plain number means seconds
    #[arg(short, long, default_value_t = 2)]
    #[arg(value_name = "DURATION", value_parser = super::durations::seconds_up_to_an_hour)]
    pub(crate) interval: u64,
}
