//! `rk backup create`: stages the cluster state, saves each volume, and then saves the staged state.

use super::archive::{Archiver, Failure, Files};
use super::catalog::{self, CLUSTER_TAG, DUE_TAG, PARTIAL_TAG, RUN_TAG};
use super::cluster_files::{ClusterFiles, ServerInputs};
use super::export::{self, Exported, staged};
use super::manifest::{self, Manifest, VolumeRecord};
use super::session::{Access, Target};
use super::status::{self, Status};
use super::volume_backup::{Nodes, Records, VolumeBackup};
use super::volume_status::{self, VolumeStatus};
use super::{RepositoryOptions, blocking, cluster_id, first_use};
use crate::snapshot::save_api;
use crate::volumes::Cluster;
use crate::volumes::inventory::{Listed, Support};
use anyhow::{Context, anyhow, bail, ensure};
use host::terminal::format_size;
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp, Zoned};
use membership::members::tokens::{node_token_path, server_token_path};
use nix::fcntl::{Flock, FlockArg};
use rustic_core::repofile::SnapshotFile;
use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::runtime::Handle;

/// Holds the cluster state during a backup.
const STAGING_DIR: &str = "server/backup-staging";
/// The part of the error by which the schedule recognizes a partial backup.
pub(super) const IS_PARTIAL: &str = "is partial:";

#[derive(Debug)]
pub struct CreateOptions {
    pub repository: RepositoryOptions,
    pub data_dir: PathBuf,
    pub config: PathBuf,
    pub node_name: Option<String>,
    /// The time limit for the volumes of one namespace, including their hooks.
    pub volume_timeout: Duration,
    /// Whether the server started this backup. It then records failures itself.
    pub scheduled: bool,
}

/// Creates a backup, and records the result in the status ConfigMap. A partial backup is an error.
pub async fn create(options: CreateOptions) -> anyhow::Result<()> {
    let CreateOptions { repository, data_dir, config, node_name, volume_timeout, scheduled } = options;
    let kubeconfig = repository.kubeconfig.clone();
    let target = Target::resolve(repository).await?;
    host::startup_requirements::require_root("rk backup create")?;
    let data_dir = host::paths::real_path(&data_dir)?;
    let server = host::machine_name::for_command(&data_dir, node_name)?;
    let token = read_token(&data_dir)?;
    membership::kubeconfig::ensure_local(&kubeconfig, &data_dir)?;
    let cluster = Cluster::connect(&kubeconfig)?;
    let id = cluster_id(cluster.client()).await.context("a backup needs a running server")?;
    let staging = Staging::create(&data_dir)?;
    // When memory runs out, the kernel should end this process and not the server, whose score it inherits.
    if let Err(error) = fs::write("/proc/self/oom_score_adj", "1000") {
        tracing::debug!(%error, "cannot raise the OOM score");
    }
    let inputs = ServerInputs::load(&data_dir)?;
    let inputs = inputs.unwrap_or(ServerInputs { config: std::path::absolute(config)?, ..ServerInputs::default() });
    let (location, client, started) = (target.location().to_owned(), cluster.client().clone(), Timestamp::now());
    let status = if scheduled { status::update(&client, &|_| {}).await? } else { Status::default() };
    let run = Run {
        cluster,
        id,
        server,
        data_dir,
        kubeconfig,
        inputs,
        token,
        staging: staging.path.clone(),
        volume_timeout,
        scheduled,
        due: status.current_due_time(started, &TimeZone::system()),
    };
    let result = target.interruptible().run(Box::pin(run.run(target))).await;
    drop(staging);
    let (result, volumes) = match result {
        Ok(Outcome { id, problem: None, volumes }) => (Ok(id), Some(volumes)),
        Ok(Outcome { id, problem: Some(problem), volumes }) => {
            (Err(anyhow!("backup {} {IS_PARTIAL} {problem}", id.get(..8).unwrap_or(&id))), Some(volumes))
        }
        Err(error) => (Err(error), None),
    };
    let outcome = result.as_ref().map_err(|error| client::format_error(&**error));
    let (now, zone) = (Timestamp::now(), TimeZone::system());
    let change = |status: &mut Status| {
        if let Some(volumes) = volumes.as_ref().filter(|_| status.describes(&location)) {
            volume_status::set(status, volumes);
        }
        match &outcome {
            Ok(id) => status.succeed(&location, id, started, now, &zone),
            Err(_) if scheduled => {}
            Err(message) => status.fail(&location, message, now),
        }
    };
    if let Err(error) = status::update(&client, &change).await {
        eprintln!("Warning: cannot record the result in the cluster: {}", client::format_error(&*error));
    }
    result.map(drop)
}

