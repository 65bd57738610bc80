//! `rk backup list`, `verify`, `prune` and `delete`.

use super::backend::from_rustic;
use super::catalog::Backup;
use super::retention::{Plan, Retention};
use super::session::{Access, Opened, Session, Target};
use super::status::{self, Status};
use super::store::Full;
use super::trim::{self, Trim};
use super::{Repository, RepositoryOptions, ambiguous_blobs, blocking, cluster_id, volume_status};
use crate::snapshot::options::Output;
use crate::volumes::{Cluster, Volume};
use anyhow::{Context, ensure};
use host::terminal::{confirm, format_size, format_table, sanitize_line};
use jiff::Timestamp;
use jiff::tz::TimeZone;
use rustic_core::repofile::SnapshotId;
use rustic_core::{CheckOptions, LimitOption};
use std::collections::{BTreeSet, HashSet};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// How many problems `verify` prints.
const MAX_PROBLEMS: usize = 20;
/// How long `verify` and `delete` wait for the cluster, which they can do without.
const CLUSTER_ID_TIMEOUT: Duration = Duration::from_secs(10);

/// Lists the backups of all clusters in the repository.
pub async fn list(options: RepositoryOptions, output: Output) -> anyhow::Result<()> {
    let target = Target::resolve(options).await?;
    let session = blocking(move || target.open(Access::List)).await?;
    let backups = session.catalog.backups();
    match output {
        Output::Table => print!("{}", table(&backups)),
        Output::Json => println!("{}", serde_json::to_string_pretty(&backups)?),
    }
    session.catalog.ensure_readable()
}

fn table(backups: &[Backup]) -> String {
    let header = ["ID", "CREATED", "CLUSTER", "SERVER", "VOLUMES", "SIZE", "STATUS"].map(str::to_owned);
    let rows = backups.iter().map(|backup| {
        [
            backup.short_id().to_owned(),
            format!("{:.0}", backup.time),
            backup.cluster.chars().take(8).collect(),
            backup.server.clone(),
            backup.volumes.to_string(),
            format_size(backup.bytes),
            match (backup.trimmed, backup.partial) {
                (true, _) => "trimmed",
                (false, true) => "partial",
                (false, false) => "complete",
            }
            .to_owned(),
        ]
    });
    format_table(&std::iter::once(header).chain(rows).collect::<Vec<_>>())
}

async fn local_cluster(kubeconfig: &Path) -> anyhow::Result<String> {
    cluster_id(Cluster::connect(kubeconfig)?.client()).await
}

/// The ID of the local cluster, if `latest` is among the `ids` and a server is running.
pub(crate) async fn cluster_of_latest(ids: &[String], kubeconfig: &Path) -> Option<String> {
    ids.iter().find(|id| *id == "latest")?;
    tokio::time::timeout(CLUSTER_ID_TIMEOUT, Box::pin(local_cluster(kubeconfig))).await.ok()?.ok()
}

/// Changes the status ConfigMap if a server is running. The command may run on any machine, so a failure is normal.
async fn update_local_status(kubeconfig: &Path, change: &(dyn Fn(&mut Status) + Sync)) {
    let update = async { status::update(Cluster::connect(kubeconfig)?.client(), change).await };
    if let Err(error) =
        tokio::time::timeout(CLUSTER_ID_TIMEOUT, Box::pin(update)).await.unwrap_or_else(|late| Err(late.into()))
    {
        tracing::debug!(error = format!("{error:#}"), "cannot update the backup status");
    }
}

/// Checks the named backups, or all of them. With `read_data`, it also reads and authenticates their data.
pub async fn verify(options: RepositoryOptions, ids: Vec<String>, read_data: bool) -> anyhow::Result<()> {
    let cluster = cluster_of_latest(&ids, &options.kubeconfig).await;
    let (kubeconfig, is_full) = (options.kubeconfig.clone(), read_data && ids.is_empty());
    let target = Target::resolve(options).await?;
    let (interruptible, location) = (target.interruptible(), target.location().to_owned());
    let work = move || {
        let repository = Repository::load(Arc::new(target.open(Access::Read)?))?;
        let named = ids.iter().map(|id| repository.find(id, cluster.as_deref()));
        let backups = if ids.is_empty() { repository.backups()? } else { named.collect::<anyhow::Result<_>>()? };
        ensure!(!backups.is_empty(), "there are no backups in the repository {}", repository.location());
        check(repository, &backups, read_data)
    };
    interruptible.run(blocking(work)).await?;
    if is_full {
        update_local_status(&kubeconfig, &|status| status.verify(&location, None, Timestamp::now())).await;
    }
    Ok(())
}

