//! Protects blobs whose ID names both a directory and a part of a file.
//!
//! Any pod can write a file with the content of a directory's blob. When `rustic_core` prunes, it ignores the type and
//! would delete one of the two as a duplicate. It keeps data files that are dated in the future, so this module sets
//! such a date in the index for as long as a snapshot uses the ID. restic ignores that date.

use super::backend::from_rustic;
use super::session::{Opened, Session};
use super::{lock, read, store};
use jiff::Timestamp;
use rustic_core::repofile::{BlobType, IndexFile, SnapshotFile};
use rustic_core::{BlobId, FileType, WriteBackend};
use std::collections::HashSet;

/// The year 9000.
const PINNED: Timestamp = Timestamp::constant(221_845_392_000, 0);

/// Pins the data files that hold a used ambiguous blob, and unpins all others. Needs the exclusive lock.
pub(super) fn pin(session: &Session, repository: &Opened) -> anyhow::Result<()> {
    let ambiguous = find(repository)?;
    if ambiguous.is_empty() {
        return Ok(());
    }
    let used = used_among(session, &ambiguous)?;
    for file in repository.stream_files::<IndexFile>().map_err(from_rustic)? {
        let (id, mut index) = file.map_err(from_rustic)?;
        let mut is_changed = false;
        for pack in &mut index.packs {
            let is_needed = pack.blobs.iter().any(|blob| used.contains(&blob.id));
            if is_needed != (pack.time == Some(PINNED)) {
                (pack.time, is_changed) = (is_needed.then_some(PINNED), true);
            }
        }
        if is_changed {
            let content = lock::encrypt(&repository.key(), &serde_json::to_vec(&index)?)?;
            let backend = &*session.backend;
            session.written(backend.write_bytes(FileType::Index, &store::id_of(&content), false, content.into()))?;
            session.written(backend.remove(FileType::Index, &id, false))?;
        }
    }
    Ok(())
}

fn find(repository: &Opened) -> anyhow::Result<HashSet<BlobId>> {
    let mut blobs: Vec<(BlobId, bool)> = Vec::new();
    for file in repository.stream_files::<IndexFile>().map_err(from_rustic)? {
        let (_, index) = file.map_err(from_rustic)?;
        blobs.extend(index.packs.iter().flat_map(|pack| &pack.blobs).map(|blob| (blob.id, blob.tpe == BlobType::Tree)));
    }
    blobs.sort_unstable();
    Ok(blobs.windows(2).filter(|pair| pair[0].0 == pair[1].0 && pair[0].1 != pair[1].1).map(|pair| pair[0].0).collect())
}

/// The `candidates` that a snapshot uses, as a directory or in a file.
fn used_among(session: &Session, candidates: &HashSet<BlobId>) -> anyhow::Result<HashSet<BlobId>> {
    let index = session.load_index()?;
    let (mut pending, mut visited, mut used) = (Vec::new(), HashSet::new(), HashSet::new());
    for file in index.stream_files::<SnapshotFile>().map_err(from_rustic)? {
        pending.push(file.map_err(from_rustic)?.1.tree);
    }
    while let Some(tree) = pending.pop() {
        if !visited.insert(tree) {
            continue;
        }
        let nodes = read::tree(&index, tree)?;
        let contents = nodes.iter().flat_map(|node| node.content.iter().flatten()).map(|id| BlobId::from(*id));
        used.extend(contents.chain([BlobId::from(tree)]).filter(|id| candidates.contains(id)));
        pending.extend(nodes.iter().filter_map(|node| node.subtree));
    }
    Ok(used)
}
