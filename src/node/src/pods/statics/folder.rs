//! The folder whose files are pods: which pods they make, and what is wrong with the others. Whoever can write there is root on this
//! machine by that: a pod may have all of it.
//!
//! Files are looked at once nobody has written for a moment, for half of one might be a sound pod. Hidden ones are left out, as by the
//! kubelet, and so are the copies that editors leave beside a file.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use client::ObjectKey;
use futures::FutureExt;
use futures::future::select_all;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use nix::errno::Errno;
use tokio::time::{Instant, sleep_until, timeout_at};

use super::manifest;
use crate::http::logs::watch::{self, Changes};

/// Changes that follow each other as quickly are one, but none waits for longer than `PATIENCE`.
const QUIET: Duration = Duration::from_millis(200);
const PATIENCE: Duration = Duration::from_secs(2);
/// Until a folder that cannot be watched is tried again.
const UNWATCHED: Duration = Duration::from_secs(30);
/// Of a file; upstream's.
const LIMIT: u64 = 10 << 20;

pub(super) type Pods = BTreeMap<ObjectKey, Arc<Pod>>;

/// What a file was when it was last looked at.
#[derive(Debug, Default)]
struct File {
    /// One that is no longer sound changes nothing: somebody is about to mend it.
    pod: Option<Arc<Pod>>,
    fault: Option<String>,
}

/// Something to be told of a file; no text: it is in order again, or gone.
pub(super) type News = (PathBuf, Option<String>);

pub(super) struct Folder {
    /// A folder, or a single file; `None`: there are no static pods.
    place: Option<PathBuf>,
    is_file: bool,
    node: String,
    files: BTreeMap<PathBuf, File>,
    watched: Vec<Changes>,
    is_seen: bool,
    /// Something has changed, or cannot be watched: by then at the latest it is looked at.
    due: Option<Instant>,
}

impl Folder {
    pub(super) fn new(place: Option<PathBuf>, node: &str) -> Self {
        // Which it is does not change when it is removed.
        let is_file = place.as_ref().is_some_and(|place| place.is_file() || place.extension().is_some_and(is_manifest));
        let (node, is_seen) = (node.to_owned(), place.is_none());
        Self { place, is_file, node, files: BTreeMap::new(), watched: Vec::new(), is_seen, due: None }
    }

    /// Whether it is known by now which files there are.
    pub(super) fn is_seen(&self) -> bool {
        self.is_seen
    }

    /// The pods of sound files. Of two with one name the first file's counts.
    pub(super) fn pods(&self) -> Pods {
        let mut pods = Pods::new();
        for pod in self.files.values().filter_map(|file| file.pod.as_ref()) {
            pods.entry(ObjectKey::of(&**pod)).or_insert_with(|| pod.clone());
        }
        pods
    }

    /// Looks at all files, and says what is new to tell.
    pub(super) fn look(&mut self, now: Timestamp) -> Vec<News> {
        let Some(place) = self.place.clone() else { return Vec::new() };
        self.due = None;
        let found = match self.list(&place) {
            Ok(found) => found,
            Err(error) => {
                // What ran goes on: nobody has taken its file away.
                self.watched.clear();
                return self.note(&place, Some(error.to_string())).into_iter().collect();
            }
        };
        self.is_seen = true;
        let mut news: Vec<News> = Vec::new();
        let gone: Vec<PathBuf> = self.files.keys().filter(|path| !found.contains(path)).cloned().collect();
        for path in gone {
            news.extend(self.note(&path, None));
            self.files.remove(&path);
        }
        let mut names = BTreeMap::new();
        for path in found {
            let fault = self.read(&path, now).err().or_else(|| {
                let key = ObjectKey::of(&**self.files.get(&path)?.pod.as_ref()?);
                let first: &PathBuf = names.entry(key.clone()).or_insert_with(|| path.clone());
                (*first != path).then(|| format!("pod {key} is that of {}", first.display()))
            });
            news.extend(self.note(&path, fault));
        }
        news
    }

