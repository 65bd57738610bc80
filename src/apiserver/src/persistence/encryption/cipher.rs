//! Encrypts single values in upstream's formats, byte for byte, so that the store matches upstream's documentation:
//! `k8s:enc:PROVIDER:v1:KEY:`, a random nonce, and the ciphertext.

use aes::{Aes128, Aes192, Aes256};
use bytes::Bytes;
use cbc::{
    Decryptor, Encryptor,
    cipher::{BlockDecryptMut, BlockEncryptMut, KeyIvInit, StreamCipher, block_padding::Pkcs7},
};
use poly1305::{Poly1305, universal_hash::KeyInit};
use ring::{
    aead::{AES_128_GCM, AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey},
    digest,
    rand::{SecureRandom, SystemRandom},
};
use salsa20::XSalsa20;
use serde::de::IgnoredAny;
use thiserror::Error;

/// The prefix of every encrypted value. No plain object starts with it.
pub(crate) const ENCRYPTED_PREFIX: &[u8] = b"k8s:enc:";
const IV_LEN: usize = 16;
const BOX_NONCE_LEN: usize = 24;
const TAG_LEN: usize = 16;

/// A value cannot be encrypted.
#[derive(Debug, Error)]
pub(crate) enum CipherError {
    #[error("cannot get random bytes from the system")]
    Random,
    #[error("the cipher for encryption at rest rejected the value")]
    Refused,
}

/// The encryption providers that use keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CipherKind {
    AesGcm,
    AesCbc,
    Secretbox,
}

impl CipherKind {
    pub(crate) fn name(self) -> &'static str {
        match self {
            CipherKind::AesGcm => "aesgcm",
            CipherKind::AesCbc => "aescbc",
            CipherKind::Secretbox => "secretbox",
        }
    }

    /// The valid key lengths.
    pub(crate) fn lengths(self) -> &'static [usize] {
        match self {
            CipherKind::AesGcm => &[16, 32],
            CipherKind::AesCbc => &[16, 24, 32],
            CipherKind::Secretbox => &[32],
        }
    }
}

enum Cipher {
    Gcm(Box<LessSafeKey>),
    Cbc(Box<[u8]>),
    Secretbox([u8; 32]),
}

/// A named key. It does not implement `Debug` because it is secret.
pub(crate) struct EncryptionKey {
    /// The prefix of the values that it encrypts.
    head: Box<[u8]>,
    cipher: Cipher,
    fingerprint: String,
}

impl EncryptionKey {
    /// `None` if the secret's length is not one of [`CipherKind::lengths`].
    pub(crate) fn new(form: CipherKind, name: &str, secret: &[u8]) -> Option<EncryptionKey> {
        let cipher = match form {
            CipherKind::AesGcm => {
                let algorithm = if secret.len() == 16 { &AES_128_GCM } else { &AES_256_GCM };
                Cipher::Gcm(Box::new(LessSafeKey::new(UnboundKey::new(algorithm, secret).ok()?)))
            }
            CipherKind::AesCbc if form.lengths().contains(&secret.len()) => Cipher::Cbc(secret.into()),
            CipherKind::AesCbc => return None,
            CipherKind::Secretbox => Cipher::Secretbox(secret.try_into().ok()?),
        };
        let head =
            [ENCRYPTED_PREFIX, form.name().as_bytes(), b":v1:", name.as_bytes(), b":"].concat().into_boxed_slice();
        let hash = digest::digest(&digest::SHA256, &[&head, secret].concat());
        let fingerprint = hash.as_ref().iter().take(8).map(|byte| format!("{byte:02x}")).collect();
        Some(EncryptionKey { head, cipher, fingerprint })
    }

    /// The provider name and the key name, as in the configuration.
    pub(crate) fn names(&self) -> (String, String) {
        let text = String::from_utf8_lossy(self.head.strip_prefix(ENCRYPTED_PREFIX).unwrap_or_default());
        let (form, name) = text.split_once(":v1:").unwrap_or_default();
        (form.to_owned(), name.strip_suffix(':').unwrap_or(name).to_owned())
    }

    /// Identifies the key without revealing it.
    pub(crate) fn fingerprint(&self) -> &str {
        &self.fingerprint
    }

