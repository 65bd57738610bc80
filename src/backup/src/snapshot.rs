//! `rk snapshot` and scheduled snapshots (docs/internals/design/backups.md#snapshots).
//!
//! `storage::archive` defines and verifies the file format. This module handles naming, scheduling, storage locations,
//! and the cluster state outside the datastore. `snapshotter` and `schedule` run in the server, and the rest runs in
//! the command.

mod catalog;
mod keys;
mod metadata;
pub mod options;
pub(crate) mod restore;
pub(crate) mod s3;
pub(crate) mod s3_config;
pub mod save_api;
mod schedule;
pub(crate) mod settings;
mod snapshotter;
mod status;

pub use restore::other_servers_warning;
pub use settings::SnapshotSettings;
pub use snapshotter::Snapshotter;

use anyhow::{Context, ensure};
use catalog::{SnapshotEntry, SnapshotState};
use host::machine_name;
use host::terminal::{confirm, format_table};
use jiff::Timestamp;
use membership::members::local_state::{LocalClusterState, store_dir};
use metadata::SnapshotMetadata;
use options::{Output, S3Options};
use restore::RestoreRequest;
use s3::S3Bucket;
use snapshotter::{SavedSnapshot, SnapshotTarget};
use std::path::{Path, PathBuf};
use storage::{Config, archive};

/// The server and the snapshot storage that a command works on.
pub struct Location {
    data_dir: PathBuf,
    dir: PathBuf,
    /// Whether `--snapshot-dir` was given.
    elsewhere: bool,
    node: String,
    kubeconfig: PathBuf,
    s3: S3Options,
    /// Whether destructive commands continue without a question.
    yes: bool,
}

impl Location {
    /// Validates the flags that all `rk snapshot` commands share.
    pub fn resolve(
        data_dir: &Path,
        snapshot_dir: Option<PathBuf>,
        node_name: Option<String>,
        kubeconfig: PathBuf,
        s3: S3Options,
    ) -> anyhow::Result<Self> {
        let data_dir = host::paths::real_path(data_dir)?;
        let elsewhere = snapshot_dir.is_some();
        let dir = settings::resolve_dir(snapshot_dir, &data_dir)?;
        let node = machine_name::for_command(&data_dir, node_name)?;
        machine_name::check_node_name(&node)?;
        Ok(Self { data_dir, dir, elsewhere, node, kubeconfig, s3, yes: true })
    }

    /// Makes destructive commands ask for confirmation on a terminal, unless `yes` is true.
    #[must_use]
    pub fn asking_unless(self, yes: bool) -> Self {
        Self { yes, ..self }
    }
}

/// Takes a snapshot, through the server if it is running, and uploads it if S3 is configured.
pub async fn save(location: Location, name: String) -> anyhow::Result<()> {
    let Location { data_dir, dir, elsewhere, node, kubeconfig, s3, .. } = location;
    let s3 = s3_config::for_command(s3, &kubeconfig).await?;
    let saved = if archive::in_use(&store_dir(&data_dir))? {
        save_api::request_snapshot(&kubeconfig, &name, elsewhere.then_some(dir)).await?
    } else {
        let (dir, base) = (dir.clone(), name.clone());
        tokio::task::spawn_blocking(move || save_offline(&data_dir, &dir, &base, &node)).await??
    };
    println!("{}: revision {}, {} keys, {} bytes", saved.path.display(), saved.revision, saved.keys, saved.size);
    if let Some(s3) = s3 {
        let uploaded = S3Bucket::new(&s3)?.upload(&saved.path).await;
        uploaded.with_context(|| format!("{} was saved locally, but the upload to S3 failed", saved.path.display()))?;
        println!("uploaded");
    }
    Ok(())
}

/// Lists the snapshots in the directory and in the bucket.
pub async fn list(location: Location, output: Output) -> anyhow::Result<()> {
    let Location { dir, kubeconfig, s3, .. } = location;
    let mut entries = tokio::task::spawn_blocking(move || catalog::list(&dir)).await??;
    if let Some(s3) = s3_config::for_command(s3, &kubeconfig).await? {
        entries.extend(S3Bucket::new(&s3)?.list().await?);
    }
    match output {
        Output::Table => print!("{}", table(&entries)),
        Output::Json => println!("{}", serde_json::to_string_pretty(&entries)?),
    }
    Ok(())
}

/// Restores the store of a stopped server from a snapshot.
pub async fn restore(
    location: Location,
    snapshot: String,
    token: Option<String>,
    token_file: Option<PathBuf>,
) -> anyhow::Result<()> {
    let Location { data_dir, dir, node, s3, yes, .. } = location;
    let token = match token_file {
        Some(path) => Some(membership::token_file::read(&path).context("--token-file")?),
        None => token,
    };
    restore::run(RestoreRequest { data_dir, dir, node, snapshot, token, s3, yes }).await?;
    Ok(())
}

