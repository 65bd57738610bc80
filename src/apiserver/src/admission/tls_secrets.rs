//! Warns, with upstream's messages, about a TLS Secret whose key does not match its certificate.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use rustls::{
    Error, InconsistentKeys,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
    sign::CertifiedKey,
};
use serde_json::Value;

use super::AdmissionContext;

/// Checks a new or changed key pair.
pub(super) fn warn(review: &mut AdmissionContext<'_>, secret: &Value) {
    if secret["type"] != "kubernetes.io/tls" || review.old.is_some_and(|old| old["data"] == secret["data"]) {
        return;
    }
    let part = |name: &str| secret["data"][name].as_str().and_then(|text| STANDARD.decode(text).ok());
    let problem = key_pair_problem(&part("tls.crt").unwrap_or_default(), &part("tls.key").unwrap_or_default());
    review.warnings.extend(problem.map(str::to_owned));
}

fn key_pair_problem(certificate: &[u8], key: &[u8]) -> Option<&'static str> {
    let chain: Vec<_> = CertificateDer::pem_slice_iter(certificate).filter_map(Result::ok).collect();
    if chain.is_empty() {
        return Some("tls: failed to find any PEM data in certificate input");
    }
    let Ok(key) = PrivateKeyDer::from_pem_slice(key) else {
        return Some("tls: failed to find any PEM data in key input");
    };
    match CertifiedKey::from_der(chain, key, &rustls::crypto::ring::default_provider()) {
        Err(Error::InconsistentKeys(InconsistentKeys::KeyMismatch)) => {
            Some("tls: private key does not match public key")
        }
        // Other servers may support key types that are unknown here.
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warns_about_mismatched_private_key() {
        let pair = || pki::Ca::generate("test", jiff::Timestamp::now()).unwrap();
        let (one, other) = (pair(), pair());
        let problem = |certificate: &str, key: &str| key_pair_problem(certificate.as_bytes(), key.as_bytes());
        assert_eq!(problem(&one.cert_pem, &one.key_pem), None);
        assert_eq!(problem(&one.cert_pem, &other.key_pem), Some("tls: private key does not match public key"));
        assert_eq!(problem("", &one.key_pem), Some("tls: failed to find any PEM data in certificate input"));
        assert_eq!(problem(&one.cert_pem, "key"), Some("tls: failed to find any PEM data in key input"));
    }
}
