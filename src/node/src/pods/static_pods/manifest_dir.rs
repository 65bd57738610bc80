//! Reads and watches the static pod manifest directory. Write access to it is equivalent to root on this host, because
//! a pod can be fully privileged.
//!
//! Files are read after writes have paused briefly, because half of a manifest might be a valid pod. Hidden files are
//! ignored, as by the kubelet, and so are editors' backup files.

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
use crate::http::logs::watch::{self, DirWatch};

/// Changes closer together than this are coalesced, for at most `MAX_DEBOUNCE`.
const DEBOUNCE: Duration = Duration::from_millis(200);
const MAX_DEBOUNCE: Duration = Duration::from_secs(2);
/// The polling interval for a directory that cannot be watched.
const POLL_INTERVAL: Duration = Duration::from_secs(30);
/// Upstream's limit on the size of a manifest.
const MAX_MANIFEST_BYTES: u64 = 10 << 20;

pub(super) type PodsByKey = BTreeMap<ObjectKey, Arc<Pod>>;

/// The result of the last read of a manifest file.
#[derive(Debug, Default)]
struct ManifestFile {
    /// The last valid pod. It stays while the file is invalid, because the mistake is probably about to be fixed.
    pod: Option<Arc<Pod>>,
    problem: Option<String>,
}

/// A file and its new problem. `None` means that the file is valid again or was removed.
pub(super) type ProblemReport = (PathBuf, Option<String>);

pub(super) struct ManifestDir {
    /// A directory or a single file. `None` disables static pods.
    path: Option<PathBuf>,
    is_file: bool,
    node: String,
    files: BTreeMap<PathBuf, ManifestFile>,
    watched: Vec<DirWatch>,
    is_listed: bool,
    /// The deadline for the next scan, after a change or without a watch.
    due: Option<Instant>,
}

impl ManifestDir {
    pub(super) fn new(path: Option<PathBuf>, node: &str) -> Self {
        // Decided once, so that it does not change when the path is removed.
        let is_file = path.as_ref().is_some_and(|path| path.is_file() || path.extension().is_some_and(is_manifest));
        let (node, is_listed) = (node.to_owned(), path.is_none());
        Self { path, is_file, node, files: BTreeMap::new(), watched: Vec::new(), is_listed, due: None }
    }

    /// Whether the directory has been listed successfully.
    pub(super) fn is_listed(&self) -> bool {
        self.is_listed
    }

    /// The pods of the valid files. If two have the same name, the first file wins.
    pub(super) fn pods(&self) -> PodsByKey {
        let mut pods = PodsByKey::new();
        for pod in self.files.values().filter_map(|file| file.pod.as_ref()) {
            pods.entry(ObjectKey::of(&**pod)).or_insert_with(|| pod.clone());
        }
        pods
    }

    /// Reads all files and returns the problems that changed.
    pub(super) fn scan(&mut self, now: Timestamp) -> Vec<ProblemReport> {
        let Some(root) = self.path.clone() else { return Vec::new() };
        self.due = None;
        let found = match self.list(&root) {
            Ok(found) => found,
            Err(error) => {
                // Running pods are kept, because their files were not removed.
                self.watched.clear();
                return self.record_problem(&root, Some(error.to_string())).into_iter().collect();
            }
        };
        self.is_listed = true;
        let mut reports: Vec<ProblemReport> = Vec::new();
        let gone: Vec<PathBuf> = self.files.keys().filter(|path| !found.contains(path)).cloned().collect();
        for path in gone {
            reports.extend(self.record_problem(&path, None));
            self.files.remove(&path);
        }
        let mut names = BTreeMap::new();
        for path in found {
            let problem = self.read(&path, now).err().or_else(|| {
                let key = ObjectKey::of(&**self.files.get(&path)?.pod.as_ref()?);
                let first: &PathBuf = names.entry(key.clone()).or_insert_with(|| path.clone());
                (*first != path).then(|| format!("pod {key} is already defined in {}", first.display()))
            });
            reports.extend(self.record_problem(&path, problem));
        }
        reports
    }

    /// Records a file's problem, and returns it if it changed.
    fn record_problem(&mut self, path: &Path, problem: Option<String>) -> Option<ProblemReport> {
        let file = self.files.entry(path.to_owned()).or_default();
        let is_new = file.problem != problem;
        file.problem.clone_from(&problem);
        is_new.then(|| (path.to_owned(), problem))
    }

