//! Serves the sessions of the [`transfer`] crate, for backup, restore and `rk volume move`. Each session blocks a thread.
//!
//! Invariants: a volume is replaced or exported only while it is under [`maintenance`], locked, and unused by pods. Each
//! temporary directory is recorded on disk before it is created, so the next start removes it after a crash.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::os::unix::net::UnixStream;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use client::{Api, format_error};
use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::PersistentVolume;
use kube::api::ListParams;
use objects::local_volumes::{MAINTENANCE, NODE, is_local, may_remove, path};
use objects::replicated_volumes;
use runtime::{dir_tree, project_quota};
use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;
use transfer::{Operation, PodReference, Request, Session, WorkDir, freezer, replace_directory, without_hook_output};

use super::quiesce::{Hook, VolumePods};
use super::static_paths::StaticDir;
use super::transfer_slots::{Slot, TransferSlots};
use super::{DirLock, LOCK_TIMEOUT, LocalVolumeError, contains_other_volumes, directory, known_dirs, maintenance};
use crate::file_name::FileName;
use crate::pods::probes::freezes::PodFreezes;
use crate::volumes::replicated::access::image::ReplicaImage;
use crate::volumes::replicated::access::{self, Mounted};
use crate::volumes::shared::exports::wait_for_writers;
use crate::volumes::{VolumeContext, mountinfo, pvc};

const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// The node's state of volume transfers.
pub(crate) struct Transfers {
    pub(crate) freezes: Arc<PodFreezes>,
    slots: TransferSlots,
    /// The directory of the [`Cleanup`] records.
    records: PathBuf,
    /// The records that an earlier process left.
    interrupted: Vec<PathBuf>,
}

/// What remains to be done if a session is interrupted.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Cleanup {
    Directory(PathBuf),
    PostHook(Hook),
}

impl Transfers {
    pub(crate) fn open(root: &Path) -> Transfers {
        let records = root.join("transfers");
        let interrupted = fs::read_dir(&records).into_iter().flatten().flatten().map(|entry| entry.path()).collect();
        Transfers { freezes: Arc::default(), slots: TransferSlots::default(), records, interrupted }
    }

    /// Makes the running sessions fail.
    pub(crate) fn disconnect_all(&self) {
        self.slots.disconnect_all();
    }

    /// Stores a record durably, and returns its file.
    pub(super) fn record(&self, cleanup: &Cleanup) -> io::Result<PathBuf> {
        let (file, content) = (self.records.join(random_name()), serde_json::to_vec(cleanup)?);
        let written =
            durable::create_dir_all_with_mode(&self.records, 0o700).and_then(|()| durable::replace(&file, &content));
        written.map_err(cannot("write", &file))?;
        Ok(file)
    }
}

fn random_name() -> String {
    format!("{:016x}", rand::random::<u64>())
}

fn cannot<'a>(action: &'a str, path: &'a Path) -> impl FnOnce(io::Error) -> io::Error + 'a {
    move |error| io::Error::new(error.kind(), format!("cannot {action} {}: {error}", path.display()))
}

fn refused(error: LocalVolumeError) -> io::Error {
    io::Error::other(format_error(&error))
}

/// Cleans up after the sessions of an earlier process. Never returns.
pub(crate) fn task(context: &Arc<VolumeContext>) -> BoxFuture<'static, ()> {
    let context = context.clone();
    Box::pin(async move {
        if !context.transfers.interrupted.is_empty() {
            drop(tokio::task::spawn_blocking(move || recover(&context)).await);
        }
        std::future::pending::<()>().await;
    })
}

