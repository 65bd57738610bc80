//! Encrypts the records that servers share, so that reading the datastore or a snapshot does not reveal secrets such as
//! the server token.
//!
//! The cipher is AES-256-GCM. The key is derived with HKDF-SHA256 from a random salt and the CA private key, which is
//! on every server but not in the datastore in plaintext. What concerns a witness is derived from the service
//! account key instead, which does not change when the CA is rotated.

use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::rand::{SecureRandom, SystemRandom};
use ring::{hkdf, hmac};
use rustls_pki_types::PrivatePkcs8KeyDer;
use rustls_pki_types::pem::PemObject;

/// The format version, stored as the first byte.
const FORMAT_VERSION: u8 = 1;
const SALT_LEN: usize = 16;

#[derive(Debug, thiserror::Error)]
pub(crate) enum SealError {
    #[error("cannot parse the cluster CA key")]
    Key,
    #[error("the system random number generator failed")]
    Random,
    #[error("cannot initialize the cipher that protects the cluster's keys and tokens")]
    Cipher,
    #[error("cannot decrypt the record: it is damaged or was not encrypted with this cluster's CA key")]
    Foreign,
}

/// Encrypts and decrypts records of one purpose.
pub(crate) struct Seal {
    ca_key: Vec<u8>,
    purpose: &'static [u8],
}

impl Seal {
    /// `ca_key` is PKCS#8 in PEM. Each `purpose` derives a different key.
    pub(crate) fn new(ca_key: &str, purpose: &'static [u8]) -> Result<Self, SealError> {
        let key = PrivatePkcs8KeyDer::from_pem_slice(ca_key.as_bytes()).map_err(|_| SealError::Key)?;
        Ok(Self::from_secret(key.secret_pkcs8_der(), purpose))
    }

    fn from_secret(secret: &[u8], purpose: &'static [u8]) -> Self {
        Self { ca_key: secret.to_vec(), purpose }
    }

    fn key(&self, salt: &[u8]) -> Result<LessSafeKey, SealError> {
        let secret = hkdf::Salt::new(hkdf::HKDF_SHA256, salt).extract(&self.ca_key);
        let purpose = [self.purpose];
        let key = secret.expand(&purpose, &AES_256_GCM).map_err(|_| SealError::Cipher)?;
        Ok(LessSafeKey::new(UnboundKey::from(key)))
    }

    /// A message authentication code of 128 bits, in hex.
    pub(crate) fn authenticate(&self, message: &[u8]) -> String {
        let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &self.ca_key), &[self.purpose, message].concat());
        tag.as_ref().iter().take(16).flat_map(|byte| format!("{byte:02x}").into_bytes()).map(char::from).collect()
    }

    pub(crate) fn encrypt(&self, content: &[u8]) -> Result<Vec<u8>, SealError> {
        let (salt, nonce) = (random::<SALT_LEN>()?, random::<NONCE_LEN>()?);
        let mut sealed = content.to_vec();
        let key = self.key(&salt)?;
        key.seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::from([FORMAT_VERSION]), &mut sealed)
            .map_err(|_| SealError::Cipher)?;
        Ok([&[FORMAT_VERSION], &salt[..], &nonce, &sealed].concat())
    }

    pub(crate) fn decrypt(&self, sealed: &[u8]) -> Result<Vec<u8>, SealError> {
        let (form, rest) = sealed.split_first().ok_or(SealError::Foreign)?;
        let (salt, rest) = rest.split_at_checked(SALT_LEN).ok_or(SealError::Foreign)?;
        let (nonce, rest) = rest.split_at_checked(NONCE_LEN).ok_or(SealError::Foreign)?;
        let nonce = Nonce::try_assume_unique_for_key(nonce).map_err(|_| SealError::Foreign)?;
        let mut content = rest.to_vec();
        let opened = self.key(salt)?.open_in_place(nonce, Aad::from([*form]), &mut content);
        opened.map(|content| content.to_vec()).map_err(|_| SealError::Foreign)
    }
}

/// Cryptographically secure random bytes.
pub(crate) fn random<const N: usize>() -> Result<[u8; N], SealError> {
    let mut bytes = [0; N];
    SystemRandom::new().fill(&mut bytes).map_err(|_| SealError::Random)?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_same_key_decrypts() {
        let (seal, other) = (Seal::from_secret(b"a key", b"tokens"), Seal::from_secret(b"another", b"tokens"));
        let sealed = seal.encrypt(b"the tokens").unwrap();
        assert!(!sealed.windows(10).any(|part| part == b"the tokens"));
        assert_eq!(seal.decrypt(&sealed).unwrap(), b"the tokens");
        assert!(matches!(other.decrypt(&sealed), Err(SealError::Foreign)));
        assert!(Seal::from_secret(b"a key", b"something else").decrypt(&sealed).is_err());
        assert_ne!(sealed, seal.encrypt(b"the tokens").unwrap());
    }

    #[test]
    fn rejects_modified_or_truncated_data() {
        let seal = Seal::from_secret(b"a key", b"tokens");
        let sealed = seal.encrypt(b"the tokens").unwrap();
        for length in 0..sealed.len() {
            assert!(seal.decrypt(&sealed[..length]).is_err(), "{length}");
        }
        for place in 0..sealed.len() {
            let mut changed = sealed.clone();
            changed[place] ^= 1;
            assert!(seal.decrypt(&changed).is_err(), "{place}");
        }
    }
}
