//! The offline cache on disk: one directory per collection and one encrypted file per object, written only when it
//! changes.
//!
//! Files are replaced atomically with fsync, so a power failure loses at most the last second. Unreadable files are
//! deleted, and fetched again from the next server that responds. Writes are batched and run off the async threads.
//! While nothing changes, there is no task, no thread and no object in memory.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use client::{ObjectCacheBackend, ObjectKey, format_error};
use serde_json::Value;

use super::encryption::CacheCipher;

/// Changes within this time are written as one batch, with only the last version of each object.
const BATCH_DELAY: Duration = Duration::from_secs(1);
/// Namespaced collections are cached for pods, and the others for the node.
const NAMESPACED_PREFIX: &str = "/api/v1/namespaces/";
const NODES: &str = "/api/v1/nodes";
/// A file that decrypts only with the same key as the rest of the cache.
const KEY_CHECK_FILE: &str = "mark";

/// Node status fields that change with every heartbeat and are not needed offline.
const VOLATILE_NODE_FIELDS: [&str; 2] = ["conditions", "images"];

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

struct Shared {
    dir: PathBuf,
    cipher: CacheCipher,
    pending: Mutex<PendingWrites>,
    /// Held while the files are accessed.
    disk: Mutex<()>,
    error_logged: AtomicBool,
}

#[derive(Default)]
struct PendingWrites {
    batch: WriteBatch,
    /// Whether a task is scheduled to write the batch.
    write_scheduled: bool,
    closed: bool,
}

/// A batch of changes to the files, applied in the order of the fields.
#[derive(Default)]
struct WriteBatch {
    /// The pod directories to keep.
    needed: Option<BTreeSet<String>>,
    /// The complete list of files per directory.
    lists: BTreeMap<String, BTreeSet<String>>,
    /// The new contents by directory and file. `None` deletes the file.
    files: BTreeMap<(String, String), Option<Vec<u8>>>,
}

impl Store {
    /// Opens the cache in `folder`. Existing contents are deleted unless they were written with the same secret.
    pub fn open(dir: PathBuf, secret: &[u8]) -> Result<Store, OpenError> {
        let cipher = CacheCipher::new(secret).ok_or(OpenError::Secret)?;
        prepare(&dir, &cipher).map_err(|source| OpenError::Folder { path: dir.clone(), source })?;
        let shared = Shared {
            dir,
            cipher,
            pending: Mutex::default(),
            disk: Mutex::default(),
            error_logged: AtomicBool::new(false),
        };
        Ok(Store { shared: Arc::new(shared) })
    }

    /// Deletes the cache in `folder`.
    pub fn remove(folder: &Path) -> io::Result<()> {
        match fs::remove_dir_all(folder) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed.and_then(|()| durable::sync_parent(folder)),
        }
    }

    /// Whether `folder` contains any cached objects.
    pub fn has_objects(folder: &Path) -> bool {
        fs::read_dir(folder).is_ok_and(|entries| entries.count() > 1)
    }

    /// Writes the pending changes. Call this before the process exits.
    pub fn flush(&self) {
        self.shared.write();
    }

    /// Queues a change and schedules a write.
    fn change(&self, change: impl FnOnce(&mut WriteBatch)) {
        let mut pending = self.shared.pending();
        if pending.closed {
            return;
        }
        change(&mut pending.batch);
        if std::mem::replace(&mut pending.write_scheduled, true) {
            return;
        }
        drop(pending);
        let shared = self.shared.clone();
        tokio::spawn(async move {
            tokio::time::sleep(BATCH_DELAY).await;
            if let Err(error) = tokio::task::spawn_blocking(move || shared.write()).await {
                tracing::debug!(%error, "cannot write the offline cache");
            }
        });
    }
}

impl ObjectCacheBackend for Store {
    fn recall(&self, collection: &str) -> Option<Vec<Vec<u8>>> {
        let shared = &self.shared;
        let folder = shared.dir_name(collection);
        let _guard = lock(&shared.disk);
        let entries = fs::read_dir(shared.dir.join(&folder)).ok()?;
        let names = entries.flatten().filter_map(|entry| entry.file_name().into_string().ok());
        Some(names.filter_map(|file| shared.read(&folder, &file)).collect())
    }

    fn recall_one(&self, collection: &str, key: &ObjectKey) -> Option<Vec<u8>> {
        let (folder, file) = self.shared.location(collection, key);
        // Files are replaced atomically, so this needs no lock.
        self.shared.try_read(&folder, &file)
    }

