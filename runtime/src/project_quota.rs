//! Limits the size of volume directories with file system project quotas. A directory's project ID is stored in its own
//! attributes, so no other state is needed.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

pub use crate::compat::in_project_quota::*;
use crate::dir_tree;
use crate::sys::quota;
use crate::tenant_files::{self, Confine, Handle, open_host_dir};
use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use parking_lot::Mutex;

/// Lower IDs are left for manually configured projects.
const FIRST_PROJECT_ID: u32 = 1 << 30;

/// Held from choosing a project ID until it is assigned.
static ALLOCATION_LOCK: Mutex<()> = Mutex::new(());

/// Why a directory's size cannot be limited.
#[derive(Debug, thiserror::Error)]
pub enum ProjectQuotaError {
    #[error("the file system has no project quotas, or they are not enforced")]
    Off,
    #[error("the directory already belongs to quota project {0}, which rk does not manage")]
    Others(u32),
    #[error("the directory already holds {0} bytes, which exceeds the quota")]
    Full(u64),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Limits a directory, including its existing contents, to `bytes`. `name` must be unique and stable.
pub fn limit(dir: &Path, name: &str, bytes: u64) -> Result<(), ProjectQuotaError> {
    let top = open_host_dir(dir)?;
    if !quota::is_enforced(&top).unwrap_or(false) {
        return Err(ProjectQuotaError::Off);
    }
    let mut project = quota::project(&top)?;
    if project == 0 {
        let turn = ALLOCATION_LOCK.lock();
        project = free_project(&top, name)?;
        // Assign the directory itself last, so that an interrupted assignment is redone.
        assign_below(dir, project)?;
        quota::set_project(&top, project, true)?;
        drop(turn);
    } else if !is_own(&top, project) {
        // The limit would apply to everything in that project.
        return Err(ProjectQuotaError::Others(project));
    }
    let usage = quota::usage(&top, project)?;
    // The directory grew without a limit. An upgrade must not break its writers.
    if usage.limit == 0 && bytes > 0 && usage.bytes > bytes {
        return Err(ProjectQuotaError::Full(usage.bytes));
    }
    if usage.limit != bytes.div_ceil(1024) * 1024 {
        quota::set_limit(&top, project, bytes)?;
    }
    Ok(())
}

/// The bytes used by a directory with a quota, or `None` without one.
pub fn used(dir: &Path) -> Option<u64> {
    let top = open_host_dir(dir).ok()?;
    let project = quota::project(&top).ok().filter(|project| is_own(&top, *project))?;
    quota::usage(&top, project).ok().map(|usage| usage.bytes)
}

/// Removes the limit of a directory that is about to be deleted.
pub fn release(dir: &Path) -> io::Result<()> {
    let top = open_host_dir(dir)?;
    match quota::project(&top) {
        Ok(project) if is_own(&top, project) => quota::set_limit(&top, project, 0),
        // The project is not rk's, or the file system has no project quotas.
        _ => Ok(()),
    }
}

/// Whether the project belongs to this directory alone: it is neither manually configured nor inherited from the
/// parent, as in a nested volume.
fn is_own(top: &File, project: u32) -> bool {
    let inherited = || -> io::Result<bool> {
        let above = tenant_files::open_parent(top)?;
        Ok(above.metadata()?.dev() == top.metadata()?.dev() && quota::project(&above)? == project)
    };
    project >= FIRST_PROJECT_ID && !inherited().unwrap_or(false)
}

fn free_project(top: &File, name: &str) -> io::Result<u32> {
    let mut project = first_choice(name);
    while quota::usage(top, project)?.files > 0 {
        project = FIRST_PROJECT_ID | (project + 1);
    }
    Ok(project)
}

/// A project ID derived from the name with FNV-1a.
fn first_choice(name: &str) -> u32 {
    let hash = name.bytes().fold(0x811c_9dc5_u32, |hash, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193));
    FIRST_PROJECT_ID | (hash >> 2)
}

/// Assigns the project to the directory's existing contents.
fn assign_below(dir: &Path, project: u32) -> io::Result<()> {
    let top = open_host_dir(dir)?;
    let disk = top.metadata()?.dev();
    dir_tree::walk(top, &mut Assign { disk, project })
}

struct Assign {
    disk: u64,
    project: u32,
}

