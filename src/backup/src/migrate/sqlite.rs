//! A read-only parser for the tables of an SQLite 3 database, including its write-ahead log. See
//! <https://www.sqlite.org/fileformat2.html>. Used by [`super::source`].
//!
//! No page is read twice and the rows of a page must fit into it, so the work is linear in the size of the files.

use anyhow::{Context, bail, ensure};
use std::collections::{BTreeMap, HashMap, HashSet};
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

pub(super) const MAGIC: &[u8] = b"SQLite format 3\0";
const HEADER: usize = 100;
const FRAME_HEADER: usize = 24;
const LOG_HEADER: usize = 32;
/// The magic of a WAL with little-endian checksums. Big-endian adds 1.
const LOG_MAGIC: u32 = 0x377f_0682;
/// Twenty levels hold more than any disk.
const MAX_TREE_DEPTH: usize = 20;
/// API objects are at most 3 MiB.
const MAX_ROW_BYTES: usize = 64 << 20;
/// SQLite's own limit.
const MAX_COLUMNS: usize = 32_767;

#[derive(Debug, Clone, PartialEq)]
pub(super) enum Cell {
    Null,
    Number(i64),
    /// Blobs and text.
    Bytes(Vec<u8>),
}

pub(super) struct Database {
    file: File,
    page_size: usize,
    /// The usable size of a page.
    usable: usize,
    log: Option<Log>,
}

/// The write-ahead log.
struct Log {
    file: File,
    /// The offset of each page's newest version.
    pages: HashMap<u32, u64>,
}

impl Database {
    pub(super) fn open(path: &Path) -> anyhow::Result<Self> {
        let file = File::open(path)?;
        let mut header = [0; HEADER];
        file.read_exact_at(&mut header, 0).context("the file is not an SQLite database")?;
        ensure!(header.starts_with(MAGIC), "the file is not an SQLite database");
        let page_size = match read_u16(&header, 16)? {
            1 => 65536,
            size => usize::from(size),
        };
        ensure!(page_size >= 512 && page_size.is_power_of_two(), "the SQLite header is damaged");
        let usable = page_size - usize::from(header[20]);
        ensure!(usable >= 480, "the SQLite header is damaged");
        // SQLite keeps the log next to the real file, not next to a symbolic link.
        let mut log = std::fs::canonicalize(path)?.into_os_string();
        log.push("-wal");
        let log = match File::open(&log) {
            Ok(file) => Some(Log::read(file, page_size).context("cannot read the write-ahead log")?),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => None,
            Err(error) => return Err(error).context("cannot open the write-ahead log"),
        };
        Ok(Self { file, page_size, usable, log })
    }

    /// Reads a page, and adds it to `visited`.
    fn page(&self, number: u32, visited: &mut HashSet<u32>) -> anyhow::Result<Vec<u8>> {
        ensure!(number > 0, "an SQLite page is missing");
        ensure!(visited.insert(number), "the database is damaged: page {number} is used twice");
        let mut page = vec![0; self.page_size];
        let logged = self.log.as_ref().and_then(|log| Some((&log.file, *log.pages.get(&number)?)));
        let (file, at) = logged.unwrap_or((&self.file, u64::from(number - 1) * self.page_size as u64));
        file.read_exact_at(&mut page, at).with_context(|| format!("page {number} is missing"))?;
        Ok(page)
    }

    /// Visits each row of a table in order, with its rowid and columns.
    pub(super) fn rows(
        &self,
        table: &str,
        each: &mut dyn FnMut(i64, Vec<Cell>) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let (mut root, mut visited) = (None, HashSet::new());
        // Each schema row has the type, name, table and root page.
        self.tree(1, 0, &mut visited, &mut |_, columns| {
            if let [Cell::Bytes(kind), Cell::Bytes(name), _, Cell::Number(page), ..] = &columns[..]
                && kind == b"table"
                && name == table.as_bytes()
            {
                root = u32::try_from(*page).ok();
            }
            Ok(())
        })?;
        let root = root.with_context(|| format!("there is no table {table}"))?;
        self.tree(root, 0, &mut visited, each)
    }