/// A backup that was written.
pub(super) struct Outcome {
    pub(super) id: String,
    /// Why it is partial.
    pub(super) problem: Option<String>,
    pub(super) volumes: Vec<VolumeStatus>,
}

/// Says which volumes are missing, if any are.
fn problem(records: &[VolumeRecord]) -> Option<String> {
    let missing: Vec<_> = records.iter().filter(|record| record.snapshot.is_none()).collect();
    let VolumeRecord { name, node, error, .. } = missing.first()?;
    let place = if node.is_empty() { String::new() } else { format!(" on node {node}") };
    let error = error.as_deref().unwrap_or_default();
    Some(format!("{} of {} volumes are missing. {name}{place}: {error}", missing.len(), records.len()))
}

fn read_token(data_dir: &Path) -> anyhow::Result<String> {
    // Versions without a server token have only the node token.
    for path in [server_token_path(data_dir), node_token_path(data_dir)] {
        if let Some(token) = pki::files::read_if_present(&path)? {
            return Ok(token);
        }
    }
    bail!("{} is not a server's data directory: run this command on a server, or pass --data-dir", data_dir.display())
}

/// The staging directory. Its lock allows one backup at a time on a server.
struct Staging {
    path: PathBuf,
    _lock: Flock<File>,
}

impl Staging {
    fn create(data_dir: &Path) -> anyhow::Result<Self> {
        let path = data_dir.join(STAGING_DIR);
        host::startup_requirements::create_private_dir(&path)?;
        let directory = File::open(&path).with_context(|| format!("cannot open {}", path.display()))?;
        let lock = Flock::lock(directory, FlockArg::LockExclusiveNonblock).map_err(|(_, errno)| match errno {
            nix::errno::Errno::EWOULDBLOCK => anyhow!("another backup is running on this server: wait until it ends"),
            errno => anyhow!("cannot lock {}: {errno}", path.display()),
        })?;
        let staging = Self { path, _lock: lock };
        staging.clear()?;
        host::startup_requirements::create_private_dir(&staged(&staging.path, manifest::ROOT))?;
        Ok(staging)
    }

    fn clear(&self) -> anyhow::Result<()> {
        let path = staged(&self.path, manifest::ROOT);
        match fs::remove_dir_all(&path) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
            removed => removed.with_context(|| format!("cannot remove {}", path.display())),
        }
    }
}

impl Drop for Staging {
    fn drop(&mut self) {
        if let Err(error) = self.clear() {
            eprintln!("Warning: {error:#}");
        }
    }
}

