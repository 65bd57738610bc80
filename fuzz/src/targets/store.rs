//! Fuzzes opening a corrupted data directory: it may fail, but must not panic or allocate from an unchecked length.
//!
//! A real data directory is created once; each input overwrites bytes in one of its files.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use storage::{Config, Durability, Op, Store, Txn};
use tempfile::TempDir;

use crate::RUNTIME;

/// Uses small files, so that a mutation is likely to hit data, and takes snapshots early.
fn config(dir: &Path) -> Config {
    Config { segment_bytes: 64 << 10, snapshot_after_bytes: 64 << 10, ..Config::new(dir, 1) }
}

static TEMPLATE: LazyLock<TempDir> = LazyLock::new(|| {
    let directory = tempfile::tempdir().expect("create a temporary directory");
    RUNTIME.block_on(async {
        let store = Store::open(config(directory.path())).await.expect("open a new store");
        for number in 0..200_u32 {
            let key = format!("key-{}", number % 50).into_bytes().into();
            let put = Op::Put { key, value: vec![b'v'; 1024].into(), lease: 0, prev_kv: false };
            let txn =
                Txn { compares: Vec::new(), success: vec![put], failure: Vec::new(), durability: Durability::Synced };
            store.txn(txn).await.expect("put");
        }
        store.shutdown().await;
    });
    directory
});

/// Copies the template; returns its files in a fixed order.
fn copy(from: &Path, to: &Path, files: &mut Vec<PathBuf>) {
    fs::create_dir_all(to).expect("create a directory");
    let mut entries: Vec<_> = fs::read_dir(from).expect("list a directory").flatten().collect();
    entries.sort_by_key(fs::DirEntry::file_name);
    for entry in entries {
        let target = to.join(entry.file_name());
        if entry.path().is_dir() {
            copy(&entry.path(), &target, files);
        } else {
            fs::copy(entry.path(), &target).expect("copy a file");
            files.push(target);
        }
    }
}

pub(super) fn run(input: &[u8]) -> bool {
    let Some((&[which, high, middle, low], bytes)) = input.split_first_chunk::<4>() else { return false };
    let offset = u32::from_be_bytes([0, high, middle, low]);
    let directory = tempfile::tempdir().expect("create a temporary directory");
    let mut files = Vec::new();
    copy(TEMPLATE.path(), directory.path(), &mut files);
    let victim = &files[usize::from(which) % files.len()];
    let mut content = fs::read(victim).expect("read a file");
    let start = offset as usize % (content.len() + 1);
    let end = (start + bytes.len()).min(content.len());
    content[start..end].copy_from_slice(&bytes[..end - start]);
    fs::write(victim, content).expect("write a file");
    RUNTIME.block_on(async {
        let Ok(store) = Store::open(config(directory.path())).await else { return false };
        store.shutdown().await;
        true
    })
}
