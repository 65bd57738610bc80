//! Flags of `rk status`.

use super::KubeconfigArgs;
use admin::ListFormat;
use clap::Args;
use std::path::PathBuf;

#[derive(Debug, Args)]
pub(crate) struct StatusArgs {
    #[command(flatten)]
    pub(crate) api: KubeconfigArgs,
    /// Data directory of rk on this machine [default: that of the running rk, or /var/lib/rk]
    #[arg(long, env = "RK_DATA_DIR")]
    pub(crate) data_dir: Option<PathBuf>,
    /// Directory for sockets and mounts
    #[arg(long, env = "RK_STATE_DIR", default_value = "/run/rk")]
    pub(crate) state_dir: PathBuf,
    /// Warn about certificates that expire within this duration
    #[arg(long, default_value = "30d", value_name = "DURATION")]
    pub(crate) within: String,
    /// Time limit for the checks, at most 1h. A check that takes longer is reported as "not checked"
    #[arg(long, default_value = "10s", value_name = "DURATION")]
    pub(crate) timeout: String,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = ListFormat::Table)]
    pub(crate) output: ListFormat,
}