/// The snapshot that all snapshots of this backup start from.
pub(super) fn template(archiver: &Archiver, cluster: &str, server: &str, now: Zoned) -> SnapshotFile {
    let mut snapshot = SnapshotFile {
        time: now,
        hostname: server.to_owned(),
        program_version: format!("rk {}", env!("CARGO_PKG_VERSION")),
        ..SnapshotFile::default()
    };
    // Retention and `latest` go by time, so a new backup must be the newest even if the clock is wrong.
    let newest = archiver.session.catalog.backups().into_iter().find(|backup| backup.cluster == cluster);
    if let Some(newest) = newest.filter(|newest| newest.time >= snapshot.time.timestamp()) {
        eprintln!("Warning: backup {} is dated {:.0}, which is in the future.", newest.short_id(), newest.time);
        let time = newest.time.checked_add(SignedDuration::from_secs(1)).unwrap_or(newest.time);
        snapshot.time = time.to_zoned(snapshot.time.time_zone().clone());
    }
    snapshot.tags.add(format!("{CLUSTER_TAG}{cluster}"));
    snapshot.tags.add(format!("{RUN_TAG}{}", &rustic_core::Id::random().to_hex()[..16]));
    snapshot
}

/// Saves the `/cluster` snapshot, which makes the backup exist.
pub(super) fn finish(
    archiver: &mut Archiver,
    mut snapshot: SnapshotFile,
    records: &Records,
    files: Files,
) -> anyhow::Result<Outcome> {
    let (problem, time) = (problem(&records.volumes), snapshot.time.timestamp());
    let (cluster, _) = catalog::owner(&snapshot).unwrap_or_default();
    let earlier = archiver.repository()?.earlier_copies(cluster, records.volumes.iter().chain(&records.unsupported));
    let earlier = earlier.inspect_err(|error| eprintln!("Warning: cannot find the volumes' earlier copies: {error:#}"));
    if problem.is_some() {
        snapshot.tags.add(PARTIAL_TAG.to_owned());
    }
    let saved = archiver.archive(snapshot, Path::new(manifest::ROOT), None, files).map_err(Failure::into_error)?;
    let id = archiver.commit()?;
    if problem.is_none() {
        let bytes: u64 = records.volumes.iter().map(|record| record.bytes).sum();
        let bytes = bytes + saved.summary.map_or(0, |summary| summary.total_bytes_processed);
        let (count, size, added) = (records.volumes.len(), format_size(bytes), format_size(archiver.added_bytes));
        println!("Backup {id} is complete. Volumes: {count}. Size: {size}. Added to the repository: {added}.");
    }
    let id = catalog::hex(id);
    Ok(Outcome { volumes: volume_status::after_backup(records, &id, time, &earlier.unwrap_or_default()), id, problem })
}

/// One backup.
struct Run {
    cluster: Cluster,
    /// The cluster ID.
    id: String,
    server: String,
    data_dir: PathBuf,
    kubeconfig: PathBuf,
    inputs: ServerInputs,
    token: String,
    staging: PathBuf,
    volume_timeout: Duration,
    scheduled: bool,
    /// When this scheduled backup was due.
    due: Option<Timestamp>,
}

impl Run {
    async fn run(self, target: Target) -> anyhow::Result<Outcome> {
        let (client, location) = (self.cluster.client(), target.location().to_owned());
        let directory = target.directory().map(Path::to_owned);
        let is_known = first_use::is_known(client, &self.data_dir, &location).await?;
        if let Some(directory) = directory.as_deref().filter(|_| self.scheduled && !is_known)
            && !directory.join(super::store::CONFIG).exists()
        {
            transfer::ensure_mounted(directory).with_context(|| format!("there is no repository at {location}"))?;
        }
        let access = if self.scheduled && is_known { Access::Append } else { Access::Create };
        // Both take a while, because they derive a key from a password.
        let (archiver, state) = tokio::join!(blocking(move || Archiver::new(target.open(access)?)), self.stage());
        let archiver = archiver?;
        first_use::remember(client, &self.data_dir, &location).await?;
        let (mut volumes, exported) = state?;
        let device = |path: &Path| fs::metadata(path).map(|metadata| metadata.dev()).ok();
        if !is_known && directory.as_deref().is_some_and(|directory| device(directory) == device(&self.data_dir)) {
            eprintln!("Warning: the repository is on the same disk as the cluster. Copy it to another place.");
        }
        // Each backup would otherwise contain all earlier ones.
        for Listed { volume, support } in volumes.iter_mut().filter(|item| item.volume.node == self.server) {
            if directory.as_ref().is_some_and(|directory| directory.starts_with(&volume.path)) {
                *support = Support::Unsupported("it contains the backup repository");
            }
        }
        let runtime = Handle::current();
        blocking(move || self.save(archiver, volumes, exported, directory, &runtime)).await
    }