    /// Encrypts a value for `store_key`. Only `aesgcm` binds the ciphertext to that key.
    pub(crate) fn encrypt(&self, store_key: &[u8], content: &[u8]) -> Result<Bytes, CipherError> {
        let mut out = Vec::with_capacity(self.head.len() + BOX_NONCE_LEN + content.len() + 2 * TAG_LEN);
        out.extend_from_slice(&self.head);
        match &self.cipher {
            Cipher::Gcm(key) => {
                let nonce: [u8; NONCE_LEN] = random()?;
                out.extend_from_slice(&nonce);
                let begin = out.len();
                out.extend_from_slice(content);
                let nonce = Nonce::assume_unique_for_key(nonce);
                let tag = key.seal_in_place_separate_tag(nonce, Aad::from(store_key), &mut out[begin..]);
                out.extend_from_slice(tag.map_err(|_| CipherError::Refused)?.as_ref());
            }
            Cipher::Cbc(secret) => {
                let iv: [u8; IV_LEN] = random()?;
                out.extend_from_slice(&iv);
                out.extend_from_slice(&cbc_encrypt(secret, &iv, content).ok_or(CipherError::Refused)?);
            }
            Cipher::Secretbox(secret) => {
                let nonce: [u8; BOX_NONCE_LEN] = random()?;
                let mut text = content.to_vec();
                let (mut stream, mac) = secretbox(secret, &nonce);
                stream.apply_keystream(&mut text);
                out.extend_from_slice(&nonce);
                out.extend_from_slice(&mac.compute_unpadded(&text));
                out.extend_from_slice(&text);
            }
        }
        Ok(out.into())
    }

    /// Decrypts a value; `None` if it was not encrypted with this key for this store key.
    pub(crate) fn decrypt(&self, store_key: &[u8], value: &[u8]) -> Option<Bytes> {
        let sealed = value.strip_prefix(&*self.head)?;
        let opened = match &self.cipher {
            Cipher::Gcm(key) => {
                let (nonce, text) = sealed.split_at_checked(NONCE_LEN)?;
                let mut text = text.to_vec();
                let nonce = Nonce::try_assume_unique_for_key(nonce).ok()?;
                let length = key.open_in_place(nonce, Aad::from(store_key), &mut text).ok()?.len();
                text.truncate(length);
                text
            }
            Cipher::Cbc(secret) => {
                let (iv, text) = sealed.split_at_checked(IV_LEN)?;
                // CBC has no authentication tag, so one value in 256 unpads correctly with a wrong key of the same
                // name. The result is then not JSON.
                cbc_decrypt(secret, iv, text).filter(|text| serde_json::from_slice::<IgnoredAny>(text).is_ok())?
            }
            Cipher::Secretbox(secret) => {
                let (nonce, rest) = sealed.split_at_checked(BOX_NONCE_LEN)?;
                let (tag, text) = rest.split_at_checked(TAG_LEN)?;
                let (mut stream, mac) = secretbox(secret, nonce.try_into().ok()?);
                let differing = mac.compute_unpadded(text).iter().zip(tag).fold(0, |sum, (a, b)| sum | (a ^ b));
                if differing != 0 {
                    return None;
                }
                let mut text = text.to_vec();
                stream.apply_keystream(&mut text);
                text
            }
        };
        Some(opened.into())
    }
}

fn random<const N: usize>() -> Result<[u8; N], CipherError> {
    let mut bytes = [0; N];
    SystemRandom::new().fill(&mut bytes).map_err(|_| CipherError::Random)?;
    Ok(bytes)
}

fn cbc_encrypt(secret: &[u8], iv: &[u8], text: &[u8]) -> Option<Vec<u8>> {
    Some(match secret.len() {
        16 => Encryptor::<Aes128>::new_from_slices(secret, iv).ok()?.encrypt_padded_vec_mut::<Pkcs7>(text),
        24 => Encryptor::<Aes192>::new_from_slices(secret, iv).ok()?.encrypt_padded_vec_mut::<Pkcs7>(text),
        _ => Encryptor::<Aes256>::new_from_slices(secret, iv).ok()?.encrypt_padded_vec_mut::<Pkcs7>(text),
    })
}

fn cbc_decrypt(secret: &[u8], iv: &[u8], text: &[u8]) -> Option<Vec<u8>> {
    match secret.len() {
        16 => Decryptor::<Aes128>::new_from_slices(secret, iv).ok()?.decrypt_padded_vec_mut::<Pkcs7>(text),
        24 => Decryptor::<Aes192>::new_from_slices(secret, iv).ok()?.decrypt_padded_vec_mut::<Pkcs7>(text),
        _ => Decryptor::<Aes256>::new_from_slices(secret, iv).ok()?.decrypt_padded_vec_mut::<Pkcs7>(text),
    }
    .ok()
}

