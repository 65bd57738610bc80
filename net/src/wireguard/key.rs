//! WireGuard keys. The private key is stored in the format of `wg genkey` and never leaves the node. The kernel derives
//! the public key.

use std::fmt;
use std::fs;
use std::io;
use std::path::Path;
use std::str::FromStr;
use std::time::SystemTime;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use rand::TryRngCore as _;
use rand::rngs::OsRng;

use crate::atomic_file;
use crate::error::NetError;

const LENGTH: usize = 32;

/// A node's public key. Displays in base64, like `wg`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PublicKey([u8; LENGTH]);

/// A private key. It is only ever formatted for the key file.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct PrivateKey([u8; LENGTH]);

/// The node's private key and its creation time.
#[derive(Clone)]
pub(crate) struct Identity {
    pub(crate) key: PrivateKey,
    pub(crate) created_at: SystemTime,
}

impl PublicKey {
    pub(crate) const fn new(bytes: [u8; LENGTH]) -> Self {
        Self(bytes)
    }

    pub(crate) fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

impl fmt::Display for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&STANDARD.encode(self.0))
    }
}

/// The text is not a valid WireGuard key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid WireGuard key: expected 32 bytes in base64")]
pub struct NoKey;

impl FromStr for PublicKey {
    type Err = NoKey;

    fn from_str(text: &str) -> Result<Self, NoKey> {
        decode(text).map(Self).ok_or(NoKey)
    }
}

fn decode(text: &str) -> Option<[u8; LENGTH]> {
    STANDARD.decode(text).ok()?.try_into().ok()
}

impl PrivateKey {
    fn random() -> io::Result<Self> {
        let mut bytes = [0; LENGTH];
        OsRng.try_fill_bytes(&mut bytes).map_err(io::Error::other)?;
        Ok(Self::clamped(bytes))
    }

    /// Clamps the key as the kernel does. An unclamped key would look new at every start and end all sessions.
    fn clamped(mut bytes: [u8; LENGTH]) -> Self {
        bytes[0] &= 0xf8;
        bytes[LENGTH - 1] = (bytes[LENGTH - 1] & 0x7f) | 0x40;
        Self(bytes)
    }

    pub(crate) fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

impl Identity {
    pub(crate) fn generate() -> io::Result<Self> {
        Ok(Self { key: PrivateKey::random()?, created_at: SystemTime::now() })
    }

    /// Loads the key file, or creates it with a new key.
    pub(crate) fn open(path: &Path) -> Result<Self, NetError> {
        let failed = |source| NetError::File { path: path.to_owned(), source };
        let text = match fs::read_to_string(path) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let fresh = Self::generate().map_err(failed)?;
                fresh.save(path)?;
                return Ok(fresh);
            }
            Err(error) => return Err(failed(error)),
        };
        let Some(bytes) = decode(text.trim()) else {
            return Err(failed(io::Error::other(
                "invalid WireGuard key: delete the file, and the node will generate a new key",
            )));
        };
        let created_at = fs::metadata(path).and_then(|about| about.modified()).map_err(failed)?;
        Ok(Self { key: PrivateKey::clamped(bytes), created_at })
    }

    pub(crate) fn save(&self, path: &Path) -> Result<(), NetError> {
        self.write(path).map_err(|source| NetError::File { path: path.to_owned(), source })
    }

    fn write(&self, path: &Path) -> io::Result<()> {
        durable::create_dir_all(path.parent().unwrap_or(path))?;
        atomic_file::replace_durably(path, format!("{}\n", STANDARD.encode(self.key.0)).as_bytes())
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn generates_key_once_with_private_permissions() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("net/wireguard.key");
        let made = Identity::open(&path).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert!(Identity::open(&path).unwrap().key == made.key, "a restart keeps it");
        fs::remove_file(&path).unwrap();
        assert!(Identity::open(&path).unwrap().key != made.key, "without the file there is a new one");
        fs::write(&path, "nonsense\n").unwrap();
        let error = Identity::open(&path).err().unwrap();
        let NetError::File { source, .. } = error else { panic!("{error}") };
        assert!(source.to_string().contains("delete the file"), "{source}");
    }

    #[test]
    fn public_key_round_trips_as_text() {
        let key = PublicKey([200; LENGTH]);
        assert_eq!(key.to_string().parse(), Ok(key));
        for text in ["", "AAAA", "not base64 at all", "yMjIyMjIyMjIyMjIyMjIyMjIyMjIyMjIyMjIyMjIyMjIyMg="] {
            assert_eq!(text.parse::<PublicKey>(), Err(NoKey), "{text}");
        }
    }
}
