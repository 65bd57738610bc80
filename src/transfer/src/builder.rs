//! Creates a directory tree from a stream of entries, which may come from a hostile repository or node.
//!
//! An entry is accepted only if its parent is a directory that the stream has created and not yet left, and only under
//! a new name. So nothing is written through a symbolic link. The tree is private until its root gets its mode, last.

use std::fs::{self, DirBuilder, File, OpenOptions, Permissions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt, PermissionsExt, lchown, symlink};
use std::path::{Path, PathBuf};

use nix::sys::stat::{Mode, SFlag, UtimensatFlags, mknod, utimensat};
use nix::sys::time::TimeSpec;

use crate::entry::{Entry, Kind, MAX_PATH_BYTES, Totals};
use crate::files::{BLOCK_BYTES, SpaceGuard, WorkDir, at, failed, is_zero, open_dir, open_root};
use crate::protocol::malformed;
use crate::sys;

/// The limit for the extended attributes of a directory and its ancestors, which stay in memory.
const MAX_PENDING_XATTR_BYTES: usize = 4 << 20;

pub(crate) struct TreeBuilder {
    root: File,
    /// The directories from the root to the current one. They get their metadata after their contents.
    ancestors: Vec<Entry>,
    dir: File,
    file: Option<OpenFile>,
    /// A temporary directory with one link to each file that has hard links. It is inside the tree, because links
    /// cannot cross quota projects.
    links: PathBuf,
    space: SpaceGuard,
    totals: Totals,
}

/// The regular file whose content is arriving.
struct OpenFile {
    entry: Entry,
    /// `None` for a further hard link, whose content is already there.
    file: Option<File>,
    offset: u64,
}

impl TreeBuilder {
    pub(crate) fn new(work: &WorkDir) -> io::Result<TreeBuilder> {
        let root = open_root(&work.path)?;
        // The volume's owner must not be able to take this name.
        let links = work.path.join(format!(".links-{:016x}", rand::random::<u64>()));
        fs::create_dir(&links).map_err(failed("create", &links))?;
        let (dir, space) = (root.try_clone()?, SpaceGuard::new(work));
        Ok(TreeBuilder { root, ancestors: Vec::new(), dir, file: None, links, space, totals: Totals::default() })
    }

    pub(crate) fn add(&mut self, entry: Entry) -> io::Result<()> {
        self.close_file()?;
        self.space.add((BLOCK_BYTES + entry.xattr_bytes()) as u64)?;
        self.totals.entries += 1;
        if self.ancestors.is_empty() {
            if entry.kind != Kind::Directory || !entry.path.as_os_str().is_empty() {
                return Err(malformed("the first entry is not the root directory"));
            }
            self.ancestors.push(entry);
            return Ok(());
        }
        let path = entry.path.clone();
        let depth = self.ancestors.iter().rposition(|dir| Some(dir.path.as_path()) == path.parent());
        let name = path.file_name().filter(|_| path.as_os_str().len() <= MAX_PATH_BYTES);
        let (Some(depth), Some(name)) = (depth, name) else {
            return Err(malformed(&format!("{path:?} is not in a directory of the volume")));
        };
        while self.ancestors.len() > depth + 1 {
            self.leave_directory()?;
        }
        let to = at(&self.dir, name);
        self.create(entry, &to).map_err(failed("create", &path))
    }

