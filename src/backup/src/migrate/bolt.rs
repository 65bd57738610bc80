//! A read-only parser for etcd's bbolt file (`member/snap/db` or a snapshot). It iterates over the revisions in the
//! bucket `key`. Used by [`super::source`].
//!
//! No page is read twice and the entries of a page must fit into it, so the work is linear in the size of the file.

use anyhow::{Context, bail, ensure};
use std::collections::HashSet;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

const MAGIC: u32 = 0xed0c_daed;
const VERSION: u32 = 2;
const PAGE_HEADER: usize = 16;
/// The length of a meta page without its checksum.
const META: usize = 56;
/// The page size is that of the machine that wrote the file.
const PAGE_SIZES: [u64; 5] = [4096, 8192, 16384, 32768, 65536];
const MAX_TREE_DEPTH: usize = 20;
/// The limit for a page including its overflow pages.
const MAX_PAGE_BYTES: u64 = 64 << 20;
/// The length of a revision key: two numbers and a separator. A tombstone has one more byte.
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
    /// `None` for a deletion.
    pub(super) value: Option<Vec<u8>>,
}

/// Whether the file starts with the bbolt magic number.
pub(super) fn has_magic(head: &[u8]) -> bool {
    read_u32(head, PAGE_HEADER).is_ok_and(|magic| magic == MAGIC)
}

/// A callback for each key and value.
type Visitor<'e> = dyn FnMut(&[u8], &[u8]) -> anyhow::Result<()> + 'e;

impl Database {
    pub(super) fn open(path: &Path) -> anyhow::Result<Self> {
        let file = File::open(path)?;
        // bbolt alternates between two meta pages. Use the newest valid one.
        let places = std::iter::once(0).chain(PAGE_SIZES);
        let newest = places.filter_map(|at| meta(&file, at)).max_by_key(|(written, ..)| *written);
        let (_, page_size, root) = newest.context("the file is not an etcd database, or it is damaged")?;
        ensure!(PAGE_SIZES.contains(&page_size), "unsupported page size in the etcd database");
        Ok(Self { file, page_size, root })
    }

    /// Reads a page with its overflow pages, and adds them to `visited`.
    fn page(&self, number: u64, visited: &mut HashSet<u64>) -> anyhow::Result<Vec<u8>> {
        let at = number.checked_mul(self.page_size).context("a page is damaged")?;
        let missing = || format!("page {number} is missing");
        let mut header = [0; PAGE_HEADER];
        self.file.read_exact_at(&mut header, at).with_context(missing)?;
        let count = u64::from(read_u32(&header, 12)?) + 1;
        let length = count * self.page_size;
        ensure!(length <= MAX_PAGE_BYTES, "page {number} is damaged");
        let mut page = vec![0; usize::try_from(length)?];
        self.file.read_exact_at(&mut page, at).with_context(missing)?;
        for part in number..number + count {
            ensure!(visited.insert(part), "the database is damaged: page {part} is used twice");
        }
        Ok(page)
    }

    /// Visits every revision, oldest first.
    pub(super) fn revisions(&self, each: &mut dyn FnMut(Revision) -> anyhow::Result<()>) -> anyhow::Result<()> {
        let (mut bucket, mut visited) = (None, HashSet::new());
        let root = self.page(self.root, &mut visited)?;
        self.tree(&root, 0, &mut visited, &mut |name, value| {
            if name == b"key" {
                bucket = Some(value.to_vec());
            }
            Ok(())
        })?;
        let bucket = bucket.context("the database has no etcd \"key\" bucket")?;
        // A small bucket is stored inline.
        let top = match read_u64(&bucket, 0)? {
            0 => bucket.get(16..).context("a page is damaged")?.to_vec(),
            page => self.page(page, &mut visited)?,
        };
        self.tree(&top, 0, &mut visited, &mut |revision, value| {
            let (key, value) = key_value(value)?;
            each(Revision { key, value: (revision.len() == REVISION).then_some(value) })
        })
    }

    fn tree(
        &self,
        page: &[u8],
        depth: usize,
        visited: &mut HashSet<u64>,
        each: &mut Visitor<'_>,
    ) -> anyhow::Result<()> {
        ensure!(depth < MAX_TREE_DEPTH, "the B-tree is too deep");
        let (kind, count) = (read_u16(page, 8)?, usize::from(read_u16(page, 10)?));
        let mut unused = page.len();
        for index in 0..count {
            let at = PAGE_HEADER + 16 * index;
            match kind {
                1 => {
                    let child = self.page(read_u64(page, at + 8)?, visited)?;
                    self.tree(&child, depth + 1, visited, each)?;
                }
                2 => {
                    let sizes = [read_u32(page, at + 4)?, read_u32(page, at + 8)?, read_u32(page, at + 12)?];
                    let [place, name, value] = sizes.map(|size| size as usize);
                    let (name_at, value_at) = (at + place, at + place + name);
                    let stored = page.get(name_at..value_at).zip(page.get(value_at..value_at + value));
                    let (name, value) = stored.context("a page is damaged")?;
                    unused = unused.checked_sub(name.len() + value.len()).context("the entries of a page overlap")?;
                    each(name, value)?;
                }
                _ => bail!("a page has type {kind}, expected a branch or leaf page"),
            }
        }
        Ok(())
    }
}

