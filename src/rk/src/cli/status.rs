//! Flags of `rk status`.

use super::MemberApi;
use admin::ListForm;
use clap::Args;
use std::path::PathBuf;

#[derive(Debug, Args)]
pub(crate) struct StatusArgs {
    #[command(flatten)]
    pub(crate) api: MemberApi,
    /// Folder of rk's sockets
    #[arg(long, env = "RK_STATE_DIR", default_value = "/run/rk")]
    pub(crate) state_dir: PathBuf,
    /// How soon a certificate's end is worth a word
    #[arg(long, default_value = "720h")]
    pub(crate) within: String,
    /// Form of the answer
    #[arg(short, long, value_enum, default_value_t = ListForm::Table)]
    pub(crate) output: ListForm,
}
