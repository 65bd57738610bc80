//! Watches the manifests directory with inotify, including subdirectories and symlink targets.
//!
//! A file is reported only after it is closed or renamed into place, because a partial file could be a valid manifest.
//! Events on regular files are handled directly. Events on symlinks and directories trigger a rescan.
//!
//! As in k3s, `a.yaml.skip` disables `a.yaml`.

use anyhow::Context;
use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify, InotifyEvent, WatchDescriptor};
use std::collections::{BTreeSet, HashMap, HashSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};

/// Events are batched until a pause of this length, but for at most `MAX_BATCH_DELAY`.
const DEBOUNCE_DELAY: Duration = Duration::from_millis(50);
const MAX_BATCH_DELAY: Duration = Duration::from_millis(500);
const MAX_BATCH_EVENTS: usize = 10_000;
/// The extension of a skip file.
const SKIP: &str = "skip";

pub(crate) type Events = mpsc::Receiver<Vec<InotifyEvent>>;

pub(super) struct DirWatcher {
    root: PathBuf,
    inotify: Arc<Inotify>,
    /// The watched directories, by canonical path.
    watched: HashMap<WatchDescriptor, PathBuf>,
    /// The watched directories whose files have been reported.
    listed: HashSet<PathBuf>,
    /// The path through which each canonical directory was reached in the last scan.
    routes: HashMap<PathBuf, PathBuf>,
    /// The symlink targets found in the last scan.
    targets: HashSet<PathBuf>,
    /// Whether the last scan found no dangling symlinks or unreadable directories.
    is_settled: bool,
}

/// A file to read, or why it cannot be read.
pub(super) type FoundFile = (PathBuf, Result<(), std::io::Error>);

impl DirWatcher {
    pub(super) fn open(top: &Path) -> anyhow::Result<(Self, Events)> {
        std::fs::create_dir_all(top).context("cannot create the directory")?;
        let inotify = Arc::new(Inotify::init(InitFlags::IN_CLOEXEC).context("cannot start inotify")?);
        let events = events(Arc::clone(&inotify));
        let directory = Self {
            root: top.to_owned(),
            inotify,
            watched: HashMap::new(),
            listed: HashSet::new(),
            routes: HashMap::new(),
            targets: HashSet::new(),
            is_settled: false,
        };
        Ok((directory, events))
    }

    /// The files that changed since the last call, sorted. The first call returns all files.
    pub(super) fn changed(&mut self, events: &[InotifyEvent]) -> Vec<FoundFile> {
        self.plain_changes(events).unwrap_or_else(|| self.rescan(events))
    }

    /// The changed files, or `None` if a rescan is needed.
    fn plain_changes(&self, events: &[InotifyEvent]) -> Option<Vec<FoundFile>> {
        if !self.is_settled {
            return None;
        }
        let whole = AddWatchFlags::IN_CLOSE_WRITE | AddWatchFlags::IN_MOVED_TO;
        let mut files = BTreeSet::new();
        for event in events {
            let (directory, name) = (self.watched.get(&event.wd)?, event.name.as_ref()?);
            let path = directory.join(name);
            if is_skip_file(&path) {
                return None;
            }
            let Ok(entry) = path.symlink_metadata() else { continue };
            if !entry.is_file() || self.targets.contains(&path) {
                return None;
            }
            let is_news = event.mask.intersects(whole) && is_manifest(&path);
            files.extend(self.routes.get(directory).filter(|_| is_news).map(|route| route.join(name)));
        }
        Some(files.into_iter().map(|file| (file, Ok(()))).collect())
    }

    fn rescan(&mut self, events: &[InotifyEvent]) -> Vec<FoundFile> {
        self.routes.clear();
        self.targets.clear();
        self.is_settled = true;
        let touched = self.touched(events);
        let (mut found, mut seen) = (Vec::new(), HashSet::new());
        let mut directories = vec![self.root.clone()];
        while let Some(directory) = directories.pop() {
            let Ok(real) = directory.canonicalize() else { continue };
            // Symlinks may form cycles or lead to the same directory.
            if !seen.insert(real.clone()) {
                continue;
            }
            // Watch before listing, so that no change is missed.
            let entries = match self.watch(&real).and_then(|()| std::fs::read_dir(&directory)) {
                Ok(entries) => entries,
                Err(error) => {
                    self.is_settled = false;
                    found.push((directory, Err(error)));
                    continue;
                }
            };
            self.routes.insert(real.clone(), directory.clone());
            let is_new = self.listed.insert(real.clone()) || touched.contains(&real);
            for name in entries.flatten().map(|entry| entry.file_name()) {
                let (path, own) = (directory.join(&name), real.join(&name));
                let is_new = is_new || touched.contains(&own);
                let target = path.canonicalize().and_then(|target| Ok((path.metadata()?.is_dir(), target)));
                self.is_settled &= target.is_ok() || is_hidden(&path);
                self.targets
                    .extend(target.as_ref().ok().map(|(_, target)| target).filter(|target| **target != own).cloned());
                match target {
                    Ok((true, target)) if !is_hidden(&path) => {
                        if is_new && !seen.contains(&target) {
                            self.listed.remove(&target);
                        }
                        directories.push(path);
                    }
                    // Reading a FIFO or device could block forever.
                    Ok((false, target)) if is_manifest(&path) && path.is_file() && seen.insert(target.clone()) => {
                        let watched = if target == own { Ok(()) } else { self.watch_parent(&target) };
                        if is_new || touched.contains(&target) {
                            found.push((path, watched));
                        }
                    }
                    Err(error) if is_new && is_manifest(&path) => {
                        // The symlink's target may appear later.
                        let target = path.read_link().map(|target| directory.join(target));
                        let watched = target.and_then(|target| self.watch_parent(&target));
                        found.push((path, watched.and(Err(error))));
                    }
                    _ => {}
                }
            }
        }
        found.sort_by(|(a, _), (b, _)| a.cmp(b));
        found
    }

