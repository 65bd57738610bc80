//! Flags of `rk backup`.

use clap::Args;
use host::ExitAction;

#[derive(Debug, Args)]
pub(crate) struct BackupArgs {}

impl BackupArgs {
    pub(super) async fn run(self) -> anyhow::Result<ExitAction> {
        anyhow::bail!("`rk backup` is not implemented")
    }
}
