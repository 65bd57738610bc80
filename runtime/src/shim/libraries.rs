//! Registers libraries that are mounted into a container with its dynamic loader, without running any program of the
//! container or the host. glibc's loader reads `/etc/ld.so.cache`, so the container gets a cache with these libraries
//! added to the image's. A file in `/etc/ld.so.conf.d` preserves them if the container runs `ldconfig`.
//!
//! Both are written to the container's writable layer, before any mounts are made.

mod cache;

use super::rootfs;
use crate::spec::{ContainerSpec, MountKind};
use crate::sys::fs::{Confine, open_confined};
use cache::Library;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::fchown;
use std::path::Path;

/// Only this much of an existing cache is read.
const MAX_CACHE: u64 = 16 << 20;
const CACHE: &str = "etc/ld.so.cache";
const LD_SO_CONF: &str = "etc/ld.so.conf.d/00-rk-devices.conf";

/// `owner` is the host ID of the container's root user, if it is not root.
pub(super) fn register(root: &Path, spec: &ContainerSpec, owner: Option<u32>) -> io::Result<()> {
    if spec.library_folders.is_empty() {
        return Ok(());
    }
    let folders: String = spec.library_folders.iter().map(|folder| format!("{}\n", folder.display())).collect();
    rootfs::ensure_dir(root, "/etc/ld.so.conf.d", owner)?;
    let root = File::open(root)?;
    write(&root, LD_SO_CONF, folders.as_bytes(), owner)?;
    let former = read(&root)?;
    write(&root, CACHE, &cache::merge(&former, mounted(spec)), owner)
}

/// The libraries that mounts place in the library directories, under their names there.
fn mounted(spec: &ContainerSpec) -> Vec<Library> {
    let mut found = Vec::new();
    for mount in &spec.mounts {
        let MountKind::Bind { source, .. } = &mount.kind else { continue };
        if spec.library_folders.iter().any(|folder| mount.destination.parent() == Some(folder)) {
            found.extend(library(&mount.destination, source));
        }
        if spec.library_folders.contains(&mount.destination) {
            let files = fs::read_dir(source).into_iter().flatten().flatten();
            found.extend(files.filter_map(|file| library(&mount.destination.join(file.file_name()), &file.path())));
        }
    }
    found
}

fn library(path: &Path, source: &Path) -> Option<Library> {
    let name = path.file_name()?.to_str().filter(|name| name.contains(".so"))?.to_owned();
    // The fifth byte of an ELF file is its class: 32 or 64 bits.
    let mut head = [0; 5];
    let is_32_bit = File::open(source).and_then(|mut file| file.read_exact(&mut head)).is_ok() && head[4] == 1;
    Some(Library { name, path: path.to_str()?.to_owned(), is_32_bit })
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
    use crate::spec::{Mount, Propagation};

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
        let spec = ContainerSpec {
            mounts: vec![
                bind(&file, "/opt/a/libouter.so.1"),
                bind(&file, "/elsewhere/libother.so.1"),
                bind(dir.path(), "/opt/b"),
            ],
            library_folders: vec!["/opt/a".into(), "/opt/b".into()],
            ..ContainerSpec::default()
        };
        let found: Vec<_> = mounted(&spec).into_iter().map(|library| library.path).collect();
        assert_eq!(found, ["/opt/a/libouter.so.1", "/opt/b/libinner.so.2"]);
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
        let spec = ContainerSpec { library_folders: vec!["/opt".into()], ..ContainerSpec::default() };
        assert!(register(root.path(), &spec, None).is_err());
        assert_eq!(fs::read_dir(outside.path()).unwrap().count(), 0);
    }
}
