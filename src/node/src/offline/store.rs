//! The offline cache: collects changes, encrypts them and writes them to the database.
//!
//! Changes are written in atomic batches, off the async threads, so a power failure loses at most the last second. An
//! object is written only when its content has changed.
//!
//! While the store cannot write, or is on standby, it drops changes. When it resumes, it requests a refill: informers
//! list again, and streams start over. The same refill rebuilds a damaged database.
//!
//! A database that has missed a change to the node's pods is deleted, so that an offline start does not run deleted pods.
//! Other failures preserve it: while the node is offline, it is the only copy.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use client::{ObjectCacheBackend, ObjectKey};
use futures::future::BoxFuture;
use parking_lot::{Mutex, MutexGuard, RwLock, RwLockReadGuard, RwLockWriteGuard};
use tokio::sync::watch;

use super::batch::{self, Batch, POD_CLASS};
use super::database::{Database, catch_panic};
use super::encryption::CacheCipher;

/// Changes within this time are written as one batch, with only the last version of each object.
const BATCH_DELAY: Duration = Duration::from_secs(1);
/// How long deleted and replaced values, such as Secrets, stay in the database's files.
const ERASE_DELAY: Duration = Duration::from_secs(3600);
/// The time between a failure and the next attempt to open the database.
const RESUME_DELAY: Duration = Duration::from_secs(30);
/// Namespaced collections are cached for pods, and the others for the node.
const NAMESPACED_PREFIX: &str = "/api/v1/namespaces/";
const PODS: &str = "/api/v1/pods";

#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error("cannot use directory {} for the offline cache", path.display())]
    Folder { path: PathBuf, source: io::Error },
    #[error("cannot derive the offline cache's key from this node's secret")]
    Secret,
}

/// The offline cache. Clones are cheap and share the same store. Changes must be made inside a tokio runtime.
#[derive(Clone)]
pub struct Store {
    shared: Arc<Shared>,
}

/// Locks are taken in the order of the fields.
struct Shared {
    dir: PathBuf,
    cipher: CacheCipher,
    /// Held while the files are changed.
    writer: Mutex<()>,
    /// `None` until there is something to store. Readers do not wait for an fsync or a rewrite.
    database: RwLock<Option<Database>>,
    state: Mutex<State>,
    refills: watch::Sender<()>,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Mode {
    #[default]
    Standby,
    Active,
    /// The database has failed and will be opened again.
    Suspended,
    Closed,
}

#[derive(Default)]
struct State {
    mode: Mode,
    batch: Batch,
    /// The content of the pods' own collections, by key. No informer can refill them.
    pod_objects: BTreeMap<String, Vec<u8>>,
    /// Whether a server has reported pods since the last successful write.
    has_unsaved_pods: bool,
    network_frozen: bool,
    write_scheduled: bool,
    erase_scheduled: bool,
    error_logged: bool,
}

impl Store {
    /// Opens the cache in `dir`. Existing contents are deleted if they are damaged or were written with another secret.
    pub fn open(dir: PathBuf, secret: &[u8]) -> Result<Store, OpenError> {
        create_private_dir(&dir).map_err(|source| OpenError::Folder { path: dir.clone(), source })?;
        let store = Store::on_standby(dir, secret)?;
        store.activate();
        Ok(store)
    }

    /// A cache that does not access `dir` and caches nothing until [`Store::activate`].
    pub fn on_standby(dir: PathBuf, secret: &[u8]) -> Result<Store, OpenError> {
        let shared = Shared {
            dir,
            cipher: CacheCipher::new(secret).ok_or(OpenError::Secret)?,
            writer: Mutex::default(),
            database: RwLock::default(),
            state: Mutex::default(),
            refills: watch::Sender::new(()),
        };
        Ok(Store { shared: Arc::new(shared) })
    }

    /// Opens the database and requests a refill. Blocks. A failure is logged and retried.
    pub fn activate(&self) {
        self.shared.resume();
    }

    /// Deletes the cache in `directory`.
    pub fn remove(directory: &Path) -> io::Result<()> {
        match fs::remove_dir_all(directory) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed.and_then(|()| durable::sync_parent(directory)),
        }
    }

