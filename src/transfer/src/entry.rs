//! The metadata of one file of a volume, and its binary encoding.

use std::ffi::OsString;
use std::fs::Metadata;
use std::io;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::protocol::malformed;

/// The longest path that the kernel accepts.
pub(crate) const MAX_PATH_BYTES: usize = 4095;
/// The limit for all extended attributes of one file.
pub(crate) const MAX_XATTR_BYTES: usize = 256 << 10;

/// A file, directory, link or device in a volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// Relative to the volume. The root directory has the empty path.
    pub path: PathBuf,
    pub kind: Kind,
    /// The permission bits, including setuid, setgid and sticky.
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
    /// 0 unless this is a regular file.
    pub size: u64,
    pub mtime: Time,
    /// Identifies the version of the content. It is not restored.
    pub ctime: Time,
    /// Entries with several links and the same inode, size and mtime are hard links.
    pub inode: u64,
    pub links: u64,
    /// Sorted by name.
    pub xattrs: Vec<(OsString, Vec<u8>)>,
}

/// A file type, with the target of a symbolic link or the number of a device.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Kind {
    Directory,
    File,
    Symlink(PathBuf),
    Fifo,
    Socket,
    CharDevice(u64),
    BlockDevice(u64),
}

/// A time since the Unix epoch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Time {
    pub seconds: i64,
    pub nanos: u32,
}

/// The number of entries in a volume, and the size of its files.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Totals {
    pub entries: u64,
    pub bytes: u64,
}

impl Time {
    pub(crate) fn changed(metadata: &Metadata) -> Time {
        Time { seconds: metadata.ctime(), nanos: metadata.ctime_nsec().try_into().unwrap_or_default() }
    }

    pub(crate) fn modified(metadata: &Metadata) -> Time {
        Time { seconds: metadata.mtime(), nanos: metadata.mtime_nsec().try_into().unwrap_or_default() }
    }
}

impl Entry {
    /// A file name that all hard links to this file have in common.
    pub(crate) fn identity(&self) -> String {
        format!("{}_{}_{}.{}", self.inode, self.size, self.mtime.seconds, self.mtime.nanos)
    }

    pub(crate) fn xattr_bytes(&self) -> usize {
        self.xattrs.iter().map(|(name, value)| name.len() + value.len()).sum()
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        let (kind, device, target): (u64, u64, &[u8]) = match &self.kind {
            Kind::Directory => (0, 0, &[]),
            Kind::File => (1, 0, &[]),
            Kind::Symlink(target) => (2, 0, target.as_os_str().as_bytes()),
            Kind::Fifo => (3, 0, &[]),
            Kind::Socket => (4, 0, &[]),
            Kind::CharDevice(device) => (5, *device, &[]),
            Kind::BlockDevice(device) => (6, *device, &[]),
        };
        put_bytes(out, self.path.as_os_str().as_bytes());
        put_bytes(out, target);
        for number in [kind, device, self.mode.into(), self.uid.into(), self.gid.into(), self.size] {
            put_number(out, number);
        }
        for time in [self.mtime, self.ctime] {
            put_number(out, time.seconds.cast_unsigned());
            put_number(out, time.nanos.into());
        }
        for number in [self.inode, self.links, self.xattrs.len() as u64] {
            put_number(out, number);
        }
        for (name, value) in &self.xattrs {
            put_bytes(out, name.as_bytes());
            put_bytes(out, value);
        }
    }

    /// Decodes the entry at the start of `input`, and advances `input`.
    pub(crate) fn decode(input: &mut &[u8]) -> io::Result<Entry> {
        let path = PathBuf::from(OsString::from_vec(take_bytes(input)?));
        let target = PathBuf::from(OsString::from_vec(take_bytes(input)?));
        let kind = match (take_number(input)?, take_number(input)?) {
            (0, _) => Kind::Directory,
            (1, _) => Kind::File,
            (2, _) => Kind::Symlink(target),
            (3, _) => Kind::Fifo,
            (4, _) => Kind::Socket,
            (5, device) => Kind::CharDevice(device),
            (6, device) => Kind::BlockDevice(device),
            _ => return Err(malformed("unknown file type")),
        };
        let (mode, uid, gid, size) = (take_u32(input)?, take_u32(input)?, take_u32(input)?, take_number(input)?);
        let mut time = || io::Result::Ok(Time { seconds: take_number(input)?.cast_signed(), nanos: take_u32(input)? });
        let (mtime, ctime) = (time()?, time()?);
        let (inode, links, count) = (take_number(input)?, take_number(input)?, take_number(input)?);
        let mut xattrs = Vec::new();
        for _ in 0..count {
            let name = take_bytes(input)?;
            if name.is_empty() {
                return Err(malformed("an extended attribute has no name"));
            }
            xattrs.push((OsString::from_vec(name), take_bytes(input)?));
        }
        Ok(Entry { path, kind, mode, uid, gid, size, mtime, ctime, inode, links, xattrs })
    }
}

/// Appends an unsigned LEB128 number.
pub(crate) fn put_number(out: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        out.push(number.to_le_bytes()[0] | 0x80);
        number >>= 7;
    }
    out.push(number.to_le_bytes()[0]);
}

fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    put_number(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

pub(crate) fn take_number(input: &mut &[u8]) -> io::Result<u64> {
    let mut number = 0;
    for shift in (0..64).step_by(7) {
        let (byte, rest) = input.split_first().ok_or_else(|| malformed("a number is cut off"))?;
        *input = rest;
        number |= u64::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Ok(number);
        }
    }
    Err(malformed("a number is too long"))
}

fn take_u32(input: &mut &[u8]) -> io::Result<u32> {
    u32::try_from(take_number(input)?).map_err(|_| malformed("a number is too large"))
}

fn take_bytes(input: &mut &[u8]) -> io::Result<Vec<u8>> {
    let length = usize::try_from(take_number(input)?).unwrap_or(usize::MAX);
    let (bytes, rest) = input.split_at_checked(length).ok_or_else(|| malformed("a string is cut off"))?;
    *input = rest;
    Ok(bytes.to_vec())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoding_round_trips_and_every_truncation_is_rejected() {
        let entry = Entry {
            path: OsString::from_vec(b"a/\xff\n".to_vec()).into(),
            kind: Kind::Symlink("../x".into()),
            mode: 0o4755,
            uid: u32::MAX,
            gid: 7,
            size: u64::MAX,
            mtime: Time { seconds: -5, nanos: 999_999_999 },
            ctime: Time { seconds: i64::MAX, nanos: 1 },
            inode: 128,
            links: 2,
            xattrs: vec![("user.a".into(), vec![0, 1])],
        };
        let mut bytes = Vec::new();
        entry.encode(&mut bytes);
        assert_eq!(Entry::decode(&mut bytes.as_slice()).unwrap(), entry);
        for length in 0..bytes.len() {
            assert!(Entry::decode(&mut &bytes[..length]).is_err(), "{length}");
        }
    }
}
