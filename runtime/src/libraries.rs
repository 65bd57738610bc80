//! Registers libraries that are mounted into a container with its dynamic loader, without running any program of the
//! container or the host. glibc's loader reads `/etc/ld.so.cache`, so the container gets a cache with these libraries
//! added to the image's. A file in `/etc/ld.so.conf.d` preserves them if the container runs `ldconfig`.
//!
//! Both are written to the container's writable layer, before any mounts are made.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

pub(crate) mod fuzz;

mod cache;

use crate::container_path;
use crate::spec::{Mount, MountKind};
use crate::tenant_files::{self, Confine, Handle};
use cache::Library;
use nix::errno::Errno;
use nix::unistd::{UnlinkatFlags, unlinkat};
use std::fs;
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::fchown;
use std::path::{Component, Path, PathBuf};

/// Only this much of an existing cache is read.
const MAX_CACHE: u64 = 16 << 20;
/// In `/etc`.
const CACHE: &str = "ld.so.cache";
const MAIN_CONF: &str = "ld.so.conf";
/// In `/etc/ld.so.conf.d`.
const OWN_CONF: &str = "00-rk-devices.conf";
/// The longest chain of links that is followed to find a library's file.
const MAX_LINKS: usize = 8;
/// The most entries that are read from a mounted directory, which may be a pod's volume.
const MAX_ENTRIES: usize = 4096;

/// Registers the `mounts` and the `links` (path, target) that are in `dirs`. Earlier directories take precedence.
/// `owner` is the host ID of the container's root user, if it is not root.
pub(crate) fn register(
    root: &Path,
    dirs: &[PathBuf],
    mounts: &[Mount],
    links: &[(PathBuf, PathBuf)],
    owner: Option<u32>,
) -> io::Result<()> {
    if dirs.is_empty() {
        return Ok(());
    }
    let lines: String = dirs.iter().map(|dir| format!("{}\n", dir.display())).collect();
    let root = Handle::of_host_path(root)?;
    let create_dir = |path: &str| {
        let resolved = container_path::create_dirs_as(&root, Path::new(path), owner)?;
        container_path::find_dir(&root, &resolved)
    };
    let etc = create_dir("/etc")?;
    replace(&create_dir("/etc/ld.so.conf.d")?, OWN_CONF, lines.as_bytes(), owner)?;
    if Handle::find(&etc, MAIN_CONF, Confine::NoLinks).is_err() {
        replace(&etc, MAIN_CONF, b"include /etc/ld.so.conf.d/*.conf\n", owner)?;
    }

    let former = read_cache(&root)?;
    let libraries = dirs.iter().flat_map(|dir| libraries_in(dir, mounts, links)).collect();
    replace(&etc, CACHE, &cache::merge(&former, libraries), owner)
}

/// The libraries that mounts and links place in a directory, under their names there.
fn libraries_in(dir: &Path, mounts: &[Mount], links: &[(PathBuf, PathBuf)]) -> Vec<Library> {
    let mut found = Vec::new();
    for mount in mounts {
        let MountKind::Bind { source, .. } = &mount.kind else { continue };
        if mount.destination.parent() == Some(dir) {
            found.extend(library(&mount.destination, || is_32_bit(Handle::of_host_path(source))));
        }
        if mount.destination == dir {
            for file in fs::read_dir(source).into_iter().flatten().take(MAX_ENTRIES).flatten() {
                let name = PathBuf::from(file.file_name());
                let find = || Handle::find(Handle::of_host_path(source)?, &name, Confine::InRoot);
                found.extend(library(&dir.join(&name), || is_32_bit(find())));
            }
        }
    }
    for (path, _) in links.iter().filter(|(path, _)| path.parent() == Some(dir)) {
        found.extend(library(path, || host_file(path, mounts, links).map(Handle::of_host_path).is_some_and(is_32_bit)));
    }
    found
}

/// The mounted file that a link leads to. `None` if it leads to a file of the image.
fn host_file<'a>(link: &Path, mounts: &'a [Mount], links: &[(PathBuf, PathBuf)]) -> Option<&'a Path> {
    let mut path = link.to_owned();
    for _ in 0..MAX_LINKS {
        let Some((_, target)) = links.iter().rev().find(|(known, _)| *known == path) else { break };
        path = link_destination(&path, target);
    }
    match &mounts.iter().find(|mount| mount.destination == path)?.kind {
        MountKind::Bind { source, .. } => Some(source.as_path()),
        MountKind::Tmpfs { .. } => None,
    }
}

/// The absolute path that a symbolic link at `path` names. Does not access the file system.
pub fn link_destination(path: &Path, target: &Path) -> PathBuf {
    let mut destination = path.parent().unwrap_or(path).to_owned();
    for component in target.components() {
        match component {
            Component::ParentDir => {
                destination.pop();
            }
            Component::CurDir => {}
            other => destination.push(other),
        }
    }
    destination
}

fn library(path: &Path, is_32_bit: impl FnOnce() -> bool) -> Option<Library> {
    let name = path.file_name()?.to_str().filter(|name| name.contains(".so"))?.to_owned();
    Some(Library { name, path: path.to_str()?.to_owned(), is_32_bit: is_32_bit() })
}

