//! `rk backup create`: stages the cluster state, saves each volume, and then saves the staged state.

use super::archive::{Archiver, Failure, Files};
use super::catalog::{self, CLUSTER_TAG, PARTIAL_TAG, RUN_TAG};
use super::cluster_files::{ClusterFiles, ServerInputs};
use super::export::{self, Exported, staged};
use super::manifest::{self, Manifest, VolumeRecord};
use super::session::{Access, Target};
use super::{RepositoryOptions, blocking, cluster_id, status};
use crate::snapshot::save_api;
use crate::volumes::{Cluster, Volume};
use anyhow::{Context, anyhow, bail, ensure};
use host::terminal::{format_size, sanitize_line};
use jiff::{SignedDuration, Timestamp};
use membership::members::tokens::{node_token_path, server_token_path};
use nix::fcntl::{Flock, FlockArg};
use rustic_core::repofile::SnapshotFile;
use std::fs::{self, File};
use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use tokio::runtime::Handle;

/// Holds the cluster state during a backup.
const STAGING_DIR: &str = "server/backup-staging";
/// Names the repository of the last backup from this server.
const LAST_REPOSITORY_FILE: &str = "server/backup-repository";
/// The part of the error by which the schedule recognizes a partial backup.
pub(super) const IS_PARTIAL: &str = "is partial:";

#[derive(Debug)]
pub struct CreateOptions {
    pub repository: RepositoryOptions,
    pub data_dir: PathBuf,
    pub config: PathBuf,
    pub node_name: Option<String>,
    /// The time limit for reading one volume.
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
    };
    let result = target.interruptible().run(Box::pin(run.run(target))).await;
    drop(staging);
    let recorded = match &result {
        Ok(id) => status::record_success(&client, &location, id, started).await,
        Err(_) if scheduled => Ok(()),
        Err(error) => status::record_failure(&client, &location, &client::format_error(&**error)).await,
    };
    if let Err(error) = recorded {
        eprintln!("Warning: cannot record the result in the cluster: {}", client::format_error(&*error));
    }
    result.map(drop)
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
        let directory = File::open(&path).with_context(|| format!("open {}", path.display()))?;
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
            removed => removed.with_context(|| format!("remove {}", path.display())),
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
}

impl Run {
    /// Returns the ID of the backup.
    async fn run(self, target: Target) -> anyhow::Result<String> {
        let (marker, location) = (self.data_dir.join(LAST_REPOSITORY_FILE), target.location().to_owned());
        // If a repository has disappeared, its disk is probably not mounted. A new one would fill the root disk.
        let is_known = fs::read_to_string(&marker).is_ok_and(|last| last == location);
        let access = if self.scheduled && is_known { Access::Append } else { Access::Create };
        let directory = target.directory().map(Path::to_owned);
        // Both take a while, because they derive a key from a password.
        let (archiver, state) = tokio::join!(blocking(move || Archiver::new(target.open(access)?)), self.stage());
        let (archiver, (volumes, exported)) = (archiver?, state?);
        if !is_known {
            durable::replace(&marker, location.as_bytes()).with_context(|| format!("write {}", marker.display()))?;
            let device = |path: &Path| fs::metadata(path).map(|metadata| metadata.dev()).ok();
            if directory.as_deref().is_some_and(|directory| device(directory) == device(&self.data_dir)) {
                eprintln!("Warning: the repository is on the same disk as the cluster. Copy it to another place.");
            }
        }
        let runtime = Handle::current();
        blocking(move || self.save(archiver, &volumes, exported, directory, &runtime)).await
    }

