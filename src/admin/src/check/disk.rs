//! Checks the data directory: file system type, free space and fsync latency.

use super::{CheckConfig, Depth, Finding};
use nix::dir::Dir;
use nix::fcntl::OFlag;
use nix::sys::stat::Mode;
use nix::sys::statvfs::{FsFlags, statvfs};
use runtime::mountinfo;
use std::fs::{self, OpenOptions};
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

const GIB: u64 = 1 << 30;
/// Every write to the cluster waits for one fsync.
const SLOW_FSYNC: Duration = Duration::from_millis(100);

#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Mount {
    point: PathBuf,
    /// The file system type, such as `ext4`.
    kind: String,
}

#[derive(Debug, Clone, Default)]
pub(super) struct DiskCheck {
    dir: PathBuf,
    mount: Mount,
    /// From `statvfs` and not from the mount table, where one mount may hide another.
    read_only: bool,
    noexec: bool,
    /// Total and free bytes.
    size: u64,
    free: u64,
    low_on_inodes: bool,
    /// Why overlayfs cannot be mounted here.
    overlay_error: Option<String>,
    /// Directory entries have no `d_type`, which overlayfs needs.
    lacks_d_type: bool,
    flush: Option<Duration>,
}

/// The image store, which may be on a separate disk, or the nearest of its parents that exists.
pub(super) fn existing_store_parent(data_dir: &Path) -> PathBuf {
    let store = crate::images::store_path(data_dir);
    let store = host::paths::real_path(&store).unwrap_or(store);
    store.ancestors().find(|directory| directory.is_dir()).unwrap_or(Path::new("/")).to_owned()
}

impl DiskCheck {
    pub(super) fn read(plan: &CheckConfig, depth: Depth) -> Self {
        let place = &existing_store_parent(&plan.data_dir);
        let table = mountinfo::read().unwrap_or_default();
        let mut facts =
            Self { dir: plan.data_dir.clone(), mount: mount_of(&table, place).unwrap_or_default(), ..Self::default() };
        if let Ok(disk) = statvfs(place) {
            (facts.size, facts.free) =
                (disk.blocks() * disk.fragment_size(), disk.blocks_available() * disk.fragment_size());
            (facts.read_only, facts.noexec) =
                (disk.flags().contains(FsFlags::ST_RDONLY), disk.flags().contains(FsFlags::ST_NOEXEC));
            // File systems without an inode limit report 0 of 0.
            facts.low_on_inodes = disk.files() > 0 && disk.files_available() < disk.files() / 20;
        }
        facts.lacks_d_type = facts.mount.kind == "xfs" && !supports_d_type(place);
        let root = nix::unistd::geteuid().is_root();
        // The kernel check reports missing overlayfs support.
        let able = || runtime::filesystem_exists("overlay").unwrap_or(false);
        if plan.node && root && !facts.read_only && depth >= Depth::Probe && able() {
            let refused = runtime::try_overlay(place).err();
            // A full disk must not block startup, because only a running node can free space.
            let refused =
                refused.filter(|error| !matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded));
            facts.overlay_error = refused.map(|error| error.to_string());
        }
        if root && depth == Depth::Full {
            facts.flush = flush(place).ok();
        }
        facts
    }

    pub(super) fn evaluate(&self) -> Vec<Finding> {
        let (directory, kind) = (self.dir.display(), &self.mount.kind);
        if self.read_only {
            let fix = format!(
                "`mount -o remount,rw {}`, or choose another directory with --data-dir",
                self.mount.point.display()
            );
            return vec![Finding::error(format!("{directory} is on a read-only file system"), fix)];
        }
        let mut findings = Vec::new();
        if let Some(reason) = &self.overlay_error {
            let message =
                format!("{directory} is on {kind}, which does not support overlayfs for containers ({reason})");
            findings.push(Finding::error(message, unsupported_fs_fix(kind)));
        }
        match kind.as_str() {
            "tmpfs" | "ramfs" => findings.push(Finding::warning(
                format!("{directory} is in memory, so all cluster data is lost when this host reboots"),
                "choose a directory on a disk with --data-dir",
            )),
            "nfs" | "nfs4" | "cifs" | "smb3" => findings.push(Finding::warning(
                format!(
                    "{directory} is on a network file system ({kind}), so the cluster stalls whenever that is \
                     unreachable"
                ),
                "choose a directory on a local disk with --data-dir",
            )),
            _ => {}
        }
        findings.extend(self.warnings());
        findings
    }

    fn warnings(&self) -> impl Iterator<Item = Finding> {
        let (directory, point) = (self.dir.display(), self.mount.point.display());
        let programs = || {
            let fix = format!("`mount -o remount,exec {point}`, and remove noexec from /etc/fstab");
            Finding::warning(format!("{directory} is mounted noexec: pods cannot run programs from their volumes"), fix)
        };
        let kinds = || {
            let fix = "recreate the file system with `mkfs.xfs -n ftype=1` (this erases it), or choose another \
                 directory with --data-dir";
            Finding::warning(
                format!("{directory} is on XFS without ftype=1, so overlayfs will not work correctly for containers"),
                fix,
            )
        };
        let full = || {
            let message = format!(
                "{directory} has only {} MiB free; pods are evicted when less than 5% of the disk is free",
                self.free >> 20
            );
            let fix =
                "free some space (see `rk images ls` and `rk volume ls`), or choose a larger disk with --data-dir";
            Finding::warning(message, fix)
        };
        let files = || {
            let message = format!("the file system of {directory} is running out of inodes");
            Finding::warning(
                message,
                "check with `df -i` and remove small files, or choose another disk with --data-dir",
            )
        };
        let slow = |took: Duration| {
            let message = format!(
                "fsync in {directory} takes {} ms, and every write to the cluster waits for it",
                took.as_millis()
            );
            Finding::warning(message, "choose a directory on an SSD with --data-dir; SD cards and USB sticks are slow")
        };
        let nearly_full = self.size > 0 && (self.free < self.size / 10 || self.free < GIB);
        [
            self.noexec.then(programs),
            self.lacks_d_type.then(kinds),
            nearly_full.then(full),
            self.low_on_inodes.then(files),
            self.flush.filter(|took| *took > SLOW_FSYNC).map(slow),
        ]
        .into_iter()
        .flatten()
    }
}

