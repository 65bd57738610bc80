//! Restores the whole cluster on this machine: stages and verifies everything, and commits it ([`super::pending`]).
//! A server may be running meanwhile.

use super::pending::{
    DATASTORE, NEW_AGENT_FILES, NEW_SERVER_FILES, Plan, SCHEDULES_DISABLED, STAGE, StagedVolume, TOKEN,
};
use super::selection::claim_of;
use super::source::{Backups, LATEST, Objects, Source};
use super::storage_dirs::{self, STAGING, StorageDirs};
use super::{Deadline, RestoreOptions, blocking, configuration, report};
use crate::repository::RepositoryOptions;
use crate::repository::manifest::{self, VolumeRecord};
use crate::snapshot;
use crate::volumes::Volume;
use anyhow::{Context, bail, ensure};
use host::{machine_name, startup_requirements, terminal};
use jiff::Timestamp;
use membership::kubeconfig;
use membership::members::local_state;
use std::collections::BTreeMap;
use std::fs::{self, File, TryLockError};
use std::io::ErrorKind;
use std::path::Path;
use std::time::Duration;

/// How long the command waits for the server to apply the restore, and then for its API.
const RESTART_TIMEOUT: Duration = Duration::from_secs(300);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_TOKEN_BYTES: u64 = 4096;

pub(super) async fn restore(
    repository: RepositoryOptions,
    options: RestoreOptions,
    runs_schedules: bool,
) -> anyhow::Result<()> {
    startup_requirements::require_root("rk backup restore")?;
    let (data_dir, kubeconfig) = (options.data_dir.clone(), options.kubeconfig.clone());
    check_role(&data_dir)?;
    kubeconfig::ensure_local(&kubeconfig, &data_dir)?;
    // A freshly installed server has its own cluster ID, which must not select the backup.
    let backups = Backups::open(repository, options.backup.clone(), None).await?;
    let source = blocking(move || backups.newest()).await?;
    report(&source.describe());
    let other_servers = snapshot::other_servers_warning(&data_dir).await;
    let was_running = blocking(move || stage_and_commit(&source, &options, &other_servers, runs_schedules)).await?;
    if was_running {
        println!("the restore is committed; waiting for the server to restart");
        Box::pin(wait_for_server(&data_dir, &kubeconfig)).await?;
        println!("the cluster is restored and its API is ready; check the applications with `rk status`");
    } else {
        println!("the restore is committed; the server applies it when it starts: start or install rk now");
    }
    Ok(())
}

fn check_role(data_dir: &Path) -> anyhow::Result<()> {
    let is_agent = data_dir.join("agent/pki/client.crt").exists() && !local_state::has_store(data_dir);
    ensure!(
        !is_agent && !data_dir.join("witness").exists(),
        "{} belongs to an agent or a witness: restore the cluster on a server or on a wiped machine. To restore the \
         volumes of an agent, run the command with --volumes-of on a server",
        data_dir.display()
    );
    Ok(())
}

/// Returns whether a server was running just before the commit.
fn stage_and_commit(
    source: &Source,
    options: &RestoreOptions,
    other_servers: &str,
    runs_schedules: bool,
) -> anyhow::Result<bool> {
    let data_dir = &options.data_dir;
    let is_running = || storage::archive::in_use(&local_state::store_dir(data_dir));
    let _lock = lock(data_dir)?;
    let marker = data_dir.join(STAGE).join(NEW_SERVER_FILES).join(SCHEDULES_DISABLED);
    if let Some(pending) = Plan::load(data_dir)? {
        ensure!(
            pending.backup == source.id
                && marker.exists() != runs_schedules
                && options.node.as_ref().is_none_or(|node| *node == pending.node),
            "another restore is already committed: start the server to apply it, and then run this command again"
        );
        pending.notes.iter().for_each(|note| report(note));
        return Ok(is_running()?);
    }
    let storage = StorageDirs::new(options)?;
    remove_staged(data_dir, &storage)?;
    let plan = match stage(source, options, &storage, other_servers) {
        Ok(staged) => staged,
        Err(error) => {
            // The next restore removes what this leaves.
            drop(remove_staged(data_dir, &storage));
            return Err(error.context("the restore stopped before it changed the cluster"));
        }
    };
    if !runs_schedules {
        pki::files::write_private(
            &marker,
            b"Delete this file and restart rk to run scheduled backups and snapshots.\n",
        )?;
        let file = data_dir.join("server").join(SCHEDULES_DISABLED);
        report(&format!("scheduled backups and snapshots are off until you delete {} and restart rk", file.display()));
    }
    let was_running = is_running()?;
    plan.commit(data_dir)?;
    Ok(was_running)
}

