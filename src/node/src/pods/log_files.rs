//! Links and removes the log files of containers.
//!
//! An instance of a container writes `ATTEMPT.log` in the container's log directory, and rotates it to `ATTEMPT.log.TIME`.
//! The runtime forgets its containers at a reboot, so removal goes by these names, and not by the runtime's records.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;

use k8s_openapi::api::core::v1::Pod;

/// Creates the link `<pod>_<namespace>_<container>-<id>.log`, which log collectors expect.
pub(super) fn link(links: &Path, pod: &Pod, container: &str, id: &str, log: &Path) {
    let name = pod.metadata.name.as_deref().unwrap_or_default();
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    let link = links.join(format!("{name}_{namespace}_{container}-{id}.log"));

    // With the link of a container that this one replaces, a collector would read each line twice.
    unlink(links, |target| target == log);

    // An administrator may have deleted the directory to free disk space.
    if let Err(error) = fs::create_dir_all(links).and_then(|()| symlink(log, link)) {
        tracing::debug!(%error, "cannot link a container's log");
    }
}

/// Removes the links whose target `is_meant` selects.
pub(super) fn unlink(links: &Path, is_meant: impl Fn(&Path) -> bool) {
    for entry in fs::read_dir(links).into_iter().flatten().flatten() {
        if fs::read_link(entry.path()).is_ok_and(|target| is_meant(&target)) {
            remove(&entry.path());
        }
    }
}

/// Removes the logs of all instances of a container before the attempt `first_kept`, with their links.
pub(super) fn remove_before(links: &Path, container_logs: &Path, first_kept: u32) {
    let is_old =
        |file: &Path| file.parent() == Some(container_logs) && attempt_of(file).is_some_and(|at| at < first_kept);

    for entry in fs::read_dir(container_logs).into_iter().flatten().flatten() {
        if is_old(&entry.path()) {
            remove(&entry.path());
        }
    }
    unlink(links, is_old);
}

fn attempt_of(file: &Path) -> Option<u32> {
    let (attempt, _) = file.file_name()?.to_str()?.split_once(".log")?;
    attempt.parse().ok()
}

fn remove(path: &Path) {
    if let Err(error) = fs::remove_file(path) {
        tracing::debug!(path = %path.display(), %error, "cannot remove an old log file or its link");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(directory: &Path) -> Vec<String> {
        let entries = fs::read_dir(directory).unwrap();
        let mut names: Vec<_> = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
        names.sort();
        names
    }

    #[test]
    fn removes_old_instances_with_their_rotated_files_and_links() {
        let root = tempfile::tempdir().unwrap();
        let [links, main, other] = ["links", "main", "other"].map(|name| root.path().join(name));
        fs::create_dir(&main).unwrap();
        for file in ["2.log", "2.log.20260101-000000", "9.log", "10.log", "10.log.20260101-000000", "notes"] {
            fs::write(main.join(file), "").unwrap();
        }
        for (id, log) in [("a", main.join("2.log")), ("b", main.join("9.log")), ("c", other.join("0.log"))] {
            link(&links, &Pod::default(), "main", id, &log);
        }

        remove_before(&links, &main, 9);
        assert_eq!(names(&main), ["10.log", "10.log.20260101-000000", "9.log", "notes"]);
        assert_eq!(names(&links), ["__main-b.log", "__main-c.log"]);
    }

    #[test]
    fn a_log_file_has_one_link() {
        let links = tempfile::tempdir().unwrap();
        for id in ["first", "second"] {
            link(links.path(), &Pod::default(), "main", id, Path::new("/logs/main/0.log"));
        }
        assert_eq!(names(links.path()), ["__main-second.log"]);
    }
}
