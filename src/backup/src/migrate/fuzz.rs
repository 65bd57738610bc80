//! Fuzz harnesses for the databases of k3s. They correct the checksums of the input, which a fuzzer cannot guess.

use std::fs;
use std::path::Path;

use super::{bolt, sqlite};

/// Each 128 bytes of input are the start of a page. The revisions must not be larger than the file.
pub fn bolt_file(directory: &Path, input: &[u8]) -> bool {
    let mut file = Vec::new();
    for start in input.chunks(128) {
        file.extend_from_slice(start);
        file.resize(file.len().next_multiple_of(4096), 0);
    }
    for meta in file.chunks_exact_mut(4096).take(2) {
        let sum = bolt::checksum(&meta[16..72]);
        meta[72..80].copy_from_slice(&sum.to_le_bytes());
    }
    let path = directory.join("db");
    fs::write(&path, &file).expect("write the database");
    let Ok(database) = bolt::Database::open(&path) else { return false };
    let mut size = 0;
    let result = database.revisions(&mut |revision| {
        size += revision.key.len() + revision.value.map_or(0, |value| value.len());
        Ok(())
    });
    assert!(size <= file.len());
    result.is_ok()
}

/// The input is a database, and from the log's magic on its write-ahead log. The rows must not be larger than both.
pub fn sqlite_files(directory: &Path, input: &[u8]) -> bool {
    let start = input.windows(3).position(|bytes| bytes == b"\x37\x7f\x06");
    let (database, log) = input.split_at(start.unwrap_or(input.len()));
    let (path, mut log) = (directory.join("db"), log.to_vec());
    write_checksums(&mut log);
    fs::write(&path, database).expect("write the database");
    fs::write(directory.join("db-wal"), log).expect("write the log");
    let Ok(database) = sqlite::Database::open(&path) else { return false };
    let mut size = 0;
    let result = database.rows("kine", &mut |_, columns| {
        for column in columns {
            size += if let sqlite::Cell::Bytes(bytes) = column { bytes.len() } else { 1 };
        }
        Ok(())
    });
    assert!(size <= input.len());
    result.is_ok()
}

fn write_checksums(log: &mut [u8]) {
    let Some((header, frames)) = log.split_first_chunk_mut::<32>() else { return };
    let (is_big, page_size) = (header[3] & 1 == 1, usize::from(u16::from_be_bytes([header[10], header[11]])));
    let encode = |(one, two): (u32, u32)| [one.to_be_bytes(), two.to_be_bytes()].concat();
    let mut sum = sqlite::checksum((0, 0), &header[..24], is_big);
    header[24..].copy_from_slice(&encode(sum));
    for frame in frames.chunks_exact_mut(24 + page_size) {
        sum = sqlite::checksum(sqlite::checksum(sum, &frame[..8], is_big), &frame[24..], is_big);
        frame[16..24].copy_from_slice(&encode(sum));
    }
}