    fn tree(
        &self,
        number: u32,
        depth: usize,
        visited: &mut HashSet<u32>,
        each: &mut dyn FnMut(i64, Vec<Cell>) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        ensure!(depth < MAX_TREE_DEPTH, "the B-tree is too deep");
        let page = self.page(number, visited)?;
        let header = if number == 1 { HEADER } else { 0 };
        let cells = usize::from(read_u16(&page, header + 3)?);
        let (is_leaf, length) = match page[header] {
            0x0d => (true, 8),
            0x05 => (false, 12),
            kind => bail!("page {number} has type {kind}, expected a table page"),
        };
        let mut unused = self.usable;
        for cell in 0..cells {
            let at = usize::from(read_u16(&page, header + length + 2 * cell)?);
            if is_leaf {
                let (row, payload) = self.payload(&page, at, visited)?;
                unused = unused.checked_sub(self.local(payload.len())).context("the rows of a page overlap")?;
                each(row, record(&payload, row)?)?;
            } else {
                self.tree(read_u32(&page, at)?, depth + 1, visited, each)?;
            }
        }
        if is_leaf { Ok(()) } else { self.tree(read_u32(&page, header + 8)?, depth + 1, visited, each) }
    }

    /// A cell's rowid and record, following overflow pages.
    fn payload(&self, page: &[u8], at: usize, visited: &mut HashSet<u32>) -> anyhow::Result<(i64, Vec<u8>)> {
        let (length, at) = read_varint(page, at)?;
        let (row, at) = read_varint(page, at)?;
        let length =
            usize::try_from(length).ok().filter(|length| *length <= MAX_ROW_BYTES).context("a row is damaged")?;
        let here = self.local(length);
        let mut payload = page.get(at..at + here).context("a row is damaged")?.to_vec();
        if here < length {
            let mut next = read_u32(page, at + here)?;
            while payload.len() < length {
                let more = self.page(next, visited)?;
                next = read_u32(&more, 0)?;
                let wanted = (length - payload.len()).min(self.usable - 4);
                payload.extend_from_slice(&more[4..4 + wanted]);
            }
        }
        Ok((row, payload))
    }

    /// Returns how many bytes of a record are stored in its cell and not in overflow pages.
    fn local(&self, length: usize) -> usize {
        let most = self.usable - 35;
        if length <= most {
            return length;
        }
        let least = (self.usable - 12) * 32 / 255 - 23;
        let fitting = least + (length - least) % (self.usable - 4);
        if fitting <= most { fitting } else { least }
    }
}

impl Log {
    /// Indexes the frames up to the last commit. Later frames are uncommitted or stale.
    fn read(file: File, page_size: usize) -> anyhow::Result<Self> {
        let mut header = [0; LOG_HEADER];
        let mut pages = HashMap::new();
        if file.read_exact_at(&mut header, 0).is_err() {
            return Ok(Self { file, pages });
        }
        let magic = read_u32(&header, 0)?;
        ensure!(magic | 1 == LOG_MAGIC | 1, "the write-ahead log is damaged");
        let (is_big, salts) = (magic != LOG_MAGIC, &header[16..24]);
        ensure!(read_u32(&header, 8)? as usize == page_size, "the write-ahead log belongs to another database");
        let mut sum = checksum((0, 0), &header[..24], is_big);
        if sum != (read_u32(&header, 24)?, read_u32(&header, 28)?) {
            return Ok(Self { file, pages });
        }
        let mut open = BTreeMap::new();
        let mut frame = vec![0; FRAME_HEADER + page_size];
        let mut at = LOG_HEADER as u64;
        while file.read_exact_at(&mut frame, at).is_ok() {
            sum = checksum(checksum(sum, &frame[..8], is_big), &frame[FRAME_HEADER..], is_big);
            if frame[8..16] != *salts || sum != (read_u32(&frame, 16)?, read_u32(&frame, 20)?) {
                break;
            }
            open.insert(read_u32(&frame, 0)?, at + FRAME_HEADER as u64);
            if read_u32(&frame, 4)? != 0 {
                pages.extend(std::mem::take(&mut open));
            }
            at += frame.len() as u64;
        }
        Ok(Self { file, pages })
    }
}

