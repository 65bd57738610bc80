//! Flags of `rk dashboard`.

use super::KubeconfigArgs;
use clap::Args;

#[derive(Debug, Args)]
pub(crate) struct DashboardArgs {
    #[command(flatten)]
    pub(crate) api: KubeconfigArgs,
    /// Lifetime of the token, such as 30m or 8h
    #[arg(long, default_value = "1h", value_name = "DURATION")]
    pub(crate) ttl: String,
}
