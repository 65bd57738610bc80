//! The files of a replica, and their loop devices. `data.img` is a plain ext4 image, and `metadata.img` has DRBD's bitmap
//! and activity log. Both are preallocated, so a full disk does not fail the volume's writes.
//!
//! Invariant: the file `id` exists only while the other two are complete.

use std::fs::{self, OpenOptions};
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use nix::fcntl::{FallocateFlags, fallocate};
use objects::replicated_volumes::Replication;
use parking_lot::Mutex;
use runtime::block_in_place;

use super::drbd::run;
use super::plan::Files;
use crate::node_status::machine;

const DATA: &str = "data.img";
const METADATA: &str = "metadata.img";
const ID: &str = "id";
const MIB: u64 = 1 << 20;
/// This much of the disk stays free in addition to the eviction threshold, because evictions free no replica.
const MARGIN_PERCENT: u64 = 5;
/// The bitmap has one bit for 4 KiB.
const BYTES_PER_BITMAP_BYTE: u64 = 8 * 4096;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ReplicaDir(pub(super) PathBuf);

fn cannot<'a>(action: &'a str, path: &'a Path) -> impl FnOnce(io::Error) -> io::Error + 'a {
    move |error| io::Error::new(error.kind(), format!("cannot {action} {}: {error}", path.display()))
}

impl ReplicaDir {
    pub(super) fn new(record: &Replication, agent_dir: &Path) -> Self {
        let default = || agent_dir.with_file_name("storage").join("replicated");
        let parent = if record.directory.is_empty() { default() } else { PathBuf::from(&record.directory) };
        Self(parent.join(&record.name))
    }

    /// The directory whose data file backs a loop device.
    pub(super) fn of_loop_device(backing_file: &Path) -> Option<Self> {
        backing_file.parent().filter(|_| backing_file.ends_with(DATA)).map(|dir| Self(dir.to_owned()))
    }