fn recover(context: &VolumeContext) {
    let cgroups: Vec<_> = context.runtime.list_pods().into_iter().map(|pod| pod.cgroup_path).collect();
    if let Err(error) = freezer::thaw(&cgroups) {
        tracing::warn!(%error, "cannot thaw the pods of an interrupted backup");
    }
    let read = |file: &Path| serde_json::from_slice::<Cleanup>(&fs::read(file).ok()?).ok();
    let mut records: Vec<_> = context.transfers.interrupted.iter().map(|file| (file, read(file))).collect();
    // Applications wait for their hooks, and removing a directory can take long.
    records.sort_by_key(|(_, cleanup)| matches!(cleanup, Some(Cleanup::Directory(_))));
    for (file, cleanup) in records {
        let done = match cleanup {
            Some(Cleanup::Directory(dir)) => remove_work_dir(&dir).and_then(|()| durable::remove_file(file)),
            Some(Cleanup::PostHook(hook)) => {
                let ran = Handle::current().block_on(hook.run(context));
                durable::remove_file(file).and(ran)
            }
            None => durable::remove_file(file),
        };
        if let Err(error) = done {
            let message = error.to_string();
            tracing::warn!(error = %without_hook_output(&message), "cannot clean up after an interrupted volume transfer");
        }
    }
}

fn remove_work_dir(dir: &Path) -> io::Result<()> {
    // In a replicated volume, a pod may have left a dangling link with this name.
    if dir.symlink_metadata().is_err() {
        return Ok(());
    }
    drop(project_quota::release(dir));
    dir_tree::remove(dir).and_then(|()| durable::sync_parent(dir)).map_err(cannot("remove", dir))
}

/// Serves one session. It ends when the connection closes.
pub(crate) async fn serve(context: Arc<VolumeContext>, connection: UnixStream) {
    let served = tokio::task::spawn_blocking(move || -> io::Result<()> {
        let mut session = Session::new(connection.try_clone()?)?;
        let handled = session.request().and_then(|request| {
            let handled = Handler { context: &context, request: &request }.run(&mut session, connection);
            handled.inspect_err(|error| {
                let (volume, operation) = (&request.volume, request.operation);
                // Every move first opens and closes an import, to check that this node accepts it.
                if error.kind() == io::ErrorKind::ConnectionAborted {
                    tracing::info!(volume, ?operation, "the client closed the volume transfer");
                } else {
                    let message = error.to_string();
                    tracing::warn!(volume, ?operation, error = %without_hook_output(&message), "volume transfer failed");
                }
            })
        });
        if let Err(error) = handled {
            session.fail(&error.to_string());
        }
        Ok(())
    });
    if let Err(error) = served.await.map_err(io::Error::other).and_then(|served| served) {
        tracing::warn!(%error, "cannot serve a volume transfer");
    }
}

struct Handler<'a> {
    context: &'a VolumeContext,
    request: &'a Request,
}

