//! The data folder: what its file system can hold, how full it is and how soon it flushes.

use super::{Depth, Finding, Plan};
use nix::dir::Dir;
use nix::fcntl::OFlag;
use nix::sys::stat::Mode;
use nix::sys::statvfs::{FsFlags, statvfs};
use std::fs::{self, OpenOptions};
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

const GIB: u64 = 1 << 30;
/// Every change of the cluster waits for one flush.
const SLOW: Duration = Duration::from_millis(100);

#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Mount {
    point: PathBuf,
    /// `ext4`
    kind: String,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Facts {
    folder: PathBuf,
    mount: Mount,
    /// As the kernel says of the folder itself: in the table, one mount may hide another.
    read_only: bool,
    no_programs: bool,
    /// Bytes of the disk, and those free.
    size: u64,
    free: u64,
    out_of_files: bool,
    /// Why containers' root file systems cannot be here.
    refused: Option<String>,
    /// Folders do not say which of their entries are folders; overlayfs relies on that.
    without_kinds: bool,
    flush: Option<Duration>,
}

impl Facts {
    pub(super) fn read(plan: &Plan, depth: Depth) -> Self {
        // Images may have a disk of their own.
        let store = crate::images::store_path(&plan.data_dir);
        let store = host::paths::real_path(&store).unwrap_or(store);
        let place = store.ancestors().find(|folder| folder.is_dir()).unwrap_or(Path::new("/"));
        let table = fs::read("/proc/self/mountinfo").unwrap_or_default();
        let table = String::from_utf8_lossy(&table);
        let mut facts = Self {
            folder: plan.data_dir.clone(),
            mount: mount_of(&table, place).unwrap_or_default(),
            ..Self::default()
        };
        if let Ok(disk) = statvfs(place) {
            (facts.size, facts.free) =
                (disk.blocks() * disk.fragment_size(), disk.blocks_available() * disk.fragment_size());
            (facts.read_only, facts.no_programs) =
                (disk.flags().contains(FsFlags::ST_RDONLY), disk.flags().contains(FsFlags::ST_NOEXEC));
            // File systems that count none say 0 of 0.
            facts.out_of_files = disk.files() > 0 && disk.files_available() < disk.files() / 20;
        }
        facts.without_kinds = facts.mount.kind == "xfs" && !tells_kinds(place);
        let root = nix::unistd::geteuid().is_root();
        // Without overlayfs the kernel is to blame, and judged elsewhere.
        let able = || runtime::filesystem_exists("overlay").unwrap_or(false);
        if plan.node && root && !facts.read_only && depth >= Depth::Try && able() {
            let refused = runtime::try_overlay(place).err();
            // A disk that is full is no reason not to start: only a node that runs can make room.
            let refused =
                refused.filter(|error| !matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded));
            facts.refused = refused.map(|error| error.to_string());
        }
        if root && depth == Depth::Full {
            facts.flush = flush(place).ok();
        }
        facts
    }

    pub(super) fn judge(&self) -> Vec<Finding> {
        let (folder, kind) = (self.folder.display(), &self.mount.kind);
        if self.read_only {
            let fix =
                format!("`mount -o remount,rw {}`, or another folder with --data-dir", self.mount.point.display());
            return vec![Finding::error(format!("{folder} is on a read-only file system"), fix)];
        }
        let mut findings = Vec::new();
        if let Some(reason) = &self.refused {
            let message = format!("{folder} is on {kind}, which cannot hold containers' files ({reason})");
            findings.push(Finding::error(message, elsewhere(kind)));
        }
        match kind.as_str() {
            "tmpfs" | "ramfs" => findings.push(Finding::warning(
                format!("{folder} is in memory: the cluster is gone when this machine restarts"),
                "give a folder on a disk with --data-dir",
            )),
            "nfs" | "nfs4" | "cifs" | "smb3" => findings.push(Finding::warning(
                format!("{folder} is on another machine ({kind}): the cluster stands still whenever that is away"),
                "give a folder on a disk of this machine with --data-dir",
            )),
            _ => {}
        }
        findings.extend(self.hurts());
        findings
    }

    fn hurts(&self) -> impl Iterator<Item = Finding> {
        let (folder, point) = (self.folder.display(), self.mount.point.display());
        let programs = || {
            let fix = format!("`mount -o remount,exec {point}`, and take noexec out of /etc/fstab");
            Finding::warning(format!("{folder} is mounted noexec: pods cannot run programs from their volumes"), fix)
        };
        let kinds = || {
            let fix = "make the file system anew with `mkfs.xfs -n ftype=1`, or give another folder with --data-dir";
            Finding::warning(format!("{folder} is on an XFS without ftype=1: containers' files go wrong"), fix)
        };
        let full = || {
            let message = format!(
                "{folder} has {} MiB free: at less than a twentieth of the disk pods are evicted",
                self.free >> 20
            );
            let fix = "make room (`rk images ls` and `rk volume ls` show what takes it), or give a larger disk with --data-dir";
            Finding::warning(message, fix)
        };
        let files = || {
            let message = format!("the disk of {folder} can hold hardly any more files");
            Finding::warning(message, "`df -i` shows it: remove small files, or give another disk with --data-dir")
        };
        let slow = |took: Duration| {
            let message = format!(
                "{folder} takes {} ms for a flush, and every change of the cluster waits for one",
                took.as_millis()
            );
            Finding::warning(message, "give a folder on an SSD with --data-dir; SD cards and USB sticks are slow")
        };
        let nearly_full = self.size > 0 && (self.free < self.size / 10 || self.free < GIB);
        [
            self.no_programs.then(programs),
            self.without_kinds.then(kinds),
            nearly_full.then(full),
            self.out_of_files.then(files),
            self.flush.filter(|took| *took > SLOW).map(slow),
        ]
        .into_iter()
        .flatten()
    }
}

