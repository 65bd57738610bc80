//! Flags of `rk volume`.

use super::KubeconfigArgs;
use admin::ListFormat;
use clap::{Args, Subcommand};
use std::path::PathBuf;

#[derive(Debug, Args)]
pub(crate) struct VolumeArgs {
    #[command(subcommand)]
    pub(crate) command: VolumeCommand,
}

#[derive(Debug, Subcommand)]
pub(crate) enum VolumeCommand {
    /// List the local volumes, volume snapshots and orphaned volume directories of all nodes
    #[command(visible_alias = "list")]
    Ls {
        #[command(flatten)]
        api: KubeconfigArgs,
        /// Additional directory to search for volumes; repeatable
        #[arg(long)]
        folder: Vec<PathBuf>,
        /// Output format
        #[arg(short, long, value_enum, default_value_t = ListFormat::Table)]
        output: ListFormat,
    },
    /// Delete orphaned volume directories and their data
    #[command(visible_alias = "remove")]
    Rm {
        #[command(flatten)]
        api: KubeconfigArgs,
        /// Node that has the directories
        node: String,
        /// Directories to delete, as shown by `rk volume ls`
        #[arg(required = true)]
        folders: Vec<PathBuf>,
        #[command(flatten)]
        confirmation: super::confirmation::Confirmation,
    },
}
