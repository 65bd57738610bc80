//! Verifies third-party JWTs (RFC 7515, compact form) against a key set (RFC 7517). Only asymmetric algorithms are
//! accepted: anyone could forge a token for `none`, or for an HMAC that uses the public key as its secret. No I/O.

use std::fmt;

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD as B64};
use ring::{
    rsa::PublicKeyComponents,
    signature::{self, EcdsaVerificationAlgorithm, RsaParameters, UnparsedPublicKey},
};
use serde::Deserialize;
use thiserror::Error;

/// Why signature verification failed.
#[derive(Debug, Error, PartialEq, Eq)]
pub(crate) enum JwsError {
    #[error("malformed token")]
    Malformed,
    #[error("the signing algorithm {0} is not allowed")]
    Algorithm(String),
    #[error("the token was not signed by any of the issuer's keys")]
    Key,
}

/// A JWT signing algorithm (RFC 7518).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Algorithm {
    /// RSA, PKCS #1.
    Rs256,
    /// RSA, PKCS #1.
    Rs384,
    /// RSA, PKCS #1.
    Rs512,
    /// RSA, PSS.
    Ps256,
    /// RSA, PSS.
    Ps384,
    /// RSA, PSS.
    Ps512,
    /// ECDSA on P-256.
    Es256,
    /// ECDSA on P-384.
    Es384,
}

impl Algorithm {
    /// All supported algorithms.
    pub const ALL: [Algorithm; 8] = [
        Algorithm::Rs256,
        Algorithm::Rs384,
        Algorithm::Rs512,
        Algorithm::Ps256,
        Algorithm::Ps384,
        Algorithm::Ps512,
        Algorithm::Es256,
        Algorithm::Es384,
    ];

    /// Looks up an algorithm by its JWA name, such as `RS256`.
    pub fn named(name: &str) -> Option<Algorithm> {
        Algorithm::ALL.into_iter().find(|algorithm| algorithm.name() == name)
    }

    fn name(self) -> &'static str {
        match self {
            Algorithm::Rs256 => "RS256",
            Algorithm::Rs384 => "RS384",
            Algorithm::Rs512 => "RS512",
            Algorithm::Ps256 => "PS256",
            Algorithm::Ps384 => "PS384",
            Algorithm::Ps512 => "PS512",
            Algorithm::Es256 => "ES256",
            Algorithm::Es384 => "ES384",
        }
    }

    fn scheme(self) -> Scheme {
        match self {
            Algorithm::Rs256 => Scheme::Rsa(&signature::RSA_PKCS1_2048_8192_SHA256),
            Algorithm::Rs384 => Scheme::Rsa(&signature::RSA_PKCS1_2048_8192_SHA384),
            Algorithm::Rs512 => Scheme::Rsa(&signature::RSA_PKCS1_2048_8192_SHA512),
            Algorithm::Ps256 => Scheme::Rsa(&signature::RSA_PSS_2048_8192_SHA256),
            Algorithm::Ps384 => Scheme::Rsa(&signature::RSA_PSS_2048_8192_SHA384),
            Algorithm::Ps512 => Scheme::Rsa(&signature::RSA_PSS_2048_8192_SHA512),
            Algorithm::Es256 => Scheme::Ec("P-256", &signature::ECDSA_P256_SHA256_FIXED),
            Algorithm::Es384 => Scheme::Ec("P-384", &signature::ECDSA_P384_SHA384_FIXED),
        }
    }
}

impl fmt::Display for Algorithm {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

enum Scheme {
    Rsa(&'static RsaParameters),
    Ec(&'static str, &'static EcdsaVerificationAlgorithm),
}

/// A parsed token. Its contents are untrusted until [`KeySet::verify`] succeeds.
pub(crate) struct Jws<'t> {
    algorithm: String,
    key: String,
    signed: &'t [u8],
    signature: Vec<u8>,
    pub(crate) payload: Vec<u8>,
}

#[derive(Deserialize)]
struct Header {
    alg: String,
    #[serde(default)]
    kid: String,
    /// Critical extensions. None is supported.
    crit: Option<serde_json::Value>,
}

impl<'t> Jws<'t> {
    pub(crate) fn parse(token: &'t str) -> Result<Jws<'t>, JwsError> {
        let (signed, signature) = token.rsplit_once('.').ok_or(JwsError::Malformed)?;
        let (header, payload) = signed.split_once('.').ok_or(JwsError::Malformed)?;
        let decode = |part: &str| B64.decode(part).map_err(|_| JwsError::Malformed);
        let header: Header = serde_json::from_slice(&decode(header)?).map_err(|_| JwsError::Malformed)?;
        if header.crit.is_some() {
            return Err(JwsError::Malformed);
        }
        Ok(Jws {
            algorithm: header.alg,
            key: header.kid,
            signed: signed.as_bytes(),
            signature: decode(signature)?,
            payload: decode(payload)?,
        })
    }

    /// The token's algorithm, if it is allowed.
    pub(crate) fn algorithm(&self, allowed: &[Algorithm]) -> Result<Algorithm, JwsError> {
        let named = Algorithm::named(&self.algorithm).filter(|algorithm| allowed.contains(algorithm));
        named.ok_or_else(|| JwsError::Algorithm(self.algorithm.chars().take(16).collect()))
    }
}

/// The public keys of an issuer.
pub(crate) struct KeySet(Vec<Key>);

#[derive(Deserialize, Default)]
#[serde(default)]
struct Key {
    kty: String,
    kid: String,
    #[serde(rename = "use")]
    purpose: String,
    crv: String,
    n: String,
    e: String,
    x: String,
    y: String,
}

impl KeySet {
    /// Parses the signing keys of a JWKS document. Unknown keys are ignored, as RFC 7517 requires.
    pub(crate) fn parse(document: &[u8]) -> Result<KeySet, serde_json::Error> {
        #[derive(Deserialize)]
        struct Document {
            keys: Vec<serde_json::Value>,
        }
        let document: Document = serde_json::from_slice(document)?;
        let keys = document.keys.into_iter().filter_map(|key| serde_json::from_value(key).ok());
        Ok(KeySet(keys.filter(|key: &Key| matches!(key.purpose.as_str(), "" | "sig")).collect()))
    }

