//! Flags of `rk volume`.

use super::MemberApi;
use admin::ListForm;
use clap::{Args, Subcommand};
use std::path::PathBuf;

#[derive(Debug, Args)]
pub(crate) struct VolumeArgs {
    #[command(subcommand)]
    pub(crate) command: VolumeCommand,
}

#[derive(Debug, Subcommand)]
pub(crate) enum VolumeCommand {
    /// List the local volumes and snapshots of all nodes, and folders that nobody owns any more
    #[command(visible_alias = "list")]
    Ls {
        #[command(flatten)]
        api: MemberApi,
        /// A further folder in which volumes are looked for; may be repeated
        #[arg(long)]
        folder: Vec<PathBuf>,
        /// Form of the list
        #[arg(short, long, value_enum, default_value_t = ListForm::Table)]
        output: ListForm,
    },
    /// Remove folders that nobody owns any more, with their data
    #[command(visible_alias = "remove")]
    Rm {
        #[command(flatten)]
        api: MemberApi,
        /// The node that has them
        node: String,
        /// As `rk volume ls` shows them
        #[arg(required = true)]
        folders: Vec<PathBuf>,
    },
}
