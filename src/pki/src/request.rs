//! Parses and validates CSRs. Used by the `CertificateSigningRequest` signers and by API validation.

use crate::authority::CaError;
pub use crate::compat::in_request::*;
use crate::leaf::Identity;
use jiff::SignedDuration;
use rcgen::{CertificateParams, ExtendedKeyUsagePurpose, KeyUsagePurpose, SanType};
use std::net::IpAddr;
use x509_parser::certification_request::X509CertificationRequest;
use x509_parser::error::X509Error;
use x509_parser::pem::parse_x509_pem;
use x509_parser::prelude::FromDer;
use x509_parser::public_key::PublicKey;

/// The smallest RSA key size that ring can verify.
const RSA_BITS: usize = 2048;

/// The subject and SANs of a verified CSR.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Request {
    pub subject: Identity,
    pub dns_names: Vec<String>,
    pub addresses: Vec<IpAddr>,
    /// The number of other SANs, such as email addresses and URIs.
    pub other_names: usize,
}

/// A certificate's key usages, as named in a `CertificateSigningRequest`.
#[derive(Debug, Clone, Default)]
pub struct Usages {
    pub(crate) keys: Vec<KeyUsagePurpose>,
    pub(crate) extended: Vec<ExtendedKeyUsagePurpose>,
}

/// The usages and lifetime of the certificate to issue.
#[derive(Debug, Clone)]
pub struct Grant {
    pub usages: Usages,
    pub lifetime: SignedDuration,
}

impl Usages {
    /// Parses usage names. Fails with the first unknown name.
    pub fn named<'n>(names: impl IntoIterator<Item = &'n str>) -> Result<Self, String> {
        let mut usages = Self::default();
        for name in names {
            match (key(name), extended(name)) {
                (Some(key), _) => usages.keys.push(key),
                (_, Some(purpose)) => usages.extended.push(purpose),
                (None, None) => return Err(name.to_owned()),
            }
        }
        Ok(usages)
    }
}

fn key(name: &str) -> Option<KeyUsagePurpose> {
    Some(match name {
        "signing" | "digital signature" => KeyUsagePurpose::DigitalSignature,
        "content commitment" => KeyUsagePurpose::ContentCommitment,
        "key encipherment" => KeyUsagePurpose::KeyEncipherment,
        "data encipherment" => KeyUsagePurpose::DataEncipherment,
        "key agreement" => KeyUsagePurpose::KeyAgreement,
        "cert sign" => KeyUsagePurpose::KeyCertSign,
        "crl sign" => KeyUsagePurpose::CrlSign,
        "encipher only" => KeyUsagePurpose::EncipherOnly,
        "decipher only" => KeyUsagePurpose::DecipherOnly,
        _ => return None,
    })
}

fn extended(name: &str) -> Option<ExtendedKeyUsagePurpose> {
    let other = |last: u64| ExtendedKeyUsagePurpose::Other(vec![1, 3, 6, 1, 5, 5, 7, 3, last]);
    Some(match name {
        "any" => ExtendedKeyUsagePurpose::Any,
        "server auth" => ExtendedKeyUsagePurpose::ServerAuth,
        "client auth" => ExtendedKeyUsagePurpose::ClientAuth,
        "code signing" => ExtendedKeyUsagePurpose::CodeSigning,
        "email protection" | "s/mime" => ExtendedKeyUsagePurpose::EmailProtection,
        "ipsec end system" => other(5),
        "ipsec tunnel" => other(6),
        "ipsec user" => other(7),
        "timestamping" => ExtendedKeyUsagePurpose::TimeStamping,
        "ocsp signing" => ExtendedKeyUsagePurpose::OcspSigning,
        "microsoft sgc" => ExtendedKeyUsagePurpose::Other(vec![1, 3, 6, 1, 4, 1, 311, 10, 3, 3]),
        "netscape sgc" => ExtendedKeyUsagePurpose::Other(vec![2, 16, 840, 1, 113_730, 4, 1]),
        _ => return None,
    })
}

/// Returns why `pem` is not a validly signed CSR. Key and signature types that ring does not support cannot be verified
/// and are accepted.
pub fn validation_error(pem: &[u8]) -> Option<&'static str> {
    let block = parse_x509_pem(pem).ok().map(|(_, block)| block).filter(|block| block.label == "CERTIFICATE REQUEST");
    let Some(block) = block else { return Some("PEM block type must be CERTIFICATE REQUEST") };
    let Ok((rest, request)) = X509CertificationRequest::from_der(&block.contents) else {
        return Some("x509: malformed certificate request");
    };
    if !rest.is_empty() {
        return Some("x509: trailing data");
    }
    let is_short = matches!(
        request.certification_request_info.subject_pki.parsed(),
        Ok(PublicKey::RSA(key)) if key.key_size() < RSA_BITS
    );
    let is_forged = !is_short && matches!(request.verify_signature(), Err(X509Error::SignatureVerificationError));
    is_forged.then_some("x509: signature verification failure")
}

impl Request {
    /// Reads a request in PEM.
    pub fn parse(pem: &str) -> Result<Self, CaError> {
        Self::from_params(pem, &rcgen::CertificateSigningRequestParams::from_pem(pem)?.params)
    }

    pub(crate) fn from_params(pem: &str, params: &CertificateParams) -> Result<Self, CaError> {
        let subject = Identity::of_request(pem).ok_or(CaError::Pem("the request"))?;
        let mut request = Self { subject, dns_names: Vec::new(), addresses: Vec::new(), other_names: 0 };
        for name in &params.subject_alt_names {
            match name {
                SanType::DnsName(name) => request.dns_names.push(name.to_string()),
                SanType::IpAddress(address) => request.addresses.push(*address),
                _ => request.other_names += 1,
            }
        }
        Ok(request)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn csr_must_be_signed_by_its_own_key() {
        let (_, pem) = crate::authority::signing_request().unwrap();
        assert_eq!(validation_error(pem.as_bytes()), None);
        let (_, mut block) = parse_x509_pem(pem.as_bytes()).unwrap();
        *block.contents.last_mut().unwrap() ^= 1;
        let forged = crate::leaf::armor("CERTIFICATE REQUEST", &block.contents);
        assert_eq!(validation_error(forged.as_bytes()), Some("x509: signature verification failure"));
        let other = pem.replace("CERTIFICATE REQUEST", "NEW CERTIFICATE REQUEST");
        assert_eq!(validation_error(other.as_bytes()), Some("PEM block type must be CERTIFICATE REQUEST"));
        assert!(validation_error(b"").is_some());
    }
}