    /// Writes the datastore snapshot, the token and the objects to the staging directory, and lists the volumes.
    async fn stage(&self) -> anyhow::Result<(Vec<Volume>, Exported)> {
        let directory = staged(&self.staging, manifest::ROOT);
        let (saved, exported) = tokio::join!(
            Box::pin(save_api::save_in(&self.kubeconfig, &directory)),
            Box::pin(export::run(self.cluster.client(), &self.staging))
        );
        fs::rename(saved?, staged(&self.staging, manifest::DATASTORE)).context("rename the datastore snapshot")?;
        ensure!(read_token(&self.data_dir)? == self.token, "the server token was rotated during the backup: try again");
        pki::files::write_private(&staged(&self.staging, manifest::TOKEN), self.token.as_bytes())?;
        // The volumes come last, so that none gets its directory unnoticed before the datastore snapshot.
        let (exported, mut volumes) = (exported?, self.cluster.list().await?);
        volumes.retain(|volume| exported.volumes.contains(&volume.name));
        Ok((volumes, exported))
    }

    /// The snapshot that all snapshots of this backup start from.
    fn template(&self, archiver: &Archiver) -> SnapshotFile {
        let mut snapshot = SnapshotFile {
            hostname: self.server.clone(),
            program_version: format!("rk {}", env!("CARGO_PKG_VERSION")),
            ..SnapshotFile::default()
        };
        // Retention and `latest` go by time, so a new backup must be the newest even if the clock is wrong.
        let newest = archiver.session.catalog.backups().into_iter().find(|backup| backup.cluster == self.id);
        if let Some(newest) = newest.filter(|newest| newest.time >= snapshot.time.timestamp()) {
            eprintln!("Warning: backup {} is dated {:.0}, which is in the future.", newest.short_id(), newest.time);
            let time = newest.time.checked_add(SignedDuration::from_secs(1)).unwrap_or(newest.time);
            snapshot.time = time.to_zoned(snapshot.time.time_zone().clone());
        }
        snapshot.tags.add(format!("{CLUSTER_TAG}{}", self.id));
        snapshot.tags.add(format!("{RUN_TAG}{}", &rustic_core::Id::random().to_hex()[..16]));
        snapshot
    }

    /// Saves the volumes and then the cluster state. Blocking.
    fn save(
        self,
        mut archiver: Archiver,
        volumes: &[Volume],
        exported: Exported,
        repository: Option<PathBuf>,
        runtime: &Handle,
    ) -> anyhow::Result<String> {
        let mut snapshot = self.template(&archiver);
        let mut records = Vec::new();
        for volume in volumes.iter().filter(|volume| volume.created) {
            records.extend(self.save_volume(&mut archiver, &snapshot, volume, runtime)?);
        }
        let others = exported.volumes.iter().filter(|name| volumes.iter().all(|volume| volume.name != **name)).count();
        if others > 0 {
            println!("PersistentVolumes whose data is not saved, because they are not local volumes: {others}");
        }
        let (saved, missing): (Vec<_>, Vec<_>) = records.iter().partition(|record| record.snapshot.is_some());
        let problem = missing.first().map(|first| {
            let (node, error) = (&first.node, first.error.as_deref().unwrap_or_default());
            format!(
                "{} of {} volumes are missing. {} on node {node}: {error}",
                missing.len(),
                records.len(),
                first.name
            )
        });
        let (count, bytes) = (saved.len(), saved.iter().map(|record| record.bytes).sum::<u64>());
        if problem.is_some() {
            snapshot.tags.add(PARTIAL_TAG.to_owned());
        }
        archiver.deadline = None;
        let files = self.cluster_files(records, exported, repository)?;
        let saved = archiver.archive(snapshot, Path::new(manifest::ROOT), None, files).map_err(Failure::into_error)?;
        let id = archiver.commit()?;
        if let Some(problem) = problem {
            bail!("backup {id} {IS_PARTIAL} {problem}");
        }
        let bytes = bytes + saved.summary.map_or(0, |summary| summary.total_bytes_processed);
        let (size, added) = (format_size(bytes), format_size(archiver.added_bytes));
        println!("Backup {id} is complete. Volumes: {count}. Size: {size}. Added to the repository: {added}.");
        Ok(catalog::hex(id))
    }

