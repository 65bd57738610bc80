//! The loop devices of a replica's files.
//!
//! Invariant: a write to such a device completes only when it is on the disk. DRBD neither waits for the secondary's
//! flush, nor flushes the data that it resynchronizes, so a replica would otherwise count as current too early.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use nix::fcntl::OFlag;
use nix::sys::statfs::{BTRFS_SUPER_MAGIC, FsType, fstatfs};
use runtime::{FileAttribute, bind_loop_device, block_in_place};
use tokio::sync::Mutex;

use super::drbd::run;
use crate::volumes::hung_io;

const ZFS_SUPER_MAGIC: FsType = FsType(0x2fc1_2fc1);
/// Before this major version of Linux, the direct I/O of a loop device ignores the synchronous attribute.
const FIRST_KERNEL_WITH_SYNCHRONOUS_DIRECT_IO: u32 = 6;

/// How a loop device writes to its file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WriteMode {
    /// Synchronously, and without a second page cache.
    Direct,
    /// Synchronously, through the page cache.
    Buffered,
    /// The file system is not known to write synchronously.
    Unconfirmed,
}

/// Returns the loop device of a file, and its actual write mode. Sets the device up if it is missing, and otherwise
/// updates its size and its settings.
pub(super) async fn ensure(path: &Path) -> io::Result<(String, WriteMode)> {
    let owned_path = path.to_owned();
    let open = move || -> io::Result<_> {
        let file = OpenOptions::new().read(true).write(true).custom_flags(OFlag::O_DSYNC.bits()).open(owned_path)?;
        let mode = make_synchronous(&file)?;
        Ok((file, mode))
    };
    let (file, mut mode) = hung_io::run(path, hung_io::STAT_TIMEOUT, open).await??;

    let device = match of_file(path).pop() {
        Some(device) => run("losetup", &["--set-capacity", &device]).await.map(|_| device)?,
        None => bind(&file).await?,
    };

    let is_direct = fs::read_to_string(setting(&device, "loop/dio"))?.trim() == "1";
    if is_direct && mode != WriteMode::Direct {
        run("losetup", &["--direct-io=off", &device]).await?;
    } else if !is_direct
        && mode == WriteMode::Direct
        && let Err(error) = run("losetup", &["--direct-io=on", &device]).await
    {
        tracing::debug!(%device, %error, "a replica writes through the page cache");
        mode = WriteMode::Buffered;
    }

    // A discard would punch a hole into the file.
    if let Err(error) = fs::write(setting(&device, "queue/discard_max_bytes"), "0") {
        tracing::warn!(%device, %error, "cannot disable discards; a full disk can fail this replica");
    }
    Ok((device, mode))
}

fn make_synchronous(file: &File) -> io::Result<WriteMode> {
    let file_system = fstatfs(file)?.filesystem_type();
    let has_attribute = FileAttribute::Synchronous.set_on(file).unwrap_or(false);
    // A device of an earlier release may have unflushed writes.
    file.sync_all()?;

    if !has_attribute {
        // ZFS has no such attribute, but it applies the `O_DSYNC` of the open file.
        return Ok(if file_system == ZFS_SUPER_MAGIC { WriteMode::Buffered } else { WriteMode::Unconfirmed });
    }

    // With direct I/O, Btrfs can store wrong checksums. A file without copy-on-write has none.
    let has_checksums = file_system == BTRFS_SUPER_MAGIC && !FileAttribute::NoCopyOnWrite.set_on(file).unwrap_or(false);
    Ok(if has_synchronous_direct_io() && !has_checksums { WriteMode::Direct } else { WriteMode::Buffered })
}

pub(super) fn has_synchronous_direct_io() -> bool {
    kernel_version().is_some_and(|major| major >= FIRST_KERNEL_WITH_SYNCHRONOUS_DIRECT_IO)
}

fn kernel_version() -> Option<u32> {
    nix::sys::utsname::uname().ok()?.release().to_str()?.split('.').next()?.parse().ok()
}

/// Fails if another program takes the free device first.
async fn bind(file: &File) -> io::Result<String> {
    static TURN: Mutex<()> = Mutex::const_new(());
    let _turn = TURN.lock().await;

    let name = run("losetup", &["--find"]).await?.trim().to_owned();
    let device = OpenOptions::new().read(true).write(true).open(&name)?;
    block_in_place::run(|| bind_loop_device(&device, file))?;
    Ok(name)
}

pub(super) async fn detach(path: &Path) -> io::Result<()> {
    for device in of_file(path) {
        // Newer kernels keep the limit for the device's next user.
        let limit = fs::read(setting(&device, "queue/discard_max_hw_bytes"));
        drop(limit.and_then(|limit| fs::write(setting(&device, "queue/discard_max_bytes"), limit)));
        run("losetup", &["--detach", &device]).await?;
    }
    Ok(())
}

/// The directory of `path` must be canonical.
fn of_file(path: &Path) -> Vec<String> {
    all_loop_devices().into_iter().filter(|(_, file)| file == path).map(|(device, _)| device).collect()
}

fn setting(device: &str, name: &str) -> String {
    format!("/sys/block/{}/{name}", device.trim_start_matches("/dev/"))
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