/// Reads a meta page: transaction ID, page size and root page.
fn meta(file: &File, at: u64) -> Option<(u64, u64, u64)> {
    let mut page = [0; PAGE_HEADER + META + 8];
    file.read_exact_at(&mut page, at).ok()?;
    let meta = &page[PAGE_HEADER..];
    let sum = checksum(&meta[..META]);
    let is_whole =
        read_u32(meta, 0).ok()? == MAGIC && read_u32(meta, 4).ok()? == VERSION && read_u64(meta, META).ok()? == sum;
    is_whole.then_some((read_u64(meta, 48).ok()?, u64::from(read_u32(meta, 8).ok()?), read_u64(meta, 16).ok()?))
}

/// FNV-1a.
pub(super) fn checksum(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |sum, byte| (sum ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3))
}

/// Key and value of etcd's `KeyValue`, a protobuf message.
fn key_value(message: &[u8]) -> anyhow::Result<(Vec<u8>, Vec<u8>)> {
    let (mut key, mut value, mut rest) = (Vec::new(), Vec::new(), message);
    while !rest.is_empty() {
        let tag = varint(&mut rest)?;
        let length = varint(&mut rest)?;
        // All other fields are varints.
        if tag & 7 != 2 {
            continue;
        }
        let field = usize::try_from(length).ok().and_then(|length| rest.split_at_checked(length));
        let (field, after) = field.context("an etcd revision is damaged")?;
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
        let (byte, rest) = from.split_first().context("an etcd revision is damaged")?;
        *from = rest;
        value |= u64::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Ok(value);
        }
    }
    bail!("an etcd revision is damaged")
}

fn bytes<const N: usize>(page: &[u8], at: usize) -> anyhow::Result<[u8; N]> {
    let found = page.get(at..at + N).and_then(|bytes| bytes.try_into().ok());
    found.context("a page is damaged")
}

fn read_u16(page: &[u8], at: usize) -> anyhow::Result<u16> {
    bytes(page, at).map(u16::from_le_bytes)
}

fn read_u32(page: &[u8], at: usize) -> anyhow::Result<u32> {
    bytes(page, at).map(u32::from_le_bytes)
}

fn read_u64(page: &[u8], at: usize) -> anyhow::Result<u64> {
    bytes(page, at).map(u64::from_le_bytes)
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// A snapshot from etcd 3.4: its length, then the non-zero runs as offset (hex), repetitions and bytes (hex).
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
    fn reads_revisions_in_order_including_deletions() {
        let path = std::env::temp_dir().join(format!("rk-bolt-{}", std::process::id()));
        let file = snapshot();
        assert!(has_magic(&file));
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

    /// A page of 4096 bytes with `count` copies of one element.
    fn page(kind: u8, count: u8, overflow: u8, element: [u32; 4]) -> Vec<u8> {
        let mut page = vec![0, 0, 0, 0, 0, 0, 0, 0, kind, 0, count, 0, overflow, 0, 0, 0];
        page.extend(element.map(u32::to_le_bytes).concat().repeat(count.into()));
        page.resize(4096, 0);
        page
    }

    /// The error for a database whose root is the first of these pages.
    fn error(pages: &[Vec<u8>]) -> String {
        let file = tempfile::tempfile().unwrap();
        file.write_all_at(&pages.concat(), 0).unwrap();
        Database { file, page_size: 4096, root: 0 }.revisions(&mut |_| Ok(())).unwrap_err().to_string()
    }

    #[test]
    fn rejects_pages_and_entries_that_are_used_twice() {
        // There are 200^10 paths to the leaf.
        let mut pages: Vec<_> = (1..=10).map(|child| page(1, 200, 0, [0, 0, child, 0])).collect();
        pages.push(page(2, 0, 0, [0; 4]));
        assert!(error(&pages).contains("page 10 is used twice"));
        let child_in_overflow = [page(1, 1, 1, [0, 0, 1, 0]), page(2, 0, 0, [0; 4])];
        assert!(error(&child_in_overflow).contains("page 1 is used twice"));
        assert!(error(&[page(2, 2, 0, [0, 32, 1, 3000])]).contains("overlap"));
    }
}
