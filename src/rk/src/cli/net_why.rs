//! Flags of `rk net`.

use super::KubeconfigArgs;
use clap::{Args, Subcommand};

#[derive(Debug, Args)]
pub(crate) struct NetArgs {
    #[command(subcommand)]
    pub(crate) command: NetCommand,
}

#[derive(Debug, Subcommand)]
pub(crate) enum NetCommand {
    /// Explain which NetworkPolicy allows or denies a connection; fails if the connection is denied
    Why {
        #[command(flatten)]
        api: KubeconfigArgs,
        /// Namespace of pods that are named without one
        #[arg(short, long, default_value = "default")]
        namespace: String,
        /// Source: a pod as [NAMESPACE/]NAME, or an IP address
        from: String,
        /// Destination: [NAMESPACE/]POD:PORT, IP:PORT or HOSTNAME:PORT; append /udp or /sctp for those protocols
        to: String,
    },
}
