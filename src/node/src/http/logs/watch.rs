//! Watches directories with inotify. The kernel allows few inotify instances, so one instance and one thread serve all
//! watches of the process: logs, plugin sockets and static pods. They are created for the first watch, and sleep while
//! there is none.

use std::collections::HashMap;
use std::io;
use std::path::Path;
use std::sync::Arc;

use nix::errno::Errno;
use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify, WatchDescriptor};
use parking_lot::Mutex;
use tokio::sync::watch;

static WATCHER: Mutex<Option<Arc<Watcher>>> = Mutex::new(None);

struct Watcher {
    inotify: Inotify,
    dirs: Mutex<HashMap<WatchDescriptor, watch::Sender<()>>>,
}

/// A subscription to changes in a directory. The inotify watch is removed with its last subscriber.
pub(crate) struct DirWatch {
    /// Always `Some`, except during drop.
    changes: Option<watch::Receiver<()>>,
    descriptor: WatchDescriptor,
    watcher: Arc<Watcher>,
}

/// Starts watching a directory.
pub(crate) fn watch(dir: Option<&Path>) -> io::Result<DirWatch> {
    let dir = dir.ok_or(io::ErrorKind::NotFound)?;
    let watcher = watcher()?;
    let what = AddWatchFlags::IN_MODIFY | AddWatchFlags::IN_CREATE | AddWatchFlags::IN_MOVE | AddWatchFlags::IN_DELETE;
    // Hold the lock over both steps, so that a subscriber that is being dropped cannot remove the new watch.
    let mut dirs = watcher.dirs.lock();
    let descriptor = watcher.inotify.add_watch(dir, what)?;
    let changes = dirs.entry(descriptor).or_insert_with(|| watch::Sender::new(())).subscribe();
    drop(dirs);
    Ok(DirWatch { changes: Some(changes), descriptor, watcher })
}

fn watcher() -> io::Result<Arc<Watcher>> {
    let mut running = WATCHER.lock();
    if let Some(watcher) = &*running {
        return Ok(watcher.clone());
    }
    let inotify = Inotify::init(InitFlags::IN_CLOEXEC)?;
    let watcher = Arc::new(Watcher { inotify, dirs: Mutex::default() });
    let on_thread = watcher.clone();
    std::thread::Builder::new().name("log-watch".into()).spawn(move || on_thread.run())?;
    Ok(running.insert(watcher).clone())
}

impl Watcher {
    fn run(&self) {
        loop {
            match self.inotify.read_events() {
                Ok(events) => {
                    // An overflow event names no directory, so all subscribers are notified.
                    let overflow = events.iter().any(|e| e.mask.contains(AddWatchFlags::IN_Q_OVERFLOW));
                    for (dir, changed) in &*self.dirs.lock() {
                        if overflow || events.iter().any(|e| e.wd == *dir) {
                            changed.send_replace(());
                        }
                    }
                }
                Err(Errno::EINTR) => {}
                Err(error) => {
                    tracing::error!(%error, "cannot read inotify events; changes to logs, plugin sockets and static pod manifests \
                         are no longer detected");
                    // The next subscriber creates a new watcher.
                    *WATCHER.lock() = None;
                    return self.dirs.lock().clear();
                }
            }
        }
    }
}

impl DirWatch {
    /// Resolves when something changed since the last call. Cancel-safe.
    pub(crate) async fn changed(&mut self) {
        let closed = match &mut self.changes {
            Some(changes) => changes.changed().await.is_err(),
            None => true,
        };
        if closed {
            std::future::pending::<()>().await;
        }
    }
}

impl Drop for DirWatch {
    fn drop(&mut self) {
        let mut dirs = self.watcher.dirs.lock();
        self.changes = None;
        if dirs.get(&self.descriptor).is_some_and(|f| f.receiver_count() == 0) {
            dirs.remove(&self.descriptor);
            if let Err(error) = self.watcher.inotify.rm_watch(self.descriptor) {
                // The kernel removes the watch itself when the directory is deleted.
                tracing::trace!(%error, "cannot remove inotify watch");
            }
        }
    }
}
