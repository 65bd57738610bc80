//! Flags of `rk status`.

use super::KubeconfigArgs;
use admin::ListFormat;
use clap::Args;
use std::path::PathBuf;

#[derive(Debug, Args)]
pub(crate) struct StatusArgs {
    #[command(flatten)]
    pub(crate) api: KubeconfigArgs,
    /// Directory for sockets and mounts
    #[arg(long, env = "RK_STATE_DIR", default_value = "/run/rk")]
    pub(crate) state_dir: PathBuf,
    /// Warn about certificates that expire within this duration
    #[arg(long, default_value = "720h")]
    pub(crate) within: String,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = ListFormat::Table)]
    pub(crate) output: ListFormat,
}
