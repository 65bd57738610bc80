//! Flags of `rk upgrade`.

use clap::Args;
use host::ExitAction;

#[derive(Debug, Args)]
pub(crate) struct UpgradeArgs {}

impl UpgradeArgs {
    pub(super) async fn run(self) -> anyhow::Result<ExitAction> {
        anyhow::bail!("`rk upgrade` is not implemented")
    }
}
