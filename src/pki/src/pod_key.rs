//! Keys for pod certificates, and the empty PKCS#10 requests that prove possession of them. Nodes generate both, the
//! API server verifies the request, and the signer chooses the subject.
//!
//! ring cannot generate RSA keys and lacks P-521, so the `rsa` and `p521` crates fill in. ring does all other signing,
//! including RSA.

mod p521;

use ::p521::elliptic_curve::common::getrandom::SysRng;
use rcgen::{
    CertificateParams, DistinguishedName, KeyPair, PKCS_ECDSA_P256_SHA256, PKCS_ECDSA_P384_SHA384, PKCS_ED25519,
    PKCS_RSA_SHA256, SignatureAlgorithm,
};
use rsa::pkcs8::{EncodePrivateKey, PrivateKeyInfoRef};
use rustls_pki_types::PrivatePkcs8KeyDer;
use x509_parser::certification_request::X509CertificationRequest;
use x509_parser::oid_registry::{OID_EC_P256, OID_NIST_EC_P384, OID_NIST_EC_P521, OID_SIG_ED25519};
use x509_parser::prelude::FromDer;
use x509_parser::public_key::PublicKey;

use crate::CaError;
use crate::leaf::armor;

/// A key generation error. Each step has its own error type.
type KeyGenError = Box<dyn std::error::Error + Send + Sync>;

/// `keyType` of a pod's certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyType {
    Rsa3072,
    Rsa4096,
    EcdsaP256,
    EcdsaP384,
    EcdsaP521,
    Ed25519,
}

/// A new key, and the request for its certificate. `Debug` does not show the key.
pub struct PodKey {
    /// PKCS#8 in PEM.
    pub key_pem: String,
    /// DER.
    pub request: Vec<u8>,
}

impl std::fmt::Debug for PodKey {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("PodKey(…)")
    }
}

impl KeyType {
    /// Parses a `keyType` value.
    pub fn named(name: &str) -> Option<Self> {
        Some(match name {
            "RSA3072" => Self::Rsa3072,
            "RSA4096" => Self::Rsa4096,
            "ECDSAP256" => Self::EcdsaP256,
            "ECDSAP384" => Self::EcdsaP384,
            "ECDSAP521" => Self::EcdsaP521,
            "ED25519" => Self::Ed25519,
            _ => return None,
        })
    }

    /// Generates a key. RSA keys take seconds.
    pub fn generate(self) -> Result<PodKey, CaError> {
        let (key, algorithm) = match self {
            Self::Rsa3072 => (rsa(3072), &PKCS_RSA_SHA256),
            Self::Rsa4096 => (rsa(4096), &PKCS_RSA_SHA256),
            Self::EcdsaP256 => (generate_with_ring(&PKCS_ECDSA_P256_SHA256), &PKCS_ECDSA_P256_SHA256),
            Self::EcdsaP384 => (generate_with_ring(&PKCS_ECDSA_P384_SHA384), &PKCS_ECDSA_P384_SHA384),
            Self::Ed25519 => (ed25519(), &PKCS_ED25519),
            Self::EcdsaP521 => return p521::generate().map_err(CaError::Key),
        };
        let key = key.map_err(CaError::Key)?;
        let signer = KeyPair::from_pkcs8_der_and_sign_algo(&PrivatePkcs8KeyDer::from(key.as_slice()), algorithm)?;
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        let request = params.serialize_request(&signer)?.der().to_vec();
        Ok(PodKey { key_pem: armor("PRIVATE KEY", &key), request })
    }
}

fn rsa(bits: usize) -> Result<Vec<u8>, KeyGenError> {
    Ok(rsa::PrivateKey::new(&mut SysRng, bits)?.to_pkcs8_der()?.as_bytes().to_vec())
}

fn generate_with_ring(algorithm: &'static SignatureAlgorithm) -> Result<Vec<u8>, KeyGenError> {
    Ok(KeyPair::generate_for(algorithm)?.serialize_der())
}

/// ring adds the public key, and OpenSSL before 3 cannot read that.
fn ed25519() -> Result<Vec<u8>, KeyGenError> {
    let key = generate_with_ring(&PKCS_ED25519)?;
    let key = PrivateKeyInfoRef { public_key: None, ..PrivateKeyInfoRef::try_from(key.as_slice())? };
    Ok(key.to_pkcs8_der()?.as_bytes().to_vec())
}

/// Validation errors of a pod's CSR, in upstream's wording.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum RequestError {
    #[error("must be a valid PKCS#10 CSR")]
    Malformed,
    #[error("elliptic public keys must use curve P256, P384, or P521")]
    Curve,
    #[error("RSA keys must have modulus size 3072 or 4096")]
    Modulus,
    #[error("unknown public key type; supported types are Ed25519, ECDSA, and RSA")]
    Kind,
    #[error("invalid signature")]
    Signature,
}

/// Verifies the CSR's signature and returns its public key (`SubjectPublicKeyInfo`).
pub fn requested(request: &[u8]) -> Result<Vec<u8>, RequestError> {
    let (rest, request) = X509CertificationRequest::from_der(request).map_err(|_| RequestError::Malformed)?;
    if !rest.is_empty() {
        return Err(RequestError::Malformed);
    }
    let key = &request.certification_request_info.subject_pki;
    let curve = key.algorithm.parameters.as_ref().and_then(|curve| curve.as_oid().ok());
    let is_signed = match (key.parsed(), curve) {
        (Ok(PublicKey::EC(_)), Some(curve)) if curve == OID_NIST_EC_P521 => p521::is_signed(&request),
        (Ok(PublicKey::EC(_)), Some(curve)) if curve == OID_EC_P256 || curve == OID_NIST_EC_P384 => {
            request.verify_signature().is_ok()
        }
        (Ok(PublicKey::EC(_)), _) => return Err(RequestError::Curve),
        (Ok(PublicKey::RSA(key)), _) if !matches!(key.key_size(), 3072 | 4096) => return Err(RequestError::Modulus),
        (Ok(PublicKey::RSA(_)), _) => request.verify_signature().is_ok(),
        _ if key.algorithm.algorithm == OID_SIG_ED25519 => request.verify_signature().is_ok(),
        _ => return Err(RequestError::Kind),
    };
    if is_signed { Ok(key.raw.to_vec()) } else { Err(RequestError::Signature) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn csr_proves_possession_of_key() {
        for name in ["RSA3072", "ECDSAP256", "ECDSAP384", "ECDSAP521", "ED25519"] {
            let made = KeyType::named(name).unwrap().generate().unwrap();
            assert!(made.key_pem.starts_with("-----BEGIN PRIVATE KEY-----\n"), "{name}");
            assert!(requested(&made.request).is_ok(), "{name}");
            let mut forged = made.request;
            *forged.last_mut().unwrap() ^= 1;
            assert_eq!(requested(&forged), Err(RequestError::Signature), "{name}");
        }
        assert_eq!(requested(b"x"), Err(RequestError::Malformed));
    }
}