fn lock(data_dir: &Path) -> anyhow::Result<File> {
    let dir = durable::create_dir_all(data_dir).and_then(|()| File::open(data_dir));
    let dir = dir.with_context(|| format!("cannot open {}", data_dir.display()))?;
    match dir.try_lock() {
        Ok(()) => Ok(dir),
        Err(TryLockError::WouldBlock) => bail!("another restore is running in {}: wait for it", data_dir.display()),
        Err(TryLockError::Error(error)) => Err(error).with_context(|| format!("cannot lock {}", data_dir.display())),
    }
}

fn remove_staged(data_dir: &Path, storage: &StorageDirs) -> anyhow::Result<()> {
    for dir in storage.0.iter().map(|dir| dir.join(STAGING)).chain([data_dir.join(STAGE)]) {
        match fs::remove_dir_all(&dir) {
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            removed => removed.with_context(|| format!("cannot remove {}", dir.display()))?,
        }
    }
    Ok(())
}

fn stage(
    source: &Source,
    options: &RestoreOptions,
    storage: &StorageDirs,
    other_servers: &str,
) -> anyhow::Result<Plan> {
    let data_dir = &options.data_dir;
    let stage = data_dir.join(STAGE);
    startup_requirements::create_private_dir(&stage)?;
    source.save_file(manifest::DATASTORE, &stage.join(DATASTORE))?;
    source.save_file(manifest::TOKEN, &stage.join(TOKEN))?;
    ensure!(fs::metadata(stage.join(TOKEN))?.len() <= MAX_TOKEN_BYTES, "the token in the backup is invalid");
    let token = pki::files::read(&stage.join(TOKEN))?;
    let same_cluster = snapshot::restore::verify(data_dir, &stage.join(DATASTORE), &token)?;
    let own_name = (same_cluster && machine_name::is_saved(data_dir)).then(|| machine_name::resolve(data_dir, None));
    let node = node_name(own_name.transpose()?, options.node.as_deref(), &source.manifest.server)?;

    let (own, notes) = own_volumes(source, options, &node)?;
    let config_dir = std::path::absolute(&options.config)?.parent().context("--config is not a file")?.to_owned();
    let mut plan = Plan {
        backup: source.id.clone(),
        started: Timestamp::now().as_second(),
        node,
        same_cluster,
        config_dir,
        volumes: Vec::new(),
        notes,
    };
    for volume in &own {
        let name = volume.name.clone();
        ensure!(objects::names::dns1123_subdomain(&name).is_empty(), "the backup has the invalid volume name {name:?}");
        let storage_dir = storage.containing(&name, Path::new(&volume.path)).with_context(|| skip_advice(volume))?;
        let storage_dir = storage_dir.to_owned();
        plan.volumes.push(StagedVolume { name, storage_dir, path: volume.path.clone().into() });
    }
    let replaced: Vec<&StagedVolume> = plan.volumes.iter().filter(|volume| volume.path.exists()).collect();
    let mut previous: Vec<_> = replaced.iter().map(|volume| volume.previous_dir(plan.started)).collect();
    previous.dedup();
    plan.notes.extend(previous.iter().map(|dir| {
        format!("the previous data of the volumes is kept in {}: delete it when you no longer need it", dir.display())
    }));
    plan.notes.iter().chain(&space_notes(source, &plan.volumes)).for_each(|note| report(note));
    if local_state::has_store(data_dir) || !replaced.is_empty() {
        terminal::confirm(&warning(&plan, source.time, replaced.len(), other_servers), options.yes)?;
    }

    for (volume, staged) in own.iter().zip(&plan.volumes) {
        report(&format!("restoring volume {volume}"));
        stage_volume(source, volume, staged).with_context(|| skip_advice(volume))?;
    }
    source.save_files(manifest::MANIFESTS, &stage.join(NEW_SERVER_FILES).join("manifests"))?;
    source.save_files(manifest::STATIC, &stage.join(NEW_SERVER_FILES).join("static"))?;
    if plan.node == source.manifest.server {
        source.save_files(manifest::POD_MANIFESTS, &stage.join(NEW_AGENT_FILES).join("pod-manifests"))?;
    }
    configuration::stage(source, &stage, data_dir, &plan.config_dir, !same_cluster)?;
    durable::sync(&stage).with_context(|| format!("cannot sync {}", stage.display()))?;
    Ok(plan)
}

