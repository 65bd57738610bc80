//! The files of a replica. `data.img` is a plain ext4 image, and `metadata.img` has DRBD's bitmap
//! and activity log. Both are preallocated, so a full disk does not fail the volume's writes. `history` has what
//! the node last knew about the replica, so that it can detect an older record.
//!
//! Invariant: the file `id` exists only while the others are complete.

use std::fs::{self, OpenOptions};
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use nix::fcntl::{FallocateFlags, fallocate};
use objects::replicated_volumes::{History, Replication};
use parking_lot::Mutex;
use runtime::{FileAttribute, block_in_place};

use super::drbd::run;
use super::loop_device::{self, WriteMode};
use super::plan::Files;
use crate::node_status::machine;

const DATA: &str = "data.img";
pub(super) const METADATA: &str = "metadata.img";
const ID: &str = "id";
const HISTORY: &str = "history";
/// In the order of their deletion.
const ALL_FILES: [&str; 4] = [ID, HISTORY, METADATA, DATA];
const SECTOR_BYTES: usize = 512;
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
            Ok(Files {
                id: fs::read_to_string(self.0.join(ID))?,
                bytes: fs::metadata(self.0.join(DATA))?.len(),
                history: self.read_history()?,
            })
        };
        match block_in_place::run::<io::Result<Files>>(read) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            found => found.map(Some).map_err(cannot("read", &self.0)),
        }
    }

    /// `None` if an earlier release has created the replica, or if the file is damaged.
    fn read_history(&self) -> io::Result<Option<History>> {
        match fs::read(self.0.join(HISTORY)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            text => Ok(serde_json::from_slice(&text?).ok()),
        }
    }

    /// Fails unless the directory still has the files with this ID. Blocking.
    pub(super) fn save_history(&self, id: &str, history: &History) -> io::Result<()> {
        let save = || {
            if fs::read_to_string(self.0.join(ID))? != id {
                return Err(io::Error::other("another disk is mounted there"));
            }

            match self.write_history(history) {
                // A full disk must not stop the volume. Without a history, a restore only needs an administrator.
                Err(error) if error.kind() == io::ErrorKind::StorageFull => self.remove_files([HISTORY]),
                written => written,
            }
        };
        save().map_err(cannot("write the history in", &self.0))
    }

    /// Overwrites one sector, which is atomic, and needs no free space except with copy-on-write.
    fn write_history(&self, history: &History) -> io::Result<()> {
        let path = self.0.join(HISTORY);
        let text = format!("{:<SECTOR_BYTES$}", serde_json::to_string(history)?);

        match OpenOptions::new().write(true).open(&path) {
            Ok(file) => file.write_all_at(text.as_bytes(), 0).and_then(|()| file.sync_data()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => durable::replace(&path, text.as_bytes()),
            Err(error) => Err(error),
        }
    }

    /// Creates a replica that DRBD regards as blank, and returns its ID. With `keeps_data`, an existing image remains
    /// until the resynchronization overwrites it.
    pub(super) async fn create(&self, bytes: u64, keeps_data: bool, min_free_percent: u8) -> io::Result<String> {
        self.detach().await?;
        let obsolete = ALL_FILES.into_iter().filter(|name| *name != DATA || !keeps_data);
        block_in_place::run(|| self.remove_files(obsolete)).map_err(cannot("delete", &self.0))?;

        durable::create_dir_all_with_mode(&self.0, 0o700).map_err(cannot("create", &self.0))?;
        // The files inherit this. Only Btrfs has the attribute, and needs it to write into preallocated blocks.
        drop(fs::File::open(&self.0).and_then(|dir| FileAttribute::NoCopyOnWrite.set_on(&dir)));

        block_in_place::run(|| self.allocate(bytes, min_free_percent))?;
        let metadata = self.0.join(METADATA);
        run("drbdmeta", &["--force", "-", "v08", &metadata.to_string_lossy(), "flex-external", "create-md"]).await?;
        let id = format!("{:016x}", rand::random::<u64>());
        let commit = || {
            durable::sync(&metadata)?;
            self.write_history(&History::default())?;
            durable::replace(&self.0.join(ID), id.as_bytes())
        };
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
        let bytes = bytes.max(present);
        let needed = bytes - present;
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

    fn remove_files(&self, names: impl IntoIterator<Item = &'static str>) -> io::Result<()> {
        let files = names.into_iter().map(|name| self.0.join(name));
        files.filter(|file| file.exists()).try_for_each(|file| durable::remove_file(&file))
    }

    /// Deletes only the files that rk creates.
    pub(super) fn delete(&self) -> io::Result<()> {
        let delete = || {
            self.remove_files(ALL_FILES)?;
            match fs::remove_dir(&self.0) {
                Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::DirectoryNotEmpty) => {
                    Ok(())
                }
                removed => removed,
            }
        };
        block_in_place::run(delete).map_err(cannot("delete", &self.0))
    }

    /// The loop devices of the data and of the metadata, and how the first one writes.
    pub(super) async fn loop_devices(&self) -> io::Result<([String; 2], WriteMode)> {
        let failed = || cannot("set up the loop devices of", &self.0);
        let (data, mode) = loop_device::ensure(&self.canonical(DATA)).await.map_err(failed())?;
        let (metadata, _) = loop_device::ensure(&self.canonical(METADATA)).await.map_err(failed())?;
        Ok(([data, metadata], mode))
    }

    pub(super) async fn detach(&self) -> io::Result<()> {
        loop_device::detach(&self.canonical(DATA)).await?;
        loop_device::detach(&self.canonical(METADATA)).await
    }

    /// The path of a file as the kernel reports it, also if the file was deleted.
    fn canonical(&self, name: &str) -> PathBuf {
        self.0.canonicalize().unwrap_or_else(|_| self.0.clone()).join(name)
    }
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
        assert_eq!(dir.read().unwrap(), Some(Files { id: "1a".into(), bytes: 2 * MIB, history: None }));
        assert_eq!(dir.allocate(1 << 60, 0).unwrap_err().kind(), io::ErrorKind::StorageFull);

        fs::write(dir.0.join("notes"), "of the administrator").unwrap();
        dir.delete().unwrap();
        assert_eq!(fs::read_dir(&dir.0).unwrap().count(), 1);
    }

    #[test]
    fn the_history_is_overwritten_in_one_sector_of_the_right_files() {
        let parent = tempfile::tempdir().unwrap();
        let dir = ReplicaDir(parent.path().to_owned());
        dir.allocate(MIB, 0).unwrap();
        fs::write(dir.0.join(ID), "1a").unwrap();

        let longest = History { epoch: u64::MAX, peer: "n".repeat(253), ..History::default() };
        for history in [longest, History::default()] {
            dir.save_history("1a", &history).unwrap();
            assert_eq!(fs::read(dir.0.join(HISTORY)).unwrap().len(), SECTOR_BYTES);
            assert_eq!(dir.read().unwrap().unwrap().history, Some(history));
        }
        assert!(dir.save_history("2b", &History::default()).is_err());

        let stored = r#"{"epoch":7,"content":"Ahead","peer":"b","lastPrimary":true,"formatted":true}"#;
        fs::write(dir.0.join(HISTORY), stored).unwrap();
        assert_eq!(dir.read_history().unwrap().unwrap().epoch, 7);
    }
}