pub(super) fn checksum((mut one, mut two): (u32, u32), bytes: &[u8], is_big: bool) -> (u32, u32) {
    let read = |bytes: &[u8]| {
        let bytes = [bytes[0], bytes[1], bytes[2], bytes[3]];
        if is_big { u32::from_be_bytes(bytes) } else { u32::from_le_bytes(bytes) }
    };
    for pair in bytes.chunks_exact(8) {
        one = one.wrapping_add(read(&pair[..4])).wrapping_add(two);
        two = two.wrapping_add(read(&pair[4..])).wrapping_add(one);
    }
    (one, two)
}

fn bytes<const N: usize>(page: &[u8], at: usize) -> anyhow::Result<[u8; N]> {
    let found = page.get(at..at + N).and_then(|bytes| bytes.try_into().ok());
    found.context("a page is damaged")
}

fn read_u16(page: &[u8], at: usize) -> anyhow::Result<u16> {
    bytes(page, at).map(u16::from_be_bytes)
}

fn read_u32(page: &[u8], at: usize) -> anyhow::Result<u32> {
    bytes(page, at).map(u32::from_be_bytes)
}

/// Returns the varint and the offset after it.
fn read_varint(page: &[u8], at: usize) -> anyhow::Result<(i64, usize)> {
    let mut value = 0_i64;
    for index in 0..9 {
        let [byte] = bytes(page, at + index)?;
        if index == 8 {
            return Ok(((value << 8) | i64::from(byte), at + 9));
        }
        value = (value << 7) | i64::from(byte & 0x7f);
        if byte & 0x80 == 0 {
            return Ok((value, at + index + 1));
        }
    }
    bail!("an integer in an SQLite record is damaged")
}

