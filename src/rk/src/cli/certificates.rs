//! Flags of `rk certificate`.

use super::KubeconfigArgs;
use super::confirmation::Confirmation;
use admin::ListFormat;
use clap::{Args, Subcommand};

#[derive(Debug, Args)]
pub(crate) struct CertificateArgs {
    #[command(subcommand)]
    pub(crate) command: CertificateCommand,
}

#[derive(Debug, Subcommand)]
pub(crate) enum CertificateCommand {
    /// List the cluster's certificates and their expiry dates; fails if one expires soon
    Check {
        #[command(flatten)]
        api: KubeconfigArgs,
        /// Fail if a certificate expires within this duration
        #[arg(long, default_value = "30d", value_name = "DURATION")]
        within: String,
        /// Output format
        #[arg(short, long, value_enum, default_value_t = ListFormat::Table)]
        output: ListFormat,
    },
    /// Renew the certificates of all servers and agents, without a restart
    Rotate {
        #[command(flatten)]
        api: KubeconfigArgs,
    },
    /// Switch the running cluster to a new CA; run it again with --finish to remove the old CA
    RotateCa {
        #[command(flatten)]
        api: KubeconfigArgs,
        /// Remove the old CA. Certificates that it signed are no longer trusted
        #[arg(long)]
        finish: bool,
        /// Remove the old CA even if a node still uses a certificate that it signed; that node must join again
        #[arg(long, requires = "finish")]
        force: bool,
        #[command(flatten)]
        confirmation: Confirmation,
    },
}
