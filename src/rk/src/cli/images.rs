//! Flags of `rk images`.

use crate::config;
use clap::builder::{OsStringValueParser, TypedValueParser as _};
use clap::{Args, Subcommand};
use std::path::PathBuf;

/// Flags that locate a node's images and containers.
#[derive(Clone, Debug, Args)]
pub(crate) struct StoreArgs {
    /// Directory for persistent data
    #[arg(long, env = "RK_DATA_DIR", default_value = config::DEFAULT_DATA_DIR, global = true)]
    pub(crate) data_dir: PathBuf,
    /// Directory for sockets and mounts
    #[arg(long, env = "RK_STATE_DIR", default_value = "/run/rk", global = true)]
    pub(crate) state_dir: PathBuf,
    /// Parent cgroup of all pods
    #[arg(long, env = "RK_CGROUP_ROOT", default_value = "/rk", global = true)]
    pub(crate) cgroup_root: String,
    /// Path to the registry configuration (YAML): mirrors, credentials and CAs
    #[arg(long, env = "RK_REGISTRIES", default_value = "/etc/rk/registries.yaml", global = true)]
    pub(crate) registries: PathBuf,
}

#[derive(Debug, Args)]
pub(crate) struct ImagesArgs {
    #[command(flatten)]
    pub(crate) store: StoreArgs,
    #[command(subcommand)]
    pub(crate) command: ImagesCommand,
}

#[derive(Debug, Args)]
#[command(mut_arg("context", |flag| flag.requires("all_nodes")))]
// An empty KUBECONFIG must not fail the commands for this node.
#[command(mut_arg("kubeconfig", |flag| flag.value_parser(OsStringValueParser::new().map(PathBuf::from))))]
pub(crate) struct NodeSelection {
    /// Use all nodes of the cluster, through the API server, instead of this node
    #[arg(long)]
    pub(crate) all_nodes: bool,
    #[command(flatten)]
    pub(crate) api: super::KubeconfigArgs,
}

#[derive(Debug, Subcommand)]
pub(crate) enum ImagesCommand {
    /// Import docker-archive or OCI-archive tars (plain, gzip, zstd)
    Import {
        /// The archives; - reads standard input
        #[arg(required = true)]
        files: Vec<PathBuf>,
        #[command(flatten)]
        nodes: NodeSelection,
    },
    /// List images
    Ls(NodeSelection),
    /// Remove images by name or ID
    Rm {
        /// Also remove images that are in use; their layers are kept until the containers are removed
        #[arg(short, long)]
        force: bool,
        #[arg(required = true)]
        images: Vec<String>,
    },
    /// Pull an image from its registry
    Pull {
        image: String,
        /// Registry credentials, USER:PASSWORD
        #[arg(long, env = "RK_REGISTRY_CREDENTIALS", hide_env_values = true)]
        creds: Option<String>,
    },
}