    /// Lists the manifest files, after setting up the watches.
    fn list(&mut self, root: &Path) -> io::Result<Vec<PathBuf>> {
        if self.is_file {
            self.watched = ignore_exhausted_watches(watch::watch(root.parent()))?;
            return Ok(if root.exists() { vec![root.to_owned()] } else { Vec::new() });
        }
        DirBuilder::new().recursive(true).mode(0o700).create(root)?;
        self.watched = ignore_exhausted_watches(watch::watch(Some(root)))?;
        // Without a watch the directory is polled, and so are the targets of its links.
        let is_watched = !self.watched.is_empty();
        let mut files = Vec::new();
        for entry in fs::read_dir(root)? {
            let path = entry?.path();
            if !is_ignored(&path) {
                // A link's target changes in another directory.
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
        let to_message = |error: io::Error| error.to_string();
        let meta = path.metadata().map_err(to_message)?;
        if meta.is_dir() {
            return Err("it is a directory; subdirectories are not read".to_owned());
        }
        if !meta.is_file() || meta.len() > MAX_MANIFEST_BYTES {
            return Err(format!("it is not a regular file of at most {} MiB", MAX_MANIFEST_BYTES >> 20));
        }
        let text = fs::read(path).map_err(to_message)?;
        let pod = manifest::read(&text, path, &self.node, now).map_err(|problem| problem.to_string())?;
        let file = self.files.entry(path.to_owned()).or_default();
        // An unchanged pod keeps the time at which it was first seen.
        if file.pod.as_ref().is_none_or(|known| known.metadata.uid != pod.metadata.uid) {
            file.pod = Some(Arc::new(pod));
        }
        Ok(())
    }

    /// Resolves when a scan is due. Cancel-safe.
    pub(super) async fn changed(&mut self) {
        if self.path.is_none() {
            return std::future::pending().await;
        }
        // The caller cancels this future on every pod change, so the deadline is stored across calls.
        if self.watched.is_empty() {
            return sleep_until(*self.due.get_or_insert_with(|| Instant::now() + POLL_INTERVAL)).await;
        }
        if self.due.is_none() {
            any_changed(&mut self.watched).await;
        }
        let due = *self.due.get_or_insert_with(|| Instant::now() + MAX_DEBOUNCE);
        while Instant::now() < due
            && timeout_at(Instant::now() + DEBOUNCE, any_changed(&mut self.watched)).await.is_ok()
        {}
    }
}

/// Tolerates exhausted inotify limits, which other processes can cause. The files are then polled.
fn ignore_exhausted_watches(watch: io::Result<DirWatch>) -> io::Result<Vec<DirWatch>> {
    match watch {
        Ok(changes) => Ok(vec![changes]),
        Err(error) => match error.raw_os_error().map(Errno::from_raw) {
            Some(Errno::EMFILE | Errno::ENFILE | Errno::ENOSPC) => Ok(Vec::new()),
            _ => Err(error),
        },
    }
}

async fn any_changed(watched: &mut [DirWatch]) {
    select_all(watched.iter_mut().map(|dir| dir.changed().boxed())).await;
}

fn is_manifest(extension: &OsStr) -> bool {
    ["yaml", "yml", "json"].iter().any(|known| extension.eq_ignore_ascii_case(known))
}

/// Hidden files and editors' backup files, such as `a.yaml~` and `#a.yaml#`.
fn is_ignored(path: &Path) -> bool {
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

    fn names(dir: &ManifestDir) -> Vec<String> {
        dir.pods().into_keys().map(|key| key.name).collect()
    }

    #[tokio::test]
    async fn pods_exist_as_long_as_their_files() {
        let scratch = tempfile::tempdir().unwrap();
        let root = scratch.path().join("made/pod-manifests");
        let mut dir = ManifestDir::new(Some(root.clone()), "n");
        assert!(dir.scan(Timestamp::UNIX_EPOCH).is_empty() && dir.pods().is_empty(), "it was made");
        for name in [".a.yaml.swp", "a.yaml~", "#a.yaml#", "a.yaml"] {
            fs::write(root.join(name), pod("a", "i:1")).unwrap();
        }
        tokio::time::timeout(Duration::from_secs(20), dir.changed()).await.unwrap();
        assert!(dir.scan(Timestamp::UNIX_EPOCH).is_empty());
        assert_eq!(names(&dir), ["a-n"]);
        let first = dir.pods().into_values().next().unwrap();
        fs::write(root.join("b.yaml"), pod("a", "i:2")).unwrap();
        let reports = dir.scan(Timestamp::now());
        assert_eq!(
            reports,
            [(root.join("b.yaml"), Some(format!("pod default/a-n is already defined in {}/a.yaml", root.display())))]
        );
        assert!(Arc::ptr_eq(&first, &dir.pods().into_values().next().unwrap()), "it was not seen anew");
        fs::remove_file(root.join("a.yaml")).unwrap();
        assert_eq!(dir.scan(Timestamp::now()), [(root.join("b.yaml"), None)]);
        fs::remove_file(root.join("b.yaml")).unwrap();
        assert!(dir.scan(Timestamp::now()).is_empty() && dir.pods().is_empty());
    }

    #[test]
    fn directory_is_listed_without_a_watch_but_not_without_its_disk() {
        let failed = |errno: Errno| ignore_exhausted_watches(Err(errno.into()));
        assert!(failed(Errno::EMFILE).is_ok_and(|watched| watched.is_empty()));
        assert!(failed(Errno::ENOENT).is_err());
        let mut dir = ManifestDir::new(Some("/no/such/disk/a.yaml".into()), "n");
        assert!(dir.scan(Timestamp::UNIX_EPOCH).len() == 1 && !dir.is_listed());
        assert!(ManifestDir::new(None, "n").is_listed());
    }

    #[tokio::test]
    async fn invalid_manifest_is_reported_once_and_keeps_the_pod() {
        let scratch = tempfile::tempdir().unwrap();
        let file = scratch.path().join("a.yaml");
        fs::write(&file, pod("a", "i:1")).unwrap();
        // A single file works too.
        let mut dir = ManifestDir::new(Some(file.clone()), "n");
        assert!(dir.scan(Timestamp::UNIX_EPOCH).is_empty());
        fs::write(&file, "kind: [\n").unwrap();
        let reports = dir.scan(Timestamp::UNIX_EPOCH);
        assert!(matches!(&reports[..], [(path, Some(_))] if *path == file), "{reports:?}");
        assert!(dir.scan(Timestamp::UNIX_EPOCH).is_empty());
        assert_eq!(names(&dir), ["a-n"]);
        fs::write(&file, pod("b", "i:1")).unwrap();
        assert_eq!(dir.scan(Timestamp::UNIX_EPOCH), [(file, None)]);
        assert_eq!(names(&dir), ["b-n"]);
    }
}