/// The volumes to stage on `node`, and notes about all that do not get the data of this backup.
fn own_volumes(source: &Source, options: &RestoreOptions, node: &str) -> anyhow::Result<(Vec<Volume>, Vec<String>)> {
    let mut objects = Objects::default();
    source.read_objects(manifest::PERSISTENT_VOLUMES, &mut objects, &|_| true)?;
    let volumes =
        objects.list.into_iter().filter_map(|object| Volume::from_object(&serde_json::from_value(object).ok()?));
    let (volumes, records): (Vec<Volume>, _) = (volumes.collect(), &source.manifest.volumes);
    let is_older = |record: &VolumeRecord| source.copy(&record.name).is_some_and(|copy| copy.time < source.time);
    let backup = if records.iter().any(is_older) { LATEST } else { &source.short_id };
    let is_static = |record: &&VolumeRecord| volumes.iter().all(|volume| volume.name != record.name);
    let static_claims: Vec<String> = records.iter().filter(is_static).filter_map(claim_of).collect();
    let (mut own, mut notes) = select_volumes(volumes, node, &|volume| source.copy(&volume.name).is_some(), backup);
    notes.extend(static_claims.iter().map(|claim| {
        format!(
            "volume {claim} is NOT restored, because its PersistentVolume is static: mount its disk, and run \
             `rk backup restore {backup} --volume {claim}`"
        )
    }));
    for skipped in &options.skipped_volumes {
        let index = own.iter().position(|volume| volume.to_string() == *skipped);
        own.remove(
            index.with_context(|| format!("--skip-volume: the backup has no volume {skipped} for node {node}"))?,
        );
        notes.push(format!(
            "volume {skipped} is NOT restored, because of --skip-volume: restore it later with --volume"
        ));
    }
    notes.extend(own.iter().filter_map(|volume| source.copy(&volume.name)?.age_note(volume, source)));
    Ok((own, notes))
}

fn skip_advice(volume: &Volume) -> String {
    format!("cannot restore volume {volume} (to restore everything else, add --skip-volume {volume})")
}

/// Notes about storage directories that may be too small. Sparse files need less space, so that is no error.
fn space_notes(source: &Source, volumes: &[StagedVolume]) -> Vec<String> {
    let mut needed = BTreeMap::<&Path, u64>::new();
    for volume in volumes {
        let total = needed.entry(volume.storage_dir.as_path()).or_default();
        *total = total.saturating_add(source.copy(&volume.name).map_or(0, |copy| copy.record.bytes));
    }
    let note = |(dir, bytes): (&Path, u64)| {
        let disk = dir.ancestors().find_map(|ancestor| nix::sys::statvfs::statvfs(ancestor).ok())?;
        let free = disk.blocks_available().saturating_mul(disk.fragment_size());
        let (dir, needed, available) = (dir.display(), bytes >> 20, free >> 20);
        (bytes > free).then(|| format!("the volumes in {dir} have {needed} MiB, but only {available} MiB are free"))
    };
    needed.into_iter().filter_map(note).collect()
}

fn stage_volume(source: &Source, volume: &Volume, staged: &StagedVolume) -> anyhow::Result<()> {
    let dir = staged.storage_dir.join(STAGING);
    durable::create_dir_all_with_mode(&dir, 0o700).with_context(|| format!("cannot create {}", dir.display()))?;
    storage_dirs::check_reachable(&staged.storage_dir, &staged.path)?;
    let copy = source.copy(&volume.name).context("the backup has no data for this volume")?;
    source.write_volume(copy, transfer::Writer::local(&staged.staged(), &volume.name, volume.capacity)?)?;
    Ok(durable::sync(&dir)?)
}

/// The name of this machine after the restore. `own` is its current name, if it is a member of the backup's cluster.
fn node_name(own: Option<String>, requested: Option<&str>, backup_server: &str) -> anyhow::Result<String> {
    let name = match (own, requested) {
        (Some(own), Some(requested)) if own != requested => {
            bail!("this machine is already node {own} of the backup's cluster: remove --node")
        }
        (Some(own), _) => own,
        (None, requested) => requested.unwrap_or(backup_server).to_owned(),
    };
    machine_name::check_node_name(&name)?;
    Ok(name)
}

