//! Waits for changes on the host that are not visible in the API.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Instant;

use nix::poll::{PollFd, PollFlags, poll};
use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify};
use runtime::dir_tree::{self, Entry, Visitor};

use crate::test_host::DEADLINE;

/// The polling interval in milliseconds, because not every change shows in a file.
const POLL_MILLIS: u16 = 1000;

/// Waits until `holds` is true, checking whenever something changes below the directory `near`.
pub(crate) async fn until(what: &str, near: &Path, mut holds: impl FnMut() -> bool) {
    let began = Instant::now();
    loop {
        // Watch before checking, so that no change is missed.
        let changes = Changes::below(near);
        if holds() {
            return;
        }
        assert!(began.elapsed() < DEADLINE, "{what}: it did not come");
        tokio::task::spawn_blocking(move || changes.next()).await.unwrap();
    }
}

/// Waits until a file or directory no longer exists.
pub(crate) async fn vanishes(path: &Path) {
    until(&format!("the end of {}", path.display()), path.parent().unwrap(), || !path.exists()).await;
}

/// Waits until a process listens on a socket.
pub(crate) async fn listens(socket: &Path) {
    let what = format!("somebody at {}", socket.display());
    until(&what, socket.parent().unwrap(), || UnixStream::connect(socket).is_ok()).await;
}

/// Waits for a file to have this content.
pub(crate) async fn shows(path: &Path, content: &str) {
    let what = format!("{content:?} in {}", path.display());
    until(&what, path.parent().unwrap(), || fs::read_to_string(path).is_ok_and(|now| now == content)).await;
}

struct Changes(Inotify);

impl Changes {
    fn below(dir: &Path) -> Self {
        let mut changes = Self(Inotify::init(InitFlags::IN_CLOEXEC).unwrap());
        // A directory that does not exist yet is found by the next check.
        if let Ok(top) = File::open(dir) {
            changes.watch(dir);
            dir_tree::walk(top, &mut changes).ok();
        }
        changes
    }

    fn watch(&self, dir: &Path) {
        let what = AddWatchFlags::IN_CREATE
            | AddWatchFlags::IN_DELETE
            | AddWatchFlags::IN_MOVE
            | AddWatchFlags::IN_ATTRIB
            | AddWatchFlags::IN_CLOSE_WRITE;
        // The directory may already have been removed.
        self.0.add_watch(dir, what).ok();
    }

    fn next(&self) {
        // An interruption by a signal just causes another check.
        poll(&mut [PollFd::new(self.0.as_fd(), PollFlags::POLLIN)], POLL_MILLIS).ok();
    }
}

impl Visitor for Changes {
    fn entry(&mut self, entry: &Entry<'_>) -> io::Result<bool> {
        let is_folder = entry.is_dir()?;
        if is_folder {
            self.watch(&entry.path());
        }
        Ok(is_folder)
    }

    fn closed(&mut self, _error: io::Error) -> io::Result<()> {
        Ok(())
    }
}
