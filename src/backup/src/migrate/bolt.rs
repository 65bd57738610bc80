//! Reads the keys of an etcd database file, `member/snap/db` or a snapshot: a tree of pages as bbolt has them, and in its bucket
//! `key` each revision of each key. Nothing is written. Called by [`super::source`].

use anyhow::{Context, bail, ensure};
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

const MAGIC: u32 = 0xed0c_daed;
const VERSION: u32 = 2;
const PAGE_HEADER: usize = 16;
/// Up to its own checksum.
const META: usize = 56;
/// Pages are as large as those of the machine that made the file.
const PAGE_SIZES: [u64; 5] = [4096, 8192, 16384, 32768, 65536];
const DEEPEST: usize = 20;
/// The longest run of pages that is read at once.
const LONGEST: u64 = 64 << 20;
/// A revision's key: two numbers and a line between them; one more letter if it removed the key.
const REVISION: usize = 17;

pub(super) struct Database {
    file: File,
    page_size: u64,
    root: u64,
}

/// One revision of a key.
#[derive(Debug, PartialEq)]
pub(super) struct Revision {
    pub(super) key: Vec<u8>,
    /// None: the key was removed.
    pub(super) value: Option<Vec<u8>>,
}

/// Whether the file begins as such a database does.
pub(super) fn is_one(head: &[u8]) -> bool {
    double(head, PAGE_HEADER).is_ok_and(|magic| magic == MAGIC)
}

/// Is given each key with its value.
type Each<'e> = dyn FnMut(&[u8], &[u8]) -> anyhow::Result<()> + 'e;

impl Database {
    pub(super) fn open(path: &Path) -> anyhow::Result<Self> {
        let file = File::open(path)?;
        // There are two descriptions of the file, written in turn: the newer one of those that are whole counts.
        let places = std::iter::once(0).chain(PAGE_SIZES);
        let newest = places.filter_map(|at| meta(&file, at)).max_by_key(|(written, ..)| *written);
        let (_, page_size, root) = newest.context("it is no database of etcd's, or it is damaged")?;
        ensure!(PAGE_SIZES.contains(&page_size), "its pages have a strange size");
        Ok(Self { file, page_size, root })
    }

    fn page(&self, number: u64) -> anyhow::Result<Vec<u8>> {
        let at = number.checked_mul(self.page_size).context("a page is damaged")?;
        let missing = || format!("page {number} is missing");
        let mut header = [0; PAGE_HEADER];
        self.file.read_exact_at(&mut header, at).with_context(missing)?;
        let length = (u64::from(double(&header, 12)?) + 1) * self.page_size;
        ensure!(length <= LONGEST, "page {number} is damaged");
        let mut page = vec![0; usize::try_from(length)?];
        self.file.read_exact_at(&mut page, at).with_context(missing)?;
        Ok(page)
    }

    /// Shows every revision, from the oldest that is kept to the newest.
    pub(super) fn revisions(&self, each: &mut dyn FnMut(Revision) -> anyhow::Result<()>) -> anyhow::Result<()> {
        let mut bucket = None;
        self.tree(&self.page(self.root)?, 0, &mut |name, value| {
            if name == b"key" {
                bucket = Some(value.to_vec());
            }
            Ok(())
        })?;
        let bucket = bucket.context("it has no keys of etcd's")?;
        // A small bucket lies within its parent.
        let top = match quad(&bucket, 0)? {
            0 => bucket.get(16..).context("a page is damaged")?.to_vec(),
            page => self.page(page)?,
        };
        self.tree(&top, 0, &mut |revision, value| {
            let (key, value) = key_value(value)?;
            each(Revision { key, value: (revision.len() == REVISION).then_some(value) })
        })
    }

    fn tree(&self, page: &[u8], depth: usize, each: &mut Each<'_>) -> anyhow::Result<()> {
        ensure!(depth < DEEPEST, "a tree of pages goes in circles");
        let (kind, count) = (half(page, 8)?, usize::from(half(page, 10)?));
        for index in 0..count {
            let at = PAGE_HEADER + 16 * index;
            match kind {
                1 => self.tree(&self.page(quad(page, at + 8)?)?, depth + 1, each)?,
                2 => {
                    let sizes = [double(page, at + 4)?, double(page, at + 8)?, double(page, at + 12)?];
                    let [place, name, value] = sizes.map(|size| size as usize);
                    let (name_at, value_at) = (at + place, at + place + name);
                    let stored = page.get(name_at..value_at).zip(page.get(value_at..value_at + value));
                    let (name, value) = stored.context("a page is damaged")?;
                    each(name, value)?;
                }
                _ => bail!("a page is of kind {kind}, not of a tree"),
            }
        }
        Ok(())
    }
}

