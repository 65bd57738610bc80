//! The only way for root to open a file whose name, type or content a tenant controls: the files of images, containers and
//! volumes.
//!
//! Opening is itself an action. A FIFO blocks, and a device node reaches the host's driver. So there are two steps:
//!
//! 1. [`Handle::find`] looks the path up below a directory, which it cannot leave. The result is an `O_PATH` descriptor,
//!    which has opened nothing.
//! 2. [`Handle::open_file`] checks the type, and opens that same inode through the descriptor. A rename between the steps
//!    changes nothing.
//!
//! ```text
//! let volume = Handle::of_host_path(volume_dir)?;
//! let text = Handle::find(&volume, name_from_the_pod, Confine::Beneath)?.read(1 << 20)?;
//! ```
//!
//! To mount on a file, or to change its owner or mode, use [`Handle::proc_path`]. For whole trees, use
//! [`crate::dir_tree`]. Modules that touch such files deny `clippy::disallowed_methods`, which bans the calls that take a
//! path.

mod openat2;

use nix::fcntl::{OFlag, ResolveFlag, readlinkat};
use nix::sys::stat::{Mode, makedev};
use nix::sys::statfs::{self, FsType, fstatfs};
use std::fs::{File, Metadata, OpenOptions};
use std::io::{self, Read};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, RawFd};
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

/// File systems whose regular files are interfaces of the kernel. Root could block on one, or read what the tenant may not,
/// such as `/proc/kmsg`.
const KERNEL_FILE_SYSTEMS: [FsType; 8] = [
    statfs::PROC_SUPER_MAGIC,
    statfs::SYSFS_MAGIC,
    statfs::CGROUP_SUPER_MAGIC,
    statfs::CGROUP2_SUPER_MAGIC,
    statfs::DEBUGFS_MAGIC,
    statfs::TRACEFS_MAGIC,
    statfs::SECURITYFS_MAGIC,
    statfs::SELINUX_MAGIC,
];

/// How a lookup is confined to its starting directory. None follows a magic link, such as `/proc/self/fd/3`.
#[derive(Clone, Copy, Debug)]
pub enum Confine {
    /// The directory acts as the root, as for a container. Absolute paths, absolute links and `..` stay inside it.
    InRoot,
    /// Links are followed while they stay inside the directory. Leaving it fails with `EXDEV`.
    Beneath,
    /// Like `Beneath`, but no link is followed. A final link is found itself, and any other fails with `ELOOP`.
    NoLinks,
    /// Like `NoLinks`, and a mount point fails with `EXDEV`.
    OneMount,
}

impl Confine {
    fn open(self, dir: BorrowedFd<'_>, path: &Path, flags: OFlag, mode: Mode) -> io::Result<File> {
        let no_links = ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_SYMLINKS;
        let (resolve, flags) = match self {
            Self::InRoot => (ResolveFlag::RESOLVE_IN_ROOT | ResolveFlag::RESOLVE_NO_MAGICLINKS, flags),
            Self::Beneath => (ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_MAGICLINKS, flags),
            Self::NoLinks => (no_links, flags | OFlag::O_NOFOLLOW),
            Self::OneMount => (no_links | ResolveFlag::RESOLVE_NO_XDEV, flags | OFlag::O_NOFOLLOW),
        };
        openat2::open(dir, path, flags, mode, resolve)
    }
}

/// Why a file that exists is not opened or read. It is the payload of an [`io::Error`] of the kind `InvalidInput`.
#[derive(Debug, thiserror::Error)]
enum Refusal {
    #[error("it is {0}, not a regular file")]
    NotRegular(&'static str),
    #[error("it is an interface of the kernel, not a regular file")]
    KernelFile,
    #[error("it is not the character device {major}:{minor}")]
    OtherDevice { major: u64, minor: u64 },
    #[error("it is larger than {0} bytes")]
    TooLarge(u64),
}

impl From<Refusal> for io::Error {
    fn from(refusal: Refusal) -> Self {
        Self::new(io::ErrorKind::InvalidInput, refusal)
    }
}

/// A file of any type that was found, but not opened.
#[derive(Debug)]
pub struct Handle {
    /// Opened with `O_PATH`.
    file: File,
    metadata: Metadata,
}

impl Handle {
    /// Finds a path that the node chose, such as the top of a volume. Links are followed without confinement, so no
    /// directory on the way may be writable for a tenant.
    pub fn of_host_path(path: impl AsRef<Path>) -> io::Result<Self> {
        let find = |flags| OpenOptions::new().read(true).custom_flags(libc::O_PATH | flags).open(&path);
        // Only the lookup of a directory triggers an automount.
        match find(libc::O_DIRECTORY) {
            Err(error) if error.kind() == io::ErrorKind::NotADirectory => Self::new(find(0)?),
            found => Self::new(found?),
        }
    }

