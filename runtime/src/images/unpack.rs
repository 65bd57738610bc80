//! Unpacks a layer's tar into a directory that becomes an overlayfs lower layer.
//!
//! It is safe against hostile archives: every path is resolved with the layer directory as root (openat2,
//! RESOLVE_IN_ROOT), the last component is never followed, and `..` is rejected. Whiteouts are converted to overlayfs's
//! form: a character device 0/0, or the attribute `trusted.overlay.opaque` (OCI image-spec, "Layer Filesystem
//! Changeset").

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

mod deferred_hardlinks;
mod lower_layers;
mod sparse;

use super::ImageError;
use super::archive_limits::{self, DiskBudget, HeaderLimit};
use super::compression::decompress;
use super::digest::{Digest, Hashing};
use crate::dir_tree;
use crate::sys::fs::{get_xattr, set_xattr};
use crate::tenant_files::{self, Confine};
use deferred_hardlinks::DeferredLink;
use nix::fcntl::AtFlags;
use nix::sys::stat::{
    FchmodatFlags, Mode, SFlag, UtimensatFlags, fchmodat, fstatat, makedev, mkdirat, mknodat, utimensat,
};
use nix::sys::time::TimeSpec;
use nix::unistd::{Gid, Uid, UnlinkatFlags, fchownat, linkat, symlinkat, unlinkat};
use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::fd::AsRawFd;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Component, Path, PathBuf};
use tar::{Archive, Entry, EntryType, Header};

const WHITEOUT: &[u8] = b".wh.";
const OPAQUE: &[u8] = b".wh..wh..opq";
/// Other names with this prefix are aufs metadata and are ignored.
const META: &[u8] = b".wh..wh.";
/// Marks a directory as hiding the lower layers.
const OVERLAY_OPAQUE: &str = "trusted.overlay.opaque";
/// Limits the directory names kept in memory until their times are set. Large images need about 10 MB, and
/// several layers are unpacked at once.
const MAX_DIR_NAME_BYTES: usize = 32 << 20;
const TAR_BLOCK_BYTES: u64 = 512;
const PAX_XATTR: &str = "SCHILY.xattr.";

/// Unpacks into the new directory `into` and returns the total file size. `parents` are the lower layers, topmost
/// first.
pub(super) fn unpack(tar: impl Read, into: &Path, parents: &[PathBuf], diff_id: Digest) -> Result<u64, ImageError> {
    #[expect(clippy::disallowed_methods, reason = "the directory belongs to the node")]
    fs::create_dir_all(into).map_err(ImageError::io(into))?;
    let broken = |offset: u64, entry: &str, error: &io::Error| match error.kind() {
        _ if archive_limits::is_budget_exceeded(error) => ImageError::NoRoom(error.to_string()),
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => ImageError::NoSpace(into.to_path_buf()),
        _ => ImageError::BrokenArchive { entry: entry.to_owned(), offset, reason: error.to_string() },
    };
    let plain = decompress(tar).map_err(|error| broken(0, "", &error))?;
    let headers = HeaderLimit::default();
    let mut archive = Archive::new(Hashing::new(headers.wrap(plain)));
    let root = tenant_files::open_host_dir(into).map_err(ImageError::io(into))?;
    let mut unpacker = Unpacker::new(root, into, parents);
    let mut last = (0, String::new());
    let mut data_end = 0;
    let mut unreadable = None;

    let mut entries = archive.entries().map_err(|error| broken(0, "", &error))?;
    while let Some(entry) = headers.next_entry(&mut entries) {
        let mut entry = match entry {
            Ok(entry) => entry,
            Err(error) => {
                unreadable = Some(error);
                break;
            }
        };
        data_end = entry.raw_file_position().saturating_add(entry.size());
        last = (entry.raw_header_position(), archive_limits::display_name(&entry.path_bytes()));
        let unpacked = unpacker.entry(&mut entry).and_then(|()| unpacker.budget.drain(&mut entry));
        unpacked.map_err(|error| broken(last.0, &last.1, &error))?;
    }

    // `umoci insert` ends a layer right after the data of its last file, without padding. Go's reader accepts that.
    let mut rest = archive.into_inner();
    let lacks_only_padding = rest.count == data_end && data_end % TAR_BLOCK_BYTES != 0;
    if let Some(error) = unreadable
        && !lacks_only_padding
    {
        return Err(broken(last.0, &last.1, &error));
    }

    unpacker.finish().map_err(|error| broken(last.0, &last.1, &error))?;
    let bytes = unpacker.bytes;
    let passed = unpacker.budget.drain(&mut rest).and_then(|()| rest.finish());
    let (actual, _) = passed.map_err(|error| broken(last.0, &last.1, &error))?;
    if actual != diff_id {
        return Err(ImageError::digest_mismatch("layer", diff_id, actual));
    }
    Ok(bytes)
}