/// A library that cannot be read is assumed to have the host's architecture.
fn is_32_bit(file: io::Result<Handle>) -> bool {
    // The fifth byte of an ELF file is its class: 32 or 64 bits.
    file.and_then(|file| file.read_prefix(5)).is_ok_and(|head| head.get(4) == Some(&1))
}

/// The image's cache. It is empty if the file is missing or is not a regular file.
fn read_cache(root: &Handle) -> io::Result<Vec<u8>> {
    match Handle::find(root, Path::new("/etc").join(CACHE), Confine::InRoot) {
        Ok(file) if file.metadata().is_file() => file.read_prefix(MAX_CACHE),
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(Vec::new()),
    }
}

/// Writes a new file, as `ldconfig` does. What the image has under that name is removed, and never opened.
fn replace(dir: &Handle, name: &str, content: &[u8], owner: Option<u32>) -> io::Result<()> {
    match unlinkat(Some(dir.as_raw_fd()), name, UnlinkatFlags::NoRemoveDir) {
        Ok(()) | Err(Errno::ENOENT) => {}
        Err(errno) => return Err(io::Error::other(format!("cannot replace {name}: {}", io::Error::from(errno)))),
    }

    let mut file = tenant_files::create_file(dir, name, 0o644)?;
    if owner.is_some() {
        fchown(&file, owner, owner)?;
    }
    file.write_all(content)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::Propagation;
    use crate::tenant_files::tests::Tripwire;

    fn bind(source: &Path, destination: &str) -> Mount {
        Mount {
            destination: destination.into(),
            kind: MountKind::Bind { source: source.to_owned(), recursive_readonly: false },
            readonly: true,
            propagation: Propagation::Private,
        }
    }

    #[test]
    fn finds_libraries_in_file_and_directory_mounts() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("libinner.so.2"), "").unwrap();
        fs::write(dir.path().join("readme"), "").unwrap();
        let file = dir.path().join("libinner.so.2");
        let mounts =
            [bind(&file, "/opt/a/libouter.so.1"), bind(&file, "/elsewhere/libother.so.1"), bind(dir.path(), "/opt/b")];
        let found = ["/opt/a", "/opt/b"].into_iter().flat_map(|dir| libraries_in(Path::new(dir), &mounts, &[]));
        let found: Vec<_> = found.map(|library| library.path).collect();
        assert_eq!(found, ["/opt/a/libouter.so.1", "/opt/b/libinner.so.2"]);
    }

    #[test]
    fn link_has_the_architecture_of_its_file() {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(file.path(), b"\x7fELF\x01").unwrap();
        let mounts = [bind(file.path(), "/lib32/liba.so.1.2")];
        let links = [("/opt/liba.so", "liba.so.1"), ("/opt/liba.so.1", "../lib32/liba.so.1.2"), ("/opt/libb.so", "/b")]
            .map(|(path, target)| (PathBuf::from(path), PathBuf::from(target)));
        let found = libraries_in(Path::new("/opt"), &mounts, &links);
        let found: Vec<_> = found.iter().map(|library| (library.name.as_str(), library.is_32_bit)).collect();
        assert_eq!(found, [("liba.so", true), ("liba.so.1", true), ("libb.so", false)]);
    }

    #[test]
    fn volume_cannot_block_the_search_or_redirect_it_to_the_host() {
        let (volume, outside) = (tempfile::tempdir().unwrap(), tempfile::NamedTempFile::new().unwrap());
        let fifo = volume.path().join("libfifo.so");
        nix::unistd::mkfifo(&fifo, nix::sys::stat::Mode::from_bits_truncate(0o600)).unwrap();
        fs::write(outside.path(), b"\x7fELF\x01").unwrap();
        fs::write(volume.path().join("inside"), b"\x7fELF\x01").unwrap();
        std::os::unix::fs::symlink(outside.path(), volume.path().join("liboutside.so")).unwrap();
        std::os::unix::fs::symlink("inside", volume.path().join("libinside.so")).unwrap();
        let mounts = [bind(volume.path(), "/opt"), bind(&fifo, "/opt/libsubpath.so")];
        let found = libraries_in(Path::new("/opt"), &mounts, &[]);
        let read: Vec<_> =
            found.iter().filter(|library| library.is_32_bit).map(|library| library.name.as_str()).collect();
        assert_eq!(read, ["libinside.so"]);
    }

    #[test]
    fn special_files_of_the_image_are_replaced_without_being_opened() {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir_all(root.path().join("etc/ld.so.conf.d")).unwrap();
        let paths = [root.path().join("etc").join(CACHE), root.path().join("etc/ld.so.conf.d").join(OWN_CONF)];
        let fifos = paths.each_ref().map(|path| Tripwire::at(path));

        register(root.path(), &["/opt".into()], &[], &[], None).unwrap();

        assert!(!fifos.iter().any(Tripwire::was_opened));
        assert!(paths.iter().all(|path| path.is_file()));
    }

    #[test]
    fn image_symlink_cannot_redirect_cache_outside_rootfs() {
        let (root, outside) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        std::os::unix::fs::symlink(outside.path(), root.path().join("etc")).unwrap();
        register(root.path(), &["/opt".into()], &[], &[], None).unwrap();
        assert_eq!(fs::read_dir(outside.path()).unwrap().count(), 0);
    }
}
