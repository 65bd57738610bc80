//! `subPath` mounts: a path inside a volume, which no symlink may escape.
//!
//! The path is opened with the kernel's confinement (openat2 with RESOLVE_BENEATH) and bind-mounted through its file
//! descriptor, so later changes in the volume cannot redirect the mount.

use std::fs;
use std::io::{self, Read as _};
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Component, Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{OFlag, OpenHow, ResolveFlag, openat2};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::stat::{Mode, mkdirat};

use super::mountinfo;

/// Bind-mounts `sub` of the volume at `root` on `at`, creating missing directories. An existing mount is kept if it is
/// still the file that `sub` names; after a ConfigMap update, the next container gets the new file.
pub(crate) fn bind(root: &Path, sub: &str, at: &Path) -> io::Result<PathBuf> {
    let handle = PathHandle::open(root, Path::new(sub))?;
    let source = PathBuf::from(format!("/proc/self/fd/{}", handle.fd()));
    let wanted = fs::metadata(&source)?;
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
    mount(Some(&source), at, None::<&str>, MsFlags::MS_BIND | MsFlags::MS_REC, None::<&str>)?;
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
pub(super) fn bind_private(root: &Path, at: &Path) -> io::Result<()> {
    fs::create_dir_all(at)?;
    mount(Some(root), at, None::<&str>, MsFlags::MS_BIND, None::<&str>)?;
    mount(None::<&str>, at, None::<&str>, MsFlags::MS_PRIVATE, None::<&str>)?;
    Ok(())
}

/// Opens a file or directory of the volume at `root` for reading. A writer in the volume can neither escape it with a
/// symlink nor block the reader.
pub(crate) fn open(root: &Path, sub: &Path) -> io::Result<fs::File> {
    let top = PathHandle::open_root(root)?;
    let handle = if sub.as_os_str().is_empty() { top } else { top.beneath(sub)? };
    let path = format!("/proc/self/fd/{}", handle.fd());
    let found = fs::metadata(&path)?;
    if !found.is_file() && !found.is_dir() {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "not a regular file or directory"));
    }
    fs::File::open(path)
}

/// Reads a small text file in the volume.
pub(crate) fn read(root: &Path, file: &str) -> io::Result<String> {
    const MAX_FILE_BYTES: u64 = 1 << 20;
    let file = open(root, Path::new(file))?;
    if file.metadata()?.len() > MAX_FILE_BYTES {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "the file is larger than 1 MiB"));
    }
    let mut text = String::new();
    file.take(MAX_FILE_BYTES).read_to_string(&mut text)?;
    Ok(text)
}

/// An open descriptor, closed on drop through the file that owns it.
struct PathHandle(fs::File);

impl PathHandle {
    fn fd(&self) -> RawFd {
        self.0.as_raw_fd()
    }

    fn open(root: &Path, sub: &Path) -> io::Result<PathHandle> {
        let parts: Vec<_> = sub.components().filter(|c| *c != Component::CurDir).collect();
        if parts.iter().any(|part| !matches!(part, Component::Normal(_))) {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "subPath must be relative and not contain '..'"));
        }
        let top = Self::open_root(root)?;
        if parts.is_empty() {
            return Ok(top);
        }
        let whole: PathBuf = parts.iter().collect();
        match top.beneath(&whole) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            found => return found,
        }
        let mut made = PathBuf::new();
        for part in parts {
            let parent = if made.as_os_str().is_empty() { Self::open_root(root)? } else { top.beneath(&made)? };
            made.push(part);
            match mkdirat(Some(parent.fd()), part.as_os_str(), Mode::from_bits_truncate(0o750)) {
                Ok(()) => {
                    // New directories get the same permissions as the volume's root.
                    let mode = fs::metadata(root)?.permissions();
                    let directory = top.beneath(&made)?;
                    fs::set_permissions(format!("/proc/self/fd/{}", directory.fd()), mode)?;
                }
                Err(Errno::EEXIST) => {}
                Err(error) => return Err(error.into()),
            }
        }
        top.beneath(&whole)
    }

    fn open_root(root: &Path) -> io::Result<PathHandle> {
        fs::File::open(root).map(PathHandle)
    }

    fn beneath(&self, path: &Path) -> io::Result<PathHandle> {
        let how = OpenHow::new()
            .flags(OFlag::O_PATH | OFlag::O_CLOEXEC)
            .resolve(ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_MAGICLINKS);
        match openat2(self.fd(), path, how) {
            // The kernel's own message would be "cross-device link".
            Err(Errno::EXDEV) => {
                Err(io::Error::new(io::ErrorKind::InvalidInput, "a symlink in the path points outside the volume"))
            }
            found => adopt(found?),
        }
    }
}

fn adopt(fd: RawFd) -> io::Result<PathHandle> {
    // nix 0.29 returns a raw descriptor. Reopening it through /proc gives an owned one without unsafe code, and the raw
    // one is closed.
    let owned = reopen(fd);
    nix::unistd::close(fd)?;
    owned
}

fn reopen(fd: RawFd) -> io::Result<PathHandle> {
    use std::os::unix::fs::OpenOptionsExt as _;
    let path = format!("/proc/self/fd/{fd}");
    let file = fs::OpenOptions::new().read(true).custom_flags(OFlag::O_PATH.bits()).open(path)?;
    Ok(PathHandle(file))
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
            let refused = PathHandle::open(volume.path(), Path::new(out)).map(|_| ()).unwrap_err();
            assert_eq!(refused.to_string(), "a symlink in the path points outside the volume");
        }
        assert!(PathHandle::open(volume.path(), Path::new("../x")).is_err());
        assert!(PathHandle::open(volume.path(), Path::new("in")).is_ok());
    }

    #[test]
    fn missing_directories_are_created() {
        let volume = tempfile::tempdir().unwrap();
        PathHandle::open(volume.path(), Path::new("a/b/c")).unwrap();
        assert!(volume.path().join("a/b/c").is_dir());
    }
}
