//! Signs the library's ACME requests again: with a new nonce for a retry, and with a complete `newAccount` payload. The
//! library cannot register an existing key together with a contact or an external account binding.

use anyhow::{Context, anyhow};
use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use k8s_openapi::api::core::v1::Secret;
use ring::hmac;
use ring::rand::SystemRandom;
use ring::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair};
use serde_json::{Map, Value, json};

/// The credentials that bind an ACME account to an account at the CA (RFC 8555 section 7.3.4).
pub(crate) struct ExternalAccount {
    key_id: String,
    key: hmac::Key,
}

impl ExternalAccount {
    /// Reads the entries `key-id` and `hmac-key`. CAs issue the key in base64url. Padding and standard base64 are
    /// accepted too.
    pub(crate) fn from_secret(secret: &Secret) -> anyhow::Result<Self> {
        let entry = |name: &str| {
            let value = secret.data.as_ref().and_then(|data| data.get(name));
            let text = value.map(|value| String::from_utf8_lossy(&value.0).trim().to_owned());
            text.filter(|text| !text.is_empty()).with_context(|| format!("the Secret has no {name:?} entry"))
        };
        let key = entry("hmac-key")?.trim_end_matches('=').replace('+', "-").replace('/', "_");
        // The decoder's error would show a byte of the key.
        let key = BASE64_URL_SAFE_NO_PAD.decode(key).ok().context("the \"hmac-key\" entry is not base64url")?;
        Ok(Self { key_id: entry("key-id")?, key: hmac::Key::new(hmac::HMAC_SHA256, &key) })
    }

    fn binding(&self, url: &Value, public_key: &Value) -> Value {
        let protected = json!({"alg": "HS256", "kid": self.key_id, "url": url}).to_string();
        let [protected, payload] = [protected, public_key.to_string()].map(|text| BASE64_URL_SAFE_NO_PAD.encode(text));
        let signature = hmac::sign(&self.key, format!("{protected}.{payload}").as_bytes());
        json!({"protected": protected, "payload": payload, "signature": BASE64_URL_SAFE_NO_PAD.encode(signature)})
    }
}

/// What a CA may require to register an account.
#[derive(Default)]
pub(crate) struct Registration {
    pub(crate) email: Option<String>,
    pub(crate) external_account: Option<ExternalAccount>,
}

/// The signed parts of a request body.
pub(super) struct SignedRequest {
    protected: Map<String, Value>,
    /// In base64url.
    payload: String,
}

impl SignedRequest {
    pub(super) fn parse(body: &[u8]) -> anyhow::Result<Self> {
        let body: Value = serde_json::from_slice(body)?;
        let part = |name: &str| body.get(name).and_then(Value::as_str).context("the ACME request is not signed");
        let protected = serde_json::from_slice(&BASE64_URL_SAFE_NO_PAD.decode(part("protected")?)?)?;
        Ok(Self { protected, payload: part("payload")?.to_owned() })
    }

    /// Whether it is a POST-as-GET request, which changes nothing.
    pub(super) fn is_poll(&self) -> bool {
        self.payload.is_empty()
    }

    pub(super) fn set_nonce(&mut self, nonce: &str) {
        self.protected.insert("nonce".to_owned(), nonce.into());
    }
}

pub(super) struct RequestSigner {
    key: EcdsaKeyPair,
    registration: Registration,
}

impl RequestSigner {
    pub(super) fn new(pkcs8: &[u8], registration: Registration) -> anyhow::Result<Self> {
        let key = EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, pkcs8, &SystemRandom::new())
            .map_err(|error| anyhow!("cannot parse the ACME account key: {error}"))?;
        Ok(Self { key, registration })
    }

    /// Sets the payload of a `newAccount` request. Other requests are not changed.
    pub(super) fn complete_registration(&self, request: &mut SignedRequest) -> anyhow::Result<()> {
        // Only `newAccount` carries the public key. All other requests name the account instead.
        let Some(public_key) = request.protected.get("jwk") else { return Ok(()) };
        let contact: Vec<String> = self.registration.email.iter().map(|email| format!("mailto:{email}")).collect();
        let mut payload = json!({"termsOfServiceAgreed": true, "contact": contact});
        if let Some(account) = &self.registration.external_account {
            let url = request.protected.get("url").context("the ACME request has no URL")?;
            payload["externalAccountBinding"] = account.binding(url, public_key);
        }
        request.payload = BASE64_URL_SAFE_NO_PAD.encode(payload.to_string());
        Ok(())
    }

    /// Returns the request body.
    pub(super) fn sign(&self, request: &SignedRequest) -> anyhow::Result<Vec<u8>> {
        let protected = BASE64_URL_SAFE_NO_PAD.encode(serde_json::to_vec(&request.protected)?);
        let signature = self.key.sign(&SystemRandom::new(), format!("{protected}.{}", request.payload).as_bytes());
        let signature = signature.map_err(|error| anyhow!("cannot sign the ACME request: {error}"))?;
        let signature = BASE64_URL_SAFE_NO_PAD.encode(signature);
        Ok(json!({"protected": protected, "payload": request.payload, "signature": signature}).to_string().into_bytes())
    }
}