struct Unpacker<'a> {
    root: File,
    path: &'a Path,
    parents: &'a [PathBuf],
    bytes: u64,
    entries: u64,
    budget: DiskBudget,
    /// The previous entry's directory, kept open because siblings are consecutive.
    current_dir: Option<(PathBuf, File)>,
    deferred_links: Vec<DeferredLink>,
    /// The files of lower layers that were copied as targets of hard links.
    copied_up: BTreeSet<PathBuf>,
    /// Directory times are set last, because adding entries changes them.
    dir_times: Vec<(PathBuf, TimeSpec)>,
    /// The total size of the paths in `dir_times` and `copied_up`.
    dir_name_bytes: usize,
    /// The number of lower-layer directories visited.
    steps: usize,
}

fn invalid(reason: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason.to_owned())
}

/// The entry's path without `/` and `.`; `..` is an error.
fn clean(path: &[u8]) -> io::Result<PathBuf> {
    if path.len() > archive_limits::MAX_PATH_BYTES {
        return Err(invalid(&format!("its path is longer than {} bytes", archive_limits::MAX_PATH_BYTES)));
    }
    let mut clean = PathBuf::new();
    for component in Path::new(OsStr::from_bytes(path)).components() {
        match component {
            Component::Normal(name) => clean.push(name),
            Component::ParentDir => return Err(invalid("its path escapes the layer")),
            Component::RootDir | Component::CurDir | Component::Prefix(_) => {}
        }
    }
    Ok(clean)
}

/// Whether a layer may set this extended attribute. The others are instructions to the host: `trusted.overlay.redirect` makes
/// overlayfs show other files, security modules have their labels in `security.*`, and file systems have their own names.
fn is_allowed_xattr(name: &str) -> bool {
    let others =
        ["security.capability", "security.evm", "security.ima", "system.posix_acl_access", "system.posix_acl_default"];
    name.starts_with("user.") || others.contains(&name)
}

/// Parses a numeric header field. Some tar writers leave a field blank to mean zero.
fn parse_or_zero(field: &[u8], parse: impl Fn() -> io::Result<u64>) -> io::Result<u64> {
    if field.iter().all(|b| matches!(b, 0 | b' ')) { Ok(0) } else { parse() }
}

/// Old tar programs mark a directory only with a slash at the end of its name.
fn entry_type<R: Read>(entry: &Entry<'_, R>) -> EntryType {
    let is_old_directory = entry.header().as_old().linkflag == [0] && entry.path_bytes().ends_with(b"/");
    if is_old_directory { EntryType::Directory } else { entry.header().entry_type() }
}

/// Whether the path is an overlayfs whiteout: a character device 0/0.
fn is_whiteout(path: &Path) -> bool {
    fs::symlink_metadata(path).is_ok_and(|metadata| metadata.file_type().is_char_device() && metadata.rdev() == 0)
}

impl<'a> Unpacker<'a> {
    fn new(root: File, path: &'a Path, parents: &'a [PathBuf]) -> Self {
        Self {
            root,
            path,
            parents,
            bytes: 0,
            entries: 0,
            budget: DiskBudget::new(path),
            current_dir: None,
            deferred_links: Vec::new(),
            copied_up: BTreeSet::new(),
            dir_times: Vec::new(),
            dir_name_bytes: 0,
            steps: 0,
        }
    }

