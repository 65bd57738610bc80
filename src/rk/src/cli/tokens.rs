//! Flags of `rk token`.

use super::MemberApi;
use crate::config;
use admin::ListForm;
use admin::token::WhichToken;
use clap::{Args, Subcommand};
use std::path::PathBuf;

#[derive(Debug, Args)]
pub(crate) struct TokenArgs {
    /// Folder of the server's data
    #[arg(long, env = "RK_DATA_DIR", default_value = config::DEFAULT_DATA_DIR, global = true)]
    pub(crate) data_dir: PathBuf,
    #[command(subcommand)]
    pub(crate) command: Option<TokenCommand>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum TokenCommand {
    /// Show the token with which servers join: whoever has it gets the whole cluster
    Server,
    /// Show the token with which agents join
    Agent,
    /// Replace the tokens by new ones, on all servers at once; who has joined stays
    Rotate {
        /// Which of the two [default: both]
        #[arg(value_enum)]
        which: Option<WhichToken>,
        /// The new secret, such as RK_NEW_TOKEN in the environment; left out: a random one for each
        #[arg(long, env = "RK_NEW_TOKEN", hide_env_values = true)]
        new_token: Option<String>,
        /// The administrator's kubeconfig
        #[arg(long, env = "KUBECONFIG", default_value = "/etc/rk/rk.yaml")]
        kubeconfig: PathBuf,
    },
    /// Make a token that expires, for one machine or one afternoon
    Create {
        /// A token of your own, ID.SECRET, such as `kubeadm token generate` prints [default: a random one]
        token: Option<String>,
        /// How long it is good for, such as 30m, 24h; 0: until it is removed
        #[arg(long, default_value = "24h")]
        ttl: String,
        /// What it is for, as `rk token list` shows it
        #[arg(long, default_value = "", hide_default_value = true)]
        description: String,
        /// The administrator's kubeconfig
        #[arg(long, env = "KUBECONFIG", default_value = "/etc/rk/rk.yaml")]
        kubeconfig: PathBuf,
    },
    /// List the tokens that expire
    #[command(visible_alias = "ls")]
    List {
        #[command(flatten)]
        api: MemberApi,
        /// Form of the list
        #[arg(short, long, value_enum, default_value_t = ListForm::Table)]
        output: ListForm,
    },
    /// Remove tokens that expire: nobody gets in by them any more
    #[command(visible_alias = "rm")]
    Delete {
        #[command(flatten)]
        api: MemberApi,
        /// Their ids, or the tokens as they were printed
        #[arg(required = true)]
        tokens: Vec<String>,
    },
}