/// NaCl's secretbox: the first 32 bytes of the key stream are the Poly1305 key, and the rest encrypts.
fn secretbox(secret: &[u8; 32], nonce: &[u8; BOX_NONCE_LEN]) -> (XSalsa20, Poly1305) {
    let mut stream = XSalsa20::new(secret.into(), nonce.into());
    let mut key = [0; 32];
    stream.apply_keystream(&mut key);
    (stream, Poly1305::new(&key.into()))
}

#[cfg(test)]
mod tests {
    use base64::{Engine, engine::general_purpose::STANDARD};

    use super::*;

    const STORE_KEY: &[u8] = b"/registry/secrets/d/a";

    #[test]
    fn every_cipher_round_trips_and_rejects_other_keys() {
        for form in [CipherKind::AesGcm, CipherKind::AesCbc, CipherKind::Secretbox] {
            for length in form.lengths() {
                let [key, other] = [7, 8].map(|byte| EncryptionKey::new(form, "k", &vec![byte; *length]).unwrap());
                for content in [&b"{}"[..], b"{\"a\":1}", &[b'1'; 4096]] {
                    let value = key.encrypt(STORE_KEY, content).unwrap();
                    assert!(value.starts_with(format!("k8s:enc:{}:v1:k:", form.name()).as_bytes()));
                    assert_eq!(key.decrypt(STORE_KEY, &value).unwrap(), content);
                    assert_ne!(value, key.encrypt(STORE_KEY, content).unwrap(), "a nonce of its own");
                    // Without a tag, decryption may succeed, but not with the original content.
                    assert_ne!(other.decrypt(STORE_KEY, &value).as_deref(), Some(content));
                    for end in 0..value.len().min(60) {
                        assert_ne!(key.decrypt(STORE_KEY, &value[..end]).as_deref(), Some(content));
                    }
                }
            }
            assert!(EncryptionKey::new(form, "k", &[1; 5]).is_none());
        }
    }

    #[test]
    fn other_key_with_the_same_name_decrypts_nothing() {
        let [key, other] = [7, 8].map(|byte| EncryptionKey::new(CipherKind::AesCbc, "k", &[byte; 32]).unwrap());
        for _ in 0..4096 {
            let value = key.encrypt(STORE_KEY, b"{\"a\":1}").unwrap();
            assert!(other.decrypt(STORE_KEY, &value).is_none());
        }
    }

    #[test]
    fn aesgcm_value_is_bound_to_its_store_key() {
        let key = EncryptionKey::new(CipherKind::AesGcm, "k", &[7; 32]).unwrap();
        let value = key.encrypt(STORE_KEY, b"secret").unwrap();
        assert!(key.decrypt(b"/registry/secrets/d/b", &value).is_none());
        for at in 0..value.len() {
            let mut changed = value.to_vec();
            changed[at] ^= 1;
            assert!(key.decrypt(STORE_KEY, &changed).is_none(), "{at}");
        }
    }

    #[test]
    fn decrypts_values_from_other_implementations() {
        // The test vectors were generated with OpenSSL (AES-256-CBC) and libsodium.
        let secret: Vec<u8> = (1..=32).collect();
        let written = [
            (CipherKind::AesCbc, "MjM0NTY3ODk6Ozw9Pj9AQQv1qwOqnthtgsWWIa62KePZuZwafPmYBgpEbUSevjG0"),
            (CipherKind::Secretbox, "ZGVmZ2hpamtsbW5vcHFyc3R1dnd4eXp7yTsjAYZpM5OW159qOcCQ1y90Xu29p34wHNlHKApBVYtd"),
        ];
        for (form, text) in written {
            let value = [format!("k8s:enc:{}:v1:key1:", form.name()).into_bytes(), STANDARD.decode(text).unwrap()];
            let opened = EncryptionKey::new(form, "key1", &secret).unwrap().decrypt(STORE_KEY, &value.concat());
            assert_eq!(opened.as_deref(), Some(&br#"{"kind":"Secret"}"#[..]), "{}", form.name());
        }
    }
}