    /// Finds `path` below `dir`. The empty path is `dir` itself.
    pub fn find(dir: impl AsFd, path: impl AsRef<Path>, confine: Confine) -> io::Result<Self> {
        Self::new(confine.open(dir.as_fd(), path.as_ref(), OFlag::O_PATH, Mode::empty())?)
    }

    fn new(file: File) -> io::Result<Self> {
        let metadata = file.metadata()?;
        Ok(Self { file, metadata })
    }

    /// The metadata at the time of the lookup. The type of an inode never changes.
    pub fn metadata(&self) -> &Metadata {
        &self.metadata
    }

    /// A path to this inode, for `mount`, `chown` and `chmod`. It is valid while the handle exists.
    pub fn proc_path(&self) -> PathBuf {
        crate::sys::mount::descriptor_path(&self.file)
    }

    /// The target, if this is a symbolic link.
    pub fn link_target(&self) -> io::Result<Option<PathBuf>> {
        if !self.metadata.is_symlink() {
            return Ok(None);
        }
        Ok(Some(readlinkat(Some(self.as_raw_fd()), "")?.into()))
    }

    /// Opens a directory for listing. Any other type fails with `ENOTDIR`.
    pub fn open_dir(&self) -> io::Result<File> {
        open_dir(self, "", Confine::NoLinks)
    }

    /// Opens a regular file for reading. Any other type fails with `InvalidInput`. If the tenant holds a lease on the file,
    /// this fails with `WouldBlock`.
    pub fn open_file(&self) -> io::Result<File> {
        self.open_file_with(OFlag::O_RDONLY | OFlag::O_NONBLOCK)
    }

    /// Like [`Self::open_file`], with other flags. Without `O_NONBLOCK`, it waits for a lease, by default for up to 45 s.
    pub fn open_file_with(&self, flags: OFlag) -> io::Result<File> {
        self.check_regular()?;
        let fd = nix::fcntl::open(&self.proc_path(), flags | OFlag::O_CLOEXEC, Mode::empty())?;
        Ok(crate::sys::fd::adopt(fd).into())
    }

    /// Reads a whole regular file. One with more than `max_bytes` fails with `InvalidInput`.
    pub fn read(&self, max_bytes: u64) -> io::Result<Vec<u8>> {
        let bytes = self.read_prefix(max_bytes.saturating_add(1))?;
        if bytes.len() as u64 > max_bytes {
            return Err(Refusal::TooLarge(max_bytes).into());
        }
        Ok(bytes)
    }

    /// Reads the first `max_bytes` of a regular file.
    pub fn read_prefix(&self, max_bytes: u64) -> io::Result<Vec<u8>> {
        read_prefix(self.open_file()?, max_bytes)
    }

    fn check_regular(&self) -> io::Result<()> {
        let kind = self.metadata.file_type();
        let other = match kind {
            _ if kind.is_file() => None,
            _ if kind.is_dir() => Some("a directory"),
            _ if kind.is_symlink() => Some("a symbolic link"),
            _ if kind.is_fifo() => Some("a FIFO"),
            _ if kind.is_socket() => Some("a socket"),
            _ => Some("a device"),
        };
        if let Some(other) = other {
            return Err(Refusal::NotRegular(other).into());
        }

        // The kernel's files have no blocks. This spares other files a request to their file server.
        if self.metadata.blocks() == 0 && KERNEL_FILE_SYSTEMS.contains(&fstatfs(&self.file)?.filesystem_type()) {
            return Err(Refusal::KernelFile.into());
        }
        Ok(())
    }
}

impl AsFd for Handle {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }
}

impl AsRawFd for Handle {
    fn as_raw_fd(&self) -> RawFd {
        self.file.as_raw_fd()
    }
}