    /// Whether `directory` contains any cached objects.
    pub fn has_objects(directory: &Path) -> bool {
        client::node_agent::has_offline_cache(directory)
    }

    /// Writes the pending changes. Call this before the process exits.
    pub fn flush(&self) {
        self.shared.write();
    }

    /// Writes the pending changes, stops caching, and releases the database's lock.
    pub fn close(&self) {
        self.flush();
        self.shared.close(&self.shared.writer.lock());
    }

    /// From now on, caches only pods and the objects that they use. Call this before a host shutdown stops the pods:
    /// the control plane then removes their endpoints, which the next offline start needs.
    pub fn freeze_network_state(&self) {
        self.shared.state.lock().network_frozen = true;
    }

    /// Queues a change and schedules a write. `change` is not called while changes to the collection are dropped.
    fn change(&self, collection: &str, change: impl FnOnce(&mut Batch)) {
        let mut state = self.shared.state.lock();
        if state.note_change(collection) {
            change(&mut state.batch);
            self.shared.schedule_write(&mut state);
        }
    }

    fn set(&self, collection: &str, key: &ObjectKey, content: Option<Vec<u8>>) {
        let key = self.shared.key(collection, key);
        if super::is_pod_collection(collection) {
            let mut state = self.shared.state.lock();
            match content.clone().filter(|_| state.mode != Mode::Closed) {
                Some(content) => state.pod_objects.insert(key.clone(), content),
                None => state.pod_objects.remove(&key),
            };
        }
        self.change(collection, |batch| batch.set(key, content));
    }
}

impl ObjectCacheBackend for Store {
    fn recall(&self, collection: &str) -> Option<Vec<Vec<u8>>> {
        let marker = self.shared.marker(collection);
        let entries = self.shared.read(|database| database.entries(&marker).collect::<io::Result<Vec<_>>>())?;
        let ((first, _), objects) = entries.split_first()?;
        if *first != marker {
            return None;
        }
        objects.iter().map(|(key, value)| self.shared.cipher.decrypt(key, value)).collect()
    }

    fn recall_one(&self, collection: &str, key: &ObjectKey) -> Option<Vec<u8>> {
        let key = self.shared.key(collection, key);
        let value = self.shared.read(|database| database.get(&key))??;
        self.shared.cipher.decrypt(&key, &value)
    }

    fn keep(&self, collection: &str, key: &ObjectKey, object: &[u8]) {
        if (super::is_pod_collection(collection) || self.shared.state.lock().note_change(collection))
            && let Some(content) = batch::strip_object(collection, object)
        {
            self.set(collection, key, Some(content));
        }
    }

    fn forget(&self, collection: &str, key: &ObjectKey) {
        self.set(collection, key, None);
    }

    fn complete(&self, collection: &str, keys: &BTreeSet<ObjectKey>) {
        let keys = keys.iter().map(|key| self.shared.key(collection, key));
        self.change(collection, |batch| batch.complete(self.shared.marker(collection), keys.collect()));
    }

    fn retain(&self, collections: &BTreeSet<String>) {
        let markers = collections.iter().map(|collection| self.shared.marker(collection)).collect();
        self.shared.state.lock().pod_objects.retain(|key, _| batch::is_needed(key, &markers));
        self.change(NAMESPACED_PREFIX, |batch| batch.retain(markers));
    }

    fn wipe(&self) {
        let writer = self.shared.writer.lock();
        self.shared.close(&writer);
        if let Err(error) = Store::remove(&self.shared.dir) {
            tracing::warn!(directory = %self.shared.dir.display(), %error, "cannot remove the offline cache");
        }
    }

    fn refill_requested(&self) -> BoxFuture<'static, ()> {
        let mut refills = self.shared.refills.subscribe();
        Box::pin(async move {
            if refills.changed().await.is_err() {
                std::future::pending().await
            }
        })
    }
}

impl State {
    /// Records that the collection has changed, and returns whether the change is to be written.
    fn note_change(&mut self, collection: &str) -> bool {
        self.has_unsaved_pods |= collection.starts_with(PODS);
        let is_for_pods = collection.starts_with(NAMESPACED_PREFIX) || collection.starts_with(PODS);
        self.mode == Mode::Active && (is_for_pods || !self.network_frozen)
    }
}

