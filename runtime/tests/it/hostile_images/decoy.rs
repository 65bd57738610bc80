//! Files beside the node's store that stand for the host's. Nothing may open or change them.

use nix::errno::Errno;
use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify, WatchDescriptor};
use std::collections::HashMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// Every file of the decoy contains this text.
pub(super) const MARKER: &str = "host-secret";

/// The decoy's path. It is short, because the store uses only the first 24 characters of a layer's ID.
pub(super) fn path(dir: &Path) -> String {
    format!("{}/decoy", dir.display())
}

/// Texts that lead from the store's layers to a directory of the decoy that looks like an unpacked layer.
pub(super) fn layer_ids(dir: &Path) -> [String; 3] {
    [format!("{}/a", path(dir)), "../../../decoy/b".to_owned(), "sha256:../../../decoy/c".to_owned()]
}

pub(super) struct Decoy {
    inotify: Inotify,
    watched: HashMap<WatchDescriptor, Watched>,
}

struct Watched {
    path: PathBuf,
    metadata: String,
}

impl Decoy {
    pub(super) fn create(dir: &Path) -> Self {
        let top = PathBuf::from(path(dir));
        let mut paths = Vec::new();
        let mut write = |path: PathBuf, text: String| {
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(&path, text).unwrap();
            paths.extend(path.ancestors().take_while(|path| path.starts_with(&top)).map(Path::to_owned));
        };

        // The runtime would put the home directory into the container's environment.
        let passwd = format!("root:x:0:0::/{MARKER}:/bin/sh\nweb:x:33:34::/{MARKER}:/bin/sh\n");
        for name in ["marker", "passwd", "group", "hosts", "ld.so.cache", "etc/passwd"] {
            write(top.join(name), passwd.clone());
        }
        for id in layer_ids(dir) {
            let layer = top.join(id.rsplit('/').next().unwrap());
            let record = serde_json::json!({"chain_id": id, "diff_id": MARKER, "bytes": 0});
            write(layer.join("layer.json"), record.to_string());
            write(layer.join("fs/marker"), passwd.clone());
        }

        let inotify = Inotify::init(InitFlags::IN_NONBLOCK | InitFlags::IN_CLOEXEC).unwrap();
        let mut watched = HashMap::new();
        for path in paths {
            let watch = inotify.add_watch(&path, AddWatchFlags::IN_ALL_EVENTS).unwrap();
            watched.insert(watch, Watched { metadata: metadata(&path), path });
        }
        Self { inotify, watched }
    }

    /// Describes the accesses and changes since the last call.
    pub(super) fn take_accesses(&mut self) -> Vec<String> {
        let mut accesses = Vec::new();
        loop {
            let events = match self.inotify.read_events() {
                Err(Errno::EAGAIN) => break,
                events => events.unwrap(),
            };
            for event in events {
                let path = self.watched[&event.wd].path.join(event.name.unwrap_or_default());
                accesses.push(format!("{:?} on {}", event.mask, path.display()));
            }
        }

        for watched in self.watched.values_mut() {
            let now = metadata(&watched.path);
            if now != watched.metadata {
                accesses.push(format!("{} changed from {} to {now}", watched.path.display(), watched.metadata));
                watched.metadata = now;
            }
        }
        accesses
    }
}

/// Does not open the file. Every change to its contents, owner, mode, links or attributes updates the change time.
fn metadata(path: &Path) -> String {
    match fs::symlink_metadata(path) {
        Ok(found) => format!("inode {}, {} bytes, {}.{}", found.ino(), found.len(), found.ctime(), found.ctime_nsec()),
        Err(error) => error.to_string(),
    }
}