    /// Keeps what is wrong with a file, and says it if that is new.
    fn note(&mut self, path: &Path, fault: Option<String>) -> Option<News> {
        let file = self.files.entry(path.to_owned()).or_default();
        let is_new = file.fault != fault;
        file.fault.clone_from(&fault);
        is_new.then(|| (path.to_owned(), fault))
    }

    /// The files that count, and watches that were there before anybody looked.
    fn list(&mut self, place: &Path) -> io::Result<Vec<PathBuf>> {
        if self.is_file {
            self.watched = unless_full(watch::watch(place.parent()))?;
            return Ok(if place.exists() { vec![place.to_owned()] } else { Vec::new() });
        }
        DirBuilder::new().recursive(true).mode(0o700).create(place)?;
        self.watched = unless_full(watch::watch(Some(place)))?;
        // Else it is looked at now and then, and so is what links lead to.
        let is_watched = !self.watched.is_empty();
        let mut files = Vec::new();
        for entry in fs::read_dir(place)? {
            let path = entry?.path();
            if !is_leftover(&path) {
                // What a link leads to changes elsewhere.
                let target =
                    path.canonicalize().ok().filter(|target| is_watched && path.is_symlink() && *target != path);
                self.watched.extend(target.and_then(|target| watch::watch(target.parent()).ok()));
                files.push(path);
            }
        }
        files.sort();
        Ok(files)
    }

    fn read(&mut self, path: &Path, now: Timestamp) -> Result<(), String> {
        let told = |error: io::Error| error.to_string();
        let meta = path.metadata().map_err(told)?;
        if meta.is_dir() {
            return Err("it is a folder: files in it are not looked at".to_owned());
        }
        if !meta.is_file() || meta.len() > LIMIT {
            return Err(format!("it is no file of {} MiB at most", LIMIT >> 20));
        }
        let text = fs::read(path).map_err(told)?;
        let pod = manifest::read(&text, path, &self.node, now).map_err(|fault| fault.to_string())?;
        let file = self.files.entry(path.to_owned()).or_default();
        // The same pod was first seen when it was.
        if file.pod.as_ref().is_none_or(|known| known.metadata.uid != pod.metadata.uid) {
            file.pod = Some(Arc::new(pod));
        }
        Ok(())
    }

    /// Resolves when there is something to look at. Cancel-safe.
    pub(super) async fn changed(&mut self) {
        if self.place.is_none() {
            return std::future::pending().await;
        }
        // Whoever waits here is called away whenever a pod changes, and comes back: the time goes on.
        if self.watched.is_empty() {
            return sleep_until(*self.due.get_or_insert_with(|| Instant::now() + UNWATCHED)).await;
        }
        if self.due.is_none() {
            next(&mut self.watched).await;
        }
        let due = *self.due.get_or_insert_with(|| Instant::now() + PATIENCE);
        while Instant::now() < due && timeout_at(Instant::now() + QUIET, next(&mut self.watched)).await.is_ok() {}
    }
}

/// Other programs may have taken all watches that the kernel has for root. That hides no files.
fn unless_full(watch: io::Result<Changes>) -> io::Result<Vec<Changes>> {
    match watch {
        Ok(changes) => Ok(vec![changes]),
        Err(error) => match error.raw_os_error().map(Errno::from_raw) {
            Some(Errno::EMFILE | Errno::ENFILE | Errno::ENOSPC) => Ok(Vec::new()),
            _ => Err(error),
        },
    }
}

async fn next(watched: &mut [Changes]) {
    select_all(watched.iter_mut().map(|folder| folder.changed().boxed())).await;
}

fn is_manifest(extension: &OsStr) -> bool {
    ["yaml", "yml", "json"].iter().any(|known| extension.eq_ignore_ascii_case(known))
}