/// Opens the directory `path` below `dir` for listing. One step is enough here, because the kernel checks this type before
/// it opens.
pub fn open_dir(dir: impl AsFd, path: impl AsRef<Path>, confine: Confine) -> io::Result<File> {
    confine.open(dir.as_fd(), path.as_ref(), OFlag::O_RDONLY | OFlag::O_DIRECTORY, Mode::empty())
}

/// Opens a directory that the node chose, for listing. A final link is not followed.
pub fn open_host_dir(path: impl AsRef<Path>) -> io::Result<File> {
    OpenOptions::new().read(true).custom_flags(libc::O_DIRECTORY | libc::O_NOFOLLOW).open(path)
}

/// Opens the parent of `dir`. A tenant can move `dir`, so the caller must verify the result.
pub(crate) fn open_parent(dir: impl AsFd) -> io::Result<File> {
    let flags = OFlag::O_RDONLY | OFlag::O_DIRECTORY;
    openat2::open(dir.as_fd(), Path::new(".."), flags, Mode::empty(), ResolveFlag::empty())
}

/// Creates a regular file below `dir` for writing. It follows no link, and fails if the path exists. The umask applies.
pub fn create_file(dir: impl AsFd, path: impl AsRef<Path>, mode: u32) -> io::Result<File> {
    let flags = OFlag::O_WRONLY | OFlag::O_CREAT | OFlag::O_EXCL;
    Confine::NoLinks.open(dir.as_fd(), path.as_ref(), flags, Mode::from_bits_truncate(mode))
}

