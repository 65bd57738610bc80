//! Backups in a restic repository (docs/internals/design/backups.md#backup-repository).
//!
//! A backup is one restic snapshot for each volume, followed by the snapshot `/cluster`. Invariants:
//! - A backup exists once its `/cluster` snapshot exists. That snapshot is written last and deleted first.
//! - A snapshot is written only after all its files were read without an error.
//! - Data is deleted only under an exclusive restic lock, and written only under a shared one.
//!
//! `rustic_core` implements the format. Its calls block, and so do the methods of [`Repository`].

pub(crate) mod fuzz;

mod ambiguous_blobs;
mod archive;
mod backend;
mod catalog;
mod cluster_files;
mod commands;
mod create;
mod export;
mod first_use;
mod history;
mod key_file;
mod lock;
pub(crate) mod manifest;
#[cfg(test)]
mod model_test;
mod password;
mod read;
mod retention;
mod schedule;
mod session;
mod status;
mod store;
mod trim;
mod volume_backup;
mod volume_status;

pub(crate) use catalog::Backup;
pub use cluster_files::ServerInputs;
pub(crate) use commands::cluster_of_latest;
pub use commands::{PruneOptions, delete, list, prune, verify};
pub use create::{CreateOptions, create};
pub use retention::Retention;
pub use schedule::{BackupSchedule, BackupScheduleOptions};

use crate::snapshot::options::S3Options;
use anyhow::Context;
use client::Api;
use k8s_openapi::api::core::v1::Namespace;
use session::{Access, Indexed, Session, Target};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// The timeout of one request to the API server.
const API_TIMEOUT: Duration = Duration::from_secs(120);

/// The flags that select and open a repository.
#[derive(Debug)]
pub struct RepositoryOptions {
    /// A directory or `s3://BUCKET/FOLDER`.
    pub repository: Option<String>,
    pub password_file: Option<PathBuf>,
    pub s3: S3Options,
    /// Used to read `--s3-config-secret`.
    pub kubeconfig: PathBuf,
    /// How long to wait for a conflicting lock.
    pub retry_lock: Duration,
}

/// An open repository with its index. It holds a shared lock until the last clone is dropped.
#[derive(Clone)]
pub struct Repository {
    session: Arc<Session>,
    indexed: Arc<Indexed>,
}

/// Opens an existing repository for reading.
pub async fn open(options: RepositoryOptions) -> anyhow::Result<Repository> {
    let target = Target::resolve(options).await?;
    blocking(move || Repository::load(Arc::new(target.open(Access::Read)?))).await
}

impl Repository {
    fn load(session: Arc<Session>) -> anyhow::Result<Self> {
        let indexed = Arc::new(session.load_index()?);
        Ok(Self { session, indexed })
    }

    /// The directory or URL, without credentials.
    pub(crate) fn location(&self) -> &str {
        self.session.location()
    }

    /// All backups, newest first.
    pub(crate) fn backups(&self) -> anyhow::Result<Vec<Backup>> {
        self.session.catalog.ensure_readable()?;
        Ok(self.session.catalog.backups())
    }

    /// Finds a backup by a prefix of its ID. `latest` is the newest backup, preferably of `cluster`.
    pub(crate) fn find(&self, id: &str, cluster: Option<&str>) -> anyhow::Result<Backup> {
        self.session.catalog.find(id, cluster).with_context(|| format!("repository {}", self.location()))
    }
}

/// The ID of a cluster, which is the UID of its kube-system namespace. A restore or a CA rotation does not change it.
pub(crate) async fn cluster_id(client: &kube::Client) -> anyhow::Result<String> {
    let namespaces = Api::<Namespace>::all(client.clone());
    let namespace = tokio::time::timeout(API_TIMEOUT, namespaces.get("kube-system")).await;
    let namespace = namespace.context("the API server did not respond in time")?;
    let namespace = namespace.context("cannot read the namespace kube-system from the API server")?;
    namespace.metadata.uid.context("the namespace kube-system has no UID")
}

/// Runs blocking work on another thread.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> anyhow::Result<T> + Send + 'static) -> anyhow::Result<T> {
    tokio::task::spawn_blocking(work).await.context("internal error: a backup task panicked")?
}
