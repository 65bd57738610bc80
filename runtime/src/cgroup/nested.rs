//! Walks the cgroups below a pod's own. Privileged containers can nest them to any depth.

use crate::dir_tree::{self, Entry, Visitor};
use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::time::{Duration, Instant};

/// The processes in the cgroup and its descendants.
pub(super) fn processes(directory: &Path) -> BTreeSet<i32> {
    let mut found = Processes::default();
    found.read(directory);
    let walked = open(directory).and_then(|top| dir_tree::walk(top, &mut found));
    if let Err(error) = walked
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::warn!(?directory, %error, "cannot list all processes of a cgroup");
    }
    found.0
}

/// Removes the cgroup and its descendants. Succeeds if it does not exist.
pub(super) fn remove(directory: &Path) -> io::Result<()> {
    match open(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        top => dir_tree::walk(top?, &mut Removal)?,
    }
    remove_one(directory)
}

fn open(directory: &Path) -> io::Result<File> {
    OpenOptions::new().read(true).custom_flags(libc::O_DIRECTORY).open(directory)
}

#[derive(Default)]
struct Processes(BTreeSet<i32>);

impl Processes {
    fn read(&mut self, directory: &Path) {
        if let Ok(text) = fs::read_to_string(directory.join("cgroup.procs")) {
            self.0.extend(text.lines().filter_map(|line| line.parse::<i32>().ok()).filter(|pid| *pid > 0));
        }
    }
}

impl Visitor for Processes {
    fn entry(&mut self, entry: &Entry<'_>) -> io::Result<bool> {
        let is_cgroup = entry.is_dir()?;
        if is_cgroup {
            self.read(&entry.path());
        }
        Ok(is_cgroup)
    }
}

struct Removal;

impl Visitor for Removal {
    fn entry(&mut self, entry: &Entry<'_>) -> io::Result<bool> {
        entry.is_dir()
    }

    fn leave(&mut self, parent: Option<&File>, name: &OsStr) -> io::Result<()> {
        let Some(parent) = parent else { return Ok(()) };
        remove_one(&Path::new("/proc/self/fd").join(parent.as_raw_fd().to_string()).join(name))
    }
}

/// Retries while `rmdir` returns EBUSY, as it briefly does after the last process exits.
fn remove_one(directory: &Path) -> io::Result<()> {
    let deadline = Instant::now() + Duration::from_millis(500);
    loop {
        match fs::remove_dir(directory) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            Err(error) if error.raw_os_error() == Some(libc::EBUSY) && Instant::now() < deadline => {
                std::thread::sleep(Duration::from_millis(2));
            }
            result => return result,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The walk treats cgroups as ordinary directories.
    #[test]
    fn lists_and_removes_all_levels() {
        let top = tempfile::tempdir().unwrap();
        let group = top.path().join("pod");
        fs::create_dir_all(group.join("a/b")).unwrap();
        let lists = [group.join("cgroup.procs"), group.join("a/b/cgroup.procs")];
        fs::write(&lists[0], "0\n7\n").unwrap();
        fs::write(&lists[1], "8\n").unwrap();
        assert_eq!(processes(&group), BTreeSet::from([7, 8]));
        lists.iter().for_each(|list| fs::remove_file(list).unwrap());
        remove(&group).unwrap();
        remove(&group).unwrap();
        assert!(!group.exists() && processes(&group).is_empty());
    }
}