impl Shared {
    fn database(&self) -> RwLockReadGuard<'_, Option<Database>> {
        self.database.read()
    }

    fn database_mut(&self) -> RwLockWriteGuard<'_, Option<Database>> {
        self.database.write()
    }

    fn marker(&self, collection: &str) -> String {
        let class = if collection.starts_with(NAMESPACED_PREFIX) { POD_CLASS } else { "node-" };
        format!("{class}{}/", self.cipher.name(collection))
    }

    fn key(&self, collection: &str, key: &ObjectKey) -> String {
        self.marker(collection) + &self.cipher.name(&key.to_string())
    }

    /// Runs `work` on a blocking thread after `delay`, unless the store has been dropped.
    fn schedule(self: &Arc<Self>, delay: Duration, work: fn(&Arc<Self>)) {
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        let shared = Arc::downgrade(self);
        runtime.spawn(async move {
            tokio::time::sleep(delay).await;
            if let Err(error) = tokio::task::spawn_blocking(move || shared.upgrade().iter().for_each(work)).await {
                tracing::debug!(%error, "cannot write the offline cache");
            }
        });
    }

    fn schedule_write(self: &Arc<Self>, state: &mut State) {
        if !std::mem::replace(&mut state.write_scheduled, true) {
            self.schedule(BATCH_DELAY, Self::write);
        }
    }

    fn read<T>(self: &Arc<Self>, read: impl FnOnce(&Database) -> io::Result<T>) -> Option<T> {
        let database = self.database();
        let database = database.as_ref()?;
        catch_panic(|| read(database)).inspect_err(|error| self.suspend(error)).ok()
    }

    /// Opens the database, which also verifies it, and requests a refill.
    fn resume(self: &Arc<Self>) {
        let writer = self.writer.lock();
        if matches!(self.state.lock().mode, Mode::Active | Mode::Closed) {
            return;
        }
        self.discard_if_stale(&writer);
        let mut database = self.database_mut();
        close(database.take());
        let loaded = create_private_dir(&self.dir).and_then(|()| Database::load(&self.dir, &self.cipher));
        let state = &mut *self.state.lock();
        match loaded {
            Ok(loaded) => {
                (*database, state.mode) = (loaded, Mode::Active);
                for (key, content) in &state.pod_objects {
                    state.batch.set(key.clone(), Some(content.clone()));
                }
                if !state.batch.is_empty() {
                    self.schedule_write(state);
                }
                self.refills.send_replace(());
            }
            Err(error) => self.schedule_resume(state, &error),
        }
    }

    fn close(&self, _writer: &MutexGuard<'_, ()>) {
        *self.state.lock() = State { mode: Mode::Closed, ..State::default() };
        close(self.database_mut().take());
    }

    /// Drops all changes until the database has been opened again. sled accepts no writes after an error.
    fn suspend(self: &Arc<Self>, error: &io::Error) {
        let mut state = self.state.lock();
        if state.mode == Mode::Active {
            self.schedule_resume(&mut state, error);
        }
    }

    fn schedule_resume(self: &Arc<Self>, state: &mut State, error: &io::Error) {
        (state.mode, state.batch) = (Mode::Suspended, Batch::default());
        if !std::mem::replace(&mut state.error_logged, true) {
            tracing::warn!(directory = %self.dir.display(), %error, "cannot write the offline cache; pods may not start after a restart while no server is \
                 reachable; retrying");
        }
        self.schedule(RESUME_DELAY, Self::resume);
    }

    fn write(self: &Arc<Self>) {
        let writer = self.writer.lock();
        self.write_batch();
        self.discard_if_stale(&writer);
    }

    /// Deletes the database if it has missed a change to the pods. Deleting also works on a full disk.
    fn discard_if_stale(&self, _writer: &MutexGuard<'_, ()>) {
        let is_stale = {
            let state = self.state.lock();
            state.mode == Mode::Suspended && state.has_unsaved_pods
        };
        if !is_stale {
            return;
        }
        close(self.database_mut().take());
        let had_objects = Store::has_objects(&self.dir);
        if let Err(error) = Store::remove(&self.dir) {
            tracing::debug!(directory = %self.dir.display(), %error, "cannot delete the outdated offline cache; retrying");
        } else if had_objects {
            tracing::warn!(directory = %self.dir.display(), "deleted the offline cache, because it is outdated and cannot be written");
        }
    }

    fn write_batch(self: &Arc<Self>) {
        let (batch, has_pods) = {
            let mut state = self.state.lock();
            state.write_scheduled = false;
            if state.batch.is_empty() {
                return;
            }
            (std::mem::take(&mut state.batch), std::mem::take(&mut state.has_unsaved_pods))
        };
        let applied = catch_panic(|| self.apply(batch));
        self.state.lock().has_unsaved_pods |= has_pods && applied.is_err();
        match applied.and_then(|()| catch_panic(|| self.rewrite_if(Database::needs_rewrite))) {
            Ok(()) => {
                let has_old_values = self.database().as_ref().is_some_and(Database::has_old_values);
                let mut state = self.state.lock();
                state.error_logged = false;
                if has_old_values && !std::mem::replace(&mut state.erase_scheduled, true) {
                    self.schedule(ERASE_DELAY, Self::erase_old_values);
                }
            }
            Err(error) => self.suspend(&error),
        }
    }

    fn erase_old_values(self: &Arc<Self>) {
        let _writer = self.writer.lock();
        self.state.lock().erase_scheduled = false;
        if let Err(error) = catch_panic(|| self.rewrite_if(|database| Ok(database.has_old_values()))) {
            self.suspend(&error);
        }
    }

    /// Writes and syncs the changes that differ from the database.
    fn apply(&self, batch: Batch) -> io::Result<()> {
        if self.database().is_none() {
            let created = Database::create(&self.dir, &self.cipher, std::iter::empty())?;
            *self.database_mut() = Some(created);
        }
        let mut changes = Vec::new();
        if let Some(database) = &*self.database() {
            for (key, content) in batch.into_changes(database)? {
                if database.get(&key)?.and_then(|value| self.cipher.decrypt(&key, &value)) != content {
                    let value = content.and_then(|content| self.cipher.encrypt(&key, &content));
                    changes.push((key, value));
                }
            }
        }
        if changes.is_empty() {
            return Ok(());
        }
        self.database_mut().as_mut().map_or(Ok(()), |database| database.apply(changes))?;
        self.database().as_ref().map_or(Ok(()), Database::sync)
    }

    /// Replaces the database with a copy that has only the current values.
    fn rewrite_if(&self, is_due: impl FnOnce(&Database) -> io::Result<bool>) -> io::Result<()> {
        let copy = match &*self.database() {
            Some(database) if is_due(database)? => Database::create(&self.dir, &self.cipher, database.entries(""))?,
            _ => return Ok(()),
        };
        let old = self.database_mut().replace(copy);
        close(old);
        Ok(())
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        close(self.database_mut().take());
    }
}

