//! Flags of `rk token`.

use super::KubeconfigArgs;
use super::confirmation::Confirmation;
use crate::config;
use admin::ListFormat;
use admin::token::TokenRole;
use clap::{Args, Subcommand};
use std::path::PathBuf;

#[derive(Debug, Args)]
pub(crate) struct TokenArgs {
    /// Data directory of the server
    #[arg(long, env = "RK_DATA_DIR", default_value = config::DEFAULT_DATA_DIR, global = true)]
    pub(crate) data_dir: PathBuf,
    #[command(subcommand)]
    pub(crate) command: Option<TokenCommand>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum TokenCommand {
    /// Print the join token for servers, which grants full control of the cluster
    Server,
    /// Print the join token for agents
    Agent,
    /// Print the join token for a witness. Only a witness can join with it, and it changes with the server token
    Witness,
    /// Replace the join tokens on all servers; nodes that have joined are not affected
    Rotate {
        /// Token to rotate [default: both]
        #[arg(value_enum)]
        which: Option<TokenRole>,
        /// Secret of the new token; prefer RK_NEW_TOKEN [default: a random secret for each token]
        #[arg(long, env = "RK_NEW_TOKEN", hide_env_values = true)]
        new_token: Option<String>,
        #[command(flatten)]
        api: KubeconfigArgs,
        #[command(flatten)]
        confirmation: Confirmation,
    },
    /// Create a bootstrap token, a join token that expires
    Create {
        /// Token to create, ID.SECRET, as printed by `kubeadm token generate` [default: a random token]
        token: Option<String>,
        /// Lifetime of the token, such as 30m or 7d. With 0, the token never expires
        #[arg(long, default_value = "24h", value_name = "DURATION")]
        ttl: String,
        /// Description of the token, shown by `rk token list`
        #[arg(long, default_value = "", hide_default_value = true)]
        description: String,
        #[command(flatten)]
        api: KubeconfigArgs,
    },
    /// List bootstrap tokens
    #[command(visible_alias = "ls")]
    List {
        #[command(flatten)]
        api: KubeconfigArgs,
        /// Output format
        #[arg(short, long, value_enum, default_value_t = ListFormat::Table)]
        output: ListFormat,
    },
    /// Delete bootstrap tokens, so that no host can join with them
    #[command(visible_alias = "rm")]
    Delete {
        #[command(flatten)]
        api: KubeconfigArgs,
        /// Token IDs or complete tokens
        #[arg(required = true)]
        tokens: Vec<String>,
    },
}
