//! Flags of `rk upgrade`.

use super::KubeconfigArgs;
use clap::{Args, Subcommand};
use host::ExitAction;
use std::path::PathBuf;
use std::time::Duration;
use upgrade::cluster::command::{self, ReleaseOptions, RolloutOptions};

#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct UpgradeArgs {
    #[command(subcommand)]
    command: Option<UpgradeCommand>,
    #[command(flatten)]
    rollout: RolloutArgs,
    /// Directory on this host with the files of the release, for an air-gapped cluster
    #[arg(long, value_name = "DIRECTORY", conflicts_with = "url")]
    from: Option<PathBuf>,
    /// URL of a directory with the files of the release, instead of the project's release of the version in --to
    #[arg(long, requires = "to")]
    url: Option<String>,
    /// Path to the public key (PEM) with which this command verifies the release; each machine also uses its own key
    #[arg(long, env = "RK_RELEASE_KEY", default_value = "/etc/rk/release-key.pem")]
    release_key: PathBuf,
}

#[derive(Debug, Args)]
struct RolloutArgs {
    /// Version to install on all machines, such as 0.3.0
    #[arg(long, value_name = "VERSION")]
    to: Option<String>,
    /// Check the release and all machines and show the order of the restarts, but change nothing
    #[arg(long)]
    dry_run: bool,
    /// Return once the rollout has started, instead of showing its progress
    #[arg(long)]
    no_wait: bool,
    /// Number of agents that restart at the same time
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u16).range(1..=1000))]
    batch_size: u16,
    /// Time after which a machine that is not healthy on the new version goes back to its previous version
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = host::duration::parse)]
    health_timeout: Duration,
    /// Time for which a machine must be healthy on the new version before that version is installed
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = host::duration::parse)]
    min_ready: Duration,
    #[command(flatten)]
    api: KubeconfigArgs,
}

#[derive(Debug, Subcommand)]
enum UpgradeCommand {
    /// Show the state of the upgrade and of each machine; the exit status is 1 if the upgrade has failed
    Status {
        /// Show the progress until the upgrade has succeeded or failed
        #[arg(long)]
        wait: bool,
        #[command(flatten)]
        api: KubeconfigArgs,
    },
    /// Take all machines back to the version from before the last upgrade
    Rollback(RolloutArgs),
    /// Stop the upgrade by deleting its plan; upgraded machines keep the new version
    Cancel(KubeconfigArgs),
}

impl From<RolloutArgs> for RolloutOptions {
    fn from(args: RolloutArgs) -> Self {
        let RolloutArgs { to, dry_run, no_wait, batch_size, health_timeout, min_ready, api } = args;
        Self { kubeconfig: api.kubeconfig, version: to, dry_run, wait: !no_wait, batch_size, health_timeout, min_ready }
    }
}

impl UpgradeArgs {
    pub(super) async fn run(self) -> anyhow::Result<ExitAction> {
        match self.command {
            None => {
                let release = ReleaseOptions { directory: self.from, url: self.url, key: self.release_key };
                Box::pin(command::upgrade(self.rollout.into(), release)).await
            }
            Some(UpgradeCommand::Status { wait, api }) => Box::pin(command::status(&api.kubeconfig, wait)).await,
            Some(UpgradeCommand::Rollback(args)) => Box::pin(command::rollback(args.into())).await,
            Some(UpgradeCommand::Cancel(api)) => Box::pin(command::cancel(&api.kubeconfig)).await,
        }
    }
}
