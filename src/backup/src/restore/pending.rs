//! A committed restore of the whole cluster, and how a starting server applies it.
//!
//! The marker file is the commit point. Before it exists, only staging directories have been written. While it exists,
//! the server does not start without applying it. Each step of that can be repeated after a kill or a power failure,
//! and moves the previous state aside instead of deleting it.

use super::storage_dirs::{self, PREVIOUS, STAGING};
use crate::snapshot;
use anyhow::{Context, ensure};
use host::machine_name;
use membership::members::encryption::key_file;
use membership::members::local_state;
use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify};
use pki::files;
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe;

/// The marker file, in the data directory. It contains a [`Plan`].
const MARKER: &str = "restore-pending.json";
/// The marker's name once the server has begun to apply the restore. It can then no longer be cancelled.
const APPLYING: &str = "restore-applying.json";
/// The staging directory, in the data directory.
pub(super) const STAGE: &str = "restore";
/// Files in the staging directory.
pub(super) const DATASTORE: &str = "datastore.snapshot";
pub(super) const TOKEN: &str = "token";
/// Directories in the staging directory, with the files for the configuration directory, `server` and `agent`.
pub(super) const NEW_CONFIG: &str = "new-config";
pub(super) const NEW_SERVER_FILES: &str = "new-server-files";
pub(super) const NEW_AGENT_FILES: &str = "new-agent-files";
/// The file in the data directory with the node name that this machine took over from a backup.
const INHERITED_NAME: &str = "restored-node-name";
/// While this file exists in the directory `server`, the server runs no scheduled backups or snapshots.
pub(super) const SCHEDULES_DISABLED: &str = "schedules-disabled";
/// What ties the directory `server` to one cluster, besides the datastore.
const IDENTITY: [&str; 5] = ["tls", "token", "node-token", key_file::FILE, "cluster.json"];

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Plan {
    pub(super) backup: String,
    /// Seconds since 1970. It names the directories for the previous state.
    pub(super) started: i64,
    /// The name of this machine after the restore.
    pub(super) node: String,
    /// Whether the data directory belongs to the backup's cluster already.
    pub(super) same_cluster: bool,
    pub(super) config_dir: PathBuf,
    pub(super) volumes: Vec<StagedVolume>,
    /// What the user must know or do after the restore.
    pub(super) notes: Vec<String>,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct StagedVolume {
    /// The name of the PersistentVolume.
    pub(super) name: String,
    pub(super) storage_dir: PathBuf,
    pub(super) path: PathBuf,
}

impl Plan {
    pub(super) fn load(data_dir: &Path) -> anyhow::Result<Option<Self>> {
        for path in [MARKER, APPLYING].map(|name| data_dir.join(name)) {
            if let Some(text) = files::read_if_present(&path)? {
                return serde_json::from_str(&text)
                    .map(Some)
                    .with_context(|| format!("cannot read {}", path.display()));
            }
        }
        Ok(None)
    }

    /// Whether a restore is committed and not yet completely applied.
    pub(super) fn exists(data_dir: &Path) -> bool {
        [MARKER, APPLYING].iter().any(|name| data_dir.join(name).exists())
    }

    /// All staged files must be on disk.
    pub(super) fn commit(&self, data_dir: &Path) -> anyhow::Result<()> {
        Ok(files::write_private(&data_dir.join(MARKER), &serde_json::to_vec_pretty(self)?)?)
    }
}

impl StagedVolume {
    pub(super) fn staged(&self) -> PathBuf {
        self.storage_dir.join(STAGING).join(&self.name)
    }

    /// The directory that receives the previous data of the volumes in this storage directory.
    pub(super) fn previous_dir(&self, started: i64) -> PathBuf {
        self.storage_dir.join(format!("{PREVIOUS}{started}"))
    }

    fn install(&self, started: i64) -> anyhow::Result<()> {
        let staged = self.staged();
        if !staged.try_exists()? {
            ensure!(self.path.is_dir(), "{} is missing: check that its disk is mounted", staged.display());
            return Ok(());
        }
        storage_dirs::check_reachable(&self.storage_dir, &self.path)?;
        if self.path.try_exists()? {
            let previous = self.previous_dir(started);
            durable::create_dir_all_with_mode(&previous, 0o700)?;
            durable::rename(&self.path, &previous.join(&self.name))?;
        }
        durable::create_dir_all_with_mode(self.path.parent().unwrap_or(&self.storage_dir), 0o700)?;
        Ok(durable::rename(&staged, &self.path)?)
    }
}

/// A committed restore that this process has the exclusive right to apply.
pub struct PendingRestore {
    data_dir: PathBuf,
    plan: Plan,
    _lock: File,
}

impl PendingRestore {
    /// Returns `None` if no restore is committed. Blocking.
    pub fn open(data_dir: &Path) -> anyhow::Result<Option<Self>> {
        if !Plan::exists(data_dir) {
            return Ok(None);
        }
        let lock = File::open(data_dir).and_then(|dir| dir.lock().map(|()| dir));
        let lock = lock.with_context(|| format!("cannot lock {}", data_dir.display()))?;
        let Some(plan) = Plan::load(data_dir)? else { return Ok(None) };
        ensure!(
            !storage::archive::in_use(&local_state::store_dir(data_dir))?,
            "cannot apply the restore, because another server uses the data directory {}: stop it",
            data_dir.display()
        );
        tracing::info!(backup = %plan.backup, node = %plan.node, "restoring a backup");
        Ok(Some(Self { data_dir: data_dir.to_owned(), plan, _lock: lock }))
    }

    /// Replaces the volumes and the cluster state. No pod may be running on this machine. Blocking.
    pub fn apply(self) -> anyhow::Result<()> {
        let advice = "cannot finish restoring the backup; nothing is lost: fix the cause and start the server again";
        self.replace_state().context(advice)?;
        let stage = self.data_dir.join(STAGE);
        // Only the copy of the backup's configuration stays. The next restore removes what a failure here leaves.
        for file in [DATASTORE, TOKEN] {
            drop(fs::remove_file(stage.join(file)));
        }
        for dir in [NEW_CONFIG, NEW_SERVER_FILES, NEW_AGENT_FILES] {
            drop(fs::remove_dir_all(stage.join(dir)));
        }
        for volume in &self.plan.volumes {
            drop(fs::remove_dir(volume.storage_dir.join(STAGING)));
        }
        tracing::info!(backup = %self.plan.backup, volumes = self.plan.volumes.len(), "restored the backup");
        Ok(())
    }

    fn replace_state(&self) -> anyhow::Result<()> {
        let Self { data_dir, plan, .. } = self;
        let (stage, server) = (data_dir.join(STAGE), data_dir.join("server"));
        let token = files::read(&stage.join(TOKEN))?;
        if data_dir.join(MARKER).exists() {
            durable::rename(&data_dir.join(MARKER), &data_dir.join(APPLYING))
                .context("cannot rename the marker file")?;
        }
        for volume in &plan.volumes {
            volume.install(plan.started).with_context(|| format!("cannot replace {}", volume.path.display()))?;
        }
        if !plan.same_cluster {
            move_identity_aside(&server, plan.started).context("cannot move the keys of the previous cluster aside")?;
            files::write_private(&data_dir.join(INHERITED_NAME), plan.node.as_bytes())?;
        }
        machine_name::save(data_dir, &plan.node)?;
        // The staged files have it again if this restore disables the schedules too.
        durable::remove_file(&server.join(SCHEDULES_DISABLED)).context("cannot enable the schedules")?;
        for (from, to) in [(NEW_SERVER_FILES, server), (NEW_AGENT_FILES, data_dir.join("agent"))] {
            copy_missing(&stage.join(from), &to)
                .with_context(|| format!("cannot restore the files in {}", to.display()))?;
        }
        // The configuration directory is read-only on some systems.
        if let Err(error) = copy_missing(&stage.join(NEW_CONFIG), &plan.config_dir) {
            let copies = stage.join("config");
            tracing::error!(%error, copies = %copies.display(), "cannot restore the configuration files; copy them by hand");
        }
        snapshot::restore::apply(data_dir, &plan.node, &stage.join(DATASTORE), &token)?;
        durable::remove_file(&data_dir.join(APPLYING)).context("cannot delete the marker file")
    }
}

fn move_identity_aside(server: &Path, started: i64) -> io::Result<()> {
    let aside = server.join(format!("before-restore-{started}"));
    for name in IDENTITY {
        // If the file was moved before, the one that exists now is already from the backup.
        if server.join(name).try_exists()? && !aside.join(name).try_exists()? {
            durable::create_dir_all_with_mode(&aside, 0o700)?;
            durable::rename(&server.join(name), &aside.join(name))?;
        }
    }
    Ok(())
}

/// Copies the files below `from` that do not exist below `to`.
fn copy_missing(from: &Path, to: &Path) -> io::Result<()> {
    if !from.try_exists()? {
        return Ok(());
    }
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let (target, is_dir) = (to.join(entry.file_name()), entry.file_type()?.is_dir());
        let existing = fs::symlink_metadata(&target).ok();
        if is_dir && existing.as_ref().is_none_or(fs::Metadata::is_dir) {
            copy_missing(&entry.path(), &target)?;
        } else if existing.is_none() {
            let temporary = to.join(".restore.tmp");
            durable::create_dir_all(to)?;
            fs::copy(entry.path(), &temporary)?;
            durable::sync(&temporary)?;
            durable::rename(&temporary, &target)?;
        }
    }
    Ok(())
}