/// Hidden files, those of editors among them, and copies of what a file was before: `a.yaml~`, `#a.yaml#`.
fn is_leftover(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().as_encoded_bytes();
    name.starts_with(b".") || name.starts_with(b"#") || name.ends_with(b"~")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pod(name: &str, image: &str) -> String {
        format!(
            "apiVersion: v1\nkind: Pod\nmetadata: {{name: {name}}}\nspec: {{containers: [{{name: c, image: {image}}}]}}\n"
        )
    }

    fn names(folder: &Folder) -> Vec<String> {
        folder.pods().into_keys().map(|key| key.name).collect()
    }

    #[tokio::test]
    async fn files_are_pods_for_as_long_as_they_are_there() {
        let scratch = tempfile::tempdir().unwrap();
        let place = scratch.path().join("made/pod-manifests");
        let mut folder = Folder::new(Some(place.clone()), "n");
        assert!(folder.look(Timestamp::UNIX_EPOCH).is_empty() && folder.pods().is_empty(), "it was made");
        for name in [".a.yaml.swp", "a.yaml~", "#a.yaml#", "a.yaml"] {
            fs::write(place.join(name), pod("a", "i:1")).unwrap();
        }
        tokio::time::timeout(Duration::from_secs(20), folder.changed()).await.unwrap();
        assert!(folder.look(Timestamp::UNIX_EPOCH).is_empty());
        assert_eq!(names(&folder), ["a-n"]);
        let first = folder.pods().into_values().next().unwrap();
        fs::write(place.join("b.yaml"), pod("a", "i:2")).unwrap();
        let news = folder.look(Timestamp::now());
        assert_eq!(
            news,
            [(place.join("b.yaml"), Some(format!("pod default/a-n is that of {}/a.yaml", place.display())))]
        );
        assert!(Arc::ptr_eq(&first, &folder.pods().into_values().next().unwrap()), "it was not seen anew");
        fs::remove_file(place.join("a.yaml")).unwrap();
        assert_eq!(folder.look(Timestamp::now()), [(place.join("b.yaml"), None)]);
        fs::remove_file(place.join("b.yaml")).unwrap();
        assert!(folder.look(Timestamp::now()).is_empty() && folder.pods().is_empty());
    }

    #[test]
    fn a_folder_is_seen_without_a_watch_and_not_without_its_disk() {
        let failed = |errno: Errno| unless_full(Err(errno.into()));
        assert!(failed(Errno::EMFILE).is_ok_and(|watched| watched.is_empty()));
        assert!(failed(Errno::ENOENT).is_err());
        let mut folder = Folder::new(Some("/no/such/disk/a.yaml".into()), "n");
        assert!(folder.look(Timestamp::UNIX_EPOCH).len() == 1 && !folder.is_seen());
        assert!(Folder::new(None, "n").is_seen());
    }

    #[tokio::test]
    async fn a_mistake_is_told_once_and_ends_no_pod() {
        let scratch = tempfile::tempdir().unwrap();
        let file = scratch.path().join("a.yaml");
        fs::write(&file, pod("a", "i:1")).unwrap();
        // A single file will do as well.
        let mut folder = Folder::new(Some(file.clone()), "n");
        assert!(folder.look(Timestamp::UNIX_EPOCH).is_empty());
        fs::write(&file, "kind: [\n").unwrap();
        let news = folder.look(Timestamp::UNIX_EPOCH);
        assert!(matches!(&news[..], [(path, Some(_))] if *path == file), "{news:?}");
        assert!(folder.look(Timestamp::UNIX_EPOCH).is_empty());
        assert_eq!(names(&folder), ["a-n"]);
        fs::write(&file, pod("b", "i:1")).unwrap();
        assert_eq!(folder.look(Timestamp::UNIX_EPOCH), [(file, None)]);
        assert_eq!(names(&folder), ["b-n"]);
    }
}
