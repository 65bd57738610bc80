//! Checks that the certificate and the private key of a TLS Secret belong together.

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use x509_parser::prelude::{FromDer, SubjectPublicKeyInfo};
use x509_parser::public_key::PublicKey;

use crate::error::{Result, local_error};

/// Compares the key with the first certificate. The main error messages are the same as upstream's.
pub(super) fn check(cert_pem: &[u8], key_pem: &[u8]) -> Result<()> {
    let der = CertificateDer::from_pem_slice(cert_pem)
        .map_err(|_| local_error("tls: failed to find any PEM data in certificate input"))?;
    let key = PrivateKeyDer::from_pem_slice(key_pem)
        .map_err(|_| local_error("tls: failed to find any PEM data in key input"))?;
    let (_, certificate) =
        x509_parser::parse_x509_certificate(&der).map_err(|_| local_error("x509: malformed certificate"))?;
    let expected = certificate.public_key();
    let signer = rustls::crypto::ring::sign::any_supported_type(&key).ok();
    let matches = match signer.as_ref().and_then(|signer| signer.public_key()) {
        Some(derived) => {
            let (_, actual) = SubjectPublicKeyInfo::from_der(derived.as_ref())
                .map_err(|_| local_error("tls: failed to parse private key"))?;
            if actual.algorithm.algorithm != expected.algorithm.algorithm {
                return Err(local_error("tls: private key type does not match public key type"));
            }
            actual.subject_public_key.data == expected.subject_public_key.data
        }
        None => may_contain(key.secret_der(), expected),
    };
    if matches { Ok(()) } else { Err(local_error("tls: private key does not match public key")) }
}

/// For keys that rustls cannot load, such as P-521 and RSA-1024: looks for the public key in the private key's encoding.
fn may_contain(key: &[u8], public: &SubjectPublicKeyInfo<'_>) -> bool {
    let contains = |part: &[u8]| !part.is_empty() && key.windows(part.len()).any(|window| window == part);
    match public.parsed() {
        Ok(PublicKey::RSA(rsa)) => contains(rsa.modulus),
        // The public point is optional. A key that is too short for the point and the scalar cannot be compared.
        Ok(PublicKey::EC(point)) => contains(point.data()) || key.len() < point.data().len() * 3 / 2,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    /// Returns a new certificate and its key.
    fn generate(algorithm: &str) -> (Vec<u8>, Vec<u8>) {
        let dir = tempfile::tempdir().unwrap();
        let args = format!("req -x509 -nodes -subj /CN=a -keyout key -out cert -newkey {algorithm}");
        let output = Command::new("openssl").args(args.split(' ')).current_dir(dir.path()).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        (std::fs::read(dir.path().join("cert")).unwrap(), std::fs::read(dir.path().join("key")).unwrap())
    }

    fn error(cert: &[u8], key: &[u8]) -> String {
        check(cert, key).unwrap_err().to_string()
    }

    #[test]
    fn accepts_only_the_key_of_the_certificate() {
        let (p256, p521) = ("ec -pkeyopt ec_paramgen_curve:P-256", "ec -pkeyopt ec_paramgen_curve:P-521");
        for algorithm in ["rsa:2048", "rsa:1024", p256, p521, "ed25519"] {
            let ((cert, key), (_, other)) = (generate(algorithm), generate(algorithm));
            assert!(check(&cert, &key).is_ok(), "{algorithm}");
            assert_eq!(error(&cert, &other), "error: tls: private key does not match public key", "{algorithm}");
        }
    }

    #[test]
    fn rejects_other_key_types_and_files_without_pem() {
        let ((cert, key), (_, other)) = (generate("ec -pkeyopt ec_paramgen_curve:P-256"), generate("ed25519"));
        assert_eq!(error(&cert, &other), "error: tls: private key type does not match public key type");
        assert_eq!(error(b"x", &key), "error: tls: failed to find any PEM data in certificate input");
        assert_eq!(error(&cert, b"x"), "error: tls: failed to find any PEM data in key input");
    }
}