    /// Call for each entry and each implicitly created directory.
    fn count(&mut self) -> io::Result<()> {
        self.entries += 1;
        if self.entries > archive_limits::MAX_LAYER_ENTRIES {
            return Err(invalid(&format!("the layer has more than {} entries", archive_limits::MAX_LAYER_ENTRIES)));
        }
        self.budget.entry()
    }

    /// Call for each path that stays in memory.
    fn remember(&mut self, path: &Path) -> io::Result<()> {
        self.dir_name_bytes += path.as_os_str().len();
        if self.dir_name_bytes > MAX_DIR_NAME_BYTES {
            return Err(invalid("the total length of the layer's directory names exceeds the limit"));
        }
        Ok(())
    }

    fn entry<R: Read>(&mut self, entry: &mut Entry<'_, R>) -> io::Result<()> {
        self.count()?;
        // Global PAX headers mostly hold comments, such as those of `git archive`.
        if entry.header().entry_type().is_pax_global_extensions() {
            return Ok(());
        }
        let listed = sparse::PaxSparseFile::from_entry(entry)?;
        let path = match &listed {
            Some(listed) => clean(&listed.path)?,
            None => clean(&entry.path_bytes())?,
        };
        let Some(name) = path.file_name().map(OsStr::to_os_string) else {
            // The layer's root directory: only apply its attributes.
            return self.attributes(entry, &PathBuf::new());
        };
        let dir = path.parent().unwrap_or(Path::new("")).to_path_buf();
        if name.as_bytes().starts_with(WHITEOUT) {
            return self.whiteout(&dir, name.as_bytes());
        }
        self.enter(&dir)?;
        self.make(entry, &dir, &name)?;
        self.attributes(entry, &path)
    }

    fn whiteout(&mut self, dir: &Path, name: &[u8]) -> io::Result<()> {
        if name == OPAQUE {
            self.enter(dir)?;
            return set_xattr(&self.proc_fd_path(OsStr::new(".")), OVERLAY_OPAQUE, b"y");
        }
        if name.starts_with(META) {
            return Ok(());
        }
        let hidden = OsStr::from_bytes(&name[WHITEOUT.len()..]);
        if hidden.is_empty() || matches!(hidden.as_bytes(), b"." | b"..") {
            return Err(invalid("it is a whiteout without a valid name"));
        }
        self.enter(dir)?;
        // A whiteout hides only the lower layers, not what its own layer has added.
        let (own, path) = (self.proc_fd_path(hidden), dir.join(hidden));
        let is_copied = self.copied_up.range(path.clone()..).next().is_some_and(|copy| copy.starts_with(&path));
        match fs::symlink_metadata(&own) {
            Ok(_) if is_copied => self.clear(hidden, false)?,
            Ok(metadata) if metadata.is_dir() => return set_xattr(&own, OVERLAY_OPAQUE, b"y"),
            Ok(_) => return Ok(()),
            Err(_) => {}
        }
        mknodat(self.here(), hidden, SFlag::S_IFCHR, Mode::empty(), makedev(0, 0))?;
        Ok(())
    }

