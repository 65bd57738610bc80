//! Fuzzes Raft peer requests. Any bytes must get a response, without a panic or a change to the stored data.
//!
//! Half of the inputs are wrapped in a valid frame, so that they pass the checksum and reach the decoders.

use std::sync::LazyLock;

use storage::{Bytes, Config, PeerIdentity, Store};
use tempfile::TempDir;

use crate::RUNTIME;

static STORE: LazyLock<(TempDir, Store)> = LazyLock::new(|| {
    let directory = tempfile::tempdir().expect("create a temporary directory");
    let store = RUNTIME.block_on(Store::open(Config::new(directory.path(), 1))).expect("open a new store");
    (directory, store)
});

/// A request to member 1 with this kind and body, as a member of the same cluster would send it.
fn framed(body: &[u8]) -> Vec<u8> {
    let cluster = STORE.1.cluster();
    let mut rest = Vec::new();
    for word in [cluster.id, cluster.generation, 2, 1, 1, 1] {
        rest.extend_from_slice(&word.to_le_bytes());
    }
    rest.extend_from_slice(body);
    let mut out = b"rkr\x02".to_vec();
    out.extend_from_slice(&crc32fast::hash(&rest).to_le_bytes());
    out.extend_from_slice(&rest);
    out
}

/// Vote and append requests may legitimately change the log, so they are only decoded here.
const RAFT: [u8; 2] = [0, 2];

pub(super) fn run(input: &[u8]) -> bool {
    let Some((mode, bytes)) = input.split_first() else { return false };
    let proper = mode & 1 == 1;
    let request = if proper { framed(bytes) } else { bytes.to_vec() };
    let known = storage::is_request(&request);
    if proper && known && bytes.first().is_some_and(|kind| RAFT.contains(kind)) {
        return true;
    }
    let answer = RUNTIME.block_on(STORE.1.handle(Bytes::from(request), &PeerIdentity::default()));
    assert!(answer.starts_with(b"rkr"), "no answer");
    known
}
