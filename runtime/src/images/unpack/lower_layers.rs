//! Finds and copies up files from lower layers, as targets of hard links.

use super::{OVERLAY_OPAQUE, Unpacker, invalid};
use crate::dir_tree;
use crate::sys::fs::{get_xattr, set_xattr};
use crate::tenant_files::{Confine, Handle};
use nix::fcntl::AtFlags;
use nix::sys::stat::{FchmodatFlags, Mode, UtimensatFlags, fchmodat, utimensat};
use nix::sys::time::TimeSpec;
use nix::unistd::{Gid, Uid, fchownat};
use std::fs::{File, Metadata};
use std::io;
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
        let Some(Source { file, metadata, path }) = self.find_below(target)? else { return Ok(false) };
        let (Some(name), dir) = (target.file_name(), target.parent().unwrap_or(Path::new(""))) else {
            return Ok(false);
        };
        self.enter(dir)?;
        let mut copy = self.create_file(name)?;
        // A small layer can have a sparse file that is larger than the disk.
        dir_tree::copy_data(&file, &mut copy, |data, to| {
            self.bytes += self.budget.copy(data, to)?;
            Ok(())
        })?;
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
    let mut dir = Handle::of_host_path(layer)?;
    let mut opaque = false;
    let mut names = target.iter().map(Path::new).peekable();
    while let Some(name) = names.next() {
        let entry = match Handle::find(&dir, name, Confine::NoLinks) {
            Err(error) if error.kind() == io::ErrorKind::NotFound && !opaque => return Ok(LayerLookup::Nothing),
            Err(_) => return Ok(LayerLookup::Hidden),
            Ok(entry) => entry,
        };
        let metadata = entry.metadata().clone();
        let kind = metadata.file_type();
        if kind.is_file() && names.peek().is_none() {
            let file = entry.open_file()?;
            return Ok(LayerLookup::File(Box::new(Source { file, metadata, path: layer.join(target) })));
        }
        if !kind.is_dir() {
            return Ok(LayerLookup::Hidden);
        }
        let itself = entry.proc_path().join(".");
        opaque |= get_xattr(&itself, OVERLAY_OPAQUE).is_ok_and(|mark| mark == b"y");
        dir = entry;
    }
    Ok(LayerLookup::Hidden)
}