    /// Opens a directory of the layer, creating missing ones with the lower layers' attributes.
    fn enter(&mut self, dir: &Path) -> io::Result<()> {
        if self.current_dir.as_ref().is_some_and(|(open, _)| open == dir) {
            return Ok(());
        }
        let fd = match self.open_dir(dir) {
            // Missing, or removed by a whiteout in this layer.
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
                self.create_dirs(dir)?;
                self.open_dir(dir)?
            }
            result => result?,
        };
        self.current_dir = Some((dir.to_path_buf(), fd));
        Ok(())
    }

    fn open_dir(&self, dir: &Path) -> io::Result<File> {
        tenant_files::open_dir(&self.root, dir, Confine::InRoot)
    }

    fn create_dirs(&mut self, dir: &Path) -> io::Result<()> {
        // Start at the deepest existing ancestor: a layer may have a million directories below a very deep one.
        let there = dir.ancestors().skip(1).find(|above| self.open_dir(above).is_ok()).unwrap_or(Path::new(""));
        let mut done = there.to_path_buf();
        for component in dir.strip_prefix(there).unwrap_or(dir) {
            let parent = self.open_dir(&done)?;
            done.push(component);
            let own = PathBuf::from(format!("/proc/self/fd/{}", parent.as_raw_fd())).join(component);
            let at = Some(parent.as_raw_fd());
            let replaces = is_whiteout(&own);
            if replaces {
                unlinkat(at, component, UnlinkatFlags::NoRemoveDir)?;
            }
            match mkdirat(at, component, Mode::from_bits_truncate(0o755)) {
                Err(nix::errno::Errno::EEXIST) => continue,
                Err(errno) => return Err(errno.into()),
                Ok(()) if replaces => set_xattr(&own, OVERLAY_OPAQUE, b"y")?,
                Ok(()) => self.copy_from_below(&done, &parent, component)?,
            }
            self.count()?;
        }
        Ok(())
    }

    /// Gives an implicitly created directory the owner, mode and attributes that it has in a lower layer.
    fn copy_from_below(&mut self, path: &Path, parent: &File, name: &OsStr) -> io::Result<()> {
        for below in self.parents {
            self.step(path)?;
            let root = tenant_files::open_host_dir(below)?;
            let Ok(dir) = tenant_files::open_dir(&root, path, Confine::NoLinks) else {
                continue;
            };
            let metadata = dir.metadata()?;
            let at = Some(parent.as_raw_fd());
            let (uid, gid) = (Uid::from_raw(metadata.uid()), Gid::from_raw(metadata.gid()));
            fchownat(at, name, Some(uid), Some(gid), AtFlags::AT_SYMLINK_NOFOLLOW)?;
            let mode = Mode::from_bits_truncate(metadata.mode() & 0o7777);
            fchmodat(at, name, mode, FchmodatFlags::FollowSymlink)?;
            let own = PathBuf::from(format!("/proc/self/fd/{}", parent.as_raw_fd())).join(name);
            for attribute in ["security.capability", "system.posix_acl_access", "system.posix_acl_default"] {
                if let Ok(value) = get_xattr(&below.join(path), attribute) {
                    set_xattr(&own, attribute, &value)?;
                }
            }
            return Ok(());
        }
        Ok(())
    }

    /// The current directory's descriptor, for `*at` calls.
    fn here(&self) -> Option<i32> {
        Some(self.current_dir.as_ref().map_or_else(|| self.root.as_raw_fd(), |(_, fd)| fd.as_raw_fd()))
    }

    /// A `/proc/self/fd` path into the current directory, for calls that take no descriptor.
    fn proc_fd_path(&self, name: &OsStr) -> PathBuf {
        PathBuf::from(format!("/proc/self/fd/{}", self.here().unwrap_or_default())).join(name)
    }

    /// Removes what an earlier entry created at `name`. With `keep_dir`, an existing directory is kept.
    fn clear(&mut self, name: &OsStr, keep_dir: bool) -> io::Result<()> {
        let path = self.proc_fd_path(name);
        let Ok(metadata) = fs::symlink_metadata(&path) else { return Ok(()) };
        if !metadata.is_dir() {
            unlinkat(self.here(), name, UnlinkatFlags::NoRemoveDir)?;
        } else if !keep_dir {
            dir_tree::remove(&path)?;
        }
        Ok(())
    }

    fn make<R: Read>(&mut self, entry: &mut Entry<'_, R>, dir: &Path, name: &OsStr) -> io::Result<()> {
        let kind = entry_type(entry);
        // Most names are new, and this lookup is cheaper than one through /proc.
        let is_new = fstatat(self.here(), name, AtFlags::AT_SYMLINK_NOFOLLOW).err() == Some(nix::errno::Errno::ENOENT);
        let was_hidden = !is_new && is_whiteout(&self.proc_fd_path(name));
        if !is_new {
            self.clear(name, kind.is_dir())?;
        }
        match kind {
            EntryType::Directory => {
                self.create_dir(dir, name)?;
                // A directory that replaces a whiteout must keep hiding the lower layers.
                if was_hidden { set_xattr(&self.proc_fd_path(name), OVERLAY_OPAQUE, b"y") } else { Ok(()) }
            }
            EntryType::Symlink => {
                let target = OsString::from_vec(entry.link_name_bytes().unwrap_or_default().into_owned());
                symlinkat(target.as_os_str(), self.here(), name)?;
                Ok(())
            }
            EntryType::Link => self.make_link(&entry.link_name_bytes().unwrap_or_default(), dir, name),
            EntryType::Char => self.make_node(entry.header(), name, SFlag::S_IFCHR),
            EntryType::Block => self.make_node(entry.header(), name, SFlag::S_IFBLK),
            EntryType::Fifo => self.make_node(entry.header(), name, SFlag::S_IFIFO),
            EntryType::Regular | EntryType::Continuous | EntryType::GNUSparse => self.make_file(entry, name),
            other => Err(invalid(&format!("entries of type {other:?} are not supported"))),
        }
    }

    fn create_dir(&mut self, dir: &Path, name: &OsStr) -> io::Result<()> {
        match mkdirat(self.here(), name, Mode::from_bits_truncate(0o755)) {
            Ok(()) | Err(nix::errno::Errno::EEXIST) => {}
            Err(errno) => return Err(errno.into()),
        }
        // The cached directory may have been reached through a symlink that was just replaced.
        if self.current_dir.as_ref().is_some_and(|(open, _)| open.starts_with(dir.join(name))) {
            self.current_dir = None;
        }
        Ok(())
    }

    fn make_link(&mut self, target: &[u8], dir: &Path, name: &OsStr) -> io::Result<()> {
        let target = clean(target)?;
        if target.file_name().is_none() {
            return Err(invalid("it is a hard link to a directory"));
        }
        match self.link(&target, name) {
            // The target may be in a lower layer. Copy it up, as overlayfs would.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                if !self.copy_up(&target)? {
                    return self.postpone(target, dir, name);
                }
                self.remember(&target)?;
                self.copied_up.insert(target.clone());
                self.enter(dir)?;
                self.link(&target, name)
            }
            linked => linked,
        }
    }

    fn link(&self, target: &Path, name: &OsStr) -> io::Result<()> {
        let dir = self.open_dir(target.parent().unwrap_or(Path::new("")))?;
        let file = target.file_name().unwrap_or_default();
        Ok(linkat(Some(dir.as_raw_fd()), file, self.here(), name, AtFlags::empty())?)
    }

    fn make_node(&mut self, header: &Header, name: &OsStr, kind: SFlag) -> io::Result<()> {
        let device = kind != SFlag::S_IFIFO;
        let major = if device { header.device_major()?.unwrap_or(0) } else { 0 };
        let minor = if device { header.device_minor()?.unwrap_or(0) } else { 0 };
        mknodat(self.here(), name, kind, Mode::empty(), makedev(major.into(), minor.into()))?;
        Ok(())
    }

    /// Creates a file in the current directory.
    fn create_file(&self, name: &OsStr) -> io::Result<File> {
        let dir = self.current_dir.as_ref().map_or(&self.root, |(_, dir)| dir);
        tenant_files::create_file(dir, name, 0o600)
    }

    fn make_file<R: Read>(&mut self, entry: &mut Entry<'_, R>, name: &OsStr) -> io::Result<()> {
        let mut file = self.create_file(name)?;
        self.bytes += match sparse::PaxSparseFile::from_entry(entry)? {
            Some(listed) => listed.copy(entry, &mut file, &mut self.budget)?,
            None if entry.header().entry_type() == EntryType::GNUSparse => {
                sparse::copy_with_holes(entry, &mut file, &mut self.budget)?
            }
            None => self.budget.copy(entry, &mut file)?,
        };
        Ok(())
    }

    fn attributes<R: Read>(&mut self, entry: &mut Entry<'_, R>, path: &Path) -> io::Result<()> {
        let kind = entry_type(entry);
        if kind == EntryType::Link {
            return Ok(());
        }
        let (dir, name) = match path.file_name() {
            Some(name) => (path.parent().unwrap_or(Path::new("")).to_path_buf(), name.to_os_string()),
            None => (PathBuf::new(), OsString::from(".")),
        };
        self.enter(&dir)?;
        let header = entry.header();
        let number = |n: u64| u32::try_from(n).map_err(|_| invalid("its UID or GID is too large"));
        let raw = header.as_old();
        let uid = Uid::from_raw(number(parse_or_zero(&raw.uid, || header.uid())?)?);
        let gid = Gid::from_raw(number(parse_or_zero(&raw.gid, || header.gid())?)?);
        let (mode, mtime) = (header.mode()? & 0o7777, parse_or_zero(&raw.mtime, || header.mtime())?);
        fchownat(self.here(), name.as_os_str(), Some(uid), Some(gid), AtFlags::AT_SYMLINK_NOFOLLOW)?;
        self.extended_attributes(entry, &name)?;
        let time = TimeSpec::new(i64::try_from(mtime).unwrap_or(0), 0);
        if kind != EntryType::Symlink {
            let mode = Mode::from_bits_truncate(mode);
            fchmodat(self.here(), name.as_os_str(), mode, FchmodatFlags::FollowSymlink)?;
        }
        if kind.is_dir() {
            self.remember(path)?;
            self.dir_times.push((path.to_path_buf(), time));
        } else {
            let at = self.here();
            utimensat(at, name.as_os_str(), &time, &time, UtimensatFlags::NoFollowSymlink)?;
        }
        Ok(())
    }

    fn extended_attributes<R: Read>(&self, entry: &mut Entry<'_, R>, name: &OsStr) -> io::Result<()> {
        let Some(extensions) = entry.pax_extensions()? else { return Ok(()) };
        let path = self.proc_fd_path(name);
        for extension in extensions {
            let extension = extension?;
            let Some(attribute) = extension.key().ok().and_then(|key| key.strip_prefix(PAX_XATTR)) else { continue };
            if !is_allowed_xattr(attribute) {
                continue;
            }
            match set_xattr(&path, attribute, extension.value_bytes()) {
                // The file system does not support user attributes on links or devices.
                Err(error) if matches!(error.raw_os_error(), Some(libc::EOPNOTSUPP | libc::EPERM)) => {}
                result => result?,
            }
        }
        Ok(())
    }

    fn finish(&mut self) -> io::Result<()> {
        self.create_deferred_links()?;
        let root = self.root.try_clone()?;
        for (path, time) in self.dir_times.iter().rev() {
            let Ok(dir) = tenant_files::open_dir(&root, path, Confine::NoLinks) else {
                // A later entry has replaced the directory.
                continue;
            };
            nix::sys::stat::futimens(dir.as_raw_fd(), time, time)?;
        }
        tracing::trace!(path = ?self.path, bytes = self.bytes, "layer unpacked");
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tenant_files::tests::Tripwire;
    use std::os::unix::fs::{FileExt, PermissionsExt, symlink};
    use tar::Builder;

    fn add(tar: &mut Builder<Vec<u8>>, kind: EntryType, name: &str, target: &Path) {
        let mut header = Header::new_gnu();
        header.set_entry_type(kind);
        header.set_size(0);
        header.set_mode(0o777);
        header.set_uid(nix::unistd::geteuid().as_raw().into());
        header.set_gid(nix::unistd::getegid().as_raw().into());
        match kind {
            EntryType::Link | EntryType::Symlink => tar.append_link(&mut header, name, target).unwrap(),
            _ => tar.append_data(&mut header, name, io::empty()).unwrap(),
        }
    }

    fn unpack_on(lower: &Path, tar: Builder<Vec<u8>>) -> Result<tempfile::TempDir, ImageError> {
        let tar = tar.into_inner().unwrap();
        let into = tempfile::tempdir().unwrap();
        unpack(&tar[..], into.path(), &[lower.to_owned()], Digest::of(&tar)).map(|_| into)
    }

    #[test]
    fn the_last_file_needs_all_its_data_but_no_padding() {
        let mut header = Header::new_gnu();
        header.set_size(4);
        header.set_mode(0o644);
        header.set_uid(nix::unistd::geteuid().as_raw().into());
        header.set_gid(nix::unistd::getegid().as_raw().into());
        let mut tar = Builder::new(Vec::new());
        tar.append_data(&mut header, "file", &b"data"[..]).unwrap();
        let tar = tar.into_inner().unwrap();

        let unpack_prefix = |length: usize| {
            let into = tempfile::tempdir().unwrap();
            let unpacked = unpack(&tar[..length], into.path(), &[], Digest::of(&tar[..length]));
            unpacked.map(|_| fs::read(into.path().join("file")).unwrap())
        };
        assert_eq!(unpack_prefix(516).unwrap(), b"data");
        assert!(matches!(unpack_prefix(515), Err(ImageError::BrokenArchive { .. })));
    }

    /// Tries each kind of entry on, below and towards a link that points outside, in the same layer and in a lower one.
    #[test]
    fn no_entry_reaches_outside_through_a_link() {
        let outside = tempfile::tempdir().unwrap();
        let file = outside.path().join("file");
        fs::write(&file, "host").unwrap();
        fs::set_permissions(&file, fs::Permissions::from_mode(0o600)).unwrap();
        let lower = tempfile::tempdir().unwrap();
        symlink(outside.path(), lower.path().join("lower")).unwrap();
        let fifo = Tripwire::at(&lower.path().join("fifo"));
        let state = || {
            [outside.path(), &file].map(|path| {
                let metadata = fs::metadata(path).unwrap();
                (metadata.mode(), metadata.nlink(), metadata.len(), metadata.ctime(), metadata.ctime_nsec())
            })
        };
        let before = state();

        let kinds = [EntryType::Regular, EntryType::Directory, EntryType::Fifo, EntryType::Symlink, EntryType::Link];
        let names = ["dir", "link", "dir/file", "dir/new/a", "dir/.wh.file", "dir/.wh..wh..opq", "lower/file", "fifo"];
        for (kind, name) in kinds.into_iter().flat_map(|kind| names.map(|name| (kind, name))) {
            let mut tar = Builder::new(Vec::new());
            add(&mut tar, EntryType::Symlink, "dir", outside.path());
            add(&mut tar, EntryType::Symlink, "link", &file);
            match kind {
                EntryType::Link => add(&mut tar, kind, "hard", Path::new(name)),
                _ => add(&mut tar, kind, name, &file),
            }
            let layer = unpack_on(lower.path(), tar);

            assert_eq!(state(), before, "{kind:?} {name}");
            let is_copied = layer
                .is_ok_and(|layer| fs::symlink_metadata(layer.path().join("hard")).is_ok_and(|hard| hard.is_file()));
            assert!(!is_copied && !fifo.was_opened(), "{kind:?} {name}");
        }
    }

    #[test]
    fn attributes_that_instruct_the_host_are_dropped() {
        if !nix::unistd::geteuid().is_root() {
            skip::because!("not root");
            return;
        }
        let overlay = ["redirect", "metacopy", "opaque", "origin", "overlay.opaque"];
        let mut names = overlay.map(|name| format!("trusted.overlay.{name}")).to_vec();
        names.extend(["trusted.other", "security.SMACK64EXEC", "user.kept"].map(str::to_owned));
        let keys: Vec<_> = names.iter().map(|name| format!("{PAX_XATTR}{name}")).collect();
        let mut tar = Builder::new(Vec::new());
        tar.append_pax_extensions(keys.iter().map(|key| (key.as_str(), &b"y"[..]))).unwrap();
        add(&mut tar, EntryType::Directory, "dir", Path::new(""));

        let layer = unpack_on(Path::new("/missing"), tar).unwrap();

        names.retain(|name| get_xattr(&layer.path().join("dir"), name).is_ok());
        assert_eq!(names, ["user.kept"]);
    }

    #[test]
    fn sparse_file_of_a_lower_layer_stays_sparse() {
        let lower = tempfile::tempdir().unwrap();
        File::create(lower.path().join("sparse")).unwrap().write_all_at(b"end", 64 << 20).unwrap();
        let mut tar = Builder::new(Vec::new());
        add(&mut tar, EntryType::Link, "hard", Path::new("sparse"));

        let layer = unpack_on(lower.path(), tar).unwrap();

        let copy = File::open(layer.path().join("hard")).unwrap();
        let mut end = [0; 3];
        copy.read_exact_at(&mut end, 64 << 20).unwrap();
        assert_eq!(&end, b"end");
        assert!(copy.metadata().unwrap().blocks() * 512 < 8 << 20);
    }
}
