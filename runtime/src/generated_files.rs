//! Read-only files whose contents are part of a container's spec.
//!
//! They are annotations, which the shim of an earlier release ignores. libcontainer refuses mounts below `/proc`, so
//! such a file is mounted in the container's `/dev` first, and from there over the kernel's file.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

use crate::container_path;
use crate::spec::{ContainerSpec, Mount, MountKind, Propagation};
use crate::tenant_files::Handle;
use nix::errno::Errno;
use nix::mount::{MsFlags, mount};
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

/// Followed by the file's path.
const ANNOTATION_PREFIX: &str = "rk.io/file:";
const STAGED_PROC: &str = "/dev/.proc";

impl ContainerSpec {
    /// Adds a read-only file at the absolute `path`. Below `/proc`, it can only cover an existing file.
    pub fn add_generated_file(&mut self, path: &Path, contents: String) {
        self.annotations.insert(format!("{ANNOTATION_PREFIX}{}", path.display()), contents);
    }
}

/// Writes the spec's files into `dir`, and adds their mounts. A volume at the path, or above it, takes precedence.
#[expect(clippy::disallowed_methods, reason = "the files belong to the node")]
pub(crate) fn add_mounts(spec: &mut ContainerSpec, dir: &Path) -> io::Result<()> {
    for (index, (name, contents)) in spec.annotations.iter().enumerate() {
        let Some(path) = name.strip_prefix(ANNOTATION_PREFIX).map(Path::new) else { continue };
        let destination = path.strip_prefix("/proc").map_or(path.to_owned(), |rest| Path::new(STAGED_PROC).join(rest));
        if spec.mounts.iter().any(|mount| destination.starts_with(&mount.destination)) {
            continue;
        }
        let source = dir.join(format!("file-{index}"));
        fs::write(&source, contents)?;
        fs::set_permissions(&source, Permissions::from_mode(0o644))?;
        let kind = MountKind::Bind { source, recursive_readonly: false };
        spec.mounts.push(Mount { destination, kind, readonly: true, propagation: Propagation::Private });
    }
    Ok(())
}

/// Whether [`add_mounts`] wrote the source of a mount into `dir`.
pub(crate) fn is_generated(source: &Path, dir: &Path) -> bool {
    source.parent() == Some(dir)
}

/// The files that [`add_mounts`] staged from `dir`, relative to `/proc`. A volume at the same path does not count.
pub(crate) fn proc_files(spec: &ContainerSpec, dir: &Path) -> Vec<PathBuf> {
    let paths = spec.annotations.keys().filter_map(|name| name.strip_prefix(ANNOTATION_PREFIX)?.strip_prefix("/proc/"));
    let is_generated =
        |mount: &Mount| matches!(&mount.kind, MountKind::Bind { source, .. } if is_generated(source, dir));
    let is_staged = |path: &&str| {
        spec.mounts.iter().any(|mount| is_generated(mount) && mount.destination == Path::new(STAGED_PROC).join(path))
    };
    paths.filter(is_staged).map(PathBuf::from).collect()
}

/// Mounts a file of [`proc_files`] over the kernel's file. Call it inside the container, while it may still mount.
pub(crate) fn cover_proc_file(path: &Path) -> io::Result<()> {
    // A pod's volume may be at `/dev`, with links in it.
    let staged = container_path::find(&Handle::of_host_path("/")?, &Path::new(STAGED_PROC).join(path));
    let none: Option<&str> = None;
    let covered = staged.and_then(|staged| {
        if !staged.metadata().is_file() {
            return Err(Errno::EINVAL.into());
        }
        Ok(mount(Some(&staged.proc_path()), &Path::new("/proc").join(path), none, MsFlags::MS_BIND, none)?)
    });
    match covered {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_become_read_only_mounts_outside_proc() {
        let dir = tempfile::tempdir().unwrap();
        let mut spec = ContainerSpec::default();
        spec.add_generated_file(Path::new("/etc/a.conf"), "a".into());
        spec.add_generated_file(Path::new("/proc/driver/b"), "b".into());
        // The second call finds mounts at both paths.
        for _ in 0..2 {
            add_mounts(&mut spec, dir.path()).unwrap();
        }
        let describe = |mount: &Mount| {
            let MountKind::Bind { source, .. } = &mount.kind else { return None };
            Some(format!("{} {} {}", mount.destination.display(), mount.readonly, fs::read_to_string(source).unwrap()))
        };
        let mounts: Vec<_> = spec.mounts.iter().filter_map(describe).collect();
        assert_eq!(mounts, ["/etc/a.conf true a", "/dev/.proc/driver/b true b"]);
        assert_eq!(proc_files(&spec, dir.path()), [Path::new("driver/b")]);
    }

    #[test]
    fn volume_at_the_staging_path_does_not_cover_proc() {
        let dir = tempfile::tempdir().unwrap();
        let mut spec = ContainerSpec::default();
        spec.add_generated_file(Path::new("/proc/driver/b"), "b".into());
        let kind = MountKind::Bind { source: "/volume".into(), recursive_readonly: false };
        let destination = "/dev/.proc/driver/b".into();
        spec.mounts.push(Mount { destination, kind, readonly: false, propagation: Propagation::Private });
        add_mounts(&mut spec, dir.path()).unwrap();
        assert!(proc_files(&spec, dir.path()).is_empty());
    }
}