pub(super) fn check(repository: Repository, backups: &[Backup], read_data: bool) -> anyhow::Result<()> {
    let (session, mut problems, mut trees) = (repository.session.clone(), Vec::new(), Vec::new());
    for backup in backups {
        let mut inspect = || {
            trees.push(session.catalog.snapshot(&backup.id)?.tree);
            for volume in repository.manifest(backup)?.volumes.into_iter().filter(|volume| !volume.expired) {
                let Some(snapshot) = &volume.snapshot else {
                    println!("Backup {} is partial: it lacks {}.", backup.short_id(), sanitize_line(&volume.name));
                    continue;
                };
                let root = repository.walk(snapshot, &volume.path()).and_then(|mut entries| entries.next().transpose());
                root.with_context(|| format!("volume {}", volume.name))?;
                trees.push(session.catalog.snapshot(snapshot)?.tree);
            }
            anyhow::Ok(())
        };
        problems.extend(inspect().err().map(|error| format!("backup {}: {error:#}", backup.short_id())));
    }
    // The check loads its own index.
    drop(repository);
    let options = CheckOptions::default().read_data(read_data);
    let results = session.connect()?.check_with_trees(options, trees).map_err(from_rustic)?;
    // The type of the level is not exported. Warnings are about unused files, which are harmless.
    let errors = results.0.iter().filter(|(level, _)| format!("{level:?}") != "Warn");
    let count = problems.len() + errors.clone().count();
    let errors = errors.map(|(_, error)| from_rustic(error).to_string());
    problems.into_iter().chain(errors).take(MAX_PROBLEMS).for_each(|problem| eprintln!("{}", sanitize_line(&problem)));
    ensure!(
        count == 0,
        "the repository {} is damaged or unreadable (problems: {count}). If this persists, create a backup in a new \
         repository",
        session.location()
    );
    let scope = if read_data { "All their data was read" } else { "Their file contents were not read" };
    println!("No errors found. Backups checked: {}. {scope}.", backups.len());
    Ok(())
}

#[derive(Debug)]
pub struct PruneOptions {
    pub keep: Retention,
    /// A prefix of a cluster ID. The default is the local cluster.
    pub cluster: Option<String>,
    pub dry_run: bool,
    pub yes: bool,
}

/// Deletes the backups of one cluster that the retention policy does not keep, and frees unused data.
pub async fn prune(repository: RepositoryOptions, options: PruneOptions) -> anyhow::Result<()> {
    let PruneOptions { keep, cluster, dry_run, yes } = options;
    let kubeconfig = repository.kubeconfig.clone();
    let target = Target::resolve(repository).await?;
    let (local, existing) = match cluster {
        Some(_) => Default::default(),
        None => Box::pin(local_volumes(&kubeconfig))
            .await
            .context("cannot identify the local cluster; without a running server, pass --cluster")?,
    };
    let interruptible = target.interruptible();
    let work = move || {
        let session = Arc::new(target.open(if dry_run { Access::Read } else { Access::Delete })?);
        session.catalog.ensure_readable()?;
        let cluster = cluster.map_or(Ok(local), |prefix| cluster_with_prefix(&session.catalog.backups(), &prefix))?;
        let Plan { expired, kept_for_volumes } = plan(&session, &keep, &cluster, &existing, &TimeZone::system())?;
        for (id, kept) in &kept_for_volumes {
            println!("Keeping backup {} for the volume {}.", id.get(..8).unwrap_or(id), sanitize_line(&kept.label));
        }
        let trims = trim::plan(&session.catalog, &kept_for_volumes);
        if dry_run {
            print!("The retention {keep} would delete these backups:\n{}{}", table(&expired), trim_note(&trims));
            return Ok(());
        }
        confirm_and_remove(&session, &expired, &trims, &BTreeSet::from([cluster.as_str()]), yes)
    };
    interruptible.run(blocking(work)).await
}

