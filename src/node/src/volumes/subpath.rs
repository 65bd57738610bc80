//! `subPath` mounts: a path inside a volume, which no symlink may escape.
//!
//! The path is found with [`runtime::tenant_files`] and bind-mounted through its file descriptor,
//! so later changes in the volume cannot redirect the mount.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

use std::fs;
use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Component, Path, PathBuf};

use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::stat::{Mode, mkdirat};
use runtime::tenant_files::{self, Confine, Handle};

use super::mountinfo;

/// Limits the work for one path with absolute symlinks, and ends their loops.
const MAX_LOOKUPS: usize = 256;

/// Bind-mounts `sub` of the volume at `root` on `at`, creating missing directories. An existing mount is kept if it is
/// still the file that `sub` names; after a ConfigMap update, the next container gets the new file.
#[expect(clippy::disallowed_methods, reason = "the mount point belongs to the node")]
pub(crate) fn bind(root: &Path, sub: &str, at: &Path) -> io::Result<PathBuf> {
    let handle = find_or_create(root, Path::new(sub))?;
    let wanted = handle.metadata();
    while mountinfo::is_mounted(at) || is_stale(at) {
        if fs::metadata(at).is_ok_and(|bound| (bound.dev(), bound.ino()) == (wanted.dev(), wanted.ino())) {
            return Ok(at.to_owned());
        }
        // Running containers have their own mounts, so only this path is affected.
        umount2(at, MntFlags::MNT_DETACH)?;
    }
    if let Some(parent) = at.parent() {
        fs::create_dir_all(parent)?;
    }
    match fs::symlink_metadata(at) {
        Ok(old) if old.is_dir() != wanted.is_dir() => {
            if old.is_dir() {
                fs::remove_dir(at)?
            } else {
                fs::remove_file(at)?
            }
        }
        _ => {}
    }
    if wanted.is_dir() {
        fs::create_dir_all(at)?;
    } else if fs::symlink_metadata(at).is_err() {
        fs::write(at, b"")?;
    }
    mount(Some(&handle.proc_path()), at, None::<&str>, MsFlags::MS_BIND | MsFlags::MS_REC, None::<&str>)?;
    Ok(at.to_owned())
}

/// Whether the file mounted at `at` was deleted on its file server: the name exists, but stat fails.
fn is_stale(at: &Path) -> bool {
    if fs::symlink_metadata(at).is_ok() {
        return false;
    }
    let mut there = at.parent().into_iter().flat_map(fs::read_dir).flatten().flatten();
    there.any(|entry| Some(entry.file_name().as_os_str()) == at.file_name())
}

/// Makes the mount a slave, so that unmounting below `at` during teardown does not propagate into the volume itself.
pub(super) fn make_slave(at: &Path) -> io::Result<()> {
    mount(None::<&str>, at, None::<&str>, MsFlags::MS_SLAVE | MsFlags::MS_REC, None::<&str>)?;
    Ok(())
}

/// Bind-mounts the directory `root` on `at`, without its current or future submounts.
#[expect(clippy::disallowed_methods, reason = "the mount point belongs to the node")]
pub(super) fn bind_private(root: &Path, at: &Path) -> io::Result<()> {
    fs::create_dir_all(at)?;
    mount(Some(root), at, None::<&str>, MsFlags::MS_BIND, None::<&str>)?;
    mount(None::<&str>, at, None::<&str>, MsFlags::MS_PRIVATE, None::<&str>)?;
    Ok(())
}

/// Opens a file or directory of the volume at `root` for reading. A writer in the volume can neither escape it with a
/// symlink nor block the reader.
pub(crate) fn open(root: &Path, sub: &Path) -> io::Result<fs::File> {
    let found = find(Handle::of_host_path(root)?, sub)?;
    if found.metadata().is_dir() { found.open_dir() } else { found.open_file() }
}