fn unsupported_fs_fix(kind: &str) -> String {
    let first = match kind {
        "zfs" => "upgrade to OpenZFS 2.2 or later, or ",
        "overlay" => "in a container, mount a volume there; otherwise ",
        _ => "",
    };
    format!("{first}choose a directory on ext4, XFS or Btrfs with --data-dir")
}

/// Finds the mount that contains `path`.
fn mount_of(table: &[u8], path: &Path) -> Option<Mount> {
    let mount = mountinfo::containing(table, path)?;

    Some(Mount { point: mount.point(), kind: String::from_utf8_lossy(mount.fs_type).into_owned() })
}

/// Whether directory entries have a `d_type`. True for an empty directory.
fn supports_d_type(directory: &Path) -> bool {
    let Ok(mut directory) = Dir::open(directory, OFlag::O_RDONLY | OFlag::O_DIRECTORY, Mode::empty()) else {
        return true;
    };
    let mut entries = directory.iter().flatten().filter(|entry| !matches!(entry.file_name().to_bytes(), b"." | b".."));
    entries.next().is_none_or(|entry| entry.file_type().is_some())
}

/// The median latency of three small synced writes.
fn flush(directory: &Path) -> io::Result<Duration> {
    let path = directory.join(format!(".rk-check-{}", std::process::id()));
    let mut file = OpenOptions::new().write(true).create_new(true).open(&path)?;
    let mut write = || -> io::Result<Duration> {
        let start = Instant::now();
        file.write_all(&[0; 4096])?;
        file.sync_data()?;
        Ok(start.elapsed())
    };
    let times = (0..3).map(|_| write()).collect::<io::Result<Vec<_>>>();
    fs::remove_file(&path)?;
    let mut times = times?;
    times.sort_unstable();
    Ok(times[1])
}

#[cfg(test)]
mod tests {
    use super::super::Level;
    use super::*;

    fn on(kind: &str) -> DiskCheck {
        let mount = Mount { point: "/data".into(), kind: kind.into() };
        DiskCheck { dir: "/data/rk".into(), mount, size: 100 * GIB, free: 50 * GIB, ..DiskCheck::default() }
    }

    #[test]
    fn unsupported_file_system_is_an_error_with_a_fix() {
        let refused = DiskCheck { overlay_error: Some("Invalid argument".into()), ..on("overlay") };
        let found = refused.evaluate();
        let told = found.first().unwrap();
        assert_eq!(told.result, Level::Error);
        let text = told.to_string();
        assert!(text.contains("/data/rk is on overlay") && text.contains("--data-dir"), "{text}");
        assert!(on("ext4").evaluate().is_empty());
        let locked = DiskCheck { read_only: true, ..on("ext4") }.evaluate();
        assert!(locked.len() == 1 && locked[0].fix.contains("remount,rw /data"), "{locked:?}");
    }

    #[test]
    fn non_fatal_problems_are_warnings() {
        for (facts, words) in [
            (DiskCheck { noexec: true, ..on("ext4") }, "noexec"),
            (on("tmpfs"), "in memory"),
            (DiskCheck { free: 5 * GIB, ..on("ext4") }, "5120 MiB free"),
            (DiskCheck { lacks_d_type: true, ..on("xfs") }, "ftype"),
            (DiskCheck { low_on_inodes: true, ..on("ext4") }, "inodes"),
            (DiskCheck { flush: Some(Duration::from_millis(350)), ..on("ext4") }, "350 ms"),
        ] {
            let found = facts.evaluate();
            assert!(found.len() == 1 && found[0].result == Level::Warning, "{found:?}");
            assert!(found[0].message.contains(words), "{found:?}");
        }
    }

    #[test]
    fn uses_innermost_and_latest_mount() {
        let table = "22 1 8:1 / / rw,relatime shared:1 - ext4 /dev/sda1 rw\n\
                     23 22 8:2 / /var/lib rw,noexec - xfs /dev/sdb1 rw\n\
                     24 23 8:3 / /var/lib rw - btrfs /dev/sdc1 ro\n\
                     25 22 8:4 / /var/library rw - vfat /dev/sdd1 rw\n";
        let at = |path: &str| mount_of(table.as_bytes(), Path::new(path)).unwrap();
        assert_eq!(at("/srv").kind, "ext4");
        assert_eq!(at("/var/lib/rk").kind, "btrfs");
    }

    #[test]
    fn fsync_probe_leaves_no_files() {
        let folder = std::env::temp_dir().join(format!("rk-flush-{}", std::process::id()));
        fs::create_dir(&folder).unwrap();
        assert!(flush(&folder).unwrap() > Duration::ZERO);
        // Fails if a file was left behind.
        fs::remove_dir(&folder).unwrap();
    }
}