fn read_prefix(file: File, max_bytes: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    file.take(max_bytes).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Opens handles in a process that has joined a container's mount namespace, where `/proc` is not the host's.
///
/// Create it before joining, and drop it before forking: it is a directory of the host.
#[derive(Debug)]
pub(crate) struct Reopener {
    descriptors: Handle,
}

impl Reopener {
    pub(crate) fn new() -> io::Result<Self> {
        Ok(Self { descriptors: Handle::of_host_path("/proc/self/fd")? })
    }

    /// Like [`Handle::read_prefix`].
    pub(crate) fn read_prefix(&self, handle: &Handle, max_bytes: u64) -> io::Result<Vec<u8>> {
        handle.check_regular()?;
        read_prefix(self.open(handle, OFlag::O_RDONLY | OFlag::O_NONBLOCK)?, max_bytes)
    }

    /// Opens exactly this character device. Any other file fails with `InvalidInput`.
    pub(crate) fn open_device(&self, handle: &Handle, major: u64, minor: u64, access: OFlag) -> io::Result<File> {
        if !handle.metadata.file_type().is_char_device() || handle.metadata.rdev() != makedev(major, minor) {
            return Err(Refusal::OtherDevice { major, minor }.into());
        }
        self.open(handle, access | OFlag::O_NOCTTY)
    }

    fn open(&self, handle: &Handle, flags: OFlag) -> io::Result<File> {
        let name = handle.as_raw_fd().to_string();
        openat2::open(self.descriptors.as_fd(), Path::new(&name), flags, Mode::empty(), ResolveFlag::empty())
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify};
    use nix::sys::stat::{SFlag, mknod};
    use std::fs;
    use std::os::unix::fs::symlink;
    use std::os::unix::net::UnixListener;

    const ALL: [Confine; 4] = [Confine::InRoot, Confine::Beneath, Confine::NoLinks, Confine::OneMount];

    /// A FIFO that reports whether it was opened. It stands in for a device, which only root can create.
    pub(crate) struct Tripwire {
        events: Inotify,
        /// Keeps a wrong open from blocking the test.
        _peer: File,
    }

    impl Tripwire {
        pub(crate) fn at(path: &Path) -> Self {
            nix::unistd::mkfifo(path, Mode::S_IRWXU).unwrap();
            let peer = File::options().read(true).write(true).open(path).unwrap();
            let events = Inotify::init(InitFlags::IN_NONBLOCK | InitFlags::IN_CLOEXEC).unwrap();
            events.add_watch(path, AddWatchFlags::IN_OPEN).unwrap();
            // Older kernels also report a lookup with `O_PATH`. The tripwire is then switched off.
            drop(Handle::of_host_path(path).unwrap());
            if events.read_events().is_ok() {
                events.add_watch(path, AddWatchFlags::IN_ACCESS).unwrap();
            }
            Self { events, _peer: peer }
        }

        pub(crate) fn was_opened(&self) -> bool {
            let is_open = |event: &nix::sys::inotify::InotifyEvent| event.mask.contains(AddWatchFlags::IN_OPEN);
            self.events.read_events().is_ok_and(|events| events.iter().any(is_open))
        }
    }

    fn root() -> (tempfile::TempDir, Handle) {
        let dir = tempfile::tempdir().unwrap();
        let handle = Handle::of_host_path(dir.path()).unwrap();
        (dir, handle)
    }

    #[test]
    fn opens_only_regular_files() {
        let (dir, root) = root();
        let fifo = Tripwire::at(&dir.path().join("FIFO"));
        let _socket = UnixListener::bind(dir.path().join("socket")).unwrap();
        fs::create_dir(dir.path().join("directory")).unwrap();
        let mut names = vec!["FIFO", "socket", "directory"];
        // Major number 60 has no driver, so opening it would give another error.
        if mknod(&dir.path().join("device"), SFlag::S_IFCHR, Mode::S_IRWXU, makedev(60, 0)).is_ok() {
            names.push("device");
        }

        for name in names {
            for confine in ALL {
                let error = Handle::find(&root, name, confine).unwrap().read(10).unwrap_err();
                assert_eq!(error.to_string(), format!("it is a {name}, not a regular file"));
            }
        }
        assert_eq!(open_dir(&root, "FIFO", Confine::InRoot).unwrap_err().kind(), io::ErrorKind::NotADirectory);
        assert_eq!(create_file(&root, "FIFO", 0o600).unwrap_err().kind(), io::ErrorKind::AlreadyExists);
        assert!(!fifo.was_opened());
    }

    #[test]
    fn links_do_not_leave_the_directory() {
        let (dir, root) = root();
        let outside = tempfile::NamedTempFile::new().unwrap();
        let relative = Path::new("..").join(outside.path().file_name().unwrap());
        symlink(outside.path(), dir.path().join("absolute")).unwrap();
        symlink(&relative, dir.path().join("relative")).unwrap();
        symlink("loop", dir.path().join("loop")).unwrap();
        symlink("missing", dir.path().join("dangling")).unwrap();

        for path in [Path::new("absolute"), Path::new("relative"), Path::new("loop"), &relative, outside.path()] {
            for confine in ALL {
                let opened = Handle::find(&root, path, confine).and_then(|found| found.open_file());
                assert!(opened.is_err(), "{path:?} {confine:?}");
            }
        }
        assert_eq!(create_file(&root, "dangling", 0o600).unwrap_err().kind(), io::ErrorKind::AlreadyExists);
    }

    #[test]
    fn refuses_magic_links_and_files_of_the_kernel() {
        let root = Handle::of_host_path("/").unwrap();
        let magic = Handle::find(&root, "/proc/self/exe", Confine::InRoot).unwrap_err();
        assert_eq!(magic.raw_os_error(), Some(libc::ELOOP));

        let status = Handle::find(&root, "/proc/self/status", Confine::InRoot).unwrap();
        assert!(status.open_file().unwrap_err().to_string().contains("interface of the kernel"));
    }

    #[test]
    fn opens_the_file_that_was_checked() {
        let (dir, root) = root();
        let path = dir.path().join("file");
        fs::write(&path, "checked").unwrap();
        let found = Handle::find(&root, "file", Confine::Beneath).unwrap();

        fs::remove_file(&path).unwrap();
        let fifo = Tripwire::at(&path);

        assert_eq!(found.read(7).unwrap(), b"checked");
        assert!(!fifo.was_opened());
    }

    #[test]
    fn reads_are_limited() {
        let (_dir, root) = root();
        create_file(&root, "sparse", 0o600).unwrap().set_len(1 << 40).unwrap();
        let sparse = Handle::find(&root, "sparse", Confine::NoLinks).unwrap();

        assert_eq!(sparse.read(100).unwrap_err().to_string(), "it is larger than 100 bytes");
        assert_eq!(sparse.read_prefix(100).unwrap().len(), 100);
    }

    #[test]
    fn opens_only_the_expected_device() {
        let reopener = Reopener::new().unwrap();
        let open = |path| reopener.open_device(&Handle::of_host_path(path).unwrap(), 1, 3, OFlag::O_RDONLY);
        open("/dev/null").unwrap();
        assert_eq!(open("/dev/zero").unwrap_err().to_string(), "it is not the character device 1:3");
    }
}