/// The columns of a record. A rowid alias column is not stored.
fn record(payload: &[u8], row: i64) -> anyhow::Result<Vec<Cell>> {
    let (header, mut at) = read_varint(payload, 0)?;
    let header = usize::try_from(header).ok().filter(|end| *end <= payload.len()).context("a row is damaged")?;
    let (mut cells, mut content) = (Vec::new(), header);
    while at < header {
        ensure!(cells.len() < MAX_COLUMNS, "a row has too many columns");
        let (kind, next) = read_varint(payload, at)?;
        at = next;
        let length = match kind {
            0 | 8 | 9 => 0,
            1..=4 => usize::try_from(kind)?,
            5 => 6,
            6 | 7 => 8,
            12.. => usize::try_from((kind - 12) / 2).context("a row is damaged")?,
            _ => bail!("a column has the invalid serial type {kind}"),
        };
        let end = content.checked_add(length).context("a row is damaged")?;
        let stored = payload.get(content..end).context("a row is damaged")?;
        content = end;
        cells.push(match kind {
            0 if cells.is_empty() => Cell::Number(row),
            // Floats are not needed.
            0 | 7 => Cell::Null,
            8 => Cell::Number(0),
            9 => Cell::Number(1),
            1..=6 => Cell::Number(
                stored
                    .iter()
                    .fold(if stored[0] > 0x7f { -1 } else { 0 }, |value, byte| (value << 8) | i64::from(*byte)),
            ),
            _ => Cell::Bytes(stored.to_vec()),
        });
    }
    Ok(cells)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(database: &Path) -> anyhow::Result<Vec<(i64, String, usize)>> {
        let mut found = Vec::new();
        Database::open(database)?.rows("kine", &mut |row, columns| {
            let (Cell::Bytes(name), Cell::Bytes(value)) = (&columns[1], &columns[7]) else { panic!("{columns:?}") };
            assert_eq!(columns[0], Cell::Number(row));
            found.push((row, String::from_utf8(name.clone()).unwrap(), value.len()));
            Ok(())
        })?;
        Ok(found)
    }

    #[test]
    fn reads_rows_in_order_including_the_wal() {
        let fixture = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/migrate/fixtures/kine.db");
        let rows = names(&fixture).unwrap();
        assert_eq!(rows.iter().map(|row| row.0).collect::<Vec<_>>(), (1..=16).collect::<Vec<_>>());
        assert_eq!(rows[0].1, "compact_rev_key");
        // This row is larger than a page.
        assert_eq!(rows[13], (14, "/registry/configmaps/default/big".to_owned(), 3129));
        assert_eq!(rows[15].1, "/registry/configmaps/default/c4");
    }

    #[test]
    fn rejects_damage_and_reads_a_partial_wal() {
        let folder = std::env::temp_dir().join(format!("rk-sqlite-{}", std::process::id()));
        std::fs::create_dir_all(&folder).unwrap();
        let (path, log) = (folder.join("state.db"), folder.join("state.db-wal"));
        let whole = include_bytes!("fixtures/kine.db");
        let mut logged = include_bytes!("fixtures/kine.db-wal").to_vec();
        std::fs::write(&path, whole).unwrap();
        logged.truncate(logged.len() - 1);
        std::fs::write(&log, &logged).unwrap();
        assert_eq!(names(&path).unwrap().len(), 15);
        std::fs::remove_file(&log).unwrap();
        for length in [50, 600, 2000, 5000] {
            std::fs::write(&path, &whole[..length]).unwrap();
            assert!(names(&path).is_err(), "{length}");
        }
        std::fs::write(&path, [0; 4096]).unwrap();
        assert!(format!("{:#}", names(&path).unwrap_err()).contains("not an SQLite database"));
        std::fs::remove_dir_all(&folder).unwrap();
    }

    #[test]
    fn rejects_invalid_serial_types_and_too_many_columns() {
        let minimum = [10, 0xc0, 0x80, 0x80, 0x80, 0x80, 0x80, 0x80, 0x80, 0];
        for payload in [&minimum[..], &[2, 10], &[2, 11]] {
            assert!(record(payload, 1).unwrap_err().to_string().contains("invalid serial type"), "{payload:?}");
        }
        // A header of 65,536 bytes.
        let nulls = [vec![0x84, 0x80, 0], vec![0; 65_533]].concat();
        assert!(record(&nulls, 1).unwrap_err().to_string().contains("too many columns"));
    }

    /// The error for a database with pages of 512 bytes that has these bytes at these offsets.
    fn error(parts: &[(u64, &[u8])]) -> String {
        let file = tempfile::tempfile().unwrap();
        file.set_len(1024).unwrap();
        for (at, bytes) in parts {
            file.write_all_at(bytes, *at).unwrap();
        }
        let database = Database { file, page_size: 512, usable: 512, log: None };
        database.rows("kine", &mut |_, _| Ok(())).unwrap_err().to_string()
    }

    #[test]
    fn rejects_pages_and_rows_that_are_used_twice() {
        let interior = [5, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 2, 0, 200];
        assert!(error(&[(100, &interior), (200, &[0, 0, 0, 2]), (512, &[13])]).contains("page 2 is used twice"));
        let leaf = [13, 0, 0, 0, 2, 0, 0, 0, 0, 200, 0, 200];
        // A row of 16,256 bytes has 39 of them in its cell. Its overflow page refers to itself.
        let next = [0, 0, 0, 2];
        let cycle = error(&[(100, &leaf), (200, &[0xff, 0, 1]), (242, &next), (512, &next)]);
        assert!(cycle.contains("page 2 is used twice"), "{cycle}");
        // Both cells are the same row of 300 bytes.
        assert!(error(&[(100, &leaf), (200, &[0x82, 44, 1, 1])]).contains("overlap"));
    }
}