/// Reads a small text file in the volume.
pub(crate) fn read(root: &Path, file: &str) -> io::Result<String> {
    const MAX_FILE_BYTES: u64 = 1 << 20;
    let bytes = find(Handle::of_host_path(root)?, Path::new(file))?.read(MAX_FILE_BYTES)?;
    String::from_utf8(bytes).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

/// Finds `sub` in the volume at `root`. If it is missing, it is created as a directory.
fn find_or_create(root: &Path, sub: &Path) -> io::Result<Handle> {
    let parts: Vec<_> = sub.components().filter(|c| *c != Component::CurDir).collect();
    if parts.iter().any(|part| !matches!(part, Component::Normal(_))) {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "subPath must be relative and not contain '..'"));
    }
    let top = Handle::of_host_path(root)?;
    if parts.is_empty() {
        return Ok(top);
    }
    let whole: PathBuf = parts.iter().collect();
    match find_with_absolute_links(&top, root, &whole) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        found => return found,
    }

    let mut made = PathBuf::new();
    for part in parts {
        let parent = find_with_absolute_links(&top, root, &made)?;
        made.push(part);
        match mkdirat(Some(parent.as_raw_fd()), part.as_os_str(), Mode::from_bits_truncate(0o750)) {
            // New directories get the same permissions as the volume's root. A link may have replaced this one already.
            Ok(()) => tenant_files::open_dir(&parent, part, Confine::NoLinks)?
                .set_permissions(top.metadata().permissions())?,
            Err(Errno::EEXIST) => {}
            Err(error) => return Err(error.into()),
        }
    }
    find_with_absolute_links(&top, root, &whole)
}

fn find(top: impl AsFd, path: &Path) -> io::Result<Handle> {
    Handle::find(top, path, Confine::Beneath).map_err(|error| match error.kind() {
        // The kernel's own message would be "cross-device link".
        io::ErrorKind::CrossesDevices => outside_volume(),
        _ => error,
    })
}

fn outside_volume() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, "a symlink in the path points outside the volume")
}

