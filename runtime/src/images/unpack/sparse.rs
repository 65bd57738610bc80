//! Unpacks sparse files. The tar reader expands the old GNU format with zeroes. With `--format=posix`, GNU tar instead
//! writes a sparse map before the data ("PAX format 1.0" in its manual).

use super::super::archive_limits::DiskBudget;
use super::invalid;
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom, Write};
use tar::Entry;

const KEY: &str = "GNU.sparse.";
/// Per file.
const MAX_SEGMENTS: u64 = 1 << 20;
const BLOCK: u64 = 512;
/// The digits of the largest number plus a newline. This also bounds leading zeroes.
const MAX_NUMBER_BYTES: usize = 21;

/// A sparse file in PAX format 1.0.
pub(super) struct PaxSparseFile {
    pub(super) path: Vec<u8>,
    size: u64,
}

impl PaxSparseFile {
    pub(super) fn from_entry<R: Read>(entry: &mut Entry<'_, R>) -> io::Result<Option<Self>> {
        let Some(extensions) = entry.pax_extensions()? else { return Ok(None) };
        let (mut path, mut size, mut version) = (None, None, None);
        for extension in extensions {
            let extension = extension?;
            match extension.key().ok().and_then(|key| key.strip_prefix(KEY)) {
                Some("name") => path = Some(extension.value_bytes().to_vec()),
                Some("realsize") => size = extension.value().ok().and_then(|value| value.parse().ok()),
                Some("major") => version = extension.value().ok().map(str::to_owned),
                Some("map" | "offset") => {
                    return Err(invalid("it is a sparse file in an obsolete format"));
                }
                _ => {}
            }
        }
        match (version.as_deref(), path, size) {
            (None, ..) => Ok(None),
            (Some("1"), Some(path), Some(size)) => Ok(Some(Self { path, size })),
            _ => Err(invalid("it is a sparse file in an unknown format")),
        }
    }

    /// Returns the bytes that were written.
    pub(super) fn copy(&self, from: &mut impl Read, to: &mut File, budget: &mut DiskBudget) -> io::Result<u64> {
        let mut read = 0;
        let count = number(from, &mut read)?;
        if count > MAX_SEGMENTS {
            return Err(invalid("it is a sparse file with too many segments"));
        }
        let mut parts = Vec::new();
        for _ in 0..count {
            parts.push((number(from, &mut read)?, number(from, &mut read)?));
        }
        io::copy(&mut from.by_ref().take(read.next_multiple_of(BLOCK) - read), &mut io::sink())?;
        let mut written = 0;
        for (offset, length) in parts {
            if offset.checked_add(length).is_none_or(|end| end > self.size) {
                return Err(invalid("a segment of the sparse file lies beyond its end"));
            }
            to.seek(SeekFrom::Start(offset))?;
            written += budget.copy(&mut from.by_ref().take(length), to)?;
        }
        to.set_len(self.size)?;
        Ok(written)
    }
}

/// A decimal number on a line of its own.
fn number(from: &mut impl Read, read: &mut u64) -> io::Result<u64> {
    let bad = || invalid("the sparse file's map is malformed");
    let mut value: u64 = 0;
    for _ in 0..MAX_NUMBER_BYTES {
        let mut byte = [0];
        from.read_exact(&mut byte)?;
        *read += 1;
        match byte[0] {
            b'\n' => return Ok(value),
            digit @ b'0'..=b'9' => {
                let more = value.checked_mul(10).and_then(|value| value.checked_add(u64::from(digit - b'0')));
                value = more.ok_or_else(bad)?;
            }
            _ => return Err(bad()),
        }
    }
    Err(bad())
}

/// Copies `from`, leaving holes for zeroes, which may far exceed the free space.
pub(super) fn copy_with_holes(from: &mut impl Read, to: &mut File, budget: &mut DiskBudget) -> io::Result<u64> {
    let (mut length, mut written) = (0, 0);
    let mut chunk = Vec::with_capacity(64 << 10);
    loop {
        chunk.clear();
        let count = from.by_ref().take(64 << 10).read_to_end(&mut chunk)? as u64;
        if count == 0 {
            to.set_len(length)?;
            return Ok(written);
        }
        length += count;
        if chunk.iter().all(|byte| *byte == 0) {
            budget.skip(count)?;
            to.seek(SeekFrom::Start(length))?;
        } else {
            to.write_all(&chunk)?;
            budget.record_write(count)?;
            written += count;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::MetadataExt;

    #[test]
    fn writes_segments_at_their_offsets() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        let mut budget = DiskBudget::new(dir.path());
        let mut data = b"2\n3\n4\n1000000\n2\n".to_vec();
        data.resize(512, 0);
        data.extend(b"abcdef");
        let listed = PaxSparseFile { path: vec![], size: 1_000_100 };
        let copy = |data: &[u8], budget: &mut DiskBudget| {
            listed.copy(&mut &data[..], &mut File::create(&path).unwrap(), budget)
        };
        assert_eq!(copy(&data, &mut budget).unwrap(), 6);
        let file = std::fs::read(&path).unwrap();
        assert_eq!((file.len(), &file[2..8], &file[999_999..1_000_003]), (1_000_100, &b"\0abcd\0"[..], &b"\0ef\0"[..]));
        for bad in ["1\n1000100\n1\n", "x\n", "9999999999\n", "99999999999999999999999\n", "0000000000000000000000\n"] {
            let mut data = bad.as_bytes().to_vec();
            data.resize(600, 0);
            assert_eq!(copy(&data, &mut budget).unwrap_err().kind(), io::ErrorKind::InvalidData, "{bad:?}");
        }
    }

    #[test]
    fn zeroes_use_no_disk_space() {
        let dir = tempfile::tempdir().unwrap();
        let mut file = File::create(dir.path().join("file")).unwrap();
        let mut data = (&b"begin"[..]).chain(io::repeat(0).take(64 << 20)).chain(&b"end"[..]);
        let written = copy_with_holes(&mut data, &mut file, &mut DiskBudget::new(dir.path())).unwrap();
        let metadata = file.metadata().unwrap();
        assert_eq!(metadata.len(), (64 << 20) + 8);
        assert!(written <= 128 << 10 && metadata.blocks() * 512 < 1 << 20, "{written} {}", metadata.blocks());
    }
}
