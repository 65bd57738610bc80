//! Flags of `rk member`.

use super::MemberApi;
use crate::config;
use admin::ListForm;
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
        api: MemberApi,
        /// Form of the list
        #[arg(short, long, value_enum, default_value_t = ListForm::Table)]
        output: ListForm,
    },
    /// Take a server out of the cluster
    #[command(visible_alias = "rm")]
    Remove {
        #[command(flatten)]
        api: MemberApi,
        /// Name or id
        member: String,
    },
    /// Make a server that only follows a voter; servers do this by themselves when they join
    Promote {
        #[command(flatten)]
        api: MemberApi,
        /// Name or id
        member: String,
    },
    /// When most servers are lost for good: make this one, which is stopped, a cluster of its own that keeps all it has
    Recover {
        /// Folder of the server's data
        #[arg(long, env = "RK_DATA_DIR", default_value = config::DEFAULT_DATA_DIR)]
        data_dir: PathBuf,
    },
}
