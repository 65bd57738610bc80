//! The X25519 key pair from which a node derives one HMAC key for each peer. The private key never leaves the node.

use std::io::{self, ErrorKind};
use std::path::Path;

use rand::TryRngCore as _;
use rand::rngs::OsRng;
use ring::hkdf::{HKDF_SHA256, Salt};
use ring::hmac;
use x25519_dalek::StaticSecret;

use super::message::NodeId;
use crate::atomic_file;
use crate::error::NetError;

const SALT: &[u8] = b"rk peer probes v1";

/// A node's private key for probes.
#[derive(Clone)]
pub struct ProbeKey(StaticSecret);

impl ProbeKey {
    /// Loads the key file. If it is missing or damaged, creates it with a new key.
    pub fn open(path: &Path) -> Result<Self, NetError> {
        let bytes = match std::fs::read(path).map(<[u8; 32]>::try_from) {
            Ok(Ok(bytes)) => Ok(bytes),
            Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
            _ => create(path),
        };
        bytes.map(|bytes| Self(bytes.into())).map_err(|source| NetError::File { path: path.to_owned(), source })
    }

    pub fn public_key(&self) -> [u8; 32] {
        x25519_dalek::PublicKey::from(&self.0).to_bytes()
    }

    /// The key that only these two nodes know. It depends on their names, so copying another node's public key gains
    /// nothing. `None` if the public key is a low-order point, with which everyone could compute the result.
    pub(super) fn shared_key(&self, own: NodeId, peer: NodeId, public_key: [u8; 32]) -> Option<hmac::Key> {
        self.expand(own, peer, public_key, b"")
    }

    fn expand(&self, own: NodeId, peer: NodeId, public_key: [u8; 32], label: &[u8]) -> Option<hmac::Key> {
        let secret = Some(self.0.diffie_hellman(&public_key.into())).filter(|secret| secret.was_contributory())?;
        let (low, high) = (own.min(peer).0.to_be_bytes(), own.max(peer).0.to_be_bytes());
        let material = Salt::new(HKDF_SHA256, SALT).extract(secret.as_bytes());
        material.expand(&[&low, &high, label], hmac::HMAC_SHA256).ok().map(hmac::Key::from)
    }

    /// A secret for another protocol between the two nodes, in hexadecimal. It reveals neither the key for probes nor the
    /// secret for another `purpose`.
    #[doc(hidden)]
    pub fn derive_secret(&self, own: &str, peer: &super::ProbeTarget, purpose: &str) -> Option<String> {
        let key = self.expand(NodeId::from_name(own), NodeId::from_name(&peer.name), peer.public_key, b"secrets")?;
        Some(hmac::sign(&key, purpose.as_bytes()).as_ref()[..24].iter().map(|byte| format!("{byte:02x}")).collect())
    }
}

fn create(path: &Path) -> io::Result<[u8; 32]> {
    let mut bytes = [0; 32];
    OsRng.try_fill_bytes(&mut bytes).map_err(io::Error::other)?;
    durable::create_dir_all(path.parent().unwrap_or(path))?;
    atomic_file::replace_durably(path, &bytes)?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn key_is_private_survives_a_restart_and_is_replaced_if_damaged() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("net/probe.key");
        let first = ProbeKey::open(&path).unwrap().public_key();
        assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(ProbeKey::open(&path).unwrap().public_key(), first);
        std::fs::write(&path, "short").unwrap();
        assert_ne!(ProbeKey::open(&path).unwrap().public_key(), first);
    }

    #[test]
    fn only_the_two_nodes_derive_their_shared_key() {
        let [a, b, c] = [1_u8, 2, 3].map(|n| (ProbeKey([n; 32].into()), NodeId(n.into())));
        let tag = |key: &ProbeKey, own, peer, public: &ProbeKey| {
            hmac::sign(&key.shared_key(own, peer, public.public_key()).unwrap(), b"").as_ref().to_vec()
        };
        let between_a_and_b = tag(&a.0, a.1, b.1, &b.0);
        assert_eq!(tag(&b.0, b.1, a.1, &a.0), between_a_and_b);
        assert_ne!(tag(&c.0, b.1, a.1, &a.0), between_a_and_b, "c uses the name of b");
        assert_ne!(tag(&a.0, a.1, c.1, &b.0), between_a_and_b, "c publishes the key of b");
        assert!(a.0.shared_key(a.1, b.1, [0; 32]).is_none());
    }
}