    /// Watches the file's directory, because files are usually replaced and not rewritten.
    fn watch_parent(&mut self, file: &Path) -> std::io::Result<()> {
        self.watch(&file.parent().unwrap_or(file).canonicalize()?)
    }

    fn watch(&mut self, real: &Path) -> std::io::Result<()> {
        let come = AddWatchFlags::IN_CLOSE_WRITE | AddWatchFlags::IN_MOVED_TO | AddWatchFlags::IN_CREATE;
        let gone = AddWatchFlags::IN_DELETE | AddWatchFlags::IN_MOVED_FROM;
        let descriptor = self.inotify.add_watch(real, come | gone | AddWatchFlags::IN_ONLYDIR)?;
        self.watched.insert(descriptor, real.to_owned());
        Ok(())
    }

    /// The canonical paths that these events completed.
    fn touched(&mut self, events: &[InotifyEvent]) -> HashSet<PathBuf> {
        let mut touched = HashSet::new();
        for event in events {
            if event.mask.contains(AddWatchFlags::IN_Q_OVERFLOW) {
                self.listed.clear();
            } else if event.mask.contains(AddWatchFlags::IN_IGNORED) {
                if let Some(gone) = self.watched.remove(&event.wd) {
                    self.listed.remove(&gone);
                }
            } else if let (Some(directory), Some(name)) = (self.watched.get(&event.wd), &event.name) {
                let path = directory.join(name);
                // A newly created file is still being written. A directory or symlink is complete immediately.
                let is_begun = event.mask.contains(AddWatchFlags::IN_CREATE) && is_plain(&path);
                if !is_begun {
                    // Removing a skip file enables its manifest.
                    touched.extend(is_skip_file(&path).then(|| path.with_extension("")));
                    touched.insert(path);
                }
            }
        }
        touched
    }
}

fn is_plain(path: &Path) -> bool {
    path.symlink_metadata().is_ok_and(|entry| entry.is_file())
}

/// Matches directories such as `.git`, and Emacs lock files, which are dangling symlinks.
fn is_hidden(path: &Path) -> bool {
    path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"."))
}

fn is_manifest(path: &Path) -> bool {
    let is_lock = path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b".#"));
    let extension = path.extension().unwrap_or_default();
    !is_lock && ["yaml", "yml", "json"].iter().any(|known| extension.eq_ignore_ascii_case(known)) && !is_skipped(path)
}

fn is_skip_file(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == SKIP)
}

fn is_skipped(manifest: &Path) -> bool {
    let mut mark = manifest.as_os_str().to_owned();
    mark.push(".");
    mark.push(SKIP);
    Path::new(&mark).exists()
}

/// Adds the events that follow within the debounce delay.
pub(super) async fn gather(mut events: Vec<InotifyEvent>, more: &mut Events) -> Vec<InotifyEvent> {
    let end = Instant::now() + MAX_BATCH_DELAY;
    while events.len() < MAX_BATCH_EVENTS
        && let Ok(Some(next)) = timeout_at(end.min(Instant::now() + DEBOUNCE_DELAY), more.recv()).await
    {
        events.extend(next);
    }
    events
}