/// The ID and the volumes of the local cluster.
async fn local_volumes(kubeconfig: &Path) -> anyhow::Result<(String, Vec<Volume>)> {
    let cluster = Cluster::connect(kubeconfig)?;
    let id = cluster_id(cluster.client()).await?;
    Ok((id, cluster.inventory().await?.into_iter().map(|listed| listed.volume).collect()))
}

/// Applies a retention policy to the manifests of a cluster. It frees the index before it returns.
pub(super) fn plan(
    session: &Arc<Session>,
    keep: &Retention,
    cluster: &str,
    existing: &[Volume],
    zone: &TimeZone,
) -> anyhow::Result<Plan> {
    let repository = Repository::load(session.clone())?;
    let plan = keep.plan(&mut repository.history(cluster)?, existing, zone);
    plan.context("nothing was deleted; if a backup is damaged, remove it with `rk backup delete`")
}

fn cluster_with_prefix(backups: &[Backup], prefix: &str) -> anyhow::Result<String> {
    let clusters = backups.iter().map(|backup| &backup.cluster);
    let mut clusters: BTreeSet<_> = clusters.filter(|cluster| cluster.starts_with(prefix)).collect();
    let found = clusters.pop_first().filter(|_| clusters.is_empty() && !prefix.is_empty()).cloned();
    found.with_context(|| format!("--cluster {prefix:?} must match exactly one cluster of `rk backup list`"))
}

/// Deletes the named backups, and frees unused data.
pub async fn delete(options: RepositoryOptions, ids: Vec<String>, yes: bool) -> anyhow::Result<()> {
    ensure!(ids.iter().all(|id| id != "latest"), "pass the ID of the backup to delete: see `rk backup list`");
    let kubeconfig = options.kubeconfig.clone();
    let target = Target::resolve(options).await?;
    let interruptible = target.interruptible();
    let work = move || {
        let session = target.open(Access::Delete)?;
        session.catalog.ensure_readable()?;
        let mut backups = ids.iter().map(|id| session.catalog.find(id, None)).collect::<anyhow::Result<Vec<_>>>()?;
        let mut seen = HashSet::new();
        backups.retain(|backup| seen.insert(backup.id.clone()));
        confirm_and_remove(
            &session,
            &backups,
            &[],
            &backups.iter().map(|backup| backup.cluster.as_str()).collect(),
            yes,
        )?;
        Ok(backups)
    };
    let deleted = interruptible.run(blocking(work)).await?;
    update_local_status(&kubeconfig, &|status| volume_status::forget(status, &deleted)).await;
    Ok(())
}

/// A line that names the backups that lose volumes, if there are any.
fn trim_note(trims: &[Trim]) -> String {
    if trims.is_empty() {
        return String::new();
    }
    let ids: Vec<_> = trims.iter().map(|trim| trim.backup.short_id()).collect();
    format!("Backups that lose the volumes that no rule keeps: {}\n", ids.join(", "))
}

fn confirm_and_remove(
    session: &Session,
    backups: &[Backup],
    trims: &[Trim],
    clusters: &BTreeSet<&str>,
    yes: bool,
) -> anyhow::Result<()> {
    if !backups.is_empty() || !trims.is_empty() {
        let all = session.catalog.backups();
        let changed = || backups.iter().chain(trims.iter().map(|trim| &trim.backup));
        let remains = |backup: &&Backup| !backup.partial && changed().all(|changed| changed.id != backup.id);
        let remaining = all.iter().filter(remains).filter(|backup| clusters.contains(backup.cluster.as_str())).count();
        let table = table(backups) + &trim_note(trims);
        confirm(
            &format!("these backups will be deleted permanently:\n{table}Complete backups left: {remaining}"),
            yes,
        )?;
    }
    remove(session, backups, trims, clusters)
}