    /// Verifies the signature with the key that the token names, or with any key if it names none.
    pub(crate) fn verify(&self, token: &Jws<'_>, algorithm: Algorithm) -> Result<(), JwsError> {
        let mut candidates = self.0.iter().filter(|key| token.key.is_empty() || key.kid == token.key);
        let signed = candidates.any(|key| key.has_signed(token, algorithm).is_some());
        if signed { Ok(()) } else { Err(JwsError::Key) }
    }
}

impl Key {
    fn has_signed(&self, token: &Jws<'_>, algorithm: Algorithm) -> Option<()> {
        match algorithm.scheme() {
            Scheme::Rsa(parameters) if self.kty == "RSA" => {
                let (n, e) = (number(&self.n)?, number(&self.e)?);
                PublicKeyComponents { n, e }.verify(parameters, token.signed, &token.signature).ok()
            }
            Scheme::Ec(curve, verification) if self.kty == "EC" && self.crv == curve => {
                // An uncompressed point.
                let point = [vec![4], B64.decode(&self.x).ok()?, B64.decode(&self.y).ok()?].concat();
                UnparsedPublicKey::new(verification, point).verify(token.signed, &token.signature).ok()
            }
            _ => None,
        }
    }
}

/// Decodes a big-endian integer. Some issuers add leading zeros, which ring rejects.
fn number(text: &str) -> Option<Vec<u8>> {
    let bytes = B64.decode(text.trim_end_matches('=')).ok()?;
    let zeros = bytes.iter().take_while(|byte| **byte == 0).count();
    Some(bytes[zeros..].to_vec())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::access::authn::jwt::{SigningKey, tests::test_key};

    fn keys(of: &SigningKey) -> KeySet {
        KeySet::parse(of.jwks().to_string().as_bytes()).unwrap()
    }

    fn check(keys: &KeySet, token: &str) -> Result<Value, JwsError> {
        let token = Jws::parse(token)?;
        keys.verify(&token, token.algorithm(&Algorithm::ALL)?)?;
        serde_json::from_slice(&token.payload).map_err(|_| JwsError::Malformed)
    }

    #[test]
    fn accepts_only_the_issuers_signature() {
        let own = SigningKey::from_pkcs8(&test_key()).unwrap();
        let other = SigningKey::from_pkcs8(&test_key()).unwrap();
        let token = own.sign(&json!({"sub": "me"})).unwrap();
        assert_eq!(check(&keys(&own), &token).unwrap()["sub"], "me");
        assert_eq!(check(&keys(&other), &token), Err(JwsError::Key));
        let mut parts: Vec<&str> = token.split('.').collect();
        let payload = B64.encode(r#"{"sub":"you"}"#);
        parts[1] = &payload;
        assert_eq!(check(&keys(&own), &parts.join(".")), Err(JwsError::Key));
    }

    #[test]
    fn rejects_none_and_hmac_algorithms() {
        let keys = keys(&SigningKey::from_pkcs8(&test_key()).unwrap());
        for name in ["none", "None", "HS256", "ES512", ""] {
            let header = B64.encode(json!({ "alg": name }).to_string());
            let token = format!("{header}.{}.", B64.encode("{}"));
            assert_eq!(check(&keys, &token), Err(JwsError::Algorithm(name.into())), "{name}");
        }
        assert_eq!(check(&keys, "a.b"), Err(JwsError::Malformed));
        assert_eq!(check(&keys, "opaque"), Err(JwsError::Malformed));
    }

    #[test]
    fn rejects_algorithm_that_is_not_allowed() {
        let key = SigningKey::from_pkcs8(&test_key()).unwrap();
        let token = key.sign(&json!({})).unwrap();
        let token = Jws::parse(&token).unwrap();
        assert_eq!(token.algorithm(&[Algorithm::Rs256]), Err(JwsError::Algorithm("ES256".into())));
    }

    #[test]
    fn ignores_leading_zeros_in_key_parameters() {
        assert_eq!(number("AAEAAQ"), Some(vec![1, 0, 1]));
        assert_eq!(number("AQAB"), Some(vec![1, 0, 1]));
    }
}