/// Returns the volumes to restore on `node`, and notes about the others.
fn select_volumes(
    mut volumes: Vec<Volume>,
    node: &str,
    has_data: &dyn Fn(&Volume) -> bool,
    backup: &str,
) -> (Vec<Volume>, Vec<String>) {
    let (mut own, mut notes, mut elsewhere) = (Vec::<Volume>::new(), Vec::new(), BTreeMap::<String, usize>::new());
    volumes.sort_by(|a, b| Path::new(&a.path).cmp(Path::new(&b.path)));
    for volume in volumes {
        if !has_data(&volume) {
            if volume.created {
                notes.push(format!(
                    "volume {volume} is NOT restored, because this backup has no data for it: use --volume with \
                     another backup"
                ));
            }
        } else if volume.shared {
            notes.push(format!(
                "volume {volume} is on a shared file system and keeps its current data; to restore it, run \
                 `rk backup restore {backup} --volume {volume}`"
            ));
        } else if volume.node != node {
            *elsewhere.entry(volume.node).or_default() += 1;
        } else if own.last().is_none_or(|outer| !Path::new(&volume.path).starts_with(&outer.path)) {
            // The data of a nested volume is part of the outer volume.
            if let Some(reason) = &volume.maintenance {
                notes
                    .push(format!("the pods of volume {volume} will wait, because it was under maintenance: {reason}"));
            }
            own.push(volume);
        }
    }
    notes.extend(elsewhere.iter().map(|(other, count)| {
        format!(
            "the volumes of node {other} ({count}) keep their current data; to restore them, run \
             `rk backup restore {backup} --volumes-of {other}`, with --node if that machine is lost"
        )
    }));
    (own, notes)
}

fn warning(plan: &Plan, taken: Timestamp, replaced_volumes: usize, other_servers: &str) -> String {
    let state = if plan.same_cluster {
        format!("the cluster will be rolled back to {taken:.0}. All later changes to objects are lost.")
    } else {
        format!(
            "the cluster on this machine will be replaced with the cluster from the backup. Its objects, tokens and \
             certificates are lost, and this machine becomes node {}.",
            plan.node
        )
    };
    let volumes = match replaced_volumes {
        0 => String::new(),
        count => format!(" The data of local volumes on this machine ({count}) is replaced."),
    };
    let others = if plan.same_cluster || other_servers.is_empty() {
        other_servers
    } else {
        "The cluster on this machine has other servers, and this server will leave them."
    };
    format!("{state} All pods on this machine are killed.{volumes}\n{others}")
}

async fn wait_for_server(data_dir: &Path, kubeconfig: &Path) -> anyhow::Result<()> {
    let deadline = Deadline::after(RESTART_TIMEOUT);
    while Plan::exists(data_dir) {
        deadline.wait("the server has not applied the restore yet: read its log, and restart it").await?;
    }
    let deadline = Deadline::after(RESTART_TIMEOUT);
    while let Err(error) = Box::pin(check_api(kubeconfig)).await {
        deadline
            .wait(&format!("the restore is applied, but the API is not ready: {error:#}: read the server's log"))
            .await?;
    }
    Ok(())
}

/// Reads the kubeconfig again, because the restored server writes a new one.
async fn check_api(path: &Path) -> anyhow::Result<()> {
    let client = client::https(kubeconfig::load(path)?.into_https())?;
    let request = http::Request::get("/readyz").body(Vec::new())?;
    tokio::time::timeout(REQUEST_TIMEOUT, client.request_text(request)).await??;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_machine_takes_the_name_from_the_backup_and_a_member_keeps_its_own() {
        let name = |own: Option<&str>, requested| node_name(own.map(str::to_owned), requested, "a").ok();
        assert_eq!(name(None, None).as_deref(), Some("a"));
        assert_eq!(name(None, Some("b")).as_deref(), Some("b"));
        assert_eq!(name(Some("b"), None).as_deref(), Some("b"));
        assert_eq!((name(Some("b"), Some("c")), name(None, Some("../c"))), (None, None));
    }

    #[test]
    fn restores_the_own_volumes_and_reports_all_others() {
        let volume = |name: &str, node: &str, path: &str| Volume {
            name: name.to_owned(),
            claim: None,
            node: node.to_owned(),
            path: path.to_owned(),
            capacity: 1,
            created: name != "unused",
            shared: name == "shared",
            maintenance: None,
        };
        let volumes = vec![
            volume("inner", "a", "/v/data/inner"),
            volume("sibling", "a", "/v/data-2"),
            volume("outer", "a", "/v/data"),
            volume("failed", "a", "/v/failed"),
            volume("remote", "b", "/v/remote"),
            volume("shared", "a", "/v/shared"),
            volume("unused", "a", "/v/unused"),
        ];
        let has_data = |volume: &Volume| !["failed", "unused"].contains(&volume.name.as_str());
        let (own, notes) = select_volumes(volumes, "a", &has_data, "1234");
        assert_eq!(own.iter().map(|volume| volume.name.as_str()).collect::<Vec<_>>(), ["outer", "sibling"]);
        assert_eq!(notes.len(), 3, "{notes:?}");
        for (note, part) in notes.iter().zip(["failed is NOT restored", "--volume shared", "1234 --volumes-of b"]) {
            assert!(note.contains(part), "{note}");
        }
    }
}
