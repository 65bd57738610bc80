//! The kept objects on disk: a folder for each collection, a sealed file for each object, written when it differs from what is there.
//!
//! A file is replaced whole and flushed, so that a power cut costs what came in the last second at most. What cannot be read is
//! removed: the next server that answers gives it again. Writing is gathered and done beside the runtime's threads; while nothing
//! changes there is no task, no thread and no object in memory.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use client::{Keeper, ObjectKey, chain};
use serde_json::Value;

use super::seal::Seal;

/// Changes that come together are written together, and of one object only the last.
const GATHER: Duration = Duration::from_secs(1);
/// Collections within one namespace are there for pods; the others, for the node.
const OF_PODS: &str = "/api/v1/namespaces/";
const NODES: &str = "/api/v1/nodes";
/// Can be read by whoever can read the rest.
const MARK: &str = "mark";

/// What nodes write at every heartbeat, and of others nobody needs without a server.
const RESTLESS: [&str; 2] = ["conditions", "images"];

#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error("cannot use {} for a start without a server", path.display())]
    Folder { path: PathBuf, source: io::Error },
    #[error("this node's secret makes no key")]
    Secret,
}

/// Cheap to clone; all clones are the same store. To be changed within a tokio runtime.
#[derive(Clone)]
pub struct Store {
    shared: Arc<Shared>,
}

struct Shared {
    folder: PathBuf,
    seal: Seal,
    pending: Mutex<Pending>,
    /// Held by whoever is at the files.
    disk: Mutex<()>,
    complained: AtomicBool,
}

#[derive(Default)]
struct Pending {
    work: Work,
    /// A task will write it.
    under_way: bool,
    closed: bool,
}

/// What is to be done to the files. In this order.
#[derive(Default)]
struct Work {
    /// Folders of pods that stay.
    needed: Option<BTreeSet<String>>,
    /// All the files of a folder.
    lists: BTreeMap<String, BTreeSet<String>>,
    /// New content by folder and file; `None`: the file goes.
    files: BTreeMap<(String, String), Option<Vec<u8>>>,
}

impl Store {
    /// What is in `folder` is taken over if it was written with the same secret, and else removed.
    pub fn open(folder: PathBuf, secret: &[u8]) -> Result<Store, OpenError> {
        let seal = Seal::new(secret).ok_or(OpenError::Secret)?;
        prepare(&folder, &seal).map_err(|source| OpenError::Folder { path: folder.clone(), source })?;
        let shared = Shared {
            folder,
            seal,
            pending: Mutex::default(),
            disk: Mutex::default(),
            complained: AtomicBool::new(false),
        };
        Ok(Store { shared: Arc::new(shared) })
    }

    /// Removes what an earlier life kept in `folder`.
    pub fn remove(folder: &Path) -> io::Result<()> {
        match fs::remove_dir_all(folder) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    /// Whether there is more in `folder` than its mark.
    pub fn has_objects(folder: &Path) -> bool {
        fs::read_dir(folder).is_ok_and(|entries| entries.count() > 1)
    }

    /// Writes what has come since the last time; for the end of the process.
    pub fn flush(&self) {
        self.shared.write();
    }

    /// Notes a change, and has it written soon.
    fn change(&self, change: impl FnOnce(&mut Work)) {
        let mut pending = self.shared.pending();
        if pending.closed {
            return;
        }
        change(&mut pending.work);
        if std::mem::replace(&mut pending.under_way, true) {
            return;
        }
        drop(pending);
        let shared = self.shared.clone();
        tokio::spawn(async move {
            tokio::time::sleep(GATHER).await;
            if let Err(error) = tokio::task::spawn_blocking(move || shared.write()).await {
                tracing::debug!(%error, "kept objects are not written");
            }
        });
    }
}

impl Keeper for Store {
    fn recall(&self, collection: &str) -> Option<Vec<Vec<u8>>> {
        let shared = &self.shared;
        let folder = shared.folder_name(collection);
        let _turn = lock(&shared.disk);
        let entries = fs::read_dir(shared.folder.join(&folder)).ok()?;
        let names = entries.flatten().filter_map(|entry| entry.file_name().into_string().ok());
        Some(names.filter_map(|file| shared.read(&folder, &file)).collect())
    }

    fn recall_one(&self, collection: &str, key: &ObjectKey) -> Option<Vec<u8>> {
        let (folder, file) = self.shared.place(collection, key);
        // Whole at any time: nobody waits here until others have written.
        self.shared.look(&folder, &file)
    }

