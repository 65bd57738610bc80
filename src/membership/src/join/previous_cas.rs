//! The hashes of the cluster's previous CAs. They identify older join tokens as belonging to this cluster, and are
//! never used to verify certificates.

use pki::files::{self, FileError};
use pki::{JoinToken, token};
use std::path::Path;

/// The file next to `ca.crt`, with one hash per line.
const FILE_NAME: &str = "former-ca";

/// Whether the token matches the current CA certificate (DER) or a previous one recorded in `dir`.
pub(crate) fn is_for_this_cluster(token: &JoinToken, ca_der: &[u8], dir: &Path) -> Result<bool, FileError> {
    Ok(token.is_for(ca_der) || is_previous_ca(token.ca_hash(), dir)?)
}

/// Whether this is the hash of a previous CA.
pub fn is_previous_ca(ca_hash: &str, dir: &Path) -> Result<bool, FileError> {
    let former = files::read_if_present(&dir.join(FILE_NAME))?.unwrap_or_default();
    Ok(former.lines().any(|hash| hash == ca_hash))
}

/// Records a CA certificate (DER) as a previous CA.
pub(crate) fn remember(ca_der: &[u8], dir: &Path) -> Result<(), FileError> {
    let path = dir.join(FILE_NAME);
    let (mut known, hash) = (files::read_if_present(&path)?.unwrap_or_default(), token::ca_hash(ca_der));
    if known.lines().any(|known| known == hash) {
        return Ok(());
    }
    known.push_str(&hash);
    known.push('\n');
    files::write_private(&path, known.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_of_a_previous_ca_belongs_to_the_cluster() {
        let dir = std::env::temp_dir().join(format!("rk-former-{}", std::process::id()));
        let token = JoinToken::new(b"former", "node", "secret");
        assert!(!is_for_this_cluster(&token, b"present", &dir).unwrap());
        remember(b"former", &dir).unwrap();
        remember(b"former", &dir).unwrap();
        assert!(is_for_this_cluster(&token, b"present", &dir).unwrap());
        assert_eq!(files::read(&dir.join(FILE_NAME)).unwrap().lines().count(), 1);
        assert!(!is_for_this_cluster(&JoinToken::new(b"other", "node", "secret"), b"present", &dir).unwrap());
        std::fs::remove_dir_all(&dir).unwrap();
    }
}
