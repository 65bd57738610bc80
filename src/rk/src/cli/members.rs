//! Flags of `rk member`.

use super::KubeconfigArgs;
use super::confirmation::Confirmation;
use crate::config;
use admin::ListFormat;
use clap::{Args, Subcommand};
use std::path::PathBuf;

#[derive(Debug, Args)]
pub(crate) struct MemberArgs {
    #[command(subcommand)]
    pub(crate) command: MemberCommand,
}

#[derive(Debug, Subcommand)]
pub(crate) enum MemberCommand {
    /// List the servers
    #[command(visible_alias = "ls")]
    List {
        #[command(flatten)]
        api: KubeconfigArgs,
        /// Output format
        #[arg(short, long, value_enum, default_value_t = ListFormat::Table)]
        output: ListFormat,
    },
    /// Remove a server from the cluster
    #[command(visible_alias = "rm")]
    Remove {
        #[command(flatten)]
        api: KubeconfigArgs,
        /// Server name or member ID
        member: String,
        #[command(flatten)]
        confirmation: Confirmation,
    },
    /// Promote a learner to a voting member; servers normally do this automatically when they join
    Promote {
        #[command(flatten)]
        api: KubeconfigArgs,
        /// Server name or member ID
        member: String,
    },
    /// Recover from a permanent loss of quorum: turn this stopped server into a single-server cluster that keeps its
    /// data
    Recover {
        /// Data directory of the server
        #[arg(long, env = "RK_DATA_DIR", default_value = config::DEFAULT_DATA_DIR)]
        data_dir: PathBuf,
        #[command(flatten)]
        confirmation: Confirmation,
    },
}