    fn keep(&self, collection: &str, key: &ObjectKey, object: &[u8]) {
        let Some(content) = essence(collection, object) else { return };
        let (folder, file) = self.shared.place(collection, key);
        self.change(|work| {
            if let Some(list) = work.lists.get_mut(&folder) {
                list.insert(file.clone());
            }
            work.files.insert((folder, file), Some(content));
        });
    }

    fn forget(&self, collection: &str, key: &ObjectKey) {
        let place = self.shared.place(collection, key);
        self.change(|work| drop(work.files.insert(place, None)));
    }

    fn complete(&self, collection: &str, keys: &BTreeSet<ObjectKey>) {
        let folder = self.shared.folder_name(collection);
        let files: BTreeSet<String> = keys.iter().map(|key| self.shared.file_name(key)).collect();
        self.change(|work| {
            work.files.retain(|(of, file), _| *of != folder || files.contains(file));
            work.lists.insert(folder, files);
        });
    }

    fn retain(&self, collections: &BTreeSet<String>) {
        let folders = collections.iter().map(|collection| self.shared.folder_name(collection)).collect();
        self.change(|work| work.needed = Some(folders));
    }

    fn wipe(&self) {
        *self.shared.pending() = Pending { closed: true, ..Pending::default() };
        let _turn = lock(&self.shared.disk);
        if let Err(error) = Store::remove(&self.shared.folder) {
            tracing::warn!(folder = %self.shared.folder.display(), %error, "what was kept of the cluster is not removed");
        }
    }
}

fn prepare(folder: &Path, seal: &Seal) -> io::Result<()> {
    let mark = folder.join(MARK);
    if fs::read(&mark).is_ok_and(|mark| seal.open(MARK, &mark).is_some()) {
        return Ok(());
    }
    Store::remove(folder)?;
    fs::create_dir_all(folder)?;
    fs::set_permissions(folder, Permissions::from_mode(0o700))?;
    let sealed = seal.close(MARK, b"").unwrap_or_default();
    pki::files::write_private(&mark, &sealed).map_err(io::Error::other)
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Shared {
    fn pending(&self) -> MutexGuard<'_, Pending> {
        lock(&self.pending)
    }

    fn folder_name(&self, collection: &str) -> String {
        let class = if collection.starts_with(OF_PODS) { "pod" } else { "node" };
        format!("{class}-{}", self.seal.name(collection))
    }

    fn file_name(&self, key: &ObjectKey) -> String {
        self.seal.name(&key.to_string())
    }

    fn place(&self, collection: &str, key: &ObjectKey) -> (String, String) {
        (self.folder_name(collection), self.file_name(key))
    }

    /// What cannot be read is of no use: torn, of another node, or the rest of a file that was being written.
    fn read(&self, folder: &str, file: &str) -> Option<Vec<u8>> {
        let content = self.look(folder, file);
        if content.is_none() {
            drop(fs::remove_file(self.folder.join(folder).join(file)));
        }
        content
    }

    fn look(&self, folder: &str, file: &str) -> Option<Vec<u8>> {
        let sealed = fs::read(self.folder.join(folder).join(file)).ok()?;
        self.seal.open(&format!("{folder}/{file}"), &sealed)
    }

    fn write(&self) {
        let _turn = lock(&self.disk);
        let work = {
            let mut pending = self.pending();
            pending.under_way = false;
            std::mem::take(&mut pending.work)
        };
        match self.work_off(work) {
            Ok(()) => self.complained.store(false, Ordering::Relaxed),
            Err(error) if !self.complained.swap(true, Ordering::Relaxed) => {
                tracing::warn!(error = %chain(&*error), "what pods need is not kept: a start without a server would not have all of it");
            }
            Err(_) => {}
        }
    }

    /// Does all that can be done; the error is the last one.
    fn work_off(&self, work: Work) -> Result<(), Box<dyn std::error::Error>> {
        let mut outcome = Ok(());
        if let Some(needed) = &work.needed {
            outcome = outcome.and(self.clear(&self.folder, |name| !name.starts_with("pod-") || needed.contains(name)));
        }
        for (folder, files) in &work.lists {
            outcome = outcome.and(self.list(folder, files));
        }
        for ((folder, file), content) in work.files {
            let written = match content {
                Some(content) => self.put(&folder, &file, &content),
                None => gone(fs::remove_file(self.folder.join(folder).join(file))).map_err(Into::into),
            };
            outcome = written.and(outcome);
        }
        outcome
    }

    /// An empty folder says as much as a full one: there is no such object.
    fn list(&self, folder: &str, files: &BTreeSet<String>) -> Result<(), Box<dyn std::error::Error>> {
        let path = self.made(folder)?;
        self.clear(&path, |name| files.contains(name))
    }

    /// The folder of a collection, there after a power cut as well.
    fn made(&self, folder: &str) -> io::Result<PathBuf> {
        let path = self.folder.join(folder);
        if !path.is_dir() {
            fs::create_dir_all(&path)?;
            File::open(&self.folder)?.sync_all()?;
        }
        Ok(path)
    }

    /// Removes what does not stay.
    fn clear(&self, folder: &Path, stays: impl Fn(&str) -> bool) -> Result<(), Box<dyn std::error::Error>> {
        for entry in fs::read_dir(folder)? {
            let path = entry?.path();
            if path.file_name().and_then(|name| name.to_str()).is_some_and(&stays) {
                continue;
            }
            gone(if path.is_dir() { fs::remove_dir_all(&path) } else { fs::remove_file(&path) })?;
        }
        Ok(())
    }

    fn put(&self, folder: &str, file: &str, content: &[u8]) -> Result<(), Box<dyn std::error::Error>> {
        if self.read(folder, file).is_some_and(|there| there == content) {
            return Ok(());
        }
        let Some(sealed) = self.seal.close(&format!("{folder}/{file}"), content) else { return Ok(()) };
        Ok(pki::files::write_private(&self.made(folder)?.join(file), &sealed)?)
    }
}

fn gone(removed: io::Result<()>) -> io::Result<()> {
    removed.or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

/// The object without what changes all the time or is nobody's business here. `None`: it is no object.
fn essence(collection: &str, object: &[u8]) -> Option<Vec<u8>> {
    let mut object: Value = serde_json::from_slice(object).ok()?;
    let fields = object.as_object_mut()?;
    // Lists leave them out, watches do not.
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
            RESTLESS.iter().for_each(|field| drop(status.remove(*field)));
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

    /// All files below a folder, with the time of their last change.
    fn files(folder: &Path) -> Vec<(PathBuf, SystemTime)> {
        let folders = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()).filter(|path| path.is_dir());
        let files = folders.flat_map(|folder| fs::read_dir(folder).unwrap().map(|entry| entry.unwrap()));
        let mut files: Vec<_> = files.map(|file| (file.path(), file.metadata().unwrap().modified().unwrap())).collect();
        files.sort();
        files
    }

    #[tokio::test]
    async fn what_was_kept_is_there_after_a_restart_and_written_only_when_it_changes() {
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
    async fn a_torn_file_costs_its_object_alone_and_another_key_everything() {
        let folder = tempfile::tempdir().unwrap();
        let open = |secret: &[u8]| Store::open(folder.path().join("kept"), secret).unwrap();
        let store = open(b"secret");
        store.keep(PODS, &key("a"), &object("a", "one"));
        store.keep(PODS, &key("b"), &object("b", "one"));
        store.flush();
        let torn = store.shared.place(PODS, &key("a"));
        let torn = folder.path().join("kept").join(torn.0).join(torn.1);
        File::options().write(true).open(&torn).unwrap().set_len(20).unwrap();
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
    async fn a_disk_that_takes_nothing_costs_the_copy_and_not_the_node() {
        let folder = tempfile::tempdir().unwrap();
        let store = Store::open(folder.path().join("kept"), b"secret").unwrap();
        let in_the_way = folder.path().join("kept").join(store.shared.folder_name(PODS));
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
    async fn secrets_go_with_the_pods_that_need_them_and_all_with_the_node() {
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
    fn heartbeats_of_nodes_are_no_change() {
        let node = |revision: &str, at: &str| {
            let node = serde_json::json!({"kind": "Node", "metadata": {"name": "n", "resourceVersion": revision},
                "spec": {"podCIDR": "10.42.1.0/24"}, "status": {"conditions": [{"lastHeartbeatTime": at}]}});
            essence(NODES, node.to_string().as_bytes()).unwrap()
        };
        assert_eq!(node("1", "now"), node("2", "later"));
        assert!(String::from_utf8(node("1", "now")).unwrap().contains("10.42.1.0/24"));
        assert_eq!(essence(PODS, b"[]"), None);
    }
}