fn elsewhere(kind: &str) -> String {
    let first = match kind {
        "zfs" => "OpenZFS can from 2.2 on; until then ",
        "overlay" => "in a container mount a volume there; else ",
        _ => "",
    };
    format!("{first}give a folder on ext4, XFS or Btrfs with --data-dir")
}

/// What is mounted where `path` is, in the format of proc_pid_mountinfo(5). Of several mounts at a place the last counts.
fn mount_of(table: &str, path: &Path) -> Option<Mount> {
    let mounts = table.lines().filter_map(|line| {
        let (place, system) = line.split_once(" - ")?;
        let point = PathBuf::from(crate::kill_all::unescaped(place.split(' ').nth(4)?));
        Some(Mount { point, kind: system.split(' ').next()?.to_owned() })
    });
    mounts.filter(|mount| path.starts_with(&mount.point)).max_by_key(|mount| mount.point.components().count())
}

/// Whether the folder's entries say what they are; one without entries does.
fn tells_kinds(folder: &Path) -> bool {
    let Ok(mut folder) = Dir::open(folder, OFlag::O_RDONLY | OFlag::O_DIRECTORY, Mode::empty()) else { return true };
    let mut entries = folder.iter().flatten().filter(|entry| !matches!(entry.file_name().to_bytes(), b"." | b".."));
    entries.next().is_none_or(|entry| entry.file_type().is_some())
}

/// What the middle one of three small writes takes to be on the disk.
fn flush(folder: &Path) -> io::Result<Duration> {
    let path = folder.join(format!(".rk-check-{}", std::process::id()));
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

    fn on(kind: &str) -> Facts {
        let mount = Mount { point: "/data".into(), kind: kind.into() };
        Facts { folder: "/data/rk".into(), mount, size: 100 * GIB, free: 50 * GIB, ..Facts::default() }
    }

    #[test]
    fn a_file_system_that_cannot_hold_containers_is_an_error_with_the_way_out() {
        let refused = Facts { refused: Some("Invalid argument".into()), ..on("overlay") };
        let found = refused.judge();
        let told = found.first().unwrap();
        assert_eq!(told.result, Level::Error);
        let text = told.to_string();
        assert!(text.contains("/data/rk is on overlay") && text.contains("--data-dir"), "{text}");
        assert!(on("ext4").judge().is_empty());
        let locked = Facts { read_only: true, ..on("ext4") }.judge();
        assert!(locked.len() == 1 && locked[0].fix.contains("remount,rw /data"), "{locked:?}");
    }

    #[test]
    fn what_hurts_later_is_a_warning() {
        for (facts, words) in [
            (Facts { no_programs: true, ..on("ext4") }, "noexec"),
            (on("tmpfs"), "in memory"),
            (Facts { free: 5 * GIB, ..on("ext4") }, "5120 MiB free"),
            (Facts { without_kinds: true, ..on("xfs") }, "ftype"),
            (Facts { out_of_files: true, ..on("ext4") }, "files"),
            (Facts { flush: Some(Duration::from_millis(350)), ..on("ext4") }, "350 ms"),
        ] {
            let found = facts.judge();
            assert!(found.len() == 1 && found[0].result == Level::Warning, "{found:?}");
            assert!(found[0].message.contains(words), "{found:?}");
        }
    }

    #[test]
    fn the_innermost_and_latest_mount_counts() {
        let table = "22 1 8:1 / / rw,relatime shared:1 - ext4 /dev/sda1 rw\n\
                     23 22 8:2 / /var/lib rw,noexec - xfs /dev/sdb1 rw\n\
                     24 23 8:3 / /var/lib rw - btrfs /dev/sdc1 ro\n\
                     25 22 8:4 / /var/library rw - vfat /dev/sdd1 rw\n";
        let at = |path: &str| mount_of(table, Path::new(path)).unwrap();
        assert_eq!(at("/srv").kind, "ext4");
        assert_eq!(at("/var/lib/rk").kind, "btrfs");
    }

    #[test]
    fn a_flush_is_measured_and_leaves_nothing() {
        let folder = std::env::temp_dir().join(format!("rk-flush-{}", std::process::id()));
        fs::create_dir(&folder).unwrap();
        assert!(flush(&folder).unwrap() > Duration::ZERO);
        // Fails where something is left.
        fs::remove_dir(&folder).unwrap();
    }
}
