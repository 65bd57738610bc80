//! Authorities that this machine's cluster has had: a join token that names one of them is still a token of this cluster. They
//! are trusted for nothing.

use pki::files::{self, FileError};
use pki::{JoinToken, token};
use std::path::Path;

/// One hash a line, beside `ca.crt`.
const NAME: &str = "former-ca";

/// Whether the token is for the cluster that is known by this certificate (DER) now, and had those in `folder` before.
pub(crate) fn is_ours(token: &JoinToken, ca_der: &[u8], folder: &Path) -> Result<bool, FileError> {
    Ok(token.is_for(ca_der) || was(token.ca_hash(), folder)?)
}

/// Whether the cluster was known by the certificate of this hash before.
pub fn was(ca_hash: &str, folder: &Path) -> Result<bool, FileError> {
    let former = files::read_if_present(&folder.join(NAME))?.unwrap_or_default();
    Ok(former.lines().any(|hash| hash == ca_hash))
}

/// Remembers the certificate (DER) by which the cluster was known.
pub(crate) fn remember(ca_der: &[u8], folder: &Path) -> Result<(), FileError> {
    let path = folder.join(NAME);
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
    fn a_token_of_a_former_authority_is_still_the_clusters() {
        let folder = std::env::temp_dir().join(format!("rk-former-{}", std::process::id()));
        let token = JoinToken::new(b"former", "node", "secret");
        assert!(!is_ours(&token, b"present", &folder).unwrap());
        remember(b"former", &folder).unwrap();
        remember(b"former", &folder).unwrap();
        assert!(is_ours(&token, b"present", &folder).unwrap());
        assert_eq!(files::read(&folder.join(NAME)).unwrap().lines().count(), 1);
        assert!(!is_ours(&JoinToken::new(b"other", "node", "secret"), b"present", &folder).unwrap());
        std::fs::remove_dir_all(&folder).unwrap();
    }
}
