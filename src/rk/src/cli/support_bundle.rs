//! Flags of `rk support-bundle`.

use super::KubeconfigArgs;
use admin::support_bundle::{self, BundleOptions};
use clap::Args;
use host::{ExitAction, startup_requirements};
use std::path::PathBuf;

#[derive(Debug, Args)]
pub(crate) struct SupportBundleArgs {
    /// Path of the archive, or - for standard output [default: rk-support-NODE-TIME.tar.gz]
    #[arg(short, long)]
    output: Option<PathBuf>,
    #[command(flatten)]
    api: KubeconfigArgs,
    /// Data directory of rk on this machine [default: that of the running rk, or /var/lib/rk]
    #[arg(long, env = "RK_DATA_DIR")]
    data_dir: Option<PathBuf>,
    /// Directory for sockets and mounts
    #[arg(long, env = "RK_STATE_DIR", default_value = "/run/rk")]
    state_dir: PathBuf,
    // This is not `--config`, which would stop the command if the file is invalid.
    /// Directory with config.yaml, registries.yaml and the environment file of the service
    #[arg(long, default_value = "/etc/rk")]
    config_dir: PathBuf,
    /// Also include this log file; can be repeated
    #[arg(long)]
    log_file: Vec<PathBuf>,
}

impl SupportBundleArgs {
    pub(super) async fn run(self) -> anyhow::Result<ExitAction> {
        startup_requirements::require_root("rk support-bundle")?;
        let Self { output, api, data_dir, state_dir, config_dir, log_file } = self;
        let options = BundleOptions { output, kubeconfig: api.kubeconfig, data_dir, state_dir, config_dir, log_file };
        Box::pin(support_bundle::run(options)).await?;
        Ok(ExitAction::Success)
    }
}