    /// Writes the datastore snapshot, the token and the objects to the staging directory, and lists the volumes.
    async fn stage(&self) -> anyhow::Result<(Vec<Listed>, Exported)> {
        let directory = staged(&self.staging, manifest::ROOT);
        let (saved, exported) = tokio::join!(
            Box::pin(save_api::save_in(&self.kubeconfig, &directory)),
            Box::pin(export::run(self.cluster.client(), &self.staging))
        );
        fs::rename(saved?, staged(&self.staging, manifest::DATASTORE))
            .context("cannot rename the datastore snapshot")?;
        ensure!(read_token(&self.data_dir)? == self.token, "the server token was rotated during the backup: try again");
        pki::files::write_private(&staged(&self.staging, manifest::TOKEN), self.token.as_bytes())?;
        // The volumes come last, so that none gets its directory unnoticed before the datastore snapshot.
        let (exported, mut volumes) = (exported?, self.cluster.inventory().await?);
        volumes.retain(|item| exported.volumes.contains(&item.volume.name));
        Ok((volumes, exported))
    }

    /// Saves the volumes and then the cluster state. Blocking.
    fn save(
        self,
        mut archiver: Archiver,
        volumes: Vec<Listed>,
        exported: Exported,
        repository: Option<PathBuf>,
        runtime: &Handle,
    ) -> anyhow::Result<Outcome> {
        let mut snapshot = template(&archiver, &self.id, &self.server, Zoned::now());
        if let Some(due) = self.due {
            snapshot.tags.add(format!("{DUE_TAG}{due:.0}"));
        }
        let backup = VolumeBackup {
            source: &Nodes { cluster: &self.cluster, runtime },
            cluster: &self.id,
            template: &snapshot,
            timeout: self.volume_timeout,
            // The server logs the output of a scheduled backup.
            prints_hook_output: !self.scheduled,
        };
        let records = backup.run(&mut archiver, volumes)?;
        let files = self.cluster_files(&records, exported, repository)?;
        finish(&mut archiver, snapshot, &records, files)
    }

    /// Writes the manifest, and returns the files of the `/cluster` snapshot.
    fn cluster_files(
        &self,
        records: &Records,
        exported: Exported,
        repository: Option<PathBuf>,
    ) -> anyhow::Result<Files> {
        let manifest = Manifest {
            format: manifest::FORMAT,
            rk_version: env!("CARGO_PKG_VERSION").to_owned(),
            cluster: self.id.clone(),
            server: self.server.clone(),
            data_dir: self.data_dir.clone(),
            config_file: Some(self.inputs.config.clone()).filter(|path| path.exists()),
            server_arguments: self.inputs.arguments.clone(),
            namespaces: exported.namespaces.into_iter().collect(),
            unlisted: exported.unlisted,
            volumes: records.volumes.clone(),
            unsupported: records.unsupported.clone(),
        };
        pki::files::write_private(&staged(&self.staging, manifest::MANIFEST), &serde_json::to_vec_pretty(&manifest)?)?;
        // The server writes its kubeconfig at startup.
        let kubeconfig = [self.kubeconfig.clone(), self.kubeconfig.with_added_extension("local-server")];
        let excluded: Vec<_> = kubeconfig.into_iter().chain(repository).chain([self.data_dir.clone()]).collect();
        Ok(ClusterFiles::collect(&self.staging, &self.data_dir, &self.inputs, &excluded)?.into_files())
    }
}
