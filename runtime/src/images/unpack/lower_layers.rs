//! Finds and copies up files from lower layers, as targets of hard links.

use super::{OVERLAY_OPAQUE, Unpacker, invalid};
use crate::sys::fs::{Confine, get_xattr, open_confined, set_xattr};
use nix::fcntl::AtFlags;
use nix::sys::stat::{FchmodatFlags, Mode, UtimensatFlags, fchmodat, utimensat};
use nix::sys::time::TimeSpec;
use nix::unistd::{Gid, Uid, fchownat};
use std::fs::{File, Metadata};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// Limits the lower-layer directories visited for one layer. Reaching it takes minutes.
const MAX_LOOKUP_STEPS: usize = 50_000_000;

/// A regular file in a lower layer.
struct Source {
    file: File,
    metadata: Metadata,
    path: PathBuf,
}

/// The result of looking up a path in one layer.
enum LayerLookup {
    File(Box<Source>),
    /// Not in this layer; continue with the next lower one.
    Nothing,
    /// The layer hides the path, or has something other than a regular file there.
    Hidden,
}

impl Unpacker<'_> {
    /// Copies a file from a lower layer into this one, with its attributes. Returns false if it does not exist.
    pub(super) fn copy_up(&mut self, target: &Path) -> io::Result<bool> {
        let Some(Source { mut file, metadata, path }) = self.find_below(target)? else { return Ok(false) };
        let (Some(name), dir) = (target.file_name(), target.parent().unwrap_or(Path::new(""))) else {
            return Ok(false);
        };
        self.enter(dir)?;
        let flags = libc::O_WRONLY | libc::O_CREAT | libc::O_EXCL | libc::O_NOFOLLOW;
        let into = self.current_dir.as_ref().map_or(&self.root, |(_, fd)| fd);
        let mut copy = File::from(open_confined(into, Path::new(name), flags, 0o600, Confine::NoLinks)?);
        self.bytes += self.budget.copy(&mut file, &mut copy)?;
        let at = self.here();
        let (uid, gid) = (Uid::from_raw(metadata.uid()), Gid::from_raw(metadata.gid()));
        fchownat(at, name, Some(uid), Some(gid), AtFlags::AT_SYMLINK_NOFOLLOW)?;
        for attribute in ["security.capability", "system.posix_acl_access"] {
            if let Ok(value) = get_xattr(&path, attribute) {
                set_xattr(&self.proc_fd_path(name), attribute, &value)?;
            }
        }
        fchmodat(at, name, Mode::from_bits_truncate(metadata.mode() & 0o7777), FchmodatFlags::FollowSymlink)?;
        let time = TimeSpec::new(metadata.mtime(), metadata.mtime_nsec());
        utimensat(at, name, &time, &time, UtimensatFlags::NoFollowSymlink)?;
        Ok(true)
    }

    /// Call before looking up a path in a lower layer.
    pub(super) fn step(&mut self, path: &Path) -> io::Result<()> {
        self.steps += path.iter().count();
        if self.steps > MAX_LOOKUP_STEPS {
            return Err(invalid("the layer needs too many lookups in lower layers"));
        }
        Ok(())
    }

    fn find_below(&mut self, target: &Path) -> io::Result<Option<Source>> {
        for layer in self.parents {
            self.step(target)?;
            match lookup(layer, target)? {
                LayerLookup::File(source) => return Ok(Some(*source)),
                LayerLookup::Nothing => {}
                LayerLookup::Hidden => return Ok(None),
            }
        }
        Ok(None)
    }
}

/// Looks up a path in one layer, one component at a time, since each may be hidden. Symlinks are not followed.
fn lookup(layer: &Path, target: &Path) -> io::Result<LayerLookup> {
    let mut dir = File::open(layer)?;
    let mut opaque = false;
    let mut names = target.iter().map(Path::new).peekable();
    while let Some(name) = names.next() {
        let entry = match open_confined(&dir, name, libc::O_PATH | libc::O_NOFOLLOW, 0, Confine::NoLinks) {
            Err(error) if error.kind() == io::ErrorKind::NotFound && !opaque => return Ok(LayerLookup::Nothing),
            Err(_) => return Ok(LayerLookup::Hidden),
            Ok(entry) => File::from(entry),
        };
        let metadata = entry.metadata()?;
        let kind = metadata.file_type();
        if kind.is_file() && names.peek().is_none() {
            let file = open_confined(&dir, name, libc::O_RDONLY | libc::O_NOFOLLOW, 0, Confine::NoLinks)?;
            return Ok(LayerLookup::File(Box::new(Source { file: file.into(), metadata, path: layer.join(target) })));
        }
        if !kind.is_dir() {
            return Ok(LayerLookup::Hidden);
        }
        let itself = PathBuf::from(format!("/proc/self/fd/{}/.", entry.as_raw_fd()));
        opaque |= get_xattr(&itself, OVERLAY_OPAQUE).is_ok_and(|mark| mark == b"y");
        dir = entry;
    }
    Ok(LayerLookup::Hidden)
}
