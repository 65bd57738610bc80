//! Finds where each mount and device node of a container ends up, before libcontainer creates it.
//!
//! A destination can lead through symbolic links of the image and of earlier volumes. libcontainer cannot create the target
//! of a dangling link, accepts destinations that runc refuses, and does not name the path in its errors. A volume can
//! change after this step, so [`super::staged_mounts`] refuses links when it mounts inside one.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

use crate::bundle::{STAGED_PREFIX, device::Node};
use crate::container_path::{self, KERNEL_DIRS};
use crate::spec::{Mount, MountKind};
use crate::tenant_files::Handle;
use nix::errno::Errno;
use nix::sys::statfs::{PROC_SUPER_MAGIC, statfs};
use std::io;
use std::path::{Path, PathBuf};

/// The files in `/proc` that a volume may cover, as in runc. LXCFS emulates most of them.
const REPLACEABLE_PROC_FILES: [&str; 10] = [
    "cpuinfo",
    "diskstats",
    "loadavg",
    "meminfo",
    "slabinfo",
    "stat",
    "swaps",
    "sys/crypto/fips_enabled",
    "sys/kernel/ns_last_pid",
    "uptime",
];

/// The mounts and links that are in a container's `/dev` when libcontainer creates the device nodes.
const DEV_ENTRIES: [&str; 8] = ["fd", "kcore", "mqueue", "pts", "shm", "stderr", "stdin", "stdout"];

/// The container's files after the mounts that were added so far.
pub(super) struct FileTree {
    rootfs: PathBuf,
    /// In the order of mounting, with resolved destinations.
    mounts: Vec<Mount>,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Entry {
    Missing,
    Directory,
    /// Any other file, such as a device.
    File,
    Link(PathBuf),
    /// On a file system that is not mounted yet, or that root may not read.
    Unknown,
}

impl FileTree {
    pub(super) fn new(rootfs: &Path) -> io::Result<Self> {
        // libcontainer creates links in `/dev` by their paths on the host, so a link in its place would lead there.
        for dir in KERNEL_DIRS {
            if !matches!(inspect(rootfs, Path::new(dir))?, Entry::Missing | Entry::Directory) {
                return Err(io::Error::other(format!("{dir} must be a directory, not a file or symbolic link")));
            }
        }
        Ok(Self { rootfs: rootfs.to_owned(), mounts: Vec::new() })
    }

    /// Adds the mounts, parents first. An error names the destination.
    pub(super) fn add_all(&mut self, mut mounts: Vec<Mount>) -> io::Result<()> {
        let depth = |path: &Path| container_path::resolve(path, |_| Ok(None)).map_or(0, |path| path.iter().count());
        mounts.sort_by_cached_key(|mount| depth(&mount.destination));
        for mount in mounts {
            let requested = mount.destination.display();
            let failed = |at: String, error| io::Error::other(format!("cannot mount a volume at {at}: {error}"));
            let destination = self.resolve(&mount.destination).map_err(|error| failed(requested.to_string(), error))?;
            self.check(&destination, &mount.kind).map_err(|error| match destination == mount.destination {
                true => failed(requested.to_string(), error),
                false => failed(format!("{requested}, which leads to {}", destination.display()), error),
            })?;
            self.mounts.push(Mount { destination, ..mount });
        }
        Ok(())
    }

    /// Resolves the paths of device nodes, and omits those that a volume covers. Call it after adding the mounts.
    ///
    /// libcontainer creates a node by its path on the host. So the result has no link, and leads only through directories
    /// that no running process can change: those of the new root file system and of the new `/dev`.
    pub(super) fn place_devices(&self, nodes: Vec<Node>) -> io::Result<Vec<Node>> {
        let mut placed = Vec::new();
        for node in nodes {
            let failed =
                |error| io::Error::other(format!("cannot create a device at {}: {error}", node.path.display()));
            let path = match self.resolve(&node.path) {
                Ok(path) => path,
                Err(_) if self.volume_at(&node.path).is_some() => continue,
                Err(error) => return Err(failed(error)),
            };
            if self.volume_at(&path).is_some() {
                continue;
            }
            if is_reserved(&path) {
                return Err(failed(io::Error::other(format!("{} is reserved for the runtime", path.display()))));
            }
            placed.push(Node { path, ..node });
        }
        Ok(placed)
    }

    pub(super) fn into_mounts(self) -> Vec<Mount> {
        self.mounts
    }

