//! Fuzzes snapshot archives, which are untrusted input. Any bytes must be described and restored, or rejected, without
//! a panic. The input is also wrapped in a header with a valid checksum, to reach the decoders.

use std::path::Path;
use std::sync::Arc;

use proof::disk::MemoryDisk;
use storage::disk::{Disk, Mode};
use storage::{Config, archive};

fn restore(bytes: &[u8]) {
    let disk = MemoryDisk::new(1);
    let path = Path::new("/archive");
    let file = disk.open(path, Mode::Fresh).expect("create a file");
    file.write_all_at(bytes, 0).expect("write it");
    let config = Config { disk: Arc::new(disk), ..Config::new("/store", 1) };
    drop(archive::restore(&config, path));
}

pub(super) fn run(bytes: &[u8]) -> bool {
    drop(archive::describe_bytes(Path::new("input"), bytes));
    archive::head_bytes(bytes);
    restore(bytes);
    // Also use the input as an archive header with a valid checksum.
    let length = u32::try_from(bytes.len()).unwrap_or(0).to_le_bytes();
    let head = [&b"rksave\0\x01"[..], &length, &crc32fast::hash(bytes).to_le_bytes(), bytes].concat();
    let is_described = archive::describe_bytes(Path::new("input"), &head).is_ok();
    restore(&head);
    is_described
}