    fn keep(&self, collection: &str, key: &ObjectKey, object: &[u8]) {
        let Some(content) = strip_object(collection, object) else { return };
        let (folder, file) = self.shared.location(collection, key);
        self.change(|batch| {
            if let Some(list) = batch.lists.get_mut(&folder) {
                list.insert(file.clone());
            }
            batch.files.insert((folder, file), Some(content));
        });
    }

    fn forget(&self, collection: &str, key: &ObjectKey) {
        let location = self.shared.location(collection, key);
        self.change(|batch| drop(batch.files.insert(location, None)));
    }

    fn complete(&self, collection: &str, keys: &BTreeSet<ObjectKey>) {
        let folder = self.shared.dir_name(collection);
        let files: BTreeSet<String> = keys.iter().map(|key| self.shared.file_name(key)).collect();
        self.change(|batch| {
            batch.files.retain(|(of, file), _| *of != folder || files.contains(file));
            batch.lists.insert(folder, files);
        });
    }

    fn retain(&self, collections: &BTreeSet<String>) {
        let folders = collections.iter().map(|collection| self.shared.dir_name(collection)).collect();
        self.change(|batch| batch.needed = Some(folders));
    }

    fn wipe(&self) {
        *self.shared.pending() = PendingWrites { closed: true, ..PendingWrites::default() };
        let _guard = lock(&self.shared.disk);
        if let Err(error) = Store::remove(&self.shared.dir) {
            tracing::warn!(folder = %self.shared.dir.display(), %error, "cannot remove the offline cache");
        }
    }
}

fn prepare(folder: &Path, cipher: &CacheCipher) -> io::Result<()> {
    let mark = folder.join(KEY_CHECK_FILE);
    if fs::read(&mark).is_ok_and(|mark| cipher.decrypt(KEY_CHECK_FILE, &mark).is_some()) {
        return Ok(());
    }
    Store::remove(folder)?;
    durable::create_dir_all(folder)?;
    fs::set_permissions(folder, Permissions::from_mode(0o700))?;
    let sealed = cipher.encrypt(KEY_CHECK_FILE, b"").unwrap_or_default();
    pki::files::write_private(&mark, &sealed).map_err(io::Error::other)
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Shared {
    fn pending(&self) -> MutexGuard<'_, PendingWrites> {
        lock(&self.pending)
    }

    fn dir_name(&self, collection: &str) -> String {
        let class = if collection.starts_with(NAMESPACED_PREFIX) { "pod" } else { "node" };
        format!("{class}-{}", self.cipher.name(collection))
    }

    fn file_name(&self, key: &ObjectKey) -> String {
        self.cipher.name(&key.to_string())
    }

    fn location(&self, collection: &str, key: &ObjectKey) -> (String, String) {
        (self.dir_name(collection), self.file_name(key))
    }

    /// Reads a file, and deletes it if it is unreadable: torn, of another node, or left over from an interrupted write.
    fn read(&self, folder: &str, file: &str) -> Option<Vec<u8>> {
        let content = self.try_read(folder, file);
        if content.is_none() {
            drop(fs::remove_file(self.dir.join(folder).join(file)));
        }
        content
    }

    fn try_read(&self, folder: &str, file: &str) -> Option<Vec<u8>> {
        let sealed = fs::read(self.dir.join(folder).join(file)).ok()?;
        self.cipher.decrypt(&format!("{folder}/{file}"), &sealed)
    }

    fn write(&self) {
        let _guard = lock(&self.disk);
        let batch = {
            let mut pending = self.pending();
            pending.write_scheduled = false;
            std::mem::take(&mut pending.batch)
        };
        match self.apply_batch(batch) {
            Ok(()) => self.error_logged.store(false, Ordering::Relaxed),
            Err(error) if !self.error_logged.swap(true, Ordering::Relaxed) => {
                tracing::warn!(error = %format_error(&*error), "cannot write the offline cache; pods may not start after a restart while no server is \
                     reachable");
            }
            Err(_) => {}
        }
    }

    /// Applies as much of the batch as possible and returns the last error.
    fn apply_batch(&self, batch: WriteBatch) -> Result<(), Box<dyn std::error::Error>> {
        let mut outcome = Ok(());
        if let Some(needed) = &batch.needed {
            outcome = outcome.and(self.clear(&self.dir, |name| !name.starts_with("pod-") || needed.contains(name)));
        }
        for (folder, files) in &batch.lists {
            outcome = outcome.and(self.prune_collection(folder, files));
        }
        for ((folder, file), content) in batch.files {
            let written = match content {
                Some(content) => self.put(&folder, &file, &content),
                None => durable::remove_file(&self.dir.join(folder).join(file)).map_err(Into::into),
            };
            outcome = written.and(outcome);
        }
        outcome
    }

    /// An empty directory is meaningful: it records that the collection has no objects.
    fn prune_collection(&self, folder: &str, files: &BTreeSet<String>) -> Result<(), Box<dyn std::error::Error>> {
        let path = self.ensure_dir(folder)?;
        self.clear(&path, |name| files.contains(name))
    }

    /// Creates a collection's directory durably.
    fn ensure_dir(&self, folder: &str) -> io::Result<PathBuf> {
        let path = self.dir.join(folder);
        durable::create_dir_all(&path)?;
        Ok(path)
    }

    /// Removes the entries for which `stays` is false.
    fn clear(&self, folder: &Path, stays: impl Fn(&str) -> bool) -> Result<(), Box<dyn std::error::Error>> {
        let mut changed = false;
        for entry in fs::read_dir(folder)? {
            let path = entry?.path();
            if path.file_name().and_then(|name| name.to_str()).is_some_and(&stays) {
                continue;
            }
            ignore_not_found(if path.is_dir() { fs::remove_dir_all(&path) } else { fs::remove_file(&path) })?;
            changed = true;
        }
        // Otherwise a deleted pod could start again after a power failure.
        if changed {
            durable::sync(folder)?;
        }
        Ok(())
    }

    fn put(&self, folder: &str, file: &str, content: &[u8]) -> Result<(), Box<dyn std::error::Error>> {
        if self.read(folder, file).is_some_and(|there| there == content) {
            return Ok(());
        }
        let Some(sealed) = self.cipher.encrypt(&format!("{folder}/{file}"), content) else { return Ok(()) };
        Ok(pki::files::write_private(&self.ensure_dir(folder)?.join(file), &sealed)?)
    }
}

