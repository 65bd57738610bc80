//! Encrypts the offline cache's values, so that only this node can read them, and only under the database key (`path`)
//! where it wrote them. The encryption keys are derived from a secret of the node.

use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hmac;

/// The first byte of a value. A new format gets a new value.
const FORMAT_VERSION: u8 = 1;

pub(super) struct CacheCipher {
    content: LessSafeKey,
    names: hmac::Key,
}

impl CacheCipher {
    /// Returns `None` only if the cipher rejects the key length, which cannot happen.
    pub(super) fn new(secret: &[u8]) -> Option<Self> {
        let secret = hmac::Key::new(hmac::HMAC_SHA256, secret);
        let derived = |purpose: &str| hmac::sign(&secret, purpose.as_bytes());
        let content = UnboundKey::new(&CHACHA20_POLY1305, derived("rk kept objects: content").as_ref()).ok()?;
        let names = hmac::Key::new(hmac::HMAC_SHA256, derived("rk kept objects: names").as_ref());
        Some(Self { content: LessSafeKey::new(content), names })
    }

    /// A part of a database key that reveals nothing about `text`.
    pub(super) fn name(&self, text: &str) -> String {
        let tag = hmac::sign(&self.names, text.as_bytes());
        tag.as_ref().iter().take(16).map(|byte| format!("{byte:02x}")).collect()
    }

    /// Returns `None` if the content is too long for the cipher.
    pub(super) fn encrypt(&self, path: &str, content: &[u8]) -> Option<Vec<u8>> {
        let nonce: [u8; NONCE_LEN] = rand::random();
        let mut sealed = content.to_vec();
        let key = Nonce::assume_unique_for_key(nonce);
        self.content.seal_in_place_append_tag(key, Aad::from(path.as_bytes()), &mut sealed).ok()?;
        Some([[FORMAT_VERSION].as_slice(), nonce.as_slice(), sealed.as_slice()].concat())
    }

    /// Returns `None` if the value is torn, belongs to another node, or was moved from another path.
    pub(super) fn decrypt(&self, path: &str, file: &[u8]) -> Option<Vec<u8>> {
        let (nonce, sealed) = file.strip_prefix(&[FORMAT_VERSION])?.split_first_chunk::<NONCE_LEN>()?;
        let mut sealed = sealed.to_vec();
        let nonce = Nonce::assume_unique_for_key(*nonce);
        let length = self.content.open_in_place(nonce, Aad::from(path.as_bytes()), &mut sealed).ok()?.len();
        sealed.truncate(length);
        Some(sealed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_decrypts_only_intact_at_its_path_with_its_key() {
        let (own, other) = (CacheCipher::new(b"own").unwrap(), CacheCipher::new(b"other").unwrap());
        let file = own.encrypt("a/b", b"password").unwrap();
        assert!(!file.windows(4).any(|part| part == b"pass"));
        assert_eq!(own.decrypt("a/b", &file).unwrap(), b"password");
        assert_eq!(
            CacheCipher::new(b"own").unwrap().decrypt("a/b", &file).unwrap(),
            b"password",
            "after a restart as well"
        );
        assert!(own.decrypt("a/c", &file).is_none());
        assert!(other.decrypt("a/b", &file).is_none());
        for length in 0..file.len() {
            assert!(own.decrypt("a/b", &file[..length]).is_none(), "{length} bytes");
        }
        assert_ne!(own.name("secrets"), other.name("secrets"));
    }
}
