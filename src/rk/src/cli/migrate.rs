//! Flags of `rk migrate`.

use super::KubeconfigArgs;
use crate::config;
use clap::{Args, Subcommand};
use std::path::PathBuf;

#[derive(Debug, Args)]
pub(crate) struct MigrateArgs {
    #[command(subcommand)]
    pub(crate) command: MigrateCommand,
}

#[derive(Debug, Subcommand)]
pub(crate) enum MigrateCommand {
    /// Import the objects and local volumes of a stopped k3s server into this cluster
    K3s(K3sArgs),
}

#[derive(Debug, Args)]
pub(crate) struct K3sArgs {
    #[command(flatten)]
    pub(crate) api: KubeconfigArgs,
    /// k3s's data directory, a copy of its state.db, or a snapshot of its etcd
    #[arg(long, default_value = "/var/lib/rancher/k3s")]
    pub(crate) from: PathBuf,
    /// Only report what would be imported and what would be skipped
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Path to the encryption configuration of k3s's Secrets [default: the one in k3s's data directory]
    #[arg(long)]
    pub(crate) encryption_provider_config: Option<PathBuf>,
    /// Replace this cluster's join tokens with those of k3s. A server that is still configured with an old token then
    /// fails to start
    #[arg(long)]
    pub(crate) tokens: bool,
    /// Data directory of this node; k3s's local volumes are moved into its storage subdirectory
    #[arg(long, env = "RK_DATA_DIR", default_value = config::DEFAULT_DATA_DIR)]
    pub(crate) data_dir: PathBuf,
}