/// Reads inotify events on a dedicated thread that lives until the process exits.
pub(crate) fn events(inotify: Arc<Inotify>) -> Events {
    let (sender, receiver) = mpsc::channel(16);
    std::thread::spawn(move || {
        while let Ok(events) = inotify.read_events() {
            if sender.blocking_send(events).is_err() {
                return;
            }
        }
    });
    receiver
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;
    use std::os::unix::fs::symlink;

    struct TestDir {
        top: PathBuf,
        folder: DirWatcher,
        events: Events,
    }

    impl TestDir {
        fn names(&mut self, events: &[InotifyEvent]) -> Vec<String> {
            let found = self.folder.changed(events);
            let name = |(path, read): FoundFile| {
                let name = path.strip_prefix(&self.top).unwrap().display().to_string();
                if read.is_ok() { name } else { format!("{name}: unreadable") }
            };
            found.into_iter().map(name).collect()
        }

        /// Waits until all `expected` files have been reported, in any number of events.
        async fn next(&mut self, expected: &[&str]) {
            let mut names = Vec::new();
            while !expected.iter().all(|name| names.iter().any(|known| known == name)) {
                let events = tokio::time::timeout(Duration::from_secs(20), self.events.recv()).await;
                let events = events.unwrap_or_else(|_| panic!("only {names:?} were reported, not {expected:?}"));
                names.extend(self.names(&events.unwrap()));
            }
        }
    }

    #[tokio::test]
    async fn follows_subdirectories_and_symlinks_and_reports_changes() {
        let scratch = std::env::temp_dir().join(format!("rk-manifests-{}", std::process::id()));
        let (top, elsewhere) = (scratch.join("top"), scratch.join("elsewhere"));
        for folder in [top.join("sub/deep"), top.join(".git"), elsewhere.join("linked")] {
            fs::create_dir_all(folder).unwrap();
        }
        for file in ["top/a.yaml", "top/b.txt", "top/sub/deep/c.YML", "top/.git/x.json", "elsewhere/d.yaml"] {
            fs::write(scratch.join(file), "").unwrap();
        }
        fs::write(elsewhere.join("linked/e.json"), "").unwrap();
        symlink(elsewhere.join("d.yaml"), top.join("d.yaml")).unwrap();
        symlink(elsewhere.join("linked"), top.join("linked")).unwrap();
        symlink(&top, top.join("circle")).unwrap();
        symlink("nowhere", top.join("lost.yaml")).unwrap();
        symlink("nowhere", top.join(".#a.yaml")).unwrap();
        let (folder, events) = DirWatcher::open(&top).unwrap();
        let mut place = TestDir { top: top.clone(), folder, events };
        let all = ["a.yaml", "d.yaml", "linked/e.json", "lost.yaml: unreadable", "sub/deep/c.YML"];
        assert_eq!(place.names(&[]), all);
        assert!(place.names(&[]).is_empty(), "nothing has changed");

        fs::write(elsewhere.join("d.yaml"), "x").unwrap();
        place.next(&["d.yaml"]).await;
        fs::create_dir(top.join("new")).unwrap();
        fs::write(top.join("new/f.yaml"), "x").unwrap();
        place.next(&["new/f.yaml"]).await;
        symlink(top.join("b.txt"), top.join("g.yaml")).unwrap();
        place.next(&["g.yaml"]).await;
        fs::write(top.join("nowhere"), "").unwrap();
        place.next(&["lost.yaml"]).await;
        fs::remove_dir_all(scratch).unwrap();
    }

    #[tokio::test]
    async fn skip_file_disables_its_manifest() {
        let top = std::env::temp_dir().join(format!("rk-manifests-skip-{}", std::process::id()));
        fs::create_dir_all(&top).unwrap();
        for file in ["a.yaml", "a.yaml.skip", "b.yaml"] {
            fs::write(top.join(file), "").unwrap();
        }
        let (folder, events) = DirWatcher::open(&top).unwrap();
        let mut place = TestDir { top: top.clone(), folder, events };
        assert_eq!(place.names(&[]), ["b.yaml"]);
        fs::remove_file(top.join("a.yaml.skip")).unwrap();
        place.next(&["a.yaml"]).await;
        fs::remove_dir_all(top).unwrap();
    }

    #[tokio::test]
    async fn file_changes_do_not_trigger_a_rescan() {
        let top = std::env::temp_dir().join(format!("rk-manifests-plain-{}", std::process::id()));
        fs::create_dir_all(top.join("sub")).unwrap();
        fs::write(top.join("a.yaml"), "").unwrap();
        let (mut folder, mut events) = DirWatcher::open(&top).unwrap();
        assert_eq!(folder.changed(&[]).len(), 1);
        fs::write(top.join("sub/b.yaml"), "x").unwrap();
        fs::remove_file(top.join("a.yaml")).unwrap();
        let mut all = Vec::new();
        while !all.iter().any(|event: &InotifyEvent| event.mask.contains(AddWatchFlags::IN_DELETE)) {
            let next = tokio::time::timeout(Duration::from_secs(20), events.recv()).await.unwrap().unwrap();
            all.extend(gather(next, &mut events).await);
        }
        let found: Vec<_> = folder.plain_changes(&all).unwrap().into_iter().map(|(file, _)| file).collect();
        assert_eq!(found, [top.join("sub/b.yaml")]);
        fs::remove_dir_all(top).unwrap();
    }
}
