//! Watches with inotify for added or removed device nodes and for configuration changes. Device activity causes no
//! wake-ups.

use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify};
use std::ffi::OsString;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe::Receiver;

#[derive(Debug)]
pub(crate) struct FileWatcher {
    /// Inotify's descriptor, read like a pipe.
    events: Receiver,
    /// File name prefixes to watch.
    names: Vec<OsString>,
}

impl FileWatcher {
    /// `nodes` holds name prefixes. Directories that do not exist yet are not watched.
    pub(crate) fn watch(nodes: &[&Path], files: &[&Path]) -> io::Result<Self> {
        let inotify = Inotify::init(InitFlags::IN_CLOEXEC | InitFlags::IN_NONBLOCK)?;
        // Every user of a device, rk included, triggers `IN_CLOSE_WRITE` on its node, so only regular files are watched
        // for it: they are still empty when created.
        let added_or_removed = AddWatchFlags::IN_CREATE | AddWatchFlags::IN_MOVED_TO | AddWatchFlags::IN_DELETE;
        for (paths, mask) in [(nodes, added_or_removed), (files, added_or_removed | AddWatchFlags::IN_CLOSE_WRITE)] {
            for dir in paths.iter().filter_map(|path| path.parent()) {
                if let Err(error) = inotify.add_watch(dir, mask) {
                    tracing::debug!(dir = %dir.display(), %error, "cannot watch directory");
                }
            }
        }
        let events = Receiver::from_owned_fd_unchecked(inotify.as_fd().try_clone_to_owned()?)?;
        let names = nodes.iter().chain(files).filter_map(|path| path.file_name()).map(OsString::from).collect();
        Ok(Self { events, names })
    }

    /// Resolves when one of the files has changed. Cancel-safe.
    pub(crate) async fn changed(&mut self) {
        let mut buffer = [0; 4096];
        while let Ok(length @ 1..) = self.events.read(&mut buffer).await {
            // A queue overflow event has no name, and any file may have changed.
            if names(&buffer[..length])
                .any(|name| name.is_empty() || self.names.iter().any(|prefix| name.starts_with(prefix.as_bytes())))
            {
                return;
            }
        }
        // The runtime is shutting down.
        std::future::pending::<()>().await;
    }
}

/// The file name in each `struct inotify_event`. The header has 16 bytes; its last four are the length of the
/// zero-padded name.
fn names(mut events: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let (head, rest) = events.split_first_chunk::<16>()?;
        let length = u32::from_ne_bytes([head[12], head[13], head[14], head[15]]);
        let (name, rest) = rest.split_at_checked(length as usize)?;
        events = rest;
        name.split(|byte| *byte == 0).next().or(Some(name))
    })
}
