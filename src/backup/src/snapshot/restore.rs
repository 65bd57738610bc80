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
use futures::future::join_all;
use host::terminal::confirm;
use jiff::Timestamp;
use membership::members::local_state::{self, LocalClusterState};
use std::path::{Path, PathBuf};
use std::time::Duration;
use storage::archive::{self, Manifest, Restored};
use storage::{Config, Member};
use tokio::net::TcpStream;

/// How long another server may take to respond before it counts as stopped.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

const VOLUMES_NOTE: &str = "\
The data in volumes is not restored: each volume keeps its current files.
- Local volumes and VolumeSnapshots that are newer than the snapshot lose their objects. Their files stay on disk; look \
for a Leftover with `rk volume ls`.
- If a local volume was moved, converted or deleted after the snapshot, its pods wait for the missing directory.
- A deletion, move or conversion of a local volume that was in progress does not continue.
- A replicated volume continues with its newest replica. If you must choose one, `rk status` names the command \
`rk volume resolve`.";

/// The arguments of a restore.
pub(super) struct RestoreRequest {
    pub(super) data_dir: PathBuf,
    pub(super) dir: PathBuf,
    pub(super) node: String,
    pub(super) snapshot: String,
    pub(super) token: Option<String>,
    pub(super) s3: S3Options,
    pub(super) yes: bool,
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
    let RestoreRequest { data_dir, dir, node, snapshot, token, s3, yes } = request;
    let source = find(&dir, &snapshot, s3).await?;
    if local_state::has_store(&data_dir) {
        let taken = Timestamp::from_second(archive::describe(source.path())?.created).unwrap_or_default();
        let warning = format!(
            "the cluster state will be replaced with the snapshot from {taken}. All later changes to objects are \
             lost, and pods that are not in the snapshot are stopped.\n{VOLUMES_NOTE}\n{}",
            other_servers_warning(&data_dir).await
        );
        confirm(&warning, yes)?;
    } else {
        eprintln!("{VOLUMES_NOTE}");
    }
    let restored = tokio::task::spawn_blocking(move || restore(&data_dir, &node, source.path(), token.as_deref()));
    restored.await.context("the restore task failed")??.print();
    Ok(())
}

/// Checks which other servers of this server's cluster are running, and describes what a restore or a recovery does to
/// them. The text is empty for a single server.
pub async fn other_servers_warning(data_dir: &Path) -> String {
    let known = LocalClusterState::load(data_dir).ok().flatten().map(|state| state.servers).unwrap_or_default();
    let probes = join_all(known.iter().map(|address| is_listening(address))).await;
    let running: Vec<&str> =
        known.iter().zip(probes).filter(|(_, up)| *up).map(|(address, _)| address.as_str()).collect();
    describe_other_servers(&known, &running)
}

/// No TLS handshake, because this server's CA may be damaged or outdated while the others are healthy.
async fn is_listening(address: &str) -> bool {
    matches!(tokio::time::timeout(PROBE_TIMEOUT, TcpStream::connect(address)).await, Ok(Ok(_)))
}

fn describe_other_servers(known: &[String], running: &[&str]) -> String {
    match (known, running) {
        ([], _) => String::new(),
        (_, []) => format!(
            "The other servers ({}) do not respond to this machine. Servers that joined or changed their address \
             while this server was offline were not checked. Every other server that runs now or later discards its \
             data and rejoins this server.",
            known.join(", ")
        ),
        _ => format!(
            "OTHER SERVERS ARE RUNNING: {}. The cluster may be healthy. They will discard their current data and \
             rejoin this server.\nTo repair only this server, do not continue: remove it with `rk member remove` on \
             another server, and let it join again.",
            running.join(", ")
        ),
    }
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
        std::fs::remove_file(&target).with_context(|| format!("cannot remove {}", target.display()))?;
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

fn metadata(manifest: &Manifest, file: &Path) -> anyhow::Result<SnapshotMetadata> {
    SnapshotMetadata::from_manifest(manifest)
        .with_context(|| format!("{} has invalid snapshot metadata", file.display()))
}

/// Verifies a snapshot and its token, and changes nothing. Returns whether `data_dir` belongs to the snapshot's
/// cluster. Blocking.
pub(crate) fn verify(data_dir: &Path, file: &Path, token: &str) -> anyhow::Result<bool> {
    let about = metadata(&archive::verify(file)?, file)?;
    keys::unseal(&about.keys, token, &about.ca)?;
    // A damaged CA certificate must not prevent the restore that replaces it.
    let own = keys::ca_hash(data_dir).ok().flatten();
    Ok(own.is_some_and(|own| own == about.ca || keys::is_previous_ca(data_dir, &about.ca).unwrap_or(false)))
}

/// Restores a snapshot without printing anything. It can be repeated after an interruption. Blocking.
pub(crate) fn apply(data_dir: &Path, node: &str, file: &Path, token: &str) -> anyhow::Result<()> {
    restore(data_dir, node, file, Some(token)).map(drop)
}

fn restore(data_dir: &Path, node: &str, file: &Path, token: Option<&str>) -> anyhow::Result<RestoreReport> {
    let about = metadata(&archive::verify(file)?, file)?;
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
    durable::remove_file(&local_state::removed_path(data_dir))
        .context("cannot delete the marker file server/removed")?;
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_warning_names_the_running_servers() {
        let known = ["10.0.0.2:6443".to_owned(), "10.0.0.3:6443".to_owned()];
        assert_eq!(describe_other_servers(&[], &[]), "");
        assert!(describe_other_servers(&known, &[]).contains("(10.0.0.2:6443, 10.0.0.3:6443) do not respond"));
        assert!(describe_other_servers(&known, &["10.0.0.3:6443"]).contains("ARE RUNNING: 10.0.0.3:6443. "));
    }
}
