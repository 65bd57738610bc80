//! What the servers share by the store and nobody else may read, such as the join tokens: sealed, because whoever reads the
//! store, or a snapshot of it, must not thereby be let in as a server. AES-256-GCM with a key of HKDF-SHA256 over the CA's
//! private key, which every server has and the store has not, and a random salt.

use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hkdf;
use ring::rand::{SecureRandom, SystemRandom};
use rustls_pki_types::PrivatePkcs8KeyDer;
use rustls_pki_types::pem::PemObject;

/// Form of what follows.
const FORM: u8 = 1;
const SALT_LEN: usize = 16;

#[derive(Debug, thiserror::Error)]
pub(super) enum SealError {
    #[error("the key of the cluster's CA cannot be read")]
    Key,
    #[error("the system has no random numbers")]
    Random,
    #[error("the cipher refuses its key")]
    Cipher,
    #[error("what the store has is not sealed with this cluster's CA key")]
    Foreign,
}

/// What seals and opens.
pub(super) struct Seal {
    ca_key: Vec<u8>,
    purpose: &'static [u8],
}

impl Seal {
    /// `ca_key`: PKCS#8, PEM. What is sealed for one purpose is not opened for another.
    pub(super) fn new(ca_key: &str, purpose: &'static [u8]) -> Result<Self, SealError> {
        let key = PrivatePkcs8KeyDer::from_pem_slice(ca_key.as_bytes()).map_err(|_| SealError::Key)?;
        Ok(Self::of(key.secret_pkcs8_der(), purpose))
    }

    fn of(secret: &[u8], purpose: &'static [u8]) -> Self {
        Self { ca_key: secret.to_vec(), purpose }
    }

    fn key(&self, salt: &[u8]) -> Result<LessSafeKey, SealError> {
        let secret = hkdf::Salt::new(hkdf::HKDF_SHA256, salt).extract(&self.ca_key);
        let purpose = [self.purpose];
        let key = secret.expand(&purpose, &AES_256_GCM).map_err(|_| SealError::Cipher)?;
        Ok(LessSafeKey::new(UnboundKey::from(key)))
    }

    pub(super) fn close(&self, content: &[u8]) -> Result<Vec<u8>, SealError> {
        let (salt, nonce) = (random::<SALT_LEN>()?, random::<NONCE_LEN>()?);
        let mut sealed = content.to_vec();
        let key = self.key(&salt)?;
        key.seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::from([FORM]), &mut sealed)
            .map_err(|_| SealError::Cipher)?;
        Ok([&[FORM], &salt[..], &nonce, &sealed].concat())
    }

    pub(super) fn open(&self, sealed: &[u8]) -> Result<Vec<u8>, SealError> {
        let (form, rest) = sealed.split_first().ok_or(SealError::Foreign)?;
        let (salt, rest) = rest.split_at_checked(SALT_LEN).ok_or(SealError::Foreign)?;
        let (nonce, rest) = rest.split_at_checked(NONCE_LEN).ok_or(SealError::Foreign)?;
        let nonce = Nonce::try_assume_unique_for_key(nonce).map_err(|_| SealError::Foreign)?;
        let mut content = rest.to_vec();
        let opened = self.key(salt)?.open_in_place(nonce, Aad::from([*form]), &mut content);
        opened.map(|content| content.to_vec()).map_err(|_| SealError::Foreign)
    }
}

/// Bytes that nobody can guess.
pub(super) fn random<const N: usize>() -> Result<[u8; N], SealError> {
    let mut bytes = [0; N];
    SystemRandom::new().fill(&mut bytes).map_err(|_| SealError::Random)?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_same_key_opens_what_was_sealed() {
        let (seal, other) = (Seal::of(b"a key", b"tokens"), Seal::of(b"another", b"tokens"));
        let sealed = seal.close(b"the tokens").unwrap();
        assert!(!sealed.windows(10).any(|part| part == b"the tokens"));
        assert_eq!(seal.open(&sealed).unwrap(), b"the tokens");
        assert!(matches!(other.open(&sealed), Err(SealError::Foreign)));
        assert!(Seal::of(b"a key", b"something else").open(&sealed).is_err());
        assert_ne!(sealed, seal.close(b"the tokens").unwrap());
    }

    #[test]
    fn what_was_changed_or_cut_is_not_opened() {
        let seal = Seal::of(b"a key", b"tokens");
        let sealed = seal.close(b"the tokens").unwrap();
        for length in 0..sealed.len() {
            assert!(seal.open(&sealed[..length]).is_err(), "{length}");
        }
        for place in 0..sealed.len() {
            let mut changed = sealed.clone();
            changed[place] ^= 1;
            assert!(seal.open(&changed).is_err(), "{place}");
        }
    }
}
