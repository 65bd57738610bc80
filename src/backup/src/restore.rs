//! `rk backup restore` (ADR 0076).
//!
//! A restore of the whole cluster is staged and verified next to the current state (`whole_cluster`), committed by
//! one marker file, and applied by the next start of the server (`pending`). Namespaces and volumes are restored into
//! a running cluster through the API (`running_cluster`).
//!
//! The contents of a repository are not trusted to name paths: files are written only to the data directory, the
//! configuration directory and the storage directories that the command line allows.

mod configuration;
mod pending;
mod running_cluster;
mod saved_objects;
mod selection;
mod source;
mod storage_dirs;
mod whole_cluster;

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

/// Restores the whole cluster, or the namespaces and volumes that `options` selects.
pub async fn run(repository: RepositoryOptions, mut options: RestoreOptions) -> anyhow::Result<()> {
    options.data_dir = host::paths::real_path(&options.data_dir)?;
    if options.namespaces.is_empty() && options.volumes.is_empty() && options.volumes_of.is_none() {
        Box::pin(whole_cluster::restore(repository, options)).await
    } else {
        Box::pin(running_cluster::restore(repository, options)).await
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