    /// `None` if the replica does not exist.
    pub(super) fn read(&self) -> io::Result<Option<Files>> {
        let read = || {
            fs::metadata(self.0.join(METADATA))?;
            Ok(Files { id: fs::read_to_string(self.0.join(ID))?, bytes: fs::metadata(self.0.join(DATA))?.len() })
        };
        match block_in_place::run::<io::Result<Files>>(read) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            found => found.map(Some).map_err(cannot("read", &self.0)),
        }
    }

    /// Replaces any existing files, and returns the ID of the new ones.
    pub(super) async fn create(&self, bytes: u64, min_free_percent: u8) -> io::Result<String> {
        self.detach().await?;
        self.delete()?;
        durable::create_dir_all_with_mode(&self.0, 0o700).map_err(cannot("create", &self.0))?;
        block_in_place::run(|| self.allocate(bytes, min_free_percent))?;
        let metadata = self.0.join(METADATA);
        run("drbdmeta", &["--force", "-", "v08", &metadata.to_string_lossy(), "flex-external", "create-md"]).await?;
        let id = format!("{:016x}", rand::random::<u64>());
        let commit = || fs::File::open(&metadata)?.sync_all().and(durable::replace(&self.0.join(ID), id.as_bytes()));
        block_in_place::run(commit).map_err(cannot("write", &self.0))?;
        Ok(id)
    }

    pub(super) fn grow(&self, bytes: u64, min_free_percent: u8) -> io::Result<()> {
        block_in_place::run(|| self.allocate(bytes, min_free_percent))
    }

    fn allocate(&self, bytes: u64, min_free_percent: u8) -> io::Result<()> {
        static TURN: Mutex<()> = Mutex::new(());
        let _turn = TURN.lock();
        let present = fs::metadata(self.0.join(DATA)).map_or(0, |found| found.len());
        let needed = bytes.saturating_sub(present);
        let (size, free, ..) = machine::file_system(&self.0).unwrap_or((0, u64::MAX, 0, 0));
        let available = free.saturating_sub(size / 100 * (u64::from(min_free_percent) + MARGIN_PERCENT));
        if needed > available {
            let (needed, available, dir) = (needed / MIB, available / MIB, self.0.display());
            let text =
                format!("{dir} needs {needed} MiB, but only {available} MiB are available without risking evictions");
            return Err(io::Error::new(io::ErrorKind::StorageFull, text));
        }
        for (name, bytes) in [(METADATA, (bytes / BYTES_PER_BITMAP_BYTE + MIB).next_multiple_of(MIB)), (DATA, bytes)] {
            let path = self.0.join(name);
            let allocate = || {
                let file = OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(&path)?;
                let length = i64::try_from(bytes).map_err(io::Error::other)?;
                // The size changes only after all blocks are reserved.
                fallocate(file.as_raw_fd(), FallocateFlags::FALLOC_FL_KEEP_SIZE, 0, length)?;
                file.set_len(bytes.max(file.metadata()?.len()))?;
                file.sync_all()
            };
            allocate().map_err(cannot("allocate", &path))?;
        }
        Ok(())
    }

    /// Deletes only the files that rk creates.
    pub(super) fn delete(&self) -> io::Result<()> {
        let delete = || {
            let files = [ID, METADATA, DATA].map(|name| self.0.join(name));
            files.iter().filter(|file| file.exists()).try_for_each(|file| durable::remove_file(file))?;
            match fs::remove_dir(&self.0) {
                Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::DirectoryNotEmpty) => {
                    Ok(())
                }
                removed => removed,
            }
        };
        block_in_place::run(delete).map_err(cannot("delete", &self.0))
    }

    /// The loop devices of the data and of the metadata. Sets up those that are missing, and updates the size of the others.
    pub(super) async fn loop_devices(&self) -> io::Result<[String; 2]> {
        Ok([self.loop_device(DATA).await?, self.loop_device(METADATA).await?])
    }

    async fn loop_device(&self, name: &str) -> io::Result<String> {
        if let Some(device) = self.attached(name).pop() {
            run("losetup", &["--set-capacity", &device]).await?;
            return Ok(device);
        }
        let file = self.0.join(name);
        let device = run("losetup", &["--find", "--show", &file.to_string_lossy()]).await?.trim().to_owned();
        // Direct I/O keeps the data out of a second page cache. Not every file system supports it.
        if let Err(error) = run("losetup", &["--direct-io=on", &device]).await {
            tracing::debug!(%error, "a replica uses the page cache");
        }
        // A discard would punch a hole into the file.
        if let Err(error) = fs::write(queue_setting(&device, "discard_max_bytes"), "0") {
            tracing::warn!(%device, %error, "cannot disable discards; a full disk can fail this replica");
        }
        Ok(device)
    }

    /// The loop devices of a file.
    fn attached(&self, name: &str) -> Vec<String> {
        let file = self.0.canonicalize().unwrap_or_else(|_| self.0.clone()).join(name);
        all_loop_devices().into_iter().filter(|(_, backing)| *backing == file).map(|(device, _)| device).collect()
    }

    pub(super) async fn detach(&self) -> io::Result<()> {
        for device in [DATA, METADATA].into_iter().flat_map(|name| self.attached(name)) {
            // Newer kernels keep the limit for the device's next user.
            let limit = fs::read(queue_setting(&device, "discard_max_hw_bytes"));
            drop(limit.and_then(|limit| fs::write(queue_setting(&device, "discard_max_bytes"), limit)));
            run("losetup", &["--detach", &device]).await?;
        }
        Ok(())
    }
}

fn queue_setting(device: &str, name: &str) -> String {
    format!("/sys/block/{}/queue/{name}", device.trim_start_matches("/dev/"))
}

/// The host's loop devices with their files.
pub(super) fn all_loop_devices() -> Vec<(String, PathBuf)> {
    let device = |entry: fs::DirEntry| {
        let file = fs::read_to_string(entry.path().join("loop/backing_file")).ok()?;
        let file = file.trim_end_matches('\n').trim_end_matches(" (deleted)");
        Some((format!("/dev/{}", entry.file_name().to_string_lossy()), PathBuf::from(file)))
    };
    fs::read_dir("/sys/block").into_iter().flatten().flatten().filter_map(device).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::MetadataExt as _;

    #[test]
    fn files_are_preallocated_and_count_only_with_their_id() {
        let parent = tempfile::tempdir().unwrap();
        let dir = ReplicaDir(parent.path().to_owned());
        dir.allocate(2 * MIB, 0).unwrap();
        assert!(fs::metadata(dir.0.join(DATA)).unwrap().blocks() * 512 >= 2 * MIB);
        assert_eq!(dir.read().unwrap(), None);
        fs::write(dir.0.join(ID), "1a").unwrap();
        dir.allocate(MIB, 0).unwrap();
        assert_eq!(dir.read().unwrap(), Some(Files { id: "1a".into(), bytes: 2 * MIB }));
        assert_eq!(dir.allocate(1 << 60, 0).unwrap_err().kind(), io::ErrorKind::StorageFull);

        fs::write(dir.0.join("notes"), "of the administrator").unwrap();
        dir.delete().unwrap();
        assert_eq!(fs::read_dir(&dir.0).unwrap().count(), 1);
    }
}