impl dir_tree::Visitor for Assign {
    fn entry(&mut self, entry: &dir_tree::Entry<'_>) -> io::Result<bool> {
        let found = Handle::find(entry.folder, entry.name, Confine::NoLinks)?;
        let metadata = found.metadata();
        if metadata.dev() != self.disk || !(metadata.is_dir() || metadata.is_file()) {
            return Ok(false);
        }
        let file = if metadata.is_dir() { found.open_dir()? } else { found.open_file()? };
        quota::set_project(&file, self.project, metadata.is_dir())?;
        Ok(metadata.is_dir())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;
    use std::process::Command;

    /// A loop-mounted file system, unmounted on drop.
    struct Disk(tempfile::TempDir);

    impl Disk {
        fn mount() -> Option<Disk> {
            let dir = tempfile::tempdir().unwrap();
            let image = dir.path().join("image");
            File::create(&image).unwrap().set_len(64 << 20).unwrap();
            let at = dir.path().join("at");
            fs::create_dir(&at).unwrap();
            let run = |program: &str, arguments: &[&str]| {
                let done = Command::new(program).args(arguments).arg(&image).output();
                done.is_ok_and(|done| done.status.success())
            };
            let made = run("mkfs.ext4", &["-q", "-F", "-O", "quota,project", "-E", "quotatype=prjquota"]);
            let mounted = || {
                let done = Command::new("mount").args(["-o", "loop,prjquota"]).arg(&image).arg(&at).output();
                done.is_ok_and(|done| done.status.success())
            };
            (made && mounted()).then_some(Disk(dir))
        }

        fn path(&self) -> std::path::PathBuf {
            self.0.path().join("at")
        }
    }

    impl Drop for Disk {
        fn drop(&mut self) {
            drop(Command::new("umount").arg(self.path()).output());
        }
    }

    #[test]
    fn enforces_limit_with_separate_projects() {
        let Some(disk) = Disk::mount() else {
            skip::because!("no ext4 with project quotas can be mounted here");
            return;
        };
        let (one, other) = (disk.path().join("one"), disk.path().join("other"));
        for dir in [&one, &other] {
            fs::create_dir(dir).unwrap();
        }
        fs::write(one.join("before"), vec![1; 100_000]).unwrap();
        // Equal names get different project IDs.
        for dir in [&one, &other] {
            limit(dir, "same", 1 << 20).unwrap();
            limit(dir, "same", 2 << 20).unwrap();
        }
        let project = |dir: &Path| quota::project(open_host_dir(dir).unwrap()).unwrap();
        assert_ne!(project(&one), project(&other));
        assert!(used(&one).unwrap() >= 100_000 && used(&other).unwrap() < 100_000);
        let room = nix::sys::statvfs::statvfs(&one).unwrap();
        assert_eq!(room.blocks() * room.fragment_size(), 2 << 20);
        // Lower the limit, as after a copy that had a higher one.
        limit(&one, "same", 50_000).unwrap();
        assert_eq!(quota::usage(open_host_dir(&one).unwrap(), project(&one)).unwrap().limit, 49 * 1024);
        limit(&one, "same", 2 << 20).unwrap();
        let full = disk.path().join("full");
        fs::create_dir(&full).unwrap();
        fs::write(full.join("before"), vec![1; 100_000]).unwrap();
        assert!(matches!(limit(&full, "full", 10_000), Err(ProjectQuotaError::Full(_))));
        assert_eq!(quota::usage(open_host_dir(&full).unwrap(), project(&full)).unwrap().limit, 0);
        let theirs = disk.path().join("theirs");
        fs::create_dir(&theirs).unwrap();
        quota::set_project(open_host_dir(&theirs).unwrap(), 7, true).unwrap();
        fs::create_dir(theirs.join("inner")).unwrap();
        assert!(matches!(limit(&theirs.join("inner"), "inner", 1 << 20), Err(ProjectQuotaError::Others(7))));
        let within = one.join("within");
        fs::create_dir(&within).unwrap();
        assert!(matches!(limit(&within, "within", 1 << 19), Err(ProjectQuotaError::Others(_))));
        release(&within).unwrap();
        assert_eq!(used(&within), None);
        assert_eq!(
            quota::usage(open_host_dir(&one).unwrap(), project(&one)).unwrap().limit,
            2 << 20,
            "it keeps its own"
        );
        release(&one).unwrap();
        let (number, top) = (project(&one), open_host_dir(disk.path()).unwrap());
        assert_eq!(quota::usage(&top, number).unwrap().limit, 0);
        fs::remove_dir_all(&one).unwrap();
        assert_eq!(quota::usage(&top, number).unwrap(), quota::Usage::default(), "somebody else can have it");
    }

    #[test]
    fn project_ids_avoid_manual_range() {
        let (a, b) = (first_choice("pvc-a"), first_choice("pvc-b"));
        assert!(a >= FIRST_PROJECT_ID && b >= FIRST_PROJECT_ID && a != b && a == first_choice("pvc-a"));
    }
}
