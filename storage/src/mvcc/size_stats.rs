//! Counts the live keys and their bytes, in total and per directory. A key's directory is the part before its last `/`,
//! such as `a/b` for `a/b/key`. Directories with the same last component (`b`) are also summed. Keys without a `/` are
//! in "".
//!
//! It is updated whenever a version becomes or stops being the newest. Empty directories are dropped.

use std::collections::HashMap;

use super::{Version, size};

#[derive(Debug, Default)]
pub(super) struct SizeStats {
    pub(super) keys: u64,
    pub(super) bytes: u64,
    dirs: Sums,
    /// By the directory's last component.
    names: Sums,
}

#[derive(Debug, Default)]
struct Sums(HashMap<Box<[u8]>, u64>);

impl Sums {
    fn add(&mut self, of: &[u8], bytes: u64) {
        match self.0.get_mut(of) {
            Some(held) => *held += bytes,
            None => {
                self.0.insert(of.into(), bytes);
            }
        }
    }

    fn remove(&mut self, of: &[u8], bytes: u64) {
        if let Some(held) = self.0.get_mut(of) {
            *held -= bytes;
            if *held == 0 {
                self.0.remove(of);
            }
        }
    }

    fn get(&self, of: &[u8]) -> u64 {
        self.0.get(of).copied().unwrap_or(0)
    }
}

impl SizeStats {
    pub(super) fn add(&mut self, key: &[u8], version: &Version) {
        let bytes = size(key, version);
        self.keys += 1;
        self.bytes += bytes;
        self.dirs.add(directory_of(key), bytes);
        self.names.add(name(directory_of(key)), bytes);
    }

    pub(super) fn remove(&mut self, key: &[u8], version: &Version) {
        let bytes = size(key, version);
        self.keys -= 1;
        self.bytes -= bytes;
        self.dirs.remove(directory_of(key), bytes);
        self.names.remove(name(directory_of(key)), bytes);
    }

    /// Bytes in all directories with this last component.
    pub(super) fn of_name(&self, name: &[u8]) -> u64 {
        self.names.get(name)
    }

    /// Bytes in this directory.
    pub(super) fn of_directory(&self, directory: &[u8]) -> u64 {
        self.dirs.get(directory)
    }
}

fn directory_of(key: &[u8]) -> &[u8] {
    key.iter().rposition(|byte| *byte == b'/').map(|end| &key[..end]).unwrap_or_default()
}

fn name(directory: &[u8]) -> &[u8] {
    directory.rsplit(|byte| *byte == b'/').next().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::mvcc::Stored;

    #[test]
    fn sums_directories_with_the_same_name() {
        let version = |value: &'static str| Version {
            mod_revision: 1,
            create_revision: 1,
            version: 1,
            lease: 0,
            value: Some(Stored::Whole(Bytes::from(value))),
        };
        let mut live = SizeStats::default();
        for key in ["/r/pods/blue/a", "/r/apps/sets/blue/b", "/r/pods/red/a", "plain"] {
            live.add(key.as_bytes(), &version("12345"));
        }
        let held = |live: &SizeStats| ["blue", "red", "", "pods"].map(|name| live.of_name(name.as_bytes()));
        let of_pods =
            |live: &SizeStats| ["/r/pods/blue", "/r/pods"].map(|directory| live.of_directory(directory.as_bytes()));
        assert_eq!(held(&live), [14 + 19 + 10, 13 + 5, 5 + 5, 0]);
        assert_eq!(of_pods(&live), [14 + 5, 0]);
        live.remove(b"/r/pods/red/a", &version("12345"));
        live.remove(b"/r/pods/blue/a", &version("12345"));
        assert_eq!(held(&live), [19 + 5, 0, 10, 0]);
        assert_eq!(of_pods(&live), [0, 0]);
        assert_eq!((live.keys, live.bytes, live.dirs.0.len(), live.names.0.len()), (2, 34, 2, 2));
    }
}
