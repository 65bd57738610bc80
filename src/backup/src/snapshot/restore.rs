//! `rk snapshot restore`: restores a snapshot on a stopped server or a new host.
//!
//! The whole file is verified before anything changes. Keys are written first. The datastore is replaced last, in one
//! atomic step that commits the restore.

use super::catalog;
use super::keys;
use super::metadata::SnapshotMetadata;
use super::options::S3Options;
use super::s3::S3Bucket;
use super::settings::S3Settings;
use anyhow::{Context, bail, ensure};
use membership::members::local_state::{self, LocalClusterState};
use std::path::{Path, PathBuf};
use storage::archive::{self, Restored};
use storage::{Config, Member};

/// The arguments of a restore.
pub(super) struct RestoreRequest {
    pub(super) data_dir: PathBuf,
    pub(super) dir: PathBuf,
    pub(super) node: String,
    pub(super) snapshot: String,
    pub(super) token: Option<String>,
    pub(super) s3: S3Options,
}

/// A local snapshot file.
enum SnapshotFile {
    File(PathBuf),
    /// Removed on drop.
    Downloaded(PathBuf),
}

impl SnapshotFile {
    fn path(&self) -> &Path {
        match self {
            Self::File(path) | Self::Downloaded(path) => path,
        }
    }
}

impl Drop for SnapshotFile {
    fn drop(&mut self) {
        if let Self::Downloaded(path) = self
            && let Err(error) = std::fs::remove_file(&path)
        {
            eprintln!("rk: cannot remove the temporary file {}: {error}", path.display());
        }
    }
}

pub(super) async fn run(request: RestoreRequest) -> anyhow::Result<()> {
    let db = local_state::store_dir(&request.data_dir);
    ensure!(
        !archive::in_use(&db)?,
        "the server with data directory {} is running: stop it first (systemctl stop rk); its pods keep running",
        request.data_dir.display()
    );
    let RestoreRequest { data_dir, dir, node, snapshot, token, s3 } = request;
    let source = find(&dir, &snapshot, s3).await?;
    let restored = tokio::task::spawn_blocking(move || restore(&data_dir, &node, source.path(), token.as_deref()));
    restored.await.context("the restore task failed")??.print();
    Ok(())
}

/// Finds the snapshot locally or downloads it.
async fn find(dir: &Path, snapshot: &str, s3: S3Options) -> anyhow::Result<SnapshotFile> {
    if let Some(object) = snapshot.strip_prefix("s3://") {
        let (bucket, key) =
            object.split_once('/').with_context(|| format!("{snapshot:?} must look like s3://BUCKET/KEY"))?;
        let settings = S3Settings::resolve_for(s3, Some(bucket.to_owned()))?;
        let target = download_path(dir)?;
        S3Bucket::new(&settings)?.download(key, &target).await?;
        return Ok(SnapshotFile::Downloaded(target));
    }
    if snapshot.contains('/') {
        return Ok(SnapshotFile::File(snapshot.into()));
    }
    let named = catalog::path(dir, snapshot)?;
    if named.exists() {
        return Ok(SnapshotFile::File(named));
    }
    if Path::new(snapshot).exists() {
        return Ok(SnapshotFile::File(snapshot.into()));
    }
    let Some(settings) = S3Settings::resolve(s3)? else {
        bail!("there is no snapshot {snapshot:?} in {}: list the snapshots with `rk snapshot ls`", dir.display());
    };
    let target = download_path(dir)?;
    S3Bucket::new(&settings)?.download_named(snapshot, &target).await?;
    Ok(SnapshotFile::Downloaded(target))
}

fn download_path(dir: &Path) -> anyhow::Result<PathBuf> {
    host::startup_requirements::create_private_dir(dir)?;
    let target = dir.join(format!(".download-{}.tmp", std::process::id()));
    if target.exists() {
        std::fs::remove_file(&target).with_context(|| format!("remove {}", target.display()))?;
    }
    Ok(target)
}

/// The result of a restore.
struct RestoreReport {
    restored: Restored,
    about: SnapshotMetadata,
    node: String,
    keys: Vec<PathBuf>,
}

fn restore(data_dir: &Path, node: &str, file: &Path, token: Option<&str>) -> anyhow::Result<RestoreReport> {
    let manifest = archive::verify(file)?;
    let about = SnapshotMetadata::from_manifest(&manifest)
        .with_context(|| format!("{} has invalid snapshot metadata", file.display()))?;
    let own = keys::ca_hash(data_dir)?;
    if let Some(own) = own.filter(|own| *own != about.ca)
        && !keys::is_previous_ca(data_dir, &about.ca)?
    {
        bail!(
            "{} belongs to the cluster with CA {}, but {} belongs to the cluster with CA {}: use another \
             --data-dir, or move {} aside",
            file.display(),
            keys::short(&about.ca),
            data_dir.display(),
            keys::short(&own),
            data_dir.join("server").display()
        );
    }
    let mut written = Vec::new();
    if keys::any_missing(data_dir) || token.is_some() {
        let token = token.with_context(|| {
            format!(
                "this host does not have the cluster's keys, and those in {} are encrypted: pass --token with \
                 the join token that the cluster had when the snapshot was taken",
                file.display()
            )
        })?;
        let opened = keys::unseal(&about.keys, token, &about.ca)?;
        host::startup_requirements::create_private_dir(&data_dir.join("server"))?;
        written = opened.write_missing(data_dir)?;
    }
    if let Some(settings) = about.cluster.clone().filter(|_| !local_state::exists(data_dir)) {
        // The server reads the real generation from the datastore when it starts.
        LocalClusterState { settings, servers: Vec::new(), generation: 0 }.store(data_dir)?;
    }
    let member = Member { name: node.to_owned(), addresses: Vec::new() };
    let config = Config { member, ..Config::new(local_state::store_dir(data_dir), 0) };
    let restored = archive::restore(&config, file)?;
    // This server may have been removed from the old cluster, but it is the first member of the restored one.
    durable::remove_file(&local_state::removed_path(data_dir)).context("delete the marker file server/removed")?;
    Ok(RestoreReport { restored, about, node: node.to_owned(), keys: written })
}

impl RestoreReport {
    fn print(&self) {
        let Self { restored, about, node, keys } = self;
        let Restored { manifest, revision, aside, .. } = restored;
        println!(
            "restored {} keys from revision {}; the cluster continues at revision {revision}",
            manifest.keys, manifest.revision
        );
        if let Some(aside) = aside {
            println!("the previous datastore was moved to {}", aside.display());
        }
        for path in keys {
            println!("restored {}", path.display());
        }
        if about.node != *node {
            println!(
                "the snapshot was taken on server {}: if that host is gone, run `kubectl delete node {}`",
                about.node, about.node
            );
        }
        println!(
            "now start the server; other servers of the old cluster discard their data and rejoin by themselves, unless this is a new machine"
        );
    }
}