fn ignore_not_found(removed: io::Result<()>) -> io::Result<()> {
    removed.or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

/// Strips the fields that change constantly or are not needed. `None` if the input is not a JSON object.
fn strip_object(collection: &str, object: &[u8]) -> Option<Vec<u8>> {
    let mut object: Value = serde_json::from_slice(object).ok()?;
    let fields = object.as_object_mut()?;
    // Lists omit these fields, but watches include them.
    fields.remove("kind");
    fields.remove("apiVersion");
    let mut metadata = fields.get_mut("metadata").and_then(Value::as_object_mut);
    if let Some(metadata) = &mut metadata {
        metadata.remove("managedFields");
    }
    if collection.starts_with(NODES) {
        if let Some(metadata) = metadata {
            metadata.remove("resourceVersion");
        }
        if let Some(status) = fields.get_mut("status").and_then(Value::as_object_mut) {
            VOLATILE_NODE_FIELDS.iter().for_each(|field| drop(status.remove(*field)));
        }
    }
    serde_json::to_vec(&object).ok()
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use super::*;

    const PODS: &str = "/api/v1/pods&fieldSelector=spec.nodeName%3Dedge";

    fn object(name: &str, text: &str) -> Vec<u8> {
        format!(r#"{{"data":{{"text":"{text}"}},"metadata":{{"name":"{name}","resourceVersion":"1"}}}}"#).into_bytes()
    }

    fn key(name: &str) -> ObjectKey {
        ObjectKey::new("ns", name)
    }

    fn recalled(store: &Store, collection: &str) -> Option<Vec<String>> {
        let objects = store.recall(collection)?;
        let mut texts: Vec<_> = objects.into_iter().map(|object| String::from_utf8(object).unwrap()).collect();
        texts.sort();
        Some(texts)
    }

    fn text(name: &str, text: &str) -> String {
        String::from_utf8(object(name, text)).unwrap()
    }

    /// All files below a directory, with their modification times.
    fn files(folder: &Path) -> Vec<(PathBuf, SystemTime)> {
        let folders = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()).filter(|path| path.is_dir());
        let files = folders.flat_map(|folder| fs::read_dir(folder).unwrap().map(|entry| entry.unwrap()));
        let mut files: Vec<_> = files.map(|file| (file.path(), file.metadata().unwrap().modified().unwrap())).collect();
        files.sort();
        files
    }

    #[tokio::test]
    async fn objects_survive_restart_and_are_written_only_on_change() {
        let folder = tempfile::tempdir().unwrap();
        let store = Store::open(folder.path().join("kept"), b"secret").unwrap();
        assert_eq!(recalled(&store, PODS), None, "never seen");
        store.keep(PODS, &key("a"), &object("a", "one"));
        store.keep(PODS, &key("b"), &object("b", "one"));
        store.complete(PODS, &[key("a"), key("b")].into());
        store.complete("/api/v1/services", &BTreeSet::new());
        store.flush();
        drop(store);
        let store = Store::open(folder.path().join("kept"), b"secret").unwrap();
        assert_eq!(recalled(&store, PODS).unwrap(), [text("a", "one"), text("b", "one")]);
        assert_eq!(recalled(&store, "/api/v1/services").unwrap(), [""; 0], "there are none");
        let before = files(&folder.path().join("kept"));
        store.keep(PODS, &key("a"), &object("a", "one"));
        store.flush();
        assert_eq!(files(&folder.path().join("kept")), before);
        store.keep(PODS, &key("a"), &object("a", "two"));
        store.forget(PODS, &key("b"));
        store.flush();
        assert_eq!(recalled(&store, PODS).unwrap(), [text("a", "two")]);
        assert_eq!(store.recall_one(PODS, &key("a")).unwrap(), object("a", "two"));
        store.complete(PODS, &BTreeSet::new());
        store.flush();
        assert_eq!(recalled(&store, PODS).unwrap(), [""; 0]);
    }

    #[tokio::test]
    async fn torn_file_loses_one_object_and_wrong_key_loses_all() {
        let folder = tempfile::tempdir().unwrap();
        let open = |secret: &[u8]| Store::open(folder.path().join("kept"), secret).unwrap();
        let store = open(b"secret");
        store.keep(PODS, &key("a"), &object("a", "one"));
        store.keep(PODS, &key("b"), &object("b", "one"));
        store.flush();
        let torn = store.shared.location(PODS, &key("a"));
        let torn = folder.path().join("kept").join(torn.0).join(torn.1);
        fs::File::options().write(true).open(&torn).unwrap().set_len(20).unwrap();
        fs::write(torn.with_extension("tmp7-0"), "half").unwrap();
        assert_eq!(recalled(&store, PODS).unwrap(), [text("b", "one")]);
        assert_eq!(files(&folder.path().join("kept")).len(), 1, "what is of no use is removed");
        store.keep(PODS, &key("a"), &object("a", "two"));
        store.flush();
        assert_eq!(recalled(&store, PODS).unwrap().len(), 2);
        assert_eq!(recalled(&open(b"another"), PODS), None);
        assert_eq!(recalled(&open(b"secret"), PODS), None, "nothing that cannot be read is left lying about");
    }

    #[tokio::test]
    async fn write_errors_do_not_stop_the_node() {
        let folder = tempfile::tempdir().unwrap();
        let store = Store::open(folder.path().join("kept"), b"secret").unwrap();
        let in_the_way = folder.path().join("kept").join(store.shared.dir_name(PODS));
        fs::write(&in_the_way, "").unwrap();
        store.keep(PODS, &key("a"), &object("a", "one"));
        store.keep("/api/v1/services", &key("s"), &object("s", "one"));
        store.flush();
        assert_eq!(recalled(&store, PODS), None);
        assert_eq!(recalled(&store, "/api/v1/services").unwrap().len(), 1, "the others are kept");
        fs::remove_file(&in_the_way).unwrap();
        store.keep(PODS, &key("a"), &object("a", "one"));
        store.flush();
        assert_eq!(recalled(&store, PODS).unwrap().len(), 1);
    }

    #[tokio::test]
    async fn secrets_are_removed_with_their_pods_and_all_with_the_node() {
        let folder = tempfile::tempdir().unwrap();
        let store = Store::open(folder.path().join("kept"), b"secret").unwrap();
        let secrets =
            ["x", "y"].map(|name| format!("/api/v1/namespaces/ns/secrets&fieldSelector=metadata.name%3D{name}"));
        for collection in [PODS, &secrets[0], &secrets[1]] {
            store.keep(collection, &key("a"), &object("a", "one"));
        }
        store.flush();
        store.retain(&[secrets[1].clone()].into());
        store.flush();
        let there = [PODS, &secrets[0], &secrets[1]].map(|collection| store.recall(collection).is_some());
        assert_eq!(there, [true, false, true]);
        store.wipe();
        store.keep(PODS, &key("a"), &object("a", "one"));
        store.flush();
        assert!(!folder.path().join("kept").exists());
    }

    #[test]
    fn node_heartbeats_cause_no_writes() {
        let node = |revision: &str, at: &str| {
            let node = serde_json::json!({"kind": "Node", "metadata": {"name": "n", "resourceVersion": revision},
                "spec": {"podCIDR": "10.42.1.0/24"}, "status": {"conditions": [{"lastHeartbeatTime": at}]}});
            strip_object(NODES, node.to_string().as_bytes()).unwrap()
        };
        assert_eq!(node("1", "now"), node("2", "later"));
        assert!(String::from_utf8(node("1", "now")).unwrap().contains("10.42.1.0/24"));
        assert_eq!(strip_object(PODS, b"[]"), None);
    }
}
