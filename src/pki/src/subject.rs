//! Copies a CSR's subject into a certificate byte for byte.
//!
//! rcgen writes each attribute type only once, but a user can have many groups, each an organization. So the subject is
//! spliced into the finished certificate, which is then signed again.

use rcgen::SigningKey;
use x509_parser::certification_request::X509CertificationRequest;
use x509_parser::prelude::FromDer;

use crate::authority::CaError;

const SEQUENCE: u8 = 0x30;
const BIT_STRING: u8 = 0x03;
/// The number of fields before the subject: version, serial number, algorithm, issuer and validity.
const FIELDS_BEFORE_SUBJECT: usize = 5;

/// Returns the certificate (DER), re-signed with the subject of the request (PEM).
pub(crate) fn of_request(request: &str, certificate: &[u8], key: &impl SigningKey) -> Result<Vec<u8>, CaError> {
    let (_, pem) = x509_parser::pem::parse_x509_pem(request.as_bytes()).map_err(|_| CaError::Pem("the request"))?;
    let parsed = X509CertificationRequest::from_der(&pem.contents).map_err(|_| CaError::Pem("the request"))?;
    let subject = parsed.1.certification_request_info.subject.as_raw();
    let (to_sign, algorithm) = replaced(certificate, subject).ok_or(CaError::Pem("the generated certificate"))?;
    let signature = key.sign(&to_sign)?;
    Ok(element(SEQUENCE, &[&to_sign, algorithm, &element(BIT_STRING, &[&[0], &signature])]))
}

/// Returns the TBSCertificate with the subject replaced, and the signature algorithm.
fn replaced<'c>(certificate: &'c [u8], subject: &[u8]) -> Option<(Vec<u8>, &'c [u8])> {
    let (_, parts, _) = split(certificate)?;
    let (_, fields, after) = split(parts)?;
    let (algorithm, ..) = split(after)?;
    let mut rest = fields;
    for _ in 0..FIELDS_BEFORE_SUBJECT {
        (_, _, rest) = split(rest)?;
    }
    let before = &fields[..fields.len() - rest.len()];
    let (_, _, behind) = split(rest)?;
    Some((element(SEQUENCE, &[before, subject, behind]), algorithm))
}

/// Splits off the first DER element. Returns the element, its contents and the remainder.
fn split(der: &[u8]) -> Option<(&[u8], &[u8], &[u8])> {
    let first = usize::from(*der.get(1)?);
    let long = if first < 0x80 { 0 } else { first & 0x7f };
    let digits = der.get(2..2 + long)?;
    let length = match long {
        0 => first,
        _ => digits.iter().try_fold(0_usize, |sum, digit| sum.checked_mul(256)?.checked_add(usize::from(*digit)))?,
    };
    let whole = der.get(..length.checked_add(2 + long)?)?;
    Some((whole, &whole[2 + long..], &der[whole.len()..]))
}

fn element(tag: u8, parts: &[&[u8]]) -> Vec<u8> {
    let content = parts.concat();
    let digits = content.len().to_be_bytes();
    let digits = &digits[digits.iter().position(|digit| *digit != 0).unwrap_or(digits.len() - 1)..];
    let mut out = vec![tag];
    if content.len() >= 0x80 {
        // The length has at most eight bytes.
        out.push(0x80 | digits.len().to_le_bytes()[0]);
    }
    out.extend_from_slice(digits);
    out.extend(content);
    out
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use base64::{Engine, engine::general_purpose::STANDARD};
    use rcgen::{CertificateParams, KeyPair};

    const SET: u8 = 0x31;
    const IDENTIFIER: u8 = 0x06;
    const UTF8: u8 = 0x0c;

    /// One attribute of a name: 3 is the common name, 10 an organization.
    fn attribute(kind: u8, text: &str) -> Vec<u8> {
        let pair = [element(IDENTIFIER, &[&[0x55, 4, kind]]), element(UTF8, &[text.as_bytes()])].concat();
        element(SET, &[&element(SEQUENCE, &[&pair])])
    }

    /// A signing request (PEM) of a user in these groups.
    pub(crate) fn request(user: &str, groups: &[&str]) -> String {
        let key = KeyPair::generate().unwrap();
        let plain = CertificateParams::default().serialize_request(&key).unwrap();
        let (_, parts, _) = split(plain.der()).unwrap();
        let (_, fields, after) = split(parts).unwrap();
        let (algorithm, ..) = split(after).unwrap();
        let (version, _, rest) = split(fields).unwrap();
        let (_, _, behind) = split(rest).unwrap();
        let names = [attribute(3, user)].into_iter().chain(groups.iter().map(|group| attribute(10, group)));
        let subject = element(SEQUENCE, &[&names.collect::<Vec<_>>().concat()]);
        let to_sign = element(SEQUENCE, &[version, &subject, behind]);
        let signature = element(BIT_STRING, &[&[0], &key.sign(&to_sign).unwrap()]);
        let der = element(SEQUENCE, &[&to_sign, algorithm, &signature]);
        format!("-----BEGIN CERTIFICATE REQUEST-----\n{}\n-----END CERTIFICATE REQUEST-----\n", STANDARD.encode(der))
    }

    #[test]
    fn der_elements_round_trip() {
        for length in [0, 1, 127, 128, 255, 256, 70_000] {
            let content = vec![7; length];
            let mut der = element(SEQUENCE, &[&content]);
            let size = der.len();
            der.push(9);
            let (whole, inner, rest) = split(&der).unwrap();
            assert_eq!((whole.len(), inner, rest), (size, content.as_slice(), &[9][..]));
        }
        assert!(split(&[SEQUENCE, 5, 1]).is_none());
        assert!(split(&[SEQUENCE, 0x88, 255, 255, 255, 255, 255, 255, 255, 255]).is_none());
    }
}
