//! Validates PodCertificateRequests: the requester must hold the key, and the issued certificate must match that key
//! and the validity period in the status.

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::certificates::v1::{PodCertificateRequest, PodCertificateRequestStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use objects::{
    decode::decode_ref,
    field::{Errors, Path},
    status::{Qualified, Status},
};
use serde_json::Value;
use x509_parser::{certificate::X509Certificate, pem::Pem};

use super::{AdmissionContext, AdmissionOperation, certificates};
use crate::support::encoded::meta_str;

/// The allowed difference between a certificate's notBefore and the current time.
const MAX_CLOCK_SKEW: SignedDuration = SignedDuration::from_mins(5);

/// A status field and its problem.
type StatusProblem = (&'static str, &'static str);

/// Validates the certificate contents, which the strategy does not parse.
pub(super) fn validate(review: &AdmissionContext<'_>, object: &Value) -> Result<(), Status> {
    if !review.is(certificates::GROUP, "podcertificaterequests") {
        return Ok(());
    }
    let request: PodCertificateRequest = decode_ref(object).map_err(Status::internal)?;
    let key = || pki::pod_key::requested(&request.spec.stub_pkc_s10_request.0);
    let chain = |object: &Value| object["status"]["certificateChain"].clone();
    let mut errors = Errors::default();
    let mut refuse = |part: &str, field: &str, why: &str| {
        errors.invalid(&Path::root(part).child(field), "<value omitted>", why);
    };
    match (review.operation, review.scope.subresource) {
        (AdmissionOperation::Create, "") => {
            if let Err(fault) = key() {
                refuse("spec", "stubPKCS10Request", &fault.to_string());
            }
        }
        (AdmissionOperation::Update, "status") if review.old.is_none_or(|old| chain(old) != chain(object)) => {
            let status = request.status.as_ref();
            let fault = status.and_then(|status| chain_problem(status, &key().unwrap_or_default(), Timestamp::now()));
            if let Some((field, why)) = fault {
                refuse("status", field, why);
            }
        }
        _ => {}
    }
    if errors.is_empty() {
        return Ok(());
    }
    let kind = Qualified::new(certificates::GROUP, "PodCertificateRequest");
    Err(Status::invalid(kind, meta_str(object, "name"), errors.as_slice()))
}

/// The problem with an issued chain, if any. The first certificate is the pod's; the others are intermediates.
fn chain_problem(status: &PodCertificateRequestStatus, key: &[u8], now: Timestamp) -> Option<StatusProblem> {
    let chain = status.certificate_chain.as_deref().unwrap_or_default();
    let blocks: Result<Vec<Pem>, _> = Pem::iter_from_buffer(chain.as_bytes()).collect();
    let Some(blocks) = blocks.ok().filter(|blocks| blocks.iter().all(|block| block.label == "CERTIFICATE")) else {
        let why = "issued certificate chain must consist entirely of CERTIFICATE PEM blocks";
        return Some(("certificateChain", why));
    };
    let Some((first, others)) = blocks.split_first() else {
        return Some(("certificateChain", "issued certificate chain must contain at least one certificate"));
    };
    if others.iter().any(|block| block.parse_x509().is_err()) {
        return Some(("certificateChain", "intermediate certificate does not parse as valid X.509"));
    }
    match first.parse_x509() {
        Ok(leaf) => leaf_problem(status, &leaf, key, now),
        Err(_) => Some(("certificateChain", "leaf certificate does not parse as valid X.509")),
    }
}

fn leaf_problem(
    status: &PodCertificateRequestStatus,
    leaf: &X509Certificate<'_>,
    key: &[u8],
    now: Timestamp,
) -> Option<StatusProblem> {
    let is_at =
        |reported: Option<&Time>, second: i64| reported.is_some_and(|reported| reported.0.as_second() == second);
    let [from, until] = [leaf.validity().not_before, leaf.validity().not_after].map(|time| time.timestamp());
    if leaf.public_key().raw != key {
        Some(("certificateChain", "leaf certificate was not issued to the requested public key"))
    } else if !is_at(status.not_before.as_ref(), from) {
        Some(("notBefore", "must be set to the NotBefore time encoded in the leaf certificate"))
    } else if (from - now.as_second()).abs() > MAX_CLOCK_SKEW.as_secs() {
        Some(("notBefore", "must be set to within 5 minutes of kube-apiserver's current time"))
    } else if !is_at(status.not_after.as_ref(), until) {
        Some(("notAfter", "must be set to the NotAfter time encoded in the leaf certificate"))
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use pki::pod_key::{KeyType, requested};
    use serde_json::json;

    use super::*;

    #[test]
    fn issued_certificate_must_match_the_requested_key() {
        let now = Timestamp::now();
        let authority = pki::Ca::generate("signer", now).unwrap().cert_pem;
        let (_, block) = x509_parser::pem::parse_x509_pem(authority.as_bytes()).unwrap();
        let certificate = block.parse_x509().unwrap();
        let from = Timestamp::from_second(certificate.validity().not_before.timestamp()).unwrap();
        let until = Timestamp::from_second(certificate.validity().not_after.timestamp()).unwrap();
        let answer = |chain: &str, until: Timestamp| -> PodCertificateRequestStatus {
            let times = json!({"certificateChain": chain, "notBefore": from, "notAfter": until});
            serde_json::from_value(times).unwrap()
        };
        let field = |status, key: &[u8], now| chain_problem(&status, key, now).map(|(field, _)| field);
        let key = certificate.public_key().raw;
        assert_eq!(field(answer(&authority, until), key, from), None);
        assert_eq!(field(answer(&authority, from), key, from), Some("notAfter"));
        let later = from + SignedDuration::from_hours(1);
        assert_eq!(field(answer(&authority, until), key, later), Some("notBefore"));
        let other = requested(&KeyType::Ed25519.generate().unwrap().request).unwrap();
        assert_eq!(field(answer(&authority, until), &other, from), Some("certificateChain"));
        assert_eq!(field(answer("", until), key, from), Some("certificateChain"));
        assert_eq!(field(answer(&(authority + "x"), until), key, from), None, "what stands around does not count");
    }
}
