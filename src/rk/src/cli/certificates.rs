//! Flags of `rk certificate`.

use super::MemberApi;
use admin::ListForm;
use clap::{Args, Subcommand};

#[derive(Debug, Args)]
pub(crate) struct CertificateArgs {
    #[command(subcommand)]
    pub(crate) command: CertificateCommand,
}

#[derive(Debug, Subcommand)]
pub(crate) enum CertificateCommand {
    /// List every certificate of the cluster with its end; fails when one ends soon
    Check {
        #[command(flatten)]
        api: MemberApi,
        /// How soon is soon
        #[arg(long, default_value = "720h")]
        within: String,
        /// Form of the list
        #[arg(short, long, value_enum, default_value_t = ListForm::Table)]
        output: ListForm,
    },
    /// Renew the certificates of all servers and agents, while they run
    Rotate {
        #[command(flatten)]
        api: MemberApi,
    },
    /// Go over to a new certificate authority, while the cluster runs; later, with --finish, drop the former one
    RotateCa {
        #[command(flatten)]
        api: MemberApi,
        /// Drop the former authority: what it has signed counts no more
        #[arg(long)]
        finish: bool,
        /// Also if somebody still has a certificate of it, and will have to join again
        #[arg(long, requires = "finish")]
        force: bool,
    },
}