    fn create(&mut self, entry: Entry, to: &Path) -> io::Result<()> {
        let first_link = (entry.links > 1 && entry.kind != Kind::Directory).then(|| self.links.join(entry.identity()));
        if let Some(first) = first_link.as_ref().filter(|first| first.symlink_metadata().is_ok()) {
            match fs::hard_link(first, to) {
                // The file has the most links that the file system allows, so the temporary one becomes its last.
                Err(error) if error.kind() == io::ErrorKind::TooManyLinks => fs::rename(first, to)?,
                linked => linked?,
            }
            self.file = (entry.kind == Kind::File).then_some(OpenFile { entry, file: None, offset: 0 });
            return Ok(());
        }
        let node = |kind, device| mknod(to, kind, Mode::empty(), device);
        let mut file = None;
        match &entry.kind {
            Kind::Directory => return self.enter_directory(entry, to),
            Kind::File => file = Some(OpenOptions::new().write(true).create_new(true).mode(0o600).open(to)?),
            Kind::Symlink(target) => symlink(target, to)?,
            Kind::Fifo => node(SFlag::S_IFIFO, 0)?,
            Kind::Socket => node(SFlag::S_IFSOCK, 0)?,
            Kind::CharDevice(device) => node(SFlag::S_IFCHR, *device)?,
            Kind::BlockDevice(device) => node(SFlag::S_IFBLK, *device)?,
        }
        if let Some(first) = first_link {
            fs::hard_link(to, first)?;
        }
        if file.is_none() {
            return set_metadata(to, &entry);
        }
        self.file = Some(OpenFile { entry, file, offset: 0 });
        Ok(())
    }

    fn enter_directory(&mut self, entry: Entry, to: &Path) -> io::Result<()> {
        if self.ancestors.iter().map(Entry::xattr_bytes).sum::<usize>() > MAX_PENDING_XATTR_BYTES {
            return Err(io::Error::other("the extended attributes of its parent directories exceed 4 MiB"));
        }
        DirBuilder::new().mode(0o700).create(to)?;
        self.dir = open_dir(&self.root, &entry.path)?;
        self.ancestors.push(entry);
        Ok(())
    }

    fn leave_directory(&mut self) -> io::Result<()> {
        if let Some(entry) = self.ancestors.pop() {
            set_metadata(&at(&self.dir, "."), &entry).map_err(failed("set the metadata of", &entry.path))?;
        }
        if let Some(parent) = self.ancestors.last() {
            self.dir = open_dir(&self.root, &parent.path).map_err(failed("open", &parent.path))?;
        }
        Ok(())
    }

    /// Advances in the current file, and returns the previous offset.
    pub(crate) fn skip(&mut self, bytes: u64) -> io::Result<u64> {
        let open = self.file.as_mut().ok_or_else(|| malformed("content without a file"))?;
        if bytes > open.entry.size - open.offset {
            return Err(malformed(&format!("{:?} is longer than its stated size", open.entry.path)));
        }
        open.offset += bytes;
        Ok(open.offset - bytes)
    }

    /// Appends to the current file. Blocks of zeros become holes.
    pub(crate) fn write(&mut self, mut data: &[u8]) -> io::Result<()> {
        let mut offset = self.skip(data.len() as u64)?;
        let Some(OpenFile { entry, file: Some(file), .. }) = &self.file else { return Ok(()) };
        while let Some(first) = data.chunks(BLOCK_BYTES).next() {
            let is_hole = is_zero(first);
            let length = data.chunks(BLOCK_BYTES).take_while(|block| is_zero(block) == is_hole).map(<[u8]>::len).sum();
            let (run, rest) = data.split_at(length);
            if !is_hole {
                file.write_all_at(run, offset).map_err(failed("write", &entry.path))?;
                self.space.add(length as u64)?;
            }
            offset += length as u64;
            data = rest;
        }
        Ok(())
    }

    fn close_file(&mut self) -> io::Result<()> {
        let Some(OpenFile { entry, file, offset }) = self.file.take() else { return Ok(()) };
        if offset != entry.size {
            return Err(malformed(&format!("{:?} is shorter than its stated size", entry.path)));
        }
        self.totals.bytes = self.totals.bytes.saturating_add(offset);
        let Some(file) = file else { return Ok(()) };
        file.set_len(offset).map_err(failed("write", &entry.path))?;
        let to = at(&self.dir, entry.path.file_name().unwrap_or_default());
        set_metadata(&to, &entry).map_err(failed("set the metadata of", &entry.path))
    }

