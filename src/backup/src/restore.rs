//! `rk backup restore` (docs/internals/design/backups.md#restore).
//!
//! A restore of the whole cluster is staged and verified next to the current state (`whole_cluster`), committed by
//! one marker file, and applied by the next start of the server (`pending`). Namespaces and volumes are restored into
//! a running cluster through the API (`running_cluster`).
//!
//! The contents of a repository are not trusted to name paths: files are written only to the data directory, the
//! configuration directory and the storage directories that the command line allows.

mod configuration;
mod contents;
mod new_claim;
mod pending;
mod replaced_disks;
mod route_order;
mod running_cluster;
mod saved_objects;
mod selection;
mod source;
mod storage_dirs;
mod target_checks;
#[cfg(test)]
pub(crate) mod testing;
mod whole_cluster;

#[doc(hidden)]
pub use contents::{Contents, show};
#[doc(hidden)]
pub use pending::schedules_disabled_by;
pub use pending::{PendingRestore, committed, inherited_node_name};

use crate::repository::RepositoryOptions;
use anyhow::{Context, ensure};
use std::path::PathBuf;
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The flags of `rk backup restore`, except those of the repository.
#[derive(Clone, Debug, Default)]
pub struct RestoreOptions {
    /// A backup ID, or `latest`.
    pub backup: String,
    pub data_dir: PathBuf,
    /// The server's configuration file, which need not exist.
    pub config: PathBuf,
    pub kubeconfig: PathBuf,
    pub namespaces: Vec<String>,
    /// Each is `NAMESPACE/PVC`.
    pub volumes: Vec<String>,
    pub volumes_of: Option<String>,
    pub node: Option<String>,
    pub skipped_volumes: Vec<String>,
    pub storage_dirs: Vec<PathBuf>,
    pub yes: bool,
}

/// Whether a restore takes the place of the original, or can exist beside it.
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RestoreMode {
    Replace,
    /// The only selected volume becomes this new PVC: `NAME` or `NAMESPACE/NAME`.
    NewClaim(String),
    /// The restored server runs no scheduled backups or snapshots.
    WithoutSchedules,
}

/// Restores the whole cluster, or the namespaces and volumes that `options` selects.
pub async fn run(repository: RepositoryOptions, options: RestoreOptions) -> anyhow::Result<()> {
    run_in_mode(repository, options, RestoreMode::Replace).await
}

#[doc(hidden)]
pub async fn run_in_mode(
    repository: RepositoryOptions,
    mut options: RestoreOptions,
    mode: RestoreMode,
) -> anyhow::Result<()> {
    options.data_dir = host::paths::real_path(&options.data_dir)?;
    let has_only_volumes = options.namespaces.is_empty() && options.volumes_of.is_none();
    let is_whole = has_only_volumes && options.volumes.is_empty();
    match mode {
        RestoreMode::Replace if is_whole => Box::pin(whole_cluster::restore(repository, options, true)).await,
        RestoreMode::Replace => Box::pin(running_cluster::restore(repository, options, None)).await,
        RestoreMode::NewClaim(name) => {
            ensure!(has_only_volumes && options.volumes.len() == 1, "--into needs exactly one --volume");
            Box::pin(running_cluster::restore(repository, options, Some(name))).await
        }
        RestoreMode::WithoutSchedules => {
            ensure!(is_whole, "--disable-schedules applies only to a restore of the whole cluster");
            Box::pin(whole_cluster::restore(repository, options, false)).await
        }
    }
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> anyhow::Result<T> + Send + 'static) -> anyhow::Result<T> {
    tokio::task::spawn_blocking(work).await.context("the restore task failed")?
}

/// Limits how long the command waits for something that another process does.
struct Deadline(Instant);

impl Deadline {
    fn after(timeout: Duration) -> Self {
        Self(Instant::now() + timeout)
    }

    /// Pauses before the next check, or fails with the message `problem` if the time is up.
    async fn wait(&self, problem: &str) -> anyhow::Result<()> {
        ensure!(Instant::now() < self.0, "{problem}");
        tokio::time::sleep(POLL_INTERVAL).await;
        Ok(())
    }
}

/// Prints a message that may contain text from the repository.
fn report(message: &str) {
    println!("{}", host::terminal::sanitize_lines(message));
}
