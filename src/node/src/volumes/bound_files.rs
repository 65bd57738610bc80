//! The files that rk binds into containers and that containers can write: `/etc/hosts`, `/etc/hostname`,
//! `/etc/resolv.conf` and termination logs. They are in the pod's directory, outside of the writable layers and volumes,
//! and count as the pod's ephemeral storage.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use nix::fcntl::OFlag;
use runtime::tenant_files::Handle;

/// The files that a pod's containers share: the path in a container, and the name in the pod's directory.
pub(super) const SHARED_FILES: [(&str, &str); 3] =
    [("/etc/hosts", "etc-hosts"), ("/etc/hostname", "hostname"), ("/etc/resolv.conf", "resolv.conf")];
/// The part of a termination log that becomes the termination message.
pub(crate) const MAX_MESSAGE_BYTES: u64 = 4096;

/// The disk usage of a pod's bound files, in bytes.
#[derive(Debug, Default)]
pub(crate) struct BoundFileUsage {
    pub(crate) shared: u64,
    /// By container name, for all instances of the container.
    pub(crate) termination_logs: BTreeMap<String, u64>,
}

impl BoundFileUsage {
    pub(crate) fn total(&self) -> u64 {
        self.shared + self.termination_logs.values().sum::<u64>()
    }
}

/// The directory that has a subdirectory for the termination logs of each container.
pub(crate) fn termination_log_root(pod_root: &Path) -> PathBuf {
    pod_root.join("containers")
}

pub(crate) fn measure(pod_root: &Path) -> BoundFileUsage {
    let containers = entries(&termination_log_root(pod_root)).filter_map(|dir| {
        Some((dir.file_name()?.to_str()?.to_owned(), entries(&dir).map(|log| allocated_bytes(&log)).sum()))
    });
    let shared = shared_files(pod_root).map(|file| allocated_bytes(&file)).sum();
    BoundFileUsage { shared, termination_logs: containers.collect() }
}

/// Frees the disk space of a finished pod's files, whose Pod object may remain for a long time. Termination messages
/// stay readable.
pub(crate) fn truncate(pod_root: &Path) -> io::Result<()> {
    let logs = entries(&termination_log_root(pod_root)).flat_map(|dir| entries(&dir));
    for path in shared_files(pod_root).chain(logs).filter(|path| allocated_bytes(path) > MAX_MESSAGE_BYTES) {
        let file = Handle::of_host_path(path)?.open_file_with(OFlag::O_WRONLY | OFlag::O_NONBLOCK)?;
        file.set_len(file.metadata()?.len().min(MAX_MESSAGE_BYTES))?;
    }
    Ok(())
}

fn shared_files(pod_root: &Path) -> impl Iterator<Item = PathBuf> {
    SHARED_FILES.into_iter().map(|(_, name)| pod_root.join(name))
}

fn entries(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path())
}

/// Counts blocks, because `fallocate` can use disk space without changing a file's length.
fn allocated_bytes(file: &Path) -> u64 {
    fs::symlink_metadata(file).map_or(0, |metadata| metadata.blocks() * 512)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_are_counted_until_they_are_truncated() {
        const MIB: u64 = 1 << 20;
        let root = tempfile::tempdir().unwrap();
        let root = root.path();
        assert_eq!(measure(root).total(), 0);
        let logs = termination_log_root(root).join("web");
        fs::create_dir_all(&logs).unwrap();
        // Random bytes, because a file system may compress.
        let content: Vec<u8> = (0..MIB).map(|_| rand::random()).collect();
        for path in shared_files(root).chain([logs.join("0-a"), logs.join("1-b")]) {
            fs::write(&path, &content).unwrap();
            // Some file systems allocate the space only on sync.
            fs::File::open(path).unwrap().sync_all().unwrap();
        }
        let usage = measure(root);
        assert_eq!([usage.shared, usage.termination_logs["web"], usage.total()].map(|bytes| bytes / MIB), [3, 2, 5]);
        truncate(root).unwrap();
        assert!(measure(root).total() < MIB);
        assert_eq!(fs::read(logs.join("1-b")).unwrap(), content[..4096]);
    }
}
