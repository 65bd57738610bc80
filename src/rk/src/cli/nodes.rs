//! Flags of `rk node`.

use super::KubeconfigArgs;
use super::confirmation::Confirmation;
use clap::{Args, Subcommand};

#[derive(Debug, Args)]
pub(crate) struct NodeCommandArgs {
    #[command(subcommand)]
    pub(crate) command: NodeCommand,
}

#[derive(Debug, Subcommand)]
pub(crate) enum NodeCommand {
    /// Revoke a node permanently: its certificate is rejected at once, and its host cannot join again
    Exclude {
        #[command(flatten)]
        api: KubeconfigArgs,
        /// Node name
        node: String,
        #[command(flatten)]
        confirmation: Confirmation,
    },
    /// Allow a host to join again under an excluded node name
    Admit {
        #[command(flatten)]
        api: KubeconfigArgs,
        /// Node name
        node: String,
    },
    /// List the excluded nodes
    Excluded {
        #[command(flatten)]
        api: KubeconfigArgs,
    },
}