impl Handler<'_> {
    fn run(&self, session: &mut Session, connection: UnixStream) -> io::Result<()> {
        let Handler { context, request } = *self;
        let backup_of = request.claim.as_ref().filter(|_| request.operation == Operation::Read);
        let slot = context.transfers.slots.acquire(connection, backup_of.map(|claim| claim.0.as_str()))?;
        check_request(request)?;
        if context.is_offline() || !context.pods.is_synced() {
            return Err(io::Error::other("the node has not listed its pods yet: try again"));
        }
        if let Some(nested) = context.local.nested_dir(&request.path) {
            nested.check_links().map_err(refused)?;
        }
        if self.is_replicated() && matches!(request.operation, Operation::Read | Operation::Write) {
            return self.transfer_replicated(session);
        }
        match request.operation {
            Operation::Read => self.read(session, slot),
            Operation::ListPods => session.reply(&self.pods()),
            Operation::Write => {
                let _lock = self.lock_unused()?;
                if self.is_static() {
                    return self.receive_in_place(session);
                }

                let dir = self.real_dir()?;
                if dir != request.path {
                    // The old and the new files may not fit in the quota together. The next pod sets it again.
                    drop(project_quota::release(&dir));
                    return self.receive_in_place(session);
                }
                self.receive(session, &request.path)
            }
            Operation::Export if request.path.parent() == Some(Path::new("/dev")) => self.export_replica(session),
            Operation::Export => {
                let _lock = self.lock_unused()?;
                self.check_exists()?;
                session.send_files(&self.real_dir()?)
            }
            Operation::Import => {
                let _lock = self.lock()?;
                self.check_absent()?;
                // The copy of an earlier attempt would only take space.
                remove_work_dir(&self.import_dir())?;
                self.receive(session, &self.import_dir())
            }
            Operation::ActivateImport => self.activate_import().and_then(|()| session.reply(&())),
            Operation::DiscardImport => {
                let _lock = self.lock()?;
                remove_work_dir(&self.import_dir()).and_then(|()| session.reply(&()))
            }
            Operation::RemoveSource => self.remove_source().and_then(|()| session.reply(&())),
        }
    }

    fn read(&self, session: &mut Session, slot: Arc<Slot>) -> io::Result<()> {
        let Handler { context, request } = *self;
        let (dir, work_parent) = if self.is_static_on_this_node()? {
            let dir = self.static_dir()?.for_reading();
            // The parent of a mount point may be read-only, and allows no reflinks.
            let device = |path: &Path| path.metadata().map(|found| found.dev()).ok();
            let parent = dir.parent().filter(|parent| device(parent) == device(&dir));
            let parent = parent.unwrap_or(&context.config.root).to_owned();
            (dir, parent)
        } else {
            self.wait_for_volume(false)?;
            self.check_exists()?;
            // Pods keep running, so the temporary directory must not be in a volume.
            let top = context.local.nested_dir(&request.path).map_or_else(|| request.path.clone(), |dir| dir.outer);
            (self.real_dir()?, top.parent().unwrap_or(&top).to_owned())
        };
        let mut pods = VolumePods { context, request, post_hooks: Vec::new() };
        self.with_work_dir_in(&work_parent, |work| {
            // The backup already reads the next volume while the temporary directory is removed.
            let _slot = slot;
            session.serve_reader(&dir, work, &mut pods)
        })
    }

    /// Whether the request names the device of a replica on this node.
    fn is_replicated(&self) -> bool {
        let record =
            self.context.replicated.volume(&self.request.volume).and_then(|one| replicated_volumes::record(&one));
        record.is_some_and(|record| self.request.path == Path::new(&record.device()))
    }

    fn transfer_replicated(&self, session: &mut Session) -> io::Result<()> {
        let Handler { context, request } = *self;
        if request.operation == Operation::Read {
            let mounted = Mounted::new(context, &request.volume)?;
            let mut pods = VolumePods { context, request, post_hooks: Vec::new() };
            return self
                .with_work_dir_in(&context.config.root, |work| session.serve_reader(mounted.path(), work, &mut pods));
        }
        let in_maintenance = context.local.volumes.until("", &request.volume, |one| maintenance::reason(one).is_some());
        if Handle::current().block_on(async { tokio::time::timeout(LOCK_TIMEOUT, in_maintenance).await }) != Ok(true) {
            return Err(io::Error::other(format!("volume {} lacks the annotation {MAINTENANCE}", request.volume)));
        }
        let _lock = self.lock()?;
        self.check_no_pods()?;
        let mounted = Mounted::new(context, &request.volume)?;
        mounted.grow(context)?;
        // The next mount has another path, so an interrupted transfer is cleaned up by the next one.
        let work = WorkDir { path: mounted.path().join(".rk-transfer"), min_free_percent: 0 };
        remove_work_dir(&work.path)?;
        if let Some(converted) = context.local.volumes.get("", &request.volume).filter(|volume| is_local(volume)) {
            // After a restore of the datastore, the conversion may be complete, and the replicas have the only copy.
            let source = PathBuf::from(path(&converted).unwrap_or_default());
            if !source.is_dir() {
                return Err(refused(LocalVolumeError::Gone { path: source, volume: request.volume.clone() }));
            }

            // The copy of an earlier attempt would only take space.
            DirBuilder::new().mode(0o700).create(&work.path)?;
            transfer::replace_contents(&work.path, mounted.path()).and_then(|()| remove_work_dir(&work.path))?;
        }
        DirBuilder::new().mode(0o700).create(&work.path)?;
        let request = Request { capacity: 0, path: mounted.path().to_owned(), ..request.clone() };
        let received = session.receive_files(&work, &request);
        let replaced =
            received.and_then(|totals| transfer::replace_contents(&work.path, &request.path).map(|()| totals));
        let removed = remove_work_dir(&work.path);
        let totals = replaced.and_then(|totals| removed.and(mounted.check()).map(|()| totals))?;
        drop(mounted);
        tracing::info!(
            volume = request.volume,
            entries = totals.entries,
            bytes = totals.bytes,
            "replicated volume written"
        );
        session.reply(&totals)
    }

    /// Sends the files of a replica, for `rk volume unreplicate`. The mount can take longer than a request may. So the
    /// client repeats its request, and gets the progress, then `None` after the mount, and then the files.
    fn export_replica(&self, session: &mut Session) -> io::Result<()> {
        let Handler { context, request } = *self;
        self.wait_for_volume(true)?;
        let _lock = self.lock()?;
        self.check_no_pods()?;

        let record = replicated_volumes::record(&self.current_volume()?);
        let record = record.ok_or_else(|| io::Error::other("the volume is not replicated"))?;
        let report = |session: &mut Session, progress: Option<u64>| {
            session.reply(&progress)?;
            session.request().map(drop)
        };

        if access::has_drbd(context, &request.volume) {
            let mounted = Mounted::new(context, &request.volume)?;
            report(session, None)?;
            return session.send_files(mounted.path());
        }

        let image = ReplicaImage::open(context, &record)?;
        self.with_work_dir_in(image.storage_dir(), |work| {
            let mut reported = Instant::now();
            let mounted = image.mount(context, work, &mut |bytes| {
                if reported.elapsed() < PROGRESS_INTERVAL {
                    return Ok(());
                }
                reported = Instant::now();
                report(session, Some(bytes))
            })?;

            report(session, None)?;
            session.send_files(mounted.path())
        })
    }

    /// Gets the requested volume from a server.
    fn current_volume(&self) -> io::Result<PersistentVolume> {
        let name = &self.request.volume;
        let api = Api::<PersistentVolume>::all(self.context.client.clone());
        let get = async { tokio::time::timeout(LOCK_TIMEOUT, Box::pin(api.get(name))).await };

        let failed = |why: &str| io::Error::other(format!("cannot get PersistentVolume {name}: {why}"));
        let found = Handle::current().block_on(get).map_err(|_| failed("the API server did not respond in time"))?;
        found.map_err(|error| failed(&format_error(&error)))
    }

    fn check_no_pods(&self) -> io::Result<()> {
        match self.pods().pop() {
            Some(pod) => Err(io::Error::other(format!("pod {} still uses the volume", pod.name.unwrap_or(pod.uid)))),
            None => Ok(()),
        }
    }

    /// Whether the request names a static volume of this node with its path. The informer does not have such volumes.
    fn is_static_on_this_node(&self) -> io::Result<bool> {
        let Handler { context, request } = *self;
        if context.local.volumes.get("", &request.volume).is_some_and(|volume| is_local(&volume)) {
            return Ok(false);
        }
        let volume = self.current_volume()?;
        Ok(maintenance::is_static(&volume)
            && path(&volume).map(Path::new) == Some(request.path.as_path())
            && context.own_node().is_some_and(|node| pvc::matches_node_affinity(&volume, &node)))
    }

    /// The directory that pods get for a static volume. Its path may contain symbolic links.
    fn static_dir(&self) -> io::Result<StaticDir> {
        let Handler { context, request } = *self;
        transfer::ensure_mounted(&request.path)?;
        let mut others = known_dirs(&context.local);
        // The volume itself, during maintenance. `lock_unused` rejects a second volume with the same path.
        others.remove(&request.path);
        StaticDir::resolve(&request.path, &others, &context.config.root)
    }

    fn pods(&self) -> Vec<PodReference> {
        let users = maintenance::users(self.context, self.request.claim.as_ref()).into_iter();
        users
            .map(|user| PodReference { uid: user.uid, name: user.pod.and_then(|pod| pod.metadata.name.clone()) })
            .collect()
    }

    /// Waits until the informer shows the requested volume on this node.
    fn wait_for_volume(&self, in_maintenance: bool) -> io::Result<()> {
        let Request { volume: name, path: dir, .. } = self.request;
        let matches = |volume: &PersistentVolume| {
            (is_local(volume) || in_maintenance)
                && path(volume).map(Path::new) == Some(dir.as_path())
                && (!in_maintenance || maintenance::reason(volume).is_some())
        };
        let known =
            async { tokio::time::timeout(LOCK_TIMEOUT, self.context.local.volumes.until("", name, matches)).await };
        if Handle::current().block_on(known) == Ok(true) {
            return Ok(());
        }
        let condition = if in_maintenance { format!(" with the annotation {MAINTENANCE}") } else { String::new() };
        Err(io::Error::other(format!("the node has no local volume {name} in {}{condition}", dir.display())))
    }

    fn lock(&self) -> io::Result<DirLock> {
        Handle::current().block_on(self.context.local.lock(&self.request.path)).map_err(refused)
    }

    /// Locks a volume whose directory is about to be deleted, after checking that nothing else needs it.
    fn lock_unused(&self) -> io::Result<DirLock> {
        self.wait_for_volume(true)?;
        let (lock, local, dir) = (self.lock()?, &self.context.local, &self.request.path);
        self.check_no_pods()?;
        Handle::current().block_on(wait_for_writers(self.context, &self.request.volume))?;

        let volumes = local.volumes.list();
        let is_shared = volumes.iter().filter(|volume| path(volume).map(Path::new) == Some(dir.as_path())).count() > 1;
        if is_shared || contains_other_volumes(dir, &known_dirs(local)) {
            return Err(io::Error::other(format!("{} also holds the data of another volume", dir.display())));
        }
        if local.is_data_source(&dir.to_string_lossy()) {
            return Err(io::Error::other(
                "a snapshot or clone of the volume is not complete: finish or delete it first",
            ));
        }
        // The directory of a static volume and the target of a link stay, so they may be mount points.
        let writes_to_link = self.request.operation == Operation::Write && dir.is_symlink();
        let kept = (self.is_static() || writes_to_link).then(|| self.static_dir()?.for_writing()).transpose()?;
        let mounts = mountinfo::mounts_below(&kept.clone().map_or_else(|| self.removable_path(), Ok)?)?;
        if let Some(point) = mounts.iter().find(|point| Some(*point) != kept.as_ref()) {
            return Err(io::Error::other(format!("{} is a mount point: unmount it first", point.display())));
        }
        Ok(lock)
    }

    fn is_static(&self) -> bool {
        self.context.local.volumes.get("", &self.request.volume).is_some_and(|volume| maintenance::is_static(&volume))
    }

    /// The directory without symbolic links in its parents, unless it is one that rk never deletes.
    fn removable_path(&self) -> io::Result<PathBuf> {
        let dir = &self.request.path;
        let resolve = |parent: &Path| Some(parent.canonicalize().ok()?.join(dir.strip_prefix(parent).ok()?));
        let real = dir.ancestors().skip(1).find_map(resolve).unwrap_or_else(|| dir.clone());
        if may_remove(&real) {
            return Ok(real);
        }
        let why = "is in a system or home directory, where rk replaces and moves only directories that it named";
        Err(io::Error::other(format!("{} {why}", real.display())))
    }

    /// The volume's directory, or its target if it is an administrator's link.
    fn real_dir(&self) -> io::Result<PathBuf> {
        Handle::current().block_on(self.context.local.resolve(&self.request.path, None)).map_err(refused)
    }

    fn check_exists(&self) -> io::Result<()> {
        let Request { volume, path, .. } = self.request;
        if path.exists() {
            Ok(())
        } else {
            Err(refused(LocalVolumeError::Gone { path: path.clone(), volume: volume.clone() }))
        }
    }

    /// An existing directory may be the source itself, on a file system that both nodes share.
    fn check_absent(&self) -> io::Result<()> {
        let dir = self.removable_path()?;
        if known_dirs(&self.context.local).iter().any(|known| *known != self.request.path && dir.starts_with(known)) {
            return Err(io::Error::other(format!("{} is inside another volume", dir.display())));
        }
        if is_in_own_state(&dir, &self.context.config.root) {
            let text = format!("{} is among rk's own files: choose another --storage-path", dir.display());
            return Err(io::Error::other(text));
        }
        if dir.symlink_metadata().is_err() {
            return Ok(());
        }
        let hint = "choose another --storage-path, or delete it if `rk volume ls` shows it as Leftover";
        Err(io::Error::other(format!("{} already exists: {hint}", dir.display())))
    }

    /// Where a move keeps the copy until the volume points to this node. `rk volume ls` shows it as a leftover.
    fn import_dir(&self) -> PathBuf {
        self.request.path.with_file_name(format!("pvc-moving-{}", self.request.volume))
    }

    /// Runs `work` with a temporary directory in `parent`.
    fn with_work_dir_in<T>(&self, parent: &Path, work: impl FnOnce(&WorkDir) -> io::Result<T>) -> io::Result<T> {
        let path = parent.join(format!(".transfer-{}", random_name()));
        let record = self.context.transfers.record(&Cleanup::Directory(path.clone()))?;
        let dir = WorkDir { path, min_free_percent: self.context.config.eviction.nodefs_available_percent };
        let created = DirBuilder::new().mode(0o700).create(&dir.path).map_err(cannot("create", &dir.path));
        let result = created.and_then(|()| work(&dir));
        if let Err(error) = remove_work_dir(&dir.path).and_then(|()| durable::remove_file(&record)) {
            tracing::warn!(%error, "cannot remove the temporary directory of a volume transfer; retrying at the next start");
        }
        result
    }

    /// Receives files and puts them at `target`. The previous files are deleted.
    fn receive(&self, session: &mut Session, target: &Path) -> io::Result<()> {
        directory::create_private_dir(target.parent().unwrap_or(target)).map_err(refused)?;
        if target.symlink_metadata().is_ok_and(|found| !found.is_dir()) {
            return Err(refused(LocalVolumeError::NotADirectory(target.to_owned())));
        }
        let totals = self.with_work_dir_in(self.request.path.parent().unwrap_or(&self.request.path), |work| {
            let totals = session.receive_files(work, self.request)?;
            replace_directory(&work.path, target).map(|()| totals)
        })?;
        tracing::info!(
            volume = self.request.volume,
            entries = totals.entries,
            bytes = totals.bytes,
            "local volume written"
        );
        session.reply(&totals)
    }

    /// Receives files for a static volume or a link. The previous files are deleted only after all new ones are on disk.
    fn receive_in_place(&self, session: &mut Session) -> io::Result<()> {
        let (volume, dir) = (&self.request.volume, self.static_dir()?.for_writing()?);
        // rk sets no quota on a static volume.
        let request = Request { capacity: 0, path: dir.clone(), ..self.request.clone() };
        let totals = self.with_work_dir_in(&dir, |work| {
            let totals = session.receive_files(work, &request)?;
            transfer::replace_contents(&work.path, &dir).map(|()| totals)
        })?;
        tracing::info!(volume, entries = totals.entries, bytes = totals.bytes, "local volume written");
        session.reply(&totals)
    }

    /// Succeeds if it has been done before.
    fn activate_import(&self) -> io::Result<()> {
        // A replicated volume points to the directory only after that has its final name.
        if !self.current_volume().is_ok_and(|volume| replicated_volumes::is_replicated(&volume)) {
            self.wait_for_volume(false)?;
        }

        let (_lock, dir) = (self.lock()?, &self.request.path);
        if !self.import_dir().exists() {
            return self.check_exists().and_then(|()| durable::sync_parent(dir));
        }
        self.check_absent()?;
        durable::rename(&self.import_dir(), dir).map_err(cannot("create", dir))
    }

    fn remove_source(&self) -> io::Result<()> {
        let (_lock, dir) = (self.lock()?, &self.request.path);
        // The informer may be stale, and the deletion is permanent.
        let own = ListParams::default().labels(&format!("{NODE}={}", self.context.config.name));
        let api = Api::<PersistentVolume>::all(self.context.client.clone());
        let volumes =
            Handle::current().block_on(api.list(&own)).map_err(|error| io::Error::other(format_error(&error)))?;
        let overlaps = |other: &Path| other.starts_with(dir) || dir.starts_with(other);
        if volumes.iter().filter_map(path).map(Path::new).any(overlaps) || !self.pods().is_empty() {
            return Err(refused(LocalVolumeError::Refused(dir.clone())));
        }
        if self.context.local.is_data_source(&dir.to_string_lossy()) {
            return Err(refused(LocalVolumeError::Busy(dir.clone())));
        }
        directory::remove(dir).map_err(refused)
    }
}