/// The node name of this machine, if it took that name over from a backup. It overrides `--node-name`, which the
/// service may still have from the installation before the restore.
pub fn inherited_node_name(data_dir: &Path) -> Option<String> {
    let name = fs::read_to_string(data_dir.join(INHERITED_NAME)).ok()?;
    (machine_name::is_saved(data_dir) && machine_name::resolve(data_dir, Some(name.clone())).is_ok()).then_some(name)
}

/// The file that `--disable-schedules` has left, if it exists.
pub fn schedules_disabled_by(data_dir: &Path) -> Option<PathBuf> {
    Some(data_dir.join("server").join(SCHEDULES_DISABLED)).filter(|file| file.exists())
}

/// Returns when a restore is committed. The running server then restarts, so a restore never waits for a later reboot,
/// even if the command was killed right after the commit.
pub async fn committed(data_dir: &Path) {
    if let Err(error) = watch_for_marker(data_dir).await {
        tracing::warn!(%error, "cannot watch the data directory; `rk backup restore` will need a manual restart");
        std::future::pending::<()>().await;
    }
}

async fn watch_for_marker(data_dir: &Path) -> io::Result<()> {
    let inotify = Inotify::init(InitFlags::IN_CLOEXEC | InitFlags::IN_NONBLOCK)?;
    inotify.add_watch(data_dir, AddWatchFlags::IN_MOVED_TO)?;
    // The receiver only needs a descriptor that supports read(2) and epoll(7).
    let mut events = pipe::Receiver::from_owned_fd_unchecked(inotify.as_fd().try_clone_to_owned()?)?;
    let mut buffer = vec![0; 1024];
    while !data_dir.join(MARKER).exists() {
        if events.read(&mut buffer).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(path: &Path, text: &str) {
        files::write_private(path, text.as_bytes()).unwrap();
    }

    #[test]
    fn installing_a_volume_can_be_repeated_after_each_step() {
        for steps_done in 0..3 {
            let dir = tempfile::tempdir().unwrap();
            let (storage_dir, path) = (dir.path().to_owned(), dir.path().join("shop/data"));
            let volume = StagedVolume { name: "pv".into(), storage_dir, path };
            let previous = volume.previous_dir(7).join("pv");
            write(&if steps_done < 1 { volume.path.join("file") } else { previous.join("file") }, "old");
            write(&if steps_done < 2 { volume.staged().join("file") } else { volume.path.join("file") }, "new");
            volume.install(7).unwrap();
            assert_eq!(files::read(&volume.path.join("file")).unwrap(), "new");
            assert_eq!(files::read(&previous.join("file")).unwrap(), "old");
        }
    }

    #[test]
    fn a_missing_disk_stops_the_restore() {
        let dir = tempfile::tempdir().unwrap();
        let volume = StagedVolume { name: "pv".into(), storage_dir: dir.path().into(), path: dir.path().join("data") };
        assert!(volume.install(7).unwrap_err().to_string().contains("disk is mounted"));
        assert!(!volume.path.exists());
    }

    #[test]
    fn a_repeated_restore_keeps_both_the_previous_and_the_restored_keys() {
        let dir = tempfile::tempdir().unwrap();
        let server = dir.path();
        write(&server.join("tls/ca.key"), "old");
        move_identity_aside(server, 7).unwrap();
        write(&server.join("tls/ca.key"), "new");
        move_identity_aside(server, 7).unwrap();
        assert_eq!(files::read(&server.join("before-restore-7/tls/ca.key")).unwrap(), "old");
        assert_eq!(files::read(&server.join("tls/ca.key")).unwrap(), "new");
    }

    #[test]
    fn copies_only_missing_files_and_follows_no_link() {
        let dir = tempfile::tempdir().unwrap();
        let [from, to, outside] = ["from", "to", "outside"].map(|name| dir.path().join(name));
        for name in ["own", "sub/new", "link/file"] {
            write(&from.join(name), "backup");
        }
        write(&to.join("own"), "own");
        fs::create_dir(&outside).unwrap();
        std::os::unix::fs::symlink(&outside, to.join("link")).unwrap();
        copy_missing(&from, &to).unwrap();
        assert_eq!(["own", "sub/new"].map(|name| files::read(&to.join(name)).unwrap()), ["own", "backup"]);
        assert_eq!(fs::read_dir(&outside).unwrap().count(), 0);
    }

    #[test]
    fn an_inherited_name_ends_when_the_machine_is_renamed() {
        let dir = tempfile::tempdir().unwrap();
        write(&dir.path().join(INHERITED_NAME), "edge");
        assert_eq!(inherited_node_name(dir.path()), None);
        machine_name::save(dir.path(), "edge").unwrap();
        assert_eq!(inherited_node_name(dir.path()).as_deref(), Some("edge"));
        machine_name::save(dir.path(), "other").unwrap();
        assert_eq!(inherited_node_name(dir.path()), None);
    }

    #[tokio::test]
    async fn the_server_notices_a_commit() {
        let dir = tempfile::tempdir().unwrap();
        let mut watching = Box::pin(watch_for_marker(dir.path()));
        assert!(futures::poll!(&mut watching).is_pending());
        write(&dir.path().join(MARKER), "{}");
        tokio::time::timeout(std::time::Duration::from_secs(60), watching).await.unwrap().unwrap();
    }
}
