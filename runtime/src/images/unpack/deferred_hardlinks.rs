//! Defers hard links that precede their target in the tar.

use super::{Unpacker, invalid};
use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// Both paths of each link are kept in memory.
const MAX_DEFERRED_LINKS: usize = 10_000;

pub(super) struct DeferredLink {
    target: PathBuf,
    dir: PathBuf,
    name: OsString,
}

/// A directory's inode and a name in it. It is independent of the symlinks in the path.
type EntryKey = (u64, OsString);

impl Unpacker<'_> {
    pub(super) fn postpone(&mut self, target: PathBuf, dir: &Path, name: &OsStr) -> io::Result<()> {
        if self.deferred_links.len() == MAX_DEFERRED_LINKS {
            return Err(invalid("too many hard links precede their targets"));
        }
        self.remember(&target)?;
        self.remember(dir)?;

        self.deferred_links.push(DeferredLink { target, dir: dir.to_path_buf(), name: name.to_os_string() });
        Ok(())
    }

    /// Creates the deferred links after all other entries. Chains of links are resolved from their end, so that each
    /// link is visited once.
    pub(super) fn create_deferred_links(&mut self) -> io::Result<()> {
        let early = std::mem::take(&mut self.deferred_links);
        let mut waiting: BTreeMap<EntryKey, &DeferredLink> = BTreeMap::new();
        for link in &early {
            self.enter(&link.dir)?;
            // A later entry may have replaced the link.
            if fs::symlink_metadata(self.proc_fd_path(&link.name)).is_err() {
                let dir = fs::metadata(self.proc_fd_path(OsStr::new(".")))?.ino();
                waiting.insert((dir, link.name.clone()), link);
            }
        }
        while let Some((_, link)) = waiting.pop_first() {
            let mut chain = vec![link];
            let mut target = &link.target;
            while let Some(next) = self.entry_key(target).and_then(|place| waiting.remove(&place)) {
                chain.push(next);
                target = &next.target;
            }
            for DeferredLink { target, dir, name } in chain.into_iter().rev() {
                self.enter(dir)?;
                self.link(target, name).map_err(|error| match error.kind() {
                    io::ErrorKind::NotFound => {
                        invalid(&format!("the hard link's target {} is in no layer", target.display()))
                    }
                    _ => error,
                })?;
            }
        }
        Ok(())
    }

    fn entry_key(&self, path: &Path) -> Option<EntryKey> {
        let dir = self.open_dir(path.parent()?).ok()?;
        Some((dir.metadata().ok()?.ino(), path.file_name()?.to_os_string()))
    }
}

#[cfg(test)]
mod tests {
    use super::super::unpack;
    use super::*;
    use crate::images::digest;
    use tar::{Builder, EntryType, Header};

    fn add(tar: &mut Builder<Vec<u8>>, kind: EntryType, name: &str, target: &str) {
        let mut header = Header::new_gnu();
        header.set_entry_type(kind);
        header.set_size(0);
        header.set_mode(0o755);
        header.set_uid(nix::unistd::geteuid().as_raw().into());
        header.set_gid(nix::unistd::getegid().as_raw().into());
        match kind {
            EntryType::Link | EntryType::Symlink => tar.append_link(&mut header, name, target).unwrap(),
            _ => tar.append_data(&mut header, name, io::empty()).unwrap(),
        }
    }

    fn unpacked(tar: Builder<Vec<u8>>) -> (tempfile::TempDir, Result<u64, String>) {
        let tar = tar.into_inner().unwrap();
        let into = tempfile::tempdir().unwrap();
        let result = unpack(&tar[..], into.path(), &[], digest::Digest::of(&tar)).map_err(|error| error.to_string());
        (into, result)
    }

    /// Rescanning after each created link would take minutes.
    #[test]
    fn resolves_long_chain_through_symlinked_directories() {
        let mut tar = Builder::new(Vec::new());
        add(&mut tar, EntryType::Directory, "real", "");
        add(&mut tar, EntryType::Symlink, "alias", "/real");
        for number in 0..MAX_DEFERRED_LINKS {
            add(&mut tar, EntryType::Link, &format!("real/{number}"), &format!("alias/{}", number + 1));
        }
        add(&mut tar, EntryType::Regular, &format!("real/{MAX_DEFERRED_LINKS}"), "");
        let (into, result) = unpacked(tar);
        result.unwrap();
        assert_eq!(fs::metadata(into.path().join("real/0")).unwrap().nlink(), MAX_DEFERRED_LINKS as u64 + 1);
    }

    #[test]
    fn rejects_link_cycle() {
        let mut tar = Builder::new(Vec::new());
        for (name, target) in [("a", "b"), ("b", "c"), ("c", "a")] {
            add(&mut tar, EntryType::Link, name, target);
        }
        let error = unpacked(tar).1.unwrap_err();
        assert!(error.contains("is in no layer"), "{error}");
    }
}
