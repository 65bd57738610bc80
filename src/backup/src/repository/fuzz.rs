//! The fuzz harness for lock files.

use rustic_core::repofile::MasterKey;

use super::lock::{decode, encrypt};

/// The input must not pass as an encrypted file. As the plain text of one, it must survive a round trip.
pub fn lock_file(input: &[u8]) -> bool {
    let key = MasterKey::new();
    assert!(decode(&key, input).is_err());
    let read = |plain: &[u8]| {
        let lock = decode(&key, &encrypt(&key, plain).expect("encrypt")).ok()?;
        Some(serde_json::to_vec(&lock).expect("encode a lock"))
    };
    let Some(json) = read(input) else { return false };
    assert_eq!(read(&json), Some(json));
    true
}
