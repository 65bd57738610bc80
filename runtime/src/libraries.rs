//! Registers libraries that are mounted into a container with its dynamic loader, without running any program of the
//! container or the host. glibc's loader reads `/etc/ld.so.cache`, so the container gets a cache with these libraries
//! added to the image's. A file in `/etc/ld.so.conf.d` preserves them if the container runs `ldconfig`.
//!
//! Both are written to the container's writable layer, before any mounts are made.

pub(crate) mod fuzz;

mod cache;

use crate::shim::rootfs;
use crate::spec::{Mount, MountKind};
use crate::sys::fs::{Confine, open_confined};
use cache::Library;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::fchown;
use std::path::{Component, Path, PathBuf};

/// Only this much of an existing cache is read.
const MAX_CACHE: u64 = 16 << 20;
const CACHE: &str = "etc/ld.so.cache";
const LD_SO_CONF: &str = "etc/ld.so.conf.d/00-rk-devices.conf";
const MAIN_CONF: &str = "etc/ld.so.conf";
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
    rootfs::ensure_dir(root, "/etc/ld.so.conf.d", owner)?;
    let root = File::open(root)?;
    write(&root, LD_SO_CONF, lines.as_bytes(), owner)?;
    if open_confined(&root, Path::new(MAIN_CONF), libc::O_PATH | libc::O_NOFOLLOW, 0, Confine::InRoot).is_err() {
        write(&root, MAIN_CONF, b"include /etc/ld.so.conf.d/*.conf\n", owner)?;
    }
    let former = read(&root)?;
    let libraries = dirs.iter().flat_map(|dir| libraries_in(dir, mounts, links)).collect();
    write(&root, CACHE, &cache::merge(&former, libraries), owner)
}

/// The libraries that mounts and links place in a directory, under their names there.
fn libraries_in(dir: &Path, mounts: &[Mount], links: &[(PathBuf, PathBuf)]) -> Vec<Library> {
    let (mut found, host) = (Vec::new(), Path::new("/"));
    for mount in mounts {
        let MountKind::Bind { source, .. } = &mount.kind else { continue };
        if mount.destination.parent() == Some(dir) {
            found.extend(library(&mount.destination, || is_32_bit(host, source)));
        }
        if mount.destination == dir {
            for file in fs::read_dir(source).into_iter().flatten().take(MAX_ENTRIES).flatten() {
                let name = PathBuf::from(file.file_name());
                found.extend(library(&dir.join(&name), || is_32_bit(source, &name)));
            }
        }
    }
    for (path, _) in links.iter().filter(|(path, _)| path.parent() == Some(dir)) {
        found.extend(library(path, || host_file(path, mounts, links).is_some_and(|file| is_32_bit(host, file))));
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
fn is_32_bit(root: &Path, path: &Path) -> bool {
    // The fifth byte of an ELF file is its class: 32 or 64 bits.
    let mut head = [0; 5];
    open_regular_file(root, path).and_then(|mut file| file.read_exact(&mut head)).is_ok() && head[4] == 1
}

/// Resolves `path` inside `root`. The file may be in a pod's volume, so its type is checked before it is opened:
/// opening a FIFO blocks, and opening a device can have side effects.
fn open_regular_file(root: &Path, path: &Path) -> io::Result<File> {
    let handle = File::from(open_confined(File::open(root)?, path, libc::O_PATH, 0, Confine::InRoot)?);
    if !handle.metadata()?.is_file() {
        return Err(io::ErrorKind::InvalidInput.into());
    }
    File::open(format!("/proc/self/fd/{}", handle.as_raw_fd()))
}

fn read(root: &File) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    match open_confined(root, Path::new(CACHE), libc::O_RDONLY | libc::O_NONBLOCK, 0, Confine::InRoot) {
        Ok(file) => File::from(file).take(MAX_CACHE).read_to_end(&mut bytes)?,
        Err(error) if error.kind() == io::ErrorKind::NotFound => 0,
        Err(error) => return Err(error),
    };
    Ok(bytes)
}

fn write(root: &File, path: &str, content: &[u8], owner: Option<u32>) -> io::Result<()> {
    let flags = libc::O_WRONLY | libc::O_CREAT | libc::O_TRUNC | libc::O_NONBLOCK;
    let mut file = File::from(open_confined(root, Path::new(path), flags, 0o644, Confine::InRoot)?);
    // The image may have a device node there, and writing to it would reach the host's device.
    if !file.metadata()?.is_file() {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, format!("/{path} is not a file")));
    }
    if owner.is_some() {
        fchown(&file, owner, owner)?;
    }
    file.write_all(content)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::Propagation;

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
    fn refuses_to_write_to_non_regular_file() {
        let root = tempfile::tempdir().unwrap();
        let place = root.path().join(CACHE);
        fs::create_dir(root.path().join("etc")).unwrap();
        nix::unistd::mkfifo(&place, nix::sys::stat::Mode::from_bits_truncate(0o600)).unwrap();
        // With a reader, the FIFO would accept the write.
        let _reader = File::options().read(true).write(true).open(&place).unwrap();
        let folder = File::open(root.path()).unwrap();
        assert_eq!(write(&folder, CACHE, b"cache", None).unwrap_err().kind(), io::ErrorKind::InvalidInput);
    }

    #[test]
    fn image_symlink_cannot_redirect_cache_outside_rootfs() {
        let (root, outside) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        std::os::unix::fs::symlink(outside.path(), root.path().join("etc")).unwrap();
        assert!(register(root.path(), &["/opt".into()], &[], &[], None).is_err());
        assert_eq!(fs::read_dir(outside.path()).unwrap().count(), 0);
    }
}