/// A description of the file: when it was written, the size of pages, and the first one.
fn meta(file: &File, at: u64) -> Option<(u64, u64, u64)> {
    let mut page = [0; PAGE_HEADER + META + 8];
    file.read_exact_at(&mut page, at).ok()?;
    let meta = &page[PAGE_HEADER..];
    let sum = meta[..META]
        .iter()
        .fold(0xcbf2_9ce4_8422_2325_u64, |sum, byte| (sum ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3));
    let is_whole = double(meta, 0).ok()? == MAGIC && double(meta, 4).ok()? == VERSION && quad(meta, META).ok()? == sum;
    is_whole.then_some((quad(meta, 48).ok()?, u64::from(double(meta, 8).ok()?), quad(meta, 16).ok()?))
}

/// Key and value of etcd's `KeyValue`, a protobuf message.
fn key_value(message: &[u8]) -> anyhow::Result<(Vec<u8>, Vec<u8>)> {
    let (mut key, mut value, mut rest) = (Vec::new(), Vec::new(), message);
    while !rest.is_empty() {
        let tag = varint(&mut rest)?;
        let length = varint(&mut rest)?;
        // All other fields are numbers.
        if tag & 7 != 2 {
            continue;
        }
        let field = usize::try_from(length).ok().and_then(|length| rest.split_at_checked(length));
        let (field, after) = field.context("a revision is damaged")?;
        match tag >> 3 {
            1 => key = field.to_vec(),
            5 => value = field.to_vec(),
            _ => {}
        }
        rest = after;
    }
    Ok((key, value))
}

fn varint(from: &mut &[u8]) -> anyhow::Result<u64> {
    let mut value = 0;
    for shift in (0..64).step_by(7) {
        let (byte, rest) = from.split_first().context("a revision is damaged")?;
        *from = rest;
        value |= u64::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Ok(value);
        }
    }
    bail!("a revision is damaged")
}

fn bytes<const N: usize>(page: &[u8], at: usize) -> anyhow::Result<[u8; N]> {
    let found = page.get(at..at + N).and_then(|bytes| bytes.try_into().ok());
    found.context("a page is damaged")
}

fn half(page: &[u8], at: usize) -> anyhow::Result<u16> {
    bytes(page, at).map(u16::from_le_bytes)
}

fn double(page: &[u8], at: usize) -> anyhow::Result<u32> {
    bytes(page, at).map(u32::from_le_bytes)
}

fn quad(page: &[u8], at: usize) -> anyhow::Result<u64> {
    bytes(page, at).map(u64::from_le_bytes)
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// A snapshot that etcd 3.4 made: its length, and then what is not empty as place, repetitions and bytes, all in hex but the
    /// second.
    pub(in crate::migrate) fn snapshot() -> Vec<u8> {
        let mut lines = include_str!("fixtures/etcd.txt").lines();
        let place = |text: &str| usize::from_str_radix(text, 16).unwrap();
        let mut file = vec![0; place(lines.next().unwrap())];
        for line in lines {
            let parts: Vec<&str> = line.split(' ').collect();
            let bytes = parts[2].as_bytes().chunks(2).map(|pair| std::str::from_utf8(pair).unwrap());
            let bytes: Vec<u8> = bytes.map(|pair| u8::from_str_radix(pair, 16).unwrap()).collect();
            let bytes = bytes.repeat(parts[1].parse().unwrap());
            let at = place(parts[0]);
            file[at..at + bytes.len()].copy_from_slice(&bytes);
        }
        file
    }

    #[test]
    fn revisions_come_in_order_and_removals_among_them() {
        let path = std::env::temp_dir().join(format!("rk-bolt-{}", std::process::id()));
        let file = snapshot();
        assert!(is_one(&file));
        std::fs::write(&path, &file).unwrap();
        let mut found = Vec::new();
        let mut take = |revision: Revision| {
            let name = String::from_utf8(revision.key).unwrap().rsplit('/').next().unwrap_or_default().to_owned();
            found.push((name, revision.value.map(|value| value.len())));
            Ok(())
        };
        Database::open(&path).unwrap().revisions(&mut take).unwrap();
        let expected = [("a", Some(103)), ("b", Some(4)), ("b", None), ("a", Some(103)), ("big", Some(6000))];
        assert_eq!(found, expected.map(|(name, length)| (name.to_owned(), length)));
        std::fs::write(&path, &file[..20000]).unwrap();
        assert!(Database::open(&path).and_then(|cut| cut.revisions(&mut |_| Ok(()))).is_err());
        std::fs::write(&path, [7; 9000]).unwrap();
        assert!(Database::open(&path).is_err());
        std::fs::remove_file(&path).unwrap();
    }
}