    /// Completes the tree and flushes it to disk.
    pub(crate) fn finish(mut self) -> io::Result<Totals> {
        self.close_file()?;
        if self.ancestors.is_empty() {
            return Err(malformed("there is no root directory"));
        }
        runtime::dir_tree::remove(&self.links).map_err(failed("remove", &self.links))?;
        while !self.ancestors.is_empty() {
            self.leave_directory()?;
        }
        nix::unistd::syncfs(self.root.as_raw_fd()).map_err(|errno| failed("flush", Path::new(""))(errno.into()))?;
        Ok(self.totals)
    }
}

/// The owner is set first, because changing it clears setuid bits and file capabilities.
pub(crate) fn set_metadata(path: &Path, entry: &Entry) -> io::Result<()> {
    lchown(path, Some(entry.uid), Some(entry.gid))?;
    for (name, value) in &entry.xattrs {
        match sys::set_xattr(path, name, value) {
            Ok(()) => {}
            // The label belongs to the policy of the original host.
            Err(_) if name == "security.selinux" => {}
            Err(error) => return Err(io::Error::new(error.kind(), format!("extended attribute {name:?}: {error}"))),
        }
    }
    if !matches!(entry.kind, Kind::Symlink(_)) {
        fs::set_permissions(path, Permissions::from_mode(entry.mode & 0o7777))?;
    }
    let time = TimeSpec::new(entry.mtime.seconds as _, entry.mtime.nanos as _);
    Ok(utimensat(None, path, &time, &time, UtimensatFlags::NoFollowSymlink)?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{list, work_dir};

    /// Adds a link to a directory outside the tree, then the entries that `change` makes of a template.
    fn build(change: impl FnOnce(&Entry, &mut TreeBuilder) -> io::Result<()>) -> io::Result<Totals> {
        let top = tempfile::tempdir().unwrap();
        let outside = top.path().join("outside");
        fs::create_dir(&outside).unwrap();
        let before = list(&outside);
        let root = before[0].clone();
        let mut builder = TreeBuilder::new(&work_dir(top.path())).unwrap();
        builder.add(root.clone()).unwrap();
        builder.add(Entry { path: "link".into(), kind: Kind::Symlink(outside.clone()), ..root.clone() }).unwrap();
        let file = Entry { path: "file".into(), kind: Kind::File, links: 1, mode: 0o600, ..root };
        let result = change(&file, &mut builder).and_then(|()| builder.finish());
        assert_eq!(list(&outside), before);
        result
    }

    #[test]
    fn rejects_paths_that_leave_the_tree() {
        assert_eq!(build(|file, builder| builder.add(file.clone())).unwrap().entries, 3);
        for path in ["../outside/x", "link/x", "link", "link/.", "link/..", "..", ".", "", "missing/x"] {
            for kind in [Kind::File, Kind::Directory] {
                let built = build(|file, builder| builder.add(Entry { path: path.into(), kind, ..file.clone() }));
                assert!(built.is_err(), "{path:?}");
            }
        }
    }

    #[test]
    fn restores_a_file_with_the_most_links_that_ext4_allows() {
        let built = build(|file, builder| {
            let link = |number: u32| Entry { path: format!("{number:05}").into(), links: 65_000, ..file.clone() };
            (0..65_000).try_for_each(|number| builder.add(link(number)))
        });
        assert_eq!(built.unwrap().entries, 65_002);
    }

    #[test]
    fn rejects_content_of_the_wrong_size() {
        for (data, why) in [("a", "shorter"), ("abc", "longer")] {
            let built = build(|file, builder| {
                builder.add(Entry { size: 2, ..file.clone() })?;
                builder.write(data.as_bytes())
            });
            assert!(built.unwrap_err().to_string().contains(why));
        }
        assert!(build(|_, builder| builder.write(b"a")).unwrap_err().to_string().contains("without a file"));
    }
}
