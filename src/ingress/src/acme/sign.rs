//! The account's key, and what is signed with it (RFC 7515, RFC 7638): ES256.

use anyhow::anyhow;
use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use ring::rand::SystemRandom;
use ring::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

pub(crate) struct AccountKey(EcdsaKeyPair);

pub(super) fn encode(bytes: impl AsRef<[u8]>) -> String {
    BASE64_URL_SAFE_NO_PAD.encode(bytes)
}

impl AccountKey {
    /// A new one, as it is kept.
    pub(crate) fn generate() -> anyhow::Result<Vec<u8>> {
        let key = EcdsaKeyPair::generate_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, &SystemRandom::new());
        Ok(key.map_err(|_| anyhow!("no key was made"))?.as_ref().to_vec())
    }

    pub(crate) fn read(kept: &[u8]) -> anyhow::Result<Self> {
        let key = EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, kept, &SystemRandom::new());
        key.map(Self).map_err(|error| anyhow!("the account's key cannot be read: {error}"))
    }

    /// Both coordinates of the public key.
    fn point(&self) -> (String, String) {
        // One byte says that they follow.
        let (x, y) = self.0.public_key().as_ref().split_at(33);
        (encode(&x[1..]), encode(y))
    }

    pub(super) fn public(&self) -> Value {
        let (x, y) = self.point();
        json!({"kty": "EC", "crv": "P-256", "x": x, "y": y})
    }

    /// What a host has to answer to show that it is the account's.
    pub(super) fn answer(&self, token: &str) -> String {
        let (x, y) = self.point();
        let thumbprint = Sha256::digest(format!(r#"{{"crv":"P-256","kty":"EC","x":"{x}","y":"{y}"}}"#));
        format!("{token}.{}", encode(thumbprint))
    }

    /// The same, as it shows it in a certificate.
    pub(super) fn digest(&self, token: &str) -> String {
        encode(Sha256::digest(self.answer(token)))
    }

    /// A signed request; one without a payload asks for what is there.
    pub(super) fn sign(&self, protected: &Value, payload: Option<&Value>) -> anyhow::Result<Vec<u8>> {
        let protected = encode(protected.to_string());
        let payload = payload.map(|payload| encode(payload.to_string())).unwrap_or_default();
        let signature = self.0.sign(&SystemRandom::new(), format!("{protected}.{payload}").as_bytes());
        let signature = encode(signature.map_err(|_| anyhow!("the request was not signed"))?);
        Ok(serde_json::to_vec(&json!({"protected": protected, "payload": payload, "signature": signature}))?)
    }
}