    /// Writes the manifest, and returns the files of the `/cluster` snapshot.
    fn cluster_files(
        &self,
        volumes: Vec<VolumeRecord>,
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
            volumes,
            unsupported: Vec::new(),
        };
        pki::files::write_private(&staged(&self.staging, manifest::MANIFEST), &serde_json::to_vec_pretty(&manifest)?)?;
        // The server writes its kubeconfig at startup.
        let kubeconfig = [self.kubeconfig.clone(), self.kubeconfig.with_added_extension("local-server")];
        let excluded: Vec<_> = kubeconfig.into_iter().chain(repository).chain([self.data_dir.clone()]).collect();
        Ok(ClusterFiles::collect(&self.staging, &self.data_dir, &self.inputs, &excluded)?.into_files())
    }

    /// Saves one volume. A volume that cannot be read gives a record with an error, and one that was deleted in the
    /// meantime gives none. Only a repository error is an error.
    fn save_volume(
        &self,
        archiver: &mut Archiver,
        template: &SnapshotFile,
        volume: &Volume,
        runtime: &Handle,
    ) -> anyhow::Result<Option<VolumeRecord>> {
        let (namespace, claim) = volume.claim.clone().unzip();
        let (name, node) = (volume.name.clone(), volume.node.clone());
        let mut record = VolumeRecord { name, node, namespace, claim, ..VolumeRecord::default() };
        let label = sanitize_line(&format!("Volume {volume} on {}", volume.node));
        let before = archiver.added_bytes;
        match self.read_volume(archiver, template, volume, &record.path(), runtime) {
            Ok(snapshot) => {
                let summary = snapshot.summary.unwrap_or_default();
                (record.files, record.bytes) = (summary.total_files_processed, summary.total_bytes_processed);
                record.snapshot = Some(catalog::hex(archiver.commit()?));
                let (size, added) = (format_size(record.bytes), format_size(archiver.added_bytes - before));
                println!("{label}: {} files, {size}, {added} added", record.files);
            }
            Err(Failure::Repository(error)) => return Err(error),
            Err(Failure::Source(error)) => {
                archiver.session.backend.discard();
                let current = runtime.block_on(self.cluster.list());
                if current.is_ok_and(|current| current.iter().all(|other| other.name != volume.name)) {
                    println!("{label}: deleted during the backup");
                    return Ok(None);
                }
                let error = sanitize_line(&client::format_error(&*error));
                eprintln!("{label}: not saved: {error}");
                record.error = Some(error);
            }
        }
        Ok(Some(record))
    }

    /// Reads the volume while its pods run, and then reads the files that have changed in their settled state.
    fn read_volume(
        &self,
        archiver: &mut Archiver,
        template: &SnapshotFile,
        volume: &Volume,
        root: &Path,
        runtime: &Handle,
    ) -> Result<SnapshotFile, Failure> {
        if let Some(reason) = &volume.maintenance {
            return Err(Failure::Source(anyhow!("the volume is being moved or restored ({reason})")));
        }
        archiver.deadline = Instant::now().checked_add(self.volume_timeout);
        let added_before = archiver.added_bytes;
        let reader = runtime.block_on(self.cluster.reader(volume)).map_err(Failure::Source)?;
        let pass = |archiver: &mut Archiver, parent| {
            let opener = reader.clone();
            let files = reader.entries().map(move |entry| {
                entry.map(|entry| {
                    let content: Box<dyn Read + Send> = Box::new(opener.open(&entry));
                    (entry, content)
                })
            });
            let snapshot = archiver.archive(template.clone(), root, parent, Box::new(files))?;
            reader.check().map(|()| snapshot).map_err(|error| Failure::Source(error.into()))
        };
        let parent = archiver.session.catalog.parent(&self.id, &root.to_string_lossy());
        let first = pass(archiver, parent)?;
        let settled = reader.settle().map_err(|error| Failure::Source(error.into()))?;
        let snapshot = if settled.changed { pass(archiver, Some(first.id))? } else { first };
        if archiver.added_bytes > added_before {
            archiver.check(&snapshot)?;
        }
        Ok(snapshot)
    }
}