/// sled panics if its last fsync fails.
fn close(database: Option<Database>) {
    let closed = catch_panic(|| {
        drop(database);
        Ok(())
    });
    if let Err(error) = closed {
        tracing::debug!(%error, "cannot close the offline cache");
    }
}

fn create_private_dir(dir: &Path) -> io::Result<()> {
    durable::create_dir_all_with_mode(dir, 0o700)?;
    fs::set_permissions(dir, Permissions::from_mode(0o700))
}

#[cfg(test)]
mod tests {
    use client::testing::FakeApi;
    use client::{Informers, OfflineCache};
    use k8s_openapi::api::core::v1::Service;

    use super::*;

    const OWN_PODS: &str = "/api/v1/pods&fieldSelector=spec.nodeName%3Dedge";
    const SERVICES: &str = "/api/v1/services";
    const SECRET: &str = "/api/v1/namespaces/ns/secrets&fieldSelector=metadata.name%3Dx";

    fn object(name: &str, text: &str) -> String {
        format!(r#"{{"data":{{"text":"{text}"}},"metadata":{{"name":"{name}","resourceVersion":"1"}}}}"#)
    }

    fn key(name: &str) -> ObjectKey {
        ObjectKey::new("ns", name)
    }

    fn keep(store: &Store, collection: &str, name: &str, text: &str) {
        store.keep(collection, &key(name), object(name, text).as_bytes());
    }

    fn list(store: &Store, collection: &str, names: &[&str]) {
        names.iter().for_each(|name| keep(store, collection, name, "one"));
        store.complete(collection, &names.iter().map(|name| key(name)).collect());
    }

    /// The collection after a flush.
    fn recalled(store: &Store, collection: &str) -> Option<Vec<String>> {
        store.flush();
        let objects = store.recall(collection)?;
        let mut texts: Vec<_> = objects.into_iter().map(|object| String::from_utf8(object).unwrap()).collect();
        texts.sort();
        Some(texts)
    }

    /// The content of all files below a directory.
    fn bytes_on_disk(path: &Path) -> Vec<u8> {
        if !path.is_dir() {
            return fs::read(path).unwrap();
        }
        fs::read_dir(path).unwrap().flat_map(|entry| bytes_on_disk(&entry.unwrap().path())).collect()
    }

    fn open(directory: &tempfile::TempDir) -> Store {
        Store::open(directory.path().join("kept"), b"secret").unwrap()
    }

    /// Lets the paused clock advance until the store's timers have made `holds` true.
    async fn eventually(limit: Duration, holds: impl Fn() -> bool) {
        let wait = async {
            while !holds() {
                tokio::time::sleep(limit / 20).await;
            }
        };
        tokio::time::timeout(limit, wait).await.unwrap();
    }

    #[tokio::test]
    async fn objects_survive_restart_and_are_written_only_on_change() {
        let directory = tempfile::tempdir().unwrap();
        let store = open(&directory);
        keep(&store, OWN_PODS, "z", "one");
        assert_eq!(recalled(&store, OWN_PODS), None, "the list is not complete");
        keep(&store, OWN_PODS, "y", "one");
        list(&store, OWN_PODS, &["a", "b"]);
        list(&store, SERVICES, &[]);
        store.flush();
        drop(store);
        let store = open(&directory);
        assert_eq!(directory.path().join("kept").metadata().unwrap().permissions().mode() & 0o777, 0o700);
        assert_eq!(recalled(&store, OWN_PODS).unwrap(), [object("a", "one"), object("b", "one")]);
        assert!(recalled(&store, SERVICES).unwrap().is_empty());
        keep(&store, OWN_PODS, "a", "two");
        store.forget(OWN_PODS, &key("b"));
        assert_eq!(recalled(&store, OWN_PODS).unwrap(), [object("a", "two")]);
        assert_eq!(store.recall_one(OWN_PODS, &key("a")).unwrap(), object("a", "two").as_bytes());
        let before = bytes_on_disk(directory.path());
        assert!(!before.windows(8).any(|part| part == b"metadata"), "an object is not encrypted");
        keep(&store, OWN_PODS, "a", "two");
        store.complete(OWN_PODS, &[key("a")].into());
        store.flush();
        assert!(bytes_on_disk(directory.path()) == before, "an unchanged object was written");
        drop(store);
        assert_eq!(recalled(&Store::open(directory.path().join("kept"), b"another").unwrap(), OWN_PODS), None);
        assert!(bytes_on_disk(directory.path()).is_empty(), "the content of another node is deleted");
    }

    #[tokio::test(start_paused = true)]
    async fn secrets_are_removed_with_their_pods_and_erased_within_an_hour() {
        let (directory, other) = (tempfile::tempdir().unwrap(), format!("{SECRET}2"));
        let store = open(&directory);
        [OWN_PODS, SECRET, &other].iter().for_each(|collection| list(&store, collection, &["a"]));
        store.flush();
        let ciphertext = store.shared.read(|database| database.get(&store.shared.key(SECRET, &key("a"))));
        let ciphertext = ciphertext.unwrap().unwrap();
        let is_on_disk = || bytes_on_disk(directory.path()).windows(ciphertext.len()).any(|part| part == ciphertext);
        store.retain(&[other.clone()].into());
        let cached = || [OWN_PODS, SECRET, &other].map(|collection| recalled(&store, collection).is_some());
        assert_eq!(cached(), [true, false, true]);
        assert!(is_on_disk(), "sled's log still has it");
        tokio::time::sleep(ERASE_DELAY + BATCH_DELAY).await;
        assert!(!is_on_disk());
        assert_eq!(cached(), [true, false, true]);
        store.wipe();
        list(&store, OWN_PODS, &["a"]);
        store.activate();
        store.flush();
        assert!(!directory.path().join("kept").exists());
    }

    #[tokio::test]
    async fn size_on_disk_is_bounded() {
        let directory = tempfile::tempdir().unwrap();
        let store = open(&directory);
        list(&store, SECRET, &["a"]);
        for round in 0..40 {
            keep(&store, SECRET, "a", &format!("{round:02}").repeat(100_000));
            store.flush();
        }
        assert!(bytes_on_disk(directory.path()).len() < 9 << 20);
        assert!(recalled(&store, SECRET).unwrap() == [object("a", &"39".repeat(100_000))]);
    }

    #[tokio::test(start_paused = true)]
    async fn cache_is_refilled_after_standby_and_after_damage() {
        let (directory, fake) = (tempfile::tempdir().unwrap(), FakeApi::new());
        let add_service = |name: &str| {
            let service = serde_json::json!({"metadata": {"namespace": "ns", "name": name}});
            fake.put(&serde_json::from_value::<Service>(service).unwrap()).unwrap();
        };
        let (dir, own) = (directory.path().join("kept"), super::super::pod_collection("ns", "uid"));
        let store = Store::on_standby(dir.clone(), b"secret").unwrap();
        let informers = Informers::with_offline_cache(fake.client(), Some(OfflineCache::new(Arc::new(store.clone()))));
        add_service("a");
        informers.of::<Service>().synced().await;
        keep(&store, &own, "claim", "one");
        store.flush();
        assert!(!dir.exists(), "a store on standby writes nothing");
        let has = |services: usize| {
            store.recall(SERVICES).is_some_and(|all| all.len() == services)
                && store.recall_one(&own, &key("claim")).is_some()
        };
        store.activate();
        eventually(BATCH_DELAY * 3, || has(1)).await;

        fs::remove_dir_all(&dir).unwrap();
        add_service("b");
        eventually(BATCH_DELAY * 3, || store.shared.state.lock().mode == Mode::Suspended).await;
        add_service("c");
        eventually(RESUME_DELAY * 2, || has(3)).await;
        assert!(Store::has_objects(&dir));
    }

    #[tokio::test]
    async fn host_shutdown_does_not_remove_cached_endpoints() {
        const SLICES: &str = "/apis/discovery.k8s.io/v1/endpointslices";
        let directory = tempfile::tempdir().unwrap();
        let store = open(&directory);
        [OWN_PODS, SLICES].iter().for_each(|collection| list(&store, collection, &["a"]));
        store.freeze_network_state();
        [OWN_PODS, SLICES].iter().for_each(|collection| keep(&store, collection, "a", "stopped"));
        assert_eq!(recalled(&store, SLICES).unwrap(), [object("a", "one")]);
        assert_eq!(recalled(&store, OWN_PODS).unwrap(), [object("a", "stopped")]);
    }

    /// Makes writes fail, as on a full disk. The content stays readable.
    fn break_writes(directory: &tempfile::TempDir) {
        let entries = fs::read_dir(directory.path().join("kept")).unwrap().map(|entry| entry.unwrap().path());
        let sequence = entries.map(|path| path.join("sequence")).find(|path| path.exists()).unwrap();
        fs::remove_file(&sequence).unwrap();
        fs::create_dir(&sequence).unwrap();
    }

    #[tokio::test]
    async fn unwritable_cache_is_deleted_once_it_misses_a_pod_change() {
        for fails_earlier in [false, true] {
            let directory = tempfile::tempdir().unwrap();
            let (store, dir) = (open(&directory), directory.path().join("kept"));
            list(&store, OWN_PODS, &["a"]);
            store.flush();
            break_writes(&directory);
            if fails_earlier {
                keep(&store, &super::super::pod_collection("ns", "uid"), "status", "one");
                store.flush();
                assert!(store.shared.state.lock().mode == Mode::Suspended);
                assert!(Store::has_objects(&dir), "an offline node needs its cache");
            }
            store.forget(OWN_PODS, &key("a"));
            store.flush();
            assert!(!Store::has_objects(&dir));
            store.activate();
            list(&store, OWN_PODS, &["b"]);
            assert_eq!(recalled(&store, OWN_PODS).unwrap(), [object("b", "one")]);
        }
    }
}