/// Deletes this node's snapshots with the base name `name`, except for the newest `keep`.
pub async fn prune(location: Location, name: String, keep: usize) -> anyhow::Result<()> {
    let Location { dir, node, kubeconfig, s3, yes, .. } = location;
    let expired = |entries: &[SnapshotEntry]| -> Vec<String> {
        catalog::beyond_retention(entries, &name, &node, keep).iter().map(|entry| entry.name.clone()).collect()
    };
    let listed = dir.clone();
    let local = expired(&tokio::task::spawn_blocking(move || catalog::list(&listed)).await??);
    if !local.is_empty() {
        confirm(&deletion_warning(&local, &dir.display().to_string()), yes)?;
    }
    for name in &local {
        let path = dir.join(name);
        std::fs::remove_file(&path).with_context(|| format!("cannot remove {}", path.display()))?;
        println!("removed {name}");
    }
    let Some(s3) = s3_config::for_command(s3, &kubeconfig).await? else { return Ok(()) };
    let bucket = S3Bucket::new(&s3)?;
    let remote = expired(&bucket.list().await?);
    if !remote.is_empty() {
        confirm(&deletion_warning(&remote, "the S3 bucket"), yes).context("cannot prune the S3 bucket")?;
    }
    for name in &remote {
        bucket.delete(name).await?;
        println!("removed {name} from the bucket");
    }
    Ok(())
}

fn deletion_warning(names: &[String], location: &str) -> String {
    format!("these snapshots will be permanently deleted from {location}:\n  {}", names.join("\n  "))
}

/// Deletes the named snapshots from the directory and from the bucket.
pub async fn delete_named(location: Location, names: Vec<String>) -> anyhow::Result<()> {
    let Location { dir, kubeconfig, s3, yes, .. } = location;
    let bucket = s3_config::for_command(s3, &kubeconfig).await?.map(|s3| S3Bucket::new(&s3)).transpose()?;
    let remote = if bucket.is_some() { " and the S3 bucket" } else { "" };
    confirm(&deletion_warning(&names, &format!("{}{remote}", dir.display())), yes)?;
    for name in names {
        delete(&dir, &name, bucket.as_ref()).await?;
    }
    Ok(())
}

/// Takes a snapshot of a stopped server. Blocking.
fn save_offline(data_dir: &Path, dir: &Path, base: &str, node: &str) -> anyhow::Result<SavedSnapshot> {
    let cluster = LocalClusterState::load(data_dir)?.map(|kept| kept.settings);
    let about = SnapshotMetadata::gather(data_dir, base, node, cluster)?;
    let target = SnapshotTarget::new(dir, &about)?;
    let label = target.label(&about)?;
    let manifest = archive::save_offline(&Config::new(store_dir(data_dir), 0), &target.path, label)?;
    target.saved(&manifest)
}

async fn delete(dir: &Path, name: &str, bucket: Option<&S3Bucket>) -> anyhow::Result<()> {
    let path = catalog::path(dir, name)?;
    let there = path.exists();
    ensure!(there || bucket.is_some(), "there is no snapshot {name:?} in {}", dir.display());
    if there {
        // Do not delete files that are not snapshots.
        let foreign = matches!(archive::describe(&path), Err(archive::ArchiveError::Foreign { .. }));
        ensure!(!foreign, "{} is not an rk snapshot: remove it manually", path.display());
        std::fs::remove_file(&path).with_context(|| format!("cannot remove {}", path.display()))?;
        println!("removed {}", path.display());
    }
    if let Some(bucket) = bucket {
        bucket.delete(name).await?;
        println!("removed {name} from the bucket");
    }
    Ok(())
}

fn table(entries: &[SnapshotEntry]) -> String {
    let mut rows = vec![["NAME", "LOCATION", "SIZE", "CREATED", "REVISION", "STATUS"].map(str::to_owned)];
    for SnapshotEntry { name, location, size, state } in entries {
        let (created, revision, status) = match state {
            SnapshotState::Good(facts) => {
                let created = Timestamp::from_second(facts.created).map(|time| time.to_string());
                (created.unwrap_or_default(), facts.revision.to_string(), "ok".to_owned())
            }
            SnapshotState::Bad { error } => ("-".to_owned(), "-".to_owned(), error.clone()),
        };
        rows.push([name.clone(), location.clone(), size.to_string(), created, revision, status]);
    }
    format_table(&rows)
}