/// Whether a resolved path is in the agent's or the server's directory, from which rk loads manifests and images.
fn is_in_own_state(dir: &Path, agent_dir: &Path) -> bool {
    let server_dir = agent_dir.with_file_name("server");
    let own = [agent_dir.to_owned(), server_dir.join("manifests"), server_dir];
    own.into_iter().any(|own| dir.starts_with(own.canonicalize().unwrap_or(own)))
}

fn check_request(request: &Request) -> io::Result<()> {
    let Request { volume, path, .. } = request;
    let is_normal = path.is_absolute() && path.components().skip(1).all(|part| matches!(part, Component::Normal(_)));
    if !is_normal || path.file_name().is_none() || volume.parse::<FileName>().is_err() {
        return Err(io::Error::other(format!("volume {volume:?} in {path:?} is not a valid local volume")));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_relative_paths_and_names_with_a_separator() {
        let is_valid = |volume: &str, path: &str| {
            let (volume, path) = (volume.to_owned(), path.into());
            check_request(&Request { operation: Operation::Import, volume, path, claim: None, capacity: 0 }).is_ok()
        };
        assert!(is_valid("pvc-1", "/srv/pvc-1"));
        assert!(!is_valid("a/../b", "/srv/pvc-1") && !is_valid("", "/srv/pvc-1"));
        assert!(["", "/", "srv/pvc-1", "/srv/../pvc-1"].iter().all(|path| !is_valid("pvc-1", path)));
    }

    #[test]
    fn a_link_in_place_of_the_work_directory_is_removed_and_not_followed() {
        let top = tempfile::tempdir().unwrap();
        let work = top.path().join(".rk-transfer");
        fs::create_dir(top.path().join("host")).unwrap();
        for target in ["host", "missing"] {
            std::os::unix::fs::symlink(target, &work).unwrap();
            remove_work_dir(&work).unwrap();
            assert!(!work.is_symlink(), "{target}");
        }
        assert!(top.path().join("host").is_dir());
    }

    #[test]
    fn no_volume_is_imported_into_the_manifests() {
        let is_refused = |dir: &str| is_in_own_state(Path::new(dir), Path::new("/missing/agent"));

        assert!(is_refused("/missing/server/manifests/storage/pvc-1"));
        assert!(!is_refused("/missing/storage/pvc-1"));
    }
}
