//! Creates the key file of a new repository. `rustic_core` has fixed scrypt parameters that need 128 MiB, which would be
//! most of the memory of every command that opens the repository.

use super::backend::from_rustic;
use super::lock;
use anyhow::Context;
use rustic_core::repofile::{KeyFile, MasterKey};

/// scrypt's N and r. They need 32 MiB, like the keys that restic usually creates.
const COST: u32 = 1 << 15;
const BLOCK_SIZE: u32 = 8;
/// scrypt's p. The passes run one after the other, so a guess takes as many operations as one pass over 128 MiB.
const PASSES: u32 = 4;
/// restic accepts no other length.
const SALT_BYTES: usize = 64;

/// Returns a key file with `key`, encrypted with `password`.
pub(super) fn encode(key: &MasterKey, password: &str) -> anyhow::Result<Vec<u8>> {
    let salt = ring::rand::generate(&ring::rand::SystemRandom::new());
    let salt: [u8; SALT_BYTES] = salt.ok().context("the system random number generator failed")?.expose();
    let mut file = KeyFile {
        hostname: None,
        username: None,
        created: None,
        kdf: "scrypt".to_owned(),
        n: COST,
        r: BLOCK_SIZE,
        p: PASSES,
        data: Vec::new(),
        salt: salt.to_vec(),
    };

    // The type of the field `mac` is not exported, so all parts of another key are replaced.
    let mut derived = MasterKey::new();
    (derived.encrypt, derived.mac.k, derived.mac.r) = file.kdf_key(&password).map_err(from_rustic)?.to_keys();

    file.data = lock::encrypt(&derived, &serde_json::to_vec(key)?)?;
    Ok(serde_json::to_vec(&file)?)
}
