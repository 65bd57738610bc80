//! Flags of `rk support-bundle`.

use clap::Args;
use host::ExitAction;

#[derive(Debug, Args)]
pub(crate) struct SupportBundleArgs {}

impl SupportBundleArgs {
    pub(super) async fn run(self) -> anyhow::Result<ExitAction> {
        anyhow::bail!("`rk support-bundle` is not implemented")
    }
}