/// Like [`find`], but also follows absolute symlinks that start with `root`, the volume's path on the host. The kernel
/// refuses all absolute links, but they are common in hostPath volumes. Every lookup still starts at `top`.
fn find_with_absolute_links(top: &Handle, root: &Path, path: &Path) -> io::Result<Handle> {
    match Handle::find(top, path, Confine::Beneath) {
        Err(error) if error.kind() == io::ErrorKind::CrossesDevices => {}
        found => return found,
    }

    let real_root = fs::canonicalize(root)?;
    let mut resolved = PathBuf::new();
    let mut remaining = path.to_owned();

    for _ in 0..MAX_LOOKUPS {
        if remaining.is_absolute() {
            let inside = remaining.strip_prefix(root).or_else(|_| remaining.strip_prefix(&real_root));
            remaining = inside.map_err(|_| outside_volume())?.to_owned();
            resolved.clear();
        }

        let mut components = remaining.components();
        let Some(component) = components.next() else { return find(top, &resolved) };
        let mut rest = components.as_path().to_owned();

        match component {
            Component::Normal(name) => match Handle::find(top, resolved.join(name), Confine::NoLinks)?.link_target()? {
                Some(target) => rest = target.join(rest),
                None => resolved.push(name),
            },
            Component::ParentDir if resolved.as_os_str().is_empty() => return Err(outside_volume()),
            Component::ParentDir => _ = resolved.pop(),
            _ => {}
        }
        remaining = rest;
    }
    Err(Errno::ELOOP.into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use nix::sched::{CloneFlags, unshare};
    use std::os::unix::fs::symlink;
    use std::process::{Command, Stdio};

    #[test]
    fn disk_mounted_inside_a_volume_survives_pod_teardown() {
        if !nix::unistd::geteuid().is_root() {
            skip::because!("not root");
            return;
        }
        let folder = tempfile::tempdir().unwrap();
        let top = folder.path().to_owned();
        // The mounts are private to this thread and end with it.
        let test = std::thread::spawn(move || {
            let none = None::<&str>;
            unshare(CloneFlags::CLONE_NEWNS).unwrap();
            mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none).unwrap();
            let memory = |at: &Path| {
                fs::create_dir_all(at).unwrap();
                mount(Some("tmpfs"), at, Some("tmpfs"), MsFlags::empty(), none).unwrap();
            };
            memory(&top);
            // systemd makes all of a host's mounts shared.
            mount(none, &top, none, MsFlags::MS_SHARED, none).unwrap();
            let (volume, part, shown) = (top.join("volume"), top.join("part"), top.join("shown"));
            memory(&volume.join("disk"));
            make_slave(&bind(&volume, "", &part).unwrap()).unwrap();
            bind_private(&volume, &shown).unwrap();
            memory(&volume.join("late"));
            // The mount table of this thread, not of the process.
            let table = || fs::read_to_string("/proc/thread-self/mountinfo").unwrap();
            let is_mounted = |at: PathBuf| table().lines().any(|line| line.split(' ').nth(4) == at.to_str());
            assert!(is_mounted(part.join("disk")) && is_mounted(part.join("late")));
            assert!(!is_mounted(shown.join("disk")) && !is_mounted(shown.join("late")));
            for gone in [part.join("late"), part.join("disk"), part, shown] {
                umount2(&gone, MntFlags::UMOUNT_NOFOLLOW).unwrap();
            }
            assert!(is_mounted(volume.join("disk")) && is_mounted(volume.join("late")));
        });
        test.join().unwrap();
    }

    #[test]
    fn sub_path_deleted_under_its_mount_is_remounted() {
        if !nix::unistd::geteuid().is_root() {
            skip::because!("not root");
            return;
        }
        let folder = tempfile::tempdir().unwrap();
        let top = folder.path().to_owned();
        // The mounts are private to this thread and end with it.
        let test = std::thread::spawn(move || {
            let none = None::<&str>;
            unshare(CloneFlags::CLONE_NEWNS).unwrap();
            mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none).unwrap();
            let (volume, part) = (top.join("volume"), top.join("parts/0"));
            fs::create_dir_all(&volume).unwrap();
            fs::create_dir_all(&part).unwrap();
            // The /proc directory of an exited process fails on stat, like a directory deleted on a file server.
            let mut process = Command::new("cat").stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap();
            let gone = PathBuf::from(format!("/proc/{}/fd", process.id()));
            mount(Some(&gone), &part, none, MsFlags::MS_BIND, none).unwrap();
            process.kill().unwrap();
            process.wait().unwrap();
            bind(&volume, "data", &part).unwrap();
            let inode = |path: &Path| fs::metadata(path).unwrap().ino();
            assert_eq!(inode(&part), inode(&volume.join("data")));
            umount2(&part, MntFlags::UMOUNT_NOFOLLOW).unwrap();
            assert!(!mountinfo::is_mounted(&part) && !is_stale(&part), "nothing is left below it");
        });
        test.join().unwrap();
    }

    #[test]
    fn symlinks_out_of_the_volume_are_rejected() {
        let volume = tempfile::tempdir().unwrap();
        symlink("/etc", volume.path().join("out")).unwrap();
        symlink("../..", volume.path().join("up")).unwrap();
        fs::create_dir(volume.path().join("real")).unwrap();
        symlink("real", volume.path().join("in")).unwrap();
        for out in ["out/passwd", "up"] {
            let refused = find_or_create(volume.path(), Path::new(out)).map(|_| ()).unwrap_err();
            assert_eq!(refused.to_string(), "a symlink in the path points outside the volume");
        }
        assert!(find_or_create(volume.path(), Path::new("../x")).is_err());
        assert!(find_or_create(volume.path(), Path::new("in")).is_ok());
    }

    #[test]
    fn volume_that_is_not_a_directory_is_not_opened() {
        // Opening a socket fails with ENXIO, as opening a device without a driver does.
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("socket");
        let _listener = std::os::unix::net::UnixListener::bind(&socket).unwrap();
        assert_eq!(read(&socket, "file").unwrap_err().kind(), io::ErrorKind::NotADirectory);
        find_or_create(&socket, Path::new(".")).unwrap();
    }

    #[test]
    fn missing_directories_are_created() {
        let volume = tempfile::tempdir().unwrap();
        find_or_create(volume.path(), Path::new("a/b/c")).unwrap();
        assert!(volume.path().join("a/b/c").is_dir());
    }

    #[test]
    fn absolute_symlinks_are_followed_only_inside_the_volume() {
        let host = tempfile::tempdir().unwrap();
        let volume = host.path().canonicalize().unwrap().join("volume");
        let alias = host.path().join("alias");
        fs::create_dir_all(volume.join("releases/1")).unwrap();
        fs::create_dir(host.path().join("volume2")).unwrap();
        symlink(&volume, &alias).unwrap();

        symlink(volume.join("releases/latest"), volume.join("current")).unwrap();
        symlink("../releases/./1", volume.join("releases/latest")).unwrap();
        for (root, name) in [(&volume, "logs"), (&alias, "cache")] {
            let found = find_or_create(root, &Path::new("current").join(name)).unwrap();
            assert_eq!(found.metadata().ino(), fs::metadata(volume.join("releases/1").join(name)).unwrap().ino());
        }

        for (name, target) in [("sibling", "volume2"), ("up", "volume/releases/../../volume2"), ("loop", "volume/loop")]
        {
            symlink(volume.with_file_name(target), volume.join(name)).unwrap();
            assert!(find_or_create(&volume, &Path::new(name).join("new")).is_err(), "{name}");
        }
        assert!(!host.path().join("volume2/new").exists());
    }
}
