//! Decides whether a transfer may use the directory of a static volume, whose path may contain symbolic links.
//!
//! Invariant: no link inside a known volume is followed, because a pod or a backup chose its target.

use std::collections::HashSet;
use std::io;
use std::path::{Path, PathBuf};

use objects::local_volumes::may_remove;

/// As in Linux.
const MAX_LINKS: usize = 40;

/// The directory of a static volume and its surroundings. All paths are canonical.
pub(super) struct StaticDir {
    dir: PathBuf,
    others: Vec<PathBuf>,
    agent_dir: PathBuf,
}

fn refuse<T>(path: &Path, why: &str) -> io::Result<T> {
    Err(io::Error::other(format!("{} {why}", path.display())))
}

impl StaticDir {
    /// `others` are the directories of the node's other volumes and snapshots.
    pub(super) fn resolve(path: &Path, others: &HashSet<PathBuf>, agent_dir: &Path) -> io::Result<Self> {
        let dir = path.canonicalize().map_err(|error| {
            io::Error::other(format!("cannot open {}: {error}: mount its disk, or create it", path.display()))
        })?;
        let agent_dir = agent_dir.canonicalize()?;
        if agent_dir.starts_with(&dir) {
            return refuse(path, "contains rk's data directory");
        }
        let others: Vec<_> = others.iter().filter_map(|other| other.canonicalize().ok()).collect();
        if passes_through(path, &|step| others.iter().any(|other| *other != dir && step.starts_with(other))) {
            return refuse(path, "leads through the directory of another volume");
        }
        Ok(Self { dir, others, agent_dir })
    }

    pub(super) fn for_reading(self) -> PathBuf {
        self.dir
    }

    /// Fails unless the contents of the directory may be deleted.
    pub(super) fn for_writing(self) -> io::Result<PathBuf> {
        let Self { dir, others, agent_dir } = self;
        if others.iter().any(|other| other.starts_with(&dir)) {
            return refuse(&dir, "also holds the data of another volume");
        }
        let holds_pods =
            agent_dir.join("pods").canonicalize().is_ok_and(|pods| pods.starts_with(&dir) || dir.starts_with(pods));
        let is_own = holds_pods || dir.starts_with(&agent_dir) || dir.starts_with(agent_dir.with_file_name("server"));
        // The directory itself stays, so it may be a mount point such as /data.
        if is_own || !may_remove(&dir.join("file")) {
            return refuse(&dir, "is a system directory, which rk does not replace: restore the volume with --into");
        }
        Ok(dir)
    }
}

/// Whether the resolution of `path` visits a directory that `is_forbidden` accepts, also in the target of a link.
fn passes_through(path: &Path, is_forbidden: &dyn Fn(&Path) -> bool) -> bool {
    let mut pending = vec![path.to_owned()];
    for _ in 0..=MAX_LINKS {
        let Some(path) = pending.pop() else { break };
        // A trailing slash would hide a link.
        for step in path.components().collect::<PathBuf>().ancestors() {
            if step.canonicalize().is_ok_and(|real| is_forbidden(&real)) {
                return true;
            }
            let target = || Some(step.parent()?.canonicalize().ok()?.join(step.read_link().ok()?));
            pending.extend(target());
        }
    }
    !pending.is_empty()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;
    use std::os::unix::fs::symlink;

    #[test]
    fn a_static_path_reaches_no_other_volume_and_replaces_no_system_directory() {
        // The usual temporary directory may be in a system directory.
        let temporary = tempfile::tempdir_in("/tmp").unwrap();
        let top = temporary.path().canonicalize().unwrap();
        for dir in ["rk/agent/pods", "rk/server", "disk/v/inner", "free"] {
            fs::create_dir_all(top.join(dir)).unwrap();
        }
        let links = [
            ("to-free", "free"),
            ("to-disk", "disk"),
            ("to-volume", "disk/v"),
            ("to-etc", "/etc"),
            ("disk/v/x", "../../free"),
            ("indirect", "disk/v/x/"),
            ("twice", "indirect/"),
        ];
        for (link, target) in links {
            symlink(target, top.join(link)).unwrap();
        }
        let others = HashSet::from([top.join("to-disk/v")]);
        let resolve = |path: &str| StaticDir::resolve(&top.join(path), &others, &top.join("rk/agent"));
        assert_eq!(resolve("to-free").unwrap().for_writing().unwrap(), top.join("free"));
        for path in ["disk/v/inner", "disk/v/x", "to-volume/x", "indirect", "twice"] {
            assert!(resolve(path).is_err_and(|error| error.to_string().contains("leads through")), "{path}");
        }
        assert!(resolve("rk").is_err() && resolve("absent").is_err());
        let only_readable = [
            ("to-disk", "another volume"),
            ("to-volume", "another volume"),
            ("to-etc", "system directory"),
            ("rk/server", "system directory"),
            ("rk/agent/pods", "system directory"),
        ];
        for (path, why) in only_readable {
            let error = resolve(path).unwrap().for_writing().unwrap_err();
            assert!(error.to_string().contains(why), "{path}: {error}");
        }
    }
}