/// Deletes `backups`, then the volume snapshots of `clusters` that no backup uses and those of `trims`, and then all
/// unused data.
pub(super) fn remove(
    session: &Session,
    backups: &[Backup],
    trims: &[Trim],
    clusters: &BTreeSet<&str>,
) -> anyhow::Result<()> {
    let repository = session.connect()?;
    let finals = backups.iter().map(|backup| session.catalog.snapshot(&backup.id).map(|snapshot| snapshot.id));
    session.written(repository.delete_snapshots(&finals.collect::<anyhow::Result<Vec<SnapshotId>>>()?))?;
    let volumes: Vec<_> =
        clusters.iter().flat_map(|cluster| session.catalog.unused_volumes(cluster, backups)).collect();
    session.written(repository.delete_snapshots(&volumes))?;
    trims.iter().try_for_each(|trim| trim.apply(session, &repository))?;
    session.backend.store.remove_temporary_files()?;
    let freed = match free_data(session, &repository, true) {
        Err(error) if error.is::<Full>() => free_data(session, &repository, false),
        freed => freed,
    };
    let freed = freed.context("the backups are deleted, but their data could not be freed")?;
    println!("Backups deleted: {}. Space freed: {}.", backups.len(), format_size(freed));
    Ok(())
}

/// Deletes the data that no snapshot of any program uses, and returns its size. With `repack`, it also rewrites files
/// that are partly unused, which needs free space.
fn free_data(session: &Session, repository: &Opened, repack: bool) -> anyhow::Result<u64> {
    ambiguous_blobs::pin(session, repository)?;
    // The exclusive lock makes it safe to delete at once.
    let mut options = rustic_core::PruneOptions::default().instant_delete(true);
    if !repack {
        options.max_repack = LimitOption::Percentage(0);
    }
    let plan = repository.prune_plan(&options).map_err(from_rustic)?;
    let sizes = plan.stats.size_sum();
    let freed = sizes.remove + sizes.repackrm + plan.stats.size_unref;
    session.written(repository.prune(&options, plan))?;
    Ok(freed)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::repository::archive::{Archiver, directory};
    use crate::repository::session::tests::session;
    use rustic_core::repofile::SnapshotFile;
    use std::io::Read;

    #[test]
    fn pruning_keeps_a_file_that_equals_a_directory_blob_until_neither_is_used() {
        let temporary = tempfile::tempdir().unwrap();
        let mut archiver = Archiver::new(session(temporary.path())).unwrap();
        // The first snapshot has an empty directory, and the second has a file with that directory's encoding.
        let file = transfer::Entry { kind: transfer::Kind::File, size: 13, ..directory("a") };
        let ids = [directory("a"), file].map(|entry| {
            let content = || -> Box<dyn Read + Send> { Box::new(&b"{\"nodes\":[]}\n"[..]) };
            let files = [Ok((directory(""), content())), Ok((entry, content()))];
            let saved = archiver.archive(SnapshotFile::default(), Path::new("/a"), None, Box::new(files.into_iter()));
            assert!(saved.is_ok());
            archiver.commit().unwrap()
        });
        let (session, repository) = (&archiver.session, archiver.session.connect().unwrap());
        free_data(session, &repository, true).unwrap();
        repository.check(CheckOptions::default().read_data(true)).unwrap().is_ok().unwrap();
        repository.delete_snapshots(&ids).unwrap();
        free_data(session, &repository, true).unwrap();
        assert_eq!(session.backend.store.list(crate::repository::store::DATA).unwrap(), []);
    }

    #[test]
    fn a_cluster_prefix_must_be_unique() {
        let backups = ["abc", "abd", "abc"].map(|cluster| Backup { cluster: cluster.into(), ..Backup::default() });
        assert_eq!(cluster_with_prefix(&backups, "abc").unwrap(), "abc");
        for prefix in ["ab", "x", ""] {
            assert!(cluster_with_prefix(&backups, prefix).is_err(), "{prefix}");
        }
    }
}