    pub(super) fn resolve(&self, path: &Path) -> io::Result<PathBuf> {
        container_path::resolve(path, |step| match self.entry(step)? {
            Entry::Link(target) => Ok(Some(target)),
            _ => Ok(None),
        })
    }

    /// The mount that contains a resolved path. A later mount hides all earlier ones below it.
    pub(super) fn volume_at(&self, path: &Path) -> Option<&Mount> {
        self.mounts.iter().rev().find(|mount| path.starts_with(&mount.destination))
    }

    /// Looks up a resolved path.
    pub(super) fn entry(&self, path: &Path) -> io::Result<Entry> {
        match self.volume_at(path) {
            Some(Mount { destination, kind: MountKind::Bind { source, .. }, .. }) => {
                match path.strip_prefix(destination) {
                    Ok(inner) if !inner.as_os_str().is_empty() => inspect(source, inner),
                    _ => Ok(if source.is_dir() { Entry::Directory } else { Entry::File }),
                }
            }
            None if !is_in_kernel_dir(path) => inspect(&self.rootfs, path),
            _ => Ok(Entry::Unknown),
        }
    }

    fn check(&self, destination: &Path, kind: &MountKind) -> io::Result<()> {
        let refuse = |reason: &str| Err(io::Error::other(reason));
        let source = match kind {
            MountKind::Bind { source, .. } => Some(source),
            MountKind::Tmpfs { .. } => None,
        };
        let is_dir = source.is_none_or(|source| source.is_dir());
        if destination.parent().is_none() {
            return refuse("a volume cannot replace the root directory");
        }
        // Files that a pod controls must not pass for the kernel's: the AppArmor profile is set through /proc.
        if let Ok(inner) = destination.strip_prefix("/proc") {
            let is_procfs = |source: &PathBuf| statfs(source).is_ok_and(|fs| fs.filesystem_type() == PROC_SUPER_MAGIC);
            let is_allowed = match inner.as_os_str().is_empty() {
                true => source.is_some_and(is_procfs),
                false => REPLACEABLE_PROC_FILES.iter().any(|file| inner == Path::new(file)),
            };
            return if is_allowed { Ok(()) } else { refuse("a volume cannot cover this part of /proc") };
        }
        match self.entry(destination)? {
            Entry::Directory if !is_dir => refuse("the volume is a file, but the path is a directory"),
            Entry::File if is_dir => refuse("the volume is a directory, but the path is a file"),
            // A volume at /dev becomes read-only after all other mounts.
            Entry::Missing => match self.volume_at(destination) {
                Some(parent) if parent.readonly && parent.destination != Path::new("/dev") => refuse(&format!(
                    "the path does not exist, and the volume at {} is read-only",
                    parent.destination.display()
                )),
                _ => Ok(()),
            },
            _ => Ok(()),
        }
    }
}

pub(super) fn is_in_kernel_dir(path: &Path) -> bool {
    KERNEL_DIRS.iter().any(|dir| path.starts_with(dir))
}

/// Whether a resolved path is in one of the mounts and links that every container has. All of a pod's containers can write
/// to some of them, such as `/dev/shm`.
fn is_reserved(path: &Path) -> bool {
    let Ok(inner) = path.strip_prefix("/dev") else { return path.parent().is_none() || is_in_kernel_dir(path) };
    let Some(name) = inner.iter().next().map(|name| name.to_string_lossy()) else { return true };
    DEV_ENTRIES.contains(&name.as_ref()) || name.starts_with(STAGED_PREFIX)
}

/// Looks up `path` below the host directory `top`, without following a link.
fn inspect(top: &Path, path: &Path) -> io::Result<Entry> {
    let file = match container_path::find(&Handle::of_host_path(top)?, path) {
        Ok(file) => file,
        Err(error) => match error.raw_os_error().map(Errno::from_raw) {
            Some(Errno::ENOENT) => return Ok(Entry::Missing),
            Some(Errno::EACCES) => return Ok(Entry::Unknown),
            _ => return Err(error),
        },
    };
    Ok(match file.link_target()? {
        Some(target) => Entry::Link(target),
        None if file.metadata().is_dir() => Entry::Directory,
        None => Entry::File,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::Propagation;
    use std::fs;
    use std::os::unix::fs::symlink;

    /// Returns the resolved destinations of (source, destination) pairs. The volume `data` is read-only.
    fn destinations(mounts: &[(&str, &str)]) -> Result<Vec<String>, String> {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        ["root/etc", "data/inner", "other"].iter().for_each(|name| fs::create_dir_all(path(name)).unwrap());
        ["root/etc/passwd", "file"].iter().for_each(|name| fs::write(path(name), "").unwrap());
        for (link, target) in [("root/zone", "usr/zone"), ("root/attr", "/proc/self/attr"), ("data/link", "/etc")] {
            symlink(target, path(link)).unwrap();
        }
        let bind = |&(source, destination): &(&str, &str)| Mount {
            destination: destination.into(),
            kind: MountKind::Bind { source: path(source), recursive_readonly: false },
            readonly: source == "data",
            propagation: Propagation::Private,
        };
        let mut tree = FileTree::new(&path("root")).unwrap();
        tree.add_all(mounts.iter().map(bind).collect()).map_err(|error| error.to_string())?;
        Ok(tree.into_mounts().iter().map(|mount| mount.destination.display().to_string()).collect())
    }

    #[test]
    fn follows_links_of_the_image_and_of_earlier_volumes() {
        let mounts = [("file", "/v/link/new"), ("other", "/v/inner"), ("data", "/x/../v"), ("file", "/zone")];
        assert_eq!(destinations(&mounts).unwrap(), ["/v", "/usr/zone", "/v/inner", "/etc/new"]);
        assert_eq!(destinations(&[("file", "/proc/meminfo")]).unwrap(), ["/proc/meminfo"]);
    }

    #[test]
    fn errors_name_the_destination_and_the_cause() {
        for (mounts, expected) in [
            (&[("other", "/etc/..")][..], "/etc/.., which leads to /: a volume cannot replace the root directory"),
            (&[("other", "/attr")], "/attr, which leads to /proc/self/attr: a volume cannot cover this part of /proc"),
            (&[("other", "/proc")], "/proc: a volume cannot cover this part of /proc"),
            (&[("file", "/etc")], "/etc: the volume is a file, but the path is a directory"),
            (&[("other", "/etc/passwd")], "/etc/passwd: the volume is a directory, but the path is a file"),
            (&[("other", "/etc/passwd/x")], "/etc/passwd/x: Not a directory (os error 20)"),
            (&[("data", "/v"), ("file", "/v/x")], "/v/x: the path does not exist, and the volume at /v is read-only"),
        ] {
            assert_eq!(destinations(mounts), Err(format!("cannot mount a volume at {expected}")));
        }
    }

    #[test]
    fn device_path_leads_through_nothing_that_a_pod_can_change() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        ["root", "data"].iter().for_each(|name| fs::create_dir(path(name)).unwrap());
        for (link, target) in [("data/link", "/mnt"), ("data/loop", "loop"), ("root/shared", "/dev/shm")] {
            symlink(target, path(link)).unwrap();
        }
        let kind = MountKind::Bind { source: path("data"), recursive_readonly: false };
        let mut tree = FileTree::new(&path("root")).unwrap();
        let volume = Mount { destination: "/v".into(), kind, readonly: false, propagation: Propagation::Private };
        tree.add_all(vec![volume]).unwrap();
        let place = |path: &str| {
            let permissions = "r".into();
            let node = Node { path: path.into(), kind: 'b', major: 60, minor: 0, mode: 0, uid: 0, gid: 0, permissions };
            tree.place_devices(vec![node]).map(|mut nodes| nodes.pop().map(|node| node.path))
        };

        assert_eq!(place("/dev/disk/a").unwrap(), Some("/dev/disk/a".into()));
        assert_eq!(place("/v/link/disk").unwrap(), Some("/mnt/disk".into()));
        assert_eq!(place("/v/disk").unwrap(), None);
        assert_eq!(place("/v/loop/disk").unwrap(), None);
        for path in ["/dev/shm/a/b", "/shared/a", "/dev/.staged-0/a", "/dev/fd/3", "/proc/self/root/a", "/dev", "/"] {
            let error = place(path).unwrap_err().to_string();
            assert!(error.starts_with(&format!("cannot create a device at {path}: ")), "{error}");
        }
    }

    #[test]
    fn refuses_an_image_whose_dev_is_a_link() {
        let root = tempfile::tempdir().unwrap();
        symlink("/etc", root.path().join("dev")).unwrap();
        assert!(FileTree::new(root.path()).is_err_and(|error| error.to_string().starts_with("/dev must be")));
    }
}
